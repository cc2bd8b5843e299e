"""Backup and restore over HTTP. Both are streamed, and a failed restore changes nothing."""

import asyncio
import threading
import time
from typing import Any

import pytest

from discovery.base import errors, limits
from discovery.base.command import Stage, Switch, Unstage
from discovery.cluster.store import Snapshot
from discovery.cluster.store.apply.restore import STEP
from discovery.cluster.store.snapshot import backup
from harness.waiting import until

PATH = "/api/v1/snapshot"
WEB = "/api/v1/namespaces/default/services/web"


async def fill(client: Any, count: int = 30, size: int = 20_000) -> None:
    await client.request("PUT", f"{WEB}/instances/0", {"address": "10.0.0.1"})
    for number in range(count):
        await client.request("PUT", f"/api/v1/kv/k{number}", bytes([number]) * size)


@pytest.fixture
def proposed(registry: Any, monkeypatch: pytest.MonkeyPatch) -> list[Any]:
    """The commands of a restore that reach the registry."""
    seen: list[Any] = []
    write = registry.write

    async def watched(command: Any, **more: Any) -> Any:
        if isinstance(command, Stage | Switch | Unstage):
            seen.append(command)
        return await write(command, **more)

    monkeypatch.setattr(registry, "write", watched)
    return seen


@pytest.fixture
async def saved(client: Any, registry: Any) -> bytes:
    """A backup of about 600 kB, after which the registry is a new, empty cluster."""
    await fill(client)
    data: bytes = (await client.request("GET", PATH)).body
    registry.__init__()
    return data


async def test_backup_is_a_complete_file_of_the_current_state(client: Any, registry: Any) -> None:
    await fill(client)
    response = await client.request("GET", f"{PATH}?consistency=strong")
    assert (response.status, response.headers["Content-Type"]) == (200, "application/octet-stream")
    assert response.headers["Content-Disposition"] == 'attachment; filename="discovery-31.snapshot"'
    assert (response.revision, response.headers["X-Registry-Index"]) == (31, "31")
    reader = backup.Reader()
    reader.push(response.body)
    head = reader.finish()
    assert (head.node, head.zone, head.history, head.revision) == ("n1", "cluster.local", "h1", 31)
    assert head.counts["keys"] == 30
    assert registry.barriers == 1


async def test_head_returns_the_headers_without_a_backup(client: Any) -> None:
    await fill(client, 1)
    response = await client.request("HEAD", PATH)
    assert (response.status, response.body, response.headers["Content-Type"]) == (200, b"", "application/octet-stream")


async def test_backup_is_encoded_in_a_thread_at_the_clients_pace(client: Any, monkeypatch: pytest.MonkeyPatch) -> None:
    threads: list[str] = []
    write = backup.write

    def watched(*arguments: Any) -> Any:
        for chunk in write(*arguments):
            threads.append(threading.current_thread().name)
            yield chunk

    monkeypatch.setattr(backup, "write", watched)
    await fill(client, 200, 200_000)
    async with client.session.get(f"http://127.0.0.1:{client.port}{PATH}") as response:
        await asyncio.sleep(0.2)
        assert 0 < len(threads) < 100
        assert threading.main_thread().name not in threads
        assert len(await response.read()) > 40_000_000


async def test_backup_header_is_computed_in_a_thread(client: Any, monkeypatch: pytest.MonkeyPatch) -> None:
    """Its feature level depends on every instance, so computing it on the event loop would stall a large node."""
    threads: list[threading.Thread] = []
    level = Snapshot.level

    def watched(snapshot: Snapshot) -> int:
        threads.append(threading.current_thread())
        return level(snapshot)

    monkeypatch.setattr(Snapshot, "level", watched)
    async with client.session.get(f"http://127.0.0.1:{client.port}{PATH}") as response:
        assert await response.read()
    assert threads
    assert threading.main_thread() not in threads


async def test_disconnect_frees_the_backup_permit(client: Any) -> None:
    await fill(client, 200, 200_000)
    started = 0
    async with asyncio.timeout(60):  # a permit is freed some time after its disconnect, and a leaked one never
        while started <= limits.HTTP_BACKUPS_MAX:
            async with client.session.get(f"http://127.0.0.1:{client.port}{PATH}") as response:
                assert response.status in (200, 503)
                started += response.status == 200
                response.close()
            await until(lambda: not client.server.is_busy())


