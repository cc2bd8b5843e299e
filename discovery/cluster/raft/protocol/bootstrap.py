"""The rules for bootstrapping a cluster exactly once and for classifying peers. No I/O.

A node bootstraps when every configured peer is connected, is *empty*, and has the same list of ids. Each node derives
the same cluster id from the (id, incarnation) pairs, so no vote is needed (guarantee 11 in ``docs/guarantees.md``).

A crash during bootstrap is harmless. A bootstrapped node announces its members, and an empty node that finds its own
(id, incarnation) among them joins. Any other node waits until it is added
(:mod:`discovery.cluster.raft.core.conf_change`).

An *incarnation* is the random id of a node's data directory, and a node is *empty* until it belongs to a cluster.
"""

import hashlib
from collections.abc import Mapping, Sequence
from typing import Final, Literal

import msgspec

from discovery.base import feature_levels
from discovery.cluster.raft.protocol.configuration import Member
from discovery.cluster.raft.protocol.identity import Identity


class Announcement(msgspec.Struct, frozen=True, array_like=True):
    """A node's metadata. It is sent in the handshake, and again whenever the membership changes.

    Args:
        incarnation: the random id of its data directory.
        cluster: its cluster id; empty before bootstrap.
        zone: the DNS zone that it serves.
        configured: its sorted ``--peer`` ids, including its own.
        members: sorted (id, incarnation, Raft address) triples; empty before bootstrap.
        raft, http: its advertised addresses.
        version: its program version.
        index: the log index of the applied configuration that ``members`` comes from; 0 for the initial one.
        learners: the ids of the non-voting members.
        level: the highest feature level that it supports.
        cluster_level: the cluster's feature level, as far as it has applied the log.
        supersedes: ids of the clusters that its cluster replaced through ``discovery recover``.
        has_backup: whether it was started with a backup to restore.
        starts_empty: whether it knows that no member of its cluster announced a backup.
        process: a random id of its process, which tells a copy of its data directory from it. It may be empty.
        external_url: its ``http.external_url``.
    """

    node: str
    incarnation: str
    cluster: str
    zone: str
    configured: tuple[str, ...]
    members: tuple[tuple[str, str, str], ...]
    raft: str
    http: str
    version: str
    index: int = 0
    learners: tuple[str, ...] = ()
    level: int = feature_levels.BASE
    cluster_level: int = feature_levels.BASE
    supersedes: tuple[str, ...] = ()
    has_backup: bool = False
    starts_empty: bool = False
    process: str = ""
    external_url: str = ""


REJOIN_HINT: Final = "Stop it, move its data directory aside, start it again and add it with `discovery members add`"

MEMBERS_BYTES_MAX: Final = 2048
"""Size limit for the member list, so that the entire announcement fits into a handshake."""

PeerKind = Literal["member", "outsider", "waiting", "stranger"]
"""The classification of a connected peer.

* ``member``: it counts toward the quorum.
* ``outsider``: it is in this cluster, but not a member as far as this node knows. This node may be behind, so the
  peer's messages are delivered, but they never count.
* ``waiting``: it may still become a member.
* ``stranger``: it is rejected.
"""


def members_bytes(addresses: Mapping[str, str]) -> int:
    """Return an upper bound for the announced size of members with these ids and Raft addresses."""
    return sum(2 * len(node.encode()) + len(address.encode()) + 48 for node, address in addresses.items())


def cluster_id(pairs: Sequence[tuple[str, str]]) -> str:
    """Derive the cluster id, 32 hex digits, from the initial (id, incarnation) pairs."""
    text = "".join(f"{node}\0{incarnation}\n" for node, incarnation in sorted(pairs))
    return hashlib.sha256(text.encode()).hexdigest()[:32]


def bootstrap_cluster(
    identity: Identity, configured: Mapping[str, str], peers: Mapping[str, Announcement]
) -> Identity | None:
    """Return the identity after bootstrapping a new cluster, or ``None`` if that is not allowed now.

    Args:
        identity: this node's identity.
        configured: Raft addresses by id, including this node.
        peers: the announcements of the *currently* connected peers, by id.
    """
    others = set(configured) - {identity.node}
    if identity.bootstrapped or not others <= set(peers):
        return None
    if any(is_too_old(peers[peer]) for peer in others):
        return None
    ids = tuple(sorted(configured))
    if any(
        peers[peer].cluster or peers[peer].configured != ids or peers[peer].zone != identity.zone for peer in others
    ):
        return None
    incarnations = {peer: peers[peer].incarnation for peer in others} | {identity.node: identity.incarnation}
    return _with_cluster(
        identity,
        cluster_id(list(incarnations.items())),
        {node: Member(configured[node], incarnations[node]) for node in ids},
    )


