"""Tell a frozen DNS worker from a slow one. A worker sends its metrics every second, even if the registry is idle."""

from pathlib import Path
from typing import Final

CHECK_INTERVAL_S: Final = 1.0
SILENT_CHECKS: Final = 3  # without a frame, until the worker is reported
FROZEN_CHECKS: Final = 2  # further ones in which it has not tried to run, until it is replaced


class Silence:
    """The time since a worker's last frame.

    It is counted in checks and not in seconds, so that a pause of this process or of the whole host counts only once.
    """

    def __init__(self) -> None:
        self._checks = 0
        self._idle_checks = 0
        self._cpu_ticks: int | None = None

    @property
    def is_long(self) -> bool:
        """Whether the worker's queries go unanswered, for whatever reason."""
        return self._checks >= SILENT_CHECKS

    @property
    def is_frozen(self) -> bool:
        """Whether a new worker would do better. It would not if this one only waits for a CPU or a disk."""
        return self._idle_checks >= FROZEN_CHECKS

    def end(self) -> None:
        """Note a frame from the worker."""
        self._checks = 0
        self._idle_checks = 0
        self._cpu_ticks = None

    def check(self, pid: int) -> None:
        """Note that an interval has passed, and ask the kernel about a worker that has been silent for long."""
        self._checks += 1
        if not self.is_long:
            return
        cpu_ticks = _cpu_ticks_if_idle(pid)
        if cpu_ticks is not None and cpu_ticks == self._cpu_ticks:
            self._idle_checks += 1
        else:
            self._idle_checks = 0
        self._cpu_ticks = cpu_ticks


def _cpu_ticks_if_idle(pid: int) -> int | None:
    """Return the CPU time of a process that sleeps or is stopped, or else ``None`` (proc(5), fields 3, 14 and 15)."""
    try:
        stat = Path(f"/proc/{pid}/stat").read_bytes()
    except OSError:
        return None
    _, _, after_name = stat.rpartition(b")")  # the name may contain spaces and parentheses
    state, *fields = after_name.split()
    if state not in (b"S", b"T", b"t"):
        return None
    user_ticks, system_ticks = fields[10:12]
    return int(user_ticks) + int(system_ticks)
