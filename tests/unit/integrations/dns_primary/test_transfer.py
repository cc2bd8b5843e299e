"""AXFR and IXFR, compared with the responses that the same zone gives to queries."""

from collections.abc import Iterable, Iterator

import dnslib
import pytest
from hypothesis import assume, example, given, settings
from hypothesis import strategies as st

from discovery.base import limits
from discovery.base.model import Instance, Policy, Port, Service
from discovery.dns.lookup.answer import resolve
from discovery.dns.protocol import codes, name
from discovery.dns.protocol.message import TC, TCP_BYTES_MAX, parse_query
from discovery.dns.protocol.sections import RRSet
from discovery.dns.zone.origin import Origin
from discovery.dns.zone.settings import DnsSettings
from discovery.integrations.dns_primary import records, transfer
from discovery.integrations.dns_primary.journal import JournaledZone, JournalOverrun
from harness.fakes.dns_case import Registry, instance, query_packet
from harness.scale import scaled
from tests.unit.dns.zone.test_catalog import QUESTIONS, STEPS, apply

SETTINGS = DnsSettings(ns_addresses=("10.0.0.1",))
ORIGIN = Origin("cluster.local", SETTINGS)
TRANSFER_ORIGIN = records.transfer_origin("cluster.local", SETTINGS)
LOOPED = "api.prod.svc.cluster.local"
TYPES = (codes.A, codes.AAAA, codes.NS, codes.CNAME, codes.PTR, codes.TXT, codes.SRV, codes.SVCB, codes.HTTPS)
Step = Instance | Service | tuple[str, str, str]
Row = tuple[bytes, int, int, bytes]


def make_zone(steps: Iterable[Step] = ()) -> JournaledZone:
    zone = JournaledZone(ORIGIN)
    zone.serial = 1
    zone.start_journal()
    change(zone, *steps)
    return zone


def change(zone: JournaledZone, *steps: Step) -> None:
    for step in steps:
        apply(zone, Registry(), step)
        zone.serial += 1


def rows(sets: Iterable[RRSet | None]) -> list[Row]:
    return [
        (rrset.owner or b"", rrset.rtype, rrset.ttl, data) for rrset in sets if rrset is not None for data in rrset.data
    ]


def is_valid_history(steps: Iterable[Step]) -> bool:
    """Return whether no external service has instances, which the registry would reject."""
    outside = {(step.namespace, step.name) for step in steps if isinstance(step, Service) and step.type == "external"}
    return not any(isinstance(step, Instance) and (step.namespace, step.service) in outside for step in steps)


@settings(max_examples=40)
@given(STEPS)
@example([Service(*key, "external", external_name=LOOPED) for key in (("default", "web"), ("prod", "api"))])
def test_axfr_matches_query_responses(steps: list[Step]) -> None:
    """Every transferred record appears in a query response, and the reverse."""
    assume(is_valid_history(steps))
    zone = make_zone(steps)
    transferred = rows(transfer.axfr(zone, TRANSFER_ORIGIN))
    soa = (ORIGIN.wire, codes.SOA, 5, ORIGIN.soa(zone.serial))
    assert (transferred[0], transferred[-1], transferred.count(soa)) == (soa, soa, 2)
    by_owner: dict[bytes, set[Row]] = {}
    for row in transferred[1:-1]:
        assert row not in by_owner.setdefault(row[0], set()), "duplicate record"
        by_owner[row[0]].add(row)
    owners = {name.to_wire(name.from_text(text)) for text in QUESTIONS if not text.endswith("arpa")}
    for owner in owners | by_owner.keys():
        if resolve(zone, name.from_wire(owner), codes.CNAME).rcode == codes.SERVFAIL:
            assert is_dead_end(by_owner, owner)  # the name is in a loop, or leads to one
            continue
        expected = {row for rtype in TYPES for row in resolved_rows(zone, owner, rtype)}
        assert by_owner.get(owner, set()) == expected, name.to_text(name.from_wire(owner))


def is_dead_end(by_owner: dict[bytes, set[Row]], owner: bytes) -> bool:
    """Return whether a secondary follows the CNAMEs of a name to one without records."""
    for _ in by_owner:
        if owner not in by_owner:
            break
        [(_, rtype, _, data)] = by_owner[owner]
        assert rtype == codes.CNAME
        owner = data[2:]
    return owner not in by_owner


