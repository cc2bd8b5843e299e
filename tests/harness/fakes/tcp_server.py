"""A healthy provider for TCP checks."""

import contextlib
import socket
import threading
from typing import Self


class TcpServer:
    """A server that accepts connections, and closes them at once.

    A socket that only listens does not stand in for a provider: a check's connection would wait in its accept queue,
    and the instance would become suspect.
    """

    def __init__(self, host: str, port: int = 0) -> None:
        self._socket = socket.create_server((host, port), backlog=4096)
        self.port: int = self._socket.getsockname()[1]
        self._thread = threading.Thread(target=self._accept, daemon=True)
        self._thread.start()

    def _accept(self) -> None:
        with contextlib.suppress(OSError):
            while True:
                self._socket.accept()[0].close()

    def close(self) -> None:
        """Refuse connections from now on."""
        with contextlib.suppress(OSError):  # it is closed already
            self._socket.shutdown(socket.SHUT_RDWR)  # this ends the thread's `accept`
        self._thread.join()
        self._socket.close()

    def __enter__(self) -> Self:
        return self

    def __exit__(self, *_: object) -> None:
        self.close()
