"""SECURITY.md says which right every route takes; what it says is what the API does."""

from __future__ import annotations

import re
from collections.abc import Callable, Iterator, Sequence
from contextlib import AbstractAsyncContextManager
from pathlib import Path
from typing import Any, Final

import pytest

from discovery.api.consul.routes import ROUTES as CONSUL
from discovery.api.request.router import Endpoint, Route
from discovery.api.routes import ROUTES
from discovery.command import PutToken
from discovery.core.acl import LEVEL
from discovery.security import tokens

PAGE: Final = Path(__file__).parents[3] / "SECURITY.md"
_ROW: Final = re.compile(r"\| `(/[^`]*)` \| ([A-Z, ]+) \| (\w+) \| ([\w ]+|—) \|")
Row = tuple[str, str, str, str]


def endpoints() -> Iterator[tuple[Route, str, Endpoint]]:
    return ((route, method, one) for route in (*ROUTES, *CONSUL) for method, one in route.methods.items())


def table() -> set[Row]:
    """Path, method, right, over what: a row for each method."""
    return {
        (path, method.strip(), right, over)
        for path, methods, right, over in _ROW.findall(PAGE.read_text(encoding="utf-8"))
        for method in methods.split(",")
    }


def test_the_table_of_the_page_is_that_of_the_routes() -> None:
    served = {
        (route.pattern, method, one.permission, "—" if one.permission == "open" else one.scope)
        for route, method, one in endpoints()
    }
    lines = [f"| `{path}` | {method} | {right} | {over} |" for path, method, right, over in sorted(served - table())]
    assert not lines, "SECURITY.md lacks\n" + "\n".join(lines)
    assert table() == served, "SECURITY.md has rows that are no more"


def requested(path: str) -> str:
    """A path of the table with something in place of each parameter."""
    return re.sub(r"\{(\w+)\*?\}", lambda found: "0000000000000001" if found[1] == "lease" else "web", path)


def allowed(right: str, over: str, rules: Sequence[str]) -> bool:
    """What the page promises a token, or nobody's, on a path whose every name is ``web``."""
    if right == "open":
        return True
    everywhere = max((LEVEL[one] for one in rules if ":" not in one), default=0)
    somewhere = max((LEVEL[one.partition(":")[0]] for one in rules), default=0)
    return LEVEL[right] <= (somewhere if over == "each" else everywhere)


WHO: Final[dict[str, Sequence[str]]] = {
    "nobody": (),
    "wrong": (),
    "reader": ("read",),
    "registrar": ("register",),
    "foreigner": ("operate:elsewhere", "operate:key:elsewhere/*"),
    "operator": ("operate",),
}


@pytest.mark.parametrize("who", WHO)
async def test_every_route_lets_in_whom_the_page_says_and_nobody_else(
    who: str, registry: Any, node: Callable[..., AbstractAsyncContextManager[Any]]
) -> None:
    """Both APIs, without a body: who is let through is answered, or found wanting later."""
    text, token = tokens.generate("one", WHO[who] or ("read",))
    await registry.write(PutToken(token))
    shown = {"nobody": {}, "wrong": {"Authorization": f"Bearer {text}x"}}.get(who, {"Authorization": f"Bearer {text}"})
    wrong = []
    async with node(registry, "none") as client:
        for path, method, right, over in sorted(table()):
            may = allowed(right, over, WHO[who])
            if path == "/api/v1/watch" and may:
                continue  # it has no end
            answer = await client.request(method, requested(path), headers=shown)
            refused = answer.status in (401, 403) and b"token" in answer.body
            if refused == may:
                wrong.append((method, path, answer.status, answer.body))
    assert wrong == []


async def test_who_shows_no_token_may_do_what_was_configured(
    registry: Any, node: Callable[..., AbstractAsyncContextManager[Any]]
) -> None:
    async with node(registry, "register") as client:
        assert (await client.request("PUT", "/api/v1/kv/k", b"1")).status == 200
        assert (await client.request("GET", "/api/v1/tokens")).status == 401


async def test_a_refusal_says_which_right_is_missing_and_not_what_there_is(
    registry: Any, node: Callable[..., AbstractAsyncContextManager[Any]]
) -> None:
    async with node(registry, "register") as client:
        await client.request("PUT", "/api/v1/kv/there", b"1")
    async with node(registry, "none") as client:
        there, absent = [await client.request("GET", f"/api/v1/kv/{name}") for name in ("there", "other")]
        assert (there.status, absent.status) == (401, 401)
        assert there.headers["WWW-Authenticate"] == 'Bearer realm="discovery"'
        assert "right to read key there" in there.json["detail"]
        assert there.json["detail"].replace("there", "other") == absent.json["detail"]
        consul = await client.request("GET", "/v1/kv/there")
        assert (consul.status, consul.headers["Content-Type"]) == (403, "text/plain; charset=utf-8")


async def test_what_consuls_api_keeps_for_itself_is_no_key_of_a_client(
    registry: Any, node: Callable[..., AbstractAsyncContextManager[Any]]
) -> None:
    async with node(registry, "register") as client:
        assert (await client.request("PUT", "/api/v1/kv/consul/session/x", b"{}")).status == 401
        assert (await client.request("DELETE", "/api/v1/kv/?prefix=true")).status == 401
        assert (await client.request("PUT", "/api/v1/kv/consul/kv/x", b"1")).status == 200
        put = {"then": [{"put": {"key": "consul/node/x", "value_base64": ""}}]}
        assert (await client.request("POST", "/api/v1/txn", put)).status == 401


async def test_requests_beyond_the_rate_are_429(
    registry: Any, node: Callable[..., AbstractAsyncContextManager[Any]]
) -> None:
    async with node(registry, rate_limit=1) as client:
        statuses = {(await client.request("GET", "/healthz")).status for _ in range(20)}
        assert statuses == {200, 429}
