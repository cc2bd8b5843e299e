"""Run real clusters of ``discovery serve`` processes on one host. All functions are synchronous.

A :class:`Node` has a supervisor, a node process, DNS workers, and its own data directory and ports. A :class:`Cluster`
is a set of nodes that are peers.

Ports are below the kernel's ephemeral range, so a client connection cannot take the port of a node that is briefly
down. They stay locked until this process exits, so tests can run in parallel.
"""

import contextlib
import fcntl
import http.client
import json
import os
import random
import signal
import socket
import subprocess
import tempfile
import threading
from collections.abc import Iterator, Mapping, Sequence
from concurrent.futures import ThreadPoolExecutor
from dataclasses import dataclass, field
from pathlib import Path
from typing import Any, Final

from harness.cluster.dns_query import DnsResponse, query_dns
from harness.cluster.processes import alive, children
from harness.cluster.requirements import PROGRAM
from harness.waiting import eventually

HOST: Final = "127.0.0.1"
PORTS: Final = range(12_000, 32_000)
_held_ports: Final[dict[int, int]] = {}


def free_port() -> int:
    """Reserve a loopback port that is free for TCP and UDP. No other caller, in any process, gets the same one."""
    folder = Path(tempfile.gettempdir()) / f"discovery-ports-{os.getuid()}"
    folder.mkdir(mode=0o700, exist_ok=True)
    for _ in range(1000):
        port = random.choice(PORTS)  # noqa: S311 -- no secret
        if port not in _held_ports and _lock_port(folder, port):
            return port
    raise OSError("cannot find a free port")


def _lock_port(folder: Path, port: int) -> bool:
    fd = os.open(folder / str(port), os.O_RDWR | os.O_CREAT | os.O_CLOEXEC, 0o600)
    try:
        fcntl.flock(fd, fcntl.LOCK_EX | fcntl.LOCK_NB)
        for kind in (socket.SOCK_STREAM, socket.SOCK_DGRAM):
            with socket.socket(socket.AF_INET, kind) as sock:
                sock.bind((HOST, port))
    except OSError:
        os.close(fd)
        return False
    _held_ports[port] = fd
    return True


@dataclass(frozen=True)
class HttpResponse:
    """A complete HTTP response."""

    status: int
    headers: Mapping[str, str]
    body: bytes

    def json(self) -> Any:
        """Parse the body as JSON."""
        return json.loads(self.body)


def request(
    url: str,
    method: str,
    path: str,
    body: object = None,
    headers: Mapping[str, str] | None = None,
    timeout_s: float = 12,
) -> HttpResponse:
    """Send one HTTP request on a new connection. A ``body`` that is not bytes is sent as JSON."""
    host, _, port = url.removeprefix("http://").rpartition(":")
    connection = http.client.HTTPConnection(host, int(port), timeout=timeout_s)
    data = body if body is None or isinstance(body, bytes) else json.dumps(body).encode()
    try:
        connection.request(method, path, data, dict(headers or {}))
        response = connection.getresponse()
        return HttpResponse(response.status, {k.lower(): v for k, v in response.getheaders()}, response.read())
    finally:
        connection.close()


def bearer(token: str) -> dict[str, str]:
    """Return the headers that send a token."""
    return {"Authorization": f"Bearer {token.strip()}"}


