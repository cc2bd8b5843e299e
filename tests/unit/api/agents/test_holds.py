"""Holds through the three APIs, and through the corrections of agents."""

import time

import msgspec
import pytest

from discovery.base import feature_levels, limits
from discovery.base.command import Deregister, Put, Register, Revoke, Stage, Switch
from discovery.base.model import Instance, Mirror
from discovery.base.reserved_keys.agents import FILE_CLIENT
from discovery.cluster.store import Store
from discovery.cluster.store.recovery import with_new_history
from discovery.host.agent import entries
from discovery.host.agent.entries import Correction, Name
from harness.api.legacy_holds import store_legacy_hold
from harness.api.mounted import if_mounted
from harness.api.server import serving

WEB = "/api/v1/namespaces/default/services/web/instances/web"
DRAIN = f"{WEB}/holds/drain"
HOST = "/api/v1/hosts/e1/maintenance"
REGISTER, DEREGISTER = "/v1/agent/service/register", "/v1/agent/service/deregister/web"


@pytest.fixture
async def edge(client, registry):
    registry.enable_agents()
    registry.level = registry.apply_level = feature_levels.LEVEL
    return await client.add_edge("e1", "10.0.0.1")


async def send(client, method, path, body=None):
    response = await client.request(method, path, body)
    assert response.status < 300, response.body
    return response.json if response.body else None


async def status(client):
    return (await send(client, "GET", WEB))["status"]


async def set_status(client, status, query=""):
    await send(client, "PUT", f"{WEB}/status{query}", {"status": status})


async def register_eureka(client, timestamp=1000, address="10.0.0.1"):
    fields = {"app": "WEB", "hostName": "web", "ipAddr": address, "dataCenterInfo": {"name": "MyOwn"}}
    await send(client, "POST", "/eureka/apps/WEB", {"instance": fields | {"lastDirtyTimestamp": timestamp}})


def copy_of(registry):
    return Store.load(registry.store.snapshot().chunks())


def recover(registry, survivor=None, days_ago=0):
    """Start a new history from the state of a survivor, by default the present one."""
    store = registry.store
    store._tables = with_new_history(survivor or store, "h2", int(time.time() - days_ago * 86_400) * 1000)._tables


async def restore(registry, backup):
    """Restore a backup into the running cluster."""
    await registry.write(Stage(1, 0, b"".join(backup.snapshot().content()), feature_levels.LEVEL, force=True))
    await registry.write(Switch(1, 1, "h2", backup.revision, backup.serial, force=True))


CLIENTS = {
    "leased": lambda edge: send(edge, "PUT", WEB, {"status": "ready"}),
    "permanent": lambda edge: send(edge, "PUT", WEB, {"status": "ready", "ttl": None}),
    "consul": lambda edge: send(edge, "PUT", REGISTER, {"Name": "web"}),
    **dict(if_mounted("eureka", ("eureka", register_eureka))),
}


@pytest.mark.parametrize("kind", CLIENTS)
@pytest.mark.parametrize(("hold", "expected"), [("maintenance", "maintenance"), ("draining", "ready")])
async def test_restart_ends_a_drain_but_not_maintenance(client, edge, kind, hold, expected):
    await CLIENTS[kind](edge)
    await set_status(client, hold)
    await send(edge, *(("PUT", DEREGISTER) if kind == "consul" else ("DELETE", WEB)))
    await CLIENTS[kind](edge)
    assert await status(client) == expected


@pytest.mark.parametrize("kind", CLIENTS)
async def test_host_maintenance_covers_later_instances(client, edge, kind):
    await send(client, "PUT", HOST)
    await CLIENTS[kind](edge)
    assert await send(client, "GET", "/v1/health/service/web?passing") == []
    await send(client, "DELETE", HOST)
    assert len(await send(client, "GET", "/v1/health/service/web?passing")) == 1


async def test_operator_does_not_publish_a_stopping_process(client, edge):
    lease = (await CLIENTS["leased"](edge))["lease"]["id"]
    await set_status(edge, "draining", f"?lease={lease}")
    await set_status(client, "ready")
    assert await status(client) == "draining"


