"""A crash while a node writes its log again leaves the log as it was, or the whole state."""

import itertools
import random

import pytest

from discovery.base.errors import CorruptData
from discovery.cluster.raft.storage import wal_format
from discovery.cluster.raft.storage.wal import Wal
from harness.sim.disk import SimDisk

SALT = b"incarnation"
CHANGES = ("create", "append", "sync", "rewrite", "truncate", "rename", "remove", "sync_dir")


class Crash(BaseException):
    pass


class CrashingDisk:
    """A disk that ends the process after some changes."""

    def __init__(self, disk, steps):
        self._disk, self.steps = disk, steps

    def __getattr__(self, name):
        if name in CHANGES:
            self._disk.settle()
            self.steps -= 1
            if self.steps < 0:
                raise Crash
        return getattr(self._disk, name)


def state(wal):
    return wal.term, wal.voted_for, wal[:]


def append(wal, count):
    for index in range(len(wal) + 1, len(wal) + 1 + count):
        wal.setCurrentTerm(index, "n2")
        wal.add(b"x" * 40, index, index)
        wal.write(wal.take())


def outcome(disk):
    try:
        return state(Wal.open(disk, SALT))
    except CorruptData:
        return "corrupt"


def damaged_log(seed, lose):
    disk = SimDisk(random.Random(seed))
    crashing = CrashingDisk(disk, 1000)
    wal = Wal.open(crashing, SALT, segment_bytes=150)
    append(wal, 8)
    lose(disk, sorted(disk.list()))
    disk.sync_dir()
    disk.settle()
    return disk, crashing, wal


LOSSES = {
    "nothing": lambda disk, names: None,
    "first-truncated": lambda disk, names: (disk.truncate(names[0], 0), disk.sync(names[0])),
    "middle-deleted": lambda disk, names: disk.remove(names[1]),
    "last-deleted": lambda disk, names: disk.remove(names[-1]),
}


@pytest.mark.parametrize("end", [SimDisk.crash, SimDisk.stop])
@pytest.mark.parametrize("loss", LOSSES)
def test_crash_at_every_step_of_a_rewrite_and_of_the_next_start(loss, end):
    before = outcome(damaged_log(0, LOSSES[loss])[0])
    for steps in itertools.count():
        for start_steps in range(8):
            disk, crashing, wal = damaged_log(steps * 8 + start_steps, LOSSES[loss])
            old = set(disk.list())
            crashing.steps = steps
            with pytest.raises(Crash):  # noqa: PT012 -- at the latest, it crashes after the last step
                wal.rewrite()
                disk.settle()
                raise Crash
            end(disk)
            new = [name for name in disk.list() if wal_format.is_segment_name(name) and name not in old]
            if not new:
                assert outcome(disk) == before
                assert before == "corrupt" or "wal.part" not in disk.list()
                continue
            with pytest.raises(Crash):  # noqa: PT012 -- as above
                Wal.open(CrashingDisk(disk, start_steps), SALT)
                raise Crash
            end(disk)
            assert outcome(disk) == state(wal)
            assert disk.list() == new
        if crashing.steps >= 0:
            return


def interrupted_rewrite():
    """Return a disk with a gap in the old segments, a rewritten one and later ones, and the names of the new ones."""
    disk, _, wal = damaged_log(0, LOSSES["middle-deleted"])
    old = {name: disk.read(name) for name in disk.list()}
    wal.rewrite()
    append(wal, 6)
    new = sorted(disk.list())
    for name, data in old.items():
        disk.create(name)
        disk.append(name, data)
    return disk, wal, new


def test_segments_after_a_rewritten_one_are_kept():
    disk, wal, new = interrupted_rewrite()
    assert outcome(disk) == state(wal)
    assert sorted(disk.list()) == new


@pytest.mark.parametrize(
    "lose",
    [
        lambda disk, new: disk.rewrite(new[0], wal_format.HEADER_BYTES + 20, b"?"),
        lambda disk, new: disk.remove(new[1]),
    ],
)
def test_damage_from_the_rewritten_segment_on_stops_the_node_and_deletes_nothing(lose):
    disk, _, new = interrupted_rewrite()
    lose(disk, new)
    names = disk.list()
    assert outcome(disk) == "corrupt"
    assert disk.list() == names
