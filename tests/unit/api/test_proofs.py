"""An agent restores an entry only with a proof of its client's token, and only while that token is valid."""

import gc
import json
from pathlib import Path
from unittest import mock

import pytest
from msgspec.structs import replace

from discovery.base.access import token_lifecycle
from discovery.base.command import DropToken, PutToken, Written
from discovery.base.credentials import tokens
from discovery.cluster.catalog.checks.allowlist import Allowlist
from discovery.cluster.store import Store
from discovery.host.agent import client_requests
from discovery.host.agent.entries import Name
from discovery.host.agent.record_file import FILE, RecordFile
from harness.api.agent import Agent
from harness.api.server import serving

REGISTER = "/v1/agent/service/register"
DEREGISTER = "/v1/agent/service/deregister/web"
WEB = {"Name": "web", "Check": {"TTL": "1h", "Status": "passing"}}
DB = "/api/v1/namespaces/default/services/db/instances/db"
CHECKED = {
    "host": "n1",
    "address": "10.0.0.9",
    "ttl": None,
    "checks": [{"type": "tcp", "target": "10.0.0.1", "port": 80}],
}
FORMAT_1 = Path(__file__).parents[2] / "data" / "host-record-1.json"


@pytest.fixture
async def agent(registry, agent_scope, tmp_path, monkeypatch):
    monkeypatch.setattr(client_requests, "DELIVERY_WAIT_S", 0)
    agent = Agent(registry, tmp_path)
    async with serving(registry, agent=agent.info, allowed=Allowlist(["10.0.0.0/8"]), host=agent.host) as agent.client:
        await agent.register()
        await agent.run_for(3)
        yield agent


def new_token(agent, name="app"):
    """Create a token, and return the headers of its requests."""
    text, stored = tokens.generate(name, ("register:default",))
    agent.registry.apply(PutToken(stored))
    return {"Authorization": f"Bearer {text}"}


async def put(client, path, body, headers):
    assert (await client.request("PUT", path, body, headers)).status < 300


async def crash(agent, folder):
    """Start the agent again from what its disk has now."""
    agent.registry.waiting.catalog_listeners.remove(agent.host)
    restarted = Agent(agent.registry, folder)
    restarted.client = agent.client
    await restarted.register()
    await restarted.run_for(3)
    return restarted


async def restore(agent, backup):
    await agent.restore(backup)
    await agent.run_for(3)


def advice(agent):
    return [condition.what for condition in agent.host.conditions() if condition.name == "host_record"]


@pytest.mark.parametrize("is_revoked", [False, True])
@pytest.mark.parametrize(("service", "path", "body"), [("web", REGISTER, WEB), ("db", DB, CHECKED)])
async def test_proof_is_on_the_disk_before_a_node_responds(agent, tmp_path, service, path, body, is_revoked):
    headers = new_token(agent)
    new_token(agent, "other")
    backup = await agent.backup()
    await put(agent.client, path, body, headers)

    agent = await crash(agent, tmp_path)
    assert advice(agent) == []
    if is_revoked:
        agent.registry.apply(DropToken("app"))
    await restore(agent, backup)

    assert (agent.status(service) is None) == is_revoked


async def test_entry_of_a_remote_client_is_reported_and_not_restored(agent):
    headers = new_token(agent)
    backup = await agent.backup()
    await put(agent.client.remote("10.0.0.9"), DB, CHECKED, headers)
    [what] = advice(agent)
    assert "instance 'default/db/db'" in what

    await restore(agent, backup)

    assert agent.status("db") is None
    assert agent.overrides == {}


@pytest.mark.parametrize("deregisters_first", [False, True])
async def test_proof_does_not_cover_what_a_remote_client_puts_in_place_of_its_entry(agent, deregisters_first):
    own = new_token(agent)
    leaked = new_token(agent, "leaked")
    backup = await agent.backup()
    await put(agent.client, DB, CHECKED, own)
    await agent.run_for(1)
    if deregisters_first:
        await agent.client.request("DELETE", DB, None, own)
    await put(agent.client.remote("10.0.0.8"), DB, CHECKED | {"address": "10.0.0.8"}, leaked)
    agent.registry.apply(DropToken("leaked"))

    await restore(agent, backup)

    assert agent.status("db") is None


