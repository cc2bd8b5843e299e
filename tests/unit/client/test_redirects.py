"""No client follows a redirect, which could send its token to another server or in plain text."""

import asyncio
import contextlib
import ssl

import pytest

from discovery.api.edge.upstream import Request, Upstream
from discovery.base.credentials import client_tls
from discovery.client.async_http import AsyncClient
from discovery.client.http import Client
from discovery.client.watch import Watch, WatchRejected
from discovery.cluster.feed.server import FeedHub
from discovery.daemon.edge.feed_client import FeedClient
from discovery.daemon.edge.replica import Replica
from harness.cluster.certificates import Authority
from harness.fakes import http_server
from harness.waiting import until


@pytest.fixture
def secure(tmp_path, monkeypatch, server):
    """A trusted HTTPS server that redirects every request to the plain ``server``."""
    authority = Authority(tmp_path)
    files = authority.files("n1")
    authority.install(files, authority.issue("n1", "127.0.0.1"))
    monkeypatch.setenv(client_tls.CA_VARIABLE, str(files.ca))
    context = ssl.SSLContext(ssl.PROTOCOL_TLS_SERVER)
    context.load_cert_chain(files.cert, files.key)
    with http_server.server(context) as stub:
        stub.respond_with((307, {}, {"Location": f"{server.url}/x", "X-Registry-History": "h1"}))
        yield stub
    assert stub.requests
    assert server.requests == []


def test_blocking_client_refuses(secure) -> None:
    with Client([secure.url], "t.secret") as client:
        assert client.write("PUT", "/x", b"1").status == 307


async def test_async_client_refuses(secure) -> None:
    async with AsyncClient([secure.url], "t.secret") as client:
        assert (await client.send("GET", "/x")).status == 307


def test_watch_refuses(secure) -> None:
    with pytest.raises(WatchRejected, match="307"):
        Watch(Client([secure.url], "t.secret"), {}, None, print).run()


async def test_forwarder_refuses(secure) -> None:
    async with contextlib.AsyncExitStack() as stack:
        upstream = Upstream(lambda: [secure.url])
        stack.push_async_callback(upstream.close)
        assert (await upstream.send(Request("GET", "/x", {"Authorization": "Bearer t.secret"}))).status == 307


async def test_feed_client_refuses(secure) -> None:
    following = asyncio.ensure_future(FeedClient(Replica("e1", FeedHub()), [secure.url]).run())
    await until(lambda: len(secure.requests) >= 2)
    following.cancel()
    await asyncio.wait([following])
