"""Hide the secrets of health checks from readers. No I/O.

The query string, the header values and the body of an HTTP check often hold credentials. The agent that runs the check
needs them, so they are in the store, in backups and in the feed of edges. No other response contains them.
"""

import re
from typing import Any, Final

import msgspec

from discovery.base.reserved_keys import catalog_names

HIDDEN: Final = "<hidden>"
SECRET_FIELDS: Final = ("header", "body")
"""The fields of a Consul check's stored definition that are hidden."""
_MARKERS: Final = (b"?", *(f'"{name}"'.encode() for name in SECRET_FIELDS))
_QUERY_IN_OUTPUT: Final = re.compile(r"(\bhttps?(?: |://)[^\s?]*\?)\S*?(?=:?(?:\s|$))")


def public_url(url: str) -> str:
    """Return a URL or a request path with a placeholder for its query string."""
    base, _, query = url.partition("?")
    return f"{base}?{HIDDEN}" if query else url


def public_output(text: str) -> str:
    """Return a text that may quote the output of an HTTP check, without query strings.

    Agents leave them out, but a stored output or event can be older than the agent's program.
    """
    return _QUERY_IN_OUTPUT.sub(rf"\1{HIDDEN}", text) if "?" in text else text


def public_monitor(definition: dict[str, Any]) -> dict[str, Any]:
    """Return the definition of a check that an external monitor runs, in Consul's spelling, without its query."""
    url = definition.get("HTTP")
    return {**definition, "HTTP": public_url(url)} if isinstance(url, str) else definition


def may_hold_secrets(key: str) -> bool:
    """Return whether a key is the record or the output of a Consul check."""
    return key.startswith((catalog_names.CHECKS, catalog_names.OUTPUTS))


def public_value(key: str, value: bytes) -> bytes:
    """Return the value of a key as readers of the native API see it."""
    if not may_hold_secrets(key) or not any(marker in value for marker in _MARKERS):
        return value
    if key.startswith(catalog_names.OUTPUTS):
        return public_output(value.decode(errors="surrogateescape")).encode(errors="surrogateescape")
    try:
        record = msgspec.json.decode(value)
    except msgspec.MsgspecError, ValueError, RecursionError:
        return value  # not a record, so no agent uses it
    definition = record.get("definition") if isinstance(record, dict) else None
    if not isinstance(definition, dict):
        return value
    definition.update({name: HIDDEN for name in SECRET_FIELDS if name in definition})
    if isinstance(definition.get("http"), str):
        definition["http"] = public_url(definition["http"])
    if isinstance(definition.get("monitor"), dict):
        definition["monitor"] = public_monitor(definition["monitor"])
    if isinstance(record.get("output"), str):
        record["output"] = public_output(record["output"])
    return msgspec.json.encode(record)
