"""A TCP relay on loopback that stands for the link between two sites. It counts bytes, and can go silent."""

import contextlib
import socket
import threading
from dataclasses import dataclass

from harness.cluster.nodes import HOST


@dataclass
class _Flow:
    client: socket.socket
    server: socket.socket
    is_watch: bool = False
    silent: bool = False


class Link:
    """A relay to a loopback port.

    Attributes:
        bytes: the payload relayed in both directions.
        requests: the first chunk of each connection.
    """

    def __init__(self, port: int) -> None:
        self.bytes = 0
        self.requests: list[bytes] = []
        self._port = port
        self._cut = False
        self._flows: list[_Flow] = []
        self._lock = threading.Lock()
        self._listener = socket.create_server((HOST, 0))
        self.url = f"http://{HOST}:{self._listener.getsockname()[1]}"
        threading.Thread(target=self._accept, daemon=True).start()

    def cut(self) -> None:
        """Discard all data of present and new connections, and close none."""
        self._cut = True
        for flow in self._flows:
            flow.silent = True

    def silence_watches(self) -> None:
        """Discard the data of the present watches only, like a firewall that forgets a connection."""
        for flow in self._flows:
            flow.silent |= flow.is_watch

    def heal(self) -> None:
        """Relay new connections again."""
        self._cut = False

    def disconnect(self) -> None:
        """End the present connections, so that their clients need not wait for a timeout."""
        for flow in self._flows:
            with contextlib.suppress(OSError):
                flow.client.shutdown(socket.SHUT_RDWR)

    def close(self) -> None:
        """Close the listener and all connections."""
        for sock in (self._listener, *(sock for flow in self._flows for sock in (flow.client, flow.server))):
            with contextlib.suppress(OSError):
                sock.shutdown(socket.SHUT_RDWR)
            sock.close()

    def _accept(self) -> None:
        with contextlib.suppress(OSError):
            while True:
                client = self._listener.accept()[0]
                try:
                    flow = _Flow(client, socket.create_connection((HOST, self._port)), silent=self._cut)
                except OSError:
                    client.close()
                    continue
                self._flows.append(flow)
                for source, target in ((flow.client, flow.server), (flow.server, flow.client)):
                    target.setsockopt(socket.IPPROTO_TCP, socket.TCP_NODELAY, 1)
                    threading.Thread(target=self._copy, args=(flow, source, target), daemon=True).start()

    def _copy(self, flow: _Flow, source: socket.socket, target: socket.socket) -> None:
        is_first = source is flow.client
        with contextlib.suppress(OSError):
            while data := source.recv(256 * 1024):
                if is_first:
                    is_first, flow.is_watch = False, data.startswith(b"GET /api/v1/watch")
                    self.requests.append(data)
                if not flow.silent:
                    with self._lock:
                        self.bytes += len(data)
                    target.sendall(data)
        if not flow.silent:
            with contextlib.suppress(OSError):
                target.shutdown(socket.SHUT_RDWR)
