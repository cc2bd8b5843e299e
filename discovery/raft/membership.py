"""Who counts: the identity, what peers announced, founding and adoption, and the addresses to dial.

Shell around :mod:`.founding`: it keeps the data directory's identity and tells the facade what changed.
"""

from __future__ import annotations

import logging
from collections.abc import Callable, Iterable, Mapping
from typing import Final

import msgspec

from discovery.core import feature_levels
from discovery.errors import ConfigError
from discovery.raft.protocol.addresses import is_mismatch, same_address
from discovery.raft.protocol.bootstrap import (
    REJOIN_HINT,
    Announcement,
    bootstrap_cluster,
    classify_peer,
    is_foreign,
    join_cluster,
)
from discovery.raft.protocol.configuration import Configuration, Member
from discovery.raft.protocol.identity import Identity
from discovery.raft.storage.data_dir import DataDirectory, check_level
from discovery.raft.transport.handshake import Refused, decode_announcement, encode_announcement

_log: Final = logging.getLogger(__name__)
_INDEX_MAX: Final = 2**63 - 1  # a log index that no configuration reaches
_COPIES_MAX: Final = 16
_REMOVED_MESSAGE: Final = (
    "was removed from the cluster: it neither votes nor takes writes, and its DNS answers grow old. Stop it. To use "
    "the machine again, move its data directory aside, start it, and add it (discovery members add)"
)


