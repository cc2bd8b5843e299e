"""Calls by name with requests, httpx and aiohttp, to providers that fail in each way."""

import asyncio
import contextlib
import itertools
import os
import queue
import signal
import ssl
import threading
import time
from http.server import BaseHTTPRequestHandler, ThreadingHTTPServer

import aiohttp
import httpx
import pytest

from discovery.client import AsyncClient, Client, InvalidArgument, NoInstances
from discovery.security import ca
from harness.cluster.callers import FAILURES, LIBRARIES, caller, lift_time_limits
from harness.cluster.nodes import HOST, free_port
from harness.waiting import eventually, until

FROZEN_S = 10  # a timeout that only a frozen instance may reach
each_library = pytest.mark.parametrize("library", LIBRARIES)
_names = (f"orders-{number}" for number in itertools.count())


class Handler(BaseHTTPRequestHandler):
    protocol_version = "HTTP/1.1"
    disable_nagle_algorithm = True

    def respond(self):
        server = self.server
        if "Transfer-Encoding" in self.headers:
            body = b"".join(iter(self.rfile.readline, b"0\r\n")) + self.rfile.readline()
        else:
            body = self.rfile.read(int(self.headers.get("Content-Length", 0)))
        server.requests.append((self.command, self.headers, body))
        if server.fault == "freeze":
            server.stopped.wait()
        self.close_connection = bool(server.fault)
        if server.fault in ("die", "freeze"):
            return
        self.send_response(307 if self.path == "/moved" else 200)
        self.send_header("Location", "/")
        self.send_header("Content-Length", str(len(server.text) + (server.fault == "truncate")))
        self.end_headers()
        self.wfile.write(server.text.encode())

    do_GET = do_POST = do_PUT = respond

    def log_message(self, *_):
        pass


@pytest.fixture(autouse=True)
def patience(monkeypatch):
    lift_time_limits(monkeypatch)


@pytest.fixture
def name():
    return next(_names)


@pytest.fixture
def provide(node, name):
    """Return a function that starts and registers a provider. One with a fault is preferred to all others."""
    with contextlib.ExitStack() as stack:

        def start(fault="", tls=None, service=name):
            server = stack.enter_context(ThreadingHTTPServer((HOST, free_port()), Handler))
            server.fault, server.text, server.requests, server.stopped = fault, fault or "ok", [], threading.Event()
            server.handle_error = lambda *_: None
            if tls:
                server.socket = tls.wrap_socket(server.socket, server_side=True)
            if fault == "refuse":
                server.server_close()
            else:
                threading.Thread(target=server.serve_forever, args=(0.01,)).start()
                stack.callback(server.shutdown)
                stack.callback(server.stopped.set)
            id = f"i{server.server_port}"
            weight = 65535 if fault else 1
            assert node.register(service, id, HOST, port=server.server_port, weight=weight, ttl=None).status == 201
            return server

        yield start


@each_library
def test_call_reaches_an_instance_with_only_the_name_of_its_service(library, name, provide, agent):
    provider = provide()
    eventually(lambda: agent.query(f"{name}.default").answers)
    with caller(library, [name]) as call:
        assert call("GET", f"http://{name}/moved", None) == ("ok", f"http://{name}/")
        assert call("GET", f"http://{name}.default.svc.cluster.local/", None).text == "ok"
    _, headers, _ = provider.requests[0]
    assert headers["Host"] == name
    assert "Authorization" not in headers


@each_library
@pytest.mark.parametrize("fault", ["refuse", "die", "truncate", pytest.param("freeze", marks=pytest.mark.long)])
def test_get_survives_a_failed_instance_which_is_then_avoided(library, name, provide, fault):
    failing, _ = provide(fault), provide()
    with caller(library, [name], timeout_s=FROZEN_S if fault == "freeze" else 30) as call:
        assert call("GET", f"http://{name}/", None).text == "ok"
        assert call("GET", f"http://{name}/", None).text == "ok"
    assert len(failing.requests) == (fault != "refuse")


@each_library
def test_post_with_a_stream_goes_elsewhere_if_it_was_not_sent(library, name, provide):
    _, working = provide("refuse"), provide()
    with caller(library, [name]) as call:
        assert call("POST", f"http://{name}/", iter([b"payload"])).text == "ok"
    [(_, _, body)] = working.requests
    assert b"payload" in body


@each_library
@pytest.mark.parametrize(("method", "is_stream"), [("POST", False), ("PUT", True)])
def test_request_that_cannot_be_repeated_is_delivered_once(library, name, provide, method, is_stream):
    failing, working = provide("die"), provide()
    with caller(library, [name]) as call, pytest.raises(FAILURES):
        call(method, f"http://{name}/", iter([b"payload"]) if is_stream else b"payload")
    assert len(failing.requests) == 1
    assert working.requests == []


@each_library
def test_put_is_repeated_with_its_body(library, name, provide):
    _, working = provide("die"), provide()
    with caller(library, [name]) as call:
        call("PUT", f"http://{name}/", b"payload")
    assert [body for _, _, body in working.requests] == [b"payload"]


