"""The attendant in a thread: isolation between containers, and races between registration and deregistration."""

import errno
import logging
import os
import queue
import socket
import tempfile
import threading
from collections.abc import Iterator
from pathlib import Path
from typing import Any

import pytest

from discovery.client import profile
from discovery.containers.linux import liveness
from discovery.integrations.hooks.attendant import Attendant
from discovery.integrations.hooks.records import Record, RecordDirectory
from discovery.integrations.hooks.tracked_container import IDLE_S, ClientPool, TrackedContainer
from harness.fakes import http_server
from harness.waiting import eventually

TIMEOUT_S = 30


@pytest.fixture
def records() -> Iterator[RecordDirectory]:
    with tempfile.TemporaryDirectory() as path:  # short, because a Unix socket is bound in it
        yield RecordDirectory(path)


@pytest.fixture
def attendant(records: RecordDirectory) -> Iterator[Attendant]:
    agent = Attendant(records, lambda text, level: None)
    stop_reader, stop_writer = socket.socketpair()
    thread = threading.Thread(target=agent.run, args=(stop_reader,))
    thread.start()
    yield agent
    stop_writer.close()
    thread.join()
    stop_reader.close()
    agent._notifications.close()
    agent._selector.close()


def record(name: str, **fields: Any) -> Record:
    """Return a record whose container process is the test process."""
    base = Record(name, {"discovery.service": "web"}, ["http://127.0.0.1:1"], pid=os.getpid())
    return base._replace(**{"began": liveness.start_time(os.getpid())} | fields)


def test_unreachable_servers_delay_only_their_own_containers(
    records: RecordDirectory, attendant: Attendant, monkeypatch: pytest.MonkeyPatch
) -> None:
    """With shared threads, one server list's timeouts would let the other containers' leases expire."""
    calls: queue.SimpleQueue[str] = queue.SimpleQueue()
    release = threading.Event()

    def fake_step(tracked: TrackedContainer) -> float:
        calls.put(tracked.key)
        if tracked.key == "oci-away":
            release.wait()
        return IDLE_S

    monkeypatch.setattr(TrackedContainer, "step", fake_step)
    monkeypatch.setattr(TrackedContainer, "deregister", fake_step)
    for key in ("oci-away", "oci-web"):
        records.write(key, record(key, servers=[f"http://{key}"]))
        assert records.notify(key)
        assert calls.get(timeout=TIMEOUT_S) == key
    for key in ("oci-away", "oci-web"):
        assert records.mark_gone(key)
        assert records.notify(key)
        assert calls.get(timeout=TIMEOUT_S) == key
    release.set()


def test_container_is_registered_and_watched_later_when_descriptors_run_out(
    records: RecordDirectory, attendant: Attendant, monkeypatch: pytest.MonkeyPatch
) -> None:
    open_pidfd, tried = liveness.open_pidfd, threading.Event()

    def fail_once(pid: int, start_time: int | None) -> int | None:
        if not tried.is_set():
            tried.set()
            raise OSError(errno.EMFILE, os.strerror(errno.EMFILE))
        return open_pidfd(pid, start_time)

    stepped = threading.Event()
    monkeypatch.setattr(liveness, "open_pidfd", fail_once)
    monkeypatch.setattr(TrackedContainer, "step", lambda tracked: stepped.set() or IDLE_S)
    records.write("oci-web", record("web"))
    assert records.notify("oci-web")
    assert stepped.wait(TIMEOUT_S)
    eventually(lambda: "oci-web" in attendant._pidfds, TIMEOUT_S)
    assert list(records.keys()) == ["oci-web"]


def test_pending_deregistration_does_not_affect_new_container_with_same_key(
    records: RecordDirectory, attendant: Attendant, server: http_server.Server
) -> None:
    space = liveness.netns_id("/proc/self/ns/net")
    assert space is not None
    web = record("web", servers=[server.url], addresses=("10.0.0.7",), pid=0, netns="/proc/self/ns/net", space=space)
    for began, lease in ((1, "00aa"), (2, "00bb")):
        server.respond_with((200, {"lease": {"id": lease, "ttl": 30.0}}))  # also lets the pending DELETE succeed
        records.write("cni-web", web._replace(began=began))
        assert records.notify("cni-web")
        eventually(lambda began=began: records.read_leases("cni-web", began), TIMEOUT_S)
        assert list(records.read_leases("cni-web", began).values()) == [lease]
        if began == 1:
            server.respond_with((503, {"detail": "no leader"}))
            assert records.mark_gone("cni-web")
            assert records.notify("cni-web")
            eventually(lambda: "DELETE" in [request.method for request in server.requests], TIMEOUT_S)
    assert {request.path.rpartition("=")[2] for request in server.requests if request.method == "DELETE"} == {"00aa"}
    assert list(records.keys()) == ["cni-web"]


