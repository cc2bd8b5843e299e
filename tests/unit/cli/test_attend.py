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

from discovery.cli.attend import Attendant
from discovery.containers.hooks.records import Folder, Record
from discovery.containers.hooks.tracked_container import FOREVER_S, Attended, Clients
from discovery.containers.linux import liveness
from harness.cluster.nodes import eventually
from harness.fakes import http_server

PATIENCE_S = 30


@pytest.fixture
def folder() -> Iterator[Folder]:
    with tempfile.TemporaryDirectory() as path:  # short: a socket is bound in it
        yield Folder(path)


@pytest.fixture
def attendant(folder: Folder) -> Iterator[Attendant]:
    made = Attendant(folder, lambda text: None)
    told, stop = socket.socketpair()
    thread = threading.Thread(target=made.run, args=(told,))
    thread.start()
    yield made
    stop.close()
    thread.join()
    told.close()
    made._pokes.close()
    made._selector.close()


def record(name: str, **more: Any) -> Record:
    """Of a container that lives as long as this process."""
    alive = Record(name, {"discovery.service": "web"}, ["http://127.0.0.1:1"], pid=os.getpid())
    return alive._replace(**{"began": liveness.began(os.getpid())} | more)


def test_servers_that_are_away_hold_up_only_those_who_name_them(
    folder: Folder, attendant: Attendant, monkeypatch: pytest.MonkeyPatch
) -> None:
    begun: queue.SimpleQueue[str] = queue.SimpleQueue()
    over = threading.Event()

    def turn(one: Attended) -> float:
        begun.put(one.key)
        if one.key == "oci-away":
            over.wait()
        return FOREVER_S

    monkeypatch.setattr(Attended, "step", turn)
    monkeypatch.setattr(Attended, "leave", turn)
    for key in ("oci-away", "oci-web"):
        folder.write(key, record(key, servers=[f"http://{key}"]))
        assert folder.poke(key)
        assert begun.get(timeout=PATIENCE_S) == key
    for key in ("oci-away", "oci-web"):
        assert folder.part(key)
        assert folder.poke(key)
        assert begun.get(timeout=PATIENCE_S) == key
    over.set()


def test_who_cannot_be_watched_for_want_of_descriptors_is_registered_all_the_same_and_watched_later(
    folder: Folder, attendant: Attendant, monkeypatch: pytest.MonkeyPatch
) -> None:
    watch, tried = liveness.watch, threading.Event()

    def scarce(pid: int, began: int | None) -> int | None:
        if not tried.is_set():
            tried.set()
            raise OSError(errno.EMFILE, os.strerror(errno.EMFILE))
        return watch(pid, began)

    begun = threading.Event()
    monkeypatch.setattr(liveness, "watch", scarce)
    monkeypatch.setattr(Attended, "step", lambda one: begun.set() or FOREVER_S)
    folder.write("oci-web", record("web"))
    assert folder.poke("oci-web")
    assert begun.wait(PATIENCE_S)
    eventually(lambda: "oci-web" in attendant._watched, PATIENCE_S)
    assert list(folder.keys()) == ["oci-web"]


def test_a_farewell_under_way_leaves_alone_who_is_told_anew_under_the_same_name(
    folder: Folder, attendant: Attendant, server: http_server.Server
) -> None:
    space = liveness.network("/proc/self/ns/net")
    assert space is not None
    web = record("web", servers=[server.url], addresses=("10.0.0.7",), pid=0, netns="/proc/self/ns/net", space=space)
    for began, lease in ((1, "00aa"), (2, "00bb")):
        server.will_answer((200, {"lease": {"id": lease, "ttl": 30.0}}))  # whoever says farewell may go, too
        folder.write("cni-web", web._replace(began=began))
        assert folder.poke("cni-web")
        eventually(lambda began=began: folder.leases("cni-web", began), PATIENCE_S)
        assert list(folder.leases("cni-web", began).values()) == [lease]
        if began == 1:
            server.will_answer((503, {"detail": "no leader"}))
            assert folder.part("cni-web")
            assert folder.poke("cni-web")
            eventually(lambda: "DELETE" in [one.method for one in server.asked], PATIENCE_S)
    assert {one.path.rpartition("=")[2] for one in server.asked if one.method == "DELETE"} == {"00aa"}
    assert list(folder.keys()) == ["cni-web"]


def test_who_lives_after_all_is_left_in_peace_by_a_farewell_that_no_server_took(
    folder: Folder, server: http_server.Server
) -> None:
    web = record("web", servers=[server.url], addresses=("10.0.0.7",))
    clients = Clients()
    one = Attended("cni-web", web, folder, clients, lambda text: None, {})
    server.will_answer((200, {"lease": {"id": "00aa", "ttl": 30.0}}))
    one.step()
    one.away = True
    server.will_answer((503, {"detail": "no leader"}))
    assert one.leave() is not None
    one.back()
    before = len(server.asked)
    assert one.leave() is None
    assert (one.away, len(server.asked)) == (False, before)
    clients.client((server.url,), "").close()


def test_the_next_token_of_a_container_is_read_as_soon_as_its_file_has_it(
    server: http_server.Server, tmp_path: Path
) -> None:
    file = tmp_path / "token"
    file.write_text("first\n")
    with Clients().client((server.url,), str(file)) as client:
        client.get("/")
        file.write_text("next\n")
        client.get("/")
    assert [asked.headers["Authorization"] for asked in server.asked] == ["Bearer first", "Bearer next"]
