"""The commands that make instances suspect (:mod:`discovery.base.traffic.marks`).

A command that is late, or that the setting ``suspects`` forbids, changes nothing and is not an error.
"""

from discovery.base import limits
from discovery.base.command import MarkHost, MarkPorts, Result
from discovery.base.errors import FieldError
from discovery.base.model import InstanceRecord
from discovery.base.reserved_keys import catalog_records, core_keys
from discovery.base.reserved_keys.agents import liveness_key, stored_settings
from discovery.base.traffic import marks
from discovery.base.validation import instance_rules
from discovery.cluster.store.apply.context import ApplyContext, invalid
from discovery.cluster.store.tables.agent_records import is_agent


def mark_host(ctx: ApplyContext, command: MarkHost) -> Result:
    """Set or clear the mark of an agent's host, and of the instances that are on it now."""
    host = command.host
    keys = ctx.tables.keys
    if errors := instance_rules.node(host):
        return invalid(errors)
    if not command.is_suspect:
        ctx.unmark(host, "host")
        return ctx.written()

    key = core_keys.SUSPECTS + host
    registration = keys.records.get(liveness_key(host))
    registered_revision = registration.mod_revision if registration else 0
    unmarked_revision = keys.index(key, ctx.tables.log.floor)
    has_returned_since = max(registered_revision, unmarked_revision) > command.revision
    if has_returned_since or key in keys.records:
        return ctx.written()
    if not is_agent(keys.records.get(core_keys.NODES + host)) or not _is_enabled(ctx):
        return ctx.written()

    ctx.put_key(key, b"%d" % ctx.wall_ms, lease=0)
    addresses = _addresses(catalog_records.find_node(keys.records.get, host))
    for record in ctx.tables.catalog.on_host(host):
        if _runs_on_host(record, addresses):
            ctx.put_marks(record, marks.with_host_mark(record.spec, is_set=True))
    return ctx.written()


def _addresses(node: catalog_records.NodeRecord | None) -> set[str]:
    if node is None:
        return set()
    if node.network is None:
        return {node.address}
    return {node.address, *node.network.addresses}


def _runs_on_host(record: InstanceRecord, addresses: set[str]) -> bool:
    """Return false for an instance that was only registered from its host, such as an external database."""
    spec = record.spec
    has_heartbeats = bool(record.lease) and spec.checks is None  # another node takes over checks, and their lease
    if has_heartbeats or spec.local or spec.follows_host or not spec.inherits_host:
        return True
    return not addresses.isdisjoint(spec.addresses)


def mark_ports(ctx: ApplyContext, command: MarkPorts) -> Result:
    """Set or clear the port marks of a host's own instances, and skip all others."""
    if len(command.ports) > limits.VERDICTS_PER_COMMAND_MAX:
        return invalid([FieldError("ports", f"must be at most {limits.VERDICTS_PER_COMMAND_MAX} entries")])
    is_alive = bool(command.host) and liveness_key(command.host) in ctx.tables.keys.records
    if not (is_alive and _is_enabled(ctx)):
        return ctx.written()

    latest = {(port.namespace, port.service, port.id): port for port in command.ports}
    for names, port in latest.items():
        record = ctx.tables.catalog.instance(*names)
        if record is None or record.mod_revision != port.revision:
            continue  # it has changed since the agent looked at its port
        if marks.host_of(record.spec) == command.host:
            ctx.put_marks(record, marks.with_port_finding(record.spec, port.finding))
    return ctx.written()


def _is_enabled(ctx: ApplyContext) -> bool:
    return stored_settings(ctx.tables.keys.records.get).suspects
