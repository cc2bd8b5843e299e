"""The second step of a promotion: activate the new host once the others have fenced their copies, or else go back.

The node that has the request takes that step, and so does the leader, in case that node dies. Both guard their write
with the revision of the first step, so only one of them counts.
"""

import asyncio
import contextlib
from collections.abc import Mapping
from typing import Final, cast

from discovery.base.command import SetService
from discovery.base.errors import PreconditionFailed
from discovery.base.model import Handover, ServiceRecord
from discovery.base.reserved_keys.agents import HEARTBEAT_S
from discovery.cluster.registry import remembered_hosts
from discovery.cluster.registry.agent_contacts import Lag, NodeRegistry
from discovery.cluster.registry.leader_loop import LeaderLoop
from discovery.cluster.registry.served import ServedRegistry

ACTOR: Final = "promotions"
FENCE_S_MAX: Final = 2.25 * HEARTBEAT_S  # an edge skips one heartbeat when it sends a new description


def has_installed(lags: Mapping[str, Lag], host: str, revision: int) -> bool:
    """Return whether a host has reported that its kernel has the rules of a revision."""
    return (lags.get(host, Lag()).installed_revision or 0) >= revision


def late_hosts(record: ServiceRecord, lags: Mapping[str, Lag]) -> list[str]:
    """Return the hosts for which a service's handover still waits."""
    handover = Handover.of(record.spec.active_host)
    return [host for host in handover.fencing if not has_installed(lags, host, record.mod_revision)] if handover else []


def second_step(record: ServiceRecord, lags: Mapping[str, Lag], waited_s: float) -> SetService | None:
    """Return the command that ends a service's handover, or ``None`` if it has none or must wait."""
    handover = Handover.of(record.spec.active_host)
    if handover is None:
        return None
    host: str | None
    if not late_hosts(record, lags):
        host = handover.successor
    elif waited_s > FENCE_S_MAX:
        host = handover.former
    else:
        return None
    return remembered_hosts.with_active_host(record.spec, host, record.mod_revision)


async def take_second_step(
    registry: ServedRegistry, record: ServiceRecord, lags: Mapping[str, Lag], waited_s: float, actor: str
) -> None:
    """End a service's handover if that is due, unless somebody else was first. Raises RegistryError."""
    command = second_step(record, lags, waited_s)
    if command is None:
        return
    spec, notes = record.spec, []
    if remembered_hosts.begun_promotion(registry.store, record) and not late_hosts(record, lags):
        # The outcome is certain now. The date comes first, because nobody would add it once the handover has ended.
        notes = remembered_hosts.note_choice(registry.store, registry.level, spec.namespace, [spec.name])
    with contextlib.suppress(PreconditionFailed):
        for note in notes:
            await registry.write(note, actor=actor)
        await registry.write(command, actor=actor)


class HandoverKeeper(LeaderLoop):
    """The leader's task."""

    INTERVAL_S = 1.0

    def __init__(self, registry: ServedRegistry) -> None:
        super().__init__(registry.lead)
        self._registry = registry
        self._seen_s: dict[ServiceRecord, float] = {}

    def reset(self) -> None:
        self._seen_s = {}

    async def work(self) -> bool:
        """End the handovers that are due. Raises RegistryError."""
        store, now_s = self._registry.store, asyncio.get_running_loop().time()
        records = filter(None, (store.service(*names) for names in store.handovers()))
        self._seen_s = {record: self._seen_s.get(record, now_s) for record in records}
        if self._seen_s:
            lags = await cast(NodeRegistry, self._registry).agents.lags()
            for record, seen_s in self._seen_s.items():
                await take_second_step(self._registry, record, lags, now_s - seen_s, ACTOR)
        return True
