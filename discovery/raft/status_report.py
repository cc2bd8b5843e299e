"""The status of a member for people, put together from engine, members, driver and disk."""

from __future__ import annotations

from pathlib import Path

import msgspec

from discovery import limits
from discovery.raft.driver import Driver
from discovery.raft.membership import Membership
from discovery.raft.protocol.status import (
    CertificateStatus,
    DiskStatus,
    EngineStatus,
    MemberStatus,
    PeerStatus,
    RaftStatus,
)
from discovery.raft.storage.snapshots import SnapshotStore
from discovery.raft.storage.wal import Wal
from discovery.security.cert_reloader import CertReloader


def status_before_bootstrap(
    members: Membership, leaderless_s: float, certificate: CertificateStatus | None
) -> RaftStatus:
    """While there is no engine: whom this node looks for."""
    peers = (PeerStatus(peer, peer in members.announcements, None, None, None) for peer in sorted(members.configured))
    shown = tuple(_member_status(members, peer, None) for peer in peers)
    nothing = ("follower", 0, None, False, 0, 0, 0)
    told = RaftStatus(members.node, *nothing, shown, leaderless_s, member_role="unknown", certificate=certificate)
    return msgspec.structs.replace(told, level=members.identity.level)


def status(
    told: EngineStatus, members: Membership, disk: DiskStatus, certificate: CertificateStatus | None
) -> RaftStatus:
    """Role, term, indices and all members as this node sees them; ``told``: by its engine."""
    leader, leaderless_s = told.leader, told.leaderless_s
    if disk.stalled:  # nothing was heard or done since: whoever led then, this node itself included, may not any more
        leader, leaderless_s = None, max(leaderless_s, disk.stalled_s)
    peers = list(told.peers)
    if members.node in members.active.members:
        peers.append(PeerStatus(members.node, True, 0.0, told.applied, told.last_index))
    shown = tuple(_member_status(members, peer, leader) for peer in sorted(peers, key=lambda peer: peer.id))
    return RaftStatus(
        node=told.node,
        role=told.role,
        term=told.term,
        leader=leader,
        ready=told.ready and not disk.stalled,
        commit=told.commit,
        applied=told.applied,
        last_index=told.last_index,
        members=shown,
        leaderless_s=leaderless_s,
        disk=disk,
        member_role="removed" if members.removed else told.member_role,
        certificate=certificate,
        level=members.identity.level,
        caught_up=told.caught_up,
    )


def certificate_status(keeper: CertReloader | None) -> CertificateStatus | None:
    """The certificate, when this node should have one."""
    if keeper is None:
        return None
    return CertificateStatus(keeper.current.expires if keeper.current else 0.0, keeper.load_error)


def disk_status(full: str, place: Path, wal: Wal, snapshots: SnapshotStore, driver: Driver | None) -> DiskStatus:
    """The data directory in figures; ``place`` is where the log is."""
    sizes = (wal.bytes_retained, snapshots.latest_bytes)
    if driver is None:
        return DiskStatus(full, *sizes)
    seconds = driver.pending_sync_s
    stalled = _stall_message(place, seconds) if seconds >= limits.DISK_STALL_S else ""
    return DiskStatus(full, *sizes, driver.syncs, driver.sync_s, driver.disk_full_count, stalled, seconds)


def _stall_message(place: Path, seconds: float) -> str:
    return (
        f"the disk does not answer: a write to the log in {place} has been under way for {seconds:.0f} s. Way out: "
        f"look after the disk (dmesg, iostat); this node goes on by itself when it answers, the others go on meanwhile"
    )


def _member_status(members: Membership, peer: PeerStatus, leader: str | None) -> MemberStatus:
    role = "leader" if peer.id == leader else "follower"
    level, version = members.peer_versions.get(peer.id, (None, ""))
    return MemberStatus(
        id=peer.id,
        raft=members.raft_address(peer.id),
        http=members.http_address(peer.id),
        role="learner" if members.role_of(peer.id) == "learner" else role,
        alive=peer.connected or peer.id == members.node,
        last_contact_ms=None if peer.last_contact_s is None else int(peer.last_contact_s * 1000),
        applied=peer.applied,
        level=members.level if peer.id == members.node else level,
        version=members.version if peer.id == members.node else version,
        raft_mismatch=members.address_mismatch(peer.id),
    )
