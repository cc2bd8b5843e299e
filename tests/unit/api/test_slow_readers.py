"""Who watches and does not read: left alone, served again when he reads, cut off with a named cause, no burden."""

from __future__ import annotations

import asyncio
import json
import socket
from collections.abc import AsyncIterator, Awaitable, Callable
from typing import Any

import pytest

from discovery import limits
from discovery.api.watch import manager
from discovery.command import Put

VALUE = bytes(150_000)
Reader = asyncio.StreamReader


@pytest.fixture
async def slow(client: Any) -> AsyncIterator[Callable[[], Awaitable[Reader]]]:
    """Begins a watch of all keys whose client takes next to nothing until it is read (small buffers)."""
    writers = []

    async def begun() -> Reader:
        sock = socket.socket()
        sock.setsockopt(socket.SOL_SOCKET, socket.SO_RCVBUF, 65_536)
        sock.setblocking(False)
        await asyncio.get_running_loop().sock_connect(sock, ("127.0.0.1", client.port))
        reader, writer = await asyncio.open_connection(sock=sock, limit=1024)
        writers.append(writer)
        writer.write(b"GET /api/v1/watch?key_prefix= HTTP/1.0\r\n\r\n")
        await asyncio.wait_for(reader.readuntil(b"\r\n\r\n"), 30)
        return reader

    yield begun
    for writer in writers:
        writer.close()


@pytest.fixture
def hub(client: Any) -> Any:
    """All who watch."""
    return client.server.app.watches


async def fill(registry: Any, hub: Any, full: int = 1) -> int:
    """Write large values until so many watchers are full, and some more; how many were written."""
    count = 0
    async with asyncio.timeout(30):
        while len(hub.blocked) < full:
            count += 1
            await registry.write(Put("large", VALUE))
            await asyncio.sleep(0.005)
    for _ in range(5):
        count += 1
        await registry.write(Put("large", VALUE))
    return count


async def rest(reader: Reader, count: int | None = None) -> list[Any]:
    """The next so many objects, or all until the end."""
    data = b""
    async with asyncio.timeout(30):
        while count is None or data.count(b"\n") < count:
            more = await reader.read(1_000_000)
            if not more:
                break
            data += more
    return [json.loads(line) for line in data.splitlines()]


async def test_who_reads_again_gets_everything_once_and_in_order(registry: Any, hub: Any, slow: Any) -> None:
    reader = await slow()
    count = await fill(registry, hub)
    found = await rest(reader, count + 1)
    assert [one["revision"] for one in found] == list(range(count + 1))
    assert not hub.blocked


async def test_what_was_not_kept_comes_from_the_change_log(
    registry: Any, hub: Any, slow: Any, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(limits, "WATCH_BACKLOG_BYTES_MAX", 0)
    reader = await slow()
    count = await fill(registry, hub)
    found = await rest(reader, count + 1)
    assert [one["revision"] for one in found] == list(range(count + 1))
    await registry.write(Put("small", b""))
    assert (await rest(reader, 1))[0]["revision"] == count + 1, "it is in step again"


async def test_all_together_keep_no_more_than_they_may(
    registry: Any, hub: Any, slow: Any, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(limits, "WATCH_BACKLOGS_BYTES_MAX", 300_000)
    reader = await slow()
    count = await fill(registry, hub)
    async with asyncio.timeout(30):
        while hub._busy:
            await asyncio.sleep(0.005)
    assert hub._backlog_bytes == sum(channel.bytes for channel in hub._groups.values()) <= 300_000
    assert [one["revision"] for one in await rest(reader, count + 1)] == list(range(count + 1))


async def test_the_others_are_served_meanwhile(client: Any, registry: Any, hub: Any, slow: Any) -> None:
    await slow()
    async with client.watch("?key_prefix=") as quick:
        await quick.next()
        count = await fill(registry, hub)
        assert [one["revision"] for one in await quick.take(count)] == list(range(1, count + 1))
        assert len(hub.blocked) == 1


async def test_who_does_not_read_for_long_is_cut_off_and_told_why(
    registry: Any, hub: Any, slow: Any, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(limits, "WATCH_STALL_S_MAX", 0.05)
    monkeypatch.setattr(manager, "TICK_S", 0.01)
    reader = await slow()
    await fill(registry, hub)
    async with asyncio.timeout(30):
        while not hub.ended:
            await asyncio.sleep(0.005)
    assert hub.ended == {"slow_reader": 1}
    found = await rest(reader)
    assert (found[-1]["kind"], found[-1]["reason"]) == ("end", "slow_reader")
    assert found[-1]["revision"] == found[-2]["revision"], "he resumes after what he has"
    assert [one["revision"] for one in found[:-1]] == list(range(len(found) - 1))


async def test_who_falls_behind_what_the_log_remembers_is_cut_off(
    registry: Any, hub: Any, slow: Any, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(limits, "CHANGE_LOG_CHANGES_MAX", 8)
    monkeypatch.setattr(limits, "WATCH_BACKLOG_BYTES_MAX", 0)
    reader = await slow()
    count = await fill(registry, hub)
    for number in range(12):
        await registry.write(Put(f"small{number}", b""))
    found = await rest(reader)
    assert (found[-1]["kind"], found[-1]["reason"]) == ("end", "slow_reader")
    assert found[-1]["revision"] < count
    assert hub.ended == {"slow_reader": 1}


async def _stuck(registry: Any, hub: Any, slow: Any) -> Reader:
    """One who does not read a large initial state any further."""
    for number in range(200):
        await registry.write(Put(f"k{number:03}", VALUE[:20_000]))
    reader: Reader = await slow()
    async with asyncio.timeout(30):
        while not hub.blocked:
            await asyncio.sleep(0.005)
    return reader


async def test_an_initial_state_waits_for_who_reads_it(client: Any, registry: Any, hub: Any, slow: Any) -> None:
    reader = await _stuck(registry, hub, slow)
    await registry.write(Put("k000", b"changed"))
    found = await rest(reader, 202)
    assert [one["revision"] for one in found if one["kind"] == "put"] == list(range(1, 202))
    assert found[-1]["kind"] == "synced" or found[-2]["kind"] == "synced"


async def test_who_does_not_read_his_initial_state_gives_his_place_to_others(
    client: Any, registry: Any, hub: Any, slow: Any, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(limits, "WATCH_STATES_MAX", 1)
    monkeypatch.setattr(limits, "WATCH_STATE_STALL_S_MAX", 0.05)
    monkeypatch.setattr(manager, "TICK_S", 0.01)
    reader = await _stuck(registry, hub, slow)
    await asyncio.sleep(0.1)
    assert not hub.ended, "while nobody waits he has his time"
    async with client.watch("") as other:
        await other.next()
        async with client.watch("?key_prefix=k") as quick:
            assert (await quick.next())["key"] == "k000"
    assert (await rest(reader))[-1]["reason"] == "slow_reader"


async def test_thousands_of_slow_ones_cost_bounded_memory(registry: Any, hub: Any, slow: Any) -> None:
    """The pieces are shared, and what waits in connections is one limit for all of them."""
    for _ in range(20):
        await slow()
    await fill(registry, hub, 20)
    (channel,) = hub._groups.values()
    assert channel.bytes <= limits.WATCH_BACKLOG_BYTES_MAX
