"""Send the corrections that are due for the rows of a host, and give the rows their outcomes."""

import contextlib
import logging
from collections.abc import Iterator
from typing import Final, NamedTuple

from msgspec.structs import replace

from discovery.base.errors import ClientError, Forbidden, Unauthorized
from discovery.cluster.catalog.fields import ConsulError
from discovery.host.agent import decisions, entries, transitions
from discovery.host.agent.entries import Correction, Name, Outcome
from discovery.host.agent.host import RecordKeeper
from discovery.host.agent.permission import Credentials, Proof
from discovery.host.agent.row import NEVER, Row, Situation
from discovery.host.agent.transport import REFUSAL_RETRY_S, Transport, send_all

logger: Final = logging.getLogger(__name__)

_NO_PROOF: Final = "this agent has no proof that its client may register it"
_ACTIONS: Final = ("hold", "remove", "report", "restore")
"""The order of corrections. Those that keep traffic away come before those that attract it."""


class _Phase(NamedTuple):
    """The place of a correction in the order. A client that sends heartbeats gets errors until its instance is back."""

    action: int
    has_no_heartbeats: bool


_WAITING: Final = _Phase(_ACTIONS.index("restore"), has_no_heartbeats=False)


class Corrector:
    """The sender of one host's corrections. Each is decided just before it is sent."""

    def __init__(self, host: RecordKeeper, transport: Transport) -> None:
        self._host: Final = host
        self._record: Final = host.record
        self._transport: Final = transport
        self._over_quota: dict[Name, float] = {}  # when to send their corrections again

    async def send_due(self) -> None:
        """Regain contact if possible, and send all that is due. Raises RegistryError during an outage."""
        host = self._host
        if host.may_regain_contact:
            started_s = host.clock()
            await self._transport.catch_up()
            host.regain_contact(started_s)
        host.tick()
        if self._record.in_contact and not host.is_duplicate():
            due = sorted(self._review(host.situation()))
            host.changed()
            await send_all(self._waiting_first(due), lambda each: each[0], lambda each: self._send_due(each[1]))

    async def send_removals(self) -> None:
        """Deliver the deregistrations that the agent has accepted. Raises RegistryError during an outage.

        Call this before the agent registers, because its return could put those services back into DNS.
        """
        history = self._transport.store.history
        rows = [row for row in self._record.unsettled.values() if row.is_withdrawn and row.history == history]
        await send_all(rows, lambda row: 0, self._send_removal)

    def _review(self, situation: Situation) -> Iterator[tuple[_Phase, Name]]:
        """Yield the rows for which a correction is due, and end the doubts that need none."""
        record = self._record
        record.refill(situation)
        if not record.unsettled:
            self._over_quota.clear()
            return
        node_checks = record.node_checks(situation.store)
        for row in list(record.unsettled.values()):
            stored = entries.read(situation.store, record.agent, row.name)
            correction = decisions.due(row, stored, situation)
            if correction is None:
                record.put(transitions.reviewed(row, stored, node_checks, situation))
            elif situation.now >= self._over_quota.get(row.name, NEVER):
                yield _Phase(_ACTIONS.index(correction.action), not correction.entry.is_renewed_by_client), row.name

    def _waiting_first(self, due: list[tuple[_Phase, Name]]) -> Iterator[tuple[_Phase, Name]]:
        """Yield the due rows, and between them each one whose client has meanwhile shown that it is alive."""
        awaited = self._host.awaited
        for each in due:
            yield each
            while awaited:
                yield _WAITING, awaited.popitem()[0]

    async def _send_due(self, name: Name) -> None:
        situation = self._host.situation()
        if not situation.in_contact:
            return
        row = self._record.row(name)
        stored = entries.read(situation.store, situation.agent, name)
        if (correction := decisions.due(row, stored, situation)) is not None:
            await self._correct(row, correction)

    async def _send_removal(self, planned: Row) -> None:
        row = self._record.row(planned.name)
        if row.is_withdrawn:
            await self._correct(row, Correction("remove", row.name, row.history, row.created))

    async def _correct(self, row: Row, correction: Correction) -> None:
        """Send a correction. After a refusal the agent gives up the entry, so that its client learns of the loss."""
        host = self._host
        record = self._record
        name = row.name
        if host.turns.is_busy(name):
            return
        with host.turns.correcting(name):
            sent_s = host.situation().now
            record.put(transitions.sending(record.row(name), correction, is_stale=host.is_stale))
            outcome = await self._try(row, correction)
            situation = host.situation()
            if outcome not in ("changed", "full") and correction.history == situation.store.history:
                record.put(transitions.corrected(record.row(name), row, correction, outcome, sent_s, situation))
            record.refresh(name, situation)
            host.changed()
        if outcome == "full":
            host.dropped.add(name, "a quota is exhausted", sent_s)
            self._over_quota[name] = sent_s + REFUSAL_RETRY_S
        elif outcome == "gone" and row.declared is not None:
            host.dropped.add(name, "somebody has deregistered it during the outage", sent_s)
        elif outcome == "done" and correction.action in ("restore", "remove"):
            logger.info("%s %s to match this host", "restored" if correction.action == "restore" else "removed", name)

    async def _try(self, row: Row, correction: Correction) -> Outcome | None:
        """Return the outcome of a correction, or ``None`` if the cluster refuses it."""
        proof = self._host.proofs.or_default(row.write_proof if correction.is_declared else row.proof)
        try:
            return await self._send(correction, _credentials(correction, proof))
        except ConsulError as error:
            reason = error.text
        except ClientError as error:
            reason = _NO_PROOF if isinstance(error, Forbidden) and not proof.is_usable else error.detail
        logger.warning(
            "correction refused, leaving it to the client: cannot %s %s: %s", correction.action, row.name, reason
        )
        if correction.action != "hold":  # even then, the cluster puts back the holds that keep traffic away
            self._host.dropped.add(row.name, reason, self._host.clock())
        return None

    async def _send(self, correction: Correction, credentials: list[Credentials]) -> Outcome:
        """Try some credentials in turn. Raises the last refusal."""
        *others, last = credentials
        for token, voucher in others:
            with contextlib.suppress(Unauthorized, Forbidden):
                return await self._transport.correct(replace(correction, voucher=voucher), token)
        return await self._transport.correct(replace(correction, voucher=last.voucher), last.token)


def _credentials(correction: Correction, proof: Proof) -> list[Credentials]:
    """Return what to try for a correction. The agent's own rights suffice for what adds nothing to DNS."""
    if correction.action == "hold" or (correction.action == "restore" and correction.entry.needs_proof):
        return proof.credentials()
    if correction.removal:  # only the client may take back the loss of an instance that is gone
        return [*proof.credentials(), Credentials()]
    return [Credentials()]
