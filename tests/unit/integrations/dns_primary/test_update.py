"""Planning of dynamic updates, with messages built by dnspython and a fake registry."""

import contextlib

import dns.update
import pytest
from hypothesis import given
from hypothesis import strategies as st
from msgspec.structs import replace

from discovery.base import limits
from discovery.base.command import Deregister, Register
from discovery.base.model import Check, Checks, Instance, InstanceRecord, Policy, Port, Service
from discovery.base.reserved_keys import catalog_names
from discovery.dns.protocol import codes
from discovery.dns.zone.settings import DnsSettings
from discovery.integrations.dns_primary import records, update
from harness.fakes.dns_case import Registry, instance

ORIGIN = records.transfer_origin("cluster.local", DnsSettings())
HOST, WEB, HTTP = "web-0.web.default.svc", "web.default.svc", "_http._tcp.web.default.svc"


class LeasingRegistry(Registry):
    """A registry in which the instance ``leased`` has a lease."""

    def instances(self, namespace: str, service: str) -> dict[str, InstanceRecord]:
        result = super().instances(namespace, service)
        return {id: replace(record, lease=int(id == "leased")) for id, record in result.items()}


def message() -> dns.update.UpdateMessage:
    return dns.update.UpdateMessage("cluster.local")


def plan(request: dns.update.UpdateMessage, *existing: Instance | Service) -> update.Command:
    registry = LeasingRegistry()
    registry.put(*existing)
    return update.plan(
        update.read(request.to_wire(), ORIGIN.labels), ORIGIN, registry, lambda spec: spec.checks is not None
    )


def planned_instance(request: dns.update.UpdateMessage, *existing: Instance | Service) -> Instance:
    command = plan(request, *existing)
    assert isinstance(command, Register)
    assert (command.ttl_ms, command.ttl_given, command.join) == (None, True, 0), "permanent"
    assert command.if_revision == int(
        any(isinstance(item, Instance) and item.id == command.instance.id for item in existing)
    )
    return command.instance


def rejection(request: dns.update.UpdateMessage, *existing: Instance | Service) -> int:
    with pytest.raises(update.UpdateRejected) as error:
        plan(request, *existing)
    return error.value.rcode


def test_address_registers_instance_and_srv_adds_port() -> None:
    request = message()
    request.add(HOST, 60, "A", "10.0.0.7")
    request.add(HOST, 60, "AAAA", "fd00::7")
    request.add(HTTP, 60, "SRV", "1 5 8080 web-0.web.default.svc.cluster.local.")
    assert planned_instance(request) == Instance(
        "default", "web", "web-0", ("10.0.0.7", "fd00::7"), (Port("http", 8080),), weight=5, priority=1, dns_ttl=60
    )


def test_address_at_service_name_goes_to_instance_dns() -> None:
    request = message()
    request.add(WEB, 5, "A", "10.0.0.8")
    existing = instance("web", "dns", "10.0.0.7")
    assert planned_instance(request, existing, instance("web", "leased", "10.0.0.9")).addresses == (
        "10.0.0.7",
        "10.0.0.8",
    )


def test_deleting_last_address_deregisters() -> None:
    spec = instance("web", "web-0", "10.0.0.7", "10.0.0.8")
    request = message()
    request.delete(HOST, "A", "10.0.0.7")
    assert planned_instance(request, spec).addresses == ("10.0.0.8",)
    for arguments in (("A",), (), ("A", "10.0.0.8")):
        request.delete(HOST, *arguments)
        assert plan(request, spec) == Deregister("default", "web", "web-0", if_revision=1)
    assert plan(request) == Deregister("default", "web", "web-0", if_revision=0), (
        "the deletion must require that the instance is still absent"
    )


def test_instance_with_host_name_cannot_be_updated() -> None:
    named = instance("web", "web-0", "db.example.com")
    adding, deleting, beside = message(), message(), message()
    adding.add(HOST, 60, "A", "10.0.0.7")
    deleting.delete(HOST)
    assert rejection(adding, named) == rejection(deleting, named) == codes.REFUSED
    beside.present(WEB)
    beside.replace(WEB, 5, "A", "10.0.0.8")
    assert planned_instance(beside, named).addresses == ("10.0.0.8",)


def test_address_prerequisite_does_not_depend_on_instance_with_host_name() -> None:
    registry = Registry().put(instance("db", "a", "db.example.com"), instance("db", "b", "10.0.0.2"))
    request = message()
    request.present("db.default.svc", "A")
    request.add(HOST, 60, "A", "10.0.0.7")
    parsed = update.read(request.to_wire(), ORIGIN.labels)
    assert update.dependencies(parsed, ORIGIN, registry) == (("default", "db", "b"),)


