"""Assign the addresses of this host's block to containers. No I/O.

A stopped container keeps its address during a quarantine. A cached answer then reaches no other container, and a crash
loop uses only one address. The times are not saved: a new process starts each quarantine again, whatever the clock did.

Short jobs could fill the block that way. A full block therefore ends the quarantine of containers that declared no
port, because no caller is likely to have cached their addresses.
"""

from __future__ import annotations

from collections.abc import Mapping
from ipaddress import IPv4Network
from typing import Final

import msgspec

from discovery import limits

FIRST: Final = 2  # 1 is the host's own address
SIZE: Final = limits.OVERLAY_CONTAINERS_MAX


class Ledger(msgspec.Struct, frozen=True):
    """The assignments, as they are saved.

    Args:
        slots: the position in the block of each container that runs or is in quarantine, by id.
        cursor: the position at which the search for a free one starts.
        portless: the containers in ``slots`` that declared no port.
    """

    slots: dict[str, int] = {}
    cursor: int = 0
    portless: frozenset[str] = frozenset()

    def address(self, block: str, container: str) -> str:
        """Return a container's cluster address."""
        return str(IPv4Network(block)[FIRST + self.slots[container]])


def assign(
    ledger: Ledger, stopped_s: Mapping[str, float], running: Mapping[str, bool], now_s: float
) -> tuple[Ledger, dict[str, float]]:
    """Give each running container a slot, as far as there are free ones. Return the new ledger and ``stopped_s``.

    Args:
        stopped_s: the monotonic time at which each quarantine began.
        running: whether each running container declares a port.
    """
    stopped = {id: stopped_s.get(id, now_s) for id in ledger.slots if id not in running}
    expired = {id for id, since_s in stopped.items() if now_s - since_s >= limits.OVERLAY_QUARANTINE_S}
    slots = {id: slot for id, slot in ledger.slots.items() if id not in expired}

    taken = set(slots.values())
    cursor = ledger.cursor  # rotation delays the reuse of an address beyond its quarantine
    search_order = [*range(cursor, SIZE), *range(cursor)]
    free = [slot for slot in search_order if slot not in taken]
    waiting = [id for id in running if id not in slots]
    waiting.sort(key=lambda id: not running[id])  # services come before jobs

    reusable = sorted((id for id in slots if id in stopped and id in ledger.portless), key=stopped.__getitem__)
    shortage = max(0, len(waiting) - len(free))
    free += [slots.pop(id) for id in reusable[:shortage]]

    for id, slot in zip(waiting, free, strict=False):
        slots[id] = slot
        cursor = slot + 1
    stopped_portless = ledger.portless.difference(running)
    running_portless = {id for id, declares_port in running.items() if not declares_port}
    portless = (stopped_portless | running_portless).intersection(slots)
    return Ledger(slots, cursor, portless), {id: since_s for id, since_s in stopped.items() if id in slots}
