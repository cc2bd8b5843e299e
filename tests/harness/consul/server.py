"""A real Consul agent, by default on a loopback address, where it needs no root."""

import contextlib
import json
import shutil
from collections.abc import Iterator, Mapping, Sequence
from dataclasses import dataclass, field
from pathlib import Path
from typing import Any, Final

from harness.cluster.nodes import Node, free_port
from harness.cluster.requirements import require_client
from harness.waiting import eventually

MANAGEMENT_TOKEN: Final = "6f1c2a34-0000-4000-8000-00000000c0de"  # noqa: S105


@dataclass
class Consul(Node):
    """A Consul agent, by default the only server of its cluster.

    Args:
        servers: the number of servers that bootstrap the cluster, or 0 for a client agent.
        join: the agents that it joins.
        acl: deny by default. :meth:`call` sends :data:`MANAGEMENT_TOKEN`.
        config: further settings, as in Consul's JSON files.
    """

    serf_port: int = field(default_factory=free_port)
    servers: int = 1
    join: Sequence[Consul] = field(default=(), repr=False)
    acl: bool = False
    config: Mapping[str, Any] = field(default_factory=dict)

    def command(self) -> list[str]:
        """Write the configuration, and return the ``consul agent`` command line."""
        ports = {"http": self.http_port, "dns": self.dns_port, "server": self.raft_port, "serf_lan": self.serf_port}
        config: dict[str, Any] = {
            "node_name": self.id, "data_dir": str(self.data), "bind_addr": self.host, "client_addr": self.host,
            "disable_update_check": True, "disable_host_node_id": True, "performance": {"raft_multiplier": 1},
        }  # fmt: skip
        config |= {"retry_join": [f"{other.host}:{other.serf_port}" for other in self.join], "retry_interval": "1s"}
        if self.servers:
            config |= {"server": True, "bootstrap_expect": self.servers}
        if self.acl:
            tokens = {"master": MANAGEMENT_TOKEN, "agent": MANAGEMENT_TOKEN}
            config["acl"] = {"enabled": True, "default_policy": "deny", "tokens": tokens}
        config |= {**self.config, "ports": {**ports, "serf_wan": -1, **self.config.get("ports", {})}}
        file = self.folder / f"{self.id}.json"
        file.write_text(json.dumps(config))
        return [*self.prefix, require_client("consul"), "agent", "-config-file", str(file), *self.options]

    def call(self, method: str, path: str, body: object = None) -> Any:
        """Send a request that must succeed, and return its JSON response, or ``None`` if that is empty."""
        response = self.request(method, path, body, headers={"X-Consul-Token": MANAGEMENT_TOKEN} if self.acl else {})
        assert response.status == 200, f"{method} {path}: {response.status} {response.body!r}"
        return response.json() if response.body else None

    def wait_ready(self, timeout_s: float = 60.0) -> Consul:
        """Wait until the agent is in the catalog."""

        def ready() -> bool:
            assert self.process is not None
            if self.process.poll() is not None:
                raise RuntimeError(f"{self.id} has exited:\n{self.output()}{self.log()}")
            with contextlib.suppress(OSError, AssertionError):
                return bool(self.call("GET", f"/v1/health/node/{self.id}"))
            return False

        eventually(ready, timeout_s, f"Consul agent {self.id} to start")
        return self

    def create_acl_token(self, rules: str, **fields: Any) -> dict[str, Any]:
        """Create a token with a policy of its own, and return it as Consul does."""
        name = f"policy-{len(self.call('GET', '/v1/acl/policies'))}"
        policy = self.call("PUT", "/v1/acl/policy", {"Name": name, "Rules": rules})
        return dict(self.call("PUT", "/v1/acl/token", {"Policies": [{"ID": policy["ID"]}], **fields}))

    def wipe(self) -> None:
        """Delete the data of a stopped agent, so that its indexes start again."""
        shutil.rmtree(self.data)


@contextlib.contextmanager
def running_consul(folder: Path, name: str = "server", **options: Any) -> Iterator[Consul]:
    """Run a Consul agent during the block."""
    consul = Consul(name, folder, **options)
    try:
        consul.start()
        yield consul.wait_ready()
    finally:
        consul.close()
