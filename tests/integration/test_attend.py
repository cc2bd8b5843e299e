"""The attendant: real processes and deaths, against a server that answers as it is told."""

from __future__ import annotations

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

from discovery.containers.hooks import notify
from discovery.containers.hooks.records import Record, RecordDirectory
from discovery.containers.hooks.tracked_container import ClientPool, TrackedContainer
from discovery.containers.linux import liveness
from discovery.system.process import OPEN_FILES_WANTED
from harness.cluster.nodes import eventually
from harness.fakes import http_server

PATIENCE_S = 30
PATH = "/api/v1/namespaces/default/services/web/instances/web-0"
CREATED = (201, {"lease": {"id": "00aa", "ttl": 0.6}})  # short, so that heartbeats come soon
RENEWED = (200, {"ttl": 3.0, "remaining": 3.0})
NO_LEADER = (503, {"detail": "no leader"})
Container = subprocess.Popen[bytes]


@pytest.fixture
def server() -> Iterator[http_server.Server]:
    with http_server.server() as made:
        yield made


@pytest.fixture
def folder() -> Iterator[RecordDirectory]:
    with tempfile.TemporaryDirectory() as path:
        yield RecordDirectory(path)


@pytest.fixture
def container() -> Iterator[Container]:
    process = subprocess.Popen(["sleep", "1000"])
    yield process
    process.kill()
    process.wait()


@pytest.fixture
def attend(folder: RecordDirectory) -> Iterator[Callable[[], Container]]:
    """Starts an attendant in the foreground."""
    started: list[Container] = []

    def start() -> Container:
        line = [sys.executable, "-P", "-m", "discovery", "attend", "--dir", folder.path]
        with open(folder.file("log"), "ab") as log:
            started.append(subprocess.Popen(line, stderr=log, stdin=subprocess.DEVNULL))
        eventually(lambda: folder.notify("none") or started[-1].poll() is not None, PATIENCE_S, "an attendant")
        return started[-1]

    yield start
    for process in started:
        process.kill()
        process.wait()


def record(server: http_server.Server, process: Container, **more: Any) -> Record:
    labels = {"discovery.service": "web", "discovery.port.http": "80", "discovery.ttl": "3s"}
    made = Record("web-0", labels, [server.url], addresses=("10.0.0.7",))
    return made._replace(**{"pid": process.pid, "began": liveness.start_time(process.pid) or 0} | more)


def asked(server: http_server.Server, method: str = "") -> list[str]:
    return [f"{one.method} {one.path.removeprefix(PATH)}" for one in list(server.requests) if method in one.method]


def test_a_container_is_registered_renewed_and_deregistered_when_its_process_dies(
    server: http_server.Server, folder: RecordDirectory, attend: Callable[[], Container], container: Container
) -> None:
    server.respond_with(CREATED, RENEWED)
    attend()
    notify.report_started(folder, "oci-a", record(server, container))
    eventually(lambda: len(server.requests) >= 2, PATIENCE_S)
    first = server.requests[0]
    assert asked(server)[:2] == ["PUT ?if_revision=0", "PUT /heartbeat?lease=00aa"]
    assert first.json() == {
        "addresses": ["10.0.0.7"],
        "ports": [{"port": 80, "protocol": "tcp", "name": "http"}],
        "ttl": 3,
    }
    assert first.headers["Idempotency-Key"]
    assert folder.read_leases("oci-a") == {PATH: "00aa"}
    container.kill()
    gone = "DELETE ?reason=container_died&detail=its+process+ended+with+137&lease=00aa"
    eventually(lambda: asked(server, "DELETE") == [gone], PATIENCE_S)
    eventually(lambda: not list(folder.keys()), PATIENCE_S)


def test_a_farewell_is_said_until_a_server_takes_it(
    server: http_server.Server, folder: RecordDirectory, attend: Callable[[], Container], container: Container
) -> None:
    server.respond_with((201, {"lease": {"id": "00aa", "ttl": 30.0}}), NO_LEADER, NO_LEADER, NO_LEADER, (204, {}))
    attend()
    folder.write("oci-a", record(server, container))
    folder.notify("oci-a")
    eventually(lambda: folder.read_leases("oci-a"), PATIENCE_S)
    assert notify.report_stopped(folder, "oci-a")
    eventually(lambda: not list(folder.keys()), PATIENCE_S)
    assert set(asked(server, "DELETE")) == {"DELETE ?reason=deregistered&lease=00aa"}


