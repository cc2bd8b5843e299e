"""The format of ``consul kv export``: a JSON list of ``{"key", "flags", "value"}``, values in base64. No I/O."""

import base64
import json
import re
from collections.abc import Iterable, Iterator
from typing import Any, Final, NamedTuple

from discovery.base import limits
from discovery.base.reserved_keys import catalog_names, core_keys, own_keys
from discovery.base.validation import key_rules

CONSUL_KEY_BYTES_MAX: Final = 4_096
BATCH_BYTES_MAX: Final = 256 * 1024  # a larger entry is a batch of its own
_FLAGS_MAX: Final = 2**64 - 1
_FIELDS: Final = ("key", "flags", "value")
_SCOPE_FIELDS: Final = ("namespace", "partition")  # written by Consul Enterprise
_IGNORED_NAMES_MAX: Final = 10  # in the note
_SURROGATE: Final = re.compile("[\ud800-\udfff]")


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


class Import:
    """The valid entries of a file. Raises :class:`InvalidExport`.

    The file is read as ``consul kv import`` reads it, but is refused where that would garble a key or lose a value.

    Args:
        text: the content of the file.
        prefix: text to put before every key.
        consul: whether the entries are to become Consul keys rather than native keys.
    """

    def __init__(self, text: str, prefix: str, consul: bool) -> None:
        self._entries: dict[str, Entry] = {}
        self._bytes = 0
        self._ignored: set[str] = set()
        self._notes: dict[str, str] = {}
        for number, item in enumerate(_parse_list(text), 1):
            try:
                self._add(item, prefix, consul)
            except InvalidExport as error:
                key = item.get("key") if isinstance(item, dict) else None
                name = f" ({key[:80]!r})" if isinstance(key, str) else ""
                raise InvalidExport(f"entry {number}{name}: {error}") from None

    def __len__(self) -> int:
        return len(self._entries)

    def __iter__(self) -> Iterator[Entry]:
        return iter(self._entries.values())

    def notes(self) -> list[str]:
        """Describe what the file has and the entries lack."""
        names = ", ".join(map(repr, sorted(self._ignored)))
        ignored = [f"ignored unknown fields: {names}; the fields are key, flags and value"] if names else []
        return [*ignored, *(f"{note}, first in {key[:80]!r}" for note, key in self._notes.items())]

    def _add(self, item: object, prefix: str, consul: bool) -> None:
        if not isinstance(item, dict):
            raise InvalidExport("must be an object with key, flags and value")
        if unknown := item.keys() - _FIELDS:
            for name in _SCOPE_FIELDS:
                if item.get(name) not in (None, "", "default"):
                    raise InvalidExport(
                        f"{name} must be default; remove the field, and use --prefix to keep keys apart"
                    )
            names = [name[:80] for name in unknown.difference(_SCOPE_FIELDS)]
            if names and "value" not in item:  # Consul would empty the key
                raise InvalidExport(f"has no value, but the unknown field {min(names)!r}; is it misspelled?")
            self._ignored.update(names[: _IGNORED_NAMES_MAX - len(self._ignored)])
        entry = _parse_entry(item, prefix)
        if not entry.key.isascii() and _SURROGATE.search(entry.key):
            raise InvalidExport("key must be valid Unicode")
        _validate_consul(entry) if consul else _validate_native(entry)
        self._store(entry)

    def _store(self, entry: Entry) -> None:
        if self._entries.get(entry.key, entry) != entry:
            self._notes.setdefault("used the last of several entries with the same key", entry.key)
        self._entries[entry.key] = entry
        self._bytes += len(entry.key) + len(entry.value)
        if len(self._entries) > limits.KEYS_MAX or self._bytes > limits.KEYS_BYTES_MAX:
            raise InvalidExport(
                f"a cluster holds at most {limits.KEYS_MAX} keys of {limits.KEYS_BYTES_MAX} bytes in all"
            )


def _parse_list(text: str) -> list[Any]:
    """Return the items of a JSON list. As for Consul, ``null`` is an empty list."""
    try:
        items = json.loads(text, object_pairs_hook=_fields, parse_int=_integer)
    except json.JSONDecodeError as error:
        raise InvalidExport(f"line {error.lineno}: invalid JSON: {error.msg}") from None
    except RecursionError:
        raise InvalidExport("is nested too deeply") from None
    if not isinstance(items, list | None):
        raise InvalidExport("must be a JSON list, as written by `discovery kv export` or `consul kv export`")
    return items or []


def _fields(pairs: list[tuple[str, Any]]) -> dict[str, Any]:
    """Fold the case of field names, and keep the last value of each that is not null, as Consul does."""
    nulls = {name.casefold(): None for name, value in pairs if value is None}
    return nulls | {name.casefold(): value for name, value in pairs if value is not None}


def _integer(digits: str) -> float:
    return int(digits) if len(digits) < 100 else float(digits)  # Python refuses to convert thousands of digits


def _parse_entry(item: dict[str, Any], prefix: str) -> Entry:
    key, flags, value = item.get("key"), item.get("flags"), item.get("value")
    if not isinstance(key, str) or not key:
        raise InvalidExport("key must be a string that is not empty")
    if flags is not None and (type(flags) is not int or not 0 <= flags <= _FLAGS_MAX):
        raise InvalidExport(f"flags must be an integer 0..{_FLAGS_MAX}")
    try:
        data = b"" if value is None else base64.b64decode("".join(value.split()), validate=True)
    except ValueError, AttributeError:
        raise InvalidExport("value must be a string in base64") from None
    if len(data) > limits.VALUE_BYTES_MAX:
        raise InvalidExport(f"value must be at most {limits.VALUE_BYTES_MAX} bytes")
    return Entry(prefix + key, data, flags or 0)


def is_cluster_state(key: str) -> bool:
    """Return whether a key has a record that is valid only in its cluster, so that no file may carry it."""
    return key.startswith(core_keys.ALL) and own_keys.find(key) is not None


def _validate_native(entry: Entry) -> None:
    if entry.flags:
        raise InvalidExport("has flags, which only Consul keys can store; pass --consul")
    if entry.key.startswith(catalog_names.KV):
        raise InvalidExport(f"native keys under {catalog_names.KV} belong to the Consul API; pass --consul or --prefix")
    if is_cluster_state(entry.key):
        raise InvalidExport("is one of discovery's own keys; pass --prefix, or restore a backup instead")
    if errors := key_rules.key(entry.key):
        raise InvalidExport(f"key {errors[0].rule}")
    if rule := own_keys.write_rule(entry.key, entry.value):
        raise InvalidExport(f"value {rule}")


def _validate_consul(entry: Entry) -> None:
    if len(catalog_names.kv_key(entry.key).encode()) - len(catalog_names.KV) > CONSUL_KEY_BYTES_MAX:
        raise InvalidExport(f"key must be at most {CONSUL_KEY_BYTES_MAX} bytes")


def batches(entries: Iterable[Entry]) -> Iterator[list[Entry]]:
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
