"""Three etcd members for the benchmark of the native API, and the gRPC calls that do the jobs of a registry."""

import json
import signal
import tempfile
from collections.abc import Iterator, Sequence
from contextlib import closing, contextmanager
from pathlib import Path
from typing import NamedTuple

from harness.bench.cpu import pss_mib
from harness.bench.go_client import TIMEOUT_S, Session
from harness.bench.http_clusters import LEASE_S, PER_SERVICE, VALUE, instance_body, instance_key
from harness.bench.runner import ETCD
from harness.sources.etcd import Etcd
from harness.waiting import eventually


class EtcdCall(NamedTuple):
    """A request to etcd. ``path`` is a key or a prefix, and ``go_client.go`` defines the methods."""

    method: str
    path: str = ""
    body: bytes = b""
    lease: int = 0
    ttl: int = 0


class EtcdCluster:
    """Three etcd members with default settings. The methods match those of ``DiscoveryCluster``."""

    name = "etcd"
    protocol = "grpc"

    def __init__(self, folder: Path) -> None:
        self._members = {member.port: member for member in Etcd.cluster(folder, 3, str(ETCD))}
        self.ports = list(self._members)

    def restart(self) -> None:
        for member in self._members.values():
            if member.process is None:
                member.launch("--logger=zap", "--log-level=fatal")
        for member in self._members.values():
            member.wait_healthy()

    def close(self) -> None:
        """Kill all members."""
        for port in self.ports:
            self.kill(port)

    def leader(self) -> int:
        with Session(self.protocol) as session:

            def leads(port: int) -> bool:
                session.send(port, EtcdCall("require leadership"))
                reply = session.poll(TIMEOUT_S)
                return reply is not None and not reply.error

            return eventually(lambda: next(filter(leads, self.ports), 0), 30, "etcd's leader")

    def pids(self) -> Sequence[int]:
        return [member.process.pid for member in self._members.values() if member.process]

    def memory_mib(self) -> float:
        return max(map(pss_mib, self.pids()))

    def kill(self, port: int) -> None:
        self._members[port].stop()

    def send_signal(self, port: int, number: signal.Signals) -> None:
        process = self._members[port].process
        assert process is not None
        process.send_signal(number)

    def put(self, number: int, turn: int = 0) -> EtcdCall:
        """Write an instance whose lease exists."""
        return EtcdCall("put", _key(number), json.dumps(instance_body(number, turn)).encode(), _lease(number))

    def registration(self, number: int, ttl_s: int = LEASE_S) -> Sequence[EtcdCall]:
        """Grant a lease, then put a key with it."""
        return [EtcdCall("grant", lease=_lease(number), ttl=ttl_s), self.put(number)]

    def key(self, number: int) -> EtcdCall:
        return EtcdCall("put", f"bench/{number}", VALUE)

    def heartbeat(self, number: int) -> EtcdCall:
        return EtcdCall("keep-alive", lease=_lease(number))

    def list(self, service: int, *, strong: bool) -> EtcdCall:
        namespace, name, _ = instance_key(service * PER_SERVICE)
        return EtcdCall("range" if strong else "serializable range", f"{namespace}/{name}/")

    def watch(self, number: int) -> EtcdCall:
        return EtcdCall("watch", f"{instance_key(number)[0]}/")

    def marker(self, number: int) -> str:
        return f'"{_key(number)}"'


def _key(number: int) -> str:
    return "/".join(instance_key(number))


def _lease(number: int) -> int:
    return number + 1  # 0 means no lease


@contextmanager
def running_etcd() -> Iterator[EtcdCluster]:
    """Run a temporary etcd cluster."""
    with tempfile.TemporaryDirectory() as folder, closing(EtcdCluster(Path(folder))) as cluster:
        cluster.restart()
        yield cluster
