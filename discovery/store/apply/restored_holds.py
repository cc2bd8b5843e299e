"""Carry the holds of a running cluster into the backup that it restores, from feature level 14.

An operator may still be working on what they took out of service. Agents put back only the holds of running local
instances, and not while they are down themselves.
"""

from __future__ import annotations

import msgspec
from msgspec.structs import replace

from discovery.model import HoldKind, KeyRecord
from discovery.reserved_keys import consul_names
from discovery.store.apply import intents
from discovery.store.tables.drains import InstanceKey
from discovery.store.tables.state import Tables
from discovery.traffic import holds
from discovery.traffic.holds import Intent


def keep(old: Tables, fresh: Tables, time_ms: int, wall_ms: int) -> None:
    """Add the cluster's maintenance and drains to those of the backup, and serve its instances accordingly."""
    for names in intents.held_instances(old):
        current = intents.find(old, names)
        intent = intents.find(fresh, names)
        added = [kind for kind in _lasting_kinds(old, fresh, names) if kind in current.holds]
        if set(added) <= set(intent.holds):
            continue
        for kind in added:
            intent = intent.adding(kind)
        intent = replace(intent, since_ms=current.since_ms, owner=current.owner)
        if current.unscoped in added:
            intent = replace(intent, unscoped=current.unscoped)

        record = fresh.catalog.instance(*names)
        if record is not None and not record.spec.is_mirrored:
            intent = replace(intent, node=record.spec.node)
        elif intent.absence is None:
            intent = replace(intent, node=current.node, absence=_absence(old, names, time_ms, wall_ms))
        _hold_instance(fresh, names, intent)

    host_keys = [_put(fresh, (host,), intent) for host, intent in sorted(old.keys.holds.hosts.items())]
    for covered in intents.affected_by(fresh, host_keys):
        names = intents.names_of(covered.spec)
        _hold_instance(fresh, names, intents.find(fresh, names))


def _lasting_kinds(old: Tables, fresh: Tables, names: InstanceKey) -> tuple[HoldKind, ...]:
    """Return the kinds of hold that outlast the restore. A drain does only if the backup has the same registration."""
    running = old.catalog.instance(*names)
    restored = fresh.catalog.instance(*names)
    if running is None or restored is None or running.create_revision != restored.create_revision:
        return ("maintenance",)
    return ("maintenance", *holds.DRAINS)


def _absence(old: Tables, names: InstanceKey, time_ms: int, wall_ms: int) -> holds.Absence | None:
    """Describe a held instance that the backup lacks."""
    absence = intents.find(old, names).absence
    record = old.catalog.instance(*names)
    if absence is not None or record is None:
        return absence
    return holds.Absence(time_ms, wall_ms, host=record.spec.agent, addresses=record.spec.addresses)


def _hold_instance(fresh: Tables, names: InstanceKey, intent: Intent) -> None:
    """Store an intent in place of any drain from before level 14, and serve its instance if that is registered."""
    record = fresh.catalog.instance(*names)
    if record is not None:
        spec = fresh.keys.holds.serve(intents.own(fresh, record.spec), intent)
        fresh.catalog.put_instance(replace(record, spec=spec, mod_revision=fresh.revision))
        if record.lease:
            fresh.leases.attach(record.lease, spec)
    fresh.drains.discard(names)
    if intent.holds:
        _put(fresh, names, intent)


def _put(fresh: Tables, names: tuple[str, ...], intent: Intent) -> str:
    """Store the intent for a host or an instance, and return its key."""
    key = consul_names.key(consul_names.HOLDS, *names)
    stored = fresh.keys.records.get(key) or KeyRecord(b"", 0, fresh.revision, fresh.revision, 1)
    fresh.keys.put(key, replace(stored, value=msgspec.json.encode(intent), mod_revision=fresh.revision))
    return key
