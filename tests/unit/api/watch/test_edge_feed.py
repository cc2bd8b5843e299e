"""An edge and its upstream nodes in one process: which states it accepts, and which requests it forwards."""

import asyncio
import contextlib
import dataclasses
import zlib
from collections.abc import AsyncIterator
from types import SimpleNamespace
from typing import Any

import msgspec
import pytest

from discovery.api import auth
from discovery.api.edge.forwarder import Link
from discovery.api.edge.upstream import Upstream
from discovery.api.handlers import feed
from discovery.api.watch import edge_feed, manager
from discovery.api.watch.pacing import Pacer
from discovery.api.watch.watcher import Watcher
from discovery.base import feature_levels, limits
from discovery.base.access import acl, host_tokens
from discovery.base.command import Meta, Put, PutToken, StartHistory, encode
from discovery.base.credentials import tokens
from discovery.base.errors import ConfigError, NotApplied
from discovery.base.model import Token
from discovery.base.reserved_keys.agents import NEW_CLUSTER, SETTINGS_KEY
from discovery.cluster.feed import edge_frames
from discovery.cluster.feed.frames import FeedError, Splitter
from discovery.cluster.feed.server import FeedHub
from discovery.cluster.store import Store
from discovery.cluster.store.recovery import with_new_history
from discovery.daemon.edge import feed_client
from discovery.daemon.edge.feed_client import FeedClient
from discovery.daemon.edge.replica import Replica
from discovery.daemon.edge.state_file import StateFile
from harness.api.registry import MemoryRegistry
from harness.api.server import serving
from harness.waiting import until

INSTANCE = "/api/v1/namespaces/default/services/web/instances/web-0"

EDGE = {edge_frames.LEVEL_HEADER: str(feature_levels.LEVEL)}


@dataclasses.dataclass
class Edge:
    """An edge without processes."""

    replica: Replica
    follower: FeedClient
    task: asyncio.Task[None]

    def knows(self, key: str) -> bool:
        return self.replica.store.key(key) is not None


@contextlib.asynccontextmanager
async def following(
    *nodes: Any, zone: str = "", token_file: str = "", store: Store | None = None, accept_history: str = ""
) -> AsyncIterator[Edge]:
    """Run an edge that follows the nodes of the given clients."""
    urls = [f"http://127.0.0.1:{client.port}" for client in nodes]
    replica = Replica("e1", FeedHub())
    if store is not None:
        replica.install(store, 0.0)
    follower = FeedClient(replica, urls, token_file, zone, accept_history)
    task = asyncio.create_task(follower.run())
    try:
        yield Edge(replica, follower, task)
    finally:
        task.cancel()
        with contextlib.suppress(asyncio.CancelledError, ConfigError):
            await task


def copy(registry: Any) -> Store:
    """Return a copy of the registry's state, as another node would have it."""
    return Store.load(registry.store.snapshot().chunks())


@pytest.mark.parametrize("query", ["", "?since=0"])
@pytest.mark.parametrize("headers", [{}, {edge_frames.LEVEL_HEADER: str(feature_levels.FLOOR - 1)}])
async def test_edge_below_the_floor_is_refused_with_the_remedy(client, headers, query) -> None:
    response = await client.request("GET", f"/api/v1/feed{query}", headers=headers)
    assert response.status == 409
    assert response.json["detail"] == feature_levels.refusal("this edge")


@pytest.mark.parametrize("has_state", [False, True])
async def test_edge_refuses_a_cluster_below_the_floor_until_it_is_upgraded(registry, client, has_state) -> None:
    before = copy(registry) if has_state else None
    await registry.write(Put("new", b""))
    registry.level = feature_levels.FLOOR - 1
    async with following(client, store=before) as edge:
        await until(lambda: list(edge.follower.conditions()))
        assert [condition.name for condition in edge.follower.conditions()] == ["old_cluster"]
        assert not edge.knows("new")
        with pytest.raises(NotApplied, match="stop all nodes"):
            edge.follower.followed_first()
        registry.level = feature_levels.FLOOR
        await until(lambda: edge.knows("new") and edge.follower.following)
        assert edge.follower.followed_first() == [edge.follower.url]


