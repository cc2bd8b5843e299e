"""The servers that a user names, as a :class:`ServerList`."""

import time
import weakref
from collections.abc import Callable, Iterable
from typing import Final

from discovery.base.retry.server_list import DEFAULT_PORT, ServerList
from discovery.base.retry.server_list import InvalidServer as InvalidServer
from discovery.base.retry.server_list import server_url as server_url

DEFAULT_SERVER: Final = f"http://127.0.0.1:{DEFAULT_PORT}"
_learning: Final[weakref.WeakSet[ServerList]] = weakref.WeakSet()


def to_list(
    servers: Iterable[str] | ServerList, *, learns: bool = False, clock: Callable[[], float] = time.monotonic
) -> ServerList:
    """Return a new list of these URLs, or the list itself. Raises :class:`InvalidServer`.

    Args:
        learns: follow the membership, as every process that runs for long should.
    """
    if isinstance(servers, ServerList):
        return servers
    urls = [server_url(server) for server in servers]
    created = ServerList(urls or [DEFAULT_SERVER], clock, learns=learns)
    if learns:
        _learning.add(created)
    return created


def learned_members(of: frozenset[str]) -> frozenset[str]:
    """Return the members and external URLs that this process has learned through clients of any of these servers.

    Raises RuntimeError if another thread creates a client meanwhile.
    """
    learned = [item.known for item in _learning if not of.isdisjoint(item.configured)]
    return frozenset(url for known in learned for url in (*known.members, *known.external))


def split_servers(servers: str | Iterable[str]) -> list[str]:
    """Return the entries of one or several lists of servers, each separated by commas or whitespace."""
    texts = [servers] if isinstance(servers, str) else servers
    return [entry for text in texts for entry in text.replace(",", " ").split()]
