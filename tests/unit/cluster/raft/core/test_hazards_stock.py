"""Hazards 1-14 of docs/internals/raft.md: each occurs in unmodified PySyncObj, and not in this package."""

import os
import random
from pathlib import Path

import pytest

from discovery.base.command import Failure, Meta
from discovery.base.command import decode as decode_command
from discovery.base.errors import CorruptData
from discovery.cluster.raft.protocol import messages
from discovery.cluster.raft.protocol.entries import NO_OP
from discovery.cluster.raft.storage.disk import RealDisk
from discovery.cluster.raft.storage.snapshots import SnapshotStore
from discovery.cluster.raft.storage.wal import Wal
from discovery.cluster.store import Store
from harness.fakes.raft_network import FakeNetwork
from harness.sim.disk import SimDisk

# The stock journal leaves its files to the garbage collector.
pytestmark = [
    pytest.mark.filterwarnings("ignore::ResourceWarning"),
    pytest.mark.filterwarnings("ignore::pytest.PytestUnraisableExceptionWarning"),
]

GRANT_B = {"type": "request_vote", "term": 7, "last_log_index": 1, "last_log_term": 0}


def lose_power(folder: Path) -> None:
    """Empty the files with the terms and votes, as a power failure may: stock renames them without a sync."""
    files = list(folder.glob("*.meta"))
    assert files
    for file in files:
        file.write_bytes(b"")


def test_hazard_01_term_and_vote_are_stored(stock, tmp_path, count_calls):
    journal = str(tmp_path / "journal")
    synced = [count_calls(os, name) for name in ("fsync", "fdatasync")]
    assert stock.node("a", "bc", journalFile=journal).receive("b", **GRANT_B)
    assert not any(synced), "stock votes without a sync"
    assert not stock.node("a", "bc", journalFile=journal).receive("c", **GRANT_B), "the vote survives the process"
    lose_power(tmp_path)
    assert stock.node("a", "bc", journalFile=journal).receive("c", **GRANT_B), "stock votes twice in term 7"

    net = FakeNetwork(3)
    net.inject("b", "a", messages.RequestVote(7, 1, 0))
    assert ("a", "b", messages.ResponseVote(7, granted=True)) in net.queue
    net["a"].restart(power=True)
    net.join("a")
    net.inject("c", "a", messages.RequestVote(7, 1, 0))
    assert ("a", "c", messages.ResponseVote(7, granted=False)) in net.queue
    assert net["a"].status.term == 7


def test_hazard_02_a_full_restart_loses_no_acknowledged_write(stock, tmp_path):
    names = {"a": "bc", "b": "ac", "c": "ab"}

    def nodes(which: str):
        return {n: stock.node(n, names[n], journalFile=str(tmp_path / n)) for n in which}

    cluster = nodes("abc")
    cluster["c"]._SyncObj__raftCurrentTerm = 4
    cluster["c"].campaign()
    (vote,) = cluster["b"].receive("c", **GRANT_B | {"term": 5})
    cluster["c"].receive("b", **vote)
    assert cluster["c"].log()[-1][1:] == (2, 5)
    lose_power(tmp_path)
    cluster = nodes("abc")
    two = {n: cluster[n] for n in "ab"}
    two["a"].campaign()
    stock.exchange(two)
    acknowledged: list[int] = []
    two["a"].put("kept?", callback=lambda result, error: acknowledged.append(error))
    stock.exchange(two)
    assert acknowledged == [0]
    votes = two["b"].receive("c", type="request_vote", term=9, last_log_index=2, last_log_term=5)
    assert votes, "stock elects c, whose log lacks the acknowledged write, and erases it"

    net = FakeNetwork(3)
    net.elect("a")
    net.isolate("c")
    for name in "abc":
        net[name].restart(power=True)
    net.join("a", "b")
    net.elect("a")
    net.propose("a", b"kept")
    net.settle()
    assert net["a"].results[b"kept"] == 1
    net.join("c", "b")
    net.inject("c", "b", messages.RequestVote(9, net["c"].status.last_index, net["c"].log[-1][1]))
    assert ("b", "c", messages.ResponseVote(9, granted=False)) in net.queue