def test_update_cannot_change_or_depend_on_an_alias() -> None:
    existing = (instance("web", "web-1", "10.0.0.1"), Service("default", "web", aliases=("*.shop.cluster.local",)))
    change, conditional = message(), message()
    change.add("a.shop", 5, "A", "10.0.0.7")
    conditional.present("a.shop")
    conditional.add(HOST, 5, "A", "10.0.0.7")
    assert (rejection(change, *existing), rejection(conditional, *existing)) == (codes.REFUSED, codes.REFUSED)


def test_prerequisite_sees_the_instances_that_a_policy_leaves_out() -> None:
    request = message()
    request.present(WEB, "A", "10.0.0.1", "10.0.0.2")
    request.add(HOST, 5, "A", "10.0.0.7")
    instances = (instance("web", "a", "10.0.0.1"), instance("web", "b", "10.0.0.2", priority=1))
    settings = Service("default", "web", policy=Policy(use_priority=True))
    assert planned_instance(request, settings, *instances).addresses == ("10.0.0.7",)


def test_replace_is_one_command() -> None:
    existing = instance("web", "web-0", "10.0.0.7", ports={"http": 80, "admin": 81})
    request = message()
    request.replace(HOST, 9, "A", "10.0.0.9")
    request.delete("_admin._tcp.web.default.svc", "SRV")
    request.replace(HTTP, 9, "SRV", "0 1 8080 web-0.web.default.svc.cluster.local.")
    spec = planned_instance(request, existing)
    assert (spec.addresses, spec.ports, spec.dns_ttl) == (("10.0.0.9",), (Port("http", 8080),), 9)


@pytest.mark.parametrize(
    ("prerequisite", "exists", "rcode"),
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
def test_prerequisites(prerequisite: tuple[str, ...], exists: bool, rcode: int) -> None:
    request = message()
    getattr(request, prerequisite[0])(*prerequisite[1:])
    request.add(HOST, 5, "A", "10.0.0.7")
    state = [instance("web", "web-0", "10.0.0.7", ports={"http": 80})] if exists else []
    if rcode:
        assert rejection(request, *state) == rcode
    else:
        assert planned_instance(request, *state).addresses == ("10.0.0.7",)


@pytest.mark.parametrize(
    ("prerequisites", "expected"),
    [
        ([HOST], []),
        (["web-1.web.default.svc", "web-1.web.default.svc"], [("default", "web", "web-1")]),
        ([WEB, HTTP, "_tcp.web.default.svc", HOST], [("default", "web", "")]),
        (["i-0a1b2c3d.api.default.svc"], [("default", "api", "")]),
        (["_http._tcp.default.svc"], [("default", "", "")]),
        (["default.svc", "ns.dns", "dns-version", "nowhere", ""], []),
    ],
)
def test_dependencies_of_prerequisites(prerequisites: list[str], expected: list[tuple[str, ...]]) -> None:
    request = message()
    for name in prerequisites:
        request.absent(name or "cluster.local.", "AAAA")
    request.add(HOST, 5, "A", "10.0.0.7")
    assert list(dependencies(request)) == expected


def dependencies(request: dns.update.UpdateMessage, *existing: Instance | Service) -> tuple[tuple[str, str, str], ...]:
    return update.dependencies(update.read(request.to_wire(), ORIGIN.labels), ORIGIN, LeasingRegistry().put(*existing))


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
    st.lists(INSTANCES, min_size=1, unique_by=lambda item: item.id),
    st.lists(SETTINGS, max_size=1),
    st.sampled_from([(WEB,), (WEB, "A"), (WEB, "AAAA"), (WEB, "SRV"), (HTTP,), (HTTP, "SRV")]),
)
def test_exists_prerequisite_depends_on_one_sufficient_instance(
    existing: list[Instance], settings: list[Service], prerequisite: tuple[str, ...]
) -> None:
    request = message()
    request.present(*prerequisite)
    request.add(HOST, 5, "A", "10.0.0.7")
    with contextlib.suppress(update.UpdateRejected):
        plan(request, *existing, *settings)
        ((*_, id),) = dependencies(request, *existing, *settings)
        plan(request, *(item for item in existing if id in ("", item.id)), *settings)
        return
    assert rejection(request, *existing, *settings), "only a failed prerequisite may reach this line"


