"""Routing, splits and locality with the real Envoy and the real gRPC, on a secured node and on its edge.

Every client runs with the unchanged output of ``discovery xds bootstrap``.
"""

import contextlib
import http.client
import json
import os
import signal
import socket
import subprocess
import sys
import threading
from collections import Counter
from collections.abc import Callable, Iterator, Mapping
from concurrent.futures import ThreadPoolExecutor
from pathlib import Path
from typing import Any

import pytest

from harness.cluster import mirror_app
from harness.cluster.cli import run_cli
from harness.cluster.nodes import HOST, free_port
from harness.cluster.requirements import require_client
from harness.cluster.secured import secured_cluster
from harness.waiting import eventually, throughout

pytestmark = pytest.mark.system

PROBES = Path(__file__).parent / "probes"
EXAMPLES = Path(__file__).parents[2] / "docs" / "examples"
WAIT_S = 60.0
ZONES = {"node": "eu/a", "edge": "eu/b"}
BACKENDS = ("v1-a", "v1-b", "v2-a", "v2-b", "v2-c", "v3-a")

Client = Callable[[str, int], Counter[str]]
"""Send requests to a name. Count them by the backend that responded, or by ``error …``."""


class Mesh:
    """A node, an edge, backends, and an Envoy and a gRPC client for each agent."""

    def __init__(self, folder: Path, stack: contextlib.ExitStack) -> None:
        self.folder, self.stack = folder, stack
        self.ports: dict[str, dict[str, int]] = {}
        self.start_backends(*BACKENDS)
        self.xds = {agent: f"{HOST}:{free_port()}" for agent in ZONES}
        options = {agent: ("--xds", self.xds[agent], "--locality", zone) for agent, zone in ZONES.items()}
        node_options = (*options["node"], "--dns-extra-zone", "internal")
        self.cluster = stack.enter_context(secured_cluster(folder, options=node_options))
        self.node, self.edge = self.cluster.node, self.cluster.join(options=options["edge"])
        (folder / "token").write_text(self.node.create_token("clients", "read"))
        self.envoy_ports = {agent: free_port() for agent in ZONES}
        self.clients: dict[str, Client] = {}
        for agent, port in self.envoy_ports.items():
            config = self.bootstrap(f"envoy-{agent}", agent, "--listen", f"{HOST}:{port}")
            self.run(require_client("envoy"), "-c", config, "--concurrency", "1", "--disable-hot-restart", "-l", "warn")
            self.clients[f"Envoy on the {agent}"] = lambda name, count, port=port: http_calls(port, name, count)
            self.clients[f"gRPC on the {agent}"] = self.grpc_client(self.bootstrap(f"grpc-{agent}", agent, "--grpc"))

    def run(self, *command: str, **environment: str) -> subprocess.Popen[str]:
        pipe = subprocess.PIPE
        process = subprocess.Popen(command, stdin=pipe, stdout=pipe, text=True, env=os.environ | environment)
        self.stack.enter_context(process)
        self.stack.callback(process.kill)
        return process

    def bootstrap(self, name: str, agent: str, *options: str) -> str:
        arguments = "--xds", self.xds[agent], "--token-file", str(self.folder / "token"), *options
        path = self.folder / f"{name}.json"
        path.write_text(
            run_cli("xds", "bootstrap", *arguments, env=self.cluster.environment(getattr(self, agent))).stdout
        )
        return str(path)

    def start_backends(self, *names: str) -> subprocess.Popen[str]:
        process = self.run(require_client(), str(PROBES / "xds_backends.py"), *names)
        self.ports |= json.loads(process.stdout.readline())
        return process

    def grpc_client(self, bootstrap: str = "", proxy: str = "", channels: str = "reused") -> Client:
        """Return a client that uses ``xds:///`` targets, or else sends its calls to a proxy."""
        process = self.run(require_client(), str(PROBES / "xds_grpc_client.py"), channels, GRPC_XDS_BOOTSTRAP=bootstrap)
        lock = threading.Lock()

        def calls(name: str, count: int) -> Counter[str]:
            with lock:
                request = [proxy, name, count] if proxy else [f"xds:///{name}", "", count]
                print(json.dumps(request), file=process.stdin, flush=True)
                return Counter(json.loads(process.stdout.readline()))

        return calls

    def write(self, method: str, path: str, body: object = None) -> None:
        response = self.node.request(method, f"namespaces/default/services/{path}", body)
        assert response.status < 300, response.body

    def register(self, service: str, backend: str, **fields: Any) -> None:
        """Register a backend, with the first part of its name as a tag."""
        body = {"address": HOST, "ports": self.ports[backend], "tags": [backend.partition("-")[0]], "ttl": None}
        self.write("PUT", f"{service}/instances/{backend}", body | fields)

    def expect(self, name: str, *backends: str, on: str = "") -> None:
        """Wait until the clients whose description contains ``on`` reach exactly these backends."""
        self.each(lambda description, client: expect(client, name, *backends, description=description), on)

    def each(self, check: Callable[[str, Client], object], on: str = "") -> None:
        """Run a check concurrently for the clients whose description contains ``on``."""
        clients = {description: client for description, client in self.clients.items() if on in description}
        with ThreadPoolExecutor(len(clients)) as pool:
            list(pool.map(check, clients, clients.values()))


