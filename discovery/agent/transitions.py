"""The states of a slot (:mod:`.slot`), and how each event changes it. Every function returns a new slot. No I/O.

- *unknown*: the record has nothing under its name.
- *agreed*: the slot follows the store.
- *doubted*: the registry may be wrong about it, after a network partition (a *cut*), a pause, a restart or a restore.
  It is *inherited* if the registry has not confirmed it since a restore, and *distrusted* if it is a container that may
  have lost its address.
- *declared*: a local client has registered or changed it, and the registry lacks that.
- *stopped*: the host no longer has it, and the registry still does.
- *removed*: neither has it. The slot remains, so that a restore does not bring it back, unless it is *undoable*.

==========  ======================================================  ==========  ==========
State       Event                                                   Next state  Correction
==========  ======================================================  ==========  ==========
unknown     its client registers it                                 agreed
unknown     its client registers it while the record is full        unknown
unknown     its client registers it during a cut                    declared    restore
agreed      its client deregisters it                               removed
agreed      another host deregisters it                             undoable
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

from __future__ import annotations

from collections.abc import Sequence
from typing import Final

from msgspec.structs import replace

from discovery.agent import entries, results, versions
from discovery.agent.entries import Correction, Entry, Outcome
from discovery.agent.permission import NO_PROOF, Proof
from discovery.agent.results import NATIVE, Result, Results, Source
from discovery.agent.slot import FOREVER, NEVER, Situation, Slot
from discovery.command import Deregister
from discovery.reserved_keys.consul_records import EXPIRED, UNPROVEN, CheckRecord
from discovery.store.tables.departures import INVOLUNTARY
from discovery.traffic.health import CheckStatus

SETTLE_S: Final = 15.0
"""How long after contact or an entry returns the host's DNS may prefer its own check results to the registry's."""
IN_FLIGHT_S: Final = 3.0
"""How long after contact returns a heartbeat that a client sent during the outage may still be under way."""
REPEAT_S: Final = 7.0
"""How long after contact returns a client may need to repeat a request, which it may then send to any agent."""
DEREGISTERED: Final = ("deregistered", "drained")
"""The reasons for a removal that say nothing about whether the service still runs."""


def tidied(slot: Slot) -> Slot:
    """Drop what is left of a write that has ended, and a proof that has no entry."""
    if slot.write_proof is not NO_PROOF and not slot.is_owed:
        slot = replace(slot, stop=None, own_removal="", write_proof=NO_PROOF, sent=None)
    if not (slot.copy or slot.undo or slot.lost_hold or slot.is_awaited):
        slot = replace(slot, proof=NO_PROOF)
    return slot


def _without_evidence(slot: Slot) -> Slot:
    return replace(slot, renewed_s=NEVER, is_served=False, is_distrusted=False, is_presumed=False)


def _without_declared(slot: Slot) -> Slot:
    return replace(slot, declared=None, is_new_process=False, is_status=False, is_conditional=False, lapses_s=FOREVER)


def _with_results(slot: Slot, before: Slot, situation: Situation) -> Slot:
    """Give a slot the results for its entry, which has replaced the one in ``before``."""
    entry = slot.entry
    if entry is None:
        return replace(slot, results={})
    found = results.of(entry, situation.agent, situation.now, "host" if slot.declared else "store")
    if slot.declared is not None and NATIVE in found:  # a client cannot say that its own checks pass
        found[NATIVE] = replace(found[NATIVE], status="critical")
    for id, own in results.carried_over(before.results, before.entry, entry).items():
        found[id] = results.continued(own, found[id])
    return replace(slot, results=found)


# Faults


def doubted(slot: Slot, now: float) -> Slot:
    """Put a slot in doubt. The registry's results were current until now, so their TTLs start now."""
    if slot.is_doubted:
        return slot
    from_store = {id: replace(result, at_s=now) for id, result in slot.results.items() if result.source == "store"}
    return replace(slot, is_doubted=True, results=slot.results | from_store)


def distrusted(slot: Slot, now: float, *, is_presumed: bool = False) -> Slot:
    """Leave a container out of the host's view until its lease is renewed. Another may have got its address."""
    if not slot.is_container or slot.is_distrusted:
        return slot
    return replace(_without_evidence(slot), is_distrusted=True, is_presumed=is_presumed, changed_s=now)


