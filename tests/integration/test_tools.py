"""Real programs that follow the registry: Prometheus and VictoriaMetrics by http_sd, Envoy by EDS and by xDS.

Each is configured by its file of docs/examples, with the addresses of the test in it.
"""

from __future__ import annotations

import contextlib
import http.client
import json
import subprocess
from collections.abc import Iterator, Sequence
from http.server import BaseHTTPRequestHandler, ThreadingHTTPServer
from pathlib import Path
from threading import Thread
from typing import Any

import pytest

from harness.cluster.nodes import HOST, HttpResponse, Node, eventually, free_port, request, running_cluster
from harness.cluster.requirements import require_client, require_tool

EXAMPLES = Path(__file__).parents[2] / "docs" / "examples"
WAIT_S = 60.0


@pytest.fixture(scope="module")
def node(tmp_path_factory: pytest.TempPathFactory) -> Iterator[Node]:
    node = Node("n1", tmp_path_factory.mktemp("tools"))
    try:
        yield node.start().wait_ready()
    finally:
        node.close()


@contextlib.contextmanager
def running(line: Sequence[str], log: Path) -> Iterator[None]:
    """A program that is ended, at last by force, when the block is left."""
    with log.open("wb") as output:
        process = subprocess.Popen(line, stdin=subprocess.DEVNULL, stdout=output, stderr=output, cwd=log.parent)
    try:
        yield
    except TimeoutError as error:
        raise TimeoutError(f"{error}\n{log.read_text()[-3000:]}") from error
    finally:
        process.kill()
        process.wait()


def example(name: str, folder: Path, **words: str) -> Path:
    """An example file with its words replaced; each must be in it."""
    text = (EXAMPLES / name).read_text()
    for old, new in words.items():
        old = WORDS[old]
        assert old in text, f"{name} lacks {old}"
        text = text.replace(old, new)
    file = folder / name
    file.write_text(text)
    return file


WORDS = {
    "api": "127.0.0.1:8500",
    "listener": "port_value: 8004",
    "api_port": "port_value: 8500",
    "refresh": "refresh_interval: 5s",
    "scrape": "scrape_interval: 15s",
}


class Backend:
    """An HTTP server that says its name."""

    def __init__(self, name: str) -> None:
        said = name.encode()

        class Handler(BaseHTTPRequestHandler):
            protocol_version = "HTTP/1.1"

            def do_GET(self) -> None:
                self.send_response(200)
                self.send_header("Content-Length", str(len(said)))
                self.end_headers()
                self.wfile.write(said)

            def log_message(self, format: str, *args: Any) -> None:
                pass

        self.server = ThreadingHTTPServer((HOST, 0), Handler)
        self.server.daemon_threads = True
        self.port: int = self.server.server_address[1]
        Thread(target=self.server.serve_forever, daemon=True).start()

    def close(self) -> None:
        self.server.shutdown()
        self.server.server_close()


@pytest.mark.parametrize("program", ["prometheus", pytest.param("victoria-metrics", marks=pytest.mark.long)])
def test_a_scraper_follows_registration_drain_and_eviction(node: Node, tmp_path: Path, program: str) -> None:
    binary = require_tool(program, program)
    port = free_port()
    file = example(
        "prometheus-http-sd.yml", tmp_path, api=f"{HOST}:{node.http_port}", refresh="refresh_interval: 1s",
        scrape="scrape_interval: 1s",
    )  # fmt: skip
    line = {
        "prometheus": [binary, f"--config.file={file}", f"--web.listen-address={HOST}:{port}",
                       f"--storage.tsdb.path={tmp_path}/data"],
        "victoria-metrics": [binary, f"-promscrape.config={file}", "-promscrape.httpSDCheckInterval=1s",
                             "-promscrape.config.strictParse=false",
                             f"-httpListenAddr={HOST}:{port}", f"-storageDataPath={tmp_path}/data"],
    }[program]  # fmt: skip

    def told(path: str) -> Any:
        answer = request(f"http://{HOST}:{port}", "GET", path)
        return answer.json()["data"] if answer.status == 200 else {}

    def targets() -> list[str]:
        found = told("/api/v1/targets").get("activeTargets", ())
        return sorted(f"{one['discoveredLabels']['__address__']} {one['labels']['id']}" for one in found)

    def scraped() -> bool:  # what our own /metrics says is scraped, as a stranger's would be
        return [one["value"][1] for one in told("/api/v1/query?query=up%7Bid%3D%22kept%22%7D")["result"]] == ["1"]

    kept, mortal, dead = (f"127.0.0.1:{node.http_port} {name}" for name in ("kept", "mortal", "dead"))
    with running(line, tmp_path / "log"):
        node.register("app", "kept", "127.0.0.1", ports={"metrics": node.http_port}, ttl=None)
        node.register("app", "mortal", "127.0.0.1", ports={"metrics": node.http_port, "http": 1}, ttl=None)
        node.register("app", "dead", "127.0.0.1", ports={"metrics": node.http_port}, ttl=60)
        eventually(lambda: targets() == [dead, kept, mortal], WAIT_S, "three targets")
        node.request("PUT", "namespaces/default/services/app/instances/mortal/status", {"status": "draining"})
        node.register("app", "dead", "127.0.0.1", ports={"metrics": node.http_port}, ttl=1)  # its last sign of life
        eventually(lambda: targets() == [kept], WAIT_S, "the drained and the dead one gone")
        eventually(scraped, WAIT_S, "a scrape")
    for id in ("kept", "mortal"):
        node.request("DELETE", f"namespaces/default/services/app/instances/{id}")


