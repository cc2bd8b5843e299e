"""Hide the secrets of health checks from readers. No I/O.

The query string, the header values and the body of an HTTP check often hold credentials, and so does a command. Any
node may have to run a check, so they are in the store and in backups. An edge gets only its own (:mod:`.custody`).
"""

import re
from collections.abc import Mapping
from typing import Any, Final

import msgspec
from msgspec.structs import replace

from discovery.base.model import Check
from discovery.base.reserved_keys import catalog_names

HIDDEN: Final = "<hidden>"
_REQUEST_FIELDS: Final = ("header", "body")
_PLACEHOLDERS: Final = dict.fromkeys((*_REQUEST_FIELDS, "script"), HIDDEN) | {"args": [HIDDEN], "scriptargs": [HIDDEN]}
"""The fields of a Consul check's stored definition that are hidden, and what stands for them."""
_MARKERS: Final = (b"?", *(f'"{name}"'.encode() for name in _PLACEHOLDERS))
_QUERY_IN_OUTPUT: Final = re.compile(r"(\bhttps?(?: |://)[^\s?]*\?)\S*?(?=:?(?:\s|$))")


def public_url(url: str) -> str:
    """Return a URL or a request path with a placeholder for its query string."""
    base, _, query = url.partition("?")
    return f"{base}?{HIDDEN}" if query else url


def public_check(check: Check) -> Check:
    """Return a check with placeholders for its secrets."""
    if not (check.headers or check.body or "?" in check.path):
        return check
    headers = tuple([(name, HIDDEN) for name, _ in check.headers])
    return replace(check, path=public_url(check.path), headers=headers, body=check.body and HIDDEN)


def has_hidden_values(check: Check) -> bool:
    """Return whether a check has the placeholder that stands for a secret."""
    query = check.path.partition("?")[2]
    return HIDDEN in query or check.body == HIDDEN or any(value == HIDDEN for _, value in check.headers)


def public_definition(definition: Mapping[str, Any]) -> dict[str, Any]:
    """Return the stored definition of a Consul check with placeholders for its secrets."""
    public = {**definition, **{name: text for name, text in _PLACEHOLDERS.items() if definition.get(name)}}
    if isinstance(public.get("http"), str):
        public["http"] = public_url(public["http"])
    if isinstance(public.get("monitor"), dict):
        public["monitor"] = public_monitor(public["monitor"])
    return public


def has_hidden_fields(definition: Mapping[str, Any]) -> bool:
    """Return whether :func:`public_definition` has removed a part of the request from a definition."""
    url = definition.get("http")
    has_hidden_query = isinstance(url, str) and url.partition("?")[2] == HIDDEN
    return has_hidden_query or any(definition.get(name) == HIDDEN for name in _REQUEST_FIELDS)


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
    return _hidden(key, value, in_any_output=True)


def without_secrets(key: str, value: bytes) -> bytes:
    """Return the value of a key for an edge. It serves the outputs that clients report, so those stay as they are."""
    return _hidden(key, value, in_any_output=False)


def _hidden(key: str, value: bytes, *, in_any_output: bool) -> bytes:
    if not may_hold_secrets(key) or not any(marker in value for marker in _MARKERS):
        return value
    if key.startswith(catalog_names.OUTPUTS):
        if not (in_any_output or value.startswith(b"HTTP ")):  # as the output of an HTTP check does
            return value
        return public_output(value.decode(errors="surrogateescape")).encode(errors="surrogateescape")
    try:
        record = msgspec.json.decode(value)
    except msgspec.MsgspecError, ValueError, RecursionError:
        return value  # not a record, so no agent uses it
    if not isinstance(record, dict) or not isinstance(record.get("definition"), dict):
        return value
    public = record | {"definition": public_definition(record["definition"])}
    if isinstance(record.get("output"), str) and (in_any_output or record.get("kind") == "http"):
        public["output"] = public_output(record["output"])
    return value if public == record else msgspec.json.encode(public)