@each_library
def test_service_without_instances_raises_the_connection_error_of_the_library(library, name, secured):
    with caller(library, [name]) as call, pytest.raises(FAILURES, match=f"discovery explain {name}") as raised:
        call("GET", f"http://{name}/", None)
    assert isinstance(raised.value.__cause__, NoInstances)


@each_library
def test_tls_verifies_the_name_of_the_service_also_on_an_open_connection(library, name, provide, node, tmp_path):
    authority = ca.new_authority("test", 1, time.time())
    pair = ca.issue(authority, ca.Subject(name), 1, time.time())
    (tmp_path / "ca.pem").write_bytes(authority.cert)
    (tmp_path / "provider.pem").write_bytes(pair.cert + pair.key)
    tls = ssl.create_default_context(ssl.Purpose.CLIENT_AUTH)
    tls.load_cert_chain(tmp_path / "provider.pem")
    provider = provide(tls=tls)
    node.register(f"{name}-other", "a", HOST, port=provider.server_port, ttl=None)

    with caller(library, [name, f"{name}-other"], ca_file=str(tmp_path / "ca.pem")) as call:
        assert call("GET", f"https://{name}/", None).text == "ok"
        with pytest.raises(FAILURES, match=r"(?i)hostname (mismatch|\S+ doesn.t match)"):
            call("GET", f"https://{name}-other/", None)


@pytest.mark.long
async def test_total_timeout_of_aiohttp_makes_it_avoid_a_frozen_instance(name, provide):
    provide("freeze")
    provide()
    async with AsyncClient() as client, aiohttp.ClientSession(middlewares=[client.aiohttp_middleware(name)]) as session:
        with pytest.raises(TimeoutError):
            await session.get(f"http://{name}/", timeout=aiohttp.ClientTimeout(total=FROZEN_S))
        async with session.get(f"http://{name}/") as response:
            assert await response.text() == "ok"


def test_setup_for_the_wrong_library_or_client_names_the_right_one(name, secured):
    with Client() as client, httpx.Client() as http:
        with pytest.raises(InvalidArgument, match="with asyncio, use AsyncClient"):
            client.mount(httpx.AsyncClient(), [name])
        with pytest.raises(InvalidArgument, match="Client for a blocking session"):
            AsyncClient().mount(http, [name])
        with pytest.raises(InvalidArgument, match=r"httpx\.AsyncClient needs the mounts of an AsyncClient"):
            asyncio.run(httpx.AsyncClient(mounts=client.httpx_mounts([name])).get(f"http://{name}/"))


def test_pick_excludes_instances(name, provide):
    provide("refuse")
    provide()
    with Client() as client, client.watch(name) as cache:
        for pick in (cache.pick, lambda **options: client.pick(name, **options)):
            first = pick()
            second = pick(exclude=first)
            assert second.id != first.id
            with pytest.raises(NoInstances):
                pick(exclude=[first, second])
            with pytest.raises(InvalidArgument):
                pick(exclude=first.id)


def test_callback_gets_each_change_of_the_ready_instances_even_after_it_failed(name, node, caplog):
    seen = queue.Queue()

    def on_change(instances):
        seen.put([instance.id for instance in instances])
        raise RuntimeError("a fault of the application")

    with Client() as client, client.watch(name, on_change=on_change):
        assert seen.get_nowait() == []
        node.register(name, "starting", HOST, status="not_ready", ttl=None)
        node.register(name, "ready", HOST, ttl=None)
        assert seen.get(timeout=30) == ["ready"]
    assert "a fault of the application" in caplog.text


def test_cache_of_keys_follows_writes_and_a_restore(name, node, agent):
    with Client(node.url, token=node.token) as writer, Client() as client:
        writer.kv.put(f"{name}/a", "1")
        writer.kv.put(f"{name}-unrelated", "1")
        backup, saved = node.request("GET", "snapshot").body, writer.kv.items(f"{name}/")
        eventually(lambda: client.kv.get(f"{name}-unrelated"))
        with client.kv.watch(f"{name}/") as keys:
            assert keys.items() == saved

            writer.kv.put(f"{name}/b", "2")
            writer.kv.delete(f"{name}/a")
            eventually(lambda: keys.get(f"{name}/a") is None)
            assert keys.items() == writer.kv.items(f"{name}/")

            assert node.request("PUT", "snapshot?force=true", backup).status == 200
            eventually(lambda: [item.key for item in keys.items()] == [f"{name}/a"])


async def test_asyncio_cache_of_keys_calls_back(name, secured):
    seen = []
    async with AsyncClient() as client, client.kv.watch(name, on_change=seen.append):
        await client.kv.put(name, "1")
        await until(lambda: len(seen) == 2)
    assert [[item.text for item in items] for items in seen] == [[], ["1"]]


async def test_closed_asyncio_cache_keeps_no_connection_to_a_silent_server(name, node):
    files = set(os.listdir("/proc/self/fd"))
    async with AsyncClient() as client:
        cache = await client.watch(name)
        node.signal_processes(signal.SIGSTOP)
        try:
            await cache.close()
            await until(lambda: len(os.listdir("/proc/self/fd")) <= len(files), 10, "the end of the connection")
        finally:
            node.signal_processes(signal.SIGCONT)
