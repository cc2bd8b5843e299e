"""The first queries of a large service wait while its indexes are built in steps."""

import random
from types import SimpleNamespace

import pytest
from msgspec.structs import replace

from discovery.base.model import Instance, Policy, Port, Service
from discovery.dns.protocol import codes
from discovery.dns.server import deferred
from discovery.dns.server.deferred import IndexWaiter
from discovery.dns.zone import build, plan, selector
from discovery.dns.zone.settings import DnsSettings
from harness.fakes.dns_case import Registry, content, instance, query_packet, responder
from harness.scale import scaled

CLIENT = "10.9.9.9"
SETTINGS = DnsSettings(consul_zone="consul", max_answers=1000, networks={"a": ("10.9.0.0/16",), "b": ("10.8.0.0/16",)})
WEB = "web.default.svc.cluster.local"
ON_NETWORKS = instance("web", "both", "10.9.0.1", "10.8.0.1", networks=("a", "b"))
POLICIES = [None, Policy(use_priority=True), Policy(prefer=("zone",))]
STEP = 8
QUERIES = {
    "tagged": {"service": "web", "tags": ["v1"]},
    "untagged": {"service": "web", "tags": ["!v1"]},
    "meta": {"service": "web", "service_meta": {"k": "1"}},
}
PACKETS = {
    question: query_packet(*question.split(), edns=4096)
    for question in (
        "v1._tag.web.default.svc.cluster.local A",
        "v9._tag.web.default.svc.cluster.local A",
        "2._tag.web.default.svc.cluster.local A",
        "v1.web.service.consul A",
        "v9.web.service.consul A",
        "web.service.consul SRV",
        *(f"{name}.query.consul A" for name in QUERIES),
    )
}


def web(number, variant):
    tags = (f"v{variant % 3}", f"{variant}.2")
    return instance("web", f"w{number}", f"10.0.{variant}.{number}", tags=tags, meta=(("k", str(variant % 2)),))


class Rig:
    def __init__(self):
        self.registry = Registry(queries=QUERIES).put(*[web(n, n) for n in range(100)], instance("db", "a", "10.1.0.1"))
        self.responder, self.now, self.replies = responder(self.registry, SETTINGS), 0.0, []
        self.waiter = IndexWaiter(self.responder, None, lambda: self.now)
        self.zone = self.responder.catalog

    def apply(self, spec):
        self.registry.put(spec)
        (self.zone.put_service if isinstance(spec, Service) else self.zone.put_instance)(spec)

    def wait_for(self, packet):
        self.send(packet)
        while self.waiter.pending:
            self.waiter.work(0)

    def send(self, packet, idle_s=0.0):
        """Return the response, ``b""`` if it comes later, or ``None`` if the query is dropped."""
        reply = self.responder.handle_message(packet, CLIENT, idle_s)
        if reply is None:
            queued = []
            channel = SimpleNamespace(
                client=CLIENT, idle_s=idle_s, send_deferred=self.replies.append, queue_deferred=queued.append
            )
            if deferred.handle_stream_message(self.waiter, packet, channel):
                reply = b"".join(queued)
        if reply:
            self.replies.append(reply)
        return reply

    def expected(self, packet):
        return content(responder(self.registry, SETTINGS).handle_message(packet, CLIENT))


@pytest.fixture(name="rig")
def _rig(monkeypatch):
    monkeypatch.setattr(build, "AT_ONCE_MAX", STEP)
    monkeypatch.setattr(build, "INSTANCES_PER_STEP", STEP)
    return Rig()


