"""The responses about issuers, which the routes encode and the commands decode."""

from typing import Any

import msgspec


class IssuerView(msgspec.Struct):
    """A trusted issuer. ``key_ids`` has an item for each of its keys, which is null if the key has no ID.

    With ``should_narrow``, a rule grants all keys only because ``read`` used to.
    """

    name: str
    issuer: str
    audience: str
    allow: tuple[str, ...]
    ttl: float
    key_ids: list[Any]  # as in the issuer's JWKS, which may have numbers
    keys_url: str | None
    should_narrow: bool = False
    revoked: int | msgspec.UnsetType = msgspec.UNSET  # in the response to a change
    ignored_keys: tuple[str, ...] | msgspec.UnsetType = msgspec.UNSET  # likewise: why keys were left out


class Issuers(msgspec.Struct):
    """The trusted issuers."""

    issuers: list[IssuerView]


class RemovedIssuer(msgspec.Struct):
    """The number of tokens that were revoked with an issuer."""

    revoked: int
