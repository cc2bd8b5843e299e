"""SIGHUP on a real node: options change without a lost answer, and a broken file changes nothing."""

from __future__ import annotations

import os
import signal
import threading
from collections.abc import Iterator
from pathlib import Path

import pytest

from harness.cluster.nodes import Node, eventually

WITHIN_S = 30.0


@pytest.fixture
def file(tmp_path: Path) -> Path:
    place = tmp_path / "discovery.toml"
    place.write_text("[dns]\nttl = 5\n")
    return place


@pytest.fixture
def node(tmp_path: Path, file: Path) -> Iterator[Node]:
    node = Node("n1", tmp_path, workers=2, options=("--config", str(file)))
    try:
        yield node.start().wait_ready()
    finally:
        node.close()


def hang_up(node: Node, said: str) -> None:
    os.kill(node.supervisor, signal.SIGHUP)
    eventually(lambda: said in node.log(), WITHIN_S, f"{said!r}; {node.log()}")


class Asking(threading.Thread):
    """Asks without a pause until it is told to end."""

    def __init__(self, node: Node) -> None:
        super().__init__(daemon=True)
        self.node, self.ended = node, threading.Event()
        self.answers: list[str] = []

    def run(self) -> None:
        while not self.ended.is_set():
            try:
                self.answers.append(",".join(self.node.query("web.default").addresses))
            except OSError as error:
                self.answers.append(repr(error))


def test_options_change_while_the_node_runs_and_no_answer_is_lost(node: Node, file: Path) -> None:
    node.register("web", "web-0", "10.0.0.7", ttl=None)
    workers, process = set(node.worker_processes()), node.node_process()
    asking = Asking(node)
    asking.start()
    file.write_text('zone = "another"\n[dns]\nttl = 2\n[log]\nformat = "json"\nlevel = "debug"\n')
    hang_up(node, "SIGHUP: dns.ttl, log.format, log.level changed; zone waits for a restart")
    eventually(lambda: not workers & set(node.worker_processes()) and "DNS has the new" in node.log(), WITHIN_S)
    asking.ended.set()
    asking.join()
    assert set(asking.answers) == {"10.0.0.7"}
    assert [record.ttl for record in node.query("web.default").message.rr] == [2]
    resolved = node.request("GET", "resolve?name=web.default.svc.cluster.local").json()
    assert resolved["answers"][0]["ttl"] == 2
    assert node.node_process() == process
    assert '"process": "node"' in node.log(), "the node process speaks JSON too"


def test_a_broken_file_is_named_and_changes_nothing(node: Node, file: Path) -> None:
    processes = {*node.worker_processes(), node.node_process()}
    file.write_text("[dns]\nttl = -1\n")
    hang_up(node, f"SIGHUP: no option has changed: {file}: dns.ttl: must be 0..2147483647 (got -1)")
    file.write_text("[dns]\nttl = 5\n")
    hang_up(node, "SIGHUP: no option changed; certificates")
    assert {*node.worker_processes(), node.node_process()} == processes
