"""Traffic to an exported cluster IP, with a real kube-proxy in a network namespace and a cluster of three nodes."""

from __future__ import annotations

import contextlib
import socket
import socketserver
import statistics
import threading
import time
from collections.abc import Callable, Iterator
from pathlib import Path

import pytest

from harness.cluster.hosts import NETWORK, Hosts, hosts, in_namespace
from harness.cluster.nodes import running_cluster
from harness.cluster.requirements import require_root, require_tool
from harness.kubernetes.apiserver import running_api_server
from harness.kubernetes.export import account_kubeconfig, allow_export, running_kube_proxy
from harness.kubernetes.sync import WAIT_S, SyncProcess
from harness.waiting import eventually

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

    with in_namespace(network.names[number]):
        server = socketserver.TCPServer((network.address(number), 8080 + number), Handler)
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
