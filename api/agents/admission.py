"""Limit the writes that a node works on for edges, so that a fleet that returns from an outage cannot starve Raft.

Writes that wait for one read barrier or log entry all continue in one event loop iteration. Each takes about a
millisecond to plan, and every node then applies them in one pass. Hundreds of them would outlast the election timeout.
"""

import contextlib
from collections.abc import AsyncIterator
from typing import Literal

from discovery.api.http.server import connection_of
from discovery.api.request.context import Call
from discovery.base import limits
from discovery.base.errors import NotApplied
from discovery.cluster.registry.write_locks import WriteLocks, least_contended

Kind = Literal["registration", "correction", "results"]


@contextlib.asynccontextmanager
async def admitted(call: Call, kind: Kind, writes: int = 1) -> AsyncIterator[None]:
    """Wait until a request may make its writes. Each kind has its own queue. Raises NotApplied or Unauthorized."""
    all_permits = [(kind, str(number)) for number in range(limits.AGENT_WRITES_MAX)]
    permits = least_contended(call.app, "cluster", all_permits, writes)
    async with WriteLocks(call.app, "cluster", permits) as locks:
        if locks.waited:
            if connection_of(call.request).is_abandoned():
                raise NotApplied("the edge has stopped waiting for this request")
            call.app.recheck_token(call)
        yield
