"""Traffic to exported Services through a real kube-proxy and a real gateway, in network namespaces."""

import contextlib
import http.client
import http.server
import json
import socket
import socketserver
import ssl
import statistics
import threading
import time
from collections.abc import Callable, Iterator
from concurrent.futures import ThreadPoolExecutor
from pathlib import Path

import grpc
import pytest

from harness.cluster.hosts import NETWORK, Hosts, hosts, in_namespace
from harness.cluster.nodes import HOST, running_cluster
from harness.cluster.releases import PREVIOUS, source_of
from harness.cluster.requirements import require_root, require_tool
from harness.cluster.secured import secured_cluster
from harness.cluster.setup_hosts import join_commands, machines
from harness.kubernetes.apiserver import ApiServer, running_api_server
from harness.kubernetes.export import account_kubeconfig, allow_export, running_kube_proxy, running_traefik
from harness.kubernetes.pki import ClusterCa
from harness.kubernetes.sync import WAIT_S, SyncProcess
from harness.waiting import eventually, throughout

pytestmark = [pytest.mark.system, pytest.mark.long]

LATENCY_S_MAX = 2.0
ROUNDS = 5
TTL_S = 3
CONNECTIONS = 25  # all miss one of two backends once in 30 million times


@contextlib.contextmanager
def backend(network: Hosts, number: int) -> Iterator[dict[str, object]]:
    """Run a server that sends the number of its host. Yield the fields of its registration."""

    class Handler(socketserver.BaseRequestHandler):
        def handle(self) -> None:
            self.request.sendall(str(number).encode())

    class Server(socketserver.TCPServer):
        allow_reuse_address = True

    with in_namespace(network.names[number]):
        server = Server((network.address(number), 8080 + number), Handler)
    with server:
        threading.Thread(target=server.serve_forever, daemon=True).start()
        try:
            yield {"address": network.address(number), "ports": [{"name": "http", "port": 8080 + number}]}
        finally:
            server.shutdown()


def served_by(network: Hosts, address: tuple[str, int]) -> set[int]:
    """Return the hosts that answer connections from the host of kube-proxy."""
    found = set()
    with in_namespace(network.names[0]):
        for _ in range(CONNECTIONS):
            with socket.create_connection(address, timeout=1) as connection:
                found.add(int(connection.recv(8)))
    return found


def test_traffic_follows_registrations_drains_and_expiry(tmp_path: Path, print_result: Callable[[str], None]) -> None:
    require_root()
    require_tool("ip", "iproute2")
    require_tool("nft", "nftables")
    with contextlib.ExitStack() as stack:
        network = stack.enter_context(hosts(3))
        stack.enter_context(network.inside())
        api = stack.enter_context(running_api_server(tmp_path / "kubernetes", host=f"{NETWORK}.254"))
        stack.enter_context(running_kube_proxy(api, network, 0))
        cluster = stack.enter_context(running_cluster(tmp_path / "nodes"))
        first, second = (stack.enter_context(backend(network, number)) for number in (1, 2))
        allow_export(api, api.namespace("shop"))
        options = ("--kubeconfig", str(account_kubeconfig(api)), "--server", ",".join(cluster.urls))
        sync = SyncProcess(tmp_path / "sync.log", *options, "--export", "shop", "--namespace", "shop")
        stack.callback(sync.kill)
        node, path = cluster.leader(), "namespaces/shop/services/web"

        def put(id: str, fields: dict[str, object], **more: object) -> None:
            assert (
                node.request("PUT", f"{path}/instances/{id}", {"ttl": None, "status": "ready", **fields, **more}).status
                < 300
            )

        put("a", first)
        [service] = eventually(lambda: api.items("services", "shop"), WAIT_S, "the Service")
        address = service["spec"]["clusterIP"], service["spec"]["ports"][0]["port"]

        def wait_for(*numbers: int) -> float:
            eventually(lambda: served_by(network, address) == set(numbers), WAIT_S, f"traffic to {numbers}")
            return time.monotonic()

        wait_for(1)
        latencies: dict[str, list[float]] = {"registration": [], "drain": [], "expiry": []}
        for _ in range(ROUNDS):
            started = time.monotonic()
            put("b", second)
            latencies["registration"].append(wait_for(1, 2) - started)
            started = time.monotonic()
            put("b", second, status="draining")
            latencies["drain"].append(wait_for(1) - started)
            started = time.monotonic()
            put("b", second, ttl=TTL_S)
            wait_for(1, 2)
            latencies["expiry"].append(wait_for(1) - started - TTL_S)

        assert node.request("DELETE", f"{path}/instances/a").status == 204  # a restart of the only instance
        eventually(lambda: not api.items("endpointslices", "shop"), WAIT_S, "the last slice to go")
        put("b", second)
        wait_for(2)

    for event, values in latencies.items():
        print_result(f"{event} to traffic: median {statistics.median(values):.2f} s, maximum {max(values):.2f} s")
    assert max(map(max, latencies.values())) < LATENCY_S_MAX


