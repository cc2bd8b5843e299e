"""Signs of life in a shared page."""

from __future__ import annotations

import os
import time

from discovery.system.liveness import LivenessSlot, LivenessTable


def test_who_has_not_begun_is_not_silent_and_who_stops_is() -> None:
    pulses = LivenessTable()
    child = LivenessSlot(f"{os.dup(pulses.fd)}:3")
    now = time.monotonic()
    assert pulses.silent_s(3, now + 100) == 0.0
    child.touch()
    assert 99 < pulses.silent_s(3, now + 100) <= 100
    assert pulses.silent_s(2, now + 100) == 0.0
    pulses.clear(3)
    assert pulses.silent_s(3, now + 200) == 0.0


def test_without_a_slot_nobody_looks() -> None:
    LivenessSlot("").touch()
