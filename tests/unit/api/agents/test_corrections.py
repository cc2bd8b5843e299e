"""The corrections of an edge change only its own entries, within the permissions of their clients."""

from typing import Any

import msgspec
import pytest
from msgspec.structs import replace

from discovery.base.command import Deregister, Evict, Revoke, SetHold, Stage, Switch
from discovery.base.feature_levels import HOLDS, LEVEL
from discovery.base.reserved_keys.agents import FILE_CLIENT, liveness_key
from discovery.base.traffic import holds
from discovery.host.agent import entries
from discovery.host.agent.entries import Correction, Name
from harness.api.legacy_holds import store_legacy_hold
from harness.api.server import serving

pytestmark = pytest.mark.usefixtures("agent_scope")

WEB, NATIVE = Name("service", "web"), Name.of_instance("default", "db", "db-0")
NATIVE_PATH = "/api/v1/namespaces/default/services/db/instances/db-0"


async def send(client: Any, correction: Correction, agent: str = "e1", headers: dict[str, str] | None = None) -> Any:
    path = f"/api/v1/agents/{agent}/corrections"
    return await client.via(agent, FILE_CLIENT).request("POST", path, msgspec.json.encode(correction), headers)


async def lost_service(client: Any, registry: Any) -> Correction:
    """Register a service at the edge e1, remove it as the reaper does, and return its restoration."""
    edge = await client.add_edge("e1", "10.0.0.1")
    checks = [{"TTL": "1m", "Status": "passing"}, {"TCP": "127.0.0.1:80", "Interval": "1s", "Status": "passing"}]
    assert (await edge.request("PUT", "/v1/agent/service/register", {"Name": "web", "Checks": checks})).status == 200
    entry = entries.read(registry.store, "e1", WEB)
    await registry.write(Deregister("default", "web", "web", reason="check_failed"))
    return Correction("restore", WEB, "h1", 0, entry)


async def test_restored_service_waits_for_its_active_check(client: Any, registry: Any) -> None:
    assert (await send(client, await lost_service(client, registry))).json == {"outcome": "done"}
    entry = entries.read(registry.store, "e1", WEB)
    assert [(check.kind, check.status) for check in entry.checks] == [("ttl", "passing"), ("tcp", "critical")]
    assert entry.instance.spec.status == "not_ready"


@pytest.mark.parametrize("hold", ["draining", "maintenance"])
@pytest.mark.parametrize("name", [WEB, NATIVE], ids=["consul", "native"])
async def test_legacy_hold_returns_with_its_entry(client: Any, registry: Any, name: Name, hold: Any) -> None:
    edge = await client.add_edge("e1", "10.0.0.1")
    await edge.request("PUT", "/v1/agent/service/register", {"Name": "web"})
    await edge.request("PUT", NATIVE_PATH, {"address": "10.0.0.1", "status": "ready"})
    location = entries.read(registry.store, "e1", name).location
    store_legacy_hold(registry, *location[1:], hold)
    entry = entries.read(registry.store, "e1", name)
    await registry.write(Deregister(*location, reason="check_failed"))

    assert (await send(client, Correction("restore", name, "h1", 0, entry))).json == {"outcome": "done"}

    assert registry.store.instance(*location).spec.status == hold


@pytest.mark.parametrize(("hold", "kind"), [("draining", "drain"), ("maintenance", "maintenance")])
@pytest.mark.parametrize("expiry_level", [HOLDS - 1, LEVEL], ids=["before the upgrade", "after the upgrade"])
async def test_legacy_hold_outlasts_the_lease_and_stays_the_operators(
    client: Any, registry: Any, expiry_level: int, hold: Any, kind: Any
) -> None:
    """Restored as the client's own status, the hold would outlast the operator's command that ends it."""
    edge = await client.add_edge("e1", "10.0.0.1")
    await edge.request("PUT", NATIVE_PATH, {"address": "10.0.0.1", "status": "ready"})
    store_legacy_hold(registry, "db", "db-0", hold)
    entry = entries.read(registry.store, "e1", NATIVE)
    registry.level = expiry_level
    registry.apply(Evict(1, ((entry.lease, registry.store.lease(entry.lease).version, None),)))
    registry.level = LEVEL

    assert (await send(client, Correction("restore", NATIVE, "h1", 0, entry))).json == {"outcome": "done"}

    restored = registry.store.instance(*entry.location).spec
    assert restored.status == hold
    assert holds.own(restored).status == "ready"
    await registry.write(SetHold(*entry.location, kind, "end"))
    assert registry.store.instance(*entry.location).spec.status == "ready"


async def test_deregistration_wins_although_another_host_has_reused_the_id(client: Any, registry: Any) -> None:
    restoration = await lost_service(client, registry)
    await send(client, restoration)
    await client.request("PUT", "/v1/catalog/deregister", {"Node": "e1", "ServiceID": "web"})
    other = await client.add_edge("e2", "10.0.0.2")
    await other.request("PUT", "/v1/agent/service/register", {"Name": "web"})
    assert registry.store.instance("default", "web", "web").spec.node == "e2"
    assert (await send(client, restoration)).json == {"outcome": "gone"}


async def test_correction_of_another_history_or_entry_changes_nothing(client: Any, registry: Any) -> None:
    restoration = await lost_service(client, registry)
    revision = registry.store.revision
    for outdated in (replace(restoration, history="h0"), replace(restoration, created=1)):
        assert (await send(client, outdated)).json == {"outcome": "changed"}
    assert registry.store.revision == revision


