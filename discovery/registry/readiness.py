"""Readiness and staleness of a node, derived from the Raft status. No I/O."""

from __future__ import annotations

from collections.abc import Callable, Sequence
from typing import Final

import msgspec

from discovery.raft.protocol.types import RaftStatus

CACHE_S: Final = 0.05

ALL: Final = frozenset({"dns", "reads", "writes"})
REMOVED: Final = (
    "this node was removed from the cluster, or fenced off by a recovery: use another node, and stop this one. To use "
    "it again, run `discovery join`, or move its data directory aside and add it as a new member. If the recovery was "
    "a mistake, keep the data and see `discovery recover --unfence` (docs/recovery.md, Undo a recovery)"
)


class Problem(msgspec.Struct, frozen=True):
    """One reason why a node is not ready.

    Args:
        name: machine-readable identifier.
        detail: human-readable explanation.
        areas: the affected functions: ``dns``, ``reads``, ``writes``.
    """

    name: str
    detail: str
    areas: frozenset[str]


def problems(
    status: RaftStatus, bootstrapped: bool, workers_behind: Sequence[str], bootstrap: str = ""
) -> list[Problem]:
    """Return every reason why a node is not ready."""
    reasons = []
    if status.member_role == "removed":
        reasons.append(Problem("member", REMOVED, ALL))
    if status.disk.stalled:
        reasons.append(Problem("disk", status.disk.stalled, frozenset({"reads", "writes"})))
    elif status.leader is None:
        reasons.append(Problem("leader", "no leader is known", frozenset({"reads", "writes"})))
    elif status.leader == status.node and not status.ready:
        reasons.append(Problem("leader", "this node was elected but is not yet ready to lead", frozenset({"writes"})))
    if not bootstrapped:
        reasons.append(Problem("history", "the cluster is not bootstrapped yet, or this node has not joined it", ALL))
        if bootstrap and status.leader is not None:
            reasons.append(Problem("bootstrap", bootstrap, ALL))
    if status.disk.full:
        reasons.append(Problem("disk", status.disk.full, frozenset({"writes"})))
    if status.applied < status.commit:
        behind = f"only {status.applied} of {status.commit} committed log entries are applied"
        reasons.append(Problem("applied", behind, ALL))
    elif not status.caught_up and status.leader not in (None, status.node):
        reasons.append(Problem("applied", "this node is still catching up with the leader's log", ALL))
    reasons += [Problem("dns_workers", detail, frozenset({"dns"})) for detail in workers_behind]
    return reasons


class Freshness:
    """A cache of the node's staleness, so that reads need not query the Raft status each time.

    Args:
        status: returns the Raft status.
        clock: monotonic seconds.
    """

    def __init__(self, status: Callable[[], RaftStatus], clock: Callable[[], float]) -> None:
        self._status = status
        self._clock = clock
        self._refreshed_at = float("-inf")
        self._stale_s = 0.0
        self._leaderless_s: float | None = None
        self._is_removed = False

    def invalidate(self) -> None:
        """Discard the cached status after a leadership change."""
        self._refreshed_at = float("-inf")

    def staleness_ms(self) -> int:
        """Return the ms since the last contact with the leader (on the leader, with a quorum); 0 for a single node."""
        now = self._refresh()
        return round((self._stale_s + self._elapsed_s(now)) * 1000)

    def has_leader(self) -> bool:
        """Return whether a leader is known."""
        self._refresh()
        return self._leaderless_s is None

    def is_removed(self) -> bool:
        """Return whether this node knows that it is no longer a member."""
        self._refresh()
        return self._is_removed

    def leaderless_ms(self) -> int:
        """Return the ms since a leader was last known, or 0 if one is known."""
        now = self._refresh()
        return 0 if self._leaderless_s is None else round((self._leaderless_s + now - self._refreshed_at) * 1000)

    def _refresh(self) -> float:
        now = self._clock()
        if now - self._refreshed_at >= CACHE_S:
            status = self._status()
            self._refreshed_at = now
            self._leaderless_s = status.leaderless_s if status.leader is None else None
            self._stale_s = _stale_s(status)
            self._is_removed = status.member_role == "removed"
        return now

    def _elapsed_s(self, now: float) -> float:
        """Return the time since the last refresh, or 0 on a single node, which cannot miss writes."""
        return now - self._refreshed_at if self._stale_s else 0.0


def _stale_s(status: RaftStatus) -> float:
    if status.leader is None:
        return status.leaderless_s
    voters = [member for member in status.members if member.role != "learner"]
    contacts = {member.id: member.last_contact_ms for member in voters if member.id != status.node}
    if status.leader != status.node:
        return (contacts.get(status.leader) or 0) / 1000
    ages = sorted(float("inf") if contact is None else contact for contact in contacts.values())
    needed = len(voters) // 2  # peers that make a majority with this node
    oldest = ages[needed - 1] if needed else 0.0
    return 0.0 if oldest == float("inf") else oldest / 1000
