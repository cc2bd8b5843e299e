"""Overrides between a real hub and a real feed client. A query follows every step of the client."""

import asyncio
import time

import dnslib
import pytest
from msgspec.structs import replace

from discovery.base import limits
from discovery.base.command import Deregister, Meta, StartHistory, encode
from discovery.base.model import Policy, Service
from discovery.cluster.feed import frames
from discovery.cluster.feed.server import FeedHub
from discovery.cluster.store import Store
from discovery.dns.server.feed_client import FeedClient
from discovery.dns.server.responder import Responder
from discovery.dns.transport.loop import Loop
from discovery.dns.zone import service
from discovery.dns.zone.origin import Origin
from discovery.dns.zone.settings import DnsSettings
from harness.commands import registration
from harness.fakes.dns_case import Registry, instance, instance_record, query_packet

KEY = ("default", "web", "a")
LIVE = instance("web", "a", "10.0.0.1", tags=("v1",), ports={"http": 80})
FAILED = replace(LIVE, status="not_ready")
SECOND = instance("web", "b", "10.0.0.2", tags=("v1",), priority=5)
OVERRIDE = {KEY: instance_record(LIVE)}
QUESTIONS = [
    ("web.default.svc.cluster.local", "A"),
    ("v1._tag.web.default.svc.cluster.local", "A"),
    ("web.service.consul", "SRV"),
    ("v1.web.service.consul", "A"),
    ("1.0.0.10.in-addr.arpa", "PTR"),
]


class SteppingClient(FeedClient):
    def work(self, slice_s=0.0):
        super().work(0.0)


class Host:
    """A node process that can restart, and a worker that outlives it."""

    def __init__(self, path):
        self.path, self.loop, self.hub = str(path), Loop(), None
        settings = DnsSettings(consul_zone="consul", locality="eu/a")
        self.responder = Responder(settings)
        origin = Origin("cluster.local", settings)
        self.feed = SteppingClient(self.loop, self.path, 0, origin, self.responder, time.monotonic)

    async def start_node(self):
        if self.hub is not None:
            await self.hub.stop()
        self.hub = FeedHub(lambda pid: None)
        await self.hub.start(self.path)

    def set_store(self, history, *specs):
        self.store, self.index = Store(), 0
        for command in (StartHistory(history), *map(registration, specs)):
            self._apply(command)
        self.hub.set_store(self.store)

    def _apply(self, command):
        self.index += 1
        return self.store.apply(encode(command), Meta(self.index, 1, 1_700_000_000_000 + self.index)).group

    def write(self, command):
        self.hub.publish(self._apply(command))

    def resolves(self):
        replies = [self.responder.handle_datagram(query_packet(*question)) for question in QUESTIONS]
        [result] = {bool(dnslib.DNSRecord.parse(reply).rr) for reply in replies}
        return result

    async def run(self, probe=None):
        """Step the worker until it is current and idle. Return the results of ``probe``, without repeats."""
        seen, idle, end = [], 0, time.monotonic() + 30
        while idle < 10:
            assert time.monotonic() < end
            await asyncio.sleep(0)
            self.feed.tick()
            self.feed.work() if self.feed.pending else self.loop.poll(0)
            if self.feed.synced and [result := (probe or self.resolves)()] != seen[-1:]:
                seen.append(result)
            is_current = (self.feed.history, self.feed.revision) == (self.store.history, self.store.revision)
            idle = idle + 1 if is_current and self.hub.stats() and not self.feed.pending else 0
        return seen


@pytest.fixture(name="host")
async def _host(tmp_path):
    host = Host(tmp_path / "feed")
    await host.start_node()
    yield host
    host.feed._disconnect("end of test")
    await host.hub.stop()


async def test_override_holds_for_new_worker_and_across_changes_and_stores(host):
    host.hub.override(OVERRIDE)
    host.set_store("h1", FAILED)
    assert await host.run() == [True]
    host.write(Deregister(*KEY))
    assert await host.run() == [True]
    host.set_store("h2", FAILED)
    assert await host.run() == [True]
    host.hub.override({})
    assert (await host.run())[-1] is False


async def test_override_is_written_at_once_and_only_if_it_differs(host, monkeypatch):
    host.set_store("h1", LIVE)
    assert await host.run() == [True]
    received, decode = [], frames.decode_from_node
    monkeypatch.setattr(frames, "decode_from_node", lambda body: received.append(decode(body)) or received[-1])
    other = ("default", "db", "a")
    for mapping in ({KEY: None}, {KEY: None}, {KEY: None, other: None}):
        host.hub.override(mapping)
    host.loop.poll(0)  # the node's event loop has not run
    while host.feed.pending:
        host.feed.work()
    assert not host.resolves()
    assert received == [frames.Overrides(((KEY, None),)), frames.Overrides(((other, None),))]


