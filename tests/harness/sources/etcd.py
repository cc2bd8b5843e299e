"""Real etcd members on loopback, with backup and restore."""

import contextlib
import shutil
import subprocess
from collections.abc import Iterator, Mapping, Sequence
from pathlib import Path
from typing import Any, Final

import msgspec

from harness.cluster.dns_query import query_dns
from harness.cluster.nodes import HOST, free_port, request
from harness.cluster.requirements import CLIENTS, require, require_client, require_tool
from harness.waiting import eventually

_OPERATIONS_MAX: Final = 128  # in one transaction


def _as_bytes(value: object) -> bytes:
    return value if isinstance(value, bytes) else msgspec.json.encode(value)


def newer_etcd() -> str:
    """Return the path of Debian 13's etcd 3.5, from the file systems of the hosts that boot."""
    path = CLIENTS / "layers/kubernetes/usr/bin/etcd"
    require(path.exists(), "the layer kubernetes: make layer-kubernetes")
    return str(path)


class Etcd:
    """An etcd process that keeps its data and its log in ``folder``. By default it is the only member."""

    def __init__(self, folder: Path, name: str = "etcd", program: str = "") -> None:
        self._etcd = program or require_tool("etcd", "etcd-server")
        self._name, self._data, self._log = name, folder / name, folder / f"{name}.log"
        self.port = free_port()
        self.url = f"http://{HOST}:{self.port}"
        self._peer = f"http://{HOST}:{free_port()}"
        self._members = [self]
        self.process: subprocess.Popen[bytes] | None = None

    @classmethod
    def cluster(cls, folder: Path, size: int, program: str = "") -> list[Etcd]:
        """Return the unstarted members of one cluster."""
        members = [cls(folder, f"m{number}", program) for number in range(size)]
        for member in members:
            member._members = members
        return members

    def _identity(self) -> list[str]:
        peers = ",".join(f"{member._name}={member._peer}" for member in self._members)
        options = [f"--data-dir={self._data}", f"--name={self._name}", f"--initial-cluster={peers}"]
        return [*options, f"--initial-advertise-peer-urls={self._peer}"]

    def launch(self, *options: str) -> None:
        """Start etcd with its default timing, without waiting. ``options`` override the usual ones."""
        command = [self._etcd, *self._identity(), f"--listen-peer-urls={self._peer}"]
        command += [f"--listen-client-urls={self.url}", f"--advertise-client-urls={self.url}", *options]
        with self._log.open("ab") as log:
            self.process = subprocess.Popen(command, stdin=subprocess.DEVNULL, stdout=log, stderr=log, env={})  # noqa: S603

    def start(self, *options: str) -> None:
        """Start a single member and wait until it is healthy."""
        self.launch(*options, "--heartbeat-interval=20", "--election-timeout=200")  # it elects itself sooner
        self.wait_healthy()

    def wait_healthy(self) -> None:
        """Wait until the member reports that it is healthy."""
        eventually(lambda: request(self.url, "GET", "/health").status == 200, 60, "etcd")

    def stop(self) -> None:
        """Kill etcd if it is running."""
        if self.process is not None:
            self.process.kill()
            self.process.wait()
            self.process = None

    def call(self, path: str, **fields: object) -> Any:
        """Send a request to the JSON gateway, and return the response. Bytes are encoded as it expects."""
        response = request(self.url, "POST", f"/v3/{path}", msgspec.json.encode(fields))
        assert response.status == 200, response.body
        return response.json()

    def write(self, values: Mapping[str, object]) -> int:
        """Write keys, and return the revision. ``None`` deletes a key, and anything but bytes is stored as JSON."""
        operations = [
            {"request_delete_range": {"key": key.encode()}}
            if value is None
            else {"request_put": {"key": key.encode(), "value": _as_bytes(value)}}
            for key, value in values.items()
        ]
        for start in range(0, len(operations), _OPERATIONS_MAX):
            response = self.call("kv/txn", success=operations[start : start + _OPERATIONS_MAX])
        return int(response["header"]["revision"])

    def backup(self, snapshot: Path) -> None:
        """Write a snapshot of the running member."""
        self._control(f"--endpoints={self.url}", "snapshot", "save", str(snapshot))

    def restore(self, snapshot: Path) -> None:
        """Replace all data with a snapshot and restart. The revision returns to that of the snapshot."""
        self.stop()
        shutil.rmtree(self._data)
        self._control("snapshot", "restore", str(snapshot), *self._identity())
        self.start()

    def _control(self, *arguments: str) -> None:
        command = [require_tool("etcdctl", "etcd-client"), "--dial-timeout=30s", *arguments]
        result = subprocess.run(command, capture_output=True, text=True, timeout=60, env={}, check=False)  # noqa: S603
        assert result.returncode == 0, result.stderr


@contextlib.contextmanager
def running_coredns(etcd: Etcd, folder: Path, zone: str = "corp.test") -> Iterator[tuple[str, int]]:
    """Run a CoreDNS that serves a zone from etcd, and yield its address."""
    with coredns_process(etcd, folder, zone) as (address, _):
        yield address


@contextlib.contextmanager
def coredns_process(
    etcd: Etcd, folder: Path, zone: str, plugins: Sequence[str] = (), program: str = ""
) -> Iterator[tuple[tuple[str, int], int]]:
    """Like :func:`running_coredns`, with more lines in the Corefile. Yield the address and the process ID."""
    address = HOST, free_port()
    lines = [f"{zone}:{address[1]} {{", f"bind {HOST}", *plugins, "etcd {", f"endpoint {etcd.url}", "}", "}\n"]
    (folder / "Corefile").write_text("\n".join(lines))
    command = [program or require_client("coredns"), "-quiet", "-conf", str(folder / "Corefile")]
    with subprocess.Popen(command, stdin=subprocess.DEVNULL, env={}) as process:  # noqa: S603
        try:
            eventually(lambda: query_dns(address, f"{zone}.", "SOA", timeout_s=1).answers, 60, "CoreDNS")
            yield address, process.pid
        finally:
            process.kill()
