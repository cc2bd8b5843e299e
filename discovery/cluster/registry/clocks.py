"""Compare the wall clocks of hosts, and report one that is wrong as the condition ``clock``.

The cluster's time is the median of the nodes' clocks, so the leader's clock counts no more than another. Each node asks
its peers for their time. An edge compares its clock with that of its node, which says how far off it is itself.
"""

import asyncio
import re
import time
from collections.abc import Callable, Iterator, Mapping
from email.utils import parsedate_to_datetime
from typing import Final

import msgspec

from discovery.base.conditions import Condition
from discovery.base.errors import RegistryError
from discovery.base.reserved_keys.agents import HEARTBEAT_S, TTL_MS
from discovery.cluster.lease.leadership import Consensus

KIND: Final = "clock"  # an RPC kind, which must not change
HEADER: Final = "X-Registry-Clock-Offset"
"""In an edge's heartbeat, the seconds that it is ahead of the node. In the response, that the node is ahead of the
cluster."""
SKEW_S_MAX: Final = 5.0
TIMEOUT_S: Final = 2.0
_REMEDY: Final = "compare `date -u` on the hosts, and set up NTP. Certificates and tokens depend on it, but not leases"


def proven_offset_s(sent: float, received: float, theirs: float, resolution_s: float = 0.0) -> float:
    """Return how far this clock is at least ahead of another, or behind it if negative.

    The other clock showed ``theirs``, rounded down to its resolution, at some time between ``sent`` and ``received``.
    A delay in either direction can therefore hide an offset, but never cause one.
    """
    return max(0.0, sent - theirs - resolution_s) + min(0.0, received - theirs)


def _announced_s(headers: Mapping[str, str]) -> int:
    text = headers.get(HEADER, "")
    return int(text) if re.fullmatch("-?[0-9]{1,12}", text) else 0


def _conditions(ahead_s: float) -> Iterator[Condition]:
    if abs(ahead_s) > SKEW_S_MAX:
        direction = "ahead of" if ahead_s > 0 else "behind"
        yield Condition("clock", f"has a clock that is {abs(ahead_s):.0f} s {direction} the other hosts", _REMEDY)


class NodeClock:
    """A node's comparison of its clock with those of other hosts. Run :meth:`run` as a task.

    Another clock is stored as its difference to the monotonic one, so that a jump of this host's clock shows at once.
    """

    def __init__(self, raft: Consensus, monotonic: Callable[[], float], wall: Callable[[], float] = time.time) -> None:
        self._raft, self._monotonic, self._wall = raft, monotonic, wall
        self._peers: list[float] = []
        self._edges: dict[str, tuple[float, float]] = {}  # with the time of the heartbeat
        raft.on_request(KIND, lambda peer, payload: msgspec.msgpack.encode(wall()))

    async def run(self) -> None:
        """Ask the peers for their time until canceled."""
        while True:
            status = self._raft.status()
            peers = [member.id for member in status.members if member.alive and member.id != status.node]
            self._peers = [clock for clock in await asyncio.gather(*map(self._ask, peers)) if clock is not None]
            since = self._monotonic() - TTL_MS / 1000
            self._edges = {name: (clock, at) for name, (clock, at) in self._edges.items() if at > since}
            await asyncio.sleep(HEARTBEAT_S)

    async def _ask(self, peer: str) -> float | None:
        started = self._monotonic()
        try:
            theirs = msgspec.msgpack.decode(await self._raft.request(peer, KIND, b"", TIMEOUT_S), type=float)
        except RegistryError, msgspec.MsgspecError:
            return None
        now, wall = self._monotonic(), self._wall()
        return wall - proven_offset_s(wall - (now - started), wall, theirs) - now

    def exchange(self, edge: str, headers: Mapping[str, str]) -> dict[str, str]:
        """Take an edge's clock from the headers of its heartbeat, and return those of the response."""
        if HEADER in headers:
            now = self._monotonic()
            self._edges[edge] = (self._wall() + _announced_s(headers) - now, now)
        ahead_s: float = min(self._ahead_s(), key=abs)
        return {HEADER: str(round(ahead_s))}

    def conditions(self) -> Iterator[Condition]:
        """Yield a condition unless most hosts agree with this one. Of two that disagree, both report it."""
        return _conditions(max(self._ahead_s(), key=abs))

    def now(self) -> float:
        """Return the Unix time on this node's clock, or on its peers' if they outvote it. Edges have no say."""
        ahead_s: float = min(self._offsets_s(self._peers), key=abs)
        return self._wall() - (ahead_s if abs(ahead_s) > SKEW_S_MAX else 0.0)

    def _ahead_s(self) -> tuple[float, float]:
        """Return the offsets from the two middle clocks. Edges count only if too few nodes are left to outvote one."""
        edges = [] if len(self._peers) > 1 else [clock for clock, _ in self._edges.values()]
        return self._offsets_s(self._peers + edges)

    def _offsets_s(self, others: list[float]) -> tuple[float, float]:
        own = self._wall() - self._monotonic()
        clocks = sorted([own, *others])
        return own - clocks[len(others) // 2], own - clocks[len(clocks) // 2]


def cluster_time(registry: object) -> float:
    """Return the Unix time for a date that outlasts a correction of this host's clock, such as an expiry."""
    agents = getattr(registry, "agents", None)  # only a node has them
    return time.time() if agents is None else float(agents.wall_clock.now())


class EdgeClock:
    """An edge's comparison of its clock with the cluster's time.

    Attributes:
        headers: those of the next heartbeat.
    """

    def __init__(self) -> None:
        self.headers: dict[str, str] = {}
        self._ahead_s = 0.0

    def compare(self, headers: Mapping[str, str], elapsed_s: float, now: float) -> None:
        """Take the node's time from the response to a heartbeat. Without one, the offset is unknown."""
        try:
            theirs = parsedate_to_datetime(headers.get("Date", "")).timestamp()
        except ValueError:
            self.headers, self._ahead_s = {}, 0.0
            return
        sent = now - elapsed_s
        self.headers = {HEADER: str(round(proven_offset_s(sent, now, theirs, resolution_s=1.0)))}
        self._ahead_s = proven_offset_s(sent, now, theirs - _announced_s(headers), resolution_s=1.0)

    def conditions(self) -> Iterator[Condition]:
        """Yield a condition if this host's clock is wrong."""
        return _conditions(self._ahead_s)
