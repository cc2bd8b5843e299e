"""The attendant as a real process, with real container processes and a scripted HTTP server."""

import os
import resource
import signal
import subprocess
import sys
import tempfile
from collections.abc import Callable, Iterator
from pathlib import Path
from typing import Any

import pytest

from discovery.base.system.process import OPEN_FILES_WANTED
from discovery.containers.linux import liveness
from discovery.integrations.hooks import notify
from discovery.integrations.hooks.records import Record, RecordDirectory
from discovery.integrations.hooks.tracked_container import ClientPool, TrackedContainer
from harness.fakes import http_server
from harness.waiting import eventually

TIMEOUT_S = 30
PATH = "/api/v1/namespaces/default/services/web/instances/web-0"
CREATED = (201, {"lease": {"id": "00aa", "ttl": 0.6}})  # a short TTL, so that heartbeats come soon
RENEWED = (200, {"ttl": 3.0, "remaining": 3.0})
NO_LEADER = (503, {"detail": "no leader"})
Container = subprocess.Popen[bytes]


@pytest.fixture
def server() -> Iterator[http_server.Server]:
    with http_server.server() as fake:
        yield fake


@pytest.fixture
def records() -> Iterator[RecordDirectory]:
    with tempfile.TemporaryDirectory() as path:
        yield RecordDirectory(path)


@pytest.fixture
def container() -> Iterator[Container]:
    process = subprocess.Popen(["sleep", "1000"])
    yield process
    process.kill()
    process.wait()


@pytest.fixture
def start_agent(records: RecordDirectory) -> Iterator[Callable[[], Container]]:
    """A function that starts an attendant in the foreground."""
    started: list[Container] = []

    def start() -> Container:
        command = [sys.executable, "-P", "-m", "discovery", "attend", "--dir", records.path]
        with open(records.file("log"), "ab") as log:
            started.append(subprocess.Popen(command, stderr=log, stdin=subprocess.DEVNULL))
        eventually(
            lambda: records.notify("none") or started[-1].poll() is not None, TIMEOUT_S, "the attendant to start"
        )
        return started[-1]

    yield start
    for process in started:
        process.kill()
        process.wait()


def record(server: http_server.Server, process: Container, **fields: Any) -> Record:
    labels = {"discovery.service": "web", "discovery.port.http": "80", "discovery.ttl": "3s"}
    base = Record("web-0", labels, [server.url], addresses=("10.0.0.7",))
    return base._replace(**{"pid": process.pid, "began": liveness.start_time(process.pid) or 0} | fields)


def request_lines(server: http_server.Server, method: str = "") -> list[str]:
    return [
        f"{request.method} {request.path.removeprefix(PATH)}"
        for request in list(server.requests)
        if method in request.method
    ]


def test_container_is_registered_renewed_and_deregistered_on_exit(
    server: http_server.Server, records: RecordDirectory, start_agent: Callable[[], Container], container: Container
) -> None:
    server.respond_with(CREATED, RENEWED)
    start_agent()
    notify.report_started(records, "oci-a", record(server, container))
    eventually(lambda: len(server.requests) >= 2, TIMEOUT_S)
    first = server.requests[0]
    assert request_lines(server)[:2] == ["PUT ?if_revision=0", "PUT /heartbeat?lease=00aa"]
    assert first.json() == {
        "meta": {"container.id": "web-0"},
        "addresses": ["10.0.0.7"],
        "ports": [{"port": 80, "protocol": "tcp", "name": "http"}],
        "ttl": 3,
    }
    assert first.headers["Idempotency-Key"]
    assert records.read_leases("oci-a") == {PATH: "00aa"}
    container.kill()
    expected = "DELETE ?reason=container_died&detail=process+exited+with+code+137&planned=false&lease=00aa"
    eventually(lambda: request_lines(server, "DELETE") == [expected], TIMEOUT_S)
    eventually(lambda: not list(records.keys()), TIMEOUT_S)


def test_deregistration_is_retried_until_it_succeeds(
    server: http_server.Server, records: RecordDirectory, start_agent: Callable[[], Container], container: Container
) -> None:
    server.respond_with((201, {"lease": {"id": "00aa", "ttl": 30.0}}), NO_LEADER, NO_LEADER, NO_LEADER, (204, {}))
    start_agent()
    records.write("oci-a", record(server, container))
    records.notify("oci-a")
    eventually(lambda: records.read_leases("oci-a"), TIMEOUT_S)
    assert notify.report_stopped(records, "oci-a")
    eventually(lambda: not list(records.keys()), TIMEOUT_S)
    assert set(request_lines(server, "DELETE")) == {"DELETE ?reason=deregistered&lease=00aa"}


