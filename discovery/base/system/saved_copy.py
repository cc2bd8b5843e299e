"""Keep a record on disk for the next start, without letting a slow or full disk hold up its owner."""

import asyncio
import contextlib
from typing import Final

from discovery.base.conditions import Condition, unsaved
from discovery.base.system.state_file import StateFile

RETRY_S: Final = 1.0


class SavedCopy[T]:
    """A record, at first the one in ``file``. ``what`` names it in :attr:`conditions`, which has the last failure."""

    def __init__(self, file: StateFile[T], what: str) -> None:
        self.value = file.value
        self.conditions: tuple[Condition, ...] = ()
        self._file = file
        self._what = what
        self._is_due = asyncio.Event()

    def set(self, value: T) -> None:
        """Replace the record."""
        if value != self.value:
            self.value = value
            self._is_due.set()

    async def run(self, *, pause_s: float = 0, durable: bool = False) -> None:
        """Save the latest record until canceled, and once more then."""
        try:
            while True:
                await self._is_due.wait()
                self._is_due.clear()
                try:
                    await asyncio.to_thread(self._file.save, self.value, durable=durable)
                    self.conditions = ()
                except OSError as error:
                    self.conditions = (unsaved(self._what, error),)
                    self._is_due.set()
                    await asyncio.sleep(RETRY_S)
                await asyncio.sleep(pause_s)
        finally:
            if self._is_due.is_set():
                with contextlib.suppress(OSError):
                    self._file.save(self.value, durable=durable)
