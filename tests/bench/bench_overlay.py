"""Measure the container network on hosts that boot. Run by ``make bench``; it needs root.

The row ``swarm`` compares the overlay with Swarm's: the time until a new container's first call is answered, and the
speed of one connection, also through a published port. Swarm and that port have a pair of hosts of their own, so that
our rules cost them nothing. The row ``idle`` measures the CPU time and memory of an idle container host.
The row ``service`` measures a service address beside a cluster address, and the cost of 10,000 services.
The row ``counting`` measures new connections with and without the table that counts them.
The row ``changes`` measures the CPU time of a change under load. It needs no package.

    bench_overlay.py                              run everything (about 25 minutes) and print the tables
    bench_overlay.py idle                         run only this row
    bench_overlay.py --page docs/performance.md   also put the first two rows on that page
"""

import json
import shlex
import statistics
import tempfile
import time
from collections.abc import Sequence
from pathlib import Path
from typing import NamedTuple

from harness.bench.changing_edge import changing_edge
from harness.bench.first_calls import Pair
from harness.bench.idle_edge import IdleEdge
from harness.bench.report import Range, Report
from harness.bench.runner import parse_options, progress, publishing, reporting
from harness.cluster.debian_hosts import DOCKER_28, NETWORK_TOOLS, TIMEOUT_S, Host
from harness.containers import workloads
from harness.containers.platform import packaged_hosts, set_up
from harness.waiting import eventually

ROUNDS, STREAM_S, EXCHANGES = 9, 3, 20_000
SHARE_OF_SWARM_MIN = 0.9
PORTS = IDENTITY_PORT, STREAM_PORT, ECHO_PORT = 80, 5201, 5202
OURS, PUBLISHED, SWARM = "Cluster address", "Published port", "Swarm"
SETTLE_S, MINUTE_S = 20, 60
ALL = "All"
IDLE_TABLE = "An idle edge with the container network and two containers"
SERVICES, SERVICES_CPU_MAX, CHANGE_S_MAX, CHANGES = 10_000, 1.2, 0.2, 30
CHANGE_PAUSE_S = 1  # so that each change meets an idle host
SERVICE_TABLE = "A service address beside a cluster address"
SERVICE_COLUMNS = ("Measurement", "Cluster address", "Service address", "Speed relative to the cluster address")
COUNTING_TABLE = "The cost of counting calls"
COUNTING_COLUMNS = ("Measurement", "Not counted", "Counted", "Speed relative to not counting")
FLOWS, FEW_SERVICES, MANY_SERVICES, COST_RATIO_MAX = 60_000, 200, 15_000, 2
COST_TABLE = "The CPU time of an edge for one change"
COST_COLUMNS = ("Change", "Load", "CPU time", "Ratio", "Goal")
API = """
import http.client, json, socket, ssl, sys, time
token, node = sys.argv[1:]
def send(method, path, body=None):
    api.request(method, "/api/v1/" + path, body and json.dumps(body), {"Authorization": "Bearer " + token})
    return api.getresponse
"""
FILL = f"""{API}
api = http.client.HTTPSConnection(node, 8500, context=ssl.create_default_context(cafile="/etc/discovery/ca.pem"))
for first in range(0, {SERVICES}, 250):
    names = [(number, id) for number in range(first, first + 250) for id in range(3)]
    bodies = [dict(address=f"10.{{100 + id}}.{{n // 250}}.{{n % 250 + 1}}", port=80, ttl=None) for n, id in names]
    items = [dict(namespace="many", service=f"s{{n}}", id=str(id), body=body) for (n, id), body in zip(names, bodies)]
    assert not json.load(send("POST", "registrations", dict(instances=items))())["failed"]
"""
CHANGE = f"""{API}
api = http.client.HTTPConnection("127.0.0.1", 8500)
def connects():
    with socket.socket() as sock:
        return sock.connect_ex((address, 8500)) == 0
address = socket.gethostbyname("changing.default.svc.cluster.local")
path = "namespaces/default/services/changing/instances/a"
for _ in range({CHANGES}):
    assert not connects()
    started = time.perf_counter()
    response = send("PUT", path, dict(address=node, port=8500, ttl=None))
    while not connects():
        time.sleep(0.001)
    print(time.perf_counter() - started)
    response().read()
    send("DELETE", path)().read()
    time.sleep({CHANGE_PAUSE_S})
"""
CONNECT = f"""
import socket, statistics, sys, time
times = []
for _ in range(1000):
    started = time.perf_counter()
    with socket.create_connection((sys.argv[1], {ECHO_PORT})) as connection:
        connection.send(b"x")
        assert connection.recv(1) == b"x"
    times.append(time.perf_counter() - started)
print(statistics.median(times) * 1e6)
"""
ECHO = f"""
import socket
server = socket.create_server(("", {ECHO_PORT}))
while True:
    with server.accept()[0] as connection:
        while data := connection.recv(1):
            connection.send(data)
"""
EXCHANGE = f"""
import socket, statistics, sys, time
connection = socket.create_connection((sys.argv[1], {ECHO_PORT}))
times = []
for _ in range({EXCHANGES}):
    started = time.perf_counter()
    connection.send(b"x")
    assert connection.recv(1) == b"x"
    times.append(time.perf_counter() - started)
print(statistics.median(times) * 1e6)
"""


