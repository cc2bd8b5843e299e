"""One rule says whether the same process has returned. It keeps a drain, and makes a survived cut no crash."""

import itertools
from collections.abc import Iterator

import msgspec
import pytest
from msgspec.structs import replace

from discovery.base import feature_levels, limits
from discovery.base.command import Deregister, Evict
from discovery.base.reserved_keys.agents import FILE_CLIENT
from discovery.base.traffic import meta_keys
from discovery.cluster.store import Store
from discovery.host.agent import entries
from discovery.host.agent.entries import Correction, Name
from harness.api.mounted import if_mounted

WEB = "/api/v1/namespaces/default/services/web/instances/web"
NATIVE = Name.of_instance("default", "web", "web")
CHECKS = [{"type": "tcp", "port": 80, "target": "127.0.0.1", "on_failure": "deregister"}]
TIMESTAMPS: Iterator[int] = itertools.count(2**45)  # later than any expiry


@pytest.fixture
async def edge(client, registry):
    registry.enable_agents()
    registry.level = registry.apply_level = feature_levels.LEVEL
    return await client.add_edge("e1", "10.0.0.1")


async def send(client, method, path, body=None):
    response = await client.request(method, path, body)
    assert response.status < 300, response.body


async def register_eureka(edge, timestamp, **fields):
    fields |= {"app": "WEB", "hostName": "web", "ipAddr": "10.0.0.1", "dataCenterInfo": {"name": "MyOwn"}}
    await send(edge, "POST", "/eureka/apps/WEB", {"instance": fields | {"lastDirtyTimestamp": timestamp}})


async def send_eureka_heartbeat(edge, timestamp):
    response = await edge.request("PUT", f"/eureka/apps/WEB/web?lastDirtyTimestamp={timestamp}")
    assert response.status == 404


async def start(edge, kind):
    """Register a new process."""
    match kind:
        case "leased":
            await send(edge, "PUT", WEB, {})
        case "container":
            await send(edge, "PUT", WEB, {"meta": {"container.id": "c"}})
        case "checked":
            await send(edge, "PUT", WEB, {"ttl": None, "port": 80, "checks": CHECKS})
        case "leased and checked":
            await send(edge, "PUT", WEB, {"ttl": 600, "port": 80, "checks": CHECKS})
        case "consul":
            check = {"TTL": "10s", "DeregisterCriticalServiceAfter": "1m"}
            await send(edge, "PUT", "/v1/agent/service/register", {"Name": "web", "Check": check})
        case "eureka":
            await register_eureka(edge, next(TIMESTAMPS))


async def lose(registry, kind, agent="e1"):
    """Remove an instance as the cluster does if it hears nothing, and return its agent's entry."""
    entry = entries.read(registry.store, agent, Name("service", "web") if kind == "consul" else NATIVE)
    if entry.lease and entry.instance.spec.checks is None:
        await registry.write(Evict(1, ((entry.lease, registry.store.lease(entry.lease).version, None),)))
    else:
        await registry.write(Deregister(*entry.location, reason="check_failed"))
    assert registry.store.instance(*entry.location) is None
    registry.store._tables = Store.load(registry.store.snapshot().chunks())._tables
    return entry


async def restore(client, registry, entry, agent="e1", **fields):
    name = Name("service", "web") if entry.service else NATIVE
    body = msgspec.json.encode(Correction("restore", name, registry.store.history, 0, entry, **fields))
    response = await client.via(agent, FILE_CLIENT).request("POST", f"/api/v1/agents/{agent}/corrections", body)
    assert response.json == {"outcome": "done"}


