"""Limit the log lines that clients can cause. No I/O."""

from typing import Final

LINES_MAX: Final = 20  # per interval
INTERVAL_S: Final = 10.0
REASON_CHARS_MAX: Final = 1_000  # a reason quotes names from the body before they are validated


class LogLimit:
    """A limit for one kind of message. ``total`` counts all its events, including those that were not logged."""

    def __init__(self) -> None:
        self.total = 0
        self._in_window = 0
        self._window_start_s = 0.0

    def admit(self, now_s: float) -> bool:
        """Count an event, and return whether to log it."""
        if not 0 <= now_s - self._window_start_s < INTERVAL_S:
            self._window_start_s = now_s
            self._in_window = 0
        self._in_window += 1
        self.total += 1
        return self._in_window <= LINES_MAX
