"""A watcher that does not read is skipped, catches up when it reads again, or is terminated with a reason."""

import asyncio
import json
import socket
from collections.abc import AsyncIterator, Awaitable, Callable
from typing import Any

import pytest

from discovery.api.watch import manager
from discovery.base import limits
from discovery.base.command import Put
from harness.waiting import until

VALUE = bytes(150_000)
Reader = asyncio.StreamReader


@pytest.fixture
async def slow(client: Any) -> AsyncIterator[Callable[[], Awaitable[Reader]]]:
    """A function that starts a watch of all keys. Its small buffers fill up unless the test reads."""
    writers = []

    async def start() -> Reader:
        sock = socket.socket()
        sock.setsockopt(socket.SOL_SOCKET, socket.SO_RCVBUF, 65_536)
        sock.setblocking(False)
        await asyncio.get_running_loop().sock_connect(sock, ("127.0.0.1", client.port))
        reader, writer = await asyncio.open_connection(sock=sock, limit=1024)
        writers.append(writer)
        writer.write(b"GET /api/v1/watch?key_prefix= HTTP/1.0\r\n\r\n")
        await asyncio.wait_for(reader.readuntil(b"\r\n\r\n"), 30)
        return reader

    yield start
    for writer in writers:
        writer.close()


@pytest.fixture
def watches(client: Any) -> Any:
    """The node's watch manager."""
    return client.server.app.watches


async def fill(registry: Any, watches: Any, full: int = 1) -> int:
    """Write large values until ``full`` watchers are blocked, then a few more. Return the number of writes."""
    count = 0
    async with asyncio.timeout(30):
        while len(watches.blocked) < full:
            count += 1
            await registry.write(Put("large", VALUE))
            await asyncio.sleep(0.005)
    for _ in range(5):
        count += 1
        await registry.write(Put("large", VALUE))
    return count


async def read_objects(reader: Reader, count: int | None = None) -> list[Any]:
    """Return the next ``count`` objects, or all of them until the connection closes."""
    data = b""
    async with asyncio.timeout(30):
        while count is None or data.count(b"\n") < count:
            more = await reader.read(1_000_000)
            if not more:
                break
            data += more
    return [json.loads(line) for line in data.splitlines()]


async def test_slow_reader_gets_every_change_once_and_in_order(registry: Any, watches: Any, slow: Any) -> None:
    reader = await slow()
    count = await fill(registry, watches)
    lines = await read_objects(reader, count + 1)
    assert [line["revision"] for line in lines] == list(range(count + 1))
    assert not watches.blocked


async def test_changes_beyond_the_backlog_come_from_the_change_log(
    registry: Any, watches: Any, slow: Any, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(limits, "WATCH_BACKLOG_BYTES_MAX", 0)
    reader = await slow()
    count = await fill(registry, watches)
    lines = await read_objects(reader, count + 1)
    assert [line["revision"] for line in lines] == list(range(count + 1))
    await registry.write(Put("small", b""))
    assert (await read_objects(reader, 1))[0]["revision"] == count + 1, "the watcher has caught up"


async def test_backlogs_share_one_memory_limit(
    registry: Any, watches: Any, slow: Any, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(limits, "WATCH_BACKLOGS_BYTES_MAX", 300_000)
    reader = await slow()
    count = await fill(registry, watches)
    await until(lambda: not watches._busy)
    assert watches._backlog_bytes == sum(fanout.bytes for fanout in watches._fanouts.values()) <= 300_000
    assert [line["revision"] for line in await read_objects(reader, count + 1)] == list(range(count + 1))


async def test_slow_reader_does_not_delay_other_watchers(client: Any, registry: Any, watches: Any, slow: Any) -> None:
    await slow()
    async with client.watch("?key_prefix=") as fast:
        await fast.next()
        count = await fill(registry, watches)
        assert [line["revision"] for line in await fast.take(count)] == list(range(1, count + 1))
        assert len(watches.blocked) == 1


async def test_stalled_reader_is_terminated_with_a_reason(
    registry: Any, watches: Any, slow: Any, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(limits, "WATCH_STALL_S_MAX", 0.05)
    monkeypatch.setattr(manager, "TICK_S", 0.01)
    reader = await slow()
    await fill(registry, watches)
    await until(lambda: watches.ended)
    assert watches.ended == {"slow_reader": 1}
    lines = await read_objects(reader)
    assert (lines[-1]["kind"], lines[-1]["reason"]) == ("end", "slow_reader")
    assert lines[-1]["revision"] == lines[-2]["revision"], "the client resumes after the last change that it received"
    assert [line["revision"] for line in lines[:-1]] == list(range(len(lines) - 1))


async def test_reader_behind_the_compaction_floor_is_terminated(
    registry: Any, watches: Any, slow: Any, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(limits, "CHANGE_LOG_CHANGES_MAX", 8)
    monkeypatch.setattr(limits, "WATCH_BACKLOG_BYTES_MAX", 0)
    reader = await slow()
    count = await fill(registry, watches)
    for number in range(12):
        await registry.write(Put(f"small{number}", b""))
    lines = await read_objects(reader)
    assert (lines[-1]["kind"], lines[-1]["reason"]) == ("end", "slow_reader")
    assert lines[-1]["revision"] < count
    assert watches.ended == {"slow_reader": 1}


async def _stall_in_initial_state(registry: Any, watches: Any, slow: Any) -> Reader:
    """Start a watch that stops reading in the middle of a large initial state."""
    for number in range(200):
        await registry.write(Put(f"k{number:03}", VALUE[:20_000]))
    reader: Reader = await slow()
    await until(lambda: watches.blocked)
    return reader


async def test_initial_state_is_sent_at_the_readers_pace(client: Any, registry: Any, watches: Any, slow: Any) -> None:
    reader = await _stall_in_initial_state(registry, watches, slow)
    await registry.write(Put("k000", b"changed"))
    lines = await read_objects(reader, 202)
    assert [line["revision"] for line in lines if line["kind"] == "put"] == list(range(1, 202))
    assert lines[-1]["kind"] == "synced" or lines[-2]["kind"] == "synced"


async def test_stalled_initial_state_makes_room_for_another_watcher(
    client: Any, registry: Any, watches: Any, slow: Any, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(limits, "WATCH_STATES_MAX", 1)
    monkeypatch.setattr(limits, "WATCH_STATE_STALL_S_MAX", 0.05)
    monkeypatch.setattr(manager, "TICK_S", 0.01)
    reader = await _stall_in_initial_state(registry, watches, slow)
    await asyncio.sleep(0.1)
    assert not watches.ended, "it is not terminated while no other watcher is queued"
    async with client.watch("") as other:
        await other.next()
        async with client.watch("?key_prefix=k") as fast:
            assert (await fast.next())["key"] == "k000"
    assert (await read_objects(reader))[-1]["reason"] == "slow_reader"


async def test_many_slow_readers_use_bounded_memory(registry: Any, watches: Any, slow: Any) -> None:
    """They share one backlog, and all send buffers share one limit."""
    for _ in range(20):
        await slow()
    await fill(registry, watches, 20)
    (fanout,) = watches._fanouts.values()
    await until(
        lambda: not (fanout._change_sets or fanout._batches or fanout._delivery), what="the end of the delivery"
    )
    assert fanout.bytes <= limits.WATCH_BACKLOG_BYTES_MAX
