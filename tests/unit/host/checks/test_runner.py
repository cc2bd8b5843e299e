"""The check runner: which leases it renews, and how many TLS probes it starts."""

import asyncio
import time
from types import SimpleNamespace

import pytest

from discovery.base.command import Grant, Put
from discovery.base.model import Check, Checks
from discovery.cluster.catalog.active_checks import StoredChecks
from discovery.cluster.catalog.checks.allowlist import Allowlist
from discovery.host.checks.runner import PROBES_PER_ROUND, TLS_PAUSE_S, Backend, Runner
from harness.api.registry import MemoryRegistry
from harness.commands import registration
from harness.waiting import until

CHECKS = Checks("n1", (Check("tcp", 80, interval_ms=3_600_000),))
OWN, GRANTED = 7, 8


class RecordingRegistry(MemoryRegistry):
    """A registry that records heartbeats."""

    def __init__(self):
        super().__init__()
        self.lead = SimpleNamespace(ready=True, leader="n1")
        self.renewed = asyncio.Queue()

    def consensus(self):
        return SimpleNamespace(on_request=lambda kind, handler: None)

    async def submit(self, report):
        for item in report.renewals:
            self.renewed.put_nowait(item)

    def add_checked(self, id, checks=CHECKS, **fields):
        self.apply(registration(id, checks=checks, status_given=False, ttl_ms=1_000, new_lease=OWN, **fields))


@pytest.fixture
async def registry():
    registry = RecordingRegistry()
    # The empty allowlist keeps probes off the network. One failed probe stays below the failure threshold.
    backend = Backend(lambda: "10.0.0.1", StoredChecks(), registry.submit, cluster=registry)
    runner = registry.runner = Runner(registry, backend, Allowlist(()), lambda name, error: None)
    await runner.start()
    yield registry
    await runner.stop()


async def test_own_lease_is_renewed_even_with_attached_keys(registry):
    registry.add_checked("a")
    registry.apply(Put("config/a", b"x", lease=OWN))
    registry.add_checked("a", holder=OWN, tags=("changed",))
    async with asyncio.timeout(5):
        assert await registry.renewed.get() == ("default", "web", "a", OWN)


async def test_separately_granted_lease_is_not_renewed(registry):
    registry.apply(Grant(GRANTED, 1_000))
    registry.add_checked("joined", join=GRANTED)
    registry.add_checked("own")
    async with asyncio.timeout(5):
        assert {(await registry.renewed.get())[2] for _ in range(3)} == {"own"}


async def test_leases_are_renewed_once_more_at_shutdown(registry):
    registry.add_checked("a")
    async with asyncio.timeout(5):
        await registry.renewed.get()
    while not registry.renewed.empty():
        registry.renewed.get_nowait()
    await registry.runner.stop()
    assert registry.renewed.get_nowait() == ("default", "web", "a", OWN)


async def test_rate_of_tls_probes_is_limited(registry):
    def tried():
        return sum(sample.value for sample in registry.runner.samples() if sample.name == "checks_tried_total")

    checks = Checks("n1", (Check("https", 443, path="/", interval_ms=1_000, timeout_ms=1_000),) * 8)
    registry.apply(Grant(GRANTED, 60_000))
    for number in range(100):
        registry.add_checked(f"i{number}", join=GRANTED, checks=checks)
    start = time.monotonic()
    await until(lambda: tried() >= 100)
    assert tried() <= PROBES_PER_ROUND + 1.2 * (time.monotonic() - start) / TLS_PAUSE_S
