"""SIGHUP on a real node: options change without losing a DNS query, and an invalid file changes nothing."""

from __future__ import annotations

import os
import signal
from collections.abc import Iterator
from pathlib import Path

import pytest

from harness.cluster.nodes import Node, querying, running_node
from harness.waiting import eventually

TIMEOUT_S = 30.0


@pytest.fixture
def file(tmp_path: Path) -> Path:
    path = tmp_path / "discovery.toml"
    path.write_text("[dns]\nttl = 5\n")
    return path


@pytest.fixture
def configured(tmp_path: Path, file: Path) -> Iterator[Node]:
    with running_node(tmp_path, workers=2, options=("--config", str(file))) as node:
        yield node


def send_sighup(node: Node, message: str) -> None:
    os.kill(node.supervisor, signal.SIGHUP)
    eventually(lambda: message in node.log(), TIMEOUT_S, f"{message!r}; {node.log()}")


def test_reload_rejects_an_invalid_file_and_applies_options_without_losing_a_query(
    configured: Node, file: Path
) -> None:
    configured.register("web", "web-0", "10.0.0.7", ttl=None)
    workers, process = set(configured.worker_processes()), configured.node_process()
    file.write_text("[dns]\nttl = -1\n")
    error = "dns.ttl: must be a duration that is not negative (got -1)"
    send_sighup(configured, f"SIGHUP: reload failed, keeping the current configuration: {file}: {error}")
    refused = configured.request("PUT", "/v1/agent/reload")
    assert (refused.status, error in refused.body.decode()) == (500, True)
    file.write_text("[dns]\nttl = 5\n")
    send_sighup(configured, "SIGHUP: no option changed; reloading TLS certificates, if configured")
    assert (set(configured.worker_processes()), configured.node_process()) == (workers, process)

    with querying(configured, "web.default") as answers:
        file.write_text('zone = "another"\n[dns]\nttl = 2\n[log]\nformat = "json"\nlevel = "debug"\n')
        send_sighup(configured, "SIGHUP: dns.ttl, log.format, log.level changed; restart required for zone")
        eventually(
            lambda: not workers & set(configured.worker_processes()) and "reload complete" in configured.log(),
            TIMEOUT_S,
        )
    assert set(answers) == {"10.0.0.7"}
    assert [record.ttl for record in configured.query("web.default").message.rr] == [2]
    resolved = configured.request("GET", "resolve?name=web.default.svc.cluster.local").json()
    assert resolved["answers"][0]["ttl"] == 2
    assert configured.node_process() == process
    assert '"process": "node"' in configured.log(), "the node process also logs JSON"

    file.write_text(file.read_text().replace("ttl = 2", "ttl = 3"))
    assert configured.request("PUT", "/v1/agent/reload").status == 200
    assert "SIGHUP: dns.ttl changed" in configured.log()


def test_worker_is_restarted_and_node_can_stop_while_a_reload_reads_its_files(configured: Node, file: Path) -> None:
    file.unlink()
    os.mkfifo(file)  # reading lasts until the test closes it
    os.kill(configured.supervisor, signal.SIGHUP)
    with file.open("w") as pipe:
        workers = configured.worker_processes()
        os.kill(workers[0], signal.SIGKILL)
        eventually(lambda: set(configured.worker_processes()) - set(workers), TIMEOUT_S, "a new worker")
        pipe.write("[dns]\nttl = 2\n")
    eventually(lambda: "reload complete" in configured.log(), TIMEOUT_S)
    os.kill(configured.supervisor, signal.SIGHUP)
    with file.open("w"):
        os.kill(configured.supervisor, signal.SIGTERM)
        assert configured.process.wait(TIMEOUT_S) == 0
