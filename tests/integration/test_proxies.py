"""Proxies and libraries that discover a service through DNS or xDS, configured as in docs/examples.

One scenario runs once, with steady traffic through all clients at the same time: an instance is added, one is drained,
one expires, the last one is removed, new ones are added, and the node is down for a while. Each test then examines the
requests of one client. Backends keep responding after their instance has left, so that late requests are recorded.
"""

import contextlib
import math
import time
from collections.abc import Callable, Iterator, Mapping
from dataclasses import dataclass, field
from pathlib import Path
from typing import Any
from unittest import SkipTest

import pytest

from harness.cluster.nodes import request
from harness.cluster.requirements import require_client, require_tool
from harness.cluster.traffic import (
    HttpTraffic,
    LoggedTraffic,
    Traffic,
    backends,
    failures,
    first_request_at,
    idle_for,
    last_request_at,
)
from harness.containers.netns import Container, container
from harness.waiting import eventually

pytestmark = pytest.mark.system

EXAMPLES = Path(__file__).parents[2] / "docs" / "examples"
ADDRESSES = {name: f"127.0.1.{number}" for number, name in enumerate("abcde", 1)}
MANY_ADDRESSES = [f"127.0.2.{number}" for number in range(1, 101)]
PORT, GRPC_PORT = 8080, 9000
XDS = "127.0.0.1:8502"
TTL_S = 1
GOAL_S = 2 * TTL_S + 1.0  # the lease TTL, the DNS TTL and one second
LATE_S_MAX = 20.0  # generous; the measured figures are printed
TIMEOUT_S = 60.0
QUIET_S = 1.2  # long enough for a client to call every known instance several times
DOWNTIME_S = 1.5  # longer than the TTL of any answer
INSTANCES = "namespaces/default/services/web/instances"
# gRPC treats NXDOMAIN as a resolver failure and keeps its last addresses.
KEEPS_LAST_ADDRESS = {"grpc"}
# nginx picks an instance at random, so reaching all hundred would take hundreds of requests.
RANDOM_COVERAGE = {"nginx": 80}


@dataclass(frozen=True)
class Client:
    """A client under test. ``port`` is where it listens, or 0 if it makes and logs its own calls."""

    port: int
    need: Callable[[], str]
    program: str


CLIENTS = {
    "haproxy-srv": Client(8001, lambda: require_tool("haproxy", "haproxy"), "haproxy"),
    "haproxy-a": Client(8002, lambda: require_tool("haproxy", "haproxy"), "haproxy"),
    "nginx": Client(8003, lambda: require_tool("nginx", "nginx-light"), "nginx"),
    "envoy": Client(8004, lambda: require_client("envoy"), "envoy"),
    "envoy-xds": Client(8007, lambda: require_client("envoy"), "envoy_xds"),
    "caddy-srv": Client(8005, lambda: require_client("caddy"), "caddy"),
    "caddy-a": Client(8006, lambda: require_client("caddy"), "caddy"),
    "grpc": Client(0, require_client, "grpc"),
}


def prometheus() -> str:
    return require_tool("prometheus", "prometheus")


@dataclass
class Scenario:
    """The event times and the traffic of the scenario. ``missed`` lists, per step, the clients that timed out."""

    traffic: dict[str, Traffic]
    times: dict[str, float] = field(default_factory=dict)
    missed: dict[str, list[str]] = field(default_factory=dict)

    def record(self, event: str) -> None:
        self.times[event] = time.monotonic()

    def wait_for_all(self, step: str, condition: Callable[[str, Traffic], bool], timeout_s: float = TIMEOUT_S) -> None:
        """Wait until the condition holds for every client. Those that time out are recorded, and their tests fail."""
        pending = dict(self.traffic)

        def done() -> bool:
            for name in [name for name, traffic in pending.items() if condition(name, traffic)]:
                del pending[name]
            return not pending

        with contextlib.suppress(TimeoutError):
            eventually(done, timeout_s, step)
        self.missed[step] = list(pending)


