"""The endpoints and targets that the real Envoy and Prometheus use: shared addresses, dual stack and service types."""

import contextlib
import json
import re
import socket
from collections.abc import Iterator
from http.server import BaseHTTPRequestHandler, ThreadingHTTPServer
from pathlib import Path
from threading import Thread
from typing import Any

import pytest

from harness.cluster.hosts import run
from harness.cluster.nodes import request
from harness.cluster.requirements import require_client, require_tool
from harness.cluster.traffic import backends
from harness.containers.netns import Container, container
from harness.waiting import eventually

pytestmark = pytest.mark.system

DOCS = Path(__file__).parents[2] / "docs"
WAIT_S = 60.0
PORT = 8080
PORTS = {"http": PORT}
NO_UPSTREAM = "503"
UNREACHABLE_IPV4, UNREACHABLE_IPV6 = "192.0.2.1", "2001:db8::1"  # the namespace has only a loopback interface
ADMIN = "admin: {address: {socket_address: {address: 127.0.0.1, port_value: 9901}}}\n"
ADS = "{resource_api_version: V3, ads: {}}"
HEALTH_CHECKS = """\
      ignore_health_on_host_removal: true
      health_checks:
        - {timeout: 5s, interval: 0.2s, no_traffic_interval: 0.2s, healthy_threshold: 1, unhealthy_threshold: 1,
           tcp_health_check: {}}
"""
WEB = "namespaces/default/services/web"


class Ipv6Server(ThreadingHTTPServer):
    address_family = socket.AF_INET6

    def server_bind(self) -> None:
        self.socket.setsockopt(socket.IPPROTO_IPV6, socket.IPV6_V6ONLY, 1)
        self.socket.bind(self.server_address)


class LocalAddress(BaseHTTPRequestHandler):
    def do_GET(self) -> None:
        self.send_response(200)
        self.end_headers()
        self.wfile.write(json.dumps({"who": self.connection.getsockname()[0]}).encode())

    def log_message(self, format: str, *args: Any) -> None:
        """Disable logging."""


@contextlib.contextmanager
def ipv6_backend() -> Iterator[None]:
    """Run a backend that responds like those of ``backends``, and closes each connection after one request."""
    with Ipv6Server(("::", PORT), LocalAddress) as server:
        Thread(target=server.serve_forever, daemon=True).start()
        yield
        server.shutdown()


@pytest.fixture(scope="module")
def host(tmp_path_factory: pytest.TempPathFactory) -> Iterator[Container]:
    with container(tmp_path_factory.mktemp("endpoints"), "--xds", "127.0.0.1:8502") as host:
        run("ip", "-n", host.name, "address", "add", "fd00::7/128", "dev", "lo", "nodad")
        with host.inside(), backends(PORT), ipv6_backend():
            yield host


class Envoys:
    """Envoys that run the examples.

    Port 8004 uses xDS, with a subscription to listeners, and 8005 REST. Port 8006 has health checks and prefers IPv6.
    """

    def __init__(self, host: Container, stack: contextlib.ExitStack) -> None:
        xds, rest = ((DOCS / "examples" / f"envoy-{name}.yaml").read_text() for name in ("xds", "eds"))
        xds = xds.replace("  ads_config:", f"  lds_config: {ADS}\n  ads_config:") + ADMIN
        rest = rest.replace("8004", "8005").replace("delay: 1s", "delay: 0.1s")
        checked = rest.replace("8005", "8006").replace("service_name: web", "service_name: _ipv6.web")
        checked = checked.replace("      eds_cluster_config:", f"{HEALTH_CHECKS}      eds_cluster_config:")
        for name, text in (("xds", xds), ("rest", rest), ("checked", checked)):
            config = host.folder / f"{name}.yaml"
            config.write_text(text)
            command = (require_client("envoy"), "-c", str(config), "--concurrency", "1", "--use-dynamic-base-id")
            stack.enter_context(host.running(*command, out=host.folder / f"{name}.out"))

    def responders(self, port: int) -> set[str]:
        """Return the addresses that received a series of requests, and the status of those that failed."""
        responses = [request(f"http://127.0.0.1:{port}", "GET", "/") for _ in range(12)]
        return {item.json()["who"] if item.status == 200 else str(item.status) for item in responses}

    def expect(self, *responders: str) -> None:
        for port in (8004, 8005):
            eventually(lambda port=port: self.responders(port) == set(responders), WAIT_S, f"{responders} on {port}")

    def admin(self, path: str) -> Any:
        return request("http://127.0.0.1:9901", "GET", path).json()

    def hosts(self) -> list[str]:
        """Return the first address of each endpoint of ``web``."""
        clusters = [item for item in self.admin("/clusters?format=json")["cluster_statuses"] if "web" in item["name"]]
        return [host["address"]["socket_address"]["address"] for item in clusters for host in item["host_statuses"]]


