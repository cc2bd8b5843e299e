"""Decide which holds an agent may put back for an instance of its host.

After a rebuild or a recovery, an agent may know holds from revisions that the cluster has lost. The cluster cannot
verify them, so it takes the agent's word only for a while. The audit trail tells what has ended since; the change log
is too short for that. A restore into a running cluster loses no hold, so any that it lacks has ended.
"""

import time
from collections.abc import Iterable
from typing import Final, NamedTuple

from discovery.api.agents import same_process
from discovery.base.access import acl
from discovery.base.command import Command, SetHold, SetHostMaintenance
from discovery.base.model import HoldKind, Instance
from discovery.base.traffic import holds
from discovery.cluster.catalog import agent_membership
from discovery.cluster.registry.served import ServedRegistry
from discovery.cluster.store import Store
from discovery.host.agent import entries
from discovery.host.agent.entries import Correction

TRUSTED_MS: Final = 24 * 3_600_000
"""For this long after a new history has begun, an agent needs no permission to put a hold back."""


class SinceRestore(NamedTuple):
    """What the audit trail says about the present history.

    Args:
        is_recent: it began with a restore, less than ``TRUSTED_MS`` ago.
        released: the hosts and instances of which a hold has ended in it.
        is_complete: the trail has dropped none of those records.
    """

    is_recent: bool
    released: frozenset[str]
    is_complete: bool

    def has_released(self, *names: str) -> bool:
        """Return whether a hold of a host or an instance is known to have ended."""
        return "/".join(names) in self.released

    def accepts(self, *names: str, is_permitted: bool) -> bool:
        """Return whether an agent may put back the holds of a host or an instance."""
        is_credible = self.is_recent or (is_permitted and self.is_complete)
        return is_credible and not self.has_released(*names)


def since_restore(store: Store) -> SinceRestore:
    """Read the audit trail from the restore that began this history, or else from its start."""
    start_id = start_ms = 0
    for record in store.audit.records(["cluster"]):
        if record.action in ("restored", "recovered") and record.name == store.history:
            start_id = record.id
            start_ms = record.time_ms
    later = (each for each in store.audit.records(["status"]) if each.id > start_id)
    _, dropped_ms = store.audit.retention("status")
    return SinceRestore(
        is_recent=store.restored and time.time() * 1000 - start_ms < TRUSTED_MS,
        released=frozenset(each.name for each in later if each.action in ("released", "resumed")),
        is_complete=dropped_ms is None or dropped_ms < start_ms,
    )


def commands(
    registry: ServedRegistry, correction: Correction, agent: str, access: acl.Access
) -> list[SetHold | SetHostMaintenance]:
    """Return the commands that give an instance its lost holds. If it is to be restored, they must precede that."""
    store, record = registry.store, correction.entry.instance
    if correction.action not in ("restore", "hold") or record is None:
        return []
    if not (correction.is_inherited and store.has_lost(record.mod_revision)):
        return []
    spec = record.spec
    names = entries.location_of(spec)
    stored = store.instance(*names)
    is_restoration = correction.action == "restore"
    if is_restoration and stored is not None and stored.spec.agent != spec.agent:
        return []  # the ID is now another host's

    kinds = _inherited(store, spec, agent.lower(), access)
    if not is_restoration and same_process.has_restarted(store, spec, is_consul=correction.entry.service is not None):
        kinds -= set(holds.DRAINS)

    found: list[SetHold | SetHostMaintenance] = []
    for kind in sorted(kinds):
        if kind == "host_maintenance":
            member = agent_membership.find(store, agent)
            found.append(SetHostMaintenance(agent.lower(), is_on=True, address=member.address if member else ""))
        elif is_restoration:
            found.append(SetHold(*names, kind, "expect", spec.weight, node=spec.node))
        else:
            found.append(SetHold(*names, kind, "keep", spec.weight, host=agent, node=spec.node))
    return found


async def write(registry: ServedRegistry, found: Iterable[Command], agent: str) -> None:
    """Write commands in the agent's name. The client whose token a correction carries has not started any hold."""
    for command in found:
        await registry.write(command, actor=agent)


def _inherited(store: Store, spec: Instance, host: str, access: acl.Access) -> set[HoldKind]:
    """Return the holds of an instance from an earlier history that the store lacks and accepts."""
    names = entries.location_of(spec)
    kinds = entries.missing_holds(store, spec)
    if not kinds:
        return kinds
    since = since_restore(store)
    if not since.accepts(host, is_permitted=access.allows("operate")):
        kinds.discard("host_maintenance")
    may_register = access.allows("register", acl.AccessTarget(spec.namespace, spec.service))
    if not since.accepts(*names, is_permitted=may_register):
        kinds &= {"host_maintenance"}
    return kinds
