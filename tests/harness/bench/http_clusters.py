"""A cluster of discovery for benchmarks, and the requests that they send to it."""

import json
import os
import signal
import tempfile
from collections.abc import Iterator, Sequence
from contextlib import contextmanager, suppress
from pathlib import Path
from typing import Any, Final, NamedTuple, Protocol

from harness.bench.cpu import node_pss_mib
from harness.bench.dns_load import process_tree
from harness.cluster.nodes import Cluster, Node, running_cluster

PER_SERVICE: Final = 5
PER_NAMESPACE: Final = 100_000
LEASE_S: Final = 3600
VALUE: Final = b"x" * 128


class Request(NamedTuple):
    """An HTTP request."""

    method: str
    path: str
    body: bytes = b""

    def raw(self) -> bytes:
        """Return the request as sent on a keep-alive connection."""
        head = f"{self.method} {self.path} HTTP/1.1\r\nHost: localhost\r\nContent-Length: {len(self.body)}\r\n\r\n"
        return head.encode() + self.body


class Members(Protocol):
    """The members of a cluster to benchmark. They are identified by HTTP port."""

    @property
    def name(self) -> str:
        """The name to show in tables."""

    @property
    def ports(self) -> Sequence[int]:
        """The HTTP ports of all members."""

    def leader(self) -> int:
        """Return the port of the current leader."""

    def pids(self) -> Sequence[int]:
        """Return the roots of the cluster's process trees."""


def instance_key(number: int) -> tuple[str, str, str]:
    """Return the namespace, service and ID of an instance."""
    return f"b{number // PER_NAMESPACE}", f"s{number // PER_SERVICE}", f"i{number}"


def instance_body(number: int, turn: int = 0, ttl_s: int = LEASE_S) -> dict[str, object]:
    """Return the fields of an instance. Each ``turn`` has a different port."""
    address = f"10.{number >> 16 & 255}.{number >> 8 & 255}.{number & 255}"
    return {"address": address, "ports": {"http": 8080 + turn}, "ttl": ttl_s}


class DiscoveryCluster:
    """Nodes with one DNS worker each. Members are identified by HTTP port, and instances by number."""

    name = "discovery"
    protocol = "http"

    def __init__(self, cluster: Cluster) -> None:
        self._cluster = cluster
        self._dead: list[Node] = []
        self.ports = [node.http_port for node in cluster]

    def leader(self) -> int:
        return self._cluster.leader().http_port

    def pids(self) -> Sequence[int]:
        """Return the supervisors' process IDs."""
        return [node.supervisor for node in self._cluster.running]

    def memory_mib(self) -> float:
        """Return the proportional set size of the largest member, with its supervisor and its DNS worker."""
        return max(map(node_pss_mib, self._cluster.running))

    def kill(self, port: int) -> None:
        self.node(port).kill()
        self._dead.append(self.node(port))

    def send_signal(self, port: int, number: signal.Signals) -> None:
        """Signal all processes of a member, without waiting."""
        for pid in list(process_tree(self.node(port).supervisor)):
            with suppress(ProcessLookupError):
                os.kill(pid, number)

    def node(self, port: int) -> Node:
        """Return the member with this HTTP port."""
        return next(node for node in self._cluster if node.http_port == port)

    def restart(self) -> None:
        """Start the killed members and wait until they serve."""
        while self._dead:
            self._dead.pop().restart()

    def _path(self, number: int) -> str:
        namespace, service, id = instance_key(number)
        return f"/api/v1/namespaces/{namespace}/services/{service}/instances/{id}"

    def put(self, number: int, turn: int = 0, ttl_s: int = LEASE_S) -> Request:
        """Return a request that registers or changes an instance."""
        return Request("PUT", self._path(number), json.dumps(instance_body(number, turn, ttl_s)).encode())

    def registration(self, number: int, ttl_s: int = LEASE_S) -> Sequence[Request]:
        """Return the requests that register an instance with a lease. The first one starts the TTL."""
        return [self.put(number, ttl_s=ttl_s)]

    def key(self, number: int) -> Request:
        return Request("PUT", f"/api/v1/kv/bench/{number}", VALUE)

    def bulk(self, numbers: Sequence[int], ttl_s: int = LEASE_S) -> Request:
        """Return a request that registers many instances, each with its own lease. etcd has no equivalent."""
        items = [
            {"namespace": namespace, "service": service, "id": id, "body": instance_body(number, ttl_s=ttl_s)}
            for number, (namespace, service, id) in zip(numbers, map(instance_key, numbers), strict=True)
        ]
        return _post("/api/v1/registrations", instances=items)

    def instance_count(self) -> int:
        """Return the number of instances that the leader has."""
        quotas = self._cluster.leader().request("GET", "quotas").json()["quotas"]
        return next(int(quota["used"]) for quota in quotas if quota["resource"] == "instances")

    def heartbeat(self, number: int) -> Request:
        return Request("PUT", f"{self._path(number)}/heartbeat")

    def heartbeats(self, numbers: Sequence[int]) -> Request:
        """Return a batch heartbeat request. etcd has no equivalent."""
        body = {"instances": [instance_key(number) for number in numbers]}
        return Request("POST", "/api/v1/heartbeats", json.dumps(body).encode())

    def list(self, service: int, *, strong: bool) -> Request:
        """List a service. The response includes the remaining TTL of each lease."""
        path = self._path(service * PER_SERVICE).rpartition("/")[0]
        return Request("GET", f"{path}?consistency=strong" if strong else path)

    def watch(self, number: int) -> Request:
        """Return a request that watches the namespace of this instance."""
        return Request("GET", f"/api/v1/watch?namespace={instance_key(number)[0]}")

    def marker(self, number: int) -> str:
        """Return text that occurs in every watch event of this instance, and in no other."""
        return f'"id":"{instance_key(number)[2]}"'


def _post(path: str, **fields: object) -> Request:
    return Request("POST", path, json.dumps(fields).encode())


@contextmanager
def running_discovery(size: int = 3, **settings: Any) -> Iterator[DiscoveryCluster]:
    """Run a temporary cluster. ``settings`` are fields of each :class:`Node`."""
    with tempfile.TemporaryDirectory() as folder, running_cluster(Path(folder), size, **settings) as cluster:
        yield DiscoveryCluster(cluster)
