"""Bearer tokens: how they are made and recognised, and the one that a node keeps for the people on its host.

A token is ``NAME.SECRET``; the secret has 256 random bits. Only its SHA-256 is kept: there is nothing to guess that a
slow hash would protect. So the look-up is by name, and what is compared in constant time are digests.
"""

from __future__ import annotations

import hashlib
import hmac
import os
import secrets
from pathlib import Path
from typing import Final

from discovery.model import Token

FILE: Final = "operator-token"
_SECRET_BYTES: Final = 32


def generate(name: str, rules: tuple[str, ...], expires_ms: int = 0) -> tuple[str, Token]:
    """A new token, for who will show it, and what is kept of it."""
    secret = secrets.token_urlsafe(_SECRET_BYTES)
    return f"{name}.{secret}", Token(name, digest(secret), rules, expires_ms=expires_ms)


def digest(secret: str) -> bytes:
    """What is kept of a secret."""
    return hashlib.sha256(secret.encode("utf-8", "surrogateescape")).digest()


def matches(token: Token, secret: str) -> bool:
    """Whether it is the token's secret; takes the same time for any that is not."""
    return hmac.compare_digest(token.digest, digest(secret))


def write_local_token(directory: Path, node: str) -> Token:
    """Write a new token of the node's own into its data directory, in place of the former one.

    It may operate, is known to this node alone and is no part of the state: whoever may read the directory gets in,
    whatever became of all other tokens.

    Raises:
        OSError: it cannot be written.
    """
    text, token = generate(f"operator@{node}", ("operate",))  # no name of a token that is part of the state has an @
    path = directory / FILE
    fresh = directory / f"{FILE}.new"
    fresh.unlink(missing_ok=True)
    with os.fdopen(os.open(fresh, os.O_WRONLY | os.O_CREAT | os.O_EXCL, 0o600), "w") as file:
        file.write(text + "\n")
    fresh.replace(path)
    return token
