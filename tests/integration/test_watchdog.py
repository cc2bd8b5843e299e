"""A real node under a service manager: its sd_notify messages, and the replacement of hung processes."""

import os
import re
import signal
import socket
import sys
import threading
from collections.abc import Iterator
from pathlib import Path

import pytest

from harness.cluster.nodes import Cluster, Node
from harness.cluster.processes import alive
from harness.waiting import eventually

SHORT_DEADLINE = Path(__file__).with_name("stand_ins") / "short_deadline.py"
TIMEOUT_S = 60


class ServiceManager(threading.Thread):
    """A fake systemd that records every line sent to NOTIFY_SOCKET."""

    def __init__(self, path: Path) -> None:
        super().__init__(daemon=True)
        self.inbox = socket.socket(socket.AF_UNIX, socket.SOCK_DGRAM)
        self.inbox.bind(str(path))
        self.lines: list[str] = []

    def run(self) -> None:
        while data := self.inbox.recv(8192):
            self.lines += data.decode().splitlines()

    def until(self, line: str, times: int = 1) -> None:
        def received() -> bool:
            return sum(message.startswith(line) for message in self.lines) >= times

        eventually(received, TIMEOUT_S, f"{times} times {line} among {self.lines}")

    def until_pinged_again(self) -> None:
        self.until("WATCHDOG=1", self.lines.count("WATCHDOG=1") + 2)

    def close(self) -> None:
        with socket.socket(socket.AF_UNIX, socket.SOCK_DGRAM) as sock:
            sock.sendto(b"", self.inbox.getsockname())
        self.join()
        self.inbox.close()


@pytest.fixture
def manager(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> Iterator[ServiceManager]:
    service_manager = ServiceManager(tmp_path / "notify")
    service_manager.start()
    monkeypatch.setenv("NOTIFY_SOCKET", str(tmp_path / "notify"))
    monkeypatch.setenv("WATCHDOG_USEC", "2000000")
    yield service_manager
    service_manager.close()


@pytest.fixture
def managed(tmp_path: Path, manager: ServiceManager) -> Iterator[Node]:
    server = Node("n1", tmp_path, workers=2, prefix=(sys.executable, "-P", str(SHORT_DEADLINE)))
    yield server.start()
    server.close()


def test_manager_is_notified_of_start_watchdog_upgrade_and_stop(managed: Node, manager: ServiceManager) -> None:
    managed.wait_ready(TIMEOUT_S)
    manager.until("READY=1")
    assert manager.lines[:2] == ["STATUS=waiting for the node process to start", "EXTEND_TIMEOUT_USEC=60000000"]
    assert f"MAINPID={managed.supervisor}" in manager.lines
    assert f"STATUS={managed.output().strip()}" in manager.lines
    manager.until_pinged_again()
    os.kill(managed.supervisor, signal.SIGUSR2)
    manager.until("READY=1", 2)
    reloading, again = manager.lines.index("RELOADING=1"), len(manager.lines) - 1 - manager.lines[::-1].index("READY=1")
    assert reloading < again
    assert manager.lines[again + 1] == f"MAINPID={managed.supervisor}"
    manager.until_pinged_again()
    assert managed.terminate(TIMEOUT_S) == 0
    manager.until("STOPPING=1")


def test_hung_processes_are_replaced_while_dns_keeps_serving(managed: Node, manager: ServiceManager) -> None:
    """Without liveness checks, a hung worker would keep its share of the queries while the registry is idle."""
    managed.wait_ready(TIMEOUT_S)
    assert managed.register("web", "a", address="10.1.2.3", ttl=None).status == 201
    process, workers = managed.node_process(), managed.worker_processes()
    for pid in (process, workers[0]):
        os.kill(pid, signal.SIGSTOP)
    eventually(lambda: managed.query("web.default").addresses == ["10.1.2.3"], TIMEOUT_S, "the other worker's response")
    eventually(lambda: not alive(process), TIMEOUT_S, "the exit of the hung node process")
    eventually(lambda: len(new_workers(managed, workers)) == 1, TIMEOUT_S, "a replacement for the hung worker")
    eventually(lambda: managed.request("GET", "/readyz").status == 200, TIMEOUT_S, "readiness")
    assert "node has been unresponsive for" in managed.log()
    assert re.search(r"dns-[01] has been unresponsive for", managed.log())
    manager.until_pinged_again()


def new_workers(node: Node, old_pids: list[int]) -> list[int]:
    return [pid for pid in node.worker_processes() if pid not in old_pids]


def test_node_without_quorum_is_not_treated_as_hung(tmp_path: Path, manager: ServiceManager) -> None:
    cluster = Cluster(tmp_path, 2)
    node = cluster.nodes[0]
    node.prefix = (sys.executable, "-P", str(SHORT_DEADLINE))
    try:
        process = node.start().node_process()
        manager.until("EXTEND_TIMEOUT_USEC", 3)
        manager.until("WATCHDOG=1", 10)
        assert node.node_process() == process
        assert "READY=1" not in manager.lines
        assert "unresponsive" not in node.log()
    finally:
        cluster.close()
