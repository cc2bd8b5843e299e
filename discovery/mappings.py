"""Compare two versions of a mapping, and keep counts in one."""

from __future__ import annotations

from collections.abc import Iterable, Mapping
from typing import Final, TypeVar

_Key = TypeVar("_Key")
_ABSENT: Final = object()


def changed_keys(before: Mapping[_Key, object], after: Mapping[_Key, object]) -> list[_Key]:
    """Return the keys that are new or have another value, and then those that are gone, each in their own order.

    This is quick if the unchanged values are the same objects, because a struct equals itself without a comparison.
    """
    put = [key for key, value in after.items() if before.get(key, _ABSENT) != value]
    gone = [key for key in before if key not in after]
    return put + gone


def add_counts(counts: dict[_Key, int], keys: Iterable[_Key], step: int) -> None:
    """Add ``step`` to the count of each key, and remove those that reach zero, which a ``Counter`` would keep."""
    for key in keys:
        total = counts.get(key, 0) + step
        if total:
            counts[key] = total
        else:
            del counts[key]
