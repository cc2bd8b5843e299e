"""Tell a copy of a live edge from that edge after a reboot or a move. No I/O, and none of this enters the log.

Both claim the name with the holder's ID. Only a copy's original goes on renewing its lease meanwhile.
"""

from collections.abc import Callable, Hashable
from typing import Any, Final, Literal, NamedTuple

from discovery.base import limits
from discovery.base.conditions import Condition
from discovery.base.reserved_keys.agents import DUPLICATE_REMEDY, HEARTBEAT_S, TTL_MS

SILENCE_S: Final = 2 * HEARTBEAT_S + 1
"""A holder that has been silent this long is gone. Its lease has not expired yet, so its sessions continue."""
IN_FLIGHT_S: Final = 1.0
"""The time for which a heartbeat from before a claim may still arrive."""


class _Claim(NamedTuple):
    term: int
    certain_after: float  # a renewal after this time proves that the holder still runs
    is_copy: bool = False


class NameClaims:
    """The claims to the names of live edges that one node has received. ``clock`` returns monotonic seconds."""

    def __init__(self, clock: Callable[[], float]) -> None:
        self._clock = clock
        self._claims: dict[Hashable, tuple[float, _Claim]] = {}  # with the time of the last attempt, oldest first
        self._refused: dict[str, tuple[float, str]] = {}  # name -> that time, and the claimant's address

    def judge(self, claimant: Hashable, remaining_ms: int, term: int) -> Literal["wait", "accept", "refuse"]:
        """Decide a claim, given the holder's remaining TTL. A known copy is refused until that has run out."""
        now, silent_s = self._clock(), (TTL_MS - remaining_ms) / 1000
        self._prune()
        _, claim = self._claims.pop(claimant, (now, None))
        if claim is None or (claim.term != term and not claim.is_copy):  # a new leader restarts all leases
            claim = _Claim(term, max(now, now - silent_s) + IN_FLIGHT_S)
        if now - silent_s > claim.certain_after:
            claim = claim._replace(is_copy=True)
        if silent_s >= SILENCE_S and not claim.is_copy:
            return "accept"
        self._claims[claimant] = (now, claim)
        return "refuse" if claim.is_copy else "wait"

    def refused(self, name: str, address: str) -> None:
        """Note that an edge or a node at an address was refused, because another one has its name."""
        self._prune()
        self._refused.pop(name, None)
        self._refused[name] = (self._clock(), address)

    def accepted(self, name: str, address: str) -> None:
        """Note that an edge at an address has got its name, which ends the condition if it was the refused one."""
        if name in self._refused and self._refused[name][1] == address:
            del self._refused[name]

    def conditions(self) -> dict[str, Condition]:
        """Return the condition of each name that a second host has recently claimed."""
        self._prune()
        return {
            name: Condition("duplicate_id", f"has a duplicate at {address}, which is refused", DUPLICATE_REMEDY)
            for name, (_, address) in self._refused.items()
        }

    def _prune(self) -> None:
        since = self._clock() - TTL_MS / 1000
        tables: tuple[dict[Any, Any], ...] = (self._claims, self._refused)
        for table in tables:
            while table and (len(table) > limits.AGENTS_MAX or next(iter(table.values()))[0] < since):
                del table[next(iter(table))]