def expect(client: Client, name: str, *backends: str, description: str = "the client") -> None:
    outcomes = Counter[str]()

    def reaches_backends() -> bool:
        nonlocal outcomes
        outcomes = client(name, 20 * len(backends))
        return set(outcomes) == set(backends)

    with contextlib.suppress(TimeoutError):
        eventually(reaches_backends, WAIT_S)
    assert set(outcomes) == set(backends), f"{description}, as {name}"


def http_calls(port: int, name: str, count: int) -> Counter[str]:
    outcomes = Counter[str]()
    with contextlib.closing(http.client.HTTPConnection(HOST, port, timeout=WAIT_S)) as connection:
        for _ in range(count):
            connection.request("POST", "/", headers={"Host": name})
            response = connection.getresponse()
            body = response.read().decode()
            outcomes[body if response.status == 200 else f"error {response.status} {body}".strip()] += 1
    return outcomes


def errors(outcomes: Mapping[str, int]) -> dict[str, int]:
    return {outcome: count for outcome, count in outcomes.items() if outcome.startswith("error")}


def percent(outcomes: Counter[str], tag: str) -> float:
    return 100 * sum(count for backend, count in outcomes.items() if backend.startswith(tag)) / outcomes.total()


@contextlib.contextmanager
def load(mesh: Mesh, name: str) -> Iterator[None]:
    """Send requests from all clients during the block, and assert that none fails."""
    stopped = threading.Event()

    def run(client: Client) -> Counter[str]:
        outcomes = client(name, 10)
        while not stopped.wait(0.001):
            outcomes += client(name, 10)
        return outcomes

    with ThreadPoolExecutor(len(mesh.clients)) as pool:
        futures = {description: pool.submit(run, client) for description, client in mesh.clients.items()}
        try:
            yield
        finally:
            stopped.set()
    results = {description: future.result() for description, future in futures.items()}
    print("requests under load:", {description: outcomes.total() for description, outcomes in results.items()})
    assert {description: errors(outcomes) for description, outcomes in results.items() if errors(outcomes)} == {}


@pytest.fixture(scope="module")
def mesh(tmp_path_factory: pytest.TempPathFactory) -> Iterator[Mesh]:
    require_client("envoy")
    with contextlib.ExitStack() as stack:
        running = Mesh(tmp_path_factory.mktemp("xds"), stack)
        yield running
        for agent in (running.node, running.edge):
            assert "rejected xDS response" not in agent.log()
            assert "internal error" not in agent.log()


