"""A secured cluster and an edge on loopback, where each host has its own installation that a test can replace."""

import http.client
import json
import os
import re
import shlex
import signal
import ssl
import subprocess
from collections.abc import Iterator, Sequence
from contextlib import ExitStack, closing, contextmanager, nullcontext, suppress
from dataclasses import dataclass
from pathlib import Path
from typing import Any

from discovery.base.credentials.node_only import refuse_services
from discovery.base.errors import NotFound
from discovery.client.http import Client
from discovery.supervisor import upgrade_status
from harness.cluster.edges import Edge
from harness.cluster.nodes import Cluster, HttpResponse, Node, bearer
from harness.cluster.processes import alive
from harness.cluster.releases import install, running_from
from harness.cluster.setup_hosts import join_commands
from harness.waiting import eventually


@dataclass
class Host(Node):
    """A node that runs whichever package :meth:`install` installed last. Requests and commands carry ``token``."""

    token: str = ""
    tls: ssl.SSLContext | None = None
    start_command: Sequence[str] = ()  # what `discovery init` or `discovery join` printed

    def __post_init__(self) -> None:
        self.home = self.folder / f"{self.id}-home"
        self.home.mkdir(parents=True)
        self.prefix = running_from(self.home)

    @property
    def url(self) -> str:
        return f"{'https' if self.tls else 'http'}://{self.host}:{self.http_port}"

    @property
    def profile(self) -> Path:
        """The client profile that ``discovery init`` or ``discovery join`` writes."""
        return self.home / "client.toml"

    def command(self) -> list[str]:
        return [*self.prefix, *self.start_command, *self.options] if self.start_command else super().command()

    def install(self, source: Path) -> Host:
        """Replace the package as pip does: running processes see the new files under the old paths."""
        install(source, self.home)
        return self

    def run(self, *arguments: str, profile: Path | str = "", warns: bool = False) -> str:
        """Run a ``discovery`` command, and return its stdout. Raises :class:`OSError` if it fails.

        Args:
            warns: whether the command must print a warning. Otherwise it must not.
        """
        command = [*self.prefix, f"DISCOVERY_PROFILE={profile}", str(self.program), *arguments]
        result = subprocess.run(command, capture_output=True, text=True, timeout=200, check=False)  # noqa: S603
        if result.returncode or ("warning" in result.stderr) != warns:
            raise OSError(
                f"{self.id}: discovery {arguments[0]}: exit code {result.returncode}\n{result.stdout}{result.stderr}"
            )
        return result.stdout

    def new_tls_context(self) -> ssl.SSLContext:
        """Return a client context that trusts the CA of this host."""
        # The wrapper also closes a socket that a killed node resets before the handshake, which older Pythons leak.
        return refuse_services(ssl.create_default_context(cafile=self.home / "ca.pem"))

    def connect(self, timeout_s: float = 30) -> closing[http.client.HTTPConnection]:
        """Return a connection for several requests, which then share one TLS handshake."""
        if self.tls:
            return closing(http.client.HTTPSConnection(self.host, self.http_port, timeout=timeout_s, context=self.tls))
        return closing(http.client.HTTPConnection(self.host, self.http_port, timeout=timeout_s))

    def request(self, method: str, path: str, body: object = None, **options: Any) -> HttpResponse:
        """Send an HTTP request. The options are ``headers``, ``timeout_s``, another ``token``, and a ``connection``."""
        token = options.get("token", self.token)
        headers = (bearer(token) if token else {}) | dict(options.get("headers") or {})
        data = body if body is None or isinstance(body, bytes) else json.dumps(body).encode()
        given = options.get("connection")
        with nullcontext(given) if given else self.connect(options.get("timeout_s", 30)) as connection:
            connection.request(method, path if path.startswith("/") else f"/api/v1/{path}", data, headers)
            response = connection.getresponse()
            return HttpResponse(response.status, {k.lower(): v for k, v in response.getheaders()}, response.read())

    def client(self, token: str = "") -> Client:
        """Return the product's HTTP client for this host, by default with the operator's token."""
        return Client([self.url], token or self.token, tls_context=lambda: self.tls or ssl.create_default_context())

    @property
    def operator(self) -> dict[str, str]:
        return bearer(self.token) if isinstance(self, Edge) else super().operator

    def set_up_flags(self) -> list[str]:
        """Return the options that give ``discovery init`` or ``discovery join`` this host's ports and directories."""
        flags = ["--id", self.id, "--address", self.host, "--config-dir", str(self.home), "--data-dir", str(self.data)]
        flags += ["--http-port", str(self.http_port), "--dns-port", str(self.dns_port)]
        return flags if isinstance(self, Edge) else [*flags, "--raft-port", str(self.raft_port)]

    def set_up(self, *arguments: str, warns: bool = False) -> str:
        """Run ``discovery init`` or ``discovery join``, and return its output. The daemon runs until :meth:`close`."""
        output = self.run(*arguments, *self.set_up_flags(), profile=self.profile, warns=warns)
        [line] = re.findall(r"^start +setsid (.+) </dev/null", output, re.M)
        self.start_command = [*shlex.split(line), "--dns-workers", str(self.workers)]
        if not isinstance(self, Edge):
            self.tls = self.new_tls_context()
        return output

    def close(self) -> None:
        super().close()
        with suppress(NotFound):  # the daemon that :meth:`set_up` left running
            os.kill(pid := upgrade_status.find(self.data).supervisor, signal.SIGTERM)
            eventually(lambda: not alive(pid), 60, f"the end of {self.id}")


