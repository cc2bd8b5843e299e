"""Whether the event loop and the log of a node or an edge keep up: for the supervisor, the metrics and the status."""

from collections.abc import Iterator
from typing import Final

from discovery.base.conditions import Condition
from discovery.base.system import log
from discovery.base.system.liveness import LivenessStamp
from discovery.base.system.loop_lag import LoopLag
from discovery.base.system.tasks import measure_lag
from discovery.cluster.feed.frames import Sample

LOG_BLOCKED_S: Final = 5.0
LOG_BLOCKED: Final = Condition(
    "log",
    "cannot write its log, and keeps only the newest lines in memory",
    "check the disk of discovery.log, or the program that reads the daemon's output, such as systemd-journald",
    "advice",
)


class Vitals:
    """The vitals of the process ``role``. ``stamp`` is the supervisor's argument for :class:`LivenessStamp`."""

    def __init__(self, role: str, stamp: str) -> None:
        self._role = role
        self._stamp = LivenessStamp(stamp)
        self._lag = LoopLag()

    async def run(self) -> None:
        """Tell the supervisor that the event loop runs. This stops at a graceful shutdown, which has a deadline."""
        await measure_lag(self._lag, self._stamp.touch)

    def samples(self) -> Iterator[Sample]:
        """Yield the metrics of this process and its supervisor."""
        by_process = {
            self._role: (self._lag.seconds, log.queue.dropped),
            "supervisor": self._stamp.supervisor_metrics(),
        }
        for process, (lag_s, dropped) in by_process.items():
            yield Sample("loop_lag_seconds", (("process", process),), lag_s)
            yield Sample("log_dropped_lines_total", (("process", process),), dropped)

    def conditions(self) -> Iterator[Condition]:
        """Yield a condition while the log takes no lines."""
        if log.queue.blocked_s() >= LOG_BLOCKED_S:
            yield LOG_BLOCKED
