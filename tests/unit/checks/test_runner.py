"""The check runner: which leases it renews, and how many TLS probes it starts."""

from __future__ import annotations

import asyncio
import time
from types import SimpleNamespace

import pytest

from discovery.api.consul.backend.active_checks import StoredChecks
from discovery.checks.allowlist import Allowlist
from discovery.checks.runner import PROBES_PER_ROUND, TLS_PAUSE_S, Backend, Runner
from discovery.command import Grant, Meta, Put, Register, encode
from discovery.model import Check, Checks, Instance
from discovery.store import Store
from harness.waiting import until

CHECKS = Checks("n1", (Check("tcp", 80, interval_ms=3_600_000),))
OWN, GRANTED = 7, 8


class Node:
    """A fake single-node registry that records heartbeats."""

    def __init__(self):
        self.node_id, self.store, self.index = "n1", Store(), 0
        self.lead = SimpleNamespace(ready=True, leader="n1")
        self.waiting = SimpleNamespace(listeners=[])
        self.renewed = asyncio.Queue()

    def status(self):
        return SimpleNamespace(node="n1", members=[])

    def consensus(self):
        return SimpleNamespace(on_request=lambda kind, handler: None)

    async def submit(self, report):
        for item in report.renewals:
            self.renewed.put_nowait(item)

    def apply(self, command):
        self.index += 1
        group = self.store.apply(encode(command, None, "tester"), Meta(self.index, 1, 1_700_000_000_000)).group
        for listener in self.waiting.listeners if group else ():
            listener.applied(group)

    def register(self, id, join=0, holder=0, tags=(), checks=CHECKS):
        spec = Instance("default", "web", id, ("10.0.0.7",), tags=tags, checks=checks)
        self.apply(Register(spec, False, None if join else 1_000, True, join, holder, OWN, None))


@pytest.fixture
async def node():
    node = Node()
    # The empty allowlist keeps probes off the network. One failed probe stays below the failure threshold.
    backend = Backend(lambda: "10.0.0.1", StoredChecks(), node.submit, cluster=node)
    runner = node.runner = Runner(node, backend, Allowlist(()), lambda name, error: None)
    await runner.start()
    yield node
    await runner.stop()


async def test_own_lease_is_renewed_even_with_attached_keys(node):
    node.register("a")
    node.apply(Put("config/a", b"x", lease=OWN))
    node.register("a", holder=OWN, tags=("changed",))
    async with asyncio.timeout(5):
        assert await node.renewed.get() == ("default", "web", "a", OWN)


async def test_separately_granted_lease_is_not_renewed(node):
    node.apply(Grant(GRANTED, 1_000))
    node.register("joined", join=GRANTED)
    node.register("own")
    async with asyncio.timeout(5):
        assert {(await node.renewed.get())[2] for _ in range(3)} == {"own"}


async def test_leases_are_renewed_once_more_at_shutdown(node):
    node.register("a")
    async with asyncio.timeout(5):
        await node.renewed.get()
    while not node.renewed.empty():
        node.renewed.get_nowait()
    await node.runner.stop()
    assert node.renewed.get_nowait() == ("default", "web", "a", OWN)


async def test_rate_of_tls_probes_is_limited(node):
    def tried():
        return sum(sample.value for sample in node.runner.samples() if sample.name == "checks_tried_total")

    checks = Checks("n1", (Check("https", 443, path="/", interval_ms=1_000, timeout_ms=1_000),) * 8)
    node.apply(Grant(GRANTED, 60_000))
    for number in range(100):
        node.register(f"i{number}", join=GRANTED, checks=checks)
    start = time.monotonic()
    await until(lambda: tried() >= 100)
    assert tried() <= PROBES_PER_ROUND + 1.2 * (time.monotonic() - start) / TLS_PAUSE_S
