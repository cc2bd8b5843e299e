"""``discovery status`` through a load balancer that the cluster does not know."""

import contextlib
import json
import signal
import socket
import subprocess

import pytest

from harness.cluster.cli import run_cli
from harness.cluster.nodes import free_port
from harness.cluster.requirements import require_tool
from harness.waiting import eventually

pytestmark = [pytest.mark.system, pytest.mark.serve(size=3)]

SETTINGS = """
defaults
  timeout connect 10s
  timeout client 60s
  timeout server 60s
listen front
  mode {mode}
  bind 127.0.0.1:{port}
  balance roundrobin
"""


@contextlib.contextmanager
def haproxy(folder, mode, hosts, options=""):
    """Yield the port of a balancer, which chooses a host for each connection or, in the mode http, each request."""
    port = free_port()
    servers = "".join(f"  server {host.id} {host.host}:{host.http_port} {options}\n" for host in hosts)
    file = folder / "haproxy.cfg"
    file.write_text(SETTINGS.format(mode=mode, port=port) + servers)
    with subprocess.Popen([require_tool("haproxy", "haproxy"), "-db", "-f", file]) as process:
        try:
            yield port
        finally:
            process.kill()


@pytest.fixture(params=["connections", "requests", "edges"])
def balancer(request, secured, tmp_path):
    """Return the URL of a balancer."""
    if request.param == "connections":
        scheme, running = "https", haproxy(tmp_path, "tcp", secured.nodes)
    elif request.param == "requests":
        scheme, running = "http", haproxy(tmp_path, "http", secured.nodes, f"ssl ca-file {secured.node.home}/ca.pem")
    else:
        scheme, running = "http", haproxy(tmp_path, "tcp", [secured.edge, secured.join(id="e2")])
    with running as port:
        eventually(lambda: socket.create_connection(("127.0.0.1", port)).close() is None, 60, "the balancer")
        yield f"{scheme}://127.0.0.1:{port}"


def findings(secured, server):
    """Return what `status` finds, apart from the slow disk of a busy machine. Raises OSError without a report."""
    credentials = f"--token-file={secured.token_file}", f"--ca-file={secured.node.home}/ca.pem"
    result = run_cli("status", "--json", f"--server={server}", *credentials, code=None)
    if not result.stdout:
        raise OSError(result.stderr)
    return [each for each in json.loads(result.stdout)["findings"] if "slow disk" not in each["what"]]


def test_status_finds_the_same_as_at_a_node(secured, balancer):
    eventually(lambda: findings(secured, secured.node.url) == [], 60, "a healthy cluster")
    for _ in range(3):
        assert findings(secured, balancer) == []


@pytest.mark.long
@pytest.mark.parametrize("balancer", ["connections"], indirect=True)
def test_balancer_does_not_hide_a_frozen_node(secured, balancer):
    frozen = secured.cluster.followers()[0]
    frozen.signal_processes(signal.SIGSTOP)
    try:
        down = eventually(lambda: [each for each in findings(secured, balancer) if "is down" in each["what"]], 120)
    finally:
        frozen.signal_processes(signal.SIGCONT)
    assert [each["node"] for each in down] == [frozen.id]