def test_hazard_03_index_and_term_identify_one_entry(stock, tmp_path):
    a = stock.node("a", "bc", journalFile=str(tmp_path / "a"))
    a.campaign()
    (vote,) = stock.node("b", "ac", journalFile=str(tmp_path / "b")).receive("a", **GRANT_B | {"term": 1})
    a.receive("b", **vote)
    a.put("unacknowledged")
    a.tick()
    lose_power(tmp_path)
    after = {n: stock.node(n, o, journalFile=str(tmp_path / n)) for n, o in (("b", "ac"), ("c", "ab"))}
    after["b"].campaign()
    stock.exchange(after)
    after["b"].put("other")
    stock.exchange(after)
    (mine,), (other,) = a.log()[2:3], after["b"].log()[2:3]
    assert mine[1:] == other[1:], "stock: the same index and term"
    assert mine[0] != other[0], "stock: different content, which no check detects"

    net = FakeNetwork(3)
    net.elect("a")
    net.isolate("a")
    net.propose("a", b"unacknowledged")
    net["a"].step()
    for name in "abc":
        net[name].restart(power=True)
    net.join("b", "c")
    net.elect("b")
    net.propose("b", b"other")
    net.settle()
    assert net["a"].log[-1] != net["b"].log[-1]
    net.join("a")
    net.run(0.5)
    assert net["a"].log == net["b"].log


def test_hazard_04_everything_acknowledged_was_synced(stock, tmp_path, count_calls):
    synced = [count_calls(os, name) for name in ("fsync", "fdatasync")]
    node = stock.node("a", "", journalFile=str(tmp_path / "journal"))
    node.campaign()
    for number in range(10):
        node.put(number)
        node.tick()
        node.tick()
    assert len(node.values) == 10
    assert not any(synced), "stock: 10 commits, no sync"

    wal = Wal.open(RealDisk(tmp_path / "raft"))
    for index in range(1, 11):
        wal.add(NO_OP, index, 1)
        wal.write(wal.take())
    assert len(synced[1]) >= 10


def test_hazard_05_flipped_bit_is_detected(stock, tmp_path):
    path = tmp_path / "journal"
    node = stock.node("a", "bc", journalFile=str(path))
    node.append("good", 2, 1)
    node._SyncObj__raftLog._destroy()
    data = bytearray(path.read_bytes())
    data[data.index(b"good")] ^= 4
    path.write_bytes(data)
    assert b"cood" in stock.node("a", "bc", journalFile=str(path)).log()[1][0], "stock reads another command"

    disk = RealDisk(tmp_path / "raft")
    wal = Wal.open(disk)
    for index in (1, 2):
        wal.add(b"\x00good", index, 1)
        wal.write(wal.take())
    (name,) = disk.list()
    data = bytearray(disk.read(name))
    data[data.index(b"good")] ^= 4
    (tmp_path / "raft" / name).write_bytes(data)
    with pytest.raises(CorruptData, match="damaged at offset"):
        Wal.open(RealDisk(tmp_path / "raft"))


def test_hazard_06_the_commit_index_stays_within_the_log(stock, tmp_path):
    journal = str(tmp_path / "journal")
    node = stock.node("a", "bc", journalFile=journal)
    node._SyncObj__raftLog.setRaftCommitIndex(50)
    node._SyncObj__raftLog.onOneSecondTimer()
    restarted = stock.node("a", "bc", journalFile=journal)
    assert restarted.raftCommitIndex == 50 > restarted.log()[-1][1], "stock trusts the stored index"

    net = FakeNetwork(1)
    net["a"].wal.setRaftCommitIndex(50)
    net["a"].wal.add(NO_OP, 2, 0)
    net["a"].wal.write(net["a"].wal.take())
    net["a"].disk.settle()
    net["a"].restart()
    assert net["a"].status.commit == 2


