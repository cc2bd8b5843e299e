"""Counts that follow a changing set of instances."""

from __future__ import annotations

from collections.abc import Iterable
from typing import TypeVar

_Key = TypeVar("_Key")


def add_counts(counts: dict[_Key, int], keys: Iterable[_Key], step: int) -> None:
    """Add ``step`` to the count of each key, and remove those that reach zero, which a ``Counter`` would keep."""
    for key in keys:
        total = counts.get(key, 0) + step
        if total:
            counts[key] = total
        else:
            del counts[key]
