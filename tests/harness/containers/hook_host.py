"""A host with a node and an attendant, for tests of the OCI hook and the CNI plugin.

The host is a network namespace from :mod:`harness.cluster.hosts`. ``discovery init`` has set up its node, which hooks
and plugins find through the client profile. Runtimes run in sandboxes inside the host.
"""

import contextlib
import os
import shutil
import signal
import sys
import tempfile
from collections.abc import Iterator
from pathlib import Path
from typing import Any

from discovery.integrations.hooks.records import RecordDirectory, record_key
from harness.cluster.hosts import hosts, in_namespace
from harness.cluster.nodes import Node
from harness.cluster.processes import alive
from harness.cluster.requirements import require_root, require_tool
from harness.cluster.secured import secured_cluster
from harness.waiting import eventually

TIMEOUT_S = 30.0


class HookHost:
    """A test host: its network namespace, its node, and the attendant's record directory."""

    def __init__(self, network: str, node: Node, folder: Path) -> None:
        self.network = network
        self.node = node
        self.records = RecordDirectory(str(folder))

    def module(self, name: str, *arguments: str) -> list[str]:
        """Return the command line that runs a Python module."""
        return [sys.executable, "-P", "-m", name, *arguments]

    def hooks(self) -> dict[str, Any]:
        """Return the ``hooks`` section of a container's ``config.json``."""
        command = self.module("discovery", "oci-hook", "--dir", self.records.path)
        hook = {"path": sys.executable, "args": command, "env": environment(), "timeout": 10}
        return {"poststart": [hook], "poststop": [hook]}

    def agent_pid(self) -> int:
        """Return the pid of the attendant, or 0 if it is not running."""
        with contextlib.suppress(OSError, ValueError):
            pid = int(Path(self.records.file("attend.lock")).read_text())
            return pid if alive(pid) else 0
        return 0

    def kill_agent(self) -> None:
        """Kill the attendant with SIGKILL and wait until it has exited."""
        if pid := self.agent_pid():
            os.kill(pid, signal.SIGKILL)
            eventually(lambda: not alive(pid), TIMEOUT_S, "the attendant to exit")

    def wait_for_saved_lease(self, container_id: str) -> None:
        """Wait until the attendant has saved the lease of an OCI container. DNS has the address slightly earlier."""
        eventually(lambda: self.records.read_leases(record_key("oci", container_id)), TIMEOUT_S, "the saved lease")

    def addresses(self, service: str) -> list[str]:
        """Return the service's A and AAAA records."""
        return sorted(
            self.node.query(f"{service}.default").addresses + self.node.query(f"{service}.default", "AAAA").addresses
        )

    def wait_for_addresses(self, service: str, *addresses: str) -> None:
        """Wait until the service resolves to exactly these addresses."""
        eventually(lambda: self.addresses(service) == sorted(addresses), TIMEOUT_S, f"{service}: {addresses}")

    def wait_for_removal(self, service: str) -> None:
        """Wait until the service has left DNS, and the registry has recorded that, which it does a moment later."""
        self.wait_for_addresses(service)
        eventually(lambda: self.events(service)[-1] != "registered", TIMEOUT_S, f"the removal of {service}")

    def events(self, service: str) -> list[str]:
        """Return the kinds of the service's events."""
        events = self.node.request("GET", f"events?service={service}").json()["events"]
        return [event["kind"] for event in events]

    def last_message(self, key: str) -> str:
        """Return the attendant's last message about a container."""
        return self.records.read_message(key)


def environment() -> list[str]:
    """Return the variables that the hook needs in an otherwise empty environment."""
    return [f"{name}={os.environ[name]}" for name in ("PATH", "PYTHONPATH", "DISCOVERY_PROFILE") if name in os.environ]


@contextlib.contextmanager
def host(folder: Path) -> Iterator[HookHost]:
    """Yield a host with a running node. The calling thread is moved to its network."""
    require_root()
    require_tool("ip", "iproute2")
    require_tool("nft", "nftables")
    records = Path(tempfile.mkdtemp(prefix="attend-"))  # short, because a Unix socket is bound in it
    with hosts(1) as network, in_namespace(network.names[0]), secured_cluster(folder) as cluster:
        hook_host = HookHost(network.names[0], cluster.node, records)
        try:
            yield hook_host
        finally:
            hook_host.kill_agent()
            shutil.rmtree(records, ignore_errors=True)
