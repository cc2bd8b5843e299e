"""SIGHUP on a real node: options change without losing a DNS query, and an invalid file changes nothing."""

import contextlib
import json
import os
import re
import signal
from collections.abc import Iterator
from pathlib import Path

import pytest

from harness.cluster.edges import Edge
from harness.cluster.nodes import Node, querying, running_cluster, running_node
from harness.cluster.processes import children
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
        file.write_text('zone = "another"\n[dns]\nservice_ttl = 2\n[log]\nformat = "json"\nlevel = "debug"\n')
        send_sighup(configured, "SIGHUP: dns.service_ttl, log.format, log.level changed; restart required for zone")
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
    assert "SIGHUP: dns.service_ttl changed" in configured.log()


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


def signal_masks(status: str) -> int:
    """Return the signals that a process blocks or ignores, from the text of ``/proc/PID/status``."""
    blocked, ignored = re.findall(r"Sig(?:Blk|Ign):\s+([0-9a-f]+)", status)
    return int(blocked, 16) | int(ignored, 16)


SIGHUP_BIT = 1 << (signal.SIGHUP - 1)


def send_sighup_to_all_until(daemon: Node, message: str) -> None:
    """Keep signaling the supervisor and its children, as ``systemctl kill`` does, until the log has the message."""

    def has_logged() -> bool:
        assert daemon.process is not None
        assert daemon.process.poll() is None, daemon.log()
        for pid in (daemon.supervisor, *children(daemon.supervisor)):
            with contextlib.suppress(ProcessLookupError):
                os.kill(pid, signal.SIGHUP)
        return message in daemon.log()

    eventually(has_logged, 2 * TIMEOUT_S, message)


def wait_until_importing(daemon: Node) -> None:
    """Wait until the interpreter has started, and the command loads its first library."""
    maps = Path(f"/proc/{daemon.supervisor}/maps")
    while "msgspec" not in maps.read_text():
        assert daemon.process is not None
        assert daemon.process.poll() is None, daemon.log()


@pytest.mark.parametrize("role", ["node", "edge"])
@pytest.mark.long
def test_sighup_ends_no_process_during_the_start_or_an_upgrade(role: str, open_node: Node, tmp_path: Path) -> None:
    with contextlib.closing(
        Node("n1", tmp_path) if role == "node" else Edge("e1", tmp_path, follow=[open_node.url])
    ) as daemon:
        wait_until_importing(daemon.start())
        send_sighup_to_all_until(daemon, "ready id=")
        os.kill(daemon.supervisor, signal.SIGUSR2)
        send_sighup_to_all_until(daemon, "upgrade complete")
        assert "(SIGHUP)" not in daemon.log()
        assert " ERROR " not in daemon.log()


def test_reload_requested_during_the_start_is_not_lost(tmp_path: Path, file: Path) -> None:
    with contextlib.closing(Node("n1", tmp_path, options=("--config", str(file)))) as node:
        wait_until_importing(node.start())
        send_sighup(node, "SIGHUP: no option changed")


def test_script_check_does_not_inherit_the_protection_from_sighup(tmp_path: Path) -> None:
    services, status = tmp_path / "services", tmp_path / "status"
    services.mkdir()
    check = {"args": ["cp", "/proc/self/status", str(status)], "interval": "1s"}
    (services / "web.json").write_text(json.dumps({"service": {"name": "web", "check": check}}))
    with running_node(tmp_path, options=("--services-dir", str(services), "--checks-scripts")):
        eventually(lambda: "SigCgt" in status.read_text(), TIMEOUT_S, "the script")
    assert not signal_masks(status.read_text()) & SIGHUP_BIT


def test_reload_applies_on_a_node_that_started_without_a_quorum(tmp_path: Path, file: Path) -> None:
    with running_cluster(tmp_path, size=2, options=("--config", str(file))) as cluster:
        node = cluster.leader()
        node.register("web", "web-0", "10.0.0.7", ttl=None)
        node.terminate()
        cluster.close()
        node.start()
        eventually(lambda: node.query("web.default").addresses == ["10.0.0.7"], TIMEOUT_S, "the stored state")
        file.write_text("[dns]\nttl = 9\nservice_ttl = 9\n")
        send_sighup(node, "reload complete")
        assert node.query("web.default").message.a.ttl == 9
