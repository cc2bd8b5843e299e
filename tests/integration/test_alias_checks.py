"""An alias check reveals the health of another service, so every way to register one needs ``read`` on it."""

import pytest

from harness.cluster.installations import Host

SERVICE, CHECK = "/v1/agent/service/register", "/v1/agent/check/register"


@pytest.fixture(scope="module")
def tokens(node: Host) -> dict[str, str]:
    return {
        "narrow": node.create_token("narrow", "register:default/web"),
        "reader": node.create_token("reader", "register:default/web", "read:default/db", "read:default/later"),
        "wide": node.create_token("wide", "register:default/web", "read:default"),
    }


def register(agent: Host, token: str, target: str) -> set[int]:
    """Register an alias of a service ID with its service and then by itself, and return the statuses."""
    assert agent.request("PUT", SERVICE, {"Name": "web"}, token=token).status == 200
    alias = {"AliasService": target}
    requests = {SERVICE: {"Name": "web", "Check": alias}, CHECK: {"Name": "alias", "ServiceID": "web", **alias}}
    return {agent.request("PUT", path, body, token=token).status for path, body in requests.items()}


@pytest.mark.parametrize(
    ("token", "target", "status"),
    [
        ("narrow", "db-1", 403),
        ("narrow", "missing", 403),
        ("reader", "db-1", 200),
        ("reader", "later", 200),
        ("reader", "db", 403),
        ("wide", "db", 200),
        ("wide", "missing", 200),
    ],
)
def test_consul_alias_needs_read(agent: Host, tokens: dict[str, str], token: str, target: str, status: int) -> None:
    assert agent.request("PUT", SERVICE, {"Name": "db", "ID": "db-1"}).status == 200
    assert agent.request("PUT", SERVICE, {"Name": "secret", "ID": "db"}).status == 200
    assert register(agent, tokens[token], target) == {status}


def test_native_alias_needs_read(agent: Host, tokens: dict[str, str]) -> None:
    body = {"checks": [{"type": "alias", "alias": {"namespace": "default", "service": "db"}}], "address": "10.0.0.5"}
    path = f"namespaces/default/services/web/instances/{agent.id}"
    assert agent.request("PUT", path, body, token=tokens["narrow"]).status == 403
    assert agent.request("PUT", path, body, token=tokens["reader"]).status == 201
