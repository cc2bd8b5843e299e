"""A watcher against an engine that falls silent, forgets events and tells two stories; processes are real."""

from __future__ import annotations

import asyncio
import os
import signal
import subprocess
import sys
from collections.abc import AsyncIterator, Callable, Sequence
from datetime import UTC, datetime
from pathlib import Path
from typing import Any

import pytest

from discovery.containers.agent import engine as engine_room
from discovery.containers.agent import reconciler as desk_room
from discovery.containers.agent import watcher as room
from discovery.containers.agent.plan import NO_CAUSE, Cause
from discovery.containers.agent.tasks import BackgroundTasks
from discovery.containers.agent.telemetry import Telemetry
from discovery.containers.agent.watcher import EngineWatcher
from discovery.containers.linux import oom
from discovery.containers.model.desired import Claim, Options
from harness.containers.samples import ID, inspection
from harness.fakes.container_engine import FakeEngine


class Desk:
    """Notes the last claim of each container: a status, or the cause of its end."""

    def __init__(self) -> None:
        self.said: dict[str, str] = {}
        self.history: list[tuple[str, str]] = []
        self.addresses: dict[str, Any] = {}

    def claim(self, container: str, claims: Sequence[Claim], cause: Cause = NO_CAUSE) -> None:
        self.said[container] = claims[0].status if claims else f"{cause.reason}: {cause.detail}"
        self.history.append((container, self.said[container]))
        if claims:
            self.addresses[container] = claims[0].body["addresses"]


class Stage:
    """An engine, its watcher, and processes that play containers."""

    def __init__(self, path: Path) -> None:
        self.engine = FakeEngine(path)
        self.desk = Desk()
        self.teller = Telemetry()
        self.listings = 0
        self.tasks = BackgroundTasks()
        made: Any = self.desk
        self.watcher = EngineWatcher(self.engine.url, made, Options("h1"), self.teller, self.tasks, self._listed)
        self.processes: list[subprocess.Popen[bytes]] = []
        self.task: asyncio.Task[None] | None = None

    def _listed(self) -> None:
        self.listings += 1

    def process(self) -> subprocess.Popen[bytes]:
        self.processes.append(subprocess.Popen([sys.executable, "-c", "import signal; signal.pause()"]))
        return self.processes[-1]

    def put(self, id: str = ID, pid: int | None = None, **state: Any) -> None:
        """The engine has a running container, without saying so."""
        pid = self.process().pid if pid is None else pid
        given = {"Status": "running", "Pid": pid, "StartedAt": "1", **state}
        self.engine.containers[id] = inspection(Id=id, State=given)

    def change(self, id: str = ID, **state: Any) -> None:
        self.engine.containers[id]["State"].update(state)

    async def start(self) -> None:
        """Follow, from an engine that stands."""
        self.task = asyncio.create_task(self.watcher.run())
        await self.until(lambda: self.watcher.synced and self.kinds("engine_up"))

    async def until(self, condition: Callable[[], Any]) -> None:
        async with asyncio.timeout(30):
            while not condition():
                if self.task is not None and self.task.done():
                    self.task.result()
                await asyncio.sleep(0.002)

    async def says(self, text: str, id: str = ID) -> None:
        """Wait until the desk was told that of a container."""
        await self.until(lambda: self.desk.said.get(id, "").startswith(text))

    def kinds(self, kind: str) -> list[dict[str, Any]]:
        return [one for one in self.teller.recent_events if one["kind"] == kind]


@pytest.fixture
async def stage(tmp_path: Path) -> AsyncIterator[Stage]:
    made = Stage(tmp_path / "engine.sock")
    async with made.engine:
        yield made
        if made.task is not None:
            made.task.cancel()
            await asyncio.gather(made.task, return_exceptions=True)
        made.tasks.close()
        made.watcher.close()
    for process in made.processes:
        process.kill()
        process.wait()


async def test_events_are_subscribed_before_the_first_list(stage: Stage) -> None:
    stage.put()
    await stage.start()
    asked = [path for path in stage.engine.requests if path in ("/events", "/containers/json")]
    assert asked[:2] == ["/events", "/containers/json"]
    assert stage.desk.said == {ID: "ready"}


async def test_a_start_is_looked_at_and_registered(stage: Stage) -> None:
    await stage.start()
    stage.put()
    await stage.engine.emit("start", ID)
    await stage.says("ready")


async def test_once_its_process_is_watched_a_container_is_looked_at_again_as_the_pid_may_be_anothers(
    stage: Stage,
) -> None:
    await stage.start()
    stage.put()
    await stage.engine.emit("start", ID)
    await stage.until(lambda: stage.engine.requests.count(f"/containers/{ID}/json") >= 2)


