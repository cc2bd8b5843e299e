"""SIGTERM in a process that has registered. ``test_python_client_examples.py`` covers the real servers."""

import asyncio
import os
import signal
import subprocess
import sys
import threading
from collections.abc import Iterator
from pathlib import Path

import pytest

from discovery.client import AsyncClient, Client, default_stop, stop_signal
from harness.cluster.requirements import require_client
from harness.waiting import eventually

LEASE = {"lease": {"id": "00aa", "ttl": 30.0, "remaining": 30.0}, "ttl": 30.0}
WARNING = "cannot defer SIGTERM"


@pytest.fixture(autouse=True)
def handled(server, monkeypatch: pytest.MonkeyPatch) -> Iterator[list[list[str]]]:
    """Set a server's handler, which records the methods of the requests that preceded each of its calls."""
    server.respond_with((200, LEASE))
    stop = stop_signal._Stop()
    monkeypatch.setattr(stop_signal, "_stop", lambda: stop)
    process = default_stop._Process()
    monkeypatch.setattr(default_stop, "_process", lambda: process)
    monkeypatch.setattr(stop_signal, "CHECK_S", 0.01)
    calls: list[list[str]] = []
    previous = signal.signal(signal.SIGTERM, lambda *_: calls.append([each.method for each in server.requests]))
    urgent = signal.signal(signal.SIGURG, signal.SIG_DFL)
    yield calls
    signal.signal(signal.SIGURG, urgent)
    signal.signal(signal.SIGTERM, previous)


def test_handler_runs_once_after_the_deregistration(server, handled, caplog) -> None:
    with Client(server.url) as client, client.register("web", drain=0.1):
        signal.raise_signal(signal.SIGTERM)
        signal.raise_signal(signal.SIGTERM)
        eventually(lambda: handled)
    [methods] = handled
    assert methods[-1] == "DELETE"
    assert b'{"status":"draining"}' in [each.body for each in server.requests]
    assert WARNING not in caplog.text


async def test_asyncio_handler_runs_after_the_deregistration(server, handled) -> None:
    async with AsyncClient(server.url) as client, client.register("web", drain=0):
        signal.raise_signal(signal.SIGTERM)
        await asyncio.to_thread(eventually, lambda: handled)
    assert handled[0][-1] == "DELETE"


def test_handler_runs_at_the_deadline_if_the_registration_hangs(handled, monkeypatch) -> None:
    class Hanging:
        phase = "retrying"

        def leave(self) -> None: ...

    monkeypatch.setattr(stop_signal, "DEREGISTER_TIMEOUT_S", 0.05)
    stop_signal.Guard(Hanging(), 0, lambda: None)
    signal.raise_signal(signal.SIGTERM)
    eventually(lambda: handled)
    assert stop_signal.remaining_s() == 0


@pytest.mark.parametrize("drain", [None, 0])
def test_handler_is_as_before_after_the_registration(server, drain, caplog) -> None:
    before = signal.getsignal(signal.SIGTERM)
    with Client(server.url) as client, client.register("web", drain=drain):
        assert (signal.getsignal(signal.SIGTERM) is before) == (drain is None)
    assert signal.getsignal(signal.SIGTERM) is before
    assert WARNING not in caplog.text


def test_handler_that_is_set_after_the_registration_is_deferred_too(server, handled) -> None:
    handler = signal.getsignal(signal.SIGTERM)
    with Client(server.url) as client, client.register("web", drain=0):
        signal.signal(signal.SIGTERM, handler)
        eventually(lambda: signal.getsignal(signal.SIGTERM) is not handler)
        signal.raise_signal(signal.SIGTERM)
        eventually(lambda: handled)
    assert handled[0][-1] == "DELETE"


def test_registration_in_another_thread_is_reported(server, caplog) -> None:
    with Client(server.url) as client:
        thread = threading.Thread(target=client.register, args=["web"], kwargs={"drain": 0})
        thread.start()
        thread.join()
        eventually(lambda: WARNING in caplog.text)


