"""``discovery run`` against three real nodes: DNS answers while a command runs, drains and dies."""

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

from harness.cluster.nodes import Cluster, Node, running_cluster
from harness.waiting import eventually

Run = Callable[..., subprocess.Popen[bytes]]


@pytest.fixture(scope="module")
def cluster(tmp_path_factory: pytest.TempPathFactory) -> Iterator[Cluster]:
    with running_cluster(tmp_path_factory.mktemp("cluster")) as cluster:
        yield cluster


@pytest.fixture
def run(tmp_path: Path) -> Iterator[Run]:
    """Return a function that starts ``discovery run SERVICE … -- COMMAND``."""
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


def resolves(node: Node, service: str) -> bool:
    return node.query(f"{service}.default").rcode == "NOERROR"


def wait_for_dns(cluster: Cluster, service: str, expected: bool) -> None:
    eventually(
        lambda: all(resolves(node, service) == expected for node in cluster.running), 60, f"{service}: {expected}"
    )


def events(node: Node, service: str) -> list[str]:
    records = node.request("GET", f"events?service={service}").json()["events"]
    return [event["kind"] for event in records]


def lease(node: Node, service: str) -> str:
    instance = node.request("GET", f"namespaces/default/services/{service}/instances/a").json()
    return str(instance["lease"]["id"])


def test_all_nodes_serve_a_and_srv_records_while_the_command_runs(cluster: Cluster, run: Run) -> None:
    process = run(cluster.urls, "running", "sleep", "60")
    wait_for_dns(cluster, "running", True)
    for node in cluster:
        assert node.query("running.default").addresses == ["127.0.0.1"]
        assert node.query("_http._tcp.running.default", "SRV").answers[0].startswith("0 1 8080 ")
    process.send_signal(signal.SIGTERM)
    assert process.wait(60) == 128 + signal.SIGTERM
    wait_for_dns(cluster, "running", False)


def test_heartbeats_keep_the_instance_beyond_its_ttl(cluster: Cluster, run: Run) -> None:
    run(cluster.urls, "renewed", "sleep", "60")
    wait_for_dns(cluster, "renewed", True)
    watched_until = time.monotonic() + 9
    while time.monotonic() < watched_until:
        assert all(resolves(node, "renewed") for node in cluster)
        time.sleep(0.05)
    assert events(cluster.nodes[0], "renewed") == ["registered"]


def test_instance_leaves_dns_when_the_command_exits(cluster: Cluster, run: Run, tmp_path: Path) -> None:
    end = tmp_path / "end"
    process = run(cluster.urls, "ending", "sh", "-c", f"until [ -e {end} ]; do sleep 0.05; done; exit 7", ttl=60)
    wait_for_dns(cluster, "ending", True)
    end.touch()
    assert process.wait(60) == 7
    wait_for_dns(cluster, "ending", False)
    assert events(cluster.nodes[0], "ending")[-1] in ("deregistered", "drained")


def test_instance_expires_after_sigkill_of_wrapper_and_command(cluster: Cluster, run: Run) -> None:
    process = run(cluster.urls, "killed", "sleep", "60")
    wait_for_dns(cluster, "killed", True)
    os.killpg(process.pid, signal.SIGKILL)
    wait_for_dns(cluster, "killed", False)
    assert events(cluster.nodes[0], "killed") == ["registered", "expired"]


def test_sigterm_removes_the_instance_from_dns_before_signaling_the_command(
    cluster: Cluster, run: Run, tmp_path: Path
) -> None:
    listens = tmp_path / "listens"
    command = (
        "import pathlib, signal, subprocess, sys\n"
        "signal.pthread_sigmask(signal.SIG_BLOCK, [signal.SIGTERM])\n"
        f"pathlib.Path({str(listens)!r}).touch()\n"
        "def resolve(*_):\n"
        f"    line = [sys.executable, '-P', '-m', 'discovery', 'resolve', 'draining.default.svc.cluster.local',"
        f" '--server', '{cluster.urls[0]}']\n"
        "    sys.exit(40 + subprocess.run(line).returncode)\n"
        "signal.sigwait([signal.SIGTERM])\n"
        "resolve()\n"
    )
    process = run(cluster.urls[:1], "draining", sys.executable, "-c", command, ttl=60)
    wait_for_dns(cluster, "draining", True)
    eventually(listens.exists, 60, "a command that listens for signals")
    process.send_signal(signal.SIGTERM)
    assert process.wait(60) == 41  # `discovery resolve` exited with 1: the name was already gone


