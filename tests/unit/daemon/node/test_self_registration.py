"""A node's registration of itself in the catalog."""

import asyncio

import pytest

from discovery.base.command import Deregister, Register
from discovery.base.errors import NotApplied
from discovery.base.model import Port
from discovery.daemon.frontend.servers import own_names
from discovery.daemon.node import self_registration
from harness.api.registry import MemoryRegistry
from harness.waiting import until

NAME = (self_registration.NAMESPACE, self_registration.SERVICE, "n1")


class RecordingRegistry(MemoryRegistry):
    """A registry that records writes and counts heartbeats. The next ``failures`` writes fail."""

    def __init__(self, failures=0):
        super().__init__()
        self.failures, self.written, self.beats = failures, [], 0

    async def write(self, command, **options):
        self.written.append(command)
        if self.failures:
            self.failures -= 1
            raise NotApplied("no leader")
        return await super().write(command, **options)

    async def heartbeat(self, items):
        self.beats += 1
        return await super().heartbeat(items)


@pytest.fixture(autouse=True)
def _short_intervals(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(self_registration, "HEARTBEAT_S", 0.01)
    monkeypatch.setattr(self_registration, "RETRY_S", 0.01)


def make_registration(registry: RecordingRegistry) -> self_registration.SelfRegistration:
    instance = self_registration.own_instance("n1", "http://10.0.0.1:8500", "10.0.0.1:53", "10.0.0.1:8300")
    assert instance is not None
    return self_registration.SelfRegistration(registry, instance)  # type: ignore[arg-type]


async def run_until(registration: self_registration.SelfRegistration, registry: RecordingRegistry, beats: int) -> None:
    task = asyncio.create_task(registration.run())
    total = registry.beats + beats
    await until(lambda: registry.beats >= total)
    task.cancel()
    await asyncio.gather(task, return_exceptions=True)


async def test_node_registers_once_and_renews_its_lease() -> None:
    registry = RecordingRegistry()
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
    registry = RecordingRegistry(failures=3)
    await run_until(make_registration(registry), registry, beats=1)
    assert len(registry.written) == 4
    assert registry.store.instance(*NAME) is not None


async def test_restart_keeps_the_registration_unchanged() -> None:
    registry = RecordingRegistry()
    await run_until(make_registration(registry), registry, beats=1)
    revision = registry.store.revision
    await run_until(make_registration(registry), registry, beats=1)
    assert (len(registry.written), registry.store.revision) == (2, revision)
    assert registry.barriers == 2  # after a restart, the state is read only once it is complete


async def test_lost_registration_is_restored() -> None:
    registry = RecordingRegistry()
    registration = make_registration(registry)
    task = asyncio.create_task(registration.run())
    await until(lambda: registry.beats)
    registry.apply(Deregister(*NAME))
    restored = await until(lambda: registry.store.instance(*NAME))
    registry.register(restored.spec, ttl_ms=10_000, weight=7)  # under another lease
    await until(lambda: registry.store.instance(*NAME).spec == restored.spec)
    assert len(registry.written) == 3
    task.cancel()
    await asyncio.gather(task, return_exceptions=True)


async def test_leave_deregisters() -> None:
    registry = RecordingRegistry()
    registration = make_registration(registry)
    await registration.leave()  # not registered yet: nothing to do
    await run_until(registration, registry, beats=1)
    await registration.leave()
    assert registry.store.instance(*NAME) is None
    assert isinstance(registry.written[-1], Deregister)


async def test_leave_does_not_wait_for_an_unavailable_cluster() -> None:
    registry = RecordingRegistry()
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
    names = own_names("N1", "cluster.local", "consul")
    assert {"discovery.system", "n1.discovery.system.svc", "n1.discovery.system.svc.cluster.local"} < names
    assert {"consul.service.consul", "n1.node.consul"} < names
    assert not any("consul" in name for name in own_names("n1", "cluster.local"))
