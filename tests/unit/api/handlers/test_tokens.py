"""Tokens by HTTP: shown once, judged on every request, worth nothing once they expired or were revoked."""

from __future__ import annotations

import asyncio
import logging
from collections.abc import AsyncIterator, Callable
from contextlib import AbstractAsyncContextManager
from types import SimpleNamespace
from typing import Any

import pytest

from discovery import limits
from discovery.api import auth
from discovery.api.handlers import instances
from discovery.api.request import pagination
from discovery.command import DropToken, Put, PutToken
from discovery.core import acl
from discovery.errors import NotApplied
from discovery.model import Token
from discovery.security import tokens

OPERATOR, OWN = tokens.generate("operator@n1", ("operate",))


def bearer(token: str) -> dict[str, str]:
    return {"Authorization": f"Bearer {token}"}


@pytest.fixture
async def closed(registry: Any, node: Callable[..., AbstractAsyncContextManager[Any]]) -> AsyncIterator[Any]:
    """A client of a node that lets nobody do anything without a token."""
    async with node(registry, "none", OWN) as client:
        yield client


async def made(client: Any, name: str, *rules: str, **fields: Any) -> str:
    answer = await client.request("POST", "/api/v1/tokens", {"name": name, "allow": rules, **fields}, bearer(OPERATOR))
    assert answer.status == 201, answer.body
    assert answer.json["token"].startswith(f"{name}.")
    token: str = answer.json["token"]
    return token


async def test_a_token_opens_what_it_allows_and_a_list_shows_no_secret(closed: Any) -> None:
    web = bearer(await made(closed, "web", "register:default/web"))
    path = "/api/v1/namespaces/default/services/{}/instances/a"
    assert (await closed.request("PUT", path.format("web"), {"address": "10.0.0.1"}, web)).status == 201
    foreign = await closed.request("PUT", path.format("db"), {"address": "10.0.0.1"}, web)
    assert (foreign.status, foreign.json["detail"]) == (
        403,
        "this token lacks the right to register service default/db",
    )
    listed = await closed.request("GET", "/api/v1/tokens", headers=bearer(OPERATOR))
    assert [one["name"] for one in listed.json["tokens"]] == ["web"]
    assert web["Authorization"].rpartition(".")[2].encode() not in listed.body


async def test_a_token_that_would_outlive_the_calendar_is_refused_before_it_is_made(closed: Any) -> None:
    for ttl in ("99999999h", "876001h", 0):
        body = {"name": "long", "allow": ["read"], "ttl": ttl}
        answer = await closed.request("POST", "/api/v1/tokens", body, bearer(OPERATOR))
        assert (answer.status, answer.json["errors"][0]["field"]) == (400, "ttl"), answer.body
    await made(closed, "century", "read", ttl="876000h")
    listed = await closed.request("GET", "/api/v1/tokens", headers=bearer(OPERATOR))
    assert [one["name"] for one in listed.json["tokens"]] == ["century"]


async def test_lists_show_what_may_be_read(closed: Any) -> None:
    operator = bearer(OPERATOR)
    for where in ("a/services/web", "a/services/db", "b/services/web"):
        body = {"address": "10.0.0.1", "ports": {"http": 80}}
        assert (await closed.request("PUT", f"/api/v1/namespaces/{where}/instances/x", body, operator)).status == 201
    reader = bearer(await made(closed, "reader", "read:a/web"))

    async def seen(path: str) -> Any:
        return (await closed.request("GET", path, headers=reader)).json

    assert (await seen("/api/v1/namespaces"))["namespaces"] == ["a"]
    assert [one["name"] for one in (await seen("/api/v1/namespaces/a/services"))["services"]] == ["web"]
    assert (await seen("/api/v1/namespaces/b/services"))["services"] == []
    assert [(one["namespace"], one["service"]) for one in (await seen("/api/v1/instances"))["instances"]] == [
        ("a", "web")
    ]
    assert [(one["namespace"], one["service"]) for one in (await seen("/api/v1/events"))["events"]] == [("a", "web")]
    assert len(await seen("/api/v1/sd/prometheus")) == 1
    envoy = {"resource_names": ["web.a", "web.b"]}
    assert (await closed.request("POST", "/v3/discovery:endpoints", envoy, reader)).status == 403


