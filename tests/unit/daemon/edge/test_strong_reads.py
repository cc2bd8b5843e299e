"""An edge confirms a strong read with any node that can."""

import asyncio
import contextlib
from types import SimpleNamespace

import pytest
from aiohttp import web

from discovery.base import feature_levels
from discovery.base.command import Meta, StartHistory, encode
from discovery.base.errors import Unavailable
from discovery.cluster.feed.server import FeedHub
from discovery.daemon.edge import feed_client
from discovery.daemon.edge.replica import Replica
from harness.waiting import until


@contextlib.asynccontextmanager
async def stub_node():
    """A node whose feed is silent, and that answers strong reads with ``status`` or, if that is None, not at all."""
    node = SimpleNamespace(status=200, reads=0, feeds=0)

    async def handle(request):
        is_feed = request.path == feed_client.PATH
        node.feeds, node.reads = node.feeds + is_feed, node.reads + (not is_feed)
        if is_feed or node.status is None:
            await asyncio.Event().wait()
        return web.Response(status=node.status, headers={"X-Registry-History": "h1", "X-Registry-Revision": "7"})

    runner = web.ServerRunner(web.Server(handle, handler_cancellation=True), shutdown_timeout=0.1)
    await runner.setup()
    await web.TCPSite(runner, "127.0.0.1", 0).start()
    node.url = f"http://127.0.0.1:{runner.addresses[0][1]}"
    try:
        yield node
    finally:
        await runner.cleanup()


@pytest.fixture
async def edge(monkeypatch):
    """A feed client, the node that it follows, and another node."""
    monkeypatch.setattr(feed_client, "READ_TIMEOUT_S", 3_600)
    replica = Replica("e1", FeedHub())
    replica.store.apply(encode(StartHistory("h1")), Meta(1, 1, 0, feature_levels.LEVEL))
    async with stub_node() as first, stub_node() as second:
        client = feed_client.FeedClient(replica, [first.url, second.url])
        following = asyncio.ensure_future(client.run())
        await until(lambda: first.feeds or second.feeds)
        yield (client, first, second) if first.feeds else (client, second, first)
        following.cancel()
        await asyncio.wait([following])


@pytest.mark.parametrize("status", [None, 503])
async def test_another_node_confirms_the_read_and_is_followed(edge, status) -> None:
    client, followed, other = edge
    followed.status = status
    assert await client.latest_revision() == 7
    await until(lambda: other.feeds)


async def test_concurrent_reads_share_a_request(edge) -> None:
    client, followed, _ = edge
    assert await asyncio.gather(*(client.latest_revision() for _ in range(200))) == [7] * 200
    assert followed.reads == 1
    await client.latest_revision()
    assert followed.reads == 2, "a later read must not get an earlier revision"


async def test_error_names_every_node(edge) -> None:
    client, followed, other = edge
    followed.status = other.status = 503
    with pytest.raises(Unavailable, match=f"{followed.url}: status 503.*{other.url}: status 503"):
        await client.latest_revision()
