"""Handles TSIG-signed messages in a worker: signed queries, zone transfers and dynamic updates.

The responder, which serves ordinary queries, rejects all signed messages and all opcodes other than QUERY. If keys are
configured, it passes the rejected messages to this handler first. A transfer is sent on the connection that requested
it, in time slices of about a millisecond, so that other queries are served in between.
"""

import logging
import struct
from collections import deque
from collections.abc import Callable, Collection, Iterator, Mapping
from typing import Final, NamedTuple

from discovery.base import limits
from discovery.base.credentials.tsig_keyfile import InvalidKeyFile, Key, load
from discovery.base.system import file_changes
from discovery.dns.protocol import codes, edns, name, tsig
from discovery.dns.protocol.message import (
    HEADER_BYTES,
    Query,
    QueryRejected,
    error_response,
    find_opt,
    parse_query,
    valid_query,
)
from discovery.dns.protocol.sections import Response
from discovery.dns.protocol.tsig import Signer
from discovery.dns.server.deferred import DeferredHandler, Send, handle_stream_message
from discovery.dns.server.responder import Responder
from discovery.dns.transport.tcp import Connection, ReplyChannel
from discovery.dns.zone.origin import Origin
from discovery.dns.zone.zone import Zone
from discovery.integrations.dns_primary import records, transfer
from discovery.integrations.dns_primary.journal import JournaledZone, JournalOverrun

logger: Final = logging.getLogger(__name__)

SLICE_S: Final = 0.001
_STEPS_PER_CLOCK_CHECK: Final = 8
_QR_OPCODE_MASK: Final = 0xF8  # in the third byte of the header
_UPDATE: Final = 5 << 3
UpdateCallback = Callable[[bytes, bytes, str, Callable[[int], None]], None]
"""Takes the message without its TSIG record, the MAC, the key name, and a callback for the RCODE."""


class KeyFiles:
    """A worker's TSIG keys, which are reloaded when their files change.

    Args:
        files: paths by key name.

    Attributes:
        keys: the loaded keys by lower-case name without the final dot. If a file becomes invalid, the error is logged
            and the previous key stays in use.
    """

    def __init__(self, files: Mapping[str, str]) -> None:
        self.keys: dict[str, Key] = {}
        self._files = {name.removesuffix(".").lower(): path for name, path in files.items()}
        self._versions: dict[str, file_changes.Version | None] = {}
        self.reload()

    def reload(self) -> bool:
        """Reload the files that have changed. Return whether any key changed."""
        before = dict(self.keys)
        for key_name, path in self._files.items():
            version = file_changes.version(path)
            if key_name not in self._versions or version != self._versions[key_name]:
                self._versions[key_name] = version
                self._read(key_name, path)
        return self.keys != before

    def _read(self, name: str, path: str) -> None:
        try:
            self.keys[name] = load(name, path)
        except InvalidKeyFile as error:
            logger.error("cannot load TSIG key file", extra={"key": name, "path": path, "error": str(error)})


class ActiveTransfer(NamedTuple):
    """A zone transfer in progress."""

    messages: Iterator[bytes | None]
    signer: Signer
    connection: Connection

    @property
    def is_abandoned(self) -> bool:
        """Whether the client's connection has closed."""
        return self.connection.sock.fileno() < 0


