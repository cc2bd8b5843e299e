"""Compare two versions of a mapping, and keep counts in one."""

from collections.abc import Iterable, Mapping
from typing import Final

_ABSENT: Final = object()


def changed_keys[Key](before: Mapping[Key, object], after: Mapping[Key, object]) -> list[Key]:
    """Return the keys that are new or have another value, and then those that are gone, each in their own order.

    This is quick if the unchanged values are the same objects, because a struct equals itself without a comparison.
    """
    put = [key for key, value in after.items() if before.get(key, _ABSENT) != value]
    gone = [key for key in before if key not in after]
    return put + gone


def add_counts[Key](counts: dict[Key, int], keys: Iterable[Key], step: int) -> None:
    """Add ``step`` to the count of each key, and remove those that reach zero, which a ``Counter`` would keep."""
    for key in keys:
        total = counts.get(key, 0) + step
        if total:
            counts[key] = total
        else:
            del counts[key]
