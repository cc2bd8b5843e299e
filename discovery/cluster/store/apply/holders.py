"""Apply the rule of :mod:`discovery.base.holders` to the tables, from feature level 17.

Failure texts are replicated state and must not change.
"""

from msgspec.structs import replace

from discovery.base import feature_levels, holders, limits
from discovery.base.command import Deregister, Failure, NoteRival, Register, Result, Sender, SetStatus
from discovery.base.model import InstanceRecord, Registrant, lease_text
from discovery.cluster.store.apply.context import ApplyContext


def sender_of(ctx: ApplyContext, command: Register | Deregister | SetStatus) -> Sender | None:
    """Return the client behind a command. Lower levels ignore it, as the nodes of older releases do."""
    return command.sender if ctx.level >= feature_levels.HOLDERS else None


def refusal(ctx: ApplyContext, record: InstanceRecord, command: Deregister | SetStatus) -> Failure | None:
    """Return a failure if a command is from a process that no longer holds the instance."""
    if command.holder:
        return _lease_refusal(record, command.holder)
    sender = sender_of(ctx, command)
    if sender is None or command.if_revision is not None:  # whoever names the revision has seen the successor
        return None
    return replaced(record) if ctx.tables.holders(record).is_replaced(sender, ctx.wall_ms) else None


def _lease_refusal(record: InstanceRecord, lease: int) -> Failure | None:
    if record.lease == lease:
        return None
    text = (
        f"instance {record.spec.id} is held by another lease than {lease_text(lease)}: "
        "register it again to take it over"
    )
    return Failure("holder_conflict", text, "lease", "must be the lease that holds the instance")


def replaced(record: InstanceRecord) -> Failure:
    """Return the failure for a request of a rival."""
    revision = record.mod_revision
    text = (
        f"instance {record.spec.id} now belongs to another process, at {record.spec.addresses[0]}, so nothing was "
        f"changed; to change that one from this host, add ?if_revision={revision}, or --if-revision {revision}"
    )
    return Failure("holder_conflict", text)


def take_over(
    ctx: ApplyContext, old: InstanceRecord | None, command: Register, sender: Sender | None
) -> Registrant | None:
    """Update the rivals for an accepted registration, and return the registrant to store."""
    if sender is None:  # an edit of the stored instance, or a sync's copy
        return None if old is None or command.instance.is_mirrored else old.registrant
    table = ctx.tables.rivals
    spec = command.instance
    names = (spec.namespace, spec.service, spec.id)
    before = table.by_instance.get(names, ())
    registrant, rivals = holders.after_registration(old, before, command, sender, ctx.wall_ms)
    follows_rebuild = table.rebuilt_ms > 0 and ctx.wall_ms - table.rebuilt_ms < limits.RIVAL_SILENCE_MS
    if old is None and follows_rebuild and holders.is_own_address(sender.source, spec):
        registrant = replace(registrant, doubt="restored")  # a process that nobody remembers may have had the ID
    if rivals != before:
        table.put(names, rivals)
    return ctx.tables.interner.registrant(registrant)


def confirm(ctx: ApplyContext, record: InstanceRecord, registrant: Registrant | None) -> InstanceRecord:
    """Store the registrant of a registration that changes nothing else, and return the record."""
    old = record.registrant
    if registrant is None or registrant is old:
        return record
    if old is not None and _as_on_edges(old) != _as_on_edges(registrant):
        return ctx.publish(replace(record, registrant=registrant))
    if old is None or old.stamp != registrant.stamp:
        # Some clients get a new timestamp after every failed heartbeat. No reader sees it, so it wakes no watcher.
        record = replace(record, registrant=registrant)
        ctx.tables.catalog.amend_instance(record)
    return record


def _as_on_edges(registrant: Registrant) -> object:
    """Return what an edge acts on. The source matters only while there are rivals."""
    return registrant.doubt, registrant.has_rivals, registrant.source if registrant.has_rivals else ""


def note_rival(ctx: ApplyContext, command: NoteRival) -> Result:
    """Record that a rival lives or has stopped. The instance does not change, and a missing one is not an error."""
    names = (command.namespace, command.service, command.id)
    record = ctx.tables.catalog.instance(*names)
    if record is not None and not record.spec.is_mirrored:
        ctx.tables.rivals.put(names, ctx.tables.holders(record).after_note(command, ctx.wall_ms))
    return ctx.written()
