"""Files with a TSIG key: what ``tsig-keygen`` writes, which nsupdate and dig take too, or the secret alone.

The names of algorithms are those of RFC 8945 section 6 as far as they are strong enough to be used here.
"""

from __future__ import annotations

import base64
import binascii
import re
from collections.abc import Mapping
from pathlib import Path
from typing import Final

import msgspec

from discovery import limits

ALGORITHMS: Final[Mapping[str, str]] = {"hmac-sha256": "sha256", "hmac-sha384": "sha384", "hmac-sha512": "sha512"}
"""By name in DNS, the hash by its name in Python."""
DEFAULT_ALGORITHM: Final = "hmac-sha256"
SECRET_BYTES_MIN: Final = 16
NAME: Final = re.compile(r"(?=.{1,253}\Z)[a-z0-9_-]{1,63}(\.[a-z0-9_-]{1,63})*\.?", re.I)
"""Of a key, in text."""
_KEY: Final = re.compile(r'\s*key\s+"?([^"\s{]+)"?\s*\{(.*)\}\s*;?\s*\Z', re.S)
_STATEMENT: Final = re.compile(r'(algorithm|secret)\s+"?([^"\s;]+)"?\s*;')


class InvalidKeyFile(ValueError):
    """The file holds no key that can be used; the text says why."""


class Key(msgspec.Struct, frozen=True):
    """A shared secret. ``name`` is lower case without a final dot, ``algorithm`` a key of :data:`ALGORITHMS`."""

    name: str
    algorithm: str
    secret: bytes

    def __repr__(self) -> str:
        return f"Key({self.name!r}, {self.algorithm!r}, …)"


def load(name: str, path: str) -> Key:
    """The key of that name in a file. Raises :class:`InvalidKeyFile`."""
    try:
        with Path(path).open("rb") as file:
            text = file.read(limits.TSIG_FILE_BYTES_MAX).decode("ascii")
    except OSError as problem:
        raise InvalidKeyFile(f"cannot be read: {problem.strerror}") from None
    except UnicodeDecodeError:
        raise InvalidKeyFile("must be text, as tsig-keygen writes it") from None
    return parse(name, text)


def parse(name: str, text: str) -> Key:
    """The key of that name in a file's text: ``key "NAME" { … };``, or a secret in base64. Raises :class:`InvalidKeyFile`."""
    name = name.removesuffix(".").lower()
    text = "\n".join(line for line in text.splitlines() if not line.lstrip().startswith(("#", "//")))
    whole = _KEY.match(text)
    if whole is None:
        return Key(name, DEFAULT_ALGORITHM, _decode_secret(text.strip()))
    if whole[1].removesuffix(".").lower() != name:
        raise InvalidKeyFile(f"holds the key {whole[1]}, not {name}")
    said = dict(_STATEMENT.findall(whole[2]))
    algorithm = said.get("algorithm", DEFAULT_ALGORITHM).removesuffix(".").lower()
    if algorithm not in ALGORITHMS:
        raise InvalidKeyFile(f"must have an algorithm of {', '.join(ALGORITHMS)}, not {algorithm}")
    return Key(name, algorithm, _decode_secret(said.get("secret", "")))


def _decode_secret(text: str) -> bytes:
    try:
        secret = base64.b64decode(text, validate=True)
    except (binascii.Error, ValueError):
        raise InvalidKeyFile(
            'must hold a key as tsig-keygen writes it, key "NAME" { … };, or its secret in base64'
        ) from None
    if len(secret) < SECRET_BYTES_MIN:
        raise InvalidKeyFile(f"must hold a secret of at least {SECRET_BYTES_MIN} bytes")
    return secret
