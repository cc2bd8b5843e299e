"""A lost quorum ends many reads at once, so they must be freed without the garbage collector."""

import asyncio
from unittest.mock import Mock

from discovery.api.request import quorum
from discovery.base.errors import Unavailable


class Reader:
    async def is_interrupted(self, monitor: quorum.QuorumMonitor) -> bool:
        try:
            async with monitor.required():
                await asyncio.Event().wait()
        except Unavailable:
            return True
        return False


async def test_interrupted_read_leaves_no_reference_cycle(freed, monkeypatch):
    monkeypatch.setattr(quorum, "CONFIRM_S", 0.01)
    monitor = quorum.QuorumMonitor(Mock(staleness_ms=lambda: 60_000, barrier=asyncio.Event().wait))
    interrupted = await asyncio.create_task(Reader().is_interrupted(monitor))
    assert interrupted
    await freed(lambda item: isinstance(item, Reader))
