"""Compare three nodes with three Consul servers on the Consul API. Run by ``make bench``.

Both receive the same requests. docs/internals/benchmarks.md describes the method. Needs wrk and Consul.

    bench_consul.py                              run everything (about three minutes) and print the tables
    bench_consul.py health wake                  run only the rows with these prefixes
    bench_consul.py --page docs/performance.md   also put the headline rows on that page
"""

import itertools
import json
import select
import statistics
import tempfile
import threading
import time
from collections.abc import Callable, Iterator, Sequence
from concurrent.futures import ThreadPoolExecutor
from contextlib import ExitStack, closing, contextmanager
from functools import partial
from pathlib import Path

from harness.bench.consul_clusters import (
    CONSUL,
    Client,
    address,
    agent_registration,
    catalog_registration,
    checked_registration,
    get_json,
    has_instance,
    has_key,
    key_write,
    running_consul,
    send_all,
    service_name,
)
from harness.bench.cpu import pss_mib
from harness.bench.dns_load import on_cpu_s
from harness.bench.http_clusters import PER_SERVICE, Members, Request, running_discovery
from harness.bench.report import Range, Report
from harness.bench.runner import parse_options, program_version, progress, publishing
from harness.bench.throughput import ROUNDS, measure_throughput
from harness.cluster.edges import running_edge
from harness.cluster.nodes import Node, running_node
from harness.cluster.releases import PREVIOUS, previous_release
from harness.consul import server as consul_server
from harness.waiting import eventually

KNOWN = 200  # instances used for health lists and TTL updates
MANY = 10_000
CHECKED = 5_000  # instances with a check each, for health/state
STATE_READS = 4  # in one round
RATE_MAX = 30_000  # requests prepared for one round of writes
CHANGES_PER_S = 10
WAKES, UNRELATED_WRITES = 20, 20
SETTLE_S = 0.02  # time for a blocking query to start waiting
ACCOUNTING_S = 0.002  # the kernel adds up the CPU time of a thread when it goes to sleep
IDLE_S = 10

RATES = "Maximum throughput, at the leader unless stated"
OTHER = "Latency and memory"
LARGE = f"CPU time of one change and the next health list, in a service of {MANY:,} instances"
STATES = f"CPU time of a read after one of {CHECKED:,} checks has changed"
HEADLINES = ("health list, 64 clients", "catalog registration, 64 clients")  # published even if discovery is better

Registration = Callable[[str, int], Request]
Lookup = Callable[[int, str, int], bool]


