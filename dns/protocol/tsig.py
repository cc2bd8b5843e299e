"""Signatures of messages by a shared secret (TSIG, RFC 8945): who sent it, that it is whole, and not old.

Pure; time is an argument. A request is checked once (:func:`verify`) and gives a :class:`Signer`, which signs
what answers it, one message or, in a transfer, many.
"""

from __future__ import annotations

import hmac
import struct
from collections.abc import Mapping
from typing import Final

import msgspec

from discovery.dns.protocol import codes, name
from discovery.security.tsig_keyfile import ALGORITHMS, Key

FUDGE_S: Final = 300  # section 10: how far the clocks of both sides may be apart
BADSIG: Final = 16  # errors of a TSIG record (section 3)
BADKEY: Final = 17
BADTIME: Final = 18
BADTRUNC: Final = 22
ERROR_TEXT: Final = {BADSIG: "BADSIG", BADKEY: "BADKEY", BADTIME: "BADTIME", BADTRUNC: "BADTRUNC"}
MAC_BYTES_MIN: Final = 10  # section 5.2.2.1: of a shortened one; and at least half of the whole
_ANY_CLASS: Final = 255
_RR_HEADER: Final = struct.Struct("!HHIH")  # TYPE, CLASS, TTL, RDLENGTH
_COUNTS: Final = struct.Struct("!HHHH")
_TIMES: Final = struct.Struct("!HIH")  # 48 bits of seconds, fudge
_AFTER_MAC: Final = struct.Struct("!HHH")  # original id, error, length of other data
_TSIG_MARKER: Final = struct.pack("!HHI", codes.TSIG, _ANY_CLASS, 0)
_ARCOUNT_AT: Final = 10


class MalformedTsig(ValueError):
    """A TSIG record that is not the last one, stands twice, or cannot be read: FORMERR (section 5.1)."""


class Record(msgspec.Struct, frozen=True, gc=False):
    """A TSIG record as it came. ``message`` is the rest, as it was signed; times in seconds, ``signed_s`` Unix."""

    message: bytes
    name: bytes
    algorithm: bytes
    signed_s: int
    fudge_s: int
    mac: bytes
    ident: int
    error: int
    other: bytes


def may_be_signed(rest: bytes) -> bool:
    """Whether there may be a TSIG record in a message, seen from behind its id; cheap, and never no when there is."""
    return rest[8:10] != b"\0\0" and _TSIG_MARKER in rest


def split(packet: bytes) -> Record | None:
    """The TSIG record of a message, ``None`` when it has none. Raises :class:`MalformedTsig`.

    Names before it may be compressed; its own may not (section 4.2).
    """
    counts = _COUNTS.unpack_from(packet, 4)
    try:
        at = 12
        for _ in range(counts[0]):
            at = name.skip(packet, at) + 4
        for left in range(sum(counts[1:]) - 1, -1, -1):
            start, at = at, name.skip(packet, at)
            rtype, rclass, ttl, length = _RR_HEADER.unpack_from(packet, at)
            at += _RR_HEADER.size
            if rtype == codes.TSIG:
                if left or not counts[3] or rclass != _ANY_CLASS or ttl or at + length != len(packet):
                    raise MalformedTsig("a TSIG record that is not the last one, or of another class")
                return _read(packet, start, at, counts[3])
            at += length
    except (name.BadName, struct.error) as problem:
        raise MalformedTsig(str(problem)) from None
    return None


def _read(packet: bytes, start: int, at: int, additional: int) -> Record:
    owner = packet[start : name.read(packet, start)[1]].lower()
    after = name.read(packet, at)[1]
    algorithm = packet[at:after].lower()
    high, low, fudge_s = _TIMES.unpack_from(packet, after)
    after += _TIMES.size
    (size,) = struct.unpack_from("!H", packet, after)
    after += 2
    mac = packet[after : after + size]
    ident, error, other_size = _AFTER_MAC.unpack_from(packet, after + size)
    other = packet[after + size + _AFTER_MAC.size :]
    if len(other) != other_size:
        raise MalformedTsig("a TSIG record with other data of another length than it says")
    head = ident.to_bytes(2, "big") + packet[2:_ARCOUNT_AT] + (additional - 1).to_bytes(2, "big")
    message = head + packet[12:start]
    return Record(message, owner, algorithm, high << 32 | low, fudge_s, mac, ident, error, other)


class VerificationFailed(Exception):
    """A signature that does not hold: the answer is NOTAUTH, with ``error`` in a TSIG record of its own.

    Attributes:
        error: BADSIG, BADKEY, BADTIME or BADTRUNC.
        signer: signs that answer; one without a key when who asked has not shown that he has one (section 5.3.2).
    """

    def __init__(self, error: int, signer: Signer) -> None:
        super().__init__(ERROR_TEXT[error])
        self.error = error
        self.signer = signer