def test_deregistration_is_repeated_without_a_rejected_cause(
    server: http_server.Server,
    records: RecordDirectory,
    start_agent: Callable[[], Container],
    container: Container,
) -> None:
    # a long TTL, so that no heartbeat consumes the refusal
    server.respond_with((201, {"lease": {"id": "00aa", "ttl": 600.0}}))
    start_agent()
    notify.report_started(records, "oci-a", record(server, container))
    eventually(lambda: records.read_leases("oci-a"), TIMEOUT_S)
    server.respond_with((400, {"detail": "invalid detail"}), (204, {}))
    notify.report_stopped(records, "oci-a")
    eventually(lambda: not list(records.keys()), TIMEOUT_S)
    assert request_lines(server, "DELETE")[-1] == "DELETE ?lease=00aa"


def test_restarted_agent_keeps_the_same_lease(
    server: http_server.Server, records: RecordDirectory, start_agent: Callable[[], Container], container: Container
) -> None:
    server.respond_with(CREATED, RENEWED)
    first = start_agent()
    notify.report_started(records, "oci-a", record(server, container))
    eventually(lambda: records.read_leases("oci-a"), TIMEOUT_S)
    first.kill()
    first.wait()
    before = len(server.requests)
    start_agent()
    eventually(lambda: len(server.requests) > before, TIMEOUT_S)
    assert request_lines(server)[before] == "PUT /heartbeat?lease=00aa"


def test_containers_that_stopped_while_agent_was_down_are_deregistered(
    server: http_server.Server, records: RecordDirectory, start_agent: Callable[[], Container], container: Container
) -> None:
    server.respond_with((204, {}))
    records.write("oci-dead", record(server, container, began=1))  # its pid has been reused
    records.write_leases("oci-dead", {PATH: "00bb"}, 1)
    stopped = record(server, container)
    records.write("oci-stopped", stopped)
    records.write_leases("oci-stopped", {PATH: "00cc"}, stopped.began)
    records.mark_gone("oci-stopped")
    start_agent()
    eventually(lambda: not list(records.keys()), TIMEOUT_S)
    leases = {line.rpartition("=")[2] for line in request_lines(server, "DELETE")}
    assert leases == {"00bb", "00cc"}
    assert container.poll() is None


def test_attendant_stopped_during_registration_leaves_the_lease_to_its_successor(
    server, records, start_agent, container
):
    server.respond_with(CREATED, RENEWED)
    first = start_agent()
    with server.gate:
        notify.report_started(records, "oci-a", record(server, container))
        eventually(lambda: server.requests, TIMEOUT_S)
        first.terminate()
        eventually(lambda: not records.has_attendant(), TIMEOUT_S)
    assert first.wait(TIMEOUT_S) == 0
    assert records.read_leases("oci-a") == {PATH: "00aa"}

    records.mark_gone("oci-a")
    start_agent()
    eventually(lambda: request_lines(server, "DELETE"), TIMEOUT_S)
    assert "lease=00aa" in request_lines(server, "DELETE")[0]


def test_lost_registration_is_recreated_and_new_lease_stored(
    server: http_server.Server, records: RecordDirectory, start_agent: Callable[[], Container], container: Container
) -> None:
    recreated = (201, {"lease": {"id": "00dd", "ttl": 0.6}})
    server.respond_with(CREATED, (404, {"detail": "no such instance"}), recreated, RENEWED)
    start_agent()
    notify.report_started(records, "oci-a", record(server, container))
    eventually(lambda: records.read_leases("oci-a") == {PATH: "00dd"}, TIMEOUT_S)
    keys = [request.headers.get("Idempotency-Key") for request in server.requests if "if_revision=0" in request.path]
    assert len(set(keys)) == 2


def test_registration_with_unknown_outcome_reuses_idempotency_key(
    server: http_server.Server, records: RecordDirectory, start_agent: Callable[[], Container], container: Container
) -> None:
    server.respond_with((504, {"detail": "unknown"}), CREATED, RENEWED)
    start_agent()
    notify.report_started(records, "oci-a", record(server, container))
    eventually(lambda: records.read_leases("oci-a"), TIMEOUT_S)
    assert len({request.headers["Idempotency-Key"] for request in server.requests[:2]}) == 1


def test_two_services_are_registered_and_deregistered_together(
    server: http_server.Server, records: RecordDirectory, start_agent: Callable[[], Container], container: Container
) -> None:
    server.respond_with(CREATED)
    start_agent()
    labels = {"discovery.service": "web,admin", "discovery.ttl": "60s"}
    notify.report_started(records, "oci-a", record(server, container)._replace(labels=labels))
    eventually(lambda: len(records.read_leases("oci-a")) == 2, TIMEOUT_S)
    server.respond_with((204, {}))
    container.kill()
    eventually(lambda: not list(records.keys()), TIMEOUT_S)
    assert len(request_lines(server, "DELETE")) == 2


