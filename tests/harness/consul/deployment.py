"""Five hosts with an agent each: discovery (three nodes, two edges) or Consul (three servers, two clients).

Both have the names n1 to n5 and the same addresses. On every host these names resolve, and ``consul`` is a name of n1.
Nothing else resolves, and no route leaves the network.
"""

import contextlib
import os
from collections.abc import Iterator, Sequence
from pathlib import Path
from typing import Final

from harness.cluster.edges import Edge
from harness.cluster.hosts import DNS_PORT, HTTP_PORT, RAFT_PORT, Hosts, cluster_on, hosts
from harness.cluster.nodes import HOST, Node
from harness.cluster.requirements import require_root, require_tool
from harness.consul.host import Host, named_prefix
from harness.consul.server import Consul
from harness.waiting import eventually

NAMES: Final = ("n1", "n2", "n3", "n4", "n5")
SERVERS: Final = 3
SYSTEM: Final = os.environ.get("CONSUL_PROGRAMS_SYSTEM", "discovery")
"""The system that the tests run against. Set the variable to ``consul`` to check the tests themselves."""


class _HostedConsul(Consul):
    """A Consul agent on a host, which this process can reach only from inside the network."""

    def wait_ready(self, timeout_s: float = 60.0) -> Consul:
        """Wait until the agent reports that it serves HTTP."""
        eventually(lambda: "Consul agent running!" in self.output(), timeout_s, f"{self.id} to start")
        return self


def _consul_agents(network: Hosts, folder: Path) -> list[Node]:
    """Return agents with Consul's default ports and timing."""
    ports = HTTP_PORT, DNS_PORT, RAFT_PORT
    agents = [
        _HostedConsul(name, folder, *ports, host=network.address(number), serf_port=8301)
        for number, name in enumerate(NAMES)
    ]
    for number, agent in enumerate(agents):
        agent.servers, agent.join = SERVERS if number < SERVERS else 0, agents[:SERVERS]
        agent.config = {"client_addr": f"{HOST} {agent.host}", "ports": {"serf_wan": 8302}, "performance": {}}
    return [*agents]


def _discovery_agents(network: Hosts, folder: Path) -> list[Node]:
    agents = cluster_on(network, folder, SERVERS).nodes
    urls = [node.url for node in agents]
    for number, name in enumerate(NAMES[SERVERS:], SERVERS):
        ports = HTTP_PORT, DNS_PORT, RAFT_PORT
        agents.append(
            Edge(name, folder, *ports, options=["--http-insecure"], host=network.address(number), follow=urls)
        )
    for agent in agents:
        agent.options = [*agent.options, "--http", f"{HOST}:{HTTP_PORT}", "--dns", f"{HOST}:{DNS_PORT}"]
    return agents


_AGENTS: Final = {"discovery": _discovery_agents, "consul": _consul_agents}


class Deployment:
    """The hosts n1 to n5. Use :func:`deployment` to run them."""

    def __init__(self, network: Hosts, folder: Path, system: str, options: Sequence[str]) -> None:
        self.network = network
        self.system = system
        etc = folder / "etc"
        etc.mkdir(parents=True)
        names = [f"{network.address(number)} {name}\n" for number, name in enumerate(NAMES)]
        (etc / "hosts").write_text("".join([f"{HOST} localhost\n", *names, f"{network.address(0)} consul\n"]))
        (etc / "resolv.conf").write_text(f"nameserver {HOST}\n")
        self.hosts = []
        for number, agent in enumerate(_AGENTS[system](network, folder)):
            agent.prefix = named_prefix(network, number, agent.id, etc)
            agent.options = [*agent.options, *options]
            self.hosts.append(Host(network, number, agent))
        self.servers, self.edges = self.hosts[:SERVERS], self.hosts[SERVERS:]

    def __getitem__(self, name: str) -> Host:
        return self.hosts[NAMES.index(name)]

    def __iter__(self) -> Iterator[Host]:
        return iter(self.hosts)

    def start(self) -> None:
        """Start all agents and wait until each serves."""
        for host in self:
            host.agent.start()
        for host in self:
            host.agent.wait_ready()

    def wait_healthy(self, timeout_s: float = 90) -> None:
        """Wait until every agent reports that all five are alive."""

        def alive(host: Host) -> set[str]:
            response = host.request("GET", "/v1/health/state/passing")
            checks = response.json() if response.status == 200 else []
            return {check["Node"] for check in checks if check["CheckID"] == "serfHealth"}

        eventually(lambda: all(alive(host) >= set(NAMES) for host in self), timeout_s, "five live agents")

    def leader(self, timeout_s: float = 60) -> Host:
        """Return the running server that reports itself as the leader."""

        def leads(host: Host) -> bool:
            return f'"{host.address}:{RAFT_PORT}"'.encode() in host.request("GET", "/v1/status/leader").body

        return eventually(lambda: [host for host in self.servers if host.agent.process and leads(host)], timeout_s)[0]

    def close(self) -> None:
        """Kill all hosts."""
        for host in self:
            host.kill()


@contextlib.contextmanager
def deployment(
    folder: Path, system: str = SYSTEM, options: Sequence[str] = (), *, wait_healthy: bool = True
) -> Iterator[Deployment]:
    """Run ``system`` (``discovery`` or ``consul``) during the block. Every agent gets the additional ``options``."""
    require_root()
    require_tool("ip", "iproute2")
    require_tool("nft", "nftables")
    require_tool("unshare", "util-linux")
    with hosts(len(NAMES)) as network, contextlib.closing(Deployment(network, folder, system, options)) as site:
        site.start()
        if wait_healthy:
            site.wait_healthy()
        yield site
