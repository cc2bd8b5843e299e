"""The Relocate command: instances get the host and locality that they inherit. Nothing else about them changes."""

from __future__ import annotations

from discovery import limits
from discovery.command import Relocate, Relocation, Result
from discovery.errors import FieldError
from discovery.model import InstanceRecord
from discovery.store.apply.context import ApplyContext, invalid
from discovery.traffic import placement


def relocate(ctx: ApplyContext, command: Relocate) -> Result:
    """Move each instance that is still at the given revision, and skip the others.

    No quota applies: an agent's locality must reach all its instances, and each grows by a bounded amount.
    """
    if len(command.moves) > limits.RELOCATIONS_PER_COMMAND_MAX:
        return invalid([FieldError("moves", f"must be at most {limits.RELOCATIONS_PER_COMMAND_MAX} entries")])
    for move in command.moves:
        record = ctx.tables.catalog.instance(move.namespace, move.service, move.id)
        if record is not None and record.mod_revision == move.revision:
            _apply(ctx, move, record)
    return ctx.written()


def _apply(ctx: ApplyContext, move: Relocation, record: InstanceRecord) -> None:
    errors: list[FieldError] = []
    host = move.host and ctx.tables.interner.agents.intern(move.host, errors)
    locality = move.locality and ctx.tables.interner.localities.intern(move.locality, errors)
    if errors or (host, locality) == (record.spec.host, record.spec.locality):
        return
    spec = placement.relocated(record.spec, host, locality)
    moved = InstanceRecord(spec, record.lease, record.create_revision, ctx.revision, record.version + 1)
    ctx.put_instance(moved, "updated", f"host {spec.agent or 'unknown'}, locality {locality or 'unknown'}")
    if record.lease:
        ctx.attach(record.lease, spec)  # the lease references the specification, so replace the old one
