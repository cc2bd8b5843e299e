"""The lock of the container process."""

import fcntl
import signal
import subprocess
import sys

import pytest

from discovery.containers import lock
from harness.waiting import eventually

HOLDER = """
import pathlib, sys
from discovery.containers import lock
lock.CHECK_S = 0.01
lock.acquire(pathlib.Path.cwd())
print()
sys.stdin.read()
"""


def test_lock_names_its_holder_and_keeps_a_second_process_out(tmp_path):
    assert lock.holder(tmp_path) is None
    command = [sys.executable, "-uc", HOLDER]

    with subprocess.Popen(command, cwd=tmp_path, stdin=subprocess.PIPE, stdout=subprocess.PIPE) as process:
        process.stdout.readline()
        assert lock.holder(tmp_path) == process.pid
        with pytest.raises(BlockingIOError):
            lock.acquire(tmp_path)

    assert lock.holder(tmp_path) is None


@pytest.fixture
def holder(tmp_path):
    command = [sys.executable, "-uc", HOLDER]
    with subprocess.Popen(command, cwd=tmp_path, stdin=subprocess.PIPE, stdout=subprocess.PIPE) as process:
        process.stdout.readline()
        yield process


def test_holder_locks_again_once_its_directory_is_back(holder, tmp_path):
    tmp_path.rename(f"{tmp_path}.gone")
    tmp_path.mkdir()

    assert eventually(lambda: lock.holder(tmp_path)) == holder.pid


def test_holder_ends_if_another_process_has_taken_its_place(holder, tmp_path):
    with (tmp_path / "new").open("w") as file:
        fcntl.lockf(file, fcntl.LOCK_EX, 1)
        (tmp_path / "new").replace(tmp_path / "lock")

        assert holder.wait(10) == -signal.SIGTERM
