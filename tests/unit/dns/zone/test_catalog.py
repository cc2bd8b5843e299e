"""The incrementally updated zone, compared with a rebuilt one and with a naive model."""

import ipaddress

import dnslib
from hypothesis import given, settings
from hypothesis import strategies as st

from discovery.base.model import Instance, Port, Service
from discovery.dns.lookup.answer import resolve
from discovery.dns.lookup.resolver import StoreCatalog
from discovery.dns.protocol import codes, name, presentation
from discovery.dns.protocol.sections import RRSet
from discovery.dns.zone.catalog import Catalog
from discovery.dns.zone.origin import Origin
from discovery.dns.zone.settings import DnsSettings
from discovery.dns.zone.zone import Zone
from harness.fakes.dns_case import Registry, instance
from harness.scale import scaled

NAMESPACES = st.sampled_from(["default", "prod"])
NAMES = st.sampled_from(["web", "api", "db"])
ADDRESS = st.sampled_from(["10.0.0.1", "10.0.0.2", "10.0.1.1", "198.51.100.1", "fd00::1", "fd00::2", "2001:db8::1"])
ADDRESSES = st.lists(ADDRESS, min_size=1, max_size=3, unique=True).map(tuple)
TTL = st.none() | st.integers(0, 9)
PORT = st.builds(
    Port, st.sampled_from([None, "http", "dns"]), st.sampled_from([53, 80]), st.sampled_from(["tcp", "udp"])
)
PORTS = st.lists(PORT, max_size=3, unique_by=lambda port: (port.name, port.protocol)).map(tuple)
INSTANCES = st.builds(
    Instance,
    namespace=NAMESPACES,
    service=NAMES,
    id=st.sampled_from(["a", "b", "c:1", "D"]),
    addresses=ADDRESSES,
    ports=PORTS,
    hostname=st.sampled_from([None, None, "blue", "a", "i-ca978112"]),
    weight=st.integers(0, 2),
    dns_ttl=TTL,
    status=st.sampled_from(["ready", "ready", "ready", "not_ready", "draining"]),
)
TARGETS = ["web.default.svc.cluster.local", "api.prod.svc.cluster.local", "db.prod.svc.cluster.local", "example.com"]
SERVICES = st.one_of(
    st.builds(Service, NAMESPACES, NAMES, dns_ttl=TTL, publish_not_ready=st.booleans()),
    st.builds(Service, NAMESPACES, NAMES, st.just("virtual"), virtual_ips=ADDRESSES, ports=PORTS, dns_ttl=TTL),
    st.builds(Service, NAMESPACES, NAMES, st.just("external"), external_name=st.sampled_from(TARGETS), dns_ttl=TTL),
)
DROP = st.tuples(NAMESPACES, NAMES, st.sampled_from(["a", "b", "c:1", "D", ""]))
STEP = INSTANCES | INSTANCES | SERVICES | DROP
STEPS = st.lists(STEP, max_size=25)

SERVICE_NAMES = [f"{service}.{ns}.svc.cluster.local" for service in ("web", "api", "db") for ns in ("default", "prod")]
PREFIXES = [
    "",
    "a.",
    "blue.",
    "c-1.",
    "10-0-0-1.",
    "i-ca978112.",
    "i-3e23e816.",
    "_tcp.",
    "_udp.",
    "_http._tcp.",
    "_dns._udp.",
    "x.",
]
REVERSE_TREE = {
    ".".join(labels[index:])
    for address in ("10.0.0.1", "10.0.0.2", "10.0.1.1", "10.9.9.9", "198.51.100.1", "fd00::1", "fd00::2", "2001:db8::1")
    for labels in [ipaddress.ip_address(address).reverse_pointer.split(".")]
    for index in range(len(labels) - 1)
}
QUESTIONS = [
    *(f"{prefix}{service}" for prefix in PREFIXES for service in SERVICE_NAMES),
    *("cluster.local", "svc.cluster.local", "default.svc.cluster.local", "prod.svc.cluster.local", "dns.cluster.local"),
    *(f"a._http._tcp.{service}" for service in SERVICE_NAMES),
    *(f"api._http._tcp.{service}" for service in SERVICE_NAMES),
    *(
        f"{prefix}.{ns}.svc.cluster.local"
        for ns in ("default", "prod")
        for prefix in ("_http._tcp", "_dns._udp", "_tcp", "_udp", "_sctp", "_services._dns-sd._udp", "_dns-sd._udp")
    ),
    *sorted(REVERSE_TREE),
]
TYPES = [dnslib.QTYPE.A, dnslib.QTYPE.AAAA, dnslib.QTYPE.SRV, dnslib.QTYPE.PTR, dnslib.QTYPE.ANY, codes.TXT, codes.SVCB]
ORIGIN = Origin("cluster.local", DnsSettings())


