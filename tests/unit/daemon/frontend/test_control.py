"""The node's end of the control channel."""

import asyncio
import json
import socket
import time
from collections.abc import Iterator

import pytest

from discovery.base.errors import ConfigError
from discovery.daemon.frontend.control import Control

Pair = tuple[socket.socket, Control]


@pytest.fixture
def pair() -> Iterator[Pair]:
    supervisor, node = socket.socketpair()
    supervisor.settimeout(5)
    with supervisor, node:
        yield supervisor, Control(node)


def received(supervisor: socket.socket) -> list[object]:
    return [json.loads(line) for line in supervisor.recv(65536).splitlines()]


async def test_worker_lists_are_delivered(pair: Pair) -> None:
    supervisor, control = pair
    lists: asyncio.Queue[object] = asyncio.Queue()
    supervisor.sendall(b'{"workers": []}\n{"workers": [[0, ')  # sent before listen(), and split in the middle of a line
    control.listen(lambda workers, children: lists.put_nowait(workers))
    assert await asyncio.wait_for(lists.get(), 5) == []
    supervisor.sendall(b"77], [1, 78]]}\n")
    assert await asyncio.wait_for(lists.get(), 5) == [(0, 77), (1, 78)]
    control.close()


async def test_closed_channel_stops_the_reader(pair: Pair) -> None:
    supervisor, control = pair
    control.listen(lambda workers, children: None)
    supervisor.shutdown(socket.SHUT_RDWR)
    for _ in range(3):
        await asyncio.sleep(0)
    control.waiting("a leader")  # must not raise


def test_unchanged_waiting_reason_is_sent_once(pair: Pair) -> None:
    supervisor, control = pair
    control.waiting("a leader")
    control.waiting("a leader")
    control.waiting("a leader", serves_dns=True)
    control.waiting("DNS workers")
    control.ready()
    assert received(supervisor) == [
        {"waiting": "a leader", "dns": False},
        {"waiting": "a leader", "dns": True},
        {"waiting": "DNS workers", "dns": False},
        {"ready": True},
    ]


def test_fatal_can_be_sent_without_an_event_loop(pair: Pair) -> None:
    supervisor, control = pair
    control.fatal(2, "another node's directory")
    assert received(supervisor) == [{"fatal": {"exit": 2, "text": "another node's directory"}}]


async def test_reload_ignores_the_result_of_a_reading_that_began_earlier(pair, monkeypatch):
    supervisor, control = pair
    earlier = {"workers": [], "reload": {}, "read_at": time.monotonic() - 1}
    results = asyncio.Queue()
    monkeypatch.setattr("os.kill", lambda pid, number: supervisor.sendall(json.dumps(earlier).encode() + b"\n"))
    control.listen(lambda workers, children: None, results.put_nowait)
    request = asyncio.create_task(control.request_reload())
    await results.get()
    own = {"workers": [], "reload": {}, "read_at": time.monotonic(), "reload_error": "bad TTL"}
    await asyncio.sleep(0.01)
    supervisor.sendall(json.dumps(own).encode() + b"\n")
    with pytest.raises(ConfigError, match="bad TTL"):
        await request
    control.close()


async def test_each_reload_waits_for_its_own_result(pair: Pair, monkeypatch: pytest.MonkeyPatch) -> None:
    supervisor, control = pair
    results = [b'{"workers": [], "reload": {}}\n', b'{"workers": [], "reload": {}, "reload_error": "bad TTL"}\n']
    monkeypatch.setattr("os.kill", lambda pid, number: supervisor.sendall(results.pop(0)))
    control.listen(lambda workers, children: None)
    await control.request_reload()
    with pytest.raises(ConfigError, match="bad TTL"):
        await control.request_reload()
    control.close()
