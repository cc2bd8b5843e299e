"""Ask the kernel which TCP ports of this network namespace listen, and what waits there. This needs no privilege.

sock_diag(7) visits only the listening sockets, whereas ``/proc/net/tcp`` would format every connection.
"""

import asyncio
import contextlib
import errno
import socket
import struct
from collections.abc import Collection, Iterator, Sequence
from functools import lru_cache
from typing import Final

from discovery.base.system import netlink

Endpoint = tuple[str, int]
"""An IP address in canonical form, and a TCP port."""

CONNECTIONS_MAX: Final = 32
REFUSAL_WAIT_S: Final = 0.05

_NETLINK_SOCK_DIAG: Final = 4
_SOCK_DIAG_BY_FAMILY: Final = 20
_INET_DIAG_SKV6ONLY: Final = 11
_LISTENING: Final = 1 << 10  # TCP_LISTEN, in a mask of states
_CONNECTED: Final = 1 << 1 | 1 << 8  # TCP_ESTABLISHED, and TCP_CLOSE_WAIT for a caller that has given up
_REQUEST: Final = struct.Struct("=BBxxI2s46x")  # struct inet_diag_req_v2: family, protocol, states, local port
_LISTENER: Final = struct.Struct("=4x2s2x16s32xI12x")  # struct inet_diag_msg: local port and address, queue length
_CONNECTION: Final = struct.Struct("=8x16s20x8s16xI")  # the same: local address, cookie, inode
_IPV4_MAPPED: Final = bytes(10) + b"\xff\xff"
_ANY_IPV4: Final = "0.0.0.0"  # noqa: S104
_ANY_IPV6: Final = "::"


def listening(endpoints: Collection[Endpoint]) -> dict[Endpoint, int]:
    """Return those of some endpoints of this host at which a socket listens. Raises OSError.

    Each has the length of its *accept queue*: the connections that the kernel has completed and no process has taken.
    The kernel can skip a socket if another one closes meanwhile, so confirm an absence with :func:`refusing`.
    """
    bound: dict[Endpoint, int] = {}
    for family, data in _dump(_LISTENING, port=0):
        for endpoint, length in _parse(family, data):
            bound[endpoint] = bound.get(endpoint, 0) + length  # with SO_REUSEPORT, each worker has a queue
    found = {}
    for address, port in endpoints:
        wildcard = _ANY_IPV6 if ":" in address else _ANY_IPV4
        queued = bound.get((address, port), bound.get((wildcard, port)))
        if queued is not None:
            found[address, port] = queued
    return found


def waiting(endpoint: Endpoint) -> set[bytes]:
    """Return an ID for each connection in the accept queues that serve an endpoint. Raises OSError.

    This takes milliseconds, because the kernel visits all connections.
    """
    address, port = endpoint
    bound = {each for family, data in _dump(_LISTENING, port) for each, _ in _parse(family, data)}
    has_own_socket = endpoint in bound  # a socket on all addresses has one queue for them
    found = set()
    for family, data in _dump(_CONNECTED, port):
        for kind, payload in netlink.messages(data):
            if kind != _SOCK_DIAG_BY_FAMILY:
                continue
            local, cookie, inode = _CONNECTION.unpack_from(payload)
            if inode:  # accepting a connection gives it a file
                continue
            if not has_own_socket or _address(family, local) == address:
                found.add(cookie)
    return found


def _dump(states: int, port: int) -> Iterator[tuple[int, bytes]]:
    """Yield the datagrams that list the sockets in some states, each with its address family. Port 0 means all."""
    for family in (socket.AF_INET, socket.AF_INET6):
        body = _REQUEST.pack(family, socket.IPPROTO_TCP, states, port.to_bytes(2))
        for data in netlink.request(_NETLINK_SOCK_DIAG, _SOCK_DIAG_BY_FAMILY, body):
            yield family, data


@lru_cache(maxsize=16)  # most datagrams are the same as in the previous list
def _parse(family: int, data: bytes) -> tuple[tuple[Endpoint, int], ...]:
    bound = []
    for kind, payload in netlink.messages(data):
        if kind != _SOCK_DIAG_BY_FAMILY:
            continue
        port_bytes, address, length = _LISTENER.unpack_from(payload)
        port = int.from_bytes(port_bytes)
        text = _address(family, address)
        bound.append(((text, port), length))
        if text == _ANY_IPV6 and _is_dual_stack(payload):
            bound.append(((_ANY_IPV4, port), length))
    return tuple(bound)


def _address(family: int, packed: bytes) -> str:
    if family == socket.AF_INET:
        return socket.inet_ntoa(packed[:4])
    if packed.startswith(_IPV4_MAPPED):  # as Java binds an IPv4 address
        return socket.inet_ntoa(packed[-4:])
    return socket.inet_ntop(family, packed)


def _is_dual_stack(payload: bytes) -> bool:
    return (_INET_DIAG_SKV6ONLY, b"\0") in netlink.attributes_of(payload[_LISTENER.size :])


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
