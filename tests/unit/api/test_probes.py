"""Probes that send no token, or use another method than GET."""

import pytest

from discovery.cluster.registry.readiness import Problem
from harness.api.server import serving

pytestmark = pytest.mark.usefixtures("agent_scope")


@pytest.mark.parametrize(
    ("path", "status"),
    [("/healthz", 200), ("/readyz", 503), ("/readyz?for=dns", 200), ("/readyz?for=all", 400)],
)
async def test_options_has_the_status_of_get_at_a_node_without_a_leader(registry, monkeypatch, path, status):
    no_leader = Problem("leader", "no leader is known", frozenset({"reads", "writes"}))
    monkeypatch.setattr(registry, "readiness", lambda: [no_leader])

    async with serving(registry, "none") as client:
        response = await client.request("OPTIONS", path)

    assert response.status == status
    assert response.headers["Allow"] == "GET, HEAD, OPTIONS"


@pytest.mark.parametrize(("check", "status"), [("passing", 200), ("warning", 429), ("critical", 503)])
@pytest.mark.parametrize("path", ["/v1/agent/health/service/id/web", "/v1/agent/health/service/name/web"])
async def test_options_has_the_health_of_a_consul_service(client, path, check, status):
    await client.register_consul(Check={"TTL": "60s", "Status": check})

    assert (await client.request("OPTIONS", path)).status == status


async def test_options_needs_the_token_that_get_needs(registry):
    async with serving(registry, "none") as client:
        assert (await client.request("OPTIONS", "/v1/agent/health/service/id/web")).status == 403


@pytest.mark.parametrize("method", ["GET", "OPTIONS"])
@pytest.mark.parametrize("path", ["/v1/status/leader", "/v1/status/peers"])
@pytest.mark.parametrize("headers", [{}, {"X-Consul-Token": "revoked.secret"}], ids=["none", "revoked"])
async def test_consuls_status_needs_no_token(registry, method, path, headers):
    async with serving(registry, "none") as client:
        assert (await client.request(method, path, None, headers)).status == 200