async def test_edge_follows_an_edge_that_has_reached_no_node(registry, client) -> None:
    await registry.write(Put("saved", b""))
    registry.level = 0
    async with following(client) as edge:
        await until(lambda: edge.knows("saved") and edge.follower.following)


async def test_edge_reads_the_state_once_and_then_every_change(registry, client) -> None:
    await registry.write(Put("before", b""))
    async with following(client) as edge:
        await until(lambda: edge.knows("before"))
        assert (await client.request("PUT", INSTANCE, {"address": "10.0.0.1", "ttl": 30})).status == 201
        await until(lambda: edge.replica.store.revision == registry.store.revision)
        assert edge.follower.snapshots == 1
        record = edge.replica.store.instance("default", "web", "web-0")
        assert record == registry.store.instance("default", "web", "web-0")
        assert edge.replica.store.brief_lease(record.lease).ttl_ms == 30_000


@pytest.mark.parametrize("connected", [True, False])
async def test_edge_reads_the_state_again_after_a_revision_too_large_for_a_frame(
    registry, client, monkeypatch, caplog, connected: bool
) -> None:
    """One revision changes all local instances of the agents that fail together."""
    monkeypatch.setattr(limits, "FEED_FRAME_BYTES_MAX", 50_000)
    before = copy(registry)
    if not connected:
        await registry.write(Put("large", bytes(60_000)))
    async with following(client, store=before) as edge:
        if connected:
            await until(lambda: edge.follower.following)
            await registry.write(Put("large", bytes(60_000)))
        await until(lambda: edge.knows("large"))
        await registry.write(Put("later", b""))
        await until(lambda: edge.knows("later"))
        assert edge.follower.snapshots == 1
    assert [record.message for record in caplog.records if record.levelname == "ERROR"] == []


async def test_edge_resumes_over_revisions_that_exceed_a_frame_only_together(registry, client, monkeypatch) -> None:
    monkeypatch.setattr(limits, "FEED_FRAME_BYTES_MAX", 50_000)
    before = copy(registry)
    for key in "abc":
        await registry.write(Put(key, bytes(30_000)))
    async with following(client, store=before) as edge:
        await until(lambda: edge.knows("c"))
        assert edge.follower.snapshots == 0


async def test_edge_receives_tokens_although_they_have_no_revision(registry, client) -> None:
    await registry.write(PutToken(Token("first", bytes(32), ("read",))))
    async with following(client) as edge:
        await until(lambda: edge.replica.store.token("first"))
        await registry.write(PutToken(Token("second", bytes(32), ("read",))))
        await until(lambda: edge.replica.store.token("second"))


async def test_edge_resumes_at_another_node_and_never_takes_an_older_state(registry) -> None:
    await registry.write(Put("old", b""))
    behind = MemoryRegistry()
    behind.store = copy(registry)
    await registry.write(Put("new", b""))
    async with serving(registry) as good, serving(behind) as bad, following(bad, good, store=copy(registry)) as edge:
        await until(lambda: edge.follower.following)
        await registry.write(Put("newest", b""))
        await until(lambda: edge.knows("newest"))
        assert edge.follower.snapshots == 0
        assert edge.follower.url.endswith(str(good.port))


@pytest.mark.parametrize("stale", [False, True])
async def test_edge_accepts_a_new_history_only_from_a_node_with_a_leader(registry, stale: bool) -> None:
    other = MemoryRegistry()
    other.store = Store()
    other.apply(StartHistory("h2"))
    other.stale_ms = 60_000 * stale
    await other.write(Put("restored", b""))
    async with serving(other) as client, following(client, store=copy(registry), accept_history="h2") as edge:
        if stale:
            await until(lambda: client.server.requests_count >= 4)
        else:
            await until(lambda: edge.knows("restored"))
        assert edge.replica.store.history == ("h1" if stale else "h2")


async def test_edge_does_not_take_the_previous_history_of_a_node_that_is_catching_up(registry) -> None:
    """Taking it would mark the cluster's current history as replaced, and the edge would then always reject that."""
    lagging = MemoryRegistry()
    lagging.store = with_new_history(copy(registry), "h0", 0)  # as after an earlier restore
    lagging.apply(Put(SETTINGS_KEY, NEW_CLUSTER.encode()))

    async def catch_up() -> None:
        lagging.store = copy(registry)

    lagging.barrier = catch_up
    async with serving(lagging) as client, following(client, store=copy(registry)) as edge:
        await until(lambda: edge.follower.following)
        assert (edge.replica.store.history, edge.follower.snapshots) == ("h1", 0)