async def test_entry_of_an_open_cluster_is_restored_whoever_has_registered_it(agent):
    backup = await agent.backup()
    await put(agent.client.remote("10.0.0.9"), DB, CHECKED, {})
    new_token(agent)

    await restore(agent, backup)

    assert agent.status("db") is not None


async def test_proof_of_the_local_token_outlasts_a_restart(agent, tmp_path):
    new_token(agent)
    backup = await agent.backup()
    assert await agent.put(REGISTER, WEB) == 200
    await client_requests.registered(agent.host, [Name("service", "web")], "local@n1.secret", agent.now)

    agent = await crash(agent, tmp_path)
    await restore(agent, backup)

    assert agent.status("web") == "ready"


async def test_rebuilt_record_reports_its_entries(agent, tmp_path):
    await put(agent.client, REGISTER, WEB, new_token(agent))
    (tmp_path / FILE).unlink()

    agent = await crash(agent, tmp_path)

    [what] = advice(agent)
    assert "service 'web'" in what


@pytest.mark.parametrize(
    ("service", "path", "body", "sign_of_life"),
    [
        ("web", REGISTER, WEB, "/v1/agent/check/pass/service:web"),
        ("db", DB, {"address": "10.0.0.1", "ttl": 30}, f"{DB}/heartbeat"),
    ],
)
async def test_report_or_heartbeat_brings_the_proof(agent, service, path, body, sign_of_life):
    headers = new_token(agent)
    backup = await agent.backup()
    with mock.patch.object(client_requests, "registered"):
        await put(agent.client, path, body, headers)
    assert len(agent.host.record.unproven) == 1

    await put(agent.client, sign_of_life, None, headers)
    await restore(agent, backup)

    assert advice(agent) == []
    assert agent.status(service) == "ready"


async def test_maintenance_of_the_node_needs_no_proof(agent):
    await put(agent.client, "/v1/agent/maintenance?enable=true", None, {})
    new_token(agent)

    assert not agent.host.record.unproven


async def acknowledge_ahead_of_the_store(agent):
    """Note a registration of ``db`` as an edge does that has forwarded it while it lags. Return its headers."""
    headers = new_token(agent)
    agent.registry.stale_ms = 1_000
    token = headers["Authorization"].removeprefix("Bearer ")
    await client_requests.registered(agent.host, [Name.of_instance("default", "db", "db")], token, agent.now)
    await agent.host.saver.save()
    return headers


@pytest.mark.parametrize("has_contact", [True, False])
async def test_proof_waits_until_the_store_shows_its_registration(agent, has_contact):
    if not has_contact:
        agent.host.record.lose_contact(agent.now)
    headers = await acknowledge_ahead_of_the_store(agent)
    agent.host.tick()

    await put(agent.client.remote("10.0.0.9"), DB, CHECKED, headers)

    assert agent.recorded() == [("instance", "default/db/db")]
    assert advice(agent) == []


async def test_voucher_leaves_the_disk_once_a_current_store_lacks_its_entry(agent, tmp_path):
    await acknowledge_ahead_of_the_store(agent)
    assert '"app.' in (tmp_path / FILE).read_text()

    agent.heal()
    await agent.run_for(1)
    await agent.host.saver.save()

    assert '"app.' not in (tmp_path / FILE).read_text()


async def test_agent_with_a_new_name_drops_the_vouchers_of_its_former_name(agent, tmp_path):
    await acknowledge_ahead_of_the_store(agent)

    RecordFile(tmp_path, "renamed", "boot").open_record(agent.host.proofs, agent.registry.store, agent.now)

    assert '"app.' not in (tmp_path / FILE).read_text()


async def test_disk_gets_no_token(agent, tmp_path):
    headers = new_token(agent)
    await put(agent.client, REGISTER, WEB, headers)
    agent.cut()
    await put(agent.client, REGISTER, WEB | {"Name": "new"}, headers)

    secret = headers["Authorization"].rpartition(".")[2]

    assert secret not in (tmp_path / FILE).read_text()