def resolved_rows(zone: JournaledZone, owner: bytes, rtype: int) -> Iterator[Row]:
    labels = name.from_wire(owner)
    for rrset in resolve(zone, labels, rtype).answer[:1]:
        listed = len(labels) == 6 and labels[0][:1] == labels[1][:1] == b"_"  # a namespace's list uses the zone's TTL
        ttl = 5 if listed and rrset.rtype == codes.PTR else rrset.ttl
        yield from ((owner, rrset.rtype, ttl, data) for data in rrset.data)


@pytest.mark.parametrize("zone_text", ["z" * 28 + "." + "y" * 28, "cluster.local"])
def test_axfr_names_fit_255_octets_and_list_every_instance(zone_text: str) -> None:
    """One overlong name would make its message, and thus the transfer, unreadable."""
    zone = JournaledZone(Origin(zone_text, SETTINGS))
    long = {letter: letter * 63 for letter in "nsiv"}
    zone.put_instance(instance(long["s"], long["i"], "10.0.0.1", namespace=long["n"], ports={"p" * 15: 80}))
    zone.put_instance(instance("web", "web-0", "10.0.0.2", namespace=long["n"], ports={"p" * 15: 80}))
    zone.put_service(Service(long["n"], long["v"], "virtual", ("10.9.0.1",), (Port("q" * 15, 443),)))
    transferred = rows(transfer.axfr(zone, records.transfer_origin(zone_text, SETTINGS)))
    targets = [data[2:] for _, rtype, _, data in transferred if rtype == codes.PTR]
    assert all(len(wire_name) <= name.NAME_BYTES_MAX for wire_name in [*targets, *(owner for owner, *_ in transferred)])
    kind = name.from_text(f"_{'p' * 15}._tcp.{long['n']}.svc.{zone_text}")
    [listed] = resolve(zone, kind, codes.PTR).answer
    assert len(listed.data) == 2
    for target in listed.data:
        assert target[2:] in targets
        assert resolve(zone, name.from_wire(target[2:]), codes.SRV).answer
    virtual = resolve(zone, name.from_text(f"_{'q' * 15}._tcp.{long['n']}.svc.{zone_text}"), codes.PTR)
    assert virtual.rcode == codes.NOERROR
    assert len(virtual.answer) == (zone_text == "cluster.local")


@settings(max_examples=scaled(12, 25))
@given(STEPS, STEPS, st.data())
def test_ixfr_applied_to_old_zone_gives_new_zone(before: list[Step], after: list[Step], data: st.DataObject) -> None:
    assume(is_valid_history([*before, *after]))
    zone = make_zone(before)
    old, serial = rows(transfer.axfr(zone, TRANSFER_ORIGIN)), zone.serial
    change(zone, *after)
    transferred = rows(transfer.ixfr(zone, TRANSFER_ORIGIN, serial))
    new_soa, old_soa = soa_row(zone.serial), soa_row(serial)
    if serial == zone.serial:
        assert transferred == [new_soa] * 4
        return
    assert (transferred[0], transferred[1], transferred[-1]) == (new_soa, old_soa, new_soa)
    middle = transferred.index(new_soa, 1)
    deleted, added = transferred[2:middle], transferred[middle + 1 : -1]
    assert set(deleted) <= set(old)
    assert not set(deleted) & set(added)
    patched = (set(old[1:-1]) - set(deleted)) | set(added)
    assert patched == set(rows(transfer.axfr(zone, TRANSFER_ORIGIN))[1:-1])


def test_mirrors_and_failover_are_not_transferred() -> None:
    zone = make_zone([Service("default", "web", policy=Policy(failover=("*",)))])
    empty, serial, logged = rows(transfer.axfr(zone, TRANSFER_ORIGIN)), zone.serial, zone.change_count
    zone.put_instance(instance("web", "a", "10.0.1.1", namespace="default@east", ports={"http": 80}))
    assert zone.find(b"default", b"web") is not None
    assert (rows(transfer.axfr(zone, TRANSFER_ORIGIN)), zone.change_count) == (empty, logged)
    change(zone, instance("db", "a", "10.0.0.1"))
    added = set(rows(transfer.ixfr(zone, TRANSFER_ORIGIN, serial)))
    assert added - {soa_row(serial)} == set(rows(transfer.axfr(zone, TRANSFER_ORIGIN))) - set(empty)


def soa_row(serial: int) -> Row:
    return ORIGIN.wire, codes.SOA, 5, ORIGIN.soa(serial)


