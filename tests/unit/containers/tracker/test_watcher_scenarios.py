"""The races between an engine's events, its inspections and the kernel's reports, in virtual time."""

import asyncio
import contextlib
import logging
import signal
from types import SimpleNamespace

import pytest
from msgspec.structs import replace

from discovery.base.traffic.removals import STOP_REQUESTED
from discovery.containers.linux import pidfd
from discovery.containers.model.container import EngineNetwork, Network
from discovery.containers.model.desired import Options
from discovery.containers.model.host_names import HostNames
from discovery.containers.model.releases import Release
from discovery.containers.model.selection import Sources
from discovery.containers.network.model import engine_place
from discovery.containers.network.process.engines import LocalEngine
from discovery.containers.tracker import exits, inventory, watcher
from discovery.containers.tracker.engine import EngineUnavailable, Event, Summary
from discovery.containers.tracker.name_watcher import REMOVED_S, NameBoard, NameWatcher
from discovery.containers.tracker.plan import DIED
from discovery.containers.tracker.resolver_watcher import ResolverWatcher
from discovery.containers.tracker.tasks import TrackerTasks
from discovery.containers.tracker.telemetry import ID_TAKEN, INVALID_LABELS, REJECTED_BY_REGISTRY, Telemetry
from harness.containers.samples import ID, container
from harness.sim.scripted import VirtualTime

WEB = container()
OTHER = "f" * 64
RESYNC_S = inventory.RESYNC_INTERVAL_S + 1


class ScriptedEngine(contextlib.nullcontext):
    """An engine in memory. ``delays_s`` and ``failing`` are keyed by the request's name or the container's id."""

    path = "/run/d.sock"
    url = f"unix://{path}"
    release = Release("Docker", "28.0.0")
    is_socket = True

    def __init__(self):
        super().__init__()
        self.name = "Engine"
        self.containers = {ID: WEB}
        self.networks = {"bridge": EngineNetwork("bridge", subnets=("172.17.0.0/16",))}
        self.stream = asyncio.Queue()
        self.delays_s = {}
        self.failing = set()
        self.requests = []
        self.stopped_by_user = False

    async def answer(self, request, response=None):
        self.requests.append(request)
        assert len(self.requests) < 1_000, "the watcher floods the engine"
        await asyncio.sleep(self.delays_s.get(request, 0))
        if request in self.failing:
            raise EngineUnavailable(f"{request} failed")
        return response

    def version(self):
        return self.answer("version", self.name)

    def ping(self):
        return self.answer("ping")

    def inspect(self, id):
        return self.answer(id, self.containers.get(id))

    def was_stopped_by_user(self, id):
        return self.answer("stopped", self.stopped_by_user)

    def list_networks(self):
        return self.answer("networks", dict(self.networks))

    def list_containers(self):
        listed = [Summary(each.id, each.name, each.labels, each.alive) for each in self.containers.values()]
        return self.answer("list", listed)

    @contextlib.asynccontextmanager
    async def events(self):
        async def read():
            while event := await self.stream.get():
                yield event

        yield await self.answer("events", read())


