"""The simulated disk loses as much as a real one may, and no more."""

import random

import pytest

from harness.sim.disk import BLOCK_BYTES, SimDisk


def crashed(seed: int, *, settle: bool) -> SimDisk:
    disk = SimDisk(random.Random(seed))
    disk.create("log")
    disk.sync_dir()
    disk.append("log", b"a" * 1000)
    disk.sync("log")
    disk.settle()
    disk.append("log", b"b" * 4 * BLOCK_BYTES)
    disk.sync("log")
    if settle:
        disk.settle()
    disk.crash()
    return disk


@pytest.mark.parametrize("seed", range(20))
def test_synced_data_survives_a_crash(seed):
    assert crashed(seed, settle=True).read("log") == b"a" * 1000 + b"b" * 4 * BLOCK_BYTES
    assert crashed(seed, settle=False).read("log")[:1000] == b"a" * 1000


def test_unsynced_blocks_survive_in_any_combination():
    outcomes = {crashed(seed, settle=False).read("log") for seed in range(200)}
    assert len(outcomes) > 8
    assert any(b"\0" in data for data in outcomes), "a later block may survive without an earlier one"


def test_new_file_is_durable_only_after_a_directory_sync():
    lost = 0
    for seed in range(20):
        disk = SimDisk(random.Random(seed))
        disk.create("a")
        disk.sync_dir()
        disk.settle()
        disk.create("b")
        disk.settle()
        disk.crash()
        assert "a" in disk.list()
        lost += "b" not in disk.list()
    assert 0 < lost < 20


def test_page_cache_survives_a_killed_process():
    disk = SimDisk(random.Random(1))
    disk.create("log")
    disk.append("log", b"x")
    disk.settle()
    disk.stop()
    assert disk.read("log") == b"x"


def test_reading_a_missing_file_raises():
    disk = SimDisk(random.Random(1))
    with pytest.raises(FileNotFoundError):
        disk.read("nothing")
