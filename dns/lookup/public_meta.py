"""Decide which metadata TXT records may show. DNS has no credentials, so anyone can read them. No I/O."""

from __future__ import annotations

import re
from collections.abc import Sequence
from typing import Final

from discovery.traffic import meta_keys

_SECRET_WORDS: Final = frozenset({"password", "secret"})
_WORD: Final = re.compile(r"[a-z]+")
_CAMEL_CASE_WORD: Final = re.compile(r"[A-Z]?[a-z]+|[A-Z]+(?![a-z])")


def public_meta(meta: Sequence[tuple[str, str]], setting: str) -> Sequence[tuple[str, str]]:
    """Return the pairs of an instance or a node that the value of ``dns.txt_meta`` publishes."""
    if setting == "all":
        return meta
    is_private = any(key == meta_keys.PRIVATE_MARKER for key, _ in meta)  # a mirror has its original's marker
    if setting == "none" or is_private:
        return ()
    return [(key, value) for key, value in meta if not _names_a_secret(key)]


def _names_a_secret(key: str) -> bool:
    """Return whether a key has a secret word, as ``db_password`` and ``clientSecret`` do, but not ``secretary``."""
    lowered = key.lower()
    if not any(word in lowered for word in _SECRET_WORDS):  # spares most keys the splitting
        return False
    words = _WORD.findall(lowered) + _CAMEL_CASE_WORD.findall(key)
    return any(word.lower() in _SECRET_WORDS for word in words)
