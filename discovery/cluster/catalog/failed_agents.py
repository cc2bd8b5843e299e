"""Track how long agents have been silent, which decides when they are removed and when their names are free. No I/O."""

from collections.abc import Collection, Iterator
from itertools import islice
from typing import Final, NamedTuple

from discovery.base import limits
from discovery.base.reserved_keys import catalog_names
from discovery.base.reserved_keys.agents import LIVENESS_CHECK
from discovery.cluster.catalog import agent_membership
from discovery.cluster.feed.frames import Sample
from discovery.cluster.store import Store

REAP_AFTER_S: Final = 72 * 3600.0
"""The same as Consul's ``reconnect_timeout``."""
EPHEMERAL_REAP_AFTER_S: Final = 120.0
_LIVENESS_SUFFIX: Final = f"/{LIVENESS_CHECK}"


class _Failure(NamedTuple):
    role: str
    is_ephemeral: bool
    since: float


class FailedAgents:
    """The failed agents, as one node has observed them. :class:`.check_reaper.CheckReaper` removes those that are due.

    Every node tracks since when an agent has failed, so that elections do not restart the three days. A node's own
    restart does, which can delay a removal but never causes an early one. ``now`` is in monotonic seconds.
    """

    def __init__(self) -> None:
        self._failed: dict[str, _Failure] = {}

    def load(self, store: Store, now: float) -> None:
        """Examine all agents, after the store was replaced."""
        for name in {*self._failed, *(agent.name for agent in agent_membership.all_agents(store))}:
            self._update(store, name, now)

    def key_changed(self, store: Store, key: str, now: float) -> None:
        """Examine an agent again if ``key`` is its liveness check."""
        if key.startswith(catalog_names.NODE_CHECKS) and key.endswith(_LIVENESS_SUFFIX):
            self._update(store, key.removeprefix(catalog_names.NODE_CHECKS).removesuffix(_LIVENESS_SUFFIX), now)

    def forget(self, name: str) -> None:
        """Stop tracking an agent that was removed."""
        self._failed.pop(name, None)

    def _update(self, store: Store, name: str, now: float) -> None:
        agent = None if agent_membership.is_alive(store, name) else agent_membership.find(store, name)
        if agent is None:
            self.forget(name)
        else:
            self._failed.setdefault(name, _Failure(agent.role, agent.ephemeral, now))

    def failed_s(self, name: str, now: float) -> float:
        """Return for how long an agent has failed at least; 0 if it is alive or unknown."""
        failure = self._failed.get(name)
        return 0.0 if failure is None else now - failure.since

    def samples(self) -> Iterator[Sample]:
        """Yield the number of failed agents, and a sample for each within the limit. Ephemeral ones raise no alert."""
        roles = {name: failure.role for name, failure in self._failed.items() if not failure.is_ephemeral}
        yield Sample("agents_failed", (), len(roles))
        for name, role in islice(roles.items(), limits.SURVEY_SERVICES_MAX):
            yield Sample("agent_failed", (("host", name), ("role", role)), 1)

    def is_overdue(self, store: Store, name: str, now: float) -> bool:
        """Return whether an agent has been silent for so long that its host counts as gone."""
        failure = self._failed.get(name)
        if failure is None:
            return False
        failed_s = now - failure.since
        if failure.is_ephemeral and failed_s >= EPHEMERAL_REAP_AFTER_S and not _has_braked_services(store, name):
            return True
        return failed_s >= REAP_AFTER_S

    def due(self, store: Store, members: Collection[str], now: float) -> list[str]:
        """Return the agents to remove: those that are overdue, and former members without local services.

        The host of a former member may still run, and join again with a new data directory or as an edge.
        """
        return [
            name
            for name, failure in self._failed.items()
            if name not in members
            and (self.is_overdue(store, name, now) or (failure.role == "node" and not store.local_instances(name)))
        ]


def _has_braked_services(store: Store, name: str) -> bool:
    """Return whether ``min_healthy`` keeps a failed agent's services in DNS. Its removal would override that."""
    return any(record.spec.status == "ready" for record in store.local_instances(name))
