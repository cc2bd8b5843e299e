"""The HTTP API of a real node, called with curl and with raw sockets."""

import contextlib
import http.client
import json
import resource
import socket
import subprocess
import time
from collections.abc import Iterator
from pathlib import Path
from typing import Any

import pytest

from discovery.base import limits
from harness.bench.dns_load import measure_latencies, median_round_latencies, quantile
from harness.cluster.measuring import also_measured
from harness.cluster.nodes import HOST, HttpResponse, Node
from harness.cluster.requirements import require_tool
from harness.fakes.dns_case import query_packet
from harness.waiting import eventually

PROBLEM = "application/problem+json"
WEB = "namespaces/default/services/web/instances/web-0"
GOOD = {"address": "10.0.0.7", "ports": {"http": 8080}, "ttl": 30}


@pytest.fixture(scope="module")
def node(open_node: Node) -> Node:
    """These tests speak HTTP on plain sockets."""
    return open_node


def curl(*arguments: str) -> tuple[int, str]:
    """Run curl and return (status, body)."""
    result = subprocess.run(
        [require_tool("curl", "curl"), "-sS", "-m", "20", "-w", "\n%{http_code}", *arguments],
        capture_output=True,
        text=True,
        check=True,
    )
    body, _, status = result.stdout.rpartition("\n")
    return int(status), body


def revision(node: Node) -> int:
    return int(node.request("GET", "namespaces").headers["x-registry-revision"])


def memory_kib(node: Node) -> int:
    status = Path(f"/proc/{node.node_process()}/status").read_text()
    return int(next(line for line in status.splitlines() if line.startswith("VmRSS")).split()[1])


@pytest.mark.system
def test_curl_registers_without_a_content_type(node: Node) -> None:
    url = f"{node.url}/api/v1/{WEB}"
    status, body = curl("-X", "PUT", url, "-d", json.dumps(GOOD))
    assert (status, json.loads(body)["addresses"]) == (201, ["10.0.0.7"])
    assert curl("-X", "PUT", f"{url}/heartbeat") == (200, '{"ttl":30,"remaining":30}')
    assert curl("-X", "DELETE", url) == (204, "")
    assert curl("-X", "PUT", f"{url}/heartbeat")[0] == 404


@pytest.mark.system
def test_host_header_accepts_the_nodes_own_dns_names(node: Node) -> None:
    """Prometheus with DNS discovery, for example, connects by these names."""
    own = "resolve?type=SRV&name=_http._tcp.discovery.system.svc.cluster.local"
    [srv] = eventually(lambda: node.request("GET", own).json()["answers"], what="the node's own registration")
    port, name = srv["data"].split()[-2:]
    for host in (name, name.rstrip("."), "discovery.system"):
        reached = ("--resolve", f"{host}:{port}:{HOST}", "--resolve", f"{host.rstrip('.')}:{port}:{HOST}")
        assert curl(*reached, f"http://{host}:{port}/healthz")[0] == 200


@pytest.mark.system
@also_measured
def test_curl_upload_works_and_oversized_body_is_rejected_early(node: Node, tmp_path: Path, measured: bool) -> None:
    small, huge = tmp_path / "small", tmp_path / "huge"
    small.write_bytes(bytes(range(256)) * 2048)
    with huge.open("wb") as file:
        file.truncate(100 * 1024 * 1024)
    key = f"{node.url}/api/v1/kv/upload"
    assert curl("-T", str(small), key)[0] == 200
    assert node.request("GET", "kv/upload").body == small.read_bytes()
    before, used = revision(node), memory_kib(node)
    for path in (key, f"{node.url}/api/v1/{WEB}", f"{node.url}/api/v1/txn"):
        for more in ((), ("-H", "Expect:"), ("-H", "Transfer-Encoding: chunked")):
            method = "POST" if path.endswith("txn") else "PUT"
            upload = [
                require_tool("curl", "curl"),
                "-sS",
                "-m",
                "20",
                "-w",
                "%{http_code}",
                "-o",
                "/dev/null",
                "-X",
                method,
            ]
            # curl may complain that the server closed while it was sending
            result = subprocess.run(
                [*upload, "-T", str(huge), *more, path], capture_output=True, text=True, check=False
            )
            assert result.stdout == "413", result.stderr
    assert revision(node) == before
    if measured:
        assert memory_kib(node) - used < 64 * 1024


