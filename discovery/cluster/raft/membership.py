"""The local view of the cluster: the node's identity, the peers' announcements, and the addresses to dial.

This module applies the rules of :mod:`.protocol.bootstrap` and maintains the identity in the data directory. An
*announcement* is the metadata that a node sends to its peers: its ids, addresses, version and member list. An
*incarnation* is the random id of a data directory. A node is *fenced off* (disabled) when it learns that ``discovery
recover`` has replaced its cluster.
"""

import logging
from collections.abc import Callable, Iterable, Mapping
from typing import Final

import msgspec

from discovery.base import feature_levels
from discovery.base.errors import ConfigError
from discovery.cluster.raft.protocol.addresses import is_mismatch, same_address
from discovery.cluster.raft.protocol.bootstrap import (
    REJOIN_HINT,
    Announcement,
    bootstrap_cluster,
    classify_peer,
    is_foreign,
    join_cluster,
)
from discovery.cluster.raft.protocol.configuration import Configuration, Member
from discovery.cluster.raft.protocol.identity import Identity
from discovery.cluster.raft.storage.data_dir import DataDirectory, check_level
from discovery.cluster.raft.transport.handshake import Refused, decode_announcement, encode_announcement

logger: Final = logging.getLogger(__name__)
_INDEX_MAX: Final = 2**63 - 1  # a log index that no configuration reaches
_COPIES_MAX: Final = 16
_REMOVED_MESSAGE: Final = (
    "was removed from the cluster. It does not vote, and serves neither DNS nor the API. Stop it. To reuse the "
    "machine, run `discovery join`, or move its data directory aside, start it, and add it with `discovery members add`"
)


