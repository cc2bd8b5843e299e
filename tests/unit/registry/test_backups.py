"""Scheduled backups: timing, retention and failures, on a real registry and directory."""

from __future__ import annotations

import errno
import os

import pytest
from hypothesis import given
from hypothesis import strategies as st

from discovery.command import Put
from discovery.config import loader
from discovery.config.schema import Backup
from discovery.errors import ConfigError, Unavailable
from discovery.explain.cluster import ClusterFacts, NodeReport, diagnose
from discovery.node.backups import BackupScheduler, file_name, own_backups
from discovery.node.bootstrap import verify

START_S = 1_800_000_000


class Schedule:
    """A scheduler that takes a backup every 100 s of a manual clock and keeps two."""

    def __init__(self, registry, directory):
        self.registry, self.directory, self.now_s = registry, directory, START_S
        self.restart()

    def restart(self):
        self.scheduler = BackupScheduler(self.registry, Backup(str(self.directory), 100, 2), "z", lambda: self.now_s)

    async def step(self, *offsets_s):
        for offset_s in offsets_s:
            self.now_s = START_S + offset_s
            await self.scheduler.step()

    def files(self):
        return {file.name for file in self.directory.iterdir()}

    def metrics(self):
        return {sample.name: sample.value for sample in self.scheduler.samples()}

    def problems(self):
        metrics = {f"discovery_{name}": [({}, value)] for name, value in self.metrics().items()}
        facts = ClusterFacts({"history": "h", "leader": "n1", "members": []}, [NodeReport("n1", metrics=metrics)])
        return [finding.what for finding in diagnose(facts) if finding.kind == "problem"]


@pytest.fixture
def schedule(member, tmp_path):
    return Schedule(member.registry, tmp_path / "backups")


def names(*offsets_s, node="n1", history="h-n1"):
    return {file_name(node, history, START_S + offset_s) for offset_s in offsets_s}


async def test_backups_are_private_restorable_and_rotated(schedule):
    await schedule.registry.write(Put("k", b"v"))
    await schedule.step(0, 99, 100, 200, 230)
    assert schedule.files() == names(100, 200)
    assert schedule.metrics() == {"backup_age_seconds": 30, "backup_overdue_seconds": 0, "backup_failing": 0}
    for file in schedule.directory.iterdir():
        assert (verify(file).counts["keys"], file.stat().st_mode & 0o777) == (1, 0o600)


async def test_schedule_survives_a_restart(schedule):
    await schedule.step(0)
    schedule.restart()
    await schedule.step(50, 100)
    assert schedule.files() == names(0, 100)


async def test_retention_spares_other_nodes_histories_and_files(schedule):
    foreign = names(-5, history="lost") | names(-5, node="n2") | {"manual.snapshot"}
    schedule.directory.mkdir()
    for name in (*foreign, ".discovery-n1-h-n1.part"):
        (schedule.directory / name).touch()
    await schedule.step(0, 100, 200)
    assert schedule.files() == foreign | names(100, 200)


async def test_backups_continue_after_the_clock_is_set_back(schedule):
    await schedule.step(5_000, 5_100, 0, 100)
    assert schedule.files() >= names(0, 100)


async def test_failed_backup_deletes_nothing_and_is_reported(schedule, monkeypatch):
    def disk_full(descriptor, fsync=os.fsync):
        if "/backups/" in os.readlink(f"/proc/self/fd/{descriptor}"):  # the node syncs its own files meanwhile
            raise OSError(errno.ENOSPC, "No space left on device")
        fsync(descriptor)

    await schedule.step(0, 100)
    with monkeypatch.context() as patch:
        patch.setattr(os, "fsync", disk_full)
        await schedule.step(200)
    assert (schedule.files(), schedule.problems()) == (names(0, 100), ["failed its last scheduled backup"])
    await schedule.step(230)
    assert (schedule.files(), schedule.problems()) == (names(100, 230), [])


async def test_backup_without_quorum_becomes_overdue(schedule, monkeypatch):
    async def no_quorum():
        raise Unavailable("no leader")

    await schedule.step(0)
    monkeypatch.setattr(schedule.registry, "barrier", no_quorum)
    await schedule.step(1_000)
    assert (schedule.files(), schedule.problems()) == (names(0), ["has a backup that is 15 minutes overdue"])


@given(st.sets(st.integers(0, 2**32)), st.lists(st.text()))
def test_own_backups_sorts_by_time_in_file_name(times, other_names):
    backups = own_backups([*other_names, *(file_name("n1", "h", time_s) for time_s in times)], "n1", "h", 2**32)
    assert [time_s for time_s, _ in backups] == sorted(times)


@pytest.mark.parametrize(
    ("flags", "message"),
    [
        ({"backup_dir": "b", "backup_keep": "0"}, "--backup-keep: must be 1"),
        ({"backup_dir": "b", "backup_interval": "0"}, "--backup-interval: must be 1"),
        ({"backup_interval": "60"}, "set --backup-dir"),
        ({"backup_dir": "b", "follow": ("http://127.0.0.1:8500",)}, "not supported on an edge"),
    ],
)
def test_invalid_backup_options_are_refused(flags, message):
    with pytest.raises(ConfigError, match=message):
        loader.load(None, {}, flags)
