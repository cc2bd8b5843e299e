"""Three-member clusters of discovery and Consul, and the Consul API requests that both receive."""

import http.client
import json
import tempfile
from collections.abc import Callable, Iterable, Iterator, Sequence
from concurrent.futures import ThreadPoolExecutor
from contextlib import ExitStack, closing, contextmanager
from pathlib import Path
from typing import Any, Final

from harness.bench.http_clusters import PER_SERVICE, Request
from harness.cluster.nodes import HOST
from harness.cluster.requirements import CLIENTS
from harness.consul.server import Consul
from harness.waiting import eventually

CONSUL: Final = CLIENTS / "bin/consul"
_FILL_CLIENTS: Final = 16


class Client(http.client.HTTPConnection):
    """A keep-alive connection that remembers the ``X-Consul-Index`` of the last response."""

    def __init__(self, port: int) -> None:
        super().__init__(HOST, port, timeout=60)
        self.index = ""

    def start(self, request: Request) -> None:
        """Send a request without waiting for its response."""
        self.request(request.method, request.path, request.body or None)

    def finish(self) -> bytes:
        """Return the body of the next response. Raises RuntimeError unless the status is 2xx."""
        response = self.getresponse()
        body, self.index = response.read(), response.getheader("X-Consul-Index", "")
        if response.status // 100 != 2:
            raise RuntimeError(f"port {self.port} responded with status {response.status}: {body[:200]!r}")
        return body

    def call(self, request: Request) -> bytes:
        """Send a request and return the body of its response."""
        self.start(request)
        return self.finish()


def get_json(port: int, path: str) -> Any:
    """Return the parsed response to a GET request."""
    with closing(Client(port)) as client:
        return json.loads(client.call(Request("GET", path)))


def send_all(port: int, requests: Iterable[Request]) -> None:
    """Send requests on several connections, and wait until all have succeeded."""
    pending = list(requests)

    def send_share(start: int) -> None:
        with closing(Client(port)) as client:
            for request in pending[start::_FILL_CLIENTS]:
                client.call(request)

    with ThreadPoolExecutor(_FILL_CLIENTS) as pool:
        list(pool.map(send_share, range(_FILL_CLIENTS)))


def address(number: int) -> str:
    """Return the address of an instance."""
    return f"10.{number >> 16 & 255}.{number >> 8 & 255}.{number & 255}"


def service_name(prefix: str, number: int) -> str:
    """Return the service of an instance. Each service has :data:`PER_SERVICE` instances."""
    return f"{prefix}-s{number // PER_SERVICE}"


def agent_registration(prefix: str, number: int, port: int = 8080) -> Request:
    """Return a request that registers an instance with a passing TTL check at the receiving agent."""
    service = {"ID": f"{prefix}-{number}", "Name": service_name(prefix, number), "Address": address(number)}
    body = {**service, "Port": port, "Check": {"TTL": "1h", "Status": "passing"}}
    return Request("PUT", "/v1/agent/service/register", json.dumps(body).encode())


def catalog_registration(prefix: str, number: int, port: int = 8080) -> Request:
    """Return a request that registers an instance in the catalog. Each service has its own catalog node."""
    name = service_name(prefix, number)
    service = {"ID": f"{prefix}-{number}", "Service": name, "Address": address(number), "Port": port}
    body = {"Node": f"{name}-host", "Address": HOST, "Service": service}
    return Request("PUT", "/v1/catalog/register", json.dumps(body).encode())


def checked_registration(number: int, status: str = "passing") -> Request:
    """Return a :func:`catalog_registration` of an instance that has one check."""
    request = catalog_registration("checked", number)
    check = {"CheckID": f"check-{number}", "Name": "check", "ServiceID": f"checked-{number}", "Status": status}
    return request._replace(body=json.dumps({**json.loads(request.body), "Check": check}).encode())


def key_write(prefix: str, number: int) -> Request:
    """Return a request that writes a value of 128 bytes."""
    return Request("PUT", f"/v1/kv/{prefix}/{number}", b"%0128d" % number)


def has_instance(port: int, prefix: str, number: int) -> bool:
    """Return whether a member lists an instance as healthy, with the address that it was registered with."""
    entries = get_json(port, f"/v1/health/service/{service_name(prefix, number)}?passing&stale")
    return address(number) in [entry["Service"]["Address"] for entry in entries]


def has_key(port: int, prefix: str, number: int) -> bool:
    """Return whether a member has the value that :func:`key_write` wrote."""
    with closing(Client(port)) as client:
        client.start(Request("GET", f"/v1/kv/{prefix}/{number}?raw&stale"))
        return client.getresponse().read() == key_write(prefix, number).body


class ConsulServers:
    """Three Consul servers with their data on disk, and the Raft timing that Consul recommends for production."""

    name = "Consul"

    def __init__(self, folder: Path, on_exit: Callable[..., object]) -> None:
        config = {"log_level": "warn", "autopilot": {"server_stabilization_time": "1s"}}
        self._servers = [Consul(f"n{member}", folder, servers=3, config=config) for member in range(3)]
        self.ports = [server.http_port for server in self._servers]
        for server in self._servers:
            server.join = [other for other in self._servers if other is not server]
            on_exit(server.start().close)
        eventually(self._all_vote, 90, "three Consul voters")

    def _all_vote(self) -> bool:
        if not all(get_json(port, "/v1/status/leader") for port in self.ports):
            return False
        servers = get_json(self.ports[0], "/v1/operator/raft/configuration")["Servers"]
        return [server["Voter"] for server in servers] == [True] * 3

    def leader(self) -> int:
        """Return the HTTP port of the current leader."""
        raft = eventually(lambda: get_json(self.ports[0], "/v1/status/leader"), 30, "Consul's leader")
        return next(server.http_port for server in self._servers if server.raft == raft)

    def pids(self) -> Sequence[int]:
        """Return the process IDs of the servers."""
        return [server.supervisor for server in self._servers]


@contextmanager
def running_consul() -> Iterator[ConsulServers]:
    """Run a temporary cluster of Consul servers. Exits with a message if Consul is not installed."""
    if not CONSUL.exists():
        raise SystemExit(f"cannot run the benchmark: {CONSUL} is missing; install it with `make programs`")
    with tempfile.TemporaryDirectory() as folder, ExitStack() as stack:
        yield ConsulServers(Path(folder), stack.callback)
