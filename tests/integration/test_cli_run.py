"""``discovery run`` against three real nodes: what DNS says while a command lives, drains, dies."""

from __future__ import annotations

import os
import shutil
import signal
import subprocess
import sys
import time
from collections.abc import Callable, Iterator
from contextlib import suppress
from pathlib import Path

import pytest

from harness.cluster.nodes import Cluster, Node, eventually, running_cluster

Run = Callable[..., subprocess.Popen[bytes]]


@pytest.fixture(scope="module")
def cluster(tmp_path_factory: pytest.TempPathFactory) -> Iterator[Cluster]:
    with running_cluster(tmp_path_factory.mktemp("cluster")) as cluster:
        yield cluster


@pytest.fixture
def run(tmp_path: Path) -> Iterator[Run]:
    """Starts ``discovery run SERVICE … -- COMMAND`` with the servers in that order."""
    started: list[subprocess.Popen[bytes]] = []

    def start(
        servers: list[str], service: str, *command: str, ttl: float = 6, options: tuple[str, ...] = ()
    ) -> subprocess.Popen[bytes]:
        line = [
            sys.executable,
            "-P",
            "-m",
            "discovery",
            "run",
            service,
            "--address",
            "127.0.0.1",
            "--port",
            "http=8080",
        ]
        line += ["--id", "a", "--ttl", str(ttl), *options]
        line += [word for server in servers for word in ("--server", server)]
        with (tmp_path / "err").open("ab") as err:
            started.append(
                subprocess.Popen(
                    [*line, "--", *command], stdin=subprocess.DEVNULL, stdout=err, stderr=err, start_new_session=True
                )
            )
        return started[-1]

    yield start
    for process in started:
        with suppress(ProcessLookupError):
            os.killpg(process.pid, signal.SIGKILL)
        process.wait()


def known(node: Node, service: str) -> bool:
    return node.query(f"{service}.default").rcode == "NOERROR"


def everywhere(cluster: Cluster, service: str, there: bool) -> None:
    eventually(lambda: all(known(node, service) == there for node in cluster.running), 60, f"{service}: {there}")


def events(node: Node, service: str) -> list[str]:
    found = node.request("GET", f"events?service={service}").json()["events"]
    return [event["kind"] for event in found]


def lease(node: Node, service: str) -> str:
    instance = node.request("GET", f"namespaces/default/services/{service}/instances/a").json()
    return str(instance["lease"]["id"])


def test_all_nodes_answer_address_and_service_records_while_it_runs(cluster: Cluster, run: Run) -> None:
    process = run(cluster.urls, "running", "sleep", "60")
    everywhere(cluster, "running", True)
    for node in cluster:
        assert node.query("running.default").addresses == ["127.0.0.1"]
        assert node.query("_http._tcp.running.default", "SRV").answers[0].startswith("0 1 8080 ")
    process.send_signal(signal.SIGTERM)
    assert process.wait(60) == 128 + signal.SIGTERM
    everywhere(cluster, "running", False)


def test_heartbeats_keep_it_beyond_its_ttl(cluster: Cluster, run: Run) -> None:
    run(cluster.urls, "kept", "sleep", "60", ttl=3)
    everywhere(cluster, "kept", True)
    watched_until = time.monotonic() + 6
    while time.monotonic() < watched_until:
        assert all(known(node, "kept") for node in cluster)
    assert events(cluster.nodes[0], "kept") == ["registered"]


def test_a_command_that_ends_leaves_dns_at_once(cluster: Cluster, run: Run, tmp_path: Path) -> None:
    end = tmp_path / "end"
    process = run(cluster.urls, "ending", "sh", "-c", f"until [ -e {end} ]; do sleep 0.05; done; exit 7", ttl=60)
    everywhere(cluster, "ending", True)
    end.touch()
    assert process.wait(60) == 7
    everywhere(cluster, "ending", False)
    assert events(cluster.nodes[0], "ending")[-1] in ("deregistered", "drained")


def test_kill_9_of_wrapper_and_command_leaves_dns_with_the_ttl(cluster: Cluster, run: Run) -> None:
    process = run(cluster.urls, "killed", "sleep", "60", ttl=3)
    everywhere(cluster, "killed", True)
    os.killpg(process.pid, signal.SIGKILL)
    everywhere(cluster, "killed", False)
    assert events(cluster.nodes[0], "killed") == ["registered", "expired"]


def test_sigterm_takes_it_out_of_dns_before_the_command_hears_of_it(cluster: Cluster, run: Run, tmp_path: Path) -> None:
    listens = tmp_path / "listens"
    command = (
        "import pathlib, signal, subprocess, sys\n"
        "signal.pthread_sigmask(signal.SIG_BLOCK, [signal.SIGTERM])\n"
        f"pathlib.Path({str(listens)!r}).touch()\n"
        "def ask(*_):\n"
        f"    line = [sys.executable, '-P', '-m', 'discovery', 'resolve', 'draining.default.svc.cluster.local',"
        f" '--server', '{cluster.urls[0]}']\n"
        "    sys.exit(40 + subprocess.run(line).returncode)\n"
        "signal.sigwait([signal.SIGTERM])\n"
        "ask()\n"
    )
    process = run(cluster.urls[:1], "draining", sys.executable, "-c", command, ttl=60)
    everywhere(cluster, "draining", True)
    eventually(listens.exists, 60, "a command that listens for signals")
    process.send_signal(signal.SIGTERM)
    assert process.wait(60) == 41  # the node's DNS had no answer any more


