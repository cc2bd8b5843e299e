"""A disk that hangs holds up neither a loop without asyncio, nor the owner of a record."""

import asyncio
import threading
from functools import partial
from pathlib import Path

import pytest

from discovery.base.system import atomic_file, disk_thread, saved_copy
from discovery.base.system.disk_thread import DiskThread
from discovery.base.system.state_file import StateFile
from harness.waiting import eventually


def test_caller_gets_the_error_of_its_action(tmp_path: Path) -> None:
    with pytest.raises(FileNotFoundError):
        DiskThread("test").run((tmp_path / "missing").unlink, 30)


def test_only_the_newest_action_runs_after_a_hang_and_nobody_waits_for_it() -> None:
    disk, is_back, done = DiskThread("test"), threading.Event(), list[int]()
    with pytest.raises(TimeoutError):
        disk.run(is_back.wait, 0.01)
    for number in range(3):
        with pytest.raises(TimeoutError, match="the disk does not respond"):
            disk.run(partial(done.append, number), 3600)
    is_back.set()
    assert eventually(lambda: done) == [2]


def test_action_runs_although_the_process_table_is_full(monkeypatch: pytest.MonkeyPatch, tmp_path: Path) -> None:
    monkeypatch.setattr(disk_thread, "start_thread", lambda *_: False)
    DiskThread("test").run((tmp_path / "file").touch)
    assert (tmp_path / "file").exists()


async def test_record_counts_as_unsaved_while_a_write_hangs(monkeypatch: pytest.MonkeyPatch, tmp_path: Path) -> None:
    is_back = threading.Event()
    monkeypatch.setattr(atomic_file, "write", lambda *_, **__: is_back.wait(30))
    monkeypatch.setattr(saved_copy, "PROMPT_S", 0.01)
    saver = saved_copy.PromptSaver(StateFile(tmp_path / "record", 0))
    for value in (1, 0):  # the late write will replace the old value too
        with pytest.raises(TimeoutError):
            await saver.save(value)
    is_back.set()
    await asyncio.sleep(0)
