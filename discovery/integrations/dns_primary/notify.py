"""Sends NOTIFY (RFC 1996) to secondaries, so that they transfer a change within a second.

:class:`NotifySchedule` decides when to send and does no I/O. Changes are coalesced. The first is announced after
``DELAY_S``, when the other workers have it too, and later ones at least ``INTERVAL_S`` apart. An unacknowledged NOTIFY
is retried forever with exponential backoff, so a secondary that was down is notified within a minute of its return.
"""

import contextlib
import math
import socket
from collections.abc import Callable, Mapping, Sequence
from typing import Final

import dnslib

from discovery.base.config import upstreams
from discovery.base.credentials.tsig_keyfile import Key
from discovery.base.retry.backoff import retry_delay_s
from discovery.dns.protocol import codes, tsig
from discovery.dns.protocol.message import HEADER_BYTES
from discovery.dns.transport.loop import READ, Loop
from discovery.dns.zone.origin import Origin

DELAY_S: Final = 0.1
INTERVAL_S: Final = 0.3
RETRY_S: Final = 1.0  # doubles with each retry
RETRY_S_MAX: Final = 60.0
_REPLY_BYTES_MAX: Final = 4096


def notify_message(origin: Origin, serial: int, ident: int) -> bytes:
    """Encode a NOTIFY with the zone's new SOA as a hint (section 3.7)."""
    apex = dnslib.DNSLabel(origin.labels)
    soa = dnslib.RD(origin.soa(serial)[2:])  # the zone's own RDATA, without its length prefix
    message = dnslib.DNSRecord(
        dnslib.DNSHeader(id=ident, bitmap=0, opcode=dnslib.OPCODE.NOTIFY, aa=1),
        q=dnslib.DNSQuestion(apex, codes.SOA),
        a=dnslib.RR(apex, codes.SOA, ttl=origin.settings.ttl, rdata=soa),
    )
    return bytes(message.pack())


class NotifySchedule:
    """The NOTIFY state of one secondary. Times are monotonic seconds."""

    def __init__(self) -> None:
        self._acknowledged: int | None = None
        self._sent: int | None = None
        self._sent_at = -math.inf
        self._tries = 0
        self._changed_at: float | None = None

    def seconds_until_due(self, serial: int, now: float) -> float:
        """Return the seconds until a NOTIFY for the current ``serial`` is due. 0 means now."""
        if serial == self._acknowledged:
            return math.inf
        if serial == self._sent:
            wait_s = retry_delay_s(self._tries, RETRY_S_MAX, min_s=RETRY_S)
            return max(0.0, self._sent_at + wait_s - now)
        if self._changed_at is None:
            self._changed_at = now
        return max(0.0, max(self._changed_at + DELAY_S, self._sent_at + INTERVAL_S) - now)

    def record_sent(self, serial: int, now: float) -> None:
        """Record that a NOTIFY for ``serial`` was sent."""
        self._tries = self._tries + 1 if serial == self._sent else 1
        self._sent, self._sent_at, self._changed_at = serial, now, None

    def record_response(self) -> None:
        """Record that the secondary acknowledged the last NOTIFY."""
        self._acknowledged = self._sent


class Notifier:
    """Notifies all secondaries of one zone.

    Args:
        loop: the worker's event loop.
        origin: the zone.
        secondaries: entries of the form ``[KEY=]ADDRESS[:PORT]``. With a key, the NOTIFY is signed.
        keys: the TSIG keys by name, read each time a message is sent.
        clock: returns monotonic seconds.
        wall_clock: returns Unix seconds.
        random: ``getrandbits`` of a cryptographically secure generator.
    """

    def __init__(
        self,
        loop: Loop,
        origin: Origin,
        secondaries: Sequence[str],
        keys: Mapping[str, Key],
        clock: Callable[[], float],
        wall_clock: Callable[[], float],
        random: Callable[[int], int],
    ) -> None:
        self._origin = origin
        self._clock = clock
        self._wall_clock = wall_clock
        self._random = random
        targets = [target for entry in secondaries for target in upstreams.parse(entry)]
        self._secondaries = [_Secondary(loop, target, keys) for target in targets]

    def tick(self, serial: int) -> float:
        """Send the NOTIFY messages that are due. Return the seconds until the next one."""
        now = self._clock()
        wait_s = math.inf
        for secondary in self._secondaries:
            due_s = secondary.schedule.seconds_until_due(serial, now)
            if not due_s:
                secondary.send(notify_message(self._origin, serial, self._random(16)), int(self._wall_clock()))
                secondary.schedule.record_sent(serial, now)
                due_s = secondary.schedule.seconds_until_due(serial, now)
            wait_s = min(wait_s, due_s)
        return wait_s

    def close(self) -> None:
        """Close all sockets."""
        for secondary in self._secondaries:
            secondary.close()


class _Secondary:
    """The socket and schedule of one secondary. An unreachable secondary is retried like a silent one."""

    def __init__(self, loop: Loop, target: upstreams.Target, keys: Mapping[str, Key]) -> None:
        self.schedule = NotifySchedule()
        self._loop = loop
        self._address = (target.host, target.port)
        self._key_name = target.zone
        self._keys = keys
        self._sock: socket.socket | None = None
        self._ident = b""

    def send(self, message: bytes, now_s: int) -> None:
        """Send a message from a new connected socket, which accepts responses only from the secondary."""
        self.close()
        self._ident = message[:2]
        family = socket.AF_INET6 if ":" in self._address[0] else socket.AF_INET
        sock = socket.socket(family, socket.SOCK_DGRAM | socket.SOCK_NONBLOCK | socket.SOCK_CLOEXEC)
        try:
            sock.connect(self._address)
            key = self._keys.get(self._key_name)
            sock.send(message if key is None else tsig.sign_request(message, key, now_s))
        except OSError:
            sock.close()
            return
        self._sock = sock
        self._loop.add(sock.fileno(), READ, self._on_event)

    def _on_event(self, events: int) -> None:
        """Treat any response with the right ID as an acknowledgment, even an error, which a retry would repeat."""
        reply = b""
        if self._sock is not None:
            with contextlib.suppress(OSError):  # ICMP port unreachable
                reply = self._sock.recv(_REPLY_BYTES_MAX)
        if reply[:2] == self._ident and len(reply) >= HEADER_BYTES and reply[2] & 0x80:
            self.schedule.record_response()
        self.close()

    def close(self) -> None:
        """Stop waiting for a response."""
        if self._sock is not None:
            self._loop.remove(self._sock.fileno())
            self._sock.close()
            self._sock = None
