"""Read the fields of a JSON record that any program may have written, for the etcd and ZooKeeper adapters. No I/O."""

import re
from collections.abc import Mapping
from typing import Any, Final

import msgspec

from discovery.base import limits, model
from discovery.base.reserved_keys import catalog_names
from discovery.base.validation import address_rules, number_rules

_INVALID_ID_CHARS: Final = re.compile(r"[^A-Za-z0-9._:-]+")


class InvalidRecord(ValueError):
    """A record cannot be mirrored. The message is the reason, and quotes nothing from the record."""


def decode(data: bytes) -> dict[str, Any]:
    """Return the members of a JSON object. Invalid UTF-8 becomes U+FFFD."""
    try:
        value = msgspec.json.decode(data.decode("utf-8-sig", "replace"))
    except ValueError, RecursionError:
        raise InvalidRecord("the value is not valid JSON") from None
    if not isinstance(value, dict):
        raise InvalidRecord("the value is not a JSON object")
    return value


def number(fields: Mapping[str, Any], name: str, maximum: int = number_rules.UINT16_MAX) -> int:
    """Return a whole number, or 0 if it is absent or null."""
    value = fields.get(name)
    if value is None:
        return 0
    if type(value) is not int or not 0 <= value <= maximum:
        raise InvalidRecord(f"{name} must be a whole number from 0 to {maximum}")
    return value


def text(fields: Mapping[str, Any], name: str) -> str:
    """Return a string, or an empty one if it is absent or null."""
    value = fields.get(name)
    if not isinstance(value, str | None):
        raise InvalidRecord(f"{name} must be a string")
    return value or ""


def address(fields: Mapping[str, Any], name: str) -> str:
    """Return an IP address or host name in canonical form."""
    value = text(fields, name).strip()
    if not value:
        raise InvalidRecord(f"{name} is missing")
    host = address_rules.canonical_host(value[1:-1] if value[0] + value[-1] == "[]" else value)
    if rule := address_rules.host_rule(host):
        raise InvalidRecord(f"{name} {rule}")
    return host


def meta(pairs: Mapping[str, Any]) -> dict[str, str]:
    """Return the strings, numbers and booleans that fit in an instance's ``meta``, as text."""
    fitting: dict[str, str] = {}
    for key, value in pairs.items():
        if isinstance(value, bool | int | float):
            value = str(value).lower()
        fits = isinstance(value, str) and len(value) <= limits.META_VALUE_CHARS_MAX
        if fits and 1 <= len(key) <= limits.META_KEY_CHARS_MAX and len(fitting) < limits.META_PAIRS_MAX:
            fitting[key] = value
    return fitting


def instance_id(name: str, path: str, *, unique: bool) -> str:
    """Return ``name`` if it is a valid ID and ``unique`` in its service. Otherwise add a digest of ``path``."""
    if unique and model.is_instance_id(name) and name.strip("."):
        return name
    suffix = f"-{catalog_names.digest(path)}"
    stem = _INVALID_ID_CHARS.sub("-", name).strip("-.") or "x"
    return stem[: limits.INSTANCE_ID_CHARS_MAX - len(suffix)] + suffix
