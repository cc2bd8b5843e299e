"""Pages of lists: ``?limit=`` and ``?after=``, over names that are sorted."""

from __future__ import annotations

from bisect import bisect_right
from collections.abc import AsyncIterator, Callable, Iterable, Iterator, Sequence
from typing import Final, TypeVar

import msgspec

from discovery import limits
from discovery.api.http import read_budget
from discovery.api.request.context import Call
from discovery.api.schema.codec import decimal

_Item = TypeVar("_Item")
SLICE: Final = 200  # native list items that take about a millisecond to format
SCAN_STEP: Final = 1_000  # things that are passed over: the same
CHECKPOINT_ITEMS: Final = 32  # the same for the most expensive items, those of Consul's health lists
PAGE_QUERY: Final = frozenset({"limit", "after"})


class Page(msgspec.Struct, frozen=True):
    """What part of a list is wanted: at most ``limit`` items, those whose name is greater than ``after``."""

    limit: int
    after: str | None


def page_of(call: Call) -> Page:
    """The page that a request asks for."""
    limit = call.option("limit")
    wanted = limits.LIST_LIMIT_DEFAULT if limit is None else decimal("limit", limit, 1, limits.LIST_LIMIT_MAX)
    return Page(wanted, call.option("after"))


def names_after(names: Sequence[str], after: str | None) -> Iterator[str]:
    """The names greater than ``after`` in a sorted sequence."""
    start = 0 if after is None else bisect_right(names, after)
    return (names[position] for position in range(start, len(names)))


def filter_names(names: Iterable[str], wanted: Callable[[str], bool]) -> Iterator[str | None]:
    """The names that are wanted. ``None`` stands where :data:`SCAN_STEP` were looked at: the loop may turn then."""
    for number, name in enumerate(names, 1):
        if number % SCAN_STEP == 0:
            yield None
        if wanted(name):
            yield name


async def in_slices(items: Iterable[_Item | None]) -> AsyncIterator[_Item]:
    """Yield the same items, pausing whenever the read budget of this loop turn is used up.

    ``None`` is no item: much was looked at for it.
    """
    for number, item in enumerate(items, 1):
        if item is not None:
            yield item
        if item is None or number % CHECKPOINT_ITEMS == 0:
            await read_budget.checkpoint()


def zero_size(_: object) -> int:
    """The size of items that are short by their nature."""
    return 0


async def take_page(
    items: Iterable[_Item | None],
    limit: int,
    name: Callable[[_Item], str],
    size: Callable[[_Item], int] = zero_size,
) -> tuple[list[_Item], str | None]:
    """The first ``limit`` items, and the name of the last one when there are more.

    A page ends early when its items would pass ``limits.LIST_BYTES_MAX`` by ``size``, but never empty. At a ``None``,
    for which much was looked at in vain, others have their turn.
    """
    found: list[_Item] = []
    total = 0
    for item in items:
        if item is None:
            await read_budget.checkpoint()
            continue
        total += size(item)
        if found and (len(found) == limit or total > limits.LIST_BYTES_MAX):
            return found, name(found[-1])
        found.append(item)
    return found, None
