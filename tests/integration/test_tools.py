"""Real programs that use the registry: Prometheus and VictoriaMetrics through http_sd, Envoy through EDS and xDS.

Each is configured by its file in docs/examples, with the test's addresses substituted.
"""

import contextlib
import json
import subprocess
from collections.abc import Iterator, Sequence
from http.server import BaseHTTPRequestHandler, ThreadingHTTPServer
from pathlib import Path
from threading import Thread
from typing import Any

import pytest

from harness.cluster.nodes import HOST, HttpResponse, Node, free_port, request, running_cluster
from harness.cluster.requirements import require_client, require_tool
from harness.cluster.secured import SecuredCluster
from harness.waiting import eventually

EXAMPLES = Path(__file__).parents[2] / "docs" / "examples"
WAIT_S = 60.0


@contextlib.contextmanager
def running(command: Sequence[str], log: Path) -> Iterator[None]:
    """Run a program during the block, and kill it afterwards. A timeout in the block includes the program's log."""
    with log.open("wb") as output:
        process = subprocess.Popen(command, stdin=subprocess.DEVNULL, stdout=output, stderr=output, cwd=log.parent)
    try:
        yield
    except TimeoutError as error:
        raise TimeoutError(f"{error}\n{log.read_text()[-3000:]}") from error
    finally:
        process.kill()
        process.wait()


def example(name: str, folder: Path, **replacements: str) -> Path:
    """Copy an example file with the given :data:`PLACEHOLDERS` replaced. Each must occur in the file."""
    text = (EXAMPLES / name).read_text()
    for old, new in replacements.items():
        old = PLACEHOLDERS[old]
        assert old in text, f"{name} lacks {old}"
        text = text.replace(old, new)
    file = folder / name
    file.write_text(text)
    return file


PLACEHOLDERS = {
    "token": "Bearer TOKEN",
    "api": "127.0.0.1:8500",
    "listener": "port_value: 8004",
    "api_port": "port_value: 8500",
    "refresh": "refresh_interval: 5s",
    "scrape": "scrape_interval: 15s",
}


class Backend:
    """An HTTP server that responds with its name."""

    def __init__(self, name: str) -> None:
        body = name.encode()

        class Handler(BaseHTTPRequestHandler):
            protocol_version = "HTTP/1.1"

            def do_GET(self) -> None:
                self.send_response(200)
                self.send_header("Content-Length", str(len(body)))
                self.end_headers()
                self.wfile.write(body)

            def log_message(self, format: str, *args: Any) -> None:
                pass

        self.server = ThreadingHTTPServer((HOST, 0), Handler)
        self.server.daemon_threads = True
        self.port: int = self.server.server_address[1]
        Thread(target=self.server.serve_forever, daemon=True).start()

    def close(self) -> None:
        self.server.shutdown()
        self.server.server_close()


@pytest.mark.system
@pytest.mark.parametrize("program", ["prometheus", pytest.param("victoria-metrics", marks=pytest.mark.long)])
def test_scraper_tracks_registration_drain_and_eviction(node: Node, tmp_path: Path, program: str) -> None:
    binary = require_tool(program, program)
    port = free_port()
    (tmp_path / "ca.pem").symlink_to(node.home / "ca.pem")
    (tmp_path / "prometheus.token").write_text(node.create_token(program, "read:*"))
    file = example(
        "prometheus-http-sd.yml", tmp_path, api=f"{HOST}:{node.http_port}", refresh="refresh_interval: 1s",
        scrape="scrape_interval: 1s",
    )  # fmt: skip
    command = {
        "prometheus": [binary, f"--config.file={file}", f"--web.listen-address={HOST}:{port}",
                       f"--storage.tsdb.path={tmp_path}/data"],
        "victoria-metrics": [binary, f"-promscrape.config={file}", "-promscrape.httpSDCheckInterval=1s",
                             "-promscrape.config.strictParse=false",
                             f"-httpListenAddr={HOST}:{port}", f"-storageDataPath={tmp_path}/data"],
    }[program]  # fmt: skip

    def query(path: str) -> Any:
        response = request(f"http://{HOST}:{port}", "GET", path)
        return response.json()["data"] if response.status == 200 else {}

    def targets() -> list[str]:
        active = query("/api/v1/targets").get("activeTargets", ())
        return sorted(f"{item['discoveredLabels']['__address__']} {item['labels']['id']}" for item in active)

    def scraped() -> bool:
        return [item["value"][1] for item in query("/api/v1/query?query=up%7Bid%3D%22stable%22%7D")["result"]] == ["1"]

    backend = Backend("answer 1\n")
    hosts = {"stable": "127.0.0.1", "drained": "127.0.0.2", "dead": "127.0.0.3"}
    stable, drained, dead = (f"{host}:{backend.port} {name}" for name, host in hosts.items())
    with running(command, tmp_path / "log"), contextlib.closing(backend):
        node.register("app", "stable", hosts["stable"], ports={"metrics": backend.port}, ttl=None)
        node.register("app", "drained", hosts["drained"], ports={"metrics": backend.port, "http": 1}, ttl=None)
        node.register("app", "dead", hosts["dead"], ports={"metrics": backend.port}, ttl=60)
        eventually(lambda: targets() == [stable, drained, dead], WAIT_S, "three targets")
        node.request("PUT", "namespaces/default/services/app/instances/drained/status", {"status": "draining"})
        node.register("app", "dead", hosts["dead"], ports={"metrics": backend.port}, ttl=1)  # its last heartbeat
        eventually(lambda: targets() == [stable], WAIT_S, "removal of the drained and expired targets")
        eventually(scraped, WAIT_S, "a scrape")
    for id in ("stable", "drained"):
        node.request("DELETE", f"namespaces/default/services/app/instances/{id}")