async def test_edge_cannot_change_the_entries_of_another_host(client: Any, registry: Any) -> None:
    restoration = await lost_service(client, registry)
    await client.add_edge("e2", "10.0.0.2")
    assert (await send(client, restoration, "e2")).status == 400
    await client.via("e1").request("PUT", NATIVE_PATH, {"address": "10.0.0.1"})
    created = entries.read(registry.store, "e1", NATIVE).created
    assert (await send(client, Correction("remove", NATIVE, "h1", created), "e2")).json == {"outcome": "changed"}
    assert (await send(client, Correction("remove", NATIVE, "h1", created))).json == {"outcome": "done"}
    assert (await client.request("GET", NATIVE_PATH)).status == 404


async def test_client_of_an_edge_cannot_send_corrections(client: Any, registry: Any) -> None:
    body = msgspec.json.encode(await lost_service(client, registry))
    for sender in (client, client.via("e1")):
        assert (await sender.request("POST", "/api/v1/agents/e1/corrections", body)).status == 403


async def test_restoring_needs_the_permission_for_the_service(client: Any, registry: Any) -> None:
    restoration = await lost_service(client, registry)

    async def create(name: str, rule: str) -> str:
        return (await client.request("POST", "/api/v1/tokens", {"name": name, "allow": [rule]})).json["token"]

    own, app = await create("edge", "register:system/agents"), await create("app", "register:default/web")
    async with serving(registry, "none") as closed:
        for token, status in ((own, 403), (app, 200)):
            headers = {"X-Registry-Agent-Token": own, "Authorization": f"Bearer {token}"}
            assert (await send(closed, restoration, headers=headers)).status == status


async def test_revoked_lease_is_not_restored(client: Any, registry: Any) -> None:
    edge = await client.add_edge("e1", "10.0.0.1")
    await edge.request("PUT", NATIVE_PATH, {"address": "10.0.0.1"})
    entry = entries.read(registry.store, "e1", NATIVE)
    await registry.write(Revoke(entry.instance.lease))
    assert (await send(client, Correction("restore", NATIVE, "h1", 0, entry))).json == {"outcome": "gone"}


async def test_instance_is_restored_at_the_new_address_of_its_host(client: Any, registry: Any) -> None:
    edge = await client.add_edge("e1", "10.0.0.1")
    await edge.request("PUT", NATIVE_PATH, {})
    entry = entries.read(registry.store, "e1", NATIVE)
    await registry.write(Deregister("default", "db", "db-0", reason="check_failed"))
    await registry.write(Revoke(registry.store.key(liveness_key("e1")).lease))
    await client.add_edge("e1", "10.0.0.2")
    assert (await send(client, Correction("restore", NATIVE, "h1", 0, entry))).json == {"outcome": "done"}
    assert registry.store.instance("default", "db", "db-0").spec.addresses == ("10.0.0.2",)


async def test_pass_in_a_backup_does_not_count_for_a_restored_target_that_fails(client: Any, registry: Any) -> None:
    edge = await client.add_edge("e1", "10.0.0.1")
    await edge.request("PUT", NATIVE_PATH, {"port": 81, "ttl": 60, "checks": [{"type": "tcp"}]})
    failing = entries.read(registry.store, "e1", NATIVE)
    await edge.request("PUT", NATIVE_PATH, {"port": 80, "ttl": 60, "checks": [{"type": "tcp"}], "status": "ready"})
    correction = Correction("restore", NATIVE, "h1", failing.created, failing, is_inherited=True)
    assert (await send(client, correction)).json == {"outcome": "done"}
    assert registry.store.instance("default", "db", "db-0").spec.status == "not_ready"


async def test_service_of_a_wrong_backup_is_not_restored_after_the_undo(client: Any, registry: Any) -> None:
    async def restore(saved: Any, history: str, source: str, *, is_undo: bool) -> None:
        await registry.write(Stage(1, 0, b"".join(saved.content()), saved.level(), force=True))
        await registry.write(Switch(1, 1, history, saved.head.revision, 0, True, source, is_undo))

    edge = await client.add_edge("e1", "10.0.0.1")
    right = registry.store.snapshot()
    await edge.request("PUT", "/v1/agent/service/register", {"Name": "web"})
    await restore(registry.store.snapshot(), "h2", "staging", is_undo=False)
    adopted = entries.read(registry.store, "e1", WEB)
    await restore(right, "h3", "h1", is_undo=True)
    assert (await send(client, Correction("restore", WEB, "h3", 0, adopted, True))).json == {"outcome": "gone"}


async def test_lease_with_a_key_does_not_belong_to_the_agent(client: Any, registry: Any) -> None:
    edge = await client.add_edge("e1", "10.0.0.1")
    lease = (await edge.request("PUT", NATIVE_PATH, {"address": "10.0.0.1"})).json["lease"]["id"]
    assert entries.read(registry.store, "e1", NATIVE).belongs_to("e1")
    assert (await edge.request("PUT", f"/api/v1/kv/lock?lease={lease}", b"1")).status == 200
    assert not entries.read(registry.store, "e1", NATIVE).belongs_to("e1")


@pytest.mark.parametrize("kind", ["service", "check", "instance"])
@pytest.mark.parametrize("entry", [{}, {"checks": [{}]}, {"ttl_ms": 2**70}, {"instance": []}, 7])
async def test_malformed_entry_is_refused(client: Any, kind: str, entry: object) -> None:
    await client.add_edge("e1", "10.0.0.1")
    body = {"action": "restore", "name": [kind, "web"], "history": "h1", "entry": entry}
    assert (await client.via("e1", FILE_CLIENT).request("POST", "/api/v1/agents/e1/corrections", body)).status == 400
