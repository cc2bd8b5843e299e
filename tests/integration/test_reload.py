"""SIGHUP on a real node: options change without losing a DNS query, and an invalid file changes nothing."""

from __future__ import annotations

import os
import signal
import threading
from collections.abc import Iterator
from pathlib import Path

import pytest

from harness.cluster.nodes import Node
from harness.waiting import eventually

TIMEOUT_S = 30.0


@pytest.fixture
def file(tmp_path: Path) -> Path:
    path = tmp_path / "discovery.toml"
    path.write_text("[dns]\nttl = 5\n")
    return path


@pytest.fixture
def node(tmp_path: Path, file: Path) -> Iterator[Node]:
    node = Node("n1", tmp_path, workers=2, options=("--config", str(file)))
    try:
        yield node.start().wait_ready()
    finally:
        node.close()


def send_sighup(node: Node, message: str) -> None:
    os.kill(node.supervisor, signal.SIGHUP)
    eventually(lambda: message in node.log(), TIMEOUT_S, f"{message!r}; {node.log()}")


class QueryLoad(threading.Thread):
    """A thread that sends DNS queries continuously until ``stopped`` is set."""

    def __init__(self, node: Node) -> None:
        super().__init__(daemon=True)
        self.node, self.stopped = node, threading.Event()
        self.answers: list[str] = []

    def run(self) -> None:
        while not self.stopped.is_set():
            try:
                self.answers.append(",".join(self.node.query("web.default").addresses))
            except OSError as error:
                self.answers.append(repr(error))


def test_reload_applies_options_without_losing_a_query(node: Node, file: Path) -> None:
    node.register("web", "web-0", "10.0.0.7", ttl=None)
    workers, process = set(node.worker_processes()), node.node_process()
    load = QueryLoad(node)
    load.start()
    file.write_text('zone = "another"\n[dns]\nttl = 2\n[log]\nformat = "json"\nlevel = "debug"\n')
    send_sighup(node, "SIGHUP: dns.ttl, log.format, log.level changed; restart required for zone")
    eventually(lambda: not workers & set(node.worker_processes()) and "reload complete" in node.log(), TIMEOUT_S)
    load.stopped.set()
    load.join()
    assert set(load.answers) == {"10.0.0.7"}
    assert [record.ttl for record in node.query("web.default").message.rr] == [2]
    resolved = node.request("GET", "resolve?name=web.default.svc.cluster.local").json()
    assert resolved["answers"][0]["ttl"] == 2
    assert node.node_process() == process
    assert '"process": "node"' in node.log(), "the node process also logs JSON"


def test_reload_of_an_invalid_file_logs_the_error_and_changes_nothing(node: Node, file: Path) -> None:
    processes = {*node.worker_processes(), node.node_process()}
    file.write_text("[dns]\nttl = -1\n")
    error = "dns.ttl: must be a duration that is not negative (got -1)"
    send_sighup(node, f"SIGHUP: reload failed, keeping the current configuration: {file}: {error}")
    file.write_text("[dns]\nttl = 5\n")
    send_sighup(node, "SIGHUP: no option changed; reloading TLS certificates, if configured")
    assert {*node.worker_processes(), node.node_process()} == processes


def test_worker_is_restarted_and_node_can_stop_while_a_reload_reads_its_files(node: Node, file: Path) -> None:
    file.unlink()
    os.mkfifo(file)  # reading lasts until the test closes it
    os.kill(node.supervisor, signal.SIGHUP)
    with file.open("w") as pipe:
        workers = node.worker_processes()
        os.kill(workers[0], signal.SIGKILL)
        eventually(lambda: set(node.worker_processes()) - set(workers), TIMEOUT_S, "a new worker")
        pipe.write("[dns]\nttl = 2\n")
    eventually(lambda: "reload complete" in node.log(), TIMEOUT_S)
    os.kill(node.supervisor, signal.SIGHUP)
    with file.open("w"):
        os.kill(node.supervisor, signal.SIGTERM)
        assert node.process.wait(TIMEOUT_S) == 0
