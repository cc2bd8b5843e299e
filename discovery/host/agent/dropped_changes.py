"""Remember the changes that a host has given up delivering, so that ``discovery status`` can report them. No I/O."""

from collections.abc import Callable, Iterator
from typing import Final, NamedTuple

from discovery.base.conditions import Condition
from discovery.host.agent.entries import Entry, Name

REPORTED_S: Final = 3600.0
CHANGES_MAX: Final = 100
_REMEDY: Final = "if the service should run, remove the cause, and register it again from this host with a valid token"


class _Dropped(NamedTuple):
    reason: str
    stored: Entry | None
    at_s: float


class DroppedChanges:
    """The most recent dropped changes. Each is reported until its entry changes in the registry, or for an hour.

    Args:
        read: returns the registry's entry for a name.
    """

    def __init__(self, read: Callable[[Name], Entry | None]) -> None:
        self._read = read
        self._dropped: dict[Name, _Dropped] = {}

    def add(self, name: Name, reason: str, now: float) -> None:
        """Note that the change of an entry will not be delivered."""
        self._dropped[name] = _Dropped(reason, self._read(name), now)
        if len(self._dropped) > CHANGES_MAX:
            del self._dropped[next(iter(self._dropped))]

    def conditions(self, now: float) -> Iterator[Condition]:
        """Yield advice, and not a problem, because the operator may have revoked the client's token on purpose."""
        for name, dropped in list(self._dropped.items()):
            if now - dropped.at_s >= REPORTED_S or self._read(name) != dropped.stored:
                del self._dropped[name]
        if not self._dropped:
            return
        name, dropped = next(iter(self._dropped.items()))
        others = f" and {len(self._dropped) - 1} more" if len(self._dropped) > 1 else ""
        if len(self._dropped) == CHANGES_MAX:
            others = f" and at least {CHANGES_MAX - 1} more"
        what = f"could not deliver the change of {name}{others} to the registry: {dropped.reason}"
        yield Condition("undelivered", what, _REMEDY, "advice")
