"""Carry the holds, active hosts and projects of a running cluster into the backup that it restores.

An operator may still be working on what they took out of service. Agents put back only the holds of running local
instances, and not while they are down themselves.
"""

import msgspec
from msgspec.structs import replace

from discovery.base.model import KeyRecord, Service, ServiceRecord
from discovery.base.reserved_keys import core_keys, project_keys
from discovery.base.traffic import holds
from discovery.base.traffic.holds import Intent
from discovery.cluster.store.apply import intents
from discovery.cluster.store.tables.drains import InstanceKey
from discovery.cluster.store.tables.state import Tables


def keep(old: Tables, fresh: Tables, time_ms: int, wall_ms: int, after: int) -> None:
    """Add the cluster's holds to those of the backup, and serve the backup's instances accordingly.

    Args:
        after: only the holds that began after this revision are added.
    """

    def is_new(names: tuple[str, ...]) -> bool:
        record = old.keys.records.get(core_keys.key(core_keys.HOLDS, *names))
        return (0 if record is None else record.create_revision) > after

    for names in intents.held_instances(old):
        current = intents.find(old, names).at(time_ms)
        if not current.holds or not is_new(names):
            continue
        intent = _combine(current, intents.find(fresh, names))
        running = old.catalog.instance(*names)
        restored = fresh.catalog.instance(*names)
        if restored is not None and not restored.spec.is_mirrored:
            intent = replace(intent, node=restored.spec.node, absence=None)
        elif running is not None and intent.absence is None:  # the restore removes it, as an expiry would
            intent = replace(intent, absence=holds.Absence.of(running.spec, time_ms, wall_ms))
        _hold_instance(fresh, names, intent)

    hosts = sorted(old.keys.holds.hosts.items())
    host_keys = [_put(fresh, (host,), intent) for host, intent in hosts if is_new((host,))]
    for covered in intents.affected_by(fresh, host_keys):
        names = intents.names_of(covered.spec)
        _hold_instance(fresh, names, intents.find(fresh, names))


def keep_active_hosts(old: Tables, fresh: Tables, after: int) -> None:
    """Let the cluster's projects and active hosts replace those of the backup, which may name a former primary.

    Args:
        after: only those that have changed after this revision do so.
    """
    backup_keys = {key: fresh.keys.records[key] for key in fresh.keys.with_prefix(project_keys.PREFIX)}
    for key in old.keys.with_prefix(project_keys.PREFIX):
        record = old.keys.records[key]
        if record.mod_revision > after:
            _put_key(fresh, key, record.value)

    kept: dict[tuple[str, str], str | None] = {}
    for namespace, name in fresh.catalog.active_hosts:
        project = project_keys.find(fresh.keys.records.get, namespace)
        saved = project_keys.find(backup_keys.get, namespace)
        if project and saved and project.host not in ("", saved.host):  # it has been released since
            kept[namespace, name] = None
    for namespace, name in old.catalog.active_hosts:
        current = old.catalog.namespaces[namespace].services[name].record
        if current is not None and current.mod_revision > after:
            kept[namespace, name] = current.spec.active_host

    for namespace, name in sorted(kept):
        state = fresh.catalog.find(namespace, name)
        settings = Service(namespace, name) if state is None or state.record is None else state.record.spec
        settings = replace(settings, active_host=kept[namespace, name])
        fresh.catalog.put_service(ServiceRecord(settings, fresh.revision, fresh.revision, version=1))
        for id in [] if state is None else sorted(state.instances):
            _hold_instance(fresh, (namespace, name, id), intents.find(fresh, (namespace, name, id)))


def _combine(current: Intent, saved: Intent) -> Intent:
    """Return an intent with the holds of both. If both have a weight, that of the backup applies."""
    kinds = tuple(sorted({*current.holds, *saved.holds}))
    weight = saved.weight if "weight" in saved.holds else current.weight
    is_status = current.has_status_maintenance and not saved.has_named_maintenance
    return replace(current, holds=kinds, weight=weight, has_status_maintenance=is_status)


def _hold_instance(fresh: Tables, names: InstanceKey, intent: Intent) -> None:
    """Store an intent in place of any drain from before level 14, and serve its instance if that is registered."""
    record = fresh.catalog.instance(*names)
    if record is not None:
        spec = fresh.serve(intents.own(fresh, record.spec), intent)
        fresh.catalog.put_instance(replace(record, spec=spec, mod_revision=fresh.revision))
        if record.lease:
            fresh.leases.attach(record.lease, spec)
    fresh.drains.discard(names)
    if intent.holds:
        _put(fresh, names, intent)


def _put(fresh: Tables, names: tuple[str, ...], intent: Intent) -> str:
    """Store the intent for a host or an instance, and return its key."""
    key = core_keys.key(core_keys.HOLDS, *names)
    _put_key(fresh, key, msgspec.json.encode(intent))
    return key


def _put_key(fresh: Tables, key: str, value: bytes) -> None:
    stored = fresh.keys.records.get(key)
    if stored is not None and stored.lease:  # an operator can write this key like any other
        fresh.leases.detach(stored.lease, key)
    fresh.keys.put(key, KeyRecord(value, 0, fresh.revision, fresh.revision, 1))
