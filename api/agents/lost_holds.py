"""Decide which holds an agent may put back for an instance of its host.

After a rebuild or a recovery, an agent may know holds from revisions that the cluster has lost. The cluster cannot
verify them, so it takes the agent's word only for a while. The audit trail tells what has ended since; the change log
is too short for that. A restore into a running cluster loses no hold, so any that it lacks has ended.
"""

from __future__ import annotations

import time
from collections.abc import Iterable
from typing import Final, NamedTuple

from discovery import feature_levels
from discovery.access import acl
from discovery.agent import entries
from discovery.agent.entries import Correction
from discovery.command import Command, SetHold, SetHostMaintenance
from discovery.consul import agent_membership
from discovery.consul.writer import CatalogBackend
from discovery.model import HoldKind, Instance
from discovery.reserved_keys import consul_names, core_keys
from discovery.store import Store
from discovery.traffic import holds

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
    registry: CatalogBackend, correction: Correction, agent: str, access: acl.Access
) -> list[SetHold | SetHostMaintenance]:
    """Return the commands that give an instance its holds. If it is to be restored, they must precede that."""
    record = correction.entry.instance
    if correction.action not in ("restore", "hold") or record is None or registry.level < feature_levels.HOLDS:
        return []
    store = registry.store
    names = entries.location_of(record.spec)
    stored = store.instance(*names)
    is_restoration = correction.action == "restore"
    if is_restoration and stored is not None and stored.spec.agent != record.spec.agent:
        return []  # the ID is now another host's

    kinds: set[HoldKind] = set()
    if correction.is_inherited and store.has_lost(record.mod_revision):
        kinds = _inherited(store, record.spec, agent.lower(), access)
    intent = store.intent(*names)
    if is_restoration:
        is_same_process = not is_successor(store, correction)
        if intent.absence and is_same_process and not record.lease:  # it has no lease to show that
            kinds.update(kind for kind in holds.DRAINS if kind in intent.holds)
    elif _has_restarted(store, record.spec, is_consul=correction.entry.service is not None):
        kinds -= set(holds.DRAINS)

    found: list[SetHold | SetHostMaintenance] = []
    for kind in sorted(kinds):
        if kind == "host_maintenance":
            member = agent_membership.find(store, agent)
            found.append(SetHostMaintenance(agent.lower(), is_on=True, address=member.address if member else ""))
        elif is_restoration:
            found.append(SetHold(*names, kind, "expect", record.spec.weight))
        else:
            found.append(SetHold(*names, kind, "keep", record.spec.weight, host=agent))
    return found


async def write(registry: CatalogBackend, found: Iterable[Command], agent: str) -> None:
    """Write the result of :func:`commands` in the agent's name: the client of an instance has not started its holds."""
    for command in found:
        await registry.write(command, actor=agent)


def _has_restarted(store: Store, recorded: Instance, *, is_consul: bool) -> bool:
    """Return whether another process than the recorded one has registered since the restore. It may have left again."""
    stored = store.instance(*entries.location_of(recorded))
    process = holds.process_of(recorded)
    if process and stored is not None:  # a Eureka client names no lease
        return process != holds.process_of(stored.spec)
    events = store.events(namespace=recorded.namespace, service=recorded.service)
    own_events = (event for event in events if event.id == recorded.id and event.revision > store.base)
    if is_consul:  # it is the same process until its client deregisters it
        return any(event.kind == "deregistered" for event in own_events)
    return any(event.is_new_process for event in own_events)


def is_successor(store: Store, correction: Correction) -> bool:
    """Return whether an entry is the successor of the absent instance to which the store's drains belong."""
    if correction.is_new_process:
        return True
    record = correction.entry.instance
    if not correction.is_inherited or record is None:
        return False
    names = entries.location_of(record.spec)
    key = store.key(consul_names.key(core_keys.HOLDS, *names))
    if key is None or store.intent(*names).absence is None:
        return False
    # The backup lacks this registration. Had the same process returned, it would show the holds.
    return record.create_revision > key.create_revision and record.spec.declared is None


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
