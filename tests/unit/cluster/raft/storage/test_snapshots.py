"""Snapshot files: a committed one is read back intact or rejected, and an uncommitted one leaves no trace."""

import threading

import pytest
from hypothesis import given, settings
from hypothesis import strategies as st

from discovery.base.errors import CorruptData
from discovery.cluster.raft.storage.disk import RealDisk
from discovery.cluster.raft.storage.prompt_snapshots import PromptSnapshotStore
from discovery.cluster.raft.storage.snapshots import SnapshotStore, file_name
from harness.waiting import eventually


class MemoryDisk:
    """In-memory files with a log of syncs, renames and removals."""

    def __init__(self):
        self.files = {}
        self.log = []

    def list(self):
        return list(self.files)

    def read(self, name, offset=0, size=-1):
        if name not in self.files:
            raise FileNotFoundError(name)
        return bytes(self.files[name][offset:] if size < 0 else self.files[name][offset : offset + size])

    def size(self, name):
        return len(self.files[name])

    def create(self, name):
        self.files[name] = bytearray()

    def append(self, name, data):
        self.files[name] += data

    def sync(self, name):
        self.log.append(("sync", name))

    def rename(self, old, new):
        self.files[new] = self.files.pop(old)
        self.log.append(("rename", new))

    def remove(self, name):
        del self.files[name]
        self.log.append(("remove", name))

    def sync_dir(self):
        self.log.append(("sync_dir", ""))


CHUNKS = [b"a" * 1000, b"b", b"c" * 5000]


def write_snapshot(disk, index=7, term=2, chunks=CHUNKS):
    writer = SnapshotStore(disk).writer(index, term)
    for chunk in chunks:
        writer.append(chunk)
    return writer.commit_sync()


def test_new_store_has_no_snapshot():
    assert SnapshotStore(MemoryDisk()).latest() is None


@settings(max_examples=50)
@given(st.lists(st.binary(min_size=1, max_size=3000), max_size=20), st.integers(0, 2**60), st.integers(0, 2**60))
def test_snapshot_round_trip(chunks, index, term):
    disk = MemoryDisk()
    file = write_snapshot(disk, index, term, chunks)
    reopened = SnapshotStore(disk).latest()
    assert list(reopened.chunks()) == chunks
    assert (reopened.index, reopened.term, reopened.size, reopened.digest) == (index, term, file.size, file.digest)


def test_commit_syncs_before_the_rename_and_removes_the_old_snapshot_last():
    disk = MemoryDisk()
    store = SnapshotStore(disk)
    store.writer(3, 1).commit_sync()
    disk.log.clear()
    store.writer(7, 2).commit_sync()
    assert [kind for kind, _ in disk.log] == ["sync", "rename", "sync_dir", "remove"]
    assert disk.log[-1] == ("remove", file_name(3, 1))
    assert store.latest().index == 7


def test_partial_file_is_removed_at_startup():
    disk = MemoryDisk()
    write_snapshot(disk, 3, 1)
    SnapshotStore(disk).writer(9, 1).append(b"half")
    assert SnapshotStore(disk).latest().index == 3
    assert disk.list() == [file_name(3, 1)]


def test_discard_removes_the_partial_file():
    disk = MemoryDisk()
    writer = SnapshotStore(disk).writer(9, 1)
    writer.discard()
    writer.discard()
    assert disk.list() == []


def test_older_snapshot_does_not_replace_a_newer_one():
    store = SnapshotStore(MemoryDisk())
    late = store.writer(5, 1)
    store.writer(9, 2).commit_sync()
    late.commit_sync()
    assert store.latest().index == 9
    assert store.disk.list() == [file_name(9, 2)]


