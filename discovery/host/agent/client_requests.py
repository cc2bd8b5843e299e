"""Apply the requests of a host's clients to its record. :mod:`discovery.api.local_clients` has authorized them.

For example, an edge has lost its link to the cluster, and a local client deregisters ``web``. The registry cannot be
told, but the service must not get traffic. :func:`withdraw` notes the removal. :func:`show` takes ``web`` out of this
host's DNS, and saves the record before the client gets its response. :mod:`.corrector` delivers the removal later.

``sent_s`` is always when the request began, because a slow one must not replace a later one.
"""

import asyncio
import contextlib
from collections.abc import Callable, Iterable
from functools import partial
from typing import Final

from msgspec.structs import replace

from discovery.base.errors import NotApplied, RegistryError
from discovery.base.traffic.health import CheckStatus
from discovery.host.agent import transitions
from discovery.host.agent.entries import Location, Name
from discovery.host.agent.host import RecordKeeper
from discovery.host.agent.permission import Proof
from discovery.host.agent.results import Source
from discovery.host.agent.row import Row
from discovery.host.agent.turns import Request

RENEWAL_WAIT_S: Final = 1.0
DELIVERY_WAIT_S: Final = 3.0
DELIVERY_POLL_S: Final = 0.02


def requesting(host: RecordKeeper, name: Name) -> Request:
    """Return a context manager that holds back corrections while a client changes an entry. Enter it at once."""
    may_wait = bool(host.turns.corrections) or not host.record.in_contact
    return Request(host.turns.requests, name, partial(_wait_for_corrections, host) if may_wait else None)


async def _wait_for_corrections(host: RecordKeeper, name: Name) -> None:
    if host.may_regain_contact:  # the record must not miss the change
        await _wait(host, lambda: not host.may_regain_contact)
    if (done := host.turns.corrections.get(name)) is not None:
        await done.wait()


async def _wait(host: RecordKeeper, is_done: Callable[[], bool]) -> None:
    """Wait briefly for the reconciler to bring something about."""
    host.wake()
    deadline_s = host.clock() + DELIVERY_WAIT_S
    while not is_done() and host.clock() < deadline_s:  # noqa: ASYNC110 - no single event brings it about
        await asyncio.sleep(DELIVERY_POLL_S)


async def _wait_for_correction(host: RecordKeeper, name: Name, is_done: Callable[[], bool]) -> None:
    """Wait briefly for the correction of an entry, which goes ahead of those for which nobody waits."""
    host.awaited[name] = None
    try:
        await _wait(host, is_done)
    finally:
        host.awaited.pop(name, None)


def vouch(host: RecordKeeper, name: Name, token: str, *, is_own_client: bool) -> None:
    """Make a token with which a client may change an entry the proof of that entry.

    A valid proof stays if the client may be an operator, or if an undelivered registration depends on it.
    """
    row = host.record.rows.get(name)
    if row is None or row.entry is None or row.entry_proof.has_token(token):
        return
    proof = host.proofs.of(token)
    may_replace = (is_own_client and row.declared is None) or not host.proofs.is_valid(row.entry_proof)
    if may_replace and proof is not row.entry_proof:
        host.record.put(replace(row, proof=proof) if row.declared is None else replace(row, write_proof=proof))
        host.changed()


# Registrations and deregistrations that the cluster has answered


async def registered(host: RecordKeeper, names: Iterable[Name], token: str, sent_s: float) -> None:
    """Note registrations that the registry has acknowledged, and save what a crash must not lose.

    A node finds the entries again in its log, but not their proofs. Only a heartbeat would bring those again.
    """
    record = host.record
    situation = host.situation()
    is_stale = not record.in_contact and host.is_stale
    must_save = host.is_edge
    for name in names:
        if name in record.rows or record.has_room:
            record.registered(name, host.proofs.of(token), sent_s, situation, is_stale=is_stale)
            entry = record.row(name).entry
            if entry is not None and situation.store.token_table and not entry.is_renewed_by_client:
                must_save = True
    host.changed()
    if must_save:
        await host.request_vouchers()
        await host.saver.save_changes()


