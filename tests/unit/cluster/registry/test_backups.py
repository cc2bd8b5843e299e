"""A node's backups: timing, retention, the room that they take, and failures."""

import errno
import os
import random
import shutil
from types import SimpleNamespace

import pytest
from hypothesis import given
from hypothesis import strategies as st

from discovery.base import conditions, limits
from discovery.base.command import Delete, Put, Stage, Switch
from discovery.base.config import loader
from discovery.base.config.schema import Backup, Config
from discovery.base.errors import ConfigError, Unavailable
from discovery.daemon.node import backup_files
from discovery.daemon.node.backup_files import File
from discovery.daemon.node.backups import START_DELAY_S, Backups
from discovery.daemon.node.bootstrap import verify
from harness.api.registry import MemoryRegistry

START_S = 1_800_000_000
HOUR_S, DAY_S, MIB = 3_600, 86_400, 2**20


class Schedule:
    """A node that takes a backup every 100 s of a manual clock, and keeps two within 1 MiB."""

    def __init__(self, data_dir):
        self.registry, self.directory, self.now_s = MemoryRegistry(), data_dir / "backups", START_S
        self.config = Config(id="n1", data_dir=str(data_dir), backup=Backup("", 100, 2, 1))
        self.restart()

    def restart(self):
        self.backups = Backups(self.registry, self.config, lambda: self.now_s)

    async def step(self, *offsets_s):
        for offset_s in offsets_s:
            self.now_s = START_S + offset_s
            await self.backups.step()

    def files(self):
        return {file.name for file in self.directory.iterdir()}

    def metrics(self):
        return {sample.name: sample.value for sample in self.backups.samples()}

    def problems(self):
        of_metrics = conditions.of_metrics((name, {}, value) for name, value in self.metrics().items())
        return [f"{each.what}: {each.remedy}" for each in (*self.backups.conditions(), *of_metrics)]


@pytest.fixture
def schedule(tmp_path):
    return Schedule(tmp_path)


def names(*offsets_s, node="n1", history="h1", is_replaced=False):
    return {File(START_S + offset_s, history, is_replaced).name(node) for offset_s in offsets_s}


async def test_backups_are_private_restorable_and_rotated(schedule):
    await schedule.registry.write(Put("k", b"v"))
    await schedule.step(0, 99, 100, 200, 230)
    assert schedule.files() == names(100, 200)
    assert schedule.metrics() == {"backup_age_seconds": 30, "backup_overdue_seconds": 0, "backup_failing": 0}
    for file in schedule.directory.iterdir():
        assert (verify(file).counts["keys"], file.stat().st_mode & 0o777) == (1, 0o600)


async def test_each_start_takes_a_backup_that_displaces_no_regular_one(schedule):
    await schedule.step(0, 100)
    for offset_s in range(110, 190, 20):
        schedule.restart()
        await schedule.step(offset_s, offset_s + START_DELAY_S)
        assert schedule.files() == names(0, 100, offset_s + int(START_DELAY_S))
    await schedule.step(200)
    assert schedule.files() == names(100, 200)


async def test_retention_spares_other_nodes_histories_and_files(schedule):
    foreign = names(-5, history="lost") | names(-5, node="n1-b") | names(-5, is_replaced=True) | {"manual.snapshot"}
    schedule.directory.mkdir()
    for name in (*foreign, ".discovery-n1-h1.part"):
        (schedule.directory / name).touch()
    await schedule.step(0, 100, 200)
    assert schedule.files() == foreign | names(100, 200)


async def test_backups_continue_after_the_clock_is_set_back(schedule):
    await schedule.step(5_000, 5_100, 0, 100)
    assert schedule.files() >= names(0, 100)


async def test_failed_backup_deletes_nothing_and_is_reported(schedule, monkeypatch):
    def disk_full(descriptor):
        raise OSError(errno.ENOSPC, "No space left on device")

    await schedule.step(0, 100)
    with monkeypatch.context() as patch:
        patch.setattr(os, "fsync", disk_full)
        await schedule.step(200)
    assert schedule.files() == names(0, 100)
    assert "No space left on device: free space" in schedule.problems()[0]
    await schedule.step(230)
    assert (schedule.files(), schedule.problems()) == (names(100, 230), [])


async def test_backups_leave_a_reserve_on_the_disk(schedule, monkeypatch):
    def usage(directory):
        return SimpleNamespace(free=capacity - sum(file.stat().st_size for file in directory.iterdir()))

    monkeypatch.setattr(shutil, "disk_usage", usage)
    await schedule.registry.write(Put("k", bytes(100_000)))
    capacity = limits.BACKUP_RESERVE_BYTES + 550_000  # for the node's own three copies, and two backups
    await schedule.step(0, 100, 200)
    assert (schedule.files(), schedule.problems()) == (names(200), [])

    capacity -= 100_000
    await schedule.step(300)
    assert schedule.files() == names(200)
    assert "that must stay free: free space" in schedule.problems()[0]
    for number in range(3):
        await schedule.registry.write(Put(f"k{number}", bytes(400_000)))
    with pytest.raises(OSError, match="must stay free"):
        await schedule.backups.save_replaced(schedule.registry.store.snapshot())


async def test_small_state_is_saved_for_a_restore_although_the_disk_lacks_the_reserve(schedule, monkeypatch):
    monkeypatch.setattr(shutil, "disk_usage", lambda _: SimpleNamespace(free=50 * MIB))
    await schedule.backups.save_replaced(schedule.registry.store.snapshot())
    assert schedule.files() == names(0, is_replaced=True)