@settings(max_examples=scaled(12, 25))
@given(STEPS, STEPS)
def test_axfr_is_consistent_under_concurrent_changes(before: list[Step], concurrent: list[Step]) -> None:
    """Whatever changes between two steps, the transfer contains the zone at exactly one serial."""
    assume(is_valid_history([*before, *concurrent]))
    zone = make_zone(before)
    states = {zone.serial: set(rows(transfer.axfr(zone, TRANSFER_ORIGIN)))}
    rrsets: list[RRSet | None] = []
    remaining = iter(concurrent)
    for rrset in transfer.axfr(zone, TRANSFER_ORIGIN):
        rrsets.append(rrset)
        for step in remaining:
            change(zone, step)
            states[zone.serial] = set(rows(transfer.axfr(zone, TRANSFER_ORIGIN)))
            break
    transferred = rows(rrsets)
    (serial,) = (serial for serial in states if transferred[0] == soa_row(serial))
    assert set(transferred) == states[serial]


def test_partly_applied_revision_is_excluded() -> None:
    """The node process may have died in the middle of a revision, so AXFR and IXFR must not wait for the rest."""
    steps = [instance("web", "a", "10.0.0.1"), instance("web", "b", "10.0.0.2"), instance("api", "a", "10.0.1.1")]
    zone = make_zone(steps)
    before, serial = rows(transfer.axfr(zone, TRANSFER_ORIGIN)), zone.serial
    difference = rows(transfer.ixfr(zone, TRANSFER_ORIGIN, serial - 1))
    during = transfer.axfr(zone, TRANSFER_ORIGIN)
    next(during)
    zone.put_instance(instance("web", "b", "10.0.0.9"))
    zone.drop_instance("default", "api", "a")
    zone.put_instance(instance("new", "a", "10.0.2.1"))
    zone.put_service(Service("default", "web", dns_ttl=1))
    assert rows(during) == rows(transfer.axfr(zone, TRANSFER_ORIGIN)) == before
    assert rows(transfer.ixfr(zone, TRANSFER_ORIGIN, serial - 1)) == difference
    zone.serial += 1
    assert rows(transfer.axfr(zone, TRANSFER_ORIGIN)) != before


