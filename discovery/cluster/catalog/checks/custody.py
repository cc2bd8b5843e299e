"""Keep the secrets of a check with the nodes and with the edge that runs it. No I/O.

The feed to edges has every check with placeholders (:mod:`.redaction`), so it is encoded once for all of them. An edge
that receives one of its own checks asks a node for the real definition, and puts that into its copy.

A *holder* of secrets is the record of an instance, or the key of a Consul check. No edge takes over the checks of
another agent, so a check gets a new edge only through a write, which that edge receives.
"""

from collections.abc import Callable, Iterable, Iterator
from typing import Final

import msgspec
from msgspec.structs import replace

from discovery.base import feature_levels
from discovery.base.model import Change, Checks, Event, InstanceRecord, KeyRecord
from discovery.base.reserved_keys import catalog_names
from discovery.base.reserved_keys.catalog_records import CheckRecord, find_node
from discovery.base.reserved_keys.core_keys import decode
from discovery.cluster.catalog.checks import redaction
from discovery.cluster.store import Store
from discovery.cluster.store.snapshot.writer import Converter

Agents = Callable[[str], bool]
"""Returns whether an agent may have the secrets of its checks."""
Place = tuple[str, str, str]
"""The namespace, service and ID of an instance, or two empty strings and the key of a Consul check."""
Holder = InstanceRecord | KeyRecord
Version = tuple[str, str, str, int]
"""The place of a holder, and the revision that wrote it."""

_checks_decoder: Final = msgspec.json.Decoder(Checks)


def nobody(agent: str) -> bool:
    """Let no agent have secrets."""
    return False


def cannot_ask(store: Store, agent: str) -> bool:
    """Return whether an agent is an edge of the previous release, which expects its secrets in the feed."""
    node = find_node(store.key, agent)
    return node is not None and node.role == "edge" and not feature_levels.is_above_floor(node.version)


# Hiding


def keeping(agents: Agents) -> Converter:
    """Return the converter that hides the secrets of all checks, except of those that the agents run."""

    def instance(record: InstanceRecord) -> InstanceRecord:
        checks = record.spec.checks
        if checks is None:
            return record
        items = tuple(map(redaction.public_check, checks.items))
        if items == checks.items or agents(checks.node):
            return record
        return _with_checks(record, replace(checks, items=items))

    def key(name: str, record: KeyRecord) -> KeyRecord:
        value = redaction.without_secrets(name, record.value)
        if value == record.value or agents(agent_of(name, record)):
            return record
        return replace(record, value=value)

    return Converter(instance, key=key, event=_public_event)


def _public_event(event: Event) -> Event:
    detail = redaction.public_output(event.detail)
    return event if detail == event.detail else replace(event, detail=detail)


def _with_checks(record: InstanceRecord, checks: Checks) -> InstanceRecord:
    return replace(record, spec=replace(record.spec, checks=checks))


def converted(convert: Converter, name: str, holder: Holder) -> Holder:
    """Apply a converter to a record. ``name`` is its key or its ID."""
    result: Holder = convert.instance(holder) if isinstance(holder, InstanceRecord) else convert.key(name, holder)
    return result


# Finding


def agent_of(name: str, holder: Holder) -> str:
    """Return the agent that runs the checks in a record, or an empty string."""
    if isinstance(holder, InstanceRecord):
        return "" if holder.spec.checks is None else holder.spec.checks.node
    check = _consul_check(name, holder)
    return "" if check is None else check.agent


def is_withheld(name: str, holder: Holder, agent: str) -> bool:
    """Return whether a record has a check that the agent must run, with placeholders instead of its secrets."""
    if isinstance(holder, InstanceRecord):
        checks = holder.spec.checks
        return checks is not None and checks.node == agent and any(map(redaction.has_hidden_values, checks.items))
    check = _consul_check(name, holder) if redaction.HIDDEN.encode() in holder.value else None
    return check is not None and check.agent == agent and redaction.has_hidden_fields(check.definition)


def _consul_check(key: str, record: KeyRecord) -> CheckRecord | None:
    return decode(record.value, CheckRecord) if key.startswith(catalog_names.CHECKS) else None


def holders(store: Store) -> Iterator[tuple[Place, Holder]]:
    """Yield the current records that can hold secrets. This reads all instances."""
    for record in store.all_instances():
        spec = record.spec
        if spec.checks is not None:
            yield (spec.namespace, spec.service, spec.id), record
    for prefix in (catalog_names.CHECKS, catalog_names.OUTPUTS):
        for key, value in store.keys(prefix):
            yield ("", "", key), value


def holders_in(changes: Iterable[Change]) -> Iterator[tuple[Place, Holder]]:
    """Yield the records in changes that can hold secrets."""
    for change in changes:
        record = change.record
        if isinstance(record, InstanceRecord) and record.spec.checks is not None:
            yield (change.namespace, change.service, change.name), record
        elif isinstance(record, KeyRecord) and redaction.may_hold_secrets(change.name):
            yield ("", "", change.name), record


def current(store: Store, version: Version) -> Holder | None:
    """Return a version of a holder, unless the store has another."""
    namespace, service, name, revision = version
    holder = store.instance(namespace, service, name) if namespace else store.key(name)
    return holder if holder is not None and holder.mod_revision == revision else None


def find(store: Store, version: Version) -> Holder | None:
    """Return a version of a holder, also a former one. An edge that catches up applies each of them."""
    if (holder := current(store, version)) is not None:
        return holder
    place, revision = version[:3], version[3]
    change_set = store.change_set(revision)
    return None if change_set is None else dict(holders_in(change_set.changes)).get(place)


# Handing over


def definition_of(holder: Holder) -> bytes:
    """Return the part of a record that has the secrets, as JSON."""
    return msgspec.json.encode(holder.spec.checks) if isinstance(holder, InstanceRecord) else holder.value


def with_definition(holder: Holder, definition: bytes) -> Holder:
    """Return a record with a result of :func:`definition_of`. Raises ValueError."""
    if isinstance(holder, InstanceRecord):
        return _with_checks(holder, _checks_decoder.decode(definition))
    return replace(holder, value=definition)
