"""``discovery run`` against a real node: DNS answers while a command runs, drains and dies."""

import os
import shutil
import signal
import subprocess
import sys
from collections.abc import Callable, Iterator
from contextlib import closing, suppress
from pathlib import Path

import pytest

from harness.cluster.link import Link
from harness.cluster.nodes import Node, free_port
from harness.cluster.secured import SecuredCluster
from harness.waiting import eventually, throughout

SHORT_TTL_S = 3
Run = Callable[..., subprocess.Popen[bytes]]


@pytest.fixture
def run(tmp_path: Path) -> Iterator[Run]:
    """Return a function that starts ``discovery run SERVICE … -- COMMAND``."""
    started: list[subprocess.Popen[bytes]] = []

    def start(
        servers: list[str], service: str, *command: str, ttl: float = 60, options: tuple[str, ...] = ()
    ) -> subprocess.Popen[bytes]:
        line = [sys.executable, "-P", "-m", "discovery", "run", service, "--address", "127.0.0.1"]
        line += ["--port", "http=8080", "--id", "a", "--ttl", str(ttl), *options]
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


def wait_for_dns(node: Node, service: str, expected: bool) -> None:
    eventually(lambda: resolves(node, service) == expected, 60, f"{service}: {expected}")


def events(node: Node, service: str) -> list[str]:
    records = node.request("GET", f"events?service={service}").json()["events"]
    return [event["kind"] for event in records]


def lease(node: Node, service: str) -> str:
    instance = node.request("GET", f"namespaces/default/services/{service}/instances/a").json()
    return str(instance["lease"]["id"])


def test_a_and_srv_records_are_served_while_the_command_runs(node: Node, run: Run) -> None:
    process = run([node.url], "running", "sleep", "60")
    wait_for_dns(node, "running", True)
    assert node.query("running.default").addresses == ["127.0.0.1"]
    assert node.query("_http._tcp.running.default", "SRV").answers[0].startswith("0 1 8080 ")
    process.send_signal(signal.SIGTERM)
    assert process.wait(60) == 128 + signal.SIGTERM
    wait_for_dns(node, "running", False)


def test_heartbeats_keep_the_instance_beyond_its_ttl_when_the_first_server_fails(
    secured: SecuredCluster, node: Node, run: Run
) -> None:
    token = "--token-file", str(secured.token_file)
    with closing(Link(secured.edge.http_port)) as first:
        process = run([first.url, node.url], "renewed", "sleep", "60", ttl=SHORT_TTL_S, options=token)
        wait_for_dns(node, "renewed", True)
    assert first.requests
    throughout(lambda: resolves(node, "renewed"), 1.5 * SHORT_TTL_S)
    assert events(node, "renewed") == ["registered"]
    assert process.poll() is None


def test_instance_leaves_dns_when_the_command_exits(node: Node, run: Run, tmp_path: Path) -> None:
    end = tmp_path / "end"
    process = run([node.url], "ending", "sh", "-c", f"until [ -e {end} ]; do sleep 0.05; done; exit 7")
    wait_for_dns(node, "ending", True)
    end.touch()
    assert process.wait(60) == 7
    wait_for_dns(node, "ending", False)
    assert events(node, "ending")[-1] in ("deregistered", "drained")
    last = node.request("GET", "events?namespace=default&service=ending").json()["events"][-1]
    assert last["detail"] == "the command failed: exit status 7"


def test_instance_expires_after_sigkill_of_wrapper_and_command(node: Node, run: Run) -> None:
    process = run([node.url], "killed", "sleep", "60", ttl=SHORT_TTL_S)
    wait_for_dns(node, "killed", True)
    os.killpg(process.pid, signal.SIGKILL)
    wait_for_dns(node, "killed", False)
    assert events(node, "killed") == ["registered", "expired"]


