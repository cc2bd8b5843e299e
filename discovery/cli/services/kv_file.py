"""The format of ``consul kv export``: a JSON list of ``{"key", "flags", "value"}``, values in base64. No I/O."""

from __future__ import annotations

import base64
import contextlib
import itertools
import json
import re
from collections.abc import Iterable, Iterator
from typing import Any, Final, NamedTuple

import msgspec

from discovery import limits
from discovery.reserved_keys import consul_names, core_keys, own_keys
from discovery.syntax import inputs
from discovery.validation import key_rules

CONSUL_KEY_BYTES_MAX: Final = 4_096
BATCH_BYTES_MAX: Final = 256 * 1024  # a larger entry is a batch of its own
_FLAGS_MAX: Final = 2**64 - 1
_FIELDS: Final = ("key", "flags", "value")
_SCOPE_FIELDS: Final = ("namespace", "partition")  # written by Consul Enterprise
_IGNORED_NAMES_MAX: Final = 10  # in the note
_PIECE_CHARS: Final = 32 * 1024  # small enough for the CPU cache, and for the allocator to reuse
_CUTS_MAX: Final = 4  # attempts to find the end of the last whole entry in a part
_TOO_DEEP: Final = f"must not nest deeper than {limits.FILE_DEPTH_MAX} levels"
_SPACE: Final = re.compile(r"[ \t\n\r]*")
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
    """The valid entries of a file, which is read as ``consul kv import`` reads it. Raises :class:`InvalidExport`.

    Args:
        text: the file in parts. It is read only as far as its first error.
        prefix: text to put before every key.
        consul: whether the entries are to become Consul keys rather than native keys.
    """

    def __init__(self, text: Iterable[str], prefix: str, consul: bool) -> None:
        self._values: dict[str, bytes] = {}  # each after 8 bytes of flags; a million tuples would need too much memory
        self._tally = _Tally()
        self._ignored: set[str] = set()
        self._notes: dict[str, str] = {}
        for number, item in enumerate(_JsonList(text), 1):
            try:
                self._add(item, prefix, consul)
            except InvalidExport as error:
                key = item.get("key") if isinstance(item, dict) else None
                name = f" ({key[:80]!r})" if isinstance(key, str) else ""
                raise InvalidExport(f"entry {number}{name}: {error}") from None

    def __len__(self) -> int:
        return len(self._values)

    def __iter__(self) -> Iterator[Entry]:
        return (Entry(key, data[8:], int.from_bytes(data[:8])) for key, data in self._values.items())

    def notes(self) -> list[str]:
        """Describe what the file has and the entries lack."""
        names = ", ".join(map(repr, sorted(self._ignored)))
        ignored = [f"ignored unknown fields: {names}; the fields are key, flags and value"] if names else []
        return [*ignored, *(f"{note}, first in {key[:80]!r}" for note, key in self._notes.items())]

    def _add(self, item: object, prefix: str, consul: bool) -> None:
        if not isinstance(item, dict):
            raise InvalidExport("must be an object with key, flags and value")
        if unknown := item.keys() - _FIELDS:
            if inputs.is_too_deep(item, limits.FILE_DEPTH_MAX):
                raise InvalidExport(_TOO_DEEP)
            for name in _SCOPE_FIELDS:
                if item.get(name, "") not in ("", "default"):
                    raise InvalidExport(
                        f"{name} must be default; remove the field, and use --prefix to keep keys apart"
                    )
            names = (name[:80] for name in unknown.difference(_SCOPE_FIELDS))
            self._ignored.update(itertools.islice(names, _IGNORED_NAMES_MAX - len(self._ignored)))
        entry = _parse_entry(item, prefix)
        if not entry.key.isascii() and _SURROGATE.search(entry.key):
            entry = entry._replace(key=_SURROGATE.sub("\ufffd", entry.key))
            self._notes.setdefault("replaced invalid Unicode with U+FFFD", entry.key)
        _validate_consul(entry) if consul else _validate_native(entry)
        data, earlier = entry.flags.to_bytes(8) + entry.value, self._values.get(entry.key)
        if earlier not in (None, data):
            self._notes.setdefault("used the last of several entries with the same key", entry.key)
        self._values[entry.key] = data
        self._tally.add(1, len(entry.key) + len(entry.value))


class _Tally:
    """The size of a file's entries, including those that repeat a key."""

    def __init__(self) -> None:
        self._keys = self._bytes = 0

    def add(self, keys: int, size: int) -> None:
        """Count entries. Raises :class:`InvalidExport` once there are too many."""
        self._keys += keys
        self._bytes += size
        if self._keys > limits.KEYS_MAX or self._bytes > limits.KEYS_BYTES_MAX:
            raise InvalidExport(
                f"a cluster holds at most {limits.KEYS_MAX} keys of {limits.KEYS_BYTES_MAX} bytes in all"
            )


class _Sized(msgspec.Struct, gc=False):
    """The fields of an entry that count toward the limits, as Consul's export and its API spell them."""

    key: str = ""
    value: bytes | None = None
    Key: str = ""
    Value: bytes | None = None