def join_cluster(identity: Identity, peer: Announcement) -> Identity | None:
    """Return the identity after joining a peer's cluster.

    Return ``None`` unless the peer lists both itself and this node as members, with their current incarnations.
    """
    if identity.bootstrapped or not peer.cluster or peer.zone != identity.zone or is_too_old(peer):
        return None
    members = {
        node: Member(raft, incarnation, role="learner" if node in peer.learners else "voter")
        for node, incarnation, raft in peer.members
    }
    own_member, peer_member = members.get(identity.node), members.get(peer.node)
    if (
        own_member is None
        or own_member.incarnation != identity.incarnation
        or peer_member is None
        or peer_member.incarnation != peer.incarnation
    ):
        return None
    return msgspec.structs.replace(
        _with_cluster(identity, peer.cluster, members),
        index=peer.index,
        level=peer.cluster_level,
        supersedes=peer.supersedes,
    )


def is_foreign(identity: Identity, peer: Announcement) -> bool:
    """Return whether this node and the peer belong to different clusters."""
    return identity.bootstrapped and peer.cluster not in ("", identity.cluster)


def is_too_old(peer: Announcement) -> bool:
    """Return whether the peer is below the floor. This node neither works with it nor forms a cluster with it."""
    return peer.level < feature_levels.FLOOR


def classify_peer(identity: Identity, peer: Announcement) -> tuple[PeerKind, str]:
    """Classify a peer, and return the reason for the log if it is not a member."""
    if peer.zone != identity.zone:
        return "stranger", f"{peer.node} serves zone {peer.zone}, but this node serves {identity.zone}"
    if is_too_old(peer) and not is_foreign(identity, peer):
        return "stranger", feature_levels.refusal(f"{peer.node} (version {peer.version})")
    if not identity.bootstrapped:
        return _classify_before_bootstrap(identity, peer)
    if identity.fenced_by:
        return "stranger", f"{peer.node} is ignored because this node is fenced off"
    if peer.cluster in identity.supersedes:
        return "stranger", f"{peer.node} at {peer.raft} is fenced off: its data predates the recovery. {REJOIN_HINT}"
    if is_foreign(identity, peer) and identity.supersedes and identity.supersedes[-1:] == peer.supersedes[-1:]:
        return "stranger", (
            f"{peer.node} at {peer.raft} was recovered separately from the same cluster, and both accept writes. "
            f"Keep one of the two clusters and stop the other (docs/recovery.md, A majority is lost)"
        )
    if is_foreign(identity, peer):
        return "stranger", f"{peer.node} belongs to cluster {peer.cluster}, but this node belongs to {identity.cluster}"
    if peer.level < identity.level:
        return "stranger", (
            f"{peer.node} supports feature level {peer.level}, but the cluster is at {identity.level}: install the "
            f"version that the other members run"
        )
    member = identity.members.get(peer.node)
    if member is None:
        reason = f"{peer.node} is not a member of cluster {identity.cluster}"
        return ("outsider", reason) if peer.cluster else ("waiting", f"{reason}; it must be added first")
    if member.incarnation and member.incarnation != peer.incarnation:
        reason = f"{peer.node} lost its data directory; remove it from the cluster and add it again"
        return ("outsider" if peer.cluster else "stranger"), reason
    if not peer.cluster:
        return "waiting", f"{peer.node} has not joined cluster {identity.cluster} yet"
    if not member.incarnation:
        return "outsider", f"{peer.node} was added, but this node has not applied the entry with its incarnation yet"
    return "member", ""


def _classify_before_bootstrap(identity: Identity, peer: Announcement) -> tuple[PeerKind, str]:
    if peer.cluster and join_cluster(identity, peer) is None:
        command = f"discovery members add {identity.node} --raft HOST:PORT --http URL"
        remedy = f"unless `discovery join` is doing that, run: {command}"
        return "stranger", f"{peer.node} belongs to an existing cluster, which must add this node first; {remedy}"
    return "waiting", f"{peer.node} is connected, but the cluster is not bootstrapped yet"


def _with_cluster(identity: Identity, cluster: str, members: dict[str, Member]) -> Identity:
    return msgspec.structs.replace(identity, cluster=cluster, members=members)
