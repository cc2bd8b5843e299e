"""DNS cookies (RFC 7873) in the interoperable format of RFC 9018. No I/O.

A valid cookie proves that the client's source address is not spoofed. The server cookie holds a version, a timestamp,
and a hash of both together with the client cookie and the client's address. The server needs no state per client. The
hash key is derived from a shared secret and the day of the timestamp, so it rotates daily on all workers and nodes
without coordination. Recent cookies are cached only because a lookup is cheaper than the hash.
"""

import hashlib
import importlib
import struct
from typing import Any, Final

from discovery.base import limits
from discovery.base.errors import ConfigError

CLIENT_BYTES: Final = 8
FULL_BYTES: Final = 24  # client cookie and server cookie
LENGTHS: Final = frozenset({CLIENT_BYTES, *range(16, 41)})  # RFC 7873 section 5.2.2: any other length is FORMERR
AGE_S_MAX: Final = 3600  # RFC 9018 section 4.3
AHEAD_S_MAX: Final = 300
RENEW_AFTER_S: Final = 1800
KEY_LIFETIME_S: Final = 86_400
_HEAD: Final = struct.Struct("!B3xI")  # version, reserved, timestamp
_VERSION: Final = 1
_KEY_BYTES: Final = 16


def load_siphash() -> Any:
    """Return the class that computes SipHash-2-4 (RFC 9018 section 4.4). Raise ``ConfigError`` if it is missing.

    It is not imported with this module, because the package has no wheel for musl, and a worker must serve without it.
    """
    try:
        return importlib.import_module("siphash24").siphash24
    except ImportError as error:
        raise ConfigError(f"cannot compute DNS cookies ({error}); install the package siphash24") from error


class Cookies:
    """Issues and validates server cookies.

    Args:
        secret: arbitrary bytes, from which the keys are derived.

    Raises:
        ConfigError: see :func:`load_siphash`.
    """

    def __init__(self, secret: bytes) -> None:
        self._siphash = load_siphash()
        self._secret = secret[: hashlib.blake2b.MAX_KEY_SIZE]
        self._keys: dict[int, bytes] = {}
        self._last = -1, b"", b""  # the last timestamp, with its encoded form and its key
        # By received cookie and client address: the cookie for the response, and the Unix time in it.
        self._issued: dict[tuple[bytes, bytes], tuple[bytes, int]] = {}

    def is_valid(self, cookie: bytes, client: bytes, now_s: int) -> bool:
        """Return whether ``cookie`` was issued to this client with this secret and has not expired.

        Args:
            client: the client's address, 4 or 16 bytes.
            now_s: Unix time.
        """
        if len(cookie) != FULL_BYTES or cookie[8:12] != b"\1\0\0\0":
            return False
        time_s = int.from_bytes(cookie[12:16], "big")
        if not -AHEAD_S_MAX <= _age(time_s, now_s) <= AGE_S_MAX:
            return False
        issued = self._issued.get((cookie, client))
        return (issued is not None and issued[0] == cookie) or self._make(
            cookie[:CLIENT_BYTES], client, time_s
        ) == cookie

    def issue(self, cookie: bytes, client: bytes, now_s: int) -> bytes:
        """Return the cookie for the response: the received one if it is valid and recent, otherwise a new one.

        A client that repeats its cookie gets the same result until that is due for renewal.
        """
        issued = self._issued.get((cookie, client))
        if issued is None or not -AHEAD_S_MAX <= now_s - issued[1] <= RENEW_AFTER_S:
            if len(self._issued) >= limits.DNS_ASKERS_MAX:
                self._issued.clear()
            issued = self._issued[cookie, client] = self._keep_or_renew(cookie, client, now_s)
        return issued[0]

    def _keep_or_renew(self, cookie: bytes, client: bytes, now_s: int) -> tuple[bytes, int]:
        if len(cookie) == FULL_BYTES:
            age_s = _age(int.from_bytes(cookie[12:16], "big"), now_s)
            if age_s <= RENEW_AFTER_S and self.is_valid(cookie, client, now_s):
                return cookie, now_s - age_s
        return self._make(cookie[:CLIENT_BYTES], client, now_s & 0xFFFFFFFF), now_s

    def _make(self, client_cookie: bytes, client: bytes, time_s: int) -> bytes:
        if time_s != self._last[0]:
            self._last = time_s, _HEAD.pack(_VERSION, time_s), self._key(time_s // KEY_LIFETIME_S)
        _, head, key = self._last
        prefix = client_cookie + head
        digest: bytes = self._siphash(prefix + client, key=key).digest()
        return prefix + digest

    def _key(self, day: int) -> bytes:
        key = self._keys.get(day)
        if key is None:
            if len(self._keys) > 2:
                self._keys.clear()
            derived = hashlib.blake2b(
                day.to_bytes(4, "big"), key=self._secret, digest_size=_KEY_BYTES, person=b"dns-cookie"
            )
            key = self._keys[day] = derived.digest()
        return key


def _age(time_s: int, now_s: int) -> int:
    """Return the seconds since a 32-bit timestamp, using serial number arithmetic (RFC 1982)."""
    return (now_s - time_s + 0x80000000 & 0xFFFFFFFF) - 0x80000000