class Bench:
    """Both clusters, with one method for each row of the benchmark."""

    def __init__(self, stack: ExitStack, report: Report) -> None:
        self.report = report
        self.all: list[Members] = [stack.enter_context(running_discovery()), stack.enter_context(running_consul())]
        self.numbers = itertools.count(1)
        report.table(RATES, "request", "server", "rate", "CPU per request, 3 members", "p50", "p99")
        report.table(OTHER, "measurement", "discovery", "Consul")
        report.row(OTHER, "memory, empty", *(f"{mib:.0f} MiB" for mib in self._memory_mib()))  # etcd needs less
        for cluster in self.all:
            fill(cluster, agent_registration, "known", KNOWN)

    def _publish(self, name: str, figures: Sequence[str], advantage: Range, goal: float | None) -> None:
        self.report.compare(name, "Consul", figures, advantage, headline=name in HEADLINES)
        progress(name, str(advantage))
        if goal is not None:
            self.report.check_goal(name, advantage, goal, at_least=True)

    def _throughput(
        self,
        title: str,
        clients: int,
        make_requests: Callable[[Members], Sequence[Request]],
        goal: float | None = None,
        once: bool = False,
        port: Callable[[Members], int] = lambda cluster: cluster.leader(),
    ) -> None:
        name = f"{title}, {clients} client{'s' * (clients > 1)}"
        ours, theirs = results = measure_throughput(self.all, make_requests, clients, once=once, port=port)
        for cluster, result in zip(self.all, results, strict=True):
            self.report.row(RATES, name, cluster.name, *result.cells())
        self._publish(name, (ours.rate(), theirs.rate()), ours.relative_to(theirs)[0], goal)

    def _latency(self, name: str, measure_s: Callable[[Members], float], goal: float | None) -> None:
        rounds = [[measure_s(cluster) for cluster in self.all] for _ in range(ROUNDS + 1)]
        ours, theirs = zip(*rounds[1:], strict=True)
        figures = [f"{1000 * statistics.median(values):.2f} ms" for values in (ours, theirs)]
        self.report.row(OTHER, name, *figures)
        self._publish(name, figures, Range.of_ratios(theirs, ours), goal)

    def _memory_mib(self) -> list[float]:
        return [max(map(pss_mib, cluster.pids())) for cluster in self.all]

    def _memory(self, name: str) -> None:
        ours, theirs = self._memory_mib()
        figures = f"{ours:.0f} MiB", f"{theirs:.0f} MiB"
        self.report.row(OTHER, name, *figures)
        self._publish(name, figures, Range.of([theirs / ours]), None)

    def health(self) -> None:
        """List healthy instances: of unchanged services, also at a follower, and of one service that keeps changing."""
        lists = [health_list("known", number) for number in range(0, KNOWN, PER_SERVICE)]
        self._throughput("health list", 64, lambda _: lists, 2.0)
        stale = [request._replace(path=f"{request.path}&stale") for request in lists]
        for title, requests in (("health list at a follower", lists), ("stale health list at a follower", stale)):
            self._throughput(title, 64, lambda _, same=requests: same, 1.0, port=lambda each: followers(each)[0])
        with ExitStack() as stack:
            for cluster in self.all:
                fill(cluster, catalog_registration, "changing", PER_SERVICE)
                stack.enter_context(changing(cluster, "changing"))
            title = f"health list, {CHANGES_PER_S} changes/s"
            self._throughput(title, 64, lambda _: [health_list("changing", 0)], 1.0)

    def passes(self) -> None:
        """Renew TTL checks."""
        passes = [Request("PUT", f"/v1/agent/check/pass/service:known-{number}") for number in range(KNOWN)]
        self._throughput("TTL check update", 64, lambda _: passes)

    def wake(self) -> None:
        """Measure how soon a change wakes a blocking query, and count the wake-ups by unrelated writes."""
        for cluster in self.all:
            fill(cluster, catalog_registration, "watched", 1)
        self._latency("blocking query wake-up", lambda cluster: wake_up_s(cluster, self.numbers), None)
        counts = [unrelated_wake_ups(cluster) for cluster in self.all]
        name = f"wake-ups by {UNRELATED_WRITES} unrelated registrations"
        self.report.row(OTHER, name, *map(str, counts))
        self.report.check_goal(name, Range.of(counts[:1]), 0)

    def services(self) -> None:
        """List all services, each time after a new service was registered."""
        for cluster in self.all:
            fill(cluster, catalog_registration, "many", MANY)
        self._memory(f"memory, {MANY:,} instances")
        self._latency(f"catalog/services, {MANY:,} instances", lambda cluster: list_s(cluster, self.numbers), 1.0)

    def _writes(self, title: str, write: Registration, stored: Lookup, clients: int, goal: float | None) -> None:
        """Write new entries. Then check that a follower has the first ones of each round."""
        rounds: list[tuple[Members, str]] = []

        def make_requests(cluster: Members) -> list[Request]:
            rounds.append((cluster, prefix := f"w{next(self.numbers)}"))
            return [write(prefix, number) for number in range(RATE_MAX)]

        self._throughput(title, clients, make_requests, goal, once=True)
        for (cluster, prefix), number in itertools.product(rounds, range(PER_SERVICE)):
            eventually(partial(stored, followers(cluster)[0], prefix, number), what=f"a write at {cluster.name}")

    def keys(self) -> None:
        """Write new keys."""
        self._writes("KV put", key_write, has_key, 1, None)
        self._writes("KV put", key_write, has_key, 64, 1.0)

    def registrations(self) -> None:
        """Register new instances in the catalog."""
        self._writes("catalog registration", catalog_registration, has_instance, 1, None)
        self._writes("catalog registration", catalog_registration, has_instance, 64, 1.0)


def followers(cluster: Members) -> list[int]:
    leader = cluster.leader()
    return [port for port in cluster.ports if port != leader]


def health_list(prefix: str, number: int) -> Request:
    return Request("GET", f"/v1/health/service/{service_name(prefix, number)}?passing")


def fill(cluster: Members, register: Registration, prefix: str, count: int) -> None:
    """Register instances, and wait until a follower lists those of the last service."""
    send_all(cluster.leader(), (register(prefix, number) for number in range(count)))
    for number in range(count)[-PER_SERVICE:]:
        eventually(partial(has_instance, followers(cluster)[0], prefix, number), 60, f"instances at {cluster.name}")


