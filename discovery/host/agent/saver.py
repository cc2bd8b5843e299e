"""Decide when an agent's record goes to the disk, and let a request wait for that."""

import asyncio
import contextlib
from collections.abc import AsyncIterator, Awaitable, Callable, Iterator
from typing import Final

from discovery.base.conditions import Condition, unsaved
from discovery.base.errors import OutcomeUnknown
from discovery.base.system.tasks import wait_for_event
from discovery.host.agent.record import HostRecord
from discovery.host.agent.record_file import RecordFile

SAVE_INTERVAL_S: Final = 2.0
SAVE_PAUSE_S: Final = 0.25
SAVE_WAIT_S: Final = 2.0


class Saver:
    """The writer of one record's file. Run :meth:`run` as a task."""

    def __init__(self, file: RecordFile, record: HostRecord) -> None:
        self._file: Final = file
        self._record: Final = record
        self._saved_version = record.version
        self._lock: Final = asyncio.Lock()
        self._is_due: Final = asyncio.Event()

    def conditions(self) -> Iterator[Condition]:
        """Yield a condition if the record cannot be saved."""
        if self._file.error:
            yield unsaved("the record of its services", self._file.error)

    async def run(self, after_each: Callable[[], Awaitable[None]]) -> None:
        """Save the record until canceled. If it is unchanged, touch its file to show that the agent still runs."""
        while True:
            await wait_for_event(self._is_due, SAVE_INTERVAL_S)
            self._is_due.clear()
            await self._save()
            await after_each()
            await asyncio.sleep(SAVE_PAUSE_S)

    def save_soon(self) -> None:
        """Do not wait for the next regular save."""
        self._is_due.set()

    async def save(self) -> None:
        """Save the record now. A disk that hangs delays the caller only briefly."""
        with contextlib.suppress(TimeoutError):
            async with asyncio.timeout(SAVE_WAIT_S):
                await asyncio.shield(self._save())

    async def save_changes(self) -> None:
        """Save the record now, unless the disk has it already."""
        if self._record.version != self._saved_version:
            await self.save()

    @contextlib.asynccontextmanager
    async def saving(self) -> AsyncIterator[None]:
        """Save the record if the block has changed it, so that a crash cannot put a service back into the host's DNS.

        A node needs this too: without a leader, it does not know that the end of its log is committed.
        """
        version = self._record.version
        try:
            yield
        finally:  # during a cut, a request changes the record and then fails
            if self._record.version != version:
                await self.save_changes()

    def require_saved(self, version: int) -> None:
        """Raise OutcomeUnknown unless a version of the record is on disk. The change stays in force in memory."""
        if self._saved_version < version:
            cause = self._file.error.strerror if self._file.error else "the disk does not respond"
            raise OutcomeUnknown(
                f"this agent can neither deliver the change nor save it ({cause}), so a restart would lose it; "
                f"free space in its data directory or check the disk, and retry"
            )

    async def _save(self) -> None:
        async with self._lock:
            version = self._record.version
            if version == self._saved_version and not self._file.error:
                await asyncio.to_thread(self._file.touch)
            elif await asyncio.to_thread(self._file.write, self._file.encode(self._record)):
                self._saved_version = version
