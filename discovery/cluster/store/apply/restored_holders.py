"""Keep the live processes from renewing the instances that their predecessors have left in a backup.

For example, ``web`` was redeployed after the backup. The restored entry has the old address, and would last as long as
the new process sends heartbeats for that ID. The entry's doubt makes that process register again.
"""

from msgspec.structs import replace

from discovery.base import holders
from discovery.base.model import InstanceRecord, Registrant
from discovery.base.traffic import holds
from discovery.cluster.store.apply.intents import names_of
from discovery.cluster.store.tables.state import Tables


def doubt(old: Tables, fresh: Tables, wall_ms: int) -> None:
    """Compare the restored instances with those of the running cluster, which has none after a rebuild."""
    fresh.rivals = old.rivals
    known = [record for state in old.catalog.all_services() for record in state.instances.values() if record.registrant]
    for running in known:
        _remember(fresh, running, wall_ms)
    if not known:
        fresh.rivals.rebuilt_ms = wall_ms
    _doubt_instances(old, fresh)


def doubt_recovered(tables: Tables, wall_ms: int) -> None:
    """Put all instances of a surviving node in doubt. It may have missed the latest registrations."""
    _doubt_instances(Tables(), tables)
    # Only feature level 17 records processes, and a node below it could not read this.
    if any(record.registrant for state in tables.catalog.all_services() for record in state.instances.values()):
        tables.rivals.rebuilt_ms = wall_ms


def _doubt_instances(old: Tables, fresh: Tables) -> None:
    for state in fresh.catalog.all_services():
        service = old.catalog.find(state.namespace, state.name)
        for id, restored in state.instances.items():
            registrant = _registrant(restored, None if service is None else service.instances.get(id))
            if registrant != restored.registrant:
                state.instances[id] = replace(restored, registrant=fresh.interner.registrant(registrant))


def _remember(fresh: Tables, running: InstanceRecord, wall_ms: int) -> None:
    """Remember a process whose registration the restore drops, in case another one takes its ID first."""
    names = names_of(running.spec)
    restored = fresh.catalog.instance(*names)
    if restored is None or not _is_same(restored, running):
        fresh.rivals.put(names, holders.with_rival(fresh.rivals.of(names), holders.as_rival(running, wall_ms)))


def _registrant(restored: InstanceRecord, running: InstanceRecord | None) -> Registrant | None:
    if restored.spec.is_mirrored:
        return None
    if running is None or _is_unconfirmed(running, restored):
        return restored.registrant and replace(restored.registrant, doubt=restored.registrant.doubt or "restored")
    if _is_same(restored, running):
        return running.registrant
    return replace(restored.registrant or holders.UNKNOWN, doubt="outdated")


def _is_unconfirmed(running: InstanceRecord, restored: InstanceRecord) -> bool:
    """Return whether the running instance may itself be from a wrong backup, as when a restore is undone."""
    is_in_doubt = running.registrant is not None and running.registrant.doubt == "outdated"
    return is_in_doubt and not _is_same(restored, running)


def _is_same(one: InstanceRecord, other: InstanceRecord) -> bool:
    """Return whether two versions agree in what a client registers."""
    return one.spec == other.spec or _registered(one) == _registered(other)


def _registered(record: InstanceRecord) -> object:
    spec = holds.own(record.spec)
    addresses = (spec.agent,) if spec.follows_host or spec.inherits_address else spec.addresses  # a host may move
    if not record.lease:  # its client may be unable to register again, so only a dead address is worth that
        return addresses, spec.ports
    health = spec.checks.items if spec.checks else spec.status
    return addresses, spec.ports, spec.tags, spec.meta, spec.weight, spec.priority, spec.hostname, health
