"""The one field of a stored issuer that the store reads. :mod:`discovery.api.login.issuers` has the whole record."""

from __future__ import annotations

from typing import Final

import msgspec


class _Issuer(msgspec.Struct):
    level: int = 0


_decode: Final = msgspec.json.Decoder(_Issuer).decode


def issuer_level(value: bytes) -> int:
    """Return the feature level that an issuer's rules need. It is 0 for a removed or overwritten issuer."""
    try:
        return _decode(value).level
    except (msgspec.MsgspecError, ValueError, RecursionError):
        return 0