@pytest.mark.parametrize("question", PACKETS)
def test_first_query_visits_few_instances_per_slice(rig, question, monkeypatch):
    packet, visited = PACKETS[question], set()
    expected = rig.expected(packet)
    for field in ("tags", "priority"):  # every index reads one of them
        read = getattr(Instance, field).__get__
        monkeypatch.setattr(Instance, field, property(lambda spec, read=read: visited.add(spec.id) or read(spec)))
    rig.responder.handle_datagram(query_packet("db.service.consul"))  # creates the template of the fast path
    assert rig.responder.handle_datagram(packet) is None
    assert rig.send(packet) == b""
    total = 0
    while not rig.replies:
        assert len([id for id in visited if id.startswith("w")]) <= STEP
        total += len(visited)
        visited.clear()
        rig.waiter.work(0)
    assert total >= 100 - STEP
    assert content(rig.replies[0]) == expected
    assert (rig.responder.queries, rig.responder.errors) == (2, 0)


@pytest.mark.parametrize("seed", range(5))
def test_indexes_follow_changes_during_their_build(rig, seed):
    rng, zone = random.Random(seed), rig.zone
    for packet in PACKETS.values():
        rig.send(packet)
    while rig.waiter.pending:
        spec = web(rng.randrange(120), rng.randrange(100))
        if rng.random() < 0.3:
            zone.drop_instance("default", "web", spec.id)
            rig.registry.specs.pop(("default", "web", spec.id), None)
        else:
            zone.put_instance(spec)
            rig.registry.put(spec)
        rig.waiter.work(0)
    assert len(rig.replies) == len(PACKETS)
    for packet in PACKETS.values():
        assert content(rig.send(packet)) == rig.expected(packet)
    assert (rig.responder.dropped, rig.responder.errors) == (0, 0)


def test_waiting_queries_are_limited_in_number_and_time(rig, monkeypatch):
    monkeypatch.setattr(deferred, "WAITING_MAX", 1)
    packet = PACKETS["v1.web.service.consul A"]
    assert (rig.send(packet), rig.send(packet, None)) == (b"", None)
    rig.send(packet)
    rig.now += deferred.WAIT_S_MAX
    rig.waiter.work(0)
    assert [reply[3] & 0xF for reply in rig.replies] == [codes.SERVFAIL] * 2
    assert not rig.waiter.pending


def count_visits(monkeypatch):
    """Return a set that collects the IDs of the instances whose priority is read, as every index does."""
    visited, read = set(), Instance.priority.__get__
    monkeypatch.setattr(Instance, "priority", property(lambda spec: visited.add(spec.id) or read(spec)))
    return visited


def test_first_address_on_a_network_visits_few_instances_per_slice(rig, monkeypatch):
    zone, packet, visited = rig.zone, query_packet(WEB, edns=4096), count_visits(monkeypatch)
    rig.apply(ON_NETWORKS)
    assert len(visited) <= STEP
    assert rig.send(packet) == b""
    while not rig.replies:
        visited.clear()
        rig.waiter.work(0)
        assert len(visited) <= STEP
    assert content(rig.replies[0]) == rig.expected(packet)
    assert len(content(rig.replies[0])[1]) == len(zone.find(b"default", b"web").addresses.v4) - 1


def test_cached_nxdomain_ends_while_a_network_roster_is_incomplete(rig):
    packet = query_packet("new.default.svc.cluster.local")
    for _ in range(1000):
        rig.responder.serve([(packet, (CLIENT, 1))])
    for spec in (*[web(n, n) for n in range(100)], ON_NETWORKS):
        rig.apply(replace(spec, service="new"))
    assert rig.responder.serve([(packet, (CLIENT, 1))]) == []
    assert packet[2:] in rig.responder.postponed


@pytest.mark.parametrize("seed", range(5))
def test_network_roster_follows_changes_during_its_build(rig, seed):
    rng, packet = random.Random(seed), query_packet(WEB, edns=4096)
    for number in range(0, 100, 4):
        rig.apply(replace(web(number, number), status="not_ready"))
    rig.apply(ON_NETWORKS)
    rig.send(packet)
    while rig.waiter.pending:
        rig.apply(replace(web(rng.randrange(120), rng.randrange(100)), status=rng.choice(["ready", "not_ready"])))
        settings = Service("default", "web", publish_not_ready=rng.random() < 0.5, policy=rng.choice(POLICIES))
        for _ in rig.zone.prepare_service(settings, lambda: True):
            rig.waiter.work(0)
        rig.apply(settings)
        rig.waiter.work(0)
        assert rig.responder.errors == 0
    rig.replies.clear()
    rig.wait_for(packet)
    assert content(rig.replies[0]) == rig.expected(packet)


