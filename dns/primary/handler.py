"""Messages with a signature in a worker: who has a key gets signed answers, and the zone as a whole.

No sockets of its own. The responder refuses every message that its fast ways do not know; where keys are configured the
refusal comes here first. A transfer is sent over the connection that asked for it, in slices of about a millisecond
between which everybody else is answered.
"""

from __future__ import annotations

import logging
import struct
from collections import deque
from collections.abc import Callable, Collection, Iterator, Mapping
from typing import Final, Protocol

from discovery import limits
from discovery.dns.forward import handler
from discovery.dns.primary import records, transfer
from discovery.dns.primary.journal import JournalOverrun, JournaledZone
from discovery.dns.protocol import codes, edns, name, tsig
from discovery.dns.protocol import message as wire
from discovery.dns.protocol.message import Query
from discovery.dns.protocol.sections import Response
from discovery.dns.protocol.tsig import Signer
from discovery.dns.server.responder import Responder
from discovery.dns.transport.tcp import ReplyChannel, Connection
from discovery.dns.zone.catalog import Origin, Zone
from discovery.security.tsig_keyfile import Key

log: Final = logging.getLogger(__name__)

SLICE_S: Final = 0.001
_STEPS_PER_CLOCK_CHECK: Final = 8
_TRANSFER_TYPES: Final = frozenset({codes.AXFR, codes.IXFR})
_QR_OPCODE_MASK: Final = 0xF8  # of the third byte: QR and opcode
_UPDATE: Final = 5 << 3
Send = Callable[[bytes], None]
UpdateCallback = Callable[[bytes, bytes, str, Callable[[int], None]], None]
"""Takes a message without its signature, the signature's MAC, the key's name, and who is told the response code."""


class FallbackHandler(Protocol):
    """Who else answers what the responder does not, see :class:`discovery.dns.forward.handler.ForwardHandler`."""

    def handle(self, packet: bytes, host: str, send: Send, idle_s: float | None) -> bytes | None:
        """The reply to a message; ``b""``: it comes by ``send``; ``None``: there is none."""


class ActiveTransfer:
    """A transfer under way."""

    def __init__(self, messages: Iterator[bytes | None], signer: Signer) -> None:
        self.messages = messages
        self.signer = signer
        self.connection: Connection | None = None

    @property
    def is_abandoned(self) -> bool:
        """Whether nobody waits for it any more."""
        return self.connection is None or self.connection.sock.fileno() < 0


