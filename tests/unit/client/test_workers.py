"""Workers that share a registration, against the real API in virtual time, with their requests interleaved."""

import contextlib
import fcntl
import random
import struct
import tempfile
from collections.abc import Iterator
from pathlib import Path
from types import SimpleNamespace

import pytest

from discovery.client import bulk, worker_file
from discovery.client.group_state import GroupState
from discovery.client.operations import Operations
from discovery.client.protocol import Request, instance_path
from discovery.client.worker_file import WorkerFile
from discovery.client.worker_state import WorkerState
from harness.api.virtual_time import TimedRegistry
from harness.scale import scaled

PATH = instance_path(("default", "web", "a"))
TTL_S = 9.0


def lock_as_own_process(fd: int, mode: int, length: int, start: int) -> None:
    """Stand in for ``lockf`` with locks that belong to the descriptor, so that one process can be many workers."""
    kinds = {fcntl.LOCK_SH: fcntl.F_RDLCK, fcntl.LOCK_EX: fcntl.F_WRLCK, fcntl.LOCK_UN: fcntl.F_UNLCK}
    fcntl.fcntl(fd, fcntl.F_OFD_SETLK, struct.pack("hhqqi4x", kinds[mode & ~fcntl.LOCK_NB], 0, start, length, 0))


class Worker:
    def __init__(self, server: Server, status: str | None, drain_s: float | None) -> None:
        body = {"addresses": ["10.0.0.7"]}
        self.state = WorkerState(PATH, body, TTL_S, server.messages.append, WorkerFile("web"))
        if status:
            self.state.set_status(status)
        self.operation = self.state.keep(lambda: server.registry.now, drain_s)
        self.wake_at, self.request, self.response = 0.0, None, None
        self.is_stopping = False


class Server:
    """The workers of one server. Each step sends one request of a random worker, or lets it read the response."""

    def __init__(self, registry: TimedRegistry, seed: int) -> None:
        self.registry, self.random = registry, random.Random(seed)
        self.workers: list[Worker] = []
        self.messages: list[str] = []
        self.statuses: set[str | None] = set()
        registry.after_write = lambda: self.statuses.add(self.status)

    @property
    def status(self) -> str | None:
        record = self.registry.store.instance("default", "web", "a")
        return record and record.spec.status

    @property
    def warnings(self) -> list[str]:
        return [message for message in self.messages if not message.startswith("registered as")]

    def start(self, status: str | None = None, drain_s: float | None = None) -> Worker:
        self.workers.append(Worker(self, status, drain_s))
        return self.workers[-1]

    def stop(self, worker: Worker) -> None:
        worker.state.leave()
        worker.wake_at, worker.is_stopping = 0.0, True

    def kill(self, worker: Worker) -> None:
        worker.operation.close()
        self.workers.remove(worker)

    def set_status(self, worker: Worker, status: str) -> None:
        worker.state.set_status(status)
        worker.wake_at = 0.0
        self.run(0.5)

    def operator_sets(self, status: str) -> None:
        assert self.registry.send("PUT", f"{PATH}/status", b'{"status": "%s"}' % status.encode()).ok

    def step(self) -> bool:
        runnable = [worker for worker in self.workers if worker.wake_at <= self.registry.now]
        if not runnable:
            return False
        worker = self.random.choice(runnable)
        if (request := worker.request) is not None:
            worker.request = None
            worker.response = self.registry.send(request.method, request.path, request.body, headers=request.headers)
            return True
        try:
            step, worker.response = worker.operation.send(worker.response), None
        except StopIteration:
            self.workers.remove(worker)
        else:
            if isinstance(step, Request):
                worker.request = step
            elif not (worker.is_stopping and step.seconds > 1.5):  # stop() has ended this pause in advance
                worker.wake_at = self.registry.now + step.seconds
        return True

    def run(self, seconds: float) -> None:
        end = self.registry.now + seconds
        while self.registry.now < end:
            if not self.step():
                self.registry.now = min([end, *(worker.wake_at for worker in self.workers)])
                self.registry.expire()


@pytest.fixture
def host(tmp_path: Path, monkeypatch: pytest.MonkeyPatch, request: pytest.FixtureRequest) -> Iterator[Server]:
    monkeypatch.setattr(tempfile, "tempdir", str(tmp_path))
    monkeypatch.setattr(fcntl, "lockf", lock_as_own_process)
    monkeypatch.setattr(worker_file, "_users", SimpleNamespace(get=dict))
    monkeypatch.setattr(worker_file, "server_name", lambda: "1/1")
    with contextlib.closing(TimedRegistry()) as registry:
        server = Server(registry, getattr(request, "param", 0))
        yield server
        for worker in list(server.workers):
            server.kill(worker)


def churn(host: Server, may_empty: bool) -> None:
    """Start, stop and kill workers at random moments. Unless ``may_empty``, one that has registered always stays."""
    for _ in range(40):
        settled = [worker for worker in host.workers if worker.state.instance and not worker.is_stopping]
        if len(settled) > (0 if may_empty else 1) and host.random.random() < 0.6:
            host.random.choice([host.stop, host.kill])(host.random.choice(settled))
        elif len(host.workers) < 4:
            host.start(host.random.choice([None, "ready", *["not_ready"] * may_empty]))
        for _ in range(host.random.randrange(8)):
            host.step()
        host.run(host.random.choice([0, 0, 0.05, 4]))


