"""Send requests concurrently, over one connection per thread."""

from __future__ import annotations

import queue
from collections.abc import Callable, Iterable
from concurrent.futures import ThreadPoolExecutor
from typing import Final, TypeVar

from discovery.client.http import Client

T = TypeVar("T")
R = TypeVar("R")

CONNECTIONS: Final = 16  # concurrent writes share a Raft round trip


class RequestPool:
    """Threads with a client each. Both are started on first use."""

    def __init__(self, connect: Callable[[], Client]) -> None:
        self._executor = ThreadPoolExecutor(CONNECTIONS, "request")
        self._clients = [connect() for _ in range(CONNECTIONS)]
        self._idle: queue.LifoQueue[Client] = queue.LifoQueue()
        for client in self._clients:
            self._idle.put(client)

    def map(self, send: Callable[[Client, T], R], items: Iterable[T]) -> list[R]:
        """Call ``send`` with a client for each item, and return the results in order."""

        def call(item: T) -> R:
            client = self._idle.get()
            try:
                return send(client, item)
            finally:
                self._idle.put(client)

        return list(self._executor.map(call, items))

    def disconnect(self) -> None:
        """Close the connections. They are opened again when needed."""
        for client in self._clients:
            client.close()

    def close(self) -> None:
        """Stop the threads and close the connections."""
        self._executor.shutdown()
        self.disconnect()