def _distrusted_at_start(slot: Slot, situation: Situation) -> Slot:
    if not situation.distrust:
        return slot
    return distrusted(slot, situation.resumed_s, is_presumed=situation.distrust == "long stop")


def restarted(slot: Slot, situation: Situation, *, is_upgrade: bool) -> Slot:
    """Continue from the disk. All timers start again.

    A live upgrade keeps the declared containers: DNS has served them throughout, and the tracker removes exited ones.
    """
    now = situation.now
    is_file = slot.declared is not None and slot.declared.is_from_file  # it may have changed
    if is_file or slot.is_left_to_client:
        slot = undeclared(slot, situation)
    timed = {id: replace(result, at_s=now, probed_revision=-1, heard_s=0.0) for id, result in slot.results.items()}
    slot = replace(slot, results=timed, is_doubted=True, is_presumed=False, changed_s=NEVER, stored_s=NEVER)
    is_served = slot.is_served and slot.declared is not None
    slot = replace(slot, is_served=is_served, renewed_s=now if is_served else NEVER)
    if slot.declared is not None and not is_upgrade:
        slot = distrusted(slot, now)
    return _distrusted_at_start(slot, situation)


def absent(slot: Slot, situation: Situation) -> Slot:
    """Forget the signs of life from before a long pause or stop. The clients could not reach the agent meanwhile."""
    if slot.is_left_to_client:
        slot = undeclared(slot, situation)
    unproven = {id: results.unproven(result, situation.now) for id, result in slot.results.items()}
    return replace(slot, results=unproven, renewed_s=NEVER, is_served=False)


def restored(slot: Slot, stored: Entry | None, situation: Situation) -> Slot:
    """Note the first contact in a new history: take back a removal from another host, and remember lost holds."""
    store = situation.store
    is_back = stored is not None and stored.belongs_to(situation.agent) and stored.is_from_backup(store)
    if slot.undo is not None and is_back:
        slot = absent(_with_results(replace(slot, copy=slot.undo, undo=None), slot, situation), situation)
    # The restoration of a Consul service brings its holds along. A native client may register at a node instead.
    needs_own_correction = slot.name.kind == "instance" or slot.is_owed
    record = None if slot.copy is None else slot.copy.instance
    is_lost = record is not None and store.has_lost(record.mod_revision) and entries.missing_holds(store, record.spec)
    if needs_own_correction and is_lost:
        return replace(slot, lost_hold=slot.copy)
    return slot


def aged(slot: Slot, situation: Situation) -> Slot:
    """Record what has run out, because a later cut or a restart starts the timers again."""
    now = situation.now
    if now >= slot.lapses_s:
        slot = undeclared(slot, situation)
    entry = slot.entry
    if entry is None:
        return slot
    if expired := results.expired(slot.results, entry, now):
        slot = replace(slot, results=slot.results | expired)
    if slot.is_served and not slot.is_alive(now):
        slot = replace(slot, is_served=False)
    return slot


# Changes in the store


def followed(slot: Slot, stored: Entry | None, reason: str, situation: Situation) -> Slot:
    """Update a slot from the store, except where the host knows better.

    The host knows better if the registry has lost the entry in a fault, has an older version from a backup, or still
    has what the host has removed. ``reason`` is why the store removed the instance, if the agent saw that.
    """
    store = situation.store
    if stored is None:
        return _missing(aged(slot, situation), reason, situation)
    if slot.is_owed and _is_overtaken(slot, stored, situation):
        slot = concluded(slot, situation)
    is_inherited = slot.history != store.history
    if is_inherited and slot.copy is not None and not slot.is_owed and versions.supersedes(slot.copy, stored, store):
        return slot
    may_report = slot.has_unreported_failure and stored.is_on(situation.agent)
    if not (stored.belongs_to(situation.agent) or may_report):
        return _forgotten(slot)
    if slot.is_owed:
        return _based_on(slot, stored, situation)
    if slot.copy is None and slot.is_remnant(stored, store):
        return replace(_based_on(slot, stored, situation), must_remove=True, is_doubted=True)
    return _copied(slot, stored, situation)


def _based_on(slot: Slot, stored: Entry, situation: Situation) -> Slot:
    history = situation.store.history
    return replace(slot, copy=stored, history=history, created=stored.created, location=stored.location, undo=None)


def _forgotten(slot: Slot) -> Slot:
    return Slot(slot.name, proof=slot.proof, is_awaited=slot.is_awaited, lost_hold=slot.lost_hold)


