"""The Unix socket between a daemon and its container process.

Each side owns some records of :mod:`discovery.containers.model.messages`, and keeps the other's copies of them current.
A connection starts with the whole records, and then carries differences. A side that reads slowly gets only the latest
state, so neither can hold up the other.
"""

import asyncio
import contextlib
import logging
import os
import struct
from collections.abc import Callable, Iterator
from pathlib import Path
from typing import Any, Final

import msgspec

from discovery.base.system.differences import Difference, difference, patched
from discovery.containers.model.messages import RECORDS

logger: Final = logging.getLogger(__name__)

# The supervisor's directory leaves room for socket names of four letters.
LINK_SOCKET: Final = "news"
API_SOCKET: Final = "http"
FOLLOW_S: Final = 1.0
_HEADER: Final = struct.Struct("!BI")  # the record's place in RECORDS, and the length
_DECODERS: Final = [msgspec.json.Decoder(Difference[kind]) for kind in RECORDS]  # type: ignore[valid-type]


@contextlib.contextmanager
def short_path(directory: Path) -> Iterator[Path]:
    """Give a directory a path that fits in a socket's address."""
    descriptor = os.open(directory, os.O_PATH | os.O_DIRECTORY)
    try:
        yield Path("/proc/self/fd", str(descriptor))
    finally:
        os.close(descriptor)


async def follow(directory: Path, short: Path) -> None:
    """Keep a :func:`short_path` leading to a directory that may be deleted and created again, until canceled."""
    while True:
        await asyncio.sleep(FOLLOW_S)
        with contextlib.suppress(OSError), short_path(directory) as current:
            os.dup2(int(current.name), int(short.name), inheritable=False)


class Link:
    """One side. It outlasts its connections."""

    def __init__(self) -> None:
        self._handlers: dict[type, Callable[[Any], object]] = {}
        self._unhandled: dict[type, Any] = {}  # the latest of each kind that had no handler yet
        self._latest: dict[type, msgspec.Struct] = {}
        self._due: set[type] = set()
        self._woken = asyncio.Event()

    def on[T: msgspec.Struct](self, kind: type[T], handler: Callable[[T], object]) -> None:
        """Call a function whenever the other side sends a record of this kind, even an unchanged one."""
        self._handlers[kind] = handler
        if kind in self._unhandled:
            handler(self._unhandled.pop(kind))

    def send(self, record: msgspec.Struct) -> None:
        """Replace the other side's copy of a record, now or once it connects. Do not change the record afterwards."""
        self._latest[type(record)] = record
        self._due.add(type(record))
        self._woken.set()

    def withdraw(self, kind: type) -> None:
        """Leave a record out of the next connection."""
        self._latest.pop(kind, None)

    async def serve(self, reader: asyncio.StreamReader, writer: asyncio.StreamWriter) -> None:
        """Exchange records until a connection ends."""
        try:
            async with asyncio.TaskGroup() as group:
                sending = group.create_task(self._write(writer))
                await self._read(reader)
                sending.cancel()
        finally:
            writer.transport.abort()

    async def _write(self, writer: asyncio.StreamWriter) -> None:
        sent: dict[type, msgspec.Struct] = {}
        self._due.update(self._latest)
        with contextlib.suppress(OSError):  # the reader notices the end
            while True:
                self._woken.clear()
                due, self._due = self._due & self._latest.keys(), set()
                for kind in sorted(due, key=RECORDS.index):
                    data = msgspec.json.encode(difference(sent.get(kind), self._latest[kind]))
                    sent[kind] = self._latest[kind]
                    writer.write(_HEADER.pack(RECORDS.index(kind), len(data)) + data)
                await writer.drain()
                await self._woken.wait()

    async def _read(self, reader: asyncio.StreamReader) -> None:
        received: dict[type, msgspec.Struct] = {}
        while True:
            try:
                place, length = _HEADER.unpack(await reader.readexactly(_HEADER.size))
                data = await reader.readexactly(length)
                if place >= len(RECORDS):  # from a later release
                    continue
                change = _DECODERS[place].decode(data)
            except asyncio.IncompleteReadError, OSError:
                return
            except msgspec.MsgspecError as error:
                logger.warning("invalid message between the daemon and its container process: %s", error)
                return
            kind = RECORDS[place]
            received[kind] = patched(received.get(kind), change)
            if kind in self._handlers:
                self._handlers[kind](received[kind])
            else:
                self._unhandled[kind] = received[kind]