async def test_the_kernel_tells_of_a_death_that_the_engine_denies(stage: Stage) -> None:
    stage.put()
    await stage.start()
    stage.processes[0].kill()
    stage.processes[0].wait()
    await stage.says("container_died: exit")
    listings = stage.listings
    stage.watcher._resync_requested.set()
    await stage.engine.emit("rename", ID)
    await stage.until(lambda: stage.listings > listings)
    assert stage.desk.said[ID].startswith("container_died")


async def test_who_died_stays_dead_also_when_its_pid_is_anothers_by_now(
    stage: Stage, monkeypatch: pytest.MonkeyPatch
) -> None:
    stage.put()
    await stage.start()
    stage.processes[0].kill()
    stage.processes[0].wait()
    await stage.says("container_died")
    other, watch = stage.process(), room.pids.Watch
    monkeypatch.setattr(room.pids, "Watch", lambda pid, died: watch(other.pid, died))
    await stage.watcher._resync()
    assert stage.desk.said[ID].startswith("container_died")


async def test_a_death_is_told_while_the_engine_is_silent(stage: Stage) -> None:
    stage.put()
    await stage.start()
    stage.engine.responsive.clear()
    stage.processes[0].send_signal(signal.SIGTERM)
    stage.processes[0].wait()
    await stage.says("container_died: exit")


