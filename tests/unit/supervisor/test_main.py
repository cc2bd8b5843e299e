"""The supervisor's decisions on which child to start or stop, and when, tested with fake processes."""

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

from discovery.base.config.loader import load
from discovery.base.config.reload import Change
from discovery.base.feature_levels import FLOOR, LEVEL
from discovery.base.system import log, standby
from discovery.cluster.raft.protocol.identity import Identity
from discovery.cluster.raft.storage.data_dir import FORMAT, DataDirectory
from discovery.supervisor import config_reader, launch, upgrade
from discovery.supervisor.child import Child
from discovery.supervisor.main import Supervisor
from discovery.supervisor.start import serve


class Recorder:
    """A record of starts as (kind, index, join), and of signals as (child name, number)."""

    def __init__(self) -> None:
        self.started: list[tuple[str, int, str]] = []
        self.signals: list[tuple[str, int]] = []
        self.standbys: list[socket.socket] = []
        self._pids = itertools.count(1_000_001)

    def spawn(self, *line: Any, standby_fd: int | None = None) -> SimpleNamespace:
        if standby_fd is not None:
            self.standbys.append(socket.socket(fileno=os.dup(standby_fd)))
        self.started.append(cast("tuple[str, int, str]", line))
        return SimpleNamespace(pid=next(self._pids), returncode=None, wait=lambda: 0)

    def signal(self, child: Child, number: signal.Signals) -> None:
        if child.popen is not None:
            self.signals.append((child.name, number))


