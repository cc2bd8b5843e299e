"""Give a new cluster its first state: an empty one, or the backup of ``serve --restore``.

A *history* is the cluster's sequence of revisions. ``store.history`` is its id, and is empty until the cluster has a
state; a node serves no data before then. Before the leader starts an empty history, it asks every member whether it was
given a backup. If any was, the one with the lowest id restores it through the Raft log, and the restore starts the
first history. A cluster that has a history is never changed here.

An empty history starts with the settings of a new cluster. A restored one has those of its backup.

The Helm chart marks the empty volumes of a release that has had a cluster. While any member has that mark, the cluster
starts only once a running member is given a backup, or the order to start empty.

The leader waits for a member that does not answer, unless the peer handshakes showed that no member has a backup.
"""

import asyncio
import contextlib
import logging
import math
import os
import secrets
import time
from collections.abc import Iterable, Iterator, Mapping, Sequence
from pathlib import Path
from typing import Final

import msgspec

from discovery.base.access import host_tokens
from discovery.base.command import Failure, Meta, Put, Stage, Switch, encode
from discovery.base.conditions import Condition
from discovery.base.errors import ConfigError, CorruptData, NotApplied, Overloaded, RegistryError, ServerError
from discovery.base.reserved_keys import core_keys
from discovery.base.reserved_keys.agents import NEW_CLUSTER, SETTINGS_KEY, liveness_key
from discovery.base.system import atomic_file, user_files
from discovery.cluster.raft.node import Raft
from discovery.cluster.registry import host_removal, lost_data, restored_tokens
from discovery.cluster.registry.agent_contacts import Lag
from discovery.cluster.registry.service import Registry
from discovery.cluster.store import Store
from discovery.cluster.store.snapshot import backup, wrappers
from discovery.cluster.store.tables import agent_records

logger: Final = logging.getLogger(__name__)

REQUEST: Final = "bootstrap"
REQUEST_TIMEOUT_S: Final = 1.0
RETRY_S: Final = 0.25
BAD_FILE_RETRY_S: Final = 5.0
PENDING_FILE: Final = "restore-pending"
"""File in the data directory with the backup's path, so that a restart without ``--restore`` resumes the restore."""
AWAITED_FILE: Final = "restore-awaited"
"""File in the data directory that forbids an empty start. The node waits for a backup or for the next file."""
START_EMPTY_FILE: Final = "start-empty"
"""File in the data directory that allows an empty start again. It works once, because it is lost with the data."""
REBUILT_FILE: Final = "rebuilt-from"
"""File in the data directory in which ``discovery init --restore`` names its backup."""
RECONNECT_S: Final = 300.0
"""For this long after that time, restored leases wait for their clients, who may know only nodes that join later."""
EDGE_POLL_S: Final = 1.0


class Offer(msgspec.Struct, frozen=True):
    """A member's response to the bootstrap request.

    Args:
        pending: whether the member was given a backup or awaits one.
        backup: the revision and history of that backup, as text; empty until the file is verified.
        awaits: whether the member awaits a backup, and has none.
        may_start_empty: whether an operator has ordered an empty start.
    """

    pending: bool = False
    backup: str = ""
    awaits: bool = False
    may_start_empty: bool = False


class NoBackup(NotApplied):
    """The cluster may not start empty, and no member has a backup."""


def choose_source(offers: Mapping[str, Offer]) -> str | None:
    """Return the member that restores its backup, or ``None`` to start empty. Raises NotApplied to keep waiting."""
    backups = {node: offer.backup for node, offer in sorted(offers.items()) if offer.pending and not offer.awaits}
    is_awaited = any(offer.awaits for offer in offers.values())
    may_start_empty = any(offer.may_start_empty for offer in offers.values())
    if is_awaited and not backups and not may_start_empty:
        raise NoBackup("the data of all nodes is lost, and they wait for a backup")
    if unverified := [node for node, name in backups.items() if not name]:
        raise NotApplied(
            f"the backup on {', '.join(unverified)} has not passed verification yet: see the log of each node named"
        )
    if len(set(backups.values())) > 1:
        listing = ", ".join(f"{node} has {name}" for node, name in backups.items())
        raise NotApplied(
            f"the nodes were given different backups ({listing}): restart them with the same --restore file"
        )
    return min(backups, default=None)


