"""What a container sees: a network namespace whose resolv.conf has one nameserver line, and a node in it behind that.

Short names go by the search list of Kubernetes with ``ndots:4``. The node listens where a container's nameserver would
(127.0.0.53:53) and, as on any host, on 127.0.0.1:8600 and 8500. Needs root and ``ip`` (iproute2).
"""

from __future__ import annotations

import contextlib
import itertools
import os
import shutil
import signal
import subprocess
from collections.abc import Iterator, Mapping
from pathlib import Path
from typing import Any, Final

import dnslib

from harness.cluster.hosts import in_namespace, run
from harness.cluster.nodes import HttpResponse, Node
from harness.cluster.requirements import require_root, require_tool
from harness.fakes.dns_upstream import Upstream, reply_to

NAMESERVER: Final = "127.0.0.53"
SEARCH: Final = "default.svc.cluster.local svc.cluster.local cluster.local"
OPTIONS: Final = "ndots:4"
OUTSIDE_NAME: Final = "www.example.com"
OUTSIDE_ADDRESSES: Final = ("192.0.2.7", "2001:db8::7")
OUTSIDE_PORT: Final = 5300
_OUTSIDE: Final = dict(zip(("A", "AAAA"), OUTSIDE_ADDRESSES, strict=True))
_SOA: Final = "example.com. 60 IN SOA ns.example.com. root.example.com. 1 2 3 4 60"
_numbers: Final = itertools.count()


class Container:
    """The namespace and its node; :func:`container` makes and removes them."""

    def __init__(self, folder: Path, *options: str) -> None:
        self.name = f"discovery-{os.getpid()}-c{next(_numbers)}"
        self.prefix = ("ip", "netns", "exec", self.name)  # it also lays the namespace's resolv.conf over the machine's
        self.etc = Path("/etc/netns") / self.name
        self.folder = folder
        everywhere = ("--http", "127.0.0.1:8500", "--dns", "127.0.0.1:8600")
        self.node = Node(
            "n1", folder / "node", 8500, 53, 8300, options=(*everywhere, *options), prefix=self.prefix, host=NAMESERVER
        )

    def create(self) -> None:
        """Make the namespace and start the node."""
        self.etc.mkdir(parents=True)
        (self.etc / "resolv.conf").write_text(f"nameserver {NAMESERVER}\nsearch {SEARCH}\noptions {OPTIONS}\n")
        run("ip", "netns", "add", self.name)
        run("ip", "-n", self.name, "link", "set", "lo", "up")
        self.node.start().wait_ready(60)

    def remove(self) -> None:
        """Remove what :meth:`create` made, as far as it came."""
        self.node.close()
        if (Path("/run/netns") / self.name).exists():
            run("ip", "netns", "del", self.name)
        shutil.rmtree(self.etc, ignore_errors=True)

    def inside(self) -> contextlib.AbstractContextManager[None]:
        """Let this thread, and threads and sockets that it makes, stand in the namespace meanwhile."""
        return in_namespace(self.name)

    def run(self, *command: str, **more: Any) -> subprocess.CompletedProcess[str]:
        """Run a program in it to its end, which comes within a minute."""
        line = [*self.prefix, *command]
        return subprocess.run(line, capture_output=True, text=True, timeout=60, check=False, **more)  # noqa: S603

    @contextlib.contextmanager
    def running(
        self, *command: str, out: Path, environment: Mapping[str, str] | None = None
    ) -> Iterator[subprocess.Popen[bytes]]:
        """Run a program in it meanwhile; it and all that it started are killed afterwards. ``out`` holds its words."""
        with out.open("wb") as file:
            process = subprocess.Popen(  # noqa: S603
                [*self.prefix, *command],
                stdin=subprocess.DEVNULL,
                stdout=file,
                stderr=subprocess.STDOUT,
                env={**os.environ, **(environment or {})},
                start_new_session=True,
            )
            try:
                yield process
            finally:
                with contextlib.suppress(ProcessLookupError):
                    os.killpg(process.pid, signal.SIGKILL)
                process.wait()

    # The node's API

    def request(self, method: str, path: str, body: object = None) -> HttpResponse:
        """One request to the API of the node; ``path`` without ``/api/v1``. A refusal is an error of the test."""
        with self.inside():
            answer = self.node.request(method, path, body)
        assert answer.status < 300, answer
        return answer

    def register(self, service: str, instance: str, **body: object) -> None:
        """Register an instance without a lease unless ``ttl`` is given."""
        path = f"namespaces/default/services/{service}/instances/{instance}"
        self.request("PUT", path, {"ttl": None, **body})

    def configure_service(self, namespace: str, service: str, **body: object) -> None:
        """Set a service up."""
        self.request("PUT", f"namespaces/{namespace}/services/{service}", body)

    def addresses(self, name: str) -> list[str]:
        """What the node's DNS answers for a name."""
        with self.inside():
            return self.node.query(name).addresses


@contextlib.contextmanager
def container(folder: Path, *options: str) -> Iterator[Container]:
    """A :class:`Container` whose node got these ``options`` of ``discovery serve``; it leaves nothing behind."""
    require_root()
    require_tool("ip", "iproute2")
    made = Container(folder, *options)
    try:
        made.create()
        yield made
    finally:
        made.remove()


@contextlib.contextmanager
def forwarding_container(folder: Path, *options: str) -> Iterator[Container]:
    """The same; names outside the zone go to a server that knows one: ``OUTSIDE_NAME``, ``OUTSIDE_ADDRESSES``."""
    with container(folder, "--dns-forward", f"{NAMESERVER}:{OUTSIDE_PORT}", *options) as made:
        with made.inside():
            server = Upstream(_external_dns, NAMESERVER, OUTSIDE_PORT)
        try:
            yield made
        finally:
            with made.inside():
                server.close()


def _external_dns(server: Upstream, packet: bytes, stream: bool) -> list[bytes]:
    """One name with an address of each family, and no other."""
    asked = dnslib.DNSRecord.parse(packet).q
    qtype = str(dnslib.QTYPE.get(asked.qtype))
    if str(asked.qname).lower() != f"{OUTSIDE_NAME}.":
        return [bytes(reply_to(packet, rcode="NXDOMAIN", authority=_SOA).pack())]
    records = [f"{OUTSIDE_NAME}. 60 IN {qtype} {_OUTSIDE[qtype]}"] if qtype in _OUTSIDE else []
    return [bytes(reply_to(packet, *records, authority=_SOA).pack())]
