"""The servers that a user names, as a :class:`ServerList`."""

from __future__ import annotations

import time
from collections.abc import Iterable
from typing import Final

from discovery.core.server_list import DEFAULT_PORT, ServerList
from discovery.core.server_list import InvalidServer as InvalidServer
from discovery.core.server_list import server_url as server_url

DEFAULT_SERVER: Final = f"http://127.0.0.1:{DEFAULT_PORT}"


def to_list(servers: Iterable[str] | ServerList, *, learns: bool = False) -> ServerList:
    """Return a new list of these URLs, or the list itself. Raises :class:`InvalidServer`.

    Args:
        learns: follow the membership, as every process that runs for long should.
    """
    if isinstance(servers, ServerList):
        return servers
    return ServerList([*map(server_url, servers)] or [DEFAULT_SERVER], time.monotonic, learns=learns)


def split_servers(servers: str | Iterable[str]) -> list[str]:
    """Return the entries of one or several lists of servers, each separated by commas or whitespace."""
    texts = [servers] if isinstance(servers, str) else servers
    return [entry for text in texts for entry in text.replace(",", " ").split()]