async def test_batch_notes_its_accepted_items_although_the_store_lags(agent):
    valid = {"namespace": "default", "service": "db", "id": "db", "body": {"address": "10.0.0.1", "ttl": 10}}
    invalid = {"namespace": "default", "service": "web", "id": "web", "body": {"port": -1}}

    with mock.patch.object(Store, "instance", return_value=None):
        response = await agent.client.request("POST", "/api/v1/registrations", {"instances": [valid, invalid]})

    assert [result["status"] for result in response.json["results"]] == [201, 400]
    assert list(agent.host.record.rows) == [("instance", "default/db/db")]


# An edge. The server admits every request, as an edge does with those that it forwards.


@pytest.fixture
async def edge(registry, agent_scope, tmp_path, monkeypatch):
    monkeypatch.setattr(client_requests, "DELIVERY_WAIT_S", 0)
    edge = Agent(registry, tmp_path, is_edge=True)

    async def voucher(token):
        return token_lifecycle.voucher_subject(edge.host.proofs.secret_of(token)) + "signature"

    edge.host.proofs.request_voucher = voucher
    async with serving(registry, agent=edge.info, host=edge.host) as edge.client:
        await edge.register()
        await edge.run_for(3)
        yield edge


async def test_repeated_deregistration_does_not_open_an_edge_to_anonymous_clients(edge):
    headers = new_token(edge)
    await put(edge.client, REGISTER, WEB, headers)
    edge.cut()
    await put(edge.client, DEREGISTER, None, headers)

    await edge.put(DEREGISTER)

    assert await edge.put(REGISTER, WEB | {"Name": "new"}) == 500
    assert "new" not in edge.overrides


@pytest.mark.parametrize(
    ("path", "body"), [("/v1/agent/check/fail/service:web", None), (REGISTER, WEB | {"Port": 81}), (DEREGISTER, None)]
)
async def test_anonymous_client_of_a_cut_edge_cannot_change_the_entry_of_a_token(edge, path, body):
    await put(edge.client, REGISTER, WEB | {"Name": "old"}, {})
    await put(edge.client, REGISTER, WEB, new_token(edge))
    edge.cut()

    assert await edge.put(path, body) == 500
    assert await edge.put("/v1/agent/check/fail/service:old") == 200


async def test_expired_token_does_not_count_as_anonymous_at_a_cut_edge(edge):
    await put(edge.client, REGISTER, WEB | {"Name": "old"}, {})
    text, stored = tokens.generate("app", ("register:default",))
    edge.registry.apply(PutToken(replace(stored, expires_ms=1)))
    edge.cut()

    response = await edge.client.request("PUT", REGISTER, WEB, {"Authorization": f"Bearer {text}"})

    assert response.status >= 400
    assert "web" not in edge.overrides


async def test_report_keeps_the_proof_of_a_promised_registration(edge):
    own = new_token(edge)
    other = new_token(edge, "other")
    edge.cut()
    await put(edge.client, REGISTER, WEB, own)

    await put(edge.client, "/v1/agent/check/pass/service:web", None, other)
    edge.registry.apply(DropToken("other"))
    edge.heal()
    await edge.run_for(3)

    assert edge.status("web") == "ready"


@pytest.mark.parametrize(("is_revoked", "proof"), [(False, "app."), (True, "other.")])
async def test_accepted_heartbeat_replaces_only_a_proof_that_has_ended(edge, is_revoked, proof):
    own = new_token(edge)
    other = new_token(edge, "other")
    await put(edge.client, DB, {"address": "10.0.0.1", "ttl": 30}, own)
    if is_revoked:
        edge.registry.apply(DropToken("app"))

    await put(edge.client, f"{DB}/heartbeat", None, other)

    assert edge.host.record.row(Name.of_instance("default", "db", "db")).proof.token.startswith(proof)


