"""The output of ``discovery dev``: what goes to the terminal, and what goes only to a log file."""

import collections
import contextlib
import logging
import re
import threading
from collections.abc import Collection
from pathlib import Path
from typing import Final, TextIO

LAST_LINES_MAX: Final = 20  # enough for the end of a traceback
# The level of a log record as text or as JSON, and that of a command's message.
_LEVELS: Final = (
    re.compile(r"\d{4}-[\d:.T-]+Z (DEBUG|INFO|WARNING|ERROR|CRITICAL) "),
    re.compile(r'\{"time": "[^"]+", "level": "(debug|info|warning|error|critical)"'),
    re.compile(r"(?:discovery run: )?(warning|error): "),
)


def level_of(line: str) -> int:
    """Return the :mod:`logging` level that a line of output states, or ``NOTSET``."""
    for pattern in _LEVELS:
        if match := pattern.match(line):
            return logging.getLevelNamesMapping()[match[1].upper()]
    return logging.NOTSET


class Console:
    """The terminal and the log files of some processes. Any thread may use it.

    Args:
        names: the names of the processes.
        log_dir: the directory for a file per process. Without it, the terminal gets all output.
        verbose: whether the terminal gets all output although there are files.

    Raises:
        OSError: a log file cannot be created.
    """

    def __init__(self, names: Collection[str], out: TextIO, log_dir: Path | None = None, verbose: bool = False) -> None:
        self.log_dir = log_dir
        self._out = out
        self._shows_all = verbose or log_dir is None
        self._level = logging.WARNING
        self._width = max(map(len, names), default=0)
        self._lock = threading.Lock()
        self._last_lines = {name: collections.deque[str](maxlen=LAST_LINES_MAX) for name in names}
        if log_dir is not None:
            log_dir.mkdir(parents=True, exist_ok=True)
            for name in names:
                (log_dir / f"{name}.log").write_text("")

    def show(self, text: str, name: str = "") -> None:
        """Print text, after the name of its process if it has one. A closed terminal is ignored."""
        prefix = f"{name.ljust(self._width)} | " if name else ""
        with self._lock, contextlib.suppress(OSError):
            self._out.write(f"{prefix}{text}\n")
            self._out.flush()

    def log(self, name: str, line: str) -> None:
        """Write a line of a process to its file. Print it too if it is a warning, or if the file cannot take it."""
        level = level_of(line)
        is_saved = self._save(name, line)
        if self._shows_all or not is_saved or level >= self._level:
            self.show(line, name)
        elif level == logging.NOTSET:
            with self._lock:
                self._last_lines[name].append(line)

    def _save(self, name: str, line: str) -> bool:
        if self.log_dir is None:
            return False
        try:
            with (self.log_dir / f"{name}.log").open("a", encoding="utf-8") as file:
                file.write(f"{line}\n")
        except OSError:
            return False
        return True

    def show_last_lines(self, name: str) -> None:
        """Print the last hidden lines of a process that have no level, such as the traceback that ended it."""
        with self._lock:
            lines = list(self._last_lines[name])
            self._last_lines[name].clear()
        for line in lines:
            self.show(line, name)

    def hide_warnings(self) -> None:
        """Print only errors from now on. Nodes that stop together warn of each other's absence."""
        self._level = logging.ERROR