async def test_end_of_a_drain_leaves_a_permanent_instance_unready(client, edge):
    await send(edge, "PUT", WEB, {"status": "not_ready", "ttl": None})
    await set_status(client, "draining")
    await set_status(client, "ready")
    assert await status(client) == "not_ready"


async def test_weight_survives_a_registration_until_it_is_ended(client, edge):
    await send(edge, "PUT", WEB, {})
    await send(client, "PUT", f"{WEB}/weight", {"weight": 7})
    assert (await send(edge, "PUT", WEB, {"weight": 2}))["weight"] == 7
    assert (await send(client, "DELETE", f"{WEB}/holds/weight"))["weight"] == 2


async def test_drain_survives_the_withdrawal_of_a_running_container(client, edge):
    body = {"status": "ready", "meta": {"container.id": "c"}}
    lease = (await send(edge, "PUT", WEB, body))["lease"]["id"]
    await set_status(client, "draining")
    await send(edge, "DELETE", f"{WEB}?lease={lease}&reason=deregistered")
    await send(edge, "PUT", f"{WEB}?lease={lease}", body)
    assert await status(client) == "draining"


async def test_consul_maintenance_ends_with_the_service_and_not_with_a_hold(client, edge):
    await CLIENTS["consul"](edge)
    await send(edge, "PUT", "/v1/agent/service/maintenance/web?enable=true")
    await send(client, "DELETE", f"{WEB}/holds/maintenance")
    assert await status(client) == "maintenance"
    await send(edge, "PUT", DEREGISTER)
    await CLIENTS["consul"](edge)
    assert await status(client) == "ready"


@pytest.mark.parametrize("held", ["e1", "e2"])
async def test_maintenance_stays_on_its_host_when_consul_services_share_an_id(client, edge, registry, held):
    def by_host():
        return {each.spec.node: each.spec for each in registry.store.instances("default", "web").values()}

    edges = [edge, await client.add_edge("e2", "10.0.0.2")]
    for each in edges:
        await CLIENTS["consul"](each)
    await send(client, "PUT", f"{WEB.removesuffix('web')}{by_host()[held].id}/holds/maintenance")
    for each in edges:
        await send(each, "PUT", DEREGISTER)
    for each in reversed(edges):
        await CLIENTS["consul"](each)
    assert [host for host, spec in by_host().items() if spec.status == "maintenance"] == [held]


@pytest.mark.parametrize(
    ("hold", "path"),
    [("draining", f"{WEB}/holds/host_drain"), ("maintenance", f"{WEB}/holds/maintenance"), ("maintenance", HOST)],
)
async def test_hold_of_a_consul_service_from_before_the_upgrade_lasts_and_ends(client, edge, registry, hold, path):
    await CLIENTS["consul"](edge)
    store_legacy_hold(registry, "web", "web", hold)
    await CLIENTS["consul"](edge)
    assert await status(client) == hold
    await send(client, "DELETE", path)
    assert await status(client) == "ready"


@pytest.mark.parametrize(("kind", "expected"), [("leased", "ready"), ("permanent", "draining")])
async def test_undrain_of_a_host_ends_only_a_legacy_drain_that_is_known_as_one(client, edge, registry, kind, expected):
    """That of a permanent instance looks as if the instance had been registered so."""
    await CLIENTS[kind](edge)
    store_legacy_hold(registry, "web", "web", "draining")
    assert await status(client) == "draining"

    await send(client, "DELETE", f"{WEB}/holds/host_drain")
    assert await status(client) == expected

    await send(client, "DELETE", DRAIN)
    assert await status(client) == "ready"


@pytest.mark.parametrize("kind", ["leased", "consul"])
@pytest.mark.parametrize("path", [f"{WEB}/holds/drain", f"{WEB}/holds/maintenance", HOST])
@pytest.mark.parametrize("case", ["still held", "ended meanwhile", "not in the backup"])
async def test_agent_restores_an_instance_with_the_holds_that_apply(client, edge, registry, kind, path, case):
    backup = copy_of(registry)
    await CLIENTS[kind](edge)
    await send(client, "PUT", path)
    held = await status(client)
    name = Name("service", "web") if kind == "consul" else Name.of_instance("default", "web", "web")
    entry = entries.read(registry.store, "e1", name)
    await registry.write(Deregister("default", "web", "web", reason="check_failed"))
    if case == "ended meanwhile":
        await send(client, "DELETE", path)
    if case == "not in the backup":
        recover(registry, backup)

    correction = Correction("restore", name, registry.store.history, 0, entry, case == "not in the backup")
    await send(client.via("e1", FILE_CLIENT), "POST", "/api/v1/agents/e1/corrections", msgspec.json.encode(correction))

    assert await status(client) == ("ready" if case == "ended meanwhile" else held)
    await send(client, "DELETE", path)
    assert await status(client) == "ready"


