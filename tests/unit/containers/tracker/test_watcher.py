"""The engine watcher against a fake engine that hangs, drops events and misreports state. Processes are real."""

import asyncio
import logging
import os
import signal
import subprocess
import sys
from collections.abc import AsyncIterator, Callable, Sequence
from datetime import UTC, datetime
from pathlib import Path
from typing import Any

import pytest

from discovery.containers.linux import pidfd
from discovery.containers.model.desired import Claim, Options
from discovery.containers.model.selection import Sources
from discovery.containers.tracker import engine, exits, inventory, reconciler
from discovery.containers.tracker.plan import NO_CAUSE, Cause
from discovery.containers.tracker.tasks import TrackerTasks
from discovery.containers.tracker.telemetry import Telemetry
from discovery.containers.tracker.watcher import EngineWatcher
from harness.containers.samples import ID, inspection
from harness.fakes.container_engine import FakeEngine
from harness.waiting import until


class FakeReconciler:
    """A fake reconciler that records each container's latest status, or the cause of its exit."""

    def __init__(self) -> None:
        self.states: dict[str, str] = {}
        self.history: list[tuple[str, str]] = []
        self.addresses: dict[str, Any] = {}
        self.reported_stops: list[str] = []

    async def report_stop(self, container: str) -> None:
        self.reported_stops.append(container)

    def set_claims(self, container: str, claims: Sequence[Claim], cause: Cause = NO_CAUSE) -> None:
        self.states[container] = claims[0].status if claims else f"{cause.reason}: {cause.detail}"
        self.history.append((container, self.states[container]))
        if claims:
            self.addresses[container] = claims[0].body["addresses"]


class WatcherEnv:
    """A fake engine, its watcher, and real processes that stand in for containers."""

    def __init__(self, path: Path) -> None:
        self.engine = FakeEngine(path)
        self.reconciler = FakeReconciler()
        self.telemetry = Telemetry()
        self.resyncs = 0
        self.tasks = TrackerTasks()
        self.use(self.engine.url)
        self.processes: list[subprocess.Popen[bytes]] = []
        self.task: asyncio.Task[None] | None = None

    def use(self, url: str, **sources: bool) -> None:
        """Replace the watcher before it is started."""
        fake: Any = self.reconciler
        options = Options("h1", sources=Sources(**sources))
        followed = inventory.Inventory(url, options.sources, self.telemetry, self.tasks, follows_all=False)
        self.watcher = EngineWatcher(followed, fake, options, self.telemetry, self.tasks, self._on_resync)

    def _on_resync(self) -> None:
        self.resyncs += 1

    def process(self) -> subprocess.Popen[bytes]:
        self.processes.append(subprocess.Popen([sys.executable, "-c", "import signal; signal.pause()"]))
        return self.processes[-1]

    def add_container(self, id: str = ID, pid: int | None = None, **state: Any) -> None:
        """Add a running container to the engine without emitting an event."""
        pid = self.process().pid if pid is None else pid
        full_state = {"Status": "running", "Pid": pid, "StartedAt": "1", **state}
        self.engine.containers[id] = inspection(Id=id, State=full_state)

    def change(self, id: str = ID, **state: Any) -> None:
        self.engine.containers[id]["State"].update(state)

    async def start(self) -> None:
        """Start the watcher and wait for its first resync."""
        self.task = asyncio.create_task(self.watcher.inventory.run())
        await self.until(lambda: self.watcher.inventory.synced and self.events("engine_up"))

    async def until(self, condition: Callable[[], Any]) -> None:
        """Wait for ``condition``, or raise the error that ended the watcher."""
        await until(lambda: condition() or (self.task is not None and self.task.done() and self.task.result()))

    async def wait_for_state(self, text: str, id: str = ID) -> None:
        """Wait until the container's latest recorded state starts with ``text``."""
        await self.until(lambda: self.reconciler.states.get(id, "").startswith(text))

    def events(self, kind: str) -> list[dict[str, Any]]:
        return [event for event in self.telemetry.recent_events if event["kind"] == kind]


