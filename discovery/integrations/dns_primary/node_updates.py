"""Apply dynamic DNS updates (RFC 2136) in the node process. Each message becomes one command and gets one response.

The DNS worker that received the message has verified its TSIG signature. The signature also identifies the message. A
client's retransmission or an eavesdropper's replay changes nothing and gets the original response, on every node and
for longer than the signature is valid.
"""

import asyncio
import hashlib
import logging
from typing import Final

from msgspec.structs import replace

from discovery.base import limits
from discovery.base.command import Command, Guarded, Idempotency, Register, Txn, Written
from discovery.base.errors import ClientError, PreconditionFailed, RegistryError
from discovery.base.traffic import placement
from discovery.cluster.catalog.check_rules import has_checks
from discovery.cluster.feed import frames
from discovery.cluster.feed.connection import WorkerConnection
from discovery.cluster.registry.agent_directory import AgentDirectory
from discovery.cluster.registry.service import Registry
from discovery.dns.protocol import codes
from discovery.dns.zone.settings import DnsSettings
from discovery.integrations.dns_primary import records, update

logger: Final = logging.getLogger(__name__)

ATTEMPTS_MAX: Final = 8
_NO_OP: Final = Txn((), (), ())


def _log_refusal(frame: frames.Update, reason: str) -> None:
    logger.info("refused a dynamic update signed with key %s: %s", frame.key, reason)


class UpdateHandler:
    """Applies updates through the registry.

    Args:
        registry: this node's registry.
        zone: the zone name as text.
        settings: the DNS server's settings.
    """

    def __init__(self, registry: Registry, zone: str, settings: DnsSettings) -> None:
        self._registry = registry
        self._origin = records.transfer_origin(zone, settings)
        self._running: set[asyncio.Task[None]] = set()
        self._retry_lock = asyncio.Lock()  # conflicting updates retry one at a time, so that they do not conflict again
        self._recent_rcodes: dict[tuple[str, bytes], int] = {}  # by key name and MAC

    def submit(self, connection: WorkerConnection, frame: frames.Update) -> None:
        """Start applying an update. The response is sent to the worker when it completes."""
        if not self._registry.store.history or len(self._running) >= limits.DNS_UPDATES_MAX:
            connection.send(frames.Updated(frame.id, codes.SERVFAIL))
            return
        task = asyncio.get_running_loop().create_task(self._respond(connection, frame))
        self._running.add(task)
        task.add_done_callback(self._running.discard)

    async def _respond(self, connection: WorkerConnection, frame: frames.Update) -> None:
        rcode = self._recent_rcodes.get((frame.key, frame.mac), codes.SERVFAIL)
        try:
            if rcode == codes.SERVFAIL:
                rcode = await self.apply(frame)
                self._remember(frame, rcode)
        except Exception:
            logger.exception("internal error while applying a dynamic update")
        connection.send(frames.Updated(frame.id, rcode))

    def _remember(self, frame: frames.Update, rcode: int) -> None:
        """Cache the response code, so that replays do not reach the Raft log.

        Any eavesdropper can send them in bulk.
        """
        if rcode != codes.SERVFAIL:
            self._recent_rcodes[frame.key, frame.mac] = rcode
        if len(self._recent_rcodes) > limits.DNS_UPDATES_ANSWERED_MAX:
            del self._recent_rcodes[next(iter(self._recent_rcodes))]

    async def apply(self, frame: frames.Update) -> int:
        """Return the response code: NOERROR once committed, SERVFAIL after a failure or an unknown outcome."""
        try:
            rcode = await self._attempt(frame, 0)
            if rcode is None:
                async with asyncio.timeout(limits.WRITE_TIMEOUT_S), self._retry_lock:
                    rcode = await self._retry(frame)
        except ClientError as error:
            _log_refusal(frame, error.detail)
            return codes.REFUSED
        except RegistryError, TimeoutError:
            return codes.SERVFAIL
        return rcode

    async def _retry(self, frame: frames.Update) -> int:
        for attempt in range(1, ATTEMPTS_MAX):
            rcode = await self._attempt(frame, attempt)
            if rcode is not None:
                return rcode
        return codes.SERVFAIL

    async def _attempt(self, frame: frames.Update, attempt: int) -> int | None:
        """Plan the update against the current state and apply it. Return ``None`` if the records it read have changed.

        A rejected update is also recorded, as a no-op command. Otherwise an eavesdropper could replay it later, when
        its prerequisites hold.
        """
        request = Idempotency(f"dns:{frame.mac.hex()}:{attempt}", hashlib.sha256(frame.message).digest())
        await self._registry.barrier()
        rejection: update.UpdateRejected | None = None
        command: Command = _NO_OP
        try:
            command = self._plan(update.read(frame.message, self._origin.labels))
        except update.UpdateRejected as error:
            rejection = error.with_traceback(None)  # the traceback would form a cycle with this frame
        try:
            result = await self._registry.write(command, idempotency=request, actor=f"dns:{frame.key}")
        except PreconditionFailed:
            return None
        if not isinstance(result, Written):
            if isinstance(rejection, update.UpdateRefused):
                _log_refusal(frame, rejection.reason)
            return codes.REFUSED if rejection is None else rejection.rcode
        await self._registry.visible(result)
        return codes.NOERROR

    def _plan(self, request: update.Request) -> Command:
        """Return the update's command, guarded by the records it depends on.

        Raises UpdateRejected if the update is invalid or its prerequisites fail.
        """
        store = self._registry.store
        command = update.plan(request, self._origin, store, lambda spec: has_checks(store, spec))
        if isinstance(command, Register):
            command = replace(
                command, instance=placement.by_address(command.instance, AgentDirectory.of(self._registry))
            )
        dependencies = update.dependencies(request, self._origin, store)
        if not dependencies:
            return command
        return Guarded(command, store.revision, dependencies)
