"""``/api/v1/whoami`` tells a client who it is and what it may do."""

import pytest

from discovery.base.command import PutToken
from discovery.base.credentials import tokens
from harness.api.server import serving

ALL = ["read", "register", "operate"]


async def ask(registry, anonymous, rules=(), query=""):
    text, token = tokens.generate("one", rules or ("read",), 4_000_000_000_000)
    await registry.write(PutToken(token))
    headers = {"Authorization": f"Bearer {text}"} if rules else {}
    async with serving(registry, anonymous) as client:
        return await client.request("GET", f"/api/v1/whoami?{query}", headers=headers)


async def test_token_gets_its_name_rules_and_permissions(registry):
    rules = ("operate:shop/cart", "register:default/web-*", "read:key:config/*")

    response = await ask(registry, "none", rules, "services=shop/cart,default/Web-1,default/db&key=config/a")

    assert response.json == {
        "name": "one",
        "allow": list(rules),
        "expires": "2096-10-02T07:06:40.000Z",
        "everywhere": [],
        "somewhere": ALL,
        "services": {"shop/cart": ALL, "default/Web-1": ["read", "register"], "default/db": []},
        "keys": {"config/a": ["read"]},
    }


@pytest.mark.parametrize(("anonymous", "expected"), [("none", []), ("read", ["read"]), ("operate", ALL)])
async def test_client_without_a_token_gets_the_anonymous_permissions(registry, anonymous, expected):
    response = await ask(registry, anonymous)

    assert response.json["name"] is None
    assert response.json["everywhere"] == expected


async def test_token_that_may_read_nothing_gets_an_answer(registry):
    assert (await ask(registry, "none", ("operate:alias:*",))).json["somewhere"] == []


async def test_internal_consul_key_is_not_writable_with_register(registry):
    response = await ask(registry, "none", ("register",), "key=consul/session/x")

    assert response.json["keys"] == {"consul/session/x": ["read"]}


@pytest.mark.parametrize("query", ["services=web", "services=a/b/c", "service=a/b"])
async def test_malformed_query_is_rejected(registry, query):
    assert (await ask(registry, "none", query=query)).status == 400
