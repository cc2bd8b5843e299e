"""Return the memory of a replaced state to the kernel."""

import asyncio
from typing import Final

from discovery.base.system import syscalls
from discovery.cluster.registry.waiters import ChangeNotifier

SETTLE_S: Final = 10.0
"""The time in which the old state is saved, and the workers and edges get the new one."""


async def release_after_replacements(notifier: ChangeNotifier) -> None:
    """Run until canceled. The C library would keep the large tables and buffers of a restore for the next one."""
    is_replaced = asyncio.Event()
    notifier.on_replaced.append(is_replaced.set)
    while True:
        await is_replaced.wait()
        is_replaced.clear()
        await asyncio.sleep(SETTLE_S)
        await asyncio.to_thread(syscalls.release_free_memory)
