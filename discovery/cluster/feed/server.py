"""The node's side of the feed: a Unix socket server that streams registry changes to the DNS workers.

It tracks the revision of each worker's copy of the DNS data. :meth:`FeedHub.visible` waits until every
worker on the DNS port serves a revision (docs/guarantees.md, guarantee 3). A worker counts as on the port from the
moment it might be: when the supervisor lists it at node startup, when its Hello says so, or with its first
acknowledgment. A counted worker that falls behind or freezes is killed, and the supervisor replaces it. A write and a
worker both get ``limits.VISIBLE_TIMEOUT_S``, so the write that reveals a stuck worker is reported as not yet visible.
"""

import asyncio
import contextlib
import heapq
import itertools
import logging
import os
import signal
import socket
import sys
import time
from collections.abc import Callable, Iterable, Iterator, Mapping, Sequence
from typing import Final

import msgspec

from discovery.base import limits
from discovery.base.conditions import SILENT_WORKER, Condition
from discovery.base.mappings import changed_keys
from discovery.base.model import ChangeSet, Instance, InstanceRecord
from discovery.base.traffic.hosts import NetworkedHost
from discovery.cluster.feed import catalog_keys, frames, silence
from discovery.cluster.feed.connection import (
    WorkerConnection,
    kernel_pid,
    last_dns_revision,
    reject_update,
    resolve_waiter,
)
from discovery.cluster.store import Store

logger: Final = logging.getLogger(__name__)

RECHECK_S: Final = 0.02  # delay before an overdue worker is checked again
STALL_S: Final = 0.2  # a timer that fires this late means that the node itself was stalled


def kill_worker(pid: int) -> None:
    """Kill a worker process with SIGKILL. A process that has already exited is ignored."""
    if pid > 1 and pid != os.getpid():
        with contextlib.suppress(ProcessLookupError):
            os.kill(pid, signal.SIGKILL)


class _Waiter(msgspec.Struct, frozen=True, order=True):
    """A write that waits until the workers serve its revision. ``sequence`` is unique, so it breaks every tie."""

    revision: int
    sequence: int
    result: asyncio.Future[bool]
    deadline: float


