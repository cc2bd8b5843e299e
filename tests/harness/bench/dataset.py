"""Create a data directory with many instances, without going through HTTP.

The instances are grouped in services of :data:`PER_SERVICE` and have one-hour leases, as if clients had registered
them. This module uses only names that 0.1.0 exports too, so that each release can write its own data directory.
"""

import asyncio
import os
import socket
import subprocess
import sys
from collections.abc import Callable, Iterator, Sequence
from pathlib import Path
from typing import Final

from discovery.base.command import Failure, Meta, Register, StartHistory, encode
from discovery.base.model import Instance, Port
from discovery.cluster.raft import Raft, RaftConfig
from discovery.cluster.store import Store

PER_SERVICE: Final = 5
ZONE: Final = "cluster.local"
_HOST: Final = "127.0.0.1"
_BATCH_SIZE: Final = 5_000
_TIMEOUT_S: Final = 120.0


def service_of(number: int) -> str:
    """Return the service of instance ``i<number>`` in the namespace ``default``."""
    return f"svc{number // PER_SERVICE}"


def address_of(number: int) -> str:
    """Return the unique address of instance ``i<number>``."""
    return f"10.{number >> 16}.{number >> 8 & 255}.{number & 255}"


class _StoreMachine:
    """A state machine that has only the store, without lease clocks and DNS workers."""

    def __init__(self) -> None:
        self._store = Store()
        self.leading = asyncio.Event()

    @property
    def time_ms(self) -> int:
        return self._store.time_ms

    def apply(self, command: bytes, meta: Meta) -> object:
        return self._store.apply(command, meta).result

    def snapshot(self) -> Callable[[], Iterator[bytes]]:
        return self._store.snapshot().chunks

    def load(self, chunks: Iterator[bytes]) -> Store:
        return Store.load(chunks)

    def install(self, state: Store) -> None:
        self._store = state

    def role(self, role: str, term: int, leader: str | None, ready: bool) -> None:
        if ready:
            self.leading.set()


def populate(folder: Path, count: int, *, prefix: Sequence[str] = ()) -> None:
    """Create the data directory of a single node that crashed after it had registered ``count`` instances.

    Args:
        folder: the directory. Its name is the node ID.
        prefix: prepended to the command line of the writing process, as for a node of an earlier release.
    """
    subprocess.run([*prefix, sys.executable, "-P", __file__, str(folder), str(count)], check=True)  # noqa: S603


async def _write_and_crash(folder: Path, count: int) -> None:
    machine = _StoreMachine()
    raft = Raft(RaftConfig(folder.name, ZONE, folder, {}, f"{_HOST}:1"), machine)
    await raft.start([socket.create_server((_HOST, 0))])
    await asyncio.wait_for(machine.leading.wait(), _TIMEOUT_S)
    await raft.propose(encode(StartHistory("0123456789abcdef")), _TIMEOUT_S)
    for start in range(0, count, _BATCH_SIZE):
        commands = map(_register, range(start, min(count, start + _BATCH_SIZE)))
        results = await asyncio.gather(*(raft.propose(encode(command), _TIMEOUT_S) for command in commands))
        failures = [result for result in results if isinstance(result, Failure)]
        assert not failures, failures[0]
    os._exit(0)


def _register(number: int) -> Register:
    meta = (("version", "0"), ("zone", "a"))
    ports = (Port("http", 8080),)
    instance = Instance("default", service_of(number), f"i{number}", (address_of(number),), ports, meta=meta)
    lease = number + 1
    return Register(instance, status_given=False, ttl_ms=3_600_000, ttl_given=True, join=0, holder=0, new_lease=lease)


if __name__ == "__main__":
    asyncio.run(_write_and_crash(Path(sys.argv[1]), int(sys.argv[2])))
