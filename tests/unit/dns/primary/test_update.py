"""What dynamic updates come to: messages by dnspython, judged against a small registry."""

from __future__ import annotations

import contextlib

import dns.update
import pytest
from hypothesis import given
from hypothesis import strategies as st
from msgspec.structs import replace

from discovery import limits
from discovery.command import Deregister, Register
from discovery.dns.primary import records, update
from discovery.dns.protocol import codes
from discovery.dns.zone.settings import Settings
from discovery.model import Check, Checks, Instance, InstanceRecord, Port, Service
from harness.fakes.dns_case import Registry, instance

ORIGIN = records.transfer_origin("cluster.local", Settings())
HOST, WEB, HTTP = "web-0.web.default.svc", "web.default.svc", "_http._tcp.web.default.svc"


class Held(Registry):
    """A registry whose instance ``leased`` has a lease."""

    def instances(self, namespace: str, service: str) -> dict[str, InstanceRecord]:
        found = super().instances(namespace, service)
        return {id: replace(record, lease=int(id == "leased")) for id, record in found.items()}


def message() -> dns.update.UpdateMessage:
    return dns.update.UpdateMessage("cluster.local")


def planned(asked: dns.update.UpdateMessage, *there: Instance | Service) -> update.Command:
    registry = Held()
    registry.put(*there)
    return update.plan(update.read(asked.to_wire(), ORIGIN.labels), ORIGIN, registry)


def registered(asked: dns.update.UpdateMessage, *there: Instance | Service) -> Instance:
    command = planned(asked, *there)
    assert isinstance(command, Register)
    assert (command.ttl_ms, command.ttl_given, command.join) == (None, True, 0), "permanent"
    assert command.if_revision == int(any(isinstance(one, Instance) and one.id == command.instance.id for one in there))
    return command.instance


def refused(asked: dns.update.UpdateMessage, *there: Instance | Service) -> int:
    with pytest.raises(update.UpdateRejected) as refusal:
        planned(asked, *there)
    return refusal.value.rcode


def test_an_address_makes_an_instance_and_a_port_is_added_by_srv() -> None:
    asked = message()
    asked.add(HOST, 60, "A", "10.0.0.7")
    asked.add(HOST, 60, "AAAA", "fd00::7")
    asked.add(HTTP, 60, "SRV", "1 5 8080 web-0.web.default.svc.cluster.local.")
    assert registered(asked) == Instance(
        "default", "web", "web-0", ("10.0.0.7", "fd00::7"), (Port("http", 8080),), weight=5, priority=1, dns_ttl=60
    )


def test_at_the_services_name_dns_clients_have_one_instance() -> None:
    asked = message()
    asked.add(WEB, 5, "A", "10.0.0.8")
    mine = instance("web", "dns", "10.0.0.7")
    assert registered(asked, mine, instance("web", "leased", "10.0.0.9")).addresses == ("10.0.0.7", "10.0.0.8")


def test_with_its_last_address_an_instance_is_gone() -> None:
    there = instance("web", "web-0", "10.0.0.7", "10.0.0.8")
    asked = message()
    asked.delete(HOST, "A", "10.0.0.7")
    assert registered(asked, there).addresses == ("10.0.0.8",)
    for rest in (("A",), (), ("A", "10.0.0.8")):
        asked.delete(HOST, *rest)
        assert planned(asked, there) == Deregister("default", "web", "web-0", if_revision=1)
    assert planned(asked) == Deregister("default", "web", "web-0", if_revision=0), "what is gone stays gone"


def test_a_replacement_is_one_change() -> None:
    there = instance("web", "web-0", "10.0.0.7", ports={"http": 80, "admin": 81})
    asked = message()
    asked.replace(HOST, 9, "A", "10.0.0.9")
    asked.delete("_admin._tcp.web.default.svc", "SRV")
    asked.replace(HTTP, 9, "SRV", "0 1 8080 web-0.web.default.svc.cluster.local.")
    spec = registered(asked, there)
    assert (spec.addresses, spec.ports, spec.dns_ttl) == (("10.0.0.9",), (Port("http", 8080),), 9)


@pytest.mark.parametrize(
    ("condition", "there", "rcode"),
    [
        (("present", HOST), False, codes.NXDOMAIN),
        (("present", HOST, "A"), False, codes.NXRRSET),
        (("present", HOST, "A", "10.0.0.8"), True, codes.NXRRSET),
        (("absent", HOST), True, codes.YXDOMAIN),
        (("absent", HOST, "A"), True, codes.YXRRSET),
        (("present", HOST), True, 0),
        (("present", HOST, "A"), True, 0),
        (("present", HOST, "A", "10.0.0.7"), True, 0),
        (("present", HTTP, "SRV", "0 1 80 web-0.web.default.svc.cluster.local."), True, 0),
        (("absent", HOST), False, 0),
        (("absent", HOST, "AAAA"), True, 0),
    ],
)
def test_prerequisites_of_every_form(condition: tuple[str, ...], there: bool, rcode: int) -> None:
    asked = message()
    getattr(asked, condition[0])(*condition[1:])
    asked.add(HOST, 5, "A", "10.0.0.7")
    state = [instance("web", "web-0", "10.0.0.7", ports={"http": 80})] if there else []
    if rcode:
        assert refused(asked, *state) == rcode
    else:
        assert registered(asked, *state).addresses == ("10.0.0.7",)


