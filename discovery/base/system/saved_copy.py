"""Keep a record on disk for the next start, without letting a slow or full disk hold up its owner.

A file that another program deletes or truncates is written again. Without its roles, for example, a former primary
would serve after a boot.
"""

import asyncio
import contextlib
import threading
from collections.abc import Callable
from typing import Final

from discovery.base.conditions import Condition, unsaved
from discovery.base.system.disk_thread import no_response
from discovery.base.system.state_file import StateFile
from discovery.base.system.tasks import wait_for_event

RETRY_S: Final = 1.0
PROMPT_S: Final = 2.0
CHECK_S: Final = 1.0


class SavedCopy[T]:
    """A record, at first the one in ``file``. ``what`` names it in :attr:`conditions`, which has the last failure.

    Attributes:
        is_saved: the file has the current value.
        on_saved: called when that becomes true.
    """

    def __init__(self, file: StateFile[T], what: str) -> None:
        self.value = file.value
        self.conditions: tuple[Condition, ...] = ()
        self.is_saved = True
        self.on_saved: Callable[[], None] = lambda: None
        self._file = file
        self._what = what
        self._is_due = asyncio.Event()
        self._writing = threading.Lock()  # a canceled save may still be running beside the last one

    def set(self, value: T) -> None:
        """Replace the record."""
        if value != self.value:
            self.value = value
            self.is_saved = False
            self._is_due.set()

    async def run(self, *, pause_s: float = 0, durable: bool = False) -> None:
        """Save the latest record until canceled, and once more then."""
        try:
            while True:
                await self._wait_until_due()
                self._is_due.clear()
                try:
                    await asyncio.to_thread(self._save, durable)
                    self.conditions = ()
                except OSError as error:
                    self.conditions = (unsaved(self._what, error),)
                    self._is_due.set()
                    await asyncio.sleep(RETRY_S)
                if not self._is_due.is_set():
                    self.is_saved = True
                    self.on_saved()
                await asyncio.sleep(pause_s)
        finally:
            if not self.is_saved:  # the cancellation also drops a save that still waits for its thread
                with contextlib.suppress(OSError):  # the loop waits for this thread before it closes
                    await asyncio.shield(asyncio.get_running_loop().run_in_executor(None, self._save, durable))

    async def _wait_until_due(self) -> None:
        while not self._is_due.is_set():
            await wait_for_event(self._is_due, CHECK_S)
            if not self._is_due.is_set() and await asyncio.to_thread(self._file.is_lost):
                self.is_saved = False
                return

    def _save(self, durable: bool) -> None:
        with self._writing:
            self._file.save(self.value, durable=durable)


class PromptSaver[T]:
    """The writer of a record that must be on disk before its owner acts on it."""

    def __init__(self, file: StateFile[T]) -> None:
        self._file = file
        self._write: asyncio.Future[None] | None = None
        self._is_lost = False

    async def watch(self) -> None:
        """Make the next :meth:`save` write the file again whenever it is lost, until canceled."""
        while True:
            await asyncio.sleep(CHECK_S)
            self._is_lost = await asyncio.to_thread(self._file.is_lost)

    async def save(self, value: T) -> None:
        """Save a value, unless the file has it.

        Raises:
            OSError: it was not saved, or the disk hangs. Only the first call that meets a hanging disk waits.
        """
        if self._write is None or self._write.done():
            if value == self._file.value and not self._is_lost:
                return
            self._write = asyncio.get_running_loop().run_in_executor(None, self._file.save, value)
            self._write.add_done_callback(lambda write: write.cancelled() or write.exception())  # nobody may wait
            await asyncio.wait([self._write], timeout=PROMPT_S)
        if not self._write.done():
            raise no_response()
        self._write.result()
