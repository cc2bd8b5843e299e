"""Listing the addresses of a network namespace, and parsing netlink messages."""

import os
import socket
import struct
import subprocess

import pytest
from hypothesis import given
from hypothesis import strategies as st

from discovery.base.system import host, netlink
from discovery.containers.linux import netns
from harness.cluster.requirements import require_root, require_tool

SCRIPT = """
ip link set lo up
ip link add eth0 type veth peer name eth1
ip address add 10.0.0.7/24 dev eth0
ip address add 10.0.1.7/24 dev eth1
ip address add fd00::7/64 dev eth0 nodad
ip link set eth0 up
ip link set eth1 up
echo; exec sleep 60
"""


@pytest.mark.system
def test_addresses_are_listed_without_leaving_own_namespace() -> None:
    require_root()
    require_tool("ip", "iproute2")
    process = subprocess.Popen(["unshare", "--net", "sh", "-ec", SCRIPT], stdout=subprocess.PIPE)
    assert process.stdout is not None
    process.stdout.readline()
    own_namespace = os.stat("/proc/thread-self/ns/net").st_ino
    path = f"/proc/{process.pid}/ns/net"
    *ipv4, ipv6 = netns.addresses(path)
    assert (sorted(ipv4), ipv6) == (["10.0.0.7", "10.0.1.7"], "fd00::7")
    assert netns.addresses(path, "eth1") == ["10.0.1.7"]
    assert netns.addresses(path, "nothere") == []
    assert os.stat("/proc/thread-self/ns/net").st_ino == own_namespace
    process.kill()
    process.communicate()


def test_missing_namespace_raises() -> None:
    with pytest.raises(OSError, match="nonexistent"):
        netns.addresses("/nonexistent")


def address(text: str, scope: int = 0, flags: int = 0) -> bytes:
    family = socket.AF_INET6 if ":" in text else socket.AF_INET
    packed = socket.inet_pton(family, text)
    body = struct.pack("=BBBBI", family, 24, flags, scope, 3) + struct.pack("=HH", 4 + len(packed), 1) + packed
    return struct.pack("=IHHII", 16 + len(body), 20, 2, 1, 0) + body


def test_only_usable_global_addresses_are_parsed() -> None:
    link_local, failed = address("fe80::1", scope=253), address("fd00::1", flags=0x08)
    data = address("10.0.0.7") + link_local + failed + address("fd00::7")
    assert [entry[:2] for entry in netlink.parse_addresses(data)] == [(3, "10.0.0.7"), (3, "fd00::7")]
    assert not netlink.is_last_message(data)
    assert netlink.is_last_message(data + struct.pack("=IHHIIi", 20, 3, 2, 1, 0, 0))


def test_netlink_error_raises() -> None:
    with pytest.raises(PermissionError):
        netlink.is_last_message(struct.pack("=IHHIIi", 20, 2, 2, 1, 0, -1))


def test_usable_addresses_drop_loopback_and_duplicates_and_put_ipv4_first() -> None:
    assert netns.usable_addresses(iter(["fd00::7", "127.0.0.1", "10.0.0.7", "::1", "10.0.0.7"])) == [
        "10.0.0.7",
        "fd00::7",
    ]


@given(st.binary(max_size=200))
def test_arbitrary_bytes_parse_without_error(data: bytes) -> None:
    list(netlink.parse_addresses(data))
    list(netlink.parse_addresses(address("10.0.0.7") + data))


def test_source_address_is_none_for_loopback() -> None:
    assert host.source_address("127.0.0.1", 8500) is None
    assert host.source_address("", 8500) is None
