"""Transaction signatures (TSIG, RFC 8945): message authentication with a shared secret. No I/O.

:meth:`Keys.verify` checks a request and returns a :class:`Signer`. The signer signs the response, or each message of a
zone transfer.
"""

import hmac
import struct
from collections.abc import Mapping
from typing import Final

import msgspec

from discovery.base.credentials.tsig_keyfile import ALGORITHMS, Key
from discovery.dns.protocol import codes, name
from discovery.dns.protocol.message import RR_HEADER

FUDGE_S: Final = 300  # section 10: the permitted clock skew
BADSIG: Final = 16  # TSIG error codes (section 3)
BADKEY: Final = 17
BADTIME: Final = 18
BADTRUNC: Final = 22
ERROR_TEXT: Final = {BADSIG: "BADSIG", BADKEY: "BADKEY", BADTIME: "BADTIME", BADTRUNC: "BADTRUNC"}
MAC_BYTES_MIN: Final = 10  # section 5.2.2.1: a truncated MAC must also have at least half the full length
_ANY_CLASS: Final = 255
_COUNTS: Final = struct.Struct("!HHHH")
_TIMES: Final = struct.Struct("!HIH")  # 48 bits of seconds, fudge
_AFTER_MAC: Final = struct.Struct("!HHH")  # original id, error, length of other data
_ARCOUNT_AT: Final = 10


class MalformedTsig(ValueError):
    """The TSIG record is misplaced, repeated or unreadable. The response is FORMERR (section 5.1)."""


class Record(msgspec.Struct, frozen=True, gc=False):
    """A parsed TSIG record. ``message`` is the rest of the message as it was signed. ``signed_s`` is Unix time."""

    message: bytes
    name: bytes
    algorithm: bytes
    signed_s: int
    fudge_s: int
    mac: bytes
    ident: int
    error: int
    other: bytes


def split(packet: bytes) -> Record | None:
    """Return a message's TSIG record, or ``None``. Raise :class:`MalformedTsig` if it is invalid.

    Earlier names may be compressed, but the names of the TSIG record must not be (section 4.2).
    """
    counts = _COUNTS.unpack_from(packet, 4)
    try:
        offset = 12
        for _ in range(counts[0]):
            offset = name.skip(packet, offset) + 4
        for remaining in range(sum(counts[1:]) - 1, -1, -1):
            start, offset = offset, name.skip(packet, offset)
            rtype, rclass, ttl, length = RR_HEADER.unpack_from(packet, offset)
            offset += RR_HEADER.size
            if rtype == codes.TSIG:
                if remaining or not counts[3] or rclass != _ANY_CLASS or ttl or offset + length != len(packet):
                    raise MalformedTsig("TSIG record is not the last record, or has the wrong class or TTL")
                return _read(packet, start, offset, counts[3])
            offset += length
    except (name.BadName, struct.error) as error:
        raise MalformedTsig(str(error)) from None
    return None


def _read(packet: bytes, start: int, offset: int, additional: int) -> Record:
    owner = packet[start : name.read(packet, start)[1]].lower()
    end = name.read(packet, offset)[1]
    algorithm = packet[offset:end].lower()
    high, low, fudge_s = _TIMES.unpack_from(packet, end)
    end += _TIMES.size
    (size,) = struct.unpack_from("!H", packet, end)
    end += 2
    mac = packet[end : end + size]
    ident, error, other_size = _AFTER_MAC.unpack_from(packet, end + size)
    other = packet[end + size + _AFTER_MAC.size :]
    if len(other) != other_size:
        raise MalformedTsig("TSIG other data does not match its length field")
    head = ident.to_bytes(2, "big") + packet[2:_ARCOUNT_AT] + (additional - 1).to_bytes(2, "big")
    message = head + packet[12:start]
    return Record(message, owner, algorithm, high << 32 | low, fudge_s, mac, ident, error, other)


class VerificationFailed(Exception):
    """TSIG verification failed. The response is NOTAUTH, with ``error`` in its TSIG record.

    Attributes:
        error: BADSIG, BADKEY, BADTIME or BADTRUNC.
        signer: signs that response. It has no key if the client did not prove that it has one (section 5.3.2).
    """

    def __init__(self, error: int, signer: Signer) -> None:
        super().__init__(ERROR_TEXT[error])
        self.error = error
        self.signer = signer


