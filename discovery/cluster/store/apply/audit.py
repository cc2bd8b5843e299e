"""Describe changes for the audit trail, by comparing a record before and after a command.

The descriptions are replicated state: rewording one needs a new feature level. They never contain a secret, a digest or
the value of a key.
"""

from collections.abc import Iterator, Mapping, Sequence
from datetime import UTC, datetime
from typing import Any, Final, NamedTuple

import msgspec
from msgspec.structs import asdict

from discovery.base import feature_levels, limits, service_settings
from discovery.base.access import stored_rules, token_lifecycle
from discovery.base.command import AuditKind
from discovery.base.model import Instance, KeyRecord, Policy, Port, Service, Token
from discovery.base.reserved_keys import catalog_names, core_keys, openings, own_keys, project_keys, route_keys
from discovery.base.reserved_keys.agents import read_settings
from discovery.base.traffic.health import hold_of

_INTERNAL: Final = (
    core_keys.ALL,
    *(entry.prefix for entry in own_keys.TABLE if entry.folder != core_keys.ALL and not entry.is_audited),
)
_NODE_MAINTENANCE: Final = "/_node_maintenance"
_DESCRIBED: Final = (
    core_keys.SETTINGS,
    core_keys.NODES,
    catalog_names.QUERIES,
    catalog_names.NODE_CHECKS,
    openings.PREFIX,
    project_keys.PREFIX,
    route_keys.HOSTS,
)
_YEAR_9999_S: Final = 253_402_300_799


class Entry(NamedTuple):
    """What a record says about a change."""

    kind: AuditKind
    action: str
    name: str
    detail: str = ""


# Keys


def is_client_key(key: str) -> bool:
    """Return whether a key holds a client's data, rather than a record of the Consul API, a sync or a drill."""
    return not key.startswith(_INTERNAL) or key.startswith(catalog_names.KV)


def deleted_keys(keys: Sequence[str], reason: str) -> list[Entry]:
    """Describe the client keys that one command removed. More than a transaction can name become one ``PREFIX*``."""
    cause = "" if reason == "deleted" else f"lease {reason}"
    if len(keys) <= limits.TXN_OPS_MAX:
        return [Entry("key", "deleted", key, cause) for key in keys]
    prefix = _common_prefix(keys)
    return [Entry("key", "deleted", f"{prefix}*", _join(f"{len(keys)} keys", cause))]


def _common_prefix(keys: Sequence[str]) -> str:
    prefix = min(keys)
    last = max(keys)  # all other keys sort between these two, so they share what these share
    while not last.startswith(prefix):
        prefix = prefix[:-1]
    return prefix


def internal_key(key: str, old: KeyRecord | None, value: bytes | None, level: int) -> Entry | None:
    """Describe the change of an internal key that holds a setting, an opening, a project, an edge or a maintenance.

    Args:
        value: ``None`` if the key is deleted.
    """
    if not key.startswith(_DESCRIBED) or (before := None if old is None else old.value) == value:
        return None
    if key == core_keys.SETTINGS:
        changes = _differences(asdict(read_settings(before)), asdict(read_settings(value)))
        return Entry("setting", "changed", "cluster", changes) if changes else None
    if key.startswith(core_keys.NODES):
        return _edge(key.removeprefix(core_keys.NODES), _edge_address(before), _edge_address(value))
    if key.startswith(catalog_names.QUERIES):
        return Entry("setting", _action(before, value), key, "prepared query")
    if key.startswith(project_keys.PREFIX):
        return _project(key, before, value) if level >= feature_levels.ACTIVE_HOSTS else None
    if key.startswith(route_keys.HOSTS):
        return _host_name(key, before, value) if level >= feature_levels.ROUTE_NAMES else None
    if key.startswith(openings.PREFIX):
        opening = openings.of_key(key)
        if opening is None or level < feature_levels.PRIVATE_PROJECTS:
            return None
        return Entry("setting", "closed" if value is None else "opened", opening.target, f"to {opening.caller}")
    if key.endswith(_NODE_MAINTENANCE) and (before is None or value is None):
        node = key.removeprefix(catalog_names.NODE_CHECKS).removesuffix(_NODE_MAINTENANCE)
        return Entry("status", "resumed" if value is None else "maintenance", node, "all services of the node")
    return None


def _project(key: str, before: bytes | None, after: bytes | None) -> Entry | None:
    changes = _differences(_project_hosts(before), _project_hosts(after))
    name = key.removeprefix(project_keys.PREFIX)
    return Entry("setting", _action(before, after), name, f"project {changes}") if changes else None


def _project_hosts(value: bytes | None) -> dict[str, str | None]:
    project = None if value is None else project_keys.read(value)
    return {"host": None if project is None else project.host or "shared"}


def _host_name(key: str, before: bytes | None, after: bytes | None) -> Entry | None:
    changes = _differences(_host_name_owner(before), _host_name_owner(after))
    name = key.removeprefix(route_keys.HOSTS)
    return Entry("setting", _action(before, after), name, f"host name {changes}") if changes else None


def _host_name_owner(value: bytes | None) -> dict[str, str | None]:
    record = None if value is None else core_keys.decode(value, route_keys.HostName)
    return {"project": None if record is None else record.owner}


class _Node(msgspec.Struct):
    """The fields of a stored Consul node that describe an edge."""

    role: str = ""
    address: str = ""
    left: bool = False


_decode_node: Final = msgspec.json.Decoder(_Node).decode


