"""``GET …/services/SERVICE/checks``: the results of native and Consul checks."""

import pytest

from discovery.base.command import PutToken, ReportChecks
from discovery.base.credentials import tokens
from discovery.base.model import Verdict
from discovery.base.reserved_keys import catalog_names
from harness.api.server import serving

pytestmark = pytest.mark.usefixtures("agent_scope")
SERVICE = "/api/v1/namespaces/default/services/web"
TCP = {"type": "tcp", "port": 80}
HTTP = {"type": "http", "port": 81, "path": "/healthz", "headers": {"Authorization": "s3cret"}}


async def decide(registry, id, to, detail=""):
    revision = registry.store.instance("default", "web", id).mod_revision
    await registry.write(ReportChecks((Verdict("default", "web", id, revision, to, detail),)))


async def results(client, query="", path=SERVICE):
    response = await client.request("GET", f"{path}/checks{query}")
    assert response.status == 200, response.body
    assert b"s3cret" not in response.body
    return response.json["instances"]


async def states(client):
    return [(check["status"], check["output"]) for check in (await results(client))[0]["checks"]]


async def test_native_results_follow_the_status_and_the_last_event(client, registry):
    failure, warning = "http 10.0.0.7:81/healthz: status 500", "http 10.0.0.7:81/healthz: status 429"
    await client.register("a", checks=[TCP, HTTP], status="not_ready")
    assert await states(client) == [("unknown", "")] * 2
    await decide(registry, "a", "ready", "all checks passed")
    assert await states(client) == [("passing", "")] * 2
    await decide(registry, "a", "not_ready", failure)
    assert await states(client) == [("unknown", ""), ("critical", failure)]
    assert (await results(client))[0]["checks"][1]["since"] is not None
    await decide(registry, "a", "warning", warning)
    assert await states(client) == [("unknown", ""), ("warning", warning)]


async def test_failure_of_a_previous_registration_is_not_reported(client, registry):
    await client.register("a", checks=[TCP])
    await decide(registry, "a", "gone", "tcp 10.0.0.7:80: connection refused")
    await client.register("a", checks=[TCP], status="not_ready")
    assert await states(client) == [("unknown", "")]


async def test_consul_results_have_the_original_name_and_the_checks_of_the_node(client, registry):
    edge = await client.add_edge("e1", "203.0.113.1")
    secret = {"CheckID": "h", "Name": "h", "HTTP": "http://10.0.0.7/", "Interval": "1s", "Header": {"X": ["s3cret"]}}
    service = {"ID": "x", "Name": "My Service", "Checks": [secret, {"CheckID": "t", "Name": "t", "TTL": "60s"}]}
    for path, body in (
        ("service/register", service),
        ("check/register", {"Name": "disk", "TTL": "60s", "Status": "passing"}),
        ("check/update/t", {"Status": "warning", "Output": "slow\nquery"}),
    ):
        assert (await edge.request("PUT", f"/v1/agent/{path}", body)).status == 200
    (instance,) = await results(client, path=SERVICE.replace("web", catalog_names.label("My Service")))
    assert instance["consul"] == {"service": "My Service", "id": "x", "node": "e1"}
    assert [(check["id"], check["type"], check["scope"], check["status"]) for check in instance["checks"]] == [
        ("h", "http", "instance", "critical"),
        ("t", "ttl", "instance", "warning"),
        ("serfHealth", "agent", "node", "passing"),
        ("disk", "ttl", "node", "passing"),
    ]
    assert instance["checks"][1]["output"] == "slow\nquery"


async def test_results_are_filtered_and_paginated(client):
    for id, status in (("a", "ready"), ("b", "draining"), ("c", "ready")):
        await client.register(id, status=status)
    for query, ids in {"": "abc", "?id=c,a,z": "ac", "?status=draining": "b", "?after=a&limit=1": "b"}.items():
        assert "".join(instance["id"] for instance in await results(client, query)) == ids
    assert (await client.request("GET", f"{SERVICE}/checks?limit=2")).json["next"] == "b"
    assert await results(client, path=f"{SERVICE}2") == []
    for query in ("id=a,,b", "status=up", "limit=0"):
        assert (await client.request("GET", f"{SERVICE}/checks?{query}")).status == 400


async def test_results_need_permission_to_read_the_service(registry):
    text, token = tokens.generate("one", ("read:default/web",))
    await registry.write(PutToken(token))
    headers = {"Authorization": f"Bearer {text}"}
    async with serving(registry, "none") as client:
        assert (await client.request("GET", f"{SERVICE}/checks")).status == 401
        assert (await client.request("GET", f"{SERVICE}/checks", headers=headers)).status == 200
        assert (await client.request("GET", f"{SERVICE}2/checks", headers=headers)).status == 403