def test_hazard_07_interrupted_compaction_loses_nothing(stock, tmp_path):
    journal = str(tmp_path / "journal")
    node = stock.node("a", "bc", journalFile=journal)
    for index in range(2, 10):
        node.append(index, index, 1)
    log = node._SyncObj__raftLog
    rewritten, add = [], log.add

    def add_then_crash(*entry):
        if rewritten:
            raise KeyboardInterrupt
        rewritten.append(entry)
        add(*entry)

    log.add = add_then_crash
    with pytest.raises(KeyboardInterrupt):
        log.deleteEntriesTo(4)
    assert len(stock.node("a", "bc", journalFile=journal).log()) == 1, "stock lost the entries after the snapshot"

    for seed in range(30):
        disk = SimDisk(random.Random(seed))
        wal = Wal.open(disk, segment_bytes=100, retained_bytes=0)
        for index in range(1, 10):
            wal.add(b"\x00" + bytes(60), index, 1)
            wal.write(wal.take())
            disk.settle()
        wal.compact(5)
        wal.setCurrentTerm(2, wal.voted_for)
        wal.write(wal.take())  # removes the segments; power fails at some point in this write
        disk.crash()
        indices = [entry[1] for entry in Wal.open(disk)[:]]
        assert indices[0] <= 5
        assert indices[-1] == 9