class Host(VirtualTime):
    """The real watcher. This class is its kernel and its sink."""

    def __init__(self, monkeypatch, registrator=False, follows_all=False):
        super().__init__()
        self.loop.expected_error = EngineUnavailable
        self.tasks = self.loop.run(TrackerTasks)
        self.is_local = True
        self.pids_in_cgroup = set()
        self.reused_pids = set()
        self.open_error = None
        self.pidfds = []
        self.exit_code = None
        self.oom_kills = None
        monkeypatch.setattr(pidfd, "is_local_engine", lambda path: self.is_local)
        monkeypatch.setattr(pidfd, "is_in_container_cgroup", lambda pid, id: pid in self.pids_in_cgroup)
        monkeypatch.setattr(pidfd, "is_pid_reused", lambda pid, id, started_at: pid in self.reused_pids)
        monkeypatch.setattr(pidfd, "exit_code", lambda fd: self.exit_code)
        monkeypatch.setattr(pidfd, "ProcessWatch", self.open_pidfd)

        self.statuses = []  # of the container ID, without repetitions
        self.causes = []
        self.reported_stops = []
        self.resyncs = []
        self.telemetry = Telemetry()
        self.options = Options("h1", sources=Sources(registrator=registrator))
        self.inventory = inventory.Inventory(
            ScriptedEngine.url, self.options.sources, self.telemetry, self.tasks, follows_all=follows_all
        )
        self.watcher = watcher.EngineWatcher(
            self.inventory, self, self.options, self.telemetry, self.tasks, lambda: self.resyncs.append(self.world.now)
        )
        self.engine = self.inventory.engine = ScriptedEngine()

    def open_pidfd(self, pid, on_exit):
        if self.open_error is not None:
            raise self.open_error
        watch = SimpleNamespace(fd=pid, on_exit=on_exit, oom_kills=SimpleNamespace(count=lambda: self.oom_kills))
        watch.close = lambda: self.pidfds.remove(watch)
        self.pidfds.append(watch)
        return watch

    def set_claims(self, id, claims, cause):
        status = claims[0].status if claims else cause.reason
        if id == ID and self.statuses[-1:] != [status]:
            self.statuses.append(status)
        if not claims:
            self.causes.append(cause)

    async def report_stop(self, id):
        self.reported_stops.append(id)

    def start(self):
        self.spawn(self.inventory.run())

    def change(self, id=ID, **fields):
        self.engine.containers[id] = replace(self.engine.containers.get(id, WEB), id=id, **fields)

    def emit(self, action, id=ID, attributes=WEB.labels, **fields):
        self.loop.run(self.engine.stream.put_nowait, Event(action, id, attributes, **fields))

    def exit(self, code):
        """End the container's process, without the engine noticing."""
        self.exit_code = code
        self.loop.run(self.pidfds[-1].on_exit)

    def restart(self):
        self.change(status="running", pid=self.engine.containers[ID].pid + 1, started_at="later")
        self.emit("start")

    def metric(self, name):
        lines = self.telemetry.exposition().decode().splitlines()
        return sum(float(line.split()[-1]) for line in lines if line.startswith(f"discovery_containers_{name}"))


@pytest.fixture
def host(monkeypatch):
    scripted = Host(monkeypatch)
    yield scripted
    assert not scripted.spawn(scripted.tasks.wait_for_failure()).done()
    scripted.loop.unwind()


# Stop signals


@pytest.mark.parametrize(
    ("number", "status"), [(signal.SIGHUP, "ready"), (signal.SIGTERM, "draining"), (signal.SIGQUIT, "draining")]
)
def test_only_a_stop_signal_drains(host, number, status):
    host.change(stop_signal=signal.SIGQUIT)
    host.start()
    host.emit("kill", signal=number)
    assert host.statuses[-1] == status


@pytest.mark.parametrize(("stop_timeout_s", "drain_s"), [(10, 60), (100, 100)])
def test_container_that_survives_its_stop_signal_becomes_ready_again(host, stop_timeout_s, drain_s):
    host.change(stop_timeout_s=stop_timeout_s)
    host.start()
    host.emit("kill", signal=signal.SIGTERM)
    host.wait(drain_s - 0.5)
    host.emit("update")
    assert host.statuses == ["ready", "draining"]
    host.wait(1)
    host.emit("update")
    assert host.statuses == ["ready", "draining", "ready"]


@pytest.mark.parametrize(("after_s", "is_planned"), [(10, True), (61, True), (121, False)])
def test_kill_soon_after_a_stop_signal_is_planned(host, after_s, is_planned):
    host.start()
    host.emit("kill", signal=signal.SIGTERM)
    host.wait(after_s)
    host.exit(137)
    host.wait(0.1)
    (cause,) = host.causes
    assert cause.planned is is_planned
    assert cause.detail.endswith(STOP_REQUESTED) is is_planned