def _is_overtaken(slot: Slot, stored: Entry, situation: Situation) -> bool:
    """Return whether the cluster has committed another registration than the one that the host's write is based on."""
    if slot.sent is not None and versions.is_same_service(slot.sent, stored):
        return False
    if slot.history != situation.store.history:
        return not stored.is_from_backup(situation.store)
    if slot.is_withdrawn:
        return stored.created > slot.created
    if slot.copy is None or not versions.is_same_registration(slot.copy, stored):
        return True
    if slot.is_status and versions.has_changed_back(slot.copy, stored):
        return True
    # A process that has stopped stays stopped, even if its last report arrives late.
    return not slot.must_remove and not versions.has_same_reports(slot.copy, stored)


def concluded(slot: Slot, situation: Situation) -> Slot:
    """End a write, because the cluster has committed it or a later one. Its entry stands in for the stored one."""
    after = replace(_without_declared(slot), must_remove=False, history=situation.store.history, stored_s=situation.now)
    if slot.declared is None:
        return _with_results(after, slot, situation)
    return replace(after, copy=slot.declared, proof=slot.write_proof)


def _missing(slot: Slot, reason: str, situation: Situation) -> Slot:
    if slot.own_removal == "sent":  # its departure must not count against a successor
        slot = replace(slot, own_removal="", revision=situation.store.revision + 1)
    if slot.must_remove:
        # With a successor, removing a missing instance would hide whether an operator has deregistered it.
        must_take_back_loss = slot.stop is not None and slot.declared is None
        return slot if must_take_back_loss else replace(slot, copy=None, must_remove=False, stop=None)
    if slot.copy is None or slot.declared is not None:
        return slot
    if _outlasts_removal(slot, reason, is_inherited=slot.history != situation.store.history):
        return doubted(slot, situation.now)
    return _removed(slot, is_undoable=reason in DEREGISTERED)


def _outlasts_removal(slot: Slot, reason: str, *, is_inherited: bool) -> bool:
    """Return whether the host may still have an entry that the store lacks."""
    if slot.name.kind == "check":
        return is_inherited
    if reason not in ("", *INVOLUNTARY):
        return False
    statuses = {result.status for result in slot.results.values()}
    passes_here = bool(statuses) and "critical" not in statuses
    return slot.is_doubted or passes_here


def _removed(slot: Slot, *, is_undoable: bool) -> Slot:
    """Keep only what identifies the copy. An entry from a service file needs not even that: the file decides."""
    if slot.copy is not None and slot.copy.is_from_file:
        return _forgotten(slot)
    undo = slot.copy if is_undoable and not slot.is_stopped else None
    return replace(_without_evidence(_without_declared(slot)), copy=None, undo=undo, results={})


def _copied(slot: Slot, stored: Entry, situation: Situation) -> Slot:
    """Copy a stored entry. Keep the host's results that the registry may lack, and a proof that still covers it."""
    old = slot.copy
    own = results.carried_over(slot.results, old, stored)
    merged = results.of(stored, situation.agent, situation.now)
    for id, new in merged.items():
        merged[id] = _merged_result(slot, stored, own.get(id), new, situation)
    is_covered = slot.is_awaited or (old is not None and versions.has_same_target(old, stored))
    proof = situation.or_default(slot.proof if is_covered else NO_PROOF)
    slot = replace(_based_on(slot, stored, situation), results=merged, proof=proof, is_stopped=False)

    if not situation.in_contact:
        slot = doubted(slot, situation.now)
    if old is None or old.lease != stored.lease:  # it is another client's, possibly from just before a crash
        slot = _distrusted_at_start(_without_evidence(slot), situation)
    return slot


def _merged_result(slot: Slot, stored: Entry, own: Result | None, new: Result, situation: Situation) -> Result:
    """Choose between the host's result for a check and the registry's."""
    if own is None:
        return results.unproven(new, situation.now) if situation.was_absent else new
    is_inherited = slot.history != situation.store.history
    is_new_failure = new.status == "critical" and new.output != EXPIRED and new.revision != own.revision
    if is_new_failure and new.ttl_s and stored.has_cluster_wide_id and not is_inherited:
        return new  # its client has reported that through another agent, possibly later than here

    own = results.continued(own, new)
    if own.status == new.status:
        return own
    backup_lacks_report = is_inherited and own.ttl_s > 0 and own.output != UNPROVEN
    if backup_lacks_report:
        return replace(own, source="pending")
    return own if own.source == "pending" or slot.is_doubted else new


