"""The lock of the container process."""

import subprocess
import sys

import pytest

from discovery.containers import lock

HOLDER = """
import pathlib, sys
from discovery.containers import lock
lock.acquire(pathlib.Path())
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