def test_next_run_inherits_nothing_from_a_run_whose_exit_was_missed(host):
    host.start()
    host.emit("kill", signal=signal.SIGTERM)
    host.emit("oom")
    host.emit("stop")
    host.restart()
    assert host.statuses == ["ready", "draining", "ready"]
    assert [watch.fd for watch in host.pidfds] == [WEB.pid + 1]
    host.exit(137)
    host.wait(0.1)
    assert not host.causes[0].planned
    assert host.causes[0].detail == WEB.describe_exit(137)


def test_stop_counts_for_one_exit_even_if_the_next_start_is_missed(host):
    host.start()
    host.emit("stop")
    host.exit(0)
    host.change(pid=1)
    host.wait(RESYNC_S)
    host.exit(1)
    assert [cause.planned for cause in host.causes] == [True, False]
    assert host.causes[0].detail == WEB.describe_exit(0)


@pytest.mark.parametrize(
    ("engine", "action", "code", "is_planned"),
    [
        ("Engine", "update", 0, True),
        ("Engine", "stop", 1, True),
        ("Engine", "restart", 1, False),
        ("Podman", "restart", 1, True),
        ("Podman", "update", 1, False),
    ],
)
def test_event_before_an_exit_tells_whether_it_was_planned(host, engine, action, code, is_planned):
    host.engine.name = engine
    host.start()
    host.emit(action)
    host.exit(code)
    assert host.causes[0].planned is is_planned
    assert host.reported_stops == []


@pytest.mark.parametrize(
    ("engine", "actions", "code", "stopped_by_user", "stops"),
    [
        ("Engine", "stop", 1, False, 1),
        ("Engine", "kill die", 137, False, 0),
        ("Engine", "kill destroy destroy", 137, False, 1),
        ("Engine", "kill start destroy", 1, False, 0),
        ("Engine", "die destroy", 137, True, 0),
        ("Podman", "died", 1, True, 1),
        ("Podman", "kill died", 137, True, 0),
        ("Podman", "died remove", 137, False, 1),
        ("Podman", "died remove", 1, False, 0),
        ("Podman", "restart", 1, True, 0),
    ],
)
def test_stop_is_reported_after_the_exit(host, engine, actions, code, stopped_by_user, stops):
    host.engine.name = engine
    host.engine.stopped_by_user = stopped_by_user
    host.start()
    host.exit(code)
    host.wait(0.1)
    for action in actions.split():
        host.emit(action, attributes={"containerExitCode": str(code)})
    assert host.reported_stops == [ID] * stops


def test_removal_after_the_kernels_oom_kill_is_no_stop(host):
    host.start()
    host.oom_kills = 1
    host.exit(137)
    host.change(status="exited")
    host.wait(RESYNC_S)
    host.emit("kill")
    host.emit("remove")
    assert host.reported_stops == []


def test_only_the_latest_kills_are_remembered(host, monkeypatch):
    monkeypatch.setattr(exits, "CRASHES_MAX", 2)
    host.start()
    for action in ("kill", "destroy"):
        for id in "abc":
            host.emit(action, id, signal=signal.SIGKILL)
    assert host.reported_stops == ["b", "c"]


# Exits


def test_late_exit_does_not_deregister_the_restarted_container(host):
    host.start()
    host.exit(None)
    assert host.watcher.has_exited(host.watcher.running[ID])
    host.restart()
    host.wait(1)
    assert host.statuses == ["ready"]
    assert not host.watcher.has_exited(host.watcher.running[ID])


def test_exit_that_both_sources_report_counts_once(host):
    host.start()
    host.exit(None)
    host.change(status="exited")
    host.emit("die")
    host.wait(1)
    assert len(host.causes) == 1
    assert host.metric("deaths_total") == 1


def test_exited_container_stays_dead_although_the_engine_lists_it(host):
    host.start()
    host.exit(1)
    host.wait(2 * RESYNC_S)
    assert host.statuses == ["ready", DIED]
    assert host.watcher.running == {}
    assert host.pidfds == []