@contextmanager
def changing(cluster: Members, prefix: str) -> Iterator[None]:
    """Change the port of an instance :data:`CHANGES_PER_S` times a second for the duration of the block."""
    stop = threading.Event()

    def change() -> None:
        with closing(Client(cluster.leader())) as client:
            started = time.monotonic()
            for turn in itertools.count(1):
                client.call(catalog_registration(prefix, 0, turn))
                if stop.wait(started + turn / CHANGES_PER_S - time.monotonic()):
                    return

    with ThreadPoolExecutor(1) as pool:
        changes = pool.submit(change)
        try:
            yield
        finally:
            stop.set()
        changes.result()


def block_on_watched(reader: Client) -> None:
    """Start a blocking query that waits for a change after the reader's last response."""
    reader.start(Request("GET", f"{health_list('watched', 0).path}&index={reader.index}&wait=30s"))


def wake_up_s(cluster: Members, ports: Iterator[int]) -> float:
    """Return the median time from sending a change to one follower until a blocking query at the other shows it."""
    writer, reader = map(Client, followers(cluster))
    times = []
    with closing(writer), closing(reader):
        reader.call(health_list("watched", 0))
        for port in itertools.islice(ports, WAKES):
            change = catalog_registration("watched", 0, port)
            block_on_watched(reader)
            time.sleep(SETTLE_S)
            started = time.monotonic()
            writer.start(change)
            while json.loads(reader.finish())[0]["Service"]["Port"] != port:
                block_on_watched(reader)
            times.append(time.monotonic() - started)
            writer.finish()
    return statistics.median(times)


def unrelated_wake_ups(cluster: Members) -> int:
    """Register other services on new catalog nodes, and return how often a blocking health query returned."""
    writer, reader = map(Client, followers(cluster))
    count = 0
    with closing(writer), closing(reader):
        reader.call(health_list("watched", 0))
        block_on_watched(reader)
        for number in range(UNRELATED_WRITES):
            writer.call(catalog_registration("unrelated", number * PER_SERVICE))
            if select.select([reader.sock], [], [], 5 * SETTLE_S)[0]:
                reader.finish()
                block_on_watched(reader)
                count += 1
    return count


def list_s(cluster: Members, numbers: Iterator[int]) -> float:
    """Return the median time to list all services directly after a new one was registered."""
    times = []
    with closing(Client(cluster.leader())) as client:
        for number in itertools.islice(numbers, 5):
            client.call(catalog_registration(prefix := f"new{number}", 0))
            started = time.monotonic()
            body = client.call(Request("GET", "/v1/catalog/services"))
            times.append(time.monotonic() - started)
            names = json.loads(body)
            if service_name(prefix, 0) not in names or len(names) < MANY // PER_SERVICE:
                raise RuntimeError(f"{cluster.name} listed {len(names)} services and omitted some")
    return statistics.median(times)


def large_instance(number: int, port: int = 8080) -> Request:
    body = json.dumps({"address": address(number), "ports": {"http": port}, "ttl": 3600})
    return Request("PUT", f"/api/v1/namespaces/default/services/large/instances/i{number}", body.encode())


def change_and_list_s(node: Node, number: int) -> float:
    """Return the CPU time that a node needs to change one instance of the large service and to list the service."""
    before = on_cpu_s([node.supervisor])
    send_all(node.http_port, [large_instance(number, 1)])
    entries = get_json(node.http_port, "/v1/health/service/large?passing")
    used_s = on_cpu_s([node.supervisor]) - before
    if len(entries) != MANY or sum(entry["Service"]["Port"] == 1 for entry in entries) != number + 1:
        raise RuntimeError("the health list of the large service is incomplete or stale")
    return used_s


def large_service(report: Report) -> None:
    """Compare a single node with one of the previous release."""
    with tempfile.TemporaryDirectory() as folder, ExitStack() as stack:
        nodes = [Node("n1", Path(folder) / "new"), previous_release(Path(folder))]
        for node in nodes:
            stack.enter_context(closing(node.start())).wait_ready()
            send_all(node.http_port, map(large_instance, range(MANY)))
        rounds = [[change_and_list_s(node, number) for node in nodes] for number in range(ROUNDS + 1)]
    ours, release = zip(*rounds[1:], strict=True)
    ratio = Range.of_ratios(ours, release)
    report.table(LARGE, "this version", PREVIOUS, "ratio (range)")
    report.row(LARGE, *(f"{1000 * statistics.median(values):.0f} ms" for values in (ours, release)), str(ratio))
    report.check_goal(f"change in a large service, CPU relative to {PREVIOUS}", ratio, 1.1)


