"""A full disk or a failed sync: the node stays safe, does not disturb the cluster, and recovers automatically."""

import contextlib
import hashlib
import random

import msgspec
import pytest

from discovery.base import limits
from discovery.base.errors import CorruptData, DiskFull
from discovery.cluster.raft.core.disk_space import RECEIVE_EXPIRY_S, RECEIVE_POLL_S, SAVE_RETRY_S_MAX, DiskSpace
from discovery.cluster.raft.core.install_snapshot import SnapshotInstaller
from discovery.cluster.raft.core.replication import SnapshotTransfer
from discovery.cluster.raft.protocol.messages import SnapshotChunk
from discovery.cluster.raft.storage.wal import Wal
from harness.fakes.raft_network import SMALL, FakeNetwork
from harness.sim.disk import SimDisk

SMALL_SNAPSHOTS = msgspec.structs.replace(SMALL, snapshot_bytes=2000)


def wal_state(wal: Wal) -> tuple[int, str | None, list[tuple[bytes, int, int]]]:
    return wal.term, wal.voted_for, wal[:]


def sync(wal: Wal) -> None:
    batch = wal.take()
    if batch is not None:
        wal.write(batch)


# -- the log ----------------------------------------------------------------------------------------------------------


@pytest.mark.parametrize("seed", range(30))
def test_wal_is_unchanged_by_disk_full_and_writes_the_batch_later(seed):
    disk = SimDisk(random.Random(seed))
    wal = Wal.open(disk, segment_bytes=600)
    for index in range(1, 1 + seed % 9):
        wal.add(b"x" * 100, index, 1)
        sync(wal)
    before = wal_state(wal)
    next_index = len(wal) + 1
    wal.setCurrentTerm(2, "b")
    wal.add(b"y" * 400, next_index, 2)
    disk.full = True
    for _ in range(3):
        with pytest.raises(DiskFull):
            sync(wal)
    disk.settle()
    if seed % 2:
        disk.crash()
        disk.full = False
        assert wal_state(Wal.open(disk, segment_bytes=600)) == before
        return
    wal.add(b"z", next_index + 1, 2)
    disk.full = False
    sync(wal)
    disk.settle()
    disk.crash()
    assert wal_state(Wal.open(disk, segment_bytes=600)) == wal_state(wal)
    assert len(wal) == next_index + 1


def test_wal_truncation_during_disk_full_is_preserved():
    disk = SimDisk(random.Random(1))
    wal = Wal.open(disk)
    wal.add(b"a", 1, 1)
    sync(wal)
    wal.add(b"b", 2, 1)
    disk.full = True
    with pytest.raises(DiskFull):
        sync(wal)
    wal.deleteEntriesFrom(1)
    wal.add(b"c", 2, 2)
    disk.full = False
    sync(wal)
    assert Wal.open(disk)[:] == [(b"a", 1, 1), (b"c", 2, 2)]


def test_wal_compaction_frees_space_at_once_and_keeps_the_hard_state():
    class LimitedDisk(SimDisk):
        """A disk with a capacity of 3,000 bytes."""

        def append(self, name, data):
            self.full = sum(map(self.size, self.list())) + len(data) > 3000
            super().append(name, data)

        def create(self, name):
            self.full = False
            super().create(name)

    disk = LimitedDisk(random.Random(2))
    wal = Wal.open(disk, segment_bytes=500, retained_bytes=0)
    wal.setCurrentTerm(7, "a")
    with contextlib.suppress(DiskFull):
        for index in range(1, 100):
            wal.add(b"x" * 100, index, 7)
            sync(wal)
    assert 10 < len(wal) < 99
    wal.compact(wal[-1][1])
    sync(wal)
    disk.settle()
    disk.crash()
    assert wal_state(Wal.open(disk)) == wal_state(wal)
    assert wal.term == 7


# -- failed syncs -----------------------------------------------------------------------------------------------------


