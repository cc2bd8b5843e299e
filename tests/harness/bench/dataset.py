"""Create a data directory with many instances, without going through HTTP.

The instances are grouped in services of :data:`PER_SERVICE` and have one-hour leases, as if clients had registered
them. Creating a million takes over a gigabyte of memory, so use :func:`populate_in_subprocess` for large counts.
"""

from __future__ import annotations

import asyncio
import socket
import subprocess
import sys
from pathlib import Path
from typing import Final

from discovery.command import Register, encode
from discovery.feed import server
from discovery.model import Instance, Port
from discovery.raft.node import Raft, RaftConfig
from discovery.registry import service
from harness.checkers.guarantees import wait_until
from harness.cluster.nodes import HOST

PER_SERVICE: Final = 20
ZONE: Final = "cluster.local"
_BATCH_SIZE: Final = 5_000


def service_of(number: int) -> str:
    """Return the service of instance ``i<number>`` in the namespace ``default``."""
    return f"svc{number // PER_SERVICE}"


def address_of(number: int) -> str:
    """Return the unique address of instance ``i<number>``."""
    return f"10.{number >> 16}.{number >> 8 & 255}.{number & 255}"


async def populate(folder: Path, node: str, count: int, times: int = 1) -> None:
    """Register ``count`` instances ``times`` times in ``folder``, the data directory of a single-node cluster."""
    registry = service.Registry(node, server.FeedHub(), history=lambda: "0123456789abcdef")
    raft = Raft(RaftConfig(node, ZONE, folder, {}, f"{HOST}:1"), registry)
    registry.attach(raft)
    await registry.start()
    with socket.create_server((HOST, 0)) as sock:
        await raft.start([sock])
        await wait_until(lambda: bool(registry.store.history), "the bootstrap")
        for generation in range(times):
            for start in range(0, count, _BATCH_SIZE):
                commands = (_register(number, generation) for number in range(start, min(count, start + _BATCH_SIZE)))
                await asyncio.gather(*(raft.propose(encode(command), 30) for command in commands))
        await registry.stop()
        await raft.stop()


def _register(number: int, generation: int) -> Register:
    meta = (("version", str(generation)), ("zone", "a"))
    ports = (Port("http", 8080),)
    instance = Instance("default", service_of(number), f"i{number}", (address_of(number),), ports, meta=meta)
    lease = number + 1 + generation * 10_000_000
    return Register(instance, status_given=False, ttl_ms=3_600_000, ttl_given=True, join=0, holder=0, new_lease=lease)


def populate_in_subprocess(folder: Path, count: int) -> None:
    """Run :func:`populate` in a child process. The folder's name is used as the node ID."""
    subprocess.run([sys.executable, "-P", "-m", __spec__.name, str(folder), str(count)], check=True)  # noqa: S603


if __name__ == "__main__":
    data_dir = Path(sys.argv[1])
    asyncio.run(populate(data_dir, data_dir.name, int(sys.argv[2])))
