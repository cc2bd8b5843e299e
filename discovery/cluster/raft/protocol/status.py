"""Status records for the engine, peers, members, disk and certificate. No I/O."""

from typing import Final, Literal

import msgspec

from discovery.base import feature_levels, limits
from discovery.cluster.raft.protocol.configuration import MemberRole

Role = Literal["leader", "candidate", "follower"]
_SILENCE_S_MAX: Final = 10.0  # over a slow link, one large message takes seconds to arrive


def is_lagging(current_at: float, received_at: float, now: float) -> bool:
    """Return whether a copy is stale although changes arrive, given when it was last current and last got any."""
    return received_at - current_at >= limits.STALE_AFTER_S and now - received_at < _SILENCE_S_MAX


class PeerStatus(msgspec.Struct, frozen=True):
    """A peer as this node sees it.

    ``match`` and ``applied`` are known only on the leader. ``last_contact_s`` is ``None`` before the first message.
    """

    id: str
    connected: bool
    last_contact_s: float | None
    applied: int | None
    match: int | None


class EngineStatus(msgspec.Struct, frozen=True):
    """The Raft state of this node.

    Args:
        ready: whether it leads and has applied the no-op of its term.
        waiting: the number of proposals that have no outcome yet.
        leaderless_s: seconds since a leader was last known; 0 if one is known.
        full: the disk-full error that blocks this node; empty if there is none.
        member_role: this node's role in its active configuration.
        caught_up: whether it has held everything committed at any time since it started. ``commit`` does not show
            this, because it never passes the end of the local log.
        stale_s: seconds since it was last known to hold everything committed.
        lagging: whether it is stale although it hears from a leader.
        reverted_by: the peer that proved that this node had lost entries. ``caught_up`` is false until the repair.
    """

    node: str
    role: Role
    term: int
    leader: str | None
    ready: bool
    commit: int
    applied: int
    last_index: int
    first_index: int
    snapshot_index: int
    leaderless_s: float
    waiting: int
    elections: int
    peers: tuple[PeerStatus, ...]
    full: str = ""
    member_role: MemberRole = "voter"
    caught_up: bool = True
    stale_s: float = 0.0
    lagging: bool = False
    reverted_by: str = ""


class MemberStatus(msgspec.Struct, frozen=True):
    """A member as reported to operators: :class:`PeerStatus` plus its addresses and version.

    Args:
        problem: the disk error that it reported; empty if none is known.
        level: the highest feature level that it announced; ``None`` before its first announcement.
        version: its program version.
        raft_mismatch: the Raft address that it advertises, if that contradicts ``raft``.
        empty: whether it is connected with a data directory that belongs to no cluster.
        external_url: its ``http.external_url``; empty while it is not connected.
    """

    id: str
    raft: str
    http: str
    role: str
    alive: bool
    last_contact_ms: int | None
    applied: int | None
    problem: str = ""
    level: int | None = None
    version: str = ""
    raft_mismatch: str = ""
    empty: bool = False
    external_url: str = ""


class FileLoss(msgspec.Struct, frozen=True):
    """A file that another program has deleted, replaced or truncated under the running node.

    Args:
        what: a sentence such as "/var/lib/discovery/identity.json was deleted".
        time_s: the Unix time at which the node noticed it.
        is_repaired: whether the node has written its state again.
    """

    what: str
    time_s: float
    is_repaired: bool = False


class DiskStatus(msgspec.Struct, frozen=True):
    """Sizes and write statistics of the data directory.

    Args:
        full: the disk-full error; empty if there is space.
        log_bytes, snapshot_bytes: the size of the log files and of the newest snapshot.
        syncs, sync_s: the number of log batches written since startup, and the total seconds that they took.
        full_count: the number of log batches that failed because the disk was full.
        stalled: the error text if the disk is not responding; otherwise empty.
        stalled_s: seconds that the current write has been in progress; 0 if there is none.
    """

    full: str = ""
    log_bytes: int = 0
    snapshot_bytes: int = 0
    syncs: int = 0
    sync_s: float = 0.0
    full_count: int = 0
    stalled: str = ""
    stalled_s: float = 0.0

    @property
    def problem(self) -> str:
        """The error that keeps this node from writing; empty if there is none."""
        return self.stalled or self.full


class CertificateStatus(msgspec.Struct, frozen=True):
    """The certificate that this node presents to peers.

    Args:
        expires: the Unix time at which it or its CA expires; 0 if no valid certificate is loaded. While the node
            renews it, only the CA counts.
        error: why the current certificate files are invalid; empty if they are valid.
    """

    expires: float = 0.0
    error: str = ""


class RaftStatus(msgspec.Struct, frozen=True):
    """The result of ``Raft.status``: the engine's state and all members, including this node.

    ``level`` is the cluster's feature level, as applied on this node.
    """

    node: str
    role: str
    term: int
    leader: str | None
    ready: bool
    commit: int
    applied: int
    last_index: int
    members: tuple[MemberStatus, ...]
    leaderless_s: float
    disk: DiskStatus = DiskStatus()
    member_role: MemberRole = "voter"
    certificate: CertificateStatus | None = None
    level: int = feature_levels.LEVEL
    caught_up: bool = True
    stale_s: float = 0.0
    lagging: bool = False
    reverted_by: str = ""
