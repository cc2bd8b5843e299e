"""SIGTERM in a process whose registration drains. ``test_python_client_examples.py`` covers the real servers."""

from __future__ import annotations

import asyncio
import os
import signal
import subprocess
import sys
import threading
from collections.abc import Iterator

import pytest

from discovery.client import AsyncClient, Client, stop_signal
from harness.waiting import eventually

LEASE = {"lease": {"id": "00aa", "ttl": 30.0, "remaining": 30.0}, "ttl": 30.0}
WARNING = "cannot defer SIGTERM"


@pytest.fixture(autouse=True)
def handled(server, monkeypatch: pytest.MonkeyPatch) -> Iterator[list[list[str]]]:
    """Set a server's handler, which records the methods of the requests that preceded each of its calls."""
    server.respond_with((200, LEASE))
    stop = stop_signal._Stop()
    monkeypatch.setattr(stop_signal, "_stop", lambda: stop)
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