@pytest.mark.parametrize("seed", range(40))
def test_wal_tail_read_after_a_failed_sync_is_made_durable(seed):
    disk = SimDisk(random.Random(seed))
    wal = Wal.open(disk)
    for index in range(1, 4):
        wal.add(b"x" * 700, index, 1)
        sync(wal)
    disk.settle()
    wal.add(b"y" * 2000, 4, 1)
    disk.failing = True
    with pytest.raises(OSError, match="fsync failed"):
        sync(wal)
    disk.stop()  # the process exits; the kernel marks pages as clean that are not on disk
    reopened = Wal.open(disk)
    assert len(reopened) == 4
    disk.settle()
    disk.crash()
    assert Wal.open(disk)[:] == reopened[:]


def test_wal_tail_is_lost_without_the_rewrite(monkeypatch):
    monkeypatch.setattr(SimDisk, "rewrite", lambda *arguments: None)
    lost = 0
    for seed in range(40):
        try:
            test_wal_tail_read_after_a_failed_sync_is_made_durable(seed)
        except AssertionError:
            lost += 1
    assert lost > 10


# -- the node ---------------------------------------------------------------------------------------------------------


def set_disk_full(net: FakeNetwork, *names: str, full: bool = True) -> None:
    for name in names:
        net[name].disk.full = full


@pytest.fixture
def net() -> FakeNetwork:
    net = FakeNetwork(3)
    net.elect("a")
    net.propose("a", b"before")
    net.settle()
    return net


def test_full_leader_transfers_leadership_and_reports_the_true_outcome(net):
    set_disk_full(net, "a")
    net.propose("a", b"during")
    net.run(0.2)
    (leader,) = net.leaders()
    assert leader != "a"
    assert "disk is full" in net["a"].status.full
    net.run(0.5)
    assert net["a"].results[b"during"] == net[leader].machine.applied.index(b"during") + 1
    net.propose("a", b"later")
    net.propose("b", b"elsewhere")
    net.run(0.2)
    assert isinstance(net["a"].results[b"later"], DiskFull)
    assert net["b"].results[b"elsewhere"] == 3


def test_full_node_still_applies_and_serves_reads(net):
    set_disk_full(net, "a")
    net.propose("a", b"during")
    net.run(0.3)
    net.propose("b", b"elsewhere")
    net.run(0.3)
    assert net["a"].machine.applied == net["b"].machine.applied
    net["a"].engine.read_index("strong", net.now + 1)
    net.run(0.3)
    assert isinstance(net["a"].results["strong"], int)


def test_full_node_acknowledges_nothing(net):
    set_disk_full(net, "c")
    net.propose("a", b"one")
    net.settle()
    durable = net["a"].core.match[net["a"].core.nodes["c"]]
    net.propose("a", b"two")
    net.run(1.0)
    assert net["a"].results[b"two"] == 3
    assert net["a"].core.match[net["a"].core.nodes["c"]] == durable
    net.isolate("b")
    net.propose("a", b"three")
    net.run(0.8)
    assert b"three" not in net["a"].results, "a full disk was counted"


def test_full_node_neither_votes_nor_campaigns(net):
    set_disk_full(net, "c")
    net.propose("a", b"one")
    net.settle()
    net.isolate("a")
    elections = net["c"].status.elections
    net.run(5.0)
    assert net.leaders() in ([], ["a"]), "two of three cannot elect when one of them cannot write"
    assert net["c"].status.elections == elections
    set_disk_full(net, "c", full=False)
    net.run(3.0)
    assert set(net.leaders()) & {"b", "c"}


def test_full_node_recovers_without_a_restart(net):
    set_disk_full(net, "a")
    for number in range(5):
        net.propose("b", b"%d" % number)
        net.run(0.3)
    set_disk_full(net, "a", full=False)
    net.run(2.0)
    assert net["a"].status.full == ""
    (leader,) = net.leaders()
    other = next(name for name in "bc" if name != leader)
    net.isolate(other)
    net.propose(leader, b"with a only")
    net.run(0.5)
    assert isinstance(net[leader].results[b"with a only"], int)
    net["a"].restart(power=True)
    assert [entry[0] for entry in net["a"].wal[:]] == [entry[0] for entry in net[leader].wal[:]]


