"""The parts with which a node or an edge keeps the services of its host registered."""

from __future__ import annotations

from collections.abc import Awaitable, Callable

from discovery.checks.runner import Runner
from discovery.config.schema import Config
from discovery.definitions.host import Host
from discovery.definitions.reconciler import Reconciler, Transport
from discovery.definitions.source import Source
from discovery.lease.leadership import BackgroundTasks


class LocalServices:
    """A :class:`Reconciler` for the agent's record and its ``services_dir``, connected to its checks.

    Args:
        reload_config: asks the supervisor to reload, which leads to a call of :meth:`Reconciler.reload`.
    """

    def __init__(
        self,
        config: Config,
        host: Host,
        transport: Transport,
        checks: Runner,
        reload_config: Callable[[], Awaitable[None]],
    ) -> None:
        load = Source(config).load if config.services_dir else None
        self.reconciler = Reconciler(load, host, transport, checks.scripts)
        self._host = host
        self._reload_config = reload_config
        host.prove, checks.on_result = checks.prove, host.probed

    def start(self, tasks: BackgroundTasks) -> None:
        """Start the background tasks."""
        tasks.spawn("reconciler", self.reconciler.run())
        tasks.spawn("host record", self._host.watch())
        tasks.spawn("saving the host record", self._host.save_regularly())

    async def request_reload(self) -> None:
        """Reload the configuration and the files for a client of the API. Raises ConfigError, OutcomeUnknown."""
        await self._reload_config()
        await self.reconciler.wait_reloaded()