@pytest.mark.parametrize(
    ("field", "policy"),
    [("priority", None), ("priority", Policy(use_priority=True)), ("weight", Policy(use_weight=True))],
)
def test_tag_query_fills_few_cells_per_slice(rig, monkeypatch, field, policy):
    monkeypatch.setattr(selector, "CANDIDATES_PER_LOOKUP", STEP)
    monkeypatch.setattr(selector, "TAGGED_BYTES_MIN", 0)  # a change must not evict the incomplete pool
    monkeypatch.setattr(selector, "TAGGED_BYTES_PER_INSTANCE", 0)
    specs = [replace(web(number, 1), **{field: number}) for number in range(200)]
    for spec in (*specs, Service("default", "web", policy=policy)):
        rig.apply(spec)
    packet, filled, extend = PACKETS[f"v1._tag.{WEB} A"], [], selector._Cell.extend
    monkeypatch.setattr(selector._Cell, "extend", lambda cell, some: filled.extend(some) or extend(cell, some))
    assert rig.send(packet) == b""
    for spec in specs:
        rig.apply(replace(spec, addresses=(spec.addresses[0].replace("10.", "11.", 1),)))
        filled.clear()
        rig.waiter.work(0)
        assert len(filled) <= STEP
        if rig.replies:
            break
    assert content(rig.replies[0]) == rig.expected(packet)


@pytest.mark.parametrize("policy", POLICIES)
@pytest.mark.parametrize("seed", range(scaled(1, 3)))
def test_plan_has_only_the_best_of_many_priorities(monkeypatch, policy, seed):
    rng, settings, parts = random.Random(seed), DnsSettings(max_answers=4), []
    specs = [
        instance(
            "web", f"w{n}", f"10.0.0.{n // 2}" if n < 300 else f"fd00::{n}", priority=n, tags=("v1",),
            ports={"http" if n % 50 else "dns": 80}, dns_ttl=1 if n == 250 else None,
        )
        for n in rng.sample(range(400), 400)
    ]  # fmt: skip
    registry = Registry().put(*specs, Service("default", "web", policy=policy))
    server = responder(registry, settings)
    packets = [query_packet(f"v1._tag.{WEB}", rtype) for rtype in ("A", "AAAA", "SRV")]
    packets.append(query_packet(f"_dns._tcp.v1._tag.{WEB}", "SRV"))
    server.handle_message(packets[0])
    for spec in specs[:100]:
        server.catalog.drop_instance("default", "web", spec.id)
        del registry.specs["default", "web", spec.id]
    monkeypatch.setattr(selector, "Part", lambda *fields: parts.append(fields) or plan.Part(*fields))
    actual = [content(server.handle_message(packet)) for packet in packets]
    assert 0 < len(parts) < 80
    monkeypatch.setattr(selector, "MANY_CELLS", 1000)
    assert actual == [content(responder(registry, settings).handle_message(packet)) for packet in packets]


def test_first_unnamed_port_visits_no_other_instance(rig, monkeypatch):
    for number in range(100):
        rig.apply(replace(web(number, number), ports=(Port("http", 80),), priority=number % 3, dns_ttl=number + 1))
    visited = count_visits(monkeypatch)
    rig.apply(instance("web", "plain", "10.2.0.1", ports={"": 80}))
    assert visited == {"plain"}
    rig.apply(web(0, 0))
    packet = query_packet(WEB, "SRV")
    assert content(rig.send(packet)) == rig.expected(packet)
