"""The events of marks (feature level 15). They have a log of their own, so that they displace no lifecycle event.

An event of the kind ``suspect`` has the instance's new reason in ``detail``, and one of the kind ``cleared`` has the
reason that has ended. The log has no floor: a reader gets the events that are left.
"""

from collections.abc import Iterable
from itertools import takewhile

from discovery.base import limits
from discovery.base.model import Event
from discovery.cluster.store.tables.instance_index import Names


class MarkLog:
    """At most ``limits.MARK_EVENTS_MAX`` events, oldest first.

    A mark that flaps displaces only the events of its instance. In a full log, the most frequent reason loses its
    oldest event, so a silent host with many instances does not erase when a port has closed.
    """

    __slots__ = ("_by_instance", "_by_reason", "_events", "_last_number")

    def __init__(self) -> None:
        self._last_number = 0
        self._events: dict[int, Event] = {}
        self._by_instance: dict[Names, list[int]] = {}
        self._by_reason: dict[str, list[int]] = {}

    def extend(self, events: Iterable[Event]) -> None:
        """Add events, oldest first."""
        for event in events:
            self._last_number += 1
            self._events[self._last_number] = event
            self._by_reason.setdefault(event.detail, []).append(self._last_number)
            of_instance = self._by_instance.setdefault((event.namespace, event.service, event.id), [])
            of_instance.append(self._last_number)
            if len(of_instance) > limits.MARK_EVENTS_PER_INSTANCE_MAX:
                self._drop(of_instance[0])
            elif len(self._events) > limits.MARK_EVENTS_MAX:
                most_frequent = max(sorted(self._by_reason.values()), key=len)  # sorted: every node breaks a tie alike
                self._drop(most_frequent[0])

    def _drop(self, number: int) -> None:
        event = self._events.pop(number)
        names = (event.namespace, event.service, event.id)
        self._by_instance[names].remove(number)
        if not self._by_instance[names]:
            del self._by_instance[names]
        self._by_reason[event.detail].remove(number)
        if not self._by_reason[event.detail]:
            del self._by_reason[event.detail]

    def since(self, revision: int) -> list[Event]:
        """Return the events after a revision, oldest first."""
        newest_first = takewhile(lambda event: event.revision > revision, reversed(self._events.values()))
        return list(newest_first)[::-1]