def _edge_address(value: bytes | None) -> str | None:
    try:
        node = _Node() if value is None else _decode_node(value)
    except msgspec.MsgspecError, ValueError, RecursionError:
        return None
    return node.address if node.role == "edge" and not node.left else None


def _edge(name: str, before: str | None, after: str | None) -> Entry | None:
    if before == after:
        return None
    if before is None or after is None:
        return Entry("member", "removed" if after is None else "added", name, f"edge at {before or after}")
    return Entry("member", "updated", name, f"edge at {before} -> {after}")


# Services and instances


def service(old: Service | None, new: Service | None) -> Entry:
    """Describe the change of a service's settings. ``None`` stands for no settings, which means the defaults."""
    subject = old or new
    assert subject is not None
    defaults = Service(subject.namespace, subject.name)
    changes = _differences(_settings(old or defaults), _settings(new or defaults))
    return Entry("setting", _action(old, new), f"{subject.namespace}/{subject.name}", changes)


def _settings(spec: Service) -> dict[str, Any]:
    """Return the settings with the names and units of the API, in the order in which they are stored."""
    values = service_settings.values(spec)
    values |= {
        "ports": tuple(map(_port, spec.ports)),
        "dns_ttl": _scaled(spec.dns_ttl, 1, "s"),
        "default_ttl": _scaled(spec.default_ttl_ms, 1000, "s"),
        "min_healthy": _scaled(spec.min_healthy_ppm, 10_000, "%"),
        "brake_timeout": _scaled(spec.brake_timeout_ms, 1000, "s"),
        "split": tuple(f"{tag}={_scaled(share, limits.SPLIT_TOTAL // 100, '%')}" for tag, share in values["split"]),
    }
    return {setting.name: values[setting.name] for setting in sorted(service_settings.SETTINGS, key=_stored_position)}


def _stored_position(setting: service_settings.Setting) -> tuple[int, ...]:
    if setting.is_rule:
        return Service.__struct_fields__.index("policy"), Policy.__struct_fields__.index(setting.field)
    return (Service.__struct_fields__.index(setting.field),)


def _port(port: Port) -> str:
    return f"{port.name + '=' if port.name else ''}{port.port}/{port.protocol}"


def _scaled(value: int | None, divisor: int, unit: str) -> str | None:
    return None if value is None else f"{value / divisor:.12g}{unit}"


def status(old: Instance, new: Instance, *, by_operator: bool) -> Entry | None:
    """Describe the start or end of a drain or maintenance, or any status that an operator has set.

    Other changes between ``ready`` and ``not_ready`` are results of checks. A sync only copies the status of a mirror.
    """
    was_held = hold_of(old.status) is not None
    if old.status == new.status or new.is_mirrored or not (by_operator or was_held or hold_of(new.status)):
        return None
    action = "resumed" if was_held and hold_of(new.status) is None else new.status
    return Entry("status", action, f"{new.namespace}/{new.service}/{new.id}", f"{old.status} -> {new.status}")


# Tokens


def tokens(before: Mapping[str, Token], after: Mapping[str, Token], wall_ms: int, level: int) -> Iterator[Entry]:
    """Describe the differences between two token tables."""
    for name in sorted(before.keys() - after.keys()):
        has_expired = 0 < before[name].expires_ms <= wall_ms
        yield Entry("token", "removed", name, "it had expired") if has_expired else Entry("token", "revoked", name)
    for name in sorted(name for name, token in after.items() if before.get(name) is not token):
        if (entry := _token(before.get(name), after[name], level)) is not None:
            yield entry


def _token(old: Token | None, new: Token, level: int) -> Entry | None:
    terms = _terms(new, level)
    if old is None or old.created_ms != new.created_ms:
        return Entry("token", "created", new.name, _join(*(f"{name} {_text(terms[name])}" for name in terms)))
    overlap = _overlap(new) if _overlap(old) != _overlap(new) else ""
    changes = _join(_differences(_terms(old, level), terms), overlap)
    if old.digest != new.digest:
        return Entry("token", "rotated", new.name, changes)
    action = "extended" if old.expires_ms != new.expires_ms else "changed"
    return Entry("token", action, new.name, changes) if changes else None


def _terms(token: Token, level: int) -> dict[str, Any]:
    rules = stored_rules.as_written(token.rules) if level >= feature_levels.WRITTEN_RULES else token.rules
    return {"allow": rules, "expires": _time(token.expires_ms) if token.expires_ms else "never"}


def _overlap(token: Token) -> str:
    ends_ms = (token_lifecycle.overlap_end_ms(token, old) for old in token.old_secrets)
    ends = " and ".join(_time(end_ms) if end_ms else "the rotation is finished" for end_ms in ends_ms)
    return f"old secrets work until {ends}" if ends else "old secrets no longer work"


def _time(unix_ms: int) -> str:
    return f"{datetime.fromtimestamp(min(max(unix_ms // 1000, 0), _YEAR_9999_S), UTC):%Y-%m-%dT%H:%M:%SZ}"


# Text


def _action(old: object, new: object) -> str:
    return "created" if old is None else "deleted" if new is None else "changed"


def _differences(before: Mapping[str, Any], after: Mapping[str, Any]) -> str:
    return _join(
        *(f"{name} {_text(before[name])} -> {_text(new)}" for name, new in after.items() if before[name] != new)
    )


def _text(value: object) -> str:
    if isinstance(value, bool):
        return str(value).lower()
    if isinstance(value, tuple):
        value = ",".join(map(str, value))
    return "none" if value in (None, "") else str(value)


def _join(*parts: str) -> str:
    return "; ".join(filter(None, parts))