class TsigHandler:
    """Verifies and handles signed messages on behalf of a responder.

    Args:
        responder: its rejected messages are redirected to this handler.
        keys: the TSIG keys by name.
        name: the zone name.
        zone: returns the zone without per-network filtering, or ``None`` before the first sync.
        clock: returns monotonic seconds.
        wall_clock: returns Unix seconds.
        fallback: handles the other messages to which the responder returns no response.
        update: applies a dynamic update.
        writers: names of the keys that may sign updates. If empty, UPDATE is not implemented.

    Attributes:
        refused: messages that failed TSIG verification.
        transfers: zone transfers started.
    """

    def __init__(
        self,
        responder: Responder,
        keys: Mapping[str, Key],
        name: str,
        zone: Callable[[], Zone | None],
        clock: Callable[[], float],
        wall_clock: Callable[[], float],
        fallback: DeferredHandler | None = None,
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
        self._starting: tuple[Iterator[bytes | None], Signer] | None = None  # until its connection is known
        self._active: deque[ActiveTransfer] = deque()
        responder.on_rejected = self.handle_rejected

    def set_keys(self, keys: Mapping[str, Key]) -> None:
        """Replace the TSIG keys."""
        self._keys = tsig.Keys(keys)

    def handle_rejected(self, packet: bytes, rcode: int, idle_s: float | None) -> bytes | None:
        """Handle a message that the responder would reject with ``rcode``.

        Args:
            idle_s: the idle timeout of the TCP connection, or ``None`` for UDP.

        Returns:
            The response, or ``None`` if there is none or it is deferred to :meth:`handle` or :meth:`handle_stream`.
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
        except tsig.VerificationFailed as failure:
            self.refused += 1
            error_reply = self._error_with_question(failure.signer.request.message, codes.NOTAUTH, idle_s)
            return failure.signer.sign(error_reply, now_s, failure.error)
        if self._update is not None and _is_update(packet):
            if self._may_write(signer):
                return None
            return signer.sign(self.responder.error_response(record.message, codes.REFUSED, idle_s), now_s)
        reply = self._handle_verified(record.message, signer, idle_s)
        return None if reply is None else signer.sign(reply, now_s)

    def _handle_verified(self, message: bytes, signer: Signer, idle_s: float | None) -> bytes | None:
        """Return the unsigned response to a message whose signature is valid."""
        try:
            query = parse_query(message)
        except QueryRejected as rejection:
            return self.responder.error_response(message, rejection.rcode, idle_s)
        if query is None:
            return None
        if query.rtype in codes.TRANSFER_TYPES and query.rclass == codes.IN:
            return self._start_transfer(query, message, signer, idle_s)
        return self.responder.respond_locally(query, idle_s, signer.size)

    def _error_with_question(self, message: bytes, rcode: int, idle_s: float | None) -> bytes:
        """Return an error response that repeats the question, if the question can be parsed."""
        query = valid_query(message)
        return self.responder.error_response(message, rcode, idle_s) if query is None else self._error(query, rcode)

    # Dynamic updates

    def handle(self, packet: bytes, host: str, send: Send, idle_s: float | None) -> bytes | None:
        """Handle a message that is still without a response: submit a signed update, or call the fallback.

        Returns:
            The response, ``b""`` if it will be passed to ``send``, or ``None`` if there is none.
        """
        if self._update is None or not _is_update(packet):
            return None if self._fallback is None else self._fallback.handle(packet, host, send, idle_s)
        now_s = int(self._wall_clock())
        try:
            record = tsig.split(packet)
            if record is None:
                return None
            signer = self._keys.verify(record, now_s)
        # handle_rejected accepted this signature a moment ago, so this is rare; drop the message
        except tsig.MalformedTsig, tsig.VerificationFailed:
            return None
        if not self._may_write(signer):
            return None
        message, key = record.message, signer.key
        immediate: list[bytes] = []
        deliver = immediate.append

        def on_result(rcode: int) -> None:
            deliver(packet[:2] + signer.sign(self._update_response(message, rcode), now_s)[2:])

        self._update(message, record.mac, key.name if key is not None else "", on_result)
        deliver = send
        return immediate[0] if immediate else b""

    def _may_write(self, signer: Signer) -> bool:
        return signer.key is not None and signer.key.name in self._writers

    def _update_response(self, message: bytes, rcode: int) -> bytes:
        """Return a header-only response with ``rcode``, and an OPT record if the request had one."""
        self.responder.responses[rcode] += 1
        request_edns = find_opt(message)
        opt = (
            b""
            if request_edns is None
            else edns.write(self.responder.settings.udp_size, rcode, request_edns.dnssec_ok, None)
        )
        return error_response(message, rcode, opt)

    # Transfers

    def _start_transfer(self, query: Query, message: bytes, signer: Signer, idle_s: float | None) -> bytes | None:
        """Start a zone transfer and return ``None``, or return a response that ends the request.

        1. Only the main zone can be transferred (RFC 5936 section 2.2.1).
        2. Transfers need TCP. IXFR over UDP gets the SOA, which tells the client whether to retry (RFC 1995 section 2).
        3. At most ``DNS_TRANSFERS_MAX`` transfers run at once.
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
        up_to_date = serial is not None and transfer.full_serial(zone, serial) == zone.serial
        if up_to_date or (idle_s is None and serial is not None):  # 2
            return self.responder.encode(query, Response(answer=[transfer.soa(self._origin, zone.serial)]))
        if idle_s is None:
            return self._error(query, codes.REFUSED)
        if len(self._active) >= limits.DNS_TRANSFERS_MAX:  # 3
            return self._error(query, codes.SERVFAIL)
        since = None if serial is None else transfer.full_serial(zone, serial)
        sets = transfer.axfr(zone, self._origin) if since is None else transfer.ixfr(zone, self._origin, since)
        self._starting = transfer.messages(query, sets), signer
        return None

    def _error(self, query: Query, rcode: int) -> bytes:
        return self.responder.encode(query, Response(rcode=rcode, authoritative=False))

    def handle_stream(self, message: bytes, channel: ReplyChannel) -> bool:
        """Handle a message from a connection that just got no response. Return whether one will follow."""
        starting, self._starting = self._starting, None
        if starting is None or not isinstance(channel, Connection):  # DoH allows only one response per request
            return handle_stream_message(self, message, channel)
        self.responder.dropped -= 1  # the responder counted the message as dropped when it returned no response
        self._active.append(ActiveTransfer(*starting, channel))
        self.transfers += 1
        return True

    @property
    def pending(self) -> bool:
        """Whether a transfer can make progress without waiting."""
        return any(active.is_abandoned or active.connection.has_capacity() for active in self._active)

    def work(self) -> None:
        """Continue one transfer for about :data:`SLICE_S`. Successive calls take the transfers in turn."""
        end = self._clock() + SLICE_S
        for _ in range(len(self._active)):
            active = self._active.popleft()
            if active.is_abandoned:
                continue
            if not active.connection.has_capacity():
                self._active.append(active)
                continue
            if self._continue_transfer(active, end):
                self._active.append(active)
            return

    def _continue_transfer(self, active: ActiveTransfer, end: float) -> bool:
        """Send messages until time ``end`` or until the output buffer is full. Return whether any remain."""
        connection = active.connection
        steps = 0
        try:
            for message in active.messages:
                if message is not None:
                    connection.push(active.signer.sign(message, int(self._wall_clock())))
                steps += 1
                if message is None and steps % _STEPS_PER_CLOCK_CHECK:
                    continue
                if active.is_abandoned or not connection.has_capacity() or self._clock() >= end:
                    return True
        except JournalOverrun:
            logger.warning("zone transfer aborted: the zone changed too fast to take a snapshot")
            connection.close()
        except Exception:
            logger.exception("internal error during a zone transfer")
            connection.close()
        else:
            connection.end_push()
        return False


def _is_update(packet: bytes) -> bool:
    """Return whether ``packet`` has a complete header with opcode UPDATE and is not a response."""
    return len(packet) >= HEADER_BYTES and packet[2] & _QR_OPCODE_MASK == _UPDATE


def _ixfr_serial(message: bytes, question_bytes: int) -> int | None:
    """Return the client's serial from the SOA in the authority section of an IXFR query (RFC 1995 section 3)."""
    try:
        offset = name.skip(message, HEADER_BYTES + question_bytes)
        rtype, _, _, _ = struct.unpack_from("!HHIH", message, offset)
        offset = name.skip(message, name.skip(message, offset + 10))
        (serial,) = struct.unpack_from("!I", message, offset)
    except name.BadName, struct.error:
        return None
    return int(serial) if rtype == codes.SOA else None
