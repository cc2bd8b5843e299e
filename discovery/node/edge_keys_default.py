"""Turn off the setting ``edge_keys`` wherever no operator has turned it on, as after an upgrade or a restore.

The default is written rather than assumed, because every edge compares its copy with the stored value.
"""

from __future__ import annotations

import logging
from typing import Final

from msgspec.structs import replace

from discovery.command import Batch, Guards, Put
from discovery.registry.leader_loop import LeaderLoop
from discovery.registry.service import Registry
from discovery.reserved_keys import edge_keys
from discovery.reserved_keys.agents import SETTINGS_KEY, stored_settings

logger: Final = logging.getLogger(__name__)

ACTOR: Final = "defaults"


class EdgeKeysDefault(LeaderLoop):
    """The leader's task that stores the default."""

    INTERVAL_S = 0.5

    def __init__(self, registry: Registry) -> None:
        super().__init__(registry.lead)
        self._registry = registry

    async def work(self) -> bool:
        """Store the default if it is due. Raises RegistryError."""
        store = self._registry.store
        # A write would give a history to a cluster that still waits for its backup.
        if store.history and edge_keys.awaits_default(store.key, self._registry.level):
            record = store.key(SETTINGS_KEY)
            settings = replace(stored_settings(store.key), edge_keys=False)
            guards = Guards(keys=((SETTINGS_KEY, record.mod_revision if record else 0),))
            # Edges wait for this write, so a full quota must not refuse it.
            command = Batch(guards, puts=(Put(SETTINGS_KEY, settings.encode()),), use_reserve=True)
            await self._registry.write(command, actor=ACTOR)
            logger.info("edges no longer keep keys; `discovery settings --edge-keys` copies them again")
        return True