class Environment:
    """A network namespace with the node, the backends and the clients."""

    def __init__(self, host: Container, folder: Path, stack: contextlib.ExitStack) -> None:
        self.host, self.folder, self.stack = host, folder, stack

    def example(self, name: str, changes: Mapping[str, str] | None = None) -> str:
        """Copy a file from docs/examples, applying the test-only replacements in ``changes``."""
        text = (EXAMPLES / name).read_text()
        for old, new in (changes or {}).items():
            assert old in text, f"{name} has no {old!r}"
            text = text.replace(old, new)
        path = self.folder / name
        path.write_text(text)
        return str(path)

    def run(self, name: str, *command: str) -> Path:
        out = self.folder / f"{name}.out"
        self.stack.enter_context(self.host.running(*command, out=out))
        return out

    def start(self, program: str, path: str) -> None:
        getattr(self, f"_start_{program}")(path)

    def _start_haproxy(self, path: str) -> None:
        many = {"server-template web 20": f"server-template web {2 * len(MANY_ADDRESSES)}"}
        self.run("haproxy", path, "-f", self.example("haproxy.cfg", many))

    def _start_nginx(self, path: str) -> None:
        place = ("-p", str(self.folder), "-c", self.example("nginx.conf"))
        self.run("nginx", path, *place, "-g", "daemon off; user root; worker_processes 1;")

    def _start_envoy(self, path: str) -> None:
        self.run("envoy", path, "-c", self.example("envoy-dns.yaml"), "--concurrency", "1", "--use-dynamic-base-id")

    def _start_envoy_xds(self, path: str) -> None:
        config = self.example("envoy-xds.yaml", {"port_value: 8004": "port_value: 8007"})
        self.run("envoy-xds", path, "-c", config, "--concurrency", "1", "--use-dynamic-base-id")

    def _start_caddy(self, path: str) -> None:
        patient = {"lb_try_duration 10s": "lb_try_duration 30s"}  # the node starts slowly on a busy machine
        self.run("caddy", path, "run", "--config", self.example("Caddyfile", patient), "--adapter", "caddyfile")

    def _start_grpc(self, path: str) -> None:
        served = [f"{address}:{GRPC_PORT}" for address in ADDRESSES.values()]
        self.run("server", path, self.example("grpc_server.py", {"AGE_MS = 30_000": "AGE_MS = 500"}), *served)
        self.run("client", path, self.example("grpc_client.py", {"LOOKUPS_MS = 1_000": "LOOKUPS_MS = 500"}))

    def traffic(self, name: str) -> Traffic:
        """Start traffic through a running client."""
        port = CLIENTS[name].port
        traffic: HttpTraffic | LoggedTraffic = HttpTraffic(port) if port else LoggedTraffic(self.folder / "client.out")
        self.stack.callback(traffic.close)
        return traffic

    def _start_prometheus(self, path: str) -> None:
        config = self.example("prometheus-dns-sd.yml", {"refresh_interval: 5s": "refresh_interval: 1s"})
        files = ("--config.file", config, "--storage.tsdb.path", str(self.folder / "tsdb"))
        self.run("prometheus", path, *files, "--web.listen-address", "127.0.0.1:9090")

    # Scenario events

    def register(self, name: str, ttl: int | None = None) -> None:
        self.host.register("web", name, address=ADDRESSES[name], ports={"http": PORT}, ttl=ttl)

    def drain(self, name: str) -> None:
        self.host.request("PUT", f"{INSTANCES}/{name}/status", {"status": "draining"})

    def expire(self, name: str) -> None:
        """Let the instance's lease expire, and wait until it has left DNS."""
        self.register(name, ttl=TTL_S)
        eventually(lambda: ADDRESSES[name] not in self.host.addresses("web.default"), TIMEOUT_S, "the eviction")

    def remove(self, name: str) -> None:
        self.host.request("DELETE", f"{INSTANCES}/{name}")

    def restart(self, downtime_s: float) -> None:
        """Stop the node gracefully, and start it again after ``downtime_s``."""
        stopped_at = time.monotonic()
        assert self.host.node.terminate() == 0
        eventually(lambda: time.monotonic() - stopped_at >= downtime_s)
        self.host.node.start().wait_ready(TIMEOUT_S)