class Membership:
    """The cluster members as this node knows them.

    Args:
        directory: stores the identity.
        configured: Raft addresses by node id, from ``--peer``, including this node.
        http, version, level: the values that this node announces.

    Raises:
        UnsupportedFeatureLevel: the data directory is at a higher feature level than ``level``.
    """

    def __init__(
        self,
        directory: DataDirectory,
        identity: Identity,
        configured: Mapping[str, str],
        *,
        http: str,
        version: str,
        level: int = feature_levels.LEVEL,
        external_url: str = "",
    ) -> None:
        check_level(directory.path, identity, level)
        self._directory = directory
        self.identity = identity
        self.configured = dict(configured)
        self.moves: dict[str, tuple[str, str]] = {}
        """The stored and the new Raft address of each member that an operator has tried to update through this node."""
        self._http, self.version, self.level = http, version, level
        self._external_url = external_url
        self.announcements: dict[str, Announcement] = {}
        """The latest announcement of each connected peer."""
        self._rejection_reasons: dict[str, str] = {}  # why each peer is not counted as a member
        self._rejected_reason = ""  # why a peer rejected this node
        self._http_addresses: dict[str, str] = {}
        self.peer_versions: dict[str, tuple[int, str]] = {}
        """The feature level and version that each peer last announced, whether or not it is still connected."""
        self.active = self.identity.configuration()
        self._newer_members: tuple[tuple[str, str, str], ...] = ()  # from a peer whose log is ahead of this node's
        self._newer_index = 0
        self.has_backup = self.starts_empty = False
        self.process = ""  # see Announcement
        """Whether this node has a backup to restore, and whether it is known that no member has one."""
        self.replaced = False
        """Whether another data directory now has this node's id. Two nodes with one id must not dial the same peers."""

    @property
    def node(self) -> str:
        """The id of this node."""
        return self.identity.node

    def update(self, active: Configuration, applied: Configuration) -> bool:
        """Adopt the engine's configurations, and return whether the identity changed and must be stored.

        Only the applied configuration goes into the identity, because later entries may still be truncated. A newly
        added node replays old configurations, possibly including one in which its lost disk was the member. The
        configuration that added it therefore stays in effect until the log has passed it.
        """
        previous, identity = self.active, self.identity
        self.active = active = active if active.index >= identity.index else self.identity.configuration()
        if active.index >= self._newer_index:
            self._newer_members = ()
            self._update_replaced(active.members.get(self.node))
        if active.member_role(self.node, identity.incarnation) != previous.member_role(self.node, identity.incarnation):
            self._log_member_role()
        if applied.index <= identity.index:
            return False
        fields = {name: getattr(applied, name) for name in ("members", "former", "index", "level")}
        self.identity = msgspec.structs.replace(identity, **fields)
        if applied.level > identity.level:
            logger.info("cluster raised to feature level %d", applied.level)
        logger.info("applied the configuration at index %d; members: %s", applied.index, format_ids(applied.members))
        return True

    @property
    def removed(self) -> bool:
        """Whether this node was removed, according to its own log or to other nodes."""
        identity = self.identity
        if identity.removed_at > self.active.index:
            return True
        return identity.bootstrapped and self.active.member_role(self.node, identity.incarnation) == "removed"

    @property
    def removal_message(self) -> str:
        """The reason why a removed node is inactive, and the remedy. It completes the sentence "this node ..."."""
        if not self.identity.fenced_by:
            return _REMOVED_MESSAGE
        return (
            f"is fenced off: `discovery recover` replaced its cluster with that of {self.identity.fenced_by}. "
            f"It does not vote, and serves neither DNS nor the API. {REJOIN_HINT}. "
            f"If the recovery was a mistake, keep the data and see `discovery recover --unfence` (docs/recovery.md)"
        )

    def _update_replaced(self, own: Member | None) -> None:
        if own is not None:
            self.replaced = own.incarnation not in ("", self.identity.incarnation)

    def _log_member_role(self) -> None:
        role = self.active.member_role(self.node, self.identity.incarnation)
        if self.removed:
            logger.warning("no longer a cluster member: this node %s", self.removal_message)
        elif role == "learner":
            logger.info("this node is a learner: it will become a voter once it has caught up")
        elif role == "voter":
            logger.info("this node is a voter")

    def announcement(self) -> Announcement:
        """Return this node's current announcement."""
        identity = self.identity
        members = tuple((node, member.incarnation, member.raft) for node, member in sorted(identity.members.items()))
        learners = tuple(node for node, member in sorted(identity.members.items()) if member.role == "learner")
        return Announcement(
            identity.node,
            identity.incarnation,
            identity.cluster,
            identity.zone,
            tuple(sorted(self.configured)),
            members,
            self.configured[identity.node],
            self._http,
            self.version,
            identity.index,
            learners,
            self.level,
            identity.level,
            identity.supersedes,
            self.has_backup,
            self.starts_empty,
            self.process,
            self._external_url,
        )

    def check_size(self) -> None:
        """Check that the ids and addresses fit into a handshake, both before and after bootstrap.

        Raises:
            ConfigError: they are too long.
        """
        members = tuple((peer, self.identity.incarnation, address) for peer, address in sorted(self.configured.items()))
        current = self.announcement()
        for announcement in (current, msgspec.structs.replace(current, members=members)):
            try:
                encode_announcement(announcement)
            except ValueError as error:
                raise ConfigError(f"--peer, --raft-advertise, --http-advertise: {error}") from error

    def addresses(self) -> dict[str, tuple[str, ...]]:
        """Return the addresses to dial for each peer: the stored one first, then a different ``--peer`` address.

        Peers that appear only in ``--peer`` are dialed too, because all stored members may have been replaced while
        this node was down. A replacement is never dialed at the removed member's address, where the old machine may
        still run.
        """
        identity = self.identity
        if not identity.bootstrapped:
            return {peer: (address,) for peer, address in self.configured.items()}
        if self.replaced:
            return {}
        removed = {(former.node, former.raft) for former in self.active.former_with_data()}
        configured = {peer: address for peer, address in self.configured.items() if (peer, address) not in removed}
        addresses = {peer: address for peer, address in self.configured.items() if peer != self.node}
        addresses |= {former.node: former.raft for former in self.active.former_with_data()}
        addresses |= {peer: member.raft for peer, member in identity.members.items()}
        addresses |= {peer: member.raft for peer, member in self.active.members.items()}
        # This node's log may be behind: the leader may be a member that it does not know yet, or one that has moved.
        addresses |= {peer: raft for peer, _, raft in self._newer_members}
        configured |= {peer: new for peer, (stored, new) in self.moves.items() if addresses.get(peer) == stored}
        return {peer: tuple(dict.fromkeys((raft, configured.get(peer, raft)))) for peer, raft in addresses.items()}

    def replaced_elsewhere(self) -> frozenset[tuple[str, str]]:
        """Return ``(id, Raft address)`` of each removed member whose id now belongs to a member at another address.

        :meth:`addresses` does not include them, but they must be notified. If restarted, they would otherwise serve
        outdated DNS answers forever.
        """
        members = self.identity.members
        used_addresses = {member.raft for member in members.values()}
        return frozenset(
            (former.node, former.raft)
            for former in self.identity.configuration().former_with_data()
            if former.node in members
            and members[former.node].incarnation not in ("", former.incarnation)
            and former.raft not in used_addresses
        )

    def non_members(self) -> frozenset[str]:
        """Return the peers that are dialed but are not members: removed ones, to notify them, and ``--peer`` entries.

        These are dialed rarely. A recovered node that is still alone dials the old members often, to fence them off
        promptly.
        """
        if self.identity.supersedes and len(self.active.members) == 1:
            return frozenset()
        members = {peer for peer, _, _ in self._newer_members}.union(self.identity.members, self.active.members)
        return frozenset(self.addresses()) - members

    def stale_peers(self) -> tuple[str, ...]:
        """Return the connected peers whose id belongs to a member at another address, such as a hung predecessor.

        A peer that has applied a newer configuration is skipped, because that configuration may make it the member.
        """
        active = self.active
        return tuple(
            peer
            for peer, announcement in self.announcements.items()
            if (announcement.index < active.index or is_foreign(self.identity, announcement))
            and (member := active.members.get(peer)) is not None
            and announcement.incarnation != member.incarnation
            and announcement.raft != member.raft
        )

    def raft_address(self, peer: str) -> str:
        """Return the stored Raft address of a member, or else its ``--peer`` address."""
        member = self.active.members.get(peer)
        return member.raft if member is not None else self.configured.get(peer, "")

    def address_mismatch(self, peer: str) -> str:
        """Return the Raft address that a connected member advertises if it contradicts the stored one, else ""."""
        member, announcement = self.active.members.get(peer), self.announcements.get(peer)
        if peer == self.node:
            incarnation, address = self.identity.incarnation, self.configured[peer]
        elif announcement is not None and announcement.cluster == self.identity.cluster:
            incarnation, address = announcement.incarnation, announcement.raft
        else:
            return ""
        return address if member and member.incarnation == incarnation and is_mismatch(member.raft, address) else ""

    def http_address(self, peer: str) -> str:
        """Return the HTTP address that a peer last announced, or else the stored one; empty if neither is known."""
        if peer == self.node:
            return self._http
        member = self.active.members.get(peer)
        return self._http_addresses.get(peer) or ("" if member is None else member.http)

    def is_empty(self, peer: str) -> bool:
        """Return whether this node or a connected peer has a data directory that belongs to no cluster."""
        if peer == self.node:
            return not self.identity.bootstrapped
        return peer in self.announcements and not self.announcements[peer].cluster

    def external_url(self, peer: str) -> str:
        """Return the external URL that this node or a connected peer has, or an empty string."""
        if peer == self.node:
            return self._external_url
        announcement = self.announcements.get(peer)
        if announcement is None or is_foreign(self.identity, announcement):
            return ""
        return announcement.external_url

    def role_of(self, peer: str) -> str:
        """Return ``learner`` or ``voter``."""
        member = self.active.members.get(peer)
        return "voter" if member is None else member.role

    def on_announcement(self, peer: str, data: bytes | Announcement) -> None:
        """Record an announcement from a connected peer."""
        try:
            announcement = decode_announcement(data) if isinstance(data, bytes) else data
        except Refused as error:
            logger.warning("ignoring invalid node metadata from peer %s: %s", peer, error.__cause__)
            return
        if announcement.node == peer:
            self._rejected_reason = ""
            self.announcements[peer] = announcement
            if not is_foreign(self.identity, announcement):
                self.peer_versions[peer] = announcement.level, announcement.version
                if announcement.http:
                    self._http_addresses[peer] = announcement.http
            self._learn_configuration(announcement)
            self._update_starts_empty()

    def _update_starts_empty(self) -> None:
        """Set ``starts_empty`` if a peer of this cluster has set it, or no member's handshake announced a backup."""
        identity = self.identity
        if not identity.bootstrapped:
            return
        peers = self.announcements.values()
        without_backup = {peer.incarnation for peer in (*peers, self.announcement()) if not peer.has_backup}
        self.starts_empty |= all(member.incarnation in without_backup for member in identity.members.values())
        self.starts_empty |= any(peer.starts_empty and peer.cluster == identity.cluster for peer in peers)

    def on_rejected(self, announcement: Announcement) -> None:
        """Learn from a peer that rejected this node. It was authenticated, so its member list can be trusted."""
        if announcement.cluster:
            self._rejected_reason = classify_peer(self.identity, announcement)[1]
        self._learn_configuration(announcement)

    def duplicate_reason(self, newcomer: Announcement) -> str:
        """Return why ``newcomer`` must not replace the connected peer with the same id, or "" if it may.

        Otherwise two nodes with one id would disconnect each other many times per second. A connected member is never
        replaced, and a removed node never replaces another. A newcomer that has applied a newer configuration is
        accepted, because this node is then the one that is behind.
        """
        identity, connected = self.identity, self.announcements.get(newcomer.node)
        if connected is None:
            return ""
        if is_foreign(identity, newcomer) and not is_foreign(identity, connected):
            return f"is a second node with the id {newcomer.node}: {classify_peer(identity, newcomer)[1]}"
        if self.is_second_process(newcomer):
            return (
                f"has the data directory of {newcomer.node}, which is still connected. If it is a copy, stop it. If "
                "that node has just rebooted, it is accepted once its old connection has ended"
            )
        if connected.incarnation == newcomer.incarnation:
            return ""
        if newcomer.cluster == identity.cluster and newcomer.index > identity.index:
            return ""
        removed = self.active.member_role(newcomer.node, newcomer.incarnation) == "removed"
        if not removed and classify_peer(identity, connected)[0] != "member":
            return ""
        return (
            f"is a second node with the id {newcomer.node}; the one at {connected.raft}, which has a different data "
            f"directory, is already connected. Stop it, or give it a different --id"
        )

    def is_second_process(self, newcomer: Announcement) -> bool:
        """Return whether another process with the newcomer's data directory, or a copy of it, is connected."""
        first = self.announcements.get(newcomer.node)
        if first is None or (first.cluster, first.incarnation) != (newcomer.cluster, newcomer.incarnation):
            return False
        return first.process not in ("", newcomer.process)

    def is_new_copy(self, newcomer: Announcement) -> bool:
        """Return whether the peer was recovered from a connected member's data directory and is not ignored yet."""
        identity, original = self.identity, self.announcements.get(newcomer.node)
        return (
            original is not None
            and (original.cluster, original.incarnation) == (identity.cluster, newcomer.incarnation)
            and identity.cluster in newcomer.supersedes
            and newcomer.cluster not in identity.copies
        )

    def ignore_copy(self, copy: Announcement) -> None:
        """Record a cluster recovered from a copy of a running member, so that it cannot fence off this node."""
        if self.is_new_copy(copy):
            copies = (*self.identity.copies, copy.cluster)[-_COPIES_MAX:]
            self.identity = msgspec.structs.replace(self.identity, copies=copies)
            logger.warning("ignoring a recovered copy of %s at %s: the original is still running", copy.node, copy.raft)

    def check_levels(self) -> None:
        """Check that this version supports the feature level of the cluster that it belongs to or would join.

        Raises:
            UnsupportedFeatureLevel: a connected peer reports a higher level.
        """
        for peer in self.announcements.values():
            if self.identity.cluster in ("", peer.cluster) and peer.zone == self.identity.zone:
                feature_levels.check(peer.cluster_level, self.level, f"{peer.node} is a member of a cluster")

    def _learn_configuration(self, announcement: Announcement) -> None:
        """Learn from a peer with a newer configuration which members to dial, and whether this node was removed."""
        identity = self.identity
        if identity.bootstrapped and identity.cluster in announcement.supersedes:
            if announcement.cluster not in identity.copies:
                self._fence(announcement)
            return
        known_index = max(self.active.index, identity.index)  # a newly added node replays old configurations
        if not identity.bootstrapped or announcement.cluster != identity.cluster or announcement.index <= known_index:
            return
        self._newer_members, self._newer_index = announcement.members, announcement.index
        own_incarnations = {incarnation for node, incarnation, _ in announcement.members if node == self.node}
        self.replaced = bool(own_incarnations - {identity.incarnation, ""})
        if (
            identity.incarnation not in own_incarnations
            and "" not in own_incarnations
            and announcement.index > identity.removed_at
        ):
            self.identity = msgspec.structs.replace(identity, removed_at=announcement.index)
            logger.warning("peer %s reports a membership change: this node %s", announcement.node, self.removal_message)

    def _fence(self, successor: Announcement) -> None:
        """Leave the superseded cluster, and stop dialing once the new one has a member with this id."""
        self.replaced = any(node == self.node and incarnation for node, incarnation, _ in successor.members)
        if not self.identity.fenced_by:
            self.identity = msgspec.structs.replace(self.identity, fenced_by=successor.node, removed_at=_INDEX_MAX)
            self._log_member_role()

    def on_disconnected(self, peer: str) -> None:
        """Forget a peer's announcement when its connection ends."""
        self.announcements.pop(peer, None)
        self._rejection_reasons.pop(peer, None)

    def try_join(self, first_write: Callable[[], None]) -> bool:
        """Join or bootstrap a cluster if that is possible now, and return whether this node became a member.

        Args:
            first_write: makes the log durable before the identity, so that a later loss of the log is detected.
        """
        if self.identity.bootstrapped:
            return False
        candidates = (join_cluster(self.identity, peer) for peer in self.announcements.values())
        identity = next(filter(None, candidates), None) or bootstrap_cluster(
            self.identity, self.configured, self.announcements
        )
        if identity is None:
            return False
        first_write()
        self._directory.store(identity)
        self.identity = identity
        self.active = self.identity.configuration()
        self._update_starts_empty()
        logger.info("joined cluster %s; members: %s", identity.cluster, format_ids(identity.members))
        return True

    def accepts(self, peer: str) -> bool:
        """Return whether to deliver a connected peer's messages. If it is not a member, log the reason once.

        See :data:`.protocol.bootstrap.PeerKind` for the kinds of peers.
        """
        kind, reason = classify_peer(self.identity, self.announcements[peer])
        if kind == "member":
            self._rejection_reasons.pop(peer, None)
            return True
        if reason != self._rejection_reasons.get(peer):
            self._rejection_reasons[peer] = reason
            logger.log(
                logging.WARNING if kind == "stranger" else logging.DEBUG, "peer is not counted as a member: %s", reason
            )
        return kind == "outsider"

    def waiting_for(self) -> str:
        """Describe what this node needs to become a member. The text follows "waiting for"."""
        missing = set(self.configured) - set(self.announcements) - {self.node}
        if missing and not any(peer.cluster for peer in self.announcements.values()):
            if not self._rejected_reason:
                return f"peers {format_ids(missing)} to bootstrap the cluster"
            return f"cluster membership: {self._rejected_reason}"
        reasons = "; ".join(sorted(self._rejection_reasons.values()))
        return f"cluster membership: {reasons}" if reasons else "the cluster to be bootstrapped"

    def warn_about_peer_options(self) -> None:
        """Log how ``--peer`` differs from the stored members, with the remedy for each kind of difference."""
        if not self.identity.bootstrapped:
            return
        for peer, address in self.configured.items():
            member = self.identity.members.get(peer)
            if peer == self.node or (member is not None and same_address(member.raft, address)):
                continue
            if member is None:
                advice = "is not a member; add it with `discovery members add`, or drop it from --peer"
            else:
                advice = (
                    f"is stored at {member.raft}, and both addresses are tried. If it has moved to {address}, keep "
                    f"--peer until `discovery members` shows that (`discovery members update {peer} --raft {address}` "
                    f"stores it); otherwise correct --peer"
                )
            logger.warning("--peer differs from the stored members: %s %s", peer, advice)


def format_ids(ids: Iterable[str]) -> str:
    """Return the ids as a sorted, comma-separated list, or "none"."""
    return ", ".join(sorted(ids)) or "none"