class Route(NamedTuple):
    """The way from a client container to a server's address. ``enter`` runs a program in the client's network."""

    host: Host
    enter: str
    address: str

    def gigabits_per_s(self) -> float:
        output = self.host.output(f"{self.enter} taskset -c 1 iperf3 --json --time {STREAM_S} --client {self.address}")
        return float(json.loads(output)["end"]["sum_received"]["bits_per_second"]) / 1e9

    def round_trip_us(self) -> float:
        """Use the server's core, because the time to wake another one would hide that of the path."""
        return float(self.host.output(f"{self.enter} taskset -c 0 python3 -c {shlex.quote(EXCHANGE)} {self.address}"))

    def new_connection_us(self) -> float:
        return float(self.host.output(f"{self.enter} taskset -c 0 python3 -c {shlex.quote(CONNECT)} {self.address}"))


def start(host: Host, name: str, options: str) -> str:
    """Start a container, and return the prefix that runs one of the host's programs in its network."""
    workloads.start(host, name, options)
    pid = host.output(f"docker inspect --format '{{{{.State.Pid}}}}' {name}").strip()
    return f"nsenter --net --target {pid}"


def connect(server: Host, client: Host, name: str, options: str, network: str = "bridge", target: str = "") -> Route:
    """Start a server and its client, which calls ``target`` or else the server's name."""
    in_server = start(server, name, f"--network {network} {options}")
    server.output(f"systemd-run {in_server} taskset -c 0 iperf3 --server")
    server.output(f"systemd-run {in_server} taskset -c 0 python3 -c {shlex.quote(ECHO)}")
    caller = f"{name}-client"
    in_client = start(client, caller, f"--network {network}")
    eventually(lambda: workloads.call(client, caller, target or name) == {name: 1}, TIMEOUT_S, f"a call to {name}")
    [address] = workloads.call(client, caller, target or name, protocol="lookup")
    route = Route(client, in_client, address)
    eventually(route.round_trip_us, TIMEOUT_S, f"the servers of {name}")
    return route


def set_up_swarm(manager: Host, worker: Host) -> None:
    manager.output(f"docker swarm init --advertise-addr {manager.address}")
    token = manager.output("docker swarm join-token --quiet worker").strip()
    worker.output(f"docker swarm join --token {token} {manager.address}")
    manager.output("docker network create --driver overlay --attachable shared")


def connect_routes(n1: Host, n2: Host, manager: Host, worker: Host) -> dict[str, Route]:
    exposed = " ".join(f"--expose {port}" for port in PORTS)
    published = " ".join(f"--publish {port}:{port}" for port in PORTS)
    return {
        OURS: connect(n1, n2, "ours", f"--label discovery.service=ours {exposed}"),
        PUBLISHED: connect(manager, worker, "published", published, target=manager.address),
        SWARM: connect(manager, worker, "swarm", "", network="shared"),
    }


