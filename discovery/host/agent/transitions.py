"""The states of a row (:mod:`.row`), and how each event changes it. Every function returns a new row. No I/O.

- *unknown*: the record has nothing under its name.
- *agreed*: the row follows the store.
- *doubted*: the registry may be wrong about it, after a network partition (a *cut*), a pause, a restart or a restore.
  It is *inherited* if the registry has not confirmed it since a restore, and *distrusted* if it is a container that may
  have lost its address.
- *declared*: a local client has registered or changed it, and the registry lacks that.
- *stopped*: the host no longer has it, and the registry still does.
- *removed*: neither has it. The row remains, so that a restore does not bring it back, unless it is *undoable*.

==========  ======================================================  ==========  ==========
State       Event                                                   Next state  Correction
==========  ======================================================  ==========  ==========
unknown     its client registers it                                 agreed
unknown     its client registers it while the record is full        unknown
unknown     its client registers it during a cut                    declared    restore
agreed      its client deregisters it                               removed
agreed      another host deregisters it                             undoable
agreed      its client drains it, and deregisters it at a node      removed
agreed      another host registers it                               unknown
agreed      its lease expires                                       removed
agreed      the registry drops it, but its checks pass here         doubted     restore
agreed      contact is lost                                         doubted
agreed      a restored backup lacks it                              inherited   restore
agreed      it is a container, and the host reboots                 distrusted
doubted     contact returns, and the store agrees                   agreed
doubted     its lease expires, but its client still renews it       doubted     restore
doubted     its lease expires, and its client is silent             removed
doubted     the agent accepts a TTL report                          doubted     report
doubted     its client registers it during a cut                    declared    restore
doubted     its client deregisters it during a cut                  stopped     remove
doubted     its restoration finds that it was deregistered          undoable
doubted     its restoration is refused                              unknown
inherited   its restoration succeeds                                doubted
distrusted  its client renews the lease                             doubted
declared    its delivery succeeds                                   doubted
declared    its delivery is refused                                 doubted
declared    its token is revoked                                    doubted
declared    its client falls silent                                 agreed
declared    another host registers it                               unknown
declared    a restored backup lacks it                              declared    restore
stopped     its removal succeeds                                    removed
stopped     its client renews the lease                             doubted
stopped     its client registers it during a cut                    declared    remove
stopped     a restored backup has it                                stopped     remove
removed     its client registers it                                 agreed
removed     a restored backup has it                                stopped     remove
undoable    a restored backup has it                                doubted
==========  ======================================================  ==========  ==========
"""

from collections.abc import Sequence
from typing import Final

from msgspec.structs import replace

from discovery.base.command import Deregister
from discovery.base.reserved_keys.catalog_records import EXPIRED, UNPROVEN, CheckRecord
from discovery.base.traffic import holds
from discovery.base.traffic.health import CheckStatus
from discovery.cluster.store.tables.departures import INVOLUNTARY
from discovery.host.agent import entries, results, versions
from discovery.host.agent.entries import Correction, Entry, Outcome
from discovery.host.agent.permission import NO_PROOF, Proof
from discovery.host.agent.results import NATIVE, Result, Results, Source
from discovery.host.agent.row import FOREVER, NEVER, Row, Situation

SETTLE_S: Final = 15.0
"""How long after contact or an entry returns the host's DNS may prefer its own check results to the registry's."""
IN_FLIGHT_S: Final = 3.0
"""How long after contact returns a heartbeat that a client sent during the outage may still be under way."""
REPEAT_S: Final = 7.0
"""How long after contact returns a client may need to repeat a request, which it may then send to any agent."""
DEREGISTERED: Final = ("deregistered", "drained")
"""The reasons for a removal that say nothing about whether the service still runs."""


