"""DNS cookies (RFC 7873) in the interoperable format of RFC 9018. No I/O.

A valid cookie proves that the client's source address is not spoofed. The server cookie holds a version, a timestamp,
and a hash of both together with the client cookie and the client's address. The server keeps no state per client. The
hash key is derived from a shared secret and the day of the timestamp, so it rotates daily on all workers and nodes
without coordination.
"""

from __future__ import annotations

import hashlib
import struct
from typing import Final

from discovery.dns.protocol.siphash import KEY_BYTES, siphash24

CLIENT_BYTES: Final = 8
FULL_BYTES: Final = 24  # client cookie and server cookie
LENGTHS: Final = frozenset({CLIENT_BYTES, *range(16, 41)})  # RFC 7873 section 5.2.2: any other length is FORMERR
AGE_S_MAX: Final = 3600  # RFC 9018 section 4.3
AHEAD_S_MAX: Final = 300
RENEW_AFTER_S: Final = 1800
KEY_LIFETIME_S: Final = 86_400
_HEAD: Final = struct.Struct("!B3xI")  # version, reserved, timestamp
_VERSION: Final = 1


class Cookies:
    """Issues and validates server cookies.

    Args:
        secret: arbitrary bytes, from which the keys are derived.
    """

    def __init__(self, secret: bytes) -> None:
        self._secret = secret[: hashlib.blake2b.MAX_KEY_SIZE]
        self._keys: dict[int, bytes] = {}

    def is_valid(self, cookie: bytes, client: bytes, now_s: int) -> bool:
        """Return whether ``cookie`` was issued to this client with this secret and has not expired.

        Args:
            client: the client's address, 4 or 16 bytes.
            now_s: Unix time.
        """
        if len(cookie) != FULL_BYTES or cookie[8:12] != b"\1\0\0\0":
            return False
        time_s = int.from_bytes(cookie[12:16], "big")
        age_s = _age(time_s, now_s)
        return -AHEAD_S_MAX <= age_s <= AGE_S_MAX and self._make(cookie[:CLIENT_BYTES], client, time_s) == cookie

    def issue(self, cookie: bytes, client: bytes, now_s: int) -> bytes:
        """Return the cookie for the response: the received one if it is valid and recent, otherwise a new one."""
        if self.is_valid(cookie, client, now_s):
            age_s = _age(int.from_bytes(cookie[12:16], "big"), now_s)
            if age_s <= RENEW_AFTER_S:
                return cookie
        return self._make(cookie[:CLIENT_BYTES], client, now_s & 0xFFFFFFFF)

    def _make(self, client_cookie: bytes, client: bytes, time_s: int) -> bytes:
        prefix = client_cookie + _HEAD.pack(_VERSION, time_s)
        return prefix + siphash24(self._key(time_s // KEY_LIFETIME_S), prefix + client)

    def _key(self, day: int) -> bytes:
        key = self._keys.get(day)
        if key is None:
            if len(self._keys) > 2:
                self._keys.clear()
            derived = hashlib.blake2b(
                day.to_bytes(4, "big"), key=self._secret, digest_size=KEY_BYTES, person=b"dns-cookie"
            )
            key = self._keys[day] = derived.digest()
        return key


def _age(time_s: int, now_s: int) -> int:
    """Return the seconds since a 32-bit timestamp, using serial number arithmetic (RFC 1982)."""
    return (now_s - time_s + 0x80000000 & 0xFFFFFFFF) - 0x80000000
