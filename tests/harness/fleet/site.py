"""The hosts of a fleet: three nodes and two edges in network namespaces, set up by ``discovery init`` and ``join``.

Each host has its own name, boot ID, wall clock and disk. The daemons run with the configuration that those commands
wrote, so they use TLS and require tokens.
"""

import contextlib
import itertools
import json
import shutil
import signal
import uuid
from collections.abc import Iterator, Sequence
from concurrent.futures import ThreadPoolExecutor
from pathlib import Path
from typing import Any, Final, cast

from discovery.supervisor import upgrade_status
from harness.cluster import clocks, installations
from harness.cluster.disks import ram_disk
from harness.cluster.hosts import DNS_PORT, HTTP_PORT, RAFT_PORT, Hosts, hosts, run
from harness.cluster.nodes import HOST, HttpResponse, Node
from harness.cluster.processes import alive
from harness.cluster.requirements import PROGRAM, require_root, require_tool
from harness.cluster.setup_hosts import join_commands
from harness.consul import host as consul_host
from harness.fleet.plan import EDGES, NAMES, NODES
from harness.fleet.rollout_plan import bridge_address
from harness.waiting import eventually

XDS_PORT: Final = 8502
DISK_MEGABYTES: Final = 256
APPLICATION_RULES: Final = ("register:default", "register:key:consul/kv/*", "register:key:locks/*")
_BOOT_ID: Final = Path("/proc/sys/kernel/random/boot_id")
_MACHINE_ID: Final = Path("/etc/machine-id")


class _Detached:
    """The daemon that ``init`` or ``join`` left running, with the methods of a child process that a fault needs."""

    def __init__(self, pid: int) -> None:
        self.pid = pid

    def wait(self) -> None:
        eventually(lambda: not alive(self.pid), what="the daemon to exit")


class _Node(installations.Host):
    """A node that gets only the options without which it could not run beside other tests."""

    def set_up_flags(self) -> list[str]:
        return ["--config-dir", str(self.home), "--data-dir", str(self.data)]

    def command(self) -> list[str]:
        return [*self.prefix, *self.start_command[:-2]]  # without --dns-workers

    def set_up(self, *arguments: str, warns: bool = False) -> str:
        (log := self.data / "discovery.log").unlink(missing_ok=True)
        self.starts += 1
        log.symlink_to(self._file("err"))  # it must outlast the disk
        output = super().set_up(*arguments, warns=warns)
        self.process = cast(Any, _Detached(upgrade_status.find(self.data).supervisor))
        return output

    def wait_ready(self, timeout_s: float = 60.0) -> Node:
        return self if isinstance(self.process, _Detached) else super().wait_ready(timeout_s)

    def close(self) -> None:
        Node.close(self)


class _Edge(_Node, installations.EdgeHost):
    """The same for an edge."""


class Host(consul_host.Host):
    """A host of the fleet. Its requests go to localhost, by default with the token of the applications."""

    agent: _Node

    def __init__(self, network: Hosts, number: int, agent: _Node, clock: clocks.ClockOffset) -> None:
        super().__init__(network, number, agent)
        self.clock = clock
        self.operator_token = ""
        self._boot_id, self.machine_id = self.folder / "boot_id", self.folder / "machine-id"
        self.new_boot_id()
        self.machine_id.write_text(f"{uuid.uuid4().hex}\n")

    def isolate(self, name: str, etc: Path, *mounts: tuple[Path, Path]) -> None:
        """Give its programs a host name, its own IDs and clock, and each directory of ``mounts`` at a second path."""
        prefix = [*consul_host.named_prefix(self.network, self.number, name, etc)]
        for source, target in ((self._boot_id, _BOOT_ID), (self.machine_id, _MACHINE_ID), *mounts):
            if target.exists():
                script = 'mount --bind "$1" "$2" && shift 2 && exec "$@"'
                prefix += ["sh", "-c", script, "sh", str(source), str(target)]
        self.agent.prefix = (*prefix, *self.clock.prefix, f"DISCOVERY_XDS={HOST}:{XDS_PORT}")

    @property
    def serves_xds(self) -> bool:
        """Whether its agent has restarted. The one that ``init`` or ``join`` starts ignores ``DISCOVERY_XDS``."""
        return not isinstance(self.agent.process, _Detached)

    def add_bridge(self) -> None:
        """Give it a container bridge. During an outage, its agent accepts only addresses of its own networks."""
        ip = ("ip", "-n", self.network.names[self.number])
        run(*ip, "link", "add", "docker0", "up", "type", "bridge")
        run(*ip, "address", "add", f"{bridge_address(self.name, 1)}/24", "dev", "docker0")

    def request(self, method: str, path: str, body: object = None, **options: Any) -> HttpResponse:
        """Send an HTTP request to the host's agent. The options are ``token``, ``timeout_s`` and a ``connection``."""
        with self.inside():
            return self.agent.request(method, path, body, **{"timeout_s": 12, **options})

    def status(self) -> dict[str, Any]:
        """Return the result of ``discovery status --json`` on this host. Raises :class:`OSError` if there is none."""
        result = self.run(f"DISCOVERY_PROFILE={self.agent.profile}", PROGRAM, "status", "--json", check=False)
        if '"healthy"' not in result.stdout:
            raise OSError(f"{self}: discovery status: {result.stdout}{result.stderr}")
        return dict(json.loads(result.stdout))

    def new_boot_id(self) -> None:
        """Make the programs that start from now on see that the host has booted again."""
        self._boot_id.write_text(f"{uuid.uuid4()}\n")

    def erase_disk(self) -> None:
        """Empty the data directory."""
        for path in self.agent.data.iterdir():
            shutil.rmtree(path) if path.is_dir() else path.unlink()

    def reinstall(self) -> None:
        """Make it a new machine, with neither data nor a configuration."""
        self.erase_disk()
        shutil.rmtree(self.agent.home)
        self.machine_id.write_text(f"{uuid.uuid4().hex}\n")

    def copy_disk(self, target: Path) -> None:
        """Copy the data directory as it is at one moment, as a snapshot of a virtual machine does."""
        self.agent.signal_processes(signal.SIGSTOP)
        try:
            run("cp", "-aT", str(self.agent.data), str(target))
        finally:
            self.agent.signal_processes(signal.SIGCONT)


