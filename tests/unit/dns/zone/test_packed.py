"""Packed services: equivalence with resident ones, the budget of their indexes, and fair rotation."""

import gc
import ipaddress
import random
import sys
import tracemalloc
from collections import Counter
from collections.abc import Callable

import pytest

from discovery.base.model import Check, Checks, Instance, Port, Service
from discovery.dns.lookup.answer import resolve
from discovery.dns.lookup.resolver import StoreCatalog
from discovery.dns.protocol import codes, name
from discovery.dns.server.network_responder import NetworkResponder
from discovery.dns.zone import packing, ptr_index, service
from discovery.dns.zone.audience import Audience
from discovery.dns.zone.catalog import Catalog
from discovery.dns.zone.networks import AudienceRosters, NetworkCatalog
from discovery.dns.zone.origin import Origin
from discovery.dns.zone.service import ServiceRoster
from discovery.dns.zone.settings import DnsSettings
from discovery.dns.zone.tag_index import Criteria
from discovery.dns.zone.zone import Zone
from discovery.integrations.dns_primary import records, transfer
from discovery.integrations.dns_primary.journal import JournaledZone
from harness.fakes.dns_case import ZONE, Registry, content, instance, query_packet
from harness.scale import scaled

SETTINGS = DnsSettings(consul_zone="consul", networks={"blue": ("10.1.0.0/16",)})
ORIGIN = Origin(ZONE, SETTINGS)
SVC = f"default.svc.{ZONE}"
SERVICES = {"one": 1, "five": 5, "twenty": 20, "large": 30}  # the number of IDs that each draws from
ADDRESSES = (*(f"10.0.{n // 4}.{n}" for n in range(1, 13)), "fd00::1", "fd00:0:0:1::", "2001:db8:1:2:3:4:5:6")
LABELS = ("", "i0.", "i1.", "i10.", "shared.", f"{name.unique_label('i0').decode()}.", "_tcp.", "_http._tcp.")
REVERSE = [ipaddress.ip_address(address).reverse_pointer for address in ADDRESSES]
QUESTIONS = [
    *((f"{label}{svc}.{SVC}", rtype) for svc in SERVICES for label in LABELS for rtype in ("A", "AAAA", "SRV")),
    *((f"i0._http._tcp.{svc}.{SVC}", "TXT") for svc in SERVICES),
    *((f"{tag}{svc}.service.consul", rtype) for svc in SERVICES for tag in ("", "v1.") for rtype in ("A", "SRV")),
    *((f"{browse}{SVC}", "PTR") for browse in ("", "_udp.", "_dns._udp.", "_http._tcp.", "_services._dns-sd._udp.")),
    *((pointer.split(".", cut)[-1], "PTR") for pointer in REVERSE for cut in (0, 1)),
]


def random_instance(rng: random.Random, svc: str, id: str) -> Instance:
    is_alias = rng.random() < 0.04
    addresses = ("db.example",) if is_alias else tuple(rng.sample(ADDRESSES, rng.choice([1, 1, 1, 2, 3])))
    options = {
        "hostname": "shared",
        "priority": 1,
        "dns_ttl": rng.randrange(5),
        "tags": ("V1", '\n["default"'),
        "meta": (("note", f'é\n"i0",["default","{svc}",'),),  # resembles the start of a packed instance
        "status": rng.choice(["not_ready", "not_ready", "draining"]),
        "networks": tuple(rng.choice(["blue", "red", None]) for _ in addresses),
        "checks": Checks("n1", (Check("tcp", 80),)),
    }
    fields = {field: value for field, value in options.items() if rng.random() < 0.15}
    ports = rng.choice([{"http": 80}, {"http": 80}, {"http": 81, "dns/udp": 53}, {"": 82}, {}])
    return instance(svc, id, *addresses, ports=ports, **fields)


