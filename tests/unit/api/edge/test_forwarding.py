"""An edge forwards requests with its client's identity and permissions, and a node believes only edges."""

import asyncio
import contextlib
import copy
import logging
import re
import socket
from collections.abc import AsyncIterator, Callable
from types import SimpleNamespace
from typing import Any
from unittest.mock import AsyncMock, Mock

import aiohttp
import pytest

from discovery.api.edge import forwarder, upstream
from discovery.api.edge.forwarder import Link
from discovery.api.edge.routes import is_forwarded
from discovery.api.edge.upstream import Upstream
from discovery.api.http import problem
from discovery.api.request import quorum
from discovery.api.routes import ALL_ROUTES
from discovery.base import feature_levels
from discovery.base.command import Put, PutToken
from discovery.base.credentials import tokens
from discovery.base.errors import FieldError, NotApplied, OutcomeUnknown, Unavailable
from discovery.base.reserved_keys import edge_keys
from discovery.base.reserved_keys.agents import AgentInfo
from discovery.client.servers import to_list
from harness.api.mounted import if_mounted
from harness.api.server import serving
from harness.waiting import until

INSTANCES = "/api/v1/namespaces/default/services/web/instances"
AGENT = SimpleNamespace(registered=True, is_contested=False, refusal="")
NO_AGENT = SimpleNamespace(registered=False, is_contested=False, refusal="give it a token")
OK = b"HTTP/1.1 200 OK\r\nX-Registry-History: h1\r\nX-Registry-Revision: 1\r\nContent-Length: 4\r\n\r\ntrue"
NO_LEADER = b"HTTP/1.1 500 No\r\nX-Registry-History: h1\r\nRetry-After: 1\r\nContent-Length: 9\r\n\r\nno leader"
UNKNOWN = b"HTTP/1.1 500 No\r\nX-Registry-History: h1\r\nContent-Length: 7\r\n\r\nunknown"
_NOT_READY = problem.body(Unavailable("not ready", (FieldError("leader", "no leader is known"),)))
LEADERLESS = b"HTTP/1.1 503 No\r\nX-Registry-History: h1\r\nContent-Length: %d\r\n\r\n%b" % (
    len(_NOT_READY),
    _NOT_READY,
)


def url(server: Any) -> str:
    return f"http://127.0.0.1:{server.port}"


def bearer(token: str) -> dict[str, str]:
    return {"Authorization": f"Bearer {token}"}


async def create_token(registry: Any, name: str, *rules: str) -> str:
    text, token = tokens.generate(name, rules)
    await registry.write(PutToken(token))
    return text


@pytest.fixture
def edge(registry: Any) -> Callable[..., Any]:
    """A context manager that serves an edge whose copy is the node's store, and yields a client of it."""

    def serve(*urls: str, registration: Any = NO_AGENT, token: str = "", name: str = "e1", **settings: Any) -> Any:
        async def caught_up(history: str, revision: int) -> bool:
            return registry.visibility[0]

        replica = copy.copy(registry)
        replica.node_id, replica.anonymous = name, "operate"
        servers = to_list(urls)
        upstream = Upstream(servers.order if urls else list, servers)
        link = Link(upstream, registration, lambda: token, caught_up)
        agent = AgentInfo(name, "10.0.0.4", "edge")
        return serving(replica, **{"anonymous": "inherit", **settings}, link=link, agent=agent)

    return serve


@contextlib.asynccontextmanager
async def scripted_node(response: bytes | None) -> AsyncIterator[Any]:
    """Serve one fixed response, or none at all, and record the request heads. ``b""`` closes the connection."""
    heads: list[str] = []

    async def handle(reader: asyncio.StreamReader, writer: asyncio.StreamWriter) -> None:
        with contextlib.closing(writer), contextlib.suppress(asyncio.IncompleteReadError, ConnectionError):
            while True:
                heads.append((await reader.readuntil(b"\r\n\r\n")).decode())
                length = re.search(r"content-length: (\d+)", heads[-1], re.IGNORECASE)
                await reader.readexactly(int(length[1]) if length else 0)
                if "chunked" in heads[-1]:
                    await reader.readuntil(b"0\r\n\r\n")
                if script.response == b"":
                    return
                writer.write((script.probe_response if "/readyz" in heads[-1] else script.response) or b"")

    server = await asyncio.start_server(handle, "127.0.0.1", 0)
    script = SimpleNamespace(
        port=server.sockets[0].getsockname()[1], heads=heads, response=response, probe_response=None
    )
    async with server:
        yield script


