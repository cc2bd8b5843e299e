"""The format of ``consul kv export``: a JSON list of ``{"key", "flags", "value"}``, values in base64. No I/O."""

from __future__ import annotations

import base64
import json
from collections.abc import Iterable, Iterator, Sequence
from typing import Any, Final, NamedTuple

from discovery import limits
from discovery.core import validation

CONSUL_PREFIX: Final = "consul/"
"""The native keys that store the Consul API's keys, sessions and catalog."""
CONSUL_KEY_BYTES_MAX: Final = 4_096
BATCH_BYTES_MAX: Final = 256 * 1024  # a larger entry is a batch of its own
_FLAGS_MAX: Final = 2**64 - 1
_FIELDS: Final = ("key", "flags", "value")
_SCOPE_FIELDS: Final = ("namespace", "partition")  # written by Consul Enterprise


class InvalidExport(ValueError):
    """The file is not a valid export. The message names the line or the entry."""


class Entry(NamedTuple):
    """A key with its value and its Consul flags."""

    key: str
    value: bytes
    flags: int = 0


def dump(entries: Iterable[Entry]) -> str:
    """Format entries as Consul does, in key order."""
    items = [
        {"key": key, "flags": flags, "value": base64.b64encode(value).decode()} for key, value, flags in sorted(entries)
    ]
    return json.dumps(items, indent="\t")


def parse(text: str, prefix: str, consul: bool) -> list[Entry]:
    """Parse and validate a complete file. Raises :class:`InvalidExport`.

    Args:
        prefix: text to put before every key.
        consul: whether the entries are to become Consul keys rather than native keys.
    """
    try:
        items = json.loads(text, object_pairs_hook=_fields)
    except json.JSONDecodeError as error:
        raise InvalidExport(f"line {error.lineno}: invalid JSON: {error.msg}") from None
    except (ValueError, RecursionError) as error:
        raise InvalidExport(f"invalid JSON: {error}") from None
    if not isinstance(items, list):
        raise InvalidExport("must be a JSON list, as written by `discovery kv export` or `consul kv export`")
    entries: dict[str, Entry] = {}
    for number, item in enumerate(items, 1):
        try:
            entry = _parse_entry(item, prefix)
            _validate_consul(entry) if consul else _validate_native(entry)
            if entries.setdefault(entry.key, entry) != entry:
                raise InvalidExport("an earlier entry has the same key and other contents")
        except InvalidExport as error:
            key = item.get("key") if isinstance(item, dict) else None
            raise InvalidExport(
                f"entry {number}{f' ({key[:80]!r})' if isinstance(key, str) else ''}: {error}"
            ) from None
    return list(entries.values())


def _fields(pairs: list[tuple[str, Any]]) -> dict[str, Any]:
    """Fold the case of field names, as Consul does."""
    fields = {name.lower(): value for name, value in pairs}
    if len(fields) != len(pairs):
        raise ValueError("an entry has the same field twice")
    return fields


def _parse_entry(item: object, prefix: str) -> Entry:
    if not isinstance(item, dict):
        raise InvalidExport("must be an object with key, flags and value")
    for name, content in item.items():
        if name not in _FIELDS and not (name in _SCOPE_FIELDS and content in (None, "", "default")):
            raise InvalidExport(f"unsupported field {name[:80]!r}; the fields are key, flags and value")
    key, flags, value = item.get("key"), item.get("flags"), item.get("value")
    if not isinstance(key, str) or not key:
        raise InvalidExport("key must be a string that is not empty")
    if flags is not None and (type(flags) is not int or not 0 <= flags <= _FLAGS_MAX):
        raise InvalidExport(f"flags must be an integer 0..{_FLAGS_MAX}")
    try:
        data = b"" if value is None else base64.b64decode("".join(value.split()), validate=True)
    except (ValueError, AttributeError):
        raise InvalidExport("value must be a string in base64") from None
    if len(data) > limits.VALUE_BYTES_MAX:
        raise InvalidExport(f"value must be at most {limits.VALUE_BYTES_MAX} bytes")
    return Entry(prefix + key, data, flags or 0)


def _validate_native(entry: Entry) -> None:
    if entry.flags:
        raise InvalidExport("has flags, which only Consul keys can store; pass --consul")
    if entry.key.startswith(CONSUL_PREFIX):
        raise InvalidExport(f"native keys under {CONSUL_PREFIX} belong to the Consul API; pass --consul or --prefix")
    if errors := validation.key(entry.key):
        raise InvalidExport(f"key {errors[0].rule}")


def _validate_consul(entry: Entry) -> None:
    from discovery.api.consul.protocol import names  # loads the HTTP server, which only --consul needs

    try:
        size = len(names.kv_key(entry.key).encode()) - len(names.KV)
    except UnicodeEncodeError:
        raise InvalidExport("key must be valid Unicode") from None
    if size > CONSUL_KEY_BYTES_MAX:
        raise InvalidExport(f"key must be at most {CONSUL_KEY_BYTES_MAX} bytes")


def batches(entries: Sequence[Entry]) -> Iterator[list[Entry]]:
    """Split entries into lists that each fit in one transaction."""
    batch: list[Entry] = []
    size = 0
    for entry in entries:
        entry_size = len(json.dumps(entry.key)) + len(entry.value)
        if batch and (len(batch) == limits.TXN_OPS_MAX or size + entry_size > BATCH_BYTES_MAX):
            yield batch
            batch, size = [], 0
        batch.append(entry)
        size += entry_size
    if batch:
        yield batch