def tidied(row: Row) -> Row:
    """Drop what is left of a write that has ended, and a proof that has no entry."""
    if row.write_proof is not NO_PROOF and not row.is_owed:
        row = replace(row, stop=None, own_removal="", write_proof=NO_PROOF, sent=None)
    if not (row.copy or row.undo or row.lost_hold or row.is_awaited):
        row = replace(row, proof=NO_PROOF)
    return row


def _without_evidence(row: Row) -> Row:
    return replace(row, renewed_s=NEVER, is_served=False, is_distrusted=False, is_presumed=False)


def _without_declared(row: Row) -> Row:
    return replace(row, declared=None, is_new_process=False, is_status=False, is_conditional=False, lapses_s=FOREVER)


def _with_results(row: Row, before: Row, situation: Situation) -> Row:
    """Give a row the results for its entry, which has replaced the one in ``before``."""
    entry = row.entry
    if entry is None:
        return replace(row, results={})
    found = results.of(entry, situation.agent, situation.now, "host" if row.declared else "store")
    if row.declared is not None and NATIVE in found:  # a client cannot say that its own checks pass
        found[NATIVE] = replace(found[NATIVE], status="critical")
    for id, own in results.carried_over(before.results, before.entry, entry).items():
        found[id] = results.continued(own, found[id])
    return replace(row, results=found)


# Faults


def doubted(row: Row, now: float) -> Row:
    """Put a row in doubt. The registry's results were current until now, so their TTLs start now."""
    if row.is_doubted:
        return row
    from_store = {id: replace(result, at_s=now) for id, result in row.results.items() if result.source == "store"}
    return replace(row, is_doubted=True, results=row.results | from_store)


def distrusted(row: Row, now: float, *, is_presumed: bool = False) -> Row:
    """Leave a container out of the host's view until its lease is renewed. Another may have got its address."""
    if not row.is_container or row.is_distrusted:
        return row
    return replace(_without_evidence(row), is_distrusted=True, is_presumed=is_presumed, changed_s=now)


def _distrusted_at_start(row: Row, situation: Situation) -> Row:
    if not situation.distrust:
        return row
    return distrusted(row, situation.resumed_s, is_presumed=situation.distrust == "long stop")


def restarted(row: Row, situation: Situation, *, is_upgrade: bool) -> Row:
    """Continue from the disk. All timers start again.

    A live upgrade keeps the declared containers: DNS has served them throughout, and the tracker removes exited ones.
    """
    now = situation.now
    is_file = row.declared is not None and row.declared.is_from_file  # it may have changed
    if is_file or row.is_left_to_client:
        row = undeclared(row, situation)
    timed = {id: replace(result, at_s=now, probed_revision=-1, heard_s=0.0) for id, result in row.results.items()}
    row = replace(row, results=timed, is_doubted=True, is_presumed=False, changed_s=NEVER, stored_s=NEVER)
    is_served = row.is_served and row.declared is not None
    row = replace(row, is_served=is_served, renewed_s=now if is_served else NEVER)
    if row.declared is not None and not is_upgrade:
        row = distrusted(row, now)
    return _distrusted_at_start(row, situation)


def absent(row: Row, situation: Situation) -> Row:
    """Forget the signs of life from before a long pause or stop. The clients could not reach the agent meanwhile."""
    if row.is_left_to_client:
        row = undeclared(row, situation)
    unproven = {id: results.unproven(result, situation.now) for id, result in row.results.items()}
    return replace(row, results=unproven, renewed_s=NEVER, is_served=False)


def restored(row: Row, stored: Entry | None, situation: Situation) -> Row:
    """Note the first contact in a new history: take back a removal from another host, and remember lost holds."""
    store = situation.store
    is_back = stored is not None and stored.belongs_to(situation.agent) and stored.is_from_backup(store)
    if row.undo is not None and is_back:
        row = absent(_with_results(replace(row, copy=row.undo, undo=None), row, situation), situation)
    # The restoration of a Consul service brings its holds along. A native client may register at a node instead.
    needs_own_correction = row.name.kind == "instance" or row.is_owed
    record = None if row.copy is None else row.copy.instance
    is_lost = record is not None and store.has_lost(record.mod_revision) and entries.missing_holds(store, record.spec)
    if needs_own_correction and is_lost:
        return replace(row, lost_hold=row.copy)
    return row