@pytest.fixture
def dead() -> Any:
    """The URL of a port that refuses connections."""
    with socket.socket() as sock:
        sock.bind(("127.0.0.1", 0))
        yield f"http://127.0.0.1:{sock.getsockname()[1]}"


# What is forwarded


async def test_every_write_is_forwarded_with_its_target(edge: Any) -> None:
    async with scripted_node(OK) as node, edge(url(node), registration=AGENT) as client:
        for route in ALL_ROUTES:
            if route.pattern.startswith("/eureka"):
                continue  # the edge reads such a body first, and these requests have none
            for method, endpoint in route.methods.items():
                if is_forwarded(endpoint):
                    path = re.sub(r"\{[^}]*\}", "00000000000000a1", route.pattern)
                    assert (await client.request(method, path)).body == b"true", (method, path)
                    assert node.heads[-1].startswith(f"{method} {path} HTTP")
                else:
                    assert endpoint.permission in ("open", "read") or route.name.startswith("consul_agent_")


@pytest.mark.parametrize(
    ("method", "path"),
    [("PUT", f"{INSTANCES}/a"), ("POST", "/api/v1/registrations"), *if_mounted("eureka", ("POST", "/eureka/apps/WEB"))],
)
async def test_registration_at_the_end_of_an_outage_waits_for_the_agent(edge, monkeypatch, method, path) -> None:
    class Returning:
        is_contested, refusal, polls = False, "", 0

        @property
        def registered(self) -> bool:
            self.polls += 1
            return self.polls > 5

    instance = {"app": "WEB", "hostName": "a", "ipAddr": "10.0.0.4", "dataCenterInfo": {"name": "MyOwn"}}
    monkeypatch.setattr(forwarder, "OUTAGE_MS", 0)
    async with scripted_node(OK) as node, edge(url(node), registration=Returning()) as client:
        await client.request(method, path, {"instance": instance})

    assert "X-Registry-Agent: e1" in node.heads[-1]


async def test_credentials_conditions_and_query_are_preserved_and_other_headers_dropped(edge: Any) -> None:
    passed = {"Authorization": "Bearer a.b", "X-Consul-Token": "c.d", "Idempotency-Key": "k", "If-None-Match": "*"}
    async with scripted_node(OK) as node, edge(url(node), token="edge.secret") as client:
        dropped = {
            "Origin": url(client),
            "Cookie": "a=b",
            "X-Registry-Agent": "e2",
            "X-Registry-Client": "1.1.1.1 host",
        }
        await client.request("PUT", "/v1/kv/a%2F/../b?cas=0&token=e.f", b"1", passed | dropped)
    first, *lines = node.heads[0].lower().splitlines()
    assert first == "put /v1/kv/a%2f/../b?cas=0&token=e.f http/1.1"
    assert {f"{name}: {value}".lower() for name, value in passed.items()} <= set(lines)
    assert {"x-registry-client: 10.0.0.4 remote", "x-registry-agent-token: edge.secret"} <= set(lines)
    assert not [line for line in lines if line.startswith(("origin:", "cookie:", "x-registry-agent:"))]


async def test_response_is_the_nodes_and_says_whether_the_edge_shows_the_write(registry, client, edge) -> None:
    async with edge(url(client)) as local:
        created = await local.request("PUT", "/api/v1/kv/a", b"1", {"If-None-Match": "*"})
        assert (created.headers["X-Registry-Visible"], created.headers["X-Registry-Node"]) == ("true", "e1")
        here, there = [await c.request("PUT", "/api/v1/kv/a", b"2", {"If-None-Match": "*"}) for c in (local, client)]
        assert (here.status, here.body, here.headers["Content-Type"]) == (
            412,
            there.body,
            there.headers["Content-Type"],
        )
        registry.visibility = (False, [])
        assert (await local.request("PUT", "/v1/kv/a", b"1")).headers["X-Registry-Visible"] == "false"
        assert (await local.request("PUT", "/v1/kv/a", bytes(5 * 2**20))).status == 413


