"""Tokens over HTTP: the secret is returned once, every request is checked, and expiry and revocation take effect."""

import asyncio
import logging
from collections.abc import AsyncIterator
from types import SimpleNamespace
from typing import Any

import pytest

from discovery.api import auth
from discovery.api.handlers import instance_search
from discovery.api.request import pagination
from discovery.base import limits
from discovery.base.access import acl
from discovery.base.command import DropToken, Put, PutToken
from discovery.base.credentials import tokens
from discovery.base.errors import NotApplied
from discovery.base.model import Service, Token
from discovery.dns.lookup.resolver import Resolver
from discovery.dns.zone.settings import DnsSettings
from harness.api.server import serving
from harness.fakes.dns_case import Registry as DnsRegistry
from harness.fakes.static_names import load_static
from harness.waiting import until

OPERATOR, OWN = tokens.generate("operator@n1", ("operate",))


def bearer(token: str) -> dict[str, str]:
    return {"Authorization": f"Bearer {token}"}


@pytest.fixture
async def closed(registry: Any) -> AsyncIterator[Any]:
    """A client of a node that allows nothing without a token."""
    async with serving(registry, "none", OWN) as client:
        yield client


async def create_token(client: Any, name: str, *rules: str, **fields: Any) -> str:
    response = await client.request(
        "POST", "/api/v1/tokens", {"name": name, "allow": rules, **fields}, bearer(OPERATOR)
    )
    assert response.status == 201, response.body
    assert response.json["token"].startswith(f"{name}.")
    token: str = response.json["token"]
    return token


async def test_token_grants_its_rules_and_the_list_has_no_secrets(closed: Any) -> None:
    web = bearer(await create_token(closed, "web", "register:default/web"))
    path = "/api/v1/namespaces/default/services/{}/instances/a"
    assert (await closed.request("PUT", path.format("web"), {"address": "10.0.0.1"}, web)).status == 201
    foreign = await closed.request("PUT", path.format("db"), {"address": "10.0.0.1"}, web)
    assert (foreign.status, foreign.json["detail"]) == (
        403,
        "this token does not have permission to register service default/db: it needs the rule register:default/db",
    )
    listed = await closed.request("GET", "/api/v1/tokens", headers=bearer(OPERATOR))
    assert [item["name"] for item in listed.json["tokens"]] == ["web"]
    assert web["Authorization"].rpartition(".")[2].encode() not in listed.body


async def test_excessive_token_ttl_is_rejected_before_the_write(closed: Any) -> None:
    for ttl in ("99999999h", "876001h", 0):
        body = {"name": "long", "allow": ["read"], "ttl": ttl}
        response = await closed.request("POST", "/api/v1/tokens", body, bearer(OPERATOR))
        assert (response.status, response.json["errors"][0]["field"]) == (400, "ttl"), response.body
    await create_token(closed, "century", "read", ttl="876000h")
    listed = await closed.request("GET", "/api/v1/tokens", headers=bearer(OPERATOR))
    assert [item["name"] for item in listed.json["tokens"]] == ["century"]


async def test_lists_contain_only_readable_items(closed: Any) -> None:
    operator = bearer(OPERATOR)
    for service in ("a/services/web", "a/services/db", "b/services/web"):
        body = {"address": "10.0.0.1", "ports": {"http": 80}}
        assert (await closed.request("PUT", f"/api/v1/namespaces/{service}/instances/x", body, operator)).status == 201
    reader = bearer(await create_token(closed, "reader", "read:a/web"))

    async def get(path: str) -> Any:
        return (await closed.request("GET", path, headers=reader)).json

    assert (await get("/api/v1/namespaces"))["namespaces"] == ["a"]
    assert [item["name"] for item in (await get("/api/v1/namespaces/a/services"))["services"]] == ["web"]
    assert (await get("/api/v1/namespaces/b/services"))["services"] == []
    assert [(item["namespace"], item["service"]) for item in (await get("/api/v1/instances"))["instances"]] == [
        ("a", "web")
    ]
    assert [(item["namespace"], item["service"]) for item in (await get("/api/v1/events"))["events"]] == [("a", "web")]
    assert len(await get("/api/v1/sd/prometheus")) == 1