def test_exists_prerequisite_depends_on_least_recently_changed_instance() -> None:
    class Aged(LeasingRegistry):
        """A registry in which instances with higher IDs were changed earlier."""

        def instances(self, namespace: str, service: str) -> dict[str, InstanceRecord]:
            result = super().instances(namespace, service)
            return {id: replace(record, mod_revision=10 - int(id)) for id, record in result.items()}

    request = message()
    request.present(WEB, "A")
    request.add(HOST, 5, "A", "10.0.0.7")
    registry = Aged().put(
        *(instance("web", f"{number}", "fd00::1" if number == 9 else f"10.0.0.{number}") for number in range(1, 10))
    )
    assert update.dependencies(update.read(request.to_wire(), ORIGIN.labels), ORIGIN, registry) == (
        ("default", "web", "8"),
    )


@pytest.mark.parametrize(
    "change",
    [
        (HOST, 5, "TXT", "a"),
        (WEB, 5, "CNAME", "example.com."),
        ("default.svc", 5, "A", "10.0.0.1"),
        ("ns.dns", 5, "A", "10.0.0.1"),
        ("a.web.default\\@east.svc", 5, "A", "10.0.0.1"),
        ("a.east._site.web.default.svc", 5, "A", "10.0.0.1"),
        (HTTP, 5, "SRV", "0 1 80 elsewhere.example."),
        (HTTP, 5, "SRV", "0 1 80 a.api.default.svc.cluster.local."),
        ("leased.web.default.svc", 5, "A", "10.0.0.1"),
        ("n1.discovery.system.svc", 5, "A", "10.0.0.1"),
    ],
)
def test_unsupported_or_protected_record_is_refused(change: tuple[object, ...]) -> None:
    request = message()
    request.add(*change)
    assert rejection(request, instance("web", "leased", "10.0.0.9")) == codes.REFUSED


def test_instance_with_checks_cannot_be_updated() -> None:
    checks = Checks("n1", (Check("tcp", 80),))
    request = message()
    request.add(HOST, 5, "A", "10.0.0.8")
    assert rejection(request, instance("web", "web-0", "10.0.0.7", checks=checks)) == codes.REFUSED


def test_update_that_cannot_take_effect_is_refused() -> None:
    other = instance("web", "other", "10.0.0.9", hostname="web-0")
    request = message()
    request.delete(HOST)
    assert rejection(request, other) == codes.REFUSED
    request = message()
    request.delete(WEB, "A", "10.0.0.9")
    assert rejection(request, other) == codes.REFUSED
    request = message()
    request.add(WEB, 5, "A", "10.0.0.1")
    assert rejection(request, Service("default", "web", "virtual", virtual_ips=("10.9.9.9",))) == codes.REFUSED


def test_instance_with_other_hostname_is_not_addressed_by_id() -> None:
    """DNS serves only ``primary.db``. ``db-0.db`` has no records to delete and cannot receive new ones."""
    existing = instance("db", "db-0", "10.0.0.9", hostname="primary")
    removals: list[tuple[str, ...]] = [("db-0.db.default.svc",), ("db-0.db.default.svc", "A", "10.0.0.9")]
    for removal in removals:
        request = message()
        request.delete(*removal)
        assert planned_instance(request, existing) == existing
    request.add("db-0.db.default.svc", 5, "A", "10.0.0.8")
    assert rejection(request, existing) == codes.REFUSED
    request = message()
    request.delete("db.default.svc", "A")
    assert rejection(request, instance("db", "dns", "10.0.0.9", hostname="primary")) == codes.REFUSED


def test_port_requires_an_address() -> None:
    """An instance cannot exist without an address, so an acknowledged port would be lost."""
    existing = instance("web", "web-0", "10.0.0.7", ports={"http": 80})
    port = (HTTP, 5, "SRV", "0 1 80 web-0.web.default.svc.cluster.local.")
    request = message()
    request.add(*port)
    assert rejection(request) == codes.REFUSED
    assert planned_instance(request, existing) == existing
    request.delete(HOST, "A")
    assert rejection(request, existing) == codes.REFUSED
    request.delete(HTTP, "SRV")
    assert isinstance(plan(request, existing), Deregister), "a port that the same message deletes is not lost"


def test_deleting_srv_records_of_another_service_is_refused() -> None:
    request = message()
    request.add(HOST, 5, "A", "10.0.0.8")
    request.delete("_http._tcp.db.default.svc", "SRV")
    assert rejection(request, instance("web", "web-0", "10.0.0.7", ports={"http": 80})) == codes.REFUSED