def test_full_cluster_rejects_writes_and_recovers(net):
    set_disk_full(net, *"abc")
    net.propose("a", b"first", within=2.0)
    net.run(3.0)
    assert net.leaders() == []
    for name in "abc":
        net.propose(name, f"at {name}".encode())
    net.run(0.5)
    results = [net[name].results[f"at {name}".encode()] for name in "abc"]
    assert all(isinstance(result, Exception) for result in results)
    assert any(isinstance(result, DiskFull) for result in results)
    set_disk_full(net, *"abc", full=False)
    net.run(3.0)
    (leader,) = net.leaders()
    net.propose(leader, b"after")
    net.run(1.0)
    assert isinstance(net[leader].results[b"after"], int)
    states = [net[name].machine.applied for name in "abc"]
    assert states[0] == states[1] == states[2]
    assert not {b"at a", b"at b", b"at c"} & set(states[0]), "a rejected write was applied"


def test_full_sole_voter_rejects_writes_and_never_applies_them():
    net = FakeNetwork(1)
    net.run(1.0)
    net.propose("a", b"before")
    net.run(0.1)
    set_disk_full(net, "a")
    net.propose("a", b"during")
    net.run(0.1)
    assert isinstance(net["a"].results[b"during"], DiskFull)
    net.propose("a", b"later")
    net.run(0.1)
    assert isinstance(net["a"].results[b"later"], DiskFull)
    assert net["a"].machine.applied == [b"before"]
    set_disk_full(net, "a", full=False)
    net.run(2.0)
    net.propose("a", b"after")
    net.run(0.1)
    assert net["a"].machine.applied == [b"before", b"after"]
    net["a"].restart(power=True)
    net.run(1.0)
    assert net["a"].machine.applied == [b"before", b"after"]


def test_node_started_on_a_full_disk_follows_and_recovers(net):
    set_disk_full(net, "c")
    net["c"].restart()
    net.join("c")
    net.propose("a", b"one")
    net.run(1.0)
    assert net["c"].status.full
    assert net["c"].machine.applied == net["a"].machine.applied
    set_disk_full(net, "c", full=False)
    net.run(2.0)
    assert not net["c"].status.full


def test_full_node_buffers_a_bounded_amount_and_then_forgets_the_leader(net, monkeypatch):
    monkeypatch.setattr(limits, "UNWRITTEN_LOG_BYTES_MAX", 3000)
    set_disk_full(net, "c")
    for number in range(20):
        net.propose("a", b"%03d" % number + b"x" * 500)
        net.run(0.2)
    assert len(net["c"].machine.applied) < 10
    assert net["c"].status.leader is None
    assert net["c"].status.leaderless_s > 1
    set_disk_full(net, "c", full=False)
    net.run(2.0)
    assert net["c"].machine.applied == net["a"].machine.applied
    assert net["c"].status.leader == net["a"].status.leader


def test_snapshot_save_is_retried_and_leaves_no_partial_file():
    net = FakeNetwork(3, settings=SMALL_SNAPSHOTS)
    net.elect("a")
    net.hold_jobs = True
    for number in range(40):
        net.propose("a", b"%03d" % number + b"x" * 50)
        net.settle()
    set_disk_full(net, "a")
    net["a"].run_jobs()
    set_disk_full(net, "a", full=False)
    net.hold_jobs = False
    assert not [name for name in net["a"].disk.list() if name.endswith(".part")]
    net.run(0.5)
    assert net.leaders() in (["b"], ["c"]), "a node that cannot save a snapshot must not lead"
    assert "disk is full" in net["a"].status.full
    net.run(3.0)
    assert net["a"].status.full == ""
    assert net["a"].status.snapshot_index > 1


def follower_without_space() -> FakeNetwork:
    """Return a network in which c needs a snapshot and has no space for it."""
    net = FakeNetwork(3, settings=SMALL_SNAPSHOTS, retained_bytes=0)
    net.elect("a")
    net.isolate("c")
    for number in range(80):
        net.propose("a", b"%03d" % number + b"x" * 50)
        net.run(0.05)
    assert net["a"].core.first_index > net["c"].core.last_index
    set_disk_full(net, "c")
    net.join("c", "a", "b")
    net.run(1.0)
    assert net["c"].status.full
    return net


