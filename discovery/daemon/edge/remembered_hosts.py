"""Tell a rebuilt or recovered cluster the active hosts that this edge has last seen outside the Compose projects.

The container process does that for the projects, which it must keep serving meanwhile.
"""

import asyncio
import logging
from collections.abc import Awaitable, Callable, Mapping
from typing import Final

import msgspec

from discovery.base.errors import ClientError, RegistryError
from discovery.base.model import ChangeSet
from discovery.base.reserved_keys import project_keys
from discovery.base.traffic.roles import Roles
from discovery.daemon.edge.replica import Replica

logger: Final = logging.getLogger(__name__)

RETRY_S: Final = 1.0


class RememberedHosts:
    """The active hosts of the edge's copy. Run :meth:`run` as a task. ``put`` sends a request to the cluster."""

    def __init__(self, replica: Replica, put: Callable[[str, bytes], Awaitable[None]]) -> None:
        self._replica = replica
        self._put = put
        self._history = replica.store.history
        self._revision = replica.store.revision
        self._active_hosts: Mapping[tuple[str, str], str] = replica.store.active_hosts  # it outlasts its store
        self._lost: asyncio.Queue[Roles] = asyncio.Queue()
        replica.waiting.catalog_listeners.append(self)

    def applied(self, change_set: ChangeSet) -> None:
        """Note the revision."""
        self._revision = change_set.revision

    def replaced(self) -> None:
        """Keep the active hosts of the previous copy, if the new one belongs to another history."""
        store = self._replica.store
        if store.history != self._history:
            previous = self._active_hosts.items()
            lost = {"/".join(names): host for names, host in previous if not project_keys.find(store.key, names[0])}
            if lost:
                self._lost.put_nowait(Roles(self._history, self._revision, active_hosts=lost))
        self._history, self._revision, self._active_hosts = store.history, store.revision, store.active_hosts

    async def run(self) -> None:
        """Send them until canceled."""
        while True:
            saved = await self._lost.get()
            try:
                await self._put(f"/api/v1/agents/{self._replica.node_id}/roles", msgspec.json.encode({"saved": saved}))
            except ClientError as error:
                logger.warning("cannot put back the active hosts from before the restore: %s", error.detail)
            except RegistryError:
                self._lost.put_nowait(saved)
                await asyncio.sleep(RETRY_S)