@pytest.mark.parametrize("closed", [False, True])
async def test_unrelated_cluster_changes_neither_state_nor_access(registry, closed: bool) -> None:
    other = MemoryRegistry()
    other.store = Store()
    other.apply(StartHistory("h3"))
    async with (
        serving(other, "operate" if closed else "none") as client,
        following(client, store=copy(registry), accept_history="h2") as edge,
    ):
        edge.replica.anonymous = own_policy = "none" if closed else "operate"
        await until(lambda: client.server.requests_count >= 3)
        assert edge.replica.store.history == "h1"
        assert edge.replica.anonymous == own_policy


def new_cluster() -> MemoryRegistry:
    other = MemoryRegistry()
    other.store = Store()
    other.apply(StartHistory("h2"))
    return other


def conditions(edge: Edge) -> list[str]:
    return [condition.name for condition in edge.follower.conditions()]


@pytest.mark.parametrize("anonymous", ["none", "read"])
async def test_edge_reports_a_new_cluster_whether_or_not_that_needs_a_token(registry, anonymous: str) -> None:
    async with serving(new_cluster(), anonymous) as client, following(client, store=copy(registry)) as edge:
        await until(lambda: conditions(edge))
        assert conditions(edge) == ["other_cluster"]


@pytest.mark.parametrize("cluster", ["same", "restored", "accepted"])
async def test_edge_reports_its_token_if_it_would_follow_the_cluster_that_refuses_it(registry, cluster: str) -> None:
    own = copy(registry)
    if cluster == "restored":
        registry.store = with_new_history(copy(registry), "h3", 0)
    elif cluster == "accepted":
        registry = new_cluster()
    async with serving(registry, "none") as client, following(client, store=own, accept_history="h2") as edge:
        await until(lambda: conditions(edge))
        assert conditions(edge) == ["token"]


async def test_edge_reports_that_it_needs_a_token_although_anybody_may_read_services(registry) -> None:
    async with serving(registry, "read-services") as client, following(client, store=copy(registry)) as edge:
        await until(lambda: conditions(edge))
        (condition,) = edge.follower.conditions()
        assert "--allow register:system/agents" in condition.remedy
        assert edge.replica.anonymous == "read-services"


@pytest.mark.parametrize("anonymous", ["none", "read-services"])
async def test_closing_a_cluster_closes_a_chain_of_edges(registry, anonymous: str, monkeypatch) -> None:
    monkeypatch.setattr(auth, "RECHECK_INTERVAL_S", 0.01)
    first = Replica("e0", FeedHub())
    first.install(copy(registry))
    async with serving(first, "inherit") as client, following(client) as second:
        await until(lambda: second.follower.following)
        assert second.replica.anonymous == "operate"
        first.anonymous = anonymous
        await until(lambda: second.replica.anonymous == anonymous)


async def test_edge_reloads_the_state_after_compaction(registry, client, monkeypatch) -> None:
    monkeypatch.setattr(limits, "CHANGE_LOG_CHANGES_MAX", 4)
    store = copy(registry)
    for number in range(20):
        await registry.write(Put(f"k{number}", b""))
    async with following(client, store=store) as edge:
        await until(lambda: edge.knows("k19"))
        assert edge.follower.snapshots == 1


async def test_edge_leaves_a_leaderless_node_and_reports_its_staleness(registry) -> None:
    leaderless = MemoryRegistry()
    leaderless.store, leaderless.stale_ms = copy(registry), 60_000
    async with serving(registry) as good, serving(leaderless) as bad:
        async with following(bad, good) as edge:
            await until(lambda: edge.follower.following and edge.follower.url.endswith(str(good.port)))
            await until(lambda: not edge.replica.stale)
        async with following(bad, store=copy(registry)) as edge:
            edge.replica.install(copy(registry), 90.0)
            await until(lambda: edge.follower.following)
            assert edge.replica.staleness_ms() >= 60_000
            assert edge.replica.status().leader is None
            assert {"reads", "writes"} in [problem.areas for problem in edge.replica.readiness()]


