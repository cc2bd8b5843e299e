"""Keep a node from proposing a write late, after the edge that forwarded it has given up.

The edge gives up once the node has been silent or without a leader for :data:`PATIENCE_S`, and resets the connection.
Its client may then write again through another node. The reset does not reach a node that is cut off, so the node also
applies the same time limit itself.
"""

import contextlib
from collections.abc import Callable, Iterator
from contextvars import ContextVar
from typing import Final

import msgspec

from discovery.base.errors import NotApplied

PATIENCE_S: Final = 3.0


class ForwardedRequest(msgspec.Struct):
    """A request from an edge. ``arrived_at`` is in monotonic seconds."""

    arrived_at: float
    is_abandoned: Callable[[], bool]
    is_open: bool = True

    def check(self, leader_since: float) -> None:
        """Raise NotApplied if the edge has given up, or may have while this node was waiting for its leader."""
        if self.is_abandoned():
            raise NotApplied("the edge has stopped waiting for this request")
        if leader_since - self.arrived_at >= PATIENCE_S:
            raise NotApplied("this node was without a leader for too long, and nothing was written; retry")


_request: Final[ContextVar[ForwardedRequest | None]] = ContextVar("forwarded request", default=None)


@contextlib.contextmanager
def serving(request: ForwardedRequest) -> Iterator[None]:
    """Attribute the writes within the block to a request."""
    token = _request.set(request)
    try:
        yield
    finally:
        request.is_open = False  # tasks that were started in the block have a copy of the context
        _request.reset(token)


def current() -> ForwardedRequest | None:
    """Return the request on whose behalf the calling task writes, if an edge forwarded it."""
    request = _request.get()
    return request if request is not None and request.is_open else None
