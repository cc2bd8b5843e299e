"""The whole zone and its differences, held against the answers that the same zone gives to questions."""

from __future__ import annotations

from collections.abc import Iterable, Iterator

import dnslib
import pytest
from hypothesis import assume, given, settings
from hypothesis import strategies as st

from discovery import limits
from discovery.dns.lookup.answer import resolve
from discovery.dns.primary import records, transfer
from discovery.dns.primary.journal import JournaledZone, JournalOverrun
from discovery.dns.protocol import codes, name
from discovery.dns.protocol.message import TC, TCP_BYTES_MAX, parse_query
from discovery.dns.protocol.sections import RRSet
from discovery.dns.zone.catalog import Origin
from discovery.dns.zone.settings import Settings
from discovery.model import Instance, Port, Service
from harness.fakes.dns_case import Registry, instance, query_packet
from tests.unit.dns.zone.test_catalog import QUESTIONS, STEPS, apply

SETTINGS = Settings(ns_addresses=("10.0.0.1",))
ORIGIN = Origin("cluster.local", SETTINGS)
WHOLE = records.transfer_origin("cluster.local", SETTINGS)
TYPES = (codes.A, codes.AAAA, codes.NS, codes.CNAME, codes.PTR, codes.TXT, codes.SRV, codes.SVCB, codes.HTTPS)
Step = Instance | Service | tuple[str, str, str]
Row = tuple[bytes, int, int, bytes]


def zone(steps: Iterable[Step] = ()) -> JournaledZone:
    made = JournaledZone(ORIGIN)
    made.serial = 1
    made.start_journal()
    change(made, *steps)
    return made


def change(made: JournaledZone, *steps: Step) -> None:
    for step in steps:
        apply(made, Registry(), step)
        made.serial += 1


def rows(sets: Iterable[RRSet | None]) -> list[Row]:
    return [
        (rrset.owner or b"", rrset.rtype, rrset.ttl, data) for rrset in sets if rrset is not None for data in rrset.data
    ]


def externals_hold_no_instances(steps: Iterable[Step]) -> bool:
    """The registry refuses the one beside the other."""
    outside = {(step.namespace, step.name) for step in steps if isinstance(step, Service) and step.type == "external"}
    return not any(isinstance(step, Instance) and (step.namespace, step.service) in outside for step in steps)


@settings(max_examples=40)
@given(STEPS)
def test_the_whole_zone_is_what_its_answers_are(steps: list[Step]) -> None:
    """Every record is in the answer at its name and type, and every answer to a question is among the records."""
    assume(externals_hold_no_instances(steps))
    made = zone(steps)
    found = rows(transfer.axfr(made, WHOLE))
    soa = (ORIGIN.wire, codes.SOA, 5, ORIGIN.soa(made.serial))
    assert (found[0], found[-1], found.count(soa)) == (soa, soa, 2)
    at: dict[bytes, set[Row]] = {}
    for row in found[1:-1]:
        assert row not in at.setdefault(row[0], set()), "a record comes once"
        at[row[0]].add(row)
    asked = {name.to_wire(name.from_text(text)) for text in QUESTIONS if not text.endswith("arpa")}
    for owner in asked | at.keys():
        told = {row for rtype in TYPES for row in answered(made, owner, rtype)}
        assert at.get(owner, set()) == told, name.to_text(name.from_wire(owner))


def answered(made: JournaledZone, owner: bytes, rtype: int) -> Iterator[Row]:
    labels = name.from_wire(owner)
    for rrset in resolve(made, labels, rtype).answer[:1]:
        listed = len(labels) == 6 and labels[0][:1] == labels[1][:1] == b"_"  # of a namespace: the zone's TTL
        ttl = 5 if listed and rrset.rtype == codes.PTR else rrset.ttl
        yield from ((owner, rrset.rtype, ttl, data) for data in rrset.data)


