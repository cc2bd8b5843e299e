"""Reverse names, reverse zones and the index of addresses."""

from __future__ import annotations

import ipaddress
import random

import pytest
from hypothesis import given
from hypothesis import strategies as st

from discovery.dns.protocol.name import from_text
from discovery.dns.zone import reverse
from discovery.dns.zone.reverse import AddressSet, Prefix, PtrNames


@given(st.ip_addresses())
def test_reverse_name_round_trips(address: ipaddress.IPv4Address | ipaddress.IPv6Address) -> None:
    prefix = reverse.parse(from_text(address.reverse_pointer))
    assert prefix is not None
    assert prefix.address() == address.packed


@pytest.mark.parametrize(
    ("text", "prefix"),
    [
        ("0.10.in-addr.arpa", Prefix(32, 16, 0x0A00)),
        ("in-addr.arpa", Prefix(32, 0, 0)),
        ("d.f.ip6.arpa", Prefix(128, 8, 0xFD)),
        ("00.10.in-addr.arpa", None),
        ("-1.10.in-addr.arpa", None),
        ("256.10.in-addr.arpa", None),
        ("1.2.3.4.5.in-addr.arpa", None),
        ("10.in-addr.arpa", Prefix(32, 8, 10)),
        ("fd.ip6.arpa", None),
        ("1." * 33 + "ip6.arpa", None),
        ("10.in-addr.example", None),
    ],
)
def test_prefixes(text: str, prefix: Prefix | None) -> None:
    assert reverse.parse(from_text(text)) == prefix


@pytest.mark.parametrize(
    ("network", "zones"),
    [
        ("10.0.0.0/8", ["10.in-addr.arpa"]),
        ("192.168.0.0/16", ["168.192.in-addr.arpa"]),
        ("172.16.0.0/12", [f"{octet}.172.in-addr.arpa" for octet in range(16, 32)]),
        ("192.0.2.0/25", [f"{octet}.2.0.192.in-addr.arpa" for octet in range(128)]),
        ("fc00::/7", ["c.f.ip6.arpa", "d.f.ip6.arpa"]),
        ("2001:db8::/32", ["8.b.d.0.1.0.0.2.ip6.arpa"]),
    ],
)
def test_networks_become_zones(network: str, zones: list[str]) -> None:
    assert list(reverse.zones([network])) == [from_text(zone) for zone in zones]


def packed(value: int) -> bytes:
    return value.to_bytes(4, "big")


@given(st.lists(st.tuples(st.booleans(), st.integers(0, 3000)), max_size=1500), st.data())
def test_addresses_below_a_prefix_are_found(steps: list[tuple[bool, int]], data: st.DataObject) -> None:
    addresses, naive = AddressSet(), set()
    for put, value in steps:
        if put and value not in naive:
            addresses.add(packed(value))
            naive.add(value)
        elif not put and naive:
            removed = min(naive, key=lambda other: (abs(other - value), other))
            addresses.remove(packed(removed))
            naive.remove(removed)
    for _ in range(20):
        first = data.draw(st.integers(0, 3005))
        last = first + data.draw(st.integers(0, 64))
        actual = addresses.any_between(packed(first), packed(last))
        assert actual == any(first <= value <= last for value in naive)


def test_many_addresses_split_into_buckets_and_go_again() -> None:
    addresses = AddressSet()
    for value in [*range(0, 5000, 2), *range(4999, 0, -2)]:
        addresses.add(packed(value))
    assert addresses.any_between(packed(4999), packed(4999))
    for value in range(5000):
        addresses.remove(packed(value))
        assert not addresses.any_between(packed(0), packed(value))


@pytest.mark.parametrize("seed", range(10))
def test_addresses_added_in_random_order_are_all_found(seed: int) -> None:
    """More than a bucket of addresses below all earlier ones must not break the order of the bucket bounds."""
    rng = random.Random(seed)
    addresses, present = AddressSet(), set(range(3000, 3100))
    for value in present:
        addresses.add(packed(value))
    for value in rng.sample(range(3000), 3000):
        addresses.add(packed(value))
        present.add(value)
        if rng.random() < 0.3:
            removed = rng.choice(sorted(present))
            addresses.remove(packed(removed))
            present.remove(removed)
    for value in range(3100):
        assert addresses.any_between(packed(value), packed(value)) == (value in present)
    for value in rng.sample(sorted(present), len(present)):
        addresses.remove(packed(value))
    assert not addresses.any_between(packed(0), packed(4000))


def test_ptr_names_are_sorted_and_distinct() -> None:
    ptr_names = PtrNames()
    for text in (b"c", b"a", b"b", b"a"):
        ptr_names.add(text, None)
    assert ptr_names.first(2) == [b"a", b"b"]
    ptr_names.remove(b"a", None)
    assert ptr_names.first(8) == [b"a", b"b", b"c"]
    ptr_names.remove(b"a", None)
    assert ptr_names.first(8) == [b"b", b"c"]
