"""Replace the outdated values that the cluster settings can have after an upgrade or a restore.

``edge_keys`` is turned off unless an operator has turned it on, and ``consul_ids`` becomes ``agent``. Both are written
rather than assumed, because edges, and the nodes that are not upgraded yet, act on the stored values.
"""

import logging
from typing import Final

from msgspec.structs import replace

from discovery.base.command import Batch, Guards, Put
from discovery.base.reserved_keys import edge_keys
from discovery.base.reserved_keys.agents import SETTINGS_KEY, stored_flags, stored_settings
from discovery.cluster.registry.leader_loop import LeaderLoop
from discovery.cluster.registry.service import Registry

logger: Final = logging.getLogger(__name__)

ACTOR: Final = "defaults"


class SettingDefaults(LeaderLoop):
    """The leader's task that stores the defaults."""

    INTERVAL_S = 0.5

    def __init__(self, registry: Registry) -> None:
        super().__init__(registry.lead)
        self._registry = registry

    async def work(self) -> bool:
        """Store the defaults if they are due. Raises RegistryError."""
        store = self._registry.store
        if not store.history:  # a write would give a history to a cluster that still waits for its backup
            return True
        stored = stored_settings(store.key)
        ends_edge_keys = edge_keys.awaits_default(store.key)
        if stored.consul_ids == "agent" and not ends_edge_keys:
            return True

        settings = replace(stored, consul_ids="agent", edge_keys=stored.edge_keys and not ends_edge_keys)
        value = settings.encode(**stored_flags(store.key))
        record = store.key(SETTINGS_KEY)
        guards = Guards(keys=((SETTINGS_KEY, record.mod_revision if record else 0),))
        # Edges wait for this write, so a full quota must not refuse it.
        await self._registry.write(Batch(guards, puts=(Put(SETTINGS_KEY, value),), use_reserve=True), actor=ACTOR)
        if ends_edge_keys:
            logger.info("edges no longer keep keys; `discovery settings --edge-keys` copies them again")
        if stored.consul_ids != "agent":
            logger.info("Consul IDs now belong to agents; each service moves to its agent when it registers again")
        return True