def test_invalid_record_is_logged_and_removed_without_affecting_others(
    server: http_server.Server, records: RecordDirectory, start_agent: Callable[[], Container], container: Container
) -> None:
    server.respond_with(CREATED, RENEWED)
    Path(records.file("oci-bad.json")).write_text("{")
    records.write("oci-odd", record(server, container)._replace(labels={"discovery.service": "no name"}))
    records.write("oci-a", record(server, container))
    start_agent()
    eventually(lambda: records.read_leases("oci-a"), TIMEOUT_S)
    eventually(lambda: "discovery.service must be" in records.read_message("oci-odd"), TIMEOUT_S)
    assert sorted(records.keys()) == ["oci-a", "oci-odd"]
    assert "oci-bad.json is not a valid record" in Path(records.file("log")).read_text()


def test_second_agent_exits_and_sigterm_deregisters_nothing(
    server: http_server.Server, records: RecordDirectory, start_agent: Callable[[], Container], container: Container
) -> None:
    server.respond_with(CREATED, RENEWED)
    first = start_agent()
    assert start_agent().wait(TIMEOUT_S) == 0
    notify.report_started(records, "oci-a", record(server, container))
    eventually(lambda: records.read_leases("oci-a"), TIMEOUT_S)
    first.send_signal(signal.SIGTERM)
    assert first.wait(TIMEOUT_S) == 0
    assert request_lines(server, "DELETE") == []
    assert list(records.keys()) == ["oci-a"]


def test_agent_raises_its_open_file_limit(start_agent: Callable[[], Container]) -> None:
    soft, hard = resource.getrlimit(resource.RLIMIT_NOFILE)
    resource.setrlimit(resource.RLIMIT_NOFILE, (256, hard))
    try:
        pid = start_agent().pid
    finally:
        resource.setrlimit(resource.RLIMIT_NOFILE, (soft, hard))
    assert resource.prlimit(pid, resource.RLIMIT_NOFILE)[0] == min(hard, OPEN_FILES_WANTED)


def test_hook_starts_a_detached_agent(
    server: http_server.Server, records: RecordDirectory, container: Container
) -> None:
    server.respond_with(CREATED, RENEWED)
    notify.report_started(records, "oci-a", record(server, container))
    eventually(lambda: records.read_leases("oci-a"), TIMEOUT_S)
    pid = int(Path(records.file("attend.lock")).read_text())
    try:
        assert os.getsid(pid) == pid
        files = {os.readlink(f"/proc/{pid}/fd/{number}") for number in (0, 1, 2)}
        assert files == {"/dev/null"}
        assert os.readlink(f"/proc/{pid}/cwd") == "/"
    finally:
        os.kill(pid, signal.SIGKILL)
        os.waitpid(pid, 0)


def test_failing_deregistration_gives_up_when_lease_expires(records: RecordDirectory, container: Container) -> None:
    messages: list[str] = []
    stopped = Record("web-0", {"discovery.service": "web"}, ["http://127.0.0.1:1"], pid=container.pid)
    tracked = TrackedContainer(
        "oci-a", stopped, records, ClientPool(), lambda text, level: messages.append(text), {PATH: "00aa"}
    )
    records.write("oci-a", stopped)
    tracked.finished = True
    retry_s = tracked.deregister()
    assert retry_s is not None
    tracked._deregister_deadline = 0.0  # the deadline has passed
    assert tracked.deregister() is None
    assert list(records.keys()) == []
    assert "the registration remains until its lease expires" in messages[0]


@pytest.mark.parametrize(
    ("labels", "reason"),
    [
        ({"discovery.address": "published"}, "is only supported by `discovery track`"),
        ({"discovery.address": "host"}, "set discovery.address"),
        ({}, "no address yet"),
    ],
)
def test_missing_address_is_logged_once_and_retried(
    records: RecordDirectory, container: Container, labels: dict[str, str], reason: str
) -> None:
    messages: list[str] = []
    stored = Record("a", {"discovery.service": "web"} | labels, ["http://127.0.0.1:1"], pid=container.pid)
    tracked = TrackedContainer("oci-a", stored, records, ClientPool(), lambda text, level: messages.append(text), {})
    delays = [tracked.step() for _ in range(8)]
    assert delays == sorted(delays)
    assert 0 < delays[0] < delays[-1] <= 2
    assert len(messages) == 1
    assert reason in messages[0]


def test_full_record_directory_does_not_break_logging(
    records: RecordDirectory, container: Container, monkeypatch: pytest.MonkeyPatch
) -> None:
    """An exception here would stop the heartbeats of all other containers."""

    def full(key: str, text: str) -> None:
        raise OSError(28, "No space left on device")

    monkeypatch.setattr(records, "write_message", full)
    messages: list[str] = []
    TrackedContainer(
        "oci-a",
        Record("a", {}, [], pid=container.pid),
        records,
        ClientPool(),
        lambda text, level: messages.append(text),
        {},
    ).log("here")
    assert messages == ["oci-a: here"]
