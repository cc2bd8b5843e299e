"""The supervisor's decisions on which child is started, how, and when: with children that only seem to run."""

from __future__ import annotations

import itertools
import os
import signal
import socket
import subprocess
import time
from collections.abc import Iterator
from pathlib import Path
from types import SimpleNamespace
from typing import Any, cast

import pytest

from discovery.config.loader import load
from discovery.core.feature_levels import LEVEL
from discovery.raft.protocol.identity import Identity
from discovery.raft.storage.data_dir import FORMAT, DataDirectory
from discovery.supervisor import launch, upgrade
from discovery.supervisor.child import Child
from discovery.supervisor.main import Supervisor, serve
from discovery.system import log


class Spawned:
    """What was started, as (kind, index, join), and the signals that children got, as (name, number)."""

    def __init__(self) -> None:
        self.started: list[tuple[str, int, str]] = []
        self.signals: list[tuple[str, int]] = []
        self._pids = itertools.count(1_000_001)

    def spawn(self, *line: Any) -> SimpleNamespace:
        self.started.append(cast("tuple[str, int, str]", line))
        return SimpleNamespace(pid=next(self._pids), returncode=None, wait=lambda: 0)

    def signal(self, child: Child, number: signal.Signals) -> None:
        if child.popen is not None:
            self.signals.append((child.name, number))


class Stage:
    """A supervisor on a table, with two workers."""

    def __init__(self, path: Path, spawned: Spawned) -> None:
        self.spawned, self._path = spawned, path
        self._sockets = [*socket.socketpair(), *socket.socketpair()]

    def supervisor(
        self, handed_over: tuple[int, ...] | None = None, helpers: dict[str, int] | None = None
    ) -> Supervisor:
        lines = SimpleNamespace(
            sockets=SimpleNamespace(http=(), raft=(), xds=(), addresses=lambda: {}),
            config=SimpleNamespace(dns=SimpleNamespace(workers=2)),
            directory=self._path,
            node=lambda fd: ("node", 0, ""),
            worker=lambda index, join: ("worker", index, join),
            helpers=lambda: {name: ("helper", 0, name) for name in helpers or {}},
            ready_line=lambda: "ready",
        )
        control = (os.dup(self._sockets[2].fileno()), b"")
        handover = None
        if handed_over:
            handover = upgrade.Handover(
                (),
                (),
                (),
                (0, ""),
                control,
                999_999,
                handed_over,
                helpers={n: p for n, p in (helpers or {}).items() if p},
            )
        if handover is None:
            os.close(control[0])
        return Supervisor(cast(launch.Launcher, lines), self._sockets[0], 0, handover, lambda: cast(Any, None))

    def close(self) -> None:
        for sock in self._sockets:
            sock.close()


@pytest.fixture
def spawned(monkeypatch: pytest.MonkeyPatch) -> Spawned:
    found = Spawned()
    monkeypatch.setattr(launch, "spawn", found.spawn)
    monkeypatch.setattr(Child, "signal", lambda child, number: found.signal(child, number))
    return found


@pytest.fixture
def stage(tmp_path: Path, spawned: Spawned) -> Iterator[Stage]:
    found = Stage(tmp_path, spawned)
    yield found
    found.close()


def close(supervisor: Supervisor) -> None:
    supervisor._children.close()
    supervisor._selector.close()


def end(supervisor: Supervisor, child: Child, status: int = 0) -> None:
    supervisor._on_child_exit(child, status)


def turn(supervisor: Supervisor) -> None:
    supervisor._advance_rollout()
    supervisor._children.start_due(time.monotonic())


def test_an_upgrade_while_a_worker_is_being_restarted_replaces_the_others_and_starts_that_one_once(
    stage: Stage, spawned: Spawned
) -> None:
    supervisor = stage.supervisor(handed_over=(0, 123))
    former = next(iter(supervisor._children.retiring))
    assert (former.pid, supervisor._children.retiring[former]) == (123, 1)
    turn(supervisor)
    assert spawned.started == [("worker", 0, "synced")]
    end(supervisor, supervisor._children.node)
    turn(supervisor)
    supervisor._children._on_message({"ready": True})
    turn(supervisor)
    assert spawned.started == [("worker", 0, "synced"), ("node", 0, ""), ("worker", 1, "synced")]
    supervisor._children._on_message({"serving": [worker.pid for worker in supervisor._children.workers]})
    turn(supervisor)
    assert spawned.signals[-1] == ("dns-1 (former)", signal.SIGTERM)
    end(supervisor, former)
    turn(supervisor)
    assert supervisor._rollout is None
    assert len(spawned.started) == 3
    close(supervisor)