def deregistered(host: RecordKeeper, name: Name, *, is_unanswered: bool) -> None:
    """Note that a local client has asked for the removal of an entry, which no restore may then undo.

    Args:
        is_unanswered: the request was sent before the agent noticed an outage, and may have been committed.
    """
    if (row := host.record.rows.get(name)) is not None:
        own_removal = row.own_removal or ("unanswered" if is_unanswered else "")
        host.record.put(replace(row, is_stopped=True, undo=None, own_removal=own_removal))
        host.changed()


def removal_accepted(host: RecordKeeper, name: Name, *, keeps_stop: bool) -> None:
    """Note that the cluster has applied a deregistration that the host also owes it.

    Args:
        keeps_stop: the request named no lease. If the instance had expired, its loss has yet to be taken back.
    """
    record = host.record
    row = record.row(name)
    if row.is_owed:
        record.put(replace(row, own_removal="sent", stop=row.stop if keeps_stop else None))
        record.refresh(name, host.situation())
        host.publisher.publish()


def write_answered(host: RecordKeeper, name: Name, sent_s: float, *, is_removal: bool, is_accepted: bool) -> None:
    """End what a request has asked the host for, because the cluster has refused it, or has accepted its entry."""
    record = host.record
    row = record.row(name)
    situation = host.situation()
    if not row.is_owed or row.changed_s != sent_s:
        return
    if not is_accepted:
        record.put(transitions.unwritten(row, situation) if is_removal else transitions.undeclared(row, situation))
    elif not host.is_lagging_edge:  # otherwise the store does not show it yet
        record.put(transitions.concluded(row, situation))
        record.refresh(name, situation)
    host.publisher.publish()


# Writes that the host takes in place of the cluster


def declare(host: RecordKeeper, before: Row, after: Row, proof: Proof, sent_s: float) -> bool:
    """Record a write that :mod:`.commands` has worked out, and return whether it counts. Then call :func:`show`."""
    if host.is_duplicate() or not _takes(host, before, after, sent_s):
        return False
    host.record.put(transitions.written(before, after, proof, sent_s, host.situation()))
    return True


def _takes(host: RecordKeeper, before: Row, after: Row, sent_s: float) -> bool:
    """Return whether a write may count. A stop or a status adds no address, so it has fewer conditions."""
    is_stop = after.declared is None
    adds_nothing = is_stop or after.is_status
    if not (adds_nothing or host.is_registered):
        return False
    if before.is_owed:
        return sent_s >= before.changed_s
    if not is_stop and host.record.row(before.name).is_vacant and not host.record.has_room:
        return False
    if not adds_nothing:
        return host.is_cut_off
    # A container's address may be reused before the agent notices an outage.
    return host.is_stale or (is_stop and after.is_container)


async def show(host: RecordKeeper) -> int:
    """Show the changes in the record at once, and save them. Return the version of the record that has them."""
    version = host.record.version
    if host.record.changed:  # every client repeats its request
        host.publisher.publish()
    host.changed()
    await host.saver.save_changes()
    return version


def withdraw(host: RecordKeeper, name: Name, token: str, sent_s: float) -> None:
    """Accept the deregistration of a Consul service. Then call :func:`show`."""
    before = host.draft(name)
    if sent_s >= before.changed_s:
        after = transitions.withdrawn(before)
        host.record.put(transitions.written(before, after, host.proofs.of(token), sent_s, host.situation()))


async def finish_removal(host: RecordKeeper, name: Name) -> None:
    """Wait until a pending deregistration of an entry is delivered. Raises NotApplied.

    Call this before registering the entry again, so that the two reach the registry in the client's order.
    """
    await _wait(host, lambda: not host.record.row(name).is_withdrawn)
    if host.record.row(name).is_withdrawn:
        raise NotApplied(f"this agent has not delivered the earlier deregistration of {name} yet; retry")


