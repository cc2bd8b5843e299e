"""The write-ahead log: completed writes are recovered, torn ones are dropped entirely, and damage is rejected."""

import random
import time

import pytest
from hypothesis import given, settings
from hypothesis import strategies as st

from discovery.base.errors import CorruptData
from discovery.cluster.raft.storage import wal_format
from discovery.cluster.raft.storage.disk import RealDisk
from discovery.cluster.raft.storage.wal import Wal
from harness.scale import scaled

BLOCK = 512
SALT = b"incarnation"


class TornDisk:
    """Files in memory; a crash keeps any subset of the 512-byte blocks that were not synced."""

    def __init__(self) -> None:
        self.files: dict[str, bytearray] = {}
        self.synced: dict[str, int] = {}
        self.names_synced: set[str] = set()

    def list(self):
        return list(self.files)

    def read(self, name, offset=0, size=-1):
        return bytes(self.files[name][offset : None if size < 0 else offset + size])

    def create(self, name):
        self.files[name] = bytearray()
        self.synced[name] = 0

    def append(self, name, data):
        self.files[name] += data

    def sync(self, name):
        self.synced[name] = len(self.files[name])

    def truncate(self, name, size):
        del self.files[name][size:]

    def rewrite(self, name, offset, data):
        self.files[name][offset : offset + len(data)] = data
        self.synced[name] = min(self.synced[name], offset)

    def remove(self, name):
        del self.files[name]
        self.names_synced.discard(name)

    def sync_dir(self):
        self.names_synced = set(self.files)

    def crash(self, rng: random.Random) -> TornDisk:
        after = TornDisk()
        for name, data in self.files.items():
            if name in self.names_synced:
                after.files[name] = self._torn(data, self.synced[name], rng)
                after.synced[name] = len(after.files[name])
        after.sync_dir()
        return after

    @staticmethod
    def _torn(data: bytearray, synced: int, rng: random.Random) -> bytearray:
        torn = bytearray(data)
        for start in range(synced - synced % BLOCK, len(data), BLOCK):
            if rng.random() < 0.5:
                lost = slice(max(start, synced), min(start + BLOCK, len(data)))
                torn[lost] = bytes(lost.stop - lost.start)
        return torn[: rng.choice([len(data), rng.randint(synced, len(data))])]


def wal_state(wal: Wal) -> tuple[int, str | None, list[tuple[bytes, int, int]]]:
    return wal.term, wal.voted_for, wal[:]


def sync(wal: Wal) -> None:
    batch = wal.take()
    if batch is not None:
        wal.write(batch)


def filled_wal(disk, entries: int, size: int = 40, **options) -> Wal:
    wal = Wal.open(disk, SALT, **options)
    for index in range(1, entries + 1):
        wal.setCurrentTerm(index, wal.voted_for)
        wal.add(bytes([index % 251]) * size, index, index)
        sync(wal)
    return wal


def test_new_log_is_empty_with_term_zero_and_no_vote():
    assert wal_state(Wal.open(TornDisk())) == (0, None, [])


def test_term_vote_and_entries_are_recovered():
    disk = TornDisk()
    wal = Wal.open(disk, SALT)
    wal.setCurrentTerm(7, "n2")
    wal.add(b"a", 1, 0)
    wal.add(b"b", 2, 7)
    wal.setRaftCommitIndex(2)
    sync(wal)
    reopened = Wal.open(disk, SALT)
    assert wal_state(reopened) == (7, "n2", [(b"a", 1, 0), (b"b", 2, 7)])
    assert reopened.getRaftCommitIndex() == 2


def test_take_returns_none_without_changes():
    wal = filled_wal(TornDisk(), 3)
    wal.setCurrentTerm(wal.term, wal.voted_for)
    wal.setRaftCommitIndex(3)
    assert wal.take() is None


def test_take_returns_each_change_once():
    wal = Wal.open(TornDisk())
    wal.add(b"a", 1, 1)
    assert wal.take() is not None
    assert wal.take() is None