@pytest.mark.parametrize(
    ("agent", "count"), [("node", 2_000), *(pytest.param(agent, 5_000, marks=pytest.mark.long) for agent in ZONES)]
)
def test_split_is_within_three_points(mesh: Mesh, agent: str, count: int) -> None:
    """The canary has more instances than the stable version, and one of them is not ready."""
    mesh.write("PUT", "split", {"split": {"v1": 90, "v2": 10}})
    for backend in ("v1-a", "v2-a", "v2-b", "v2-c", "v3-a"):
        mesh.register("split", backend, status="not_ready" if backend == "v2-c" else "ready")
    mesh.expect("split.default", "v1-a", "v2-a", "v2-b", on=agent)

    def check(description: str, client: Client) -> None:
        outcomes = client("split.default", count)
        print(f"{description}: v1 {percent(outcomes, 'v1'):.2f}%, v2 {percent(outcomes, 'v2'):.2f}% of {count}")
        assert set(outcomes) == {"v1-a", "v2-a", "v2-b"}
        assert abs(percent(outcomes, "v1") - 90) <= 3

    mesh.each(check, on=agent)


def test_first_call_of_a_grpc_channel_follows_the_split(mesh: Mesh) -> None:
    """The instance that connects first must not get the call, or a canary would get most calls of short programs."""
    mesh.write("PUT", "jobs", {"split": {"v1": 90, "v2": 10}})
    for backend in ("v1-a", "v2-a", "v2-b", "v2-c"):
        mesh.register("jobs", backend)
    outcomes = mesh.grpc_client(str(mesh.folder / "grpc-node.json"), channels="fresh")("jobs.default", 100)
    assert (errors(outcomes), percent(outcomes, "v1") > 70) == ({}, True), outcomes


def test_changing_a_split_fails_no_request(mesh: Mesh) -> None:
    name, v1, v2, v3 = "release.default", ["v1-a"], ["v2-a", "v2-b"], ["v3-a"]
    for backend in (*v1, *v2):
        mesh.register("release", backend)
    mesh.expect(name, *v1, *v2)

    def split(shares: dict[str, int], *backends: str) -> None:
        mesh.write("PUT", "release", {"split": shares})
        mesh.expect(name, *backends)

    with load(mesh, name):
        split({"v1": 90, "v2": 10}, *v1, *v2)
        split({"v1": 50, "v2": 50}, *v1, *v2)
        mesh.each(lambda _, client: eventually(lambda: abs(percent(client(name, 100), "v1") - 50) < 15, WAIT_S))
        split({"v1": 0, "v2": 100}, *v2)
        split({"v1": 100, "v2": 0}, *v1)
        split({"v2": 50, "v3": 50}, *v2)  # v3 has no instance yet
        mesh.register("release", *v3)
        mesh.expect(name, *v2, *v3)
        for backend in v2:
            mesh.write("DELETE", f"release/instances/{backend}")
        mesh.expect(name, *v3)
        mesh.write("PUT", "release/instances/v3-a/status", {"status": "draining"})
        mesh.expect(name, *v1)  # no tag of the split is left
        mesh.register("release", "v2-a")
        mesh.expect(name, "v2-a")
        split({}, *v1, "v2-a")


def half_closed_ports() -> set[int]:
    """Return the remote ports of the connections whose end a local client has not noticed yet (CLOSE_WAIT)."""
    rows = [line.split() for table in Path("/proc/net").glob("tcp*") for line in table.read_text().splitlines()[1:]]
    return {int(row[2].partition(":")[2], 16) for row in rows if row[3] == "08"}


def test_dead_canary_fails_no_request_while_still_registered(mesh: Mesh) -> None:
    canaries = [f"v2-{number}" for number in range(8)]
    process = mesh.start_backends(*canaries)
    mesh.write("PUT", "canary", {"split": {"v1": 50, "v2": 50}})
    for backend in ("v1-a", "v3-a", *canaries):
        mesh.register("canary", backend)
    mesh.expect("canary.default", "v1-a", *canaries)
    process.kill()  # between requests: one that the canary is processing cannot be saved
    process.wait()
    ports = {port for backend in canaries for port in mesh.ports[backend].values()}
    eventually(lambda: not ports & half_closed_ports(), WAIT_S)  # nor one that gRPC has already written to it

    def check(description: str, client: Client) -> None:
        assert client("canary.default", 40) == {"v1-a": 40}, description
        with ThreadPoolExecutor(16) as pool:
            outcomes = sum(pool.map(client, ["canary.default"] * 16, [10] * 16), Counter())
        assert outcomes == {"v1-a": 160}, f"{description}, with concurrent requests"

    mesh.each(check)


