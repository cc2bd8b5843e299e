"""How long the frames of one feed connection were under way, without comparing the clocks of two hosts. No I/O."""

from __future__ import annotations

import math
from typing import Final

_DRIFT_MAX: Final = 0.001  # how much slower than this host's clock the node's may run; NTP slews by half of that


class Transit:
    """The delay of each frame beyond that of the quickest one. The first is the response's header, with no queue ahead.

    On a link that is slower than the changes, frames queue up in socket buffers, and each is late by the whole queue.
    """

    def __init__(self) -> None:
        self._least_offset_s = math.inf
        self._arrived_s = 0.0

    def delay_s(self, sent_ms: int | None, arrived_s: float) -> float:
        """Return the delay of a frame from the node's clock and this host's, or 0 if an old node has sent none."""
        if sent_ms is None:
            return 0.0
        offset_s = arrived_s - sent_ms / 1000
        self._least_offset_s = min(self._least_offset_s + (arrived_s - self._arrived_s) * _DRIFT_MAX, offset_s)
        self._arrived_s = arrived_s
        return offset_s - self._least_offset_s
