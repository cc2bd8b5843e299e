"""Describe how one frozen record differs from the previous one, and rebuild it from that. No I/O.

A field that is a dictionary travels as its changed entries. Every other field travels whole, so keep those small.
"""

import msgspec
from msgspec.structs import asdict, replace

from discovery.base.mappings import changed_keys


class Difference[T: msgspec.Struct](msgspec.Struct, frozen=True, array_like=True):
    """A record without the entries that have stayed the same, and the keys that each of its dictionaries has lost."""

    changed: T
    removed: dict[str, list[str]] = {}


def difference[T: msgspec.Struct](before: T | None, after: T) -> Difference[T]:
    """Return the change from one record to another. Without a previous record, that is the whole."""
    changed, removed = {}, {}
    for field, old in asdict(before).items() if before is not None else ():
        if isinstance(old, dict):
            new = getattr(after, field)
            keys = changed_keys(old, new)
            changed[field] = {key: new[key] for key in keys if key in new}
            removed[field] = [key for key in keys if key not in new]
    return Difference(replace(after, **changed), removed)


def patched[T: msgspec.Struct](before: T | None, change: Difference[T]) -> T:
    """Return the record after a change. The entries that have not changed stay the same objects."""
    fields = {}
    for field in change.removed.keys() & change.changed.__struct_fields__:  # a later release may have more
        fields[field] = getattr(before, field) | getattr(change.changed, field)
        for key in change.removed[field]:
            del fields[field][key]
    return replace(change.changed, **fields)