def find_program(need: Callable[[], str]) -> str:
    """Return the path of a program, or an empty string if it is not installed."""
    with contextlib.suppress(SkipTest):
        return need()
    return ""


@pytest.fixture(scope="module")
def environment(tmp_path_factory: pytest.TempPathFactory) -> Iterator[Environment]:
    folder = tmp_path_factory.mktemp("proxies")
    with contextlib.ExitStack() as stack:
        host = stack.enter_context(container(folder / "host", "--dns-ttl", str(TTL_S), "--xds", XDS))
        stack.enter_context(host.inside())
        stack.enter_context(backends(PORT))
        yield Environment(host, folder, stack)


@pytest.fixture(scope="module")
def scenario(environment: Environment) -> Scenario:
    for name in "ab":
        environment.register(name)
    paths = {client.program: find_program(client.need) for client in CLIENTS.values()}
    paths["prometheus"] = find_program(prometheus)
    for program, path in paths.items():
        if path:
            environment.start(program, path)
    result = Scenario({name: environment.traffic(name) for name, client in CLIENTS.items() if paths[client.program]})
    run_scenario(result, environment)
    return result


def run_scenario(scenario: Scenario, environment: Environment) -> None:
    """Run the scenario. Each step waits until all clients have reacted or timed out."""

    def reaches(*names: str) -> Callable[[str, Traffic], bool]:
        return lambda _, traffic: all(first_request_at(traffic, ADDRESSES[instance]) < math.inf for instance in names)

    def avoids(instance: str) -> Callable[[str, Traffic], bool]:
        return lambda _, traffic: idle_for(traffic, ADDRESSES[instance], QUIET_S)

    scenario.wait_for_all("reach a and b", reaches("a", "b"))
    scenario.record("c added")
    environment.register("c")
    scenario.wait_for_all("reach c", reaches("c"))

    environment.drain("b")
    scenario.record("b left")
    scenario.wait_for_all("avoid b", avoids("b"), LATE_S_MAX)
    scenario.record("c last heartbeat")
    environment.expire("c")
    scenario.record("c left")
    scenario.wait_for_all("avoid c", avoids("c"), LATE_S_MAX)
    scenario.record("a left")
    environment.remove("a")
    scenario.wait_for_all(
        "avoid a", lambda name, traffic: name in KEEPS_LAST_ADDRESS or avoids("a")(name, traffic), LATE_S_MAX
    )

    scenario.record("d added")
    environment.register("d")
    scenario.wait_for_all("reach d", reaches("d"))
    scenario.record("node stopped")
    environment.restart(DOWNTIME_S)
    scenario.record("e added")
    environment.register("e")
    scenario.wait_for_all("reach e", reaches("e"))


@pytest.fixture
def traffic(scenario: Scenario, name: str) -> Traffic:
    """Return the traffic of the client under test. Skip the test if that client is not installed."""
    CLIENTS[name].need()
    return scenario.traffic[name]


each_client = pytest.mark.parametrize("name", CLIENTS)


@each_client
def test_new_instance_receives_requests(scenario: Scenario, traffic: Traffic, name: str) -> None:
    assert name not in scenario.missed["reach a and b"], traffic.calls[-1]
    assert name not in scenario.missed["reach c"], traffic.calls[-1]
    took_s = first_request_at(traffic, ADDRESSES["c"]) - scenario.times["c added"]
    print(f"{name}: first request {took_s:.2f} s after the registration")
    assert took_s <= LATE_S_MAX


@each_client
@pytest.mark.parametrize(("instance", "how"), [("b", "drained"), ("c", "dead"), ("a", "last instance removed")])
def test_removed_instance_stops_receiving_requests(
    scenario: Scenario, traffic: Traffic, name: str, instance: str, how: str
) -> None:
    if instance == "a" and name in KEEPS_LAST_ADDRESS:
        # It must still drop the old address once there are other instances.
        assert last_request_at(traffic, ADDRESSES["a"]) < first_request_at(traffic, ADDRESSES["e"])
        return
    assert name not in scenario.missed[f"avoid {instance}"]
    late_s = max(0.0, last_request_at(traffic, ADDRESSES[instance]) - scenario.times[f"{instance} left"])
    print(f"{name}: {how}, last request {late_s:.2f} s after it left")
    assert late_s <= LATE_S_MAX


