"""The table of the product's own keys, and the rules that keep them apart from the keys of users. No I/O.

- A list or a watch shows own keys only if its prefix names their folder, such as ``consul/``.
- A delete by prefix removes them only if the prefix names their entry, such as ``consul/hold/``.
- The native API stores only valid records in them.

Every other key belongs to the users, including those below ``consul/kv/``. ``apply`` reads this table, so a new entry
needs a new feature level.
"""

from collections.abc import Callable, Mapping
from typing import Any, Final, NamedTuple

import msgspec

from discovery.base import feature_levels, model
from discovery.base.access import host_tokens
from discovery.base.reserved_keys import (
    catalog_names,
    catalog_records,
    core_keys,
    openings,
    overlay_blocks,
    project_keys,
    route_keys,
    service_addresses,
    sync_keys,
)
from discovery.base.reserved_keys.agents import Away, StoredSettings
from discovery.base.reserved_keys.core_keys import decode
from discovery.base.reserved_keys.issuer_record import Issuer
from discovery.base.reserved_keys.issuer_rules import protects_nothing
from discovery.base.traffic.holds import Intent
from discovery.base.traffic.roles import Project

_DIGITS_MAX: Final = 14  # of a Unix time in milliseconds

_Validator = Callable[[str, bytes], bool]
"""Returns whether a key can hold a value."""


class Entry(NamedTuple):
    """One kind of own keys.

    Args:
        prefix: has at most two segments. Without a final slash, it is the name of a single key.
        content: what the keys hold, for messages.
        command: the command that changes them, if there is one.
        has_agent_records: some of the keys are those of :mod:`discovery.cluster.store.tables.agent_records`.
        is_audited: the audit trail records every change, as for the keys of users.
        level: below this feature level, ``apply`` takes the keys for those of users.
    """

    prefix: str
    content: str
    is_valid: _Validator
    command: str = ""
    has_agent_records: bool = False
    is_audited: bool = False
    level: int = 0

    @property
    def folder(self) -> str:
        """The first segment of the prefix, with its slash."""
        return self.prefix[: self.prefix.index("/") + 1]


# Validators


def _record(kind: type[msgspec.Struct], fits: Callable[[str, Any], bool] = lambda key, record: True) -> _Validator:
    """Return the validator of a JSON record. ``fits`` gets the key and the decoded record."""

    def is_valid(key: str, value: bytes) -> bool:
        record, fields = decode(value, kind), decode(value, dict)
        if record is None or fields is None:
            return False
        has_unknown_field = not fields.keys() <= set(kind.__struct_fields__)  # a misspelled one would get its default
        return not has_unknown_field and fits(key, record)

    return is_valid


def _any(key: str, value: bytes) -> bool:
    return True


def _never(key: str, value: bytes) -> bool:
    return False


def _is_empty(key: str, value: bytes) -> bool:
    return not value


def _is_number(key: str, value: bytes) -> bool:
    return value.isdigit() and len(value) <= _DIGITS_MAX


def _is_object(key: str, value: bytes) -> bool:
    return decode(value, dict) is not None


def _is_hold(key: str, value: bytes) -> bool:
    names = core_keys.parts(key, core_keys.HOLDS)
    is_host_or_instance = len(names) in (1, 3) and all(names)
    intent = core_keys.read_intent(value)
    return is_host_or_instance and bool(intent.holds) and _record(Intent)(key, value)


def _is_issuer(key: str, value: bytes) -> bool:
    is_removed = not value
    return is_removed or _record(Issuer, _is_sound_issuer)(key, value)


def _is_sound_issuer(key: str, issuer: Issuer) -> bool:
    return key == core_keys.ISSUERS + issuer.name and not any(map(protects_nothing, issuer.allow))


def _has_range(key: str, table: overlay_blocks.Table) -> bool:
    if not table.range:
        return not table.holders
    return overlay_blocks.is_range(table.range) and table.holders.keys() <= set(overlay_blocks.blocks_of(table.range))