def apply_random_change(rng: random.Random, registry: Registry, zones: list[Zone]) -> None:
    svc = rng.choice(list(SERVICES))
    id, kind = f"i{rng.randrange(SERVICES[svc])}", rng.random()
    if kind < 0.65:
        spec = random_instance(rng, svc, id)
        registry.put(spec)
        assert len({zone.put_instance(spec) is None for zone in zones}) == 1
    elif kind < 0.7:
        ids = {f"i{rng.randrange(SERVICES[svc])}" for _ in range(rng.choice([2, 8]))}
        registry.specs = {key: spec for key, spec in registry.specs.items() if key[1] != svc or key[2] not in ids}
        for zone in zones:
            if zone.drop_together("default", svc, ids) is None:
                for each in sorted(ids):
                    zone.drop_instance("default", svc, each)
    elif kind < 0.88:
        registry.specs.pop(("default", svc, id), None)
        assert len({zone.drop_instance("default", svc, id) is None for zone in zones}) == 1
    elif kind < 0.96:
        variants = [(), (), ("virtual", (ADDRESSES[0],), (Port("dns", 53, "udp"),)), ("external", (), (), "x.example")]
        settings = Service("default", svc, *rng.choice(variants), publish_not_ready=rng.random() < 0.5)
        registry.put(settings)
        for zone in zones:
            zone.put_service(settings)
    else:
        registry.settings.pop(("default", svc), None)
        for zone in zones:
            zone.set_service("default", svc, None)
            list(zone.republish())


def loaded(registry: Registry, frame_size: int) -> JournaledZone:
    """Return a zone after a full sync whose frames have ``frame_size`` instances."""
    zone, specs = JournaledZone(ORIGIN), [spec for _, spec in sorted(registry.specs.items())]
    for settings in registry.settings.values():
        zone.put_service(settings)
    for start in range(0, len(specs), frame_size):
        list(zone.load(specs[start : start + frame_size]))
    return zone


def answer(catalog: Catalog, question: str, rtype: str) -> object:
    """Return a response without its order. Browsing limits the additional section, which then depends on the order."""
    response = resolve(catalog, name.from_text(question), codes.TYPES[rtype])
    sets = [*response.answer, *(response.additional if rtype != "PTR" else ())]
    return response.rcode, sorted((rrset.owner or b"", rrset.rtype, rrset.ttl, sorted(rrset.data)) for rrset in sets)


def transferred(zone: JournaledZone) -> list[object]:
    sets = filter(None, transfer.axfr(zone, records.transfer_origin(ZONE, SETTINGS)))
    return [(rrset.owner, rrset.rtype, rrset.ttl, rrset.data) for rrset in sets]


@pytest.mark.parametrize("seed", scaled([0, 3], range(4)))
def test_packed_zone_answers_like_resident_zone_and_store(seed: int, monkeypatch: pytest.MonkeyPatch) -> None:
    """The packed zone has a warm response cache, and a budget that holds either a few indexes or all of them."""
    monkeypatch.setattr(service, "PACKED_INSTANCES_MAX", 20)
    monkeypatch.setattr(service, "SPARSE_RATIO", 2 if seed < 2 else 20)
    monkeypatch.setattr(ptr_index, "_BUCKET_CHARS_MAX", 200)
    rng, registry = random.Random(seed), Registry(serial=0)
    packed, resident = JournaledZone(ORIGIN, 20_000 if seed % 2 else 10**9), JournaledZone(ORIGIN)
    resident.budget = None  # type: ignore[assignment,misc]
    cached, uncached = NetworkResponder(SETTINGS, ""), NetworkResponder(SETTINGS, "")
    cached.install(packed)
    uncached.install(resident)
    repeated = [query_packet(*question, edns=4096) for question in QUESTIONS if question[0].startswith(("one", "five"))]
    for step in range(1, 301):
        apply_random_change(rng, registry, [packed, resident])
        for question in rng.sample(QUESTIONS, 4):
            assert answer(packed, *question) == answer(resident, *question), (step, question)
        packet, client = rng.choice(repeated), rng.choice(["10.1.0.9", "10.2.0.9"])
        [(reply, _)] = cached.serve([(packet, (client, 53))])
        assert content(reply)[:2] == content(uncached.handle_message(packet, client))[:2], (step, packet)
        if step % 100:
            continue
        zones = [packed, resident, loaded(registry, rng.choice([7, 256]))]
        assert transferred(zones[0]) == transferred(zones[1]) == transferred(zones[2])
        for network in (None, "blue"):
            store = StoreCatalog(ORIGIN, registry, network)
            catalogs = [
                zone if network is None else NetworkCatalog(zone, Audience(network), AudienceRosters())
                for zone in zones
            ]
            for question in QUESTIONS:
                expected = answer(store, *question)
                assert [answer(catalog, *question) for catalog in catalogs] == [expected] * 3, (step, question)
    assert cached.errors == uncached.errors == 0