async def test_concurrent_backups_are_limited(client: Any, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(limits, "HTTP_BACKUPS_MAX", 0)
    response = await client.request("GET", PATH)
    assert (response.status, response.headers["Retry-After"]) == (503, "1")


async def test_internal_error_during_a_backup_aborts_the_connection(
    client: Any, monkeypatch: pytest.MonkeyPatch, caplog: Any
) -> None:
    def broken(*_: Any) -> Any:
        yield b"discovery-snapshot 1\n"
        raise RuntimeError("injected")

    monkeypatch.setattr(backup, "write", broken)
    with pytest.raises(Exception, match=r"payload|closed|[Dd]isconnected"):
        await client.request("GET", PATH)
    assert "internal error in a request handler" in caplog.text


async def test_restore_brings_everything_back_under_a_new_history(
    client: Any, registry: Any, saved: bytes, proposed: list[Any]
) -> None:
    response = await client.request("PUT", PATH, saved)
    assert response.status == 200
    body = response.json
    assert (body["revision"], body["from"]["revision"], body["from"]["history"]) == (31 + STEP, 31, "h1")
    assert body["history"] == registry.store.history != "h1"
    assert response.headers["X-Registry-Visible"] == "true"
    assert (await client.request("GET", f"{WEB}/instances/0")).json["addresses"] == ["10.0.0.1"]
    assert (await client.request("GET", "/api/v1/kv/k7")).body == bytes([7]) * 20_000
    stages = [command for command in proposed if isinstance(command, Stage)]
    assert len(stages) > 2
    assert max(len(stage.frames) for stage in stages) < limits.COMMAND_BYTES_MAX - 1000
    assert [type(command) for command in proposed[len(stages) :]] == [Switch]


async def test_repeated_restore_has_a_higher_dns_serial(
    client: Any, registry: Any, saved: bytes, monkeypatch: pytest.MonkeyPatch
) -> None:
    """Otherwise a secondary with the zone of the first restore would never fetch that of the second."""
    serials = []
    for now_s in (1_800_000_000, 1_800_000_060):
        monkeypatch.setattr(time, "time_ns", lambda now_s=now_s: now_s * 10**9)
        assert (await client.request("PUT", PATH, saved)).status == 200
        serials.append(registry.store.serial)
        registry.__init__()
    assert serials[1] == serials[0] + 60 * backup.SERIALS_PER_S


async def test_restore_into_a_non_empty_cluster_is_409_before_the_body(client, saved, monkeypatch) -> None:
    await client.request("PUT", "/api/v1/kv/mine", b"1")
    monkeypatch.setattr(limits, "HTTP_LINGER_S_MAX", 0.3)
    response = await client.raw(
        f"PUT {PATH} HTTP/1.1\r\nHost: localhost\r\nContent-Length: {len(saved)}\r\n\r\n".encode() + saved[:1000]
    )
    assert response.startswith(b"HTTP/1.1 409 ")
    assert b"not empty, it holds 1 key(s)" in response
    assert (await client.request("GET", "/api/v1/kv/mine")).body == b"1"


@pytest.mark.parametrize(
    ("damage", "text"),
    [
        (lambda data: data[:-1], "ends after"),
        (lambda data: data[: len(data) // 2], "ends after"),
        (lambda data: data[:-40] + b"x" + data[-39:], "checksum"),
        (lambda data: data + b"x", "unexpected data after the checksum"),
        (lambda data: b"PK" + data, "not a discovery snapshot"),
        (lambda data: b"", "ends after 0 bytes"),
    ],
)
async def test_invalid_backup_is_400_and_leaves_the_cluster_empty(
    client: Any, registry: Any, saved: bytes, damage: Any, text: str
) -> None:
    before = registry.store.digest()
    response = await client.request("PUT", PATH, damage(saved))
    assert (response.status, response.json["type"]) == (400, "/problems/invalid-input")
    assert text in response.json["detail"]
    assert registry.store.digest() == before
    assert (await client.request("PUT", PATH, saved)).status == 200


@pytest.mark.parametrize(
    ("error", "status"),
    [(errors.NotApplied("no leader"), 503), (errors.OutcomeUnknown("lost"), 503), (errors.Overloaded("full"), 503)],
)
async def test_failure_while_staging_is_503_and_leaves_the_cluster_empty(
    client: Any, registry: Any, saved: bytes, proposed: list[Any], error: Exception, status: int
) -> None:
    before = registry.store.digest()

    async def fail_late(command: Any, **more: Any) -> Any:
        if isinstance(command, Stage) and command.position == 1:
            raise error
        return await write(command, **more)

    write, registry.write = registry.write, fail_late
    response = await client.request("PUT", PATH, saved)
    assert response.status == status
    assert isinstance(proposed[-1], Unstage)
    assert registry.store.digest() == before
    registry.write = write
    assert (await client.request("PUT", PATH, saved)).status == 200


async def test_unknown_restore_outcome_is_504_and_resolved_by_idempotency_key(
    client: Any, registry: Any, saved: bytes
) -> None:
    write = registry.write

    async def lost(command: Any, **more: Any) -> Any:
        result = await write(command, **more)
        if isinstance(command, Switch):
            raise errors.OutcomeUnknown("lost")
        return result

    registry.write = lost
    key = {"Idempotency-Key": "once"}
    assert (await client.request("PUT", PATH, saved, key)).status == 504
    registry.write = write
    again = await client.request("PUT", PATH, saved, key)
    assert (again.status, again.json["revision"]) == (200, 31 + STEP)
    assert registry.store.revision == 31 + STEP
    other_key = await client.request("PUT", PATH, saved, {"Idempotency-Key": "another"})
    assert other_key.status == 409


async def test_disconnect_during_a_restore_leaves_the_cluster_empty(
    client: Any, registry: Any, saved: bytes, proposed: list[Any]
) -> None:
    before = registry.store.digest()
    _, writer = await asyncio.open_connection("127.0.0.1", client.port)
    head = f"PUT {PATH} HTTP/1.1\r\nHost: localhost\r\nContent-Length: {len(saved)}\r\n\r\n"
    writer.write(head.encode() + saved[:-100])
    await until(lambda: proposed)
    writer.close()
    await until(lambda: any(isinstance(command, Unstage) for command in proposed))
    assert registry.store.digest() == before


async def test_concurrent_restore_is_rejected(client: Any, saved: bytes) -> None:
    reader, writer = await asyncio.open_connection("127.0.0.1", client.port)
    head = f"PUT {PATH} HTTP/1.1\r\nHost: localhost\r\nContent-Length: {len(saved)}\r\nExpect: 100-continue\r\n\r\n"
    writer.write(head.encode())
    assert await reader.readline() == b"HTTP/1.1 100 Continue\r\n"
    assert (await client.request("PUT", PATH, saved)).status == 503
    writer.close()


async def test_restore_without_a_body_is_408(client: Any, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(limits, "HTTP_BODY_S_MAX", 0.1)
    head = f"PUT {PATH} HTTP/1.1\r\nHost: localhost\r\nContent-Length: 9\r\n\r\n".encode()
    assert (await client.raw_first_response(head)).startswith(b"HTTP/1.1 408 ")


async def test_restore_has_an_overall_timeout(client: Any, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(limits, "HTTP_RESTORE_S_MAX", 0.1)
    head = f"PUT {PATH} HTTP/1.1\r\nHost: localhost\r\nContent-Length: 9\r\n\r\n".encode()
    assert (await client.raw_first_response(head)).startswith(b"HTTP/1.1 408 ")


async def test_conflict_names_the_force_flag(client: Any, registry: Any, saved: bytes) -> None:
    await client.request("PUT", "/api/v1/kv/mine", b"1")
    rejected = await client.request("PUT", f"{PATH}?force=false", saved, headers={"Idempotency-Key": "k"})
    assert (rejected.status, b"--force" in rejected.body) == (409, True)
    assert (await client.request("PUT", f"{PATH}?force=true", saved[:-1])).status == 400
    assert registry.store.key("mine") is not None
    assert (await client.request("PUT", f"{PATH}?force=true", saved)).status == 200
    assert registry.store.key("mine") is None


async def test_repeated_forced_restore_keeps_later_writes(
    client: Any, registry: Any, saved: bytes, proposed: list[Any]
) -> None:
    for key in ("first", "second"):
        assert (
            await client.request("PUT", f"{PATH}?force=true", saved, headers={"Idempotency-Key": "k"})
        ).status == 200
        await client.request("PUT", f"/api/v1/kv/{key}", b"1")
    assert registry.store.key("first") is not None
    assert isinstance(proposed[-1], Unstage)