def aged(row: Row, situation: Situation) -> Row:
    """Record what has run out, because a later cut or a restart starts the timers again."""
    now = situation.now
    if now >= row.lapses_s:
        row = undeclared(row, situation)
    entry = row.entry
    if entry is None:
        return row
    if expired := results.expired(row.results, entry, now):
        row = replace(row, results=row.results | expired)
    if row.is_served and not row.is_alive(now):
        row = replace(row, is_served=False)
    return row


# Changes in the store


def followed(row: Row, stored: Entry | None, reason: str, situation: Situation) -> Row:
    """Update a row from the store, except where the host knows better.

    The host knows better if the registry has lost the entry in a fault, has an older version from a backup, or still
    has what the host has removed. ``reason`` is why the store removed the instance, if the agent saw that.
    """
    store = situation.store
    if stored is None:
        return _missing(aged(row, situation), reason, situation)
    if row.is_owed and _is_overtaken(row, stored, situation):
        row = concluded(row, situation)
    is_inherited = row.history != store.history
    if is_inherited and row.copy is not None and not row.is_owed and versions.supersedes(row.copy, stored, store):
        return row
    may_report = row.has_unreported_failure and stored.is_on(situation.agent)
    if not (stored.belongs_to(situation.agent) or may_report):
        return _forgotten(row)
    if row.is_owed:
        return _based_on(row, stored, situation)
    if row.copy is None and row.is_remnant(stored, store):
        return replace(_based_on(row, stored, situation), must_remove=True, is_doubted=True)
    return _copied(row, stored, situation)


def _based_on(row: Row, stored: Entry, situation: Situation) -> Row:
    history = situation.store.history
    return replace(row, copy=stored, history=history, created=stored.created, location=stored.location, undo=None)


def _forgotten(row: Row) -> Row:
    return Row(row.name, proof=row.proof, is_awaited=row.is_awaited, lost_hold=row.lost_hold)


def _is_overtaken(row: Row, stored: Entry, situation: Situation) -> bool:
    """Return whether the cluster has committed another registration than the one that the host's write is based on."""
    if row.sent is not None and versions.is_same_service(row.sent, stored):
        return False
    if row.history != situation.store.history:
        return not stored.is_from_backup(situation.store)
    if row.is_withdrawn:
        return stored.created > row.created
    if row.copy is None or not versions.is_same_registration(row.copy, stored):
        return True
    if row.is_status and versions.has_changed_back(row.copy, stored):
        return True
    # A process that has stopped stays stopped, even if its last report arrives late.
    return not row.must_remove and not versions.has_same_reports(row.copy, stored)


def concluded(row: Row, situation: Situation) -> Row:
    """End a write, because the cluster has committed it or a later one. Its entry stands in for the stored one."""
    after = replace(_without_declared(row), must_remove=False, history=situation.store.history, stored_s=situation.now)
    if row.declared is None:
        return _with_results(after, row, situation)
    return replace(after, copy=row.declared, proof=row.write_proof)


def _missing(row: Row, reason: str, situation: Situation) -> Row:
    if row.own_removal == "sent":  # its departure must not count against a successor
        row = replace(row, own_removal="", revision=situation.store.revision + 1)
    if row.must_remove:
        # With a successor, removing a missing instance would hide whether an operator has deregistered it.
        must_take_back_loss = row.stop is not None and row.declared is None
        return row if must_take_back_loss else replace(row, copy=None, must_remove=False, stop=None)
    if row.copy is None or row.declared is not None:
        return row
    if _outlasts_removal(row, reason, is_inherited=row.history != situation.store.history):
        return doubted(row, situation.now)
    return _removed(row, is_undoable=reason in DEREGISTERED)


