"""Word to the service manager: what arrives at a real datagram socket, and what happens when nobody takes it."""

from __future__ import annotations

import contextlib
import os
import socket
from collections.abc import Iterator
from pathlib import Path

import pytest

from discovery.system.sd_notify import Notifier


@pytest.fixture
def inbox(tmp_path: Path) -> Iterator[socket.socket]:
    with socket.socket(socket.AF_UNIX, socket.SOCK_DGRAM) as found:
        found.bind(str(tmp_path / "notify"))
        found.settimeout(30)
        yield found


def told(inbox: socket.socket) -> list[str]:
    return inbox.recv(4096).decode().splitlines()


def test_it_is_told_that_the_start_goes_on_that_it_is_ready_reloads_and_stops(inbox: socket.socket) -> None:
    manager = Notifier({"NOTIFY_SOCKET": inbox.getsockname()})
    manager.starting("a leader")
    assert told(inbox) == ["STATUS=waiting for a leader", "EXTEND_TIMEOUT_USEC=60000000"]
    manager.ready("serving")
    assert told(inbox) == ["READY=1", f"MAINPID={os.getpid()}", "STATUS=serving"]
    manager.reloading("changing")
    first, moment, status = told(inbox)
    assert (first, moment.split("=")[0], status) == ("RELOADING=1", "MONOTONIC_USEC", "STATUS=changing")
    manager.ping_watchdog()
    assert told(inbox) == ["WATCHDOG=1"]
    manager.stopping()
    assert told(inbox)[0] == "STOPPING=1"


def test_an_abstract_socket_is_one_too() -> None:
    name = f"discovery-test-{os.getpid()}"
    with socket.socket(socket.AF_UNIX, socket.SOCK_DGRAM) as inbox:
        inbox.bind("\0" + name)
        Notifier({"NOTIFY_SOCKET": f"@{name}"}).status("hello")
        assert inbox.recv(100) == b"STATUS=hello"


@pytest.mark.parametrize("address", ["", "/nowhere/at/all", "vsock:2:1234", "@" + "x" * 200])
def test_without_a_manager_that_can_be_told_nobody_is(address: str) -> None:
    Notifier({"NOTIFY_SOCKET": address} if address else {}).ready("serving")


def test_a_manager_that_does_not_read_keeps_nobody_waiting(inbox: socket.socket) -> None:
    manager = Notifier({"NOTIFY_SOCKET": inbox.getsockname()})
    with socket.socket(socket.AF_UNIX, socket.SOCK_DGRAM) as filler:
        filler.setblocking(False)
        with contextlib.suppress(BlockingIOError):
            while True:
                filler.sendto(b"x", inbox.getsockname())
    manager.ping_watchdog()
    assert told(inbox) == ["x"]


@pytest.mark.parametrize(
    ("variables", "wanted"),
    [
        ({"WATCHDOG_USEC": "20000000"}, 20.0),
        ({"WATCHDOG_USEC": "500000", "WATCHDOG_PID": "7"}, 0.5),
        ({"WATCHDOG_USEC": "20000000", "WATCHDOG_PID": "8"}, None),
        ({"WATCHDOG_USEC": "0"}, None),
        ({"WATCHDOG_USEC": "often"}, None),
        ({}, None),
    ],
)
def test_a_watchdog_counts_when_it_is_for_this_process(variables: dict[str, str], wanted: float | None) -> None:
    assert Notifier({"NOTIFY_SOCKET": "/run/notify", **variables}, pid=7).watchdog_s == wanted
    assert Notifier(variables, pid=7).watchdog_s is None
