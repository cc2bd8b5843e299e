"""A process of the installed version that loads during an upgrade. ``system.standby`` is its own side."""

import contextlib
import selectors
import signal
import socket
import subprocess
from collections.abc import Callable
from typing import cast

from discovery.base.system import standby
from discovery.supervisor.child import Child, describe_exit


def read_message(sock: socket.socket) -> bytes | None:
    """Return what a loading process has sent: empty if it has exited, and ``None`` if there is nothing yet."""
    try:
        return sock.recv(standby.MESSAGE_BYTES_MAX, socket.MSG_DONTWAIT)
    except BlockingIOError:
        return None
    except OSError:
        return b""


class Successor(Child):
    """The next process of the node or of a helper, until it takes over. It is never restarted.

    Args:
        name: that of the child whose process it replaces.
        spawn: starts the process with the descriptor of its standby socket.
        selector: its owner calls ``key.data()`` when a registered socket is readable.

    Attributes:
        is_loaded: whether the process only waits for :meth:`take_over`.
        failure: why it has exited or could not start; empty if neither.
    """

    def __init__(
        self, name: str, spawn: Callable[[int], subprocess.Popen[bytes]], selector: selectors.BaseSelector
    ) -> None:
        super().__init__(f"the new {name} process", lambda child: self._connect(spawn))
        self._selector = selector
        self._sock: socket.socket | None = None
        self._reason = ""
        self.is_loaded = False
        self.failure = ""

    def start(self, now: float) -> None:
        """Start the process, without retries."""
        self.started = now
        self.due = None
        try:
            self.popen = self._start(self)
        except OSError as error:
            self._disconnect()
            self.failure = f"cannot start {self.name}: {error}"

    def on_exit(self, status: int, now: float, restart: bool) -> None:
        """Record the exit as a failure."""
        super().on_exit(status, now, restart=False)
        self._read()
        self._disconnect()
        self.failure = f"{self.name} failed to load ({self._reason or describe_exit(status)})"

    def take_over(self) -> subprocess.Popen[bytes] | None:
        """Let the process continue, and pass it to the caller. Return ``None`` if it has failed."""
        self.due = None
        self._read()  # closing a socket with unread data would reset it
        if self._sock is None:
            return None
        with contextlib.suppress(OSError):  # its new owner notices the exit
            self._sock.send(standby.TAKE_OVER)
        self._disconnect()
        popen, self.popen = self.popen, None
        self.is_loaded = True
        return cast("subprocess.Popen[bytes]", popen)

    def cancel(self) -> None:
        """Kill the process, which holds the listening sockets, unless it has taken over."""
        self.due = None
        self.signal(signal.SIGKILL)
        self._disconnect()

    def _connect(self, spawn: Callable[[int], subprocess.Popen[bytes]]) -> subprocess.Popen[bytes]:
        self._sock, child_end = socket.socketpair()
        self._selector.register(self._sock, selectors.EVENT_READ, self._read)
        with child_end:
            return spawn(child_end.fileno())

    def _read(self) -> None:
        message = None if self._sock is None else read_message(self._sock)
        if message == standby.LOADED:
            self.is_loaded = True
        elif message is not None:  # the process is exiting
            self.is_loaded = False
            self._reason = message.decode(errors="replace")
            self._disconnect()

    def _disconnect(self) -> None:
        if self._sock is not None:
            self._selector.unregister(self._sock)
            self._sock.close()
            self._sock = None
