"""gRPC's clients in Java, Go, Node.js and Python at an edge, with the file that ``discovery xds bootstrap`` prints.

The programs are in tests/drills/programs/grpc. Each reads lines of targets, and keeps one channel per target. It calls
the targets in turn, and prints a line with the name of each instance that replied, or else the status code. A target
with the prefix ``wait:`` is called with wait-for-ready.
"""

from __future__ import annotations

import os
import select
import subprocess
import sys
from collections import Counter
from collections.abc import Iterator
from concurrent.futures import ThreadPoolExecutor
from dataclasses import dataclass
from pathlib import Path

import grpc
import pytest
from google.protobuf.wrappers_pb2 import StringValue

from discovery.system.process import raise_file_limit
from harness.bench.dns_load import rss_mib
from harness.cluster.edges import Edge, running_edge
from harness.cluster.nodes import HOST, Node, free_port, running_node
from harness.cluster.requirements import require_client, require_tool
from harness.waiting import eventually, throughout

pytestmark = [pytest.mark.system, pytest.mark.long, pytest.mark.timeout(600)]

UNAVAILABLE = "14"
TARGETS = 2_000
WAIT_S = 20.0


@dataclass
class Site:
    """A node, an edge that serves xDS, and the ports of the gRPC servers ``a`` and ``b``."""

    node: Node
    edge: Edge
    bootstrap: Path
    ports: dict[str, int]

    def write(self, method: str, path: str, body: object = None) -> None:
        response = self.node.request(method, f"namespaces/default/services/{path}", body)
        assert response.status < 300, response.body

    def register(self, service: str, id: str, status: str = "ready") -> None:
        fields = {"address": HOST, "ports": {"grpc": self.ports[id]}, "tags": [id], "status": status, "ttl": None}
        self.write("PUT", f"{service}/instances/{id}", fields)

    def withdraw(self, service: str, id: str, how: str) -> None:
        if how == "deregistered":
            self.write("DELETE", f"{service}/instances/{id}")
        else:
            self.register(service, id, how)


@dataclass
class Client:
    """A running program, and the name of a service that no other test uses."""

    process: subprocess.Popen[str]
    service: str

    def send(self, *targets: str) -> None:
        print(*targets, file=self.process.stdin, flush=True)

    def receive(self) -> Counter[str]:
        line = self.process.stdout.readline()
        assert line, "the client has exited"
        return Counter(line.split())

    def call(self, count: int = 40) -> Counter[str]:
        self.send(*[f"xds:///{self.service}"] * count)
        return self.receive()

    def wait_for(self, *results: str) -> None:
        eventually(lambda: set(self.call()) == set(results), WAIT_S, f"the results {results}")


def serve(name: str) -> tuple[grpc.Server, int]:
    server = grpc.server(ThreadPoolExecutor(2))
    who = grpc.unary_unary_rpc_method_handler(lambda request, context: StringValue(value=name).SerializeToString())
    server.add_generic_rpc_handlers([grpc.method_handlers_generic_handler("example.Web", {"Who": who})])
    port = server.add_insecure_port(f"{HOST}:{free_port()}")
    server.start()
    return server, port


@pytest.fixture(scope="module")
def site(tmp_path_factory: pytest.TempPathFactory) -> Iterator[Site]:
    raise_file_limit()
    folder, xds = tmp_path_factory.mktemp("grpc"), f"--xds={HOST}:{free_port()}"
    bootstrap = folder / "xds.json"
    discovery = Path(sys.executable).with_name("discovery")
    bootstrap.write_bytes(subprocess.check_output([discovery, "xds", "bootstrap", "--grpc", xds]))
    servers = {name: serve(name) for name in "ab"}
    with running_node(folder) as node, running_edge(folder, [node.url], options=[xds]) as edge:
        yield Site(node, edge, bootstrap, {name: port for name, (_, port) in servers.items()})
    for server, _ in servers.values():
        server.stop(None).wait()


def command(language: str) -> list[str]:
    if language == "java":
        return [require_tool("java", "default-jre-headless"), "-jar", require_client("grpc-client.jar")]
    if language == "python":
        return [require_client(), str(Path(__file__).parents[1] / "drills/programs/grpc/client.py")]
    return [require_client(f"grpc-{language}-client")]


@pytest.fixture(params=["java", "go", "node", "python"])
def client(site: Site, tmp_path: Path, request: pytest.FixtureRequest) -> Iterator[Client]:
    env = {"PATH": os.environ["PATH"], "GRPC_XDS_BOOTSTRAP": str(site.bootstrap)}
    with (
        (tmp_path / "client.log").open("w") as log,
        subprocess.Popen(
            command(request.param), stdin=subprocess.PIPE, stdout=subprocess.PIPE, stderr=log, env=env, text=True
        ) as process,
    ):
        yield Client(process, f"rpc-{process.pid}")
        process.kill()
    assert "rejected xDS response" not in site.edge.log()


@pytest.mark.parametrize("is_split", [False, True], ids=["plain", "split"])
def test_calls_stop_with_the_last_instance_and_resume(site: Site, client: Client, is_split: bool) -> None:
    service = client.service
    if is_split:
        site.write("PUT", service, {"split": {"a": 50, "b": 50}})
    assert set(client.call()) == {UNAVAILABLE}
    for how in ("draining", "not_ready", "deregistered"):
        site.register(service, "a")
        client.wait_for("a")
        site.register(service, "b")
        client.wait_for("a", "b")
        site.withdraw(service, "a", how)
        client.wait_for("b")
        site.withdraw(service, "b", how)
        client.wait_for(UNAVAILABLE)
        throughout(lambda: set(client.call()) == {UNAVAILABLE}, 0.5, f"the rest of a {how} instance")
    site.register(service, "b")
    client.wait_for("b")


def test_call_with_wait_for_ready_waits_for_the_next_instance(site: Site, client: Client) -> None:
    site.register(client.service, "a")
    client.wait_for("a")
    for old, new in ("ab", "ba"):
        site.withdraw(client.service, old, "draining")
        client.wait_for(UNAVAILABLE)
        client.send(f"wait:xds:///{client.service}")
        throughout(lambda: not select.select([client.process.stdout], [], [], 0)[0], 1, "the wait")
        site.register(client.service, new)
        assert client.receive() == {new: 1}
        client.wait_for(new)


def test_host_can_have_2000_targets(site: Site, client: Client) -> None:
    """Java and Go open a connection per target. A port number makes another target for the same service."""
    targets = [f"xds:///{client.service}:{number}" for number in range(1, TARGETS + 1)]

    def call_all() -> Counter[str]:
        results = Counter[str]()
        for start in range(0, TARGETS, 100):
            client.send(*targets[start : start + 100])
            results += client.receive()
        return results

    site.register(client.service, "a")
    client.wait_for("a")
    before = rss_mib([site.edge.node_process()])
    assert call_all() == {"a": TARGETS}
    growth = rss_mib([site.edge.node_process()]) - before
    print(f"the edge grew by {growth:.0f} MiB")
    assert growth < 150
    site.register(client.service, "b")
    site.withdraw(client.service, "a", "draining")
    eventually(lambda: call_all() == {"b": TARGETS}, 120, "the change at every target")