async def test_bulk_registration_has_the_edges_address_and_policy(registry: Any, client: Any, edge: Any) -> None:
    web = bearer(await create_token(registry, "web", "register:default/web"))
    body = {"instances": [{"namespace": "default", "service": name, "id": "a", "body": {}} for name in ("web", "db")]}
    async with edge(url(client), anonymous="read") as local:
        assert (await local.request("POST", "/api/v1/registrations", body)).status == 401
        response = await local.request("POST", "/api/v1/registrations", body, web)
    allowed, denied = response.json["results"]
    assert (allowed["instance"]["addresses"], denied["status"]) == (["10.0.0.4"], 403)
    assert response.headers["X-Registry-Visible"] == "true"


async def test_shutdown_of_the_edge_repeats_a_blocking_query_without_its_wait(registry, edge):
    async with scripted_node(None) as node, edge(url(node)) as client:
        query = asyncio.ensure_future(client.request("GET", "/api/v1/agents?wait=60s&index=5"))
        await until(lambda: node.heads)
        node.response = OK
        registry.waiting.close()
        assert (await query).status == 200
        assert "/api/v1/agents?index=5&wait=1ms " in str(node.heads[-1])


async def test_shutdown_of_the_edge_fails_a_blocking_query_if_no_node_responds(registry, edge, monkeypatch):
    monkeypatch.setattr("discovery.api.edge.forwarder.LAST_READ_TIMEOUT_S", 0.01)
    async with scripted_node(None) as node, edge(url(node)) as client:
        query = asyncio.ensure_future(client.request("GET", "/api/v1/agents?index=5"))
        await until(lambda: node.heads)
        registry.waiting.close()
        assert (await query).status == 503


@pytest.mark.parametrize(("method", "path"), [("DELETE", "/api/v1/tokens/ci"), ("POST", "/api/v1/revocations")])
async def test_revocation_waits_until_the_edge_knows_it(registry, edge, method, path) -> None:
    registry.wait_for_tokens = AsyncMock()
    async with scripted_node(OK) as node, edge(url(node)) as client:
        assert (await client.request(method, path)).status == 200
    registry.wait_for_tokens.assert_awaited_once()


# Failures
@pytest.mark.parametrize(("path", "status"), [("/api/v1/kv/a", 503), ("/v1/kv/a", 500)])
async def test_unreachable_cluster_is_reported_as_not_applied(registry, edge, dead, path, status) -> None:
    registry.stale_ms = forwarder.OUTAGE_MS
    async with edge(dead) as client:
        response = await client.request("PUT", path, b"1")
    assert (response.status, response.headers["Retry-After"]) == (status, "1")
    assert b"nothing was changed" in response.body


async def test_write_goes_to_the_next_node_if_it_was_not_applied(client, edge, dead) -> None:
    async with scripted_node(NO_LEADER) as lost, edge(dead, url(lost), url(client)) as local:
        assert (await local.request("PUT", "/v1/kv/a?cas=0", b"1")).json is True
        assert (await local.request("PUT", "/v1/kv/b?cas=0", b"1")).json is True
    assert len(lost.heads) == 1, "a node that failed is avoided"


async def test_write_waits_for_an_election(edge: Any) -> None:
    async with scripted_node(NO_LEADER) as node, edge(url(node)) as client:
        write = asyncio.ensure_future(client.request("PUT", "/v1/kv/a", b"1"))
        await until(lambda: len(node.heads) >= 2)
        node.response = OK
        assert (await write).json is True