def test_envoy_neither_repeats_a_dropped_request_nor_turns_to_the_standby(mesh: Mesh, tmp_path: Path) -> None:
    port, log = free_port(), tmp_path / "log"
    mesh.run(sys.executable, "-S", mirror_app.__file__, str(log), PORT=str(port))
    mesh.write("PUT", "fragile", {"use_priority": True})
    mesh.register("fragile", "v1-a", ports={"http": port})
    mesh.register("fragile", "v1-b", priority=1)

    def status(path: str) -> int:
        with contextlib.closing(http.client.HTTPConnection(HOST, mesh.envoy_ports["node"], WAIT_S)) as connection:
            connection.request("GET", path, headers={"Host": "fragile.default"})
            return connection.getresponse().status

    eventually(lambda: status("/204") == 204, WAIT_S)  # the standby responds with 200
    assert [status("/drop") for _ in range(10)] == [503] * 10
    assert log.read_text().count("GET /drop") == 10
    assert status("/204") == 204


def test_clients_use_their_zone_and_fail_over(mesh: Mesh) -> None:
    name = "near.default"
    process = mesh.start_backends("b-1")
    mesh.write("PUT", "near", {"prefer": ["zone", "region"]})
    for backend, locality in {"v1-a": "eu/a", "b-1": "eu/b", "v3-a": "us/a"}.items():
        mesh.register("near", backend, locality=locality)
    mesh.expect(name, "v1-a", on="node")
    mesh.expect(name, "b-1", on="edge")
    process.kill()
    process.wait()
    with load(mesh, name):
        mesh.expect(name, "v1-a")
        mesh.write("DELETE", "near/instances/b-1")
        mesh.write("PUT", "near/instances/v1-a/status", {"status": "not_ready"})
        mesh.expect(name, "v3-a")
        mesh.register("near", "v1-a", locality="eu/a", status="ready")
        mesh.register("near", "v1-b", locality="eu/b")
        mesh.expect(name, "v1-a", on="node")
        mesh.expect(name, "v1-b", on="edge")


def test_clients_fail_over_to_another_site_and_back(mesh: Mesh) -> None:
    name = "roaming.default"
    mesh.write("PUT", "roaming", {"failover": ["east", "west"]})
    mesh.register("roaming", "v1-a")
    for site, backend in {"east": "v2-a", "west": "v3-a"}.items():  # the IDs are those of the local instance
        body = {"address": HOST, "ports": mesh.ports[backend], "ttl": None}
        assert (
            mesh.node.request("PUT", f"namespaces/default@{site}/services/roaming/instances/v1-a", body).status == 201
        )
    mesh.expect(name, "v1-a")
    mesh.write("PUT", "roaming/instances/v1-a/status", {"status": "not_ready"})
    mesh.expect(name, "v2-a")
    assert mesh.node.request("PUT", "kv/sync/cluster/east/stale", {"since": 0, "reason": "test"}).status < 300
    mesh.expect(name, "v3-a")
    mesh.write("PUT", "roaming/instances/v1-a/status", {"status": "ready"})
    mesh.expect(name, "v1-a")


def test_service_is_reached_by_each_of_its_names(mesh: Mesh) -> None:
    mesh.register("shop", "v1-a")
    mesh.write("PUT", "shop", {"aliases": ["store.corp.internal", "*.shop.cluster.local"]})
    for name in (
        "shop.default.svc.cluster.local",
        "shop.default:8080",
        "store.corp.internal",
        "a.b.shop.cluster.local",
    ):
        mesh.expect(name, "v1-a")
    for name in ("Shop.Default.svc.cluster.local.:80", "x.shop.cluster.local:80"):
        mesh.expect(name, "v1-a", on="Envoy")
    mesh.register("shop", "v1-a", ports={**mesh.ports["v1-a"], "admin": mesh.ports["v2-a"]["grpc"]})
    mesh.expect("shop", "v1-a", on="gRPC")
    mesh.expect("shop.default:admin", "v2-a", on="gRPC")


