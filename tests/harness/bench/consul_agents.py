"""A Consul cluster on the machines of a discovery cluster, so that one event hits both."""

import contextlib
from collections.abc import Iterator
from typing import Any, Final

from harness.bench.steady_calls import CONSUL_HTTP_PORT
from harness.cluster.mesh import Mesh
from harness.consul.server import Consul

CONSUL_DNS_PORT: Final = 18600


@contextlib.contextmanager
def consul_agents(mesh: Mesh, **settings: Any) -> Iterator[list[Consul]]:
    """Run a Consul server beside each node and a client agent beside each edge, and yield them in that order."""
    agents: list[Consul] = []
    with contextlib.ExitStack() as stack:
        for host in mesh.nodes + mesh.edges:
            agent = Consul(
                host.name,
                mesh.folder,
                host=host.address,
                prefix=host.network.prefix(host.number),
                http_port=CONSUL_HTTP_PORT,
                dns_port=CONSUL_DNS_PORT,
                servers=len(mesh.nodes) if host in mesh.nodes else 0,
                join=agents[:1],
                config={"client_addr": "0.0.0.0", **settings},  # noqa: S104 -- inside the machine's namespace
            )
            stack.callback(agent.start().close)
            agents.append(agent)
        with mesh.network.inside():
            for agent in agents:
                agent.wait_ready()
        yield agents