@dataclass
class EdgeHost(Host, Edge):
    """The same for an edge."""


class Deployment:
    """Three nodes and the edge e1, which require tokens.

    Attributes:
        join_node: the arguments of ``discovery join`` for another node, if ``discovery init`` made the cluster.
    """

    def __init__(self, folder: Path, source: Path, stack: ExitStack) -> None:
        self.folder, self._stack = folder, stack
        self.nodes = [self.add(Host(id, folder), source) for id in ("n1", "n2", "n3")]
        self.cluster = Cluster.of(self.nodes)
        self.edge = self.add(EdgeHost("e1", folder), source)
        self.hosts: list[Host] = [*self.nodes, self.edge]
        self.join_node: list[str] = []

    def add[HostT: Host](self, host: HostT, source: Path) -> HostT:
        """Install a package on another host, and stop its daemon together with the deployment."""
        host.install(source)
        return self._stack.enter_context(closing(host))

    def start_with_init(self) -> None:
        """Run ``discovery init`` and ``discovery join``. Then restart the daemons as children of this process."""
        first = self.nodes[0]
        output = first.set_up("init", "--locality", "eu/a")
        self.join_node, join_edge = (line.split()[1:] for line in join_commands(output))
        for host in self.hosts[1:]:
            host.set_up(*(join_edge if host is self.edge else self.join_node), "--locality", "eu/b")
        self._use_token(first.home / "operator.token")
        for host in reversed(self.hosts):
            host.close()
        for host in self.hosts:
            host.start()
        for host in self.hosts:
            host.wait_ready()

    def _use_token(self, file: Path) -> None:
        self.token_file = file
        for host in self.hosts:
            host.token = file.read_text().strip()

    def client_flags(self) -> list[str]:
        """Return the flags that connect a client command to all nodes."""
        trust = ["--ca-file", str(self.nodes[0].home / "ca.pem")] if self.nodes[0].tls else []
        return [*(f"--server={url}" for url in self.cluster.urls), "--token-file", str(self.token_file), *trust]

    @contextmanager
    def running(self, source: Path, command: str, *arguments: str) -> Iterator[None]:
        """Run a client command from the package in ``source``. It must still be running at the end of the block."""
        line = [*running_from(source), str(self.edge.program), *command.split(), *self.client_flags(), *arguments]
        with (self.folder / "clients.err").open("ab") as log:
            process = subprocess.Popen(line, stdin=subprocess.DEVNULL, stderr=log)  # noqa: S603
        try:
            yield
            assert process.poll() is None, f"discovery {command} has exited"
        finally:
            process.terminate()
            process.wait()

    def logs(self) -> str:
        """Return everything that the daemons and the clients have logged."""
        return "".join(f"--- {path.name}\n{path.read_text()}" for path in sorted(self.folder.glob("*.err")))
