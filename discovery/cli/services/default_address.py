"""The address of an instance that is registered without ``--address``.

The server chooses it: the address that its agent advertises for a client on the same host, and otherwise the address
that the request came from. Release 0.1.0 requires an address, so the client works out the equivalent.
"""

from __future__ import annotations

import contextlib
import ipaddress
import json
import socket
from collections.abc import Mapping
from http import HTTPStatus
from typing import Any
from urllib.parse import urlsplit

from discovery.client.http import API, Body, Client, Response, Unreachable


class RegisteringClient(Client):
    """A client that supplies the address if a server demands one, and remembers the registered address."""

    address: str = ""
    """The first address of the last successful registration, or empty."""

    def send(
        self, method: str, path: str, body: Body = None, headers: Mapping[str, str] | None = None, **options: Any
    ) -> Response:
        """Send a request like :meth:`Client.send`."""
        response = super().send(method, path, body, headers, **options)
        if method != "PUT" or not isinstance(body, bytes):
            return response
        if _demands_address(response) and (address := self._own_address(response.server)):
            body = json.dumps({**json.loads(body.decode(errors="surrogateescape")), "addresses": [address]}).encode()
            response = super().send(method, path, body, headers, **options)
        with contextlib.suppress(ValueError, LookupError, TypeError):
            self.address = response.json()["addresses"][0]
        return response

    def _own_address(self, server: str) -> str | None:
        """Return the address that reaches ``server``. For a server on loopback, prefer the one that it advertises."""
        address = source_address(urlsplit(server).hostname or "")
        if address is None or not ipaddress.ip_address(address).is_loopback:
            return address
        with contextlib.suppress(Unreachable, ValueError, LookupError, TypeError):
            with Client([server], self.token, self.timeout_s) as node:
                cluster = node.get(f"{API}cluster").json()
            members = {member["id"]: member for member in cluster["members"]}
            # An edge is not a member. Its host's address is the one that reaches the leader.
            member = members.get(cluster["node"]) or members[cluster["leader"]]
            return source_address(urlsplit(f"//{member['raft']}").hostname or "") or address
        return address


def _demands_address(response: Response) -> bool:
    if response.status != HTTPStatus.BAD_REQUEST:
        return False
    try:
        return any(error["field"] == "address" and "required" in error["rule"] for error in response.json()["errors"])
    except (ValueError, LookupError, TypeError):
        return False


def source_address(host: str) -> str | None:
    """Return the local address that the kernel uses to reach ``host``, or ``None``. No packet is sent to the host."""
    with contextlib.suppress(OSError):
        candidates = socket.getaddrinfo(host, 9, type=socket.SOCK_DGRAM)
        for family, kind, _, _, address in sorted(candidates, key=lambda item: item[0] != socket.AF_INET):
            with contextlib.suppress(OSError), socket.socket(family, kind) as sock:
                sock.connect(address)
                return str(sock.getsockname()[0])
    return None