async def test_edge_stays_at_a_node_during_a_slow_election(registry) -> None:
    registry.stale_ms = 2_700
    async with serving(registry) as first, serving(registry) as second, following(first, second) as edge:
        await until(lambda: edge.follower.following or edge.follower.switches)
        assert not edge.follower.switches


async def test_edge_does_not_log_each_turn_among_leaderless_nodes(registry, caplog) -> None:
    caplog.set_level("INFO")
    registry.stale_ms = 60_000
    async with serving(registry) as first, serving(registry) as second, following(first, second) as edge:
        await until(lambda: edge.follower.switches >= 3)
    assert "following http" not in caplog.text
    assert caplog.text.count("cannot follow any node") == 1


async def test_edge_rejects_a_cluster_with_another_zone(client) -> None:
    async with following(client, zone="corp.example") as edge:
        with pytest.raises(ConfigError, match=r"use --zone cluster\.local"):
            await asyncio.wait_for(edge.task, 30)


async def test_edge_rereads_its_token_file(registry, tmp_path) -> None:
    text, token = tokens.generate("edges", host_tokens.EDGE_RULES)
    await registry.write(PutToken(token))
    file = tmp_path / "token"
    file.write_text("edges.wrong\n")
    async with serving(registry, "none") as client, following(client, token_file=str(file)) as edge:
        await until(lambda: client.server.requests_count >= 2)
        assert not edge.follower.following
        file.write_text(text + "\n")
        await until(lambda: edge.follower.following)


@pytest.mark.parametrize("headers", [b"", b"X-Registry-Zone: cluster.local\r\n"])
async def test_edge_skips_a_server_that_is_not_a_node(registry, client, headers: bytes) -> None:
    """A proxy may return its own page with status 200 while the nodes behind it are down."""
    requested = asyncio.Event()

    async def page(reader: asyncio.StreamReader, writer: asyncio.StreamWriter) -> None:
        await reader.readuntil(b"\r\n\r\n")
        writer.write(b"HTTP/1.1 200 OK\r\nConnection: close\r\n" + headers + b"\r\nback soon")
        writer.close()
        requested.set()

    async with await asyncio.start_server(page, "127.0.0.1", 0) as server:
        [socket] = server.sockets
        async with following(SimpleNamespace(port=socket.getsockname()[1])) as edge:
            await asyncio.wait_for(requested.wait(), 30)
            edge.follower.servers.configured += (f"http://127.0.0.1:{client.port}",)
            await until(lambda: edge.follower.following)


async def test_new_token_is_accepted_by_an_edge_at_once(registry, client) -> None:
    async with following(client) as edge:
        await until(lambda: edge.follower.following)
        async with serving(edge.replica, "none") as own:
            for number in range(3):
                text, token = tokens.generate(f"one{number}", ("read",))
                await registry.write(PutToken(token))
                response = await own.request("GET", "/api/v1/namespaces", headers={"Authorization": f"Bearer {text}"})
                assert response.status == 200


def test_edge_saves_token_changes_to_disk(tmp_path) -> None:
    """Tokens have no revision. If they were not saved, a revoked token would be valid again after a restart."""
    config = SimpleNamespace(data_dir=str(tmp_path), edge=SimpleNamespace(token_file=""))
    replica = Replica("e1", FeedHub())
    replica.store.apply(encode(StartHistory("h1")), Meta(1, 1, 0))
    state_file = StateFile(config)
    for current in ((Token("one", bytes(32), ("read",)),), ()):
        replica.store.follow_tokens(current)
        asyncio.run(state_file.save(replica))
        again = Replica("e1", FeedHub())
        asyncio.run(state_file.load(again))
        assert again.store.tokens() == list(current)
    state_file.close()


# The node's side of the feed


async def test_unused_state_file_is_released(registry, client, monkeypatch) -> None:
    monkeypatch.setattr(edge_feed, "REUSE_S", 0.05)
    files = client.server.app.watches.files
    await client.request("GET", "/api/v1/feed", headers=EDGE)
    await until(lambda: not files._files)