class FeedHub:
    """The feed server, which owns all connections to DNS workers.

    Args:
        kill: kills a lagging or frozen worker, given its process ID.
        clock: monotonic seconds.
        peer_pid: returns the process ID of a connection's peer.
        on_serving: receives the PIDs of the workers that are bound to the DNS port, whenever they change.

    Attributes:
        on_update: handles a dynamic update.
    """

    def __init__(
        self,
        kill: Callable[[int], None] = kill_worker,
        clock: Callable[[], float] = time.monotonic,
        peer_pid: Callable[[socket.socket], int] = kernel_pid,
        *,
        on_serving: Callable[[list[int]], None] = lambda pids: None,
    ) -> None:
        self._kill = kill
        self.clock = clock
        self.peer_pid = peer_pid
        self._on_serving = on_serving
        self.on_update: Callable[[WorkerConnection, frames.Update], None] = reject_update
        self._store: Store | None = None
        self._store_format = frames.FORMAT
        self._connections: dict[WorkerConnection, None] = {}
        # The counted workers by PID, each with the time since which the node has been waiting for it to connect.
        self._on_port: dict[int, float] = {}
        self._supervised: dict[int, int] | None = None  # worker index by PID, as listed by the supervisor

        self._waiters: list[_Waiter] = []  # a heap
        self._waiter_timer: asyncio.TimerHandle | None = None
        self._waiter_timer_at = 0.0
        self._sequence = itertools.count()
        self._dns_revision = 0  # the last revision that affected DNS
        # By PID: the history ID and revision in the Hello of a worker that was already bound.
        self._initial_copies: dict[int, tuple[str, int]] = {}
        self._state = (False, 0, False)  # whether a leader is known, the ms without one, and whether that is an age
        self._is_removed = False

        self._server: asyncio.Server | None = None
        self._path = ""
        self._timer: asyncio.TimerHandle | None = None
        self._timer_at = 0.0
        self._silence_timer: asyncio.TimerHandle | None = None
        self._suspects: set[int] = set()  # PIDs that were overdue at the last check

        self._serving: list[int] = []
        # None until the first call of `override` or `set_store`. Meanwhile, workers keep those of the last process.
        self.overrides: Mapping[frames.InstanceKey, Instance | None] | None = None
        self._instances: Mapping[frames.InstanceKey, InstanceRecord | None] = {}  # from the last call of `override`
        self._own_host: dict[frames.InstanceKey, Instance | None] = {}
        self.killed = 0
        self.children: Sequence[tuple[str, int, float]] = ()  # per supervised process: name, starts, restart backoff

    # Lifecycle

    async def start(self, path: str) -> None:
        """Listen on the Unix socket ``path``, replacing a stale socket file. Raises OSError."""
        with contextlib.suppress(FileNotFoundError):
            os.unlink(path)
        self._server = await asyncio.get_running_loop().create_unix_server(lambda: WorkerConnection(self), path)
        os.chmod(path, 0o600)
        self._path = path
        self._check_silence()

    async def stop(self) -> None:
        """Close the socket and all connections. Workers keep serving their current copies."""
        if self._server is not None:
            self._server.close()
        for timer in filter(None, (self._timer, self._silence_timer, self._waiter_timer)):
            timer.cancel()
        self._waiter_timer = None
        for connection in list(self._connections):
            connection.abort()
        for waiter in self._waiters:
            waiter.result.cancel()
        self._waiters.clear()
        await asyncio.sleep(0)
        if self._path:
            with contextlib.suppress(FileNotFoundError):
                os.unlink(self._path)

    # From the node

    def set_store(self, store: Store, *, copy_format: int = frames.FORMAT) -> None:
        """Feed workers from this store. Called at startup, after bootstrap, and after installing a snapshot.

        Args:
            copy_format: lower for an edge's saved state that lacks some fields. A worker that got its copy from such a
                state needs a full copy once the edge has a complete one.
        """
        self._store = store
        self._store_format = copy_format
        if not self.overrides:
            self.overrides = self._own_host
        self._sync_all(store)

    def override(self, instances: Mapping[tuple[str, str, str], InstanceRecord | None]) -> None:
        """Make the workers serve these instances, by (namespace, service, ID), whatever the store holds for them.

        ``None`` hides an instance. The mapping replaces the previous one. Its differences are written to the workers
        at once, in order with :meth:`publish`. Zone transfers and edges still get the store.
        """
        changed = changed_keys(self._instances, instances)
        self._instances = dict(instances)
        overrides = {**(self.overrides or {}), **self._own_host}
        for key in changed:
            if key in instances:
                record = instances[key]
                overrides[key] = None if record is None else record.spec
            else:
                del overrides[key]
        if changed or self.overrides is None:
            self._set_overrides(overrides, [*changed, *self._own_host])

    def set_own_host(self, host: NetworkedHost) -> None:
        """Describe this host to the workers. It is an override, so it reaches them without a quorum."""
        self._own_host = {catalog_keys.OWN_HOST: catalog_keys.own_host_instance(host)}
        if self.overrides is not None:
            self._set_overrides({**self.overrides, **self._own_host}, list(self._own_host))

    def _set_overrides(
        self, overrides: Mapping[frames.InstanceKey, Instance | None], changed: Sequence[frames.InstanceKey]
    ) -> None:
        self.overrides = overrides
        for connection in self._connections:
            connection.send_overrides(changed)

    def _sync_all(self, store: Store) -> None:
        self._dns_revision = last_dns_revision(store)
        for connection in self._connections:
            self._sync(connection)
        self._wake_waiters()

    def publish(self, change_set: ChangeSet) -> None:
        """Send the changes of a newly applied revision to all workers."""
        store = self._store
        if store is None:
            return
        try:
            frame = frames.changes_frame(change_set)
        except frames.FeedError:
            self._sync_all(store)  # too large for one frame: send every worker a full copy
            return
        if frame is None:
            return

        self._dns_revision = change_set.revision
        for connection in self._connections:
            if connection.phase == "waiting":  # the node had no state for it, or an older one than its copy
                self._sync(connection)
            else:
                connection.publish(change_set.revision, frame)

        # A check that is already scheduled before this revision's deadline is enough.
        if self._timer is None or self._timer_at > self.clock() + limits.VISIBLE_TIMEOUT_S:
            self._schedule_check()

    def publish_state(self, leader: bool, stale_ms: int, *, has_age: bool = True) -> None:
        """Send the node's freshness to the workers. Called on every change and once a second."""
        self._state = (leader, stale_ms, has_age)
        for connection in self._connections:
            if connection.phase == "waiting":
                self._sync(connection)
            self._send_state(connection)
        self._schedule_check()

    def set_removed(self, is_removed: bool) -> None:
        """Make the workers respond with SERVFAIL while this host is removed from the cluster."""
        self._is_removed = is_removed
        for connection in self._connections:
            self._send_state(connection)

    def set_workers(self, workers: Iterable[tuple[int, int]], children: Sequence[tuple[str, int, float]] = ()) -> None:
        """Record the supervisor's list of workers as (index, pid), and that of all its processes.

        Workers in the first list may already be on the port, so they count at once. Later lists add replacements, which
        bind only after they are in sync and count from their first acknowledgment.
        """
        self.children = children
        listed = {pid: index for index, pid in workers}
        if self._supervised is None:
            for pid in listed:
                self._on_port.setdefault(pid, self.clock())
        self._supervised = listed
        for pid in [pid for pid in self._on_port if pid not in listed]:
            self._forget_if_idle(pid)
        self._schedule_check()
        self._wake_waiters()

    # Visibility

    async def visible(self, revision: int, timeout_s: float = limits.VISIBLE_TIMEOUT_S) -> bool:
        """Wait until every worker on the port serves ``revision``. Return False after ``timeout_s``.

        A revision that does not affect DNS is visible as soon as the last revision that does.
        """
        target = revision if self._store is None else min(revision, self._dns_revision)
        earliest = self._waiters[0] if self._waiters else None
        if earliest is not None and earliest.revision <= target and not earliest.result.done():
            loop = earliest.result.get_loop()  # an earlier write still waits, so this one must too
        elif self._min_acked_revision() >= target:
            return True
        else:
            loop = asyncio.get_running_loop()

        result: asyncio.Future[bool] = loop.create_future()
        deadline = loop.time() + timeout_s
        heapq.heappush(self._waiters, _Waiter(target, next(self._sequence), result, deadline))
        if self._waiter_timer is None or deadline < self._waiter_timer_at:
            self._expire_waiters_at(deadline)
        return await result

    def _expire_waiters_at(self, when: float) -> None:
        """Set the one timer of all waiters, which is much cheaper than a timer for each."""
        if self._waiter_timer is not None:
            self._waiter_timer.cancel()
        self._waiter_timer = asyncio.get_running_loop().call_at(when, self._expire_waiters, when)
        self._waiter_timer_at = when

    def _expire_waiters(self, due: float) -> None:
        self._waiter_timer = None
        now = max(due, asyncio.get_running_loop().time())  # a timer may fire slightly early
        for waiter in self._waiters:
            if waiter.deadline <= now:
                resolve_waiter(waiter.result, False)
        later = [waiter.deadline for waiter in self._waiters if waiter.deadline > now]
        if later:
            self._expire_waiters_at(max(min(later), now + RECHECK_S))

    def lagging_workers(self) -> list[str]:
        """Return a message for each worker that is starting, disconnected, silent or late in serving a revision."""
        indexes = self._supervised or {}
        connections = self._by_pid()
        messages = []
        for pid in self._on_port:
            connection = connections.get(pid)
            index = indexes.get(pid, -1) if connection is None else connection.worker
            if connection is None:
                messages.append(f"DNS worker {index} (pid {pid}) is not connected")
                continue
            served = self._served_revision(connection)
            if connection.silence.is_long:
                messages.append(f"DNS worker {index} (pid {pid}) does not respond")
            elif served < 0:
                messages.append(f"DNS worker {index} (pid {pid}) has no view yet")
            elif served < self._dns_revision and connection.is_late(self.clock()):
                messages.append(f"DNS worker {index} (pid {pid}) serves revision {served} of {self._dns_revision}")
        missing = len(indexes) - len(self._on_port)
        if missing > 0:
            messages.append(f"{missing} DNS worker(s) are starting")
        return messages

    def conditions(self) -> Iterator[Condition]:
        """Yield a condition if a worker is silent. An edge has no other way to report that to the cluster."""
        if any(connection.silence.is_long for connection in self._connections):
            yield SILENT_WORKER

    def workers(self) -> list[tuple[int, int | None, bool]]:
        """Return each worker's index, the revision that it serves (``None`` without a copy) and whether it is in sync.

        A worker is in sync if it is on the port and serves the last revision that affected DNS.
        """
        indexes = self._supervised or {}
        connections = self._by_pid()
        workers = []
        for pid in {**indexes, **self._on_port}:
            connection = connections.get(pid)
            served = -1 if connection is None else self._served_revision(connection)
            index = indexes.get(pid, -1) if connection is None else connection.worker
            is_in_sync = pid in self._on_port and served >= max(self._dns_revision, 0)
            workers.append((index, served if served >= 0 else None, is_in_sync))
        return sorted(workers, key=lambda worker: worker[0])

    def _served_revision(self, connection: WorkerConnection) -> int:
        """Return the revision that a worker serves, or -1. A worker that is ahead of this node serves its own copy."""
        history, revision = self._initial_copies.get(connection.pid, ("", 0))
        has_same_history = self._store is not None and history != "" and history == self._store.history
        is_ahead = connection.phase == "waiting" and has_same_history
        return revision if is_ahead else connection.acked

    def stats(self) -> dict[int, tuple[frames.Sample, ...]]:
        """Return the latest metrics of each worker, by worker index."""
        return {connection.worker: connection.samples for connection in self._connections if connection.worker >= 0}

    def is_expired(self) -> bool:
        """Return whether a worker reports that its copy is older than ``dns.max_stale``."""
        samples = (sample for connection in self._connections for sample in connection.samples)
        return any(sample.value for sample in samples if sample.name == "dns_expired")

    # Callbacks from connections

    def on_connect(self, connection: WorkerConnection) -> None:
        """Accept a connection and start its Hello timeout."""
        if len(self._connections) >= limits.FEED_CONNECTIONS_MAX:
            logger.warning(
                "feed: connection limit of %d reached, rejecting a new connection", limits.FEED_CONNECTIONS_MAX
            )
            connection.abort()
            return
        self._connections[connection] = None
        self._schedule_check()

    def on_hello(self, connection: WorkerConnection) -> None:
        """Close older connections of the same process and synchronize the worker."""
        for other in list(self._connections):
            is_same_worker = other.pid == connection.pid and other.phase != "new"
            if is_same_worker and other is not connection:
                other.abort()

        if connection.bound:
            self._initial_copies[connection.pid] = (connection.history, connection.revision)
            self._on_port.setdefault(connection.pid, self.clock())
            self.update_serving()

        if self._is_removed:  # before the copy, which a new worker would serve at once
            self._send_state(connection)
        if self._store is None:
            connection.send_overrides()
        else:
            self._sync(connection)
        self._send_state(connection)
        self._schedule_check()

    def on_ack(self, connection: WorkerConnection, first: bool) -> None:
        """Wake visibility waiters. A worker counts as on the port from its first acknowledgment."""
        if first:
            self._on_port.setdefault(connection.pid, self.clock())
            for other in list(self._connections):
                if other is connection or not other.bound:  # it may have been waiting to bind; see `_all_have_copies`
                    self._send_state(other)
        if self._waiters:
            self._wake_waiters()

    def update_serving(self) -> None:
        """Report the set of bound workers if it has changed."""
        serving = sorted(
            connection.pid for connection in self._connections if connection.bound and connection.phase != "new"
        )
        if serving != self._serving:
            self._serving = serving
            self._on_serving(serving)

    def on_disconnect(self, connection: WorkerConnection) -> None:
        """Remove a connection. A worker that the supervisor still lists continues to count as on the port."""
        self._connections.pop(connection, None)
        self.update_serving()
        if self._supervised is None or connection.pid not in self._supervised:
            self._forget_if_idle(connection.pid)
        elif connection.pid in self._on_port:
            self._on_port[connection.pid] = self.clock()
            self._schedule_check()
        self._wake_waiters()

    def _sync(self, connection: WorkerConnection) -> None:
        store = self._store
        if store is None or connection.phase == "new":
            return
        # Clients may have seen these revisions, so no worker may go back behind them.
        served = [revision for history, revision in self._initial_copies.values() if history == store.history]
        connection.sync(store, max(served, default=0), self._store_format)

    def _send_state(self, connection: WorkerConnection) -> None:
        revision = self._store.revision if self._store is not None else 0
        counted = connection.pid in self._on_port and (connection.bound or self._all_have_copies())
        has_leader, stale_ms, has_age = self._state
        connection.send_state(has_leader, stale_ms, revision, counted, self._is_removed, has_age)

    def _all_have_copies(self) -> bool:
        """Return whether every worker on the port has a copy.

        Binding another socket redistributes queries, which must not reach a worker without a copy.
        """
        connections = self._by_pid()
        return all(pid in connections and connections[pid].acked >= 0 for pid in self._on_port)

    # Workers on the DNS port

    def _by_pid(self) -> dict[int, WorkerConnection]:
        return {connection.pid: connection for connection in self._connections if connection.phase != "new"}

    def _min_acked_revision(self) -> int:
        """Return the lowest revision acknowledged by a worker on the port, or ``sys.maxsize`` if there is none."""
        if not self._on_port:
            return sys.maxsize
        acked = dict.fromkeys(self._on_port, -1)
        for connection in self._connections:
            if connection.pid in acked and connection.phase != "new":
                acked[connection.pid] = connection.acked
        return min(acked.values())

    def _wake_waiters(self) -> None:
        reached = self._min_acked_revision()
        while self._waiters:
            earliest = self._waiters[0]
            if earliest.revision > reached and not earliest.result.done():
                break
            heapq.heappop(self._waiters)
            resolve_waiter(earliest.result, True)

    def _forget_if_idle(self, pid: int) -> None:
        if not any(connection.pid == pid and connection.acked >= 0 for connection in self._connections):
            self._forget(pid)

    def _forget(self, pid: int) -> None:
        """Stop waiting for a worker that no longer serves clients, and for the revision that it had."""
        self._on_port.pop(pid, None)
        self._initial_copies.pop(pid, None)
        self._suspects.discard(pid)

    # Lagging workers

    def _schedule_check(self) -> None:
        """Schedule a check for the earliest deadline."""
        first = self._first_deadline()
        if first is None:
            return
        if self._timer is None or first < self._timer_at:
            self._schedule_check_at(first)

    def _schedule_check_at(self, when: float) -> None:
        if self._timer is not None:
            self._timer.cancel()
        self._timer_at = when
        delay = max(0.0, when - self.clock())
        self._timer = asyncio.get_running_loop().call_later(delay, self._check_deadlines)

    def _first_deadline(self) -> float | None:
        """Return when the next acknowledgment, Hello or connection is due."""
        deadlines = []
        for connection in self._connections:
            ack_deadline = connection.next_deadline()
            if ack_deadline is not None:
                deadlines.append(ack_deadline)
            if connection.phase == "new":
                deadlines.append(connection.connected_at + limits.FEED_HELLO_S_MAX)
        connections = self._by_pid()
        for pid, since in self._on_port.items():
            if pid not in connections:
                deadlines.append(since + limits.WORKER_CONNECT_S_MAX)
        return min(deadlines, default=None)

    def _check_deadlines(self) -> None:
        """Kill workers that are overdue in two consecutive checks.

        One check is not enough: after this process stalls, an acknowledgment may still be unread in the socket.
        """
        self._timer = None
        now = self.clock()
        if now - self._timer_at > STALL_S:
            for connection in self._connections:
                connection.extend_deadlines()
        self._disconnect_without_hello(now)

        overdue = self._overdue_pids(now)
        for pid in overdue & self._suspects:
            self._kill_lagging(pid)
        self._suspects = overdue - self._suspects
        if self._suspects:
            self._schedule_check_at(now + RECHECK_S)
        else:
            self._schedule_check()

    def _disconnect_without_hello(self, now: float) -> None:
        for connection in list(self._connections):
            if connection.phase == "new" and connection.connected_at + limits.FEED_HELLO_S_MAX <= now:
                logger.warning("feed: timed out waiting for Hello, disconnecting process %d", connection.pid)
                connection.abort()
                self._connections.pop(connection, None)

    def _overdue_pids(self, now: float) -> set[int]:
        connections = self._by_pid()
        overdue = {pid for pid, connection in connections.items() if connection.is_overdue(now)}
        for pid, since in self._on_port.items():
            if pid not in connections and since + limits.WORKER_CONNECT_S_MAX <= now:
                overdue.add(pid)
        return overdue

    def _kill_lagging(self, pid: int) -> None:
        connection = self._by_pid().get(pid)
        indexes = self._supervised or {}
        logger.error(
            "killing lagging DNS worker %d (pid %d), which is at revision %s instead of %d; it will be replaced",
            indexes.get(pid, -1) if connection is None else connection.worker,
            pid,
            "unknown" if connection is None else connection.acked,
            self._dns_revision,
        )
        self._replace(pid, connection)

    def _check_silence(self) -> None:
        """Kill frozen workers. While the registry is idle, they miss no acknowledgment."""
        self._silence_timer = asyncio.get_running_loop().call_later(silence.CHECK_INTERVAL_S, self._check_silence)
        for pid, connection in self._by_pid().items():
            if connection.bound and connection.samples:
                connection.silence.check(pid)
            if connection.silence.is_frozen:
                logger.error("killing frozen DNS worker %d (pid %d); it will be replaced", connection.worker, pid)
                self._replace(pid, connection)

    def _replace(self, pid: int, connection: WorkerConnection | None) -> None:
        self.killed += 1
        self._forget(pid)
        if connection is not None:
            connection.abort()
            self._connections.pop(connection, None)
        self._kill(pid)
        self._wake_waiters()
