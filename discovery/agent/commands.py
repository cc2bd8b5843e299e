"""Work out what a command would do to an entry of this host, as a declaration (:mod:`.declarations`). No I/O.

Every API turns its requests into these commands, so one set of rules covers them all.
"""

from __future__ import annotations

from typing import Final

from msgspec.structs import replace

from discovery import limits
from discovery.agent import entries
from discovery.agent.declarations import Declaration, has_same_checks
from discovery.agent.entries import Entry, Name
from discovery.command import Batch, Deregister, Register, SetStatus
from discovery.model import Change, Instance, InstanceRecord, KeyRecord
from discovery.reserved_keys.consul_records import CheckRecord
from discovery.store import Store
from discovery.traffic import health, holds, removals

InstanceCommand = Register | Deregister | SetStatus

_ENGINE: Final = "container.engine"


def location_of(command: InstanceCommand) -> entries.Location:
    """Return the instance that a command changes."""
    subject = command.instance if isinstance(command, Register) else command
    return subject.namespace, subject.service, subject.id


def is_tracked(entry: Entry | None) -> bool:
    """Return whether a tracker keeps an entry registered. It repeats every request, and withdraws what has stopped."""
    return entry is not None and entry.instance is not None and _ENGINE in dict(entry.instance.spec.meta)


def after_command(before: Declaration, command: InstanceCommand, store: Store) -> Declaration | None:
    """Return a native instance's declaration after a command, or ``None`` if only the cluster can decide on that."""
    if isinstance(command, SetStatus):
        return _set_status(before, command, store)
    committed = None if before.base is None or before.follows_removal else before.base.instance
    committed_revision = 0 if committed is None else committed.mod_revision
    if command.if_revision not in (None, committed_revision):
        return None
    if isinstance(command, Deregister):
        return _deregister(before, command)
    return _register(before, command, committed, store)


def _register(
    before: Declaration, command: Register, committed: InstanceRecord | None, store: Store
) -> Declaration | None:
    spec = holds.own(command.instance)
    settings = store.service(spec.namespace, spec.service)
    ttl_ms = command.ttl_ms
    if not command.ttl_given:
        service_ttl_ms = None if settings is None else settings.spec.default_ttl_ms
        ttl_ms = service_ttl_ms or limits.LEASE_TTL_MS_DEFAULT
    is_external = settings is not None and settings.spec.type == "external"
    if command.join or is_external:  # only the cluster knows whether a shared lease is alive
        return None

    previous = committed if before.entry is None else before.entry.instance
    if previous is not None and not command.status_given:
        spec = replace(spec, status=holds.own(previous.spec).status)
    spec = _with_checked_status(spec, store)
    base_lease = 0 if before.base is None else before.base.lease
    if not ttl_ms:
        record = _new_record(spec, before.revision)
    elif committed is not None and command.holder and command.holder == committed.lease:
        record = replace(committed, spec=spec)
    elif previous is not None and previous.lease not in (0, base_lease):
        record = replace(previous, spec=spec)  # a retry must not change the view
    else:
        record = _new_record(spec, store.revision, command.new_lease)

    entry = Entry(record, ttl_ms or 0, probes_host=entries.probes_host(store, spec.host, spec))
    if entry.is_container and not is_tracked(entry):  # a hook would not say when the address is given away
        return None
    can_name_lease = bool(ttl_ms) and not holds.process_of(spec)  # a Eureka client cannot
    is_new_process = not command.holder and (before.follows_removal or can_name_lease)
    is_conditional = command.if_revision is not None
    return replace(before, entry=entry, is_status=False, is_conditional=is_conditional, is_new_process=is_new_process)


def _new_record(spec: Instance, revision: int, lease: int = 0) -> InstanceRecord:
    return InstanceRecord(spec, lease, create_revision=revision, mod_revision=revision, version=1)


def _with_checked_status(spec: Instance, view: Store) -> Instance:
    """Return an instance that is ready only if it has no checks, or the host has seen them pass."""
    if spec.checks is None or health.hold_of(spec.status):
        return spec
    shown = view.instance(*entries.location_of(spec))
    has_passed = shown is not None and has_same_checks(shown.spec, spec) and holds.own(shown.spec).status == "ready"
    return replace(spec, status="ready" if has_passed else "not_ready")


def _deregister(before: Declaration, command: Deregister) -> Declaration | None:
    """Remove the committed instance, the declared one, or both. A lease limits the command to the one that has it."""
    base = before.base
    entry = before.entry
    ends_base = base is not None and command.holder in (0, base.lease)
    ends_entry = entry is not None and command.holder in (0, entry.lease)
    if not (ends_base or ends_entry):
        return None
    after = replace(before, entry=None, is_status=False) if ends_entry else before
    is_about_successor = before.follows_removal and not command.holder
    if base is None or not ends_base or is_about_successor:
        return after
    earlier = before.removal
    if earlier is not None and removals.is_planned(earlier.reason, earlier.detail, earlier.planned):
        return after  # a restarted tracker repeats the removal without knowing its cause
    return replace(after, removal=replace(command, holder=base.lease, if_revision=None), follows_removal=True)


def _set_status(before: Declaration, command: SetStatus, store: Store) -> Declaration | None:
    """Change the status of an instance for its own client. A request without the lease is an operator's."""
    if before.entry is None and not before.follows_removal:
        before = replace(before, entry=before.base, is_status=True)
    entry = before.entry
    if entry is None or entry.instance is None or not command.holder or command.holder != entry.lease:
        return None
    if command.if_revision is not None:
        return None
    is_hold = health.hold_of(command.status) is not None
    spec = replace(holds.own(entry.instance.spec), status=command.status, status_is_reported=is_hold)
    if command.status == "ready":
        spec = _with_checked_status(spec, store)
    return replace(before, entry=replace(entry, instance=replace(entry.instance, spec=spec)))


def after_batch(view: Store, batch: Batch, agent: str, name: Name) -> Entry | None:
    """Return a Consul service as it would be after a batch that was planned on the host's view."""
    revision = view.revision
    changes = [Change("delete", "key", "", "", key, None) for key in batch.deletes]
    for put in batch.puts:
        value = KeyRecord(value=put.value, lease=0, create_revision=revision, mod_revision=revision, version=1)
        changes.append(Change("put", "key", "", "", put.key, value))
    for command in batch.instances:  # the keys show a removal, and the status follows from the checks
        if isinstance(command, Register):
            record = _new_record(command.instance, revision)
            changes.append(Change("put", "instance", *location_of(command), record))
    before = entries.read(view, agent, name)
    after = entries.read(view.layered(changes, {}), agent, name)
    if before is None or after is None:
        return after
    return replace(after, checks=tuple(_with_known_result(check, before) for check in after.checks))


def _with_known_result(check: CheckRecord, before: Entry) -> CheckRecord:
    """Keep the result of a TTL check. The host times it without a lease, so the plan takes it for expired."""
    for old in before.checks:
        if old.id == check.id and old.kind == check.kind == "ttl":
            return replace(check, status=old.status, output=old.output, lease=old.lease)
    return check