@pytest.mark.parametrize(
    ("conditions", "places"),
    [
        ([HOST], []),
        (["web-1.web.default.svc", "web-1.web.default.svc"], [("default", "web", "web-1")]),
        ([WEB, HTTP, "_tcp.web.default.svc", HOST], [("default", "web", "")]),
        (["i-0a1b2c3d.api.default.svc"], [("default", "api", "")]),
        (["_http._tcp.default.svc"], [("default", "", "")]),
        (["default.svc", "ns.dns", "dns-version", "nowhere", ""], []),
    ],
)
def test_what_conditions_are_about_besides_the_instance_itself(
    conditions: list[str], places: list[tuple[str, ...]]
) -> None:
    asked = message()
    for name in conditions:
        asked.absent(name or "cluster.local.", "AAAA")
    asked.add(HOST, 5, "A", "10.0.0.7")
    assert list(looked_at(asked)) == places


def looked_at(asked: dns.update.UpdateMessage, *there: Instance | Service) -> tuple[tuple[str, str, str], ...]:
    return update.dependencies(update.read(asked.to_wire(), ORIGIN.labels), ORIGIN, Held().put(*there))


INSTANCES = st.builds(
    lambda id, addresses, ports, status: instance("web", id, *addresses, ports=dict.fromkeys(ports, 80), status=status),
    st.sampled_from(["a", "b", "c"]),
    st.sampled_from([("10.0.0.1",), ("fd00::1",), ("10.0.0.2", "fd00::2")]),
    st.sets(st.sampled_from(["http", "admin", "http/udp"])),
    st.sampled_from(["ready", "not_ready", "draining"]),
)
SETTINGS = st.sampled_from(
    [
        Service("default", "web", publish_not_ready=True),
        Service("default", "web", type="virtual", virtual_ips=("10.1.0.1",), ports=(Port("admin", 80),)),
    ]
)


@given(
    st.lists(INSTANCES, min_size=1, unique_by=lambda one: one.id),
    st.lists(SETTINGS, max_size=1),
    st.sampled_from([(WEB,), (WEB, "A"), (WEB, "AAAA"), (WEB, "SRV"), (HTTP,), (HTTP, "SRV")]),
)
def test_that_something_exists_rests_on_one_instance_if_that_alone_gives_it(
    there: list[Instance], settings: list[Service], condition: tuple[str, ...]
) -> None:
    asked = message()
    asked.present(*condition)
    asked.add(HOST, 5, "A", "10.0.0.7")
    with contextlib.suppress(update.UpdateRejected):
        planned(asked, *there, *settings)
        ((*_, id),) = looked_at(asked, *there, *settings)
        planned(asked, *(one for one in there if id in ("", one.id)), *settings)
        return
    assert refused(asked, *there, *settings), "it did not hold at all"


def test_that_something_exists_rests_on_who_was_left_alone_for_longest() -> None:
    class Aged(Held):
        def instances(self, namespace: str, service: str) -> dict[str, InstanceRecord]:
            found = super().instances(namespace, service)
            return {id: replace(record, mod_revision=10 - int(id)) for id, record in found.items()}

    asked = message()
    asked.present(WEB, "A")
    asked.add(HOST, 5, "A", "10.0.0.7")
    there = Aged().put(*(instance("web", f"{one}", "fd00::1" if one == 9 else f"10.0.0.{one}") for one in range(1, 10)))
    assert update.dependencies(update.read(asked.to_wire(), ORIGIN.labels), ORIGIN, there) == (("default", "web", "8"),)


@pytest.mark.parametrize(
    "change",
    [
        (HOST, 5, "TXT", "a"),
        (WEB, 5, "CNAME", "example.com."),
        ("default.svc", 5, "A", "10.0.0.1"),
        ("ns.dns", 5, "A", "10.0.0.1"),
        (HTTP, 5, "SRV", "0 1 80 elsewhere.example."),
        (HTTP, 5, "SRV", "0 1 80 a.api.default.svc.cluster.local."),
        ("leased.web.default.svc", 5, "A", "10.0.0.1"),
        ("n1.discovery.system.svc", 5, "A", "10.0.0.1"),
    ],
)
def test_what_is_no_instance_or_anothers_is_refused(change: tuple[object, ...]) -> None:
    asked = message()
    asked.add(*change)
    assert refused(asked, instance("web", "leased", "10.0.0.9")) == codes.REFUSED


def test_an_instance_with_checks_is_left_to_who_wants_them() -> None:
    checks = Checks("n1", (Check("tcp", 80),))
    asked = message()
    asked.add(HOST, 5, "A", "10.0.0.8")
    assert refused(asked, instance("web", "web-0", "10.0.0.7", checks=checks)) == codes.REFUSED