def _outlasts_removal(row: Row, reason: str, *, is_inherited: bool) -> bool:
    """Return whether the host may still have an entry that the store lacks."""
    if row.name.kind == "check":
        return is_inherited
    if reason not in ("", *INVOLUNTARY):
        return False
    statuses = {result.status for result in row.results.values()}
    passes_here = bool(statuses) and "critical" not in statuses
    return row.is_doubted or passes_here


def _removed(row: Row, *, is_undoable: bool) -> Row:
    """Keep only what identifies the copy. An entry from a service file needs not even that: the file decides."""
    if row.copy is not None and row.copy.is_from_file:
        return _forgotten(row)
    undo = _undo_of(row.copy) if is_undoable and not row.is_stopped else None
    return replace(_without_evidence(_without_declared(row)), copy=None, undo=undo, results={})


def _undo_of(copy: Entry | None) -> Entry | None:
    """Return what a restore may bring back of an entry that another host has deregistered.

    Its drains have ended with it. If they came back, they would keep its successor out of service.
    """
    if copy is None or copy.instance is None:
        return copy
    spec = copy.instance.spec
    own = holds.own(spec)
    if own.status == "draining" and own.status_is_reported:  # its client was shutting down, so that was no mistake
        return None
    if spec.declared is None:
        return copy
    intent = holds.Intent(spec.declared.holds, spec.weight).without(*holds.DRAINS)
    undrained = holds.served(spec, intent, is_inactive=spec.is_inactive)
    return replace(copy, instance=replace(copy.instance, spec=undrained))


def _copied(row: Row, stored: Entry, situation: Situation) -> Row:
    """Copy a stored entry. Keep the host's results that the registry may lack, and a proof that still covers it."""
    old = row.copy
    own = results.carried_over(row.results, old, stored)
    merged = results.of(stored, situation.agent, situation.now)
    for id, new in merged.items():
        merged[id] = _merged_result(row, stored, own.get(id), new, situation)
    is_covered = row.is_awaited or (old is not None and versions.has_same_target(old, stored))
    proof = situation.or_default(row.proof if is_covered else NO_PROOF)
    row = replace(_based_on(row, stored, situation), results=merged, proof=proof, is_stopped=False)

    if not situation.in_contact:
        row = doubted(row, situation.now)
    if old is None or old.lease != stored.lease:  # it is another client's, possibly from just before a crash
        row = _distrusted_at_start(_without_evidence(row), situation)
    return row


def _merged_result(row: Row, stored: Entry, own: Result | None, new: Result, situation: Situation) -> Result:
    """Choose between the host's result for a check and the registry's."""
    if own is None:
        return results.unproven(new, situation.now) if situation.was_absent else new
    is_inherited = row.history != situation.store.history
    is_new_failure = new.status == "critical" and new.output != EXPIRED and new.revision != own.revision
    if is_new_failure and new.ttl_s and stored.has_cluster_wide_id and not is_inherited:
        return new  # its client has reported that through another agent, possibly later than here

    own = results.continued(own, new)
    if own.status == new.status:
        return own
    backup_lacks_report = is_inherited and own.ttl_s > 0 and own.output != UNPROVEN
    if backup_lacks_report:
        return replace(own, source="pending")
    return own if own.source == "pending" or row.is_doubted else new


# What the host's clients and checks say


def with_result(row: Row, id: str, status: CheckStatus, output: str, source: Source, at_s: float) -> Row:
    """Note a probe or a report, unless a later one has overtaken it."""
    old = row.results[id]
    if old.heard_s > at_s:
        return row
    result = replace(old, status=status, output=output, source=source, at_s=at_s, heard_s=at_s)
    return replace(row, results=row.results | {id: result})


