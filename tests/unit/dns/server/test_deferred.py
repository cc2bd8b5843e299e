"""The first queries of a large service wait while its indexes are built in steps."""

from __future__ import annotations

import random

import pytest

from discovery.dns.protocol import codes
from discovery.dns.server import deferred
from discovery.dns.server.deferred import IndexWaiter
from discovery.dns.zone import build
from discovery.dns.zone.settings import Settings
from discovery.model import Instance
from harness.fakes.dns_case import Registry, content, instance, query_packet, responder

SETTINGS = Settings(consul_zone="consul", max_answers=1000)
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

    def send(self, packet, idle_s=0.0):
        reply = self.responder.handle_message(packet, "10.9.9.9", idle_s)
        if reply is None and (reply := self.waiter.handle(packet, "10.9.9.9", self.replies.append, idle_s)) is not None:
            self.responder.dropped -= 1
        if reply:
            self.replies.append(reply)
        return reply

    def expected(self, packet):
        return content(responder(self.registry, SETTINGS).handle_message(packet))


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
    rng, zone = random.Random(seed), rig.responder.catalog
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
