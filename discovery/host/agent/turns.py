"""Keep a client's request and a correction from changing the same entry at the same time."""

import asyncio
import contextlib
from collections.abc import Awaitable, Callable, Iterator
from typing import Final

import msgspec

from discovery.host.agent.entries import Name


class Request(msgspec.Struct):
    """A context manager that counts a client's request for an entry as running, and then waits for its turn.

    Every local registration uses it, and ``asynccontextmanager`` would cost three times as much.
    """

    _counts: dict[Name, int]
    _name: Name
    _wait: Callable[[Name], Awaitable[None]] | None

    async def __aenter__(self) -> None:
        self._counts[self._name] = self._counts.get(self._name, 0) + 1
        if self._wait is None:
            return
        try:
            await self._wait(self._name)
        except BaseException:
            await self.__aexit__()
            raise

    async def __aexit__(self, *_: object) -> None:
        remaining = self._counts.pop(self._name) - 1
        if remaining:
            self._counts[self._name] = remaining


class Turns:
    """The requests and corrections that are under way.

    Attributes:
        requests: the number of running requests for each entry.
        corrections: each is set when it ends.
    """

    def __init__(self) -> None:
        self.requests: Final[dict[Name, int]] = {}
        self.corrections: Final[dict[Name, asyncio.Event]] = {}

    def is_busy(self, name: Name) -> bool:
        """Return whether a correction of an entry must wait for the next pass."""
        return name in self.requests or name in self.corrections

    @contextlib.contextmanager
    def correcting(self, name: Name) -> Iterator[None]:
        """Make clients' requests for an entry wait during the block."""
        done = self.corrections[name] = asyncio.Event()
        try:
            yield
        finally:
            del self.corrections[name]
            done.set()