def test_hazard_08_damaged_snapshot_stops_the_node(stock, tmp_path):
    dump = tmp_path / "dump"
    node = stock.node("a", "", fullDumpFile=str(dump), useFork=False)
    node.campaign()
    for number in range(5):
        node.put(number)
        node.tick()
        node.tick()
    node.forceLogCompaction()
    node.tick()
    data = bytearray(dump.read_bytes())
    data[len(data) // 2] ^= 16
    dump.write_bytes(data)
    restarted = stock.node("a", "", fullDumpFile=str(dump), useFork=False)
    restarted.campaign()
    assert restarted._isLeader(), "stock becomes the leader"
    assert restarted.values == [], "stock has an empty state"

    net = FakeNetwork(1)
    disk = net["a"].disk
    writer = SnapshotStore(disk).writer(9, 3)
    writer.append(b"state")
    writer.commit_sync()
    (name,) = [name for name in disk.list() if name.startswith("snapshot")]
    disk._visible[name].visible[30] ^= 16
    with pytest.raises(CorruptData, match="snapshot"):
        net["a"].start()


def append(prev: int, entries: list[tuple[bytes, int, int]], commit: int = 1, term: int = 1, round: int = 0):
    prev_term = 0 if prev == 1 else 1
    return messages.AppendEntries(term, prev, prev_term, commit, round, tuple(entries))


def test_hazard_09_duplicate_append_truncates_nothing(stock):
    entries = [(NO_OP, index, 1) for index in range(2, 9)]
    older = {"type": "append_entries", "term": 1, "commit_index": 8, "prevLogIdx": 1, "prevLogTerm": 0}
    node = stock.node("a", "bc")
    node.receive("b", **older, entries=entries)
    node.receive("b", **older, entries=entries[:4])
    assert len(node.log()) == 5, "stock dropped entries 6 to 8, which it had acknowledged"

    net = FakeNetwork(3)
    net.inject("b", "a", append(1, entries, commit=8))
    net.inject("b", "a", append(1, entries[:4], commit=8))
    net.inject("b", "a", append(1, [], commit=8))
    assert net["a"].status.last_index == 8


def test_hazard_10_acknowledgment_counts_only_in_its_own_term(stock):
    node = stock.node("a", "bc")
    node._SyncObj__raftCurrentTerm = 1
    node.campaign()
    node.receive("b", type="response_vote", term=2)
    node.put("unreplicated")
    node.tick()
    node.receive("b", type="next_node_idx", next_node_idx=4, reset=False, success=True)  # of term 1
    node.tick()
    assert node.values == ["unreplicated"], "stock committed an entry that only one node has"

    net = FakeNetwork(3)
    net["a"].core.adopt_term(1)
    net.elect("a")
    net.isolate("c")
    net.queue.clear()
    net.propose("a", b"x")
    net["a"].step()
    net.inject("b", "a", messages.NextIndex(1, 4, reset=False, success=True))
    net["a"].step()
    assert net["a"].machine.applied == []
    net.inject("b", "a", messages.NextIndex(2, 4, reset=False, success=True))
    assert net["a"].machine.applied == [b"x"]


def test_hazard_11_duplicate_vote_counts_once(stock):
    node = stock.node("a", "bcde")
    node.campaign()
    node.receive("b", type="response_vote", term=1)
    node.receive("b", type="response_vote", term=1)
    assert node._isLeader(), "stock: elected by two of five"

    net = FakeNetwork(5)
    net["a"].engine._prevote.campaign()
    net["a"].step()
    net.inject("b", "a", messages.ResponseVote(1, granted=True))
    net.inject("b", "a", messages.ResponseVote(1, granted=True))
    assert net["a"].status.role == "candidate"
    net.inject("c", "a", messages.ResponseVote(1, granted=True))
    assert net["a"].status.role == "leader"


def test_hazard_12_long_divergent_tail_is_replaced(stock):
    options = {"appendEntriesBatchSizeBytes": 2048}
    leader, follower = stock.node("a", "b", **options), stock.node("b", "a", **options)
    for index in range(2, 42):
        leader.append("x" * 400, index, 2)
        follower.append("y" * 400, index, 1)
    leader._SyncObj__raftCurrentTerm = 2
    leader._SyncObj__votesCount = 1
    leader._SyncObj__onBecomeLeader()
    stock.exchange({"a": leader, "b": follower}, rounds=300)
    assert follower.log() != leader.log(), "stock: both responses arrive together and the last one always wins"

    net = FakeNetwork(3)
    net.elect("a")
    net.isolate("a")
    for number in range(40):
        net.propose("a", bytes([number]) * 400)
        net["a"].step()
    net.elect("b")
    for number in range(40):
        net.propose("b", bytes([100 + number]) * 400)
        net.settle()
    net.join("a")
    net.run(1.0)
    assert net["a"].log == net["b"].log
    assert net["a"].machine.applied == net["b"].machine.applied


def test_hazard_13_exception_in_apply_does_not_block_the_log(stock):
    node = stock.node("a", "")
    node.campaign()
    node.put("boom")
    node.tick()
    for _ in range(3):
        with pytest.raises(ValueError, match="boom"):
            node.tick()
    assert node.values == ["boom"] * 3, "stock retries it on every tick, on every node, forever"

    net = FakeNetwork(3)
    net.elect("a")
    net.propose("a", b"boom")
    net.propose("a", b"next")
    net.settle()
    assert isinstance(net["a"].results[b"boom"], ValueError)
    assert [node.machine.applied for node in net.nodes.values()] == [[b"next"]] * 3


def test_hazard_14_unknown_command_version_changes_nothing(stock):
    node = stock.node("a", "")
    node.campaign()
    node._applyCommand(b"\x03" + b"\x80\x04K\x05.", None)  # version 5, pickled
    node.put("once")
    for _ in range(4):
        node.tick()
    assert node.values == ["once", "once"], (
        "stock skips the version entry without counting it, and applies the last entry twice"
    )

    store = Store()
    before = store.digest()
    newer = b"\x94\xcd\x03\xe7\x92\xa6delete\xa1k\xc0\xa0"  # version 999
    assert isinstance(decode_command(newer), Failure)
    assert isinstance(store.apply(newer, Meta(2, 1, 1)).result, Failure)
    assert store.digest() == before