@pytest.mark.parametrize("refusal", [(400, {"detail": "unknown reason"}), (409, {"detail": "not before level 3"})])
def test_a_cluster_of_older_versions_is_told_without_a_cause(
    server: http_server.Server,
    folder: RecordDirectory,
    attend: Callable[[], Container],
    container: Container,
    refusal: tuple[int, Any],
) -> None:
    server.respond_with((201, {"lease": {"id": "00aa", "ttl": 600.0}}))  # no heartbeat takes the refusal
    attend()
    notify.report_started(folder, "oci-a", record(server, container))
    eventually(lambda: folder.read_leases("oci-a"), PATIENCE_S)
    server.respond_with(refusal, (204, {}))
    notify.report_stopped(folder, "oci-a")
    eventually(lambda: not list(folder.keys()), PATIENCE_S)
    assert asked(server, "DELETE")[-1] == "DELETE ?lease=00aa"


def test_the_next_attendant_goes_on_under_the_same_lease(
    server: http_server.Server, folder: RecordDirectory, attend: Callable[[], Container], container: Container
) -> None:
    server.respond_with(CREATED, RENEWED)
    first = attend()
    notify.report_started(folder, "oci-a", record(server, container))
    eventually(lambda: folder.read_leases("oci-a"), PATIENCE_S)
    first.kill()
    first.wait()
    before = len(server.requests)
    attend()
    eventually(lambda: len(server.requests) > before, PATIENCE_S)
    assert asked(server)[before] == "PUT /heartbeat?lease=00aa"


def test_who_died_or_was_parted_while_none_attended_is_deregistered_by_the_next(
    server: http_server.Server, folder: RecordDirectory, attend: Callable[[], Container], container: Container
) -> None:
    server.respond_with((204, {}))
    folder.write("oci-dead", record(server, container, began=1))  # its pid is another's now
    folder.write_leases("oci-dead", {PATH: "00bb"}, 1)
    parted = record(server, container)
    folder.write("oci-parted", parted)
    folder.write_leases("oci-parted", {PATH: "00cc"}, parted.began)
    folder.mark_gone("oci-parted")
    attend()
    eventually(lambda: not list(folder.keys()), PATIENCE_S)
    leases = {line.rpartition("=")[2] for line in asked(server, "DELETE")}
    assert leases == {"00bb", "00cc"}
    assert container.poll() is None


def test_a_registration_that_was_lost_is_made_again_and_its_lease_noted(
    server: http_server.Server, folder: RecordDirectory, attend: Callable[[], Container], container: Container
) -> None:
    again = (201, {"lease": {"id": "00dd", "ttl": 0.6}})
    server.respond_with(CREATED, (404, {"detail": "no such instance"}), again, RENEWED)
    attend()
    notify.report_started(folder, "oci-a", record(server, container))
    eventually(lambda: folder.read_leases("oci-a") == {PATH: "00dd"}, PATIENCE_S)
    keys = [one.headers.get("Idempotency-Key") for one in server.requests if "if_revision=0" in one.path]
    assert len(set(keys)) == 2


def test_an_attempt_whose_outcome_is_unknown_is_repeated_under_its_key(
    server: http_server.Server, folder: RecordDirectory, attend: Callable[[], Container], container: Container
) -> None:
    server.respond_with((504, {"detail": "unknown"}), CREATED, RENEWED)
    attend()
    notify.report_started(folder, "oci-a", record(server, container))
    eventually(lambda: folder.read_leases("oci-a"), PATIENCE_S)
    assert len({one.headers["Idempotency-Key"] for one in server.requests[:2]}) == 1


def test_two_services_are_two_registrations_that_leave_together(
    server: http_server.Server, folder: RecordDirectory, attend: Callable[[], Container], container: Container
) -> None:
    server.respond_with(CREATED)
    attend()
    labels = {"discovery.service": "web,admin", "discovery.ttl": "60s"}
    notify.report_started(folder, "oci-a", record(server, container)._replace(labels=labels))
    eventually(lambda: len(folder.read_leases("oci-a")) == 2, PATIENCE_S)
    server.respond_with((204, {}))
    container.kill()
    eventually(lambda: not list(folder.keys()), PATIENCE_S)
    assert len(asked(server, "DELETE")) == 2