def test_stored_commit_index_is_clamped_to_the_end_of_the_log():
    disk = TornDisk()
    wal = Wal.open(disk)
    wal.add(b"a", 1, 1)
    wal.setRaftCommitIndex(900)
    sync(wal)
    assert Wal.open(disk).getRaftCommitIndex() == 1


def test_truncation_and_later_entries_are_recovered():
    disk = TornDisk()
    wal = filled_wal(disk, 9)
    wal.deleteEntriesFrom(4)
    wal.add(b"new", 5, 20)
    sync(wal)
    assert Wal.open(disk, SALT)[:] == wal[:]
    assert [entry[1] for entry in wal[:]] == [1, 2, 3, 4, 5]


def test_cleared_log_may_restart_at_any_index():
    disk = TornDisk()
    wal = filled_wal(disk, 9)
    wal.clear()
    wal.add(b"snapshot", 500, 30)
    wal.add(b"next", 501, 30)
    sync(wal)
    assert Wal.open(disk, SALT)[:] == [(b"snapshot", 500, 30), (b"next", 501, 30)]


def test_segments_rotate_and_every_one_begins_with_the_hard_state():
    disk = TornDisk()
    wal = Wal.open(disk, SALT, segment_bytes=300, retained_bytes=0)
    wal.setCurrentTerm(3, "n1")
    for index in range(1, 40):
        wal.add(b"x" * 50, index, 3)
        sync(wal)
    wal.compact(39)
    wal.setCurrentTerm(4, wal.voted_for)
    sync(wal)
    assert len(disk.files) < 3
    assert wal_state(Wal.open(disk, SALT)) == (4, "n1", wal[:])


def test_compaction_keeps_the_snapshot_entry_and_the_retained_bytes():
    disk = TornDisk()
    wal = filled_wal(disk, 60, segment_bytes=500, retained_bytes=2000)
    wal.compact(55)
    wal.setCurrentTerm(99, wal.voted_for)
    sync(wal)
    assert 2000 <= wal.bytes_retained < 2700
    assert wal[0][1] <= 55
    assert Wal.open(disk, SALT)[:] == wal[:]


def test_compaction_removes_the_oldest_file_first_and_each_durably():
    events = []

    class RecordingDisk(TornDisk):
        def remove(self, name):
            super().remove(name)
            events.append(name)

        def sync_dir(self):
            super().sync_dir()
            events.append("dir")

    wal = filled_wal(RecordingDisk(), 40, segment_bytes=300, retained_bytes=0)
    events.clear()
    wal.compact(40)
    wal.setCurrentTerm(99, wal.voted_for)
    sync(wal)
    removals = events[events.index("wal-0000000000000001.log") :]
    assert len(removals) > 6
    assert removals[::2] == sorted(removals[::2])
    assert set(removals[1::2]) == {"dir"}


def test_torn_tail_is_truncated_durably():
    disk = TornDisk()
    wal = filled_wal(disk, 5)
    before = wal_state(wal)
    (name,) = disk.files
    disk.files[name] += b"DWL1 half a batch"
    reopened = Wal.open(disk, SALT)
    assert wal_state(reopened) == before
    assert disk.synced[name] == len(disk.files[name])
    reopened.add(b"after", 6, 9)
    sync(reopened)
    assert Wal.open(disk, SALT)[:] == reopened[:]


def test_hazard_23_damage_before_a_later_batch_is_rejected_with_file_offset_and_remedy():
    """The remedy must warn against old copies of the directory, which lack votes and acknowledged writes."""
    disk = TornDisk()
    filled_wal(disk, 5)
    (name,) = disk.files
    disk.files[name][wal_format.HEADER_BYTES + 3] ^= 1
    with pytest.raises(CorruptData, match=rf"{name}: damaged at offset 0:"):
        Wal.open(disk, SALT)