class Site:
    """The hosts n1 to n5. Use :func:`empty_site`."""

    def __init__(self, network: Hosts, folder: Path, stack: contextlib.ExitStack) -> None:
        self.network, self.folder, self._stack = network, folder, stack
        self._etc = folder / "etc"
        self._etc.mkdir()
        (self._etc / "hosts").write_text(f"{HOST} localhost\n")
        (self._etc / "resolv.conf").write_text(f"nameserver {HOST}\n")
        self._clocks = clocks.HostClocks(require_tool("gcc", "gcc"), folder)
        self._join: dict[bool, list[str]] = {}  # the arguments, by whether they are for an edge
        self._clones = itertools.count(1)
        self.hosts = [self._add(number, name) for number, name in enumerate(NAMES)]
        for host in self:
            host.isolate(host.name, self._etc)
            host.add_bridge()

    def __getitem__(self, name: str) -> Host:
        return self.hosts[NAMES.index(name)]

    def __iter__(self) -> Iterator[Host]:
        return iter(self.hosts)

    def _add(self, number: int, name: str) -> Host:
        agent = (_Node if name in NODES else _Edge)(name, self.folder, HTTP_PORT, DNS_PORT, RAFT_PORT)
        self._stack.enter_context(ram_disk(agent.data, DISK_MEGABYTES, "mode=700"))
        host = Host(self.network, number, agent, self._clocks[name])
        self._stack.callback(host.kill)
        return host

    def start(self, nodes: int = len(NODES), edges: int = len(EDGES)) -> None:
        """Create the cluster, and tokens for its applications and its operator."""
        first = self.hosts[0]
        output = first.agent.set_up("init", "--address", first.address)
        self._join = {"--edge" in line: line.split()[1:] for line in join_commands(output)[:2]}
        first.operator_token = (first.agent.home / "operator.token").read_text().strip()
        application, operator = self.create_token("apps", APPLICATION_RULES), self.create_token("admin", ["operate"])
        for host in self:
            host.agent.token, host.operator_token = application, operator
        # The tests fill the links of edges with keys.
        assert first.request("PUT", "/api/v1/settings", {"edge_keys": True}, token=operator).status == 200
        for name in NODES[1:nodes]:
            self.join(self[name])
        with ThreadPoolExecutor() as pool:
            list(pool.map(self.join, (self[name] for name in EDGES[:edges])))

    def join(self, host: Host) -> str:
        """Run the ``discovery join`` command that ``init`` printed. It returns when the daemon is ready."""
        return host.agent.set_up(*self._join[host.name in EDGES])

    def clone(self, edge: Host) -> Host:
        """Return a host with another address that is made from an image of an edge. Its agent is not running."""
        number = len(NAMES) + EDGES.index(edge.name)
        copy = self._add(number, f"{edge}-clone-{next(self._clones)}")
        edge.copy_disk(copy.agent.data)
        run("cp", "-aT", str(edge.agent.home), str(copy.agent.home))
        shutil.copy(edge.machine_id, copy.machine_id)
        copy.isolate(edge.name, self._etc, (copy.agent.data, edge.agent.data), (copy.agent.home, edge.agent.home))
        copy.agent.start_command = edge.agent.start_command
        self.network.plug(number)
        return copy

    def create_token(self, name: str, rules: Sequence[str]) -> str:
        """Create a token, and return its secret."""
        first = self.hosts[0]
        response = first.request("POST", "/api/v1/tokens", {"name": name, "allow": rules}, token=first.operator_token)
        assert response.status == 201, response
        return str(response.json()["token"])

    def close(self) -> None:
        """Kill all hosts, and remove their disks."""
        self._stack.close()


@contextlib.contextmanager
def empty_site(folder: Path) -> Iterator[Site]:
    """Provide the hosts during the block, without starting them."""
    require_root()
    for tool, package in (("ip", "iproute2"), ("nft", "nftables"), ("unshare", "util-linux"), ("tc", "iproute2")):
        require_tool(tool, package)
    with hosts(len(NAMES) + len(EDGES)) as network, contextlib.ExitStack() as stack:
        yield Site(network, folder, stack)