def test_hazard_08_any_flipped_bit_is_rejected():
    disk = MemoryDisk()
    write_snapshot(disk, 7, 2, [b"state", b"more"])
    name = file_name(7, 2)
    for position in range(len(disk.files[name])):
        disk.files[name][position] ^= 4
        with pytest.raises(CorruptData, match=rf"{name}: damaged at offset \d+:"):
            SnapshotStore(disk).latest()
        disk.files[name][position] ^= 4
    assert list(SnapshotStore(disk).latest().chunks()) == [b"state", b"more"]


@pytest.mark.parametrize("cut", [1, 5, 20, 40])
def test_truncated_snapshot_is_rejected(cut):
    disk = MemoryDisk()
    write_snapshot(disk)
    del disk.files[file_name(7, 2)][-cut:]
    with pytest.raises(CorruptData):
        SnapshotStore(disk).latest()


def test_transferred_snapshot_is_identical(tmp_path):
    source = write_snapshot(MemoryDisk())
    store = SnapshotStore(RealDisk(tmp_path))
    receiver = store.receiver(source.index, source.term, source.size, source.digest)
    for offset in range(0, source.size, 700):
        receiver.append(source.read(offset, 700))
    assert list(receiver.commit_sync().chunks()) == CHUNKS
    assert list(SnapshotStore(RealDisk(tmp_path)).latest().chunks()) == CHUNKS
    store.disk.close()


@pytest.mark.parametrize("change", ["short", "long", "bit"])
def test_damaged_transfer_is_rejected_and_the_current_snapshot_is_kept(change):
    source = write_snapshot(MemoryDisk())
    raw = bytearray(source.read(0, source.size))
    damaged = {"short": raw[:-1], "long": raw + b"x", "bit": raw[:500] + bytes([raw[500] ^ 1]) + raw[501:]}[change]
    disk = MemoryDisk()
    write_snapshot(disk, 3, 1)
    store = SnapshotStore(disk)
    receiver = store.receiver(source.index, source.term, source.size, source.digest)
    receiver.append(bytes(damaged))
    with pytest.raises(CorruptData):
        receiver.commit_sync()
    assert store.latest().index == 3
    assert disk.list() == [file_name(3, 1)]


def test_transfer_with_a_valid_digest_but_invalid_content_is_rejected():
    import hashlib

    junk = b"not a snapshot at all, but honestly announced"
    receiver = SnapshotStore(MemoryDisk()).receiver(4, 1, len(junk), hashlib.sha256(junk).digest())
    receiver.append(junk)
    with pytest.raises(CorruptData):
        receiver.commit_sync()


def test_reading_a_replaced_snapshot_raises_os_error():
    store = SnapshotStore(MemoryDisk())
    old = store.writer(3, 1).commit_sync()
    store.writer(4, 1).commit_sync()
    with pytest.raises(OSError, match="snapshot-"):
        old.read(0, 10)


def hanging(function, is_back):
    def call(*arguments):
        assert is_back.wait(30)
        return function(*arguments)

    return call


def test_transfer_asks_again_for_a_chunk_that_the_disk_holds_up():
    disk, is_back = MemoryDisk(), threading.Event()
    file = write_snapshot(disk)
    expected = file.read(10, 100)
    read = PromptSnapshotStore(disk).reader(file)
    disk.read = hanging(disk.read, is_back)
    with pytest.raises(TimeoutError):
        read(10, 100)
    is_back.set()
    assert eventually(lambda: read(10, 100)) == expected


def test_transfer_learns_that_its_file_is_gone():
    disk = MemoryDisk()
    read = PromptSnapshotStore(disk).reader(write_snapshot(disk))
    disk.files.clear()

    def is_gone():
        with pytest.raises((FileNotFoundError, TimeoutError)) as error:
            read(0, 100)
        return error.type is FileNotFoundError

    eventually(is_gone)


def test_disk_that_hangs_has_no_free_space_until_it_is_back():
    disk, is_back = MemoryDisk(), threading.Event()
    disk.free_bytes = hanging(lambda: 500, is_back)
    store = PromptSnapshotStore(disk)
    assert store.free_bytes() == 0
    is_back.set()
    assert eventually(store.free_bytes) == 500
