"""The commands that make instances suspect (:mod:`discovery.traffic.marks`).

A command that is late, or that the setting ``suspects`` forbids, changes nothing and is not an error.
"""

from __future__ import annotations

from discovery import limits, validation
from discovery.command import MarkHost, MarkPorts, Result
from discovery.errors import FieldError
from discovery.reserved_keys import consul_names
from discovery.reserved_keys.agents import liveness_key, stored_settings
from discovery.store.apply.context import ApplyContext, invalid
from discovery.store.tables.agent_records import role
from discovery.traffic import marks


def mark_host(ctx: ApplyContext, command: MarkHost) -> Result:
    """Set or clear the mark of an agent's host, and of the instances that are on it now."""
    host, keys = command.host, ctx.tables.keys
    if errors := validation.node(host):
        return invalid(errors)
    if not command.is_suspect:
        ctx.unmark_host(host)
        return ctx.written()

    key = consul_names.SUSPECTS + host
    registration = keys.records.get(liveness_key(host))
    last_return = max(keys.index(key, ctx.tables.log.floor), registration.mod_revision if registration else 0)
    is_agent = bool(role(keys.records.get(consul_names.NODES + host)))
    if is_agent and last_return <= command.revision and key not in keys.records and _is_enabled(ctx):
        ctx.put_key(key, b"%d" % ctx.wall_ms, 0)
        for record in ctx.tables.catalog.on_host(host):
            ctx.put_marks(record, marks.with_mark(record.spec, "host", is_set=True))
    return ctx.written()


def mark_ports(ctx: ApplyContext, command: MarkPorts) -> Result:
    """Set or clear the port marks of a host's own instances, and skip all others."""
    if len(command.ports) > limits.VERDICTS_PER_COMMAND_MAX:
        return invalid([FieldError("ports", f"must be at most {limits.VERDICTS_PER_COMMAND_MAX} entries")])
    if not command.host or not _is_enabled(ctx):
        return ctx.written()
    latest = {(port.namespace, port.service, port.id): port for port in command.ports}
    for names, port in latest.items():
        record = ctx.tables.catalog.instance(*names)
        if record is not None and record.mod_revision == port.revision and marks.host_of(record.spec) == command.host:
            ctx.put_marks(record, marks.with_mark(record.spec, "port", is_set=port.is_closed))
    return ctx.written()


def _is_enabled(ctx: ApplyContext) -> bool:
    return stored_settings(ctx.tables.keys.records.get).suspects
