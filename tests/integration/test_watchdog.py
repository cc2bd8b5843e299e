"""A service manager's view of a real node: what it is told when, and what becomes of a process that hangs."""

from __future__ import annotations

import os
import re
import signal
import socket
import sys
import threading
from collections.abc import Iterator
from pathlib import Path

import pytest

from harness.cluster.nodes import Cluster, Node, eventually
from harness.cluster.processes import alive

IMPATIENT = Path(__file__).with_name("stand_ins") / "impatient.py"
PATIENCE_S = 60


class ServiceManager(threading.Thread):
    """The end of NOTIFY_SOCKET that systemd holds: keeps every line that it is told."""

    def __init__(self, path: Path) -> None:
        super().__init__(daemon=True)
        self.inbox = socket.socket(socket.AF_UNIX, socket.SOCK_DGRAM)
        self.inbox.bind(str(path))
        self.lines: list[str] = []

    def run(self) -> None:
        while data := self.inbox.recv(8192):
            self.lines += data.decode().splitlines()

    def until(self, line: str, times: int = 1) -> None:
        def told() -> bool:
            return sum(said.startswith(line) for said in self.lines) >= times

        eventually(told, PATIENCE_S, f"{times} times {line} among {self.lines}")

    def until_fed_again(self) -> None:
        self.until("WATCHDOG=1", self.lines.count("WATCHDOG=1") + 2)

    def close(self) -> None:
        with socket.socket(socket.AF_UNIX, socket.SOCK_DGRAM) as sock:
            sock.sendto(b"", self.inbox.getsockname())
        self.join()
        self.inbox.close()


@pytest.fixture
def manager(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> Iterator[ServiceManager]:
    found = ServiceManager(tmp_path / "notify")
    found.start()
    monkeypatch.setenv("NOTIFY_SOCKET", str(tmp_path / "notify"))
    monkeypatch.setenv("WATCHDOG_USEC", "2000000")
    yield found
    found.close()


@pytest.fixture
def node(tmp_path: Path, manager: ServiceManager) -> Iterator[Node]:
    found = Node("n1", tmp_path, workers=2, prefix=(sys.executable, "-P", str(IMPATIENT)))
    yield found.start()
    found.close()


def test_the_manager_hears_of_the_start_of_all_being_well_of_a_change_of_version_and_of_the_end(
    node: Node, manager: ServiceManager
) -> None:
    node.wait_ready(PATIENCE_S)
    manager.until("READY=1")
    assert manager.lines[:2] == ["STATUS=waiting for the node process to start", "EXTEND_TIMEOUT_USEC=60000000"]
    assert f"MAINPID={node.supervisor}" in manager.lines
    assert f"STATUS={node.output().strip()}" in manager.lines
    manager.until_fed_again()
    os.kill(node.supervisor, signal.SIGUSR2)
    manager.until("READY=1", 2)
    reloading, again = manager.lines.index("RELOADING=1"), len(manager.lines) - 1 - manager.lines[::-1].index("READY=1")
    assert reloading < again
    assert manager.lines[again + 1] == f"MAINPID={node.supervisor}"
    manager.until_fed_again()
    assert node.terminate(PATIENCE_S) == 0
    manager.until("STOPPING=1")


def test_a_process_that_hangs_is_replaced_and_dns_goes_on_meanwhile(node: Node, manager: ServiceManager) -> None:
    node.wait_ready(PATIENCE_S)
    assert node.register("web", "a", address="10.1.2.3", ttl=None).status == 201
    process, workers = node.node_process(), node.worker_processes()
    for pid in (process, workers[0]):
        os.kill(pid, signal.SIGSTOP)
    eventually(lambda: node.query("web.default").addresses == ["10.1.2.3"], PATIENCE_S, "an answer of the other worker")
    eventually(lambda: not alive(process), PATIENCE_S, "the end of the node process that hangs")
    eventually(lambda: len(new(node, workers)) == 1, PATIENCE_S, "a worker in the place of the one that hangs")
    eventually(lambda: node.request("GET", "/readyz").status == 200, PATIENCE_S, "the node is back")
    assert "node hangs: it gave no sign of life" in node.log()
    assert re.search(r"dns-[01] hangs: it gave no sign of life", node.log())
    manager.until_fed_again()


def new(node: Node, former: list[int]) -> list[int]:
    return [pid for pid in node.worker_processes() if pid not in former]


def test_without_a_quorum_nobody_hangs_and_the_start_may_take_as_long_as_it_takes(
    tmp_path: Path, manager: ServiceManager
) -> None:
    cluster = Cluster(tmp_path, 2)
    lonely = cluster.nodes[0]
    lonely.prefix = (sys.executable, "-P", str(IMPATIENT))
    try:
        process = lonely.start().node_process()
        manager.until("EXTEND_TIMEOUT_USEC", 3)
        manager.until("WATCHDOG=1", 10)
        assert lonely.node_process() == process
        assert "READY=1" not in manager.lines
        assert "hangs" not in lonely.log()
    finally:
        cluster.close()
