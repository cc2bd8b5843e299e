"""A service mesh on machines in network namespaces: a cluster from ``init`` and ``join``, and commands behind sidecars.

::

    with mesh_cluster(folder, nodes=1, edges=1) as mesh:
        mesh.serve(mesh.nodes[0], "api").wait_ready()
        web = mesh.run(mesh.edges[0], "web", "--upstream api=9191", reads=["api"]).wait_ready()
        mesh.allow("api", "web")
        eventually(lambda: get(web.host, 9191).who == "api")

Needs root and Envoy (``make clients``).
"""

import contextlib
import http.client
import itertools
import json
import os
import signal
import socket
import subprocess
import sys
from collections.abc import Iterator, Sequence
from dataclasses import dataclass
from functools import partial
from pathlib import Path
from typing import Any, Final, NamedTuple, Self

from discovery.base.access import mesh as names
from discovery.base.credentials import client_tls
from discovery.client.http import API, Client, Unreachable
from harness.cluster.hosts import in_namespace
from harness.cluster.processes import alive, children
from harness.cluster.requirements import require_client
from harness.cluster.setup_hosts import Machine, join_commands, machines
from harness.waiting import eventually

TIMEOUT_S: Final = 90.0
APP: Final = f"{sys.executable} -S {Path(__file__).with_name('mesh_app.py')}"
"""The command of :mod:`harness.cluster.mesh_app`, without its arguments."""
APP_PORTS: Final = "--port http=8080 --port echo=7000"


def inside(host: Machine) -> contextlib.AbstractContextManager[None]:
    """Give this thread, and the sockets and threads that it creates, the network of a machine during the block."""
    return in_namespace(host.network.names[host.number])


def connect(host: Machine, port: int, address: str = "127.0.0.1") -> socket.socket:
    """Open a TCP connection from a machine."""
    with inside(host):
        return socket.create_connection((address, port), TIMEOUT_S / 3)


class Reply(NamedTuple):
    """An HTTP response."""

    status: int
    text: str

    @property
    def who(self) -> str:
        """The name of the application that responded, or an empty string after an error."""
        return str(json.loads(self.text)["who"]) if self.status == http.client.OK else ""


def get(host: Machine, port: int, path: str = "/", address: str = "127.0.0.1", method: str = "GET") -> Reply:
    """Send a request from a machine on a new connection."""
    with contextlib.closing(http.client.HTTPConnection(address, port)) as connection:
        connection.sock = connect(host, port, address)
        connection.request(method, path)
        response = connection.getresponse()
        return Reply(response.status, response.read().decode())


def descendants(pid: int, *arguments: str) -> list[int]:
    """Return the processes below ``pid`` whose command line has these arguments in a row, parents first."""
    found = []
    for child in children(pid):
        with contextlib.suppress(OSError):
            if "\0".join(arguments).encode() + b"\0" in Path(f"/proc/{child}/cmdline").read_bytes():
                found.append(child)
        found += descendants(child, *arguments)
    return found


