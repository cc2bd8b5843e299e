"""Both public clients against stub servers: settings, errors, retries, caches and imports."""

import asyncio
import inspect
import json
import socket
import ssl
import subprocess
import sys
from collections.abc import AsyncIterator, Callable
from pathlib import Path
from typing import Any

import pytest

import discovery.client as library
from discovery.base.retry import server_list
from discovery.client import AsyncClient, Client, InvalidArgument, cache_state, operations, profile, watch_state
from harness.cluster.certificates import Authority
from harness.cluster.nodes import free_port
from harness.fakes import http_server
from harness.waiting import eventually

EMPTY = (200, {"instances": []})
VIEW = {"namespace": "default", "service": "web", "addresses": ["10.0.0.1"], "ports": [], "status": "ready"}
VIEW |= {"tags": [], "meta": {}, "weight": 1, "priority": 0}


async def done(result: Any) -> Any:
    """Return the result of a call to either client."""
    return await result if inspect.isawaitable(result) else result


@pytest.fixture(params=[Client, AsyncClient])
async def connect(request: pytest.FixtureRequest) -> AsyncIterator[Callable[..., Any]]:
    clients = []

    def create(*arguments: Any, **options: Any) -> Any:
        clients.append(request.param(*arguments, **options))
        return clients[-1]

    yield create
    for client in clients:
        await done(client.close())


def stream(*ids: str, synced: bool = True, staleness_ms: int = 0) -> tuple[int, bytes, dict[str, str]]:
    lines = [{"kind": "put", "resource": "instance", "id": id, "instance": {**VIEW, "id": id}} for id in ids]
    lines += [{"kind": "synced"}] * synced
    body = "".join(json.dumps({**line, "revision": 5}) + "\n" for line in lines)
    return 200, body.encode(), {"X-Registry-Staleness-Ms": str(staleness_ms)}


@pytest.mark.parametrize(
    ("status", "error"),
    [
        (400, library.InvalidRequest),
        (401, library.Unauthorized),
        (403, library.Forbidden),
        (409, library.Conflict),
        (503, library.Unavailable),
    ],
)
async def test_error_response_raises_its_type(connect: Any, server: Any, status: int, error: type[Exception]) -> None:
    server.respond_with((status, {"detail": "the cause"}))
    client = connect(server.url, timeout=1 if status == 503 else 60)
    for call in (client.instances, client.register, client.watch):
        with pytest.raises(error, match=None if status == 503 else "the cause"):
            await done(call("web"))


async def test_page_from_another_program_is_reported(connect: Any, server: Any) -> None:
    server.respond_with((200, b"<html>"))
    with pytest.raises(library.UnexpectedResponse, match="is it a discovery server"):
        await done(connect(server.url).instances("web"))


@pytest.mark.parametrize("status", [200, 404])
async def test_response_of_another_program_is_no_value(connect: Any, server: Any, status: int) -> None:
    server.is_foreign = True
    server.respond_with((status, b"{}"))
    client = connect(server.url)
    with pytest.raises(library.UnexpectedResponse, match="not a discovery server"):
        await done(client.kv.get("color"))
    with pytest.raises(library.UnexpectedResponse, match="not a discovery server"):
        await done(client.kv.delete("color"))


async def test_write_that_reaches_no_server_is_not_unknown(connect: Any) -> None:
    port = free_port()
    with pytest.raises(library.Unavailable, match=f"http://127.0.0.1:{port}") as failure:
        await done(connect(f":{port}", timeout=0.1).kv.put("a", "1"))
    assert not isinstance(failure.value, library.OutcomeUnknown)
    assert "the write was not sent" in str(failure.value)


async def test_write_that_times_out_is_unknown(connect: Any, server: Any) -> None:
    with server.gate, pytest.raises(library.OutcomeUnknown, match="its outcome is unknown"):
        await done(connect(server.url, timeout=1).kv.put("a", "1"))