# What the host's clients and checks say


def with_result(slot: Slot, id: str, status: CheckStatus, output: str, source: Source, at_s: float) -> Slot:
    """Note a probe or a report, unless a later one has overtaken it."""
    old = slot.results[id]
    if old.heard_s > at_s:
        return slot
    result = replace(old, status=status, output=output, source=source, at_s=at_s, heard_s=at_s)
    return replace(slot, results=slot.results | {id: result})


def renewed(slot: Slot, lease: int, sent_s: float, situation: Situation) -> Slot | None:
    """Note that a client tries to renew a lease, or return ``None`` if that says nothing about this slot.

    Args:
        lease: 0 if the client names none.
        sent_s: when the request began.
    """
    if not slot.is_doubted or sent_s <= slot.changed_s:
        return None
    names_stopped = slot.entry is None and slot.copy is not None and 0 != lease == slot.copy.lease
    if names_stopped:  # that process runs after all
        slot = unwritten(slot, situation)
    if slot.entry is None or lease not in (0, slot.entry.lease):
        return None
    is_served = slot.is_served or not situation.in_contact
    return replace(_without_evidence(slot), renewed_s=situation.now, is_served=is_served)


def registered(slot: Slot, proof: Proof, sent_s: float, situation: Situation) -> Slot:
    """Note a registration that the registry has acknowledged. It replaces what the host had asked for before."""
    if slot.is_owed and slot.changed_s <= sent_s:
        slot = concluded(slot, situation)
    if slot.copy is None:  # what the store gets next is no remnant
        slot = replace(slot, created=0, undo=None)
    return replace(slot, history=situation.store.history, proof=proof, is_awaited=True, own_removal="")


def written(before: Slot, after: Slot, proof: Proof, sent_s: float, situation: Situation) -> Slot:
    """Note a request that the registry could not be given. :mod:`.commands` has worked out ``after`` from it."""
    slot = replace(_without_evidence(after), is_doubted=True, write_proof=proof, changed_s=sent_s, lapses_s=FOREVER)
    slot = replace(slot, undo=None)  # the host's own word replaces another host's removal
    slot = _with_results(slot, doubted(replace(before, results=after.results), situation.now), situation)
    declared = slot.declared
    if declared is None:  # even if the cluster refuses the removal, another container may have the address
        return replace(slot, is_distrusted=slot.is_container)
    if slot.sent is None and declared.service is not None and declared.service.local:
        slot = replace(slot, sent=declared)
    return replace(slot, renewed_s=situation.now, is_served=True)


def withdrawn(slot: Slot) -> Slot:
    """Return what a Consul deregistration asks for. The agent responds with 200, so it outlasts the client's token."""
    slot = replace(_without_declared(slot), must_remove=True, is_stopped=True)
    checks = () if slot.copy is None else slot.copy.checks
    if slot.location is not None and any(check.deregister_after_ms for check in checks):
        return replace(slot, stop=Deregister(*slot.location, planned=True))  # the cluster may reap it first
    return slot


def undeclared(slot: Slot, situation: Situation) -> Slot:
    """Drop the declared entry, and keep a removal that precedes it."""
    return _with_results(_without_declared(slot), slot, situation)


def unwritten(slot: Slot, situation: Situation) -> Slot:
    """Drop the declared entry and the removal, because their client has no right to them."""
    if slot.is_withdrawn or not slot.must_remove:
        return replace(undeclared(slot, situation), stop=None, write_proof=NO_PROOF, sent=None)
    after = replace(_without_evidence(_without_declared(slot)), must_remove=False)
    return distrusted(_with_results(after, slot, situation), situation.now)


# In contact


def reviewed(slot: Slot, stored: Entry | None, node_checks: Sequence[CheckRecord], situation: Situation) -> Slot:
    """End the doubt about a slot for which no correction is due, once there is nothing left to wait for."""
    now = situation.now
    entry = slot.entry
    if entry is None:
        return replace(slot, is_doubted=False)
    if slot.is_left_to_client and stored is not None:
        return replace(slot, lapses_s=min(slot.lapses_s, now + REPEAT_S))
    if slot.declared is None and stored is not None:
        return slot if _may_still_fail(slot, entry, situation) else _settled(slot, entry, node_checks, situation)

    if entry.is_from_file:  # the files register it, if they still define it
        is_given_up = slot.declared is None and now >= situation.contact_s + SETTLE_S
    else:
        last_chance_s = max(situation.contact_s + IN_FLIGHT_S, situation.resumed_s + entry.ttl_ms / 1000)
        is_given_up = not slot.is_alive(now) and now >= last_chance_s
    if not is_given_up:
        return slot
    return _removed(slot, is_undoable=False) if slot.declared is None else undeclared(slot, situation)


