"""Reject requests until the node has the cluster's state.

An empty state would make clients believe that their services, keys and tokens do not exist. A node has a state
once ``store.history``, the ID of the cluster's sequence of revisions, is not empty.
"""

from __future__ import annotations

import asyncio
from typing import Final

from discovery.api.request.backends import ServedRegistry
from discovery.api.request.facts import Fact
from discovery.api.request.router import Endpoint
from discovery.errors import NotApplied

WAIT_S: Final = 1.0  # a new cluster gets its state just after the election
POLL_S: Final = 0.05


async def require_state(registry: ServedRegistry, endpoint: Endpoint) -> None:
    """Wait briefly for the state if the endpoint needs it. Raises NotApplied if there is still none."""
    if endpoint.permission == "open" or Fact.NEEDS_NO_STATE in endpoint.facts:
        return
    for _ in range(round(WAIT_S / POLL_S)):
        await asyncio.sleep(POLL_S)
        if registry.store.history:
            return
    raise NotApplied("the cluster has not formed yet, or this node has not received its state; retry, or see /readyz")
