"""Renew leases at a node while the daemon does not pass heartbeats on, as during a slow restart.

Nothing else can reach the registry meanwhile. So a container that dies or fails gets no renewal, and expires.
"""

import asyncio
import logging
from collections.abc import Callable, Sequence
from functools import partial
from typing import Final

from discovery.base.credentials import client_tls
from discovery.base.retry.server_list import InvalidServer
from discovery.client.async_http import AsyncClient, Unreachable
from discovery.client.protocol import path
from discovery.containers.link import Link
from discovery.containers.model.messages import LeasedInstance, RenewalPass
from discovery.containers.tracker.reconciler import HEARTBEAT_BATCH_MAX

logger: Final = logging.getLogger(__name__)

ATTEMPT_S: Final = 2.0  # several nodes can fail in turn within the default TTL
RETRY_S: Final = 1.0


class DirectRenewal:
    """The way past the daemon. Run :meth:`run` as a task.

    Args:
        instances: returns those that are as the registry has them, so that calls to them succeed.
    """

    def __init__(self, agent: str, link: Link, instances: Callable[[], Sequence[LeasedInstance]]) -> None:
        self._path = path("agents", agent, "containers", "heartbeats")
        self._instances = instances
        self._pass = RenewalPass()
        self._is_needed = asyncio.Event()
        self._last_result = ""
        link.on(RenewalPass, self._take_pass)

    def _take_pass(self, renewal_pass: RenewalPass) -> None:
        self._pass = renewal_pass

    def request(self) -> None:
        """Note that heartbeats through the daemon have failed."""
        self._is_needed.set()

    async def run(self) -> None:
        """Renew after each :meth:`request`, but no more often than the leases need, until canceled."""
        while await self._is_needed.wait():
            self._is_needed.clear()
            instances = self._instances()[:HEARTBEAT_BATCH_MAX]
            if instances and self._pass.servers:
                is_renewed = await self._renew(instances)
                # The next failure can take as long as a heartbeat's timeout, so a whole interval would be too long.
                pause_s = min(each.ttl_s for each in instances) / 6
                await asyncio.sleep(pause_s if is_renewed else min(pause_s, RETRY_S))

    async def _renew(self, instances: Sequence[LeasedInstance]) -> bool:
        body = {"key": self._pass.key, "instances": [[*each.key, each.lease] for each in instances]}
        tls_context = partial(client_tls.verifying_context, cadata=self._pass.cas or None)
        try:
            async with AsyncClient(self._pass.servers, tls_context=tls_context) as client:
                response = await client.send("POST", self._path, body=body, timeout_s=ATTEMPT_S)
        except Unreachable, InvalidServer, OSError:
            self._log("no node accepts them")
            return False
        self._log("a node renews them" if response.ok else f"a node refuses them: {response.error_text()}")
        return response.ok

    def _log(self, result: str) -> None:
        if result != self._last_result:
            self._last_result = result
            logger.info("the daemon passes no heartbeats on, and %s", result)