def renewed(row: Row, lease: int, sent_s: float, situation: Situation) -> Row | None:
    """Note that a client tries to renew a lease, or return ``None`` if that says nothing about this row.

    Args:
        lease: 0 if the client names none.
        sent_s: when the request began.
    """
    if not row.is_doubted or sent_s <= row.changed_s:
        return None
    names_stopped = row.entry is None and row.copy is not None and 0 != lease == row.copy.lease
    if names_stopped:  # that process runs after all
        row = unwritten(row, situation)
    if row.entry is None or lease not in (0, row.entry.lease):
        return None
    is_served = row.is_served or not situation.in_contact
    return replace(_without_evidence(row), renewed_s=situation.now, is_served=is_served)


def registered(row: Row, proof: Proof, sent_s: float, situation: Situation) -> Row:
    """Note a registration that the registry has acknowledged. It replaces what the host had asked for before."""
    if row.is_owed and row.changed_s <= sent_s:
        row = concluded(row, situation)
    if row.copy is None:  # what the store gets next is no remnant
        row = replace(row, created=0, undo=None)
    return replace(row, history=situation.store.history, proof=proof, is_awaited=True, own_removal="")


def written(before: Row, after: Row, proof: Proof, sent_s: float, situation: Situation) -> Row:
    """Note a request that the registry could not be given. :mod:`.commands` has worked out ``after`` from it."""
    row = replace(_without_evidence(after), is_doubted=True, write_proof=proof, changed_s=sent_s, lapses_s=FOREVER)
    row = replace(row, undo=None)  # the host's own word replaces another host's removal
    row = _with_results(row, doubted(replace(before, results=after.results), situation.now), situation)
    declared = row.declared
    if declared is None:  # even if the cluster refuses the removal, another container may have the address
        return replace(row, is_distrusted=row.is_container)
    if row.sent is None and declared.service is not None and declared.service.local:
        row = replace(row, sent=declared)
    return replace(row, renewed_s=situation.now, is_served=True)


def withdrawn(row: Row) -> Row:
    """Return what a Consul deregistration asks for. The agent responds with 200, so it outlasts the client's token."""
    row = replace(_without_declared(row), must_remove=True, is_stopped=True)
    checks = () if row.copy is None else row.copy.checks
    if row.location is not None and any(check.deregister_after_ms for check in checks):
        return replace(row, stop=Deregister(*row.location, planned=True))  # the cluster may reap it first
    return row


def undeclared(row: Row, situation: Situation) -> Row:
    """Drop the declared entry, and keep a removal that precedes it."""
    return _with_results(_without_declared(row), row, situation)


def unwritten(row: Row, situation: Situation) -> Row:
    """Drop the declared entry and the removal, because their client has no right to them."""
    if row.is_withdrawn or not row.must_remove:
        return replace(undeclared(row, situation), stop=None, write_proof=NO_PROOF, sent=None)
    after = replace(_without_evidence(_without_declared(row)), must_remove=False)
    return distrusted(_with_results(after, row, situation), situation.now)


# In contact


def reviewed(row: Row, stored: Entry | None, node_checks: Sequence[CheckRecord], situation: Situation) -> Row:
    """End the doubt about a row for which no correction is due, once there is nothing left to wait for."""
    now = situation.now
    entry = row.entry
    if entry is None:
        return replace(row, is_doubted=False)
    if row.is_left_to_client and stored is not None:
        return replace(row, lapses_s=min(row.lapses_s, now + REPEAT_S))
    if row.declared is None and stored is not None:
        return row if _may_still_fail(row, entry, situation) else _settled(row, entry, node_checks, situation)

    if entry.is_from_file:  # the files register it, if they still define it
        is_given_up = row.declared is None and now >= situation.contact_s + SETTLE_S
    else:
        last_chance_s = max(situation.contact_s + IN_FLIGHT_S, situation.resumed_s + entry.ttl_ms / 1000)
        is_given_up = not row.is_alive(now) and now >= last_chance_s
    if not is_given_up:
        return row
    return _removed(row, is_undoable=False) if row.declared is None else undeclared(row, situation)