def _commands(file: Path, splitter: backup.Splitter) -> Iterator[Stage | Switch]:
    """Yield the commands that restore a file: a Stage for each chunk, then the Switch that activates the new state.

    Blocks; raises CorruptData.
    """
    restore_id, position = secrets.randbits(62) + 1, 0
    for position, part in enumerate(_parts(file, splitter)):
        yield Stage(restore_id, position, part, splitter.header.level)
    head = splitter.header
    serial = backup.restored_serial(head.serial, time.time_ns() // 1_000_000)
    yield Switch(restore_id, position + 1, secrets.token_hex(8), head.revision, serial, source=head.history)


def _parts(file: Path, splitter: backup.Splitter) -> Iterator[bytes]:
    try:
        if file.exists() and not file.is_file():  # it is read twice
            raise CorruptData("not a regular file")
        for data in wrappers.unwrap(user_files.read_blocks(file)):
            yield from splitter.push(data)
    except OSError as error:
        raise CorruptData(error.strerror or str(error)) from error
    yield splitter.finish()


def load(file: Path) -> tuple[Store, backup.Header]:
    """Restore a file into a scratch store. Blocks; raises CorruptData."""
    store, splitter = Store(), backup.Splitter()
    for command in _commands(file, splitter):
        result = store.apply(encode(command), Meta(index=0, term=0, time_ms=0)).result
        if isinstance(result, Failure):
            raise CorruptData(result.detail)
    return store, splitter.header


def verify(file: Path) -> backup.Header:
    """Check that a file can be restored, and return its header. Blocks; raises ConfigError."""
    try:
        _, header = load(file)
    except CorruptData as error:
        raise ConfigError(f"cannot restore {file}: {error.detail}; give --restore a readable, intact backup") from error
    return header


class AwaitedLeases:
    """The leases that wait for their clients after a rebuild: all but those of nodes and their hosts' instances.

    The old nodes are lost, and the clients on a new node's host reach it at once. An edge forwards heartbeats once it
    has loaded the new state, so the leases of its instances wait only for one more TTL from then.
    """

    def __init__(self, store: Store) -> None:
        self._store = store
        self._agents: dict[int, set[str]] = {}  # by lease, the agents of its instances
        for record in store.all_instances():
            if record.lease:
                self._agents.setdefault(record.lease, set()).add(record.spec.agent)
        nodes = _nodes(store, set().union(*self._agents.values()))
        liveness = {key.lease for node in nodes if (key := store.key(liveness_key(node))) is not None}
        on_nodes = {lease for lease, agents in self._agents.items() if not nodes.isdisjoint(agents)}
        self._ids = store.lease_terms().keys() - liveness - on_nodes
        self._loaded_at: dict[str, float] = {}  # by agent

    def note_lags(self, lags: Mapping[str, Lag], now: float) -> None:
        """Note the agents that have loaded the new state. The others are behind by more than its history is long."""
        for agent, lag in lags.items():
            if lag.revisions is not None and lag.revisions <= self._store.revision - self._store.base:
                self._loaded_at.setdefault(agent, now)

    def includes(self, lease: int, now: float) -> bool:
        """Return whether an overdue lease still waits. ``now`` is lease time."""
        terms = self._store.lease_terms().get(lease)
        if terms is None or lease not in self._ids:
            return False
        loaded_at = (self._loaded_at.get(agent, math.inf) for agent in self._agents.get(lease, ()))
        return now < max(loaded_at, default=math.inf) + terms.ttl_ms / 1000


def _nodes(store: Store, hosts: Iterable[str]) -> set[str]:
    """Return the names of the nodes in a store, and those of the ``hosts`` that were nodes before their removal."""
    nodes = {
        key.removeprefix(core_keys.NODES)
        for key, record in store.keys(core_keys.NODES)
        if agent_records.role(record) == "node"
    }
    for host in hosts:
        if store.key(core_keys.NODES + host) is None and host_removal.is_revoked(store, host_tokens.of_node(host)):
            nodes.add(host)  # the leader has already deleted its agent
    return nodes


class Bootstrap:
    """One node's part in the bootstrap. Create it before Raft starts.

    Args:
        file: the value of ``--restore``, or empty. If the data directory already belongs to a cluster, the file is
            read only if that cluster turns out to have no state.

    Raises:
        ConfigError: the node is new and the backup cannot be restored.
    """

    def __init__(self, registry: Registry, raft: Raft, data_dir: Path, file: str) -> None:
        self._registry, self._raft = registry, raft
        is_new = not raft.cluster
        self._data_dir = data_dir
        self._marker = data_dir / PENDING_FILE
        self._lacks_backup = False
        self._header: backup.Header | None = None
        try:
            self._must_restore = (data_dir / AWAITED_FILE).exists()
            self._file = Path(file).absolute() if file else self._pending_file()
            if self._file is not None and is_new:
                self._header = verify(self._file)
            if self._file is not None and (is_new or self._marker.exists()):
                atomic_file.write(self._marker, bytes(self._file), temporary=self._marker.with_suffix(".part"))
        except OSError as error:
            raise ConfigError(f"cannot access {self._marker}: {error.strerror}; check the data directory") from error
        if self._file is not None or self._must_restore:
            raft.announce_backup()
        self._is_rebuild = self._has_rebuild_files()
        self._awaited: dict[tuple[int, str], AwaitedLeases] = {}  # for the current term and history
        registry.lead.lessor.is_awaited = self._is_awaited
        raft.on_request(REQUEST, self._offer)
        registry.before_founding = self._prepare_empty_history

    def _pending_file(self) -> Path | None:
        path = os.fsdecode(self._marker.read_bytes()) if self._marker.exists() else ""
        return Path(path).absolute() if path else None

    def _has_rebuild_files(self) -> bool:
        return self._marker.exists() and (self._data_dir / REBUILT_FILE).exists()

    async def run(self) -> None:
        """Restore this node's backup if it is chosen. Return once the cluster has a state."""
        if self._file is None and not self._must_restore:
            return
        registry = self._registry
        while not registry.store.history:
            try:
                await self._attempt()
            except RegistryError as error:
                registry.bootstrap_status = error.detail
                self._set_lacks_backup(isinstance(error, NoBackup))
                await asyncio.sleep(BAD_FILE_RETRY_S if isinstance(error, ConfigError) else RETRY_S)
        is_restored = self._header is not None and registry.store.restored
        if self._file is not None and not is_restored:
            logger.warning("ignoring --restore %s: the cluster already has a state", self._file)
        if self._is_rebuild:
            await self._finish_rebuild()
        for name in (PENDING_FILE, AWAITED_FILE, START_EMPTY_FILE):
            with contextlib.suppress(OSError):  # a leftover file has no effect once there is a history
                await asyncio.to_thread((self._data_dir / name).unlink)

    def _set_lacks_backup(self, lacks_backup: bool) -> None:
        if lacks_backup and not self._lacks_backup:
            logger.warning("the data of all nodes is lost, waiting for a backup")
        self._lacks_backup = lacks_backup

    def conditions(self, backups: Sequence[Path]) -> Iterator[Condition]:
        """Yield a condition while all members are empty and wait for a backup, such as the first of ``backups``."""
        if self._lacks_backup and not self._registry.store.history:
            for member in self._registry.status().members:
                if member.id == self._registry.node_id:
                    yield lost_data.awaits_backup(member.raft, backups)

    async def _finish_rebuild(self) -> None:
        """Store the time of the rebuild, so that any later leader also waits for the clients."""
        command = Put(core_keys.REBUILT, b"%d" % time.time())
        while True:
            try:
                await self._registry.write(command, actor=self._registry.node_id)
            except RegistryError as error:
                if isinstance(error, ServerError) and not isinstance(error, Overloaded):  # a quota stays full
                    await asyncio.sleep(RETRY_S)
                    continue
            break
        self._is_rebuild = False

    async def watch_edges(self) -> None:
        """While leases wait after a rebuild, note when each edge has loaded the new state. Run this as a task."""
        lead = self._registry.lead
        while True:
            await asyncio.sleep(EDGE_POLL_S)
            if lead.ready and (awaited := self._awaited_leases()) is not None:
                awaited.note_lags(await self._registry.agents.lags(), lead.now())

    def _is_awaited(self, lease: int, now: float) -> bool:
        return (awaited := self._awaited_leases()) is not None and awaited.includes(lease, now)

    def _awaited_leases(self) -> AwaitedLeases | None:
        store = self._registry.store
        record = store.key(core_keys.REBUILT)
        rebuilt_at = float(record.value) if record is not None and record.value.isdigit() else 0.0
        if not self._is_rebuild and abs(time.time() - rebuilt_at) >= RECONNECT_S:
            self._awaited.clear()
            return None
        if (promotion := (self._registry.lead.term, store.history)) not in self._awaited:
            self._awaited = {promotion: AwaitedLeases(store)}
        return self._awaited[promotion]

    async def _attempt(self) -> None:
        await self._registry.barrier()  # after a restart, the history may still be on its way from the log
        if self._registry.store.history:
            return
        if self._file is None:  # an awaited backup arrives while the node runs
            self._file = self._pending_file()
            self._is_rebuild = self._has_rebuild_files()
        file = self._file
        if file is not None and self._header is None:
            self._header = await asyncio.to_thread(verify, file)
        source = await self._source()
        if source is None:
            raise NotApplied("the leader is starting an empty cluster")
        if file is None or source != self._registry.node_id:
            raise NotApplied(f"{source} is restoring a backup")
        try:
            await self._restore(file)
        except CorruptData:
            self._header = None
            raise

    async def _restore(self, file: Path) -> None:
        registry, splitter = self._registry, backup.Splitter()
        registry.bootstrap_status = f"{registry.node_id} is restoring a backup"
        commands = _commands(file, splitter)
        while command := await asyncio.to_thread(lambda: next(commands, None)):
            if registry.store.history:  # the Switch command of an attempt that timed out was applied after all
                return
            if splitter.header != self._header:
                raise CorruptData(f"{file} changed after it was verified")
            await registry.write(command, actor=registry.node_id)
        logger.info("restored backup %s (%s)", file, describe(splitter.header))
        restored_tokens.report({}, registry.store)

    async def _prepare_empty_history(self) -> None:
        """Require that no member has a backup, and write the settings of a new cluster."""
        if (source := await self._source()) is not None:
            raise NotApplied(f"{source} is restoring a backup")
        registry = self._registry
        if not registry.store.history and not registry.store.key(SETTINGS_KEY):
            settings = NEW_CLUSTER.encode(enforces_roles=True)  # it has no projects to adopt
            command = Put(SETTINGS_KEY, settings, if_revision=0)
            await registry.write(command, actor=registry.node_id)

    async def _source(self) -> str | None:
        members = self._registry.status().members
        return choose_source({member.id: await self._request_offer(member.id) for member in members})

    async def _request_offer(self, node: str) -> Offer:
        try:
            response = await self._raft.request(node, REQUEST, b"", REQUEST_TIMEOUT_S)
            return msgspec.msgpack.decode(response, type=Offer)
        except (RegistryError, msgspec.MsgspecError) as error:
            if self._raft.starts_empty():
                return Offer()
            raise NotApplied(f"{node} does not answer and may have a backup to restore; start that node") from error

    def _offer(self, peer: str, payload: bytes) -> bytes:
        offer = Offer(
            pending=self._file is not None or self._must_restore,
            backup=describe(self._header) if self._header else "",
            awaits=self._file is None and self._must_restore,
            may_start_empty=(self._data_dir / START_EMPTY_FILE).exists(),
        )
        return msgspec.msgpack.encode(offer)


def describe(header: backup.Header) -> str:
    """Return a text that identifies a backup's state."""
    return f"revision {header.revision} of history {header.history!r}"
