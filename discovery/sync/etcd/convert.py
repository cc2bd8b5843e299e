"""Convert SkyDNS records to instances. No I/O.

A key is a DNS name written from right to left: ``/skydns/local/skydns/web/east/x1`` is ``x1.east.web.skydns.local``.
The first label below the domain is the service, the last one is the instance, and those in between are tags.
"""

from __future__ import annotations

from collections import Counter
from collections.abc import Iterable, Sequence
from itertools import pairwise
from typing import Final

import msgspec

from discovery import limits, model
from discovery.core import validation
from discovery.sync import json_fields
from discovery.sync.engine.adapter import Entry, Malformed, Record
from discovery.sync.engine.model import Body, Key
from discovery.sync.json_fields import InvalidRecord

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
    """Convert one key below the root."""
    key, labels = layout.split(path)
    try:
        if not key[1]:
            raise InvalidRecord("the key names no service")
        for role, name in zip(("namespace", "service"), key, strict=True):
            if errors := validation.name(name, f"the {role} in the key"):
                raise InvalidRecord(validation.summary(errors))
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
        "weight": json_fields.number(fields, "weight") or WEIGHT_DEFAULT,
        "tags": tags[: limits.TAGS_PER_INSTANCE_MAX],
        "meta": json_fields.meta({"text": text or None, "group": json_fields.text(fields, "group") or None}),
        "status": "ready",
        "host": "",
    }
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


class Keyspace:
    """The keys below the root. As in CoreDNS, a record at a service's own name counts only while no key is below it."""

    def __init__(self, layout: Layout) -> None:
        self._layout = layout
        self._paths: set[str] = set()
        self._own: dict[Key, Entry] = {}
        self._below: Counter[Key] = Counter()

    def __len__(self) -> int:
        return len(self._paths)

    def apply(self, changes: Iterable[Change]) -> tuple[list[Entry], list[str]]:
        """Apply changes in order. Return the entries to store and the paths to delete, which do not overlap."""
        result: dict[str, Entry | None] = {}
        for raw_key, value in changes:
            path = path_of(raw_key)
            key, labels = self._layout.split(path)
            result[path] = entry = None if value is None else convert(self._layout, path, value)
            added = (entry is not None) - (path in self._paths)
            (self._paths.discard if entry is None else self._paths.add)(path)
            if labels:
                self._below[key] += added
                if not self._below[key]:
                    del self._below[key]
            elif entry is None:
                self._own.pop(key, None)
            elif key[1]:
                self._own[key] = entry
            if (own := self._own.get(key)) is not None:
                result[own.path] = None if key in self._below else own
        entries = [entry for entry in result.values() if entry is not None]
        return entries, [path for path, entry in result.items() if entry is None]