@pytest.mark.parametrize("failure", [b"", None, UNKNOWN, b"HTTP/1.1 502 Proxy\r\nContent-Length: 0\r\n\r\n"])
async def test_write_that_may_have_been_applied_is_not_repeated(edge, monkeypatch, failure) -> None:
    async with scripted_node(OK) as first, scripted_node(OK) as second, edge(url(first), url(second)) as client:
        await client.request("PUT", "/v1/session/create")  # aiohttp itself would repeat a PUT on a reused connection
        first.response = failure
        monkeypatch.setattr(forwarder, "ATTEMPT_TIMEOUT_S", 1.0)
        response = await client.request("PUT", "/v1/session/create?token=a.secret")
    assert (response.status, response.headers["Content-Type"][:10] == "text/plain" or failure == UNKNOWN) == (500, True)
    assert ("Retry-After" in response.headers, b"secret" in response.body) == (False, False)
    assert (sum(head.startswith("PUT") for head in first.heads), second.heads) == (2, [])


@pytest.mark.parametrize(
    ("method", "path", "headers", "status"),
    [
        ("PUT", "/api/v1/kv/a", {}, 504),
        ("PUT", "/api/v1/kv/a", {"Idempotency-Key": "k"}, 200),
        ("POST", "/api/v1/registrations", {}, 504),
        ("POST", "/api/v1/registrations", {"Idempotency-Key": "k"}, 200),
        ("POST", "/api/v1/tokens", {"Idempotency-Key": "k"}, 504),
        ("PUT", "/v1/session/renew/a", {}, 200),
        ("PUT", f"{INSTANCES}/a/heartbeat", {}, 200),
        ("GET", "/api/v1/quotas", {}, 200),
    ],
)
async def test_only_a_repeatable_request_survives_a_broken_connection(edge, method, path, headers, status) -> None:
    async with scripted_node(b"") as first, scripted_node(OK) as second, edge(url(first), url(second)) as client:
        assert (await client.request(method, path, None, headers)).status == status


@pytest.mark.parametrize("probe_response", [None, LEADERLESS], ids=["silent", "leaderless"])
async def test_write_stops_waiting_for_a_failed_node(edge, monkeypatch, probe_response) -> None:
    monkeypatch.setattr(upstream, "PROBE_INTERVAL_S", 0.1)
    monkeypatch.setattr(upstream, "SILENCE_S_MAX", 0.3)
    async with scripted_node(None) as failed, scripted_node(OK) as other, edge(url(failed), url(other)) as client:
        failed.probe_response = probe_response
        keyed, plain = await asyncio.gather(
            client.request("PUT", "/api/v1/kv/a", b"1", {"Idempotency-Key": "k"}),
            client.request("PUT", "/api/v1/kv/b", b"1"),
        )
    assert (keyed.status, plain.status, len(other.heads)) == (200, 504, 1)
    assert "silent or without a leader" in plain.json["detail"]


async def test_write_keeps_waiting_for_a_slow_node(registry, client, edge, dead, monkeypatch) -> None:
    monkeypatch.setattr(upstream, "PROBE_INTERVAL_S", 0.02)
    write, commits = registry.write, asyncio.Event()

    async def slow_write(*args, **options):
        await commits.wait()
        return await write(*args, **options)

    registry.write = slow_write
    async with edge(url(client), dead) as local:
        response = asyncio.ensure_future(local.request("PUT", "/api/v1/kv/a", b"1"))
        await until(lambda: local.server.app.link.upstream.requests >= 5)
        commits.set()
        assert (await response).status < 300


async def test_node_without_a_leader_leaves_a_write_to_the_next_node(registry, client) -> None:
    registry.has_leader, registry.stale_ms = lambda: False, 1_000
    response = await client.remote("10.0.0.9").request("PUT", "/api/v1/kv/a", b"1")
    assert (response.status, response.json["type"]) == (503, "/problems/not-applied")


