"""``GET /api/v1/audit`` and ``discovery audit``: changes through both APIs and edges, filters and permissions."""

import asyncio
import json
import logging

import pytest
from msgspec.structs import replace

from discovery.base import limits
from discovery.base.command import Delete, Put, PutToken
from discovery.base.credentials import tokens
from harness.api.server import serving
from harness.cluster.cli import run_cli


async def records(client, query=""):
    response = await client.request("GET", f"/api/v1/audit?{query}")
    assert response.status == 200, response.body
    return response.json["records"]


async def names(client, query=""):
    return [record["name"] for record in await records(client, query)]


async def audit(client, *arguments, code=0):
    return await asyncio.to_thread(run_cli, "audit", *arguments, "--server", f"127.0.0.1:{client.port}", code=code)


async def test_consul_changes_through_an_edge_name_the_client_and_the_edge(registry, agent_scope, client):
    local = await client.add_edge("e1", "10.0.0.4")
    await local.register_consul(Check={"TTL": "10s"})
    for path in (
        "agent/check/pass/service:web",
        "session/create",
        "agent/service/maintenance/web?enable=true",
        "agent/service/maintenance/web?enable=false",
        "agent/maintenance?enable=true",
    ):
        assert (await local.request("PUT", f"/v1/{path}")).status == 200
    await client.via("e1", "10.0.0.9", "remote").request("PUT", "/v1/kv/app/password", b"hunter2")
    found = await records(client, "kind=key,status,member")
    assert found[0] | {"id": 0} == {
        "id": 0, "time": "2023-11-14T22:13:20.000Z", "kind": "key", "action": "created",
        "name": "consul/kv/app/password", "detail": "", "actor": None, "address": "10.0.0.9", "edge": "e1",
    }  # fmt: skip
    assert [(record["action"], record["name"], record["address"]) for record in found[:0:-1]] == [
        ("added", "e1", "127.0.0.1"),
        ("maintenance", "default/web/web", "10.0.0.4"),
        ("resumed", "default/web/web", "10.0.0.4"),
        ("maintenance", "e1", "10.0.0.4"),
        ("maintenance", "default/web/web", "10.0.0.4"),
    ]


@pytest.fixture
async def keys(registry):
    for number, (key, actor) in enumerate([("a", "10.0.0.1 ops"), ("consul/kv/app/x", "::1 ops2 via e1"), ("b", "n1")]):
        registry.now_ms = 1_800_000_000_000 + 60_000 * number
        await registry.write(Put(key, b""), actor=actor)


@pytest.mark.parametrize(
    ("query", "expected"),
    [
        ("actor=ops", ["a"]),
        ("actor=n1", ["b"]),
        ("actor=e1&name=app/", ["consul/kv/app/x"]),
        ("actor=::1&name=consul/", ["consul/kv/app/x"]),
        ("from=2027-01-15T08:01:00Z&to=2027-01-15T09:01:00%2B01:00", ["consul/kv/app/x"]),
        ("kind=token,member", []),
        ("after=3&limit=1", ["consul/kv/app/x"]),
    ],
)
async def test_filters(keys, client, query, expected):
    assert await names(client, query) == expected


@pytest.mark.parametrize("query", ["kind=keys", "from=10m", "to=2027-01-15T08:00", "after=x", "limit=0"])
async def test_invalid_filter_is_named(client, query):
    response = await client.request("GET", f"/api/v1/audit?{query}")
    assert (response.status, response.errors[0][0]) == (400, query.partition("=")[0])


async def test_name_finds_the_large_deletion_that_removed_a_key(registry, client):
    for command in (*(Put(f"app/{number}", b"") for number in range(200)), Delete("app/", prefix=True)):
        registry.apply(command)
    assert await names(client, "name=app/199") == ["app/*", "app/199"]


async def test_reading_needs_operate_and_polling_is_not_logged(registry, caplog):
    secrets = {}
    for rule in ("read", "operate:default", "operate"):
        secrets[rule], token = tokens.generate(rule.replace(":", "-"), (rule,))
        registry.apply(PutToken(token))
    async with serving(registry, "none") as client:
        with caplog.at_level(logging.INFO, "discovery.audit"):
            for rule, path, status in (
                ("read", "audit", 403),
                ("operate:default", "audit", 403),
                ("operate", "audit", 200),
                ("operate", "tokens", 200),
                ("operate", "snapshot", 200),
            ):
                headers = {"Authorization": f"Bearer {secrets[rule]}"}
                assert (await client.request("GET", f"/api/v1/{path}", headers=headers)).status == status
    assert [message.partition(":")[0] for message in caplog.messages] == ["access denied"] * 2 + ["operator request"]
    assert "/api/v1/snapshot" in caplog.messages[-1]


async def test_command_prints_the_newest_records_as_text(registry, keys, client):
    await registry.write(Put("evil\x1b[2J\nline", b""), actor="10.0.0.1")
    result = await audit(client, "--limit", "3")
    assert [line.split()[2:] for line in result.stdout.splitlines()[1:]] == [
        ["ops2", "::1", "via", "e1", "key", "created", "consul/kv/app/x", "-"],
        ["n1", "-", "key", "created", "b", "-"],
        ["-", "10.0.0.1", "key", "created", r"evil\x1b[2J\nline", "-"],
    ]
    assert "--before 2" in result.stderr


async def test_command_reads_all_pages_and_filters(keys, client, monkeypatch):
    monkeypatch.setattr(limits, "LIST_LIMIT_MAX", 1)
    result = await audit(client, "--limit", "0", "--kind", "key", "--until", "2027-01-15T08:01Z", "--json")
    assert [record["id"] for record in json.loads(result.stdout)["records"]] == [2, 1]
    assert "must be a duration" in (await audit(client, "--since", "yesterday", code=2)).stderr


async def test_command_says_why_records_may_be_missing(registry, client, monkeypatch):
    monkeypatch.setattr(limits, "AUDIT_KEY_RECORDS_MAX", 16)
    for number in range(20):
        registry.apply(Put(f"k{number}", b""))
    assert "at most 16 key records are kept" in (await audit(client)).stderr
    assert (await audit(client, "--since", "1h")).stderr == ""


@pytest.mark.parametrize("arguments", [("--since", "1h", "--until", "2h"), ("--actor", "")])
def test_command_refuses_filters_that_would_mislead(arguments):
    assert arguments[-2] in run_cli("audit", *arguments, "--server", "127.0.0.1:1", code=2).stderr


@pytest.mark.parametrize(("address", "shown"), [("10.0.0.2", "10.0.0.2"), ("n1", "n1.")])
async def test_loopback_client_of_a_node_has_the_address_of_its_host(client, address, shown):
    client.server.app.agent = replace(client.server.app.agent, address=address)
    await client.request("PUT", "/v1/kv/a", b"1")
    assert [(record["actor"], record["address"]) for record in await records(client, f"actor={shown}")] == [
        (None, shown)
    ]
