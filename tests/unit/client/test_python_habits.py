"""Both clients behave as ordinary libraries do: in their values, callbacks, background failures and closing."""

import asyncio
import copy
import dataclasses
import inspect
import json
import pickle
import signal
import subprocess
import sys

import pytest

import discovery.client as library
from discovery.client import AsyncClient, Client, async_http, http, watch_state
from harness.waiting import until

VIEW = {"namespace": "default", "service": "web", "id": "a", "addresses": ["10.0.0.1"], "status": "ready"}
VIEW |= {"ports": [{"name": "http", "port": 80}], "tags": [], "meta": {"v": "1"}, "weight": 1, "priority": 0}
REGISTERED = (200, VIEW | {"lease": {"id": "1", "ttl": 1}, "ttl": 1, "missing": []})
SYNCED = (200, b'{"kind": "synced", "revision": 5}\n')
LOGOUT = "/v1/acl/logout"
COPIERS = [copy.copy, copy.deepcopy, lambda value: pickle.loads(pickle.dumps(value))]


async def done(result):
    return await result if inspect.isawaitable(result) else result


@pytest.fixture(params=[Client, AsyncClient])
async def connect(request):
    clients = []

    def create(*arguments, **options):
        clients.append(request.param(*arguments, **options))
        return clients[-1]

    yield create
    for client in clients:
        await done(client.close())


@pytest.fixture
def jwt_file(tmp_path):
    file = tmp_path / "jwt"
    file.write_text("header.claims.signature")
    return file


def grant(token, renew_after=100):
    return 200, {"token": token, "renew_after": renew_after}


def logouts(server):
    return [request.headers["Authorization"] for request in server.requests if request.path == LOGOUT]


@pytest.fixture
def selection(server):
    server.respond_with((200, {"instances": [VIEW | {"mirror": {"sync": "consul/a"}}]}))
    with Client(server.url) as client:
        return client.select("web")


@pytest.mark.parametrize("copier", COPIERS)
def test_values_can_be_copied(selection, copier):
    for value in (selection, library.KeyValue("k", b"v", 1, 1, 1)):
        assert copier(value) == value


def test_values_can_be_dumped_as_json(selection):
    document = json.loads(json.dumps(dataclasses.asdict(selection)))
    assert document["groups"][0]["instances"][0]["ports"] == {"http": 80}
    assert json.dumps(selection.groups[0].instances[0].meta) == '{"v": "1"}'


def test_caller_cannot_change_an_instance_that_a_cache_shares():
    meta = library.Instance.from_json(VIEW).meta
    with pytest.raises(TypeError):
        meta["v"] = "2"
    with pytest.raises(TypeError):
        meta |= {"v": "2"}


@pytest.mark.parametrize("copier", COPIERS)
def test_exceptions_can_be_copied(copier):
    for kind in library.DiscoveryError.__subclasses__():
        assert repr(copier(kind("why"))) == repr(kind("why"))
    assert copier(library.Forbidden("why", 403)).status == 403


@pytest.mark.parametrize("status", [429, 502, 503, 504])
async def test_both_clients_fail_over(connect, server, second_server, status):
    server.respond_with((status, {}))
    second_server.respond_with((200, {"instances": [VIEW]}))
    assert await done(connect([server.url, second_server.url]).instances("web"))
    assert len(server.requests) == 1


@pytest.mark.parametrize(
    ("response", "start"),
    [
        pytest.param(REGISTERED, lambda client: client.register("web"), id="registration"),
        pytest.param(REGISTERED, lambda client: client.register_many([{"service": "web"}]), id="group"),
        pytest.param(SYNCED, lambda client: client.watch("web"), id="cache"),
    ],
)
async def test_background_failure_is_reported(connect, server, monkeypatch, caplog, response, start):
    def fail(*_, **__):
        raise RuntimeError("a patched library")

    server.respond_with(response)
    work = await done(start(connect(server.url)))
    monkeypatch.setattr(http.Client, "send", fail)
    monkeypatch.setattr(async_http.AsyncClient, "perform", fail)

    await until(lambda: "RuntimeError: a patched library" in str(work.error))
    assert "RuntimeError: a patched library" in caplog.text


async def test_task_that_the_application_cancels_is_reported(server):
    server.respond_with(SYNCED)
    async with AsyncClient(server.url) as client, client.watch("web") as cache:
        [task] = [task for task in asyncio.all_tasks() if task.get_name() == "discovery-watch"]
        task.cancel()
        await until(lambda: "was cancelled" in str(cache.error))
        assert not cache.connected


async def test_stale_cache_warns_once(connect, server, monkeypatch, caplog):
    monkeypatch.setattr(watch_state, "WARN_AFTER_S", 0, raising=False)
    caplog.set_level("INFO", "discovery.client")
    server.respond_with(SYNCED, (503, {}), (503, {}), SYNCED)
    await done(connect(server.url).watch("web"))

    await until(lambda: "is current again" in caplog.text)
    assert caplog.text.count("the cache of the instances of web is stale") == 1


async def test_async_callback_is_refused(connect, server):
    async def callback(*_):
        pass

    client = connect(server.url)
    for watch in (client.watch, client.kv.watch):
        with pytest.raises(library.InvalidArgument, match="on_change"):
            watch("web", wait=False, on_change=callback)
    with pytest.raises(library.InvalidArgument, match="on_lost"):
        client.lock("a", on_lost=callback)