async def test_scan_with_a_narrow_token_yields_to_the_event_loop(closed: Any, monkeypatch: pytest.MonkeyPatch) -> None:
    for number in range(100):
        path = f"/api/v1/namespaces/a/services/s{number:02}/instances/x"
        body = {"address": "10.0.0.1", "ports": {"http": 80}}
        assert (await closed.request("PUT", path, body, bearer(OPERATOR))).status == 201
    reader = bearer(await create_token(closed, "reader", "read:a/s50", "read:b"))
    monkeypatch.setattr(pagination, "SCAN_STEP", 10)
    monkeypatch.setattr(instance_search, "SCAN_STEP", 10)
    checkpoints = []

    async def checkpoint() -> None:
        checkpoints.append(1)
        await asyncio.sleep(0)

    monkeypatch.setattr(pagination.read_budget, "checkpoint", checkpoint)
    for path in ("sd/prometheus", "namespaces/a/services", "instances"):
        checkpoints.clear()
        response = await closed.request("GET", f"/api/v1/{path}", headers=reader)
        assert response.status == 200
        assert b"s50" in response.body
        assert b"s51" not in response.body
        assert len(checkpoints) >= 9, path


async def test_lease_renewal_and_revocation_need_permission_on_its_attachments(closed: Any) -> None:
    operator, other = bearer(OPERATOR), bearer(await create_token(closed, "other", "register:b"))
    path = "/api/v1/namespaces/a/services/web/instances/x"
    lease = (await closed.request("PUT", path, {"address": "10.0.0.1"}, operator)).json["lease"]["id"]
    for method in ("PUT", "DELETE"):
        response = await closed.request(method, f"/api/v1/leases/{lease}", headers=other)
        assert response.status == 403
        assert b"web" not in response.body
    assert (await closed.request("GET", f"/api/v1/leases/{lease}", headers=other)).json["instances"] == []
    beats = {"instances": [["b", "web", "x"], ["a", "web", "x"]]}
    assert (await closed.request("POST", "/api/v1/heartbeats", beats, other)).status == 403
    assert (await closed.request("GET", path, headers=operator)).status == 200


@pytest.mark.parametrize("wrong", ["web", "web.", "web.no", "nobody.secret", "operator@n1.no", "é.ü", ".", "x" * 4000])
async def test_invalid_token_is_401_without_details(wrong: str, closed: Any) -> None:
    await create_token(closed, "web", "read")
    response = await closed.request("GET", "/api/v1/namespaces", headers=bearer(wrong))
    assert (response.status, response.json["detail"]) == (
        401,
        "invalid token: it is unknown to this node or was revoked",
    )


async def test_expired_or_revoked_token_is_401(closed: Any, registry: Any) -> None:
    text, old = tokens.generate("old", ("read",), expires_ms=1)
    await registry.write(PutToken(old))
    response = await closed.request("GET", "/api/v1/namespaces", headers=bearer(text))
    assert response.status == 401
    assert "has expired" in response.json["detail"]
    web = bearer(await create_token(closed, "web", "read", ttl="8760h"))
    assert (await closed.request("GET", "/api/v1/namespaces", headers=web)).status == 200
    assert (await closed.request("DELETE", "/api/v1/tokens/web", headers=bearer(OPERATOR))).status == 204
    assert (await closed.request("GET", "/api/v1/namespaces", headers=web)).status == 401
    assert (await closed.request("DELETE", "/api/v1/tokens/web", headers=bearer(OPERATOR))).status == 404
    assert (
        await closed.request("GET", "/api/v1/namespaces", headers=bearer(await create_token(closed, "web", "read")))
    ).status == 200