def test_after_its_lease_was_lost_it_registers_again_by_itself(cluster: Cluster, run: Run) -> None:
    run(cluster.urls, "lost", "sleep", "60", ttl=3)
    everywhere(cluster, "lost", True)
    first = lease(cluster.nodes[0], "lost")
    assert cluster.nodes[0].request("DELETE", f"leases/{first}").status == 204
    eventually(lambda: known(cluster.nodes[0], "lost"), 60, "a second registration")
    assert lease(cluster.nodes[0], "lost") != first
    assert events(cluster.nodes[0], "lost") == ["registered", "revoked", "registered"]


def test_a_successor_with_the_same_id_is_left_alone(cluster: Cluster, run: Run) -> None:
    first = run(cluster.urls, "same", "sleep", "60", ttl=3)
    everywhere(cluster, "same", True)
    before = lease(cluster.nodes[0], "same")
    run(cluster.urls, "same", "sleep", "60", ttl=3)
    eventually(lambda: lease(cluster.nodes[0], "same") != before, 60, "the successor")
    successor = lease(cluster.nodes[0], "same")
    first.send_signal(signal.SIGTERM)
    first.wait(60)
    assert lease(cluster.nodes[0], "same") == successor
    assert known(cluster.nodes[0], "same")


def test_it_starts_before_any_node_and_survives_the_death_of_the_one_it_talks_to(tmp_path: Path, run: Run) -> None:
    cluster = Cluster(tmp_path)
    process = run(cluster.urls, "early", "sleep", "60", ttl=3)
    try:
        cluster.start()
        everywhere(cluster, "early", True)
        cluster.leader().kill()
        survivor = cluster.running[0]
        watched_until = time.monotonic() + 4
        while time.monotonic() < watched_until:
            assert known(survivor, "early")
        assert events(survivor, "early") == ["registered"]
        assert process.poll() is None
    finally:
        for node in cluster:
            node.close()


def test_a_cluster_that_lost_everything_is_told_again(tmp_path: Path, run: Run) -> None:
    with running_cluster(tmp_path, 1) as cluster:
        [node] = cluster
        run(cluster.urls, "told", "sleep", "60", ttl=3)
        everywhere(cluster, "told", True)
        node.kill()
        shutil.rmtree(node.data)
        node.restart()
        everywhere(cluster, "told", True)
        assert events(node, "told") == ["registered"]


def test_dns_answers_only_while_the_check_passes_and_maintenance_is_not_undone(
    cluster: Cluster, run: Run, tmp_path: Path
) -> None:
    well = tmp_path / "well"
    server = (
        "import http.server, pathlib, sys\n"
        "class Handler(http.server.BaseHTTPRequestHandler):\n"
        "    def do_GET(self):\n"
        "        self.send_response(200 if pathlib.Path(sys.argv[1]).exists() else 503)\n"
        "        self.end_headers()\n"
        "server = http.server.HTTPServer(('127.0.0.1', 0), Handler)\n"
        "pathlib.Path(sys.argv[1] + '.port').write_text(str(server.server_address[1]))\n"
        "server.serve_forever()\n"
    )
    asked = subprocess.Popen([sys.executable, "-c", server, str(well)], stderr=subprocess.DEVNULL)
    try:
        port = eventually(lambda: Path(f"{well}.port").exists() and Path(f"{well}.port").read_text(), 30)
        check = ("--check-http", f"{port}/healthz", "--check-interval", "0.05", "--check-fall", "1")
        run(cluster.urls, "checked", "sleep", "60", options=check)
        node = cluster.nodes[0]
        eventually(lambda: status(node, "checked") == "not_ready", 30)
        everywhere(cluster, "checked", False)
        well.touch()
        everywhere(cluster, "checked", True)
        well.unlink()
        everywhere(cluster, "checked", False)
        path = "namespaces/default/services/checked/instances/a/status"
        assert node.request("PUT", path, {"status": "maintenance"}).status == 200
        well.touch()
        eventually(lambda: "left as it is" in (tmp_path / "err").read_text(), 30)
        assert status(node, "checked") == "maintenance"
        assert node.request("PUT", path, {"status": "not_ready"}).status == 200
        everywhere(cluster, "checked", True)
    finally:
        asked.kill()
        asked.wait()


def status(node: Node, service: str) -> str:
    found = node.request("GET", f"namespaces/default/services/{service}/instances/a").json()
    return str(found.get("status") or found)