async def test_who_sees_little_of_much_lets_others_have_their_turn(
    closed: Any, monkeypatch: pytest.MonkeyPatch
) -> None:
    for number in range(100):
        path = f"/api/v1/namespaces/a/services/s{number:02}/instances/x"
        body = {"address": "10.0.0.1", "ports": {"http": 80}}
        assert (await closed.request("PUT", path, body, bearer(OPERATOR))).status == 201
    reader = bearer(await made(closed, "reader", "read:a/s50", "read:b"))
    monkeypatch.setattr(pagination, "SCAN_STEP", 10)
    monkeypatch.setattr(instances, "SCAN_STEP", 10)
    turns = []

    async def turn() -> None:
        turns.append(1)
        await asyncio.sleep(0)

    monkeypatch.setattr(pagination.read_budget, "checkpoint", turn)
    for path in ("sd/prometheus", "namespaces/a/services", "instances"):
        turns.clear()
        answer = await closed.request("GET", f"/api/v1/{path}", headers=reader)
        assert answer.status == 200
        assert b"s50" in answer.body
        assert b"s51" not in answer.body
        assert len(turns) >= 9, path


async def test_a_lease_is_renewed_and_revoked_by_who_may_register_what_hangs_on_it(closed: Any) -> None:
    operator, other = bearer(OPERATOR), bearer(await made(closed, "other", "register:b"))
    path = "/api/v1/namespaces/a/services/web/instances/x"
    lease = (await closed.request("PUT", path, {"address": "10.0.0.1"}, operator)).json["lease"]["id"]
    for method in ("PUT", "DELETE"):
        answer = await closed.request(method, f"/api/v1/leases/{lease}", headers=other)
        assert answer.status == 403
        assert b"web" not in answer.body
    assert (await closed.request("GET", f"/api/v1/leases/{lease}", headers=other)).json["instances"] == []
    beats = {"instances": [["b", "web", "x"], ["a", "web", "x"]]}
    assert (await closed.request("POST", "/api/v1/heartbeats", beats, other)).status == 403
    assert (await closed.request("GET", path, headers=operator)).status == 200


@pytest.mark.parametrize("wrong", ["web", "web.", "web.no", "nobody.secret", "operator@n1.no", "é.ü", ".", "x" * 4000])
async def test_a_wrong_token_is_401_and_says_nothing(wrong: str, closed: Any) -> None:
    await made(closed, "web", "read")
    answer = await closed.request("GET", "/api/v1/namespaces", headers=bearer(wrong))
    assert (answer.status, answer.json["detail"]) == (401, "this token is not known here: it is wrong, or was revoked")


async def test_one_that_expired_or_was_revoked_is_worth_nothing(closed: Any, registry: Any) -> None:
    text, old = tokens.generate("old", ("read",), expires_ms=1)
    await registry.write(PutToken(old))
    answer = await closed.request("GET", "/api/v1/namespaces", headers=bearer(text))
    assert answer.status == 401
    assert "has expired" in answer.json["detail"]
    web = bearer(await made(closed, "web", "read", ttl="8760h"))
    assert (await closed.request("GET", "/api/v1/namespaces", headers=web)).status == 200
    assert (await closed.request("DELETE", "/api/v1/tokens/web", headers=bearer(OPERATOR))).status == 204
    assert (await closed.request("GET", "/api/v1/namespaces", headers=web)).status == 401
    assert (await closed.request("DELETE", "/api/v1/tokens/web", headers=bearer(OPERATOR))).status == 404
    assert (
        await closed.request("GET", "/api/v1/namespaces", headers=bearer(await made(closed, "web", "read")))
    ).status == 200


async def test_a_token_that_another_node_has_just_made_is_known_after_a_look(closed: Any, registry: Any) -> None:
    text, token = tokens.generate("late", ("read",))

    async def barrier() -> None:
        await registry.write(DropToken("late"))
        await registry.write(PutToken(token))

    registry.barrier = barrier
    assert (await closed.request("GET", "/api/v1/namespaces", headers=bearer(text))).status == 200


async def test_a_token_made_anew_under_its_old_name_is_known_after_a_look(closed: Any, registry: Any) -> None:
    """The node still has the former one, whose secret is another."""
    await made(closed, "web", "read")
    text, token = tokens.generate("web", ("read",))

    async def barrier() -> None:
        await registry.write(DropToken("web"))
        await registry.write(PutToken(token))

    registry.barrier = barrier
    assert (await closed.request("GET", "/api/v1/namespaces", headers=bearer(text))).status == 200


