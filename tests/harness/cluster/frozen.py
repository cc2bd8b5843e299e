"""The data that each release has written, in ``tests/data/releases/``, and the daemons that open it.

Data directories name the addresses of their members, so each archive has fixed loopback addresses of its own.
"""

import fcntl
import json
import lzma
import subprocess
import tempfile
from collections.abc import Iterable, Iterator
from contextlib import ExitStack, closing, contextmanager
from pathlib import Path
from typing import Any, Final

from harness.cluster.edges import Edge
from harness.cluster.nodes import Cluster, HttpResponse, Node, bearer
from harness.cluster.requirements import PROGRAM
from harness.dev.tree import ROOT

FOLDER: Final = ROOT / "tests/data/releases"
SERVICES: Final = "namespaces/default/services"
ONCE: Final = ("PUT", "kv/app/once?if_revision=0", b"once")
"""A write that the release got with the idempotency key ``once``. It fails if it is applied again."""
AGENTS: Final = 7
"""The first minor version with agents."""
_PORTS: Final = 11_500, 11_600, 11_300  # HTTP, DNS and Raft, below those of free_port()


class Site:
    """The hosts of one archive. None runs at first.

    Attributes:
        minor: the second number of the release's version.
        token: the secret that requests carry.
    """

    def __init__(self, name: str, folder: Path, program: Path, stack: ExitStack) -> None:
        self.folder, self._program, self._stack = folder, program, stack
        self.archive = FOLDER / f"{name}.tar.xz"
        self.minor = int(name.split(".")[1])
        self._network = f"127.{78 if name.endswith('-cluster') else 77}.{self.minor}"
        self.token = ""

    def _host[NodeT: Node](self, kind: type[NodeT], id: str, number: int) -> NodeT:
        # An agent distrusts its record after a reboot, and the archive was written on another machine.
        prefix = ("env", f"--chdir={self.folder}", "DISCOVERY_TESTING_BOOT_ID=frozen")
        host = kind(id, self.folder, *_PORTS, host=f"{self._network}.{number}", prefix=prefix, program=self._program)
        host.options = ("--http-anonymous", "none")
        if self.minor >= AGENTS:  # the default is an address of the machine
            host.options = (*host.options, "--agent-address", host.host)
        return self._stack.enter_context(closing(host))

    def node(self) -> Node:
        """Return the single node n1."""
        return self._host(Node, "n1", 1)

    def cluster(self) -> Cluster:
        """Return the nodes n1, n2 and n3."""
        return Cluster.of([self._host(Node, f"n{number}", number) for number in (1, 2, 3)])

    def edge(self, follow: str) -> Edge:
        """Return the edge e1. It reads the service files in ``services/``, if that exists."""
        edge = self._host(Edge, "e1", 9)
        edge.follow = [follow]
        (self.folder / "edge.token").write_text(self.token)
        edge.options = (*edge.options, "--token-file", "edge.token")
        if (self.folder / "services").exists():
            # The edge saves the absolute paths of the files. This one is the same on every machine.
            edge.options = (*edge.options, "--services-dir", "/proc/self/cwd/services")
        return edge

    def unpack(self) -> Any:
        """Unpack the archive with the current time on its files, and return its ``expected.json``."""
        archive = lzma.decompress(Path(self.archive).read_bytes())  # a minimal Debian has no xz
        subprocess.run(["tar", "--touch", "--no-same-owner", "-xf", "-"], input=archive, cwd=self.folder, check=True)  # noqa: S607
        expected = json.loads((self.folder / "expected.json").read_bytes())
        self.token = expected["tokens"]["admin"]
        return expected

    def request(self, host: Node, method: str, path: str, body: object = None, **options: Any) -> HttpResponse:
        """Send a request with :attr:`token`, unless ``headers`` have another."""
        headers = bearer(self.token) | options.pop("headers", {})
        return host.request(method, path, body, headers=headers, **options)

    def call(self, host: Node, method: str, path: str, body: object = None, **options: Any) -> Any:
        """Send a request that must succeed, and return its JSON body if it has one."""
        response = self.request(host, method, path, body, **options)
        assert response.status in (200, 201, 204), f"{method} {path} at {host.id}: {response.status} {response.body!r}"
        return response.json() if "json" in response.headers.get("content-type", "") and response.body else None

    def answers(self, host: Node, queries: Iterable[str]) -> dict[str, Any]:
        """Return the answer to each query, which is ``GET PATH`` or a DNS type and a name."""
        return {query: self._answer(host, *query.split()) for query in queries}

    def _answer(self, host: Node, kind: str, target: str) -> Any:
        if kind != "GET":
            return sorted(host.query(target, kind).addresses)
        response = self.request(host, "GET", target)
        if response.status != 200:
            return response.status
        body = response.json()
        if isinstance(body, dict) and body.keys() & {"instances", "items", "tokens"}:
            body.pop("revision", None)  # that of the whole registry
        return body


@contextmanager
def site_of(name: str, folder: Path, program: Path = PROGRAM) -> Iterator[Site]:
    """Reserve the addresses of an archive against other processes, and stop its hosts at the end of the block."""
    with Path(tempfile.gettempdir(), f"discovery-frozen-{name}.lock").open("w") as lock, ExitStack() as stack:
        fcntl.flock(lock, fcntl.LOCK_EX)
        yield Site(name, folder, program, stack)


def differences(old: Any, new: Any, where: str, ignored: frozenset[str]) -> Iterator[str]:
    """Yield what ``new`` has lost or changed, apart from the fields in ``ignored``. It may have more fields."""
    if isinstance(old, dict) and isinstance(new, dict):
        for name in sorted(old.keys() - ignored):
            yield from differences(old[name], new.get(name, "missing"), f"{where} {name}", ignored)
    elif isinstance(old, list) and isinstance(new, list) and len(old) == len(new):
        for number, pair in enumerate(zip(old, new, strict=True)):
            yield from differences(*pair, f"{where}[{number}]", ignored)
    elif old != new:
        yield f"{where}: {old!r} is now {new!r}"