def test_partial_revision_larger_than_journal_overruns(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(limits, "DNS_JOURNAL_CHANGES_MAX", 3)
    zone = make_zone([instance("web", "a", "10.0.0.1")])
    for number in range(4):
        zone.put_instance(instance("web", f"b{number}", "10.0.0.2"))
    with pytest.raises(JournalOverrun):
        list(transfer.axfr(zone, TRANSFER_ORIGIN))


def test_consul_zone_data_is_not_transferred() -> None:
    """Such changes do not advance the serial, and their empty namespace is not a valid name."""
    zone = make_zone([instance("web", "a", "10.0.0.1")])
    before = rows(transfer.axfr(zone, TRANSFER_ORIGIN))
    zone.put_instance(instance("node", "consul/node/n", "10.0.0.9", namespace="", hostname="n"))
    assert rows(transfer.axfr(zone, TRANSFER_ORIGIN)) == before
    assert rows(transfer.ixfr(zone, TRANSFER_ORIGIN, zone.serial - 1)) == rows(
        transfer.ixfr(make_zone([instance("web", "a", "10.0.0.1")]), TRANSFER_ORIGIN, zone.serial - 1)
    )


def test_repeated_ixfr_uses_cached_delta() -> None:
    zone = make_zone([instance("web", f"i{n}", f"10.0.0.{n}") for n in range(1, 99)])
    serial = zone.serial
    change(zone, instance("web", "i7", "10.0.9.9"))
    first, second = (list(transfer.ixfr(zone, TRANSFER_ORIGIN, serial)) for _ in range(2))
    assert rows(second) == rows(first)
    assert None in first, "the first transfer must yield while it computes"
    assert None not in second
    change(zone, instance("web", "i7", "10.0.9.8"))
    assert rows(transfer.ixfr(zone, TRANSFER_ORIGIN, serial)) != rows(first)


def test_ixfr_falls_back_to_axfr_beyond_journal(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(limits, "DNS_JOURNAL_CHANGES_MAX", 3)
    zone = make_zone([instance("web", f"i{n}", f"10.0.0.{n}") for n in range(1, 7)])
    assert transfer.full_serial(zone, zone.serial - 4) is None
    assert transfer.full_serial(zone, zone.serial - 3) == zone.serial - 3
    assert transfer.full_serial(zone, zone.serial + 9) == zone.serial, "a client that is ahead has nothing to fetch"
    late = transfer.ixfr(zone, TRANSFER_ORIGIN, zone.serial - 3)
    next(late)
    change(zone, instance("api", "a", "10.0.1.1"))
    assert rows(late) == rows(transfer.axfr(zone, TRANSFER_ORIGIN))
    overrun = transfer.axfr(zone, TRANSFER_ORIGIN)
    next(overrun)
    change(zone, *(instance("api", "a", f"10.0.1.{n}") for n in range(2, 9)))
    with pytest.raises(JournalOverrun):
        list(overrun)


def test_serials_wrap() -> None:
    zone = make_zone()
    zone.serial = zone.oldest_serial = 2**32 - 1
    change(zone, instance("web", "a", "10.0.0.1"), instance("web", "b", "10.0.0.1"))
    assert zone.serial == 2**32 + 1
    assert transfer.full_serial(zone, 2**32 - 1) == 2**32 - 1
    assert transfer.full_serial(zone, 1) == zone.serial


def test_messages_are_well_filled_and_bounded() -> None:
    """The worst case is 1,200 instances that share a hostname, because every RRset has a record for each."""
    specs = [
        instance("web", f"i{n}", f"10.1.{n >> 8}.{n & 255}", ports={"http": 80}, hostname="all") for n in range(1200)
    ]
    zone = make_zone(specs[:1])
    for spec in specs[1:]:
        zone.put_instance(spec)
    zone.serial += 1
    query = parse_query(query_packet("cluster.local", "AXFR"))
    assert query is not None
    messages = [
        message for message in transfer.messages(query, transfer.axfr(zone, TRANSFER_ORIGIN)) if message is not None
    ]
    parsed = [dnslib.DNSRecord.parse(message) for message in messages]
    assert not any(message.header.tc for message in parsed)
    assert sum(len(message.rr) for message in parsed) == len(rows(transfer.axfr(zone, TRANSFER_ORIGIN)))
    assert max(map(len, messages)) < 40_000
    assert sum(map(len, messages)) / len(messages) > 8_000


def test_largest_records_leave_space_for_tsig() -> None:
    """No registration may be able to break zone transfers."""
    alpn = ",".join(f"{n:03}{'x' * 200}" for n in range(5))[: limits.META_VALUE_CHARS_MAX]
    addresses = [f"fd00::{n:x}" for n in range(1, limits.ADDRESSES_PER_INSTANCE_MAX + 1)]
    zone = make_zone()
    for number in range(70):
        zone.put_instance(instance("w" * 63, f"i{number}", *addresses, ports={"https": 443}, meta=(("alpn", alpn),)))
    zone.serial += 1
    query = parse_query(query_packet("cluster.local", "AXFR"))
    assert query is not None
    messages = [
        message for message in transfer.messages(query, transfer.axfr(zone, TRANSFER_ORIGIN)) if message is not None
    ]
    assert not any(message[2] & TC >> 8 for message in messages), "records were left out"
    assert max(map(len, messages)) < TCP_BYTES_MAX - 1024


def test_transfers_follow_an_unnamed_port() -> None:
    zone = make_zone([instance("web", "a", "10.0.0.1", ports={"": 80})])
    serial = zone.serial

    def ports(sets: Iterable[RRSet | None]) -> list[int]:
        return [int.from_bytes(data[6:8], "big") for _, rtype, _, data in rows(sets) if rtype == codes.SRV]

    assert ports(transfer.axfr(zone, TRANSFER_ORIGIN)) == [80]
    change(zone, instance("web", "a", "10.0.0.1", ports={"": 81}))
    assert ports(transfer.ixfr(zone, TRANSFER_ORIGIN, serial)) == [80, 81]


def test_longest_port_name_fits_255_octets_in_the_longest_zone() -> None:
    zone_text = "z" * limits.ZONE_CHARS_MAX
    zone = JournaledZone(Origin(zone_text, SETTINGS))
    port = "p" * (limits.SRV_NAMES_CHARS_MAX - 126)
    zone.put_instance(instance("s" * 63, "i" * 63, "10.0.0.1", namespace="n" * 63, ports={port: 80, f"{port}/sctp": 1}))
    transferred = rows(transfer.axfr(zone, records.transfer_origin(zone_text, SETTINGS)))
    targets = [data[2:] for _, rtype, _, data in transferred if rtype == codes.PTR]
    assert max(map(len, [*targets, *(owner for owner, *_ in transferred)])) == name.NAME_BYTES_MAX
