"""A network namespace that resolves names as a container does: one nameserver, which is a node in the namespace.

Short names use the Kubernetes search list with ``ndots:4``. The node listens on 127.0.0.53:53 and also on its usual
127.0.0.1:8600 and 127.0.0.1:8500. Needs root and ``ip`` (iproute2).
"""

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

from discovery.base.service_settings import BY_NAME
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
    """The namespace and its node. :func:`container` creates and removes them."""

    def __init__(self, folder: Path, *options: str) -> None:
        self.name = f"discovery-{os.getpid()}-c{next(_numbers)}"
        self.prefix = ("ip", "netns", "exec", self.name)  # also mounts the namespace's resolv.conf
        self.etc = Path("/etc/netns") / self.name
        self.folder = folder
        listeners = ("--http", "127.0.0.1:8500", "--dns", "127.0.0.1:8600")
        self.node = Node(
            "n1", folder / "node", 8500, 53, 8300, options=(*listeners, *options), prefix=self.prefix, host=NAMESERVER
        )

    def create(self) -> None:
        """Create the namespace and start the node."""
        self.etc.mkdir(parents=True)
        (self.etc / "resolv.conf").write_text(f"nameserver {NAMESERVER}\nsearch {SEARCH}\noptions {OPTIONS}\n")
        run("ip", "netns", "add", self.name)
        run("ip", "-n", self.name, "link", "set", "lo", "up")
        self.node.start().wait_ready(60)

    def remove(self) -> None:
        """Remove everything that :meth:`create` created, even if it failed partway."""
        self.node.close()
        if (Path("/run/netns") / self.name).exists():
            run("ip", "netns", "del", self.name)
        shutil.rmtree(self.etc, ignore_errors=True)

    def inside(self) -> contextlib.AbstractContextManager[None]:
        """Move this thread into the namespace for the block. Threads and sockets that it creates inherit it."""
        return in_namespace(self.name)

    def run(self, *command: str, **options: Any) -> subprocess.CompletedProcess[str]:
        """Run a program in the namespace to completion, with a timeout of one minute."""
        arguments = [*self.prefix, *command]
        return subprocess.run(arguments, capture_output=True, text=True, timeout=60, check=False, **options)  # noqa: S603

    @contextlib.contextmanager
    def running(
        self, *command: str, out: Path, environment: Mapping[str, str] | None = None
    ) -> Iterator[subprocess.Popen[bytes]]:
        """Run a program in the namespace during the block, then kill its process group. Its output goes to ``out``."""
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
        """Send a request to the node's API and assert that it succeeds. ``path`` omits ``/api/v1``."""
        with self.inside():
            response = self.node.request(method, path, body)
        assert response.status < 300, response
        return response

    def register(self, service: str, instance: str, **body: object) -> None:
        """Register an instance without a lease unless ``ttl`` is given."""
        path = f"namespaces/default/services/{service}/instances/{instance}"
        self.request("PUT", path, {"ttl": None, **body})

    def configure_service(self, namespace: str, service: str, **body: object) -> None:
        """Replace a service's settings."""
        self.request("PUT", f"namespaces/{namespace}/services/{service}", dict.fromkeys(BY_NAME) | body)

    def addresses(self, name: str) -> list[str]:
        """Return the addresses that the node's DNS resolves a name to."""
        with self.inside():
            return self.node.query(name).addresses


@contextlib.contextmanager
def container(folder: Path, *options: str) -> Iterator[Container]:
    """Yield a :class:`Container` whose node runs with these ``discovery serve`` options, and remove it on exit."""
    require_root()
    require_tool("ip", "iproute2")
    namespace = Container(folder, *options)
    try:
        namespace.create()
        yield namespace
    finally:
        namespace.remove()


@contextlib.contextmanager
def forwarding_container(folder: Path, *options: str) -> Iterator[Container]:
    """Like :func:`container`, with a DNS upstream that resolves ``OUTSIDE_NAME`` to ``OUTSIDE_ADDRESSES``."""
    with container(folder, "--dns-forward", f"{NAMESERVER}:{OUTSIDE_PORT}", *options) as namespace:
        with namespace.inside():
            server = Upstream(_external_dns, NAMESERVER, OUTSIDE_PORT)
        try:
            yield namespace
        finally:
            with namespace.inside():
                server.close()


def _external_dns(server: Upstream, packet: bytes, stream: bool) -> list[bytes]:
    """Answer A and AAAA queries for ``OUTSIDE_NAME``, and return NXDOMAIN for other names."""
    question = dnslib.DNSRecord.parse(packet).q
    qtype = str(dnslib.QTYPE.get(question.qtype))
    if str(question.qname).lower() != f"{OUTSIDE_NAME}.":
        return [bytes(reply_to(packet, rcode="NXDOMAIN", authority=_SOA).pack())]
    records = [f"{OUTSIDE_NAME}. 60 IN {qtype} {_OUTSIDE[qtype]}"] if qtype in _OUTSIDE else []
    return [bytes(reply_to(packet, *records, authority=_SOA).pack())]
