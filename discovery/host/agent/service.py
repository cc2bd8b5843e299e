"""Connect the reconciler to an agent's record, service files and checks, and start their tasks."""

import asyncio
from collections.abc import Awaitable, Callable
from functools import partial

from discovery.base.config.schema import Config
from discovery.base.system import file_changes
from discovery.base.system.tasks import BackgroundTasks
from discovery.host.agent.files.source import Source
from discovery.host.agent.host import RecordKeeper
from discovery.host.agent.reconciler import Reconciler
from discovery.host.agent.transport import Transport
from discovery.host.checks.runner import Runner


class LocalServices:
    """A :class:`Reconciler` for the agent's record and its ``services_dir``, connected to its checks.

    Args:
        reload_config: asks the supervisor to reload, which leads to a call of :meth:`FileApplier.reload`.
    """

    def __init__(
        self,
        config: Config,
        host: RecordKeeper,
        transport: Transport,
        checks: Runner,
        reload_config: Callable[[], Awaitable[None]],
    ) -> None:
        self._source = Source(config)
        self._has_files = bool(config.services_dir)
        load = self._source.load if self._has_files or self._source.was_used else None
        self.reconciler = Reconciler(load, host, transport, checks.scripts, checks.allowlist)
        self.host = host
        self._reload_config = reload_config
        host.prove = checks.prove
        host.run_checks = checks.declare
        checks.on_result = host.probed
        checks.on_declared_result = partial(host.probed, is_declared=True)
        checks.view = lambda: host.view.store

    def start(self, tasks: BackgroundTasks) -> None:
        """Start the background tasks."""
        tasks.spawn("reconciler", self.reconciler.run())
        tasks.spawn("host record", self.host.watch())
        tasks.spawn("saving the host record", self.host.saver.run(self.host.request_vouchers))
        if self._has_files:
            tasks.spawn("service files", self._watch_files())

    async def _watch_files(self) -> None:
        while True:
            await asyncio.sleep(file_changes.POLL_INTERVAL_S)
            if await asyncio.to_thread(self._source.poll):
                self.reconciler.files.reload(is_automatic=True)

    async def request_reload(self) -> None:
        """Reload the configuration and the files for a client of the API. Raises ConfigError, OutcomeUnknown."""
        await self._reload_config()
        await self.reconciler.files.wait_reloaded()
