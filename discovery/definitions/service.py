"""The service files of a node or an edge, which may have none."""

from __future__ import annotations

from collections.abc import Awaitable, Callable
from functools import partial
from pathlib import Path

from discovery.checks.scripts import Scripts
from discovery.config.schema import Config
from discovery.definitions import loader
from discovery.definitions.reconciler import Reconciler, Transport


class ServiceFiles:
    """A :class:`Reconciler` for ``services_dir``. Without that option, it does nothing.

    Args:
        reload_config: asks the supervisor to reload, which leads to a call of :meth:`reload`.
    """

    def __init__(
        self, config: Config, transport: Transport, scripts: Scripts, reload_config: Callable[[], Awaitable[None]]
    ) -> None:
        load = partial(loader.load, Path(config.services_dir), config.datacenter)
        self._reconciler = Reconciler(load, transport, scripts) if config.services_dir else None
        self._reload_config = reload_config

    async def run(self) -> None:
        """Keep the definitions registered until canceled."""
        if self._reconciler is not None:
            await self._reconciler.run()

    def reload(self) -> None:
        """Read the files again after SIGHUP."""
        if self._reconciler is not None:
            self._reconciler.reload()

    async def request_reload(self) -> None:
        """Reload the configuration and the files for a client of the API. Raises ConfigError, OutcomeUnknown."""
        await self._reload_config()
        if self._reconciler is not None:
            await self._reconciler.wait_reloaded()
