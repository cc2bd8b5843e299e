"""Read public keys, and verify JWTs with them (RFC 7519, RFC 8725). No I/O.

PyJWT loads ``cryptography``, so it is imported on first use. No error repeats any part of a JWT or a key.
"""

from __future__ import annotations

import contextlib
import json
import re
from collections.abc import Iterator
from functools import lru_cache
from typing import Any, Final, NamedTuple

from discovery import limits
from discovery.errors import Unauthorized

SKEW_S: Final = 60  # how far the issuer's clock may be ahead
RSA_BITS_MIN: Final = 2048
_ALGORITHMS: Final = {
    "RSA": ("RS256", "RS384", "RS512", "PS256", "PS384", "PS512"),
    "P-256": ("ES256",),
    "P-384": ("ES384",),
    "P-521": ("ES512",),
    "Ed25519": ("EdDSA",),
}
_PUBLIC_FIELDS: Final = ("kty", "kid", "alg", "crv", "n", "e", "x", "y")
_PEM: Final = re.compile(r"-----BEGIN [A-Z ]*PUBLIC KEY-----[^-]+-----END [A-Z ]*PUBLIC KEY-----")
_MALFORMED: Final = (ValueError, TypeError, LookupError, OverflowError, RecursionError)


class UnknownKey(Unauthorized):
    """No known key of the issuer made the signature."""


class _Key(NamedTuple):
    id: object
    algorithms: tuple[str, ...]
    public: Any


def public_keys(text: str) -> str:
    """Return the usable signing keys in a JWKS or in PEM, as a JSON list of public JWKs. Raises ValueError."""
    try:
        found = json.loads(text)["keys"] if text.lstrip().startswith("{") else list(_from_pem(text))
        is_private = "PRIVATE KEY" in text or any("d" in jwk for jwk in found)
        signing = [jwk for jwk in found if jwk.get("use", "sig") == "sig"]
    except (*_MALFORMED, AttributeError):
        raise ValueError("it is not a valid JWKS") from None
    if is_private:
        raise ValueError("it contains a private key")
    usable = [{name: jwk[name] for name in _PUBLIC_FIELDS if name in jwk} for jwk in signing if _load(jwk)]
    if not 0 < len(usable) <= limits.ISSUER_KEYS_MAX:
        kinds = f"RSA with at least {RSA_BITS_MIN} bits, ECDSA or Ed25519"
        raise ValueError(f"it must have 1 to {limits.ISSUER_KEYS_MAX} public signing keys ({kinds})")
    return json.dumps(sorted(usable, key=str))


def _from_pem(text: str) -> Iterator[dict[str, Any]]:
    import jwt

    for block in _PEM.findall(text):
        for names in _ALGORITHMS.values():
            algorithm = jwt.get_algorithm_by_name(names[0])
            with contextlib.suppress(jwt.PyJWTError, *_MALFORMED):
                yield algorithm.to_jwk(algorithm.prepare_key(block), as_dict=True)
                break


def _load(jwk: dict[str, Any]) -> _Key | None:
    import jwt

    with contextlib.suppress(jwt.PyJWTError, *_MALFORMED):
        kind = jwk.get("crv", jwk["kty"])
        algorithms = tuple(name for name in _ALGORITHMS[kind] if jwk.get("alg", name) == name)
        public = jwt.PyJWK(jwk, algorithms[0]).key
        if kind != "RSA" or public.key_size >= RSA_BITS_MIN:
            return _Key(jwk.get("kid"), algorithms, public)
    return None


@lru_cache(maxsize=limits.ISSUERS_MAX)
def _load_all(keys: str) -> list[_Key]:
    return list(filter(None, map(_load, json.loads(keys))))


def peek(text: str) -> tuple[dict[str, Any], object]:
    """Return the header of a JWT and the issuer that it claims, both unverified. Raises Unauthorized."""
    import jwt

    try:
        parts = jwt.decode_complete(text, options={"verify_signature": False})
    except (jwt.PyJWTError, *_MALFORMED):
        raise Unauthorized("cannot log in: the text is not a JWT") from None
    if not any(parts["header"].get("alg") in names for names in _ALGORITHMS.values()):
        raise Unauthorized("cannot log in: the JWT must be signed with RSA, ECDSA or Ed25519")
    if "iss" not in parts["payload"]:
        raise Unauthorized("cannot log in: the JWT has no claim iss; for Nomad, set oidc_issuer on its servers")
    return parts["header"], parts["payload"]["iss"]


def verify(text: str, keys: str, issuer: str, audience: str, now_s: float) -> dict[str, Any]:
    """Return the claims of a JWT that one of ``keys``, from :func:`public_keys`, has signed. Raises Unauthorized.

    The header only narrows the choice among these keys. Keys and URLs in it are ignored.
    """
    import jwt

    header, _ = peek(text)
    for key in _load_all(keys):
        if header["alg"] not in key.algorithms or (key.id is not None and header.get("kid", key.id) != key.id):
            continue
        try:
            claims = jwt.decode(
                text, key.public, key.algorithms, {"require": ["iss", "aud", "exp", "sub"]},
                audience=audience, issuer=issuer, leeway=SKEW_S,
            )  # fmt: skip
            if claims["exp"] > now_s:  # the leeway is only for the start
                return claims
            raise jwt.ExpiredSignatureError
        except jwt.InvalidSignatureError:
            continue
        except (jwt.PyJWTError, *_MALFORMED) as error:
            raise Unauthorized(f"cannot log in: the JWT {_reason(error)}") from None
    raise UnknownKey("cannot log in: the JWT's signature is not from a trusted key of its issuer")


def _reason(error: Exception) -> str:
    import jwt

    if isinstance(error, jwt.MissingRequiredClaimError):
        return f"has no claim {error.claim}" + "; for Nomad, give the identity a ttl" * (error.claim == "exp")
    reasons: dict[type, str] = {
        jwt.ExpiredSignatureError: "has expired; get a new one from its issuer",
        jwt.ImmatureSignatureError: "is not valid yet; check the clocks of its issuer and of the cluster",
        jwt.InvalidAudienceError: "is for another audience; ask an operator which one to request",
    }
    return reasons.get(type(error), "has an invalid claim")
