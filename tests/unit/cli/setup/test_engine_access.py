"""Which unit gets the sockets of the container engines."""

import os

import pytest

from discovery.cli.setup import overlay_runner, programs, runners
from discovery.cli.setup.layout import Layout

DAEMON_OF_PREVIOUS_RELEASE = "[Service]\nProtectProc=default\nSupplementaryGroups=docker\n"


@pytest.fixture
def commands(tmp_path, monkeypatch):
    """Move the drop-ins into an empty directory, and return the commands that would have run."""
    for name in ("ENGINE_DROP_IN", "OVERLAY_ENGINE_DROP_IN", "PODMAN_DROP_IN", "QUADLET_DROP_IN"):
        monkeypatch.setattr(runners, name, tmp_path / name / "containers.conf")
    monkeypatch.setattr(overlay_runner, "DROP_IN", tmp_path / "host.conf")
    monkeypatch.setattr(runners, "_socket_group", lambda path: path.stem)
    ran = []
    monkeypatch.setattr(programs, "run", lambda *arguments, **_: ran.append(" ".join(arguments)))
    return ran


def access(drop_in):
    lines = drop_in.read_text().splitlines() if drop_in.exists() else []
    return [line for line in lines if line.startswith(("ProtectProc", "SupplementaryGroups"))]


def test_access_moves_to_the_overlays_unit_and_back(commands, tmp_path):
    wanted = ["ProtectProc=default", "SupplementaryGroups=docker"]
    runners.share_with_unit([tmp_path / "docker.sock"], has_network=False)
    assert access(runners.ENGINE_DROP_IN) == wanted

    assert runners.share_with_unit([], has_network=True)
    assert access(runners.ENGINE_DROP_IN) == []
    assert access(runners.OVERLAY_ENGINE_DROP_IN) == wanted

    assert runners.share_with_unit([], has_network=False)
    assert access(runners.ENGINE_DROP_IN) == wanted
    assert not runners.OVERLAY_ENGINE_DROP_IN.exists()


def test_second_engine_does_not_change_the_daemons_unit(commands, tmp_path):
    runners.share_with_unit([tmp_path / "docker.sock"], has_network=True)

    assert not runners.share_with_unit([tmp_path / "other.sock"], has_network=True)

    assert access(runners.OVERLAY_ENGINE_DROP_IN)[1:] == ["SupplementaryGroups=docker", "SupplementaryGroups=other"]


def test_upgrade_converts_the_units_of_its_own_daemon_once(commands, tmp_path, monkeypatch, capsys):
    monkeypatch.setattr(os, "geteuid", lambda: 0)
    runners.ENGINE_DROP_IN.parent.mkdir()
    runners.ENGINE_DROP_IN.write_text(DAEMON_OF_PREVIOUS_RELEASE)
    overlay_runner.DROP_IN.write_text(f"[Service]\nBindPaths={tmp_path}/data/overlay\n")
    (tmp_path / "data").mkdir()

    overlay_runner.upgrade(tmp_path / "other")
    assert commands == []

    for _ in range(2):
        overlay_runner.upgrade(tmp_path / "data")
    assert commands == ["systemctl daemon-reload", "systemctl try-restart discovery-overlay.service"]
    assert access(runners.ENGINE_DROP_IN) == []
    assert "SupplementaryGroups=docker" in access(runners.OVERLAY_ENGINE_DROP_IN)
    assert "systemctl restart discovery" in capsys.readouterr().err
    assert Layout(tmp_path, tmp_path / "data").restart_marker.exists()  # so that the next setup restarts the daemon
