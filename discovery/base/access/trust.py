"""The CA certificates that a cluster's clients must trust, and how a CA file follows them. No I/O.

This module imports only the standard library, because the client library uses it.
"""

import base64
import re
from collections.abc import Collection, Iterable
from dataclasses import dataclass
from typing import Final
lazy import hashlib  # it is slow to load, and every command imports this module

PATH: Final = "/api/v1/join/ca"
"""The route at which a node publishes its :class:`Bundle`."""
HEADER: Final = "X-Registry-CA"
"""In the response to an agent's heartbeat: the :func:`digest` of the CAs that the node trusts."""
UNWRITABLE: Final = "unwritable"
"""What an agent reports in place of a digest if it cannot update its host's CA file."""
_CERTIFICATE: Final = re.compile(r"(-----BEGIN CERTIFICATE-----([A-Za-z0-9+/=\s]*)-----END CERTIFICATE-----)(?:\r?\n)?")


@dataclass(frozen=True)
class Bundle:
    """The CA certificates of a cluster, as PEM: those to trust now, and those that a rotation has dropped."""

    trusted: str
    former: str = ""


def read_bundle(document: object) -> Bundle:
    """Return the bundle in a decoded response from :data:`PATH`. Raises ValueError if it has none."""
    fields = document if isinstance(document, dict) else {}
    bundle = Bundle(str(fields.get("trusted", "")), str(fields.get("former", "")))
    if not fingerprints(bundle.trusted) or not (bundle.trusted + bundle.former).isascii():
        raise ValueError("the response lists no trusted CA")
    return bundle


def certificates(pem: str) -> list[str]:
    """Return each certificate in a PEM text, without anything else that it contains, such as a key."""
    return [match[1] + "\n" for match in _CERTIFICATE.finditer(pem)]


def fingerprints(pem: str) -> tuple[str, ...]:
    """Return the SHA-256 digest, in hex, of each certificate in a PEM text. Raises ValueError for bad Base64."""
    return tuple(hashlib.sha256(base64.b64decode(match[2])).hexdigest() for match in _CERTIFICATE.finditer(pem))


def digest(pem: str) -> str:
    """Return a digest of the set of certificates in a PEM text, or an empty string if it has none."""
    return digest_of(fingerprints(pem))


def digest_of(authorities: Iterable[str]) -> str:
    """Return the :func:`digest` of the certificates that have these fingerprints."""
    text = "".join(sorted(set(authorities)))
    return text and hashlib.sha256(text.encode()).hexdigest()[:32]


def merge(text: str, bundle: Bundle, previous: Collection[str]) -> str:
    """Return a CA file with the bundle's trusted certificates and none of the cluster's others. Raises ValueError.

    Everything else in the file stays as it is, because an operator put it there.

    Args:
        previous: the fingerprints of the certificates that the cluster trusted when the file was last updated.
    """
    trusted = dict(zip(fingerprints(bundle.trusted), certificates(bundle.trusted), strict=True))
    dropped = {*previous, *fingerprints(bundle.former)} - trusted.keys()
    kept = _CERTIFICATE.sub(lambda match: "" if fingerprints(match[0])[0] in dropped else match[0], text)
    present = fingerprints(kept)
    added = "".join(pem for fingerprint, pem in trusted.items() if fingerprint not in present)
    return kept + "\n" * bool(added and kept and not kept.endswith("\n")) + added
