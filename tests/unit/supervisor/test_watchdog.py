"""The supervisor's look at its children: whom it kills, when it says that all is well, and when it keeps quiet."""

from __future__ import annotations

import signal
from types import SimpleNamespace
from typing import cast

import pytest

from discovery.supervisor.child import Child
from discovery.supervisor.watchdog import LATE_S, POLL_INTERVAL_S, Watchdog
from discovery.system.sd_notify import Notifier


class Scene:
    def __init__(self, watchdog_s: float | None = 30.0) -> None:
        self.words = 0
        self.killed: list[str] = []
        self.silent: list[Child] = []
        manager = SimpleNamespace(watchdog_s=watchdog_s, well=self.well)
        self.watchdog = Watchdog(cast(Notifier, manager), lambda now: self.silent, 100.0)

    def well(self) -> None:
        self.words += 1

    def child(self, name: str) -> Child:
        def signalled(number: signal.Signals) -> None:
            assert number == signal.SIGKILL
            self.killed.append(name)

        return cast(Child, type("Stub", (), {"name": name, "signal": staticmethod(signalled)})())

    def look(self, late_s: float = 0.0) -> None:
        self.watchdog.poll(self.watchdog.due + late_s)


def test_while_nobody_is_silent_the_manager_hears_so_four_times_in_its_period() -> None:
    scene = Scene(watchdog_s=2.0)
    scene.look()
    assert scene.watchdog.due == 100.5
    scene.watchdog.poll(100.4)
    assert scene.words == 1
    scene.look()
    assert scene.words == 2


def test_who_stays_silent_is_killed_and_the_watchdog_is_not_fed_meanwhile() -> None:
    scene = Scene()
    scene.silent = [scene.child("dns-0")]
    scene.look()
    assert (scene.killed, scene.words) == ([], 0)
    scene.look()
    assert (scene.killed, scene.words) == (["dns-0"], 0)
    scene.silent = []
    scene.look()
    assert scene.words == 1


def test_who_spoke_between_two_looks_is_spared() -> None:
    scene = Scene()
    one, other = scene.child("node"), scene.child("dns-0")
    scene.silent = [one]
    scene.look()
    scene.silent = [other]
    scene.look()
    assert scene.killed == []


def test_after_a_stop_of_the_whole_host_nobody_is_judged() -> None:
    scene = Scene()
    scene.silent = [scene.child("node")]
    scene.look()
    scene.look(late_s=LATE_S + 0.1)
    assert (scene.killed, scene.words) == ([], 1)
    scene.look()
    assert scene.killed == []


@pytest.mark.parametrize("watchdog_s", [None, 0.0])
def test_without_a_watchdog_who_hangs_is_killed_all_the_same(watchdog_s: float | None) -> None:
    scene = Scene(watchdog_s)
    scene.silent = [scene.child("node")]
    scene.look()
    assert scene.watchdog.due == 100.0 + POLL_INTERVAL_S
    scene.look()
    assert (scene.killed, scene.words) == (["node"], 0)