@pytest.mark.parametrize(("first", "is_unknown"), [(503, False), (504, True), (502, True), (500, True)])
async def test_later_refusals_do_not_settle_a_write(connect: Any, server: Any, first: int, is_unknown: bool) -> None:
    not_applied = {"type": "/problems/not-applied"}
    server.respond_with((first, not_applied if first == 503 else {}), (503, not_applied))
    with pytest.raises(library.Unavailable) as failure:
        await done(connect(server.url, timeout=2).kv.put("a", "1"))
    assert len(server.requests) > 1
    assert isinstance(failure.value, library.OutcomeUnknown) == is_unknown
    assert str(failure.value).count("its outcome is unknown") == is_unknown


async def test_retried_write_keeps_its_idempotency_key(connect: Any, server: Any) -> None:
    server.respond_with((504, {}), (429, {}), (200, {"revision": 7}))
    assert await done(connect(server.url).kv.put("a", "1")) == 7
    assert [request.headers["Idempotency-Key"] for request in server.requests[1:]] == [
        server.requests[0].headers["Idempotency-Key"]
    ] * 2


async def test_retried_registration_keeps_its_idempotency_key(connect: Any, server: Any) -> None:
    """Otherwise an attempt that is applied late would replace the lease of the one that succeeded."""
    server.respond_with((504, {}), (200, {"lease": {"id": "1", "ttl": 60}}))
    await done(connect(server.url).register("web"))
    assert server.requests[0].headers["Idempotency-Key"] == server.requests[1].headers["Idempotency-Key"]


async def test_registration_can_start_during_an_outage(connect: Any, server: Any) -> None:
    server.respond_with((503, {}))
    registration = await done(connect(server.url).register("web", wait=False, drain=0))
    await asyncio.to_thread(eventually, lambda: registration.state == "retrying" and "503" in registration.error)
    server.respond_with((200, {"lease": {"id": "1", "ttl": 60}}))
    await asyncio.to_thread(eventually, lambda: registration.state == "registered")
    await done(registration.close())
    assert [(request.method, request.body) for request in server.requests[-2:]] == [
        ("PUT", b'{"status":"draining"}'),
        ("DELETE", b""),
    ]