@pytest.mark.parametrize("seconds", [0.0, 3.0, 30.0])
def test_snapshot_transfer_restarts_as_soon_as_there_is_space(seconds):
    """Otherwise the follower would wait up to ten seconds for the leader's transfer timeout."""
    net = follower_without_space()
    net.run(seconds)
    assert net["c"].machine.applied == []
    set_disk_full(net, "c", full=False)
    net.run(2 * RECEIVE_POLL_S)
    assert net["c"].machine.applied == net["a"].machine.applied
    assert not net["c"].status.full


def test_leader_restarts_the_snapshot_transfer_after_a_timeout(monkeypatch):
    net = follower_without_space()
    monkeypatch.setattr(SnapshotInstaller, "request_resend", lambda self: False)
    set_disk_full(net, "c", full=False)
    net.run(1.0)
    assert net["c"].machine.applied == []
    net.run(14.0)
    assert net["c"].machine.applied == net["a"].machine.applied


# -- retry schedule ---------------------------------------------------------------------------------------------------


def test_retry_backs_off_and_resets_after_success():
    space = DiskSpace()
    waits = []
    for now in range(8):
        space.save.failed("full", float(now))
        waits.append(space.save.retry_at - now)
    assert waits == sorted(waits)
    assert waits[-1] == SAVE_RETRY_S_MAX
    space.save.reset()
    assert not space.cause
    space.save.failed("full", 0.0)
    assert space.save.retry_at == waits[0]


def test_failed_transfer_expires_if_not_resent():
    space = DiskSpace()
    space.receive_failed("full", 100.0)
    assert space.next_deadline(100.0) == 100.0 + RECEIVE_POLL_S
    space.expire(100.0 + RECEIVE_EXPIRY_S - 0.1)
    assert space.cause
    space.expire(100.0 + RECEIVE_EXPIRY_S)
    assert not space.cause


def test_resend_is_requested_at_the_poll_interval_until_there_is_space():
    space, attempts, free = DiskSpace(), [], False

    def request_resend() -> bool:
        attempts.append(now)
        return free

    space.receive_failed("full", 100.0)
    for step in range(30):
        now, free = 100.0 + step / 10, step >= 20
        space.retry_receive(now, request_resend)
    assert 8 <= len(attempts) <= 12
    assert attempts[-1] <= 102.0 + RECEIVE_POLL_S


def test_snapshot_ack_with_a_lower_offset_restarts_the_probe():
    class File:
        size = 1000

    transfer = SnapshotTransfer(File(), lambda offset, size: b"")
    transfer.on_ack(0)
    transfer.offset = 400
    transfer.on_ack(300)
    assert (transfer.acked, transfer.offset_confirmed) == (300, True)
    for offset in (0, 200):
        transfer.on_ack(offset)
        assert (transfer.offset, transfer.offset_confirmed, transfer.probe_sent) == (offset, False, False)
        transfer.on_ack(offset)
        transfer.offset = 400
        transfer.on_ack(300)


def test_snapshot_being_installed_is_not_removed_when_the_disk_fills():
    """Removing the file while a thread reads it would crash the node."""
    net = FakeNetwork(1)
    installer = SnapshotInstaller(net["a"].core, net["a"].snapshots)
    content = b"all of it"
    digest = hashlib.sha256(content).digest()
    installer.on_chunk("b", SnapshotChunk(1, 90, 1, 0, len(content), digest, content))
    (job,) = installer.take_jobs()
    installer.abort("b", 90, len(content))
    assert installer.receiving
    with pytest.raises(CorruptData, match="the header does not match"):  # so the file was still on disk
        job.receiver.commit_sync()


def test_dropped_chunk_of_an_applied_snapshot_does_not_block_writes(net):
    set_disk_full(net, "c")
    net.propose("a", b"one")
    net.run(1.0)
    node = net["c"]
    (leader,) = net.leaders()
    node.engine._on_chunk_dropped(leader, SnapshotChunk(1, node.core.applied, 1, 0, 9, b"", b""), "disk full")
    assert not node.engine._disk_space.receive.cause