@pytest.mark.parametrize(
    ("kernel_code", "oom_kills", "oom_event", "inspection", "code", "oom"),
    [
        (1, 1, "before", {}, 1, False),  # only a child process was killed
        (137, 1, "", {}, 137, True),
        (137, 0, "before", {}, 137, True),
        (137, 0, "", {"oom_killed": True}, 137, False),
        (137, None, "", {"oom_killed": True}, 137, True),
        (137, None, "after", {}, 137, True),
        (None, 1, "", {"exit_code": 137}, 137, True),
        (None, 0, "", {"exit_code": 3}, 3, False),
        (None, 0, "after", {"exit_code": 3}, 3, False),
        (None, 0, "", {"exit_code": 3, "started_at": "later"}, None, False),
        (None, 1, "", {"status": "running"}, None, True),
    ],
)
def test_cause_comes_from_the_kernel_before_the_engine(host, kernel_code, oom_kills, oom_event, inspection, code, oom):
    host.start()
    host.oom_kills = oom_kills
    if oom_event == "before":
        host.emit("oom")
    host.exit(kernel_code)
    host.wait(0.035)
    if oom_event == "after":
        host.emit("oom")
    host.change(**{"status": "exited", **inspection})
    host.wait(0.05)
    assert [cause.detail for cause in host.causes] == [WEB.describe_exit(code, oom=oom)]


@pytest.mark.parametrize("code", [3, None])
def test_exit_is_reported_without_the_engine_once_the_process_is_reaped(host, code):
    host.start()
    host.engine.failing = {ID}
    host.exit(None)
    host.wait(0.02)
    host.exit_code = code
    host.wait(0.02)
    assert host.causes[0].detail == WEB.describe_exit(code)


@pytest.mark.parametrize("oom_source", [None, "event", "inspection"])
def test_exit_that_the_engine_reports_first_has_its_cause(host, oom_source):
    host.start()
    if oom_source == "event":
        host.emit("oom")
    host.change(status="exited", exit_code=137, oom_killed=oom_source == "inspection")
    host.emit("die")
    assert host.causes[0].detail == WEB.describe_exit(137, oom=oom_source is not None)
    assert host.watcher.running == {}
    assert host.pidfds == []


def test_container_may_be_running_unless_the_engine_denies_it(host):
    host.change("stopped", status="exited")
    host.engine.failing = {"unknown"}
    for id, expected in {ID: True, "unknown": True, "stopped": False, "missing": False}.items():
        assert host.finish(host.spawn(host.inventory.is_running(id))) is expected


# Pidfds


def test_restarted_container_whose_pid_was_reused_is_dead(host):
    host.start()
    host.reused_pids = {WEB.pid + 1}
    host.restart()
    host.reused_pids = set()
    host.emit("update")
    assert host.statuses == ["ready", DIED]


def test_container_without_a_process_counts_as_a_death(host):
    host.open_error = pidfd.ProcessGone()
    host.start()
    assert host.statuses == []
    assert host.metric("deaths_total") == 1


def test_container_is_registered_although_no_pidfd_can_be_opened(host):
    host.open_error = OSError("too many open files")
    host.pids_in_cgroup = {WEB.pid}
    host.start()
    host.emit("update")
    host.wait(10)
    assert host.statuses == ["ready"]
    assert host.metric("unwatched") == 1
    assert len(host.resyncs) == 1


@pytest.mark.parametrize(("is_socket", "is_local"), [(True, False), (False, True)])
def test_pids_are_watched_only_after_one_has_proved_valid(host, caplog, is_socket, is_local):
    caplog.set_level(logging.INFO, watcher.logger.name)
    host.engine.is_socket = is_socket
    host.is_local = is_local
    host.start()
    host.wait(RESYNC_S)
    assert host.pidfds == []
    assert caplog.text.count("PID namespace") == 1

    host.pids_in_cgroup = {5}
    host.change(OTHER, pid=5)
    host.emit("start", OTHER)
    host.wait(2)
    assert len(host.pidfds) == 2
    assert host.metric("unwatched") == 0
    host.watcher.close()
    assert host.pidfds == []