async def test_server_that_hangs_is_skipped(connect: Any, server: Any, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr("discovery.client.base.SERVER_TIMEOUT_S", 0.2)
    monkeypatch.setattr(watch_state, "SERVER_TIMEOUT_S", 0.2)
    with socket.create_server(("127.0.0.1", 0)) as silent:
        servers = [f":{silent.getsockname()[1]}", server.url]
        server.respond_with(EMPTY)
        assert await done(connect(servers).instances("web")) == []
        server.respond_with(stream("a"))
        assert (await done(connect(servers).watch("web"))).pick().id == "a"


async def test_profile_supplies_servers_ca_and_a_rotating_token(
    connect: Any, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    authority = Authority(tmp_path)
    files = authority.files("n1")
    authority.install(files, authority.issue("n1", "127.0.0.1"))
    context = ssl.SSLContext(ssl.PROTOCOL_TLS_SERVER)
    context.load_cert_chain(files.cert, files.key)
    token = tmp_path / "token"
    token.write_bytes(b"\xef\xbb\xbffirst\r\n")
    monkeypatch.setenv(profile.VARIABLE, str(tmp_path / "client.toml"))
    with http_server.server(context) as server:
        profile.write(tmp_path / "client.toml", profile.Profile((server.url,), files.ca, token))
        server.respond_with(EMPTY)
        client = connect()
        await done(client.instances("web"))
        token.write_text("second")
        await done(client.instances("web"))
        await done(client.close())
    assert [request.headers["Authorization"] for request in server.requests] == ["Bearer first", "Bearer second"]


@pytest.mark.parametrize(
    "options",
    [{"servers": "ftp://a"}, {"token": "a\nsecret"}, {"token_file": "/none"}, {"ca_file": "/none"}, {"timeout": 0}],
)
async def test_invalid_setting_is_rejected(connect: Any, options: dict[str, Any]) -> None:
    with pytest.raises(InvalidArgument) as caught:
        connect(**options)
    assert "secret" not in str(caught.value)


@pytest.mark.parametrize("options", [{"ttl": "soon"}, {"port": 70000}, {"status": "up"}, {"meta": {"a": object()}}])
async def test_invalid_registration_is_not_sent(connect: Any, server: Any, options: dict[str, Any]) -> None:
    with pytest.raises(InvalidArgument):
        connect(server.url).register("web", **options)
    assert server.requests == []


async def test_cache_keeps_its_state_until_a_reload_is_complete(connect: Any, server: Any) -> None:
    server.respond_with(stream("a"), (410, {}), stream("b", synced=False), (503, {}))
    cache = await done(connect(server.url).watch("web"))
    await asyncio.to_thread(eventually, lambda: len(server.requests) >= 4)
    assert ([instance.id for instance in cache.instances()], cache.connected) == (["a"], False)
    server.respond_with(stream("c"))
    await asyncio.to_thread(eventually, lambda: [instance.id for instance in cache.instances()] == ["b", "c"])


async def test_cache_leaves_a_node_without_a_leader(connect: Any, server: Any, second_server: Any) -> None:
    server.respond_with(stream("a", staleness_ms=90_000))
    second_server.respond_with((503, {}))
    cache = await done(connect([server.url, second_server.url]).watch("web"))
    assert (cache.pick().id, cache.connected, cache.staleness >= 90) == ("a", False, True)
    second_server.respond_with(stream("b"))
    await asyncio.to_thread(eventually, lambda: cache.connected)
    assert cache.staleness < 90


def placed(id: str, locality: str) -> dict[str, Any]:
    return {**VIEW, "id": id, "locality": locality}


def watch_at(position: str, *lines: dict[str, Any]) -> tuple[int, bytes, dict[str, str]]:
    body = "".join(json.dumps({**line, "revision": 5}) + "\n" for line in (*lines, {"kind": "synced"}))
    return 200, body.encode(), {"X-Registry-Position": position}


async def test_pick_follows_the_policy_with_one_request(connect: Any, server: Any) -> None:
    page = {"settings": {"prefer": ["zone"]}, "instances": [placed("a", "eu/a"), placed("b", "eu/b")]}
    server.respond_with((200, json.dumps(page).encode(), {"X-Registry-Position": "n2 eu/b"}))
    client = connect(server.url)
    assert {(await done(client.pick("web"))).id for _ in range(20)} == {"b"}
    assert len(server.requests) == 20
    selection = await done(client.select("web"))
    assert (selection.host, selection.locality, selection.groups[0].tier) == ("n2", "eu/b", "zone")
    assert len(await done(client.instances("web"))) == 2


async def test_cache_takes_the_position_of_the_agent_that_it_follows(
    connect: Any, server: Any, second_server: Any
) -> None:
    def selected() -> list[str]:
        return [instance.id for instance in cache.select().groups[0].instances]

    puts = [{"kind": "put", "resource": "instance", "id": id, "instance": placed(id, f"eu/{id}")} for id in "ab"]
    policy = {"kind": "put", "resource": "service", "settings": {"prefer": ["zone"]}}
    server.respond_with(watch_at("n1 eu/a", *puts, policy), (503, {}))
    second_server.respond_with((200, b"", {"X-Registry-Position": "n2 eu/b", "X-Registry-Staleness-Ms": "90000"}))
    cache = await done(connect([server.url, second_server.url]).watch("web"))
    await asyncio.to_thread(eventually, lambda: not cache.connected)
    assert (selected(), cache.pick().id) == (["a"], "a")
    second_server.respond_with(watch_at("n2 eu/b"))
    await asyncio.to_thread(eventually, lambda: selected() == ["b"])
    second_server.respond_with(watch_at("n2 eu/b", {"kind": "delete", "resource": "service"}))
    await asyncio.to_thread(eventually, lambda: selected() == ["a", "b"])


@pytest.mark.parametrize("settings", [{"prefer": ["zone"]}, {"use_weight": True}], ids=["prefer", "other"])
async def test_reads_return_to_the_first_server_only_if_the_position_matters(
    connect: Any, server: Any, second_server: Any, settings: dict[str, Any], monkeypatch: pytest.MonkeyPatch
) -> None:
    async def hosts_after(seconds: float) -> set[str]:
        now[0] += seconds
        return {(await done(client.select("web"))).host for _ in range(3)}

    now = [0.0]
    monkeypatch.setattr("discovery.client.base.clock", lambda: now[0])
    page = {"settings": settings, "instances": []}
    server.respond_with((503, {}), (503, {}), (200, page, {"X-Registry-Position": "n1"}))
    second_server.respond_with((200, page, {"X-Registry-Position": "n2"}))
    client = connect([server.url, second_server.url])
    assert (await hosts_after(0), len(server.requests)) == ({"n2"}, 1)
    assert (await hosts_after(server_list.RETURN_S), len(server.requests)) == ({"n2"}, 1 + ("prefer" in settings))
    assert await hosts_after(server_list.RETURN_S) == {"n1" if "prefer" in settings else "n2"}


async def test_cache_returns_to_the_first_server_once_that_is_current(
    connect: Any, server: Any, second_server: Any, monkeypatch: pytest.MonkeyPatch
) -> None:
    def stays_connected_during_two_attempts() -> bool:
        assert (cache.connected, cache.select().host) == (True, "n2")
        return len(server.requests) >= 3

    monkeypatch.setattr(server_list, "RETURN_S", 0.0)
    policy = {"kind": "put", "resource": "service", "settings": {"prefer": ["zone"]}}
    server.respond_with((503, {}), stream(staleness_ms=90_000))
    second_server.respond_with(watch_at("n2 eu/b", policy))
    cache = await done(connect([server.url, second_server.url]).watch("web"))
    await asyncio.to_thread(eventually, stays_connected_during_two_attempts)
    server.respond_with(watch_at("n1 eu/a"))
    await asyncio.to_thread(eventually, lambda: cache.select().host == "n1")


@pytest.mark.parametrize("prefer", [["zone"], []])
def test_cache_ends_a_busy_watch_only_if_the_position_matters(prefer: list[str]) -> None:
    now = [0.0]
    servers = server_list.ServerList(["http://n1:8500", "http://n2:8500"], lambda: now[0])
    servers.failed("http://n1:8500")
    factory = operations.Operations(lambda: now[0], 10, servers=servers)
    watch = next(cache_state.CacheState(factory, "default", "web", lambda: None).follow())
    policy = {"kind": "put", "resource": "service", "settings": {"prefer": prefer}}
    change, synced = watch_at("n2", policy)[1].splitlines(keepends=True)
    assert (watch.on_headers({}), watch.on_line(change), watch.on_line(synced)) == (True, True, True)
    now[0] += server_list.RETURN_S
    assert watch.on_line(change) == (not prefer)


def test_lists_are_read_to_their_last_page(server: Any) -> None:
    item = {"value_base64": "MQ==", "revision": 1, "create_revision": 1, "version": 1}
    server.respond_with((200, {"items": [{**item, "key": "a"}], "next": "a"}), (200, {"items": [{**item, "key": "b"}]}))
    with Client(server.url) as client:
        assert client.kv.items() == [operations.KeyValue(key, b"1", 1, 1, 1) for key in "ab"]
    assert server.requests[1].path.endswith("after=a")


def test_both_clients_have_the_same_parameters() -> None:
    for blocking, other in ((Client, AsyncClient), (library.KV, library.AsyncKV), (library.Lock, library.AsyncLock)):
        for name, method in inspect.getmembers(blocking, inspect.isfunction):
            if not name.startswith("_") and name != "mount":  # requests has no asyncio interface
                assert inspect.signature(method).parameters == inspect.signature(getattr(other, name)).parameters


WITHOUT_UNIX = """
import os, signal, socket, sys, time
for name in ("fcntl", "grp", "pwd", "resource", "termios", "uvloop"):
    sys.modules[name] = None
for module, names in {
    os: "fork register_at_fork getuid geteuid memfd_create O_CLOEXEC fchmod", signal: "SIGKILL SIGHUP",
    socket: "AF_UNIX AF_NETLINK", time: "CLOCK_BOOTTIME clock_gettime",
}.items():
    for name in names.split():
        vars(module).pop(name, None)
from discovery.client import Client
Client(sys.argv[1]).register("web")
print(*[name for name, module in sys.modules.items() if module])
"""


@pytest.mark.parametrize(
    ("program", "is_failure"),
    [
        ("with client, client.register('web', port=80): raise OSError", True),
        ("client.register('web', port=80); raise OSError", True),
        ("with client, client.register('web', port=80): raise KeyboardInterrupt", False),
        ("client.register('web', port=80); raise SystemExit", False),
    ],
)
def test_uncaught_exception_is_reported_as_a_failure(server: Any, program: str, is_failure: bool) -> None:
    server.respond_with((200, {**VIEW, "id": "a", "lease": {"id": "1", "ttl": 60}}))
    start = f"from discovery.client import Client; client = Client({server.url!r})"

    subprocess.run([sys.executable, "-c", f"{start}\n{program}"], capture_output=True, check=False)

    assert server.requests[-1].method == "DELETE"
    assert ("OSError" in server.requests[-1].path) == is_failure


def test_client_needs_no_unix_or_server_module_and_deregisters_at_exit(server: Any) -> None:
    server.respond_with((200, {"lease": {"id": "1", "ttl": 60}}))
    modules = subprocess.check_output([sys.executable, "-c", WITHOUT_UNIX, server.url], text=True).split()
    assert {name for name in modules if name.startswith("discovery.") and not name.startswith("discovery.client")} == {
        f"discovery.{name}"
        for name in (
            "base",
            "base.access",
            "base.access.trust",
            "base.credentials",
            "base.credentials.client_tls",
            "base.credentials.node_only",
            "base.credentials.pem_files",
            "base.limits",
            "base.naming",
            "base.naming.sites",
            "base.retry",
            "base.retry.backoff",
            "base.retry.server_list",
            "base.syntax",
            "base.syntax.inputs",
            "base.system",
            "base.system.disk_thread",
            "base.system.atomic_file",
            "base.system.host",
            "base.system.proc_sockets",
            "base.system.syscalls",
            "base.system.user_files",
            "base.text",
            "base.traffic",
            "base.traffic.health",
            "base.traffic.reach",
            "base.traffic.removals",
            "base.traffic.selection",
        )
    }
    assert not {"aiohttp", "asyncio", "click", "cryptography", "msgspec", "pysyncobj"} & set(modules)
    assert server.requests[-1].method == "DELETE"


def test_async_client_loads_no_server_module() -> None:
    script = "import sys; from discovery.client import *; print(*sys.modules)"
    modules = subprocess.check_output([sys.executable, "-c", script], text=True).split()
    packages = {name.split(".")[1] for name in modules if name.startswith("discovery.")}
    assert packages == {"base", "client"}
    of_base = {name.split(".")[2] for name in modules if name.startswith("discovery.base.")}
    assert of_base == {"access", "credentials", "limits", "naming", "retry", "syntax", "system", "text", "traffic"}
    assert not {"aiohttp.web", "uvloop"} & set(modules)


def test_registration_is_logged_as_info_and_its_drain_as_a_warning(server, caplog):
    caplog.set_level("INFO", "discovery.client")
    server.respond_with((200, {"lease": {"id": "00aa", "ttl": 30.0}, "status": "draining"}))
    with Client(server.url) as client:
        client.register("web")
    assert [record.levelname for record in caplog.records if "registered as" in record.message] == ["INFO"]
    assert [record.levelname for record in caplog.records if "is draining" in record.message] == ["WARNING"]