@pytest.fixture(scope="module")
def running_envoys(host: Container) -> Iterator[Envoys]:
    with contextlib.ExitStack() as stack:
        yield Envoys(host, stack)


@pytest.fixture
def envoys(host: Container, running_envoys: Envoys) -> Envoys:
    """The Envoys, once ``web`` is a service without instances."""
    host.configure_service("default", "web")
    for instance in host.request("GET", f"{WEB}/instances").json()["instances"]:
        host.request("DELETE", f"{WEB}/instances/{instance['id']}")
    running_envoys.expect(NO_UPSTREAM)
    return running_envoys


@pytest.mark.parametrize("priority", [0, 1])
def test_envoy_uses_ready_instance_at_address_of_draining_one(host: Container, envoys: Envoys, priority: int) -> None:
    host.register("web", "a", address="127.0.1.1", ports=PORTS, status="draining")
    host.register("web", "b", address="127.0.1.1", ports=PORTS, priority=priority)
    envoys.expect("127.0.1.1")
    assert envoys.hosts() == ["127.0.1.1"]
    host.request("DELETE", f"{WEB}/instances/b")
    envoys.expect(NO_UPSTREAM)


def test_envoy_follows_service_settings_like_dns(host: Container, envoys: Envoys) -> None:
    host.register("web", "a", address="127.0.1.1", ports=PORTS, status="not_ready")
    steps: list[tuple[dict[str, Any], list[str]]] = [
        ({"type": "virtual", "virtual_ips": ["127.0.3.1", "127.0.3.2"], "ports": PORTS}, ["127.0.3.1", "127.0.3.2"]),
        ({"type": "virtual", "virtual_ips": ["127.0.3.3"], "ports": PORTS}, ["127.0.3.3"]),
        ({"publish_not_ready": True}, ["127.0.1.1"]),
    ]
    for settings, addresses in steps:
        host.configure_service("default", "web", **settings)
        assert sorted(host.addresses("web.default")) == addresses
        envoys.expect(*addresses)
    host.configure_service("default", "web", **steps[0][0])
    host.request("DELETE", f"{WEB}/instances/a")
    envoys.expect(*steps[0][1])
    host.configure_service("default", "web", type="external", external_name="web.example")
    eventually(lambda: envoys.responders(8005) == {NO_UPSTREAM}, WAIT_S, "no endpoints")
    eventually(lambda: not envoys.hosts(), WAIT_S, "no cluster")


@pytest.mark.parametrize(
    ("addresses", "reachable"),
    [([UNREACHABLE_IPV6, "127.0.1.1"], "127.0.1.1"), ([UNREACHABLE_IPV4, "fd00::7"], "fd00::7")],
)
def test_envoy_reaches_dual_stack_instance_by_either_family(
    host: Container, envoys: Envoys, addresses: list[str], reachable: str
) -> None:
    host.register("web", "a", addresses=addresses, ports=PORTS)
    envoys.expect(reachable)
    assert len(envoys.hosts()) == 1


def test_envoy_with_health_checks_can_prefer_ipv6(host: Container, envoys: Envoys) -> None:
    host.register("web", "a", addresses=[UNREACHABLE_IPV4, "fd00::7"], ports=PORTS)
    host.register("web", "b", address="127.0.1.2", ports=PORTS)
    eventually(lambda: envoys.responders(8006) == {"fd00::7", "127.0.1.2"}, WAIT_S, "both instances")


def test_envoy_follows_change_of_additional_address(host: Container, envoys: Envoys) -> None:
    for ipv6 in ("fd00::7", "::1"):
        host.register("web", "a", addresses=[UNREACHABLE_IPV4, ipv6], ports=PORTS)
        envoys.expect(ipv6)
    host.register("web", "a", address=UNREACHABLE_IPV4, ports=PORTS)
    envoys.expect(NO_UPSTREAM)


