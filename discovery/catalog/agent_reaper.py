"""Find the failed agents that are due for removal. No I/O; :class:`.check_reaper.CheckReaper` removes them.

Every node tracks since when an agent has failed, so that elections do not restart the three days. A node's own restart
does, which can delay a removal but never causes an early one.
"""

from __future__ import annotations

from collections.abc import Collection
from typing import Final

from discovery.catalog import agent_membership
from discovery.keys import names
from discovery.keys.agents import LIVENESS_CHECK
from discovery.store import Store

REAP_AFTER_S: Final = 72 * 3600.0
"""The same as Consul's ``reconnect_timeout``."""
_PREFIX: Final = names.key(names.CHECKS, "") + "/"
_SUFFIX: Final = f"/{LIVENESS_CHECK}"


class FailedAgents:
    """The failed agents, as one node has observed them. ``now`` is in monotonic seconds."""

    def __init__(self) -> None:
        self._failed: dict[str, tuple[str, float]] = {}  # name -> role, and when it was first seen to have failed

    def load(self, store: Store, now: float) -> None:
        """Examine all agents, after the store was replaced."""
        for name in {*self._failed, *(agent.name for agent in agent_membership.all_agents(store))}:
            self._update(store, name, now)

    def key_changed(self, store: Store, key: str, now: float) -> None:
        """Examine an agent again if ``key`` is its liveness check."""
        if key.startswith(_PREFIX) and key.endswith(_SUFFIX):
            self._update(store, key.removeprefix(_PREFIX).removesuffix(_SUFFIX), now)

    def forget(self, name: str) -> None:
        """Stop tracking an agent that was removed."""
        self._failed.pop(name, None)

    def _update(self, store: Store, name: str, now: float) -> None:
        agent = None if agent_membership.is_alive(store, name) else agent_membership.find(store, name)
        if agent is None:
            self.forget(name)
        else:
            self._failed.setdefault(name, (agent.role, now))

    def due(self, store: Store, members: Collection[str], now: float) -> list[str]:
        """Return the agents to remove: those that failed long ago, and former members without local services.

        The host of a former member may still run, and join again with a new data directory or as an edge.
        """
        return [
            name
            for name, (role, since) in self._failed.items()
            if name not in members
            and (now - since >= REAP_AFTER_S or (role == "node" and not store.local_instances(name)))
        ]