@dataclass
class Run:
    """A process of ``discovery run``. ``folder`` is its ``--mesh-dir``, which has the same path on its machine."""

    mesh: Mesh
    host: Machine
    service: str
    id: str
    folder: Path
    token_file: Path
    command: str
    process: subprocess.Popen[bytes] | None = None

    def start(self) -> Self:
        """Start the command line, with an empty log."""
        self._log_file.write_text("")
        self.process = self.host.start(f"exec {self.command}", self._log_file.name)
        return self

    @property
    def _log_file(self) -> Path:
        return self.host.folder / f"{self.folder.name}.log"

    @property
    def log(self) -> str:
        """The output since the last start."""
        return self._log_file.read_text()

    @property
    def identity_file(self) -> Path:
        """The certificate and the key."""
        return self.folder / names.IDENTITY_FILE

    @property
    def ca_file(self) -> Path:
        """The CAs that it trusts."""
        return self.folder / names.CA_FILE

    @property
    def pid(self) -> int:
        """The pid of ``discovery run``, as the test sees it."""
        assert self.process is not None
        parent = self.process.pid
        return eventually(lambda: children(parent), TIMEOUT_S, "the process of discovery run")[0]

    @property
    def envoy_pid(self) -> int | None:
        """The pid of its Envoy, if that is running."""
        return next(iter(descendants(self.pid, "--disable-hot-restart")), None)

    def instance(self) -> dict[str, Any]:
        """Return its registration, which is empty if there is none."""
        found = self.mesh.request("GET", f"{_path(self.service)}/instances/{self.id}", allow=404)
        return dict(found) if "ports" in found else {}

    def port(self, name: str = "mesh-http") -> int:
        """Return the number of a registered port."""
        return int(next(port["port"] for port in self.instance()["ports"] if port["name"] == name))

    def wait_ready(self) -> Self:
        """Wait until this process has passed its checks, and the instance is ready."""

        def is_ready() -> bool:
            assert self.process is not None
            assert self.process.poll() is None, self.log
            return "checks passed" in self.log and self.instance().get("status") == "ready"

        try:
            eventually(is_ready, TIMEOUT_S, f"{self.service}/{self.id} to be ready")
        except TimeoutError as error:
            raise TimeoutError(f"{error}\n{self.log}") from None
        return self

    @contextlib.contextmanager
    def frozen(self) -> Iterator[None]:
        """Stop ``discovery run`` during the block. Envoy and the command go on."""
        assert self.process is not None
        os.kill(pid := self.pid, signal.SIGSTOP)
        os.waitid(os.P_PID, self.process.pid, os.WSTOPPED)  # nsenter stops when its child has stopped
        try:
            yield
        finally:
            for each in (pid, self.process.pid):
                os.kill(each, signal.SIGCONT)

    def stop(self, number: int = signal.SIGTERM) -> None:
        """Send a signal if it is running, and wait for its exit."""
        if self.process is not None and self.process.poll() is None:
            with contextlib.suppress(ProcessLookupError):
                os.kill(self.pid, number)
            self.process.wait(TIMEOUT_S)


def _path(service: str) -> str:
    return "namespaces/{}/services/{}".format(*_qualified(service).split("/"))


def _qualified(service: str) -> str:
    return service if "/" in service else f"default/{service}"


