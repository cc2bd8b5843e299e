"""Run the passes that make the registry agree with an agent's host: with its record, and with its service files."""

import asyncio
import logging
import math
from collections.abc import Callable
from typing import Final

from discovery.base.errors import RegistryError
from discovery.base.system.tasks import wait_for_event
from discovery.cluster.catalog.checks.allowlist import Allowlist
from discovery.host.agent.corrector import Corrector
from discovery.host.agent.file_applier import FileApplier
from discovery.host.agent.files.model import Directory
from discovery.host.agent.host import RecordKeeper
from discovery.host.agent.transport import Transport
from discovery.host.checks.scripts import Scripts

logger: Final = logging.getLogger(__name__)

POLL_S: Final = 1.0
STARTUP_POLL_S: Final = 0.1
"""The pause between passes until the first one has succeeded, and while the agent is out of contact."""
PASS_INTERVAL_S: Final = 0.02
OUTAGE_WARNING_S: Final = 30.0


class Reconciler:
    """The task that sends one agent's corrections and applies its service files. Run :meth:`run` as a task.

    Args:
        load, scripts, allowlist: as in :class:`FileApplier`.
    """

    def __init__(
        self,
        load: Callable[[bool], Directory] | None,
        host: RecordKeeper,
        transport: Transport,
        scripts: Scripts,
        allowlist: Allowlist,
    ) -> None:
        self.host: Final = host
        self._wake: Final = asyncio.Event()
        host.wake = self._wake.set
        self.corrector: Final = Corrector(host, transport)
        self.files: Final = FileApplier(load, host, transport, scripts, allowlist)

    async def run(self) -> None:
        """Reconcile until canceled."""
        clock = asyncio.get_running_loop().time
        warn_at_s = clock() + OUTAGE_WARNING_S
        while True:
            self._wake.clear()
            await self.files.read_if_due()
            try:
                await self.reconcile(clock())
                warn_at_s = clock() + OUTAGE_WARNING_S
            except RegistryError as error:
                if clock() >= warn_at_s and self.files.has_files:
                    logger.warning("cannot apply the service files, will retry: %s", error.detail)
                    warn_at_s = math.inf
            self.files.end_pass()

            is_starting = self.files.is_starting and clock() < warn_at_s < math.inf
            lacks_contact = self.host.has_heard_from_cluster and not self.host.record.in_contact
            await asyncio.sleep(PASS_INTERVAL_S)
            await wait_for_event(self._wake, STARTUP_POLL_S if is_starting or lacks_contact else POLL_S)

    async def reconcile(self, now: float) -> None:
        """Make one pass. Raises RegistryError during an outage."""
        if not self.files.has_files:
            await self.corrector.send_due()
            return
        try:
            await self.corrector.send_due()
            await self.files.apply(now)
        except RegistryError:
            await self.files.show_in_outage()
            raise
        self.files.end_outage()