def apply(zone: Zone, registry: Registry, step: Instance | Service | tuple[str, str, str]) -> None:
    if isinstance(step, Instance):
        zone.put_instance(step)
        registry.put(step)
    elif isinstance(step, Service):
        zone.put_service(step)
        registry.put(step)
    elif step[2]:
        zone.drop_instance(*step)
        registry.specs.pop(step, None)
    else:
        zone.set_service(step[0], step[1], None)
        list(zone.republish())
        registry.settings.pop(step[:2], None)


def summary(sample_registry: Catalog, question: str, rtype: int) -> tuple[object, ...]:
    """Return a response in a form that ignores record order."""
    response = resolve(sample_registry, name.from_text(question), rtype)
    sections = [[_plain(rrset) for rrset in part if rrset.data] for part in (response.answer, response.authority)]
    extra = sorted(_plain(rrset) for rrset in response.additional)
    return response.rcode, response.authoritative, response.ede, sections, extra


def _plain(rrset: RRSet) -> tuple[bytes, int, int, list[str]]:
    assert len(set(rrset.data)) == len(rrset.data), "duplicate record"
    return (
        rrset.owner or b"",
        rrset.rtype,
        rrset.ttl,
        sorted(presentation.rdata(rrset.rtype, data[2:]) for data in rrset.data),
    )


@settings(max_examples=scaled(12, 60), deadline=None)
@given(st.lists(STEP, min_size=scaled(12, 0), max_size=25))  # the questions cost far more than the steps
def test_incremental_zone_matches_rebuilt_zone_and_store(
    steps: list[Instance | Service | tuple[str, str, str]],
) -> None:
    zone, registry = Zone(ORIGIN), Registry(serial=0)
    for step in steps:
        apply(zone, registry, step)
    rebuilt, store = registry.zone(), StoreCatalog(ORIGIN, registry)
    for question in QUESTIONS:
        for rtype in scaled([codes.PTR, codes.A], TYPES) if question in REVERSE_TREE else TYPES:
            incremental = summary(zone, question, rtype)
            assert incremental == summary(rebuilt, question, rtype), question
            assert incremental == summary(store, question, rtype), question


@settings(max_examples=60, deadline=None)
@given(STEPS)
def test_service_addresses_are_those_of_published_instances(
    steps: list[Instance | Service | tuple[str, str, str]],
) -> None:
    zone, registry = Zone(ORIGIN), Registry()
    for step in steps:
        apply(zone, registry, step)
    for service in SERVICE_NAMES:
        short, namespace = service.split(".")[:2]
        config = registry.settings.get((namespace, short))
        if config is not None and config.type == "external":
            continue
        statuses = {"ready", "not_ready"} if config is not None and config.publish_not_ready else {"ready"}
        specs = [spec for spec in registry.specs.values() if (spec.namespace, spec.service) == (namespace, short)]
        published = [spec for spec in specs if spec.status in statuses]
        virtual = config is not None and config.type == "virtual"
        expected = (
            set(config.virtual_ips) if config is not None and virtual else {a for s in published for a in s.addresses}
        )
        actual = {data for rtype in (1, 28) for rrset in summary(zone, service, rtype)[3][0] for data in rrset[3]}  # type: ignore[index]
        assert actual == expected
        assert (summary(zone, service, 1)[0] == 3) == (not published and not virtual)


