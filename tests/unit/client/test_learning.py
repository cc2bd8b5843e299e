"""Every long-running user of the API outlives all the nodes that it was configured with."""

import asyncio
import contextlib
import inspect
import threading

import pytest

from discovery.api.request import member_news
from discovery.base.command import Put
from discovery.base.config.schema import Config
from discovery.base.credentials import tokens
from discovery.base.retry import server_list
from discovery.client import AsyncClient, Client, http
from discovery.client.servers import to_list
from discovery.client.watch import Watch
from discovery.cluster.feed.server import FeedHub
from discovery.daemon.edge.feed_client import FeedClient
from discovery.daemon.edge.replica import Replica
from discovery.daemon.edge.state_file import MEMBERS_FILE, StateFile
from harness.api.changing_nodes import changing_nodes
from harness.api.server import serving
from harness.waiting import until

ASK = {server_list.HEADER: "none"}


@pytest.fixture
async def nodes(monkeypatch):
    async with changing_nodes(monkeypatch) as nodes:
        yield nodes


async def call(function, *arguments, **options):
    """Call a method of either client."""
    result = await asyncio.to_thread(function, *arguments, **options)
    return await result if inspect.isawaitable(result) else result


@pytest.mark.parametrize("kind", [Client, AsyncClient])
async def test_client_that_only_sends_heartbeats(nodes, kind):
    client = kind(nodes.first, token=nodes.token)
    try:
        registration = await call(client.register, "web", address="10.0.0.1", ttl=1)
        await nodes.replace_all(client._servers)
        await until(lambda: registration.state == "registered")
    finally:
        await call(client.close)
    assert nodes.registry.store.instance("default", "web", registration.id) is None


@pytest.mark.parametrize("kind", [Client, AsyncClient])
async def test_client_that_only_watches(nodes, kind, monkeypatch):
    monkeypatch.setattr("discovery.client.watch_state.QUIET_S", 3600)
    client = kind(nodes.first, token=nodes.token)
    try:
        cache = await call(client.watch, "web")
        await nodes.replace_all(client._servers)
        nodes.registry.register("web-7")
        await until(lambda: [instance.id for instance in cache.instances()] == ["web-7"])
    finally:
        await call(client.close)


async def test_watch_command_misses_no_change(nodes):
    def on_batch(group):
        keys.extend(message["key"] for _, message in group if "key" in message)
        if "last" in keys:
            raise SystemExit

    def watch():
        with contextlib.suppress(SystemExit):
            Watch(http.Client(servers, nodes.reader), {"key_prefix": ""}, None, on_batch).run()

    keys, servers = [], to_list([nodes.first], learns=True)
    nodes.registry.apply(Put("first", b""))
    threading.Thread(target=watch, daemon=True).start()
    await nodes.replace_all(servers)
    nodes.registry.apply(Put("last", b""))
    await until(lambda: keys == ["first", "last"])


@contextlib.asynccontextmanager
async def edge(nodes, folder, url, accept_history=""):
    (folder / "token").write_text(nodes.reader)
    feed = FeedClient(Replica("e1", FeedHub()), [url], str(folder / "token"))
    with contextlib.closing(StateFile(Config(data_dir=str(folder)))) as file:
        file.load_members(feed.servers, accept_history)
        task = asyncio.create_task(feed.run())
        try:
            yield feed
            await file.save_members(feed.servers)
        finally:
            task.cancel()
            await asyncio.wait([task])


async def test_edge_restarts_after_its_configured_node_is_gone(nodes, tmp_path, caplog):
    async with edge(nodes, tmp_path, nodes.first) as feed:
        await nodes.replace_all(feed.servers)
    async with edge(nodes, tmp_path, nodes.first) as feed:
        assert set(feed.servers.order()) == set(nodes.running)
        await until(lambda: feed.following)
    async with edge(nodes, tmp_path, nodes.first, accept_history="other") as feed:
        assert feed.servers.order() == [nodes.first]
    (tmp_path / MEMBERS_FILE).write_bytes(b'{"members": [7')
    async with edge(nodes, tmp_path, nodes.first) as feed:
        assert feed.servers.order() == [nodes.first]
    assert "cannot load the saved members" in caplog.text


async def test_edge_returns_to_its_load_balancer(nodes, tmp_path, monkeypatch):
    monkeypatch.setattr(server_list, "RETURN_S", 0.1)
    front = await nodes.start(is_member=False)
    async with edge(nodes, tmp_path, front) as feed:
        feed.servers.resume(server_list.Known(is_direct=True))  # plain HTTP on loopback is otherwise not learned
        await until(lambda: feed.servers.known.fronts == (front,))
        app = nodes.running[front].api.server.app
        app.watches.closed()
        await until(lambda: feed.switches >= 2 and feed.following and feed.url == front)


async def test_members_are_announced_once_and_only_to_authorized_clients(nodes):
    async def announced(path, token, headers=ASK):
        response = await api.request(
            "GET", path, None, {**headers, **({"Authorization": f"Bearer {token}"} if token else {})}
        )
        return set(response.headers.get(server_list.HEADER, "").split())

    api, web = nodes.running[nodes.first].api, "/api/v1/namespaces/default/services/web/instances"
    await asyncio.sleep(member_news.REFRESH_S)
    assert await announced(web, nodes.token) == await announced(f"{web}/absent", nodes.token) == set(nodes.running)
    known = {server_list.HEADER: server_list.digest(nodes.registry.store.history, nodes.running)}
    assert await announced(web, nodes.token, known) == await announced(web, nodes.token, {}) == set()
    for path, token in (
        (web, ""),
        (web, "web.wrong"),
        ("/healthz", ""),
        ("/nowhere", ""),
        ("/api/v1/kv/a", nodes.token),
    ):
        assert await announced(path, token) == set()


async def test_holder_of_a_nodes_local_token_learns_nothing(nodes):
    text, token = tokens.generate("local", ("operate",))
    async with serving(nodes.registry, "none", token) as api:
        response = await api.request("GET", "/api/v1/cluster", None, {**ASK, "Authorization": f"Bearer {text}"})
    assert (response.status, server_list.HEADER in response.headers) == (200, False)
