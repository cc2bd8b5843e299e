"""Run Raft members in the test's event loop, with real sockets and disks."""

import shutil
import socket
from collections.abc import Sequence
from pathlib import Path
from typing import Any, Final, Self

import msgspec

from discovery.cluster.raft import Raft, RaftConfig
from harness.fakes.raft_member import ItemsMachine
from harness.waiting import until

IDS: Final = ("n1", "n2", "n3")
ZONE: Final = "cluster.local"


class Members:
    """Members by ID that can be stopped and restarted on the same directory and address.

    ``options`` are fields of every member's ``RaftConfig``. At the end of an ``async with`` block, all members are
    stopped, and a fatal error that is left in ``fatal_errors`` fails the test.
    """

    def __init__(self, path: Path, ids: Sequence[str] = IDS, **options: Any) -> None:
        self.path, self.options = path, options
        self.sockets: dict[str, socket.socket] = {}
        self.peers: dict[str, str] = {}
        self.rafts: dict[str, Raft] = {}
        self.machines: dict[str, ItemsMachine] = {}
        self.fatal_errors: list[tuple[str, BaseException]] = []
        for node in ids:
            self.reserve(node)

    async def __aenter__(self) -> Self:
        return self

    async def __aexit__(self, *_: object) -> None:
        await self.stop()
        for sock in self.sockets.values():
            sock.close()
        assert self.fatal_errors == []

    def reserve(self, node: str) -> None:
        """Reserve an address for a node, and add it to the peers of those that start from now on."""
        self.sockets[node] = socket.create_server(("127.0.0.1", 0))
        self.peers = {**self.peers, node: f"127.0.0.1:{self.sockets[node].getsockname()[1]}"}

    def config(self, node: str, **changes: Any) -> RaftConfig:
        """Return a node's configuration with some fields changed."""
        config = RaftConfig(
            node, ZONE, self.path / node, self.peers, self.peers[node], f"http://{node}", **self.options
        )
        return msgspec.structs.replace(config, **changes)

    async def start(self, *ids: str, **changes: Any) -> None:
        """Start some nodes, or all, each with an empty state machine."""
        for node in ids or self.peers:
            self.machines[node] = ItemsMachine()
            self.rafts[node] = Raft(self.config(node, **changes), self.machines[node], fatal=self._record_error)
            await self.rafts[node].start([self.sockets[node].dup()])

    def _record_error(self, operation: str, error: BaseException) -> Any:
        self.fatal_errors.append((operation, error))

    async def stop(self, *ids: str) -> None:
        """Stop some nodes, or all."""
        for node in ids or tuple(self.rafts):
            await self.rafts.pop(node).stop()

    async def wipe(self, node: str) -> None:
        """Stop a node and delete its directory."""
        await self.stop(node)
        shutil.rmtree(self.path / node)

    async def add(self, node: str, through: str = "n1") -> None:
        """Ask the member ``through`` to add a node."""
        await self.rafts[through].admin.add(node, self.peers[node], f"http://{node}")

    def leader(self) -> str:
        """Return the leader that accepts writes, or an empty string."""
        return next((node for node, raft in self.rafts.items() if raft.status().ready), "")

    async def elected(self) -> str:
        """Wait until every running node knows a leader, and return it."""
        await until(lambda: self.leader() and all(raft.status().leader for raft in self.rafts.values()))
        return self.leader()

    async def follower(self) -> str:
        """Wait for a leader, and return another running node."""
        leader = await self.elected()
        return next(node for node in self.rafts if node != leader)

    def role(self, node: str, seen_by: str) -> str | None:
        """Return a node's role in the status of another, or ``None`` if it is not listed."""
        return next((member.role for member in self.rafts[seen_by].status().members if member.id == node), None)

    async def wait_for_voter(self, node: str) -> None:
        """Wait until every running member sees the node as a voter."""
        members = [other for other, raft in self.rafts.items() if raft.status().member_role != "removed"]
        await until(lambda: all(self.role(node, seen_by) in ("follower", "leader") for seen_by in members))