def fleet(services: int, each: int, build: Callable[[int], dict[str, object]] = lambda n: {}) -> list[Instance]:
    """Return instances with distinct addresses. ``build`` returns further fields of the Nth."""
    specs = []
    for n in range(services * each):
        fields = {"addresses": (f"10.0.{n >> 8}.{n & 255}",), "ports": (Port("http", 80),), **build(n)}
        specs.append(Instance("default", f"s{n // each}", f"i{n}", **fields))  # type: ignore[arg-type]
    return specs


def zone_of(specs: list[Instance], index_bytes_max: int = 10**9) -> Zone:
    zone = Zone(ORIGIN, index_bytes_max)
    list(zone.load(specs))
    return zone


SHAPES: dict[str, Callable[[int], dict[str, object]]] = {
    "plain": lambda n: {},
    "addresses": lambda n: {"addresses": tuple(f"fd00::{n + 1:x}:{i + 1}" for i in range(8))},
    "ports": lambda n: {"ports": tuple(Port(f"p{n % 5}-{i}", 80) for i in range(8))},
    "tags": lambda n: {"tags": tuple(f"t{n}-{i}" for i in range(8))},
    "meta": lambda n: {"meta": tuple((f"k{i}", f"{n:0100}") for i in range(8))},
    "priorities": lambda n: {"priority": n, "dns_ttl": n, "hostname": f"h{n // 2}"},
}


@pytest.mark.parametrize(
    ("shape", "depth"),
    [
        *((shape, "addresses") for shape in ("plain", "addresses", "priorities")),
        *((shape, "instances") for shape in ("plain", "ports", "meta", "priorities")),
        ("tags", "tags"),
        ("meta", "criteria"),
        ("priorities", "criteria"),
    ],
)
def test_walking_all_services_stays_within_budget(shape: str, depth: str) -> None:
    """The budget is compared with the memory that is really allocated, so the size estimates are tested too."""
    budget, services = (20_000, 80) if depth == "addresses" else (150_000, 50)
    zone = zone_of(fleet(services, 5, SHAPES[shape]), budget)
    tracemalloc.start(16)
    try:
        for roster in zone.rosters():
            assert roster.addresses if depth == "addresses" else roster.hosts
            if depth == "tags":
                roster.index().with_tag(b"v1")
            for number in range(3 if depth == "criteria" else 0):
                roster.index().matching(Criteria(nodes=frozenset({("node", ""), ("node", str(number))})))
        gc.collect()  # empties the interpreter's free lists
        own = tracemalloc.Filter(True, __file__, all_frames=True)  # other threads of this process also allocate
        allocated = sum(trace.size for trace in tracemalloc.take_snapshot().filter_traces([own]).traces)
    finally:
        tracemalloc.stop()
    assert budget / 10 < allocated < budget * 1.1


@pytest.fixture
def unpacked(monkeypatch: pytest.MonkeyPatch) -> list[Instance]:
    """Collect the instances that are unpacked."""
    specs: list[Instance] = []
    unpack = packing.unpack
    monkeypatch.setattr(packing, "unpack", lambda packed: specs.extend(unpack(packed)) or unpack(packed))
    return specs


def test_query_unpacks_only_what_its_response_needs(unpacked: list[Instance]) -> None:
    zone = zone_of(fleet(300, 5))
    for question, rtype, count in (
        ("7.0.0.10.in-addr.arpa", "PTR", 0),
        (f"_services._dns-sd._udp.{SVC}", "PTR", 0),
        (f"s0.{SVC}", "A", 5),
        ("s0.service.consul", "A", 0),
        (f"_http._tcp.{SVC}", "PTR", SETTINGS.max_answers),
    ):
        unpacked.clear()
        assert resolve(zone, name.from_text(question), codes.TYPES[rtype]).answer
        assert len(unpacked) == count, question


def test_browsing_a_rare_port_unpacks_its_services_only_once(unpacked: list[Instance]) -> None:
    zone = zone_of(fleet(20, 30, lambda n: {} if n % 30 else {"ports": (Port("admin", 81),)}), 0)
    for _ in range(2):
        unpacked.clear()
        assert len(resolve(zone, name.from_text(f"_admin._tcp.{SVC}"), codes.PTR).answer[0].data) == 20
    assert unpacked == []


