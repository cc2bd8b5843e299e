"""Keep the live processes from renewing the instances that their predecessors have left in a backup.

For example, ``web`` was redeployed after the backup. The restored entry has the old address, and would last as long as
the new process sends heartbeats for that ID. The entry's doubt makes that process register again.
"""

from collections.abc import Iterator
from itertools import islice

from msgspec.structs import force_setattr, replace

from discovery.base import holders, limits
from discovery.base.model import InstanceRecord, Registrant
from discovery.base.traffic import holds
from discovery.cluster.store.apply.intents import names_of
from discovery.cluster.store.tables.state import Tables


def doubt(old: Tables, fresh: Tables, wall_ms: int) -> None:
    """Compare the restored instances with those of the running cluster, which has none after a rebuild."""
    fresh.rivals = old.rivals
    confirmed = _doubt_instances(old, fresh)
    changed = (state for state in old.catalog.all_services() if (state.namespace, state.name) not in confirmed)
    dropped = _dropped(fresh, [record for state in changed for record in state.instances.values()])
    for running in reversed(list(islice(dropped, limits.INSTANCES_WITH_RIVALS_MAX))):  # the table keeps no more
        _remember(fresh, running, wall_ms)
    if not _has_registrants(old):
        fresh.rivals.rebuilt_ms = wall_ms


def forget(fresh: Tables) -> None:
    """Drop the registrants of a backup below feature level 17, where the nodes of older releases do not read them."""
    for state in fresh.catalog.all_services():
        for id, restored in state.instances.items():
            if restored.registrant is not None:
                state.instances[id] = replace(restored, registrant=None)


def doubt_recovered(tables: Tables, wall_ms: int) -> None:
    """Put all instances of a surviving node in doubt. It may have missed the latest registrations."""
    _doubt_instances(Tables(), tables)
    # Only feature level 17 records processes, and a node below it could not read this.
    if _has_registrants(tables):
        tables.rivals.rebuilt_ms = wall_ms


def _has_registrants(tables: Tables) -> bool:
    return any(record.registrant for state in tables.catalog.all_services() for record in state.instances.values())


def _doubt_instances(old: Tables, fresh: Tables) -> set[tuple[str, str]]:
    """Set the doubts. Return the services whose running instances are all in the backup as they are.

    This runs for every instance in one turn of the event loop, so an unchanged or a missing one must cost little.
    """
    confirmed = set()
    doubted: dict[Registrant | None, Registrant | None] = {}  # a cache, because many instances share a registrant
    for state in fresh.catalog.all_services():
        service = old.catalog.find(state.namespace, state.name)
        instances = {} if service is None else service.instances
        unchanged = 0
        for id, restored in state.instances.items():
            running = instances.get(id)
            if running is not None and running.spec == restored.spec and running.registrant == restored.registrant:
                unchanged += 1
                continue
            if running is not None or restored.spec.is_mirrored:
                registrant = fresh.interner.registrant(_registrant(restored, running))
            else:
                registrant = doubted.get(restored.registrant)
                if registrant is None:
                    registrant = _registrant(restored, None)
                    doubted[restored.registrant] = registrant
            force_setattr(restored, "registrant", registrant)  # nobody has seen the record yet
        if unchanged == len(instances):
            confirmed.add((state.namespace, state.name))
    return confirmed


def _dropped(fresh: Tables, records: list[InstanceRecord]) -> Iterator[InstanceRecord]:
    """Yield the running instances whose registration the restore drops, the last one first."""
    for running in reversed(records):
        if running.registrant is not None:
            restored = fresh.catalog.instance(*names_of(running.spec))
            if restored is None or not _is_same(restored, running):
                yield running


def _remember(fresh: Tables, running: InstanceRecord, wall_ms: int) -> None:
    """Remember a process whose registration the restore drops, in case another one takes its ID first."""
    names = names_of(running.spec)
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
