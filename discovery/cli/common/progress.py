"""Long operations: the pace of polling, and a progress line that is shown on stderr if that is a terminal."""

import contextlib
import sys
import threading
import time
from collections.abc import Iterator
from typing import Final, Self
lazy import shutil  # most commands show no progress, and it loads three compressors

import click

from discovery.base.text import printable

REDRAW_INTERVAL_S: Final = 0.2
META_KEY: Final = "discovery.progress"
"""Key in ``click.Context.meta`` for the progress line that is on the screen."""
_ERASE_LINE: Final = "\r\x1b[K"


def polls(timeout_s: float, interval_s: float) -> Iterator[None]:
    """Yield at once, and again after each interval until the time is up."""
    deadline = time.monotonic() + timeout_s
    yield
    while time.monotonic() < deadline:
        time.sleep(interval_s)
        yield


def format_line(label: str, done: int, total: int | None, unit: str, elapsed_s: float) -> str:
    """Format a progress line, such as ``importing: 50 of 200 keys (25%), 3 s``."""
    if total:
        return f"{label}: {done:,} of {total:,} {unit} ({100 * done // total}%), {elapsed_s:.0f} s"
    return f"{label}: {done:,} {unit}, {elapsed_s:.0f} s" if done else f"{label}: {elapsed_s:.0f} s"


class Progress:
    """A context manager that redraws one line until it exits, and then erases the line.

    A thread draws the line, so the elapsed time advances while the caller waits. The attributes may change.
    """

    def __init__(self, label: str, total: int | None = None, unit: str = "bytes") -> None:
        self.label = label
        self.total = total
        self.unit = unit
        self.done = 0
        self._stream = sys.stderr
        self._stopped = threading.Event()
        self._thread = threading.Thread(target=self._redraw, name="progress", daemon=True)

    def __enter__(self) -> Self:
        if self._stream is not None and self._stream.isatty():
            if context := click.get_current_context(silent=True):
                context.meta[META_KEY] = self
            self._thread.start()
        return self

    def __exit__(self, *_: object) -> None:
        self.stop()

    def stop(self) -> None:
        """Erase the line and stop drawing it."""
        self._stopped.set()
        if self._thread.is_alive():
            self._thread.join()

    def _redraw(self) -> None:
        started = time.monotonic()
        with contextlib.suppress(OSError):  # the terminal may be closed
            while True:
                line = format_line(self.label, self.done, self.total, self.unit, time.monotonic() - started)
                self._write(printable(line)[: shutil.get_terminal_size().columns - 1])
                if self._stopped.wait(REDRAW_INTERVAL_S):
                    break
            self._write("")

    def _write(self, line: str) -> None:
        self._stream.write(_ERASE_LINE + line)
        self._stream.flush()


def stop() -> None:
    """Erase the current command's progress line, if there is one, so that an error gets a line of its own."""
    context = click.get_current_context(silent=True)
    if context is not None and (line := context.meta.get(META_KEY)):
        line.stop()
