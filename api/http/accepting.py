"""How newcomers get in while everybody else is being served."""

from __future__ import annotations

from socket import socket
from typing import Final

ACCEPTS_PER_ITERATION: Final = 8


def listeners(bound: socket) -> list[socket]:
    """The socket to listen on, several times over: the event loop takes one connection from each in a turn.

    libuv, below uvloop, accepts no more since its version 1.45. A turn of a busy node serves many requests, and when
    another node has died its clients come here all at once: the last of them would wait for as many turns as they are.
    """
    return [bound, *(bound.dup() for _ in range(ACCEPTS_PER_ITERATION - 1))]
