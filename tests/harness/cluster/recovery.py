"""Steps and checks that the tests of ``docs/recovery.md`` and ``discovery recover`` share."""

import contextlib
import shutil
import subprocess
import sys
from collections.abc import Iterator
from typing import Any

from harness.cluster.cli import run_cli
from harness.cluster.nodes import Cluster, Node
from harness.waiting import eventually

COMMAND = [sys.executable, "-P", "-m", "discovery"]
KEYS = 40


def discovery(*arguments: str, server: str = "", code: int = 0) -> str:
    """Run a ``discovery`` command, check its exit code, and return its output."""
    return run_cli(*arguments, code=code, env={"DISCOVERY_SERVER": server}).output


def wait_for_status(node: Node, summary: str, code: int = 0) -> str:
    """Repeat ``status`` until its summary matches. Nodes and their workers notice a change at different times."""

    def matching_output() -> str:
        result = run_cli("status", "--server", node.url, code=None)
        if result.exit_code != code or not result.stdout.startswith(summary):
            raise OSError(result.output)  # a timeout shows it
        return result.output

    return eventually(matching_output, 60, f"the status {summary!r}")


def fill(node: Node) -> None:
    """Register two instances and write some keys."""
    assert node.register("web", "web-0", "10.0.0.7", ttl=600, ports={"http": 8080}).status == 201
    assert node.register("db", "db-0", "10.0.0.8", ttl=None).status == 201
    for number in range(KEYS):
        assert node.request("PUT", f"kv/k{number}", str(number).encode()).status == 200


def assert_filled(node: Node) -> None:
    """Check over HTTP and DNS that the node has what :func:`fill` wrote."""
    items = node.request("GET", "kv/k?prefix=true&consistency=strong").json()["items"]
    assert len(items) == KEYS
    eventually(lambda: node.query("web.default").addresses == ["10.0.0.7"], what="web-0 in DNS")
    assert node.query("db.default").addresses == ["10.0.0.8"]
    assert "8080" in node.query("_http._tcp.web.default", "SRV").answers[0]


def history(node: Node) -> tuple[str, int]:
    body = node.request("GET", "cluster").json()
    return body["history"], body["revision"]


def members(node: Node) -> dict[str, bool]:
    """Return whether each member is alive, according to this node."""
    return {member["id"]: member["alive"] for member in node.request("GET", "cluster").json()["members"]}


def wipe(node: Node) -> None:
    shutil.rmtree(node.data)


def recover(node: Node, *options: str, code: int = 0) -> str:
    argv = [*COMMAND, "recover", "--data-dir", str(node.data), "--yes", *options]
    result = subprocess.run(argv, capture_output=True, text=True, timeout=60, check=False)  # noqa: S603
    assert result.returncode == code, result.stdout + result.stderr
    return result.stdout + result.stderr


def view(node: Node) -> Any:
    return node.request("GET", "cluster").json()


def register_with_retries(node: Node, service: str, address: str) -> None:
    eventually(lambda: node.register(service, "0", address, ttl=None).status < 300, what=f"a write at {node.id}")


def wait_for_name(node: Node, service: str, address: str) -> None:
    eventually(lambda: node.query(f"{service}.default").addresses == [address], 60, f"{service} at {node.id}")


def wait_until_fenced(node: Node) -> None:
    eventually(lambda: "is fenced off: `discovery recover`" in node.log(), 60, f"the fencing of {node.id}")
    assert "discovery members add" in node.log()
    eventually(lambda: node.request("GET", "cluster").status == 503)
    eventually(lambda: node.query("db.default").rcode == "SERVFAIL")
    eventually(lambda: b"removed from the cluster" in node.request("GET", "/readyz").body)
    eventually(lambda: "fenced_by" in (node.data / "identity.json").read_text(), what="the fence on disk")


@contextlib.contextmanager
def running_client(cluster: Cluster) -> Iterator[None]:
    servers = [f"--server={url}" for url in cluster.urls]
    argv = [*COMMAND, "run", "web", "--address", "10.0.0.7", *servers, "--", "sleep", "600"]
    with subprocess.Popen(argv) as client:  # noqa: S603
        try:
            yield
        finally:
            client.terminate()