async def test_deregistration_through_a_lagging_edge_leaves_its_dns_at_once(edge, monkeypatch):
    await put(edge.client, REGISTER, WEB, {})
    lagging = replace(edge.registry.status(), lagging=True)
    monkeypatch.setattr(edge.registry, "status", lambda: lagging)
    edge.registry.waiting.catalog_listeners.remove(edge.host)
    edge.registry.stale_ms = 5_000
    edge.host.record.lose_contact(edge.now)

    with mock.patch.object(
        edge.registry, "write", mock.AsyncMock(return_value=Written(1, True))
    ):  # only the nodes have it
        assert await edge.put(DEREGISTER) == 200

    assert edge.overrides == {"web": None}


# The record of 0.10.0. Each service is named after what had happened to it when its cut-off host saved the file.


def open_format_1(registry, folder, change=lambda saved: None):
    saved = json.loads(FORMAT_1.read_text())
    change(saved)
    (folder / FILE).write_text(json.dumps(saved))
    return Agent(registry, folder)


def test_record_of_format_1_shows_the_same_after_its_migration(registry, tmp_path):
    shown = {
        "vouched": "ready",
        "anonymous": "ready",
        "local": "ready",
        "failing": "not_ready",
        "withdrawn": None,
        "stopped": None,
        "moved": "ready",
        "new": "ready",
    }

    migrated = open_format_1(registry, tmp_path)
    assert migrated.overrides == shown
    assert migrated.host.record.id == json.loads(FORMAT_1.read_text())["id"]

    assert json.loads((tmp_path / FILE).read_text())["format"] == 2
    assert Agent(registry, tmp_path).overrides == shown


def test_record_of_format_1_keeps_what_the_registry_lacks(registry, tmp_path):
    migrated = open_format_1(registry, tmp_path)

    rows = {name.id: row for name, row in migrated.host.record.rows.items()}

    assert {name.id for name in migrated.undelivered()} == {
        "withdrawn",
        "moved",
        "default/new/new",
        "default/stopped/stopped",
    }
    assert rows["default/stopped/stopped"].stop.holder == rows["default/stopped/stopped"].copy.lease
    assert rows["moved"].declared.instance.spec.ports[0].port == 81
    assert rows["failing"].has_unreported_failure
    assert rows["undoable"].undo is not None
    assert rows["removed"].created > 0


def test_only_the_entries_of_format_1_without_a_voucher_lack_a_proof(registry, tmp_path):
    migrated = open_format_1(registry, tmp_path)

    assert list(migrated.host.record.unproven) == [("service", "local")]


@pytest.mark.parametrize("has_anonymous", [False, True])
def test_declaration_of_format_1_without_a_token_opens_no_edge(registry, tmp_path, has_anonymous):
    def without_tokens(saved):
        saved["vouchers"] = [each for each in saved["vouchers"] if each[1] or has_anonymous]
        for _, declaration in saved["declarations"]:
            declaration.pop("token")

    registry.apply(PutToken(tokens.generate("app", ("register:default",))[1]))

    migrated = open_format_1(registry, tmp_path, without_tokens)

    assert migrated.host.proofs.needs_no_token == has_anonymous


def test_process_that_0_9_has_saved_as_stopped_stays_stopped(registry, tmp_path):
    def as_in_0_9(saved):
        del saved["declarations"]
        saved["contents"]["stopped"] = [["instance", "default/stopped/stopped"]]

    migrated = open_format_1(registry, tmp_path, as_in_0_9)

    assert migrated.overrides["stopped"] is None
    assert ("instance", "default/stopped/stopped") in migrated.undelivered()


async def test_edge_keeps_the_voucher_of_an_application_that_has_stopped_before_a_cut(edge, tmp_path):
    headers = new_token(edge)
    await put(edge.client, REGISTER, WEB, headers)
    await put(edge.client, DEREGISTER, None, headers)
    await edge.run_for(3)
    gc.collect()
    edge.cut()

    await put(edge.client, REGISTER, WEB, headers)

    [row] = json.loads((tmp_path / FILE).read_bytes())["contents"]["slots"]
    assert row["write_proof"].endswith("signature")