async def finish_delivery(host: RecordKeeper, name: Name) -> None:
    """Wait until the registry has all that the host has accepted for an entry. Raises NotApplied."""
    await _wait_for_correction(host, name, lambda: not host.record.row(name).is_owed)
    if host.record.row(name).is_owed:
        raise NotApplied(f"this agent has not delivered the earlier change of {name} yet; retry")


# TTL reports


def _is_behind(host: RecordKeeper, row: Row) -> bool:
    """Return whether the registry lacks an entry or an earlier report for it."""
    if row.entry is None:
        return False
    is_inherited = row.history != host.store.history
    return is_inherited or row.is_owed or any(result.source == "pending" for result in row.results.values())


def must_queue(host: RecordKeeper, row: Row) -> bool:
    """Return whether the agent must accept a TTL report itself, and deliver it later.

    That is so if the registry is out of reach, or if the report could overtake a correction of its entry.
    """
    is_behind = _is_behind(host, row) and not host.is_lagging_edge  # such an edge sends no corrections
    return host.is_cut_off or row.name in host.turns.corrections or is_behind


def report(
    host: RecordKeeper, id: str, status: CheckStatus, output: str, source: Source, token: str, sent_s: float
) -> None:
    """Note a report for a TTL check, which the registry has acknowledged (``host``) or lacks (``pending``)."""
    if (row := host.record.with_ttl_check(id)) is None:
        return
    host.record.put(transitions.with_result(row, id, status, output, source, sent_s))
    vouch(host, row.name, token, is_own_client=True)
    if host.record.changed:
        host.publisher.publish()


async def accept_report(
    host: RecordKeeper, id: str, status: CheckStatus, output: str, token: str, sent_s: float
) -> bool:
    """Accept a TTL report in place of the registry, save it, and wait briefly for its delivery.

    Return false if the check no longer exists. Raises OutcomeUnknown if the report is neither delivered nor saved.
    """
    row = host.record.with_ttl_check(id)
    if row is None:
        return False

    def is_delivered() -> bool:
        return not _is_behind(host, host.record.row(row.name))

    report(host, id, status, output, "pending", token, sent_s)
    version = await show(host)
    if status != "critical" and host.is_cut_off:
        await _renew_check(host, row, id)
    await _wait_for_correction(host, row.name, lambda: is_delivered() or host.is_cut_off)
    if not is_delivered():
        host.saver.require_saved(version)
    return host.record.with_ttl_check(id) is not None


async def _renew_check(host: RecordKeeper, row: Row, id: str) -> None:
    """Try to restart the TTL of a check. A node that has lost only its link to the leader can still do that."""
    checks = () if row.copy is None else row.copy.checks
    if lease := {check.id: check.lease for check in checks}.get(id):
        with contextlib.suppress(RegistryError, TimeoutError):
            async with asyncio.timeout(RENEWAL_WAIT_S):
                await host.state.renew_lease(lease)


# Heartbeats


def renewing(host: RecordKeeper, name: Name, lease: int, token: str, sent_s: float) -> bool:
    """Note that a client tries to renew a lease. Return whether its instance may be restored."""
    row = transitions.renewed(host.record.row(name), lease, sent_s, host.situation())
    if row is None:
        return False
    host.record.put(row)
    vouch(host, name, token, is_own_client=True)
    host.changed()
    return True


async def wait_restored(host: RecordKeeper, location: Location) -> bool:
    """Wait briefly for an instance to be restored. Return false if the agent has given it up."""
    name = Name.of_instance(*location)

    def is_kept() -> bool:
        return host.record.row(name).entry is not None

    def is_back() -> bool:
        return host.record.in_contact and host.store.instance(*location) is not None

    await _wait_for_correction(host, name, lambda: is_back() or not is_kept())
    return is_kept()