def test_pids_are_probed_before_the_first_registration(host):
    host.is_local = False
    host.reused_pids = {WEB.pid}
    host.pids_in_cgroup = {5}
    host.change(OTHER, pid=5)
    host.change("broken")
    host.engine.failing = {"broken"}
    host.engine.delays_s = {OTHER: 0.1}
    host.start()
    host.wait(0.5)
    assert host.statuses == []
    assert list(host.watcher.running) == [OTHER]


def test_container_that_disappears_before_the_probe_is_ignored(host):
    host.is_local = False
    host.engine.delays_s = {"list": 0.1}
    host.start()
    host.engine.containers.clear()
    host.wait(0.2)
    assert host.inventory.synced
    assert host.statuses == []


# Inspections


@pytest.mark.parametrize(
    "action",
    [
        *("start", "die", "died", "stop", "restart", "pause", "unpause", "rename", "update", "destroy", "remove"),
        *("init", "cleanup", "health_status: healthy", "network connect", "network disconnect"),
    ],
)
def test_event_inspects_its_container_and_those_that_share_its_network(host, action):
    host.change("guest", network_owners=(ID,))
    host.change(OTHER)
    host.start()
    host.engine.requests.clear()
    host.emit(action, attributes=None)
    assert sorted(host.engine.requests) == [ID, "guest"]


def test_irrelevant_events_cause_no_request(host):
    host.engine.name = "Podman"
    host.change("guest", network_owners=(ID,))
    host.start()
    host.engine.requests.clear()
    host.emit("exec_died")
    host.emit("network connect", OTHER, attributes=None)
    host.emit("died", OTHER, attributes={})
    host.wait(1)
    assert host.engine.requests == []
    assert host.metric("engine_events_total") == 3


def test_events_during_an_inspection_cause_one_more(host):
    host.is_local = False
    host.start()
    host.change(OTHER)
    host.engine.delays_s = {OTHER: 0.1}
    host.emit("start", OTHER)
    for _ in range(3):
        host.emit("network connect", OTHER, attributes=None)
    host.wait(1)
    assert host.engine.requests.count(OTHER) == 2


def test_slow_inspection_does_not_revive_a_stopped_container(host):
    host.engine.delays_s = {ID: 0.5}
    host.start()
    host.engine.delays_s = {}
    host.change(status="exited")
    host.emit("die")
    host.wait(1)
    assert host.statuses == []


@pytest.mark.parametrize("change", [{"health": "healthy", "checked_at": 5.0}, {"health": ""}, {"status": "exited"}])
def test_health_is_polled_until_there_is_nothing_to_wait_for(host, change):
    host.change(health="starting")
    host.start()
    host.emit("exec_died", at=5.0)
    host.wait(0.2)
    host.change(**change)
    host.engine.requests.clear()
    host.wait(20)
    assert host.engine.requests.count(ID) == 1
    assert len(host.statuses) == 2


def test_health_check_that_ends_before_the_first_inspection_is_polled(host):
    host.start()
    host.change(OTHER, health="starting")
    host.emit("exec_died", OTHER, at=5.0)
    host.change(OTHER, health="healthy", checked_at=5.0)
    host.wait(0.2)
    assert host.watcher.running[OTHER].healthy


def test_failed_inspection_is_repeated_with_backoff_and_keeps_the_last_state(host):
    host.change(OTHER)
    host.start()
    host.engine.failing = {ID}
    host.change(status="exited")
    host.emit("die")
    host.wait(0.9)
    assert len(host.resyncs) == 1
    host.wait(8)
    assert len(host.resyncs) == 5  # after about 1, 2, 4 and 8 s
    assert host.statuses == ["ready"]
    host.engine.failing = set()
    host.wait(45)
    assert len(host.resyncs) == 6
    assert host.statuses == ["ready", DIED]


def test_resync_limits_its_inspections_and_skips_stopped_and_unlabeled_containers(host):
    host.change(status="exited")
    host.change(OTHER, labels={})
    for id in "abcdefghij":
        host.change(id)
        host.engine.delays_s[id] = 0.1
    host.start()
    assert len(host.engine.delays_s.keys() & host.engine.requests) == inventory.CONCURRENT_INSPECTIONS_MAX
    assert not host.inventory.synced
    host.wait(1)
    assert host.inventory.synced
    assert host.metric("living") == 10
    assert {ID, OTHER}.isdisjoint(host.engine.requests)