@dataclass
class Node:
    """One node. ``options`` are appended to its command line, and ``prefix`` (such as strace) is prepended."""

    id: str
    folder: Path
    http_port: int = field(default_factory=free_port)
    dns_port: int = field(default_factory=free_port)
    raft_port: int = field(default_factory=free_port)
    peers: Mapping[str, str] = field(default_factory=dict)
    workers: int = 1
    options: Sequence[str] = ()
    prefix: Sequence[str] = ()
    host: str = HOST
    program: Path = field(default=PROGRAM, kw_only=True)
    process: subprocess.Popen[bytes] | None = None
    starts: int = 0

    @property
    def url(self) -> str:
        """The base URL of the HTTP API."""
        return f"http://{self.host}:{self.http_port}"

    @property
    def dns(self) -> tuple[str, int]:
        """The DNS address."""
        return self.host, self.dns_port

    @property
    def raft(self) -> str:
        """The Raft address."""
        return f"{self.host}:{self.raft_port}"

    @property
    def data(self) -> Path:
        """The data directory."""
        return self.folder / self.id

    @property
    def operator(self) -> dict[str, str]:
        """The headers that send the local operator token, which changes at each start."""
        return bearer((self.data / "operator-token").read_text())

    def command(self) -> list[str]:
        """Return the ``discovery serve`` command line."""
        argv = [*self.prefix, str(self.program), "serve", "--id", self.id]
        argv += ["--data-dir", str(self.data)]
        argv += [
            "--http",
            f"{self.host}:{self.http_port}",
            "--dns",
            f"{self.host}:{self.dns_port}",
            "--raft",
            self.raft,
        ]
        argv += ["--dns-workers", str(self.workers)]
        for peer, address in self.peers.items():
            argv += ["--peer", f"{peer}={address}"]
        return [*argv, *self.options]

    def start(self) -> Node:
        """Start the node without waiting. Use :meth:`wait_ready` to wait until it serves."""
        assert self.process is None, "the node is already running"
        self.starts += 1
        self.folder.mkdir(parents=True, exist_ok=True)
        with self._file("out").open("wb") as out, self._file("err").open("wb") as err:
            self.process = subprocess.Popen(  # noqa: S603
                self.command(), stdin=subprocess.DEVNULL, stdout=out, stderr=err, start_new_session=True
            )
        return self

    def _file(self, kind: str) -> Path:
        return self.folder / f"{self.id}.{self.starts}.{kind}"

    def log(self) -> str:
        """Return the node's stderr since its last start."""
        return self._file("err").read_text()

    def output(self) -> str:
        """Return the node's stdout since its last start."""
        return self._file("out").read_text()

    def wait_ready(self, timeout_s: float = 60.0) -> Node:
        """Wait for the ready line. Raises :class:`RuntimeError` with the log if the node exits or times out."""

        def ready() -> bool:
            if self.process is not None and self.process.poll() is not None:
                raise RuntimeError(f"{self.id} exited with code {self.process.returncode}:\n{self.log()}")
            return "ready id=" in self.output()

        try:
            eventually(ready, timeout_s, f"{self.id}'s ready line")
        except TimeoutError as error:
            raise RuntimeError(f"{error}\n{self.log()}") from error
        return self

    def request(self, method: str, path: str, body: object = None, **options: Any) -> HttpResponse:
        """Send an HTTP request. A ``path`` without a leading slash is relative to ``/api/v1``."""
        return request(self.url, method, path if path.startswith("/") else f"/api/v1/{path}", body, **options)

    def query(self, name: str, qtype: str = "A", **options: Any) -> DnsResponse:
        """Send a DNS query. A name without a trailing dot is relative to ``svc.cluster.local``."""
        return query_dns(self.dns, name if name.endswith(".") else f"{name}.svc.cluster.local.", qtype, **options)

    def serial(self) -> int:
        """Return the serial number in the zone's SOA record."""
        return int(self.query("cluster.local.", "SOA").answers[0].split()[2])

    def register(
        self, service: str, id: str, address: str | Sequence[object], namespace: str = "default", **fields: Any
    ) -> HttpResponse:
        """Register an instance with one address or a list. ``fields`` are added to the request body."""
        path = f"namespaces/{namespace}/services/{service}/instances/{id}"
        return self.request("PUT", path, {"address" if isinstance(address, str) else "addresses": address, **fields})

    def create_token(self, name: str, *rules: str) -> str:
        """Create an API token as the operator and return its secret."""
        response = self.request("POST", "tokens", {"name": name, "allow": rules}, headers=self.operator)
        assert response.status == 201, response.body
        return str(response.json()["token"])

    # Faults

    @property
    def supervisor(self) -> int:
        """The process ID of the supervisor."""
        assert self.process is not None, "the node is not running"
        return self.process.pid

    def _children(self, module: str) -> list[int]:
        """Return the children that run a module. Between fork and exec, a child still has the parent's command line."""
        arguments = f"\0-m\0{module}\0".encode()
        pids = []
        for pid in children(self.supervisor):
            with contextlib.suppress(OSError):
                if arguments in (Path("/proc") / str(pid) / "cmdline").read_bytes():
                    pids.append(pid)
        return pids

    def node_process(self) -> int:
        """Return the process ID of the node process."""
        return eventually(lambda: self._children("discovery.node"), what="a node process")[0]

    def worker_processes(self) -> list[int]:
        """Return the process IDs of the DNS workers."""
        return self._children("discovery.dns.worker")

    def kill(self) -> None:
        """Kill the supervisor and its children with SIGKILL, as in a host failure, and wait until they have exited."""
        assert self.process is not None, "the node is not running"
        pids = [self.supervisor, *children(self.supervisor)]
        for pid in pids:
            with contextlib.suppress(ProcessLookupError):
                os.kill(pid, signal.SIGKILL)
        self.process.wait()
        self.process = None
        eventually(lambda: not any(map(alive, pids)), what="all processes to exit")

    def kill_node_process(self) -> None:
        """Kill only the node process with SIGKILL. The supervisor restarts it."""
        os.kill(self.node_process(), signal.SIGKILL)

    def signal_processes(self, number: signal.Signals) -> None:
        """Signal the supervisor and its children. SIGSTOP and SIGCONT simulate a host that hangs and recovers."""
        for pid in (self.supervisor, *children(self.supervisor)):
            os.kill(pid, number)

    def terminate(self, timeout_s: float = 30.0) -> int:
        """Send SIGTERM to the supervisor and return its exit code."""
        assert self.process is not None, "the node is not running"
        self.process.terminate()
        code = self.process.wait(timeout_s)
        self.process = None
        return code

    def wait_exit(self, timeout_s: float = 60.0) -> int:
        """Wait until the supervisor exits and return its exit code."""
        assert self.process is not None, "the node is not running"
        code = self.process.wait(timeout_s)
        self.process = None
        return code

    def restart(self) -> Node:
        """Start the node after :meth:`kill` or :meth:`terminate`, and wait until it serves."""
        return self.start().wait_ready()

    def close(self) -> None:
        """Kill the node if it is running."""
        if self.process is not None:
            self.kill()


