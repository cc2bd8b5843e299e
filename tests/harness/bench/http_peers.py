"""Two clusters of three that an HTTP client can ask for the same things: ours, and etcd by its JSON gateway.

What is registered is an instance with an address and a port under a lease. etcd needs two requests for that, a lease
and a key of it.
"""

from __future__ import annotations

import json
import shutil
import subprocess
import sys
import tempfile
from base64 import b64encode
from collections.abc import Iterator, Sequence
from contextlib import contextmanager
from pathlib import Path
from typing import Final, NamedTuple, Protocol

from harness.bench.dns_load import rss_mib
from harness.cluster.nodes import HOST, Cluster, Node, eventually, free_port, request, running_cluster

PER_SERVICE: Final = 5
PER_NAMESPACE: Final = 100_000
_LEASE_S: Final = 3600
_VALUE_BYTES: Final = 128


class Request(NamedTuple):
    """A request."""

    method: str
    path: str
    body: bytes = b""

    def raw(self) -> bytes:
        """All of it as a client sends it on a connection that it keeps."""
        head = f"{self.method} {self.path} HTTP/1.1\r\nHost: localhost\r\nContent-Length: {len(self.body)}\r\n\r\n"
        return head.encode() + self.body


class ClusterUnderTest(Protocol):
    """A cluster. Members go by their HTTP port; instance ``number`` is the same everywhere."""

    @property
    def name(self) -> str:
        """For tables."""

    @property
    def ports(self) -> Sequence[int]:
        """Of all members."""

    def leader(self) -> int:
        """Who leads now."""

    def pids(self) -> Sequence[int]:
        """Below these runs all of it."""

    def memory_mib(self) -> float:
        """Resident memory of the largest process that holds the registry."""

    def kill(self, port: int) -> None:
        """End a member by SIGKILL."""

    def restart(self) -> None:
        """Start again who was killed; returns once all serve."""

    def put(self, number: int, turn: int = 0) -> Request:
        """Register an instance, as cheaply as it can be done; what another ``turn`` registers is not the same."""

    def leased(self, number: int, ttl_s: int = _LEASE_S) -> Sequence[Request]:
        """Register an instance that goes when it does not heartbeat; the first of these begins its time."""

    def key(self, number: int) -> Request:
        """Write a key that nothing else is known of."""

    def heartbeat(self, number: int) -> Request:
        """Renew an instance's lease."""

    def list(self, service: int, *, strong: bool) -> Request:
        """All :data:`PER_SERVICE` instances of a service."""

    def watch(self, number: int) -> Request:
        """Follow all instances of the namespace of this one, for as long as the connection stands."""

    def marker(self, number: int) -> bytes:
        """What stands in every change of an instance, and nowhere else."""


def instance_key(number: int) -> tuple[str, str, str]:
    """(namespace, service, id) of an instance."""
    return f"b{number // PER_NAMESPACE}", f"s{number // PER_SERVICE}", f"i{number}"


class DiscoveryCluster:
    """Three nodes with a DNS worker each."""

    name = "ours"

    def __init__(self, cluster: Cluster) -> None:
        self._cluster = cluster
        self._dead: list[Node] = []
        self.ports = [node.http_port for node in cluster]

    def leader(self) -> int:
        """Who leads now."""
        return self._cluster.leader().http_port

    def pids(self) -> Sequence[int]:
        """Their supervisors."""
        return [node.supervisor for node in self._cluster.running]

    def memory_mib(self) -> float:
        """Of the node processes, without the DNS workers, which hold what etcd has not."""
        return max(rss_mib([node.node_process()]) for node in self._cluster.running)

    def kill(self, port: int) -> None:
        """End a member by SIGKILL."""
        node = next(node for node in self._cluster if node.http_port == port)
        node.kill()
        self._dead.append(node)

    def restart(self) -> None:
        """Start again who was killed; returns once all serve."""
        while self._dead:
            self._dead.pop().restart()

    def _path(self, number: int) -> str:
        namespace, service, id = instance_key(number)
        return f"/api/v1/namespaces/{namespace}/services/{service}/instances/{id}"

    def put(self, number: int, turn: int = 0) -> Request:
        """With its lease: one command."""
        return self._register(number, 8080 + turn % 1000, _LEASE_S)

    def leased(self, number: int, ttl_s: int = _LEASE_S) -> Sequence[Request]:
        """One request."""
        return [self._register(number, 8080, ttl_s)]

    def key(self, number: int) -> Request:
        """The body is the value."""
        return Request("PUT", f"/api/v1/kv/bench/{number}", b"x" * _VALUE_BYTES)

    def _register(self, number: int, port: int, ttl_s: int) -> Request:
        address = f"10.{number >> 16 & 255}.{number >> 8 & 255}.{number & 255}"
        body = {"address": address, "ports": {"http": port}, "ttl": ttl_s}
        return Request("PUT", self._path(number), json.dumps(body).encode())

    def heartbeat(self, number: int) -> Request:
        """By the instance's name."""
        return Request("PUT", f"{self._path(number)}/heartbeat")

    def heartbeats(self, numbers: Sequence[int]) -> Request:
        """Many in one request, which etcd has not."""
        body = {"instances": [instance_key(number) for number in numbers]}
        return Request("POST", "/api/v1/heartbeats", json.dumps(body).encode())

    def list(self, service: int, *, strong: bool) -> Request:
        """With what remains of each lease."""
        path = self._path(service * PER_SERVICE).rpartition("/")[0]
        return Request("GET", f"{path}?consistency=strong" if strong else path)

    def watch(self, number: int) -> Request:
        """A line for each change."""
        return Request("GET", f"/api/v1/watch?namespace={instance_key(number)[0]}")

    def marker(self, number: int) -> bytes:
        """Its id."""
        return f'"id":"{instance_key(number)[2]}"'.encode()


