"""Read a TSIG key file: either the output of ``tsig-keygen``, as used by nsupdate and dig, or a bare base64 secret.

The algorithm names are from RFC 8945 section 6. Weak algorithms are not supported.
"""

import base64
import re
from collections.abc import Mapping
from typing import Final

import msgspec

from discovery.base import limits
from discovery.base.system import user_files

ALGORITHMS: Final[Mapping[str, str]] = {"hmac-sha256": "sha256", "hmac-sha384": "sha384", "hmac-sha512": "sha512"}
"""The hashlib name of each TSIG algorithm."""
DEFAULT_ALGORITHM: Final = "hmac-sha256"
SECRET_BYTES_MIN: Final = 16
NAME: Final = re.compile(r"(?=.{1,253}\Z)[a-z0-9_-]{1,63}(\.[a-z0-9_-]{1,63})*\.?", re.I)
"""The syntax of a key name."""
_KEY: Final = re.compile(r'\s*key\s+"?([^"\s{]+)"?\s*\{(.*)\}\s*;?\s*\Z', re.S)
_STATEMENT: Final = re.compile(r'(algorithm|secret)\s+"?([^"\s;]+)"?\s*;')


class InvalidKeyFile(ValueError):
    """The file contains no usable key. The message gives the reason."""


class Key(msgspec.Struct, frozen=True):
    """A shared secret. ``name`` is lower case without a trailing dot, and ``algorithm`` is in :data:`ALGORITHMS`."""

    name: str
    algorithm: str
    secret: bytes

    def __repr__(self) -> str:
        return f"Key({self.name!r}, {self.algorithm!r}, …)"


def load(name: str, path: str) -> Key:
    """Read the key ``name`` from a file. Raises :class:`InvalidKeyFile`."""
    try:
        text = user_files.read_text(path, max_bytes=limits.TSIG_FILE_BYTES_MAX)
    except user_files.InvalidFile as error:
        raise InvalidKeyFile(error.reason) from None
    return parse(name, text)


def parse(name: str, text: str) -> Key:
    """Parse ``key "NAME" { … };`` or a base64 secret. Raises :class:`InvalidKeyFile`."""
    name = name.removesuffix(".").lower()
    text = "\n".join(line for line in text.splitlines() if not line.lstrip().startswith(("#", "//")))
    match = _KEY.match(text)
    if match is None:
        return Key(name, DEFAULT_ALGORITHM, _decode_secret(text.strip()))
    if match[1].removesuffix(".").lower() != name:
        raise InvalidKeyFile(f"contains the key {match[1]}, not {name}")
    statements = dict(_STATEMENT.findall(match[2]))
    algorithm = statements.get("algorithm", DEFAULT_ALGORITHM).removesuffix(".").lower()
    if algorithm not in ALGORITHMS:
        raise InvalidKeyFile(f"must use one of the algorithms {', '.join(ALGORITHMS)}, not {algorithm}")
    return Key(name, algorithm, _decode_secret(statements.get("secret", "")))


def _decode_secret(text: str) -> bytes:
    try:
        secret = base64.b64decode(text, validate=True)
    except ValueError:
        raise InvalidKeyFile(
            'must contain a key in tsig-keygen format (key "NAME" { … };) or a base64 secret'
        ) from None
    if len(secret) < SECRET_BYTES_MIN:
        raise InvalidKeyFile(f"must contain a secret of at least {SECRET_BYTES_MIN} bytes")
    return secret
