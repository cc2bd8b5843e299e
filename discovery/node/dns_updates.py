"""Dynamic updates of DNS clients in the node process: one message, one command, one answer.

The signature was checked by the DNS worker that took the message. It is also what makes a message one: a repetition, by
a client that has heard nothing or by somebody who has listened, changes nothing and gets the answer of the first, on
every node, for longer than a signature holds.
"""

from __future__ import annotations

import asyncio
import hashlib
import logging
from typing import Final

from discovery import limits
from discovery.command import Command, Guarded, Idempotency, Txn, Written
from discovery.core import feature_levels
from discovery.dns.primary import records, update
from discovery.dns.protocol import codes
from discovery.dns.zone.settings import Settings
from discovery.errors import ClientError, PreconditionFailed, RegistryError
from discovery.feed import frames
from discovery.feed.connection import WorkerConnection
from discovery.registry.service import Registry

logger: Final = logging.getLogger(__name__)

ATTEMPTS_MAX: Final = 8
_NO_OP: Final = Txn((), (), ())


class UpdateHandler:
    """Applies updates through the registry.

    Args:
        registry: of this node.
        zone: in text.
        settings: of the DNS server.
    """

    def __init__(self, registry: Registry, zone: str, settings: Settings) -> None:
        self._registry = registry
        self._origin = records.transfer_origin(zone, settings)
        self._running: set[asyncio.Task[None]] = set()
        self._retry_lock = asyncio.Lock()  # who got in each other's way tries again one by one, or would do so again
        self._recent_rcodes: dict[tuple[str, bytes], int] = {}  # response codes of late, by key and MAC

    def submit(self, link: WorkerConnection, frame: frames.Update) -> None:
        """Apply an update and answer the worker that sent it, later."""
        if len(self._running) >= limits.DNS_UPDATES_MAX:
            link.send(frames.Updated(frame.id, codes.SERVFAIL))
            return
        task = asyncio.get_running_loop().create_task(self._respond(link, frame))
        self._running.add(task)
        task.add_done_callback(self._running.discard)

    async def _respond(self, link: WorkerConnection, frame: frames.Update) -> None:
        rcode = self._recent_rcodes.get((frame.key, frame.mac), codes.SERVFAIL)
        try:
            if rcode == codes.SERVFAIL:
                rcode = await self.apply(frame)
                self._remember(frame, rcode)
        except Exception:
            logger.exception("a dynamic update could not be applied: a defect, report it")
        link.send(frames.Updated(frame.id, rcode))

    def _remember(self, frame: frames.Update, rcode: int) -> None:
        """What is sent again need not go through the log again: anybody who has listened can send it, and often."""
        if rcode != codes.SERVFAIL:
            self._recent_rcodes[frame.key, frame.mac] = rcode
        if len(self._recent_rcodes) > limits.DNS_UPDATES_ANSWERED_MAX:
            del self._recent_rcodes[next(iter(self._recent_rcodes))]

    async def apply(self, frame: frames.Update) -> int:
        """The response code; NOERROR only once it is committed, SERVFAIL when it is not or nobody knows."""
        try:
            rcode = await self._attempt(frame, 0)
            if rcode is None:
                async with asyncio.timeout(limits.WRITE_TIMEOUT_S), self._retry_lock:
                    rcode = await self._retry(frame)
        except ClientError as error:
            logger.info("an update of DNS client %s was refused: %s", frame.key, error.detail)
            return codes.REFUSED
        except (RegistryError, TimeoutError):
            return codes.SERVFAIL
        return rcode

    async def _retry(self, frame: frames.Update) -> int:
        for number in range(1, ATTEMPTS_MAX):
            rcode = await self._attempt(frame, number)
            if rcode is not None:
                return rcode
        return codes.SERVFAIL

    async def _attempt(self, frame: frames.Update, number: int) -> int | None:
        """Plan by the state that is, then apply if what was looked at is still as it was; ``None``: it is not.

        What is refused is written down too, as a command that does nothing: or somebody else could send it again, and
        have it applied, once its conditions hold.
        """
        request = Idempotency(f"dns:{frame.mac.hex()}:{number}", hashlib.sha256(frame.message).digest())
        await self._registry.barrier()
        refused = 0
        command: Command = _NO_OP
        try:
            command = self._plan(update.read(frame.message, self._origin.labels))
        except update.UpdateRejected as refusal:
            refused = refusal.rcode
        try:
            result = await self._registry.write(command, idempotency=request, actor=f"dns:{frame.key}")
        except PreconditionFailed:
            return None
        if not isinstance(result, Written):
            return refused or codes.REFUSED
        await self._registry.visible(result)
        return codes.NOERROR

    def _plan(self, request: update.Request) -> Command:
        """The command, which knows what it was decided by. Raises :class:`discovery.dns.primary.update.UpdateRejected`."""
        store = self._registry.store
        command = update.plan(request, self._origin, store)
        places = update.dependencies(request, self._origin, store)
        if (
            not places or self._registry.status().level < feature_levels.EXACT
        ):  # older versions guard the instance alone
            return command
        return Guarded(command, store.revision, places)
