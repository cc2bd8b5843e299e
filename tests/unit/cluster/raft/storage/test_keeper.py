"""A snapshot from the leader is lost between its commit and its installation."""

import contextlib

import pytest

from discovery.cluster.raft.protocol.configuration import Member, initial_configuration
from discovery.cluster.raft.protocol.types import SaveSnapshot
from discovery.cluster.raft.storage.data_dir import DataDirectory
from discovery.cluster.raft.storage.keeper import Keeper
from discovery.cluster.raft.storage.snapshots import SnapshotStore
from discovery.cluster.raft.storage.wal import Wal


def applied(index):
    return SaveSnapshot(index, 1, lambda: iter([b"state"]), initial_configuration({"n1": Member("", "")}))


def stored_index(disk):
    snapshot = SnapshotStore(disk).latest()
    return snapshot and snapshot.index


@pytest.fixture(params=["deleted", "truncated"])
def damaged(request, tmp_path):
    with contextlib.closing(DataDirectory(tmp_path)) as directory, contextlib.closing(directory.raft()) as disk:
        directory.identity("n1", "zone")
        wal = Wal.open(disk)
        for index in range(1, 6):
            wal.add(b"x", index, 1)
        wal.write(wal.take())
        snapshots = SnapshotStore(disk)
        received = disk.path / snapshots.writer(100, 1).commit_sync().name
        received.write_bytes(b"")
        if request.param == "deleted":
            received.unlink()
        keeper = Keeper(directory, disk, wal, snapshots)
        keeper.check()
        assert keeper.is_damaged
        yield keeper, wal, disk


@pytest.mark.parametrize("index", [None, 5])
def test_rewrite_replaces_a_newer_snapshot_that_is_lost(damaged, index):
    keeper, _, disk = damaged
    keeper.rewrite(index and applied(index))
    assert stored_index(disk) == index
    keeper.check()
    assert not keeper.is_damaged


def test_lost_snapshot_that_was_already_loaded_is_saved_when_it_is_installed(damaged):
    keeper, wal, disk = damaged
    keeper.rewrite(applied(5))
    wal.clear()
    wal.add(b"", 100, 1)
    keeper.write(wal.take())
    assert keeper.is_damaged
    assert Wal.open(disk)[0][1] == 1

    keeper.rewrite(applied(100))
    assert stored_index(disk) == 100
    wal.add(b"x", 101, 1)
    keeper.write(wal.take())
    assert not keeper.is_damaged