def measure_routes(routes: dict[str, Route], report: Report) -> None:
    rates: dict[str, list[float]] = {name: [] for name in routes}
    trips: dict[str, list[float]] = {name: [] for name in routes}
    for _ in range(ROUNDS):
        for name, route in routes.items():
            rates[name].append(route.gigabits_per_s())
            trips[name].append(route.round_trip_us())
            progress(name, f"{rates[name][-1]:.1f} Gbit/s, {trips[name][-1]:.1f} µs")
    for name in (OURS, PUBLISHED):
        suffix = "" if name == OURS else " of a published port"
        # The page is about the overlay, so it gets a published port only if that is slower.
        relative_rate = Range.of_ratios(rates[name], rates[SWARM])
        figures = [f"{statistics.median(rates[side]):.1f} Gbit/s" for side in (name, SWARM)]
        report.compare(f"throughput{suffix}", SWARM, figures, relative_rate, headline=name == OURS)
        relative_trips = Range.of_ratios(trips[SWARM], trips[name])
        figures = [f"{statistics.median(trips[side]):.1f} µs" for side in (name, SWARM)]
        report.compare(f"round trip{suffix}", SWARM, figures, relative_trips, headline=name == OURS)
        if name == OURS:
            report.check_goal("throughput relative to Swarm", relative_rate, SHARE_OF_SWARM_MIN, at_least=True)
            report.check_goal("round trips relative to Swarm", relative_trips, SHARE_OF_SWARM_MIN, at_least=True)


def measure_starts(ours: Pair, swarm: Pair, report: Report) -> None:
    for title, measure_s in (("server", Pair.new_server_s), ("client", Pair.new_client_s)):
        rounds = [(measure_s(ours), measure_s(swarm)) for _ in range(ROUNDS + 1)]
        progress(f"new {title}", str(rounds))
        ours_s, swarm_s = zip(*rounds[1:], strict=True)
        figures = [f"{statistics.median(seconds):.2f} s" for seconds in (ours_s, swarm_s)]
        advantage = Range.of_ratios(swarm_s, ours_s)
        report.compare(f"first answered call of a new {title}", SWARM, figures, advantage, headline=True)


def compare_with_swarm(page: Path | None) -> None:
    layers = dict.fromkeys(("n1", "n2", "manager", "worker"), (DOCKER_28, NETWORK_TOOLS))
    with (
        tempfile.TemporaryDirectory() as folder,
        packaged_hosts(Path(folder), layers) as (n1, n2, manager, worker),
    ):
        build = manager.output("docker version --format '{{.Server.Version}}'").strip()
        version = build.partition("+")[0]  # without Debian's suffix
        report = Report([f"{SWARM} {version}"])
        with publishing("swarm", report, page):
            set_up("discovery init --systemd --container-network", [n1], [n2])
            set_up_swarm(manager, worker)
            measure_routes(connect_routes(n1, n2, manager, worker), report)
            for host in (n1, n2):  # on the default bridge, a first lookup would not wait for the container's rules
                host.output("docker network create shared")
            measure_starts(Pair(n2, n1, "shared"), Pair(worker, manager, "shared"), report)


def with_total(figures: dict[str, float]) -> dict[str, float]:
    return {**figures, ALL: sum(figures.values())}


def idle_round(edges: Sequence[IdleEdge]) -> list[dict[str, float]]:
    """Return the CPU seconds of each edge's processes during the same minute."""
    started = [edge.cpu_s() for edge in edges]
    time.sleep(MINUTE_S)
    ended = [edge.cpu_s() for edge in edges]
    used = []
    for before, after in zip(started, ended, strict=True):
        used.append(with_total({name: after[name] - before[name] for name in after}))
    return used


def measure_idle(edge: IdleEdge, report: Report) -> None:
    time.sleep(SETTLE_S)
    [used_s] = idle_round([edge])
    sizes_mib = with_total(edge.pss_mib())
    edge.wait_until_working()  # an edge that has stopped doing its job would be cheap

    report.table(IDLE_TABLE, "Process", "Memory", "CPU time per minute")
    for name, mib in sizes_mib.items():
        report.row(IDLE_TABLE, name, f"{mib:.0f} MiB", f"{used_s[name]:.2f} s")
    report.headline({"Memory": f"{sizes_mib[ALL]:.0f} MiB", "CPU time per minute": f"{used_s[ALL]:.1f} s"})