async def test_token_created_on_another_node_is_accepted_after_catch_up(closed: Any, registry: Any) -> None:
    text, token = tokens.generate("late", ("read",))

    async def barrier() -> None:
        await registry.write(DropToken("late"))
        await registry.write(PutToken(token))

    registry.barrier = barrier
    assert (await closed.request("GET", "/api/v1/namespaces", headers=bearer(text))).status == 200


async def test_recreated_token_is_accepted_after_catch_up(closed: Any, registry: Any) -> None:
    """The node still has the previous token of that name, with a different secret."""
    await create_token(closed, "web", "read")
    text, token = tokens.generate("web", ("read",))

    async def barrier() -> None:
        await registry.write(DropToken("web"))
        await registry.write(PutToken(token))

    registry.barrier = barrier
    assert (await closed.request("GET", "/api/v1/namespaces", headers=bearer(text))).status == 200


async def test_invalid_tokens_share_read_barriers_and_hide_which_names_exist(
    closed: Any, registry: Any, monkeypatch: pytest.MonkeyPatch
) -> None:
    """A barrier per request would load the leader, and skipping it for existing names would leak them by timing."""
    monkeypatch.setattr(auth, "CATCH_UP_INTERVAL_S", 0.5)
    await create_token(closed, "web", "read")
    for name in ("web", "nobody"):
        before = registry.barriers
        requests = [closed.request("GET", "/api/v1/namespaces", headers=bearer(f"{name}.{n}")) for n in range(40)]
        assert {response.status for response in await asyncio.gather(*requests)} == {401}
        assert 1 <= registry.barriers - before <= 10


async def test_token_adds_to_the_anonymous_permissions(registry: Any) -> None:
    async with serving(registry, "read", OWN) as client:
        path = "/api/v1/namespaces/a/services/db/instances/x"
        assert (await client.request("PUT", path, {"address": "10.0.0.1"}, bearer(OPERATOR))).status == 201
        web = bearer(await create_token(client, "web", "register:a/web"))
        for headers in ({}, web):
            assert (await client.request("GET", path, headers=headers)).status == 200
            assert len((await client.request("GET", "/api/v1/instances", headers=headers)).json["instances"]) == 1
        assert (await client.request("DELETE", path, headers=web)).status == 403


async def test_consul_token_is_accepted_in_all_three_places(closed: Any) -> None:
    token = await create_token(closed, "consul", "register:default", "register:key:consul/kv/app/*")
    for headers, query in ((bearer(token), ""), ({"X-Consul-Token": token}, ""), ({}, f"?token={token}")):
        assert (await closed.request("GET", f"/v1/catalog/services{query}", headers=headers)).status == 200
        assert (await closed.request("PUT", f"/v1/kv/app/x{query}", b"1", headers)).status == 200
        assert (await closed.request("GET", f"/v1/kv/app/{query or '?'}&recurse", headers=headers)).status == 200
        assert (await closed.request("GET", f"/v1/kv/ap{query or '?'}&recurse", headers=headers)).status == 403
        assert (await closed.request("GET", f"/api/v1/namespaces/default/services{query}", headers={})).status in (
            400,
            401,
        )


async def test_audit_log_has_operator_requests_and_denials_but_no_secrets(
    closed: Any, caplog: pytest.LogCaptureFixture
) -> None:
    with caplog.at_level(logging.INFO, "discovery.audit"):
        secret = (await create_token(closed, "web", "read")).rpartition(".")[2]
        await closed.request("GET", f"/v1/kv/x?token=web.{secret}x")
        await closed.request("DELETE", "/api/v1/cluster/members/n9", headers=bearer(f"web.{secret}"))
    assert "operator request: 127.0.0.1 operator@n1 POST /api/v1/tokens, result: 201" in caplog.messages
    assert (
        "access denied: 127.0.0.1 web DELETE /api/v1/cluster/members/n9 (denials so far: 2): this token does"
        in caplog.text
    )
    assert "access denied: 127.0.0.1 GET /v1/kv/x (denials so far: 1): invalid token" in caplog.text
    assert secret not in caplog.text