class Cluster:
    """Nodes n1, n2, ... configured as peers.

    Args:
        folder: the directory for data directories and logs.
        size: the number of nodes.
        settings: the fields of every :class:`Node`, such as ``workers`` and ``options``.
    """

    def __init__(self, folder: Path, size: int = 3, **settings: Any) -> None:
        self._join([Node(f"n{i + 1}", folder, **settings) for i in range(size)])

    @classmethod
    def of(cls, nodes: Sequence[Node]) -> Cluster:
        """Return a cluster of existing nodes, for example nodes on different hosts."""
        cluster = cls.__new__(cls)
        cluster._join(nodes)
        return cluster

    def _join(self, nodes: Sequence[Node]) -> None:
        self.nodes = list(nodes)
        addresses = {node.id: node.raft for node in self.nodes} if len(self.nodes) > 1 else {}
        for node in self.nodes:
            node.peers = addresses

    def __getitem__(self, id: str) -> Node:
        return next(node for node in self.nodes if node.id == id)

    def __iter__(self) -> Iterator[Node]:
        return iter(self.nodes)

    @property
    def running(self) -> list[Node]:
        """The nodes that were started and not killed."""
        return [node for node in self.nodes if node.process is not None]

    @property
    def urls(self) -> list[str]:
        """The HTTP URLs of all nodes."""
        return [node.url for node in self.nodes]

    def start(self) -> Cluster:
        """Start the nodes that are not running, and wait until all serve."""
        for node in self.nodes:
            if node.process is None:
                node.start()
        for node in self.nodes:
            node.wait_ready()
        return self

    def leader(self, timeout_s: float = 30.0) -> Node:
        """Return the running node that a majority reports as leader. Followers briefly keep reporting a killed one."""

        def majority_leader() -> str | None:
            names = [name for node in self.running if (name := _leader_of(node)) is not None]
            return next((node.id for node in self.running if names.count(node.id) > len(self.nodes) // 2), None)

        return self[str(eventually(majority_leader, timeout_s, "a leader"))]

    def followers(self) -> list[Node]:
        """Return the running nodes other than the leader."""
        leader = self.leader()
        return [node for node in self.running if node is not leader]

    def close(self) -> None:
        """Kill all running nodes."""
        for node in self.nodes:
            node.close()


def _leader_of(node: Node) -> str | None:
    with contextlib.suppress(OSError, http.client.HTTPException, ValueError):
        leader = node.request("GET", "cluster", timeout_s=1).json().get("leader")
        return leader if isinstance(leader, str) else None
    return None


@contextlib.contextmanager
def running_node(folder: Path, **settings: Any) -> Iterator[Node]:
    """Run the single node n1 for the duration of the block."""
    with contextlib.closing(Node("n1", folder, **settings)) as node:
        yield node.start().wait_ready()


@contextlib.contextmanager
def running_cluster(folder: Path, size: int = 3, **settings: Any) -> Iterator[Cluster]:
    """Run a cluster for the duration of the block."""
    cluster = Cluster(folder, size, **settings)
    try:
        yield cluster.start()
    finally:
        cluster.close()


@contextlib.contextmanager
def querying(node: Node, name: str) -> Iterator[list[str]]:
    """Query a name continuously during the block. Yield a list that receives the addresses or the error of each."""
    results: list[str] = []
    stopped = threading.Event()

    def query() -> None:
        while not stopped.wait(0.001):
            try:
                results.append(",".join(node.query(name).addresses))
            except OSError as error:
                results.append(repr(error))

    with ThreadPoolExecutor(1) as pool:
        future = pool.submit(query)
        try:
            yield results
        finally:
            stopped.set()
    future.result()