async def test_override_that_ends_during_a_full_sync_does_not_uncover_the_old_copy(host):
    host.hub.override(OVERRIDE)
    host.set_store("h1", FAILED)
    await host.run()
    host.set_store("h2", FAILED)
    host.write(registration(LIVE))
    host.hub.override({})
    assert await host.run() == [True]
    assert not host.feed.zone.overridden


@pytest.mark.parametrize("history", ["h1", "h2"])
@pytest.mark.parametrize(
    ("mapping", "writes", "expected"), [(OVERRIDE, (), True), ({}, (LIVE,), True), ({}, (), False), (None, (), False)]
)
async def test_restarted_node_replaces_the_overrides(host, history, mapping, writes, expected):
    host.hub.override(OVERRIDE)
    host.set_store("h1", FAILED)
    await host.run()
    await host.start_node()
    assert await host.run() == [True], "the new process does not know its overrides yet"
    await host.start_node()
    if mapping is not None:
        host.hub.override(mapping)
    host.set_store(history, FAILED, *writes)
    assert await host.run() == ([True] if expected else [True, False])
    assert bool(host.feed.zone.overridden) == bool(mapping)


async def test_node_without_a_store_replaces_the_overrides(host):
    host.hub.override(OVERRIDE)
    host.set_store("h1", FAILED)
    await host.run()
    await host.start_node()
    host.hub.override({})
    assert await host.run() == [True, False]


def addresses(host, name):
    """Return the last octets of a name's addresses. The third response comes from the cache."""
    replies = [dnslib.DNSRecord.parse(host.responder.handle_datagram(query_packet(name))) for _ in range(3)]
    [result] = {"".join(sorted(str(record.rdata)[-1] for record in reply.rr)) for reply in replies}
    return result


async def check_override(host, names, changed, expected):
    """Check that ``names`` follow an override of the first of two instances, and its end."""
    before = {addresses(host, name) for name in names}
    assert before != {expected}
    for mapping, result in (({KEY: changed and instance_record(changed)}, {expected}), ({}, before)):
        host.hub.override(mapping)
        await host.run(lambda: None)
        assert {addresses(host, name) for name in names} == result


@pytest.fixture(params=[0, service.PACKED_INSTANCES_MAX], ids=["resident", "packed"])
def _both_forms(request, monkeypatch):
    monkeypatch.setattr(service, "PACKED_INSTANCES_MAX", request.param)


@pytest.mark.usefixtures("_both_forms")
@pytest.mark.parametrize(
    ("query", "stored", "changed", "expected"),
    [
        ({}, FAILED, LIVE, "12"),
        ({}, LIVE, None, "2"),
        ({"tags": ["v1"]}, LIVE, replace(LIVE, tags=("v2",)), "2"),
        ({"tags": ["!v2"]}, replace(LIVE, tags=("v2",)), LIVE, "12"),
        ({"service_meta": {"k": "v"}}, LIVE, replace(LIVE, meta=(("k", "v"),)), "1"),
    ],
)
async def test_prepared_query_follows_an_override(host, query, stored, changed, expected):
    host.set_store("h1", stored, SECOND)
    await host.run(lambda: None)
    for roster in Registry(queries={"q": {"service": "web", **query}}).zone().rosters():
        for published in roster.published.values():
            host.feed.zone.put_instance(published.spec)
    await check_override(host, ["q.query.consul"], changed, expected)


@pytest.mark.usefixtures("_both_forms")
@pytest.mark.parametrize(
    ("policy", "stored", "changed", "expected"),
    [
        (Policy(use_priority=True), FAILED, LIVE, "1"),
        (Policy(use_priority=True), LIVE, None, "2"),
        (Policy(use_priority=True), LIVE, replace(LIVE, priority=9), "2"),
        (Policy(use_weight=True), FAILED, LIVE, "12"),
        (Policy(prefer=("zone",)), LIVE, replace(LIVE, locality="eu/a"), "1"),
        (Policy(split=(("new", limits.SPLIT_TOTAL),)), LIVE, replace(LIVE, tags=("v1", "new")), "1"),
    ],
)
async def test_selection_policy_follows_an_override(host, policy, stored, changed, expected):
    host.set_store("h1", stored, SECOND)
    await host.run(lambda: None)
    host.feed.zone.put_service(Service("default", "web", policy=policy))
    await check_override(host, [name for name, rtype in QUESTIONS if rtype == "A"], changed, expected)