async def test_strangers_cost_the_leader_next_to_nothing_and_do_not_learn_which_names_there_are(
    closed: Any, registry: Any, monkeypatch: pytest.MonkeyPatch
) -> None:
    """Each had a round of the leader; and who named a token that there is was refused without one, so sooner."""
    monkeypatch.setattr(auth, "CATCH_UP_INTERVAL_S", 0.5)
    await made(closed, "web", "read")
    for name in ("web", "nobody"):
        before = registry.barriers
        asked = [closed.request("GET", "/api/v1/namespaces", headers=bearer(f"{name}.{n}")) for n in range(40)]
        assert {answer.status for answer in await asyncio.gather(*asked)} == {401}
        assert 1 <= registry.barriers - before <= 10


async def test_a_token_takes_nothing_away_from_what_anybody_may(
    registry: Any, node: Callable[..., AbstractAsyncContextManager[Any]]
) -> None:
    async with node(registry, "read", OWN) as client:
        path = "/api/v1/namespaces/a/services/db/instances/x"
        assert (await client.request("PUT", path, {"address": "10.0.0.1"}, bearer(OPERATOR))).status == 201
        web = bearer(await made(client, "web", "register:a/web"))
        for shown in ({}, web):
            assert (await client.request("GET", path, headers=shown)).status == 200
            assert len((await client.request("GET", "/api/v1/instances", headers=shown)).json["instances"]) == 1
        assert (await client.request("DELETE", path, headers=web)).status == 403


async def test_consuls_clients_show_it_in_their_three_ways(closed: Any) -> None:
    token = await made(closed, "consul", "register:default", "register:key:consul/kv/app/*")
    for headers, query in ((bearer(token), ""), ({"X-Consul-Token": token}, ""), ({}, f"?token={token}")):
        assert (await closed.request("GET", f"/v1/catalog/services{query}", headers=headers)).status == 200
        assert (await closed.request("PUT", f"/v1/kv/app/x{query}", b"1", headers)).status == 200
        assert (await closed.request("GET", f"/v1/kv/app/{query or '?'}&recurse", headers=headers)).status == 200
        assert (await closed.request("GET", f"/v1/kv/ap{query or '?'}&recurse", headers=headers)).status == 403
        assert (await closed.request("GET", f"/api/v1/namespaces/default/services{query}", headers={})).status in (400, 401)


async def test_who_operates_and_who_is_refused_stands_in_the_log_and_no_secret(
    closed: Any, caplog: pytest.LogCaptureFixture
) -> None:
    with caplog.at_level(logging.INFO, "discovery.audit"):
        secret = (await made(closed, "web", "read")).rpartition(".")[2]
        await closed.request("GET", f"/v1/kv/x?token=web.{secret}x")
        await closed.request("DELETE", "/api/v1/cluster/members/n9", headers=bearer(f"web.{secret}"))
    assert "operating: 127.0.0.1 operator@n1 asked POST /api/v1/tokens: 201" in caplog.messages
    assert "refused: 127.0.0.1 web asked DELETE /api/v1/cluster/members/n9, 2 so far: this token lacks" in caplog.text
    assert "refused: 127.0.0.1 asked GET /v1/kv/x, 1 so far: this token is not known" in caplog.text
    assert secret not in caplog.text


async def test_an_answer_with_a_secret_is_not_repeated_and_bad_input_is_named(closed: Any) -> None:
    for body, field in (
        ({"name": "A b", "allow": ["read"]}, "name"),
        ({"name": "a", "allow": []}, "allow"),
        ({"name": "a", "allow": ["read", "write"]}, "allow[1]"),
        ({"name": "a", "allow": ["read"], "ttl": 0}, "ttl"),
    ):
        answer = await closed.request("POST", "/api/v1/tokens", body, bearer(OPERATOR))
        assert (answer.status, answer.errors[0][0]) == (400, field)
    keyed = {**bearer(OPERATOR), "Idempotency-Key": "k"}
    assert (await closed.request("POST", "/api/v1/tokens", {"name": "a", "allow": ["read"]}, keyed)).status == 400


async def test_who_waits_for_a_change_gets_no_answer_made_for_another(closed: Any) -> None:
    """Answers to those whom one change wakes are shared between equals only."""
    operator, reader = bearer(OPERATOR), bearer(await made(closed, "reader", "read:b"))
    index = (await closed.request("GET", "/api/v1/instances", headers=operator)).headers["X-Registry-Index"]
    path = f"/api/v1/instances?index={index}&wait=20s"
    waiting = [asyncio.create_task(closed.request("GET", path, headers=who)) for who in (operator, reader)]
    while closed.server.app.waiting_count < len(waiting):
        await asyncio.sleep(0)
    await closed.request("PUT", "/api/v1/namespaces/a/services/web/instances/x", {"address": "10.0.0.1"}, operator)
    assert [len((await one).json["instances"]) for one in waiting] == [1, 0]