@each_client
def test_expired_instance_stops_receiving_requests(scenario: Scenario, traffic: Traffic, name: str) -> None:
    """Measure from the last heartbeat. The goal is printed next to the result."""
    last_s = last_request_at(traffic, ADDRESSES["c"]) - scenario.times["c last heartbeat"]
    print(f"{name}: last request {last_s:.2f} s after its last heartbeat, goal {GOAL_S:.0f} s")
    assert last_s <= LATE_S_MAX


@each_client
def test_traffic_resumes_after_service_was_empty(scenario: Scenario, traffic: Traffic, name: str) -> None:
    assert name not in scenario.missed["reach d"], traffic.calls[-1]
    took_s = first_request_at(traffic, ADDRESSES["d"]) - scenario.times["d added"]
    print(f"{name}: traffic resumed {took_s:.2f} s after the next registration")


@each_client
def test_no_request_fails_while_node_is_down(scenario: Scenario, traffic: Traffic, name: str) -> None:
    assert failures(traffic, since=scenario.times["node stopped"]) == []
    calls = [call for call in traffic.calls if call.sent >= scenario.times["node stopped"]]
    assert name not in scenario.missed["reach e"], calls[-1]
    waits_s = max(call.done - call.sent for call in calls)
    took_s = first_request_at(traffic, ADDRESSES["e"]) - scenario.times["e added"]
    print(f"{name}: the longest request took {waits_s:.2f} s; the next instance was reached after {took_s:.2f} s")


@each_client
def test_no_request_fails_while_instances_change(scenario: Scenario, traffic: Traffic, name: str) -> None:
    """Adding, draining and expiring instances fails no request while another instance is ready."""
    times = scenario.times
    assert [call for call in failures(traffic, since=times["c added"]) if call.done < times["a left"]] == []


def targets() -> dict[str, Any]:
    """Return the labels of Prometheus's targets by address."""
    response = request("http://127.0.0.1:9090", "GET", "/api/v1/targets?state=active")
    return {
        target["discoveredLabels"]["__address__"]: target["labels"]
        for target in response.json()["data"]["activeTargets"]
    }


def test_prometheus_discovers_targets_by_dns_sd(scenario: Scenario, environment: Environment) -> None:
    prometheus()

    def expect_targets(*names: str) -> None:
        """Wait until the targets are these instances, with the names and the port from their SRV records."""
        expected = {f"{name}.web.default.svc.cluster.local:{PORT}": name for name in names}
        eventually(
            lambda: {address: labels["instance_name"] for address, labels in targets().items()} == expected,
            TIMEOUT_S,
            "targets",
        )

    expect_targets("d", "e")
    environment.register("a")
    environment.drain("e")
    environment.remove("d")
    expect_targets("a")
    environment.expire("a")
    expect_targets()


@pytest.fixture(scope="module")
def many_instances(scenario: Scenario, environment: Environment) -> None:
    """Register a hundred instances, more than fit into a UDP response."""
    for number, address in enumerate(MANY_ADDRESSES):
        environment.host.register("web", f"i{number}", address=address, ports={"http": PORT})


@pytest.mark.parametrize(
    "name",
    [
        pytest.param(name, marks=() if name == "envoy" else pytest.mark.long)
        for name, client in CLIENTS.items()
        if client.port
    ],
)
def test_requests_reach_all_of_a_hundred_instances(many_instances: None, traffic: Traffic, name: str) -> None:
    assert isinstance(traffic, HttpTraffic)
    traffic.pause_s = 0.005
    expected = RANDOM_COVERAGE.get(name, len(MANY_ADDRESSES))

    def reached() -> bool:
        return len({call.backend for call in traffic.calls} & set(MANY_ADDRESSES)) >= expected

    eventually(reached, TIMEOUT_S, f"requests to {expected} instances")
