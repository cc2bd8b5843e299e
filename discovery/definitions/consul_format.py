"""Convert the content of a Consul configuration file to definitions, with the validation of the API. No I/O."""

from __future__ import annotations

from collections.abc import Iterable, Iterator
from typing import Any, Final

from discovery.api.agents.entries import Kind, Name
from discovery.api.consul.protocol import check_definition, known_fields, names, parsing
from discovery.api.consul.protocol.request import ConsulError, fold_keys, reject, string_field
from discovery.checks.results import Script
from discovery.core.agents import LIVENESS_CHECK
from discovery.definitions.model import Definition, InvalidFile

_KINDS: Final[dict[str, Kind]] = {"service": "service", "services": "service", "check": "check", "checks": "check"}
_OBJECTS: Final = ("meta", "weights", "header", "taggedaddresses", "locality", "connect", "proxy", "sidecarservice")
"""The fields that hold one object, which an HCL block wraps in a list."""
_TRIMMED: Final = frozenset(
    {
        "id",
        "name",
        "checkid",
        "serviceid",
        "address",
        "token",
        "status",
        "http",
        "tcp",
        "grpc",
        "interval",
        "timeout",
        "ttl",
    }
)
"""The fields in which surrounding whitespace can only be a mistake."""


class Pairs(list[tuple[str, Any]]):
    """An object as it was written. A key may occur more than once."""


def parse(document: object, file: str, datacenter: str) -> tuple[list[Definition], list[str]]:
    """Return the definitions in a file whose objects are :class:`Pairs`, and its other keys. Raises InvalidFile."""
    if not isinstance(document, Pairs):
        raise InvalidFile('must be an object with the key "service", "services", "check" or "checks"')
    definitions, ignored = [], []
    counts = dict.fromkeys(_KINDS.values(), 0)
    for key, value in document:
        if (kind := _KINDS.get(key.lower())) is None:
            ignored.append(key)
            continue
        for item in _items(value):
            counts[kind] += 1
            try:
                definitions.append(_definition(kind, _plain(item), file, datacenter))
            except ConsulError as error:
                reason = error.text.removeprefix("Request decode failed: ")
                raise InvalidFile(f"{kind} {_label(item) or counts[kind]}: {reason}") from None
    if not definitions and "name" in map(str.lower, ignored):
        raise InvalidFile('looks like the body of an API request: put it inside "service" or "check"')
    return definitions, ignored


def _items(value: object) -> list[Any]:
    if value is None:
        return []
    return value if isinstance(value, list) and not isinstance(value, Pairs) else [value]


def _label(item: object) -> str:
    fields = {key.lower(): value for key, value in item} if isinstance(item, Pairs) else {}
    label = fields.get("id") or fields.get("name")
    return repr(label[:60]) if isinstance(label, str) else ""


def _plain(value: Any, *, is_data: bool = False) -> Any:
    """Convert :class:`Pairs` to dictionaries. With ``is_data``, the author has chosen the keys."""
    if not isinstance(value, Pairs):
        return [_plain(item) for item in value] if isinstance(value, list) else value
    fields: dict[str, Any] = {}
    for key, item in value:
        name = "" if is_data else known_fields.fold(key)
        if name in ("check", "checks"):
            fields.setdefault("checks", []).extend(map(_plain, _items(item)))
            continue
        if key in fields:
            reject(f"{key[:60]!r} is set twice: remove one")
        blocks = _items(item)
        if (is_data or name in _OBJECTS) and blocks and all(isinstance(block, Pairs) for block in blocks):
            merged = Pairs(pair for block in blocks for pair in block)
            fields[key] = _plain(merged, is_data=name in ("meta", "header", "taggedaddresses"))
        else:
            fields[key] = item.strip() if name in _TRIMMED and isinstance(item, str) else _plain(item)
    return fields


def _definition(kind: Kind, fields: object, file: str, datacenter: str) -> Definition:
    if not isinstance(fields, dict):
        reject("must be an object")
    if unknown := (known_fields.SERVICE if kind == "service" else known_fields.CHECK).find_unknown(fields):
        reject(unknown)
    body = fold_keys(fields)
    checks = [body]
    if kind == "service":
        checks = [check for check in parsing.object_list(body, "Checks") if not check_definition.is_blank(check)]
    token = next(filter(None, [*_take_tokens([body, *checks])]), "")
    scripts = [_take_script(check) for check in checks]
    if kind == "service":
        registration = parsing.service(names.CLUSTER_NODE, body, datacenter=datacenter)
        id = service_id = registration.record.id
        label = registration.record.label
        check_ids = tuple(check.id for check in registration.checks)
    else:
        id = parsing.check(names.CLUSTER_NODE, body, None, datacenter=datacenter).id
        service_id, check_ids, label = string_field(body, "ServiceID"), (id,), ""
    if LIVENESS_CHECK in check_ids:
        reject(f"the check ID {LIVENESS_CHECK} is reserved: choose another")
    by_id = {id: script for id, script in zip(check_ids, scripts, strict=True) if script is not None}
    return Definition(Name(kind, id), file, body, service_id, check_ids, by_id, token, label)


def _take_tokens(bodies: Iterable[dict[str, Any]]) -> Iterator[str]:
    for body in bodies:
        token = string_field(body, "Token")
        if not (token.isascii() and token.isprintable()):
            reject("Invalid token: must be printable ASCII")
        body.pop("token", None)
        yield token


def _take_script(check: dict[str, Any]) -> Script | None:
    """Return the command of a check, if it has one, and remove it from the body."""
    script = check_definition.script(check)
    if script is not None:
        check.pop("scriptargs", None)
        check["args"] = check_definition.COMMAND_IN_FILE
    return script
