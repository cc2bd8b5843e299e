"""The condition of a daemon whose log takes no lines."""

import os

from discovery.base.system import log
from discovery.base.system.log_queue import LogQueue
from discovery.daemon.frontend import vitals
from harness.waiting import eventually


def test_log_that_nobody_reads_is_a_condition_until_it_takes_lines_again(monkeypatch):
    reader, writer = os.pipe()
    line = b"x" * 2**17  # more than a pipe holds
    monkeypatch.setattr(log, "queue", LogQueue(writer))
    process = vitals.Vitals("node", "")
    with open(reader, "rb") as pipe, open(writer, "wb"):
        log.queue.put(line)
        eventually(log.queue.blocked_s)
        assert list(process.conditions()) == []

        monkeypatch.setattr(vitals, "LOG_BLOCKED_S", 0.01)
        assert eventually(lambda: list(process.conditions())) == [vitals.LOG_BLOCKED]

        pipe.read(len(line))
        eventually(lambda: not list(process.conditions()))