class Keys:
    """The TSIG keys, indexed by wire name."""

    def __init__(self, keys: Mapping[str, Key]) -> None:
        self._keys = {name.to_wire(name.from_text(key.name)): key for key in keys.values()}

    def __len__(self) -> int:
        return len(self._keys)

    def verify(self, record: Record, now_s: int) -> Signer:
        """Verify a request in the order of section 5.2: key, MAC, time, truncation.

        Raises:
            VerificationFailed: if a check fails.
            MalformedTsig: if the MAC has an invalid length.
        """
        key = self._keys.get(record.name)
        if key is None or name.to_wire(name.from_text(key.algorithm)) != record.algorithm:
            raise VerificationFailed(BADKEY, Signer(None, record))
        expected = _mac(key, record.message, _variables(record))
        if not max(MAC_BYTES_MIN, len(expected) // 2) <= len(record.mac) <= len(expected):
            raise MalformedTsig("invalid MAC length (RFC 8945 section 5.2.2.1)")
        if not hmac.compare_digest(expected[: len(record.mac)], record.mac):
            raise VerificationFailed(BADSIG, Signer(None, record))
        signer = Signer(key, record)
        if abs(now_s - record.signed_s) > min(record.fudge_s, FUDGE_S):
            raise VerificationFailed(BADTIME, signer)
        if len(record.mac) < len(expected):
            raise VerificationFailed(BADTRUNC, signer)
        return signer


class Signer:
    """Signs the responses to one request.

    Attributes:
        key: the key that signed the request. If ``None``, the request is not authentic and the MAC stays empty.
    """

    def __init__(self, key: Key | None, request: Record) -> None:
        self.key = key
        self.request = request
        self._prior_mac = request.mac  # the MAC of the request or of the previous response
        self._is_first = True

    @property
    def size(self) -> int:
        """The maximum number of bytes that a signature adds to a message."""
        mac = 0 if self.key is None else len(_mac(self.key))
        return len(self.request.name) + len(self.request.algorithm) + RR_HEADER.size + 16 + mac + 6

    def sign(self, message: bytes, now_s: int, error: int = 0) -> bytes:
        """Return ``message`` with a TSIG record. Each message is chained to the previous one (section 5.3.1).

        Args:
            error: the TSIG error. With BADTIME, the record repeats the client's time and adds the server's (section
                5.2.3).
        """
        bad_time = error == BADTIME
        other = now_s.to_bytes(6, "big") if bad_time else b""
        signed_s = self.request.signed_s if bad_time else now_s
        record = Record(
            message, self.request.name, self.request.algorithm, signed_s, FUDGE_S, b"", self.request.ident, error, other
        )
        if self.key is not None:
            prior = len(self._prior_mac).to_bytes(2, "big") + self._prior_mac
            covered = _variables(record) if self._is_first else _times(record)
            original = record.ident.to_bytes(2, "big") + message[2:]
            self._prior_mac = _mac(self.key, prior, original, covered)
            self._is_first = False
            record = msgspec.structs.replace(record, mac=self._prior_mac)
        return append(message, record)


def append(message: bytes, record: Record) -> bytes:
    """Return ``message`` with ``record`` appended as its last record."""
    size = len(record.mac).to_bytes(2, "big")
    end = _AFTER_MAC.pack(record.ident, record.error, len(record.other))
    data = b"".join((record.algorithm, _times(record), size, record.mac, end, record.other))
    count = int.from_bytes(message[_ARCOUNT_AT:12], "big") + 1
    head = message[:_ARCOUNT_AT] + count.to_bytes(2, "big") + message[12:]
    return b"".join((head, record.name, RR_HEADER.pack(codes.TSIG, _ANY_CLASS, 0, len(data)), data))


def sign_request(message: bytes, key: Key, now_s: int) -> bytes:
    """Sign a request to another server."""
    key_name, algorithm = (name.to_wire(name.from_text(text)) for text in (key.name, key.algorithm))
    record = Record(message, key_name, algorithm, now_s, FUDGE_S, b"", int.from_bytes(message[:2], "big"), 0, b"")
    return append(message, msgspec.structs.replace(record, mac=_mac(key, message, _variables(record))))


def _times(record: Record) -> bytes:
    return _TIMES.pack(record.signed_s >> 32, record.signed_s & 0xFFFFFFFF, record.fudge_s)


def _variables(record: Record) -> bytes:
    """Return the TSIG variables that the MAC covers (section 4.3.3)."""
    error = struct.pack("!HH", record.error, len(record.other))
    return b"".join(
        (record.name, _ANY_CLASS.to_bytes(2, "big"), b"\0" * 4, record.algorithm, _times(record), error, record.other)
    )


def _mac(key: Key, *parts: bytes) -> bytes:
    return hmac.digest(key.secret, b"".join(parts), ALGORITHMS[key.algorithm])
