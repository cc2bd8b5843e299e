"""Real clients of each API do not call an instance with a share of 0, a weight of 0 or a worse priority."""

import contextlib
import http.server
import json
import subprocess
import threading
from collections.abc import Callable, Iterator
from pathlib import Path

import pytest

from discovery.client import Client
from harness.cluster.cli import run_cli
from harness.cluster.nodes import HOST, Node, free_port, request
from harness.cluster.requirements import require_client
from harness.cluster.secured import SecuredCluster
from harness.waiting import eventually

pytestmark = pytest.mark.system

ADDRESSES = {"a": "127.0.5.1", "b": "127.0.5.2"}
NAMES = {address: name for name, address in ADDRESSES.items()}
CALLS = 30
WAIT_S = 60
EUREKA_CALLER = f"""
import sys
from py_eureka_client import eureka_client
eureka_client.init(eureka_server=sys.argv[1], should_register=False, instance_host="{HOST}", instance_ip="{HOST}")
print(*[eureka_client.do_service(sys.argv[2], "/") for _ in range({CALLS})])
"""


class Named(http.server.BaseHTTPRequestHandler):
    """Responds with the name of its instance."""

    def do_GET(self) -> None:
        self.send_response(200)
        self.end_headers()
        self.wfile.write(NAMES[self.connection.getsockname()[0]].encode())

    def log_message(self, *_: object) -> None:
        """Keep the test's output clean."""


class Callers:
    """The programs that call a service through one agent. Each method returns the instances that it has reached."""

    def __init__(self, agent: Node, token: str) -> None:
        self.agent = agent
        self.token = token
        self.address = f"{HOST}:{agent.http_port}"
        self.traefik_port = free_port()

    @contextlib.contextmanager
    def running_traefik(self, log: Path) -> Iterator[None]:
        """Run Traefik's provider for Consul. It judges the checks itself, and learns of changes by blocking queries."""
        command = [
            require_client("traefik"),
            "--global.checkNewVersion=false",
            f"--entrypoints.web.address={HOST}:{self.traefik_port}",
            "--providers.consulcatalog.watch=true",
            f"--providers.consulcatalog.endpoint.address={self.address}",
            f"--providers.consulcatalog.endpoint.token={self.token}",
        ]
        with log.open("w") as output, subprocess.Popen(command, stdout=output, stderr=output) as process:
            try:
                yield
            finally:
                process.kill()

    def traefik(self, service: str) -> set[str]:
        url = f"http://{HOST}:{self.traefik_port}"
        return {request(url, "GET", "/", headers={"Host": service}).body.decode() for _ in range(6)}

    def consul(self, service: str) -> set[str]:
        options = [f"-http-addr={self.address}", f"-token={self.token}", f"-service={service}", "-passingonly=true"]
        output = subprocess.check_output([require_client("consul"), "watch", "-type=service", *options], timeout=WAIT_S)
        return {NAMES[entry["Service"]["Address"]] for entry in json.loads(output)}

    def eureka(self, service: str) -> set[str]:
        url = f"http://eureka:{self.token}@{self.address}/eureka/"
        output = subprocess.check_output([require_client(), "-c", EUREKA_CALLER, url, service], timeout=WAIT_S)
        return set(output.decode().split())

    def python(self, service: str) -> set[str]:
        with Client(self.agent.url, token=self.token) as client:
            return {client.pick(service).id for _ in range(CALLS)}

    def dns(self, service: str) -> set[str]:
        return {NAMES[address] for address in self.agent.query(f"{service}.default").addresses}

    def consul_dns(self, service: str) -> set[str]:
        return {NAMES[address] for address in self.agent.query(f"{service}.service.consul.").addresses}

    def expect(self, service: str, *names: str) -> None:
        for caller in (self.dns, self.consul_dns, self.traefik):
            wait_for(caller, service, set(names))
        assert self.consul(service) == set(names)
        assert self.eureka(service) == set(names)
        assert self.python(service) == set(names)


def wait_for(caller: Callable[[str], set[str]], service: str, names: set[str]) -> None:
    eventually(lambda: caller(service) == names, WAIT_S, f"{caller.__name__} to reach only {names}")


@pytest.fixture(scope="module")
def port() -> Iterator[int]:
    """Run the web servers of both instances."""
    number = free_port()
    with contextlib.ExitStack() as stack:
        for address in ADDRESSES.values():
            server = stack.enter_context(http.server.ThreadingHTTPServer((address, number), Named))
            threading.Thread(target=server.serve_forever, daemon=True).start()
            stack.callback(server.shutdown)
        yield number


@pytest.fixture(scope="module")
def callers(secured: SecuredCluster, tmp_path_factory: pytest.TempPathFactory) -> Iterator[Callers]:
    """The callers use the edge, and the operator uses the node."""
    callers = Callers(secured.edge, secured.node.create_token("callers", "read:default"))
    with callers.running_traefik(tmp_path_factory.mktemp("traefik") / "log"):
        yield callers


def register(service: str, port: int, *options_of_b: str) -> None:
    for (id, address), tag, options in zip(ADDRESSES.items(), ("v1", "v2"), ((), options_of_b), strict=True):
        place = ("--id", id, "--address", address, "--port", str(port))
        run_cli("register", service, *place, "--tag", tag, "--ttl", "none", *options)


def test_version_without_a_share_is_only_the_last_resort(callers: Callers, port: int) -> None:
    register("shop", port)
    wait_for(callers.traefik, "shop", {"a", "b"})

    run_cli("service", "split", "shop", "v1=100", "v2=0")
    callers.expect("shop", "a")
    assert callers.agent.query("v2._tag.shop.default").addresses == [ADDRESSES["b"]]

    drained = run_cli("drain", "shop", "a")
    assert "the traffic of default/shop goes to b, despite a share or a weight of 0" in drained.stderr
    callers.expect("shop", "b")
    assert "the traffic goes to b without a share" in run_cli("explain", "shop", "--skip-resolver", code=None).stdout
    assert run_cli("service", "split", "shop").stdout.splitlines()[2].split() == ["v2", "0%", "1", "100%"]


def test_standby_gets_no_calls(callers: Callers, port: int) -> None:
    register("pages", port, "--priority", "1")
    wait_for(callers.traefik, "pages", {"a", "b"})

    run_cli("service", "set", "pages", "--use-priority")
    callers.expect("pages", "a")


def test_weight_of_0_gets_no_calls_while_another_instance_has_one(callers: Callers, port: int) -> None:
    register("web", port)
    wait_for(callers.traefik, "web", {"a", "b"})

    assert run_cli("weight", "set", "0", "web", "b").stderr == ""
    callers.expect("web", "a")
    explained = json.loads(run_cli("explain", "web", "--skip-resolver", "--json", code=None).stdout)
    assert {each["id"]: each["in_dns"] for each in explained["instances"]} == {"a": True, "b": False}

    callers.agent.kill()
    callers.agent.restart()
    callers.expect("web", "a")

    assert "default/web/a still gets traffic" in run_cli("weight", "set", "0", "web", "a").stderr
    wait_for(callers.traefik, "web", {"a", "b"})
    wait_for(callers.dns, "web", {"a", "b"})