def test_damage_before_a_torn_batch_is_rejected():
    disk = TornDisk()
    filled_wal(disk, 2)
    (name,) = disk.files
    disk.files[name][wal_format.HEADER_BYTES + 3] ^= 1
    del disk.files[name][-5:]
    with pytest.raises(CorruptData):
        Wal.open(disk, SALT)


def test_missing_segment_is_detected():
    disk = TornDisk()
    filled_wal(disk, 40, segment_bytes=300)
    names = sorted(disk.files)
    disk.remove(names[len(names) // 2])
    with pytest.raises(CorruptData, match="the previous one ends at batch"):
        Wal.open(disk, SALT)


def test_truncated_segment_before_a_later_one_is_detected():
    disk = TornDisk()
    filled_wal(disk, 40, segment_bytes=300)
    first = min(disk.files)
    del disk.files[first][-7:]
    with pytest.raises(CorruptData, match="a later segment exists"):
        Wal.open(disk, SALT)


def test_client_value_cannot_forge_a_later_batch():
    disk = TornDisk()
    wal = filled_wal(disk, 3)
    before = wal_state(wal)
    forged = b"".join(wal_format.encode(b"x", n, wal_format.derive_salt(b"guess")) for n in range(100))
    wal.add(b"." * 600 + forged, 4, 9)
    sync(wal)
    (name,) = disk.files
    disk.files[name][-1] ^= 1
    assert wal_state(Wal.open(disk, SALT)) == before


def test_other_files_are_ignored():
    disk = TornDisk()
    filled_wal(disk, 3)
    disk.create("snapshot-1")
    assert len(Wal.open(disk, SALT)) == 3


def test_round_trip_on_a_real_disk(tmp_path):
    disk = RealDisk(tmp_path / "log")
    wal = filled_wal(disk, 60, segment_bytes=500, retained_bytes=1000)
    wal.compact(50)
    wal.setCurrentTerm(99, wal.voted_for)
    sync(wal)
    disk.close()
    reopened = RealDisk(tmp_path / "log")
    assert wal_state(Wal.open(reopened, SALT)) == wal_state(wal)
    reopened.close()


def test_hundred_thousand_entries_load_quickly():
    disk = TornDisk()
    wal = Wal.open(disk, SALT)
    for index in range(1, 100_001):
        wal.add(b"x" * 100, index, 1)
        if index % 4 == 0:
            sync(wal)
    duration_s = min(timed(lambda: Wal.open(disk, SALT)) for _ in range(3))
    print(f"\n100,000 entries in 25,000 batches: {duration_s:.3f} s")
    assert duration_s < 10.0


def timed(call) -> float:
    start = time.perf_counter()
    call()
    return time.perf_counter() - start


operations = st.lists(
    st.one_of(
        st.tuples(st.just("term"), st.integers(1, 5)),
        st.tuples(st.just("vote"), st.sampled_from([None, "n1", "n2"])),
        st.tuples(st.just("add"), st.integers(0, 1500)),
        st.tuples(st.just("cut"), st.integers(1, 6)),
        st.tuples(st.just("rebase"), st.integers(1, 50)),
        st.tuples(st.just("compact"), st.integers(0, 4)),
        st.tuples(st.just("sync"), st.none()),
    ),
    max_size=40,
)


def run(wal: Wal, step: tuple[str, int | str | None]) -> None:
    kind, value = step
    last = wal[-1][1] if len(wal) else 0
    if kind == "term":
        wal.setCurrentTerm(wal.term + value, wal.voted_for)
    elif kind == "vote":
        wal.setCurrentTerm(wal.term, value)
    elif kind == "add":
        wal.add(bytes(value), last + 1, wal.term)
    elif kind == "cut":
        wal.deleteEntriesFrom(max(0, len(wal) - value))
    elif kind == "rebase":
        wal.clear()
        wal.add(b"base", last + value, wal.term)
    elif kind == "compact":
        wal.compact(last - value)


@settings(max_examples=scaled(80, 300), deadline=None)
@given(operations, st.integers(0, 2**32), st.integers(200, 3000))
def test_crash_recovers_the_last_write_or_the_entire_interrupted_one(steps, seed, segment):
    options = {"segment_bytes": segment, "retained_bytes": segment}
    disk = TornDisk()
    wal = Wal.open(disk, SALT, **options)
    synced = wal_state(wal)
    for step in steps:
        run(wal, step)
        if step[0] == "sync":
            sync(wal)
            synced = wal_state(wal)
    torn, in_flight = interrupt_write(wal, disk)
    reopened = Wal.open(torn.crash(random.Random(seed)), SALT, **options)
    assert has_state(reopened, synced) or has_state(reopened, in_flight)


def interrupt_write(wal: Wal, disk: TornDisk) -> tuple[TornDisk, tuple]:
    """Interrupt a write after the append and before the sync. Return the disk and the state being written."""
    in_flight = wal_state(wal)
    batch = wal.take()
    if batch is not None:

        class PowerLoss(Exception):
            pass

        def fail(_name):
            raise PowerLoss

        create = disk.create
        disk.create = lambda name: (create(name), setattr(disk, "sync", lambda n: setattr(disk, "sync", fail)))
        disk.sync = fail
        with pytest.raises(PowerLoss):
            wal.write(batch)
    return disk, in_flight


def has_state(wal: Wal, state: tuple) -> bool:
    """Return whether the log has this state, possibly preceded by compacted entries whose files still exist."""
    term, vote, entries = state
    tail = wal[len(wal) - len(entries) :] if entries else wal[:]
    return (wal.term, wal.voted_for, tail) == (term, vote, entries)


@settings(max_examples=scaled(80, 300), deadline=None)
@given(operations, st.data())
def test_flipped_bit_is_never_read_as_other_data(steps, data):
    disk = TornDisk()
    wal = Wal.open(disk, SALT, segment_bytes=1000)
    states = [wal_state(wal)]
    for step in steps:
        if step[0] == "compact":
            continue
        run(wal, step)
        sync(wal)
        states.append(wal_state(wal))
    name = data.draw(st.sampled_from(sorted(disk.files) or [""]))
    if not name or not disk.files[name]:
        return
    position = data.draw(st.integers(0, len(disk.files[name]) - 1))
    disk.files[name][position] ^= 1 << data.draw(st.integers(0, 7))
    in_last_batch = name == max(disk.files) and position >= last_frame(disk.files[name])
    try:
        reopened = Wal.open(disk, SALT, segment_bytes=1000)
    except CorruptData:
        assert not in_last_batch
    else:
        assert in_last_batch
        assert wal_state(reopened) in states


def last_frame(data: bytearray) -> int:
    return bytes(data).rfind(wal_format.MAGIC) if wal_format.MAGIC in data else 0


def test_data_read_at_startup_is_made_durable():
    """A process killed between write and sync leaves its batch in the page cache, where the next one reads it."""
    disk = TornDisk()
    wal = Wal.open(disk, SALT)
    wal.add(b"written", 1, 1)
    wal.write(wal.take())
    name = disk.list()[-1]
    disk.synced[name] = 0
    disk.names_synced.clear()
    reopened = Wal.open(disk, SALT)
    assert reopened[-1][0] == b"written"
    after = Wal.open(disk.crash(random.Random(1)), SALT)
    assert after[-1][0] == b"written"


def test_log_of_another_data_directory_is_rejected_and_not_modified():
    """Its first checksum fails, which must not be mistaken for a torn tail and truncated."""
    disk = TornDisk()
    wal = Wal.open(disk, SALT)
    for number in range(1, 4):
        wal.add(b"x", number, 1)
        wal.write(wal.take())
    before = {name: bytes(data) for name, data in disk.files.items()}
    with pytest.raises(CorruptData, match="written for another data directory"):
        Wal.open(disk, b"another incarnation")
    assert {name: bytes(data) for name, data in disk.files.items()} == before