def test_resync_finds_a_missed_removal_and_keeps_nothing_of_the_container(host):
    host.start()
    host.emit("oom")
    host.emit("kill", signal=signal.SIGTERM)
    host.engine.containers.clear()
    host.wait(RESYNC_S)
    assert host.statuses[-1] == DIED
    assert host.causes[0].detail.startswith(WEB.describe_exit(None, oom=True))
    for part in (host.inventory, *host.inventory.readers):
        assert ID not in repr(vars(part))


# The connection


@pytest.mark.parametrize("request_name", ["version", "events", "list"])
def test_engine_is_retried_with_a_backoff_that_ends_on_success(host, request_name):
    host.engine.failing = {request_name}
    host.start()
    host.wait(10)
    assert 8 <= host.engine.requests.count("version") <= 15
    assert f"{request_name} failed" in host.telemetry.recent_events[-1]["detail"]
    assert host.telemetry.unreachable_engines == 1

    host.engine.failing = set()
    host.wait(2.1)
    assert host.telemetry.unreachable_engines == 0
    host.loop.run(host.engine.stream.put_nowait, None)
    assert host.telemetry.unreachable_engines == 1
    host.wait(0.11)
    assert len(host.resyncs) == 2


def test_ping_finds_a_hung_engine(host):
    host.start()
    host.engine.failing = {"ping", "version"}
    host.wait(5.01)
    assert host.telemetry.recent_events[-1]["detail"] == "ping failed"
    assert host.statuses == ["ready"]


def test_engine_that_fails_during_the_first_resync_is_not_synced(host):
    host.engine.failing = {ID, "ping"}
    host.start()
    assert not host.inventory.synced


def test_late_event_stream_causes_a_second_resync(host):
    host.engine.delays_s = {"events": 3}
    host.start()
    host.wait(2)
    assert len(host.resyncs) == 1
    host.wait(3)
    assert len(host.resyncs) == 2


# Claims and notices


def test_reason_for_skipping_a_labeled_container_is_logged(host, caplog):
    caplog.set_level(logging.INFO)
    host.change(infra=True)
    host.start()
    assert host.causes[0].detail
    assert host.causes[0].detail in caplog.text


def test_invalid_label_is_reported_until_it_is_valid(host):
    host.change(labels={**WEB.labels, "discovery.port.http": "eighty"})
    host.start()
    assert host.metric("refused") == 1
    assert "discovery.port.http" in host.causes[0].detail
    assert "eighty" in host.causes[0].detail
    host.change(labels=WEB.labels)
    host.emit("update")
    assert host.metric("refused") == 0


@pytest.mark.parametrize("kind", [INVALID_LABELS, ID_TAKEN, REJECTED_BY_REGISTRY])
def test_refusal_ends_with_its_container(host, kind):
    host.start()
    host.telemetry.report_refusal(ID, WEB.name, kind, "refused")
    host.exit(0)
    assert list(host.telemetry.conditions()) == []


def test_unlabeled_container_is_logged_once_until_it_is_removed(host, caplog):
    caplog.set_level(logging.INFO)
    host.start()
    for count in (1, 2):
        host.emit("start", OTHER, attributes={"name": "plain"})
        host.emit("start", OTHER, attributes={"name": "plain"})
        assert caplog.text.count("plain") == count
        host.wait(RESYNC_S)


# The readers of a daemon's inventory

SHOP = Network("shop", "172.18.0.2", prefix_length=16, aliases=("redis",))


