"""A minimal Raft member for tests, with a list as its state machine. It runs in-process or as its own process.

As a program (``python -m harness.fakes.raft_member JSON``) it reads JSON commands from stdin and writes JSON results to
stdout, one per line. The tests kill it without warning and restart it on the same directory.
"""

import asyncio
import contextlib
import json
import socket
import sys
import time
from collections.abc import Callable, Iterator
from pathlib import Path
from typing import Any, Final

import msgspec
import uvloop

from discovery.base import limits
from discovery.base.command import Meta, Note, decode
from discovery.base.errors import CorruptData, RegistryError
from discovery.cluster.raft import Raft, RaftConfig
from discovery.cluster.raft.protocol.types import RaftSettings, Role
from discovery.cluster.raft.storage.disk import RealDisk

_LINE_BYTES_MAX: Final = 1 << 24


class ItemsMachine:
    """A state machine that lists the applied commands. ``apply`` returns the new length."""

    def __init__(self) -> None:
        self.items: list[bytes] = []
        self.time_ms = 0
        self.roles: list[tuple[Role, int, str | None, bool]] = []

    def apply(self, command: bytes, meta: Meta) -> int:
        """Append the command, unless it is the audit record of a membership change."""
        self.time_ms = max(self.time_ms, meta.time_ms)
        if not isinstance(getattr(decode(command), "command", None), Note):
            self.items.append(command)
        return len(self.items)

    def snapshot(self) -> Callable[[], Iterator[bytes]]:
        """Copy the list and return a function that yields it in chunks."""
        items, time_ms = self.items.copy(), self.time_ms

        def chunks() -> Iterator[bytes]:
            yield msgspec.msgpack.encode(time_ms)
            chunk: list[bytes] = []
            size = 0
            for item in items:
                if size + len(item) > limits.SNAPSHOT_CHUNK_BYTES // 2:
                    yield msgspec.msgpack.encode(chunk)
                    chunk, size = [], 0
                chunk.append(item)
                size += len(item) + 5
            yield msgspec.msgpack.encode(chunk)

        return chunks

    def load(self, chunks: Iterator[bytes]) -> ItemsMachine:
        """Build a machine from a snapshot's chunks."""
        machine = ItemsMachine()
        try:
            machine.time_ms = msgspec.msgpack.decode(next(chunks), type=int)
            for chunk in chunks:
                machine.items += msgspec.msgpack.decode(chunk, type=list[bytes])
        except (msgspec.MsgspecError, StopIteration) as error:
            raise CorruptData(f"invalid snapshot: {error}") from error
        return machine

    def install(self, state: ItemsMachine) -> None:
        """Replace the state with a loaded one."""
        self.items, self.time_ms = state.items, state.time_ms

    def role(self, role: Role, term: int, leader: str | None, ready: bool) -> None:
        """Record the role change."""
        self.roles.append((role, term, leader, ready))


class _CommandLoop:
    """The executor of the commands on stdin."""

    def __init__(self, raft: Raft, machine: ItemsMachine) -> None:
        self._raft, self._machine = raft, machine
        self._tasks: set[asyncio.Task[None]] = set()
        self._handlers: Final = {
            "status": self._status,
            "propose": self._propose,
            "load": self._load,
            "items": self._items,
            "barrier": self._barrier,
            "bench": self._bench,
        }

    async def run(self) -> None:
        """Run commands until stdin is closed."""
        reader = asyncio.StreamReader(limit=_LINE_BYTES_MAX)
        loop = asyncio.get_running_loop()
        await loop.connect_read_pipe(lambda: asyncio.StreamReaderProtocol(reader), sys.stdin)
        while line := await reader.readline():
            task = loop.create_task(self._handle(json.loads(line)))
            self._tasks.add(task)
            task.add_done_callback(self._tasks.discard)
        await self._raft.stop()

    async def _handle(self, request: dict[str, Any]) -> None:
        try:
            response = await self._handlers[request["do"]](request)
        except RegistryError as error:
            response = {"error": error.code, "detail": error.detail}
        _emit({"id": request["id"], **response})

    async def _status(self, request: dict[str, Any]) -> dict[str, Any]:
        return {"status": msgspec.to_builtins(self._raft.status()), "waiting": self._raft.waiting()}

    async def _propose(self, request: dict[str, Any]) -> dict[str, Any]:
        length = await self._raft.propose(request["item"].encode(), request.get("timeout", 5.0))
        return {"length": length}

    async def _barrier(self, request: dict[str, Any]) -> dict[str, Any]:
        await self._raft.read_barrier(request.get("timeout", 5.0))
        return {"length": len(self._machine.items)}

    async def _items(self, request: dict[str, Any]) -> dict[str, Any]:
        return {"items": [item.decode()[:64] for item in self._machine.items]}

    async def _load(self, request: dict[str, Any]) -> dict[str, Any]:
        """Propose forever. Each acknowledgment is printed at once, so that a kill cannot hide it."""
        padding = "." * request.get("size", 0)

        async def caller(number: int) -> None:
            count = 0
            while True:
                item = f"{request['prefix']}-{number}-{count}"
                count += 1
                with contextlib.suppress(RegistryError):
                    await self._raft.propose(f"{item} {padding}".encode(), 2.0)
                    _emit({"ack": item})
                    continue
                await asyncio.sleep(0.01)

        await asyncio.gather(*(caller(number) for number in range(request["callers"])))
        return {}

    async def _bench(self, request: dict[str, Any]) -> dict[str, Any]:
        callers, total = request["callers"], request["total"]
        command = b"x" * request.get("size", 20)
        times: list[float] = []
        lag = asyncio.create_task(_max_loop_lag_ms())

        async def caller() -> None:
            for _ in range(total // callers):
                start = time.perf_counter()
                await self._raft.propose(command, 10.0)
                times.append(time.perf_counter() - start)

        start = time.perf_counter()
        await asyncio.gather(*(caller() for _ in range(callers)))
        duration_s = time.perf_counter() - start
        times.sort()
        lag.cancel()
        return {
            "stall_ms": await lag,
            "per_s": len(times) / duration_s,
            "p50_ms": times[len(times) // 2] * 1e3,
            "p99_ms": times[len(times) * 99 // 100] * 1e3,
            "max_ms": times[-1] * 1e3,
        }


async def _max_loop_lag_ms() -> float:
    """Return the longest event loop delay in ms, once cancelled."""
    worst = 0.0
    with contextlib.suppress(asyncio.CancelledError):
        while True:
            start = time.perf_counter()
            await asyncio.sleep(0.001)
            worst = max(worst, time.perf_counter() - start - 0.001)
    return worst * 1e3


def _emit(response: dict[str, Any]) -> None:
    sys.stdout.write(json.dumps(response) + "\n")
    sys.stdout.flush()


async def _main(options: dict[str, Any]) -> None:
    machine = ItemsMachine()
    config = RaftConfig(
        node=options["node"],
        zone="cluster.local",
        directory=Path(options["directory"]),
        peers=options["peers"],
        raft=options["peers"][options["node"]],
        settings=msgspec.convert(options.get("settings", {}), RaftSettings),
        **options.get("log", {}),
    )
    if options.get("lying_disk"):  # syncs do nothing, which the power-loss test must detect
        RealDisk.sync = RealDisk.sync_dir = lambda *_: None  # type: ignore[assignment, method-assign]
    raft = Raft(config, machine)
    await raft.start([socket.socket(fileno=options["fd"])])
    _emit({"started": options["node"]})
    await _CommandLoop(raft, machine).run()


if __name__ == "__main__":
    uvloop.run(_main(json.loads(sys.argv[1])))