def test_reactivation_cancels_failing_deregistration(records: RecordDirectory, server: http_server.Server) -> None:
    web = record("web", servers=[server.url], addresses=("10.0.0.7",))
    clients = ClientPool()
    tracked = TrackedContainer("cni-web", web, records, clients, lambda text, level: None, {})
    server.respond_with((200, {"lease": {"id": "00aa", "ttl": 30.0}}))
    tracked.step()
    tracked.inactive = True
    server.respond_with((503, {"detail": "no leader"}))
    assert tracked.deregister() is not None
    tracked.inactive = False
    before = len(server.requests)
    assert tracked.deregister() is None
    assert (tracked.inactive, len(server.requests)) == (False, before)
    clients.client((server.url,), "").close()


def test_rotated_token_file_is_used_for_next_request(server: http_server.Server, tmp_path: Path) -> None:
    file = tmp_path / "token"
    file.write_text("first\n")
    with ClientPool().client((server.url,), str(file)) as client:
        client.get("/")
        file.write_text("next\n")
        client.get("/")
    assert [request.headers["Authorization"] for request in server.requests] == ["Bearer first", "Bearer next"]


def use_profile(server: http_server.Server, folder: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    (folder / "token").write_text("of-the-profile\n")
    profile.write(folder / "client.toml", profile.Profile((server.url,), token_file=folder / "token"))
    monkeypatch.setenv(profile.VARIABLE, str(folder / "client.toml"))


def test_record_without_settings_uses_a_profile_that_appears_later(
    server: http_server.Server, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    clients = ClientPool()
    assert clients.client((), "").token == ""
    use_profile(server, tmp_path, monkeypatch)
    with clients.client((), "") as client:
        client.get("/")
    assert [request.headers["Authorization"] for request in server.requests] == ["Bearer of-the-profile"]


def test_token_of_the_profile_does_not_go_to_other_servers(
    server: http_server.Server, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    use_profile(server, tmp_path, monkeypatch)
    with http_server.server() as other, ClientPool().client((other.url,), "") as client:
        client.get("/")
    assert "Authorization" not in other.requests[0].headers


def test_invalid_profile_is_the_reason_for_a_retry(
    records: RecordDirectory, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    (tmp_path / "client.toml").write_text("servers = =")
    monkeypatch.setenv(profile.VARIABLE, str(tmp_path / "client.toml"))
    messages: list[str] = []
    web = record("web", servers=[], addresses=("10.0.0.7",))
    assert (
        TrackedContainer("cni-web", web, records, ClientPool(), lambda text, level: messages.append(text), {}).step()
        < IDLE_S
    )
    assert "invalid client profile" in messages[0]


def test_lease_of_a_previous_attendant_is_renewed_within_its_own_ttl(
    records: RecordDirectory, server: http_server.Server
) -> None:
    web, clients = record("web", servers=[server.url], addresses=("10.0.0.7",)), ClientPool()
    leases = {"/api/v1/namespaces/default/services/web/instances/web": "00aa"}
    server.respond_with((200, {"ttl": 3.0, "remaining": 3.0}))
    assert TrackedContainer("cni-web", web, records, clients, lambda text, level: None, leases).step() <= 1.0
    clients.client((server.url,), "").close()


@pytest.mark.parametrize(
    ("response", "expected"),
    [((200, {"lease": {"id": "00aa", "ttl": 30.0}}), logging.INFO), ((503, {"detail": "no leader"}), logging.WARNING)],
)
def test_registration_is_a_warning_only_if_it_fails(records, server, response, expected):
    web = record("web", servers=[server.url], addresses=("10.0.0.7",))
    clients = ClientPool()
    levels = []
    server.respond_with(response)
    TrackedContainer("cni-web", web, records, clients, lambda text, level: levels.append(level), {}).step()
    clients.close()
    assert levels == [expected]