def test_traffic_avoids_a_suspect_instance_unless_min_healthy_needs_it(tmp_path):
    """The instances are permanent, so only a mark can take one out."""
    require_tool("nft", "nftables")
    with contextlib.ExitStack() as stack:
        worker, node, edge = stack.enter_context(machines(tmp_path, ["worker", "n1", "w1"]))
        network = worker.network
        edge.output(join_commands(node.output("discovery init"))[1])
        stack.enter_context(network.inside())
        api = stack.enter_context(running_api_server(tmp_path / "kubernetes", host=f"{NETWORK}.254"))
        stack.enter_context(running_kube_proxy(api, network, worker.number))
        allow_export(api, api.namespace("shop"))
        login = tmp_path / "login"
        login.write_text(node.output("discovery tokens kubernetes --namespace shop --export shop"))
        options = ("--kubeconfig", str(account_kubeconfig(api)), "--login-file", str(login))
        sync = SyncProcess(tmp_path / "sync.log", *options, "--export", "shop", "--no-import")
        stack.callback(sync.kill)

        token = node.output("discovery tokens create web --allow register:shop/web").strip()
        stack.enter_context(backend(network, node.number))
        for host in (node, edge):
            port = 8080 + host.number
            host.output(f"DISCOVERY_TOKEN={token} discovery register shop/web --port http={port} --ttl none")
        [service] = eventually(lambda: api.items("services", "shop"), WAIT_S, "the Service")
        address = service["spec"]["clusterIP"], service["spec"]["ports"][0]["port"]

        def wait_for(*numbers):
            eventually(lambda: served_by(network, address) == set(numbers), WAIT_S, f"traffic to {numbers}")

        def readiness():
            return [item["endpoints"][0]["conditions"]["ready"] for item in api.items("endpointslices", "shop")]

        with backend(network, edge.number):
            wait_for(node.number, edge.number)
            throughout(lambda: readiness() == [True, True], 2, "the listening ports")
        wait_for(node.number)

        with backend(network, edge.number):
            wait_for(node.number, edge.number)
            node.output("discovery service set system/defaults --min-healthy 0.75")
        eventually(lambda: "suspect" in node.output("discovery instances shop/web"), WAIT_S, "the mark")
        throughout(lambda: readiness() == [True, True], 3, "both endpoints")


@contextlib.contextmanager
def calling(network, address):
    """Call an address from the host of kube-proxy without a pause. Yield the list of the hosts that have answered."""
    answers = []
    is_over = threading.Event()

    def call():
        with in_namespace(network.names[0]):
            while not is_over.wait(0.005):
                with socket.create_connection(address, timeout=WAIT_S) as connection:
                    answers.append(int(connection.recv(8)))

    with ThreadPoolExecutor(1) as pool:
        calls = pool.submit(call)
        try:
            yield answers
        finally:
            is_over.set()
        calls.result()


