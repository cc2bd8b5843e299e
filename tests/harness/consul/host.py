"""One host of a deployment: its agent, the programs that run on it, and its faults."""

import contextlib
import os
import signal
import subprocess
from collections.abc import Iterator, Sequence
from dataclasses import dataclass
from pathlib import Path
from typing import Any, Final

from harness.cluster.dns_query import DnsResponse, query_dns
from harness.cluster.hosts import DNS_PORT, HTTP_PORT, Hosts, in_namespace
from harness.cluster.nodes import HOST, HttpResponse, Node, request
from harness.waiting import eventually

_ENTER: Final = (
    'hostname "$1" && mount --bind "$2/hosts" /etc/hosts && mount --bind "$2/resolv.conf" /etc/resolv.conf'
    ' && shift 2 && exec "$@"'
)


def named_prefix(network: Hosts, number: int, name: str, etc: Path) -> tuple[str, ...]:
    """Return the command prefix that runs a program on a host, with its host name and the resolver files in ``etc``."""
    return *network.prefix(number), "unshare", "--uts", "--mount", "sh", "-c", _ENTER, "sh", name, str(etc)


@dataclass(frozen=True)
class Program:
    """A program that runs in the background."""

    process: subprocess.Popen[bytes]
    log: Path

    def output(self) -> str:
        """Return its stdout and stderr so far."""
        return self.log.read_text(errors="replace")

    def stop(self, number: signal.Signals = signal.SIGTERM, timeout_s: float = 60) -> int:
        """Send a signal and return the exit code."""
        self.process.send_signal(number)
        return self.process.wait(timeout_s)


class Host:
    """A host whose agent serves HTTP on port 8500 and DNS on port 8600, on loopback and on the host's address.

    ``folder`` is the working and home directory of its programs.
    """

    def __init__(self, network: Hosts, number: int, agent: Node) -> None:
        self.network = network
        self.number = number
        self.agent = agent
        self.name = agent.id
        self.address = network.address(number)
        self.folder = agent.folder / f"home-{self.name}"
        self.folder.mkdir()
        self._programs: list[Program] = []

    def __repr__(self) -> str:
        return self.name

    def inside(self) -> contextlib.AbstractContextManager[None]:
        """Open this thread's sockets on the host during the block. Use IP addresses: the resolver is the machine's."""
        return in_namespace(self.network.names[self.number])

    # Requests

    def request(
        self,
        method: str,
        path: str,
        body: object = None,
        *,
        to: Host | None = None,
        port: int = HTTP_PORT,
        **options: Any,
    ) -> HttpResponse:
        """Send an HTTP request to localhost, or to the host ``to``. A ``body`` that is not bytes is sent as JSON."""
        with self.inside():
            return request(f"http://{to.address if to else HOST}:{port}", method, path, body, **options)

    def call(self, method: str, path: str, body: object = None, **options: Any) -> Any:
        """Send a request that must succeed, and return its JSON response, or ``None`` if that is empty."""
        response = self.request(method, path, body, **options)
        assert response.status == 200, f"{self.name}: {method} {path}: {response.status} {response.body!r}"
        return response.json() if response.body else None

    def query(self, name: str, qtype: str = "A", *, to: Host | None = None, **options: Any) -> DnsResponse:
        """Send a DNS query for a full name to localhost, or to the host ``to``."""
        with self.inside():
            return query_dns((to.address if to else HOST, DNS_PORT), name, qtype, **options)

    # Programs

    def _launch(self, argv: Sequence[str | Path], **streams: Any) -> subprocess.Popen[Any]:
        # The machine's environment could name a proxy or another Consul.
        env = {"PATH": os.environ["PATH"], "HOME": str(self.folder), "LANG": "C.UTF-8"}
        return subprocess.Popen([*self.agent.prefix, *argv], cwd=self.folder, env=env, **streams)  # noqa: S603

    def run(self, *argv: str | Path, check: bool = True, timeout_s: float = 120) -> subprocess.CompletedProcess[str]:
        """Run a program until it exits. With ``check``, its exit code must be 0."""
        pipe = subprocess.PIPE
        with self._launch(argv, stdin=subprocess.DEVNULL, stdout=pipe, stderr=pipe, text=True) as process:
            try:
                stdout, stderr = process.communicate(timeout=timeout_s)
            finally:
                process.kill()
        assert not (check and process.returncode), f"{self.name}: {argv}: exit {process.returncode}\n{stdout}{stderr}"
        return subprocess.CompletedProcess(argv, process.returncode, stdout, stderr)

    def start(self, *argv: str | Path) -> Program:
        """Start a program. It runs at most until the host is killed or the deployment ends."""
        log = self.folder / f"program-{len(self._programs)}.log"
        with log.open("wb") as file:
            program = Program(self._launch(argv, stdin=subprocess.DEVNULL, stdout=file, stderr=file), log)
        self._programs.append(program)
        return program

    @contextlib.contextmanager
    def running(self, *argv: str | Path) -> Iterator[Program]:
        """Run a program for the duration of the block. If the block fails, the exception shows the program's output."""
        program = self.start(*argv)
        try:
            yield program
        except Exception as error:
            error.add_note(f"output of {argv} on {self.name}:\n{program.output()[-4000:]}")
            raise
        finally:
            program.stop(signal.SIGKILL)

    # Faults

    def kill(self) -> None:
        """Unplug the host and kill all its processes, so that no other host sees a connection close."""
        self.network.unplug(self.number)
        self.agent.close()
        for program in self._programs:
            program.stop(signal.SIGKILL)
        eventually(lambda: not self._kill_descendants(), what=f"the processes of {self.name} to exit")

    def _kill_descendants(self) -> bool:
        """Kill the processes that programs left in the host's network namespace. Return whether there were any."""
        listing = subprocess.check_output(["ip", "netns", "pids", self.network.names[self.number]])  # noqa: S603, S607
        pids = set(map(int, listing.split())) - {os.getpid()}
        for pid in pids:
            with contextlib.suppress(ProcessLookupError):
                os.kill(pid, signal.SIGKILL)
        return bool(pids)

    def boot(self) -> None:
        """Bring the host back after :meth:`kill`, with only its agent."""
        self.network.plug(self.number)
        self.agent.restart()

    def restart_agent(self, *, graceful: bool = False) -> None:
        """Kill the agent, or stop it with SIGTERM, and start it again. On SIGTERM a Consul client leaves."""
        if graceful:
            self.agent.terminate()
        else:
            self.agent.kill()
        self.agent.restart()
