"""Assembly of :class:`RaftStatus` from the engine, the membership, the driver and the disk."""

from pathlib import Path

import msgspec

from discovery.base import limits
from discovery.base.credentials.cert_reloader import CertReloader
from discovery.cluster.raft.driver import Driver
from discovery.cluster.raft.membership import Membership
from discovery.cluster.raft.protocol.status import (
    CertificateStatus,
    DiskStatus,
    EngineStatus,
    MemberStatus,
    PeerStatus,
    RaftStatus,
)
from discovery.cluster.raft.storage.snapshots import SnapshotStore
from discovery.cluster.raft.storage.wal import Wal


def status_before_bootstrap(
    members: Membership, leaderless_s: float, certificate: CertificateStatus | None
) -> RaftStatus:
    """Return the status of a node that has no engine yet. The members are the configured peers."""
    peers = (PeerStatus(peer, peer in members.announcements, None, None, None) for peer in sorted(members.configured))
    member_statuses = tuple(_member_status(members, peer, None) for peer in peers)
    initial_state = ("follower", 0, None, False, 0, 0, 0)
    report = RaftStatus(
        members.node, *initial_state, member_statuses, leaderless_s, member_role="unknown", certificate=certificate
    )
    return msgspec.structs.replace(report, level=members.identity.level, stale_s=leaderless_s)


def status(
    engine: EngineStatus, members: Membership, disk: DiskStatus, certificate: CertificateStatus | None
) -> RaftStatus:
    """Return the role, term, indices and members as this node sees them."""
    leader, leaderless_s = engine.leader, engine.leaderless_s
    if disk.stalled:  # the driver has been blocked since the stall began, so the last known leader may be outdated
        leader, leaderless_s = None, max(leaderless_s, disk.stalled_s)
    peers = list(engine.peers)
    if members.node in members.active.members:
        peers.append(PeerStatus(members.node, True, 0.0, engine.applied, engine.last_index))
    member_statuses = tuple(_member_status(members, peer, leader) for peer in sorted(peers, key=lambda peer: peer.id))
    return RaftStatus(
        node=engine.node,
        role=engine.role,
        term=engine.term,
        leader=leader,
        ready=engine.ready and not disk.stalled,
        commit=engine.commit,
        applied=engine.applied,
        last_index=engine.last_index,
        members=member_statuses,
        leaderless_s=leaderless_s,
        disk=disk,
        member_role="removed" if members.removed else engine.member_role,
        certificate=certificate,
        level=members.identity.level,
        caught_up=engine.caught_up,
        stale_s=max(engine.stale_s, leaderless_s) if disk.stalled else engine.stale_s,
        lagging=engine.lagging,
        reverted_by=engine.reverted_by,
    )


def certificate_status(reloader: CertReloader | None) -> CertificateStatus | None:
    """Return the status of the peer certificate, or ``None`` if TLS is not configured."""
    if reloader is None:
        return None
    return CertificateStatus(reloader.expires, reloader.load_error)


def disk_status(full: str, log_dir: Path, wal: Wal, snapshots: SnapshotStore, driver: Driver | None) -> DiskStatus:
    """Return the sizes and write statistics of the data directory. ``full`` is the disk-full error, if any."""
    sizes = (wal.bytes_retained, snapshots.latest_bytes)
    if driver is None:
        return DiskStatus(full, *sizes)
    seconds = driver.pending_sync_s
    stalled = _stall_message(log_dir, seconds) if seconds >= limits.DISK_STALL_S else ""
    return DiskStatus(full, *sizes, driver.syncs, driver.sync_s, driver.disk_full_count, stalled, seconds)


def _stall_message(log_dir: Path, seconds: float) -> str:
    return (
        f"the disk is not responding: a write to the log in {log_dir} has been in progress for {seconds:.0f} s. Check "
        f"the disk (dmesg, iostat). This node resumes when the write completes; other nodes are not blocked"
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
        empty=members.is_empty(peer.id),
        external_url=members.external_url(peer.id),
    )
