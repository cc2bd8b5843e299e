"""Read the fields of a Consul body, and reject invalid ones. No I/O.

Service files use this too, so it does not import the HTTP server.
"""

from __future__ import annotations

from collections.abc import Mapping
from typing import Any, Final, NoReturn

from discovery.catalog.known_fields import fold
from discovery.syntax import inputs


class ConsulError(Exception):
    """An error response: the status and the plain text that Consul clients match on."""

    def __init__(self, status: int, text: str) -> None:
        super().__init__(text)
        self.status = status
        self.text = text


def reject(text: str, status: int = 400) -> NoReturn:
    """Raise :class:`ConsulError`."""
    raise ConsulError(status, text)


def fold_keys(value: Any) -> Any:
    """Fold the field names of all nested objects, except inside :data:`DATA_FIELDS`. See :func:`fold`."""
    if isinstance(value, dict):
        folded = {}
        for name, item in value.items():
            key = fold(name)
            folded[key] = fold_keys(item) if isinstance(item, (dict, list)) and key not in DATA_FIELDS else item
        return folded
    if isinstance(value, list):
        return [fold_keys(item) for item in value]
    return value


DATA_FIELDS: Final = frozenset(
    {"meta", "servicemeta", "nodemeta", "taggedaddresses", "servicetaggedaddresses", "header"}
)
"""Fields whose objects have client-defined keys, which must not be folded."""


def duration_ms(name: str, value: object) -> int:
    """Parse a duration with a unit (``10s``, ``1m30s``) or a number of nanoseconds. Only zero rounds to 0 ms.

    Raises:
        ConsulError: if the value is not a duration or is negative.
    """
    try:
        return inputs.duration_ms(value, bare_unit=None if isinstance(value, str) else "ns")
    except inputs.InvalidValue as error:
        reject(f"Invalid {name}: {f'{value[:40]!r} ' if isinstance(value, str) else ''}{error}")


def string_field(fields: Mapping[str, Any], name: str, default: str = "") -> str:
    """Return a string field of a folded body. ``null`` counts as absent. Raises :class:`ConsulError`."""
    value = fields.get(fold(name))
    if value is None:
        return default
    if not isinstance(value, str):
        reject(f"Request decode failed: {name} must be a string")
    return value