class Factory:
    """A factory for supervisors with two workers and no real children."""

    def __init__(self, path: Path, recorder: Recorder) -> None:
        self.recorder, self._path = recorder, path
        self._sockets = [*socket.socketpair(), *socket.socketpair()]

    def supervisor(
        self, handed_over: tuple[int, ...] | None = None, helpers: dict[str, int] | None = None
    ) -> Supervisor:
        launcher = SimpleNamespace(
            sockets=SimpleNamespace(http=(), raft=(), xds=(), addresses=lambda: {}),
            config=SimpleNamespace(dns=SimpleNamespace(workers=2, linger=0), containers=SimpleNamespace(engines=())),
            parked_udp=[],
            directory=self._path,
            node=lambda fd: ("node", 0, ""),
            worker=lambda index, join, keeper_fd: ("worker", index, join),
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
        return Supervisor(cast(launch.Launcher, launcher), self._sockets[0], 0, handover, None)

    def close(self) -> None:
        for sock in (*self._sockets, *self.recorder.standbys):
            sock.close()


@pytest.fixture
def recorder(monkeypatch: pytest.MonkeyPatch) -> Recorder:
    recorder = Recorder()
    monkeypatch.setattr(launch, "spawn", recorder.spawn)
    monkeypatch.setattr(Child, "signal", lambda child, number: recorder.signal(child, number))
    monkeypatch.setattr("os.kill", lambda pid, number: pytest.fail(f"signaled pid {pid}, which the test has made up"))
    return recorder


@pytest.fixture
def factory(tmp_path: Path, recorder: Recorder) -> Iterator[Factory]:
    factory = Factory(tmp_path, recorder)
    yield factory
    factory.close()


def close(supervisor: Supervisor) -> None:
    supervisor._children.cancel_successors()
    supervisor._children.close()
    supervisor._children.udp_keeper.release()
    supervisor._selector.close()


def exit_child(supervisor: Supervisor, child: Child, status: int = 0) -> None:
    supervisor._on_child_exit(child, status)


def run_once(supervisor: Supervisor) -> None:
    supervisor._advance_rollout()
    supervisor._children.start_due(time.monotonic())


def finish_loading(supervisor: Supervisor, *standbys: socket.socket) -> None:
    """Let successors report that they have loaded."""
    for sock in standbys:
        sock.send(standby.LOADED)
    for key, _ in supervisor._selector.select(0):
        key.data()
    run_once(supervisor)


def test_upgrade_starts_a_restarting_worker_once_and_replaces_the_others(factory: Factory, recorder: Recorder) -> None:
    supervisor = factory.supervisor(handed_over=(0, 123))
    old = next(iter(supervisor._children.retiring))
    assert (old.pid, supervisor._children.retiring[old]) == (123, 1)
    run_once(supervisor)
    assert recorder.started == [("worker", 0, "synced"), ("node", 0, "")]
    finish_loading(supervisor, *recorder.standbys)
    exit_child(supervisor, supervisor._children.node)
    run_once(supervisor)
    supervisor._children._on_message({"ready": True})
    run_once(supervisor)
    assert recorder.started == [("worker", 0, "synced"), ("node", 0, ""), ("worker", 1, "synced")]
    supervisor._children._on_message({"serving": [worker.pid for worker in supervisor._children.workers]})
    run_once(supervisor)
    assert recorder.signals[-1] == ("dns-1 (old)", signal.SIGTERM)
    exit_child(supervisor, old)
    run_once(supervisor)
    assert supervisor._rollout is None
    assert len(recorder.started) == 3
    close(supervisor)


def test_upgrade_to_fewer_workers_stops_the_surplus_and_replaces_the_rest(factory: Factory, recorder: Recorder) -> None:
    supervisor = factory.supervisor(handed_over=(120, 121, 122, 123))
    children = supervisor._children
    old = list(children.retiring)
    assert recorder.signals == [("dns-2 (old)", signal.SIGTERM), ("dns-3 (old)", signal.SIGTERM)]
    run_once(supervisor)
    for child in (*old[2:], children.node):
        exit_child(supervisor, child)
    run_once(supervisor)
    children._on_message({"ready": True})
    for child in old[:2]:
        run_once(supervisor)
        children._on_message({"serving": [worker.pid for worker in children.workers]})
        run_once(supervisor)
        assert recorder.signals[-1] == (child.name, signal.SIGTERM)
        exit_child(supervisor, child)
    run_once(supervisor)
    assert recorder.started == [("node", 0, ""), ("worker", 0, "synced"), ("worker", 1, "synced")]
    assert (supervisor._rollout, children.retiring) == (None, {})
    close(supervisor)


def restarted(supervisor: Supervisor, recorder: Recorder) -> tuple[str, int, str]:
    """Crash worker 0 and return how it is restarted."""
    worker = supervisor._children.workers[0]
    exit_child(supervisor, worker, -11)
    worker.due = 0.0
    run_once(supervisor)
    return recorder.started[-1]


def test_first_worker_binds_early_only_while_no_worker_is_serving(factory: Factory, recorder: Recorder) -> None:
    """If the first worker crashes before the sync, its successor must bind the port, or queries would time out."""
    supervisor = factory.supervisor()
    run_once(supervisor)
    assert recorder.started == [("worker", 0, "first"), ("worker", 1, "synced"), ("node", 0, "")]
    supervisor._children._on_message({"serving": [supervisor._children.workers[0].pid]})
    assert restarted(supervisor, recorder) == ("worker", 0, "first")
    supervisor._children._on_message({"serving": [supervisor._children.workers[1].pid]})
    assert restarted(supervisor, recorder) == ("worker", 0, "synced")
    supervisor._children._on_message({"serving": []})
    assert restarted(supervisor, recorder) == ("worker", 0, "first")
    supervisor._children._on_message({"ready": True})
    assert restarted(supervisor, recorder) == ("worker", 0, "synced")
    close(supervisor)


def test_slow_new_node_process_is_not_killed_by_the_old_deadline(
    factory: Factory, recorder: Recorder, monkeypatch: pytest.MonkeyPatch
) -> None:
    """Replaying a long log can take longer than the old process is given to exit."""
    monkeypatch.setattr(upgrade, "NODE_STOP_TIMEOUT_S", 0.0)
    supervisor = factory.supervisor(handed_over=(123, 124))
    run_once(supervisor)
    finish_loading(supervisor, *recorder.standbys)
    assert supervisor._rollout is not None
    assert supervisor._rollout.deadline() is not None
    exit_child(supervisor, supervisor._children.node)
    supervisor._children.start_due(time.monotonic())
    assert recorder.started == [("node", 0, "")]
    run_once(supervisor)
    assert recorder.signals == [("node", signal.SIGTERM)]
    assert supervisor._rollout.deadline() is None
    close(supervisor)


def test_old_node_process_is_killed_after_its_deadline(
    factory: Factory, recorder: Recorder, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(upgrade, "NODE_STOP_TIMEOUT_S", 0.0)
    supervisor = factory.supervisor(handed_over=(123, 124))
    run_once(supervisor)
    finish_loading(supervisor, *recorder.standbys)
    run_once(supervisor)
    assert recorder.signals == [("node", signal.SIGTERM), ("node", signal.SIGKILL)]
    close(supervisor)


def test_helper_starts_after_the_node_and_is_restarted(factory: Factory, recorder: Recorder) -> None:
    supervisor = factory.supervisor(helpers={"watcher": 0})
    run_once(supervisor)
    assert recorder.started[2:] == [("node", 0, ""), ("helper", 0, "watcher")]
    exit_child(supervisor, supervisor._children.helpers[0], -9)
    run_once(supervisor)
    assert recorder.started[4:] == [("helper", 0, "watcher")]
    supervisor._on_stop(signal.SIGTERM)
    supervisor._stop_node_after_helpers()
    assert recorder.signals == [("watcher", signal.SIGTERM)]
    exit_child(supervisor, supervisor._children.helpers[0], 0)
    run_once(supervisor)
    supervisor._stop_node_after_helpers()
    assert recorder.signals == [("watcher", signal.SIGTERM), ("node", signal.SIGTERM)]
    assert len(recorder.started) == 5
    close(supervisor)


def test_helper_that_does_not_exit_delays_the_drain_only_briefly(factory, recorder, monkeypatch) -> None:
    monkeypatch.setattr("discovery.supervisor.main.HELPER_STOP_S", 0.0)
    supervisor = factory.supervisor(helpers={"watcher": 0})
    run_once(supervisor)

    supervisor._on_stop(signal.SIGTERM)
    supervisor._stop_node_after_helpers()

    assert recorder.signals == [("watcher", signal.SIGTERM), ("node", signal.SIGTERM)]
    close(supervisor)


def test_upgrade_stops_the_helpers_and_then_the_node_once_all_have_loaded(factory, recorder):
    supervisor = factory.supervisor(handed_over=(123, 124), helpers={"watcher": 125, "new": 0})
    children = supervisor._children
    run_once(supervisor)
    assert recorder.started == [("helper", 0, "new"), ("node", 0, ""), ("helper", 0, "watcher")]
    finish_loading(supervisor, recorder.standbys[0])
    assert recorder.signals == []
    finish_loading(supervisor, recorder.standbys[1])
    assert recorder.signals == [("watcher", signal.SIGTERM)]

    exit_child(supervisor, children.helpers[0])
    run_once(supervisor)
    assert recorder.signals[1:] == [("node", signal.SIGTERM)]
    assert children.helpers[0].pid is None

    exit_child(supervisor, children.node)
    run_once(supervisor)
    assert [sock.recv(1) for sock in recorder.standbys] == [standby.TAKE_OVER] * 2
    children._on_message({"ready": True})
    run_once(supervisor)
    assert recorder.started[3:] == [("worker", 0, "synced")]
    close(supervisor)


def test_upgrade_keeps_the_old_children_if_a_successor_hangs(factory, recorder, monkeypatch, caplog):
    monkeypatch.setattr(upgrade, "LOAD_TIMEOUT_S", 0.0)
    supervisor = factory.supervisor(handed_over=(123, 124))
    supervisor._children.start_due(time.monotonic())

    run_once(supervisor)

    assert "the new node process did not load within 0 s" in caplog.text
    assert recorder.signals == [("the new node process", signal.SIGKILL)]
    assert [worker.pid for worker in supervisor._children.workers] == [123, 124]
    assert supervisor._rollout is None
    close(supervisor)


def test_worker_that_crashes_while_a_successor_loads_is_replaced_at_once(factory, recorder):
    supervisor = factory.supervisor(handed_over=(123, 124))
    run_once(supervisor)
    exit_child(supervisor, supervisor._children.find(124), -9)
    run_once(supervisor)
    assert recorder.started == [("node", 0, ""), ("worker", 1, "synced")]
    close(supervisor)


def test_node_starts_afresh_if_its_successor_dies_during_the_drain(factory, recorder):
    supervisor = factory.supervisor(handed_over=(123, 124))
    children = supervisor._children
    run_once(supervisor)
    finish_loading(supervisor, *recorder.standbys)
    exit_child(supervisor, children.successors[children.node], -9)
    run_once(supervisor)
    exit_child(supervisor, children.node)
    run_once(supervisor)
    assert recorder.started == [("node", 0, "")] * 2
    close(supervisor)


HANGS = ["sleep", "600"]


def test_hung_preflight_is_killed_after_its_timeout(factory: Factory, monkeypatch: pytest.MonkeyPatch) -> None:
    """A hung preflight check would block all further upgrades."""
    monkeypatch.setattr(upgrade, "command", lambda: HANGS)
    supervisor = factory.supervisor()
    supervisor._children.ready = True
    supervisor._on_upgrade()
    preflight = supervisor._preflight
    assert preflight is not None
    assert isinstance(preflight.popen, subprocess.Popen)
    supervisor._advance_rollout()
    assert preflight.popen.poll() is None
    assert preflight.deadline() == preflight.started + upgrade.PREFLIGHT_TIMEOUT_S
    monkeypatch.setattr(upgrade, "PREFLIGHT_TIMEOUT_S", 0.0)
    supervisor._advance_rollout()
    assert preflight.popen.wait(60) == -signal.SIGKILL
    assert preflight.deadline() is None
    supervisor._on_preflight_exit(-signal.SIGKILL)
    assert supervisor._progress.counts == (1, 0, 1)
    close(supervisor)


def test_sighup_works_after_a_preflight_that_could_not_start(
    factory: Factory, monkeypatch: pytest.MonkeyPatch, caplog: pytest.LogCaptureFixture
) -> None:
    monkeypatch.setattr(upgrade, "command", lambda: ["/no/python"])
    supervisor = factory.supervisor()
    supervisor._children.ready = True
    supervisor._on_upgrade()
    assert supervisor._progress.counts == (1, 0, 1)
    assert "cannot start the preflight check: [Errno 2] No such file" in caplog.text
    supervisor._reload_requested, supervisor._launcher.config = True, load(None, {}, {})
    supervisor._reload()
    assert not supervisor._reload_requested
    supervisor._reader.finish(-signal.SIGKILL)
    close(supervisor)


def test_preflight_is_killed_when_the_supervisor_exits(factory: Factory, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(upgrade, "command", lambda: HANGS)
    supervisor = factory.supervisor()
    supervisor._children.ready = True
    supervisor._on_upgrade()
    preflight = supervisor._preflight
    assert preflight is not None
    assert isinstance(preflight.popen, subprocess.Popen)
    supervisor._kill_all()
    assert preflight.popen.wait(60) == -signal.SIGKILL
    close(supervisor)


@pytest.mark.parametrize(
    ("group", "listening", "code"),
    [("http", "10.0.0.1:8500", 2), ("raft", "10.0.0.1:8300", 2), ("http", "127.0.0.1:1", 0), ("dns", "10.0.0.1:53", 0)],
)
def test_preflight_fails_if_an_inherited_address_would_be_unprotected(
    tmp_path: Path,
    monkeypatch: pytest.MonkeyPatch,
    caplog: pytest.LogCaptureFixture,
    group: str,
    listening: str,
    code: int,
) -> None:
    """The new configuration listens on loopback, so it needs neither tokens nor a cluster secret."""
    monkeypatch.setattr(log, "setup", lambda *_, **__: None)
    environment: dict[str, str] = {}
    monkeypatch.setattr(subprocess, "Popen", lambda *_, env, **__: environment.update(env))
    upgrade.spawn_preflight({group: (listening,)}, report_fd=2)
    for name in (upgrade.PREFLIGHT_VARIABLE, upgrade.ADDRESSES_VARIABLE):
        monkeypatch.setenv(name, environment[name])
    assert serve(load(None, {}, {"data_dir": str(tmp_path)})) == code
    assert ("an upgrade keeps listening on this address: restart the daemon instead" in caplog.text) is bool(code)


@pytest.mark.parametrize(
    ("identity", "reason"),
    [
        (Identity(FORMAT, "n1", "cluster.local", "a"), ""),
        (Identity(FORMAT, "n2", "cluster.local", "a"), "--id n1"),
        (Identity(FORMAT, "n1", "example", "a"), "--zone cluster.local"),
        (Identity(FORMAT, "n1", "cluster.local", "a", level=LEVEL + 1), "feature level"),
        (Identity(FORMAT, "n1", "cluster.local", "a", "c", level=FLOOR - 1), "a member of this cluster"),
    ],
)
def test_preflight_fails_if_the_node_would_reject_the_data_directory(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch, caplog: pytest.LogCaptureFixture, identity: Identity, reason: str
) -> None:
    """After the re-execution, that error would stop the entire daemon, including DNS."""
    monkeypatch.setenv(upgrade.PREFLIGHT_VARIABLE, "1")
    monkeypatch.setattr(log, "setup", lambda *_, **__: None)
    running = DataDirectory(tmp_path)
    running.store(identity)
    assert serve(load(None, {}, {"data_dir": str(tmp_path)})) == (2 if reason else 0)
    assert reason in caplog.text
    running.close()


@pytest.mark.parametrize("reason", ["ended with status 1", "timed out after 1 s"])
def test_reader_that_fails_or_hangs_keeps_the_daemon_running(
    factory: Factory, tmp_path: Path, monkeypatch: pytest.MonkeyPatch, caplog: pytest.LogCaptureFixture, reason: str
) -> None:
    supervisor = factory.supervisor()
    monkeypatch.undo()  # start a real reader
    monkeypatch.setattr(config_reader, "TIMEOUT_S", 1)
    os.mkfifo(tmp_path / "hangs")
    sources = config_reader.Sources(bytes(tmp_path / "hangs"), {})
    reader = config_reader.ConfigReader(load(None, {}, {}), sources if "timed" in reason else "undecodable")
    supervisor._apply_reading(reader.finish(os.waitstatus_to_exitcode(os.waitpid(reader.pid, 0)[1])))
    assert "SIGHUP: reload failed, keeping the current configuration: " in caplog.text
    assert reason in caplog.text
    close(supervisor)


def test_changed_records_replace_only_the_workers(factory: Factory, monkeypatch: pytest.MonkeyPatch) -> None:
    """The container tracker keeps running, and the node process does not read its other files, which may be in flux."""
    supervisor = factory.supervisor(helpers={"agent": 0})
    children, sent = supervisor._children, []
    children.start_due(time.monotonic())
    children.serves_dns = True
    monkeypatch.setattr(children, "notify_node", lambda **news: sent.append(news))
    monkeypatch.setattr(supervisor, "_save_records", lambda reading: True)
    monkeypatch.setattr(supervisor._launcher, "settings", lambda: {"ttl": 5}, raising=False)
    supervisor._apply_reread(config_reader.Reading(Change(load(None, {}, {}), (), ())))
    supervisor._reload()
    assert (sent, len(children.retiring), factory.recorder.signals) == ([{"records": {"ttl": 5}}], 2, [])
    close(supervisor)