async def test_feed_rejects_requests_that_it_cannot_resume(registry, client) -> None:
    assert (await client.request("GET", "/api/v1/feed?since=0&history=other", headers=EDGE)).status == 410
    assert (
        await client.request("GET", "/api/v1/feed?since=9999999&history=other", headers=EDGE)
    ).status == 410  # at once, not after 10 s
    assert (await client.request("GET", "/api/v1/feed?namespace=default", headers=EDGE)).status == 400
    registry.store = Store()
    assert (await client.request("GET", "/api/v1/feed", headers=EDGE)).status == 503


async def test_concurrent_edges_share_one_state_file(client) -> None:
    responses = await asyncio.gather(*(client.request("GET", "/api/v1/feed", headers=EDGE) for _ in range(20)))
    assert len({response.body for response in responses}) == 1
    assert edge_frames.unpack([responses[0].body]).history == "h1"
    assert responses[0].headers["X-Registry-Zone"] == "cluster.local"


async def test_last_frame_has_the_reason(registry, client) -> None:
    async with client.session.get(f"http://127.0.0.1:{client.port}/api/v1/feed?since=0", headers=EDGE) as response:
        splitter, frames = Splitter(), []
        registry.waiting.close()
        async for data in response.content.iter_any():
            frames += map(edge_frames.decode, splitter.push(data))
    assert isinstance(frames[0], edge_frames.State)
    assert frames[0].leader == "n1"
    assert frames[-1] == edge_frames.End("shutdown", "this node is shutting down; resume on another node")


async def test_large_frame_is_compressed(registry, client) -> None:
    since, value = registry.store.revision, b"x" * 10_000
    await registry.write(Put("a", value))
    url, headers = f"http://127.0.0.1:{client.port}/api/v1/feed?since={since}", EDGE
    async with client.session.get(url, headers=headers) as response:
        splitter = Splitter()
        while not (bodies := splitter.push(await response.content.readany())):
            pass
    assert value not in bodies[0]
    (row,) = edge_frames.decode(bodies[0]).rows
    assert row[10].value == value


@pytest.mark.parametrize("body", [b"", b"junk", zlib.compress(b"junk"), zlib.compress(bytes(20_000_000))], ids=len)
def test_corrupt_compressed_frame_is_an_error(body: bytes) -> None:
    with pytest.raises(FeedError, match="cannot decode"):
        edge_frames.decode(msgspec.msgpack.encode(edge_frames.Compressed(body)))


@pytest.mark.parametrize("is_write", [True, False])
async def test_client_of_an_edge_does_not_wait_for_the_next_round(registry, client, monkeypatch, is_write) -> None:
    monkeypatch.setattr(Pacer, "wait_s", lambda *_: 3_600)
    monkeypatch.setattr(manager, "TICK_S", 3_600)
    monkeypatch.setattr(feed_client, "READ_TIMEOUT_S", 3_600)  # or the edge would reconnect and catch up
    async with following(client) as edge:
        await until(lambda: edge.follower.following)
        if is_write:
            assert (await client.remote("10.0.0.9").request("PUT", "/api/v1/kv/a", b"1")).status == 200
        else:
            await registry.write(Put("a", b"1"))
            await edge.follower.latest_revision()
        await until(lambda: edge.knows("a"), 20)


# Redirects


async def test_edge_serves_reads_and_forwards_writes(registry, client) -> None:
    await registry.write(Put("a", b"1"))
    async with following(client) as edge:
        await until(lambda: edge.follower.following)
        async with serving(edge.replica, link=Link(Upstream(lambda: [edge.follower.url]))) as own:
            assert (await own.request("GET", "/api/v1/kv/a")).body == b"1"
            await registry.write(Put("a", b"2"))
            assert (await own.request("GET", "/api/v1/kv/a?consistency=strong")).body == b"2"
            assert registry.barriers == 1
            assert (await own.request("PUT", "/api/v1/kv/b", b"3")).status == 200
            assert registry.store.key("b").value == b"3"
            async with following(own) as second:  # an edge of an edge
                await until(lambda: second.knows("a"))