def test_update_of_two_instances_is_refused() -> None:
    request = message()
    request.add(HOST, 5, "A", "10.0.0.7")
    request.add("web-1.web.default.svc", 5, "A", "10.0.0.8")
    assert rejection(request) == codes.REFUSED


def test_other_zone_gets_notauth_and_outside_name_notzone() -> None:
    other = dns.update.UpdateMessage("example.org")
    other.add("a", 5, "A", "10.0.0.1")
    assert rejection(other) == codes.NOTAUTH
    outside = message()
    outside.add("a.example.org.", 5, "A", "10.0.0.1")
    assert rejection(outside) == codes.NOTZONE


class CountingRegistry(LeasingRegistry):
    """A registry that counts scans of a service's instances, which can be expensive."""

    scans = 0

    def instances(self, namespace: str, service: str) -> dict[str, InstanceRecord]:
        self.scans += 1
        return super().instances(namespace, service)


def test_service_is_scanned_once_for_many_prerequisites() -> None:
    request = message()
    for number in range(limits.DNS_UPDATE_RECORDS_MAX - 1):
        request.absent(f"web-{number}.{WEB}", "AAAA")
    request.add(HOST, 5, "A", "10.0.0.7")
    registry = CountingRegistry()
    registry.put(*(instance("web", f"web-{number}", "10.0.0.1") for number in range(3)))
    update.plan(update.read(request.to_wire(), ORIGIN.labels), ORIGIN, registry, lambda spec: spec.checks is not None)
    assert registry.scans <= 4
    request.add(HOST, 5, "A", "10.0.0.8")
    assert rejection(request) == codes.REFUSED


@given(st.data())
def test_any_bytes_are_planned_or_rejected(data: st.DataObject) -> None:
    request = message()
    request.present(HOST, "A")
    request.add(HOST, 5, "A", "10.0.0.7")
    request.add(HTTP, 5, "SRV", "0 1 80 web-0.web.default.svc.cluster.local.")
    packet = bytearray(request.to_wire())
    for _ in range(data.draw(st.integers(1, 4))):
        packet[data.draw(st.integers(0, len(packet) - 1))] = data.draw(st.integers(0, 255))
    cut = bytes(packet[: data.draw(st.integers(12, len(packet)))])
    with contextlib.suppress(update.UpdateRejected):
        registry = LeasingRegistry().put(instance("web", "web-0", "10.0.0.7"))
        update.plan(update.read(cut, ORIGIN.labels), ORIGIN, registry, lambda spec: spec.checks is not None)


def test_srv_at_service_name_sets_and_deletes_the_unnamed_port() -> None:
    srv = "0 1 8080 web-0.web.default.svc.cluster.local."
    adding, deleting = message(), message()
    adding.add(WEB, 5, "SRV", srv)
    deleting.delete(WEB, "SRV", srv)
    assert planned_instance(adding, instance("web", "web-0", "10.0.0.7", ports={"": 80})).ports == (Port(None, 8080),)
    assert planned_instance(deleting, instance("web", "web-0", "10.0.0.7", ports={"/udp": 8080})).ports == ()
    named = instance("web", "web-0", "10.0.0.7", ports={"http": 8080})
    assert rejection(adding, named) == rejection(deleting, named) == rejection(adding) == codes.REFUSED
    virtual = Service("default", "web", "virtual", ("10.9.0.1",))
    assert rejection(adding, instance("web", "web-0", "10.0.0.7"), virtual) == codes.REFUSED


def test_prerequisite_that_a_consul_service_satisfies_depends_on_it() -> None:
    label = catalog_names.label("my_db")
    registry = Registry().put(instance(label, "a", "10.0.0.2"))
    request = message()
    request.present("my_db.default.svc", "A")
    request.add("db_1.my_web.default.svc", 60, "A", "10.0.0.7")
    parsed = update.read(request.to_wire(), ORIGIN.labels)
    assert update.dependencies(parsed, ORIGIN, registry) == (("default", label, ""), ("default", "my_db", ""))


def test_update_with_underscores_names_the_instance_as_written() -> None:
    request = message()
    request.add("db_1.my_db.default.svc", 60, "A", "10.0.0.7")
    spec = planned_instance(request)
    assert (spec.service, spec.id, spec.hostname) == ("my_db", "db_1", "db_1")
