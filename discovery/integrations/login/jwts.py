"""Read public keys, and verify JWTs with them (RFC 7519, RFC 8725). No I/O.

PyJWT loads ``cryptography``, so it is imported on first use. No error repeats any part of a JWT or a key.
"""

import base64
import contextlib
import json
import re
from collections.abc import Iterator
from functools import lru_cache
from typing import Any, Final, NamedTuple

lazy import jwt
lazy from cryptography import x509
lazy from cryptography.exceptions import UnsupportedAlgorithm
lazy from cryptography.hazmat.primitives.serialization import load_der_public_key

from discovery.base import limits
from discovery.base.errors import Unauthorized
from discovery.base.syntax.inputs import BOM

SKEW_S: Final = 60  # how far the issuer's clock may be ahead
RSA_BITS_MIN: Final = 2048
UNKNOWN_KEY: Final = "cannot log in: the JWT's signature is not from a trusted key of its issuer"
_ALGORITHMS: Final = {
    "RSA": ("RS256", "RS384", "RS512", "PS256", "PS384", "PS512"),
    "P-256": ("ES256",),
    "P-384": ("ES384",),
    "P-521": ("ES512",),
    "Ed25519": ("EdDSA",),
}
_PUBLIC_FIELDS: Final = ("kty", "kid", "alg", "crv", "n", "e", "x", "y")
_SIGNING_USES: Final = ("sig", "jwt-svid")  # the second is that of SPIFFE bundles
_PEM: Final = re.compile(r"-----BEGIN ([A-Z ]*PUBLIC KEY|CERTIFICATE)-----([^-]*)")
_REASONS_MAX: Final = 10
_URL_CHARS_MAX: Final = 300
_UNSUPPORTED: Final = "is not an RSA, ECDSA (P-256, P-384, P-521) or Ed25519 key"
_MALFORMED: Final = (ValueError, TypeError, LookupError, OverflowError, RecursionError)


class UnknownKey(Unauthorized):
    """No known key of the issuer made the signature."""


class _Key(NamedTuple):
    id: object
    algorithms: tuple[str, ...]
    public: Any


class KeySet(NamedTuple):
    """The signing keys in a file as a JSON list of public JWKs, and why its other keys were left out."""

    keys: str
    ignored: tuple[str, ...] = ()


def public_keys(text: str) -> KeySet:
    """Read a JWKS, a JWK, a SPIFFE bundle, or public keys and certificates in PEM. Raises ValueError."""
    text = text.replace(BOM, "").strip()
    if "PRIVATE KEY" in text:
        raise ValueError("it contains a private key")
    found = _from_json(text) if text.startswith(("{", "[")) else _from_pem(text)

    usable = []
    ignored = []
    for number, jwk in enumerate(found, 1):
        if isinstance(jwk, str):
            ignored.append(f"key {number} {jwk}")
            continue
        key_or_reason = _load(jwk)
        if isinstance(key_or_reason, str):
            ignored.append(f"key {number} {key_or_reason}")
        else:
            usable.append({name: jwk[name] for name in _PUBLIC_FIELDS if name in jwk})
    del ignored[_REASONS_MAX:]

    if not usable:
        reasons = "; ".join(ignored) or "pass a JWKS, or public keys or certificates in PEM"
        raise ValueError(f"it has no public signing key: {reasons}")
    if len(usable) > limits.ISSUER_KEYS_MAX:
        raise ValueError(f"it has more than {limits.ISSUER_KEYS_MAX} keys")
    return KeySet(json.dumps(sorted(usable, key=str)), tuple(ignored))


def _from_json(text: str) -> list[dict[str, Any]]:
    try:
        document = json.loads(text)
    except json.JSONDecodeError as error:
        raise ValueError(f"it is not valid JSON: {error}") from None
    except _MALFORMED:
        document = None
    match document:
        case {"keys": list(found)} if all(isinstance(jwk, dict) for jwk in found):
            pass
        case {"kty": _}:
            found = [document]
        case {"jwks_uri": str(url)}:
            raise ValueError(f"it is an OpenID discovery document; use its jwks_uri, {url[:_URL_CHARS_MAX]!r}")
        case _:
            raise ValueError('it is not a valid JWKS, which has the form {"keys": [{"kty": ...}]}')
    if any("d" in jwk for jwk in found):  # RFC 7518, sections 6.2.2 and 6.3.2
        raise ValueError("it contains a private key")
    return found