class TsigHandler:
    """Answers signed messages for a responder.

    Args:
        responder: whose refusals come here from now on.
        keys: of those who may ask.
        name: of the zone, in text.
        zone: is there once it is known, for whatever network the client is on.
        clock: monotonic seconds.
        wall_clock: Unix seconds.
        others: take other messages that the responder leaves unanswered.
        update: takes dynamic updates.
        writers: names of the keys whose holders may send these; none: nobody may, and they are not known here.

    Attributes:
        refused: signatures that did not hold.
        transfers: that were begun.
    """

    def __init__(
        self,
        responder: Responder,
        keys: Mapping[str, Key],
        name: str,
        zone: Callable[[], Zone | None],
        clock: Callable[[], float],
        wall_clock: Callable[[], float],
        fallback: FallbackHandler | None = None,
        update: UpdateCallback | None = None,
        writers: Collection[str] = (),
    ) -> None:
        self.refused = 0
        self.transfers = 0
        self.responder = responder
        self._keys = tsig.Keys(keys)
        self._origin: Origin = records.transfer_origin(name, responder.settings)
        self._zone = zone
        self._clock = clock
        self._wall_clock = wall_clock
        self._fallback = fallback
        self._update = update if writers else None
        self._writers = frozenset(key.removesuffix(".").lower() for key in writers)
        self._starting: ActiveTransfer | None = None
        self._active: deque[ActiveTransfer] = deque()
        responder.on_rejected, responder.tsig_enabled = self.handle_rejected, True

    def set_keys(self, keys: Mapping[str, Key]) -> None:
        """Let these be the keys from now on."""
        self._keys = tsig.Keys(keys)

    def handle_rejected(self, packet: bytes, rcode: int, idle_s: float | None) -> bytes | None:
        """Answer what the responder would refuse with ``rcode``.

        Args:
            idle_s: of a TCP connection; ``None``: a datagram.

        Returns:
            ``None`` when there is no answer, or it comes by :meth:`handle_stream`.
        """
        now_s = int(self._wall_clock())
        try:
            record = tsig.split(packet)
            if record is None:
                is_update = self._update is not None and _is_update(packet)
                return self.responder.error_response(packet, codes.REFUSED if is_update else rcode, idle_s)
            signer = self._keys.verify(record, now_s)
        except tsig.MalformedTsig:
            return self.responder.error_response(packet, codes.FORMERR if rcode == codes.NOTAUTH else rcode, idle_s)
        except tsig.VerificationFailed as refused:
            self.refused += 1
            refusal = self._error_with_question(refused.signer.request.message, codes.NOTAUTH, idle_s)
            return refused.signer.sign(refusal, now_s, refused.error)
        if self._update is not None and _is_update(packet):
            if self._may_write(signer):
                return None
            return signer.sign(self.responder.error_response(record.message, codes.REFUSED, idle_s), now_s)
        reply = self._handle_verified(record.message, signer, idle_s)
        return None if reply is None else signer.sign(reply, now_s)

    def _handle_verified(self, message: bytes, signer: Signer, idle_s: float | None) -> bytes | None:
        """The answer to a message whose signature holds, to be signed."""
        try:
            query = wire.read(message)
        except wire.QueryRejected as refused:
            return self.responder.error_response(message, refused.rcode, idle_s)
        if query is None:
            return None
        if query.rtype in _TRANSFER_TYPES and query.rclass == codes.IN:
            return self._start_transfer(query, message, signer, idle_s)
        return self.responder.respond_locally(query, idle_s, signer.size)

    def _error_with_question(self, message: bytes, rcode: int, idle_s: float | None) -> bytes:
        """A refusal that repeats the question, as far as it is legible."""
        try:
            query = wire.read(message)
        except wire.QueryRejected:
            query = None
        if query is None:
            return self.responder.error_response(message, rcode, idle_s)
        return self.responder.encode(query, Response(rcode=rcode, authoritative=False))

    # Dynamic updates

    def handle(self, packet: bytes, host: str, send: Send, idle_s: float | None) -> bytes | None:
        """The reply to a message that the responder left unanswered; ``b""``: it comes by ``send``; ``None``: none."""
        if self._update is None or not _is_update(packet):
            return None if self._fallback is None else self._fallback.handle(packet, host, send, idle_s)
        now_s = int(self._wall_clock())
        try:
            record = tsig.split(packet)
            if record is None:
                return None
            signer = self._keys.verify(record, now_s)
        except (tsig.MalformedTsig, tsig.VerificationFailed):  # it was good a moment ago
            return None
        if not self._may_write(signer):
            return None
        message, key = record.message, signer.key
        at_once: list[bytes] = []
        deliver = at_once.append

        def told(rcode: int) -> None:
            deliver(packet[:2] + signer.sign(self._update_response(message, rcode), now_s)[2:])

        self._update(message, record.mac, key.name if key is not None else "", told)
        deliver = send
        return at_once[0] if at_once else b""

    def _may_write(self, signer: Signer) -> bool:
        return signer.key is not None and signer.key.name in self._writers

    def _update_response(self, message: bytes, rcode: int) -> bytes:
        """A header with the response code, and an OPT record for who sent one."""
        self.responder.responses[rcode] += 1
        asked = wire.find_opt(message)
        opt = b"" if asked is None else edns.write(self.responder.settings.udp_max, rcode, asked.dnssec_ok, None)
        return wire.error_response(message, rcode, opt)

    # Transfers

    def _start_transfer(self, query: Query, message: bytes, signer: Signer, idle_s: float | None) -> bytes | None:
        """Begin a transfer.

        1. of our zone only (RFC 5936 section 2.2.1);
        2. by TCP only; IXFR by UDP gets our SOA, by which the client sees whether to come again (RFC 1995 section 2);
        3. so many at once.
        """
        query.idle_s = idle_s
        zone = self._zone()
        if query.labels != self._origin.labels:  # 1
            return self._error(query, codes.NOTAUTH)
        if not isinstance(zone, JournaledZone):
            return self._error(query, codes.SERVFAIL)
        serial = _ixfr_serial(message, len(query.question)) if query.rtype == codes.IXFR else None
        if query.rtype == codes.IXFR and serial is None:
            return self._error(query, codes.FORMERR)
        same = serial is not None and transfer.full_serial(zone, serial) == zone.serial
        if same or (idle_s is None and serial is not None):  # 2
            return self.responder.encode(query, Response(answer=[transfer.soa(self._origin, zone.serial)]))
        if idle_s is None:
            return self._error(query, codes.REFUSED)
        if len(self._active) >= limits.DNS_TRANSFERS_MAX:  # 3
            return self._error(query, codes.SERVFAIL)
        since = None if serial is None else transfer.full_serial(zone, serial)
        sets = transfer.axfr(zone, self._origin) if since is None else transfer.ixfr(zone, self._origin, since)
        self._starting = ActiveTransfer(transfer.messages(query, sets), signer)
        return None

    def _error(self, query: Query, rcode: int) -> bytes:
        return self.responder.encode(query, Response(rcode=rcode, authoritative=False))

    def handle_stream(self, message: bytes, asker: ReplyChannel) -> bool:
        """Whether the answer to a message, which the responder left unanswered just now, will come."""
        begun, self._starting = self._starting, None
        if begun is None or not isinstance(asker, Connection):  # nobody else can be sent several messages
            return handler.handle_stream_message(self, message, asker)
        self.responder.dropped -= 1
        begun.connection = asker
        self._active.append(begun)
        self.transfers += 1
        return True

    @property
    def pending(self) -> bool:
        """Whether a transfer can go on at once."""
        return any(one.is_abandoned or (one.connection and one.connection.has_capacity()) for one in self._active)

    def work(self, slice_s: float = SLICE_S) -> None:
        """Go on with one transfer for about ``slice_s`` seconds; the next time it is another's turn."""
        end = self._clock() + slice_s
        for _ in range(len(self._active)):
            running = self._active.popleft()
            connection = running.connection
            if connection is None or running.is_abandoned:
                continue
            if not connection.has_capacity():
                self._active.append(running)
                continue
            if self._continue_transfer(running, connection, end):
                self._active.append(running)
            return

    def _continue_transfer(self, running: ActiveTransfer, connection: Connection, end: float) -> bool:
        """Send messages until the time is up or the client has enough of them; whether any are left."""
        steps = 0
        try:
            for message in running.messages:
                if message is not None:
                    connection.push(running.signer.sign(message, int(self._wall_clock())))
                steps += 1
                if message is None and steps % _STEPS_PER_CLOCK_CHECK:
                    continue
                if running.is_abandoned or not connection.has_capacity() or self._clock() >= end:
                    return True
        except JournalOverrun:
            log.warning("a zone transfer was given up: the zone changes faster than it can be taken")
            connection.close()
            return False
        except Exception:
            log.exception("a zone transfer failed: a defect, report it")
            connection.close()
            return False
        connection.end_push()
        return False


def _is_update(packet: bytes) -> bool:
    """Whether it is a request to update, whole enough to be looked at; nobody is answered for an answer."""
    return len(packet) >= wire.HEADER_BYTES and packet[2] & _QR_OPCODE_MASK == _UPDATE


def _ixfr_serial(message: bytes, question_bytes: int) -> int | None:
    """The serial that the client of an IXFR has, from the SOA in its authority section (RFC 1995 section 3)."""
    try:
        at = name.skip(message, wire.HEADER_BYTES + question_bytes)
        rtype, _, _, _ = struct.unpack_from("!HHIH", message, at)
        at = name.skip(message, name.skip(message, at + 10))
        (serial,) = struct.unpack_from("!I", message, at)
    except (name.BadName, struct.error):
        return None
    return int(serial) if rtype == codes.SOA else None