def _is_key_of_address(key: str, record: service_addresses.AddressRecord) -> bool:
    has_owner = service_addresses.service_of(key) is not None
    is_released = key == service_addresses.released_key(record.address)
    return (has_owner or is_released) and overlay_blocks.is_private(record.address) and "/" not in record.address


def _is_opening(key: str, value: bytes) -> bool:
    return openings.of_key(key) is not None and not value


def _is_key_of_node(key: str, node: catalog_records.NodeRecord) -> bool:
    return key == core_keys.key(core_keys.NODES, node.name)


def _is_key_of_service(key: str, service: catalog_records.ServiceRecord) -> bool:
    return key == core_keys.key(catalog_names.SERVICES, service.label, catalog_records.instance_of(service))


def _is_key_of_check(key: str, check: catalog_records.CheckRecord) -> bool:
    return key == catalog_records.key_of(check)


def _is_key_of_session(key: str, session: catalog_records.SessionRecord) -> bool:
    return key == core_keys.key(catalog_names.SESSIONS, session.id)


def _points_to_service(key: str, value: bytes) -> bool:
    return model.is_name(value.decode(errors="replace").partition("/")[0])


def _points_to_check(key: str, value: bytes) -> bool:
    return value.startswith(catalog_names.CHECKS.encode())


def _is_former_owner(key: str, value: bytes) -> bool:
    return not value or _is_number(key, value)


def _is_status(key: str, value: bytes) -> bool:
    return value.decode(errors="replace") in catalog_records.STATUSES


def _is_sync_record(key: str, value: bytes) -> bool:
    """Check the shape only, because syncs of every release write their keys through the native API."""
    if sync_keys.claimed_service(key):
        return not value or _is_object(key, value)  # a claim can be empty
    part = sync_keys.split(key)[1]
    return part not in (sync_keys.STALE, sync_keys.TAKEOVER) or _is_object(key, value)


def _sync(kind: str, *, is_audited: bool = False) -> Entry:
    return Entry(f"{sync_keys.ALL}{kind}/", "the state of a sync", _is_sync_record, is_audited=is_audited)


# The table