def _may_still_fail(row: Row, entry: Entry, situation: Situation) -> bool:
    """Return whether the registry may still take out an entry because of the time without contact.

    Its lease may expire for the heartbeats that failed, and a node that took over its checks may report late.
    """
    now = situation.now
    clear_s = situation.contact_s + IN_FLIGHT_S
    if not entry.is_renewed_by_client:
        return NATIVE in row.results and now < clear_s
    if row.is_presumed:  # its client may have moved to another agent meanwhile
        return now < situation.contact_s + REPEAT_S
    if row.is_distrusted:  # its removal may still be under way
        clear_s = max(clear_s, row.changed_s)
    return row.renewed_s < clear_s and now < clear_s + entry.ttl_ms / 1000


def _settled(row: Row, entry: Entry, node_checks: Sequence[CheckRecord], situation: Situation) -> Row:
    """End a doubt once the store agrees with the host's checks, or has had enough time to."""
    agreeing = {id: result for id, result in row.results.items() if result.status == result.stored}
    taken = results.of(entry, situation.agent, situation.now) | agreeing
    # No report is due, so a TTL check takes the stored result.
    probes_agree = all(result.ttl_s or id in agreeing for id, result in row.results.items())
    status_agrees = results.applied(entry, taken, node_checks).status == entry.status
    is_overdue = situation.now >= max(situation.contact_s, row.stored_s) + SETTLE_S
    if is_overdue or (probes_agree and status_agrees):
        return replace(_without_evidence(row), results=taken, is_doubted=False, own_removal="")
    return row


def sending(row: Row, correction: Correction, *, is_stale: bool) -> Row:
    """Note a correction before it is sent, because the cluster may commit it although its receipt gets lost.

    Args:
        is_stale: the store may be outdated, so its revision says nothing about that of a removal.
    """
    if correction.action == "remove" and not is_stale:
        return replace(row, own_removal="sent")
    if correction.action == "restore" and row.sent is not None:
        return replace(row, sent=row.declared)
    return row


def corrected(
    row: Row, planned: Row, correction: Correction, outcome: Outcome | None, sent_s: float, situation: Situation
) -> Row:
    """Note that the cluster has applied, overruled or refused (``None``) a correction that was due for ``planned``."""
    if correction.action == "hold":
        return replace(row, lost_hold=None)
    if correction.action == "remove":
        if outcome == "done":
            return replace(row, stop=None, own_removal="sent")
        return replace(row, stop=None) if correction.removal else _forgotten(row)
    if row.entry is None or row.changed_s != planned.changed_s:  # a client has changed it meanwhile
        return row
    if outcome == "gone":
        return _removed(row, is_undoable=True)
    if outcome is None:
        return _forgotten(row) if row.declared is None else undeclared(row, situation)

    replaces_stored = correction.action == "restore" and correction.created != 0
    if not replaces_stored:  # a replaced entry keeps its stored results
        row = replace(row, results=row.results | _delivered(row.results, planned.results, sent_s))
    if correction.action == "report":
        return row
    if row.declared is not None:
        row = concluded(row, situation)
    stored = entries.read(situation.store, situation.agent, row.name)
    return row if stored is None else _copied(replace(row, stored_s=sent_s), stored, situation)


def _delivered(current: Results, sent: Results, sent_s: float) -> Results:
    """Return the results of TTL checks that the registry now has, unless a client has since reported others."""
    found = {}
    for id, result in current.items():
        # A report has the time at which its request began, so an earlier one may have been noted since.
        is_unchanged = id in sent and sent[id].status == result.status and result.at_s <= sent_s
        if result.ttl_s and is_unchanged:
            found[id] = replace(result, source="host" if result.status == "critical" else "replayed")
    return found