async def test_a_want_of_memory_counts_that_is_told_while_the_engine_is_asked_for_the_cause(
    stage: Stage, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(room, "EXIT_STATE_TIMEOUT_S", 30.0)
    monkeypatch.setattr(oom, "CGROUP_ROOT", Path(os.devnull))  # as if its control group were removed already
    stage.put()
    await stage.start()
    stage.processes[0].kill()
    stage.processes[0].wait()
    await stage.until(lambda: stage.engine.requests.count(f"/containers/{ID}/json") > 5)
    await stage.engine.emit("oom", ID)
    await stage.until(lambda: ID in stage.watcher._oom)
    stage.change(Status="exited", Pid=0, ExitCode=137)
    await stage.says("container_died")
    assert "exit 137, OOM killed" in stage.desk.said[ID]


async def test_a_container_whose_process_is_gone_is_dead_although_the_engine_lists_it(stage: Stage) -> None:
    gone = stage.process()
    gone.kill()
    gone.wait()
    stage.put(pid=gone.pid)
    await stage.start()
    assert ID not in stage.watcher.running
    assert stage.desk.said == {}
    stage.put(StartedAt="2")
    await stage.engine.emit("start", ID)
    await stage.says("ready")


async def test_a_new_life_of_the_same_container_is_watched_anew(stage: Stage) -> None:
    stage.put()
    await stage.start()
    stage.put(StartedAt="2")
    await stage.engine.emit("restart", ID)
    await stage.until(lambda: stage.watcher.running[ID].started_at == "2")
    stage.processes[0].kill()
    stage.processes[0].wait()
    stage.processes[1].kill()
    stage.processes[1].wait()
    await stage.says("container_died")


async def test_a_silent_engine_is_noticed_and_nothing_is_concluded_from_it(
    stage: Stage, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(room, "PING_INTERVAL_S", 0.05)
    monkeypatch.setattr(engine_room, "REQUEST_TIMEOUT_S", 0.3)
    monkeypatch.setattr(desk_room, "RETRY_S_MAX", 0.1)
    stage.put()
    await stage.start()
    stage.engine.responsive.clear()
    await stage.until(lambda: len(stage.kinds("engine_away")) > 1)
    assert stage.desk.said == {ID: "ready"}
    other = "f" * 64
    stage.put(other)
    stage.engine.responsive.set()
    await stage.says("ready", other)
    assert stage.desk.said[ID] == "ready"


async def test_what_happened_while_the_stream_was_down_is_found_by_the_list(
    stage: Stage, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(room.pids, "see_processes_of", lambda path: False)
    died, came = ID, "f" * 64
    stage.put(died)
    await stage.start()
    stage.change(died, Status="exited", Pid=0, ExitCode=3)
    stage.put(came)
    await stage.engine.end_streams()
    await stage.says("container_died: exit 3", died)
    await stage.says("ready", came)


async def test_a_removed_container_is_dead_also_where_processes_cannot_be_seen(
    stage: Stage, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(room.pids, "see_processes_of", lambda path: False)
    stage.put()
    await stage.start()
    del stage.engine.containers[ID]
    await stage.engine.emit("destroy", ID)
    await stage.says("container_died: exit code unknown")


async def test_a_stop_drains_before_the_process_ends(stage: Stage) -> None:
    stage.put()
    await stage.start()
    await stage.engine.emit("kill", ID, signal="1")
    await stage.engine.emit("kill", ID, signal="15")
    await stage.says("draining")
    stage.processes[0].kill()
    stage.processes[0].wait()
    await stage.says("container_died")
    assert [text for _, text in stage.desk.history].count("draining") >= 1


async def test_who_lives_on_after_a_stop_is_ready_again_later(stage: Stage, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(room, "DRAIN_S_MIN", 0.0)
    stage.put()
    stage.engine.containers[ID]["Config"]["StopTimeout"] = 1
    await stage.start()
    await stage.engine.emit("kill", ID, signal="SIGTERM")
    await stage.says("draining")
    stage.watcher._stopping[ID] = (stage.watcher.running[ID].incarnation, 0.0)
    await stage.engine.emit("update", ID)
    await stage.says("ready")


@pytest.mark.parametrize(
    ("event", "state", "status"),
    [
        ("pause", {"Status": "paused"}, "maintenance"),
        ("health_status: unhealthy", {"Health": {"Status": "unhealthy"}}, "not_ready"),
        ("health_status", {"Health": {"Status": "starting"}}, "not_ready"),
    ],
)
async def test_what_becomes_of_it_is_read_from_an_inspection(
    stage: Stage, event: str, state: dict[str, Any], status: str
) -> None:
    stage.put()
    await stage.start()
    stage.change(**state)
    await stage.engine.emit(event, ID)
    await stage.says(status)


def checked(status: str) -> dict[str, Any]:
    """A health check that ended now."""
    return {"Status": status, "Log": [{"End": datetime.now(UTC).isoformat()}]}


async def test_the_result_of_a_health_check_is_waited_for_that_is_written_after_all_that_is_said_of_it(
    stage: Stage,
) -> None:
    stage.put(Health=checked("starting"))
    await stage.start()
    await stage.engine.emit("health_status", ID)
    await stage.engine.emit("exec_died", ID)
    looks = stage.engine.requests.count(f"/containers/{ID}/json")
    await stage.until(lambda: stage.engine.requests.count(f"/containers/{ID}/json") >= looks + 3)
    assert stage.desk.said == {ID: "not_ready"}
    stage.change(Health=checked("healthy"))
    await stage.says("ready")


async def test_a_command_that_ended_in_a_container_without_health_check_is_no_reason_to_look(stage: Stage) -> None:
    stage.put()
    await stage.start()
    await stage.until(
        lambda: stage.engine.requests.count(f"/containers/{ID}/json") == 2
    )  # once more with its process watched
    await stage.engine.emit("exec_died", ID)
    await stage.engine.emit("kill", ID, signal="15")
    await stage.says("draining")
    assert stage.engine.requests.count(f"/containers/{ID}/json") == 2


async def test_a_network_that_came_while_a_new_container_was_looked_at_is_seen(
    stage: Stage, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(room.pids, "see_processes_of", lambda path: False)
    await stage.start()
    stage.put()
    stage.engine.inspections_released.clear()
    await stage.engine.emit("start", ID)
    await stage.until(lambda: f"/containers/{ID}/json" in stage.engine.requests)
    stage.engine.containers[ID]["NetworkSettings"] = {"Networks": {"x": {"IPAddress": "10.9.0.1"}}}
    await stage.engine.emit("connect", "network-id", kind="network", container=ID)
    await stage.until(lambda: ID in stage.watcher._reinspect)
    stage.engine.inspections_released.set()
    await stage.until(lambda: stage.desk.addresses.get(ID) == ["10.9.0.1"])


async def test_another_network_is_another_address(stage: Stage) -> None:
    stage.put()
    await stage.start()
    stage.engine.containers[ID]["NetworkSettings"] = {"Networks": {"x": {"IPAddress": "10.9.0.1"}}}
    await stage.engine.emit("connect", "network-id", kind="network", container=ID)
    await stage.until(lambda: stage.desk.addresses[ID] == ["10.9.0.1"])


async def test_a_container_that_shares_a_network_is_reached_at_its_owners_address(stage: Stage) -> None:
    owner = "f" * 64
    stage.put()
    stage.put(owner)
    stage.engine.containers[ID]["HostConfig"] = {"NetworkMode": f"container:{owner}"}
    stage.engine.containers[ID]["NetworkSettings"] = {"Networks": {}}
    await stage.start()
    assert stage.desk.addresses[ID] == ["172.17.0.2"]


async def test_bad_labels_are_told_once_with_container_label_and_rule_and_the_rest_goes_on(stage: Stage) -> None:
    other = "f" * 64
    stage.put()
    stage.put(other)
    stage.engine.containers[ID]["Config"]["Labels"]["discovery.weight"] = "heavy"
    await stage.start()
    await stage.engine.emit("update", ID)
    await stage.engine.emit("start", other)
    await stage.says("ready", other)
    [refused] = stage.kinds("refused")
    assert refused["container"] == "web-1"
    assert refused["detail"] == "discovery.weight must be a whole number (got 'heavy')"


async def test_a_container_that_the_engine_cannot_tell_of_hinders_no_other(stage: Stage) -> None:
    other = "f" * 64
    stage.put()
    stage.put(other)
    stage.engine.error_statuses[f"/containers/{ID}/json"] = 500
    await stage.start()
    assert stage.desk.said == {other: "ready"}
    stage.engine.error_statuses = {f"/containers/{other}/json": 500}
    await stage.watcher._resync()
    assert stage.desk.said == {ID: "ready", other: "ready"}


async def test_a_container_that_the_engine_could_not_tell_of_is_asked_for_again_soon(
    stage: Stage, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(room, "INSPECT_RETRY_S", 0.05)
    monkeypatch.setattr(room, "PING_INTERVAL_S", 0.05)
    stage.put()
    stage.engine.error_statuses[f"/containers/{ID}/json"] = 500
    await stage.start()
    await stage.until(lambda: stage.listings >= 3)
    stage.engine.error_statuses.clear()
    await stage.says("ready")


@pytest.mark.parametrize("path", ["/events", "/containers/json", "/version"])
async def test_an_engine_that_refuses_is_tried_again_as_one_that_is_away(stage: Stage, path: str) -> None:
    stage.put()
    stage.engine.error_statuses[path] = 403
    stage.task = asyncio.create_task(stage.watcher.run())
    await stage.until(lambda: len(stage.kinds("engine_away")) > 1)
    stage.engine.error_statuses.clear()
    await stage.says("ready")


@pytest.mark.parametrize(
    ("path", "answer"),
    [
        *(("/version", answer) for answer in ([], None, {}, {"ApiVersion": "1.41", "Components": [1]})),
        *(("/containers/json", answer) for answer in ([1], None, {"a": 1}, [{"Labels": {"discovery.service": "web"}}])),
    ],
)
async def test_an_engine_that_answers_something_else_is_tried_again_as_one_that_is_away(
    stage: Stage, path: str, answer: Any
) -> None:
    stage.put()
    stage.engine.overrides[path] = answer
    stage.task = asyncio.create_task(stage.watcher.run())
    await stage.until(lambda: len(stage.kinds("engine_away")) > 1)
    stage.engine.overrides.clear()
    await stage.says("ready")


@pytest.mark.parametrize("odd", [[1], "x", {"Config": {}}, inspection(State={"Status": "running", "Pid": 2**40})])
async def test_an_odd_answer_about_one_container_hinders_no_other(stage: Stage, odd: Any) -> None:
    other = "f" * 64
    stage.put()
    stage.put(other)
    stage.engine.overrides[f"/containers/{ID}/json"] = odd
    await stage.start()
    assert stage.desk.said == {other: "ready"}


async def test_an_older_inspection_never_overrules_a_newer(stage: Stage) -> None:
    stage.put()
    await stage.start()
    stage.watcher._last_applied[ID] = 10**9
    stage.change(Status="exited", Pid=0)
    await stage.watcher._inspect(ID)
    assert stage.desk.said[ID] == "ready"


async def test_nonsense_in_the_stream_is_passed_over(stage: Stage) -> None:
    await stage.start()
    for line in (b"", b"{", b"[]", b"null", b'{"Type": 5}', b'{"Type": "container", "Actor": []}', b"\xff"):
        await stage.engine.write(line)
    stage.put()
    await stage.engine.emit("start", ID)
    await stage.says("ready")


async def test_a_socket_that_is_not_there_yet_is_tried_again(tmp_path: Path) -> None:
    made = Stage(tmp_path / "engine.sock")
    made.put()
    made.task = asyncio.create_task(made.watcher.run())
    await made.until(lambda: made.kinds("engine_away"))
    async with made.engine:
        await made.says("ready")
        made.task.cancel()
        await asyncio.gather(made.task, return_exceptions=True)
    made.tasks.close()
    made.watcher.close()
    made.processes[0].kill()
    made.processes[0].wait()
