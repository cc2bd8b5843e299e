"""Live upgrade (SIGUSR2) of real nodes, without interrupting DNS."""

from __future__ import annotations

import json
import os
import signal
import subprocess
import sys
import threading
import time
from collections.abc import Iterator
from pathlib import Path

import pytest

from harness.cluster.nodes import HOST, Cluster, Node, free_port, running_cluster
from harness.waiting import eventually

NAME = "web.default"
DONE = "upgrade complete"


@pytest.fixture
def cluster(tmp_path: Path) -> Iterator[Cluster]:
    with running_cluster(tmp_path, workers=2) as cluster:
        yield cluster


class QueryLoad(threading.Thread):
    """A thread that sends DNS queries continuously and records the failures."""

    def __init__(self, node: Node) -> None:
        super().__init__(daemon=True)
        self.node, self.stopped = node, threading.Event()
        self.queries, self.failures = 0, []

    def run(self) -> None:
        while not self.stopped.is_set():
            self.queries += 1
            try:
                response = self.node.query(NAME)
                if "10.1.2.3" not in str(response):
                    self.failures.append(f"DNS: {response}")
            except (OSError, ValueError) as error:
                self.failures.append(f"DNS: {error!r}")


def upgrade(node: Node) -> None:
    before = node.log().count(DONE)
    os.kill(node.supervisor, signal.SIGUSR2)
    try:
        eventually(lambda: node.log().count(DONE) > before, 30, f"the upgrade of {node.id}")
    except TimeoutError as error:
        raise RuntimeError(f"{error}:\n{node.log()}") from error


def test_upgrade_replaces_every_process_without_losing_a_query(cluster: Cluster) -> None:
    node = cluster.leader()
    assert node.register("web", "a", address="10.1.2.3", ttl=None).status == 201
    supervisor, process, workers = node.supervisor, node.node_process(), node.worker_processes()
    load = QueryLoad(node)
    load.start()
    upgrade(node)
    load.stopped.set()
    load.join()
    assert node.process is not None
    assert node.process.poll() is None
    assert node.supervisor == supervisor
    assert node.node_process() != process
    assert len(node.worker_processes()) == 2
    assert not set(node.worker_processes()) & set(workers)
    assert load.queries > 100
    assert load.failures == []
    assert node.request("PUT", "kv/after", b"1").status == 200
    assert node.output().count("ready id=") == 1


def test_rolling_upgrade_keeps_accepting_writes(cluster: Cluster) -> None:
    for number, node in enumerate(cluster):
        upgrade(node)
        for other in cluster:
            assert eventually(lambda other=other, n=number: other.request("PUT", f"kv/{n}", b"1").status == 200)
    assert cluster.leader().request("GET", "cluster").json()["leader"]


def test_node_stops_gracefully_after_two_upgrades(cluster: Cluster) -> None:
    node = cluster.nodes[0]
    upgrade(node)
    upgrade(node)  # the handover must work repeatedly
    assert node.terminate() == 0


def test_broken_version_fails_preflight_and_changes_nothing(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    broken = tmp_path / "broken"
    broken.mkdir()
    monkeypatch.setenv("PYTHONPATH", str(broken))
    with running_cluster(tmp_path / "data", size=1) as cluster:
        node = cluster.nodes[0]
        process = node.node_process()
        (broken / "uvloop.py").write_text("raise ImportError('this version is broken')\n")
        os.kill(node.supervisor, signal.SIGUSR2)
        eventually(lambda: "failed its preflight check" in node.log(), 30, "the failure")
        assert "this version is broken" in node.log()
        assert node.node_process() == process
        (broken / "uvloop.py").unlink()
        upgrade(node)
        assert node.node_process() != process


def test_missing_xds_package_fails_preflight(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    (broken := tmp_path / "broken").mkdir()
    monkeypatch.setenv("PYTHONPATH", str(broken))
    with running_cluster(tmp_path / "data", size=1, options=["--xds", f"{HOST}:{free_port()}"]) as cluster:
        node = cluster.nodes[0]
        process = node.node_process()
        (broken / "google.py").touch()  # hides the package
        os.kill(node.supervisor, signal.SIGUSR2)
        eventually(lambda: "failed its preflight check" in node.log(), 30, "the failure")
        assert "install the package protobuf" in node.log()
        assert node.node_process() == process


def test_children_die_with_an_upgraded_supervisor(cluster: Cluster) -> None:
    node = cluster.nodes[0]
    upgrade(node)
    child_pids = [node.node_process(), *node.worker_processes()]
    os.kill(node.supervisor, signal.SIGKILL)
    deadline = time.monotonic() + 10
    while any(Path(f"/proc/{pid}").exists() for pid in child_pids):
        assert time.monotonic() < deadline
        time.sleep(0.02)
    assert node.process is not None
    node.process.wait()
    node.process = None


def upgrade_command(node: Node, *more: str) -> subprocess.CompletedProcess[str]:
    """Run ``discovery upgrade`` as an operator would on the node's host."""
    line = [str(Path(sys.executable).with_name("discovery")), "upgrade", "--data-dir", str(node.data), *more]
    return subprocess.run(line, capture_output=True, text=True, timeout=120, check=False)


def test_upgrade_command_waits_until_all_processes_are_replaced(cluster: Cluster) -> None:
    node = cluster.nodes[0]
    process, workers = node.node_process(), node.worker_processes()
    result = upgrade_command(node)
    assert (result.returncode, result.stderr) == (0, "")
    assert f"started node process {node.node_process()}\n" in result.stdout
    assert result.stdout.splitlines()[-1].startswith("done in")
    assert node.node_process() != process
    assert not set(node.worker_processes()) & set(workers)
    second = json.loads(upgrade_command(node, "--json").stdout)
    assert second["node"][1] == node.node_process()
    assert sorted(second["workers"][1]) == sorted(node.worker_processes())


def test_upgrade_command_reports_a_failed_preflight_and_a_missing_node(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    broken = tmp_path / "broken"
    broken.mkdir()
    before = os.environ.get("PYTHONPATH", "")
    monkeypatch.setenv("PYTHONPATH", f"{broken}:{before}")
    with running_cluster(tmp_path / "data", size=1) as cluster:
        node = cluster.nodes[0]
        process = node.node_process()
        (broken / "uvloop.py").write_text("raise ImportError('this version is broken')\n")
        failed = upgrade_command(node)
        assert failed.returncode == 1
        assert "the installed version failed its preflight check" in failed.stderr
        assert "nothing has changed" in failed.stderr
        assert node.node_process() == process
        node.terminate()
        missing = upgrade_command(node)
        assert (missing.returncode, "no node is running on the data directory" in missing.stderr) == (1, True)