@pytest.mark.parametrize("kind", ["leased", "consul"])
@pytest.mark.parametrize(("is_successor", "expected"), [(False, "draining"), (True, "ready")])
async def test_drain_in_a_backup_does_not_pass_to_a_successor(client, edge, registry, kind, is_successor, expected):
    await CLIENTS[kind](edge)
    name = Name("service", "web") if kind == "consul" else Name.of_instance("default", "web", "web")
    entry = entries.read(registry.store, "e1", name)
    await send(client, "PUT", DRAIN)
    await registry.write(Deregister("default", "web", "web", reason="check_failed"))
    if is_successor:
        later = msgspec.structs.replace(entry.instance, create_revision=registry.store.revision + 1)
        entry = msgspec.structs.replace(entry, instance=later)
    recover(registry)

    correction = Correction("restore", name, registry.store.history, 0, entry, is_inherited=True)
    await send(client.via("e1", FILE_CLIENT), "POST", "/api/v1/agents/e1/corrections", msgspec.json.encode(correction))

    assert await status(client) == expected


async def held_entry(client, edge, registry, path, kind="leased"):
    """Register an instance and hold it. Return the edge's entry, and a backup from just before the hold."""
    await CLIENTS[kind](edge)
    backup = copy_of(registry)
    await send(client, "PUT", path)
    name = Name("service", "web") if kind == "consul" else Name.of_instance("default", "web", "web")
    return entries.read(registry.store, "e1", name), backup


async def send_inherited(client, registry, entry, rule, action="restore", created=None, agent="e1"):
    """Restore an entry from an earlier history with a client's token that has one rule. Return the HTTP status."""
    own = await send(client, "POST", "/api/v1/tokens", {"name": "edge", "allow": ["register:system/agents"]})
    app = await send(client, "POST", "/api/v1/tokens", {"name": "app", "allow": [rule]})
    headers = {"X-Registry-Agent-Token": own["token"], "Authorization": f"Bearer {app['token']}"}
    name = Name("service", entry.service.id) if entry.service else Name.of_instance(*entry.location)
    created = entry.created if created is None else created
    body = msgspec.json.encode(Correction(action, name, registry.store.history, created, entry, True))
    async with serving(registry, "none") as closed:
        path = f"/api/v1/agents/{agent}/corrections"
        response = await closed.via(agent, FILE_CLIENT).request("POST", path, body, headers)
    return response.status


@pytest.mark.parametrize("is_restored", [False, True])
@pytest.mark.parametrize(
    ("path", "service", "expected"), [(HOST, "web", 200), (HOST, "db", 403), (f"{WEB}/holds/maintenance", "db", 403)]
)
async def test_edge_starts_a_hold_without_its_permission_only_after_a_recovery(
    client, edge, registry, is_restored, path, service, expected
):
    entry, backup = await held_entry(client, edge, registry, path)
    await send(client, "DELETE", path)
    if is_restored:
        recover(registry, backup)
    assert await send_inherited(client, registry, entry, f"register:default/{service}") == expected
    assert await status(client) == ("maintenance" if is_restored else "ready")


@pytest.mark.parametrize(
    ("path", "service", "expected"),
    [(HOST, "web", "ready"), (HOST, "db", "ready"), (DRAIN, "db", "ready"), (DRAIN, "web", "draining")],
)
async def test_edge_needs_the_permission_of_a_hold_long_after_a_restore(
    client, edge, registry, path, service, expected
):
    entry, backup = await held_entry(client, edge, registry, path)
    recover(registry, backup, days_ago=2)
    await send_inherited(client, registry, entry, f"register:default/{service}")
    assert await status(client) == expected


