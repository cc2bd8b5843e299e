"""Work out what a command asks of an entry of this host, if the registry is out of reach. No I/O.

For example, a container restarts with another address while its host is cut off. Its tracker deregisters it and
registers it again, and both requests fail. Its row (:mod:`.row`) then has a removal and a declared entry. The host's
callers see that at once, and the agent delivers it after the cut.

Every API turns its requests into these commands, so one set of rules covers them all.
"""

from typing import Final

from msgspec.structs import replace

from discovery.base import holders, limits
from discovery.base.command import Batch, Deregister, Register, Sender, SetStatus
from discovery.base.model import Change, Instance, InstanceRecord, KeyRecord, Registrant
from discovery.base.traffic import checked, holds, removals
from discovery.cluster.store import Store
from discovery.host.agent import entries
from discovery.host.agent.entries import Entry, Name
from discovery.host.agent.results import NATIVE
from discovery.host.agent.row import Row

InstanceCommand = Register | Deregister | SetStatus

_ENGINE: Final = "container.engine"


def location_of(command: InstanceCommand) -> entries.Location:
    """Return the instance that a command changes."""
    subject = command.instance if isinstance(command, Register) else command
    return subject.namespace, subject.service, subject.id


def is_tracked(entry: Entry | None) -> bool:
    """Return whether a tracker keeps an entry registered. It repeats every request, and withdraws what has stopped."""
    return entry is not None and entry.instance is not None and _ENGINE in dict(entry.instance.spec.meta)


def after_command(before: Row, command: InstanceCommand, store: Store) -> Row | None:
    """Return a native instance's row after a command, or ``None`` if only the cluster can decide on that."""
    if _may_be_from_rival(before, command):
        return None
    if isinstance(command, SetStatus):
        return _set_status(before, command)
    committed = None if before.copy is None or before.must_remove else before.copy.instance
    committed_revision = 0 if committed is None else committed.mod_revision
    if command.if_revision not in (None, committed_revision):
        return None
    if isinstance(command, Deregister):
        return _deregister(before, command)
    return _register(before, command, committed, store)


def _may_be_from_rival(before: Row, command: InstanceCommand) -> bool:
    """Return whether a command would take the holder out of service, although a replaced process may have sent it."""
    sender = command.sender
    if sender is None or command.if_revision is not None:
        return False
    if isinstance(command, Register) and holders.offers_instance(command):
        return False
    names_lease = before.entry is not None and 0 != command.holder == before.entry.lease
    return not names_lease and before.may_be_rival(sender.source)


def _register(before: Row, command: Register, committed: InstanceRecord | None, store: Store) -> Row | None:
    spec = holds.own(command.instance)
    settings = store.service(spec.namespace, spec.service)
    ttl_ms = command.ttl_ms
    if not command.ttl_given:
        service_ttl_ms = None if settings is None else settings.spec.default_ttl_ms
        ttl_ms = service_ttl_ms or limits.LEASE_TTL_MS_DEFAULT
    is_external = settings is not None and settings.spec.type == "external"
    if command.join or is_external:  # only the cluster knows whether a shared lease is alive
        return None

    previous = None if before.entry is None else before.entry.instance
    old = None if previous is None else holds.own(previous.spec)
    sender = command.sender
    if old is not None and not command.status_given and not holders.starts_afresh(previous, command, sender):
        spec = replace(spec, status=old.status)
    spec = checked.after_registration(spec, old, asks_for_status=command.status_given)
    copied_lease = 0 if before.copy is None else before.copy.lease
    if not ttl_ms:
        record = _new_record(spec, before.revision)
    elif committed is not None and 0 != command.holder == committed.lease:
        record = replace(committed, spec=spec)
    elif previous is not None and previous.lease not in (0, copied_lease):
        record = replace(previous, spec=spec)  # a retry must not change the view
    else:
        record = _new_record(spec, store.revision, command.new_lease)

    if sender is not None:
        record = replace(record, registrant=_registrant(previous, command, sender))
    entry = Entry(record, ttl_ms or 0, probes_host=entries.probes_host(store, spec.host, spec))
    if entry.is_container and not is_tracked(entry):  # a hook would not say when the address is given away
        return None
    can_name_lease = entry.ttl_ms > 0 and not holds.process_of(spec)  # a client with a stamp cannot
    has_restarted = can_name_lease and (previous is None or before.is_new_process)
    if sender is not None and not has_restarted:
        replaces_status = can_name_lease and command.status_given
        has_restarted = holders.is_restart(previous, command, sender, replaces_status=replaces_status)
    is_new = not command.holder and (before.follows_removal or has_restarted)
    is_conditional = command.if_revision is not None
    return replace(before, declared=entry, is_status=False, is_conditional=is_conditional, is_new_process=is_new)


def _registrant(previous: InstanceRecord | None, command: Register, sender: Sender) -> Registrant:
    registrant, _ = holders.after_registration(previous, (), command, sender, now_ms=0)
    had_rivals = previous is not None and previous.registrant is not None and previous.registrant.has_rivals
    return replace(registrant, has_rivals=registrant.has_rivals or had_rivals)


def _new_record(spec: Instance, revision: int, lease: int = 0) -> InstanceRecord:
    return InstanceRecord(spec, lease, create_revision=revision, mod_revision=revision, version=1)


def _deregister(before: Row, command: Deregister) -> Row | None:
    """Remove the committed instance, the declared one, or both. A lease limits the command to the one that has it."""
    copy = before.copy
    after = before
    if before.declared is not None and command.holder in (0, before.declared.lease):
        after = replace(before, declared=None, is_status=False, is_stopped=True)
    if copy is None or command.holder not in (0, copy.lease):
        return None if after is before else after

    is_about_successor = before.must_remove and not command.holder
    earlier = before.stop  # a restarted tracker repeats the removal without knowing its cause
    was_planned = earlier is not None and removals.is_planned(earlier.reason, earlier.detail, earlier.planned)
    if is_about_successor or was_planned:
        return after
    stop = replace(command, holder=copy.lease, if_revision=None, sender=None) if copy.lease else None
    return replace(after, must_remove=True, stop=stop, is_stopped=True)


def _set_status(before: Row, command: SetStatus) -> Row | None:
    """Change the status of an instance for its own client. A request without the lease is an operator's."""
    entry = before.entry
    if entry is None or not 0 != command.holder == entry.lease or command.if_revision is not None:
        return None
    assert entry.instance is not None
    spec = replace(holds.own(entry.instance.spec), status=command.status, status_is_reported=command.status != "ready")
    results = before.results
    if command.status == "not_ready" and NATIVE in results:  # until the next probe
        results = {NATIVE: replace(results[NATIVE], status="critical")}
    declared = replace(entry, instance=replace(entry.instance, spec=spec))
    return replace(before, declared=declared, results=results, is_status=before.is_status or before.declared is None)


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
            if command.sender is not None:
                previous = view.instance(*location_of(command))
                record = replace(record, registrant=_registrant(previous, command, command.sender))
            changes.append(Change("put", "instance", *location_of(command), record))
    return entries.read(view.layered(changes, {}), agent, name)
