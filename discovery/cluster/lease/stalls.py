"""The stalls in which heartbeats could not arrive, and the grace that leases get for them. No I/O.

A stall of the cluster or of a node concerns every lease, because edges depend on the nodes. That of an edge concerns
all but those of other hosts. Graces do not add up, so stalls cannot keep a dead instance forever. Times are lease time.
"""

from collections.abc import Callable, Collection
from typing import Final, NamedTuple

STALL_GRACE_S: Final = 5.0  # for edges and clients to end a failed attempt, back off and connect again
WAIT_S_MAX: Final = 60.0
KEEP_S: Final = 2 * WAIT_S_MAX  # clients have long returned by then
_ALL: Final = "*"
_NO_HOST: Final = ""


class _Stall(NamedTuple):
    until: float
    waited_s: float


class Stalls:
    """The recent stalls. ``hosts_of`` returns the hosts that a lease belongs to, with "" for an unknown one."""

    def __init__(self, hosts_of: Callable[[int], Collection[str]]) -> None:
        self._hosts_of = hosts_of
        self._stalls: dict[str, list[_Stall]] = {}  # by host; both levels are ordered oldest first

    def note(self, now: float, waited_s: float = 0.0, edge: str = "") -> None:
        """Record a stall that has lasted until ``now``.

        Args:
            waited_s: for how long new connections have waited, while lease time went on.
            edge: where they have waited, unless it was a node.
        """
        stall = _Stall(now, min(waited_s, WAIT_S_MAX))
        for host in (edge, _NO_HOST) if edge else (_ALL,):
            earlier = self._stalls.pop(host, ())
            # A short stall must not take away the grace of a long one.
            longer = [each for each in earlier if each.waited_s > stall.waited_s and now - each.until < KEEP_S]
            self._stalls[host] = [*longer, stall]
        while now - self._stalls[oldest := next(iter(self._stalls))][-1].until >= KEEP_S:
            del self._stalls[oldest]

    def grace_s(self, id: int, renewed: float) -> float:
        """Return the time that a lease gets beyond its TTL. A renewal ends the grace for all stalls before it."""
        if not self._stalls:
            return 0.0
        stalls = self._since(_ALL, renewed)
        if self._since(_NO_HOST, renewed):  # otherwise no edge has stalled, which saves the search for the hosts
            stalls += [each for host in self._hosts_of(id) for each in self._since(host, renewed)]
        if not stalls:
            return 0.0
        return STALL_GRACE_S + max(min(each.waited_s, each.until - renewed) for each in stalls)

    def _since(self, host: str, renewed: float) -> list[_Stall]:
        return [each for each in self._stalls.get(host, ()) if each.until >= renewed]