@pytest.mark.parametrize("host", range(scaled(10, 300)), indirect=True)
def test_instance_is_ready_until_the_last_worker_stops(host: Server, tmp_path: Path) -> None:
    host.start()
    host.run(0.1)
    churn(host, may_empty=False)
    host.run(2 * TTL_S)
    assert host.statuses == {"ready"}
    for worker in list(host.workers):
        host.stop(worker)
    host.run(0.1)
    assert (host.status, host.warnings, list(tmp_path.iterdir())) == (None, [], [])


@pytest.mark.parametrize("host", range(scaled(10, 300)), indirect=True)
def test_no_worker_ends_an_operators_drain(host: Server) -> None:
    host.start()
    host.run(0.1)
    host.statuses.clear()
    host.operator_sets("draining")
    churn(host, may_empty=True)
    host.start("ready")
    host.run(TTL_S)
    assert (host.status, host.statuses - {None}) == ("draining", {"draining"})
    host.operator_sets("ready")
    host.run(TTL_S)
    assert host.status == "ready"


@pytest.mark.parametrize("hold", ["draining", "maintenance"])
@pytest.mark.parametrize("reports", [["not_ready"], ["not_ready", "ready"], ["not_ready", "ready", "not_ready"]])
def test_drain_ends_in_the_last_status_of_the_worker(host: Server, hold: str, reports: list[str]) -> None:
    worker = host.start("ready")
    host.run(0.1)
    host.statuses.clear()
    host.operator_sets(hold)
    for status in reports:
        host.set_status(worker, status)
    assert host.statuses == {hold}
    host.operator_sets("ready")
    assert host.status == reports[-1]


def test_report_does_not_end_a_drain_that_the_registry_has_not_recorded(host: Server) -> None:
    worker = host.start("ready")
    host.run(0.1)
    host.operator_sets("draining")
    host.registry.store._tables.drains.discard(("default", "web", "a"))  # as for a drain that 0.1.0 has set
    host.set_status(worker, "not_ready")
    host.run(TTL_S)
    assert host.status == "draining"


def test_new_server_ends_a_drain_as_any_new_process_does(host: Server, monkeypatch: pytest.MonkeyPatch) -> None:
    worker = host.start()
    host.run(0.1)
    host.operator_sets("draining")
    host.kill(worker)
    monkeypatch.setattr(worker_file, "server_name", lambda: "2/2")
    host.start("ready")
    host.run(0.1)
    assert host.status == "ready"


def test_instance_is_ready_while_any_worker_is(host: Server) -> None:
    first = host.start("not_ready")
    host.run(0.1)
    assert host.status == "not_ready"
    host.set_status(first, "ready")
    host.statuses.clear()
    second = host.start("not_ready")
    host.run(TTL_S)
    host.set_status(second, "ready")
    host.set_status(first, "draining")
    assert host.statuses <= {"ready"}
    host.kill(second)
    host.run(TTL_S)
    assert host.status == "draining"
    host.start()
    host.run(TTL_S)
    assert (host.status, host.warnings) == ("ready", [])


def test_replacement_of_the_only_worker_does_not_report_its_initial_status(host: Server) -> None:
    worker = host.start()
    host.run(0.1)
    host.kill(worker)
    worker = host.start("not_ready")
    host.run(TTL_S)
    assert host.statuses == {"ready"}
    host.set_status(worker, "not_ready")
    assert host.status == "not_ready"


@pytest.mark.parametrize("host", range(3), indirect=True)
@pytest.mark.parametrize("lost", ["lease", "file"])
def test_workers_find_each_other_again(host: Server, lost: str, tmp_path: Path) -> None:
    workers = [host.start() for _ in range(3)]
    host.run(1)
    if lost == "lease":
        host.registry.revoke(*host.registry.deadlines)
    else:
        next(tmp_path.iterdir()).unlink()
    host.run(TTL_S)
    assert len({(worker.state.phase, worker.state.lease) for worker in workers}) == 1
    host.statuses.clear()
    for worker in workers[:2]:
        host.stop(worker)
    host.run(2 * TTL_S)
    assert (host.status, host.statuses) == ("ready", set())


def test_only_the_last_worker_drains_and_a_new_one_ends_that(host: Server) -> None:
    first, second = host.start(drain_s=1), host.start(drain_s=1)
    host.run(0.1)
    host.stop(first)
    host.run(0.1)
    assert (host.status, host.workers) == ("ready", [second])
    host.stop(second)
    host.run(0.5)
    assert host.status == "draining"
    third = host.start()
    host.run(TTL_S)
    assert (host.status, host.workers, None in host.statuses) == ("ready", [third], False)