class Membership:
    """The members as this node knows them.

    Args:
        directory: where the identity is stored.
        configured: Raft address by id, this node included.
        raft, http, version, level: what this node announces of itself.

    Raises:
        Beyond: the directory is at a higher feature level.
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
    ) -> None:
        check_level(directory.path, identity, level)
        self._directory = directory
        self.identity = identity
        self.configured = dict(configured)
        self._http, self.version, self.level = http, version, level
        self.announcements: dict[str, Announcement] = {}
        """What the peers that are connected now said of themselves last."""
        self._rejection_reasons: dict[str, str] = {}
        self._rejected_reason = ""
        self._http_addresses: dict[str, str] = {}
        self.peer_versions: dict[str, tuple[int, str]] = {}
        """Feature level and version that peers announced last, connected now or not."""
        self.active = self.identity.configuration()
        self._newer_members: tuple[tuple[str, str, str], ...] = ()
        self._newer_index = 0
        self.has_backup = self.starts_empty = False
        """See :class:`Announcement`."""
        self.replaced = False
        """Whether another data directory has this node's id: two of one id must not dial the same peers."""

    @property
    def node(self) -> str:
        """Own id."""
        return self.identity.node

    def update(self, active: Configuration, applied: Configuration) -> bool:
        """Snapshot and log say this of the members; whether the identity, to be stored, is another one now.

        Only what is applied goes into the identity: what is merely in the log may be cut again. Who was added and
        catches up goes through what is long over, even through a time in which his lost disk was the member: the
        members by which he was added hold until he is past them.
        """
        before, identity = self.active, self.identity
        self.active = active = active if active.index >= identity.index else self.identity.configuration()
        if active.index >= self._newer_index:
            self._newer_members = ()
            self._update_replaced(active.members.get(self.node))
        if active.member_role(self.node, identity.incarnation) != before.member_role(self.node, identity.incarnation):
            self._log_member_role()
        if applied.index <= identity.index:
            return False
        kept = {name: getattr(applied, name) for name in ("members", "former", "index", "level")}
        self.identity = msgspec.structs.replace(identity, **kept)
        if applied.level > identity.level:
            _log.info("feature level %d is in force: all members know it", applied.level)
        _log.info("members by entry %d: %s", applied.index, format_ids(applied.members))
        return True

    @property
    def removed(self) -> bool:
        """Whether this node was removed, by its own log or by what others told."""
        identity = self.identity
        if identity.removed_at > self.active.index:
            return True
        return identity.bootstrapped and self.active.member_role(self.node, identity.incarnation) == "removed"

    @property
    def removal_message(self) -> str:
        """The reason why a removed node takes no part, and the remedy; completes "this node ..."."""
        if not self.identity.fenced_by:
            return _REMOVED_MESSAGE
        return (
            f"is fenced off: `discovery recover` replaced its cluster with that of {self.identity.fenced_by}. "
            f"It does not vote or accept writes, and its DNS answers are out of date. {REJOIN_HINT}. "
            f"If the recovery was a mistake, keep the data and see `discovery recover --unfence` (docs/recovery.md)"
        )

    def _update_replaced(self, own: Member | None) -> None:
        if own is not None:
            self.replaced = own.incarnation not in ("", self.identity.incarnation)

    def _log_member_role(self) -> None:
        standing = self.active.member_role(self.node, self.identity.incarnation)
        if self.removed:
            _log.warning("this node %s", self.removal_message)
        elif standing == "learner":
            _log.info("this node is a learner: it becomes a voter once it has caught up")
        elif standing == "voter":
            _log.info("this node is a voter")

    def announcement(self) -> Announcement:
        """What to say of this node now."""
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
        )

    def check_size(self) -> None:
        """Refuse ids and addresses that would not fit into a handshake, before and after the founding.

        Raises:
            ConfigError: names what is too long.
        """
        members = tuple((peer, self.identity.incarnation, place) for peer, place in sorted(self.configured.items()))
        told = self.announcement()
        for announced in (told, msgspec.structs.replace(told, members=members)):
            try:
                encode_announcement(announced)
            except ValueError as error:
                raise ConfigError(f"--peer, --raft-advertise, --http-advertise: {error}") from error

    def addresses(self) -> dict[str, tuple[str, ...]]:
        """Where to dial each peer: the founded list holds; a configured address that differs is tried after it.

        So is a configured peer that is not in it: those that are may have been replaced while this node was away. Where
        a removed one was, its successor is not looked for: its machine may run on.
        """
        identity = self.identity
        if not identity.bootstrapped:
            return {peer: (place,) for peer, place in self.configured.items()}
        if self.replaced:
            return {}
        gone = {(former.node, former.raft) for former in self.active.former}
        others = {peer: place for peer, place in self.configured.items() if (peer, place) not in gone}
        places = {peer: place for peer, place in self.configured.items() if peer != self.node}
        places |= {former.node: former.raft for former in self.active.former}
        places |= {peer: member.raft for peer, member in identity.members.items()}
        places |= {peer: member.raft for peer, member in self.active.members.items()}
        # A node that is behind may be led by one that its log does not know yet, or that has moved.
        places |= {peer: raft for peer, _, raft in self._newer_members}
        return {peer: tuple(dict.fromkeys((raft, others.get(peer, raft)))) for peer, raft in places.items()}

    def replaced_elsewhere(self) -> frozenset[tuple[str, str]]:
        """``(id, Raft address)`` of removed data directories whose id a member has now at another address.

        Nobody dials them by :meth:`addresses`, and they must know it: started again they answer DNS from the past.
        """
        members = self.identity.members
        taken = {member.raft for member in members.values()}
        return frozenset(
            (one.node, one.raft)
            for one in self.identity.former
            if one.node in members
            and members[one.node].incarnation not in ("", one.incarnation)
            and one.raft not in taken
        )

    def non_members(self) -> frozenset[str]:
        """Peers that are dialed though they are no members: removed ones, to tell them so, and merely configured.

        These are dialed rarely. A survivor that is still alone dials the old members often, to fence them off promptly.
        """
        if self.identity.supersedes and len(self.active.members) == 1:
            return frozenset()
        known = {peer for peer, _, _ in self._newer_members}.union(self.identity.members, self.active.members)
        return frozenset(self.addresses()) - known

    def stale_peers(self) -> tuple[str, ...]:
        """Connected peers that are not the member of their id, which is elsewhere: they hang, or were not stopped.

        Who has applied later members than this node knows is not judged: they may say that it is the one.
        """
        active = self.active
        return tuple(
            peer
            for peer, said in self.announcements.items()
            if (said.index < active.index or is_foreign(self.identity, said))
            and (member := active.members.get(peer)) is not None
            and said.incarnation != member.incarnation
            and said.raft != member.raft
        )

    def raft_address(self, peer: str) -> str:
        """Raft address of a member, as the founded list has it."""
        member = self.active.members.get(peer)
        return member.raft if member is not None else self.configured.get(peer, "")

    def address_mismatch(self, peer: str) -> str:
        """Return the Raft address that a connected member advertises if it contradicts the stored one, else ""."""
        member, announced = self.active.members.get(peer), self.announcements.get(peer)
        if peer == self.node:
            incarnation, address = self.identity.incarnation, self.configured[peer]
        elif announced is not None and announced.cluster == self.identity.cluster:
            incarnation, address = announced.incarnation, announced.raft
        else:
            return ""
        return address if member and member.incarnation == incarnation and is_mismatch(member.raft, address) else ""

    def http_address(self, peer: str) -> str:
        """Advertised HTTP address, as the peer told it last, else as it was added; empty when neither is known."""
        if peer == self.node:
            return self._http
        member = self.active.members.get(peer)
        return self._http_addresses.get(peer) or ("" if member is None else member.http)

    def role_of(self, peer: str) -> str:
        """``learner`` or ``voter``."""
        member = self.active.members.get(peer)
        return "voter" if member is None else member.role

    def on_announcement(self, peer: str, data: bytes | Announcement) -> None:
        """A connected peer announced itself (again)."""
        try:
            announced = decode_announcement(data) if isinstance(data, bytes) else data
        except Refused as error:
            _log.warning("announcement refused: peer %s %s", peer, error)
            return
        if announced.node == peer:
            self._rejected_reason = ""
            self.announcements[peer] = announced
            if not is_foreign(self.identity, announced):
                self.peer_versions[peer] = announced.level, announced.version
                if announced.http:
                    self._http_addresses[peer] = announced.http
            self._learn_configuration(announced)
            self._update_starts_empty()

    def _update_starts_empty(self) -> None:
        """Set ``starts_empty`` if a peer of this cluster has set it, or no member's handshake announced a backup."""
        identity = self.identity
        if not identity.bootstrapped:
            return
        peers = self.announcements.values()
        without = {peer.incarnation for peer in (*peers, self.announcement()) if not peer.has_backup}
        self.starts_empty |= all(member.incarnation in without for member in identity.members.values())
        self.starts_empty |= any(peer.starts_empty and peer.cluster == identity.cluster for peer in peers)

    def on_rejected(self, announced: Announcement) -> None:
        """A peer did not take this node, but had proved who it is: what it said of the members holds."""
        if announced.cluster:
            self._rejected_reason = classify_peer(self.identity, announced)[1]
        self._learn_configuration(announced)

    def duplicate_reason(self, newcomer: Announcement) -> str:
        """Why another data directory must not take the place of the connected one of its id; empty: it may.

        Otherwise two of one id would cut each other off many times a second. A member keeps its place, and who was
        removed takes nobody's. Whoever has applied a later configuration is let in: it is this node that is behind.
        """
        identity, connected = self.identity, self.announcements.get(newcomer.node)
        if connected is None:
            return ""
        if is_foreign(identity, newcomer) and not is_foreign(identity, connected):
            return f"is a second node with the id {newcomer.node}: {classify_peer(identity, newcomer)[1]}"
        if connected.incarnation == newcomer.incarnation:
            return ""
        if newcomer.cluster == identity.cluster and newcomer.index > identity.index:
            return ""
        removed = self.active.member_role(newcomer.node, newcomer.incarnation) == "removed"
        if not removed and classify_peer(identity, connected)[0] != "member":
            return ""
        return (
            f"is a second node with the id {newcomer.node}, on another data directory than the one at {connected.raft} "
            f"that is connected: stop it, or give it another --id"
        )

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
        """Keep a recovered copy from fencing off this node later, when its original is down."""
        if self.is_new_copy(copy):
            copies = (*self.identity.copies, copy.cluster)[-_COPIES_MAX:]
            self.identity = msgspec.structs.replace(self.identity, copies=copies)
            _log.warning("ignoring a recovered copy of %s at %s: the original is still running", copy.node, copy.raft)

    def check_levels(self) -> None:
        """Whether a cluster that this node belongs or would belong to is beyond it.

        Raises:
            Beyond: it is, as a connected peer says.
        """
        for peer in self.announcements.values():
            if self.identity.cluster in ("", peer.cluster) and peer.zone == self.identity.zone:
                feature_levels.check(peer.cluster_level, self.level, f"{peer.node} is a member of a cluster")

    def _learn_configuration(self, announced: Announcement) -> None:
        """A node of this cluster that has applied a later configuration says whom to look for, and whether we count."""
        identity = self.identity
        if identity.bootstrapped and identity.cluster in announced.supersedes:
            if announced.cluster not in identity.copies:
                self._fence(announced)
            return
        known = max(self.active.index, identity.index)  # who was added and catches up goes through what is long over
        if not identity.bootstrapped or announced.cluster != identity.cluster or announced.index <= known:
            return
        self._newer_members, self._newer_index = announced.members, announced.index
        own = {incarnation for node, incarnation, _ in announced.members if node == self.node}
        self.replaced = bool(own - {identity.incarnation, ""})
        if identity.incarnation not in own and "" not in own and announced.index > identity.removed_at:
            self.identity = msgspec.structs.replace(identity, removed_at=announced.index)
            _log.warning("this node %s (says %s)", self.removal_message, announced.node)

    def _fence(self, successor: Announcement) -> None:
        """Leave the superseded cluster, and stop dialing once the new one has a member with this id."""
        self.replaced = any(node == self.node and incarnation for node, incarnation, _ in successor.members)
        if not self.identity.fenced_by:
            self.identity = msgspec.structs.replace(self.identity, fenced_by=successor.node, removed_at=_INDEX_MAX)
            self._log_member_role()

    def on_disconnected(self, peer: str) -> None:
        """The connection ended."""
        self.announcements.pop(peer, None)
        self._rejection_reasons.pop(peer, None)

    def try_join(self, first_write: Callable[[], None]) -> bool:
        """Adopt or found a cluster if that is right now; whether this node became a member.

        Args:
            first_write: makes the log durable before the identity is, so that a log lost later is noticed.
        """
        if self.identity.bootstrapped:
            return False
        adopted = (join_cluster(self.identity, peer) for peer in self.announcements.values())
        identity = next(filter(None, adopted), None) or bootstrap_cluster(
            self.identity, self.configured, self.announcements
        )
        if identity is None:
            return False
        first_write()
        self._directory.store(identity)
        self.identity = identity
        self.active = self.identity.configuration()
        self._update_starts_empty()
        _log.info("member of cluster %s: %s", identity.cluster, format_ids(identity.members))
        return True

    def accepts(self, peer: str) -> bool:
        """Whether a connected peer is of this cluster; the reason why it is no member is logged once."""
        verdict, why = classify_peer(self.identity, self.announcements[peer])
        if verdict == "member":
            self._rejection_reasons.pop(peer, None)
            return True
        if why != self._rejection_reasons.get(peer):
            self._rejection_reasons[peer] = why
            _log.log(logging.WARNING if verdict == "stranger" else logging.DEBUG, "peer not counted: %s", why)
        return verdict == "outsider"

    def waiting_for(self) -> str:
        """What stands in the way of being a member."""
        missing = set(self.configured) - set(self.announcements) - {self.node}
        if missing and not any(peer.cluster for peer in self.announcements.values()):
            return self._rejected_reason or f"peers {format_ids(missing)}, to found the cluster"
        return "; ".join(sorted(self._rejection_reasons.values())) or "the founding of the cluster"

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
            _log.warning("--peer differs from the stored members: %s %s", peer, advice)


def format_ids(ids: Iterable[str]) -> str:
    """Ids for a sentence."""
    return ", ".join(sorted(ids)) or "none"
