"""A change of address edits only the host's own addresses, and keeps everything else in the file."""

import tomllib
from pathlib import Path

import msgspec
import pytest
from hypothesis import given
from hypothesis import strategies as st

from discovery.base.config.schema import Config
from discovery.cli.setup import configuration
from discovery.cli.setup.configuration import Cluster, HostIdentity, Member
from discovery.cli.setup.layout import Layout

LAYOUT = Layout(Path("/etc/discovery"), Path("/var/lib/discovery"))
CLUSTER = Cluster("", "cluster.local", "dc1", (Member("n2", "10.0.0.12:8300", "https://10.0.0.12:8500"),))
ADDRESSES = st.ip_addresses().filter(lambda address: not address.is_loopback).map(str)


def node(address: str) -> str:
    return configuration.for_node(HostIdentity("n1", address, 8500, 8600, 8300), CLUSTER, LAYOUT)


def moved(text: str, old: str, new: str, **peers: str) -> str:
    document = tomllib.loads(text)
    sections = {name: document[name] for name in ("id", "http", "dns", "edge") if name in document}
    return configuration.with_address(text, msgspec.convert(sections, Config), old, new, peers)


@given(ADDRESSES, ADDRESSES)
def test_moved_node_has_the_file_of_a_node_that_was_set_up_there(old, new):
    assert moved(node(old), old, new) == node(new)


def test_single_node_that_leaves_loopback_keeps_listening_there():
    assert moved(node("127.0.0.1"), "127.0.0.1", "10.0.0.1") == node("10.0.0.1")


def test_edits_of_the_operator_are_kept():
    text = """\
id = "n1"  # it's at "10.0.0.1"
raft = { listen = "OLD:8300" }
agent.meta = { was = "10.0.0.1", note = "see '10.0.0.1' " }
xds.listen = ["OLD:8502"]

[dns]
listen = [
  "OLD:53",  # the standard port
  "10.0.0.11:53",
]
forward = ["10.0.0.1:5353"]
"""
    assert moved(text.replace("OLD", "10.0.0.1"), "10.0.0.1", "10.0.1.1") == text.replace("OLD", "10.0.1.1")


def test_address_that_is_already_listed_is_not_repeated():
    text = "[dns]\nlisten = ['10.0.0.1:53', '10.0.1.1:53']\n"
    assert tomllib.loads(moved(text, "10.0.0.1", "10.0.1.1")) == {"dns": {"listen": ["10.0.1.1:53"]}}


@pytest.mark.parametrize(
    "agent",
    ["", '[agent]  # ours\nlocality = "eu"\n', 'agent.locality = "eu"\n', 'agent = { locality = "eu" }\n',
     '[agent]\naddress = "old.example"\n', '[agent.meta]\na = "b"\n'],
)  # fmt: skip
def test_edge_gets_a_fixed_address_however_its_table_is_written(agent):
    text = f'{agent}[edge]\nfollow = ["https://10.0.0.1:8500"]\n'
    expected = tomllib.loads(text)
    expected.setdefault("agent", {})["address"] = "10.0.1.4"
    assert tomllib.loads(moved(text, "", "10.0.1.4")) == expected


def test_peers_that_have_moved_are_replaced_or_added():
    text = moved(node("10.0.0.1"), "10.0.0.1", "10.0.1.1", n2="10.0.1.2:8300", n3="10.0.1.3:8300")
    assert tomllib.loads(text)["peers"] == {f"n{number}": f"10.0.1.{number}:8300" for number in (1, 2, 3)}


def test_host_copies_the_ttls_of_its_cluster_unless_they_are_the_defaults():
    def dns_section(grant):
        cluster = msgspec.convert({"ca": "", "zone": "a.test", "datacenter": "dc1", **grant}, configuration.Cluster)
        text = configuration.for_node(HostIdentity("n1", "10.0.0.1", 8500, 8600, 8300), cluster, LAYOUT)
        return {key: value for key, value in tomllib.loads(text)["dns"].items() if key != "listen"}

    assert dns_section({"dns_ttl": 30, "dns_service_ttl": 0}) == {"ttl": 30, "service_ttl": 0}
    assert dns_section({"dns_ttl": 5, "dns_service_ttl": 1}) == {}
    assert dns_section({"dns_service_ttl": None}) == {}
