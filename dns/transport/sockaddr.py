"""Converts raw socket addresses and control messages to the form that Python sockets use. No I/O."""

from __future__ import annotations

import socket
import struct
import sys
from collections.abc import Iterator
from typing import Any, Final

_CONTROL: Final = struct.Struct("@Nii")  # struct cmsghdr: length, level, type; each padded to 8 bytes
_PORT: Final = struct.Struct("!H")


def decode_sender(address: bytes, control: bytes) -> Any:
    """Return the destination for a response to a datagram.

    Args:
        address: a ``sockaddr_in`` or ``sockaddr_in6``.
        control: the control messages, which may be empty.

    Returns:
        ``(host, port, ...)``, or a pair of the control messages and that tuple if there are any.
    """
    port = _PORT.unpack_from(address, 2)[0]
    sender: tuple[Any, ...]
    if int.from_bytes(address[:2], sys.byteorder) == socket.AF_INET:
        sender = (socket.inet_ntop(socket.AF_INET, address[4:8]), port)
    else:
        scope = int.from_bytes(address[24:28], sys.byteorder)
        sender = (socket.inet_ntop(socket.AF_INET6, address[8:24]), port, 0, scope)
    messages = list(_control_messages(control))
    return (messages, sender) if messages else sender


def _control_messages(control: bytes) -> Iterator[tuple[int, int, bytes]]:
    offset = 0
    while offset + _CONTROL.size <= len(control):
        length, level, kind = _CONTROL.unpack_from(control, offset)
        if length < _CONTROL.size:
            break
        yield level, kind, control[offset + _CONTROL.size : offset + length]
        offset += (length + 7) & ~7