def _from_pem(text: str) -> Iterator[dict[str, Any] | str]:
    """Yield a JWK for each block, or the reason why it has none."""
    blocks: list[tuple[object, x509.Name | None]] = []  # a key, and the subject of its certificate
    authorities = set()
    for kind, body in _PEM.findall(text):
        try:
            data = base64.b64decode(body)
            if kind == "CERTIFICATE":
                certificate = x509.load_der_x509_certificate(data)
                if certificate.issuer != certificate.subject:
                    authorities.add(certificate.issuer)
                blocks.append((certificate.public_key(), certificate.subject))
            else:
                blocks.append((load_der_public_key(data), None))
        except (UnsupportedAlgorithm, x509.InvalidVersion, *_MALFORMED):
            blocks.append((None, None))

    for public, subject in blocks:
        if public is None:
            yield "is malformed"
        elif subject in authorities:  # the rest of a chain must not be able to sign JWTs
            yield "belongs to the CA of another certificate"
        else:
            yield _to_jwk(public) or _UNSUPPORTED


def _to_jwk(public: object) -> dict[str, Any] | None:
    for names in _ALGORITHMS.values():
        algorithm = jwt.get_algorithm_by_name(names[0])
        with contextlib.suppress(jwt.PyJWTError, *_MALFORMED):
            return algorithm.to_jwk(algorithm.prepare_key(public), as_dict=True)
    return None


def _load(jwk: dict[str, Any]) -> _Key | str:
    """Return a key, or the reason why it cannot verify JWTs."""
    if jwk.get("use", "sig") not in _SIGNING_USES:
        return "is not for signing JWTs, according to its field use"
    kind = jwk.get("crv", jwk.get("kty"))
    if not isinstance(kind, str) or kind not in _ALGORITHMS:
        return _UNSUPPORTED
    algorithms = tuple(name for name in _ALGORITHMS[kind] if jwk.get("alg", name) == name)
    if not algorithms:
        return f"has an alg other than {', '.join(_ALGORITHMS[kind])}"
    try:
        public = jwt.PyJWK(jwk, algorithms[0]).key
    except (jwt.PyJWTError, *_MALFORMED):
        return "is malformed"
    if kind == "RSA" and public.key_size < RSA_BITS_MIN:
        return f"has {public.key_size} bits, but RSA needs at least {RSA_BITS_MIN}"
    return _Key(jwk.get("kid"), algorithms, public)


@lru_cache(maxsize=limits.ISSUERS_MAX)
def _load_all(keys: str) -> list[_Key]:
    return [key for key in map(_load, json.loads(keys)) if isinstance(key, _Key)]


def peek(text: str) -> tuple[dict[str, Any], object]:
    """Return the header of a JWT and the issuer that it claims, both unverified. Raises Unauthorized."""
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
    header, _ = peek(text)
    for key in _load_all(keys):
        if header["alg"] not in key.algorithms or (key.id is not None and header.get("kid", key.id) != key.id):
            continue
        try:
            claims = jwt.decode(
                text,
                jwt.Key.load(key.public, header["alg"]),
                options={"require": ["iss", "aud", "exp", "sub"]},
                audience=audience,
                issuer=issuer,
                leeway=SKEW_S,
            )
            if claims["exp"] > now_s:  # the leeway is only for the start
                return claims
            raise jwt.ExpiredSignatureError
        except jwt.InvalidSignatureError:
            continue
        except (jwt.PyJWTError, *_MALFORMED) as error:
            raise Unauthorized(f"cannot log in: the JWT {_reason(error)}") from None
    raise UnknownKey(UNKNOWN_KEY)


def _reason(error: Exception) -> str:
    if isinstance(error, jwt.MissingRequiredClaimError):
        return f"has no claim {error.claim}" + "; for Nomad, give the identity a ttl" * (error.claim == "exp")
    reasons: dict[type, str] = {
        jwt.ExpiredSignatureError: "has expired; get a new one from its issuer",
        jwt.ImmatureSignatureError: "is not valid yet; check the clocks of its issuer and of the cluster",
        jwt.InvalidAudienceError: "is for another audience; ask an operator which one to request",
    }
    return reasons.get(type(error), "has an invalid claim")
