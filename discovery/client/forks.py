"""Keep a forked child apart from its parent's threads, locks and connections.

Objects compare process IDs when they are used. A fork handler could only start threads in every child, and servers
that fork in C do not run it.
"""

import contextlib
import io
import os
import socket
import weakref
from collections.abc import Callable
from typing import Final

from discovery.client.errors import ClientClosed

_sockets: Final[weakref.WeakSet[socket.socket]] = weakref.WeakSet()


class PerProcess[T]:
    """A value that each process creates for itself on first use. Thread-safe, without a lock that a fork could copy.

    A child keeps the values of its ancestors, because their finalizers would act on the ancestors' connections.
    """

    def __init__(self, create: Callable[[], T]) -> None:
        self._create = create
        self._values: dict[int, T] = {}

    def get(self) -> T:
        """Return the value of this process."""
        pid = os.getpid()
        if pid in self._values:
            return self._values[pid]
        return self._values.setdefault(pid, self._create())  # another thread may have been faster


class Owned:
    """Background work that belongs to the process that started it."""

    _pid = 0

    def _own(self) -> None:
        self._pid = os.getpid()

    @property
    def _is_inherited(self) -> bool:
        return self._pid not in (0, os.getpid())

    def _fork_error(self) -> ClientClosed:
        return ClientClosed(f"it belongs to process {self._pid}, which started it before a fork; start another one")

    def _require_own(self) -> None:
        if self._is_inherited:
            raise self._fork_error()


class Share:
    """A process's share in something that its forked children inherit, such as a token.

    It is the writing end of a pipe, so the kernel counts the holders, also those that are killed or fork in C.
    """

    def __init__(self) -> None:
        self._ends: dict[int, os.stat_result] = {}
        if hasattr(os, "fork"):
            with contextlib.suppress(OSError):  # without descriptors, this process never counts as the last
                self._ends = {end: os.fstat(end) for end in os.pipe()}
        weakref.finalize(self, _close_pipe, self._ends).atexit = False

    def release(self) -> bool:
        """Give up the share, and return whether it is known that no other process has one."""
        return _close_pipe(self._ends) or not hasattr(os, "fork")


def _close_pipe(open_ends: dict[int, os.stat_result]) -> bool:
    """Close a pipe once, and return whether that has ended its last writer."""
    ends = dict(open_ends)
    open_ends.clear()
    with contextlib.suppress(OSError):
        # A program that becomes a daemon closes all descriptors, and their numbers are then used again.
        if ends and all(os.path.samestat(os.fstat(end), status) for end, status in ends.items()):
            reader, writer = ends
            io.FileIO(writer, "w").close()  # gevent's os.close may take effect later
            with io.FileIO(reader) as pipe:
                os.set_blocking(reader, False)
                return pipe.read(1) == b""
    return False


def close_in_children(sock: socket.socket) -> None:
    """Have a forked child close its copy of a socket, which would keep the connection open after the parent ends it."""
    _sockets.add(sock)


def _close_sockets() -> None:
    for sock in list(_sockets):
        with contextlib.suppress(OSError):
            os.close(sock.detach())  # close() would wait for the readers of the parent's threads
    _sockets.clear()


if hasattr(os, "register_at_fork"):
    os.register_at_fork(after_in_child=_close_sockets)
