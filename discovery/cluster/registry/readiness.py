"""Readiness and staleness of a node, derived from the Raft status. No I/O."""

from collections.abc import Callable, Iterator, Sequence
from typing import Final

import msgspec

from discovery.base import feature_levels, limits
from discovery.base.conditions import MAX_STALE, Condition
from discovery.cluster.raft.protocol.status import MemberStatus
from discovery.cluster.raft.protocol.types import RaftStatus

CACHE_S: Final = 0.05

ALL: Final = frozenset({"dns", "reads", "writes"})
REMOVED: Final = (
    "this node was removed from the cluster, or fenced off by a recovery: use another node, and stop this one. To use "
    "it again, run `discovery join`, or move its data directory aside and add it as a new member. If the recovery was "
    "a mistake, keep the data and see `discovery recover --unfence` (docs/recovery.md, Undo a recovery)"
)
LAG_REMEDY: Final = (
    "check the bandwidth of its link and the load on its CPU and disk. It catches up by itself once changes reach it "
    "faster than they are written"
)
_REVERTED_REMEDY: Final = (
    "it catches up by itself once the other nodes have elected a leader, so start any that are down "
    "(docs/recovery.md, A disk was reverted)"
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


DNS_EXPIRED: Final = Problem(MAX_STALE.name, f"this host {MAX_STALE.what}", frozenset({"dns"}))
"""Only for ``/readyz``. A start or a reload must not wait for its end, or nobody could lift the limit in an outage."""


def problems(
    status: RaftStatus, bootstrapped: bool, workers_behind: Sequence[str], bootstrap: str = ""
) -> list[Problem]:
    """Return every reason why a node is not ready."""
    reasons = []
    if status.member_role == "removed":
        reasons.append(Problem("member", REMOVED, ALL))
    if status.level < feature_levels.FLOOR and (refusal := old_members_refusal(status)):
        reasons.append(Problem("version", refusal, frozenset({"writes"})))
    if status.disk.stalled:
        reasons.append(Problem("disk", status.disk.stalled, frozenset({"reads", "writes"})))
    elif status.leader is None:
        reasons.append(Problem("leader", "no leader is known", frozenset({"reads", "writes"})))
    elif status.leader == status.node and not status.ready:
        reasons.append(Problem("leader", "this node was elected but is not yet ready to lead", frozenset({"writes"})))
    elif status.caught_up and status.stale_s >= limits.STALE_AFTER_S:
        reasons.append(Problem("lag", f"this node is {status.stale_s:.0f} s behind", frozenset({"reads", "writes"})))
    if not bootstrapped:
        reasons.append(Problem("history", "the cluster is not bootstrapped yet, or this node has not joined it", ALL))
        if bootstrap and status.leader is not None:
            reasons.append(Problem("bootstrap", bootstrap, ALL))
    if status.disk.full:
        reasons.append(Problem("disk", status.disk.full, frozenset({"writes"})))
    if not status.caught_up and status.applied < status.commit:
        behind = f"only {status.applied} of {status.commit} committed log entries are applied"
        reasons.append(Problem("applied", behind, ALL))
    elif not status.caught_up and status.leader not in (None, status.node):
        reasons.append(Problem("applied", "this node is still catching up with the leader's log", ALL))
    reasons += [Problem("dns_workers", detail, frozenset({"dns"})) for detail in workers_behind]
    return reasons


def _old_members(status: RaftStatus) -> list[MemberStatus]:
    """Return the members that were below the floor when they last connected."""
    return [member for member in status.members if member.level is not None and member.level < feature_levels.FLOOR]


def old_members_refusal(status: RaftStatus) -> str:
    """Return why this node refuses members that are too old, or "" if it knows of none."""
    members = _old_members(status)
    if not members:
        return ""
    versions = ", ".join(f"{member.id}: {member.version}" for member in members)
    return feature_levels.refusal(f"a part of the cluster ({versions})")


def conditions(status: RaftStatus) -> Iterator[Condition]:
    """Yield the conditions of a node that refuses a member, and of a node or an edge whose state is not current."""
    for member in _old_members(status):
        what = f"refuses {member.id}, whose version {member.version} is older than {feature_levels.FLOOR_RELEASE}"
        yield Condition("old_member", what, feature_levels.REMEDY)
    if status.reverted_by and not status.caught_up:
        what = (
            f"has an older copy of its data directory: it lacks entries that {status.reverted_by} has seen it store, "
            "so it does not vote"
        )
        yield Condition("reverted", what, _REVERTED_REMEDY)
    elif status.lagging:
        yield Condition("lag", f"is {status.stale_s:.0f} s behind the leader, and serves stale data", LAG_REMEDY)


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
        self._knows_leader = self._is_removed = self._has_age = False

    def invalidate(self) -> None:
        """Discard the cached status after a leadership change."""
        self._refreshed_at = float("-inf")

    def staleness_ms(self) -> int:
        """Return the ms since the state was last known to hold everything committed; 0 for a single node."""
        elapsed_s = self._refresh() - self._refreshed_at
        return round((self._stale_s + elapsed_s) * 1000) if self._stale_s else 0

    def has_age(self) -> bool:
        """Return whether the state has been current since the start. If not, it is older than its staleness says."""
        self._refresh()
        return self._has_age

    def has_leader(self) -> bool:
        """Return whether a leader is known, and this node keeps up with it."""
        self._refresh()
        return self._knows_leader and self._stale_s < limits.STALE_AFTER_S

    def is_removed(self) -> bool:
        """Return whether this node knows that it is no longer a member."""
        self._refresh()
        return self._is_removed

    def _refresh(self) -> float:
        """Read the status again if it is old, or if it was stale, so that a node that has caught up says so at once."""
        now = self._clock()
        if now - self._refreshed_at >= CACHE_S or self._stale_s >= limits.STALE_AFTER_S:
            status = self._status()
            self._refreshed_at = now
            self._knows_leader = status.leader is not None
            self._stale_s = status.stale_s
            self._has_age = status.caught_up and status.member_role != "unknown"
            self._is_removed = status.member_role == "removed"
        return now
