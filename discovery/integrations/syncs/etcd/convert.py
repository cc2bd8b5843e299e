"""Convert SkyDNS records to instances. No I/O.

A key is a DNS name written from right to left: ``/skydns/local/skydns/web/east/x1`` is ``x1.east.web.skydns.local``.
The first label below the domain is the service, the last one is the instance, and those in between are tags.

:func:`convert` reads one record. :class:`Keyspace` applies the rules that depend on the other records of its service.
"""

import math
from collections import Counter
from collections.abc import Iterable, Iterator, Sequence
from itertools import pairwise
from typing import Final, NamedTuple

import msgspec

from discovery.base import limits, model
from discovery.base.validation import field_errors, name_rules
from discovery.integrations.syncs import json_fields
from discovery.integrations.syncs.engine.adapter import Entry, Malformed, Record
from discovery.integrations.syncs.engine.model import Body, Key
from discovery.integrations.syncs.json_fields import InvalidRecord

PRIORITY_DEFAULT: Final = 10  # the defaults of CoreDNS
WEIGHT_DEFAULT: Final = 100
_PROTOCOL_LABELS: Final = ("_tcp", "_udp", "_sctp")

Change = tuple[bytes, bytes | None]
"""A key and its value, or ``None`` if it was deleted."""


class Layout(msgspec.Struct, frozen=True):
    """The keys to mirror.

    Args:
        root: their common prefix, which ends with a slash.
        namespace: the namespace of all services, or ``None`` if it is the first label below the root.
    """

    root: str
    namespace: str | None

    def service_key(self, key: Key) -> str:
        """Return the etcd key of a service's name."""
        return self.root + ("/".join(key) if self.namespace is None else key[1])

    def split(self, path: str) -> tuple[Key, list[str]]:
        """Return the service of a key below the root, and the labels below that service. They are not validated."""
        labels = path.removeprefix(self.root).split("/")
        namespace = labels.pop(0) if self.namespace is None else self.namespace
        return (namespace, labels[0] if labels else ""), labels[1:]


def root_of(prefix: str, domain: str) -> str:
    """Return the common prefix of the keys of a domain. As in CoreDNS, the slashes around ``prefix`` are optional."""
    parts = [*prefix.split("/"), *reversed(domain.split("."))]
    return "/" + "".join(f"{part}/" for part in parts if part)


def path_of(key: bytes) -> str:
    """Return a key as text. Different keys give different texts."""
    return key.replace(b"\\", b"\\\\").decode(errors="backslashreplace")


def convert(layout: Layout, path: str, value: bytes) -> Entry:
    """Convert one key below the root. The body has a ``weight`` only if the record has one."""
    key, labels = layout.split(path)
    try:
        if not key[1]:
            raise InvalidRecord("the key names no service")
        for role, name in zip(("namespace", "service"), key, strict=True):
            if errors := name_rules.name(name, f"the {role} in the key"):
                raise InvalidRecord(field_errors.summary(errors))
        return _record(path, key, labels, value)
    except InvalidRecord as error:
        return Malformed(path, str(error))


def _record(path: str, key: Key, labels: Sequence[str], value: bytes) -> Record:
    # CoreDNS uses Go's JSON decoder, which ignores the case of field names.
    fields = {name.lower(): item for name, item in json_fields.decode(value).items()}
    text = json_fields.text(fields, "text")
    if fields.get("mail"):
        raise InvalidRecord("an MX record is not an instance; put it in a zone file")
    if text and not fields.get("host"):
        raise InvalidRecord("a TXT record without a host is not an instance; put it in a zone file")
    port, names = _split_port(labels)
    number = json_fields.number(fields, "port")
    tags = [tag for tag in dict.fromkeys(names[:-1]) if 1 <= len(tag) <= limits.TAG_CHARS_MAX]
    body: Body = {
        "addresses": [json_fields.address(fields, "host")],
        "ports": [{**port, "port": number}] if number else [],
        "priority": json_fields.number(fields, "priority") or PRIORITY_DEFAULT,
        "tags": tags[: limits.TAGS_PER_INSTANCE_MAX],
        "meta": json_fields.meta({"text": text or None, "group": json_fields.text(fields, "group") or None}),
        "status": "ready",
        "host": "",
    }
    if weight := json_fields.number(fields, "weight"):
        body["weight"] = weight
    if ttl := json_fields.number(fields, "ttl", 2**32 - 1):
        body["dns_ttl"] = min(ttl, limits.DNS_TTL_S_MAX)
    if model.is_name(hostname := "-".join(reversed(names)).lower()):
        body["hostname"] = hostname
    unique = all(label and "." not in label for label in labels)
    return Record(path, key, json_fields.instance_id(".".join(reversed(labels)) or key[1], path, unique=unique), body)


def _split_port(labels: Sequence[str]) -> tuple[Body, Sequence[str]]:
    """Return the port name and protocol of a key such as ``SERVICE/_tcp/_http/x1``, and the other labels."""
    for position, (protocol, name) in enumerate(pairwise(labels)):
        if protocol in _PROTOCOL_LABELS and name.startswith("_") and model.is_port_label(name[1:]):
            return {"name": name[1:], "protocol": protocol[1:]}, [*labels[:position], *labels[position + 2 :]]
    return {"protocol": "tcp"}, labels


