"""The log's queue never waits for its reader, counts what it drops, and keeps the last lines."""

import contextlib
import os
import subprocess
import sys
from collections.abc import Iterator
from pathlib import Path

import pytest

from discovery.base.system import log_queue
from discovery.base.system.log_queue import LogQueue
from harness.cluster.pressure import LogPipe
from harness.waiting import eventually


@pytest.fixture
def pipe(tmp_path: Path) -> Iterator[LogPipe]:
    with contextlib.closing(LogPipe(tmp_path / "log")) as pipe:
        yield pipe


@pytest.mark.parametrize("flags", [0, os.O_NONBLOCK])
def test_each_line_is_written_in_order_or_counted(
    pipe: LogPipe, tmp_path: Path, monkeypatch: pytest.MonkeyPatch, flags: int
) -> None:
    monkeypatch.setattr(log_queue, "BYTES_MAX", 100)
    fd = os.open(tmp_path / "log", os.O_WRONLY | flags)
    queue = LogQueue(fd)
    queue.describe_gap = lambda count: b"-%d\n" % count
    with pipe.unread():
        for number in range(1000):
            queue.put(b"%d\n" % number)
    eventually(lambda: pipe.text().endswith("999\n"))
    os.close(fd)
    numbers = [int(line) for line in pipe.text().split()]
    written = [number for number in numbers if number >= 0]
    assert written == sorted(written)
    assert queue.dropped == 1000 - len(written)
    assert -sum(number for number in numbers if number < 0) == queue.dropped > 0


def test_line_that_a_full_disk_refuses_is_counted() -> None:
    with open("/dev/full", "wb") as full:
        queue = LogQueue(full.fileno())
        queue.put(b"lost\n")
        eventually(lambda: queue.dropped == 1)


def crash(pipe: LogPipe, statement: str) -> int:
    script = (
        "import logging; from discovery.base.system import abort, log; log.setup(process='p'); "
        f"[logging.info('x' * 1000) for _ in range(2000)]; {statement}"
    )
    return subprocess.run([*pipe.prefix, sys.executable, "-c", script], timeout=60, check=False).returncode


FATAL = ["abort.abort_process('work', ValueError('the cause'))", "raise ValueError('the cause')"]


@pytest.mark.parametrize("statement", FATAL, ids=["abort", "exception"])
def test_fatal_error_reaches_a_slow_reader_despite_a_full_queue(pipe: LogPipe, statement: str) -> None:
    crash(pipe, statement)
    eventually(lambda: "ValueError: the cause" in pipe.text(), 5)


@pytest.mark.parametrize("statement", FATAL, ids=["abort", "exception"])
def test_fatal_error_ends_a_process_whose_log_nobody_reads(pipe: LogPipe, statement: str) -> None:
    with pipe.unread():
        assert crash(pipe, statement) == 1
