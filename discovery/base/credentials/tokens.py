"""Generate and verify bearer tokens, including the local token in a node's data directory.

A token is ``NAME.SECRET``, and the secret has 256 random bits. Only its SHA-256 digest is stored; a slow hash would add
nothing, because the secret cannot be guessed. Tokens are looked up by name, and digests are compared in constant time.

An *imported* token keeps a secret from another system, such as Consul. That has no name and no dot, so it is looked up
by its digest.
"""

import hashlib
import hmac
import re
import secrets
from pathlib import Path
from typing import Final

from discovery.base import limits
from discovery.base.access import host_tokens
from discovery.base.credentials import LOCAL_TOKEN_FILE
from discovery.base.credentials.client_tls import read_token
from discovery.base.model import Token
from discovery.base.system import atomic_file

FILE: Final = LOCAL_TOKEN_FILE
_SECRET_BYTES: Final = 32
IMPORTED_SECRET: Final = re.compile(
    rf"[A-Za-z0-9_~+/=-]{{{limits.TOKEN_SECRET_CHARS_MIN},{limits.TOKEN_SECRET_CHARS_MAX}}}"
)


def generate(name: str, rules: tuple[str, ...], expires_ms: int = 0) -> tuple[str, Token]:
    """Create a token. Return the text for the client and the record to store."""
    secret = new_secret()
    return f"{name}.{secret}", Token(name, digest(secret), rules, expires_ms=expires_ms)


def new_secret() -> str:
    """Return a random secret."""
    return secrets.token_urlsafe(_SECRET_BYTES)


def new_key() -> bytes:
    """Return a random key for the vouchers of a token."""
    return secrets.token_bytes(_SECRET_BYTES)


def digest(secret: str) -> bytes:
    """Return the stored form of a secret."""
    return hashlib.sha256(secret.encode("utf-8", "surrogateescape")).digest()


def imported_digest(secret: str) -> bytes:
    """Return the stored form of an imported secret. It differs from :func:`digest`, so no other token matches it."""
    return digest(f"\0{secret}")


def matches(token: Token, secret: str) -> bool:
    """Return whether ``secret`` is the token's secret, comparing in constant time."""
    return hmac.compare_digest(token.digest, digest(secret))


def write_local_token(directory: Path, node: str) -> Token:
    """Write a new local token to the data directory, replacing the previous one.

    It has the operate permission, is valid only on this node, and is not replicated. Anyone who can read the directory
    therefore has access, even if all other tokens are lost.

    If the file cannot be written, as on a full disk, the token in it stays valid.

    Raises:
        OSError: the file cannot be written, and holds no token.
    """
    text, token = generate(host_tokens.local(node), ("operate",))
    try:
        atomic_file.write(directory / FILE, f"{text}\n".encode(), temporary=directory / f"{FILE}.new", durable=False)
    except OSError:
        name, _, secret = read_token(directory / FILE, "").partition(".")
        if name != token.name or len(secret) < _SECRET_BYTES:
            raise
        return Token(name, digest(secret), token.rules)
    return token