@pytest.mark.parametrize("zone_text", ["z" * 28 + "." + "y" * 28, "cluster.local"])
def test_no_name_of_the_zone_is_longer_than_names_may_be_and_every_instance_is_listed(zone_text: str) -> None:
    """One that is makes the message that it is in, and the whole transfer, unreadable."""
    made = JournaledZone(Origin(zone_text, SETTINGS))
    long = {letter: letter * 63 for letter in "nsiv"}
    made.put_instance(instance(long["s"], long["i"], "10.0.0.1", namespace=long["n"], ports={"p" * 15: 80}))
    made.put_instance(instance("web", "web-0", "10.0.0.2", namespace=long["n"], ports={"p" * 15: 80}))
    made.put_service(Service(long["n"], long["v"], "virtual", ("10.9.0.1",), (Port("q" * 15, 443),)))
    found = rows(transfer.axfr(made, records.transfer_origin(zone_text, SETTINGS)))
    targets = [data[2:] for _, rtype, _, data in found if rtype == codes.PTR]
    assert all(len(wire_name) <= name.NAME_BYTES_MAX for wire_name in [*targets, *(owner for owner, *_ in found)])
    kind = name.from_text(f"_{'p' * 15}._tcp.{long['n']}.svc.{zone_text}")
    [listed] = resolve(made, kind, codes.PTR).answer
    assert len(listed.data) == 2
    for target in listed.data:
        assert target[2:] in targets
        assert resolve(made, name.from_wire(target[2:]), codes.SRV).answer
    own = resolve(made, name.from_text(f"_{'q' * 15}._tcp.{long['n']}.svc.{zone_text}"), codes.PTR)
    assert own.rcode == codes.NOERROR
    assert len(own.answer) == (zone_text == "cluster.local")


@settings(max_examples=25)
@given(STEPS, STEPS, st.data())
def test_an_old_zone_and_its_difference_make_the_new_one(
    before: list[Step], after: list[Step], data: st.DataObject
) -> None:
    assume(externals_hold_no_instances([*before, *after]))
    made = zone(before)
    old, serial = rows(transfer.axfr(made, WHOLE)), made.serial
    change(made, *after)
    found = rows(transfer.ixfr(made, WHOLE, serial))
    now, then = soa_row(made.serial), soa_row(serial)
    if serial == made.serial:
        assert found == [now] * 4
        return
    assert (found[0], found[1], found[-1]) == (now, then, now)
    middle = found.index(now, 1)
    gone, come = found[2:middle], found[middle + 1 : -1]
    assert set(gone) <= set(old)
    assert not set(gone) & set(come)
    patched = (set(old[1:-1]) - set(gone)) | set(come)
    assert patched == set(rows(transfer.axfr(made, WHOLE))[1:-1])


def soa_row(serial: int) -> Row:
    return ORIGIN.wire, codes.SOA, 5, ORIGIN.soa(serial)


@settings(max_examples=25)
@given(STEPS, STEPS)
def test_changes_meanwhile_do_not_tear_a_transfer(before: list[Step], meanwhile: list[Step]) -> None:
    """Whatever is told between any two steps, what comes is the zone as it was at one serial, whole."""
    assume(externals_hold_no_instances([*before, *meanwhile]))
    made = zone(before)
    states = {made.serial: set(rows(transfer.axfr(made, WHOLE)))}
    found: list[RRSet | None] = []
    waiting = iter(meanwhile)
    for rrset in transfer.axfr(made, WHOLE):
        found.append(rrset)
        for step in waiting:
            change(made, step)
            states[made.serial] = set(rows(transfer.axfr(made, WHOLE)))
            break
    got = rows(found)
    (serial,) = (serial for serial in states if got[0] == soa_row(serial))
    assert set(got) == states[serial]


def test_of_a_revision_that_is_half_applied_nothing_is_sent() -> None:
    """The node process may have died in the middle of it: nobody waits for the rest, whole or by difference."""
    steps = [instance("web", "a", "10.0.0.1"), instance("web", "b", "10.0.0.2"), instance("api", "a", "10.0.1.1")]
    made = zone(steps)
    before, serial = rows(transfer.axfr(made, WHOLE)), made.serial
    difference = rows(transfer.ixfr(made, WHOLE, serial - 1))
    during = transfer.axfr(made, WHOLE)
    next(during)
    made.put_instance(instance("web", "b", "10.0.0.9"))
    made.drop_instance("default", "api", "a")
    made.put_instance(instance("new", "a", "10.0.2.1"))
    made.put_service(Service("default", "web", dns_ttl=1))
    assert rows(during) == rows(transfer.axfr(made, WHOLE)) == before
    assert rows(transfer.ixfr(made, WHOLE, serial - 1)) == difference
    made.serial += 1
    assert rows(transfer.axfr(made, WHOLE)) != before


