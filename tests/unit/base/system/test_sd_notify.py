"""sd_notify messages on a real datagram socket, and behavior without a reader."""

import contextlib
import os
import socket
from collections.abc import Iterator
from pathlib import Path

import pytest

from discovery.base.system.sd_notify import Notifier


@pytest.fixture
def inbox(tmp_path: Path) -> Iterator[socket.socket]:
    with socket.socket(socket.AF_UNIX, socket.SOCK_DGRAM) as sock:
        sock.bind(str(tmp_path / "notify"))
        sock.settimeout(30)
        yield sock


def receive(inbox: socket.socket) -> list[str]:
    return inbox.recv(4096).decode().splitlines()


def test_start_ready_reload_watchdog_and_stop_messages(inbox: socket.socket) -> None:
    notifier = Notifier({"NOTIFY_SOCKET": inbox.getsockname()})
    notifier.starting("a leader")
    assert receive(inbox) == ["STATUS=waiting for a leader", "EXTEND_TIMEOUT_USEC=60000000"]
    notifier.ready("serving")
    assert receive(inbox) == ["READY=1", f"MAINPID={os.getpid()}", "STATUS=serving"]
    notifier.reloading("changing")
    first, moment, status = receive(inbox)
    assert (first, moment.split("=")[0], status) == ("RELOADING=1", "MONOTONIC_USEC", "STATUS=changing")
    notifier.ping_watchdog()
    assert receive(inbox) == ["WATCHDOG=1"]
    notifier.stopping()
    assert receive(inbox)[0] == "STOPPING=1"


def test_abstract_socket_is_supported() -> None:
    name = f"discovery-test-{os.getpid()}"
    with socket.socket(socket.AF_UNIX, socket.SOCK_DGRAM) as inbox:
        inbox.bind("\0" + name)
        Notifier({"NOTIFY_SOCKET": f"@{name}"}).status("hello")
        assert inbox.recv(100) == b"STATUS=hello"


@pytest.mark.parametrize("address", ["", "/nowhere/at/all", "vsock:2:1234", "@" + "x" * 200])
def test_missing_or_invalid_socket_is_ignored(address: str) -> None:
    Notifier({"NOTIFY_SOCKET": address} if address else {}).ready("serving")


def test_stuck_manager_does_not_block(inbox: socket.socket) -> None:
    notifier = Notifier({"NOTIFY_SOCKET": inbox.getsockname()})
    with socket.socket(socket.AF_UNIX, socket.SOCK_DGRAM) as filler:
        filler.setblocking(False)
        with contextlib.suppress(BlockingIOError):
            while True:
                filler.sendto(b"x", inbox.getsockname())
    notifier.ping_watchdog()
    assert receive(inbox) == ["x"]


@pytest.mark.parametrize(
    ("variables", "expected"),
    [
        ({"WATCHDOG_USEC": "20000000"}, 20.0),
        ({"WATCHDOG_USEC": "500000", "WATCHDOG_PID": "7"}, 0.5),
        ({"WATCHDOG_USEC": "20000000", "WATCHDOG_PID": "8"}, None),
        ({"WATCHDOG_USEC": "0"}, None),
        ({"WATCHDOG_USEC": "often"}, None),
        ({}, None),
    ],
)
def test_watchdog_applies_only_to_its_pid(variables: dict[str, str], expected: float | None) -> None:
    assert Notifier({"NOTIFY_SOCKET": "/run/notify", **variables}, pid=7).watchdog_s == expected
    assert Notifier(variables, pid=7).watchdog_s is None