@pytest.mark.parametrize("service", ["web", "db"])
@pytest.mark.parametrize("path", [HOST, DRAIN, f"{WEB}/holds/maintenance"])
@pytest.mark.parametrize("has_other_hold", [False, True])
async def test_edge_does_not_put_back_a_hold_that_ended_after_the_restore(
    client, edge, registry, monkeypatch, path, service, has_other_hold
):
    monkeypatch.setattr(limits, "CHANGE_LOG_CHANGES_MAX", 4)
    entry, backup = await held_entry(client, edge, registry, path)
    recover(registry, backup)
    await send(client, "PUT", path)
    if has_other_hold:
        await send(client, "PUT", f"{WEB}/holds/host_drain")
    await send(client, "DELETE", path)
    for _ in range(8):
        await registry.write(Put("compacts-the-change-log", b""))
    await send_inherited(client, registry, entry, f"register:default/{service}")
    await send(client, "DELETE", f"{WEB}/holds/host_drain")
    assert await status(client) == "ready"


@pytest.mark.parametrize("kind", ["leased", "consul"])
@pytest.mark.parametrize("path", [HOST, DRAIN, f"{WEB}/holds/maintenance"])
@pytest.mark.parametrize("action", ["restore", "hold"])
@pytest.mark.parametrize("event", ["restore", "recovery"])
async def test_edge_does_not_put_back_a_hold_whose_end_it_has_missed(client, edge, registry, kind, path, action, event):
    entry, backup = await held_entry(client, edge, registry, path, kind)
    await send(client, "DELETE", path)
    if event == "restore":
        await restore(registry, backup)
    else:
        recover(registry)

    assert await send_inherited(client, registry, entry, "register:default/web", action) == 200

    assert await status(client) == "ready"


@pytest.mark.parametrize("kind", ["leased", "consul"])
@pytest.mark.parametrize("path", [HOST, DRAIN])
@pytest.mark.parametrize("service", ["web", "db"])
async def test_audit_trail_names_the_agent_that_put_back_a_hold(client, edge, registry, kind, path, service):
    entry, backup = await held_entry(client, edge, registry, path, kind)
    recover(registry, backup)

    await send_inherited(client, registry, entry, f"register:default/{service}")

    assert {record.actor for record in registry.store.audit.records(["status"])} == {"e1"}


async def lose_hold(client, edge, registry, path, kind="leased"):
    """Return the edge's entry of a held instance, of which a rebuilt registry knows nothing."""
    backup = copy_of(registry)
    entry, _ = await held_entry(client, edge, registry, path, kind)
    recover(registry, backup)
    return entry


async def put_back(client, registry, entry, rule="register:default/web"):
    stored = registry.store.instance(*entry.location)
    created = stored.create_revision if stored else 0
    return await send_inherited(client, registry, entry, rule, action="hold", created=created)


@pytest.mark.parametrize(
    ("path", "names_lease", "expected"),
    [
        (DRAIN, True, "draining"),
        (DRAIN, False, "ready"),
        (f"{WEB}/holds/maintenance", False, "maintenance"),
        (HOST, False, "maintenance"),
    ],
)
async def test_lost_hold_waits_for_its_client(client, edge, registry, path, names_lease, expected):
    entry = await lose_hold(client, edge, registry, path)

    assert await put_back(client, registry, entry) == 200
    assert registry.store.instance(*entry.location) is None

    query = f"?lease={entry.lease:016x}" if names_lease else ""
    await send(edge, "PUT", WEB + query, {})
    assert await status(client) == expected


@pytest.mark.parametrize(
    ("path", "names_lease", "expected"),
    [(DRAIN, True, "draining"), (DRAIN, False, "ready"), (f"{WEB}/holds/maintenance", False, "maintenance")],
)
async def test_lost_hold_reaches_a_client_that_is_back_at_a_node(client, edge, registry, path, names_lease, expected):
    entry = await lose_hold(client, edge, registry, path)
    query = f"?lease={entry.lease:016x}" if names_lease else ""
    lease = (await send(client, "PUT", WEB + query, {"address": "10.0.0.1"}))["lease"]["id"]

    assert await put_back(client, registry, entry) == 200

    assert await status(client) == expected
    assert (await send(client, "GET", WEB))["lease"]["id"] == lease


