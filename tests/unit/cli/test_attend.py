"""Who is attended to, and who waits for whom: the attendant in a thread, against servers that hang."""

from __future__ import annotations

import errno
import os
import queue
import socket
import tempfile
import threading
from collections.abc import Iterator
from pathlib import Path
from typing import Any

import pytest

from discovery.cli.attend import HookAgent
from discovery.containers.hooks.records import Record, RecordDirectory
from discovery.containers.hooks.tracked_container import IDLE_S, ClientPool, TrackedContainer
from discovery.containers.linux import liveness
from harness.cluster.nodes import eventually
from harness.fakes import http_server

PATIENCE_S = 30


@pytest.fixture
def folder() -> Iterator[RecordDirectory]:
    with tempfile.TemporaryDirectory() as path:  # short: a socket is bound in it
        yield RecordDirectory(path)


@pytest.fixture
def attendant(folder: RecordDirectory) -> Iterator[HookAgent]:
    made = HookAgent(folder, lambda text: None)
    told, stop = socket.socketpair()
    thread = threading.Thread(target=made.run, args=(told,))
    thread.start()
    yield made
    stop.close()
    thread.join()
    told.close()
    made._notifications.close()
    made._selector.close()


def record(name: str, **more: Any) -> Record:
    """Of a container that lives as long as this process."""
    alive = Record(name, {"discovery.service": "web"}, ["http://127.0.0.1:1"], pid=os.getpid())
    return alive._replace(**{"began": liveness.start_time(os.getpid())} | more)


def test_servers_that_are_away_hold_up_only_those_who_name_them(
    folder: RecordDirectory, attendant: HookAgent, monkeypatch: pytest.MonkeyPatch
) -> None:
    begun: queue.SimpleQueue[str] = queue.SimpleQueue()
    over = threading.Event()

    def turn(one: TrackedContainer) -> float:
        begun.put(one.key)
        if one.key == "oci-away":
            over.wait()
        return IDLE_S

    monkeypatch.setattr(TrackedContainer, "step", turn)
    monkeypatch.setattr(TrackedContainer, "deregister", turn)
    for key in ("oci-away", "oci-web"):
        folder.write(key, record(key, servers=[f"http://{key}"]))
        assert folder.notify(key)
        assert begun.get(timeout=PATIENCE_S) == key
    for key in ("oci-away", "oci-web"):
        assert folder.mark_gone(key)
        assert folder.notify(key)
        assert begun.get(timeout=PATIENCE_S) == key
    over.set()


def test_who_cannot_be_watched_for_want_of_descriptors_is_registered_all_the_same_and_watched_later(
    folder: RecordDirectory, attendant: HookAgent, monkeypatch: pytest.MonkeyPatch
) -> None:
    watch, tried = liveness.open_pidfd, threading.Event()

    def scarce(pid: int, began: int | None) -> int | None:
        if not tried.is_set():
            tried.set()
            raise OSError(errno.EMFILE, os.strerror(errno.EMFILE))
        return watch(pid, began)

    begun = threading.Event()
    monkeypatch.setattr(liveness, "open_pidfd", scarce)
    monkeypatch.setattr(TrackedContainer, "step", lambda one: begun.set() or IDLE_S)
    folder.write("oci-web", record("web"))
    assert folder.notify("oci-web")
    assert begun.wait(PATIENCE_S)
    eventually(lambda: "oci-web" in attendant._pidfds, PATIENCE_S)
    assert list(folder.keys()) == ["oci-web"]


def test_a_farewell_under_way_leaves_alone_who_is_told_anew_under_the_same_name(
    folder: RecordDirectory, attendant: HookAgent, server: http_server.Server
) -> None:
    space = liveness.netns_id("/proc/self/ns/net")
    assert space is not None
    web = record("web", servers=[server.url], addresses=("10.0.0.7",), pid=0, netns="/proc/self/ns/net", space=space)
    for began, lease in ((1, "00aa"), (2, "00bb")):
        server.respond_with((200, {"lease": {"id": lease, "ttl": 30.0}}))  # whoever says farewell may go, too
        folder.write("cni-web", web._replace(began=began))
        assert folder.notify("cni-web")
        eventually(lambda began=began: folder.read_leases("cni-web", began), PATIENCE_S)
        assert list(folder.read_leases("cni-web", began).values()) == [lease]
        if began == 1:
            server.respond_with((503, {"detail": "no leader"}))
            assert folder.mark_gone("cni-web")
            assert folder.notify("cni-web")
            eventually(lambda: "DELETE" in [one.method for one in server.requests], PATIENCE_S)
    assert {one.path.rpartition("=")[2] for one in server.requests if one.method == "DELETE"} == {"00aa"}
    assert list(folder.keys()) == ["cni-web"]


def test_who_lives_after_all_is_left_in_peace_by_a_farewell_that_no_server_took(
    folder: RecordDirectory, server: http_server.Server
) -> None:
    web = record("web", servers=[server.url], addresses=("10.0.0.7",))
    clients = ClientPool()
    one = TrackedContainer("cni-web", web, folder, clients, lambda text: None, {})
    server.respond_with((200, {"lease": {"id": "00aa", "ttl": 30.0}}))
    one.step()
    one.inactive = True
    server.respond_with((503, {"detail": "no leader"}))
    assert one.deregister() is not None
    one.reactivate()
    before = len(server.requests)
    assert one.deregister() is None
    assert (one.inactive, len(server.requests)) == (False, before)
    clients.client((server.url,), "").close()


def test_the_next_token_of_a_container_is_read_as_soon_as_its_file_has_it(
    server: http_server.Server, tmp_path: Path
) -> None:
    file = tmp_path / "token"
    file.write_text("first\n")
    with ClientPool().client((server.url,), str(file)) as client:
        client.get("/")
        file.write_text("next\n")
        client.get("/")
    assert [asked.headers["Authorization"] for asked in server.requests] == ["Bearer first", "Bearer next"]