def test_upgrade_fails_no_call_and_a_standby_waits_for_its_primary(tmp_path, print_result):
    require_tool("nft", "nftables")
    with contextlib.ExitStack() as stack:
        worker, node, edge = stack.enter_context(machines(tmp_path, ["worker", "n1", "w1"]))
        network = worker.network
        edge.output(join_commands(node.output("discovery init"))[1])
        stack.enter_context(network.inside())
        api = stack.enter_context(running_api_server(tmp_path / "kubernetes", host=f"{NETWORK}.254"))
        stack.enter_context(running_kube_proxy(api, network, worker.number))
        allow_export(api, api.namespace("shop"))
        login = tmp_path / "login"
        login.write_text(node.output("discovery tokens kubernetes --namespace shop --export shop"))
        options = ("--kubeconfig", str(account_kubeconfig(api)), "--login-file", str(login), "--ttl=10s")
        options += ("--export", "shop", "--no-import")
        old = SyncProcess(tmp_path / "old.log", *options, env={"PYTHONPATH": str(source_of(PREVIOUS))})
        stack.callback(old.kill)
        token = node.output("discovery tokens create db --allow register:shop/db").strip()

        def register(host, more):
            port = 8080 + host.number
            host.output(f"DISCOVERY_TOKEN={token} discovery register shop/db --port sql={port} --ttl none {more}")

        def replicas():
            [export] = json.loads(node.output("discovery sync status --json"))["syncs"]
            return export["connected"]

        def wait_for(*hosts):
            numbers = {host.number for host in hosts}
            eventually(lambda: served_by(network, address) == numbers, WAIT_S, f"traffic to {numbers}")

        for host, priority in ((node, 0), (edge, 1)):
            stack.enter_context(backend(network, host.number))
            register(host, f"--id {host.number} --priority {priority} --meta protocol=tcp")
        node.output("discovery service set shop/db --use-priority")
        [service] = eventually(lambda: api.items("services", "shop"), WAIT_S, "the Service")
        address = service["spec"]["clusterIP"], service["spec"]["ports"][0]["port"]
        wait_for(node)

        with calling(network, address) as answers:
            stack.callback(SyncProcess(tmp_path / "new.log", *options).kill)
            eventually(lambda: replicas() == 2, WAIT_S, "the new replica")
            old.kill()
            eventually(lambda: replicas() == 1, WAIT_S, "the end of the old replica")
            upgrade_calls = len(answers)
            eventually(lambda: len(answers) > upgrade_calls + 300, WAIT_S, "more calls")
            assert set(answers) == {node.number}

            node.output(f"discovery drain shop/db {node.number}")
            wait_for(edge)
            node.output(f"discovery undrain shop/db {node.number}")
            wait_for(node)
        print_result(f"none of {len(answers)} calls failed, {upgrade_calls} of them during the upgrade")

        register(edge, f"--id {edge.number} --weight 9")
        warning = "shop/db: its instances have different weights"
        eventually(lambda: warning in node.output("discovery sync status"), WAIT_S, "the warning")
        [export] = json.loads(node.output("discovery sync status --json"))["syncs"]
        assert export["instances"] == 2

        register(edge, f"--id {edge.number} --priority 1")
        wait_for(node)
        node.output(f"discovery deregister shop/db {node.number}")
        wait_for(edge)


@contextlib.contextmanager
def web_server(address: str, tls: ssl.SSLContext | None = None) -> Iterator[int]:
    """Run a server that responds with the Host header, and yield its port."""

    class Handler(http.server.BaseHTTPRequestHandler):
        def do_GET(self) -> None:
            self.send_response(200)
            self.end_headers()
            self.wfile.write(self.headers["Host"].encode())

    with socketserver.TCPServer((address, 0), Handler) as server:
        if tls:
            server.socket = tls.wrap_socket(server.socket, server_side=True)
        threading.Thread(target=server.serve_forever, daemon=True).start()
        try:
            yield server.server_address[1]
        finally:
            server.shutdown()


