"""Reverse names, reverse zones and the index of addresses."""

import ipaddress
import random

import pytest
from hypothesis import given
from hypothesis import strategies as st

from discovery.dns.protocol.name import from_text
from discovery.dns.zone import ptr_index, reverse
from discovery.dns.zone.instance import packed
from discovery.dns.zone.ptr_index import PtrIndex, SortedLines
from discovery.dns.zone.reverse import Prefix, PtrNames
from harness.fakes.dns_case import instance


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


@given(st.lists(st.sampled_from([0, 0, 1, 0xA0, 0xFFFF]), min_size=8, max_size=8))
def test_canonical_ipv6_address_is_packed(groups: list[int]) -> None:
    address = ipaddress.IPv6Address(b"".join(group.to_bytes(2, "big") for group in groups))
    assert packed(str(address)) == address.packed


@pytest.mark.parametrize("seed", range(10))
def test_sorted_lines_match_a_list(seed: int, monkeypatch: pytest.MonkeyPatch) -> None:
    """Buckets split while the set grows, and are removed while it shrinks."""
    monkeypatch.setattr(ptr_index, "_BUCKET_CHARS_MAX", 30)
    rng, lines, naive = random.Random(seed), SortedLines(), list[str]()
    for step in range(1200):
        if naive and rng.random() < (0.2 if step % 600 < 250 else 0.9):
            lines.remove(naive.pop(rng.randrange(len(naive))))
        else:
            naive.append(str(rng.randrange(2000)))
            lines.add(naive[-1])
        prefix, start = (str(rng.randrange(2000))[: rng.randrange(3)] for _ in range(2))
        rests = [line[len(prefix) :] for line in naive if line.startswith(prefix) and line >= prefix + start]
        assert lines.first(prefix, start) == min(rests, default=None)


@pytest.mark.parametrize("id", ["web-0", "0", "Web", "a.b", "a_b", "a:b", "-a", "a-", "a" * 63, "a" * 64])
@pytest.mark.parametrize("addresses", [("10.0.0.1",), ("10.0.0.1", "10.0.0.2"), ("fd00::1",), ("10.example",)])
@pytest.mark.parametrize("namespace", ["default", ""])
def test_full_sync_adds_the_same_lines_as_a_change(id: str, addresses: tuple[str, ...], namespace: str) -> None:
    spec, synced, changed = instance("web", id, *addresses, namespace=namespace), PtrIndex(), PtrIndex()
    synced.add_instances([spec])
    changed.replace_instance(None, spec)
    assert synced._targets._buckets == changed._targets._buckets


def test_shared_address_has_first_names_and_lowest_ttl() -> None:
    index = PtrIndex()
    index.add_instances(instance("web", f"w{n}", "10.0.0.1", hostname=f"h{n % 10}", dns_ttl=n + 9) for n in range(500))
    index.add_instances([instance("web", "z", "10.0.0.1", dns_ttl=3), instance("web", "a", "10.0.0.10", dns_ttl=1)])
    names = index.names(bytes((10, 0, 0, 1)))
    assert names is not None
    assert names.first(99) == [b"h%d.web.default" % n for n in range(8)]
    assert names.ttls.minimum(60) == 3


@pytest.mark.parametrize(
    ("prefix", "found"),
    [("", True), ("10.", True), ("1.", False), ("20.10.", True), ("2.10.", False), ("3.0.20.10.", False)],
)
def test_addresses_below_a_prefix_are_found(prefix: str, found: bool) -> None:
    index, parsed = PtrIndex(), reverse.parse(from_text(f"{prefix}in-addr.arpa"))
    assert parsed is not None
    index.add_instances([instance("web", "a", "fd00::1")])
    assert not index.has_address_below(parsed)
    index.add_instances([instance("web", "b", "10.20.0.30")])
    assert index.has_address_below(parsed) == found


def test_ptr_names_are_sorted_and_distinct() -> None:
    ptr_names = PtrNames()
    for text in (b"c", b"a", b"b", b"a"):
        ptr_names.add(text, None)
    assert ptr_names.first(2) == [b"a", b"b"]
    assert ptr_names.first(8) == [b"a", b"b", b"c"]
