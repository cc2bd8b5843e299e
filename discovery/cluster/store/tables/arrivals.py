"""Arrivals: the newest instances that have not replaced a lost one yet (feature level 14).

A killed process often returns under another ID before its old lease expires. Its service has then lost nothing.
"""

from bisect import bisect_left, insort
from collections import OrderedDict

from discovery.base import limits
from discovery.cluster.store.tables.brakes import ServiceKey

Arrival = tuple[tuple[ServiceKey, str], int]
"""The service and ID of an instance, and the time of its registration on the leader's wall clock, in Unix ms."""


class Arrivals:
    """At most ``limits.LOSS_INSTANCES_MAX`` registered instances."""

    __slots__ = ("_by_service", "_times_ms")

    def __init__(self) -> None:
        self._times_ms: OrderedDict[tuple[ServiceKey, str], int] = OrderedDict()  # oldest first
        self._by_service: dict[ServiceKey, list[tuple[int, str]]] = {}  # sorted times and IDs

    def rows(self) -> list[Arrival]:
        """Return the rows for a snapshot."""
        return list(self._times_ms.items())

    def load(self, rows: list[Arrival]) -> None:
        """Add the rows of a snapshot."""
        for (key, id), time_ms in rows:
            self.add(key, id, time_ms)

    def add(self, key: ServiceKey, id: str, time_ms: int) -> None:
        """Remember a new instance, and forget the oldest if there are too many."""
        self._times_ms[key, id] = time_ms
        insort(self._by_service.setdefault(key, []), (time_ms, id))
        if len(self._times_ms) > limits.LOSS_INSTANCES_MAX:
            oldest_key, oldest_id = next(iter(self._times_ms))
            self.discard(oldest_key, oldest_id)

    def discard(self, key: ServiceKey, id: str) -> None:
        """Forget an instance, if it is remembered."""
        time_ms = self._times_ms.pop((key, id), None)
        if time_ms is None:
            return
        arrivals = self._by_service[key]
        del arrivals[bisect_left(arrivals, (time_ms, id))]
        if not arrivals:
            del self._by_service[key]

    def take(self, key: ServiceKey, after_ms: int) -> bool:
        """Use up the first instance that a service gained after a time. Return whether there was one."""
        arrivals = self._by_service.get(key, [])
        position = bisect_left(arrivals, (after_ms + 1, ""))
        if position == len(arrivals):
            return False
        _, id = arrivals[position]
        self.discard(key, id)
        return True