def test_envoy_weights_dual_stack_instance_like_any_other(host: Container, envoys: Envoys) -> None:
    host.register("web", "a", addresses=["127.0.1.1", "fd00::7"], ports=PORTS, weight=3)
    host.register("web", "b", address="127.0.1.2", ports=PORTS)
    envoys.expect("127.0.1.1", "127.0.1.2")
    responders = [request("http://127.0.0.1:8004", "GET", "/").json()["who"] for _ in range(40)]
    assert 9 <= responders.count("127.0.1.2") <= 11


def test_envoy_follows_split_in_its_own_cluster(host: Container, envoys: Envoys) -> None:
    host.register("web", "a", addresses=["127.0.1.1", "fd00::7"], ports=PORTS, tags=["blue"])
    host.register("web", "b", address="127.0.1.2", ports=PORTS, tags=["green"], weight=100)
    host.register("web", "c", address="127.0.1.3", ports=PORTS, tags=["blue"], status="draining")
    for blue, responder in ((100, "127.0.1.1"), (0, "127.0.1.2")):
        host.configure_service("default", "web", split={"blue": blue, "green": 100 - blue})
        envoys.expect(responder)
    host.configure_service("default", "web", split={"blue": 75, "green": 25})
    envoys.expect("127.0.1.1", "127.0.1.2")
    responders = [request("http://127.0.0.1:8005", "GET", "/").json()["who"] for _ in range(40)]
    assert 9 <= responders.count("127.0.1.2") <= 11


def test_envoy_with_listener_subscription_keeps_its_stream(host: Container, envoys: Envoys) -> None:
    def stats() -> dict[str, int]:
        return {item["name"]: item["value"] for item in envoys.admin("/stats?format=json")["stats"] if "name" in item}

    eventually(lambda: stats()["listener_manager.lds.update_success"], WAIT_S, "an empty list of listeners")
    assert stats()["listener_manager.lds.init_fetch_timeout"] == 0
    assert "discovery_xds_streams_ended_total{" not in host.request("GET", "/metrics").body.decode()


def test_prometheus_scrapes_each_address_and_port_once(host: Container) -> None:
    [relabeling] = re.findall(r"```yaml\n(relabel_configs:.*?)```", (DOCS / "guides" / "clients.md").read_text(), re.S)
    jobs = {"default": "", "ipv6": "&family=ipv6", "all": "&family=all", "relabeled": ""}
    text = "global: {scrape_interval: 1h}\nscrape_configs:\n"
    for job, query in jobs.items():
        url = f"http://127.0.0.1:8500/api/v1/sd/prometheus?service=app{query}"
        text += f"- job_name: {job}\n  http_sd_configs: [{{url: '{url}'}}]\n"
    config = host.folder / "prometheus.yml"
    config.write_text(text + "".join(f"  {line}\n" for line in relabeling.splitlines()))
    host.register("app", "old", address="127.0.1.1", ports=PORTS, status="draining")
    host.register("app", "new", address="127.0.1.1", ports=PORTS)
    host.register("app", "dual", addresses=["fd00::7", "127.0.1.2"], ports=PORTS)

    def targets() -> dict[str, list[tuple[str, str]]]:
        response = request("http://127.0.0.1:9090", "GET", "/api/v1/targets?state=active")
        found: dict[str, list[tuple[str, str]]] = {}
        for item in response.json()["data"]["activeTargets"] if response.status == 200 else ():
            target = item["labels"]["instance"], item["discoveredLabels"]["__meta_discovery_instance"]
            found.setdefault(item["scrapePool"], []).append(target)
        return {job: sorted(items) for job, items in found.items()} if found.keys() == jobs.keys() else {}

    files = ("--config.file", str(config), "--storage.tsdb.path", str(host.folder / "tsdb"))
    command = (require_tool("prometheus", "prometheus"), *files, "--web.listen-address", "127.0.0.1:9090")
    with host.running(*command, out=host.folder / "prometheus.out"):
        found = eventually(targets, WAIT_S, "the targets of all jobs")
    new, ipv4, ipv6 = ("127.0.1.1:8080", "new"), ("127.0.1.2:8080", "dual"), ("[fd00::7]:8080", "dual")
    assert found == {"default": [new, ipv4], "ipv6": [new, ipv6], "all": [new, ipv4, ipv6], "relabeled": [new, ipv6]}
