"""The names of this machine, and its interfaces."""

import pytest

from discovery.base.system import host, netlink


@pytest.mark.parametrize(
    ("name", "label"), [("Web_17.example.com", "web-17"), ("-x-", "x"), ("a" * 62 + "-b", "a" * 62), ("ü", "")]
)
def test_label(name: str, label: str) -> None:
    assert host.label(name) == label


def test_only_forms_of_the_host_name_count_as_its_names() -> None:
    hosts = "127.0.0.1 localhost ads.example\n10.0.0.1 H1.corp.example h1 # h1.comment.example\n\n"
    resolver = "nameserver 10.0.0.53\nsearch eu.example. com .\n"
    assert host.qualified_names("h1.lan", hosts, resolver) == {"h1", "h1.lan", "h1.corp.example", "h1.eu.example"}


def test_route_to_loopback() -> None:
    assert host.route_source("127.0.0.1", 9) == "127.0.0.1"


def test_links_include_loopback() -> None:
    [loopback] = [link for link in netlink.links() if link.id == 1]
    assert loopback.name == "lo"
    assert loopback.kind == ""
