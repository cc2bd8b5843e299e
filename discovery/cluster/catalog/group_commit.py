"""Commit the concurrent registrations of one client as one command, which every node applies at a lower cost.

Each request is authorized and planned alone. Its batch joins others only if it has read nothing that they write, so the
merged batch has the effect of planning and applying them one by one. All have the same actor, which events, the audit
trail and quotas name. If the merged batch is refused, each request sends its own and gets its own result.
"""

import asyncio
from bisect import bisect_left, insort
from collections.abc import Awaitable
from typing import Final

from discovery.base.command import Batch, Guards, Put, Register, TxnDone, Written
from discovery.base.errors import ClientError, OutcomeUnknown, Overloaded, RegistryError
from discovery.base.reserved_keys import core_keys
from discovery.base.system.tasks import wait_for_event
from discovery.cluster.registry import forwarded, unconfirmed
from discovery.cluster.registry.served import ServedRegistry
from discovery.cluster.store.apply.batch import target

BATCHES_MAX: Final = 64  # in one command
WAIT_S_MAX: Final = 0.1  # for the client's previous command, so that a slow link does not double the latency


class MergedBatch:
    """Independent batches that become one. Each must be guarded by all that its plan has read. No I/O."""

    def __init__(self) -> None:
        self.parts: Final[list[Batch]] = []
        self._keys: Final[dict[str, Put | None]] = {}
        self._sorted_keys: Final[list[str]] = []
        self._instances: Final[set[tuple[str, str, str]]] = set()

    def add(self, batch: Batch) -> bool:
        """Add a batch, unless its plan could be different after the others. Return whether it was added."""
        keys = dict.fromkeys(batch.deletes) | {put.key: put for put in batch.puts}
        instances = set(map(target, batch.instances))
        if not _is_mergeable(batch):
            return False
        if not self._instances.isdisjoint([*instances, *(guard[:3] for guard in batch.guards.instances)]):
            return False
        read = dict(batch.guards.keys)
        for key in self._keys.keys() & [*keys, *read]:
            creates_node = key.startswith(core_keys.NODES) and key in keys and read.get(key) == 0
            if not (creates_node and keys[key] == self._keys[key]):  # it would find just that node, and leave it
                return False
        for prefix, _, _ in batch.guards.prefixes:
            position = bisect_left(self._sorted_keys, prefix)
            if position < len(self._sorted_keys) and self._sorted_keys[position].startswith(prefix):
                return False
        for key in keys:
            insort(self._sorted_keys, key)
        self.parts.append(batch)
        self._keys.update(keys)
        self._instances.update(instances)
        return True

    def batch(self) -> Batch:
        """Return all batches as one command."""
        guards = Guards(
            tuple({guard: None for part in self.parts for guard in part.guards.keys}),
            tuple({guard: None for part in self.parts for guard in part.guards.prefixes}),
            tuple(guard for part in self.parts for guard in part.guards.instances),
        )
        return Batch(
            guards,
            tuple(grant for part in self.parts for grant in part.grants),
            tuple(put for put in self._keys.values() if put is not None),
            tuple(key for key, put in self._keys.items() if put is None),
            tuple(change for part in self.parts for change in part.instances),
        )


def _is_mergeable(batch: Batch) -> bool:
    """Return whether a batch only registers. The store limits an agent's local instances by the count before it."""
    is_plain = all(isinstance(change, Register) and not change.instance.local for change in batch.instances)
    return is_plain and not batch.use_reserve


class _Group:
    """The requests that share a command. The first one sends it."""

    def __init__(self) -> None:
        self.merged: Final = MergedBatch()
        self.done: Final = asyncio.Event()
        self.result: Written | TxnDone | RegistryError | None = None


class GroupCommit:
    """The registrations that one node has planned and not yet applied."""

    def __init__(self, registry: ServedRegistry) -> None:
        self._registry: Final = registry
        self._open: Final[dict[str, _Group]] = {}  # by actor, until the command is full or sent
        self._sent: Final[dict[str, _Group]] = {}  # by actor, the latest one until it is done
        self._new_nodes: Final[dict[str, _Group]] = {}  # by key

    async def wait_for_node(self, batch: Batch, actor: str) -> bool:
        """Wait for another command that creates the batch's node. Return whether the batch must be planned again."""
        for put in batch.puts:
            group = self._new_nodes.get(put.key)
            if group is not None and group is not self._open.get(actor):
                await group.done.wait()
                return True
        return False

    async def write(self, batch: Batch, actor: str) -> Written | TxnDone:
        """Apply a fully guarded batch like ``registry.write``, perhaps in one command with others."""
        unconfirmed.check_token()  # another request may send the command
        group = self._open.get(actor) if forwarded.current() is None else None  # an edge's request has its own deadline
        if group is not None and group.merged.add(batch):
            outcome: Awaitable[object] = group.done.wait()
            if len(group.merged.parts) == BATCHES_MAX:
                del self._open[actor]
        else:
            group = _Group()
            outcome = self._send(group, batch, actor)
        nodes = [put.key for put in batch.puts if put.key.startswith(core_keys.NODES)]
        self._new_nodes.update(dict.fromkeys(nodes, group))
        try:
            await outcome
        finally:
            for key in nodes:
                self._new_nodes.pop(key, None)
        if isinstance(group.result, Written | TxnDone):
            return group.result
        if isinstance(group.result, ClientError | Overloaded) and len(group.merged.parts) > 1:
            return await self._registry.write(batch, actor=actor)
        raise group.result or OutcomeUnknown("the write was interrupted: send it again")

    async def _send(self, group: _Group, batch: Batch, actor: str) -> None:
        """Send the first batch of a group. While the client has an earlier command under way, let others join."""
        try:
            if actor in self._sent and forwarded.current() is None and group.merged.add(batch):
                self._open[actor] = group
                await wait_for_event(self._sent[actor].done, WAIT_S_MAX)
                _discard(self._open, actor, group)
                batch = group.merged.batch()
            self._sent[actor] = group
            group.result = await self._registry.write(batch, actor=actor)
        except RegistryError as error:
            group.result = error
        finally:
            _discard(self._open, actor, group)
            _discard(self._sent, actor, group)
            group.done.set()


def _discard(groups: dict[str, _Group], actor: str, group: _Group) -> None:
    if groups.get(actor) is group:
        del groups[actor]
