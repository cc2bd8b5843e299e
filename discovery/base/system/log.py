"""Logging to stderr for all processes of a node, as text or JSON.

This module uses no third-party package, because the supervisor and the DNS workers import it. Pass structured fields
in ``extra``: ``logger.info("peer connected", extra={"peer": "n2"})``. Nothing is redacted, so never log a secret.
If the destination is systemd's journal, each line starts with its priority, as in sd-daemon(3).
A thread writes the lines (:mod:`.log_queue`), so call :func:`flush` before ``exec``. A normal exit does that itself.
"""

import json
import logging
import sys
from datetime import UTC, datetime
from typing import Any, Final, TextIO

from discovery.base.system.journal import is_journal, with_priority
from discovery.base.system.log_queue import LogQueue
from discovery.base.text import printable, printable_json

logger: Final = logging.getLogger(__name__)

_STANDARD_ATTRIBUTES: Final = frozenset(vars(logging.makeLogRecord({}))) | {"message", "asctime", "taskName"}
_PLAIN_CHARS: Final = frozenset("abcdefghijklmnopqrstuvwxyzABCDEFGHIJKLMNOPQRSTUVWXYZ0123456789-_.:/[]@+%")
_FOLDERS: Final = frozenset({"base", "cluster", "host", "daemon", "integrations"})
_PRIORITIES: Final = {logging.DEBUG: 7, logging.INFO: 6, logging.WARNING: 4, logging.ERROR: 3, logging.CRITICAL: 2}

queue: Final = LogQueue(2)
"""The lines on their way to stderr."""


def setup(format: str = "text", level: str = "info", *, process: str, stream: TextIO | None = None) -> None:
    """Configure logging for this process, replacing any previous configuration.

    Args:
        format: ``text`` or ``json``.
        level: ``debug``, ``info``, ``warning`` or ``error``.
        process: the process name for each line, such as ``supervisor``, ``node`` or ``dns-1``.
        stream: the destination; stderr by default. Only the real stderr gets its lines through the queue.
    """
    stream = stream or sys.stderr
    formatter = JsonFormatter(process) if format == "json" else TextFormatter(process)
    handler: logging.Handler
    if stream is sys.__stderr__:
        handler = _QueueHandler(has_priorities=is_journal(sys.stderr))
        # Python's own traceback would have no priority, overtake the queue, and wait for the reader.
        sys.excepthook = lambda *error: logger.critical("exiting after an uncaught exception", exc_info=error)
    else:
        handler = logging.StreamHandler(stream)
    handler.setFormatter(formatter)
    root = logging.getLogger()
    root.handlers[:] = [handler]
    root.setLevel(level.upper())
    logging.captureWarnings(True)


def flush() -> None:
    """Wait briefly until the lines so far are written."""
    queue.flush()


def priority_of(level: int) -> int:
    """Return the journal's priority for a level of ``logging``."""
    return _PRIORITIES.get(level, _PRIORITIES[logging.INFO])


class _QueueHandler(logging.Handler):
    """A handler for stderr. With ``has_priorities`` that is the journal, which makes a separate entry of each line."""

    def __init__(self, *, has_priorities: bool) -> None:
        super().__init__()
        self._has_priorities = has_priorities
        queue.describe_gap = self._describe_gap
        queue.start()  # now, because the process table may be full when there is something to say

    def emit(self, record: logging.LogRecord) -> None:
        try:
            queue.put(self._encode(record))
        except Exception:  # as in every handler: a wrong call of a logger must not fail its caller
            self.handleError(record)

    def flush(self) -> None:
        queue.flush()

    def _encode(self, record: logging.LogRecord) -> bytes:
        text = self.format(record)
        if self._has_priorities:
            text = with_priority(text, priority_of(record.levelno))
        return f"{text}\n".encode(errors="backslashreplace")

    def _describe_gap(self, count: int) -> bytes:
        text = "dropped %d line(s), because the log's disk or reader did not take them"
        return self._encode(logger.makeRecord(logger.name, logging.WARNING, "", 0, text, (count,), None))


def _fields(record: logging.LogRecord) -> dict[str, Any]:
    return {name: value for name, value in vars(record).items() if name not in _STANDARD_ATTRIBUTES}


def _format_time(record: logging.LogRecord) -> str:
    moment = datetime.fromtimestamp(record.created, UTC)
    return f"{moment:%Y-%m-%dT%H:%M:%S}.{moment.microsecond // 1000:03d}Z"  # RFC 3339, UTC


def _logger_name(record: logging.LogRecord) -> str:
    """Return a name such as ``raft.driver``. The folder above it would only lengthen each line."""
    name = record.name.removeprefix("discovery.")
    folder, _, rest = name.partition(".")
    return rest if folder in _FOLDERS and rest else name


class JsonFormatter(logging.Formatter):
    """A formatter for one JSON object per line: time, level, process, logger, message, extra fields and error."""

    def __init__(self, process: str) -> None:
        super().__init__()
        self.process = process

    def format(self, record: logging.LogRecord) -> str:
        line = {
            "time": _format_time(record),
            "level": record.levelname.lower(),
            "process": self.process,
            "logger": _logger_name(record),
            "message": record.getMessage(),
        }
        line.update((name, value) for name, value in _fields(record).items() if name not in line)
        if record.exc_info:
            line["error"] = self.formatException(record.exc_info)
        return printable_json(json.dumps(line, default=str, ensure_ascii=False))


class TextFormatter(logging.Formatter):
    """A formatter for lines such as ``2026-11-24T12:00:00.123Z INFO node raft: message key=value``."""

    def __init__(self, process: str) -> None:
        super().__init__()
        self.process = process

    def format(self, record: logging.LogRecord) -> str:
        """Format a record, with control characters escaped and any traceback on the following lines."""
        source = _logger_name(record)
        origin = self.process if source == self.process else f"{self.process} {source}"
        parts = [_format_time(record), record.levelname, f"{origin}:", printable(record.getMessage())]
        parts += [f"{name}={_format_value(value)}" for name, value in _fields(record).items()]
        trace = "\n" + self.formatException(record.exc_info) if record.exc_info else ""
        return " ".join(parts) + trace


def _format_value(value: Any) -> str:
    text = str(value)
    return text if text and _PLAIN_CHARS.issuperset(text) else printable_json(json.dumps(text, ensure_ascii=False))
