"""Pagination of sorted lists with ``?limit=`` and ``?after=``."""

from bisect import bisect_right
from collections.abc import AsyncIterator, Callable, Iterable, Iterator, Sequence
from typing import Final

import msgspec

from discovery.api.http import read_budget
from discovery.api.request.context import Call
from discovery.api.schema.codec import decimal
from discovery.base import limits
from discovery.base.model import KeyRecord

SLICE: Final = 200  # native list items that take about a millisecond to format
SCAN_STEP: Final = 1_000  # skipped items that take about as long to scan
CHECKPOINT_ITEMS: Final = 32  # items between budget checks: about a millisecond of Consul health entries
PAGE_QUERY: Final = frozenset({"limit", "after"})
_KEY_BATCH_MAX: Final = 256
_LAST_CHAR: Final = "\U0010ffff"

ListKeys = Callable[[str, str | None, int], list[tuple[str, KeyRecord]]]
"""Returns the keys with a prefix, after a key, up to a limit."""


class Page(msgspec.Struct, frozen=True):
    """A requested page: at most ``limit`` items whose name is greater than ``after``."""

    limit: int
    after: str | None


def page_of(call: Call) -> Page:
    """Return the requested page. Raises InvalidInput."""
    limit = call.option("limit")
    count = limits.LIST_LIMIT_DEFAULT if limit is None else decimal("limit", limit, 1, limits.LIST_LIMIT_MAX)
    return Page(count, call.option("after"))


def names_after(names: Sequence[str], after: str | None) -> Iterator[str]:
    """Yield the names greater than ``after`` from a sorted sequence."""
    start = 0 if after is None else bisect_right(names, after)
    return (names[position] for position in range(start, len(names)))


def folder_of(key: str, prefix: str) -> str:
    """Return a key up to the first slash after ``prefix``, or an empty string if it is in no such subfolder."""
    return key[: key.find("/", len(prefix)) + 1]


def one_key_per_folder(list_keys: ListKeys, prefix: str, after: str | None = None) -> Iterator[tuple[str, KeyRecord]]:
    """Yield the keys with a prefix, but only the first of each subfolder. The others are skipped unread.

    A subfolder that contains ``after`` is left out.
    """
    folder = folder_of(after, prefix) if after and after.startswith(prefix) else ""
    size = 1
    while batch := list_keys(prefix, max(after or "", folder + _LAST_CHAR) if folder else after, size):
        size = min(2 * size, _KEY_BATCH_MAX)
        for after, record in batch:
            if not (folder and after.startswith(folder)):
                yield after, record
            if folder := folder_of(after, prefix):
                size = 1
                break


def filter_names(names: Iterable[str], matches: Callable[[str], bool]) -> Iterator[str | None]:
    """Yield the matching names, and ``None`` after every :data:`SCAN_STEP` names so that the caller can pause."""
    for number, name in enumerate(names, 1):
        if number % SCAN_STEP == 0:
            yield None
        if matches(name):
            yield name


async def in_slices[Item](items: Iterable[Item | None]) -> AsyncIterator[Item]:
    """Yield the items, pausing whenever the read budget of this loop iteration is used up.

    ``None`` is not an item. It marks a point to pause after many items were skipped.
    """
    for number, item in enumerate(items, 1):
        if item is not None:
            yield item
        if item is None or number % CHECKPOINT_ITEMS == 0:
            await read_budget.checkpoint()


async def take_page[Item](
    items: Iterable[Item | None],
    limit: int,
    name: Callable[[Item], str],
    size: Callable[[Item], int] = lambda _: 0,
) -> tuple[list[Item], str | None]:
    """Return the first ``limit`` items and, if there are more, the name of the last one.

    A page ends early if the total ``size`` of its items would exceed ``limits.LIST_BYTES_MAX``, but it is never empty.
    A ``None`` item marks a point to pause.
    """
    page: list[Item] = []
    total = 0
    for item in items:
        if item is None:
            await read_budget.checkpoint()
            continue
        total += size(item)
        if page and (len(page) == limit or total > limits.LIST_BYTES_MAX):
            return page, name(page[-1])
        page.append(item)
    return page, None
