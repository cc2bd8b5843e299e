"""Which hosts of URLs are services."""

import pytest

from discovery.client import InvalidArgument
from discovery.client.adapters import hosts
from discovery.client.service_names import Service


def test_listed_names_have_the_grammar_of_the_server():
    assert hosts.parse_listed(["Order_Service", "cart.my_shop"], "own") == {
        "order_service": Service("own", "order_service"),
        "cart.my_shop": Service("my_shop", "cart"),
    }


@pytest.mark.parametrize(
    ("host", "expected"),
    [
        ("Any_1.other.svc.example.org.", (Service("other", "any_1"), "example.org")),
        ("orders.com", None),
        ("orders.svc.example.org", None),
        ("id.any.other.svc.example.org", None),
        ("kubernetes.default.svc", None),
    ],
)
def test_full_name_has_a_service_a_namespace_and_a_zone(host, expected):
    assert hosts.parse_full_name(host) == expected


@pytest.mark.parametrize("name", ["", "http://orders", "orders:80", "a.b.c", "a,b", "-a", "a" * 64])
def test_invalid_name_is_refused(name):
    with pytest.raises(InvalidArgument, match="not the name of a service"):
        hosts.parse_listed([name], "default")
