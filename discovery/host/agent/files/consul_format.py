"""Convert the content of a Consul configuration file to definitions, with the validation of the API. No I/O."""

import difflib
import json
from collections.abc import Iterable, Iterator
from typing import Any, Final

from discovery.base.reserved_keys import catalog_names
from discovery.base.reserved_keys.agents import LIVENESS_CHECK
from discovery.cluster.catalog import check_definition, parsing
from discovery.cluster.catalog.checks.results import Script
from discovery.cluster.catalog.fields import (
    CHECK_BODY,
    SERVICE_BODY,
    ConsulError,
    fold,
    fold_keys,
    object_list,
    reject,
    string_field,
)
from discovery.host.agent.entries import Kind, Name
from discovery.host.agent.files.model import DEFINITIONS_MAX, Definition, File, InvalidFile

_KINDS: Final[dict[str, Kind]] = {"service": "service", "services": "service", "check": "check", "checks": "check"}
_OBJECTS: Final = ("meta", "weights", "header", "taggedaddresses", "locality")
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
_DURATIONS: Final = ("ttl", "interval", "timeout", "deregistercriticalserviceafter")
_MESH: Final = ("kind", "connect", "proxy", "proxydestination")
_SETTINGS: Final = frozenset(
    {"server", "datacenter", "ports", "taggedaddresses", "locality", "connect", "partition", "segments", "watches"}
)
"""The settings of Consul's agent that resemble a definition, its key or one of its fields."""
_NEAR_MISS: Final = 0.75


class Pairs(list[tuple[str, Any]]):
    """A JSON object as a list of keys and values, because a key may occur more than once."""


def parse(document: object, file: str, datacenter: str) -> File:
    """Return the content of a file whose objects are :class:`Pairs`. Raises InvalidFile."""
    if not isinstance(document, Pairs | None):
        raise InvalidFile('must be an object with the key "service", "services", "check" or "checks"')
    pairs = document or Pairs()
    items = [(kind, item) for key, value in pairs if (kind := _KINDS.get(key.lower())) for item in _items(value)]
    others = [(key, value) for key, value in pairs if key.lower() not in _KINDS]
    if max(len(items), len(others)) > DEFINITIONS_MAX:
        raise InvalidFile(f"has more than {DEFINITIONS_MAX} {'definitions' if len(items) > len(others) else 'keys'}")
    for key, value in others:
        _require_setting(key, value)
    definitions = []
    warnings: list[str] = []
    counts = dict.fromkeys(_KINDS.values(), 0)
    for kind, item in items:
        counts[kind] += 1
        try:
            plain, mesh = _without_mesh(item) if kind == "service" else (item, [])
            definition = _definition(kind, _plain(plain), file, datacenter)
        except ConsulError as error:
            reason = error.text.removeprefix("Request decode failed: ")
            raise InvalidFile(f"{kind} {_label(item) or counts[kind]}: {reason}") from None
        definitions.append(definition)
        warnings += _warnings(definition, mesh)
    return File(tuple(definitions), _settings(Pairs(others)), tuple(warnings))


def _require_setting(key: str, value: object) -> None:
    """Raise InvalidFile for a top-level key that was evidently meant to define a service or a check."""
    name = fold(key[:60])
    if name in _SETTINGS:
        return
    if nearest := difflib.get_close_matches(name.partition(".")[0], _KINDS, 1, _NEAR_MISS):
        raise InvalidFile(f'unknown key "{key[:60]}": did you mean "{nearest[0]}"?')
    if _is_field(name):
        raise InvalidFile(f'"{key}" is a field of a definition: put it inside "service" or "check"')
    first = next(iter(_items(value)), None)
    fields = {fold(field) for field, _ in first} if isinstance(first, Pairs) else set()
    if not fields.isdisjoint(("name", "ttl", "interval")) and all(map(_is_field, fields)):
        raise InvalidFile(f'unknown key "{key[:60]}": put a definition under "service" or "check"')


def _is_field(name: str) -> bool:
    return name in SERVICE_BODY or name in CHECK_BODY


def _settings(pairs: Pairs, depth: int = 3) -> dict[str, Any]:
    """Return the agent's settings with keys in lower case, and with repeated blocks merged."""
    grouped: dict[str, list[Any]] = {}
    for key, value in pairs:
        grouped.setdefault(key.lower() if depth == 3 else key, []).append(value)
    settings = {}
    for key, values in grouped.items():
        blocks = [block for value in values for block in _items(value)]
        is_object = depth > 1 and bool(blocks) and all(isinstance(block, Pairs) for block in blocks)
        if is_object:
            merged = Pairs(pair for block in blocks for pair in block)
            settings[key] = _settings(merged, depth - 1)
        else:
            settings[key] = values[-1]
    return settings


def _without_mesh(service: object) -> tuple[object, list[str]]:
    """Return a service without Consul's service mesh fields, and the names of those that had a value."""
    if not isinstance(service, Pairs):
        return service, []
    kept = Pairs()
    dropped = []
    for key, value in service:
        if fold(key) not in _MESH:
            kept.append((key, value))
            continue
        blocks = [dict(block) for block in _items(value) if isinstance(block, Pairs)]
        if unknown := SERVICE_BODY.find_unknown({key: blocks}):  # such as a check after a misplaced brace
            reject(unknown)
        has_value = any(map(_is_set, blocks)) if blocks else bool(value)
        if has_value and value != "typical":  # the kind of an ordinary service
            dropped.append(key)
    return kept, dropped


