"""The command's part of ``discovery recover --live``. :mod:`discovery.daemon.node.live_recovery` is the node's."""

import contextlib
import os
import signal
import time
from pathlib import Path
from typing import Final

import msgspec

from discovery.api.schema.responses.cluster import Cluster
from discovery.base.errors import Conflict, Unavailable
from discovery.cli.common.local_client import local_client
from discovery.cli.common.progress import polls
from discovery.client.http import API, Unreachable
from discovery.client.problem import format_problem
from discovery.cluster.raft.storage.data_dir import stored_identity
from discovery.daemon.node import live_recovery
from discovery.supervisor import upgrade_status

POLL_S: Final = 0.1
ELECTION_S: Final = 3.0  # a shorter time without a leader may be an ordinary election


class RunningSurvivor:
    """The node that runs on a data directory. All methods raise RegistryError, Unreachable and OSError."""

    def __init__(self, path: Path) -> None:
        self._path = path
        self._daemon = upgrade_status.find(path)
        if self._daemon.is_edge:
            raise Conflict(f"{path} belongs to an edge; run this on a node")
        self.identity = stored_identity(path)

    def check(self) -> Cluster:
        """Return the node's view of the cluster. Raises Conflict unless it has data and lacks a leader."""
        node = self.identity.node
        if self.identity.fenced_by:
            raise Conflict(
                f"{node} is fenced off, because the cluster of {self.identity.fenced_by} has replaced its own"
            )
        for _ in polls(ELECTION_S, POLL_S):
            view = self._view()
            if not view.history:
                raise Conflict(f"{node} holds no cluster state; recover another node, or restore a backup")
            if view.leader:
                raise Conflict(f"{node} needs no recovery: its cluster has the leader {view.leader}")
        return view

    def recover(self, copy: Path) -> None:
        """Have the node process restart as a cluster of one, and wait until it leads."""
        daemon = upgrade_status.find(self._path)  # the process may have changed during the confirmation
        live_recovery.request(self._path, live_recovery.PendingRecovery(self.identity.cluster, str(copy), time.time()))
        os.kill(daemon.node, signal.SIGTERM)
        if not any(self._is_recovered() for _ in polls(live_recovery.START_WITHIN_S, POLL_S)):
            raise Unavailable("timed out waiting for the recovery, which may still finish; see the node's log")

    def _is_recovered(self) -> bool:
        if (self._path / live_recovery.FILE).exists():
            return False
        if stored_identity(self._path).cluster == self.identity.cluster:
            raise Unavailable("recovery failed and nothing has changed; the node's log gives the cause")
        with contextlib.suppress(Unavailable, Unreachable):
            return bool(self._view().leader)
        return False

    def _view(self) -> Cluster:
        with local_client(self._daemon, self._path) as client:
            response = client.get(f"{API}cluster")
        if not response.ok:
            raise Unavailable(format_problem(response))
        try:
            return msgspec.json.decode(response.body, type=Cluster)
        except ValueError as error:
            raise Unavailable(f"cannot read the node's status: {error}; use the command of its version") from None