def test_what_would_not_come_true_is_refused() -> None:
    other = instance("web", "other", "10.0.0.9", hostname="web-0")
    asked = message()
    asked.delete(HOST)
    assert refused(asked, other) == codes.REFUSED
    asked = message()
    asked.delete(WEB, "A", "10.0.0.9")
    assert refused(asked, other) == codes.REFUSED
    asked = message()
    asked.add(WEB, 5, "A", "10.0.0.1")
    assert refused(asked, Service("default", "web", "virtual", virtual_ips=("10.9.9.9",))) == codes.REFUSED


def test_an_instance_with_another_hostname_is_not_the_one_that_a_name_means() -> None:
    """DNS knows ``primary.db`` only, so ``db-0.db`` has no records: nothing to remove, and no place for new ones."""
    there = instance("db", "db-0", "10.0.0.9", hostname="primary")
    removals: list[tuple[str, ...]] = [("db-0.db.default.svc",), ("db-0.db.default.svc", "A", "10.0.0.9")]
    for removal in removals:
        asked = message()
        asked.delete(*removal)
        assert registered(asked, there) == there
    asked.add("db-0.db.default.svc", 5, "A", "10.0.0.8")
    assert refused(asked, there) == codes.REFUSED
    asked = message()
    asked.delete("db.default.svc", "A")
    assert refused(asked, instance("db", "dns", "10.0.0.9", hostname="primary")) == codes.REFUSED


def test_a_port_needs_an_address_beside_it_or_before_it() -> None:
    """Acknowledged it would be forgotten: without an address there is no instance that could have it."""
    there = instance("web", "web-0", "10.0.0.7", ports={"http": 80})
    port = (HTTP, 5, "SRV", "0 1 80 web-0.web.default.svc.cluster.local.")
    asked = message()
    asked.add(*port)
    assert refused(asked) == codes.REFUSED
    assert registered(asked, there) == there
    asked.delete(HOST, "A")
    assert refused(asked, there) == codes.REFUSED
    asked.delete(HTTP, "SRV")
    assert isinstance(planned(asked, there), Deregister), "what the message itself takes back is not lost"


def test_deleting_srv_records_of_another_service_is_refused() -> None:
    asked = message()
    asked.add(HOST, 5, "A", "10.0.0.8")
    asked.delete("_http._tcp.db.default.svc", "SRV")
    assert refused(asked, instance("web", "web-0", "10.0.0.7", ports={"http": 80})) == codes.REFUSED


def test_two_instances_are_two_messages() -> None:
    asked = message()
    asked.add(HOST, 5, "A", "10.0.0.7")
    asked.add("web-1.web.default.svc", 5, "A", "10.0.0.8")
    assert refused(asked) == codes.REFUSED


def test_another_zone_and_names_outside_it() -> None:
    other = dns.update.UpdateMessage("example.org")
    other.add("a", 5, "A", "10.0.0.1")
    assert refused(other) == codes.NOTAUTH
    outside = message()
    outside.add("a.example.org.", 5, "A", "10.0.0.1")
    assert refused(outside) == codes.NOTZONE


class Counted(Held):
    """How often anybody looks through the instances of a service, which may be very many."""

    looks = 0

    def instances(self, namespace: str, service: str) -> dict[str, InstanceRecord]:
        self.looks += 1
        return super().instances(namespace, service)


def test_a_service_is_looked_through_once_however_many_conditions_a_message_has() -> None:
    asked = message()
    for number in range(limits.DNS_UPDATE_RECORDS_MAX - 1):
        asked.absent(f"web-{number}.{WEB}", "AAAA")
    asked.add(HOST, 5, "A", "10.0.0.7")
    registry = Counted()
    registry.put(*(instance("web", f"web-{number}", "10.0.0.1") for number in range(3)))
    update.plan(update.read(asked.to_wire(), ORIGIN.labels), ORIGIN, registry)
    assert registry.looks <= 4
    asked.add(HOST, 5, "A", "10.0.0.8")
    assert refused(asked) == codes.REFUSED


@given(st.data())
def test_any_bytes_are_understood_or_refused(data: st.DataObject) -> None:
    asked = message()
    asked.present(HOST, "A")
    asked.add(HOST, 5, "A", "10.0.0.7")
    asked.add(HTTP, 5, "SRV", "0 1 80 web-0.web.default.svc.cluster.local.")
    packet = bytearray(asked.to_wire())
    for _ in range(data.draw(st.integers(1, 4))):
        packet[data.draw(st.integers(0, len(packet) - 1))] = data.draw(st.integers(0, 255))
    cut = bytes(packet[: data.draw(st.integers(12, len(packet)))])
    with contextlib.suppress(update.UpdateRejected):
        update.plan(update.read(cut, ORIGIN.labels), ORIGIN, Held().put(instance("web", "web-0", "10.0.0.7")))