async def test_handler_of_the_event_loop_is_kept_and_reported(server, caplog) -> None:
    loop, stopped = asyncio.get_running_loop(), asyncio.Event()
    loop.add_signal_handler(signal.SIGTERM, stopped.set)
    async with AsyncClient(server.url) as client, client.register("web", drain=0):
        await asyncio.to_thread(eventually, lambda: WARNING in caplog.text)
        os.kill(os.getpid(), signal.SIGTERM)
        await stopped.wait()
    loop.remove_signal_handler(signal.SIGTERM)
    assert stop_signal.remaining_s() is None


SCRIPT = """
import os, signal, sys, threading
from discovery.client import Client

Client(sys.argv[1]).register("web", drain=0)
if not os.fork():
    signal.raise_signal(signal.SIGTERM)
    os._exit(0)
print(os.waitstatus_to_exitcode(os.wait()[1]), flush=True)
signal.raise_signal(signal.SIGTERM)
threading.Event().wait()
"""


def test_process_without_a_handler_dies_after_deregistering_and_its_child_at_once(server) -> None:
    result = subprocess.run([sys.executable, "-c", SCRIPT, server.url], stdout=subprocess.PIPE, timeout=60)
    assert int(result.stdout) == -signal.SIGTERM
    assert result.returncode == -signal.SIGTERM
    assert server.requests[-1].method == "DELETE"


def test_first_process_of_a_container_exits_although_the_kernel_ignores_the_signal(server, require_root) -> None:
    require_root()
    command = ["unshare", "--pid", "--fork", "--kill-child", sys.executable, "-c", SCRIPT, server.url]
    result = subprocess.run(command, stdout=subprocess.DEVNULL, timeout=20)
    assert result.returncode == 128 + signal.SIGTERM
    assert server.requests[-1].method == "DELETE"


PROVIDERS = {
    "one": "Client(url).register('web'); stop(); print('went on')",
    "many": "Client(url).register_many([{'service': 'web', 'address': '10.0.0.7'}]); stop(); print('went on')",
    "asyncio": "asyncio.run(serve())",
}
PRELUDE = """
import asyncio, signal, sys
from discovery.client import AsyncClient, Client

url = sys.argv[1]

def stop():
    signal.raise_signal(signal.SIGTERM)

async def serve():
    await AsyncClient(url).register("web")
    stop()
    await asyncio.Event().wait()
"""


def run_provider(server, program: str) -> subprocess.CompletedProcess[str]:
    command = [sys.executable, "-u", "-c", PRELUDE + program, server.url]
    return subprocess.run(command, stdout=subprocess.PIPE, text=True, timeout=60)


@pytest.mark.parametrize("provider", PROVIDERS)
def test_provider_without_drain_deregisters_and_dies_of_the_signal(server, provider) -> None:
    instance = {"namespace": "default", "service": "web", "status": "ready", "weight": 1, "priority": 0}
    instance |= {"addresses": [], "ports": [], "tags": [], "meta": {}}
    server.respond_with((200, LEASE | LEASE["lease"] | instance))  # for the grant and for the registration
    result = run_provider(server, PROVIDERS[provider])
    assert result.returncode == -signal.SIGTERM
    assert result.stdout == ""
    assert server.requests[-1].method == "DELETE"


@pytest.mark.parametrize(("first", "second"), [(0, None), (None, 0)])
def test_provider_that_drains_one_of_two_instances_deregisters_both(server, first, second) -> None:
    program = f"""
client = Client(url)
client.register("a", drain={first})
client.register("b", drain={second})
stop()
asyncio.run(asyncio.sleep(60))
"""
    assert run_provider(server, program).returncode == -signal.SIGTERM
    assert [each.method for each in server.requests].count("DELETE") == 2


def test_later_handler_that_calls_its_predecessor_keeps_the_program_running(server) -> None:
    program = """
registration = Client(url).register("web")
previous = signal.signal(signal.SIGTERM, lambda *arguments: callable(previous) and previous(*arguments))
stop()
print(registration.state)
"""
    assert run_provider(server, program).stdout == "registered\n"


CHAINING_HANDLER = """
previous = signal.signal(signal.SIGTERM, lambda *arguments: previous(*arguments) if callable(previous) else sys.exit(7))
"""


@pytest.fixture
def with_uvicorn(monkeypatch) -> None:
    """Let a provider import the real uvicorn."""
    [packages] = Path(require_client()).parents[1].glob("lib/*/site-packages")
    monkeypatch.setenv("APPLICATION_PACKAGES", str(packages))