async def bring_back(client, edge, registry, entry, way):
    """Let the process of a lost instance register again."""
    match way:
        case "agent":
            await restore(client, registry, entry)
        case "lease":
            await send(edge, "PUT", f"{WEB}?lease={entry.lease:016x}", {"meta": dict(entry.instance.spec.meta)})
        case "earlier lease":
            await send(edge, "PUT", f"{WEB}?lease={1:016x}", {})
        case "heartbeat":
            await send_eureka_heartbeat(edge, 1)
            await start(edge, "eureka")
        case "timestamp":
            await register_eureka(edge, dict(entry.instance.spec.meta)[meta_keys.PROCESS_STAMP])


def crashes(registry):
    found = registry.store.crashes("default", "web")
    return found.count if found else 0


KINDS = ["leased", "container", "checked", "leased and checked", "consul", *if_mounted("eureka", "eureka")]
RETURNS = [
    *((kind, "agent") for kind in KINDS),
    ("leased", "lease"),
    ("leased", "earlier lease"),
    ("container", "lease"),
    *if_mounted("eureka", ("eureka", "heartbeat"), ("eureka", "timestamp")),
]


@pytest.mark.parametrize(("kind", "way"), RETURNS)
async def test_survived_cuts_are_no_crashes(client, edge, registry, kind, way):
    await start(edge, kind)
    for _ in range(limits.CRASH_LOOP_MIN):
        entry = await lose(registry, kind)
        await bring_back(client, edge, registry, entry, way)
    assert crashes(registry) == 0


@pytest.mark.parametrize("level", [feature_levels.FLOOR, feature_levels.LEVEL])
@pytest.mark.parametrize(("kind", "way"), RETURNS)
async def test_survived_cut_keeps_a_drain(client, edge, registry, kind, way, level):
    registry.level = registry.apply_level = level
    await start(edge, kind)
    await send(client, "PUT", f"{WEB}/holds/drain")
    entry = await lose(registry, kind)
    await bring_back(client, edge, registry, entry, way)
    assert registry.store.instance(*entry.location).spec.status == "draining"


@pytest.mark.parametrize(("kind", "way"), RETURNS)
async def test_survived_cut_leaves_an_earlier_crash(client, edge, registry, kind, way):
    await start(edge, kind)
    await lose(registry, kind)
    await start(edge, kind)
    entry = await lose(registry, kind)
    await bring_back(client, edge, registry, entry, way)
    assert crashes(registry) == 1


@pytest.mark.parametrize("kind", KINDS)
async def test_new_processes_are_a_crash_loop(edge, registry, kind):
    await start(edge, kind)
    for _ in range(limits.CRASH_LOOP_MIN):
        await lose(registry, kind)
        await start(edge, kind)
    assert crashes(registry) == limits.CRASH_LOOP_MIN


@pytest.mark.parametrize("kind", KINDS)
async def test_process_that_restarted_during_a_cut_has_crashed(client, edge, registry, kind):
    await start(edge, kind)
    entry = await lose(registry, kind)
    if kind == "eureka":
        meta = dict(entry.instance.spec.meta) | {meta_keys.PROCESS_STAMP: str(next(TIMESTAMPS))}
        spec = replace(entry.instance.spec, meta=tuple(meta.items()))
        entry = replace(entry, instance=replace(entry.instance, spec=spec))
    await restore(client, registry, entry, declared_on=0, is_new_process=True)
    assert crashes(registry) == 1


async def test_container_that_died_has_crashed_whatever_lease_returns(client, edge, registry):
    await start(edge, "container")
    entry = entries.read(registry.store, "e1", NATIVE)
    await send(edge, "DELETE", f"{WEB}?reason=container_died")
    await bring_back(client, edge, registry, entry, "lease")
    assert crashes(registry) == 1


async def test_consul_services_that_swap_their_ids_after_a_cut_have_not_crashed(client, edge, registry):
    await start(edge, "consul")
    await start(await client.add_edge("e2", "10.0.0.2"), "consul")
    lost = {agent: await lose(registry, "consul", agent) for agent in ("e2", "e1")}
    for agent, entry in lost.items():
        await restore(client, registry, entry, agent)
    assert crashes(registry) == 0