async def test_token_creation_rejects_invalid_input_and_idempotency_keys(closed: Any) -> None:
    for body, field in (
        ({"name": "A b", "allow": ["read"]}, "name"),
        ({"name": "a", "allow": []}, "allow"),
        ({"name": "a", "allow": ["read", "write"]}, "allow[1]"),
        ({"name": "a", "allow": ["read"], "ttl": 0}, "ttl"),
    ):
        response = await closed.request("POST", "/api/v1/tokens", body, bearer(OPERATOR))
        assert (response.status, response.errors[0][0]) == (400, field)
    keyed = {**bearer(OPERATOR), "Idempotency-Key": "k"}
    assert (await closed.request("POST", "/api/v1/tokens", {"name": "a", "allow": ["read"]}, keyed)).status == 400


async def test_blocking_query_never_gets_the_response_of_another_token(closed: Any) -> None:
    """Responses are shared only between requests with the same permissions."""
    operator, reader = bearer(OPERATOR), bearer(await create_token(closed, "reader", "read:b"))
    index = (await closed.request("GET", "/api/v1/instances", headers=operator)).headers["X-Registry-Index"]
    path = f"/api/v1/instances?index={index}&wait=20s"
    waiting = [
        asyncio.create_task(closed.request("GET", path, headers=auth_headers)) for auth_headers in (operator, reader)
    ]
    await until(lambda: closed.server.app.reads.waiting >= len(waiting))
    await closed.request("PUT", "/api/v1/namespaces/a/services/web/instances/x", {"address": "10.0.0.1"}, operator)
    assert [len((await task).json["instances"]) for task in waiting] == [1, 0]


def test_operator_token_file_is_private_and_new_at_every_start(tmp_path: Any) -> None:
    first = tokens.write_local_token(tmp_path, "n1")
    path = tmp_path / tokens.FILE
    text = path.read_text().strip()
    assert (path.stat().st_mode & 0o777, tokens.matches(first, text.partition(".")[2])) == (0o600, True)
    assert not tokens.matches(tokens.write_local_token(tmp_path, "n1"), text.partition(".")[2])
    assert limits.TOKEN_RULES_MAX > 0


async def test_consul_client_registers_its_service_and_sees_no_others(closed: Any) -> None:
    """Agent, catalog and health apply the same filter, and each write is authorized by what it changes."""
    operator, web = bearer(OPERATOR), bearer(await create_token(closed, "web", "register:default/web"))

    async def send(method: str, path: str, body: Any = None, auth_headers: Any = web) -> Any:
        return await closed.request(method, f"/v1/{path}", body, auth_headers)

    check = {"CheckID": "alive", "TTL": "30s"}
    assert (await send("PUT", "agent/service/register", {"Name": "db", "Check": check}, operator)).status == 200
    assert (await send("PUT", "agent/service/register", {"Name": "web", "ID": "w"})).status == 200
    assert (await send("PUT", "agent/service/register", {"Name": "db", "ID": "mine"})).status == 403
    assert (await send("PUT", "agent/service/register", {"Name": "web", "ID": "db"})).status == 403, "the id is db's"
    assert (await send("GET", "agent/services")).json.keys() == {"w"}
    assert "db" not in (await send("GET", "catalog/services")).json
    assert (await send("GET", "health/service/db")).json == []
    assert {item["ServiceName"] for item in (await send("GET", "health/state/any")).json} <= {"", "web"}
    for path in ("agent/service/deregister/{}", "agent/check/deregister/{}", "agent/check/pass/{}"):
        existing, absent = [
            await send("PUT", path.format(item)) for item in ("db" if "service" in path else "alive", "none")
        ]
        assert (existing.status, absent.status) == (404, 404), "existence must not be revealed"
    both = bearer(await create_token(closed, "both", "read", "register:default/web"))
    assert (await send("PUT", "agent/check/pass/alive", auth_headers=both)).status == 403
    assert (await send("PUT", "agent/service/deregister/db", auth_headers=both)).status == 403
    assert (await send("PUT", "catalog/register", {"Node": "n", "Address": "10.0.0.1"}, both)).status == 403
    assert (await send("PUT", "agent/service/deregister/w")).status == 200
    assert (await send("GET", "health/service/db", auth_headers=operator)).json != []