def test_sigterm_removes_the_instance_from_dns_before_signaling_the_command(
    node: Node, run: Run, tmp_path: Path
) -> None:
    listens = tmp_path / "listens"
    command = (
        "import pathlib, signal, subprocess, sys\n"
        "signal.pthread_sigmask(signal.SIG_BLOCK, [signal.SIGTERM])\n"
        f"pathlib.Path({str(listens)!r}).touch()\n"
        "def resolve(*_):\n"
        f"    line = [sys.executable, '-P', '-m', 'discovery', 'resolve', 'draining.default.svc.cluster.local',"
        f" '--server', '{node.url}']\n"
        "    sys.exit(40 + subprocess.run(line).returncode)\n"
        "signal.sigwait([signal.SIGTERM])\n"
        "resolve()\n"
    )
    process = run([node.url], "draining", sys.executable, "-c", command)
    wait_for_dns(node, "draining", True)
    eventually(listens.exists, 60, "a command that listens for signals")
    process.send_signal(signal.SIGTERM)
    assert process.wait(60) == 41  # `discovery resolve` exited with 1: the name was already gone


def test_instance_registers_again_after_losing_its_lease(node: Node, run: Run) -> None:
    run([node.url], "lost", "sleep", "60", ttl=SHORT_TTL_S)
    wait_for_dns(node, "lost", True)
    first = lease(node, "lost")
    assert node.request("DELETE", f"leases/{first}").status == 204
    eventually(lambda: resolves(node, "lost"), 60, "a second registration")
    assert lease(node, "lost") != first
    assert events(node, "lost") == ["registered", "revoked", "registered"]


def test_successor_with_the_same_id_is_not_deregistered(node: Node, run: Run) -> None:
    first = run([node.url], "same", "sleep", "60")
    wait_for_dns(node, "same", True)
    before = lease(node, "same")
    port = free_port()
    server = sys.executable, "-m", "http.server", "--bind", "127.0.0.1", str(port)
    run([node.url], "same", *server, options=("--port", f"web={port}"))
    eventually(lambda: lease(node, "same") != before, 60, "the successor")
    successor = lease(node, "same")
    first.send_signal(signal.SIGTERM)
    first.wait(60)
    assert lease(node, "same") == successor
    assert resolves(node, "same")


@pytest.mark.long
def test_command_starts_before_the_cluster_and_registers_again_after_it_loses_its_data(
    tmp_path: Path, run: Run
) -> None:
    with closing(Node("n1", tmp_path)) as node:
        process = run([node.url], "wiped", "sh", "-c", f"touch {tmp_path}/started; exec sleep 600", ttl=SHORT_TTL_S)
        eventually((tmp_path / "started").exists, 60, "the command")
        wait_for_dns(node.restart(), "wiped", True)
        node.kill()
        shutil.rmtree(node.data)
        wait_for_dns(node.restart(), "wiped", True)
        assert events(node, "wiped") == ["registered"]
        assert process.poll() is None


def test_dns_follows_the_check_and_maintenance_is_not_overridden(node: Node, run: Run, tmp_path: Path) -> None:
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
        run([node.url], "checked", "sleep", "60", ttl=6, options=check)
        eventually(lambda: status(node, "checked") == "not_ready", 30)
        wait_for_dns(node, "checked", False)
        healthy.touch()
        wait_for_dns(node, "checked", True)
        healthy.unlink()
        wait_for_dns(node, "checked", False)
        path = "namespaces/default/services/checked/instances/a/status"
        assert node.request("PUT", path, {"status": "maintenance"}).status == 200
        healthy.touch()
        eventually(lambda: "leaving it unchanged" in (tmp_path / "err").read_text(), 30)
        assert status(node, "checked") == "maintenance"
        assert node.request("PUT", path, {"status": "not_ready"}).status == 200
        wait_for_dns(node, "checked", True)
    finally:
        backend.kill()
        backend.wait()


def status(node: Node, service: str) -> str:
    instance = node.request("GET", f"namespaces/default/services/{service}/instances/a").json()
    return str(instance.get("status") or instance)