def test_signaled_worker_waits_only_if_the_instance_drains(host: Server, monkeypatch) -> None:
    monkeypatch.setattr(WorkerFile, "is_signaled", lambda _: True)
    first, *others = (host.start(drain_s=1.5) for _ in range(3))
    host.run(0.1)
    host.stop(first)
    host.run(1)
    assert host.workers == others
    for worker in others:
        host.stop(worker)
    host.run(1.4)
    assert host.status == "draining"
    assert host.workers == others
    host.run(TTL_S)
    assert host.status is None
    assert host.workers == []


def test_drain_of_the_last_worker_keeps_an_operators_drain(host: Server) -> None:
    worker = host.start(drain_s=1)
    host.run(0.1)
    host.operator_sets("maintenance")
    host.stop(worker)
    host.run(2)
    host.start(drain_s=1)
    host.run(1)
    assert host.status == "maintenance"


@pytest.mark.parametrize("drain_s", [None, 1])
def test_last_worker_leaves_the_instance_to_a_known_successor(host: Server, drain_s, monkeypatch) -> None:
    monkeypatch.setattr(worker_file, "will_replace_worker", lambda *_: True)
    for _ in range(3):
        worker = host.start(drain_s=drain_s)
        host.run(4)
        host.stop(worker)
        host.run(4)
    assert (host.statuses, host.workers, host.warnings) == ({"ready"}, [], [])
    worker = host.start(drain_s=drain_s)
    host.run(1)
    host.stop(worker)
    host.run(0.1)
    monkeypatch.setattr(worker_file, "will_replace_worker", lambda *_: False)  # the master got the signal later
    host.run(2)
    assert host.status is None


def test_successor_that_waits_to_join_is_still_expected(host: Server, monkeypatch) -> None:
    """Under ``gunicorn --user``, the only sign of a reload is a worker that is younger than all that have joined."""
    starts = [100.0]
    monkeypatch.setattr(worker_file, "_started_s", lambda _: starts[-1])
    monkeypatch.setattr(worker_file, "will_replace_worker", lambda _, youngest_s: starts[-1] > youngest_s)
    worker = host.start(drain_s=1)
    host.run(1)

    starts.append(200.0)
    host.stop(worker)
    host.run(0.1)
    host.start(drain_s=1)
    host.run(4)

    assert host.statuses == {"ready"}


def test_workers_yield_to_another_client_until_it_is_gone(host: Server) -> None:
    workers = [host.start(), host.start()]
    host.run(1)
    lease = host.registry.send("PUT", PATH, b'{"address": "10.0.0.8", "ttl": 20}').json()["lease"]["id"]
    host.run(15)
    assert [worker.state.phase for worker in workers] == ["superseded"] * 2
    assert host.registry.send("GET", PATH, None).json()["lease"]["id"] == lease
    host.run(15)
    assert [worker.state.phase for worker in workers] == ["registered"] * 2


@pytest.mark.parametrize("obstacle", ["no directory", "link"])
def test_worker_without_a_usable_file_registers_alone_and_warns(host: Server, obstacle, tmp_path, monkeypatch, caplog):
    if obstacle == "link":
        worker = host.start()
        host.run(0.1)
        host.kill(worker)
        [file] = tmp_path.iterdir()
        file.unlink()
        file.symlink_to(tmp_path / "other")
    else:
        monkeypatch.setattr(tempfile, "tempdir", str(tmp_path / "other"))
    worker = host.start()
    host.run(TTL_S)
    assert (worker.state.phase, (tmp_path / "other").exists()) == ("registered", False)
    assert caplog.text.count("set TMPDIR") == 1
    host.stop(worker)
    host.run(0.1)
    assert host.status is None


class GroupWorker:
    """A worker that calls ``register_many``."""

    def __init__(self, server: Server) -> None:
        items = [bulk.Item(("default", "web", id), {"addresses": ["10.0.0.7"], "status": "ready"}) for id in "ab"]
        self.state = GroupState(Operations(lambda: server.registry.now, 10), items, TTL_S, WorkerFile("group"))
        self.operation = self.run()
        self.wake_at, self.request, self.response, self.is_stopping = 0.0, None, None, False
        server.workers.append(self)

    def run(self):
        yield from self.state.register_first()
        yield from self.state.keep()


@pytest.mark.parametrize("host", range(scaled(3, 100)), indirect=True)
@pytest.mark.parametrize("status", ["ready", "draining"])
def test_workers_share_a_group(host: Server, status: str) -> None:
    for _ in range(3):
        GroupWorker(host)
    host.run(1)
    assert len(host.registry.deadlines) == 1
    host.operator_sets(status)
    host.registry.revoke(*host.registry.deadlines)
    host.run(TTL_S)
    assert (host.status, len(host.registry.deadlines)) == (status, 1)
    host.statuses.clear()
    for _ in range(6):
        host.random.choice([host.stop, host.kill])(host.random.choice(host.workers))
        GroupWorker(host)
        host.run(host.random.choice([0.5, 2 * TTL_S]))
    assert (host.status, host.statuses - {status}) == (status, set())
    for worker in list(host.workers):
        host.stop(worker)
    host.run(0.1)
    assert (host.status, host.registry.deadlines) == (None, {})
    GroupWorker(host)
    host.run(0.1)
    assert host.status == status