_decode_sized: Final = msgspec.json.Decoder(list[_Sized]).decode


def require_room(text: Iterable[str], prefix: str) -> None:
    """Raise :class:`InvalidExport` if a file has more than a cluster holds, many times faster than :class:`Import`.

    It stops without an error at anything unusual or invalid, and leaves the decision to that class.
    """
    tally, rest = _Tally(), ""
    for part in text:
        start = 0
        while piece := part[start : start + max(_PIECE_CHARS, 2 * len(rest))]:
            start += len(piece)
            entries, rest = _whole_entries(rest + piece)
            keys = [entry.key or entry.Key for entry in entries]
            if len(rest) > limits.KV_IMPORT_ENTRY_CHARS_MAX or not all(keys):
                return
            values = [entry.value or entry.Value or b"" for entry in entries]
            tally.add(len(keys), len(prefix) * len(keys) + len("".join(keys)) + len(b"".join(values)))


def _whole_entries(text: str) -> tuple[list[_Sized], str]:
    """Decode the entries that follow the first ``[`` or comma. Return them, and the remaining text."""
    text = text.lstrip()
    end = len(text)
    for _ in range(_CUTS_MAX if text.startswith(("[", ",")) else 0):
        if (end := text.rfind("}", 0, end)) < 0:
            break
        with contextlib.suppress(msgspec.DecodeError, RecursionError):  # the brace may be inside an entry
            return _decode_sized(f"[{text[1 : end + 1]}]".encode(errors="replace")), text[end + 1 :]
    return [], text


class _JsonList:
    """The items of a JSON list that arrives in parts. ``null`` is an empty list. Raises :class:`InvalidExport`."""

    def __init__(self, parts: Iterable[str]) -> None:
        self._parts = iter(parts)
        self._text = ""
        self._position = 0
        self._line = 1  # at the start of the text
        self._decoder = json.JSONDecoder(object_pairs_hook=_fields, parse_int=_integer)

    def __iter__(self) -> Iterator[Any]:
        if not self._take("null"):
            if not self._take("["):
                raise InvalidExport("must be a JSON list, as written by `discovery kv export` or `consul kv export`")
            number = 0
            while not self._take("]"):
                if number and not self._take(","):
                    raise self._invalid("Expecting ',' delimiter", self._position)
                number += 1
                yield self._item(number)
        self._advance()
        if self._position < len(self._text):
            raise self._invalid("Extra data", self._position)

    def _advance(self) -> None:
        """Skip whitespace, and read on until the text holds more than the largest entry, or the rest of the file."""
        while True:
            self._position = _SPACE.match(self._text, self._position).end()  # type: ignore[union-attr]
            if len(self._text) - self._position > limits.KV_IMPORT_ENTRY_CHARS_MAX:
                return
            if (part := next(self._parts, None)) is None:
                return
            self._line += self._text.count("\n", 0, self._position)
            self._text, self._position = self._text[self._position :] + part, 0

    def _take(self, token: str) -> bool:
        self._advance()
        is_next = self._text.startswith(token, self._position)
        self._position += len(token) * is_next
        return is_next

    def _item(self, number: int) -> Any:
        self._advance()
        end_max = self._position + limits.KV_IMPORT_ENTRY_CHARS_MAX
        try:
            item, self._position = self._decoder.raw_decode(self._text, self._position)
            if self._position <= end_max:
                return item
        except RecursionError:
            raise InvalidExport(f"entry {number}: {_TOO_DEEP}") from None
        except json.JSONDecodeError as error:
            reached = len(self._text) if error.msg.startswith("Unterminated") else error.pos
            if reached <= end_max:
                raise self._invalid(error.msg, error.pos) from None
        raise InvalidExport(f"entry {number}: must not be longer than {limits.KV_IMPORT_ENTRY_CHARS_MAX} characters")

    def _invalid(self, reason: str, position: int) -> InvalidExport:
        line = self._line + self._text.count("\n", 0, position)
        return InvalidExport(f"line {line}: invalid JSON: {reason}")


def _fields(pairs: list[tuple[str, Any]]) -> dict[str, Any]:
    """Fold the case of field names, and keep the last value of each that is not null, as Consul does."""
    return {name.casefold(): value for name, value in pairs if value is not None} if pairs else {}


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
    except (ValueError, AttributeError):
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
    if entry.key.startswith(consul_names.KV):
        raise InvalidExport(f"native keys under {consul_names.KV} belong to the Consul API; pass --consul or --prefix")
    if is_cluster_state(entry.key):
        raise InvalidExport("is one of discovery's own keys; pass --prefix, or restore a backup instead")
    if errors := key_rules.key(entry.key):
        raise InvalidExport(f"key {errors[0].rule}")
    if rule := own_keys.write_rule(entry.key, entry.value):
        raise InvalidExport(f"value {rule}")


def _validate_consul(entry: Entry) -> None:
    if len(consul_names.kv_key(entry.key).encode()) - len(consul_names.KV) > CONSUL_KEY_BYTES_MAX:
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