class _Context(NamedTuple):
    """What the records of a service have in common.

    Attributes:
        priority: the lowest priority. It becomes 0, which is the default of a registration.
        weight: the weight of a record without one. It is that of a registration unless another record has a weight.
        group: the only group in the answers for the service's name, or empty if all are.
    """

    priority: int = 0
    weight: int = 1
    group: str = ""


class _Stored(msgspec.Struct, frozen=True, gc=False):
    """The value of a key, and its fields that affect other records. A malformed one has no ``priority``."""

    value: bytes
    priority: int | None = None
    has_weight: bool = False
    group: str = ""


class _Service(msgspec.Struct):
    """The keys below the name of one service, or the key of that name."""

    keys: dict[str, _Stored] = {}
    counts: Counter[tuple[int, bool, str]] = msgspec.field(default_factory=Counter)
    context: _Context = _Context()

    def store(self, path: str, new: _Stored | None) -> None:
        """Store or delete a key."""
        for stored, step in ((self.keys.pop(path, None), -1), (new, 1)):
            if stored is not None and stored.priority is not None:
                self.counts[kind := (stored.priority, stored.has_weight, stored.group)] += step
                if not self.counts[kind]:
                    del self.counts[kind]
        if new is not None:
            self.keys[path] = new

    def update_context(self) -> bool:
        """Derive the context from the keys, and return whether it has changed."""
        group = self._answering_group() if len({name for _, _, name in self.counts if name}) > 1 else ""
        shown = [kind for kind in self.counts if not group or kind[2] in ("", group)]
        lowest = min((priority for priority, _, _ in shown), default=0)
        weight = WEIGHT_DEFAULT if any(has_weight for _, has_weight, _ in shown) else 1
        previous, self.context = self.context, _Context(lowest, weight, group)
        return self.context != previous

    def _answering_group(self) -> str:
        """Return the group of the key with the fewest labels, unless a key with as many has another group.

        CoreDNS reads the keys in order, and looks no further than the first shorter key that has no group.
        """
        depth, groups = math.inf, set[str]()
        for path, stored in sorted(self.keys.items()):
            if stored.priority is None:
                continue
            if (labels := path.count("/")) < depth:
                if groups and not stored.group:
                    break
                depth, groups = labels, {stored.group}
            elif labels == depth and stored.group:
                groups.add(stored.group)
        return groups.pop() if len(groups) == 1 else ""


def _stored(value: bytes, entry: Entry) -> _Stored:
    if isinstance(entry, Malformed):
        return _Stored(value)
    return _Stored(value, entry.body["priority"], "weight" in entry.body, entry.body["meta"].get("group", ""))


def _in_context(entry: Entry, context: _Context) -> Entry:
    if isinstance(entry, Malformed):
        return entry
    if context.group and (group := entry.body["meta"].get("group", context.group)) != context.group:
        reason = f"CoreDNS answers for this service with the group {context.group}, not {group}"
        return Malformed(entry.path, f"{reason}; if clients need the record, move it to a service of its own")
    body = {"weight": context.weight, **entry.body, "priority": entry.body["priority"] - context.priority}
    return msgspec.structs.replace(entry, body=body)


class Keyspace:
    """The keys below the root. As in CoreDNS, a record at a service's own name counts only while no key is below it."""

    def __init__(self, layout: Layout) -> None:
        self._layout = layout
        self._services: dict[tuple[Key, bool], _Service] = {}  # with whether the keys are below its name
        self._size = 0

    def __len__(self) -> int:
        return self._size

    def apply(self, changes: Iterable[Change]) -> tuple[list[Entry], list[str]]:
        """Apply changes in order. Return the entries to store and the paths to delete, which do not overlap."""
        changed: dict[Key, dict[str, Entry | None]] = {}
        for raw_key, value in changes:
            path = path_of(raw_key)
            key, labels = self._layout.split(path)
            changed.setdefault(key, {})[path] = entry = None if value is None else convert(self._layout, path, value)
            name = key, bool(labels or not key[1])
            service = self._services.get(name) or self._services.setdefault(name, _Service())
            self._size += (value is not None) - (path in service.keys)
            service.store(path, None if value is None or entry is None else _stored(value, entry))
            if not service.keys:
                del self._services[name]
        result = {path: entry for key, entries in changed.items() for path, entry in self._resolve(key, entries)}
        entries = [entry for entry in result.values() if entry is not None]
        return entries, [path for path, entry in result.items() if entry is None]

    def _resolve(self, key: Key, changed: dict[str, Entry | None]) -> Iterator[tuple[str, Entry | None]]:
        """Yield the changed entries of a service, and the others that they affect."""
        own, below = self._services.get((key, False)), self._services.get((key, True))
        if own and below:
            changed.update(dict.fromkeys(own.keys))
        context = _Context()
        if service := below or own:
            if service.update_context() or service is own:
                for path in service.keys.keys() - changed.keys():
                    changed[path] = convert(self._layout, path, service.keys[path].value)
            context = service.context
        return ((path, entry and _in_context(entry, context)) for path, entry in changed.items())
