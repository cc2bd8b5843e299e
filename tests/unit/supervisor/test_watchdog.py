"""The watchdog: which children it kills, and when it pings the service manager."""

import signal
from types import SimpleNamespace
from typing import cast

import pytest

from discovery.base.system.sd_notify import Notifier
from discovery.supervisor.child import Child
from discovery.supervisor.watchdog import LATE_S, POLL_INTERVAL_S, Watchdog


class Fixture:
    def __init__(self, watchdog_s: float | None = 30.0) -> None:
        self.pings = 0
        self.killed: list[str] = []
        self.unresponsive: list[Child] = []
        manager = SimpleNamespace(watchdog_s=watchdog_s, ping_watchdog=self.ping)
        self.watchdog = Watchdog(cast(Notifier, manager), lambda now: self.unresponsive, 100.0)

    def ping(self) -> None:
        self.pings += 1

    def child(self, name: str) -> Child:
        def signaled(number: signal.Signals) -> None:
            assert number == signal.SIGKILL
            self.killed.append(name)

        return cast(Child, type("Stub", (), {"name": name, "signal": staticmethod(signaled)})())

    def poll(self, late_s: float = 0.0) -> None:
        self.watchdog.poll(self.watchdog.due + late_s)


def test_manager_is_pinged_four_times_per_period() -> None:
    fixture = Fixture(watchdog_s=2.0)
    fixture.poll()
    assert fixture.watchdog.due == 100.5
    fixture.watchdog.poll(100.4)
    assert fixture.pings == 1
    fixture.poll()
    assert fixture.pings == 2


def test_unresponsive_child_is_killed_and_pings_stop_meanwhile() -> None:
    fixture = Fixture()
    fixture.unresponsive = [fixture.child("dns-0")]
    fixture.poll()
    assert (fixture.killed, fixture.pings) == ([], 0)
    fixture.poll()
    assert (fixture.killed, fixture.pings) == (["dns-0"], 0)
    fixture.unresponsive = []
    fixture.poll()
    assert fixture.pings == 1


def test_child_that_responds_between_polls_is_not_killed() -> None:
    fixture = Fixture()
    node, worker = fixture.child("node"), fixture.child("dns-0")
    fixture.unresponsive = [node]
    fixture.poll()
    fixture.unresponsive = [worker]
    fixture.poll()
    assert fixture.killed == []


def test_no_child_is_killed_after_a_host_suspend() -> None:
    fixture = Fixture()
    fixture.unresponsive = [fixture.child("node")]
    fixture.poll()
    fixture.poll(late_s=LATE_S + 0.1)
    assert (fixture.killed, fixture.pings) == ([], 1)
    fixture.poll()
    assert fixture.killed == []


@pytest.mark.parametrize("watchdog_s", [None, 0.0])
def test_unresponsive_child_is_killed_without_a_manager_watchdog(watchdog_s: float | None) -> None:
    fixture = Fixture(watchdog_s)
    fixture.unresponsive = [fixture.child("node")]
    fixture.poll()
    assert fixture.watchdog.due == 100.0 + POLL_INTERVAL_S
    fixture.poll()
    assert (fixture.killed, fixture.pings) == (["node"], 0)