def test_the_nodes_own_token_is_for_its_user_alone_and_new_at_every_start(tmp_path: Any) -> None:
    first = tokens.write_local_token(tmp_path, "n1")
    path = tmp_path / tokens.FILE
    text = path.read_text().strip()
    assert (path.stat().st_mode & 0o777, tokens.matches(first, text.partition(".")[2])) == (0o600, True)
    assert not tokens.matches(tokens.write_local_token(tmp_path, "n1"), text.partition(".")[2])
    assert limits.TOKEN_RULES_MAX > 0


async def test_consuls_clients_register_their_service_and_do_not_see_the_others(closed: Any) -> None:
    """Agent, catalog, health: each looks through the same eyes, and each write is judged by what it changes."""
    operator, web = bearer(OPERATOR), bearer(await made(closed, "web", "register:default/web"))

    async def ask(method: str, path: str, body: Any = None, who: Any = web) -> Any:
        return await closed.request(method, f"/v1/{path}", body, who)

    check = {"CheckID": "alive", "TTL": "30s"}
    assert (await ask("PUT", "agent/service/register", {"Name": "db", "Check": check}, operator)).status == 200
    assert (await ask("PUT", "agent/service/register", {"Name": "web", "ID": "w"})).status == 200
    assert (await ask("PUT", "agent/service/register", {"Name": "db", "ID": "mine"})).status == 403
    assert (await ask("PUT", "agent/service/register", {"Name": "web", "ID": "db"})).status == 403, "the id is db's"
    assert (await ask("GET", "agent/services")).json.keys() == {"w"}
    assert "db" not in (await ask("GET", "catalog/services")).json
    assert (await ask("GET", "health/service/db")).json == []
    assert {one["ServiceName"] for one in (await ask("GET", "health/state/any")).json} <= {"", "web"}
    for path in ("agent/service/deregister/{}", "agent/check/deregister/{}", "agent/check/pass/{}"):
        there, absent = [await ask("PUT", path.format(one)) for one in ("db" if "service" in path else "alive", "none")]
        assert (there.status, absent.status) == (404, 404), "nobody is told what there is"
    both = bearer(await made(closed, "both", "read", "register:default/web"))
    assert (await ask("PUT", "agent/check/pass/alive", who=both)).status == 403
    assert (await ask("PUT", "agent/service/deregister/db", who=both)).status == 403
    assert (await ask("PUT", "catalog/register", {"Node": "n", "Address": "10.0.0.1"}, both)).status == 403
    assert (await ask("PUT", "agent/service/deregister/w")).status == 200
    assert (await ask("GET", "health/service/db", who=operator)).json != []


