"""Liveness timestamps in a shared page."""

import os
import time

from discovery.base.system.liveness import LivenessStamp, LivenessTable


def test_child_counts_as_silent_only_after_its_first_update() -> None:
    table = LivenessTable()
    stamp = LivenessStamp(f"{os.dup(table.fd)}:3")
    now = time.monotonic()
    assert table.silent_s(3, now + 100) == 0.0
    stamp.touch()
    assert 99 < table.silent_s(3, now + 100) <= 100
    assert table.silent_s(2, now + 100) == 0.0
    table.clear(3)
    assert table.silent_s(3, now + 200) == 0.0


def test_empty_argument_disables_reporting() -> None:
    LivenessStamp("").touch()