@pytest.mark.system
def test_envoy_eds_tracks_drain_and_expiry_of_last_instance(
    secured: SecuredCluster, node: Node, tmp_path: Path
) -> None:
    binary = require_client("envoy")
    port = free_port()
    file = example(
        "envoy-eds.yaml",
        tmp_path,
        listener=f"port_value: {port}",
        api_port=f"port_value: {secured.edge.http_port}",
        token=f"Bearer {node.create_token('envoy', 'read:default')}",
    )
    backends = [Backend("one"), Backend("two")]

    def responders(count: int = 12) -> set[str]:
        responses: list[HttpResponse] = [request(f"http://{HOST}:{port}", "GET", "/") for _ in range(count)]
        return {response.body.decode() if response.status == 200 else str(response.status) for response in responses}

    command = [binary, "-c", str(file), "--use-dynamic-base-id", "--concurrency", "1", "--log-level", "warning"]
    with running(command, tmp_path / "log"):
        for name, backend in zip(("one", "two"), backends, strict=True):
            node.register("web", name, HOST, ports={"http": backend.port}, ttl=None)
        eventually(lambda: responders() == {"one", "two"}, WAIT_S, "both backends")
        node.request("PUT", "namespaces/default/services/web/instances/one/status", {"status": "draining"})
        eventually(lambda: responders() == {"two"}, WAIT_S, "no requests to the drained backend")
        node.request("DELETE", "namespaces/default/services/web/instances/one")
        node.register("web", "two", HOST, ports={"http": backends[1].port}, ttl=1)  # its last heartbeat
        eventually(lambda: responders() == {"503"}, WAIT_S, "no endpoint left")
        node.register("web", "two", HOST, ports={"http": backends[1].port}, ttl=None)
        eventually(lambda: responders() == {"two"}, WAIT_S, "the backend's return")
    for backend in backends:
        backend.close()


@pytest.mark.system
def test_envoy_xds_fails_over_when_its_node_is_killed(tmp_path: Path) -> None:
    binary, port = require_client("envoy"), free_port()
    with contextlib.ExitStack() as stack:
        cluster = stack.enter_context(running_cluster(tmp_path, options=("--xds", f"{HOST}:0")))
        backends = {name: Backend(name) for name in ("one", "two", "three")}
        for backend in backends.values():
            stack.callback(backend.close)

        def register(node: Node, name: str) -> bool:
            return node.register("web", name, HOST, ports={"http": backends[name].port}, ttl=None).status < 300

        def serves() -> set[str]:
            responses = [request(f"http://{HOST}:{port}", "GET", "/") for _ in range(6)]
            return {item.body.decode() if item.status == 200 else str(item.status) for item in responses}

        def streams(node: Node) -> bool:
            return "discovery_xds_streams 1.0" in request(node.url, "GET", "/metrics").body.decode()

        text = (EXAMPLES / "envoy-xds.yaml").read_text().replace("port_value: 8004", f"port_value: {port}")
        [line] = [line for line in text.splitlines() if "8502" in line and "endpoint:" in line]
        ports = [node.output().split("xds=127.0.0.1:")[1].split()[0] for node in cluster]
        config = tmp_path / "envoy.yaml"
        config.write_text(text.replace(line, "\n".join(line.replace("8502", item) for item in ports)))
        assert register(cluster.nodes[0], "one")
        command = [binary, "-c", str(config), "--use-dynamic-base-id", "--concurrency", "1", "--log-level", "warning"]
        stack.enter_context(running(command, tmp_path / "log"))
        eventually(lambda: serves() == {"one"}, WAIT_S, "the first backend")
        [connected] = [node for node in cluster if streams(node)]
        connected.kill()
        assert serves() == {"one"}
        for name in ("two", "three"):
            eventually(lambda name=name: register(cluster.running[0], name), WAIT_S, "a leader")
        eventually(lambda: serves() == {"one", "two", "three"}, WAIT_S, "the new backends, from another node")


def test_example_endpoints_return_expected_data(node: Node) -> None:
    node.register("api", "a", "10.0.0.7", ports={"metrics": 9100})
    response = node.request("GET", "/api/v1/sd/prometheus?port=metrics&service=api")
    assert json.loads(response.body)[0]["targets"] == ["10.0.0.7:9100"]
    response = node.request("POST", "/v3/discovery:endpoints", {"resource_names": ["api.default"]})
    assert response.json()["resources"][0]["cluster_name"] == "api.default"