def test_instance_registers_again_after_losing_its_lease(cluster: Cluster, run: Run) -> None:
    run(cluster.urls, "lost", "sleep", "60")
    wait_for_dns(cluster, "lost", True)
    first = lease(cluster.nodes[0], "lost")
    assert cluster.nodes[0].request("DELETE", f"leases/{first}").status == 204
    eventually(lambda: resolves(cluster.nodes[0], "lost"), 60, "a second registration")
    assert lease(cluster.nodes[0], "lost") != first
    assert events(cluster.nodes[0], "lost") == ["registered", "revoked", "registered"]


def test_successor_with_the_same_id_is_not_deregistered(cluster: Cluster, run: Run) -> None:
    first = run(cluster.urls, "same", "sleep", "60")
    wait_for_dns(cluster, "same", True)
    before = lease(cluster.nodes[0], "same")
    run(cluster.urls, "same", "sleep", "60")
    eventually(lambda: lease(cluster.nodes[0], "same") != before, 60, "the successor")
    successor = lease(cluster.nodes[0], "same")
    first.send_signal(signal.SIGTERM)
    first.wait(60)
    assert lease(cluster.nodes[0], "same") == successor
    assert resolves(cluster.nodes[0], "same")


def test_command_starts_before_the_cluster_and_survives_a_server_failure(tmp_path: Path, run: Run) -> None:
    cluster = Cluster(tmp_path)
    process = run(cluster.urls, "early", "sleep", "60")
    try:
        cluster.start()
        wait_for_dns(cluster, "early", True)
        cluster.leader().kill()
        survivor = cluster.running[0]
        watched_until = time.monotonic() + 7
        while time.monotonic() < watched_until:
            assert resolves(survivor, "early")
            time.sleep(0.05)
        assert events(survivor, "early") == ["registered"]
        assert process.poll() is None
    finally:
        for node in cluster:
            node.close()


def test_instance_registers_again_after_the_cluster_loses_its_data(tmp_path: Path, run: Run) -> None:
    with running_cluster(tmp_path, 1) as cluster:
        [node] = cluster
        run(cluster.urls, "wiped", "sleep", "60")
        wait_for_dns(cluster, "wiped", True)
        node.kill()
        shutil.rmtree(node.data)
        node.restart()
        wait_for_dns(cluster, "wiped", True)
        assert events(node, "wiped") == ["registered"]


def test_dns_follows_the_check_and_maintenance_is_not_overridden(cluster: Cluster, run: Run, tmp_path: Path) -> None:
    healthy = tmp_path / "healthy"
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
    backend = subprocess.Popen([sys.executable, "-c", server, str(healthy)], stderr=subprocess.DEVNULL)
    try:
        port = eventually(lambda: Path(f"{healthy}.port").exists() and Path(f"{healthy}.port").read_text(), 30)
        check = ("--check-http", f"{port}/healthz", "--check-interval", "0.05", "--check-fall", "1")
        run(cluster.urls, "checked", "sleep", "60", options=check)
        node = cluster.nodes[0]
        eventually(lambda: status(node, "checked") == "not_ready", 30)
        wait_for_dns(cluster, "checked", False)
        healthy.touch()
        wait_for_dns(cluster, "checked", True)
        healthy.unlink()
        wait_for_dns(cluster, "checked", False)
        path = "namespaces/default/services/checked/instances/a/status"
        assert node.request("PUT", path, {"status": "maintenance"}).status == 200
        healthy.touch()
        eventually(lambda: "leaving it unchanged" in (tmp_path / "err").read_text(), 30)
        assert status(node, "checked") == "maintenance"
        assert node.request("PUT", path, {"status": "not_ready"}).status == 200
        wait_for_dns(cluster, "checked", True)
    finally:
        backend.kill()
        backend.wait()


def status(node: Node, service: str) -> str:
    instance = node.request("GET", f"namespaces/default/services/{service}/instances/a").json()
    return str(instance.get("status") or instance)
