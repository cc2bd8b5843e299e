"""``discovery upgrade``: its progress output and its errors."""

import os
import signal
from pathlib import Path
from types import SimpleNamespace
from typing import Any

import pytest
from click.testing import CliRunner

from discovery.base.errors import NotFound, RegistryError, Unavailable
from discovery.cli.daemon.upgrade_losses import Losses
from discovery.cli.root import group
from discovery.supervisor import upgrade_status
from discovery.supervisor.child import Child
from discovery.supervisor.upgrade_status import Daemon, Progress, ProgressWriter

BEFORE = Progress("0.1", node=10, workers=(11, 12))


@pytest.fixture
def supervisor(monkeypatch: pytest.MonkeyPatch) -> list[Any]:
    """Return the progress reports that a fake supervisor gives on successive polls. The last one repeats."""
    script: list[Any] = [BEFORE]
    monkeypatch.setattr(upgrade_status, "find", lambda directory: Daemon(9, Path("/run/d"), 10))
    monkeypatch.setattr(upgrade_status, "read", lambda daemon: script.pop(0) if len(script) > 1 else script[0])
    monkeypatch.setattr(os, "kill", lambda pid, number: None)
    report_losses(monkeypatch, Losses())
    return script


def report_losses(monkeypatch, losses):
    monkeypatch.setattr("discovery.cli.daemon.upgrade.Baseline", lambda *_: SimpleNamespace(losses=lambda: losses))


def upgrade(*more: str) -> Any:
    return CliRunner().invoke(group, ["upgrade", "--data-dir", "/d", "--wait", "5", *more])


def test_each_step_prints_a_line(supervisor: list[Any]) -> None:
    supervisor += [
        Progress("0.1", "trying", 1, node=10, workers=(11, 12)),
        Progress("0.8", "replacing", 1, node=10, workers=(11, 12)),
        Progress("0.8", "replacing", 1, node=20, workers=(11, 12)),
        Progress("0.8", "replacing", 1, node=20, workers=(21, 12)),
        Progress("0.8", "steady", 1, node=20, workers=(21, 22)),
    ]
    result = upgrade()
    assert result.exit_code == 0
    *lines, last = result.stdout.splitlines()
    assert lines == [
        "running the preflight check of the installed version",
        "the supervisor now runs version 0.8; replacing the node process and DNS workers",
        "started node process 20",
        "started DNS worker 0 (process 21)",
        "started DNS worker 1 (process 22)",
    ]
    assert last.endswith("switched from version 0.1 to 0.8")


@pytest.mark.parametrize(
    ("progress", "reason"),
    [
        (Progress("0.1", refused=1, error="not now", node=10), "not now; nothing has changed"),
        (Progress("0.1", started=1, failed=1, error="it is broken", node=10), "it is broken; nothing has changed"),
        (Progress("0.1", started=1, node=10), "stopped during the upgrade"),
    ],
)
def test_rejected_or_failed_upgrade_exits_1_with_the_reason(
    supervisor: list[Any], progress: Progress, reason: str
) -> None:
    supervisor.append(progress)
    result = upgrade()
    assert (result.exit_code, reason in result.stderr) == (1, True)


@pytest.mark.parametrize(
    ("losses", "text"),
    [
        (Losses(evicted=("default/web/a",) * 12), "default/web/a and 2 more"),
        (Losses(agent_failed=True), "this host's agent failed"),
        (Losses(ended_sessions=("s1",)), "destroyed meanwhile: s1"),
        (Losses(unchecked="no leader"), "could not check for evictions: no leader"),
    ],
)
def test_completed_upgrade_exits_0_and_warns_of_losses(supervisor, monkeypatch, losses, text):
    supervisor.append(Progress("0.8", "steady", 1, node=20))
    report_losses(monkeypatch, losses)
    result = upgrade()
    assert result.exit_code == 0
    assert text in result.stderr


def test_timeout_names_the_current_step(supervisor: list[Any]) -> None:
    supervisor.append(Progress("0.1", "trying", 1, node=10))
    result = upgrade("--wait", "100ms")
    assert (result.exit_code, "timed out waiting for the upgrade (current step: preflight check)" in result.stderr) == (
        1,
        True,
    )


@pytest.mark.parametrize(
    ("error", "reason"),
    [
        (PermissionError(), "belongs to another user: run this as that user or as root"),
        (ProcessLookupError(), "has exited"),
    ],
)
def test_signal_failure_is_explained(
    supervisor: list[Any], monkeypatch: pytest.MonkeyPatch, error: OSError, reason: str
) -> None:
    def kill(pid: int, number: int) -> None:
        assert (pid, number) == (9, signal.SIGUSR2)
        raise error

    monkeypatch.setattr(os, "kill", kill)
    result = upgrade()
    assert (result.exit_code, reason in result.stderr) == (1, True)


def test_data_directory_without_a_node_is_reported(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr("discovery.cli.daemon.upgrade.FIND_TIMEOUT_S", 0.0)
    for content in (None, f"pid {os.getpid()}\n", "pid 0\n", ""):
        if content is not None:
            (tmp_path / "lock").write_text(content)
        with pytest.raises(NotFound, match="no node is running on the data directory"):
            upgrade_status.find(tmp_path)
    result = CliRunner().invoke(group, ["upgrade", "--data-dir", str(tmp_path)])
    assert (result.exit_code, "no node is running on" in result.stderr) == (1, True)


def test_unreadable_data_directory_is_reported(monkeypatch: pytest.MonkeyPatch) -> None:
    def refuse(*_: object, **__: object) -> str:
        raise PermissionError(13, "Permission denied", "/d/lock")

    monkeypatch.setattr(Path, "read_text", refuse)
    with pytest.raises(RegistryError, match="/d/lock: not readable by this user"):
        upgrade_status.find(Path("/d"))


def test_missing_private_directory_means_that_the_supervisor_has_exited(tmp_path: Path) -> None:
    with pytest.raises(NotFound, match="has exited; check its log"):
        upgrade_status.read(Daemon(9, tmp_path / "removed", 10))


def test_missing_progress_file_is_reported(tmp_path: Path) -> None:
    with pytest.raises(Unavailable, match="cannot read the upgrade status of the supervisor"):
        upgrade_status.read(Daemon(9, tmp_path, 10))


def test_progress_round_trips_and_write_errors_are_ignored(tmp_path: Path) -> None:
    writer = ProgressWriter(tmp_path, "0.1", (1, 0, 0))
    node = Child("node", lambda child: None)  # type: ignore[arg-type,return-value]
    node.adopt(7)
    writer.fail("broken")
    writer.write(None, object(), node, [])
    assert upgrade_status.read(Daemon(9, tmp_path, 7)) == Progress("0.1", "replacing", 1, 0, 1, "broken", 7)
    ProgressWriter(tmp_path / "gone", "0.1", (0, 0, 0)).write(None, None, node, [])


def test_progress_file_keeps_the_field_names_of_earlier_versions(tmp_path: Path) -> None:
    (tmp_path / "progress.json").write_text('{"version": "0.1", "asked": 2, "said": "broken"}')
    assert upgrade_status.read(Daemon(9, tmp_path, 10)) == Progress("0.1", started=2, error="broken")
