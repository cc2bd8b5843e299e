"""Say what follows from a row (:mod:`.row`): what the host's callers see, and what is due to the registry. No I/O."""

from collections.abc import Sequence
from typing import NamedTuple

from msgspec.structs import replace

from discovery.base.reserved_keys.catalog_records import UNPROVEN, CheckRecord
from discovery.base.traffic import health, holds
from discovery.cluster.store import Store
from discovery.host.agent import entries, results
from discovery.host.agent.entries import Correction, Entry, Location
from discovery.host.agent.row import Row, Situation
from discovery.host.agent.transitions import REPEAT_S


class Shown(NamedTuple):
    """What the host's callers get in place of the store's: no instance at ``hidden``, and ``entry`` at its location."""

    hidden: Location | None = None
    entry: Entry | None = None


def shown(row: Row, node_checks: Sequence[CheckRecord], situation: Situation, *, is_store_behind: bool) -> Shown:
    """Return what the host's callers see of a doubted row.

    Args:
        is_store_behind: the store is older than the row, as after a crash until it has caught up.
    """
    store = situation.store
    entry = row.entry
    if row.is_owed or row.is_distrusted:
        hidden = None if _is_foreign(store, row.location, situation.agent) else row.location
    else:
        hidden = _remnant(row, situation) if entry is None else None
    if entry is None or entry.location is None or row.is_distrusted:
        return Shown(hidden)

    # The heartbeats of a registered instance may go to another agent.
    is_registered = row.is_status or (is_store_behind and not row.is_owed and store.instance(*entry.location))
    if entry.is_renewed_by_client and not row.is_served and not is_registered:
        return Shown(hidden)
    entry = results.applied(entry, row.results, node_checks)
    if row.declared is None:
        return Shown(hidden, entry)
    if _is_foreign(store, entry.location, situation.agent):
        return Shown(hidden)
    return Shown(hidden, _with_holds(entry, store, is_restart=row.follows_removal and row.is_new_process))


def _is_foreign(store: Store, location: Location | None, agent: str) -> bool:
    """Return whether another host has an instance. Its Consul service may have got the same ID meanwhile."""
    stored = None if location is None else store.instance(*location)
    return stored is not None and agent not in (stored.spec.host, stored.spec.node)


def _remnant(row: Row, situation: Situation) -> Location | None:
    """Return where the store still has an entry that the host has removed, because it lags or was restored."""
    stored = entries.read(situation.store, situation.agent, row.name)
    if stored is not None and stored.belongs_to(situation.agent) and row.is_remnant(stored, situation.store):
        return stored.location
    return None


def _with_holds(entry: Entry, store: Store, *, is_restart: bool) -> Entry:
    """Return a declared entry with the status that an operator's holds give it."""
    assert entry.instance is not None
    spec = holds.own(entry.instance.spec)
    stored = store.instance(*entries.location_of(spec))
    if stored is not None and entry.lease and stored.lease == entry.lease and not stored.spec.status_is_reported:
        # An edge cannot tell a legacy hold from the status of the client.
        spec = replace(spec, status=health.hold_of(holds.own(stored.spec).status) or spec.status)
    spec = store.served(spec)
    if is_restart and spec.declared is not None:  # the drains have ended with the previous process
        intent = holds.Intent(spec.declared.holds, spec.weight)
        spec = holds.served(spec, intent.without(*holds.DRAINS), is_inactive=spec.is_inactive)
    return replace(entry, instance=replace(entry.instance, spec=spec))


def is_served_dead(row: Row, node_checks: Sequence[CheckRecord], store: Store) -> bool:
    """Return whether the registry serves a copy that is dead, and that depends on the agent's lease."""
    copy = row.copy
    if copy is None or copy.location is None or copy.is_renewed_by_client:
        return False
    stored = store.instance(*copy.location)
    if stored is None or stored.spec.status != "ready":
        return False
    return row.must_remove or (
        row.declared is None and results.applied(copy, row.results, node_checks).status != "ready"
    )


def due(row: Row, stored: Entry | None, situation: Situation) -> Correction | None:
    """Return the next correction for a row. The agent must be in contact."""
    history = situation.store.history
    step = Correction("restore", row.name, history, 0 if stored is None else stored.created)
    if row.lost_hold is not None:
        return replace(step, action="hold", entry=row.lost_hold, is_inherited=True)
    if row.must_remove:
        return _removal(row, stored, replace(step, action="remove"))
    if row.declared is not None:
        return _delivery(row, row.declared, stored, step, situation)
    if row.copy is None:
        return None

    is_inherited = row.history != history
    if stored is not None and not is_inherited:
        reports = _reports(row, row.copy)
        return replace(step, action="report", entry=Entry(checks=reports)) if reports else None
    if row.copy.is_from_file or (stored is None and not row.is_alive(situation.now)):
        return None
    entry = replace(row.copy, checks=results.checks_with(row.copy, row.results))
    return replace(step, entry=entry, is_inherited=is_inherited)


def _revision(stored: Entry | None) -> int:
    return 0 if stored is None or stored.instance is None else stored.instance.mod_revision


def _removal(row: Row, stored: Entry | None, step: Correction) -> Correction:
    # The stop of a Consul service only takes back its loss, and removes nothing.
    if row.stop is None or (row.is_withdrawn and stored is not None):
        return step
    return replace(step, declared_on=_revision(stored), removal=row.stop)


def _delivery(
    row: Row, declared: Entry, stored: Entry | None, step: Correction, situation: Situation
) -> Correction | None:
    """Return the correction that registers a declared entry, unless that is left to its client or its file."""
    # A delivery would fail the retry of a client that registers under a condition.
    is_clients_turn = stored is not None if row.is_status else situation.now < situation.contact_s + REPEAT_S
    if declared.is_from_file or not row.is_alive(situation.now) or (row.is_conditional and is_clients_turn):
        return None

    revision = row.revision
    if row.history != situation.store.history:  # the revisions of a rebuilt cluster may be lower
        revision = min(revision, situation.store.base)
    entry = results.applied(declared, row.results)
    assert entry.instance is not None
    entry = replace(entry, instance=replace(entry.instance, create_revision=revision))
    step = replace(step, entry=entry, declared_on=_revision(stored))
    if stored is not None:
        return step
    may_follow_removal = row.own_removal == "unanswered" and row.follows_removal
    return replace(step, is_new_process=row.is_new_process, may_follow_removal=may_follow_removal)


def _reports(row: Row, copy: Entry) -> tuple[CheckRecord, ...]:
    """Return the TTL checks whose result the registry lacks."""
    due = []
    for stored, own in zip(copy.checks, results.checks_with(copy, row.results), strict=True):
        result = row.results.get(own.id)
        if result is None or not result.ttl_s:
            continue
        is_awaited = stored.output == UNPROVEN and row.is_doubted and own.status != "critical"
        if result.source == "pending" or is_awaited:  # the registry waits for a new result, which the host has
            due.append(own)
    return tuple(due)