@pytest.mark.parametrize(("is_required", "anonymous"), [("true", "none"), ("false", "operate")])
async def test_edge_inherits_the_policy_of_an_old_node(
    registry, token_file, anonymous, is_required, monkeypatch
) -> None:
    monkeypatch.setattr(feed, "_policy_header", lambda call: {edge_frames.TOKEN_REQUIRED_HEADER: is_required})
    async with serving(registry, anonymous) as client, following(client, token_file=token_file) as edge:
        await until(lambda: edge.follower.following)
        assert edge.replica.anonymous == anonymous


@pytest.fixture
async def token_file(registry, tmp_path) -> str:
    text, token = tokens.generate("edges", host_tokens.EDGE_RULES)
    await registry.write(PutToken(token))
    (tmp_path / "token").write_text(text)
    return str(tmp_path / "token")


@pytest.mark.parametrize("anonymous", acl.ANONYMOUS)
@pytest.mark.parametrize("has_state", [True, False])
async def test_edge_needs_no_extra_request_to_learn_the_policy(registry, token_file, anonymous, has_state) -> None:
    async with (
        serving(registry, anonymous) as client,
        following(client, token_file=token_file, store=copy(registry) if has_state else None) as edge,
    ):
        await until(lambda: edge.follower.following)
        assert edge.replica.anonymous == anonymous
        assert client.server.requests_count == (1 if has_state else 2)


@pytest.mark.parametrize("anonymous", acl.ANONYMOUS)
async def test_edge_with_a_token_inherits_the_policy_of_another_edge(registry, token_file, anonymous) -> None:
    first = Replica("e0", FeedHub())
    first.install(copy(registry))
    first.anonymous = anonymous
    async with serving(first, "inherit") as client, following(client, token_file=token_file) as second:
        await until(lambda: second.follower.following)
        assert second.replica.anonymous == anonymous


async def test_edge_waits_longer_for_a_slow_feed_only_until_it_has_caught_up(registry, client, monkeypatch) -> None:
    run, feeds = Watcher.run, []

    async def run_late(watcher) -> None:
        feeds.append(watcher)
        await asyncio.sleep(2 * feed_client.READ_TIMEOUT_S)
        await run(watcher)

    monkeypatch.setattr(feed_client, "READ_TIMEOUT_S", 0.3)
    monkeypatch.setattr(feed_client, "LATE_S", 3_600)
    monkeypatch.setattr(Watcher, "run", run_late)
    before = copy(registry)
    await registry.write(Put("missed", b""))
    async with following(client, store=before) as edge:
        await until(lambda: edge.knows("missed"))
        count = len(feeds)
        await until(lambda: len(feeds) > count)


async def test_stale_node_does_not_bring_back_a_revoked_token(registry) -> None:
    leaked = Token("leaked", b"d" * 32, ("read",))
    replica = Replica("e1", FeedHub())
    replica.install(copy(registry), 0.0)
    replica.update_node_state(edge_frames.State("n1", 1, 0, 13, (), ()))
    replica.update_node_state(edge_frames.State("n1", 1, 9_000, 13, (), (leaked,)))
    assert "leaked" not in replica.store.token_table


async def test_tokens_of_a_stale_node_count_once_it_is_current(registry) -> None:
    token = Token("web", b"d" * 32, ("read",))
    replica = Replica("e1", FeedHub())
    replica.install(copy(registry), 0.0)
    replica.update_node_state(edge_frames.State("n1", 1, 9_000, 13, (), (token,)))
    replica.update_node_state(edge_frames.State("n1", 1, 0, 13))
    assert "web" in replica.store.token_table


async def test_edge_lags_while_a_large_frame_is_arriving(registry, client, monkeypatch) -> None:
    """An edge that counts as cut off may let its lease expire, which takes its live services out of DNS."""
    before = copy(registry)
    await registry.write(Put("large", b""))
    monkeypatch.setattr(Splitter, "push", lambda *_: [])  # the frame never ends
    async with following(client, store=before) as edge:
        await until(lambda: edge.replica.status().lagging)
        assert not edge.knows("large")


async def test_lagging_edge_does_not_wait_to_show_a_write(registry) -> None:
    replica = Replica("e1", FeedHub())
    replica.install(copy(registry), 10.0)
    replica.note_receiving()
    waiting = asyncio.create_task(replica.caught_up(registry.store.history, registry.store.revision + 1))
    await asyncio.sleep(0)
    assert waiting.done()
    assert waiting.result() is False