async def test_callback_that_returns_a_coroutine_is_reported(connect, server, caplog):
    server.respond_with(SYNCED)
    await done(connect(server.url).watch("web", on_change=lambda _: asyncio.sleep(0)))
    assert "is not awaited" in caplog.text


async def test_close_drains_all_registrations_at_once(connect, server):
    def draining():
        return {request.path for request in server.requests if b"draining" in request.body}

    server.respond_with(REGISTERED)
    client = connect(server.url)
    registrations = [await done(client.register("web", id=id, drain=600)) for id in "abc"]
    closing = asyncio.create_task(asyncio.to_thread(client.close) if isinstance(client, Client) else client.close())
    try:
        await until(lambda: len(draining()) == 3)
    finally:
        for registration in registrations:
            registration._state.leave(skip_drain=True)
        await closing


async def test_group_tells_the_local_agent_first_that_it_stops(connect, server, second_server):
    server.respond_with((503, {}))
    second_server.respond_with(REGISTERED)
    group = await done(connect([server.url, second_server.url]).register_many([{"service": "web"}]))
    await done(group.close())
    assert server.requests[-1].method == "DELETE"


async def test_close_logs_out_once_after_deregistering(connect, server, jwt_file):
    server.respond_with(grant("a"), REGISTERED)
    client = connect(server.url, jwt_file=jwt_file)
    await done(client.register("web"))
    await done(client.close())
    await done(client.close())
    assert logouts(server) == ["Bearer a"]
    assert server.requests[-2].method == "DELETE"


async def test_close_logs_out_a_replaced_token(connect, server, jwt_file):
    server.respond_with(grant("a", renew_after=0), (404, {}), grant("b"), (404, {}), (200, {}))
    client = connect(server.url, jwt_file=jwt_file)
    await done(client.kv.get("k"))
    await done(client.kv.get("k"))
    await done(client.close())
    assert logouts(server) == ["Bearer b", "Bearer a"]


async def test_failed_logout_is_logged_and_not_repeated(connect, server, jwt_file, caplog):
    server.respond_with(grant("a"), (404, {}), (503, {}))
    client = connect(server.url, jwt_file=jwt_file)
    await done(client.kv.get("k"))
    await done(client.close())
    assert logouts(server) == ["Bearer a"]
    assert "cannot log out" in caplog.text


FORKING = """
import os, sys
from discovery.client import Client

client = Client(sys.argv[1], jwt_file=sys.argv[2])
client.kv.get("first")
reader, writer = os.pipe()
role = "parent" if os.fork() else "child"
if role == sys.argv[3]:
    client.close()
    os.write(writer, b"x")
else:
    os.read(reader, 1)
    client.kv.get("last")  # and exit without closing
"""


@pytest.mark.parametrize("first", ["parent", "child"])
def test_last_process_with_a_token_logs_out_at_its_exit(server, jwt_file, first):
    server.respond_with(grant("a"), (404, {}), (404, {}), (200, {}))
    subprocess.run([sys.executable, "-c", FORKING, server.url, jwt_file, first], stdout=subprocess.PIPE, check=True)
    assert logouts(server) == ["Bearer a"]
    assert "/kv/last" in server.requests[-2].path


TERMINATED = """
import asyncio, inspect, signal, sys
from discovery.client import {kind}, login, stop_signal

login.LOGOUT_TIMEOUT_S = stop_signal.EXIT_HANDLER_S = 60

async def main():
    registration = {kind}(sys.argv[1], jwt_file=sys.argv[2]).register("web", drain={drain})
    if inspect.isawaitable(registration):
        await registration
    signal.raise_signal(signal.SIGTERM)
    await asyncio.sleep(60)

asyncio.run(main())
"""


@pytest.mark.parametrize(("kind", "drain"), [("Client", None), ("Client", 0), ("AsyncClient", None)])
def test_process_logs_out_before_sigterm_ends_it(server, jwt_file, kind, drain):
    server.respond_with(grant("a"), REGISTERED)
    program = TERMINATED.format(kind=kind, drain=drain)
    assert subprocess.call([sys.executable, "-c", program, server.url, jwt_file]) == -signal.SIGTERM
    assert logouts(server) == ["Bearer a"]
    assert server.requests[-2].method == "DELETE"


def run_command(jwt_file, *servers):
    options = [f"--server={server.url}" for server in servers]
    argv = [sys.executable, "-m", "discovery", "kv", "get", "k", "--jwt-file", jwt_file, *options]
    return subprocess.run(argv, capture_output=True, text=True, check=False)


def test_command_reports_a_failed_logout(server, jwt_file):
    server.respond_with(grant("a"), (200, {}), (404, {}), (503, {}))
    assert "cannot log out" in run_command(jwt_file, server).stderr
    assert logouts(server) == ["Bearer a"]


def test_command_reports_a_quota_after_asking_each_server_once(server, second_server, jwt_file):
    for each in (server, second_server):
        each.respond_with((429, {"detail": "the cluster has too many tokens"}, {"Retry-After": "60"}))
    assert "the cluster has too many tokens" in run_command(jwt_file, server, second_server).stderr
    assert len(server.requests) == 1
    assert len(second_server.requests) == 1
