"""A node's registration of itself in the catalog."""

from __future__ import annotations

import asyncio
from dataclasses import dataclass, field
from typing import Any

import pytest

from discovery.command import Deregister, Meta, Register, encode
from discovery.core import feature_levels
from discovery.errors import NotApplied
from discovery.lease.heartbeats import HeartbeatResult
from discovery.model import Port
from discovery.node import self_registration
from discovery.store import Store

NAME = (self_registration.NAMESPACE, self_registration.SERVICE, "n1")


@dataclass
class FakeRegistry:
    """A registry with the real state machine, whose writes can be made to fail."""

    store: Store = field(default_factory=Store)
    failures: int = 0
    index: int = 0
    barriers: int = 0
    written: list[Any] = field(default_factory=list)
    beats: asyncio.Queue[Any] = field(default_factory=asyncio.Queue)
    conflict: bool = False
    level: int = feature_levels.EXACT

    async def write(self, command: Any, **_: Any) -> Any:
        self.written.append(command)
        if self.failures:
            self.failures -= 1
            raise NotApplied("no leader")
        self.index += 1
        return self.store.apply(encode(command), Meta(self.index, 1, self.index)).result

    async def barrier(self) -> None:
        self.barriers += 1

    async def heartbeat(self, items: list[Any]) -> HeartbeatResult:
        self.beats.put_nowait(items)
        known = self.store.instance(*items[0][:3]) is not None
        conflict, self.conflict = self.conflict, False
        return HeartbeatResult(1, [] if known else items, items if conflict else [], [])


@pytest.fixture(autouse=True)
def _short_intervals(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(self_registration, "HEARTBEAT_S", 0.01)
    monkeypatch.setattr(self_registration, "RETRY_S", 0.01)


def make_registration(registry: FakeRegistry) -> self_registration.SelfRegistration:
    instance = self_registration.own_instance("n1", "http://10.0.0.1:8500", "10.0.0.1:53", "10.0.0.1:8300")
    assert instance is not None
    return self_registration.SelfRegistration(registry, instance)  # type: ignore[arg-type]


async def run_until(registration: self_registration.SelfRegistration, registry: FakeRegistry, beats: int) -> None:
    task = asyncio.create_task(registration.run())
    for _ in range(beats):
        await asyncio.wait_for(registry.beats.get(), 5)
    task.cancel()
    await asyncio.gather(task, return_exceptions=True)


async def test_node_registers_once_and_renews_its_lease() -> None:
    registry = FakeRegistry()
    await run_until(make_registration(registry), registry, beats=3)
    (command,) = registry.written
    assert isinstance(command, Register)
    record = registry.store.instance(*NAME)
    assert record is not None
    assert record.spec.ports == (
        Port("http", 8500),
        Port("dns", 53, "udp"),
        Port("dns", 53, "tcp"),
        Port("raft", 8300),
    )
    assert record.spec.hostname == "n1"


async def test_failed_registration_is_retried() -> None:
    registry = FakeRegistry(failures=3)
    await run_until(make_registration(registry), registry, beats=1)
    assert len(registry.written) == 4
    assert registry.store.instance(*NAME) is not None


async def test_restart_keeps_the_registration_unchanged() -> None:
    registry = FakeRegistry()
    await run_until(make_registration(registry), registry, beats=1)
    revision = registry.store.revision
    await run_until(make_registration(registry), registry, beats=1)
    assert (len(registry.written), registry.store.revision) == (2, revision)
    assert registry.barriers == 2  # after a restart, the state is read only once it is complete


async def test_lost_registration_is_restored() -> None:
    registry = FakeRegistry()
    registration = make_registration(registry)
    task = asyncio.create_task(registration.run())
    await asyncio.wait_for(registry.beats.get(), 5)
    await registry.write(Deregister(*NAME))
    while registry.store.instance(*NAME) is None:
        await asyncio.wait_for(registry.beats.get(), 5)
    registry.conflict = True
    while len([command for command in registry.written if isinstance(command, Register)]) < 3:
        await asyncio.wait_for(registry.beats.get(), 5)
    task.cancel()
    await asyncio.gather(task, return_exceptions=True)


async def test_leave_deregisters() -> None:
    registry = FakeRegistry()
    registration = make_registration(registry)
    await registration.leave()  # not registered yet: nothing to do
    await run_until(registration, registry, beats=1)
    await registration.leave()
    assert registry.store.instance(*NAME) is None
    assert isinstance(registry.written[-1], Deregister)


async def test_leave_does_not_wait_for_an_unavailable_cluster() -> None:
    registry = FakeRegistry()
    registration = make_registration(registry)
    await run_until(registration, registry, beats=1)
    registry.failures = 1
    await registration.leave()
    assert registry.store.instance(*NAME) is not None


@pytest.mark.parametrize(
    ("http", "raft", "dns_ip", "address"),
    [
        ("http://10.0.0.1:8500", "10.0.0.2:8300", "10.0.0.3", "10.0.0.3"),
        ("http://10.0.0.1:8500", "10.0.0.2:8300", "", "10.0.0.1"),
        ("http://[fd00::1]:8500", "10.0.0.2:8300", "", "fd00::1"),
        ("http://n1.example", "10.0.0.2:8300", "", "10.0.0.2"),
    ],
)
def test_first_known_ip_address_is_registered(http: str, raft: str, dns_ip: str, address: str) -> None:
    instance = self_registration.own_instance("n1", http, "10.0.0.9:53", raft, dns_ip)
    assert instance is not None
    assert instance.addresses == (address,)


def test_node_without_an_ip_address_is_not_registered() -> None:
    assert self_registration.own_instance("n1", "http://n1.example:8500", "ns.example:53", "n1.example:8300") is None


def test_own_names_include_search_list_and_consul_forms() -> None:
    names = self_registration.own_names("N1", "cluster.local", "consul")
    assert {"discovery.system", "n1.discovery.system.svc", "n1.discovery.system.svc.cluster.local"} < names
    assert {"consul.service.consul", "n1.node.consul"} < names
    assert not any("consul" in name for name in self_registration.own_names("n1", "cluster.local"))
