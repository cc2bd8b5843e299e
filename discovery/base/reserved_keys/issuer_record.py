"""The stored record of an issuer of JWTs. No I/O."""

import msgspec


class Issuer(msgspec.Struct, frozen=True):
    """A trusted issuer. This is a stored format.

    Args:
        issuer: the claim ``iss`` of its JWTs.
        keys: see :func:`discovery.integrations.login.jwts.public_keys`. With ``keys_url``, they are the last ones that
            a node fetched.
    """

    name: str
    issuer: str
    audience: str
    allow: tuple[str, ...]
    ttl_ms: int
    keys: str = "[]"
    keys_url: str = ""
    keys_ca: str = ""