def test_envoy_follows_by_eds_and_lets_the_dead_go_though_it_was_the_last(node: Node, tmp_path: Path) -> None:
    binary = require_client("envoy")
    port = free_port()
    file = example("envoy-eds.yaml", tmp_path, listener=f"port_value: {port}", api_port=f"port_value: {node.http_port}")
    backends = [Backend("one"), Backend("two")]

    def said(count: int = 12) -> set[str]:
        answers: list[HttpResponse] = [request(f"http://{HOST}:{port}", "GET", "/") for _ in range(count)]
        return {one.body.decode() if one.status == 200 else str(one.status) for one in answers}

    line = [binary, "-c", str(file), "--use-dynamic-base-id", "--concurrency", "1", "--log-level", "warning"]
    with running(line, tmp_path / "log"):
        for name, backend in zip(("one", "two"), backends, strict=True):
            node.register("web", name, HOST, ports={"http": backend.port}, ttl=None)
        eventually(lambda: said() == {"one", "two"}, WAIT_S, "both")
        node.request("PUT", "namespaces/default/services/web/instances/one/status", {"status": "draining"})
        eventually(lambda: said() == {"two"}, WAIT_S, "the drained one unasked")
        node.request("DELETE", "namespaces/default/services/web/instances/one")
        node.register("web", "two", HOST, ports={"http": backends[1].port}, ttl=1)  # its last sign of life
        eventually(lambda: said() == {"503"}, WAIT_S, "no endpoint left")
        node.register("web", "two", HOST, ports={"http": backends[1].port}, ttl=None)
        eventually(lambda: said() == {"two"}, WAIT_S, "it back")
    for backend in backends:
        backend.close()


def test_envoy_goes_on_at_another_node_when_the_one_that_it_follows_is_killed(tmp_path: Path) -> None:
    binary, port = require_client("envoy"), free_port()
    with contextlib.ExitStack() as stack:
        cluster = stack.enter_context(running_cluster(tmp_path, options=("--xds", f"{HOST}:0")))
        backends = {name: Backend(name) for name in ("one", "two", "three")}
        for backend in backends.values():
            stack.callback(backend.close)

        def register(node: Node, name: str) -> bool:
            return node.register("web", name, HOST, ports={"http": backends[name].port}, ttl=None).status < 300

        def serves() -> set[str]:
            answers = [request(f"http://{HOST}:{port}", "GET", "/") for _ in range(6)]
            return {one.body.decode() if one.status == 200 else str(one.status) for one in answers}

        def streams(node: Node) -> bool:
            return "discovery_xds_streams 1.0" in request(node.url, "GET", "/metrics").body.decode()

        text = (EXAMPLES / "envoy-xds.yaml").read_text().replace("port_value: 8004", f"port_value: {port}")
        [line] = [line for line in text.splitlines() if "8502" in line and "endpoint:" in line]
        ports = [node.output().split("xds=127.0.0.1:")[1].split()[0] for node in cluster]
        config = tmp_path / "envoy.yaml"
        config.write_text(text.replace(line, "\n".join(line.replace("8502", one) for one in ports)))
        assert register(cluster.nodes[0], "one")
        command = [binary, "-c", str(config), "--use-dynamic-base-id", "--concurrency", "1", "--log-level", "warning"]
        stack.enter_context(running(command, tmp_path / "log"))
        eventually(lambda: serves() == {"one"}, WAIT_S, "the first")
        [followed] = [node for node in cluster if streams(node)]
        followed.kill()
        assert serves() == {"one"}
        for name in ("two", "three"):
            eventually(lambda name=name: register(cluster.running[0], name), WAIT_S, "a leader")
        eventually(lambda: serves() == {"one", "two", "three"}, WAIT_S, "the others, told by another node")


def test_the_examples_say_what_the_api_takes(node: Node) -> None:
    node.register("api", "a", "10.0.0.7", ports={"metrics": 9100})
    answer = node.request("GET", "/api/v1/sd/prometheus?port=metrics&service=api")
    assert json.loads(answer.body)[0]["targets"] == ["10.0.0.7:9100"]
    with contextlib.closing(http.client.HTTPConnection(HOST, node.http_port, timeout=10)) as connection:
        connection.request("POST", "/v3/discovery:endpoints", b'{"resource_names": ["api.default"]}')
        assert json.loads(connection.getresponse().read())["resources"][0]["cluster_name"] == "api.default"