async def test_waiting_requests_are_bounded(edge: Any, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(upstream, "IN_FLIGHT_MAX", 1)
    monkeypatch.setattr(upstream, "QUEUED_MAX", 1)
    async with scripted_node(None) as node, edge(url(node)) as client:
        writes = [asyncio.ensure_future(client.request("PUT", "/api/v1/kv/a", b"1")) for _ in range(3)]
        first = await next(asyncio.as_completed(writes))
        assert first.json["type"] == "/problems/overloaded"
        assert len(node.heads) <= 1
        for write in writes:
            write.cancel()


@pytest.mark.parametrize("path", [f"{INSTANCES}/a/heartbeat", "/v1/session/renew/a", "/v1/agent/check/pass/a"])
async def test_renewal_does_not_wait_for_writes_that_a_silent_node_holds(edge, monkeypatch, path) -> None:
    monkeypatch.setattr(upstream, "IN_FLIGHT_MAX", 1)
    monkeypatch.setattr(upstream, "QUEUED_MAX", 0)
    async with scripted_node(None) as node, edge(url(node), registration=AGENT) as client:
        write = asyncio.ensure_future(client.request("PUT", "/api/v1/kv/a", b"1"))
        await until(lambda: node.heads)
        node.response = OK
        response = await client.request("PUT", path)
        write.cancel()
    assert response.status == 200


async def test_blocking_query_takes_no_permit_and_leaves_a_node_with_the_edge(monkeypatch) -> None:
    monkeypatch.setattr(upstream, "IN_FLIGHT_MAX", 0)
    monkeypatch.setattr(upstream, "FIRST_ROUND_S_MAX", 0.05)
    async with scripted_node(None) as paused, scripted_node(OK) as node:
        pool = Upstream(lambda: [url(paused), url(node)])
        query = asyncio.ensure_future(pool.send(upstream.Request("GET", "/v1/kv/a", {}, repeatable=True, blocks=True)))
        await until(lambda: paused.heads)
        pool.leave_others(url(paused))
        assert not (await asyncio.wait([query], timeout=0.1))[0]
        pool.leave_others(url(node))
        assert (await query).status == 200
        await pool.close()


async def test_watch_of_keys_leaves_a_node_with_the_edge(registry: Any, edge: Any) -> None:
    registry.apply(Put(edge_keys.MARKER, b""))
    endless = b"HTTP/1.1 200 OK\r\nX-Registry-History: h1\r\nTransfer-Encoding: chunked\r\n\r\n3\r\n{}\n\r\n"
    async with scripted_node(endless) as cut_off, edge(url(cut_off)) as client:
        pool = client.server.app.link.upstream
        async with client.session.get(f"{url(client)}/api/v1/watch?key_prefix=a") as watch:
            assert await watch.content.readline() == b"{}\n"
            rest = asyncio.ensure_future(watch.content.read())
            pool.leave_others(url(cut_off))
            assert not (await asyncio.wait([rest], timeout=0.1))[0]

            pool.leave_others("http://127.0.0.2:8500")
            with pytest.raises(aiohttp.ClientPayloadError):
                await asyncio.wait_for(rest, 5)


@pytest.mark.parametrize("query", ["consistent", "consistent&index=7"])
async def test_forwarded_read_of_a_lock_fails_with_the_quorum(registry, edge, monkeypatch, query) -> None:
    """``consul lock`` holds on until its monitor's query has failed, and then three reads that do not block."""
    monkeypatch.setattr(quorum, "CONFIRM_S", 0.05)
    registry.apply(Put(edge_keys.MARKER, b""))
    registry.stale_ms = 3_000
    registry.barrier = AsyncMock(side_effect=Unavailable("cut off"))
    async with scripted_node(None) as cut_off, edge(url(cut_off)) as client:
        response = await client.request("GET", f"/v1/kv/lock?{query}")
    assert response.status == 500
    assert b"lost contact with a quorum" in response.body


async def test_session_renewal_does_not_wait_for_the_copy(registry: Any, edge: Any) -> None:
    registry.visibility = (False, [])
    async with scripted_node(OK) as node, edge(url(node)) as client:
        assert "X-Registry-Visible" not in (await client.request("PUT", "/v1/session/renew/a")).headers


@pytest.mark.parametrize("status", [401, 408, 429])
async def test_refusal_of_a_repeat_leaves_the_outcome_unknown(edge: Any, status: int) -> None:
    refusal = OK.replace(b"200", b"%d" % status)
    async with scripted_node(b"") as broken, scripted_node(refusal) as refusing:
        for nodes, expected in (((broken, refusing), 504), ((refusing, broken), status)):
            async with edge(*map(url, nodes)) as client:
                assert (await client.request("PUT", "/api/v1/kv/a", b"1", {"Idempotency-Key": "k"})).status == expected


async def test_outcome_stays_unknown_if_no_node_is_left_to_try() -> None:
    async with scripted_node(b"") as node:
        pool = Upstream(Mock(side_effect=[[url(node)], NotApplied("unrelated cluster")]))
        with pytest.raises(OutcomeUnknown):
            await pool.send(upstream.Request("PUT", "/", {}, repeatable=True, retry_s=30))
        await pool.close()


async def test_node_drops_a_request_that_the_edge_has_abandoned(registry: Any, client: Any) -> None:
    head = "PUT /api/v1/kv/{} HTTP/1.1\r\nHost: localhost\r\nContent-Length: 0\r\n{}\r\n"
    for key, header in (("forwarded", "X-Registry-Client: 10.0.0.9 remote\r\n"), ("direct", "")):
        with socket.create_connection(("127.0.0.1", client.port)) as sock:  # blocks the node, as if it were paused
            sock.sendall(head.format(key, header).encode())
    await until(lambda: registry.store.key("direct") is not None)
    assert (await client.request("GET", "/api/v1/kv/forwarded")).status == 404


async def test_write_is_not_visible_in_the_cluster_unless_the_node_says_so(edge: Any) -> None:
    lagging = OK.replace(b"Content-Length", b"X-Registry-Visible: false\r\nContent-Length")
    async with scripted_node(lagging) as node, edge(url(node)) as client:
        for query, expected in (("", "true"), ("?visible=cluster", "false")):
            assert (await client.request("PUT", f"/api/v1/kv/a{query}")).headers["X-Registry-Visible"] == expected


async def test_node_of_another_history_refuses_the_write(client: Any) -> None:
    response = await client.remote("10.0.0.9").request("PUT", "/api/v1/kv/a", b"1", {"X-Registry-History": "other"})
    assert (response.status, response.json["type"]) == (503, "/problems/not-applied")


async def test_edges_that_follow_each_other_do_not_loop(registry: Any, edge: Any) -> None:
    registry.stale_ms = forwarder.OUTAGE_MS
    async with edge() as first, edge(url(first)) as second:
        first.server.app.link.upstream._urls = lambda: [url(second)]
        response = await first.request("PUT", "/api/v1/kv/a", b"1")
    assert (response.status, "circle" in response.json["detail"]) == (503, True)


# Identity and permissions


async def test_events_and_audit_log_name_the_client(registry, agent_scope, client, caplog) -> None:
    await client.add_edge("e1", "10.0.0.4")
    with caplog.at_level(logging.INFO, "discovery.audit"):
        for sender in (client.via("e1"), client.via("e1", "10.0.0.9", "remote")):
            await sender.request("PUT", "/api/v1/namespaces/default/services/web", {})
    assert registry.actors[-2:] == ["10.0.0.4 via e1", "10.0.0.9 via e1"]
    assert "operator request: 10.0.0.9 via e1 PUT" in caplog.text


async def test_node_believes_the_description_only_with_the_permission(registry, agent_scope, client) -> None:
    await client.add_edge("e1", "10.0.0.4")
    app = bearer(await create_token(registry, "app", "register:key:*"))
    permitted = {"X-Registry-Agent-Token": await create_token(registry, "edge", "register:system/agents")}
    async with serving(registry, "none") as closed:
        for vouching in ({}, {"X-Registry-Agent-Token": "edge.wrong"}):
            assert (await closed.via("e1").request("PUT", "/api/v1/kv/a", b"", app | vouching)).status == 403
            assert (await closed.remote("10.0.0.9").request("PUT", "/api/v1/kv/a", b"", app | vouching)).status == 200
            assert registry.actors[-1] == "127.0.0.1 app"
        assert (await closed.via("e1").request("PUT", "/api/v1/kv/a", b"", permitted)).status == 401
        assert (await closed.via("e1").request("PUT", "/api/v1/kv/a", b"", app | permitted)).status == 200
        assert registry.actors[-1] == "10.0.0.4 app via e1"


@pytest.mark.parametrize(
    ("name", "description", "status"),
    [
        ("n1", "127.0.0.1 host", 403),
        ("discovery", "127.0.0.1 host", 403),
        ("external", "127.0.0.1 host", 403),
        ("a/b", "127.0.0.1 host", 400),
        ("e1", "localhost host", 400),
        ("e1", "127.0.0.1 near", 400),
        ("unregistered", "127.0.0.1 host", 500),
    ],
)
async def test_invalid_description_changes_nothing(registry, agent_scope, client, name, description, status) -> None:
    await client.request("PUT", "/v1/catalog/register", {"Node": "external", "Address": "10.0.0.8"})
    before, headers = registry.store.revision, {"X-Registry-Agent": name, "X-Registry-Client": description}
    response = await client.request("PUT", "/v1/agent/service/register", {"Name": "web"}, headers)
    assert (response.status, registry.store.revision) == (status, before)


async def test_client_of_an_edge_cannot_pose_as_another_agent(registry, agent_scope, client, edge) -> None:
    await client.add_edge("e1", "10.0.0.4")
    await client.add_edge("e2", "10.0.0.5")
    async with edge(url(client), registration=AGENT) as local:
        assert (await local.via("e2").request("PUT", "/api/v1/kv/a", b"1")).status == 200
    assert registry.actors[-1] == "10.0.0.4 via e1"
    async with edge(url(client), registration=AGENT, anonymous="none", token="a.b") as local:
        headers = {"X-Registry-Hops": "1", **bearer(await create_token(registry, "app", "register:key:*"))}
        assert (await local.via("e2").request("PUT", "/api/v1/kv/a", b"1", headers)).status == 403


async def test_edge_that_is_no_agent_refuses_agent_writes(client, edge) -> None:
    async with edge(url(client)) as local:
        response = await local.request("PUT", "/v1/agent/service/register", {"Name": "web"})
        assert (response.status, b"give it a token" in response.body) == (403, True)
        assert (await local.request("PUT", "/v1/kv/a", b"1")).json is True


@pytest.mark.parametrize(("level", "status"), [(feature_levels.FLOOR - 1, 409), (feature_levels.FLOOR, 200)])
async def test_node_refuses_the_requests_of_an_edge_below_the_floor(registry, client, level, status) -> None:
    headers = {"X-Registry-Client": "10.0.0.1 remote", "X-Registry-Level": str(level)}
    response = await client.request("PUT", "/api/v1/kv/a", b"1", headers)
    assert response.status == status
    assert (feature_levels.REMEDY.encode() in response.body) == (status == 409)
    assert (registry.store.key("a") is None) == (status == 409)


async def test_open_node_grants_no_more_than_the_policy_of_the_edge(registry, client, edge) -> None:
    """A node that relies on client certificates trusts every request that comes through the edge's."""

    scoped = bearer(await create_token(registry, "app", "register:key:app/*"))
    async with edge(url(client), anonymous="read") as local:
        assert (await local.request("PUT", "/api/v1/kv/a", b"1")).status == 401
        assert (await local.request("PUT", "/api/v1/kv/a", b"1", scoped)).status == 403
        assert (await local.request("PUT", "/v1/kv/a", b"1")).status == 403
        assert (await local.request("PUT", "/api/v1/kv/app/a", b"1", scoped)).status == 200
        batch = {"instances": [["default", "web", "a"]]}
        assert (await local.request("POST", "/api/v1/heartbeats", batch, scoped)).status == 403
        assert local.server.app.link.upstream.requests == 2


async def test_edge_that_inherits_its_policy_reloads_only_for_operators(registry, client, edge) -> None:
    operator, reloads = bearer(await create_token(registry, "admin", "operate")), AsyncMock()
    async with serving(registry, "read") as readable, edge(url(readable), reload=reloads) as local:
        assert (await local.request("PUT", "/v1/agent/reload")).status == 403
        assert reloads.await_count == 0
        assert (await local.request("PUT", "/v1/agent/reload", None, operator)).status == 200
    async with edge(url(client), reload=reloads) as local:
        assert (await local.request("PUT", "/v1/agent/reload")).status == 200
    assert reloads.await_count == 2


async def test_rate_limit_counts_each_client_of_an_edge(registry: Any) -> None:
    async with serving(registry, rate_limit=1) as limited, serving(registry, "read", rate_limit=1) as closed:
        for server, expected in ((limited, {200}), (closed, {200, 429})):
            clients = [server.remote(f"10.0.0.{number}") for number in range(1, 40)]
            responses = await asyncio.gather(*(client.request("GET", "/api/v1/quotas") for client in clients))
            assert {response.status for response in responses} == expected
        repeats = await asyncio.gather(*(limited.remote("10.0.0.1").request("GET", "/healthz") for _ in range(40)))
        assert 429 in {response.status for response in repeats}


# Batches


async def test_renewals_are_batched_with_the_results_of_single_requests(registry, agent_scope, client, edge):
    web = bearer(await create_token(registry, "web", "register:default/web"))
    other = bearer(await create_token(registry, "other", "register:default/other"))
    leases = []
    for number in range(40):
        body = {"addresses": ["10.0.0.1"], "ttl": 10 + number}
        leases.append((await client.request("PUT", f"{INSTANCES}/i{number}", body)).json["lease"]["id"])
    good = [(f"{INSTANCES}/i{number}/heartbeat", web) for number in range(40)]
    good += [(f"/api/v1/leases/{lease}", web) for lease in leases]
    bad = [(path, headers) for path, _ in (good[0], good[40]) for headers in (other, {})]
    bad += [(f"{INSTANCES}/missing/heartbeat", web), (f"{INSTANCES}/i0/heartbeat?lease={leases[1]}", web)]
    bad += [("/api/v1/leases/00000000000000a1", web), ("/api/v1/leases/x", web)]
    async with serving(registry, "read") as closed, edge(url(closed)) as local:

        async def results(server: Any, requests: Any) -> list[tuple[int, Any]]:
            responses = await asyncio.gather(*(server.request("PUT", path, None, token) for path, token in requests))
            return [(response.status, response.json) for response in responses]

        assert await results(local, good) == await results(closed, good)
        assert local.server.app.link.upstream.requests < len(good) / 2
        assert await results(local, good + bad) == await results(closed, good + bad)
        assert [status for status, _ in await results(local, bad)] == [403, 401, 403, 401, 404, 409, 404, 400]


async def test_edge_refuses_other_namespaces_and_oversized_bodies_itself(edge: Any) -> None:
    async with scripted_node(OK) as node, edge(url(node)) as client:
        assert (await client.request("PUT", "/v1/kv/a", b"1", {"X-Consul-Namespace": "team-a"})).status == 400
        assert (await client.request("PUT", "/v1/kv/a?ns=team-a", b"1")).status == 400
        assert (await client.request("GET", "/v1/health/service/web?peer=other")).status == 400
        response = await client.request("PUT", "/v1/txn", bytes(5 * 2**20))
        assert (response.status, b"is too large" in response.body) == (413, True)
    assert node.heads == []


async def test_whoami_describes_the_client_and_not_the_edge(registry: Any, edge: Any) -> None:
    own = await create_token(registry, "edge", "operate")
    web = await create_token(registry, "web", "register:default/web")
    async with serving(registry, "read") as node, edge(url(node), token=own) as client:
        with_token = (await client.request("GET", "/api/v1/whoami?services=default/web", headers=bearer(web))).json
        without = (await client.request("GET", "/api/v1/whoami")).json

    assert with_token["name"] == "web"
    assert with_token["services"] == {"default/web": ["read", "register"]}
    assert without["name"] is None
    assert without["somewhere"] == ["read"]


async def test_whoami_applies_the_stricter_policy_of_the_edge(registry: Any, edge: Any) -> None:
    async with serving(registry, "operate") as node, edge(url(node), anonymous="read") as client:
        assert (await client.request("GET", "/api/v1/whoami")).json["everywhere"] == ["read"]
