"""The rules for keys and their values."""

from typing import Final

from discovery.base import limits
from discovery.base.errors import FieldError
from discovery.base.feature_levels import AGENTS, LEVEL
from discovery.base.reserved_keys import core_keys
from discovery.base.validation.field_errors import field_error

KEY_RULE: Final = f"must be 1..{limits.KEY_BYTES_MAX} bytes of UTF-8"


def key(text: str, *, prefix: bool = False, level: int = LEVEL) -> list[FieldError]:
    """Validate a key: 1..512 bytes of UTF-8, no NUL, no ``.`` or ``..`` segment. A prefix may be empty.

    From feature level 8, keys under ``consul/`` may be longer.
    """
    try:
        size = len(text.encode())
    except UnicodeEncodeError:
        return [field_error("key", KEY_RULE)]
    if not (size or prefix):
        return [field_error("key", KEY_RULE, text)]
    if size > limits.KEY_BYTES_MAX:
        if not _has_consul_limits(text, level):
            return [field_error("key", KEY_RULE, text)]
        if size > limits.CONSUL_STORED_KEY_BYTES_MAX:
            return [field_error("key", f"must be 1..{limits.CONSUL_STORED_KEY_BYTES_MAX} bytes of UTF-8", text)]
    if "\0" in text:
        return [field_error("key", "must not contain NUL", text)]
    if "." in text and not {".", ".."}.isdisjoint(text.split("/")):
        return [field_error("key", "must not contain a . or .. segment", text)]
    return []


def _has_consul_limits(key: str, level: int) -> bool:
    return level >= AGENTS and key.startswith(core_keys.ALL)


def value_limit(key: str, level: int = LEVEL) -> int:
    """Return the size in bytes of the largest value that a key can have."""
    return limits.CONSUL_STORED_VALUE_BYTES_MAX if _has_consul_limits(key, level) else limits.VALUE_BYTES_MAX


def value(data: bytes, key: str = "", level: int = LEVEL) -> list[FieldError]:
    """Validate the size of a key's value."""
    limit = value_limit(key, level)
    return [field_error("value", f"must be at most {limit} bytes", len(data))] if len(data) > limit else []