async def test_size_limit_in_a_shared_directory_spares_a_namesake_in_another_cluster(schedule):
    schedule.config = Config(id="n1", backup=Backup(str(schedule.directory), 100, 2, 1))
    schedule.restart()
    for key in "ab":
        await schedule.registry.write(Put(key, bytes(300_000)))
    await schedule.step(0)
    foreign = names(-5, history="other") | names(-5, history="other", is_replaced=True)
    for name in foreign:
        (schedule.directory / name).write_bytes(bytes(MIB))

    await schedule.registry.write(Stage(1, 0, b"".join(schedule.registry.store.snapshot().content()), force=True))
    await schedule.registry.write(Switch(1, 1, "h2", 100, 0, force=True, source="h1"))
    await schedule.step(100)
    assert schedule.files() == foreign | names(100, history="h2")


async def test_state_above_the_size_limit_stops_backups_but_not_a_restore(schedule):
    await schedule.step(0)
    for number in range(3):
        await schedule.registry.write(Put(f"k{number}", bytes(400_000)))
    await schedule.step(100)
    assert "more than 1 MiB: raise backup.max_mib" in schedule.problems()[0]
    await schedule.backups.save_replaced(schedule.registry.store.snapshot())
    assert schedule.files() == names(0) | names(100, is_replaced=True)


async def test_replaced_state_includes_the_last_write_before_the_restore(schedule):
    registry, backups = schedule.registry, schedule.backups
    await backups.save_replaced(registry.store.snapshot())
    await registry.write(Put("last", b"1"))
    await registry.write(Stage(1, 0, b"", force=True))
    await registry.write(Switch(1, 1, "h2", 0, 0, force=True))
    backups.replaced()
    await registry.write(Delete("last"))
    schedule.now_s += 1
    with await backups.open_replaced("h1") as file:
        assert verify(schedule.directory / file.name).counts["keys"] == 1
    assert schedule.files() == names(1, is_replaced=True)


async def test_replaced_state_is_not_written_twice_if_nothing_has_changed(schedule):
    registry, backups = schedule.registry, schedule.backups
    await backups.save_replaced(registry.store.snapshot())
    await registry.write(Stage(1, 0, b"", force=True))
    await registry.write(Switch(1, 1, "h2", 0, 0, force=True))
    backups.replaced()
    schedule.now_s += 1
    await backups.flush()
    assert schedule.files() == names(0, is_replaced=True)


async def test_backup_without_quorum_becomes_overdue(schedule):
    await schedule.step(0)
    schedule.registry.failure = Unavailable("no leader")
    await schedule.step(1_000)
    assert schedule.files() == names(0)
    assert schedule.problems()[0].startswith("has a backup that is 15 minutes overdue")


@given(st.sets(st.integers(0, 2**32)), st.lists(st.text()))
def test_own_backups_sorts_by_time_in_file_name(times, other_names):
    parsed = (
        backup_files.parse(name, "n1") for name in [*other_names, *(File(each, "h").name("n1") for each in times)]
    )
    assert [file.time_s for file in backup_files.scheduled(filter(None, parsed), "h", 2**32)] == sorted(times)


def add(files, file, bytes_max):
    files = [*files, file]
    return sorted(set(files).difference(backup_files.surplus(files, file.history, Backup(), bytes_max, file.time_s)))


def test_backup_from_before_a_mistake_outlasts_six_days():
    files = []
    for hour in range(24 * 10):
        files = add(files, File(START_S + hour * HOUR_S, "h", size=1), MIB)
    assert len(files) == 48
    assert files[-1].time_s - files[0].time_s >= 6 * DAY_S
    assert files[-1].time_s - files[-41].time_s == 40 * HOUR_S


@pytest.mark.parametrize("seed", range(10))
def test_retention_keeps_the_limit_the_undo_and_the_latest_regular_backup(seed):
    choose = random.Random(seed)
    files, now_s, history = [], START_S, 0
    for _ in range(150):
        now_s += choose.choice([15, 15, HOUR_S, HOUR_S, DAY_S])
        if choose.random() < 0.05:
            files.append(File(now_s, str(history), True, choose.randrange(10)))
            history += 1
        new = File(now_s, str(history), size=choose.randrange(30))
        regular = backup_files.regular(backup_files.scheduled([*files, new], new.history, now_s), HOUR_S)
        protected = {*backup_files.undoable(files, now_s), regular[-1]}
        before, files = files, add(files, new, 200)
        assert protected <= set(files)
        assert sum(file.size for file in files) <= 200
        if new not in regular and sum(file.size for file in before) <= 200:
            assert set(regular) <= set(files), "a restart has displaced a regular backup"


@pytest.mark.parametrize(
    ("flags", "message"),
    [
        ({"restore": ""}, "--restore: must not be empty"),
        ({"backup_keep": "0"}, "--backup-keep: must be 1"),
        ({"backup_interval": "0"}, "--backup-interval: must be 1"),
        ({"backup_copy_timeout": "0"}, "--backup-copy-timeout: must be 1"),
        ({"backup_max_mib": "0"}, "--backup-max-mib: must be 1"),
        ({"backup_keep": "1", "follow": ("http://127.0.0.1:8500",)}, "not supported on an edge"),
        ({"backup_dir": "b", "follow": ("http://127.0.0.1:8500",)}, "not supported on an edge"),
    ],
)
def test_invalid_backup_options_are_refused(flags, message):
    with pytest.raises(ConfigError, match=message):
        loader.load(None, {}, flags)
