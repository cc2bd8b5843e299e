"""Calls to :mod:`harness.cluster.mesh_app` through a sidecar, and a capture of what they put on the wire."""

import contextlib
import socket
import threading
from collections.abc import Iterator
from typing import Final

from harness.cluster.mesh import TIMEOUT_S, connect, get, inside
from harness.cluster.setup_hosts import Machine
from harness.cluster.traffic import PAUSE_S, HttpTraffic
from harness.waiting import eventually

_ETH_P_ALL: Final = 3
_SO_RCVBUFFORCE: Final = 33


def greeting(host: Machine, port: int) -> bytes:
    """Return what a new connection to a local port receives first, which is empty if it is closed."""
    with connect(host, port) as sock, contextlib.suppress(ConnectionResetError):
        return sock.recv(100)
    return b""


def open_echo(host: Machine, port: int) -> socket.socket:
    """Return a connection to the echo port that has received its greeting."""
    sock = connect(host, port)
    assert sock.recv(100).startswith(b"hello")
    return sock


def echoes(sock: socket.socket, data: bytes = b"ping") -> bool:
    """Return whether a connection from :func:`open_echo` works. Raises TimeoutError if it hangs."""
    with contextlib.suppress(ConnectionError):
        sock.sendall(data)
        return sock.recv(100) == data
    return False


def is_closed(sock: socket.socket) -> bool:
    """Return whether the peer has closed a connection from :func:`open_echo`."""
    return not echoes(sock)


class Calls:
    """The outcomes of :func:`steady_calls` on new connections."""

    def __init__(self) -> None:
        self.rounds = 0
        self.failures: list[str] = []

    def wait(self, rounds: int) -> None:
        """Wait for this many more rounds."""
        goal = self.rounds + rounds
        eventually(lambda: self.rounds >= goal, TIMEOUT_S, f"{rounds} rounds of calls")


@contextlib.contextmanager
def steady_calls(host: Machine, *, holds_connection: bool = True) -> Iterator[Calls]:
    """Call HTTP on port 9191 and the echo on port 9192 during the block, and assert that nothing fails.

    HTTP requests use a keep-alive connection and new ones. Each new echo connection needs a TLS handshake.

    Args:
        holds_connection: one echo connection must also stay open throughout.
    """
    calls, stopped = Calls(), threading.Event()

    def work(held: socket.socket | None) -> None:
        while not stopped.wait(PAUSE_S):
            try:
                assert (reply := get(host, 9191)).who, reply
                assert greeting(host, 9192), "a new TCP connection was closed"
                assert held is None or echoes(held), "the open TCP connection was closed"
            except Exception as error:
                calls.failures.append(repr(error))
            calls.rounds += 1

    with contextlib.ExitStack() as stack:
        held = stack.enter_context(open_echo(host, 9192)) if holds_connection else None
        with inside(host):
            keep_alive = HttpTraffic(9191)
        thread = threading.Thread(target=work, args=(held,))
        thread.start()
        stack.callback(keep_alive.close)
        stack.callback(thread.join)
        stack.callback(stopped.set)
        yield calls
        calls.wait(5)
        kept = list(keep_alive.calls)  # closing aborts a request
    assert kept
    failures = calls.failures + [call.detail for call in kept if not call.backend]
    assert not failures, f"{len(failures)} calls failed, first: {failures[:5]}"
    print(f"0 of {len(kept) + 2 * calls.rounds} calls failed")


@contextlib.contextmanager
def capture(host: Machine) -> Iterator[list[bytes]]:
    """Record the frames on a machine's link. The list is complete after the block."""
    frames: list[bytes] = []
    with inside(host):
        sock = socket.socket(socket.AF_PACKET, socket.SOCK_RAW, socket.htons(_ETH_P_ALL))
        sock.bind(("eth0", 0))
    with sock:
        sock.setblocking(False)
        with contextlib.suppress(BlockingIOError):
            while True:
                sock.recv(1)  # frames of other links from before the bind
        sock.setsockopt(socket.SOL_SOCKET, _SO_RCVBUFFORCE, 1 << 27)
        yield frames
        with contextlib.suppress(BlockingIOError):
            while True:
                frames.append(sock.recv(1 << 17))
