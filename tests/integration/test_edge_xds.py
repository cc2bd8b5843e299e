"""The real Envoy and gRPC at an edge, with TLS, a token and the files that ``discovery xds bootstrap`` prints."""

import contextlib
import os
import signal
import ssl
import subprocess
from collections.abc import Iterator
from dataclasses import dataclass
from http.server import BaseHTTPRequestHandler, ThreadingHTTPServer
from pathlib import Path
from threading import Thread
from typing import Any
from urllib.request import Request, urlopen

import pytest

from discovery.base.credentials.server_tls import TlsFiles
from harness.cluster.certificates import Authority
from harness.cluster.edges import Edge, running_edge
from harness.cluster.nodes import HOST, Node, free_port, request, running_cluster
from harness.cluster.requirements import PROGRAM, require_client
from harness.waiting import eventually

pytestmark = pytest.mark.system

WAIT_S = 60.0
GRPC_CALL = """
import concurrent.futures, grpc, sys
server = grpc.server(concurrent.futures.ThreadPoolExecutor(1))
echo = grpc.unary_unary_rpc_method_handler(lambda request, context: request)
server.add_generic_rpc_handlers([grpc.method_handlers_generic_handler("test", {"Echo": echo})])
server.add_insecure_port(sys.argv[1])
server.start()
with grpc.insecure_channel("xds:///echo.default") as channel:
    print(channel.unary_unary("/test/Echo")(b"hello", timeout=60).decode())
"""


class OwnPort(BaseHTTPRequestHandler):
    def do_GET(self) -> None:
        self.send_response(200)
        self.end_headers()
        self.wfile.write(b"%d" % self.connection.getsockname()[1])

    def log_message(self, format: str, *args: Any) -> None:
        """Disable logging."""


@dataclass
class Site:
    """A node that requires tokens, and an edge in the zone ``eu/a`` that serves xDS with TLS."""

    node: Node
    edge: Edge
    xds_port: int
    ca: Path
    token_file: Path

    def put(self, path: str, body: object) -> None:
        assert (
            self.node.request("PUT", f"namespaces/default/services/{path}", body, headers=self.node.operator).status
            < 300
        )

    def bootstrap(self, path: Path, *options: str) -> str:
        command = [str(PROGRAM), "xds", "bootstrap", *options]
        path.write_bytes(subprocess.check_output([*command, f"--xds={HOST}:{self.xds_port}", f"--ca-file={self.ca}"]))
        return str(path)

    def metrics(self) -> str:
        headers = {"Authorization": f"Bearer {self.token_file.read_text()}"}
        query = Request(f"https://{HOST}:{self.edge.http_port}/metrics", headers=headers)
        with urlopen(query, context=ssl.create_default_context(cafile=self.ca)) as response:
            return str(response.read().decode())

    @contextlib.contextmanager
    def envoy(self, path: Path, *options: str) -> Iterator[None]:
        command = [require_client("envoy"), "-c", self.bootstrap(path, *options), "--concurrency", "1"]
        with (
            path.with_suffix(".log").open("wb") as log,
            subprocess.Popen([*command, "--disable-hot-restart"], stderr=log) as process,
        ):
            try:
                yield
            finally:
                process.kill()


@pytest.fixture(scope="module")
def site(tmp_path_factory: pytest.TempPathFactory) -> Iterator[Site]:
    folder, xds_port = tmp_path_factory.mktemp("edge-xds"), free_port()
    authority, files = Authority(folder), TlsFiles(str(folder / "e1.pem"), str(folder / "e1-key.pem"), "")
    authority.install(files, authority.issue("e1", HOST))
    with running_cluster(folder / "nodes", 1, options=["--http-anonymous", "none"]) as cluster:
        [node] = cluster
        (folder / "token").write_text(node.create_token("edges", "read", "register:system/agents"))
        options = ["--token-file", str(folder / "token"), "--http-cert", files.cert, "--http-key", files.key]
        options += ["--xds", f"{HOST}:{xds_port}", "--locality", "eu/a"]
        with running_edge(folder / "edges", cluster.urls, options=options) as edge:
            yield Site(node, edge, xds_port, authority.ca, folder / "token")


@pytest.fixture
def backend_ports() -> Iterator[list[int]]:
    with ThreadingHTTPServer((HOST, 0), OwnPort) as near, ThreadingHTTPServer((HOST, 0), OwnPort) as far:
        for server in (near, far):
            Thread(target=server.serve_forever, args=(0.05,), daemon=True).start()
        yield [near.server_port, far.server_port]
        near.shutdown()
        far.shutdown()


def test_grpc_client_resolves_a_service_through_the_edge(site: Site, tmp_path: Path) -> None:
    port = free_port()
    site.put("echo/instances/a", {"address": HOST, "ports": {"grpc": port}, "ttl": None})
    file = site.bootstrap(tmp_path / "xds.json", "--grpc", f"--token-file={site.token_file}")
    command = [require_client(), "-c", GRPC_CALL, f"{HOST}:{port}"]
    assert subprocess.check_output(command, env={"GRPC_XDS_BOOTSTRAP": file}, text=True) == "hello\n"


def test_envoy_rejects_a_certificate_for_another_name(site: Site, tmp_path: Path) -> None:
    with site.envoy(tmp_path / "envoy.json", f"--listen={HOST}:{free_port()}", "--server-name=other.example"):
        eventually(lambda: "CERTIFICATE_VERIFY_FAILED" in (tmp_path / "envoy.log").read_text(), WAIT_S, "the rejection")


@pytest.mark.long
def test_envoy_follows_the_edge_through_an_upgrade_and_an_outage(
    site: Site, tmp_path: Path, backend_ports: list[int]
) -> None:
    near, far = backend_ports

    def register(port: int, locality: str, status: str = "ready") -> None:
        fields = {"address": HOST, "ports": {"http": port}, "locality": locality, "status": status, "ttl": None}
        site.put(f"web/instances/i{port}", fields)

    def expect(proxy_port: int, backend_port: int) -> None:
        def responders() -> set[bytes]:
            url = f"http://{HOST}:{proxy_port}"
            return {request(url, "GET", "/", headers={"Host": "web.default"}).body for _ in range(8)}

        eventually(lambda: responders() == {b"%d" % backend_port}, WAIT_S, f"only responses from {backend_port}")

    site.put("web", {"prefer": ["zone"]})
    register(near, "eu/a")
    register(far, "eu/b")
    port = free_port()
    with site.envoy(tmp_path / "first.json", f"--listen={HOST}:{port}", f"--token-file={site.token_file}"):
        expect(port, near)
        assert "discovery_xds_streams 1" in site.metrics()
        os.kill(site.edge.supervisor, signal.SIGUSR2)
        eventually(lambda: "upgrade complete" in site.edge.log(), WAIT_S, "the upgrade")
        register(near, "eu/a", "draining")
        expect(port, far)

    site.node.kill()
    assert site.edge.terminate() == 0
    site.edge.restart()
    with site.envoy(tmp_path / "second.json", f"--listen={HOST}:{port}", f"--token-file={site.token_file}"):
        expect(port, far)