def state_read_s(server: Node | consul_server.Consul, state: str) -> float:
    """Return the mean CPU time of a read of ``health/state`` after one check has changed."""
    times = []
    with closing(Client(server.http_port)) as client:
        for status in ("critical", "passing") * (STATE_READS // 2):
            client.call(checked_registration(0, status))
            time.sleep(SETTLE_S)
            before = on_cpu_s([server.supervisor])
            body = client.call(Request("GET", f"/v1/health/state/{state}"))
            time.sleep(ACCOUNTING_S)
            times.append(on_cpu_s([server.supervisor]) - before)

            statuses = [check["Status"] for check in json.loads(body) if check["ServiceID"]]
            is_current = ("critical" in statuses) == (status == "critical")
            if not is_current or (state == "any" and len(statuses) != CHECKED):
                raise RuntimeError(f"health/state/{state} at port {server.http_port} is incomplete or stale")
    return statistics.mean(times)


def health_states(report: Report) -> None:
    """Compare a single node and its edge with a single Consul server on the lists of all and of critical checks."""
    report.table(STATES, "request", "discovery", "Consul server")
    with tempfile.TemporaryDirectory() as path, ExitStack() as stack:
        folder = Path(path)
        node = stack.enter_context(running_node(folder))
        consul = stack.enter_context(consul_server.running_consul(folder))
        for port in (node.http_port, consul.http_port):
            send_all(port, map(checked_registration, range(CHECKED)))
        edge = stack.enter_context(running_edge(folder, [node.url]))
        for state in ("any", "critical"):
            rounds = [[state_read_s(server, state) for server in (node, edge, consul)] for _ in range(ROUNDS + 1)]
            at_node, at_edge, theirs = zip(*rounds[1:], strict=True)
            for place, ours in (("a node", at_node), ("an edge", at_edge)):
                name = f"CPU time of health/state/{state}"
                figures = [f"{1000 * statistics.median(values):.2f} ms" for values in (ours, theirs)]
                advantage = Range.of_ratios(theirs, ours)
                report.row(STATES, f"health/state/{state} at {place}", *figures)
                report.compare(name, "Consul", figures, advantage)  # the page gets the worse of the two places
                if state == "any":
                    report.check_goal(f"{name} at {place}, advantage", advantage, 1.0, at_least=True)


def idle_agents(report: Report) -> None:
    """Compare the memory of an idle edge with that of a Consul client agent."""
    with tempfile.TemporaryDirectory() as name, ExitStack() as stack:
        folder = Path(name)
        node = stack.enter_context(running_node(folder))
        edge = stack.enter_context(running_edge(folder, [node.url], workers=0))
        server = stack.enter_context(consul_server.running_consul(folder))
        client = stack.enter_context(consul_server.running_consul(folder, "client", servers=0, join=[server]))
        time.sleep(IDLE_S)
        # On its own host, an agent shares no pages with a server.
        node.kill()
        server.kill()
        ours, theirs = pss_mib(edge.supervisor), pss_mib(client.supervisor)
    title = "memory of an idle edge without containers"
    figures = f"{ours:.0f} MiB", f"{theirs:.0f} MiB"
    report.compare(title, "Consul", figures, Range.of([theirs / ours]))


ROWS: dict[str, Callable[[Bench], None]] = {
    "health": Bench.health,
    "passes": Bench.passes,
    "wake": Bench.wake,
    "services": Bench.services,
    "keys": Bench.keys,
    "registrations": Bench.registrations,
}


def main() -> None:
    options = parse_options("The Consul API benchmark.", [*ROWS, "large", "state", "edge"], publishes=True)
    report = Report([program_version(CONSUL, "version"), program_version("wrk", "-v")])
    with publishing("consul", report, options.page):
        if rows := [row for title, row in ROWS.items() if options.selects(title)]:
            with ExitStack() as stack:
                bench = Bench(stack, report)
                for row in rows:
                    row(bench)
        if options.selects("large"):
            large_service(report)
        if options.selects("state"):
            health_states(report)
        if options.selects("edge"):
            idle_agents(report)


if __name__ == "__main__":
    main()