@pytest.fixture
def full(monkeypatch, request):
    """A host with every reader of the inventory. Its parameter is the saved names."""
    host = Host(monkeypatch, follows_all=True)
    host.is_local = False
    host.engine.networks["shop"] = EngineNetwork("bridge", subnets=("172.18.0.0/16",))
    monkeypatch.setattr(engine_place, "judge", lambda *_, **__: engine_place.LOCAL)
    host.board = NameBoard(getattr(request, "param", HostNames()), lambda names: None)
    host.resolvers = ResolverWatcher(host.inventory, host.tasks, ["10.0.0.2:53"], "")
    host.local = LocalEngine(host.watcher, lambda: None)
    host.spawn(NameWatcher(host.inventory, host.board, host.options, lambda container: True).run())
    yield host
    assert not host.spawn(host.tasks.wait_for_failure()).done()
    host.loop.unwind()


def project_names(host):
    return host.board.names.project_names[host.engine.url]


def test_start_costs_one_inspection_and_one_listing_for_all_readers(full):
    full.start()
    full.wait(5)
    full.engine.requests.clear()

    full.change(OTHER, networks=(SHOP,), name_servers=("192.0.2.1",))
    full.emit("start", OTHER)
    full.wait(4)

    assert [request for request in full.engine.requests if request != "ping"] == [OTHER, "networks"]
    assert project_names(full)["redis"] == ["172.18.0.0/16"]
    assert full.resolvers.flaws() == [(WEB.name, "servers")]
    assert {each.container.id for each in full.local.containers()} == {ID, OTHER}


@pytest.mark.parametrize(
    "full", [HostNames(project_names={ScriptedEngine.url: {"db": ["10.9.0.0/16"]}})], indirect=True
)
def test_name_of_a_removed_container_outlasts_it_and_a_restart_but_not_forever(full):
    full.change(networks=(SHOP,))
    full.start()
    full.wait(10)
    full.engine.containers.clear()
    full.emit("destroy")

    full.wait(REMOVED_S - 11)
    assert project_names(full).keys() == {"db", "redis", WEB.name}
    full.wait(10)
    assert project_names(full).keys() == {"redis", WEB.name}
    full.wait(2)
    assert project_names(full) == {}


def test_health_result_lists_no_networks(full):
    full.start()
    full.engine.requests.clear()

    full.change(health="unhealthy")
    full.emit("health_status: unhealthy")
    full.wait(1)

    assert full.engine.requests == [ID]


def test_stopped_and_unlabeled_containers_delay_no_registration_and_stopped_ones_are_inspected_once(full):
    full.change("stopped", status="exited", networks=(SHOP,))
    full.change("plain", labels={})
    full.engine.delays_s = {"stopped": 2}
    full.start()
    assert full.inventory.synced
    assert full.board.names == HostNames()

    full.wait(2 * RESYNC_S)

    assert "redis" in project_names(full)
    assert list(full.watcher.running) == [ID]
    assert full.engine.requests.count("stopped") == 1
    assert full.engine.requests.count("plain") == len(full.resyncs)


def test_container_gets_no_rules_from_a_listing_that_began_before_its_start(full):
    full.start()
    full.engine.delays_s = {"networks": 1}
    full.emit("network destroy", "old", attributes=None)
    full.wait(0.5)
    full.change(OTHER)
    full.emit("start", OTHER)

    full.wait(0.7)
    assert [each.container.id for each in full.local.containers()] == [ID]
    full.wait(1)
    assert len(list(full.local.containers())) == 2


def test_names_come_from_addresses_while_networks_cannot_be_listed(full):
    full.change(networks=(SHOP,))
    full.engine.failing = {"networks"}
    full.start()
    full.wait(20)
    assert project_names(full)["redis"] == ["172.18.0.0/16"]
    assert "cannot list its networks" in next(full.local.conditions()).what
    assert full.engine.requests.count("networks") < 8

    full.engine.failing = set()
    full.wait(RESYNC_S)
    assert list(full.local.conditions()) == []


def test_resync_finds_a_missed_change_of_a_running_container_without_a_service(full):
    full.change(OTHER, labels={})
    full.start()
    full.wait(1)

    full.change(OTHER, networks=(SHOP,))
    full.wait(RESYNC_S)

    assert full.inventory.containers[OTHER].networks == (SHOP,)
