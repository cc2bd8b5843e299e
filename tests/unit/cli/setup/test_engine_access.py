"""Which unit gets the sockets of the container engines."""

import pytest

from discovery.cli.setup import programs, runners


@pytest.fixture
def commands(tmp_path, monkeypatch):
    """Move the drop-ins into an empty directory, and return the commands that would have run."""
    for name in ("ENGINE_DROP_IN", "OVERLAY_ENGINE_DROP_IN", "PODMAN_DROP_IN", "QUADLET_DROP_IN"):
        monkeypatch.setattr(runners, name, tmp_path / name / "containers.conf")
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