def test_alias_that_is_the_name_of_a_service_does_not_break_the_routes(mesh: Mesh) -> None:
    mesh.register("first", "v1-a")
    mesh.write("PUT", "first", {"aliases": ["db.internal"]})
    mesh.expect("db.internal", "v1-a")
    assert mesh.node.register("db", "a", HOST, "internal", ports=mesh.ports["v2-a"], ttl=None).status == 201
    mesh.expect("db.internal", "v2-a")


@pytest.mark.parametrize(("service", "name"), [("late", "late.default"), ("later", "later.corp.internal")])
def test_unknown_name_fails_at_once_and_works_after_registration(mesh: Mesh, service: str, name: str) -> None:
    """gRPC would wait 15 s for a missing resource, and so exceed the deadline of the call."""
    mesh.expect(name, "error 404", on="Envoy")
    [outcome] = mesh.clients["gRPC on the node"](name, 1)
    print(outcome)
    assert outcome.startswith("error UNAVAILABLE")
    mesh.register(service, "v1-a")
    mesh.write("PUT", service, {"aliases": [f"{service}.corp.internal"]})
    mesh.expect(name, "v1-a")
    mesh.write("PUT", service, {})
    mesh.write("DELETE", f"{service}/instances/v1-a")
    eventually(lambda: errors(mesh.clients["gRPC on the node"](name, 1)), WAIT_S, "a failed call")


def test_envoy_does_not_route_to_the_api_of_the_node(mesh: Mesh) -> None:
    mesh.register("other", "v1-a")
    mesh.expect("other.default", "v1-a", on="Envoy")
    assert mesh.node.request("GET", "namespaces/system/services/discovery/instances").json()["instances"]
    mesh.expect("discovery.system.svc.cluster.local", "error 404", on="Envoy")


def test_envoy_proxies_grpc_and_websocket(mesh: Mesh) -> None:
    address = (HOST, mesh.envoy_ports["node"])
    mesh.write("PUT", "mixed", {"split": {"v2": 100}})
    for backend in ("v1-a", "v2-a"):
        mesh.register("mixed", backend)
    expect(mesh.grpc_client(proxy="{}:{}".format(*address)), "mixed.default", "v2-a")
    with socket.create_connection(address, WAIT_S) as sock, sock.makefile("rb") as reader:
        sock.sendall(b"GET / HTTP/1.1\r\nHost: mixed.default\r\nConnection: Upgrade\r\nUpgrade: websocket\r\n\r\n")
        assert reader.readline().startswith(b"HTTP/1.1 101")
        while reader.readline().strip():
            pass
        sock.sendall(b"ping")
        assert reader.read(4) == b"ping"


def test_grpc_example_calls_the_service(mesh: Mesh) -> None:
    mesh.register("web", "v1-a")
    bootstrap = str(mesh.folder / "grpc-node.json")
    mesh.expect("web.default", "v1-a", on="gRPC on the node")
    example = mesh.run(require_client(), str(EXAMPLES / "grpc_xds_client.py"), GRPC_XDS_BOOTSTRAP=bootstrap)
    assert example.stdout.readline() == "v1-a\n"


@pytest.mark.long
def test_envoy_calls_neither_a_suspect_nor_a_standby(mesh: Mesh) -> None:
    """The suspect keeps serving its open connections, so only the mark can take its calls away."""
    backend = mesh.start_backends("closing")
    mesh.register("marked", "closing", ports={"http": mesh.ports["closing"]["http"]})
    mesh.register("marked", "v1-a")
    mesh.register("marked", "v2-a", priority=1)
    mesh.expect("marked.default", "closing", "v1-a", on="Envoy")
    envoy = mesh.clients["Envoy on the edge"]
    throughout(lambda: "closing" in envoy("marked.default", 20), 2, "calls while the host sees the listening port")

    backend.send_signal(signal.SIGUSR1)

    mesh.expect("marked.default", "v1-a")
    assert envoy("marked.default", 200) == {"v1-a": 200}
