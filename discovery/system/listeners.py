"""Ask the kernel which TCP ports of this network namespace accept connections. This needs no privilege.

sock_diag(7) visits only the listening sockets, whereas ``/proc/net/tcp`` would format every connection.
"""

from __future__ import annotations

import asyncio
import contextlib
import errno
import socket
import struct
from collections.abc import Collection, Sequence
from functools import lru_cache
from typing import Final

from discovery.system import netlink

Endpoint = tuple[str, int]
"""An IP address in canonical form, and a TCP port."""

CONNECTIONS_MAX: Final = 32
REFUSAL_WAIT_S: Final = 0.05

_NETLINK_SOCK_DIAG: Final = 4
_SOCK_DIAG_BY_FAMILY: Final = 20
_INET_DIAG_SKV6ONLY: Final = 11
_LISTENING: Final = 1 << 10  # TCP_LISTEN, in a mask of states
_REQUEST: Final = struct.Struct("=BBxxI48x")  # struct inet_diag_req_v2: family, protocol, states
_SOCKET: Final = struct.Struct("!4xH2x16s48x")  # struct inet_diag_msg: local port and address
_IPV4_MAPPED: Final = bytes(10) + b"\xff\xff"
_ANY_IPV4: Final = "0.0.0.0"  # noqa: S104
_ANY_IPV6: Final = "::"


def listening(endpoints: Collection[Endpoint]) -> set[Endpoint]:
    """Return those of some endpoints of this host at which a socket listens. Raises OSError.

    The kernel can skip a socket if another one closes meanwhile, so confirm an absence with :func:`refusing`.
    """
    bound: set[Endpoint] = set()
    for family in (socket.AF_INET, socket.AF_INET6):
        body = _REQUEST.pack(family, socket.IPPROTO_TCP, _LISTENING)
        for data in netlink.request(_NETLINK_SOCK_DIAG, _SOCK_DIAG_BY_FAMILY, body):
            bound |= _parse(family, data)
    found = set()
    for address, port in endpoints:
        wildcard = _ANY_IPV6 if ":" in address else _ANY_IPV4
        if (wildcard, port) in bound or (address, port) in bound:
            found.add((address, port))
    return found


@lru_cache(maxsize=16)  # most datagrams are the same as in the previous list
def _parse(family: int, data: bytes) -> frozenset[Endpoint]:
    bound = set()
    for kind, payload in netlink.messages(data):
        if kind != _SOCK_DIAG_BY_FAMILY:
            continue
        port, address = _SOCKET.unpack_from(payload)
        if family == socket.AF_INET:
            bound.add((socket.inet_ntoa(address[:4]), port))
        elif address.startswith(_IPV4_MAPPED):  # as Java binds an IPv4 address
            bound.add((socket.inet_ntoa(address[-4:]), port))
        else:
            bound.add((socket.inet_ntop(family, address), port))
            is_wildcard = not any(address)
            if is_wildcard and _is_dual_stack(payload):
                bound.add((_ANY_IPV4, port))
    return frozenset(bound)


def _is_dual_stack(payload: bytes) -> bool:
    return (_INET_DIAG_SKV6ONLY, b"\0") in netlink.attributes_of(payload[_SOCKET.size :])


async def refusing(endpoints: Sequence[Endpoint]) -> set[Endpoint]:
    """Return those of some endpoints of this host that refuse a connection. Sends no data. Raises OSError."""
    found: set[Endpoint] = set()
    for start in range(0, len(endpoints), CONNECTIONS_MAX):
        found |= await _try_connections(endpoints[start : start + CONNECTIONS_MAX])
        await asyncio.sleep(0)
    return found


async def _try_connections(endpoints: Sequence[Endpoint]) -> set[Endpoint]:
    codes: dict[Endpoint, int] = {}
    pending: dict[Endpoint, socket.socket] = {}
    with contextlib.ExitStack() as stack:
        for endpoint in endpoints:
            family = socket.AF_INET6 if ":" in endpoint[0] else socket.AF_INET
            sock = stack.enter_context(socket.socket(family, socket.SOCK_STREAM | socket.SOCK_NONBLOCK))
            # The kernel may pick the closed port as the source. No TIME_WAIT must then keep its server from binding.
            sock.setsockopt(socket.SOL_SOCKET, socket.SO_LINGER, struct.pack("ii", 1, 0))
            sock.connect_ex(endpoint)
            codes[endpoint] = sock.getsockopt(socket.SOL_SOCKET, socket.SO_ERROR)
            if not codes[endpoint]:
                pending[endpoint] = sock
        if pending:  # the kernel usually refuses within the call
            await asyncio.sleep(REFUSAL_WAIT_S)
        for endpoint, sock in pending.items():
            codes[endpoint] = sock.getsockopt(socket.SOL_SOCKET, socket.SO_ERROR)
    return {endpoint for endpoint, code in codes.items() if code == errno.ECONNREFUSED}
