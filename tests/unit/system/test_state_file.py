"""A process notices at once that another has replaced a file."""

import asyncio
import errno

import msgspec
import pytest

from discovery.system import state_file, syscalls
from discovery.system.state_file import StateFile, follow_directory
from harness.waiting import until


class Value(msgspec.Struct):
    number: int = 0


def no_inotify():
    raise OSError(errno.EMFILE, "Too many open files")


@pytest.mark.parametrize("situation", ["watch", "no inotify instance left", "directory is created later"])
async def test_replaced_file_is_read(tmp_path, monkeypatch, situation):
    directory = tmp_path / "overlay"
    monkeypatch.setattr(state_file, "RENEW_S", 3600)
    if situation == "no inotify instance left":
        monkeypatch.setattr(syscalls, "inotify_init", no_inotify)
    if situation != "directory is created later":
        directory.mkdir()
    reader = StateFile(directory / "file", Value())
    task = asyncio.create_task(follow_directory(directory, reader.refresh))
    await asyncio.sleep(0)
    directory.mkdir(exist_ok=True)

    for number in (1, 2):
        StateFile(directory / "file", Value()).save(Value(number), durable=False)
        await until(lambda: reader.value.number == number)  # noqa: B023
    task.cancel()