def idle_host(page: Path | None) -> None:
    report = Report()
    layers = dict.fromkeys(("n1", "worker"), (DOCKER_28,))
    with (
        publishing("idle", report, page),
        tempfile.TemporaryDirectory() as folder,
        packaged_hosts(Path(folder), layers) as hosts,
    ):
        measure_idle(IdleEdge(*hosts), report)


def call_api(host: Host, node: Host, program: str) -> str:
    """Run a program on a host that calls its API with an operator's token."""
    token = node.output("cat /etc/discovery/operator.token").strip()
    return host.output(f"python3 -c {shlex.quote(program)} {token} {node.address}")


def measure_idle_services(balancing: IdleEdge, plain: IdleEdge, report: Report) -> None:
    time.sleep(SETTLE_S)
    rounds = [idle_round([balancing, plain]) for _ in range(4)]  # a host confirms its instances every 100 s
    with_addresses, without = (
        [sum(used[side][ALL] for used in pair) for pair in (rounds[:2], rounds[2:])] for side in (0, 1)
    )
    ratio = Range.of_ratios(with_addresses, without)
    progress("idle edge", str(rounds))
    report.check_goal("CPU time of an idle edge, relative to no service addresses", ratio, SERVICES_CPU_MAX)
    with_mib, without_mib = (sum(edge.pss_mib().values()) for edge in (balancing, plain))
    report.note(f"The idle edge has {with_mib:.0f} MiB, against {without_mib:.0f} MiB without service addresses.")


def measure_change(node: Host, edge: Host, report: Report) -> None:
    node.output("discovery service set changing --service-address")
    eventually(lambda: edge.output("getent hosts changing.default.svc.cluster.local"), TIMEOUT_S, "its address")
    seconds = Range.of([float(line) for line in call_api(edge, node, CHANGE).split()])
    progress("change", f"{seconds} s")
    report.check_goal("Seconds until a change is in the kernel", seconds, CHANGE_S_MAX)


def measure_service_path(node: Host, edge: Host, report: Report) -> None:
    exposed = " ".join(f"--expose {port}" for port in PORTS)
    by_service = connect(node, edge, "ours", f"--label discovery.service=ours {exposed}")
    assert by_service.address == json.loads(node.output("discovery service show ours --json"))["address"]
    [instance] = json.loads(node.output("discovery instances ours --json"))["instances"]
    by_cluster = by_service._replace(address=instance["meta"]["container.cluster_address"])
    report.table(SERVICE_TABLE, *SERVICE_COLUMNS)
    for title, unit, method in (
        ("Throughput", "Gbit/s", Route.gigabits_per_s),
        ("Round trip", "µs", Route.round_trip_us),
        ("New connection with one round trip", "µs", Route.new_connection_us),
    ):
        cluster, service = zip(*[(method(by_cluster), method(by_service)) for _ in range(ROUNDS)], strict=True)
        speed = Range.of_ratios(cluster, service) if unit == "µs" else Range.of_ratios(service, cluster)
        cells = (title, *(f"{statistics.median(values):.1f} {unit}" for values in (cluster, service)), str(speed))
        report.row(SERVICE_TABLE, *cells)


def compare_service_addresses() -> None:
    report = Report()
    layers = dict.fromkeys(("n1", "worker"), (DOCKER_28, NETWORK_TOOLS))
    with (
        reporting(report),
        tempfile.TemporaryDirectory() as folder,
        packaged_hosts(Path(folder, "balancing"), layers) as (node, edge),
        packaged_hosts(Path(folder, "plain"), layers) as (plain_node, plain_edge),
    ):
        edges = IdleEdge(node, edge), IdleEdge(plain_node, plain_edge)
        plain_node.output("discovery settings --no-service-addresses")
        for each in (node, plain_node):
            call_api(each, each, FILL)
        count_ports = "nft list map ip discovery_services sizes | grep -o goto | wc -l"
        eventually(lambda: int(edge.output(count_ports)) >= SERVICES, TIMEOUT_S, "all service addresses", poll_s=5)
        time.sleep(SETTLE_S)
        measure_change(node, edge, report)
        measure_idle_services(*edges, report)
        measure_service_path(node, edge, report)