IMPORT_UVICORN = "import os; sys.path.append(os.environ['APPLICATION_PACKAGES']); import uvicorn\n"
SERVE = """
async def app(scope, receive, send):
    await receive()
    stop()
    await send({"type": "lifespan.startup.complete"})
    await receive()
    await send({"type": "lifespan.shutdown.complete"})

uvicorn.run(app, host="127.0.0.1", port=0, lifespan="on", log_level="error")
print("went on")
"""


def test_later_handler_that_exits_unless_it_has_a_predecessor_still_exits(server) -> None:
    program = "Client(url).register('web')" + CHAINING_HANDLER + "stop()"
    assert run_provider(server, program).returncode == 7


@pytest.mark.system
@pytest.mark.parametrize("work", ["stop()", SERVE], ids=["imported", "serving"])
def test_later_handler_still_exits_beside_uvicorn(server, with_uvicorn, work) -> None:
    program = IMPORT_UVICORN + "Client(url).register('web')" + CHAINING_HANDLER + work
    assert run_provider(server, program).returncode == 7


@pytest.mark.system
def test_provider_deregisters_when_uvicorn_restores_the_handler_and_raises_the_signal_again(
    server, with_uvicorn
) -> None:
    result = run_provider(server, IMPORT_UVICORN + "Client(url).register('web')" + SERVE)
    assert result.returncode == -signal.SIGTERM
    assert result.stdout == ""
    assert server.requests[-1].method == "DELETE"


@pytest.mark.system
def test_handler_that_is_set_after_uvicorn_has_served_still_exits(server, with_uvicorn) -> None:
    serve = "with uvicorn.Server(uvicorn.Config(None)).capture_signals(): pass"
    program = IMPORT_UVICORN + "Client(url).register('web')\n" + serve + CHAINING_HANDLER + "stop()"
    assert run_provider(server, program).returncode == 7


@pytest.mark.parametrize("kind", ["Client", "AsyncClient"])
def test_later_handler_that_calls_its_predecessor_once_ends_a_provider_that_drains(server, kind) -> None:
    wait = "await " if kind == "AsyncClient" else ""
    program = f"""
async def main():
    client = {kind}(url)
    {wait}client.register("a", drain=0)
    {wait}client.register("b")
    pending = [signal.signal(signal.SIGTERM, lambda *arguments: pending and pending.pop()(*arguments))]
    while not isinstance(signal.getsignal(signal.SIGTERM), stop_signal._Handler):
        await asyncio.sleep(0.01)
    stop()
    await asyncio.sleep(20)

from discovery.client import stop_signal
asyncio.run(main())
"""
    assert run_provider(server, program).returncode == -signal.SIGTERM
    assert [each.method for each in server.requests].count("DELETE") == 2


def test_provider_that_can_start_no_thread_dies_of_the_signal(server) -> None:
    program = """
import contextlib, threading

def refuse(thread):
    raise RuntimeError("can't start new thread")

Client(url).register("web")
threading.Thread.start = refuse
with contextlib.suppress(Exception):
    stop()
"""
    assert run_provider(server, program).returncode == -signal.SIGTERM


def test_program_that_replaces_only_the_default_action_still_sets_its_handler(server) -> None:
    program = """
Client(url).register("web")
if signal.getsignal(signal.SIGTERM) is signal.SIG_DFL:
    signal.signal(signal.SIGTERM, lambda *_: sys.exit(7))
stop()
"""
    assert run_provider(server, program).returncode == 7


def test_handler_that_was_set_in_c_is_kept(server) -> None:
    program = "import faulthandler; faulthandler.register(signal.SIGTERM); " + PROVIDERS["one"]
    assert run_provider(server, program).stdout == "went on\n"


@pytest.mark.parametrize("action", [signal.SIG_DFL, signal.SIG_IGN])
def test_action_is_as_before_after_a_registration_without_drain(server, action) -> None:
    signal.signal(signal.SIGTERM, action)
    with Client(server.url) as client:
        client.register("web")
    assert signal.getsignal(signal.SIGTERM) == action
    assert not callable(stop_signal.final_handler())
