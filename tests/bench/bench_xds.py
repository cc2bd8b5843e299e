"""Compare the CPU time of one change in a large service with the previous release, over gRPC and REST.

``make bench`` runs this. Each release runs as one node. The figure is the CPU time of its node process for the write
and for the response that shows it to one client. A second table compares a service under a policy with one without.

    bench_xds.py                              run everything (under half a minute) and print the tables
    bench_xds.py grpc                         run only the rows with these prefixes
"""

import json
import tempfile
from collections.abc import Callable, Iterator
from contextlib import ExitStack, closing, contextmanager
from functools import partial
from http.client import HTTPConnection
from pathlib import Path

import uvloop

from harness.bench.dns_load import on_cpu_s
from harness.bench.http_clients import Connection
from harness.bench.http_clusters import Request
from harness.bench.http_pool import connect_clients, send_all
from harness.bench.report import Range, Report
from harness.bench.runner import parse_options, progress, reporting
from harness.cluster.nodes import HOST, Node, free_port
from harness.cluster.releases import PREVIOUS, previous_release
from harness.cluster.xds_client import EndpointStream

INSTANCES = 10_000
CHANGES = 15
RESOURCE = "web.default"
COST_MAX = 1.1
TABLE = f"CPU time of one change in a service of {INSTANCES:,} instances"
POLICY = {"prefer": ["zone", "region"], "split": {"v1": 90, "v2": 10}}
POLICY_COST_MAX = 1.3
POLICY_TABLE = f"{TABLE}, with a split and locality"
SERVICE = "/api/v1/namespaces/default/services/web"


def address(number: int) -> str:
    return f"10.{100 + number // 10_000}.{100 + number // 100 % 100}.{100 + number % 100}"


def registration(number: int, host: int, with_locality: bool) -> Request:
    body = {"address": address(host), "ports": {"http": 8080}, "ttl": None, "tags": ["v2" if number % 5 else "v1"]}
    locality = {"locality": ("eu/a", "eu/b", "us/a")[number % 3]} if with_locality else {}
    return Request("PUT", f"{SERVICE}/instances/i{number}", json.dumps(body | locality).encode())


class RestClient:
    """A client that polls once after each change, on one connection."""

    def __init__(self, server: Server) -> None:
        self._connection = HTTPConnection(HOST, server.node.http_port, timeout=60)

    def receive(self) -> bytes:
        """Return the current endpoints."""
        self._connection.request("POST", "/v3/discovery:endpoints", json.dumps({"resource_names": [RESOURCE]}).encode())
        return self._connection.getresponse().read()

    def close(self) -> None:
        self._connection.close()


class Server:
    """A node with the large service."""

    def __init__(self, make_node: Callable[..., Node], has_policy: bool = False) -> None:
        self.xds_port = free_port()
        locality = ("--locality", "eu/a") if has_policy else ()
        self.node = make_node(options=("--xds", f"{HOST}:{self.xds_port}", *locality))
        self._has_policy = has_policy
        self._hosts = iter(range(INSTANCES, 10 * INSTANCES))

    @contextmanager
    def running(self) -> Iterator[Server]:
        """Start the node and register the service."""
        try:
            self.node.start().wait_ready()
            if self._has_policy and self.node.request("PUT", SERVICE, POLICY).status >= 300:
                raise RuntimeError("the node rejected the policy")
            uvloop.run(self._fill())
            yield self
        finally:
            self.node.kill()

    async def _fill(self) -> None:
        clients = await connect_clients([self.node.http_port], 64)
        await send_all(clients, (registration(number, number, self._has_policy) for number in range(INSTANCES)))
        for client in clients:
            client.close()

    def change_ms(self, writer: Connection, client: EndpointStream | RestClient, turn: int) -> float:
        """Add an instance or, on odd turns, move one. Return the CPU time until the client has the new address."""
        host, pids = next(self._hosts), [self.node.node_process()]
        before = on_cpu_s(pids)
        writer.call(registration(turn * 601 if turn % 2 else host, host, self._has_policy))
        response = client.receive()
        used_s = on_cpu_s(pids) - before
        if address(host).encode() not in response or response.count(b"10.100.1") < INSTANCES - 2 * CHANGES:
            raise RuntimeError("the response lacks the change or other endpoints")
        return 1000 * used_s


ROWS: dict[str, tuple[str, Callable[[Server], EndpointStream | RestClient]]] = {
    "grpc": ("xDS over gRPC", lambda server: EndpointStream(server.xds_port, RESOURCE)),
    "rest": ("xDS over REST", RestClient),
}


def compare(report: Report, servers: list[Server], row: str) -> None:
    """Change the service on each node in turn, and report the costs."""
    title, connect = ROWS[row]
    costs: list[list[float]] = [[] for _ in servers]
    with ExitStack() as stack:
        writers = [stack.enter_context(Connection(server.node.http_port)) for server in servers]
        clients = [stack.enter_context(closing(connect(server))) for server in servers]
        for client in clients:
            client.receive()
        for turn in range(CHANGES):
            for server, writer, client, own in zip(servers, writers, clients, costs, strict=True):
                own.append(server.change_ms(writer, client, turn))
    plain, previous, policy = costs
    _report_ratio(report, POLICY_TABLE, title, policy, plain, "under a policy, relative to none", POLICY_COST_MAX)
    _report_ratio(report, TABLE, title, plain, previous, f"relative to {PREVIOUS}", COST_MAX)


def _report_ratio(
    report: Report, table: str, title: str, costs: list[float], baseline: list[float], goal: str, limit: float
) -> None:
    ratio = Range.of_ratios(costs, baseline)
    cells = [*(f"{Range.of(own).median:.1f} ms" for own in (costs, baseline)), str(ratio)]
    progress(f"{title}, {goal}", " ".join(cells))
    report.row(table, title, *cells)
    report.check_goal(f"{title}, one change: CPU {goal}", ratio, limit)


def main() -> None:
    options, report = parse_options("The xDS benchmark.", ROWS), Report()
    report.table(TABLE, "protocol", "discovery", PREVIOUS, "ratio")
    report.table(POLICY_TABLE, "protocol", "with the policy", "without", "ratio")
    with reporting(report), ExitStack() as stack:
        folder = Path(stack.enter_context(tempfile.TemporaryDirectory()))
        nodes = (partial(Node, "n1", folder / "new"), partial(previous_release, folder))
        servers = [stack.enter_context(Server(make_node).running()) for make_node in nodes]
        servers.append(stack.enter_context(Server(partial(Node, "n1", folder / "policy"), has_policy=True).running()))
        for row in filter(options.selects, ROWS):
            compare(report, servers, row)


if __name__ == "__main__":
    main()