@settings(max_examples=60, deadline=None)
@given(STEPS)
def test_zone_is_empty_after_removing_everything(steps: list[Instance | Service | tuple[str, str, str]]) -> None:
    zone, registry = Zone(ORIGIN), Registry()
    for step in steps:
        apply(zone, registry, step)
    for key in list(registry.specs):
        apply(zone, registry, key)
    for namespace, service in list(registry.settings):
        apply(zone, registry, (namespace, service, ""))
    empty = Zone(ORIGIN)
    for attribute in ("_absent", "_names", "_types"):
        assert getattr(zone, attribute) == getattr(empty, attribute) == {}
    assert zone._ptr_index._targets.first("") is zone._ptr_index._ttls.first("") is None
    assert zone.budget.bytes == 0


@settings(max_examples=60, deadline=None)
@given(STEPS)
def test_every_srv_target_resolves_to_its_instance_alone(
    steps: list[Instance | Service | tuple[str, str, str]],
) -> None:
    zone, registry = Zone(ORIGIN), Registry()
    for step in steps:
        apply(zone, registry, step)
    for service in SERVICE_NAMES:
        response = resolve(zone, name.from_text(service), dnslib.QTYPE.SRV)
        for rrset in response.answer:
            if rrset.rtype != dnslib.QTYPE.SRV:
                continue
            for data in rrset.data:
                target = name.from_wire(data[8:])
                direct = [resolve(zone, target, rtype) for rtype in (1, 28)]
                additional = {(r.rtype, d) for r in response.additional if r.owner == data[8:] for d in r.data}
                assert additional
                assert additional == {(r.rtype, d) for reply in direct for r in reply.answer for d in r.data}


def test_target_uses_unique_label_while_hostname_is_shared() -> None:
    zone = Zone(ORIGIN)
    service = name.from_text("web.default.svc.cluster.local")

    def targets() -> set[bytes]:
        return {name.from_wire(data[8:])[0] for data in resolve(zone, service, dnslib.QTYPE.SRV).answer[0].data}

    zone.put_instance(instance("web", "a", "10.0.0.1", hostname="blue", ports={"http": 80}))
    assert targets() == {b"blue"}
    zone.put_instance(instance("web", "b", "10.0.0.2", hostname="blue", ports={"http": 80}))
    assert targets() == {b"i-ca978112", b"i-3e23e816"}
    zone.drop_instance("default", "web", "a")
    assert targets() == {b"blue"}


def test_unique_label_cannot_be_taken_over_by_hostname() -> None:
    """In any order of changes, no instance can take over another's unique label."""
    label = "i-ca978112"  # the unique label of instance "a"
    question = f"{label}.web.default.svc.cluster.local"

    def addresses(zone: Zone) -> set[bytes]:
        response = resolve(zone, name.from_text(question), 1)
        return {data[2:] for rrset in response.answer for data in rrset.data}

    owner = instance("web", "a", "10.0.0.1", hostname=label, ports={"http": 80})
    others = [
        instance("web", "b", "10.0.0.2", hostname=label),
        instance("web", "c", "10.0.0.3", "10.0.0.4", hostname=label),
    ]
    other_addresses = {b"\x0a\0\0\2", b"\x0a\0\0\3", b"\x0a\0\0\4"}
    for order in ([owner, *others], [*others, owner], [others[0], owner, others[1]]):
        zone = Zone(ORIGIN)
        for spec in order:
            zone.put_instance(spec)
        assert addresses(zone) == {b"\x0a\0\0\1"}
        zone.drop_instance("default", "web", "a")
        assert addresses(zone) == other_addresses
        zone.put_instance(owner)
        zone.drop_instance("default", "web", "c")
        assert addresses(zone) == {b"\x0a\0\0\1"}
