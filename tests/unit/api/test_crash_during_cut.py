"""After a crash during a cut, the store can be older than the host's record. The host's containers still resolve."""

import contextlib

import pytest
from msgspec.structs import replace

from discovery.base.traffic import hosts
from discovery.client import async_http
from discovery.cluster.registry.agent_directory import AgentDirectory
from discovery.cluster.store import Store
from discovery.containers.model.desired import Claim
from discovery.containers.tracker.plan import DIED, Cause
from discovery.containers.tracker.reconciler import Reconciler
from discovery.containers.tracker.tasks import TrackerTasks
from discovery.containers.tracker.telemetry import Telemetry
from harness.api.agent import Agent
from harness.api.server import serving
from harness.waiting import until

ENGINE = "/run/docker.sock"
NETWORK = hosts.HostNetwork(addresses=("10.0.0.1",), bridges=("172.17.0.0/16",))
FIRST, SECOND, THIRD = "172.17.0.2", "172.17.0.3", "172.17.0.4"


def claims(address):
    """Return what the container `a` claims while it has this address. It has none while it is stopped."""
    meta = {"container.id": "a", "container.host": "n1", "container.engine": ENGINE}
    body = {"addresses": [address], "ports": [{"port": 80, "protocol": "tcp"}], "meta": meta, "ttl": 30}
    return [Claim(("default", "web", "a"), "a", "a", "1", body, "ready")] if address else []


def address_in(store):
    record = store.instance("default", "web", "a")
    return None if record is None else record.spec.addresses[0]


@contextlib.asynccontextmanager
async def running(registry, folder, boot):
    """Yield an agent and its tracker."""
    agent = Agent(registry, folder, boot)
    agent.info = replace(agent.info, network=NETWORK)
    AgentDirectory.of(registry).set_own(hosts.NetworkedHost("n1", "10.0.0.1", NETWORK))
    with contextlib.closing(TrackerTasks()) as tasks:
        async with (
            serving(registry, agent=agent.info, host=agent.host) as agent.client,
            async_http.AsyncClient([f"http://127.0.0.1:{agent.client.port}"]) as client,
        ):
            tracker = Reconciler(client, "n1", Telemetry(), tasks)
            tasks.spawn("heartbeats", tracker.run_heartbeats())
            yield agent, tracker
    registry.waiting.catalog_listeners.remove(agent.host)


async def move(tracker, registry, address):
    """Stop the container, and start it at an address if there is one."""
    for each in (None, address):
        tracker.set_claims("a", claims(each), Cause(DIED))
        await until(lambda: tracker.is_idle)
    assert address_in(registry.store) == address


def tables_of(store):
    return Store.load(store.snapshot().chunks())._tables


@pytest.mark.parametrize("at_boot", [FIRST, SECOND, THIRD, None])
@pytest.mark.parametrize(("at_save", "at_crash"), [(None, SECOND), (FIRST, SECOND), (FIRST, FIRST), (FIRST, None)])
@pytest.mark.usefixtures("agent_scope")
async def test_container_that_changed_after_the_last_save_is_served(registry, tmp_path, at_save, at_crash, at_boot):
    async with running(registry, tmp_path, "first boot") as (agent, tracker):
        await agent.register()
        await agent.run_for(3)
        await move(tracker, registry, at_save)
        saved = tables_of(registry.store)
        await move(tracker, registry, at_crash)
        await agent.host.saver.save()
        agent.cut()
    committed = tables_of(registry.store)
    registry.store._tables = saved

    async with running(registry, tmp_path, "second boot") as (agent, tracker):
        tracker.set_claims("a", claims(at_boot))
        await tracker.sweep([ENGINE], ["a"] if at_boot else [])
        await until(lambda: address_in(agent.host.view.store) == at_boot, 5)

        registry.store._tables = committed
        agent.heal()
        agent.host.replaced()
        await agent.register()
        await agent.run_for(4)
        await until(lambda: address_in(registry.store) == at_boot and tracker.is_idle)
