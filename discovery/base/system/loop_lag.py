"""How late the timers of an event loop fire. No I/O."""

from collections import deque
from typing import Final

WINDOW_S: Final = 60.0  # so that a scrape each minute misses no stall


class LoopLag:
    """The longest delay of the last minute. Times are monotonic seconds."""

    def __init__(self) -> None:
        self._peaks: deque[tuple[float, float]] = deque()  # time and delay; each is newer and shorter than the last

    def note(self, due: float, now: float) -> None:
        """Record that a timer fired. One that fires early counts as punctual."""
        lag_s = max(0.0, now - due)
        while self._peaks and self._peaks[-1][1] <= lag_s:
            self._peaks.pop()
        self._peaks.append((now, lag_s))
        while self._peaks[0][0] < now - WINDOW_S:
            self._peaks.popleft()

    @property
    def seconds(self) -> float:
        """The longest delay within a minute before the last timer."""
        return round(self._peaks[0][1], 3) if self._peaks else 0.0