class Mesh:
    """A running cluster. Services are named ``NAME`` or ``NAMESPACE/NAME``.

    Attributes:
        spares: machines that have not joined.
        runs: all that :meth:`run` has started.
    """

    def __init__(self, folder: Path, nodes: list[Machine], edges: list[Machine], spares: list[Machine]) -> None:
        self.folder, self.nodes, self.edges, self.spares = folder, nodes, edges, spares
        self.network: Final = nodes[0].network
        self.runs: list[Run] = []
        self._numbers: Final = itertools.count()
        node_command, edge_command = join_commands(nodes[0].output("discovery init"))
        self._operator: Final = (nodes[0].folder / "etc/discovery/operator.token").read_text().strip()
        for host in nodes[1:]:
            host.output(node_command)
        for host in edges:
            host.output(edge_command)

    def request(self, method: str, path: str, body: object = None, *, allow: int = 0, token: str = "") -> Any:
        """Call the API below ``/api/v1/`` at any node, by default as the operator. Raises OSError."""
        servers = [f"https://{node.address}:8500" for node in self.nodes]
        context = client_tls.context(self.nodes[0].folder / "etc/discovery/ca.pem")
        with self.network.inside(), Client(servers, token or self._operator, tls_context=lambda: context) as client:
            try:
                response = client.get(API + path) if method == "GET" else client.write(method, API + path, body)
            except Unreachable as error:
                raise OSError(str(error)) from error
        if not response.ok and response.status != allow:
            raise OSError(f"{method} {path}: {response.status} {response.body!r}")
        return response.json() if response.body else None

    def token(self, *rules: str) -> Path:
        """Create a token with rules such as ``register:default/web``, and return its file. Its name is the stem."""
        file = self.folder / f"token-{next(self._numbers)}.token"
        flags = " ".join(f"--allow '{rule}'" for rule in rules)
        self.nodes[0].output(f"umask 077; discovery tokens create {file.stem} {flags} > {file}")
        return file

    def allow(self, service: str, *callers: str) -> None:
        """Replace the callers of a service."""
        flags = " ".join(f"--allow-from '{caller}'" for caller in callers) or "--unset allow-from"
        self.nodes[0].output(f"discovery service set {service} {flags} --force")

    def run(
        self,
        host: Machine,
        service: str,
        options: str = "",
        command: str = "sleep infinity",
        *,
        reads: Sequence[str] = (),
        id: str = "",
        token_file: Path | None = None,
        prefix: str = "",
    ) -> Run:
        """Start ``discovery run --mesh`` with a token for the service that may also read the services in ``reads``.

        ``prefix`` is a command that executes it, such as ``env`` or ``prlimit``.
        """
        rules = [f"register:{_qualified(service)}", *(f"read:{_qualified(other)}" for other in reads)]
        token_file, id = token_file or self.token(*rules), id or host.name
        folder = self.folder / f"{service.replace('/', '-')}-{next(self._numbers)}"
        flags = f"--id {id} --mesh --mesh-dir {folder} --token-file {token_file} {options}"
        line = f"{prefix} discovery run {service} {flags} -- {command}"
        self.runs.append(Run(self, host, service, id, folder, token_file, line).start())
        return self.runs[-1]

    def serve(self, host: Machine, service: str, options: str = "", *, name: str = "", **more: Any) -> Run:
        """Like :meth:`run`, for :data:`APP` with the ports ``http`` and ``echo``. A machine has room for one."""
        return self.run(host, service, f"{APP_PORTS} {options}", f"{APP} {name or service}", **more)

    def stop_runs(self) -> None:
        """Stop everything that :meth:`run` has started, callers first, and print the logs for a failed test."""
        while self.runs:
            run = self.runs.pop()
            run.stop()
            print(f"--- {run.service} on {run.host.name}\n{run.log}")

    def stop_daemon(self, host: Machine) -> None:
        """Kill the node or edge of a machine, and nothing else on it."""
        pids = [int(entry.name) for entry in Path("/proc").iterdir() if _is_daemon(entry, host)]
        for pid in pids:
            with contextlib.suppress(ProcessLookupError):
                os.kill(pid, signal.SIGKILL)
        eventually(lambda: not any(map(alive, pids)), TIMEOUT_S, f"the end of the daemon of {host.name}")

    def start_daemon(self, host: Machine) -> None:
        """Start the node or edge of a machine again. Does not wait."""
        command = "edge --ca-file /etc/discovery/ca.pem" if host in self.edges else "serve"
        host.start(f"exec discovery {command} --config /etc/discovery/discovery.toml", "daemon.log")

    def restart_daemons(self, hosts: Sequence[Machine]) -> None:
        """Restart daemons with the environment of their machines, which ``init`` and ``join`` do not pass on."""
        for host in hosts:
            self.stop_daemon(host)
            self.start_daemon(host)
        self.wait_healthy(hosts)

    def wait_healthy(self, hosts: Sequence[Machine]) -> None:
        """Wait until each of these nodes can serve a consistent read."""
        for host in hosts:
            eventually(partial(host.output, "discovery services --strong --json"), TIMEOUT_S, f"the node {host.name}")


def _is_daemon(process: Path, host: Machine) -> bool:
    """Return whether an entry of ``/proc`` is the supervisor of a machine. Its children die with it."""
    with contextlib.suppress(OSError):
        if process.name.isdecimal() and (process / "ns/net").samefile(f"/run/netns/{host.network.names[host.number]}"):
            return not {b"serve", b"edge"}.isdisjoint((process / "cmdline").read_bytes().split(b"\0"))
    return False


@contextlib.contextmanager
def mesh_cluster(
    folder: Path, nodes: int = 1, edges: int = 0, spares: int = 0, identity_s: float | None = None
) -> Iterator[Mesh]:
    """Run the machines n1…, e1… and s1… during the block. ``identity_s`` shortens the lifetime of certificates."""
    programs = folder / "bin"
    programs.mkdir(parents=True)
    (programs / "envoy").symlink_to(require_client("envoy"))
    counts = {"n": nodes, "e": edges, "s": spares}
    with machines(folder, [f"{kind}{n + 1}" for kind, count in counts.items() for n in range(count)]) as hosts:
        for host in hosts:
            host.environment["PATH"] = f"{programs}:{host.environment['PATH']}"
            if identity_s is not None:
                host.environment["DISCOVERY_TESTING_IDENTITY_S"] = str(identity_s)
        mesh = Mesh(folder, hosts[:nodes], hosts[nodes : nodes + edges], hosts[nodes + edges :])
        if identity_s is not None:
            mesh.restart_daemons(mesh.nodes)
        yield mesh
