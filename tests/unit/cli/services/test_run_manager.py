"""The warnings about a unit, and the relay of notifications. ``test_debian_run.py`` uses the real systemd."""

import os
import socket

import pytest

from discovery.base.system.sd_notify import Notifier
from discovery.cli.services import run_manager


@pytest.mark.parametrize(
    ("unit", "remedies"),
    [
        ({}, []),
        ({"KillMode": "control-group"}, [run_manager.KILL_MODE_REMEDY]),
        ({"KillMode": "control-group", "ExecStop": "{ path=/bin/stop }"}, []),
        ({"KillMode": "mixed", "TimeoutStopUSec": "1min 30s"}, ["raise TimeoutStopSec"]),
        ({"KillMode": "mixed", "TimeoutStopUSec": "1min 41s"}, []),
        ({"KillMode": "mixed", "TimeoutStopUSec": "infinity"}, []),
    ],
)
def test_unit_warnings_name_the_remedy(unit: dict[str, str], remedies: list[str]) -> None:
    assert [warning.partition("; ")[2] for warning in run_manager.unit_warnings(unit, 100)] == remedies


def test_relay_passes_on_descriptors_but_not_the_main_pid(tmp_path, monkeypatch) -> None:
    monkeypatch.setenv("NOTIFY_SOCKET", str(tmp_path / "notify"))
    with socket.socket(socket.AF_UNIX, socket.SOCK_DGRAM) as manager, (tmp_path / "stored").open("w") as stored:
        manager.bind(os.environ["NOTIFY_SOCKET"])
        manager.settimeout(30)
        relay = run_manager.NotifyRelay(Notifier())
        Notifier().send("READY=1", "MAINPID=7", "FDSTORE=1", fds=[stored.fileno()])
        relay.pass_on()
        message, [fd], _, _ = socket.recv_fds(manager, 100, 1)
        assert message == b"READY=1\nFDSTORE=1"
        assert os.path.sameopenfile(fd, stored.fileno())
    os.close(fd)
    relay._socket.close()


def test_relay_accepts_another_user_only_from_the_same_unit(monkeypatch) -> None:
    monkeypatch.setattr(run_manager, "_cgroups", {"self": "web", 7: "web", 8: "other"}.get)
    assert run_manager._is_own(7, os.getuid() + 1)
    assert not run_manager._is_own(8, os.getuid() + 1)