def _is_set(block: dict[str, Any]) -> bool:
    return any(value or isinstance(value, Pairs) for value in block.values())


def _warnings(definition: Definition, mesh: list[str]) -> Iterator[str]:
    if mesh:
        yield (
            f"{definition.name} is registered without {' and '.join(dict.fromkeys(mesh))}, because Consul's service "
            "mesh is not supported: clients connect to its own address and port"
        )
    for id, script in definition.scripts.items():
        if "/" in script.args[0] and not script.args[0].startswith("/"):
            yield f"check {id!r} names its program by a relative path, but scripts run in /: give the full path"


def _items(value: object) -> list[Any]:
    if value is None:
        return []
    return value if isinstance(value, list) and not isinstance(value, Pairs) else [value]


def _label(item: object) -> str:
    fields = {key.lower(): value for key, value in item} if isinstance(item, Pairs) else {}
    label = fields.get("id") or fields.get("name")
    return repr(label[:60]) if isinstance(label, str) else ""


def _plain(value: Any, *, is_data: bool = False) -> Any:
    """Convert :class:`Pairs` to dictionaries. With ``is_data``, the keys are user data, as in ``meta``, not fields."""
    if not isinstance(value, Pairs):
        return [_plain(item) for item in value] if isinstance(value, list) else value
    fields: dict[str, Any] = {}
    checks: dict[str, list[Any]] = {"checks": [], "check": []}  # in the order in which Consul numbers them
    ports: dict[str, Any] = {}  # by their text
    spellings: dict[str, str] = {}
    for key, item in value:
        name = "" if is_data else fold(key)
        if name in checks:
            checks[name] += _items(item)
        elif name == "ports":
            ports |= {_text(port): port for port in _plain(_items(item))}
        else:
            field = _field(key, name, item, is_data=is_data)
            spelling = spellings.setdefault(name or key, key)
            first = fields.setdefault(spelling, field)
            if first is not field and _text(first) != _text(field):
                reject(f"{key[:60]!r} is set twice with different values: merge them, or remove one")
    if ports:
        fields["ports"] = list(ports.values())
    if listed := [*checks["checks"], *checks["check"]]:
        fields["checks"] = _plain(listed)
    return fields


def _field(key: str, name: str, item: object, *, is_data: bool) -> Any:
    """Convert the value of one key. ``name`` is the folded key, or empty if the key is user data."""
    if name in _DURATIONS and isinstance(item, int | float):
        reject(f'"{key}" must be a string with a unit, such as "30s"')
    blocks = _items(item)
    if (is_data or name in _OBJECTS) and blocks and all(isinstance(block, Pairs) for block in blocks):
        merged = Pairs(pair for block in blocks for pair in block)
        return _plain(merged, is_data=name in ("meta", "header", "taggedaddresses"))
    return item.strip() if name in _TRIMMED and isinstance(item, str) else _plain(item)


def _text(value: object) -> str:
    """Return a text by which to compare values. Unlike ``==``, it tells 1 from ``true``."""
    return json.dumps(value, sort_keys=True)


def _definition(kind: Kind, fields: object, file: str, datacenter: str) -> Definition:
    if not isinstance(fields, dict):
        reject("must be an object")
    if unknown := (SERVICE_BODY if kind == "service" else CHECK_BODY).find_unknown(fields):
        reject(unknown)
    body = fold_keys(fields)
    checks = [body]
    if kind == "service":
        checks = [check for check in object_list(body, "Checks") if not check_definition.is_blank(check)]
        if "checks" in body:
            body["checks"] = checks
    tokens = list(_take_tokens([body, *checks]))  # all must leave the body, although only the first is used
    token = next(filter(None, tokens), "")

    address = ""
    ports: tuple[int, ...] = ()
    scripts = [_take_script(check) for check in checks]
    if kind == "service":
        weights = body.get("weights")
        if weights and isinstance(weights, dict):
            body["weights"] = {"warning": 1, **weights}  # only Consul's API takes a missing one as 0
        registration = parsing.service(catalog_names.CLUSTER_NODE, body, datacenter=datacenter)
        id = service_id = registration.record.id
        label = registration.record.label
        address = registration.address
        ports = (registration.port, *(item["Port"] for item in registration.record.extra.get("Ports", ())))
        check_ids = tuple(check.id for check in registration.checks)
    else:
        id = parsing.check(catalog_names.CLUSTER_NODE, body, None, datacenter=datacenter).id
        service_id = string_field(body, "ServiceID")
        check_ids = (id,)
        label = ""
        if body.get("servicename") and not service_id:
            reject('"service_name" does not attach a check to a service: use "service_id"')
    if LIVENESS_CHECK in check_ids:
        reject(f"the check ID {LIVENESS_CHECK} is reserved: choose another")
    by_id = {id: script for id, script in zip(check_ids, scripts, strict=True) if script is not None}
    return Definition(
        Name(kind, id), file, body, service_id, check_ids, by_id, token, label, address=address, ports=ports
    )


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