async def test_who_watches_or_waits_by_a_token_that_is_revoked_hears_no_more(
    closed: Any, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(auth, "RECHECK_INTERVAL_S", 0.01)
    operator, reader = bearer(OPERATOR), bearer(await made(closed, "reader", "read"))
    index = (await closed.request("GET", "/api/v1/instances", headers=operator)).headers["X-Registry-Index"]
    async with closed.watch(headers=reader) as watch, closed.watch(headers=operator) as other:
        await watch.until("synced")
        await other.until("synced")
        waiting = asyncio.create_task(closed.request("GET", f"/api/v1/instances?index={index}&wait=20s", headers=reader))
        while closed.server.app.waiting_count < 3:
            await asyncio.sleep(0)
        await closed.request("DELETE", "/api/v1/tokens/reader", headers=operator)
        assert (await watch.until("end"))[-1]["reason"] == "token"
        await closed.request("PUT", "/api/v1/namespaces/a/services/web/instances/x", {"address": "10.0.0.1"}, operator)
        assert (await waiting).status == 401
        assert (await other.next())["kind"] == "put"


async def test_nobody_hangs_anything_on_a_lease_of_others(closed: Any) -> None:
    """He would keep them alive when they are dead, or keep them from renewing it."""
    operator = bearer(OPERATOR)
    other = bearer(await made(closed, "other", "read", "register:b", "register:key:*"))
    path = "/api/v1/namespaces/{}/services/web/instances/x"
    lease = (await closed.request("PUT", path.format("a"), {"address": "10.0.0.1"}, operator)).json["lease"]["id"]
    put = {"put": {"key": "x", "value_base64": "", "lease": lease}}
    for method, where, body in (
        ("PUT", path.format("b"), {"address": "10.0.0.2", "lease": lease}),
        ("PUT", f"/api/v1/kv/x?lease={lease}", b"1"),
        ("POST", "/api/v1/txn", {"then": [put]}),
        ("POST", "/api/v1/txn", {"else": [put]}),
    ):
        assert (await closed.request(method, where, body, other)).status == 403, where
    own = (await closed.request("POST", "/api/v1/leases", {"ttl": "9s"}, other)).json["id"]
    assert (await closed.request("PUT", path.format("b"), {"address": "10.0.0.2", "lease": own}, other)).status == 201
    assert (await closed.request("PUT", f"/api/v1/kv/x?lease={own}", b"1", other)).status == 200


async def test_who_writes_all_keys_ends_no_check_of_a_service(closed: Any, registry: Any) -> None:
    check = {"Name": "web", "Check": {"CheckID": "alive", "TTL": "30s", "Status": "passing"}}
    assert (await closed.request("PUT", "/v1/agent/service/register", check, bearer(OPERATOR))).status == 200
    [lease] = {f"{record.lease:016x}" for _, record in registry.store.keys("consul/alive/")}
    keys = bearer(await made(closed, "keys", "register:key:*"))
    assert (await closed.request("DELETE", f"/api/v1/leases/{lease}", headers=keys)).status == 403


async def test_what_one_may_read_is_not_unchanged_to_who_may_read_other_things(closed: Any) -> None:
    operator, reader = bearer(OPERATOR), bearer(await made(closed, "reader", "read:b"))
    path = "/api/v1/namespaces/a/services/web/instances/x"
    await closed.request("PUT", path, {"address": "10.0.0.1"}, operator)
    known = (await closed.request("GET", "/api/v1/instances", headers=operator)).headers["ETag"]
    for who, status in ((operator, 304), (reader, 200)):
        answer = await closed.request("GET", "/api/v1/instances", headers={**who, "If-None-Match": known})
        assert answer.status == status


async def test_a_token_is_not_called_wrong_by_a_node_that_cannot_know(closed: Any, registry: Any) -> None:
    """Whoever hears 401 gives up; a node that has just started without a quorum may not have all tokens yet."""

    async def barrier() -> None:
        raise NotApplied("there is no leader")

    registry.barrier = barrier
    text, _ = tokens.generate("late", ("read",))
    assert (await closed.request("GET", "/api/v1/namespaces", headers=bearer(text))).status == 503
    await made(closed, "web", "read")
    assert (await closed.request("GET", "/api/v1/namespaces", headers=bearer("web.no"))).status == 503, "made anew?"
    assert (await closed.request("GET", "/api/v1/namespaces", headers=bearer("operator@n1.no"))).status == 401


async def test_watches_that_come_and_go_leave_one_look_behind(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(auth, "RECHECK_INTERVAL_S", 0.01)
    _, token = tokens.generate("reader", ("read",))
    looks = 0

    def find(_: str) -> Token:
        nonlocal looks
        looks += 1
        return token

    registry: Any = SimpleNamespace(store=SimpleNamespace(token=find))
    gate = auth.Authorizer(registry, acl.global_access("none"), None)
    for _ in range(50):
        with gate.on_token_invalid(auth.TokenAccess(token, acl.global_access("none")), lambda: None):
            pass
    with gate.on_token_invalid(auth.TokenAccess(token, acl.global_access("none")), lambda: None):
        while not looks:
            await asyncio.sleep(0)
        assert looks == 1


async def test_a_name_is_resolved_for_who_may_read_what_it_is_of(closed: Any, monkeypatch: pytest.MonkeyPatch) -> None:
    """It took the right to read everything; an alias must not lead to what one may not read."""
    a, web = bearer(await made(closed, "a", "read:a")), bearer(await made(closed, "web", "read:a/web"))

    async def ask(name: str, who: dict[str, str]) -> int:
        status: int = (await closed.request("GET", f"/api/v1/resolve?name={name}", headers=who)).status
        return status

    svc = "svc.cluster.local"
    for name, of_a, of_web in (
        (f"web.a.{svc}", 200, 200), (f"_http._tcp.Web.A.{svc}.", 200, 200), (f"x.web.a.{svc}", 200, 200),
        (f"db.a.{svc}", 200, 403), (f"_http._tcp.a.{svc}", 200, 403), (f"a.{svc}", 200, 403),
        (f"web.b.{svc}", 403, 403), (f"web%5C.a.{svc}", 403, 403), (svc, 403, 403), ("1.0.0.10.in-addr.arpa", 403, 403),
    ):  # fmt: skip
        assert (await ask(name, a), await ask(name, web)) == (of_a, of_web), name
    alias = {"rcode": "NOERROR", "answers": [{"name": f"web.a.{svc}."}, {"name": f"db.b.{svc}."}], "stale": False}
    monkeypatch.setattr(closed.server.app.resolver, "query", lambda *_: alias)
    assert (await ask(f"web.a.{svc}", web), await ask(f"web.a.{svc}", bearer(OPERATOR))) == (403, 200)


async def test_who_may_write_one_key_hangs_it_on_no_session_of_others(closed: Any) -> None:
    operator, narrow = bearer(OPERATOR), bearer(await made(closed, "narrow", "register:key:consul/kv/mine/*"))
    session = (await closed.request("PUT", "/v1/session/create", {"TTL": "30s"}, operator)).json["ID"]
    assert (await closed.request("PUT", f"/v1/kv/mine/x?acquire={session}", b"1", narrow)).status == 403
    assert (await closed.request("PUT", "/v1/kv/mine/x", b"1", narrow)).status == 200
    assert (await closed.request("PUT", f"/v1/kv/mine/x?acquire={session}", b"1", operator)).json is True


async def test_nodes_and_queries_of_consuls_api_are_not_told_to_who_may_read_nothing_there(closed: Any) -> None:
    operator, key = bearer(OPERATOR), bearer(await made(closed, "key", "read:key:x", "read:elsewhere"))
    web = bearer(await made(closed, "web", "read:default/web"))
    check = {"Name": "disk", "Status": "critical", "Output": "secret"}
    node = {"Node": "host", "Address": "10.0.0.9", "NodeMeta": {"rack": "secret"}, "Check": check}
    assert (await closed.request("PUT", "/v1/catalog/register", node, operator)).status == 200
    assert (await closed.request("PUT", "/v1/agent/check/register", {"Name": "secret"}, operator)).status == 200
    query = {"Name": "find", "Service": {"Service": "secret"}}
    assert (await closed.request("POST", "/v1/query", query, operator)).status == 200
    for path in (
        "catalog/nodes", "catalog/node/host", "catalog/node-services/host", "health/node/host", "health/state/any",
        "agent/checks", "query/find/execute",
    ):  # fmt: skip
        told = await closed.request("GET", f"/v1/{path}", headers=key)
        assert b"secret" not in told.body, path
        assert b"secret" in (await closed.request("GET", f"/v1/{path}", headers=operator)).body, path
        seen = b"secret" in (await closed.request("GET", f"/v1/{path}", headers=web)).body
        assert seen == (not path.startswith("query")), path


async def test_a_node_that_is_behind_does_not_give_away_a_lease(closed: Any, registry: Any) -> None:
    """Whoever saw the id in one node's answer asked another one, to which nothing hung on it yet."""
    operator, other = bearer(OPERATOR), bearer(await made(closed, "other", "read", "register:b"))
    lease = (await closed.request("POST", "/api/v1/leases", {"ttl": "9s"}, operator)).json["id"]

    async def barrier() -> None:
        await registry.write(Put("theirs", b"", int(lease, 16)))

    registry.barrier = barrier
    for method in ("PUT", "DELETE"):
        assert (await closed.request(method, f"/api/v1/leases/{lease}", headers=other)).status == 403
    assert registry.store.key("theirs") is not None


async def test_an_idempotency_key_is_its_users(closed: Any) -> None:
    """Who guessed that of another was told his lease, or kept him from writing for ten minutes."""
    one, other = [{**bearer(await made(closed, name, f"register:{name}")), "Idempotency-Key": "1"} for name in "ab"]
    leases = [(await closed.request("POST", "/api/v1/leases", {"ttl": 10}, who)).json["id"] for who in (one, one, other)]
    assert (leases[0] == leases[1], leases[0] == leases[2]) == (True, False)
    assert (await closed.request("POST", "/api/v1/leases", {"ttl": 11}, one)).status == 422
