"""The names of services that have recently ceased to exist. No I/O."""

from typing import Final

from discovery.base import limits

PERIOD_S: Final = 300.0  # a name is remembered for one to two periods


class FormerNames:
    """The services that have lost their name in this period or the previous one."""

    def __init__(self) -> None:
        self._current: set[tuple[bytes, bytes]] = set()
        self._previous: set[tuple[bytes, bytes]] = set()
        self._period_end_s: float | None = None

    def add(self, namespace: bytes, service: bytes) -> None:
        """Remember a service. With too many, forget the older ones early."""
        if len(self._current) >= limits.DNS_FORMER_NAMES_MAX // 2:
            self._start_period()
        self._current.add((namespace, service))

    def __contains__(self, name: tuple[bytes, bytes]) -> bool:
        return name in self._current or name in self._previous

    def tick(self, now_s: float) -> None:
        """Let time pass."""
        if self._period_end_s is None:
            self._period_end_s = now_s + PERIOD_S
        elif now_s >= self._period_end_s:
            self._start_period()
            self._period_end_s = now_s + PERIOD_S

    def _start_period(self) -> None:
        self._previous = self._current
        self._current = set()