def test_changes_unpack_no_service(unpacked: list[Instance]) -> None:
    zone = zone_of(fleet(1, 20))
    zone.put_instance(instance("s0", "i3", "10.9.9.9", ports={"http": 81}))
    zone.drop_instance("default", "s0", "i4")
    assert unpacked == []


@pytest.mark.parametrize(
    "specs", [fleet(1, service.PACKED_INSTANCES_MAX + 1), fleet(1, 20, lambda n: {"meta": (("k", "v" * 1000),)})]
)
def test_large_service_is_not_indexed_during_a_query(specs: list[Instance], unpacked: list[Instance]) -> None:
    zone = zone_of(specs, 0)
    unpacked.clear()
    assert len(resolve(zone, name.from_text(f"s0.{SVC}"), codes.SRV).answer[0].data) == len(specs)
    assert (unpacked, zone.budget.bytes) == ([], 0)


@pytest.mark.parametrize(("services", "each"), [(3000, 1), (1, 3000)])
def test_transfer_takes_its_snapshot_in_short_steps(services: int, each: int) -> None:
    """No step may call a Python function for every service or instance, because queries wait until it ends."""
    zone = JournaledZone(ORIGIN)
    list(zone.load(fleet(services, each)))
    zone.start_journal()
    zone.drop_instance("default", "s0", "i0")  # a partly applied revision, which the snapshot must undo
    steps, events = transfer.axfr(zone, records.transfer_origin(ZONE, SETTINGS)), Counter[str]()
    for _ in range(10):
        events.clear()
        sys.setprofile(lambda frame, event, arg: events.update([event]))
        try:
            next(steps)
        finally:
            sys.setprofile(None)
        assert events["call"] < 2000


def test_cached_response_outlives_its_index_but_not_a_change() -> None:
    zone, server = zone_of(fleet(2, 1), 0), NetworkResponder(DnsSettings(), "")
    server.install(zone)
    first, second = (query_packet(f"s{n}.{SVC}") for n in range(2))
    for packet in (first, second, first):
        server.handle_datagram(packet)
    assert server.cache_hits == 1
    zone.put_instance(instance("s0", "i0", "10.9.9.9"))
    assert content(server.handle_datagram(first))[1][0].endswith("10.9.9.9")


@pytest.mark.parametrize("is_loaded", [True, False])
def test_removing_last_address_beside_alias_invalidates_other_family(is_loaded: bool) -> None:
    specs = [instance("web", "a", "10.0.0.1"), instance("web", "b", "db.example")]
    zone, server = zone_of(specs if is_loaded else []), NetworkResponder(DnsSettings(), "")
    for spec in specs:
        zone.put_instance(spec)
    server.install(zone)
    server.handle_datagram(query_packet(f"other.{SVC}", "AAAA"))  # the fast path then handles this kind of query
    packet = query_packet(f"web.{SVC}", "AAAA")
    assert content(server.handle_datagram(packet))[1] == []
    zone.drop_instance("default", "web", "a")
    assert content(server.handle_datagram(packet))[1][0].endswith("db.example.")


@pytest.mark.parametrize("each", [2, 5, 20])
def test_every_instance_comes_first_when_index_is_rebuilt_for_each_query(each: int) -> None:
    zone = zone_of(fleet(2, each), 0)
    firsts: Counter[bytes] = Counter()
    for _ in range(each * 40):
        for svc in ("s0", "s1"):
            firsts[resolve(zone, name.from_text(f"{svc}.{SVC}"), codes.A).answer[0].data[0]] += 1
    assert len(firsts) == 2 * each
    assert 20 <= min(firsts.values()) <= max(firsts.values()) <= 60


def test_discarded_zone_is_freed_without_garbage_collection() -> None:
    """A worker freezes its zone after a full sync, so a reference cycle would outlive the next one."""

    def count_rosters() -> int:
        return sum(type(item) is ServiceRoster and item.namespace == b"discarded" for item in gc.get_objects())

    gc.disable()
    try:
        zone = zone_of([instance("web", "a", "10.0.0.1", namespace="discarded")])
        assert all(roster.index().with_tag(b"") for roster in zone.rosters())
        assert count_rosters() == 1
        del zone
        assert count_rosters() == 0
    finally:
        gc.enable()
