"""The evidence that an engine's pids are valid in this PID namespace."""

from __future__ import annotations

import os
import socket
from pathlib import Path

import pytest

from discovery.containers.agent import pid_trust


def test_pid_must_exist_and_be_in_the_named_cgroup() -> None:
    own_cgroup = Path("/proc/self/cgroup").read_text().splitlines()[0]
    assert pid_trust.is_in_container_cgroup(os.getpid(), own_cgroup)
    assert not pid_trust.is_in_container_cgroup(os.getpid(), "e" * 64)
    assert not pid_trust.is_in_container_cgroup(2**22 + 1, own_cgroup)


def test_listener_must_be_an_engine(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    path = str(tmp_path / "s")
    with socket.socket(socket.AF_UNIX) as listener:
        listener.bind(path)
        listener.listen()
        assert not pid_trust.is_local_engine(path)
        monkeypatch.setattr(pid_trust, "_ENGINE_PROGRAMS", {Path("/proc/self/comm").read_text().strip()})
        assert pid_trust.is_local_engine(path)
    assert not pid_trust.is_local_engine(path)
