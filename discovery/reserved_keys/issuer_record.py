"""The stored record of an issuer of JWTs. No I/O."""

from __future__ import annotations

from typing import Final

import msgspec


class Issuer(msgspec.Struct, frozen=True):
    """A trusted issuer. This is a stored format.

    Args:
        issuer: the claim ``iss`` of its JWTs.
        keys: see :func:`discovery.api.login.jwts.public_keys`. With ``keys_url``, they are the last ones that a node
            fetched.
        level: see :func:`discovery.api.login.rules.level`. A backup needs it too, so that an earlier release does not
            restore the issuer.
    """

    name: str
    issuer: str
    audience: str
    allow: tuple[str, ...]
    ttl_ms: int
    keys: str = "[]"
    keys_url: str = ""
    keys_ca: str = ""
    level: int = 0


class _Issuer(msgspec.Struct):
    """The one field that the store reads."""

    level: int = 0


_decode: Final = msgspec.json.Decoder(_Issuer).decode


def issuer_level(value: bytes) -> int:
    """Return the feature level that an issuer's rules need. It is 0 for a removed or overwritten issuer."""
    try:
        return _decode(value).level
    except (msgspec.MsgspecError, ValueError, RecursionError):
        return 0