def test_a_record_that_is_none_is_named_and_removed_and_costs_the_others_nothing(
    server: http_server.Server, folder: RecordDirectory, attend: Callable[[], Container], container: Container
) -> None:
    server.respond_with(CREATED, RENEWED)
    Path(folder.file("oci-bad.json")).write_text("{")
    folder.write("oci-odd", record(server, container)._replace(labels={"discovery.service": "no name"}))
    folder.write("oci-a", record(server, container))
    attend()
    eventually(lambda: folder.read_leases("oci-a"), PATIENCE_S)
    eventually(lambda: "discovery.service must be" in folder.read_message("oci-odd"), PATIENCE_S)
    assert sorted(folder.keys()) == ["oci-a", "oci-odd"]
    assert "oci-bad.json is no record" in Path(folder.file("log")).read_text()


def test_only_one_attends_and_sigterm_ends_it_without_a_farewell(
    server: http_server.Server, folder: RecordDirectory, attend: Callable[[], Container], container: Container
) -> None:
    server.respond_with(CREATED, RENEWED)
    first = attend()
    assert attend().wait(PATIENCE_S) == 0
    notify.report_started(folder, "oci-a", record(server, container))
    eventually(lambda: folder.read_leases("oci-a"), PATIENCE_S)
    first.send_signal(signal.SIGTERM)
    assert first.wait(PATIENCE_S) == 0
    assert asked(server, "DELETE") == []
    assert list(folder.keys()) == ["oci-a"]


def test_it_may_open_as_many_files_as_it_needs(attend: Callable[[], Container]) -> None:
    soft, hard = resource.getrlimit(resource.RLIMIT_NOFILE)
    resource.setrlimit(resource.RLIMIT_NOFILE, (256, hard))
    try:
        pid = attend().pid
    finally:
        resource.setrlimit(resource.RLIMIT_NOFILE, (soft, hard))
    assert resource.prlimit(pid, resource.RLIMIT_NOFILE)[0] == min(hard, OPEN_FILES_WANTED)


def test_telling_starts_one_that_nobody_waits_for(
    server: http_server.Server, folder: RecordDirectory, container: Container
) -> None:
    server.respond_with(CREATED, RENEWED)
    notify.report_started(folder, "oci-a", record(server, container))
    eventually(lambda: folder.read_leases("oci-a"), PATIENCE_S)
    pid = int(Path(folder.file("attend.lock")).read_text())
    try:
        assert os.getsid(pid) == pid
        files = {os.readlink(f"/proc/{pid}/fd/{number}") for number in (0, 1, 2)}
        assert files == {"/dev/null"}
        assert os.readlink(f"/proc/{pid}/cwd") == "/"
    finally:
        os.kill(pid, signal.SIGKILL)
        os.waitpid(pid, 0)


def test_a_farewell_that_no_server_takes_ends_with_the_lease(folder: RecordDirectory, container: Container) -> None:
    said: list[str] = []
    gone = Record("web-0", {"discovery.service": "web"}, ["http://127.0.0.1:1"], pid=container.pid)
    one = TrackedContainer("oci-a", gone, folder, ClientPool(), said.append, {PATH: "00aa"})
    folder.write("oci-a", gone)
    one.finished = True
    again_s = one.deregister()
    assert again_s is not None
    one._deregister_deadline = 0.0  # its time is over
    assert one.deregister() is None
    assert list(folder.keys()) == []
    assert "the registration ends with its lease" in said[0]


@pytest.mark.parametrize(
    ("labels", "trouble"),
    [
        ({"discovery.address": "published"}, "is for engines that publish ports"),
        ({"discovery.address": "host"}, "set discovery.address"),
        ({}, "no address yet"),
    ],
)
def test_without_an_address_it_says_why_once_and_tries_again(
    folder: RecordDirectory, container: Container, labels: dict[str, str], trouble: str
) -> None:
    said: list[str] = []
    made = Record("a", {"discovery.service": "web"} | labels, ["http://127.0.0.1:1"], pid=container.pid)
    one = TrackedContainer("oci-a", made, folder, ClientPool(), said.append, {})
    delays = [one.step() for _ in range(8)]
    assert delays == sorted(delays)
    assert 0 < delays[0] < delays[-1] <= 2
    assert len(said) == 1
    assert trouble in said[0]


def test_a_folder_that_takes_no_more_costs_nobody_his_heartbeats(
    folder: RecordDirectory, container: Container, monkeypatch: pytest.MonkeyPatch
) -> None:
    def full(key: str, text: str) -> None:
        raise OSError(28, "No space left on device")

    monkeypatch.setattr(folder, "write_message", full)
    said: list[str] = []
    TrackedContainer("oci-a", Record("a", {}, [], pid=container.pid), folder, ClientPool(), said.append, {}).log("here")
    assert said == ["oci-a: here"]