class EtcdCluster:
    """Three members of etcd with their defaults.

    Raises:
        RuntimeError: they do not start.
    """

    name = "etcd"

    def __init__(self, folder: Path) -> None:
        self.ports = [free_port() for _ in range(3)]
        peers = {port: f"http://{HOST}:{free_port()}" for port in self.ports}
        self._commands = {
            port: [
                "etcd",
                f"--name=m{port}",
                f"--data-dir={folder / str(port)}",
                f"--listen-client-urls=http://{HOST}:{port}",
                f"--advertise-client-urls=http://{HOST}:{port}",
                f"--listen-peer-urls={peers[port]}",
                f"--initial-advertise-peer-urls={peers[port]}",
                "--initial-cluster=" + ",".join(f"m{other}={url}" for other, url in peers.items()),
                "--logger=zap",
                "--log-level=fatal",
            ]
            for port in self.ports
        }
        self._processes: dict[int, subprocess.Popen[bytes]] = {}
        self.restart()

    def restart(self) -> None:
        """Start who does not run; returns once all serve."""
        for port in self.ports:
            if port not in self._processes:
                self._processes[port] = subprocess.Popen(self._commands[port], stderr=subprocess.DEVNULL)  # noqa: S603
        eventually(lambda: all(self._status(port)["leader"] != "0" for port in self.ports), 60, "etcd's leader")

    def close(self) -> None:
        """Leave no process behind."""
        for port in list(self._processes):
            self.kill(port)

    def _status(self, port: int) -> dict[str, str]:
        told = request(f"http://{HOST}:{port}", "POST", "/v3/maintenance/status", {}).json()
        return {"leader": told.get("leader", "0"), "id": told.get("header", {}).get("member_id", "")}

    def leader(self) -> int:
        """Who leads now."""

        def found() -> int:
            for port in self._processes:
                status = self._status(port)
                if status["leader"] == status["id"]:
                    return port
            return 0

        return eventually(found, 30, "etcd's leader")

    def pids(self) -> Sequence[int]:
        """Their processes."""
        return [process.pid for process in self._processes.values()]

    def memory_mib(self) -> float:
        """Of the largest."""
        return max(rss_mib([pid]) for pid in self.pids())

    def kill(self, port: int) -> None:
        """End a member by SIGKILL."""
        process = self._processes.pop(port)
        process.kill()
        process.wait()

    def _key(self, number: int) -> str:
        return _base64("/".join(instance_key(number)))

    def put(self, number: int, turn: int = 0) -> Request:
        """Without a lease; every put is a new revision."""
        return _post("/v3/kv/put", key=self._key(number), value=_base64("x" * _VALUE_BYTES))

    def leased(self, number: int, ttl_s: int = _LEASE_S) -> Sequence[Request]:
        """A lease, then a key of it."""
        lease = str(number + 1)
        granted = _post("/v3/lease/grant", ID=lease, TTL=str(ttl_s))
        return [granted, _post("/v3/kv/put", key=self._key(number), value=_base64("x" * _VALUE_BYTES), lease=lease)]

    def key(self, number: int) -> Request:
        """What it registers without a lease is one."""
        return self.put(number)

    def heartbeat(self, number: int) -> Request:
        """By the lease's id."""
        return _post("/v3/lease/keepalive", ID=str(number + 1))

    def list(self, service: int, *, strong: bool) -> Request:
        """By the prefix."""
        return _post("/v3/kv/range", **_prefix_range(*instance_key(service * PER_SERVICE)[:2]), serializable=not strong)

    def watch(self, number: int) -> Request:
        """By the prefix of the namespace."""
        return _post("/v3/watch", create_request=_prefix_range(instance_key(number)[0]))

    def marker(self, number: int) -> bytes:
        """Its key."""
        return f'"key":"{self._key(number)}"'.encode()


def _base64(value: str) -> str:
    return b64encode(value.encode()).decode()


def _prefix_range(*names: str) -> dict[str, str]:
    """All keys whose first parts are these: up to the character that follows the slash."""
    prefix = "/".join(names)
    return {"key": _base64(f"{prefix}/"), "range_end": _base64(f"{prefix}0")}


def _post(path: str, **fields: object) -> Request:
    return Request("POST", path, json.dumps(fields).encode())


@contextmanager
def running_discovery() -> Iterator[DiscoveryCluster]:
    """A cluster of our own; gone afterwards."""
    with tempfile.TemporaryDirectory() as folder, running_cluster(Path(folder)) as cluster:
        yield DiscoveryCluster(cluster)


@contextmanager
def running_etcd() -> Iterator[EtcdCluster | None]:
    """A cluster of etcd, ``None`` where it is not installed; gone afterwards."""
    if shutil.which("etcd") is None:
        print("etcd is not installed (Debian: apt-get install etcd-server): no comparison", file=sys.stderr)
        yield None
        return
    with tempfile.TemporaryDirectory() as folder:
        members = EtcdCluster(Path(folder))
        try:
            yield members
        finally:
            members.close()
