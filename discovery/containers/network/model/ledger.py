"""Assign the addresses of this host's block to containers. No I/O.

An address belongs to a *replica*: one place in a service, which one container after another fills. A new container
inherits the address of its stopped predecessor, so a deployment takes no further addresses.

Any other container must wait for a quarantine, so that a cached answer reaches the same replica or nothing. The times
are not saved: a new process starts each quarantine again, whatever the clock did.

Short jobs would fill the block that way. So a project may reuse a *silent* address, at which nothing has listened: no
caller can depend on it. That is not saved either, because a container may listen while no process watches it.
"""

from collections import defaultdict
from collections.abc import Mapping
from ipaddress import IPv4Network
from typing import Final

import msgspec

from discovery.base import limits

FIRST: Final = 2  # 1 is the host's own address
SIZE: Final = limits.OVERLAY_CONTAINERS_MAX
SILENT_SPARED: Final = 8
"""A project reuses nothing while it has fewer silent addresses in quarantine, and half of the block is free."""


class Ledger(msgspec.Struct, frozen=True):
    """The assignments, as they are saved.

    Args:
        positions: the position in the block of each container that runs or is in quarantine, by id.
        cursor: the position at which the search for a free one starts.
        replicas: the replica of each of those containers, as far as it is known.
    """

    positions: dict[str, int] = msgspec.field(default_factory=dict, name="slots")
    cursor: int = 0
    replicas: dict[str, str] = {}

    def address(self, block: str, container: str) -> str:
        """Return a container's cluster address."""
        return str(IPv4Network(block)[FIRST + self.positions[container]])


def assign(
    ledger: Ledger,
    stopped_s: Mapping[str, float],
    running: Mapping[str, str],
    now_s: float,
    may_grow: bool = True,
    *,
    projects: Mapping[str, str] = {},
    silent: Mapping[int, str] = {},
) -> tuple[Ledger, dict[str, float]]:
    """Give each running container a position, as far as there are free ones. Return the new ledger and ``stopped_s``.

    Args:
        stopped_s: the monotonic time at which each quarantine began.
        running: the replica of each running container, or an empty string if none can inherit its address.
        may_grow: false if the result cannot be saved. The next process would give a new address to another container.
        projects: the project of each running container that has one.
        silent: the project of each silent position.
    """
    stopped = {id: stopped_s.get(id, now_s) for id in ledger.positions if id not in running}
    expired = {id for id, since_s in stopped.items() if now_s - since_s >= limits.OVERLAY_QUARANTINE_S}
    positions = {id: position for id, position in ledger.positions.items() if id not in expired}

    # A predecessor that still runs keeps its address, because it has open connections.
    predecessors: defaultdict[str, list[str]] = defaultdict(list)
    for id in sorted(stopped.keys() & positions.keys() & ledger.replicas.keys(), key=lambda id: (stopped[id], id)):
        predecessors[ledger.replicas[id]].append(id)
    for id, replica in running.items():
        if id not in positions and predecessors[replica]:
            positions[id] = positions.pop(predecessors[replica].pop())  # callers have cached the last one's address

    reusable: defaultdict[str | None, list[str]] = defaultdict(list)  # by project, those that stopped first in front
    for id in sorted(stopped.keys() & positions.keys(), key=lambda id: (stopped[id], id)):
        if positions[id] in silent:
            reusable[silent[positions[id]]].append(id)

    taken = set(positions.values())
    cursor = ledger.cursor  # rotation delays the reuse of an address beyond its quarantine
    search_order = [*range(cursor, SIZE), *range(cursor)]
    free = [position for position in search_order if position not in taken]
    for id in [id for id in running if id not in positions and may_grow]:
        own = reusable[projects.get(id)]
        # A server that has failed to start looks like a job, so its address is spared while there is room.
        is_crowded = len(own) >= SILENT_SPARED or len(free) < SIZE // 2
        if own and is_crowded:
            positions[id] = positions.pop(own.pop(0))
        elif free:
            positions[id] = free.pop(0)
            cursor = positions[id] + 1

    replicas = {id: replica for id, replica in {**ledger.replicas, **running}.items() if replica and id in positions}
    return Ledger(positions, cursor, replicas), {id: since_s for id, since_s in stopped.items() if id in positions}


def still_silent(
    silent: Mapping[int, str], before: Ledger, after: Ledger, projects: Mapping[str, str]
) -> dict[int, str]:
    """Return the silent positions after :func:`assign`. Remove one as soon as its container may have listened."""
    was_taken = set(before.positions.values())
    result = {}
    for id, position in after.positions.items():
        if position not in was_taken:
            if id in projects:
                result[position] = projects[id]
        # A successor may be in another project, and a quarantine may end in the round in which its position is taken.
        elif position in silent and (id in before.positions or projects.get(id) == silent[position]):
            result[position] = silent[position]
    return result
