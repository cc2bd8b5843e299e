"""A host with a node and an attendant of containers, for tests of the OCI hooks and the CNI plugin.

The host is a network namespace of :mod:`harness.cluster.hosts`, with the node on its address; runtimes are
rooms on it.
"""

from __future__ import annotations

import contextlib
import os
import shutil
import signal
import sys
import tempfile
from collections.abc import Iterator
from pathlib import Path
from typing import Any

from discovery.containers.hooks.records import RecordDirectory
from harness.cluster.hosts import cluster_on, hosts
from harness.cluster.nodes import Node, eventually
from harness.cluster.processes import alive
from harness.cluster.requirements import require_root, require_tool

TIMEOUT_S = 30.0


class HookHost:
    """A host: its network namespace, its node, and the folder of its attendant."""

    def __init__(self, network: str, node: Node, folder: Path) -> None:
        self.network = network
        self.node = node
        self.records = RecordDirectory(str(folder))

    def module(self, name: str, *arguments: str) -> list[str]:
        """The command line of a module of ours."""
        return [sys.executable, "-P", "-m", name, *arguments]

    def hooks(self) -> dict[str, Any]:
        """What stands under ``hooks`` in a container's ``config.json``."""
        line = self.module("discovery", "oci-hook", "--server", self.node.url, "--dir", self.records.path)
        hook = {"path": sys.executable, "args": line, "env": environment(), "timeout": 10}
        return {"poststart": [hook], "poststop": [hook]}

    def agent_pid(self) -> int:
        """Process id of the attendant, 0 when there is none."""
        with contextlib.suppress(OSError, ValueError):
            pid = int(Path(self.records.file("attend.lock")).read_text())
            return pid if alive(pid) else 0
        return 0

    def kill_agent(self) -> None:
        """Kill -9; returns when it is dead."""
        if pid := self.agent_pid():
            os.kill(pid, signal.SIGKILL)
            eventually(lambda: not alive(pid), TIMEOUT_S, "the attendant's death")

    def addresses(self, service: str) -> list[str]:
        """What DNS says."""
        return sorted(
            self.node.query(f"{service}.default").addresses + self.node.query(f"{service}.default", "AAAA").addresses
        )

    def wait_for_addresses(self, service: str, *addresses: str) -> None:
        """Wait until DNS says that."""
        eventually(lambda: self.addresses(service) == sorted(addresses), TIMEOUT_S, f"{service}: {addresses}")

    def events(self, service: str) -> list[str]:
        """Kinds of the events of a service."""
        found = self.node.request("GET", f"events?service={service}").json()["events"]
        return [event["kind"] for event in found]

    def last_message(self, key: str) -> str:
        """What the attendant said about a container last."""
        return self.records.read_message(key)


def environment() -> list[str]:
    """What a program of ours needs in an environment that is empty otherwise."""
    return [f"{name}={os.environ[name]}" for name in ("PATH", "PYTHONPATH") if name in os.environ]


@contextlib.contextmanager
def host(folder: Path) -> Iterator[HookHost]:
    """A host with a running node; the caller stands where he reaches it."""
    require_root()
    require_tool("ip", "iproute2")
    require_tool("nft", "nftables")
    records = Path(tempfile.mkdtemp(prefix="attend-"))  # short: a socket is bound in it
    with hosts(1) as network, network.inside():
        cluster = cluster_on(network, folder)
        made = HookHost(network.names[0], cluster.nodes[0], records)
        try:
            cluster.start()
            yield made
        finally:
            made.kill_agent()
            cluster.close()
            shutil.rmtree(records, ignore_errors=True)
