"""Compare two versions of an entry. No I/O."""

from msgspec.structs import replace

from discovery.base.model import Instance
from discovery.base.reserved_keys import catalog_records
from discovery.base.traffic import health, holds
from discovery.cluster.store import Store
from discovery.host.agent.entries import Entry


def has_same_target(one: Entry, other: Entry) -> bool:
    """Return whether two versions send calls to the same place, under the same lease. One proof then covers both."""
    return _target(one) == _target(other)


def _target(entry: Entry) -> object:
    if entry.instance is None:
        return None
    spec = entry.instance.spec
    follows_host = spec.follows_host if entry.service is None else entry.service.inherits_address
    return entry.lease, spec.ports, () if follows_host else spec.addresses


def is_same_service(one: Entry, other: Entry) -> bool:
    """Return whether two versions have the same definition."""
    return _definition(one) == _definition(other)


def is_same_registration(one: Entry, other: Entry) -> bool:
    """Return whether two versions differ only in what a failure, a check result or a hold can change."""
    return (one.created, one.lease, _definition(one)) == (other.created, other.lease, _definition(other))


def _spec(entry: Entry) -> Instance:
    assert entry.instance is not None
    return entry.instance.spec


def _definition(entry: Entry) -> object:
    spec = _spec(entry)
    checks = {check.id: check.definition for check in entry.checks if not catalog_records.is_operator_check(check)}
    return spec.addresses, spec.ports, spec.tags, spec.meta, entry.service, checks


def has_same_reports(one: Entry, other: Entry) -> bool:
    """Return whether two versions agree in what else the client of a native instance can change under its lease."""
    return not one.lease or _reported(one) == _reported(other)


def _reported(entry: Entry) -> object:
    spec = holds.own(_spec(entry))
    status = spec.status if spec.checks is None else None
    return status, spec.weight, spec.priority, spec.hostname


def has_changed_back(old: Entry, new: Entry) -> bool:
    """Return whether later writes have left an instance as it was."""
    assert old.instance is not None
    assert new.instance is not None
    return new.instance.spec == old.instance.spec and new.instance.version > old.instance.version


def supersedes(copy: Entry, stored: Entry, store: Store) -> bool:
    """Return whether a copy is a newer version of an entry that came back with a backup."""
    return stored.is_from_backup(store) and not copy.is_from_file and _restorable(copy) != _restorable(stored)


def _restorable(entry: Entry) -> object:
    """Return an entry without its revisions and the results of its checks."""
    checks = [
        replace(check, status="critical", output="", lease=0, restarts=0, create=1, modify=1) for check in entry.checks
    ]
    if entry.instance is None:
        return checks
    spec = entry.instance.spec
    if entry.service is not None:
        return entry.service, spec.addresses, spec.ports, spec.status == "draining", holds.withholding(spec), checks
    status = (health.hold_of(spec.status) or "ready") if spec.checks else spec.status
    declared = replace(spec, status=status, warning=False, declared=None)
    return declared, holds.withholding(spec), entry.lease, entry.ttl_ms
