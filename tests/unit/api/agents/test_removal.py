"""Removing a host revokes its token, and a removed host refuses requests."""

import uuid
from types import SimpleNamespace

import pytest

from discovery.base.access import host_tokens
from discovery.base.command import Evict, PutToken
from discovery.base.credentials import tokens
from discovery.base.errors import NotFound
from discovery.base.reserved_keys.agents import liveness_key
from harness.api.server import serving

pytestmark = pytest.mark.usefixtures("agent_scope")

OPERATOR, OWN = tokens.generate("operator@n1", ("operate",))
AGENT = {"address": "10.0.0.4", "id": str(uuid.UUID(int=1))}


@pytest.fixture
async def send(registry):
    async with serving(registry, "none", OWN) as client:
        yield lambda method, path, body=None, token=OPERATOR: client.request(
            method, path, body, {"Authorization": f"Bearer {token}"}
        )


def grant(registry, name, rules):
    text, token = tokens.generate(name, rules)
    registry.apply(PutToken(token))
    return text


@pytest.fixture
async def edge(registry, send):
    """The token of the running edge w1."""
    token = grant(registry, "joined-edge-w1", host_tokens.EDGE_RULES)
    assert (await send("PUT", "/api/v1/agents/w1", AGENT, token)).status == 200
    return token


async def test_removed_edge_is_told_why_and_cannot_register_again(send, edge):
    for _ in range(2):
        response = await send("DELETE", "/api/v1/agents/w1")
        assert (response.status, response.headers["X-Registry-Revoked"]) == (204, "joined-edge-w1")
    refused = await send("PUT", "/api/v1/agents/w1", AGENT, edge)
    assert (refused.status, refused.json["type"]) == (401, "/problems/host-removed")
    assert (await send("GET", "/api/v1/agents")).json["agents"] == []


async def test_revoked_token_is_not_a_removal(send, edge):
    await send("DELETE", "/api/v1/tokens/joined-edge-w1")
    assert (await send("PUT", "/api/v1/agents/w1", AGENT, edge)).json["type"] == "/problems/unauthorized"


async def test_force_leave_revokes_the_token_of_a_failed_edge_only(registry, send, edge):
    assert (await send("PUT", "/v1/agent/force-leave/w1")).status == 409
    assert registry.store.token("joined-edge-w1")
    lease = registry.store.lease(registry.store.key(liveness_key("w1")).lease)
    registry.apply(Evict(1, ((lease.id, lease.version, None),)))
    assert (await send("PUT", "/v1/agent/force-leave/w1")).status == 200
    assert registry.store.tokens() == []


async def test_removal_revokes_a_leftover_token_but_no_other(registry, send):
    async def remove(id, **_):
        raise NotFound(f"{id} is not a member")

    registry.consensus = lambda: SimpleNamespace(admin=SimpleNamespace(remove=remove))
    own = grant(registry, "operator-n7", host_tokens.NODE_RULES)
    grant(registry, "operator-n8", ("operate:default",))
    grant(registry, "joined-edge-w9", host_tokens.EDGE_RULES)
    assert (await send("DELETE", "/api/v1/cluster/members/n7", token=own)).status == 204
    assert (await send("DELETE", "/api/v1/cluster/members/n7")).status == 204
    assert (await send("DELETE", "/api/v1/cluster/members/n8")).status == 404
    assert (await send("DELETE", "/api/v1/cluster/members/w9")).status == 404
    assert (await send("DELETE", "/api/v1/agents/w9")).status == 204
    assert [token.name for token in registry.store.tokens()] == ["operator-n8"]


async def test_removed_host_refuses_both_apis_but_can_be_monitored(registry, send):
    registry.removal = "this node was removed"
    for path in ("/api/v1/namespaces", "/api/v1/cluster", "/api/v1/feed", "/api/v1/join/ca", "/v1/catalog/services"):
        response = await send("GET", path)
        assert (response.status, "Retry-After" in response.headers) == (503, True), path
        assert b"this node was removed" in response.body
    for path in ("/healthz", "/metrics"):
        assert (await send("GET", path)).status == 200
