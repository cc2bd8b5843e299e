"""EDNS options that a response includes only on request: NSID, cookie and TCP keepalive."""

import socket
from collections.abc import Callable
from typing import Any

from discovery.dns.protocol import edns
from discovery.dns.protocol.cookies import Cookies
from discovery.dns.protocol.edns import Edns
from discovery.dns.protocol.message import Query


class EdnsOptions:
    """Builds the options for the OPT record of a response.

    Args:
        node: the node ID, for NSID.
        cookies: issues DNS cookies (RFC 7873), or ``None`` to disable them.
        wall_clock: returns Unix seconds.
    """

    def __init__(self, node: str, cookies: Cookies | None, wall_clock: Callable[[], float]) -> None:
        self.cookies = cookies
        self._node = node.encode()
        self._wall_clock = wall_clock

    def is_valid_cookie(self, cookie: bytes | None, client: bytes) -> bool:
        """Return whether ``cookie`` holds a valid server cookie, which proves the client's source address."""
        if not cookie or self.cookies is None:
            return False
        return self.cookies.is_valid(cookie, client, int(self._wall_clock()))

    def add_cookie(self, reply: bytes, cookie: bytes, client: bytes) -> bytes:
        """Add the response to the client's ``cookie`` to a message, see :func:`edns.with_cookie`."""
        if self.cookies is None or not client:
            return reply
        return edns.with_cookie(reply, self.cookies.issue(cookie, client, int(self._wall_clock())))

    def encode(self, query: Query, query_edns: Edns) -> bytes:
        """Return the encoded options that respond to those of the query."""
        options = b""
        if query_edns.nsid and self._node:
            options += edns.option(edns.NSID, self._node)
        if query_edns.cookie is not None and self.cookies is not None and query.client:
            cookie = self.cookies.issue(query_edns.cookie, query.client, int(self._wall_clock()))
            options += edns.option(edns.COOKIE, cookie)
        if query_edns.keepalive and query.idle_s is not None:  # must be ignored over UDP (RFC 7828 section 3.2.1)
            options += edns.option(edns.KEEPALIVE, int(query.idle_s * 10).to_bytes(2, "big"))
        return options


def packed_address(address: Any) -> bytes:
    """Return the 4 or 16 bytes of the host in a Python socket address, or ``b""`` if the host is empty.

    Args:
        address: ``(host, port, ...)``, or a pair of control messages and such a tuple.
    """
    host = address[0] if isinstance(address[0], str) else address[1][0]
    if not host:
        return b""
    return socket.inet_pton(socket.AF_INET6 if ":" in host else socket.AF_INET, host.partition("%")[0])