def _may_still_fail(slot: Slot, entry: Entry, situation: Situation) -> bool:
    """Return whether the registry may still take out an entry because of the time without contact.

    Its lease may expire for the heartbeats that failed, and a node that took over its checks may report late.
    """
    now = situation.now
    clear_s = situation.contact_s + IN_FLIGHT_S
    if not entry.is_renewed_by_client:
        return NATIVE in slot.results and now < clear_s
    if slot.is_presumed:  # its client may have moved to another agent meanwhile
        return now < situation.contact_s + REPEAT_S
    if slot.is_distrusted:  # its removal may still be under way
        clear_s = max(clear_s, slot.changed_s)
    return slot.renewed_s < clear_s and now < clear_s + entry.ttl_ms / 1000


def _settled(slot: Slot, entry: Entry, node_checks: Sequence[CheckRecord], situation: Situation) -> Slot:
    """End a doubt once the store agrees with the host's checks, or has had enough time to."""
    agreeing = {id: result for id, result in slot.results.items() if result.status == result.stored}
    taken = results.of(entry, situation.agent, situation.now) | agreeing
    # No report is due, so a TTL check takes the stored result.
    probes_agree = all(result.ttl_s or id in agreeing for id, result in slot.results.items())
    status_agrees = results.applied(entry, taken, node_checks).status == entry.status
    is_overdue = situation.now >= max(situation.contact_s, slot.stored_s) + SETTLE_S
    if is_overdue or (probes_agree and status_agrees):
        return replace(_without_evidence(slot), results=taken, is_doubted=False, own_removal="")
    return slot


def sending(slot: Slot, correction: Correction, *, is_stale: bool) -> Slot:
    """Note a correction before it is sent, because the cluster may commit it although its receipt gets lost.

    Args:
        is_stale: the store may be outdated, so its revision says nothing about that of a removal.
    """
    if correction.action == "remove" and not is_stale:
        return replace(slot, own_removal="sent")
    if correction.action == "restore" and slot.sent is not None:
        return replace(slot, sent=slot.declared)
    return slot


def corrected(
    slot: Slot, planned: Slot, correction: Correction, outcome: Outcome | None, sent_s: float, situation: Situation
) -> Slot:
    """Note that the cluster has applied, overruled or refused (``None``) a correction that was due for ``planned``."""
    if correction.action == "hold":
        return replace(slot, lost_hold=None)
    if correction.action == "remove":
        if outcome == "done":
            return replace(slot, stop=None, own_removal="sent")
        return replace(slot, stop=None) if correction.removal else _forgotten(slot)
    if slot.entry is None or slot.changed_s != planned.changed_s:  # a client has changed it meanwhile
        return slot
    if outcome == "gone":
        return _removed(slot, is_undoable=True)
    if outcome is None:
        return _forgotten(slot) if slot.declared is None else undeclared(slot, situation)

    replaces_stored = correction.action == "restore" and correction.created != 0
    if not replaces_stored:  # a replaced entry keeps its stored results
        slot = replace(slot, results=slot.results | _delivered(slot.results, planned.results, sent_s))
    if correction.action == "report":
        return slot
    if slot.declared is not None:
        slot = concluded(slot, situation)
    stored = entries.read(situation.store, situation.agent, slot.name)
    return slot if stored is None else _copied(replace(slot, stored_s=sent_s), stored, situation)


def _delivered(current: Results, sent: Results, sent_s: float) -> Results:
    """Return the results of TTL checks that the registry now has, unless a client has since reported others."""
    found = {}
    for id, result in current.items():
        # A report has the time at which its request began, so an earlier one may have been noted since.
        is_unchanged = id in sent and sent[id].status == result.status and result.at_s <= sent_s
        if result.ttl_s and is_unchanged:
            found[id] = replace(result, source="host" if result.status == "critical" else "replayed")
    return found