class Keys:
    """Shared secrets, by name."""

    def __init__(self, keys: Mapping[str, Key]) -> None:
        self._keys = {name.to_wire(name.from_text(key.name)): key for key in keys.values()}

    def __len__(self) -> int:
        return len(self._keys)

    def verify(self, record: Record, now_s: int) -> Signer:
        """Check who signed a request, in the order of section 5.2: key, MAC, time, length.

        Raises:
            Refused: it does not hold.
            Malformed: the MAC has a length that none has.
        """
        key = self._keys.get(record.name)
        if key is None or name.to_wire(name.from_text(key.algorithm)) != record.algorithm:
            raise VerificationFailed(BADKEY, Signer(None, record, now_s))
        whole = _mac(key, record.message, _variables(record))
        if not max(MAC_BYTES_MIN, len(whole) // 2) <= len(record.mac) <= len(whole):
            raise MalformedTsig("a MAC of a length that none has (section 5.2.2.1)")
        if not hmac.compare_digest(whole[: len(record.mac)], record.mac):
            raise VerificationFailed(BADSIG, Signer(None, record, now_s))
        signer = Signer(key, record, now_s)
        if abs(now_s - record.signed_s) > min(record.fudge_s, FUDGE_S):
            raise VerificationFailed(BADTIME, signer)
        if len(record.mac) < len(whole):
            raise VerificationFailed(BADTRUNC, signer)
        return signer


class Signer:
    """Signs what answers one request.

    Attributes:
        key: whose holder asked; ``None``: nobody has shown that he is one, answers have an empty MAC.
    """

    def __init__(self, key: Key | None, request: Record, now_s: int) -> None:
        self.key = key
        self.request = request
        self._now_s = now_s
        self._prior_mac = request.mac  # the MAC of what came before this message
        self._is_first = True

    @property
    def size(self) -> int:
        """Bytes that a signature adds to a message, at most."""
        mac = 0 if self.key is None else len(_mac(self.key))
        return len(self.request.name) + len(self.request.algorithm) + _RR_HEADER.size + 16 + mac + 6

    def sign(self, message: bytes, now_s: int, error: int = 0) -> bytes:
        """The message with its TSIG record; the second and later ones are chained to those before (section 5.3.1).

        Args:
            error: of the request's signature. With BADTIME its own time is told back, and ours beside (5.2.3).
        """
        late = error == BADTIME
        other = now_s.to_bytes(6, "big") if late else b""
        signed_s = self.request.signed_s if late else now_s
        record = Record(
            message, self.request.name, self.request.algorithm, signed_s, FUDGE_S, b"", self.request.ident, error, other
        )
        if self.key is not None:
            before = len(self._prior_mac).to_bytes(2, "big") + self._prior_mac
            covered = _variables(record) if self._is_first else _times(record)
            own = record.ident.to_bytes(2, "big") + message[2:]
            self._prior_mac = _mac(self.key, before, own, covered)
            self._is_first = False
            record = msgspec.structs.replace(record, mac=self._prior_mac)
        return append(message, record)


def append(message: bytes, record: Record) -> bytes:
    """The message with a TSIG record behind everything else."""
    size = len(record.mac).to_bytes(2, "big")
    after = _AFTER_MAC.pack(record.ident, record.error, len(record.other))
    data = b"".join((record.algorithm, _times(record), size, record.mac, after, record.other))
    count = int.from_bytes(message[_ARCOUNT_AT:12], "big") + 1
    head = message[:_ARCOUNT_AT] + count.to_bytes(2, "big") + message[12:]
    return b"".join((head, record.name, _RR_HEADER.pack(codes.TSIG, _ANY_CLASS, 0, len(data)), data))


def sign_request(message: bytes, key: Key, now_s: int) -> bytes:
    """A message of ours to another server, signed."""
    own, algorithm = (name.to_wire(name.from_text(text)) for text in (key.name, key.algorithm))
    record = Record(message, own, algorithm, now_s, FUDGE_S, b"", int.from_bytes(message[:2], "big"), 0, b"")
    return append(message, msgspec.structs.replace(record, mac=_mac(key, message, _variables(record))))


def _times(record: Record) -> bytes:
    return _TIMES.pack(record.signed_s >> 32, record.signed_s & 0xFFFFFFFF, record.fudge_s)


def _variables(record: Record) -> bytes:
    """What of the TSIG record itself is signed (section 4.3.3)."""
    error = struct.pack("!HH", record.error, len(record.other))
    return b"".join(
        (record.name, _ANY_CLASS.to_bytes(2, "big"), b"\0" * 4, record.algorithm, _times(record), error, record.other)
    )


def _mac(key: Key, *parts: bytes) -> bytes:
    return hmac.digest(key.secret, b"".join(parts), ALGORITHMS[key.algorithm])
