"""Decide whether an edge leaves the cluster when its process ends, and do that."""

import asyncio
import logging
from collections.abc import Awaitable, Callable
from typing import Final

from discovery.base import feature_levels
from discovery.base.errors import Conflict, OutcomeUnknown, RegistryError
from discovery.base.reserved_keys.agents import LEAVE_NEEDS_UPGRADE
from discovery.cluster.registry.served import ServedRegistry
from discovery.daemon.frontend.control import Control

logger: Final = logging.getLogger(__name__)

TIMEOUT_S: Final = 4.0  # with the other steps of a shutdown, this stays below the supervisor's deadline


class Leaving:
    """The departure of one edge. It keeps its token and its host record, so it returns when it is started again.

    Args:
        send: asks the cluster to remove this edge. Raises RegistryError.
    """

    def __init__(
        self, registry: ServedRegistry, control: Control, send: Callable[[], Awaitable[None]], *, is_ephemeral: bool
    ) -> None:
        self._registry = registry
        self._control = control
        self._send = send
        self._is_ephemeral = is_ephemeral
        self._finished = asyncio.Event()
        self._failure = ""
        self.is_requested = False

    @property
    def is_due(self) -> bool:
        """Whether to leave now that the process ends. A successor keeps the registration, as in a live upgrade."""
        return self.is_requested or (self._is_ephemeral and self._control.is_daemon_stopping)

    async def request(self, actor: str) -> None:
        """Stop the daemon for a client of the API, and return once the edge has left. Raises RegistryError."""
        await self._registry.barrier()  # an edge that is cut off cannot leave, so it keeps serving
        if self._registry.level < feature_levels.EPHEMERAL_EDGES:
            raise Conflict(LEAVE_NEEDS_UPGRADE)
        logger.info("leaving the cluster and stopping", extra={"actor": actor})
        self.is_requested = True
        self._control.stop_daemon()
        await self._finished.wait()
        if self._failure:
            raise OutcomeUnknown(
                f"this edge stops, but may not have left: {self._failure}. "
                f"Run `discovery members remove {self._registry.node_id}`"
            )

    async def leave(self) -> None:
        """Leave, unless that was tried already. The agent's loop must have ended, or it would register again."""
        if self._finished.is_set():
            return
        try:
            async with asyncio.timeout(TIMEOUT_S):
                await self._send()
        except RegistryError as error:
            self._failure = error.detail
        except TimeoutError:
            self._failure = "no node has responded"
        if self._failure:
            logger.warning("cannot leave the cluster, so this edge will count as failed: %s", self._failure)
        else:
            logger.info("left the cluster")
        self._finished.set()