def measure_counting(node: Host, edge: Host, report: Report) -> None:
    exposed = " ".join(f"--expose {port}" for port in PORTS)
    route = connect(node, edge, "ours", f"--label discovery.service=ours {exposed}")
    edge.output("systemctl stop discovery-overlay")  # its rules stay, and it would put the table back
    edge.output("nft list table ip discovery_calls >/run/calls.nft")
    with_us, without_us = [], []
    for _ in range(ROUNDS):
        with_us.append(route.new_connection_us())
        edge.output("nft delete table ip discovery_calls")
        without_us.append(route.new_connection_us())
        edge.output("nft -f /run/calls.nft")
    times = (f"{statistics.median(values):.1f} µs" for values in (without_us, with_us))
    cells = ("New connection with one round trip", *times, str(Range.of_ratios(without_us, with_us)))
    report.table(COUNTING_TABLE, *COUNTING_COLUMNS)
    report.row(COUNTING_TABLE, *cells)


def compare_counting() -> None:
    report = Report()
    layers = dict.fromkeys(("n1", "worker"), (DOCKER_28, NETWORK_TOOLS))
    with (
        reporting(report),
        tempfile.TemporaryDirectory() as folder,
        packaged_hosts(Path(folder), layers) as (node, edge),
    ):
        set_up("discovery init --systemd --container-network", [node], [edge])
        measure_counting(node, edge, report)


def report_costs(report: Report, change: str, load: str, small_s: float, large_s: float) -> None:
    assert min(small_s, large_s) > 0, f"{change}: the cost is lost in the noise"
    ratio = Range.of_ratios([large_s], [small_s])
    report.check_goal(f"{change}, {load}", ratio, COST_RATIO_MAX)
    cpu = f"{large_s * 1000:.0f} ms against {small_s * 1000:.0f} ms"
    cells = (change, load, cpu, str(ratio), f"at most {COST_RATIO_MAX}")
    report.table(COST_TABLE, *COST_COLUMNS)
    report.row(COST_TABLE, *cells)


def compare_changes() -> None:
    report = Report()
    with (
        reporting(report),
        tempfile.TemporaryDirectory() as folder,
        changing_edge(Path(folder)) as edge,
    ):
        edge.grow_to(FEW_SERVICES)
        changes = {
            "An instance moves": edge.move_instance,
            "A container starts and stops": edge.start_and_stop_container,
        }
        without_s = {title: edge.cost_s(change) for title, change in changes.items()}
        with edge.tracking(FLOWS):
            for title, change in changes.items():
                load = f"{FLOWS:,} tracked connections against none"
                report_costs(report, title, load, without_s[title], edge.cost_s(change))

        # This change costs less than the idle use varies, so a difference could be negative.
        few_s = edge.cost_s(edge.add_subnet_elsewhere, with_idle_use=True)
        edge.grow_to(MANY_SERVICES)
        many_s = edge.cost_s(edge.add_subnet_elsewhere, with_idle_use=True)
        load = f"{MANY_SERVICES:,} services against {FEW_SERVICES}"
        report_costs(report, "Another host gets a subnet", load, few_s, many_s)


PUBLISHED_ROWS = {"swarm": compare_with_swarm, "idle": idle_host}
OTHER_ROWS = {"service": compare_service_addresses, "counting": compare_counting, "changes": compare_changes}


def main() -> None:
    options = parse_options("The overlay benchmark.", [*PUBLISHED_ROWS, *OTHER_ROWS], publishes=True)
    for title in filter(options.selects, PUBLISHED_ROWS):
        PUBLISHED_ROWS[title](options.page)
    for title in filter(options.selects, OTHER_ROWS):
        OTHER_ROWS[title]()


if __name__ == "__main__":
    main()