@contextlib.contextmanager
def grpc_server(address: str) -> Iterator[int]:
    """Run a server whose method ``/test.Echo/Say`` returns its request, and yield its port."""
    methods = {"Say": grpc.unary_unary_rpc_method_handler(lambda request, _: request)}
    server = grpc.server(ThreadPoolExecutor(1), [grpc.method_handlers_generic_handler("test.Echo", methods)])
    port = server.add_insecure_port(f"{address}:0")
    server.start()
    try:
        yield port
    finally:
        server.stop(None).wait()


def add_route(api: ApiServer, resource: str, name: str, port: int) -> None:
    """Route the host ``NAME.test`` to a port of the Service ``web``."""
    rules = [{"backendRefs": [{"name": "web", "port": port}]}]
    spec = {"parentRefs": [{"name": "gateway"}], "hostnames": [f"{name}.test"], "rules": rules}
    api.put(resource, {"metadata": {"name": name, "namespace": "shop"}, "spec": spec})


def route_states(api: ApiServer) -> dict[str, set[str]]:
    """Return the reasons of the conditions of each route that the gateway has seen."""
    routes = [*api.items("httproutes", "shop"), *api.items("grpcroutes", "shop")]
    return {
        route["metadata"]["name"]: {condition["reason"] for condition in parent["conditions"]}
        for route in routes
        for parent in route.get("status", {}).get("parents", ())
    }


def get_through(gateway: int, host: str) -> str:
    with contextlib.closing(http.client.HTTPConnection(HOST, gateway, timeout=WAIT_S)) as connection:
        connection.request("GET", "/", headers={"Host": host})
        return connection.getresponse().read().decode()


def test_gateway_routes_to_http_https_grpc_and_unnamed_ports(tmp_path: Path) -> None:
    require_root()
    require_tool("ip", "iproute2")
    address = f"{NETWORK}.254"
    with contextlib.ExitStack() as stack:
        stack.enter_context(stack.enter_context(hosts(0)).inside())
        api = stack.enter_context(running_api_server(tmp_path / "kubernetes"))
        node = stack.enter_context(secured_cluster(tmp_path / "site")).nodes[0]
        ca, tls = ClusterCa(tmp_path / "backends"), ssl.SSLContext(ssl.PROTOCOL_TLS_SERVER)
        tls.load_cert_chain(*ca.server(["web.test"], [address]))
        ports = {
            "http": stack.enter_context(web_server(address)),
            "https": stack.enter_context(web_server(address, tls)),
            "default": stack.enter_context(web_server(address)),
            "grpc": stack.enter_context(grpc_server(address)),
        }
        listed = [{"name": None if name == "default" else name, "port": port} for name, port in ports.items()]
        assert node.register("web", "a", address, "shop", ports=listed, ttl=None).status == 201
        allow_export(api, api.namespace("shop"))
        options = ("--kubeconfig", str(account_kubeconfig(api)), "--server", node.url, "--no-import")
        stack.callback(SyncProcess(tmp_path / "sync.log", *options, "--export", "shop").kill)
        eventually(lambda: len(api.items("endpointslices", "shop")) == len(ports), WAIT_S, "a slice for each port")

        gateway = stack.enter_context(running_traefik(api, "shop", ca.cert))
        for name, port in ports.items():
            add_route(api, "grpcroutes" if name == "grpc" else "httproutes", name, port)
        eventually(lambda: route_states(api).keys() == ports.keys(), WAIT_S, "the status of the routes")
        assert route_states(api) == {key: {"Accepted", "ResolvedRefs"} for key in ports}

        for host in ("http.test", "https.test", "default.test"):
            eventually(lambda host=host: get_through(gateway, host) == host, WAIT_S, f"a response from {host}")
        channel = grpc.insecure_channel(f"{HOST}:{gateway}", [("grpc.default_authority", "grpc.test")])
        say = stack.enter_context(channel).unary_unary("/test.Echo/Say")
        eventually(lambda: say.future(b"hi", WAIT_S).exception() is None, WAIT_S, "a gRPC call")
        assert say(b"hello", WAIT_S) == b"hello"
