"""A disk that hangs holds up neither a loop without asyncio, nor the owner of a record."""

import asyncio
import os
import threading
from concurrent.futures import ThreadPoolExecutor
from functools import partial
from pathlib import Path

import pytest

from discovery.base.system import atomic_file, disk_thread, saved_copy
from discovery.base.system.disk_thread import DiskThread
from discovery.base.system.state_file import StateFile
from harness.waiting import eventually, until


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


def test_forked_child_starts_a_thread_of_its_own(monkeypatch: pytest.MonkeyPatch) -> None:
    disk = DiskThread("test")
    disk.run(int, 30)
    parent_thread = threading.Event()
    with pytest.raises(TimeoutError):
        disk.run(parent_thread.wait, 0.01)
    monkeypatch.setattr(os, "getpid", lambda: -1)
    try:
        disk.run(int, 30)
    finally:
        parent_thread.set()


async def test_last_save_is_made_although_its_thread_had_not_started(tmp_path: Path) -> None:
    loop, is_free = asyncio.get_running_loop(), threading.Event()
    loop.set_default_executor(ThreadPoolExecutor(1))
    busy = loop.run_in_executor(None, is_free.wait, 30)
    copy = saved_copy.SavedCopy(StateFile(tmp_path / "record", 0), "")
    copy.set(1)
    saving = asyncio.create_task(copy.run())
    await asyncio.sleep(0)
    saving.cancel()
    await asyncio.sleep(0)
    is_free.set()
    await asyncio.wait([saving, busy])
    assert StateFile(tmp_path / "record", 0).value == 1


async def test_slow_save_does_not_overwrite_the_last_one(monkeypatch: pytest.MonkeyPatch, tmp_path: Path) -> None:
    write, is_back, written = atomic_file.write, threading.Event(), list[bytes]()

    def slow_at_first(path: Path, content: bytes, mode: int, *, durable: bool) -> None:
        written.append(content)
        if content == b"1":
            is_back.wait(30)
        write(path, content, mode, durable=durable)

    monkeypatch.setattr(atomic_file, "write", slow_at_first)
    copy = saved_copy.SavedCopy(StateFile(tmp_path / "record", 0), "")
    copy.set(1)
    saving = asyncio.create_task(copy.run())
    await until(lambda: written)
    copy.set(2)
    saving.cancel()
    await asyncio.wait([saving], timeout=0.05)
    is_back.set()
    await asyncio.wait([saving])
    await asyncio.get_running_loop().shutdown_default_executor()
    assert StateFile(tmp_path / "record", 0).value == 2
