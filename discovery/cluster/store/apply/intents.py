"""Read and write the operators' intents, and apply what registrations and removals do to them.

This applies from feature level 14. An entry of the earlier table (:mod:`discovery.cluster.store.tables.drains`) counts
as an intent, and becomes one with the next change of its instance. That covers both an upgrade and an old backup.
"""

from collections.abc import Iterable
from typing import Protocol

import msgspec
from msgspec.structs import replace

from discovery.base import limits
from discovery.base.command import AuditKind, Deregister
from discovery.base.model import HoldKind, Instance, InstanceRecord
from discovery.base.reserved_keys import core_keys
from discovery.base.traffic import holds
from discovery.base.traffic.holds import DRAINS, NO_INTENT, Absence, Intent
from discovery.base.traffic.reach import CONTAINER_ID
from discovery.cluster.store.tables.departures import INVOLUNTARY
from discovery.cluster.store.tables.drains import InstanceKey
from discovery.cluster.store.tables.state import Tables


class Context(Protocol):
    """The part of :class:`.context.ApplyContext` that changes intents."""

    tables: Tables

    def put_key(self, key: str, value: bytes, lease: int) -> None:
        """Write a key."""

    def remove_key(self, key: str, reason: str) -> None:
        """Remove an existing key."""

    def audit(self, kind: AuditKind, action: str, name: str, detail: str = "") -> None:
        """Record a change in the audit trail."""


def names_of(spec: Instance) -> InstanceKey:
    """Return the namespace, service and ID of an instance."""
    return spec.namespace, spec.service, spec.id


def held_instances(tables: Tables) -> list[InstanceKey]:
    """Return the sorted names of the instances that may have an intent."""
    drained = {drain.key for drain in tables.drains.rows()}
    return sorted(drained.union(tables.keys.holds.instances))


def find(tables: Tables, names: InstanceKey) -> Intent:
    """Return the intent for an instance, which need not be registered."""
    drain = tables.drains.get(names)
    if drain is None:
        return tables.keys.holds.instances.get(names, NO_INTENT)

    kind: HoldKind = "drain" if drain.status == "draining" else "maintenance"
    absence = None
    if drain.lost_ms is not None:
        if tables.time_ms - drain.lost_ms >= limits.DRAIN_RETENTION_MS:
            return NO_INTENT  # before level 14, maintenance lapsed too
        absence = Absence(time_ms=drain.lost_ms, wall_ms=drain.lost_ms)
    return Intent((kind,), owner=drain.owner, unscoped=kind, absence=absence)


def own(tables: Tables, spec: Instance) -> Instance:
    """Return a stored instance without the effect of holds."""
    drain = tables.drains.get(names_of(spec))
    if drain is None or drain.lost_ms is not None:
        return holds.own(spec)

    # The drain is from before level 14, so its entry has the own status.
    is_unproven = spec.checks is not None and drain.reported == "ready"  # results were not stored during that drain
    is_reported = drain.reported in ("draining", "maintenance")
    return replace(spec, status="not_ready" if is_unproven else drain.reported, status_is_reported=is_reported)


def write(ctx: Context, names: tuple[str, ...], intent: Intent) -> None:
    """Store the intent for a host or an instance, unless it is unchanged. One without holds is removed."""
    key = core_keys.key(core_keys.HOLDS, *names)
    stored = ctx.tables.keys.records.get(key)
    if intent.holds:
        value = msgspec.json.encode(intent)
        if stored is None or stored.value != value:
            ctx.put_key(key, value, lease=0)
    elif stored is not None:
        ctx.remove_key(key, "deleted")


def save(ctx: Context, names: InstanceKey, intent: Intent, cause: str = "", *, is_audited: bool = False) -> None:
    """Store the intent for an instance. ``is_audited`` means that a change of its status has recorded this."""
    before = find(ctx.tables, names)
    ctx.tables.drains.discard(names)
    write(ctx, names, intent)
    if not is_audited and _describe(before) != _describe(intent):
        action = "released" if len(intent.holds) < len(before.holds) else "held"
        detail = f"holds {_describe(before)} -> {_describe(intent)}"
        ctx.audit("status", action, "/".join(names), f"{detail}; {cause}" if cause else detail)


def _describe(intent: Intent) -> str:
    if not intent.holds:
        return "none"
    return ",".join(f"weight={intent.weight}" if kind == "weight" else kind for kind in intent.holds)


def after_registration(intent: Intent, spec: Instance, *, names_lease: bool, has_restarted: bool) -> Intent:
    """Return the intent for an instance that registers. A new process ends the drains of its predecessor."""
    if not intent.holds or spec.is_mirrored:  # a mirror leaves the holds for the client that may yet return
        return intent
    if not holds.is_same_process(intent.absence, spec, names_lease=names_lease, has_restarted=has_restarted):
        intent = intent.without(*DRAINS)
    return replace(intent, absence=None, node=spec.node)


def on_deregistration(ctx: Context, command: Deregister, spec: Instance | None) -> None:
    """End the drains of an instance, unless the same process may return. ``spec`` is ``None`` if it was gone."""
    names = (command.namespace, command.service, command.id)
    intent = find(ctx.tables, names)
    if not intent.holds or command.reason in INVOLUNTARY:
        return
    if spec is not None and spec.is_mirrored:
        return

    # A tracker withdraws a running container whose address it cannot update in time, and may repeat that request.
    may_be_container = spec is None or CONTAINER_ID in dict(spec.meta)
    is_withdrawal = may_be_container and bool(command.holder) and command.reason == "deregistered"
    if not is_withdrawal:
        save(ctx, names, intent.without(*DRAINS), "the instance was deregistered")


def prune(ctx: Context, time_ms: int) -> None:
    """Bound the drains and weights of absent instances. The token with the most loses its oldest."""
    index = ctx.tables.keys.holds
    while index.lapsing:
        removed_ms, names = index.lapsing[0]
        if time_ms - removed_ms < limits.DRAIN_RETENTION_MS:
            break
        save(ctx, names, NO_INTENT, "the instance did not return")

    while len(index.lapsing) > limits.DRAINS_RETAINED_MAX:
        _, largest_owner = max((len(rows), owner) for owner, rows in index.lapsing_by_owner.items())
        _, names = index.lapsing_by_owner[largest_owner][0]
        save(ctx, names, NO_INTENT, "too many absent instances have holds")


def affected_by(tables: Tables, keys: Iterable[str]) -> list[InstanceRecord]:
    """Return the instances that a change of these hold keys may concern, sorted by name."""
    found: dict[InstanceKey, InstanceRecord] = {}
    hosts = set()
    for key in keys:
        match core_keys.parts(key, core_keys.HOLDS):
            case [host]:
                hosts.add(host)
            case [namespace, service, id]:
                record = tables.catalog.instance(namespace, service, id)
                if record is not None:
                    found[namespace, service, id] = record

    if hosts:
        addresses = hosts | {tables.keys.holds.hosts.get(host, NO_INTENT).address for host in hosts}
        for names in tables.catalog.names_at(*addresses) | tables.catalog.impaired:  # a held instance is impaired
            each = tables.catalog.instance(*names)
            if each is not None and _may_be_covered(each.spec, hosts, addresses):
                found[names] = each
    return [found[names] for names in sorted(found)]


def _may_be_covered(spec: Instance, hosts: set[str], addresses: set[str]) -> bool:
    if spec.agent:
        return spec.agent.lower() in hosts
    was_covered = "host_maintenance" in holds.withholding(spec)  # perhaps by an address that no key has any more
    return was_covered or not addresses.isdisjoint(spec.addresses)
