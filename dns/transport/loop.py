"""The worker's epoll event loop. It serves UDP, TCP and the connection to the node without threads or asyncio."""

import select
from collections.abc import Callable
from typing import Final

READ: Final = select.EPOLLIN
WRITE: Final = select.EPOLLOUT
EXCLUSIVE: Final = 1 << 28  # EPOLLEXCLUSIVE, which some Python builds lack: wake only one process of a listener
SLICE_S: Final = 0.001

Handler = Callable[[int], None]


class Loop:
    """A level-triggered event loop that calls a handler for each ready file descriptor."""

    def __init__(self) -> None:
        self._epoll = select.epoll()
        self._handlers: dict[int, Handler] = {}

    def add(self, fd: int, events: int, handler: Handler) -> None:
        """Call ``handler(events)`` whenever ``fd`` has one of ``events``, an error or a hangup."""
        self._epoll.register(fd, events)
        self._handlers[fd] = handler

    def modify(self, fd: int, events: int) -> None:
        """Change the events to wait for on a registered descriptor."""
        self._epoll.modify(fd, events)

    def remove(self, fd: int) -> None:
        """Unregister a descriptor. Call this before closing it."""
        if self._handlers.pop(fd, None) is not None:
            self._epoll.unregister(fd)

    def poll(self, timeout_s: float) -> None:
        """Wait up to ``timeout_s`` seconds, then call the handler of each ready descriptor once."""
        for fd, events in self._epoll.poll(timeout_s if timeout_s > 0 else 0):
            handler = self._handlers.get(fd)  # an earlier handler of this round may have removed it
            if handler is not None:
                handler(events)


class NestedLoop(Loop):
    """A loop that runs for about a millisecond in each iteration of an outer loop.

    It is for work that costs much more than a UDP query. Ready descriptors are served in turn.

    Args:
        outer: the enclosing loop.
        clock: returns monotonic seconds.
    """

    def __init__(self, outer: Loop, clock: Callable[[], float]) -> None:
        super().__init__()
        self._clock = clock
        outer.add(self._epoll.fileno(), READ, self._run_slice)

    def _run_slice(self, events: int) -> None:
        end = self._clock() + SLICE_S
        while ready := self._epoll.poll(0, 1):
            fd, fd_events = ready[0]
            self._handlers[fd](fd_events)
            if self._clock() >= end:
                return