def invalid_requests(node: Node) -> list[tuple[str, HttpResponse, int, str]]:
    """Send invalid requests and return (description, response, expected status, expected field) for each."""

    def put(body: Any, path: str = WEB, **headers: str) -> HttpResponse:
        return node.request("PUT", path, body, headers={name.replace("_", "-"): text for name, text in headers.items()})

    return [
        ("malformed JSON", put(b'{"address": '), 400, "body"),
        ("wrong type", put({**GOOD, "tags": [2]}), 400, "tags[0]"),
        ("a name that is no label", put(GOOD, "namespaces/de%20fault/services/web/instances/0"), 400, "namespace"),
        ("a port out of range", put({**GOOD, "ports": {"http": 70000}}), 400, "ports.http"),
        ("a TTL of 0", put({**GOOD, "ttl": 0}), 400, "ttl"),
        ("a TTL of a year", put({**GOOD, "ttl": 365 * 86_400}), 400, "ttl"),
        ("an unknown field", put({**GOOD, "adress": "10.0.0.8"}), 400, "adress"),
        ("a duplicate key", put(b'{"address": "10.0.0.7", "address": "10.0.0.8"}'), 400, "address"),
        ("NaN", put(b'{"address": "10.0.0.7", "weight": NaN}'), 400, "body"),
        ("Content-Encoding", put(GOOD, Content_Encoding="gzip"), 415, ""),
        ("multipart", put(GOOD, Content_Type="multipart/form-data; boundary=x"), 415, ""),
        ("a foreign origin", put(GOOD, Origin="http://evil.example"), 403, ""),
        ("a body of 100 MB", put(b" " * limits.COMMAND_BYTES_MAX + b" "), 413, ""),
        ("the brake", put({"min_healthy": 1.5}, "namespaces/default/services/web"), 400, "min_healthy"),
    ]


def test_invalid_input_names_the_field_and_changes_nothing(node: Node) -> None:
    before = revision(node)
    for case, response, status, field in invalid_requests(node):
        problem = response.json()
        assert (response.status, response.headers["content-type"]) == (status, PROBLEM), case
        assert problem["status"] == status
        if field:
            assert problem["errors"][0]["field"] == field, case
            assert problem["errors"][0]["rule"], case
    assert revision(node) == before


def test_strong_read_has_zero_staleness(node: Node) -> None:
    response = node.request("GET", "instances?consistency=strong")
    assert (response.status, response.headers["x-registry-staleness-ms"]) == (200, "0")


def test_health_readiness_and_metrics_endpoints(node: Node) -> None:
    assert node.request("GET", "/healthz").status == 200
    for part in ("", "?for=dns", "?for=reads", "?for=writes"):
        assert node.request("GET", f"/readyz{part}").status == 200
    text = node.request("GET", "/metrics").body.decode()
    assert 'discovery_build_info{version="' in text
    assert "discovery_raft_leader 1.0" in text


@pytest.fixture
def _many_files() -> Iterator[None]:
    soft, hard = resource.getrlimit(resource.RLIMIT_NOFILE)
    resource.setrlimit(resource.RLIMIT_NOFILE, (min(hard, 8192), hard))
    yield
    resource.setrlimit(resource.RLIMIT_NOFILE, (soft, hard))


SLOW = (
    b"GET /hea",
    b"PUT /api/v1/kv/slow HTTP/1.1\r\nHost: localhost\r\nContent-Length: 400000\r\n\r\n" + b"x" * 10_000,
    b"",
)
HEALTHZ = b"GET /healthz HTTP/1.1\r\nHost: localhost\r\n\r\n"


def open_slow_connections(node: Node, opened: contextlib.ExitStack) -> None:
    """Open 2,000 connections with an incomplete request and 2,000 idle ones."""
    for number in range(4000):
        source = (f"127.0.3.{number % 20 + 1}", 0)
        sock = opened.enter_context(socket.create_connection((HOST, node.http_port), 30, source))
        with contextlib.suppress(ConnectionError):
            sock.sendall(HEALTHZ if number % 2 else SLOW[number // 2 % 3])


@pytest.mark.usefixtures("_many_files")
@also_measured
def test_slow_and_idle_clients_delay_neither_http_nor_dns(node: Node, measured: bool) -> None:
    assert node.request("PUT", WEB, GOOD | {"ttl": None}).status < 300
    questions = [query_packet("web.default.svc.cluster.local")]
    calm, _ = measure_latencies(node.dns_port, questions, 1.0 if measured else 0.1, probes_per_s=500)
    used = memory_kib(node)
    with contextlib.ExitStack() as opened:
        open_slow_connections(node, opened)
        for _ in range(20):
            started = time.monotonic()
            assert node.request("GET", "/healthz").status == 200
            if measured:
                assert time.monotonic() - started < 10  # the goal is 1 s
        for _ in range(100):
            assert node.query("web.default", timeout_s=30).addresses
        if measured:
            crowded, lost = median_round_latencies(node.dns_port, questions)
            assert (lost, len(crowded) > 100) == (0, True)
            assert quantile(crowded, 0.99) < max(30 * quantile(calm, 0.99), 0.1)
            assert memory_kib(node) - used < 128 * 1024

    def connections() -> str:
        text = node.request("GET", "/metrics").body.decode()
        return next(line for line in text.splitlines() if line.startswith("discovery_http_connections "))

    eventually(lambda: connections() == "discovery_http_connections 1.0", what="the slow connections to close")


@pytest.mark.parametrize("path", ["/api/v1/status", "/v1/status/leader"])
def test_connection_is_closed_after_an_unknown_host(node: Node, path: str) -> None:
    """A client whose name lookup was outdated then resolves the name again, instead of getting 403 forever."""
    with contextlib.closing(http.client.HTTPConnection(HOST, node.http_port, timeout=30)) as connection:
        connection.request("GET", path, headers={"Host": "other-node.example.com"})
        with connection.getresponse() as response:
            assert (response.status, response.will_close) == (403, True)