def test_a_revision_larger_than_what_is_remembered_cannot_be_left_out(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(limits, "DNS_JOURNAL_CHANGES_MAX", 3)
    made = zone([instance("web", "a", "10.0.0.1")])
    for number in range(4):
        made.put_instance(instance("web", f"b{number}", "10.0.0.2"))
    with pytest.raises(JournalOverrun):
        list(transfer.axfr(made, WHOLE))


def test_what_is_held_for_names_in_consuls_form_is_no_part_of_the_zone() -> None:
    """Such changes leave the serial as it is, and stand under a name that no zone could hold."""
    made = zone([instance("web", "a", "10.0.0.1")])
    before = rows(transfer.axfr(made, WHOLE))
    made.put_instance(instance("node", "consul/node/n", "10.0.0.9", namespace="", hostname="n"))
    assert rows(transfer.axfr(made, WHOLE)) == before
    assert rows(transfer.ixfr(made, WHOLE, made.serial - 1)) == rows(
        transfer.ixfr(zone([instance("web", "a", "10.0.0.1")]), WHOLE, made.serial - 1)
    )


def test_secondaries_that_come_for_the_same_difference_cost_one() -> None:
    made = zone([instance("web", f"i{n}", f"10.0.0.{n}") for n in range(1, 99)])
    serial = made.serial
    change(made, instance("web", "i7", "10.0.9.9"))
    first, second = (list(transfer.ixfr(made, WHOLE, serial)) for _ in range(2))
    assert rows(second) == rows(first)
    assert None in first, "steps of work"
    assert None not in second
    change(made, instance("web", "i7", "10.0.9.8"))
    assert rows(transfer.ixfr(made, WHOLE, serial)) != rows(first)


def test_what_is_forgotten_comes_as_the_whole_zone(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(limits, "DNS_JOURNAL_CHANGES_MAX", 3)
    made = zone([instance("web", f"i{n}", f"10.0.0.{n}") for n in range(1, 7)])
    assert transfer.full_serial(made, made.serial - 4) is None
    assert transfer.full_serial(made, made.serial - 3) == made.serial - 3
    assert transfer.full_serial(made, made.serial + 9) == made.serial, "a client that is ahead has nothing to fetch"
    late = transfer.ixfr(made, WHOLE, made.serial - 3)
    next(late)
    change(made, instance("api", "a", "10.0.1.1"))
    assert rows(late) == rows(transfer.axfr(made, WHOLE))
    overrun = transfer.axfr(made, WHOLE)
    next(overrun)
    change(made, *(instance("api", "a", f"10.0.1.{n}") for n in range(2, 9)))
    with pytest.raises(JournalOverrun):
        list(overrun)


def test_serials_wrap() -> None:
    made = zone()
    made.serial = made.oldest_serial = 2**32 - 1
    change(made, instance("web", "a", "10.0.0.1"), instance("web", "b", "10.0.0.1"))
    assert made.serial == 2**32 + 1
    assert transfer.full_serial(made, 2**32 - 1) == 2**32 - 1
    assert transfer.full_serial(made, 1) == made.serial


def test_many_records_a_message_and_none_too_long() -> None:
    """A service of 1,200 whose hostname all share is the worst there is: every set has a record of each."""
    specs = [
        instance("web", f"i{n}", f"10.1.{n >> 8}.{n & 255}", ports={"http": 80}, hostname="all") for n in range(1200)
    ]
    made = zone(specs[:1])
    for spec in specs[1:]:
        made.put_instance(spec)
    made.serial += 1
    query = parse_query(query_packet("cluster.local", "AXFR"))
    assert query is not None
    found = [message for message in transfer.messages(query, transfer.axfr(made, WHOLE)) if message is not None]
    parsed = [dnslib.DNSRecord.parse(message) for message in found]
    assert not any(message.header.tc for message in parsed)
    assert sum(len(message.rr) for message in parsed) == len(rows(transfer.axfr(made, WHOLE)))
    assert max(map(len, found)) < 40_000
    assert sum(map(len, found)) / len(found) > 8_000


def test_the_longest_records_there_are_fit_with_a_signature() -> None:
    """Whoever may register must not be able to break the transfers of others."""
    alpn = ",".join(f"{n:03}{'x' * 200}" for n in range(5))[: limits.META_VALUE_CHARS_MAX]
    addresses = [f"fd00::{n:x}" for n in range(1, limits.ADDRESSES_PER_INSTANCE_MAX + 1)]
    made = zone()
    for number in range(70):
        made.put_instance(instance("w" * 63, f"i{number}", *addresses, ports={"https": 443}, meta=(("alpn", alpn),)))
    made.serial += 1
    query = parse_query(query_packet("cluster.local", "AXFR"))
    assert query is not None
    found = [message for message in transfer.messages(query, transfer.axfr(made, WHOLE)) if message is not None]
    assert not any(message[2] & TC >> 8 for message in found), "records were left out"
    assert max(map(len, found)) < TCP_BYTES_MAX - 1024