def restarted(supervisor: Supervisor, spawned: Spawned) -> tuple[str, int, str]:
    """How worker 0 is started after a crash."""
    worker = supervisor._children.workers[0]
    end(supervisor, worker, -11)
    worker.due = 0.0
    turn(supervisor)
    return spawned.started[-1]


def test_while_nobody_is_on_the_port_the_first_worker_speaks_for_all_also_after_a_crash(
    stage: Stage, spawned: Spawned
) -> None:
    supervisor = stage.supervisor()
    turn(supervisor)
    assert spawned.started == [("worker", 0, "first"), ("worker", 1, "synced"), ("node", 0, "")]
    supervisor._children._on_message({"serving": [supervisor._children.workers[0].pid]})
    assert restarted(supervisor, spawned) == ("worker", 0, "first")
    supervisor._children._on_message({"serving": [supervisor._children.workers[1].pid]})
    assert restarted(supervisor, spawned) == ("worker", 0, "synced")
    supervisor._children._on_message({"serving": []})
    assert restarted(supervisor, spawned) == ("worker", 0, "first")
    supervisor._children._on_message({"ready": True})
    assert restarted(supervisor, spawned) == ("worker", 0, "synced")
    close(supervisor)


def test_a_new_node_process_that_takes_long_is_not_killed_in_the_place_of_the_old_one(
    stage: Stage, spawned: Spawned, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(upgrade, "NODE_STOP_TIMEOUT_S", 0.0)
    supervisor = stage.supervisor(handed_over=(123, 124))
    turn(supervisor)
    assert supervisor._rollout is not None
    assert supervisor._rollout.deadline() is not None
    end(supervisor, supervisor._children.node)
    supervisor._children.start_due(time.monotonic())
    assert spawned.started == [("node", 0, "")]
    turn(supervisor)
    assert spawned.signals == [("node", signal.SIGTERM)]
    assert supervisor._rollout.deadline() is None
    close(supervisor)


def test_an_old_node_process_that_does_not_end_is_killed(
    stage: Stage, spawned: Spawned, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(upgrade, "NODE_STOP_TIMEOUT_S", 0.0)
    supervisor = stage.supervisor(handed_over=(123, 124))
    turn(supervisor)
    turn(supervisor)
    assert spawned.signals == [("node", signal.SIGTERM), ("node", signal.SIGKILL)]
    close(supervisor)


def test_a_helper_is_started_after_the_node_and_again_when_it_dies(stage: Stage, spawned: Spawned) -> None:
    supervisor = stage.supervisor(helpers={"watcher": 0})
    turn(supervisor)
    assert spawned.started[2:] == [("node", 0, ""), ("helper", 0, "watcher")]
    end(supervisor, supervisor._children.helpers[0], -9)
    turn(supervisor)
    assert spawned.started[4:] == [("helper", 0, "watcher")]
    supervisor._on_stop(signal.SIGTERM)
    assert spawned.signals == [("node", signal.SIGTERM), ("watcher", signal.SIGTERM)]
    end(supervisor, supervisor._children.helpers[0], 0)
    turn(supervisor)
    assert len(spawned.started) == 5
    close(supervisor)


def test_an_upgrade_replaces_a_helper_once_the_new_node_serves_and_before_the_workers(
    stage: Stage, spawned: Spawned
) -> None:
    supervisor = stage.supervisor(handed_over=(123, 124), helpers={"watcher": 125, "new": 0})
    turn(supervisor)
    assert spawned.started == [("helper", 0, "new")]
    end(supervisor, supervisor._children.node)
    turn(supervisor)
    assert spawned.signals == [("node", signal.SIGTERM)]
    supervisor._children._on_message({"ready": True})
    turn(supervisor)
    assert spawned.signals == [("node", signal.SIGTERM), ("watcher", signal.SIGTERM)]
    end(supervisor, supervisor._children.helpers[0])
    turn(supervisor)
    turn(supervisor)
    assert spawned.started[1:] == [("node", 0, ""), ("worker", 0, "synced"), ("helper", 0, "watcher")]
    close(supervisor)


HANGS = ["sleep", "600"]


def test_a_trial_that_hangs_is_killed_when_its_time_is_over(stage: Stage, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(upgrade, "command", lambda: HANGS)
    supervisor = stage.supervisor()
    supervisor._children.ready = True
    supervisor._on_upgrade()
    trial = supervisor._preflight
    assert trial is not None
    assert isinstance(trial.popen, subprocess.Popen)
    supervisor._advance_rollout()
    assert trial.popen.poll() is None
    assert trial.deadline() == trial.started + upgrade.PREFLIGHT_TIMEOUT_S
    monkeypatch.setattr(upgrade, "PREFLIGHT_TIMEOUT_S", 0.0)
    supervisor._advance_rollout()
    assert trial.popen.wait(60) == -signal.SIGKILL
    assert trial.deadline() is None
    supervisor._on_preflight_exit(-signal.SIGKILL)
    assert supervisor._progress.counts == (1, 0, 1)
    close(supervisor)


def test_after_a_trial_that_could_not_be_started_sighup_is_heard(
    stage: Stage, monkeypatch: pytest.MonkeyPatch, caplog: pytest.LogCaptureFixture
) -> None:
    monkeypatch.setattr(upgrade, "command", lambda: ["/no/python"])
    supervisor = stage.supervisor()
    supervisor._children.ready = True
    supervisor._on_upgrade()
    assert supervisor._progress.counts == (1, 0, 1)
    assert "cannot be tried ([Errno 2] No such file" in caplog.text
    supervisor._reload_requested = True
    supervisor._reload()
    assert not supervisor._reload_requested
    close(supervisor)


def test_a_trial_ends_with_the_supervisor(stage: Stage, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(upgrade, "command", lambda: HANGS)
    supervisor = stage.supervisor()
    supervisor._children.ready = True
    supervisor._on_upgrade()
    trial = supervisor._preflight
    assert trial is not None
    assert isinstance(trial.popen, subprocess.Popen)
    supervisor._kill_all()
    assert trial.popen.wait(60) == -signal.SIGKILL
    close(supervisor)


@pytest.mark.parametrize(
    ("group", "listening", "code"),
    [("http", "10.0.0.1:8500", 2), ("raft", "10.0.0.1:8300", 2), ("http", "127.0.0.1:1", 0), ("dns", "10.0.0.1:53", 0)],
)
def test_a_trial_fails_where_an_address_would_stay_and_its_protection_would_not(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch, caplog: pytest.LogCaptureFixture,
    group: str, listening: str, code: int,
) -> None:  # fmt: skip
    """The file has gone back to loopback, where neither tokens nor a secret are needed."""
    monkeypatch.setattr(log, "setup", lambda *_, **__: None)
    told: dict[str, str] = {}
    monkeypatch.setattr(subprocess, "Popen", lambda *_, env, **__: told.update(env))
    upgrade.spawn_preflight({group: (listening,)})
    for name in (upgrade.PREFLIGHT_VARIABLE, upgrade.ADDRESSES_VARIABLE):
        monkeypatch.setenv(name, told[name])
    assert serve(load(None, {}, {"data_dir": str(tmp_path)})) == code
    assert ("an upgrade keeps this address: restart instead" in caplog.text) is bool(code)


@pytest.mark.parametrize(
    ("held", "reason"),
    [
        (Identity(FORMAT, "n1", "cluster.local", "a"), ""),
        (Identity(FORMAT, "n2", "cluster.local", "a"), "--id n1"),
        (Identity(FORMAT, "n1", "example", "a"), "--zone cluster.local"),
        (Identity(FORMAT, "n1", "cluster.local", "a", level=LEVEL + 1), "feature level"),
    ],
)
def test_a_trial_fails_where_the_node_process_would_refuse_the_data_directory(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch, caplog: pytest.LogCaptureFixture, held: Identity, reason: str
) -> None:
    monkeypatch.setenv(upgrade.PREFLIGHT_VARIABLE, "1")
    monkeypatch.setattr(log, "setup", lambda *_, **__: None)
    running = DataDirectory(tmp_path)
    running.store(held)
    assert serve(load(None, {}, {"data_dir": str(tmp_path)})) == (2 if reason else 0)
    assert reason in caplog.text
    running.close()


def test_a_fault_that_nobody_thought_of_in_a_changed_file_leaves_the_daemon_as_it_is(
    stage: Stage, monkeypatch: pytest.MonkeyPatch, caplog: pytest.LogCaptureFixture
) -> None:
    def reread() -> Any:
        raise ZeroDivisionError

    supervisor = stage.supervisor()
    monkeypatch.setattr(supervisor, "_reread", reread)
    supervisor._reload_config()
    assert "SIGHUP: no option has changed: ZeroDivisionError()" in caplog.text
    assert "Traceback" in caplog.text
    close(supervisor)
