"""A data directory that holds many instances, made without HTTP.

They stand in services of :data:`PER_SERVICE` under leases of an hour, as if clients of a living node had registered
them. The process that made a million needs more than a gigabyte, which goes with it.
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
    """Where instance ``i<number>`` of the namespace ``default`` is."""
    return f"svc{number // PER_SERVICE}"


def address_of(number: int) -> str:
    """Of its own."""
    return f"10.{number >> 16}.{number >> 8 & 255}.{number & 255}"


async def populate(folder: Path, node: str, count: int, times: int = 1) -> None:
    """Register ``count`` instances ``times`` times in the data directory ``folder`` of a cluster of one, ``node``."""
    machine = service.Registry(node, server.FeedHub(), history=lambda: "0123456789abcdef")
    raft = Raft(RaftConfig(node, ZONE, folder, {}, f"{HOST}:1"), machine)
    machine.attach(raft)
    await machine.start()
    with socket.create_server((HOST, 0)) as sock:
        await raft.start([sock])
        await wait_until(lambda: bool(machine.store.history), "the founding")
        for again in range(times):
            for begin in range(0, count, _BATCH_SIZE):
                commands = (_register(number, again) for number in range(begin, min(count, begin + _BATCH_SIZE)))
                await asyncio.gather(*(raft.propose(encode(command), 30) for command in commands))
        await machine.stop()
        await raft.stop()


def _register(number: int, again: int) -> Register:
    meta = (("version", str(again)), ("zone", "a"))
    ports = (Port("http", 8080),)
    instance = Instance("default", service_of(number), f"i{number}", (address_of(number),), ports, meta=meta)
    lease = number + 1 + again * 10_000_000
    return Register(instance, status_given=False, ttl_ms=3_600_000, ttl_given=True, join=0, holder=0, new_lease=lease)


def populate_in_subprocess(folder: Path, count: int) -> None:
    """The same by a process of its own; the folder's name is the node's."""
    subprocess.run([sys.executable, "-P", "-m", __spec__.name, str(folder), str(count)], check=True)  # noqa: S603


if __name__ == "__main__":
    place = Path(sys.argv[1])
    asyncio.run(populate(place, place.name, int(sys.argv[2])))