async def test_revoked_token_ends_watches_and_blocking_queries(closed: Any, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(auth, "RECHECK_INTERVAL_S", 0.01)
    operator, reader = bearer(OPERATOR), bearer(await create_token(closed, "reader", "read"))
    index = (await closed.request("GET", "/api/v1/instances", headers=operator)).headers["X-Registry-Index"]
    async with closed.watch(headers=reader) as watch, closed.watch(headers=operator) as other:
        await watch.until("synced")
        await other.until("synced")
        waiting = asyncio.create_task(
            closed.request("GET", f"/api/v1/instances?index={index}&wait=20s", headers=reader)
        )
        await until(lambda: closed.server.app.reads.waiting >= 3)
        await closed.request("DELETE", "/api/v1/tokens/reader", headers=operator)
        assert (await watch.until("end"))[-1]["reason"] == "token"
        await closed.request("PUT", "/api/v1/namespaces/a/services/web/instances/x", {"address": "10.0.0.1"}, operator)
        assert (await waiting).status == 401
        assert (await other.next())["kind"] == "put"


async def test_attaching_to_another_clients_lease_is_forbidden(closed: Any) -> None:
    """The client could keep dead instances alive, or prevent their owner from renewing the lease."""
    operator = bearer(OPERATOR)
    other = bearer(await create_token(closed, "other", "read", "register:b", "register:key:*"))
    path = "/api/v1/namespaces/{}/services/web/instances/x"
    lease = (await closed.request("PUT", path.format("a"), {"address": "10.0.0.1"}, operator)).json["lease"]["id"]
    put = {"put": {"key": "x", "value_base64": "", "lease": lease}}
    for method, target, body in (
        ("PUT", path.format("b"), {"address": "10.0.0.2", "lease": lease}),
        ("PUT", f"/api/v1/kv/x?lease={lease}", b"1"),
        ("POST", "/api/v1/txn", {"then": [put]}),
        ("POST", "/api/v1/txn", {"else": [put]}),
    ):
        assert (await closed.request(method, target, body, other)).status == 403, target
    own = (await closed.request("POST", "/api/v1/leases", {"ttl": "9s"}, other)).json["id"]
    assert (await closed.request("PUT", path.format("b"), {"address": "10.0.0.2", "lease": own}, other)).status == 201
    assert (await closed.request("PUT", f"/api/v1/kv/x?lease={own}", b"1", other)).status == 200


async def test_key_permission_cannot_revoke_the_lease_of_a_check(closed: Any, registry: Any) -> None:
    check = {"Name": "web", "Check": {"CheckID": "alive", "TTL": "30s", "Status": "passing"}}
    assert (await closed.request("PUT", "/v1/agent/service/register", check, bearer(OPERATOR))).status == 200
    [lease] = {f"{record.lease:016x}" for _, record in registry.store.keys("consul/alive/web/")}
    keys = bearer(await create_token(closed, "keys", "register:key:*"))
    assert (await closed.request("DELETE", f"/api/v1/leases/{lease}", headers=keys)).status == 403


async def test_etag_depends_on_read_permissions(closed: Any) -> None:
    operator, reader = bearer(OPERATOR), bearer(await create_token(closed, "reader", "read:b"))
    path = "/api/v1/namespaces/a/services/web/instances/x"
    await closed.request("PUT", path, {"address": "10.0.0.1"}, operator)
    etag = (await closed.request("GET", "/api/v1/instances", headers=operator)).headers["ETag"]
    for auth_headers, status in ((operator, 304), (reader, 200)):
        response = await closed.request("GET", "/api/v1/instances", headers={**auth_headers, "If-None-Match": etag})
        assert response.status == status


async def test_unverifiable_token_is_503_not_401(closed: Any, registry: Any) -> None:
    """Clients give up after 401. A node that has just started without a quorum may not have all tokens yet."""

    async def barrier() -> None:
        raise NotApplied("there is no leader")

    registry.barrier = barrier
    text, _ = tokens.generate("late", ("read",))
    assert (await closed.request("GET", "/api/v1/namespaces", headers=bearer(text))).status == 503
    await create_token(closed, "web", "read")
    assert (await closed.request("GET", "/api/v1/namespaces", headers=bearer("web.no"))).status == 503, (
        "may be recreated"
    )
    assert (await closed.request("GET", "/api/v1/namespaces", headers=bearer("operator@n1.no"))).status == 401


async def test_short_watches_share_one_recheck_timer(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(auth, "RECHECK_INTERVAL_S", 0.01)
    _, token = tokens.generate("reader", ("read",))
    lookups = 0

    def find(_: str) -> Token:
        nonlocal lookups
        lookups += 1
        return token

    index: Any = SimpleNamespace(find=find, note_use=lambda *_: None)
    authorizer = auth.Authorizer(SimpleNamespace(), acl.ANONYMOUS["none"], None, index=index)
    for _ in range(50):
        with authorizer.on_token_invalid(auth.TokenAccess(token, acl.ANONYMOUS["none"], token.rules), lambda: None):
            pass
    with authorizer.on_token_invalid(auth.TokenAccess(token, acl.ANONYMOUS["none"], token.rules), lambda: None):
        await until(lambda: lookups)
        assert lookups == 1


async def test_resolve_needs_read_permission_on_the_name(closed: Any, monkeypatch: pytest.MonkeyPatch) -> None:
    """A CNAME must not lead to a service that the token may not read."""
    a, web = bearer(await create_token(closed, "a", "read:a")), bearer(await create_token(closed, "web", "read:a/web"))

    async def resolve(name: str, auth_headers: dict[str, str]) -> int:
        status: int = (await closed.request("GET", f"/api/v1/resolve?name={name}", headers=auth_headers)).status
        return status

    svc = "svc.cluster.local"
    for name, status_a, status_web in (
        (f"web.a.{svc}", 200, 200),
        (f"_http._tcp.Web.A.{svc}.", 200, 200),
        (f"x.web.a.{svc}", 200, 200),
        (f"db.a.{svc}", 200, 403),
        (f"_http._tcp.a.{svc}", 200, 403),
        (f"a.{svc}", 200, 403),
        ("x.east.web.a.svc.clusterset.local", 200, 200),
        ("db.a.svc.clusterset.local.", 200, 403),
        ("web.b.svc.clusterset.local", 403, 403),
        ("svc.clusterset.local", 403, 403),
        (f"web.b.{svc}", 403, 403),
        (f"web%5C.a.{svc}", 403, 403),
        (svc, 403, 403),
        ("1.0.0.10.in-addr.arpa", 403, 403),
    ):
        assert (await resolve(name, a), await resolve(name, web)) == (status_a, status_web), name
    cname = {"name": f"web.a.{svc}.", "type": "CNAME", "ttl": 5, "data": f"db.b.{svc}."}
    address = {"name": f"db.b.{svc}.", "type": "A", "ttl": 5, "data": "10.0.0.1"}
    alias = {"rcode": "NOERROR", "answers": [cname, address], "stale": False}
    monkeypatch.setattr(closed.server.app.resolver, "query", lambda *_: alias)
    assert (await resolve(f"web.a.{svc}", web), await resolve(f"web.a.{svc}", bearer(OPERATOR))) == (403, 200)


async def test_resolve_authorizes_an_alias_as_its_service(closed: Any, monkeypatch: pytest.MonkeyPatch) -> None:
    web = bearer(await create_token(closed, "web", "read:a/web"))
    specs = [Service("a", "web", aliases=("www.cluster.local",)), Service("a", "hidden", aliases=("db.cluster.local",))]
    registry, static = DnsRegistry().put(*specs), load_static("$ORIGIN cluster.local.\nwww TXT x\nnas A 10.0.0.5")
    resolver = Resolver("cluster.local", DnsSettings(), lambda: registry, lambda: False, static)
    monkeypatch.setattr(closed.server.app.resolver, "query", resolver.query)
    monkeypatch.setattr(closed.server.app.resolver, "service_of_alias", resolver.service_of_alias)
    for label, rtype, status in (("WWW", "A", 200), ("www", "txt", 403), ("db", "A", 403), ("nas", "A", 403)):
        response = await closed.request("GET", f"/api/v1/resolve?name={label}.cluster.local.&type={rtype}", headers=web)
        assert (response.status, "hidden" in str(response.json)) == (status, False), (label, rtype)


async def test_key_permission_cannot_lock_with_another_clients_session(closed: Any) -> None:
    operator, narrow = bearer(OPERATOR), bearer(await create_token(closed, "narrow", "register:key:consul/kv/mine/*"))
    session = (await closed.request("PUT", "/v1/session/create", {"TTL": "30s"}, operator)).json["ID"]
    assert (await closed.request("PUT", f"/v1/kv/mine/x?acquire={session}", b"1", narrow)).status == 403
    assert (await closed.request("PUT", "/v1/kv/mine/x", b"1", narrow)).status == 200
    assert (await closed.request("PUT", f"/v1/kv/mine/x?acquire={session}", b"1", operator)).json is True


async def test_consul_nodes_and_queries_are_hidden_from_unrelated_tokens(closed: Any) -> None:
    operator, key = bearer(OPERATOR), bearer(await create_token(closed, "key", "read:key:x", "read:elsewhere"))
    web = bearer(await create_token(closed, "web", "read:default/web"))
    check = {"Name": "disk", "Status": "critical", "Output": "secret"}
    node = {"Node": "host", "Address": "10.0.0.9", "NodeMeta": {"rack": "secret"}, "Check": check}
    assert (await closed.request("PUT", "/v1/catalog/register", node, operator)).status == 200
    ttl_check = {"Name": "secret", "TTL": "30s"}
    assert (await closed.request("PUT", "/v1/agent/check/register", ttl_check, operator)).status == 200
    query = {"Name": "find", "Service": {"Service": "secret"}}
    assert (await closed.request("POST", "/v1/query", query, operator)).status == 200
    for path in (
        "catalog/nodes",
        "catalog/node/host",
        "catalog/node-services/host",
        "health/node/host",
        "health/state/any",
        "agent/checks",
        "query/find/execute",
    ):
        hidden = await closed.request("GET", f"/v1/{path}", headers=key)
        assert b"secret" not in hidden.body, path
        assert b"secret" in (await closed.request("GET", f"/v1/{path}", headers=operator)).body, path
        seen = b"secret" in (await closed.request("GET", f"/v1/{path}", headers=web)).body
        assert seen == (not path.startswith("query")), path


async def test_lagging_node_catches_up_before_authorizing_a_lease(closed: Any, registry: Any) -> None:
    """A client could learn a lease ID from one node and revoke it on another that has not applied its attachments."""
    operator, other = bearer(OPERATOR), bearer(await create_token(closed, "other", "read", "register:b"))
    lease = (await closed.request("POST", "/api/v1/leases", {"ttl": "9s"}, operator)).json["id"]

    async def barrier() -> None:
        await registry.write(Put("theirs", b"", int(lease, 16)))

    registry.barrier = barrier
    for method in ("PUT", "DELETE"):
        assert (await closed.request(method, f"/api/v1/leases/{lease}", headers=other)).status == 403
    assert registry.store.key("theirs") is not None


async def test_idempotency_key_is_scoped_to_the_token(closed: Any) -> None:
    """A client that guessed another's key could read its lease ID, or block its write for ten minutes."""
    first, other = [
        {**bearer(await create_token(closed, name, f"register:{name}")), "Idempotency-Key": "1"} for name in "ab"
    ]
    leases = [
        (await closed.request("POST", "/api/v1/leases", {"ttl": 10}, auth_headers)).json["id"]
        for auth_headers in (first, first, other)
    ]
    assert (leases[0] == leases[1], leases[0] == leases[2]) == (True, False)
    assert (await closed.request("POST", "/api/v1/leases", {"ttl": 11}, first)).status == 422


async def test_alias_checks_and_comparisons_of_hidden_values_need_permission(closed: Any) -> None:
    web = bearer(await create_token(closed, "web", "register:default/web", "read:key:*"))
    body = {"address": "10.0.0.1", "checks": [{"type": "alias", "alias": {"namespace": "default", "service": "db"}}]}
    response = await closed.request("PUT", "/api/v1/namespaces/default/services/web/instances/a", body, web)
    assert (response.status, "read service default/db" in response.json["detail"]) == (403, True)
    for key, status in (("consul/check/web/a/http", 403), ("consul/kv/a", 200)):
        txn = {"compare": [{"key": key, "target": "value_base64", "op": "<", "value": "eA=="}]}
        assert (await closed.request("POST", "/api/v1/txn", txn, web)).status == status


SECRET = "6a1253d2-1785-24fd-91c2-f8e78c745511"


async def import_token(client: Any, name: str, secret: object) -> Any:
    body = {"name": name, "allow": ["read:default"], "secret": secret}
    return await client.request("POST", "/api/v1/tokens", body, bearer(OPERATOR))


async def test_imported_secret_works_unchanged_until_it_is_revoked(closed: Any, registry: Any) -> None:
    async def status(namespace: str = "default") -> int:
        path = f"/api/v1/namespaces/{namespace}/services/web/instances"
        return (await closed.request("GET", path, headers=bearer(SECRET))).status

    assert await status() == 401
    assert (await import_token(closed, "web", SECRET)).json["token"] == SECRET
    assert (await status(), await status("other")) == (200, 403)
    assert (await closed.request("GET", "/v1/catalog/services", headers={"X-Consul-Token": SECRET})).status == 200
    again = await import_token(closed, "copy", SECRET)
    assert (again.status, "already imported as the token web" in again.json["detail"]) == (409, True)
    await closed.request("DELETE", "/api/v1/tokens/web", headers=bearer(OPERATOR))
    assert await status() == 401


async def test_secret_of_a_generated_token_is_invalid_without_its_name(closed: Any) -> None:
    secret = (await create_token(closed, "web", "read")).partition(".")[2]
    assert (await closed.request("GET", "/api/v1/namespaces", headers=bearer(secret))).status == 401


@pytest.mark.parametrize("secret", ["hunter2", f"hunter2.{SECRET}", f"hunter2{SECRET}\n", "hunter2" * 40, ["hunter2"]])
async def test_invalid_secret_is_rejected_without_repeating_it(closed: Any, secret: object) -> None:
    response = await import_token(closed, "web", secret)
    assert (response.status, b"hunter2" in response.body) == (400, False)


def test_previous_local_token_stays_valid_if_the_disk_is_full(tmp_path: Any, monkeypatch: pytest.MonkeyPatch) -> None:
    """The container tracker reads that file, and would otherwise be refused until the next restart."""
    first = tokens.write_local_token(tmp_path, "n1")

    def fail(*arguments, **options):
        raise OSError(28, "No space left on device")

    monkeypatch.setattr(tokens.atomic_file, "write", fail)

    assert tokens.write_local_token(tmp_path, "n1") == first
    (tmp_path / tokens.FILE).write_text("")
    with pytest.raises(OSError, match="No space"):
        tokens.write_local_token(tmp_path, "n1")