async def test_lost_drain_does_not_reach_a_successor_that_has_named_its_own_lease(client, edge, registry):
    entry = await lose_hold(client, edge, registry, DRAIN)
    lease = (await send(client, "PUT", WEB, {"address": "10.0.0.1"}))["lease"]["id"]
    await send(client, "PUT", f"{WEB}?lease={lease}", {"address": "10.0.0.1", "tags": ["changed"]})
    registry.store = copy_of(registry)

    assert await put_back(client, registry, entry) == 200

    assert await status(client) == "ready"


@pytest.mark.parametrize(("is_successor", "expected"), [(False, "draining"), (True, "ready")])
async def test_lost_drain_waits_only_for_its_own_process_after_an_expiry(
    client, edge, registry, is_successor, expected
):
    entry = await lose_hold(client, edge, registry, DRAIN)
    query = "" if is_successor else f"?lease={entry.lease:016x}"
    lease = (await send(client, "PUT", WEB + query, {"address": "10.0.0.1"}))["lease"]["id"]
    await registry.write(Revoke(int(lease, 16)))

    assert await put_back(client, registry, entry) == 200
    await send(edge, "PUT", f"{WEB}?lease={lease}", {})

    assert await status(client) == expected


async def test_lost_hold_of_an_absent_instance_is_listed_with_its_host(client, edge, registry):
    entry = await lose_hold(client, edge, registry, DRAIN)

    assert await put_back(client, registry, entry) == 200

    [held] = (await send(client, "GET", "/api/v1/holds"))["instances"]
    assert held["host"] == "e1"


async def test_lost_hold_of_an_absent_instance_needs_the_permission_of_its_client(client, edge, registry):
    entry = await lose_hold(client, edge, registry, f"{WEB}/holds/maintenance")
    assert await put_back(client, registry, entry, "register:default/db") == 403
    assert registry.store.held_instances() == []


@pytest.mark.parametrize(
    ("path", "expected"), [(DRAIN, "draining"), (f"{WEB}/holds/maintenance", "maintenance"), (HOST, "maintenance")]
)
async def test_lost_hold_reaches_a_consul_service_that_is_back(client, edge, registry, path, expected):
    entry = await lose_hold(client, edge, registry, path, "consul")
    await CLIENTS["consul"](edge)

    assert await put_back(client, registry, entry) == 200

    assert await status(client) == expected


@pytest.mark.parametrize(("path", "expected"), [(DRAIN, "ready"), (f"{WEB}/holds/maintenance", "maintenance")])
async def test_only_lost_maintenance_reaches_a_restarted_consul_service(client, edge, registry, path, expected):
    entry = await lose_hold(client, edge, registry, path, "consul")
    await CLIENTS["consul"](edge)
    await send(edge, "PUT", DEREGISTER)
    await CLIENTS["consul"](edge)

    assert await put_back(client, registry, entry) == 200

    assert await status(client) == expected


async def test_lost_hold_waits_for_its_consul_service(client, edge, registry):
    entry = await lose_hold(client, edge, registry, f"{WEB}/holds/maintenance", "consul")

    assert await put_back(client, registry, entry) == 200
    assert registry.store.instance(*entry.location) is None

    await CLIENTS["consul"](edge)
    assert await status(client) == "maintenance"


@pytest.mark.parametrize(
    ("agent", "rule", "expected"), [("e1", "register:default/db", 403), ("e2", "register:default/web", 400)]
)
async def test_lost_hold_of_a_consul_service_needs_its_agent_and_its_permission(
    client, edge, registry, agent, rule, expected
):
    await client.add_edge("e2", "10.0.0.2")
    entry = await lose_hold(client, edge, registry, f"{WEB}/holds/maintenance", "consul")

    assert await send_inherited(client, registry, entry, rule, "hold", created=0, agent=agent) == expected

    assert registry.store.held_instances() == []


def statuses_by_host(registry):
    return {each.spec.node: each.spec.status for each in registry.store.instances("default", "web").values()}