TABLE: Final = (
    # The core
    Entry(core_keys.SETTINGS, "the cluster settings", _record(StoredSettings), "settings", has_agent_records=True),
    Entry(core_keys.HOLDS, "a drain, a maintenance or a weight", _is_hold, "maintenance"),
    Entry(core_keys.SUSPECTS, "the mark of a suspect host", _is_number, has_agent_records=True),
    Entry(core_keys.AWAY, "an edge that may return", _record(Away), level=feature_levels.EPHEMERAL_EDGES),
    Entry(core_keys.ISSUERS, "an issuer of JWTs", _is_issuer, "issuers"),
    Entry(core_keys.REBUILT, "the time of a rebuild", _is_number),
    Entry(host_tokens.TOMBSTONES, "the time at which a host was removed", _is_number),
    Entry(core_keys.WITHHELD, "the mark of an edge that gets no keys", _never),
    Entry(overlay_blocks.KEY, "the blocks of the overlay", _record(overlay_blocks.Table, _has_range), "overlay"),
    Entry(openings.PREFIX, "an opening of a private project", _is_opening, "overlay open"),
    Entry(
        service_addresses.PREFIX,
        "a service address",
        _record(service_addresses.AddressRecord, _is_key_of_address),
        "service",
    ),
    Entry(project_keys.PREFIX, "a Compose project", _record(Project), "project", level=feature_levels.ACTIVE_HOSTS),
    Entry(
        project_keys.CHOICES, "the dates of promotions", _record(project_keys.Choices), level=feature_levels.HANDOVERS
    ),
    Entry(
        route_keys.PREFIX,
        "the names of Traefik's routes",
        route_keys.is_valid,
        "traefik",
        level=feature_levels.ROUTE_NAMES,
    ),
    # The catalog of agents and Consul clients
    Entry(core_keys.NODES, "a node", _record(catalog_records.NodeRecord, _is_key_of_node), has_agent_records=True),
    Entry(catalog_names.SERVICES, "a Consul service", _record(catalog_records.ServiceRecord, _is_key_of_service)),
    Entry(catalog_names.SERVICE_IDS, "the index of Consul services", _points_to_service),
    Entry(
        catalog_names.CHECKS, "a check", _record(catalog_records.CheckRecord, _is_key_of_check), has_agent_records=True
    ),
    Entry(catalog_names.CHECK_IDS, "the index of checks", _points_to_check, has_agent_records=True),
    Entry(catalog_names.OUTPUTS, "the output of a check", _any, has_agent_records=True),
    Entry(core_keys.ALIVE, "the lease of a check", _is_empty, has_agent_records=True),
    Entry(catalog_names.INHERITED, "the status of a mirrored check", _is_status),
    Entry(catalog_names.OWNERS, "the owner of a Consul ID", _record(catalog_records.Owner)),
    Entry(catalog_names.FORMER_OWNERS, "the former owner of a Consul ID", _is_former_owner),
    # The rest of the Consul API
    Entry(catalog_names.SESSIONS, "a Consul session", _record(catalog_records.SessionRecord, _is_key_of_session)),
    Entry(catalog_names.LOCKS, "a Consul lock", _record(catalog_records.LockRecord)),
    Entry(catalog_names.DELAYS, "the delay of a Consul lock", _is_number),
    Entry(catalog_names.EVENTS, "a Consul event", _record(catalog_records.EventRecord)),
    Entry(catalog_names.EVENT_AGENTS, "the recipients of a Consul event", _any),
    Entry(catalog_names.QUERIES, "a prepared query", _record(catalog_records.QueryRecord)),
    Entry(catalog_names.QUERY_GUARD, "the guard of the prepared queries", _any),
    # Syncs
    _sync(sync_keys.CLUSTER),
    _sync("consul"),
    _sync("etcd"),
    _sync(sync_keys.KUBERNETES),
    _sync(sync_keys.EXPORT, is_audited=True),
    _sync("zookeeper"),
    Entry(sync_keys.KV_BASES, "the state of a sync", _is_object),
    # Drills
    Entry("drill/lock", "the lock of a drill", _any, is_audited=True),
    Entry("drill/writes/", "the data of a drill", _any),
)
FOLDERS: Final = tuple(dict.fromkeys(entry.folder for entry in TABLE))
"""The top-level folders that have own keys."""
_BY_PREFIX: Final[Mapping[str, Entry]] = {entry.prefix: entry for entry in TABLE}


# Rules


def find(key: str) -> Entry | None:
    """Return the entry of an own key, or ``None`` for a key of the users."""
    if not key.startswith(FOLDERS):
        return None
    folder, _, rest = key.partition("/")
    name, slash, _ = rest.partition("/")
    return _BY_PREFIX.get(f"{folder}/{name}{slash}") or _BY_PREFIX.get(f"{folder}/")


def hidden_from(prefix: str, level: int = feature_levels.LEVEL) -> frozenset[Entry]:
    """Return the entries whose keys a list or a watch of a prefix leaves out."""
    return frozenset(entry for entry in spared_by(prefix, level) if not prefix.startswith(entry.folder))


def is_hidden_from(prefix: str, key: str) -> bool:
    """Return whether a list or a watch of a prefix leaves out a key that starts with it."""
    return not prefix.startswith(FOLDERS) and find(key) is not None


def spared_by(prefix: str, level: int = feature_levels.LEVEL) -> frozenset[Entry]:
    """Return the entries whose keys a delete of a prefix leaves out."""
    known = (entry for entry in TABLE if entry.level <= level)
    return frozenset(entry for entry in known if entry.prefix.startswith(prefix) and entry.prefix != prefix)


def write_rule(key: str, value: bytes) -> str:
    """Return the rule that a value breaks, with the remedy, or an empty string if the key can hold the value."""
    entry = find(key)
    if entry is None or entry.is_valid(key, value):
        return ""
    remedy = "keep your own data in another key"
    if entry.command:
        remedy = f"use `discovery {entry.command}`, or {remedy}"
    return f"must be a valid record, because discovery keeps {entry.content} in {entry.prefix}; {remedy}"
