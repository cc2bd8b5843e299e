"""Whether a connection would start Docker. ``tests/drills/test_debian_containers.py`` uses the real systemd."""

import pytest

from discovery.containers.linux import activation
from discovery.containers.tracker.engine import Engine, EngineUnavailable
from harness.fakes.container_engine import FakeEngine


@pytest.fixture
def systemctl(tmp_path, monkeypatch):
    def set_states(states):
        program = tmp_path / "systemctl"
        program.write_text(f"#!/bin/sh\nprintf '%s\\n' {states}\n")
        program.chmod(0o700)

    monkeypatch.setenv("PATH", str(tmp_path))
    monkeypatch.setattr(activation, "DOCKER_SOCKET", str(tmp_path.resolve() / "docker.sock"))
    return set_states


@pytest.mark.parametrize(
    ("states", "would_start"),
    [
        ("active inactive", True),
        ("active deactivating", True),
        ("active failed", True),
        ("active active", False),
        ("active activating", False),
        ("inactive inactive", False),
        ("", False),
    ],
)
async def test_only_a_listening_socket_of_a_stopped_docker_would_start_it(systemctl, states, would_start):
    systemctl(states)
    assert await activation.would_start_docker(activation.DOCKER_SOCKET) == would_start


async def test_host_without_systemd_and_another_socket_start_nothing(systemctl, tmp_path):
    assert not await activation.would_start_docker(activation.DOCKER_SOCKET)

    systemctl("active inactive")
    assert not await activation.would_start_docker(str(tmp_path / "podman.sock"))


async def test_client_sends_nothing_to_a_stopped_docker(systemctl, tmp_path):
    systemctl("active inactive")
    async with FakeEngine(tmp_path / "docker.sock") as docker, Engine(docker.url) as engine:
        with pytest.raises(EngineUnavailable, match="is stopped"):
            await engine.version()
        assert docker.requests == []

        systemctl("active active")
        assert await engine.version()
