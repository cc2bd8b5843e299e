"""The API enforces the permissions that docs/reference/permissions.md lists for each route."""

import re
from collections.abc import Iterator, Sequence
from typing import Any, Final

import pytest

from discovery.api.auth import Authorizer
from discovery.api.request.router import Endpoint, Route
from discovery.api.routes import ALL_ROUTES
from discovery.base.access.acl import ANONYMOUS, LEVEL
from discovery.base.command import DropToken, PutToken
from discovery.base.credentials import tokens
from harness.api.mounted import is_mounted
from harness.api.server import serving
from harness.dev import permissions


def endpoints() -> Iterator[tuple[Route, str, Endpoint]]:
    return ((route, method, endpoint) for route in ALL_ROUTES for method, endpoint in route.methods.items())


def test_permissions_page_is_current() -> None:
    page = permissions.PAGE.read_text()
    generated = permissions.with_routes(page)
    if all(map(is_mounted, ("eureka", "envoy", "syncs"))):
        assert page == generated, "run `make man`"
    else:  # the page still lists the routes of the integration that was removed
        assert set(generated.splitlines()) <= set(page.splitlines())
    assert all(f" {route.pattern}\n" in page for route, _, _ in endpoints())


def requested(path: str) -> str:
    """Return the path with a sample value for each parameter."""
    return re.sub(r"\{(\w+)[*+]?\}", lambda match: "0000000000000001" if match[1] == "lease" else "web", path)


def allowed(permission: str, scope: str, rules: Sequence[str]) -> bool:
    """Return whether the manual allows a token with ``rules`` a request in which every name is ``web``."""
    if permission == "open":
        return True
    if scope == "exact":
        return "operate" in rules
    everywhere = max((LEVEL[rule] for rule in rules if ":" not in rule), default=0)
    somewhere = max((LEVEL[rule.partition(":")[0]] for rule in rules), default=0)
    return LEVEL[permission] <= (somewhere if scope == "each" else everywhere)


CALLERS: Final[dict[str, Sequence[str]]] = {
    "anonymous": (),
    "wrong": (),
    "reader": ("read",),
    "registrar": ("register",),
    "foreigner": ("operate:elsewhere", "operate:key:elsewhere/*"),
    "operator": ("operate",),
}


@pytest.mark.parametrize("caller", CALLERS)
async def test_routes_enforce_the_documented_permissions(caller: str, registry: Any, monkeypatch: Any) -> None:
    """Call both APIs without a body. An authorized request either succeeds or fails for another reason."""
    monkeypatch.setattr("discovery.api.auth.CATCH_UP_INTERVAL_S", 0.0)
    text, token = tokens.generate("one", CALLERS[caller] or ("read",))
    await registry.write(PutToken(token))
    headers = {"anonymous": {}, "wrong": {"Authorization": f"Bearer {text}x"}}.get(
        caller, {"Authorization": f"Bearer {text}"}
    )
    wrong = []
    async with serving(registry, "none") as client:
        for route, method, endpoint in endpoints():
            path, permission, scope = route.pattern, endpoint.permission, endpoint.scope
            if path.startswith("/eureka") or path in ("/v1/acl/logout", "/v1/acl/token/self"):
                continue  # Eureka has only one namespace, and these two need the token of a login
            is_for_agents = path.startswith(("/api/v1/agents/", "/api/v1/traefik"))  # these require system/agents
            if scope == "edge":  # of these callers, those that may register everything can act as an edge
                permission = "register"
            if path.startswith("/v1/traefik/"):  # no caller here has the rule that names Traefik
                permission, scope = "operate", "all"
            expected = allowed(permission, "all" if is_for_agents else scope, CALLERS[caller])
            expected = expected and not (scope == "caller" and caller == "wrong")
            if path == "/api/v1/feed" and caller == "reader":  # this is the rule as earlier releases have stored it
                expected = True
            if path == "/api/v1/watch" and expected:
                continue  # a watch never ends
            response = await client.request(method, requested(path), headers=headers)
            denied = response.status in (401, 403) and b"token" in response.body
            if denied == expected:
                wrong.append((method, path, response.status, response.body))
    assert wrong == []


async def test_permissions_of_revoked_tokens_do_not_accumulate(registry: Any) -> None:
    authorizer = Authorizer(registry, ANONYMOUS["none"], None)
    for number in range(50):
        text, token = tokens.generate(f"t{number}", ("read",))
        await registry.write(PutToken(token))
        assert await authorizer.authenticate(text) is await authorizer.authenticate(text)
        await registry.write(DropToken(token.name))
    assert len(authorizer._access_by_name) <= 3


async def test_anonymous_requests_get_the_configured_permission(registry: Any) -> None:
    async with serving(registry, "register") as client:
        assert (await client.request("PUT", "/api/v1/kv/k", b"1")).status == 200
        assert (await client.request("GET", "/api/v1/tokens")).status == 401


async def test_denial_names_the_permission_but_hides_existence(registry: Any) -> None:
    async with serving(registry, "register") as client:
        await client.request("PUT", "/api/v1/kv/there", b"1")
    async with serving(registry, "none") as client:
        existing, absent = [await client.request("GET", f"/api/v1/kv/{name}") for name in ("there", "other")]
        assert (existing.status, absent.status) == (401, 401)
        assert existing.headers["WWW-Authenticate"] == 'Bearer realm="discovery"'
        assert "permission to read key there" in existing.json["detail"]
        assert "--token-file" in existing.json["detail"]
        assert existing.json["detail"].replace("there", "other") == absent.json["detail"]
        consul = await client.request("GET", "/v1/kv/there")
        assert (consul.status, consul.headers["Content-Type"]) == (403, "text/plain; charset=utf-8")


async def test_internal_consul_keys_are_not_writable_by_clients(registry: Any) -> None:
    async with serving(registry, "register") as client:
        assert (await client.request("PUT", "/api/v1/kv/consul/session/x", b"{}")).status == 401
        assert (await client.request("DELETE", "/api/v1/kv/?prefix=true")).status == 401
        assert (await client.request("PUT", "/api/v1/kv/consul/kv/x", b"1")).status == 200
        put = {"then": [{"put": {"key": "consul/node/x", "value_base64": ""}}]}
        assert (await client.request("POST", "/api/v1/txn", put)).status == 401


async def test_rate_limit_returns_429(registry: Any) -> None:
    async with serving(registry, rate_limit=1) as client:
        statuses = {(await client.request("GET", "/healthz")).status for _ in range(20)}
        assert statuses == {200, 429}
