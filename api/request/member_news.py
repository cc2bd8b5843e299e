"""Tell clients the members' URLs when the list that they know is outdated.

See :mod:`discovery.base.retry.server_list` for the client's side. Any client that may make a request may learn the
members.
"""

import asyncio
import contextlib
import math
import random
from collections.abc import Callable, Iterator
from typing import Final

from aiohttp import web
from multidict import istr

from discovery.api.http.raw_response import RawResponse
from discovery.base.access.acl import Access
from discovery.base.model import Token
from discovery.base.retry import server_list
from discovery.cluster.registry.served import ServedRegistry

HEADER: Final = istr(server_list.HEADER)
REFRESH_S: Final = 0.25
CHANGED: Final = "the members have changed; resume to learn them"


class MemberNews:
    """The list of members that one node or edge announces. It announces none while its own may be outdated.

    Args:
        local_token: is valid only here, so its holder has no use for the members.
    """

    def __init__(self, registry: ServedRegistry, now: Callable[[], float], local_token: Token | None) -> None:
        self._local_name: Final = local_token and local_token.name
        self._registry: Final = registry
        self._now: Final = now
        self._urls: list[str] = []
        self._digest = ""
        self._read_at = -math.inf
        self._streams: Final[dict[Callable[[], object], str]] = {}  # the digest that the client of each one knows
        self._timer: asyncio.TimerHandle | None = None

    def _current_digest(self) -> str:
        if self._now() - self._read_at >= REFRESH_S:
            status = self._registry.status()
            is_listed = status.role == "edge" or any(member.id == status.node for member in status.members)
            is_current = status.leader is not None and status.caught_up and is_listed
            self._urls = server_list.entries(status.members) if is_current else []
            self._digest = server_list.digest(self._registry.store.history, self._urls) if self._urls else ""
            self._read_at = self._now()
        return self._digest

    def _known(self, request: web.BaseRequest, access: Access) -> str:
        """Return the digest that a client has sent, or an empty string if it does not learn."""
        return "" if access.name == self._local_name else request.headers.get(HEADER, "")

    def _headers(self, known: str) -> dict[str, str]:
        if not known or self._current_digest() in ("", known):
            return {}
        return {HEADER: " ".join(random.sample(self._urls, len(self._urls)))}  # so that clients spread over the nodes

    def add(self, request: web.BaseRequest, access: Access, response: web.StreamResponse) -> None:
        """Add the members to the response of an authorized request, unless it has been sent or may be a refusal."""
        if response.status >= 400 and response.status != 404:
            return
        if not (headers := self._headers(self._known(request, access))):
            return
        if isinstance(response, RawResponse):
            response.data = response.data.replace(b"\r\n", f"\r\n{HEADER}: {headers[HEADER]}\r\n".encode(), 1)
        elif not response.prepared:
            response.headers.update(headers)

    @contextlib.contextmanager
    def on_change(
        self, request: web.BaseRequest, access: Access, end: Callable[[], object]
    ) -> Iterator[dict[str, str]]:
        """Yield the headers for a stream, and call ``end`` if the members change within the block."""
        headers = self._headers(known := self._known(request, access))
        if known:
            self._streams[end] = self._digest if headers else known
            self._schedule_check()
        try:
            yield headers
        finally:
            self._streams.pop(end, None)

    def _schedule_check(self) -> None:
        if self._timer is None and self._streams:
            self._timer = asyncio.get_running_loop().call_later(REFRESH_S, self._check_streams)

    def _check_streams(self) -> None:
        self._timer = None
        if self._streams and (digest := self._current_digest()):
            for end in [end for end, known in self._streams.items() if known != digest]:
                del self._streams[end]
                end()
        self._schedule_check()