@pytest.fixture
async def env(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> AsyncIterator[WatcherEnv]:
    monkeypatch.setattr(pidfd, "is_local_engine", lambda path: True)
    setup = WatcherEnv(tmp_path / "engine.sock")
    async with setup.engine:
        yield setup
        if setup.task is not None:
            setup.task.cancel()
            await asyncio.gather(setup.task, return_exceptions=True)
        setup.tasks.close()
        setup.watcher.close()
    for process in setup.processes:
        process.kill()
        process.wait()


async def test_events_are_subscribed_before_first_list(env: WatcherEnv) -> None:
    env.add_container()
    await env.start()
    paths = [path for path in env.engine.requests if path in ("/events", "/containers/json")]
    assert paths[:2] == ["/events", "/containers/json"]
    assert env.reconciler.states == {ID: "ready"}


async def test_start_event_registers_container(env: WatcherEnv) -> None:
    await env.start()
    env.add_container()
    await env.engine.emit("start", ID)
    await env.wait_for_state("ready")


async def test_container_is_inspected_again_after_pidfd_is_opened(
    env: WatcherEnv,
) -> None:
    await env.start()
    env.add_container()
    await env.engine.emit("start", ID)
    await env.until(lambda: env.engine.requests.count(f"/containers/{ID}/json") >= 2)


async def test_pidfd_detects_exit_that_engine_does_not_report(env: WatcherEnv) -> None:
    env.add_container()
    await env.start()
    env.processes[0].kill()
    env.processes[0].wait()
    await env.wait_for_state("container_died: exit")
    resyncs = env.resyncs
    env.watcher.inventory._resync_requested.set()
    await env.engine.emit("rename", ID)
    await env.until(lambda: env.resyncs > resyncs)
    assert env.reconciler.states[ID].startswith("container_died")


async def test_exited_container_stays_dead_when_its_pid_is_reused(
    env: WatcherEnv, monkeypatch: pytest.MonkeyPatch
) -> None:
    env.add_container()
    await env.start()
    env.processes[0].kill()
    env.processes[0].wait()
    await env.wait_for_state("container_died")
    other, watch = env.process(), pidfd.ProcessWatch
    monkeypatch.setattr(pidfd, "ProcessWatch", lambda pid, on_exit: watch(other.pid, on_exit))
    await env.watcher.inventory._resync()
    assert env.reconciler.states[ID].startswith("container_died")


async def test_exit_is_detected_while_engine_hangs(env: WatcherEnv) -> None:
    env.add_container()
    await env.start()
    env.engine.responsive.clear()
    env.processes[0].send_signal(signal.SIGTERM)
    env.processes[0].wait()
    await env.wait_for_state("container_died: exit")


async def test_oom_event_during_exit_state_poll_is_reported(env: WatcherEnv, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(exits, "EXIT_STATE_TIMEOUT_S", 30.0)
    monkeypatch.setattr(pidfd, "CGROUP_ROOT", Path(os.devnull))  # as if the cgroup had already been removed
    env.add_container()
    await env.start()
    env.processes[0].kill()
    env.processes[0].wait()
    await env.until(lambda: env.engine.requests.count(f"/containers/{ID}/json") > 5)
    await env.engine.emit("oom", ID)
    await env.until(lambda: ID in env.watcher._exits._oom)
    env.change(Status="exited", Pid=0, ExitCode=137)
    await env.wait_for_state("container_died")
    assert "exit 137, OOM killed" in env.reconciler.states[ID]


async def test_listed_container_without_process_is_not_registered(env: WatcherEnv) -> None:
    gone = env.process()
    gone.kill()
    gone.wait()
    env.add_container(pid=gone.pid)
    await env.start()
    assert ID not in env.watcher.running
    assert env.reconciler.states == {}
    env.add_container(StartedAt="2")
    await env.engine.emit("start", ID)
    await env.wait_for_state("ready")


async def test_restarted_container_gets_new_pidfd(env: WatcherEnv) -> None:
    env.add_container()
    await env.start()
    env.add_container(StartedAt="2")
    await env.engine.emit("restart", ID)
    await env.until(lambda: env.watcher.running[ID].started_at == "2")
    env.processes[0].kill()
    env.processes[0].wait()
    env.processes[1].kill()
    env.processes[1].wait()
    await env.wait_for_state("container_died")


async def test_hung_engine_is_reported_and_containers_stay_registered(
    env: WatcherEnv, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(inventory, "PING_INTERVAL_S", 0.05)
    monkeypatch.setattr(engine, "REQUEST_TIMEOUT_S", 0.3)
    monkeypatch.setattr(reconciler, "retry_delay_s", lambda failures: 0.1)
    env.add_container()
    await env.start()
    env.engine.responsive.clear()
    await env.until(lambda: len(env.events("engine_away")) > 1)
    assert env.reconciler.states == {ID: "ready"}
    other = "f" * 64
    env.add_container(other)
    env.engine.responsive.set()
    await env.wait_for_state("ready", other)
    assert env.reconciler.states[ID] == "ready"


async def test_resync_catches_up_after_event_stream_ends(env: WatcherEnv, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(pidfd, "is_local_engine", lambda path: False)
    exited, started = ID, "f" * 64
    env.add_container(exited)
    await env.start()
    env.change(exited, Status="exited", Pid=0, ExitCode=3)
    env.add_container(started)
    await env.engine.end_streams()
    await env.wait_for_state("container_died: exit 3", exited)
    await env.wait_for_state("ready", started)


async def test_removed_container_is_deregistered_without_pidfds(
    env: WatcherEnv, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(pidfd, "is_local_engine", lambda path: False)
    env.add_container()
    await env.start()
    del env.engine.containers[ID]
    await env.engine.emit("destroy", ID)
    await env.wait_for_state("container_died: exit code unknown")


async def test_stop_signal_drains_before_exit(env: WatcherEnv) -> None:
    env.add_container()
    await env.start()
    await env.engine.emit("kill", ID, signal="15")
    await env.wait_for_state("draining")
    env.processes[0].kill()
    env.processes[0].wait()
    await env.wait_for_state("container_died")
    assert [text for _, text in env.reconciler.history].count("draining") >= 1
    assert env.reconciler.states[ID].endswith("it was told to stop")


@pytest.mark.parametrize(
    ("event", "state", "status"),
    [
        ("pause", {"Status": "paused"}, "maintenance"),
        ("health_status: unhealthy", {"Health": {"Status": "unhealthy"}}, "not_ready"),
        ("health_status", {"Health": {"Status": "starting"}}, "not_ready"),
    ],
)
async def test_status_comes_from_inspection(env: WatcherEnv, event: str, state: dict[str, Any], status: str) -> None:
    env.add_container()
    await env.start()
    env.change(**state)
    await env.engine.emit(event, ID)
    await env.wait_for_state(status)


def health_result(status: str) -> dict[str, Any]:
    """Return the health state of a check that just finished."""
    return {"Status": status, "Log": [{"End": datetime.now(UTC).isoformat()}]}


async def test_health_result_written_after_its_events_is_polled(
    env: WatcherEnv,
) -> None:
    env.add_container(Health=health_result("starting"))
    await env.start()
    await env.engine.emit("health_status", ID)
    await env.engine.emit("exec_died", ID)
    inspections = env.engine.requests.count(f"/containers/{ID}/json")
    await env.until(lambda: env.engine.requests.count(f"/containers/{ID}/json") >= inspections + 3)
    assert env.reconciler.states == {ID: "not_ready"}
    env.change(Health=health_result("healthy"))
    await env.wait_for_state("ready")


async def test_exec_died_without_health_check_triggers_no_inspection(env: WatcherEnv) -> None:
    env.add_container()
    await env.start()
    # The second inspection follows the opening of the pidfd.
    await env.until(lambda: env.engine.requests.count(f"/containers/{ID}/json") == 2)
    await env.engine.emit("exec_died", ID)
    await env.engine.emit("kill", ID, signal="15")
    await env.wait_for_state("draining")
    assert env.engine.requests.count(f"/containers/{ID}/json") == 2


async def test_network_event_during_first_inspection_is_not_lost(
    env: WatcherEnv, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(pidfd, "is_local_engine", lambda path: False)
    await env.start()
    env.add_container()
    env.engine.inspections_released.clear()
    await env.engine.emit("start", ID)
    await env.until(lambda: f"/containers/{ID}/json" in env.engine.requests)
    env.engine.containers[ID]["NetworkSettings"] = {"Networks": {"x": {"IPAddress": "10.9.0.1"}}}
    await env.engine.emit("connect", "network-id", kind="network", container=ID)
    await env.until(lambda: env.watcher.inventory._inspecting[ID])
    env.engine.inspections_released.set()
    await env.until(lambda: env.reconciler.addresses.get(ID) == ["10.9.0.1"])


async def test_network_change_updates_address(env: WatcherEnv) -> None:
    env.add_container()
    await env.start()
    env.engine.containers[ID]["NetworkSettings"] = {"Networks": {"x": {"IPAddress": "10.9.0.1"}}}
    await env.engine.emit("connect", "network-id", kind="network", container=ID)
    await env.until(lambda: env.reconciler.addresses[ID] == ["10.9.0.1"])


async def test_shared_network_uses_owner_address(env: WatcherEnv) -> None:
    owner = "f" * 64
    env.add_container()
    env.add_container(owner)
    env.engine.containers[ID]["HostConfig"] = {"NetworkMode": f"container:{owner}"}
    env.engine.containers[ID]["NetworkSettings"] = {"Networks": {}}
    await env.start()
    assert env.reconciler.addresses[ID] == ["172.17.0.2"]


@pytest.mark.parametrize(
    ("action", "state"), [("die", {"Status": "exited", "Pid": 0}), ("start", {"StartedAt": "2026-01-01T00:00:09Z"})]
)
async def test_shared_network_ends_with_its_owner(env: WatcherEnv, action: str, state: dict[str, Any]) -> None:
    owner = "f" * 64
    env.add_container(owner, StartedAt="2026-01-01T00:00:01.123456789Z")
    env.add_container(StartedAt="2026-01-01T00:00:01.2Z")
    env.engine.containers[owner]["Config"]["Labels"] = {}
    env.engine.containers[ID]["HostConfig"] = {"NetworkMode": f"container:{owner}"}
    env.engine.containers[ID]["NetworkSettings"] = {"Networks": {}}
    await env.start()
    assert env.reconciler.states[ID] == "ready"
    env.change(owner, **state)
    await env.engine.emit(action, owner)
    await env.wait_for_state("deregistered")
    assert (env.resyncs, "restart this container" in env.reconciler.states[ID]) == (1, True)


async def test_invalid_labels_are_reported_once_and_affect_no_other_container(env: WatcherEnv) -> None:
    other = "f" * 64
    env.add_container()
    env.add_container(other)
    env.engine.containers[ID]["Config"]["Labels"]["discovery.weight"] = "heavy"
    await env.start()
    await env.engine.emit("update", ID)
    await env.engine.emit("start", other)
    await env.wait_for_state("ready", other)
    [refused] = env.events("refused")
    assert refused["container"] == "web-1"
    assert refused["detail"] == "discovery.weight must be an integer (got 'heavy')"


async def test_failed_inspection_affects_no_other_container(env: WatcherEnv) -> None:
    """Podman can return 500 for a single container."""
    other = "f" * 64
    env.add_container()
    env.add_container(other)
    env.engine.error_statuses[f"/containers/{ID}/json"] = 500
    await env.start()
    assert env.reconciler.states == {other: "ready"}
    env.engine.error_statuses = {f"/containers/{other}/json": 500}
    await env.watcher.inventory._resync()
    assert env.reconciler.states == {ID: "ready", other: "ready"}


async def test_failed_inspection_is_retried_soon(env: WatcherEnv, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(inventory, "INSPECT_RETRY_S", 0.05)
    monkeypatch.setattr(inventory, "PING_INTERVAL_S", 0.05)
    env.add_container()
    env.engine.error_statuses[f"/containers/{ID}/json"] = 500
    await env.start()
    await env.until(lambda: env.resyncs >= 3)
    env.engine.error_statuses.clear()
    await env.wait_for_state("ready")


async def test_engine_that_is_slow_to_tell_its_version_is_tracked(env, monkeypatch):
    monkeypatch.setattr(engine, "REQUEST_TIMEOUT_S", 0.3)
    env.engine.version_delay_s = 0.6
    env.add_container()

    await env.start()

    await env.wait_for_state("ready")


async def test_version_is_requested_once(env):
    await env.start()

    assert env.engine.requests.count("/version") == 1


@pytest.mark.parametrize("path", ["/events", "/containers/json", "/version"])
async def test_engine_error_status_is_retried_as_unavailable(env: WatcherEnv, path: str) -> None:
    """A proxy in front of the socket can return 403."""
    env.add_container()
    env.engine.error_statuses[path] = 403
    env.task = asyncio.create_task(env.watcher.inventory.run())
    await env.until(lambda: len(env.events("engine_away")) > 1)
    env.engine.error_statuses.clear()
    await env.wait_for_state("ready")


@pytest.mark.parametrize(
    ("path", "body"),
    [
        *(("/version", body) for body in ([], None, {}, {"ApiVersion": "1.41", "Components": [1]})),
        *(("/containers/json", body) for body in ([1], None, {"a": 1}, [{"Labels": {"discovery.service": "web"}}])),
    ],
)
async def test_malformed_engine_response_is_retried_as_unavailable(env: WatcherEnv, path: str, body: Any) -> None:
    """A rootless socket belongs to an ordinary user, who must not be able to crash the agent for all engines."""
    env.add_container()
    env.engine.overrides[path] = body
    env.task = asyncio.create_task(env.watcher.inventory.run())
    await env.until(lambda: len(env.events("engine_away")) > 1)
    env.engine.overrides.clear()
    await env.wait_for_state("ready")


@pytest.mark.parametrize("body", [[1], "x", {"Config": {}}, inspection(State={"Status": "running", "Pid": 2**40})])
async def test_malformed_inspection_affects_no_other_container(env: WatcherEnv, body: Any) -> None:
    other = "f" * 64
    env.add_container()
    env.add_container(other)
    env.engine.overrides[f"/containers/{ID}/json"] = body
    await env.start()
    assert env.reconciler.states == {other: "ready"}


async def test_malformed_event_lines_are_skipped(env: WatcherEnv) -> None:
    await env.start()
    for line in (b"", b"{", b"[]", b"null", b'{"Type": 5}', b'{"Type": "container", "Actor": []}', b"\xff"):
        await env.engine.write(line)
    env.add_container()
    await env.engine.emit("start", ID)
    await env.wait_for_state("ready")


async def test_missing_socket_is_retried(tmp_path: Path) -> None:
    setup = WatcherEnv(tmp_path / "engine.sock")
    setup.add_container()
    setup.task = asyncio.create_task(setup.watcher.inventory.run())
    await setup.until(lambda: setup.events("engine_away"))
    async with setup.engine:
        await setup.wait_for_state("ready")
        setup.task.cancel()
        await asyncio.gather(setup.task, return_exceptions=True)
    setup.tasks.close()
    setup.watcher.close()
    setup.processes[0].kill()
    setup.processes[0].wait()


MISSING_PID = 2**22 + 1  # above the kernel's limit
OTHER = "f" * 64


@pytest.fixture
def relayed(env: WatcherEnv, monkeypatch: pytest.MonkeyPatch) -> WatcherEnv:
    """An engine whose socket belongs to a visible process that is not an engine."""
    monkeypatch.undo()
    return env


async def test_container_behind_relay_is_registered_although_its_pid_is_missing(relayed: WatcherEnv) -> None:
    relayed.add_container(pid=MISSING_PID)
    await relayed.start()
    assert relayed.reconciler.states == {ID: "ready"}


async def test_exit_of_unrelated_process_with_same_pid_is_ignored(relayed: WatcherEnv) -> None:
    relayed.add_container()
    await relayed.start()
    relayed.processes[0].kill()
    relayed.processes[0].wait()
    await relayed.watcher.inventory._resync()
    assert not relayed.watcher._exited
    assert relayed.reconciler.states == {ID: "ready"}


async def test_one_pid_in_its_cgroup_exposes_container_without_process(
    relayed: WatcherEnv, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(inventory, "INSPECT_RETRY_S", 0.01)
    monkeypatch.setattr(pidfd, "is_in_container_cgroup", lambda pid, id: id == OTHER)
    relayed.add_container(pid=MISSING_PID)
    await relayed.start()
    relayed.add_container(OTHER)
    await relayed.engine.emit("start", OTHER)
    await relayed.wait_for_state("container_died")
    assert relayed.reconciler.states[OTHER] == "ready"


async def test_container_without_process_is_never_registered_if_another_pid_is_valid(
    relayed: WatcherEnv, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(pidfd, "is_in_container_cgroup", lambda pid, id: id == OTHER)
    for digit in "12345":
        relayed.add_container(digit * 64, pid=MISSING_PID)
    relayed.add_container(OTHER)
    await relayed.start()
    assert set(relayed.reconciler.states) == {OTHER}


async def test_engine_is_followed_over_tcp(env: WatcherEnv) -> None:
    env.use(env.engine.tcp_url)
    await env.start()
    env.add_container(pid=MISSING_PID)
    await env.engine.emit("start", ID)
    await env.wait_for_state("ready")
    env.change(Status="exited", Pid=0, ExitCode=3)
    await env.engine.emit("die", ID)
    await env.wait_for_state("container_died: exit 3")


async def test_containers_are_listed_before_and_after_late_event_headers(
    env: WatcherEnv, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(inventory, "SUBSCRIBE_WAIT_S", 0.01, raising=False)
    monkeypatch.setattr(inventory, "INSPECT_RETRY_S", 0.01)
    env.engine.subscriptions_released.clear()
    env.add_container()
    await env.start()
    assert env.reconciler.states == {ID: "ready"}
    env.add_container(OTHER)
    env.engine.subscriptions_released.set()
    await env.wait_for_state("ready", OTHER)
    assert not env.events("engine_away")


@pytest.mark.parametrize(("mode", "remedy"), [(0o660, 'group_add: ["{gid}"]'), (0o600, "only user {uid} may use")])
async def test_socket_permission_warning_names_the_remedy(
    env: WatcherEnv, monkeypatch: pytest.MonkeyPatch, mode: int, remedy: str
) -> None:
    env.engine.path.chmod(mode)
    env.engine.error_statuses["/version"] = 403  # root can connect whatever the mode is
    monkeypatch.setattr(os, "access", lambda *_, **__: False)
    env.task = asyncio.create_task(env.watcher.inventory.run())
    await env.until(lambda: env.events("engine_away"))
    status = env.engine.path.stat()
    assert remedy.format(gid=status.st_gid, uid=status.st_uid) in env.events("engine_away")[0]["detail"]


@pytest.mark.parametrize(
    ("labels", "reason"),
    [
        ({}, "it has no discovery.service label"),
        ({"discovery.service": "web", "com.docker.compose.oneoff": "True"}, "it is a one-off container"),
        ({"discovery.service": "web", "discovery.enable": "false"}, "its discovery.enable label is false"),
    ],
)
async def test_reason_for_skipping_is_logged_once_and_forgotten_with_the_container(
    env: WatcherEnv, caplog: pytest.LogCaptureFixture, labels: dict[str, str], reason: str
) -> None:
    caplog.set_level(logging.INFO)
    env.add_container()
    env.engine.containers[ID]["Config"]["Labels"] = labels
    await env.start()
    await env.watcher.inventory._resync()
    assert caplog.text.count(f"skipping container web-1: {reason}") == 1
    assert not env.reconciler.addresses
    del env.engine.containers[ID]
    await env.watcher.inventory._resync()
    assert not env.telemetry._notices


async def test_registrator_check_decides_the_status_and_stops_with_the_container(env: WatcherEnv) -> None:
    statuses: asyncio.Queue[int] = asyncio.Queue()

    async def respond(reader: asyncio.StreamReader, writer: asyncio.StreamWriter) -> None:
        if await reader.readline() == b"GET /health HTTP/1.1\r\n":
            writer.write(b"HTTP/1.1 %d X\r\nContent-Length: 0\r\n\r\n" % await statuses.get())
        writer.close()

    async with await asyncio.start_server(respond, "127.0.0.1", 0) as server:
        binding = {"HostIp": "127.0.0.1", "HostPort": str(server.sockets[0].getsockname()[1])}
        env.use(env.engine.url, registrator=True)
        env.add_container()
        variables = ["SERVICE_CHECK_HTTP=/health", "SERVICE_CHECK_INTERVAL=1s", "SERVICE_CHECK_TIMEOUT=1m"]
        env.engine.containers[ID]["Config"] = {"Labels": {}, "Env": variables}
        env.engine.containers[ID]["NetworkSettings"] = {"Ports": {"80/tcp": [binding]}}
        await env.start()
        assert env.reconciler.addresses == {}  # so a restarted agent changes no status before it has a result
        for status, state in ((200, "ready"), (503, "not_ready")):
            statuses.put_nowait(status)
            await env.wait_for_state(state)
        assert "check failed: status 503" in env.events("warning")[-1]["detail"]
        env.processes[0].kill()
        await env.wait_for_state("container_died")
        assert not env.watcher.checker._probes


@pytest.mark.parametrize(("host", "state"), [("10.0.0.9", "ready"), ("10.0.0.8", "not_ready")])
async def test_registrator_check_follows_redirects_only_within_its_host(env, monkeypatch, host, state):
    async def respond(reader, writer):
        status = b"200" if await reader.readline() == b"GET /next HTTP/1.1\r\n" else b"302"
        writer.write(
            b"HTTP/1.1 %s X\r\nLocation: http://%s/next\r\nContent-Length: 0\r\n\r\n" % (status, host.encode())
        )
        writer.close()

    async with await asyncio.start_server(respond, "127.0.0.1", 0) as server:
        loop, address = asyncio.get_running_loop(), server.sockets[0].getsockname()
        connect = loop.create_connection
        monkeypatch.setattr(loop, "create_connection", lambda factory, *_: connect(factory, *address))
        env.use(env.engine.url, registrator=True)
        env.add_container()
        env.engine.containers[ID]["Config"] = {"Labels": {}, "Env": ["SERVICE_CHECK_HTTP=/health"]}
        env.engine.containers[ID]["NetworkSettings"] = {"Ports": {"80/tcp": [{"HostIp": "10.0.0.9", "HostPort": "80"}]}}
        await env.start()
        await env.until(lambda: env.reconciler.addresses)
        assert env.reconciler.states == {ID: state}


async def test_instance_with_an_address_label_is_ready_only_while_all_its_checks_pass(env: WatcherEnv) -> None:
    servers = [await asyncio.start_server(lambda _, writer: writer.close(), "127.0.0.1", 0) for _ in range(2)]
    async with servers[0], servers[1]:
        ports = {
            f"{port}/tcp": [{"HostIp": "127.0.0.1", "HostPort": str(server.sockets[0].getsockname()[1])}]
            for port, server in enumerate(servers, 80)
        }
        env.use(env.engine.url, registrator=True, registrator_strict=True)
        env.add_container()
        variables = ["ID=a", "80_NAME=web", "81_NAME=web", "CHECK_TCP=true", "CHECK_INTERVAL=1s"]
        config = {"Labels": {"discovery.address": "127.0.0.9"}, "Env": [f"SERVICE_{each}" for each in variables]}
        env.engine.containers[ID] |= {"Config": config, "NetworkSettings": {"Ports": ports}}
        await env.start()
        await env.wait_for_state("ready")
        servers[1].close()
        await env.wait_for_state("not_ready")


async def test_environment_is_not_kept_or_logged(env: WatcherEnv, caplog: pytest.LogCaptureFixture) -> None:
    caplog.set_level(logging.DEBUG)
    env.use(env.engine.url, registrator=True, registrator_internal=True)
    env.add_container()
    variables = ["SERVICE_NAME=db", "PASSWORD=hunter2", "SERVICE_TOKEN=hunter2", "SERVICE_CHECK_SCRIPT=x hunter2"]
    config = {"Labels": {}, "Env": variables, "Cmd": ["db", "hunter2"], "ExposedPorts": {"80/tcp": {}}}
    env.engine.containers[ID]["Config"] = config
    await env.start()
    assert env.reconciler.states == {ID: "ready"}
    assert "ignoring SERVICE_TOKEN" in caplog.text
    assert "hunter2" not in f"{caplog.text} {env.watcher.running} {env.telemetry.recent_events}"


@pytest.mark.parametrize(("status", "address"), [(200, "10.0.1.2"), (403, "10.0.0.2")])
async def test_renamed_ingress_network_is_recognized_if_networks_may_be_listed(
    env: WatcherEnv, status: int, address: str
) -> None:
    env.add_container()
    task = env.engine.containers[ID]
    task["Config"]["Labels"]["com.docker.swarm.service.name"] = "web"
    task["NetworkSettings"] = {"Networks": {"mesh": {"IPAddress": "10.0.0.2"}, "shop": {"IPAddress": "10.0.1.2"}}}
    env.engine.overrides["/networks"] = [{"Name": "mesh", "Ingress": True}, {"Name": "shop", "Ingress": False}]
    env.engine.error_statuses = {} if status == 200 else {"/networks": status}
    await env.start()
    assert env.reconciler.addresses[ID] == [address]


KILL = ("kill", {"signal": "9"})
DIE = ("die", {"containerExitCode": "137"})
CRASH = ("die", {"containerExitCode": "1"})
LATE_EVENTS = {  # the engine, its events, Podman's StoppedByUser, and whether the stop was planned
    "docker rm -f": ("Engine", [KILL, DIE, ("destroy", {})], False, True),
    "docker kill": ("Engine", [KILL, DIE], False, False),
    "crash with --rm after a reload": ("Engine", [("kill", {"signal": "1"}), CRASH, ("destroy", {})], False, False),
    "podman stop": ("Podman Engine", [DIE], True, True),
    "podman rm -f": ("Podman Engine", [DIE, ("remove", {})], False, True),
    "podman kill": ("Podman Engine", [("kill", {}), DIE], True, False),
    "out of memory with --rm": ("Podman Engine", [("oom", {}), DIE, ("remove", {})], False, False),
    "restart policy": ("Podman Engine", [CRASH, ("restart", {})], False, False),
}


@pytest.mark.parametrize("case", LATE_EVENTS)
async def test_events_after_an_exit_tell_whether_it_was_planned(env: WatcherEnv, case: str) -> None:
    name, events, stopped_by_user, is_planned = LATE_EVENTS[case]
    env.engine.overrides["/version"] = {"ApiVersion": "1.41", "Components": [{"Name": name}]}
    env.engine.overrides[f"/v4.0.0/libpod/containers/{ID}/json"] = {"State": {"StoppedByUser": stopped_by_user}}
    env.add_container()
    await env.start()
    env.processes[0].kill()
    await env.wait_for_state("container_died")

    for action, attributes in events:
        await env.engine.emit(action, ID, **attributes)
    later = "f" * 64  # its registration shows that the earlier events were handled
    env.add_container(later)
    await env.engine.emit("start", later)
    await env.wait_for_state("ready", later)

    if is_planned:
        await env.until(lambda: env.reconciler.reported_stops == [ID])
    else:
        assert env.reconciler.reported_stops == []