@pytest.mark.parametrize("action", ["hold", "restore"])
async def test_lost_hold_follows_a_consul_service_whose_id_another_host_has_taken(client, edge, registry, action):
    other = await client.add_edge("e2", "10.0.0.2")
    entry = await lose_hold(client, edge, registry, f"{WEB}/holds/maintenance", "consul")
    await CLIENTS["consul"](other)

    assert await send_inherited(client, registry, entry, "register:default/web", action, created=0) == 200
    await CLIENTS["consul"](edge)

    assert statuses_by_host(registry) == {"e1": "maintenance", "e2": "ready"}


async def test_lost_hold_of_an_absent_consul_service_does_not_pass_to_another_host(client, edge, registry):
    other = await client.add_edge("e2", "10.0.0.2")
    entry = await lose_hold(client, edge, registry, f"{WEB}/holds/maintenance", "consul")

    assert await put_back(client, registry, entry) == 200
    await CLIENTS["consul"](other)
    await CLIENTS["consul"](edge)

    assert statuses_by_host(registry) == {"e1": "maintenance", "e2": "ready"}


async def test_own_status_in_a_backup_yields_to_the_later_one_of_the_edge(client, edge, registry):
    lease = (await CLIENTS["leased"](edge))["lease"]["id"]
    entry = entries.read(registry.store, "e1", Name.of_instance("default", "web", "web"))
    await set_status(edge, "draining", f"?lease={lease}")
    recover(registry)
    await send_inherited(client, registry, entry, "register:default/web")
    assert await status(client) == "ready"


async def test_host_maintenance_that_an_edge_puts_back_covers_its_address(client, edge, registry):
    entry, backup = await held_entry(client, edge, registry, HOST)
    recover(registry, backup)
    assert await send_inherited(client, registry, entry, "register:default/web") == 200
    assert registry.store.served(Instance("default", "db", "db", ("10.0.0.1",), ())).status == "maintenance"


async def test_hold_behind_a_mirror_is_listed_as_one_without_an_instance(client, edge, registry):
    await CLIENTS["permanent"](edge)
    await set_status(client, "maintenance")
    await send(edge, "DELETE", WEB)
    mirror = Instance("default", "web", "web", ("10.0.0.1",), (), mirror=Mirror("consul/old"))
    await registry.write(Register(mirror, True, None, True, 0, 0, 0))
    [held] = (await send(client, "GET", "/api/v1/holds"))["instances"]
    assert not held["is_registered"]


async def test_putting_a_response_back_keeps_the_own_status(client, edge):
    await send(edge, "PUT", WEB, {"status": "not_ready"})
    shown = await send(client, "PUT", f"{WEB}/holds/drain")
    assert (await send(client, "PUT", WEB, shown))["own_status"] == "not_ready"


async def test_token_sees_and_changes_only_the_holds_of_its_services(client, edge, registry):
    await CLIENTS["leased"](edge)
    await set_status(client, "maintenance")
    token = await send(client, "POST", "/api/v1/tokens", {"name": "db", "allow": ["register:default/db"]})
    headers = {"Authorization": f"Bearer {token['token']}"}
    async with serving(registry, "none") as closed:
        assert (await closed.request("GET", "/api/v1/holds", None, headers)).json["instances"] == []
        for query in ("host=e1", "service=web"):
            assert (await closed.request("GET", f"/api/v1/holds/effect?{query}", None, headers)).json["services"] == []
        for method, path in (("PUT", HOST), ("DELETE", HOST), ("DELETE", f"{WEB}/holds/maintenance")):
            assert (await closed.request(method, path, None, headers)).status == 403


@pytest.mark.parametrize(
    ("method", "path", "expected"),
    [
        ("PUT", "/api/v1/hosts/typo/maintenance", 404),
        ("PUT", f"{WEB}/holds/drain", 404),
        ("PUT", f"{WEB}/holds/host_maintenance", 400),
        ("DELETE", f"{HOST}?status=draining", 400),
    ],
)
async def test_bad_request_changes_nothing(client, edge, registry, method, path, expected):
    revision = registry.store.revision
    assert (await client.request(method, path)).status == expected
    assert registry.store.revision == revision
