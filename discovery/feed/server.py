"""The node's side of the feed: a Unix socket that DNS workers connect to, and who of them serves which revision.

Guarantee 3 (registered means resolvable) is kept here: :meth:`FeedHub.visible` waits until every worker on the port serves
a revision. A worker counts from the moment it may be on the port: when the supervisor lists it at the node's start,
when it says so in its Hello, or with its first acknowledgement. One that counts and does not follow is killed; the
supervisor puts another in its place.
"""

from __future__ import annotations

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
from collections.abc import Callable, Iterable, Sequence
from typing import Final

from discovery import limits
from discovery.feed import frames
from discovery.feed.connection import WorkerConnection, kernel_pid, last_dns_revision, reject_update, resolve_waiter
from discovery.model import Group
from discovery.store import Store

logger: Final = logging.getLogger(__name__)

RECHECK_S: Final = 0.02
STALL_S: Final = 0.2


def kill_worker(pid: int) -> None:
    """End a worker process at once; one that is gone already is fine."""
    if pid > 1 and pid != os.getpid():
        with contextlib.suppress(ProcessLookupError):
            os.kill(pid, signal.SIGKILL)


class FeedHub:
    """All links to DNS workers.

    Args:
        kill: ends a worker that does not follow, by its process id (SIGKILL).
        clock: monotonic seconds.
        peer_pid: who is at the other end of a connection.
        nodes: whether DNS serves names in Consul's form, so that nodes and queries of its API are in the view.
    """

    def __init__(
        self,
        kill: Callable[[int], None] = kill_worker,
        clock: Callable[[], float] = time.monotonic,
        peer_pid: Callable[[socket.socket], int] = kernel_pid,
        nodes: bool = False,
    ) -> None:
        self.nodes = nodes
        self._kill = kill
        self._clock = clock
        self._peer_pid = peer_pid
        self._store: Store | None = None
        self._connections: dict[WorkerConnection, None] = {}
        self._on_port: dict[int, float] = {}
        self._supervised: dict[int, int] | None = None
        self._waiters: list[tuple[int, int, asyncio.Future[bool]]] = []
        self._sequence = itertools.count()
        self._dns_revision = 0
        self._initial_views: dict[
            int, tuple[str, int]
        ] = {}  # by process on the port: history and revision that it came with
        self._state = (False, 0)
        self._server: asyncio.Server | None = None
        self._path = ""
        self._timer: asyncio.TimerHandle | None = None
        self._timer_at = 0.0
        self._suspects: set[int] = set()
        self._on_serving: Callable[[list[int]], None] = lambda pids: None
        self._serving: list[int] = []
        self.on_update: Callable[[WorkerConnection, frames.Update], None] = reject_update
        self.killed = 0
        self.children: Sequence[tuple[str, int, float]] = ()

    # Life

    async def start(self, path: str) -> None:
        """Listen on the Unix socket ``path``; what an earlier process left there is removed. Raises OSError."""
        with contextlib.suppress(FileNotFoundError):
            os.unlink(path)
        self._server = await asyncio.get_running_loop().create_unix_server(lambda: WorkerConnection(self), path)
        os.chmod(path, 0o600)
        self._path = path

    async def stop(self) -> None:
        """Close the socket and all links; workers go on answering from what they have."""
        if self._server is not None:
            self._server.close()
        if self._timer is not None:
            self._timer.cancel()
        for link in list(self._connections):
            link.abort()
        for _, _, waiter in self._waiters:
            waiter.cancel()
        self._waiters.clear()
        await asyncio.sleep(0)
        if self._path:
            with contextlib.suppress(FileNotFoundError):
                os.unlink(self._path)

    # From the node

    def set_store(self, store: Store) -> None:
        """Follow this store from now on: at the start, once the cluster is founded, after a snapshot was installed."""
        self._store = store
        self._dns_revision = last_dns_revision(store, self.nodes)
        for link in self._connections:
            self._sync(link)
        self._wake_waiters()

    def publish(self, group: Group) -> None:
        """A revision was applied: send its changes to all workers. Costs nothing without workers."""
        store = self._store
        if store is None:
            return
        try:
            frame = frames.changes_frame(group, self.nodes)
        except frames.FeedError:
            self.set_store(store)  # too much for one frame: everybody reads the whole anew
            return
        if frame is None:
            return
        self._dns_revision = group.revision
        for link in self._connections:
            if link.phase == "waiting":
                self._sync(link)
            else:
                link.publish(group.revision, frame)
        if self._timer is None or self._timer_at > self._clock() + limits.VISIBLE_TIMEOUT_S:  # else it is seen in time
            self._schedule_check()

    def publish_state(self, leader: bool, stale_ms: int) -> None:
        """Tell the workers how fresh the node is: on every change, and once a second."""
        self._state = (leader, stale_ms)
        for link in self._connections:
            if link.phase == "waiting":
                self._sync(link)
            self._send_state(link)
        self._schedule_check()

    def on_serving(self, callback: Callable[[list[int]], None]) -> None:
        """Call with the process ids of the workers that have joined their port, whenever these change."""
        self._on_serving = callback

    def set_workers(self, workers: Iterable[tuple[int, int]]) -> None:
        """The supervisor's list of (index, pid). The first one may name workers that are on the port already.

        Later ones name replacements, which join the port only once they are in step: those count when they say so.
        """
        listed = {pid: index for index, pid in workers}
        if self._supervised is None:
            for pid in listed:
                self._on_port.setdefault(pid, self._clock())
        self._supervised = listed
        for pid in [pid for pid in self._on_port if pid not in listed]:
            self._forget_if_idle(pid)
        self._schedule_check()
        self._wake_waiters()

    # Visibility

    async def visible(self, revision: int, timeout_s: float = limits.VISIBLE_TIMEOUT_S) -> bool:
        """Wait until every worker on the port serves ``revision``; False when one did not within ``timeout_s``.

        A revision of which nothing was sent (it touched only keys) is as visible as the last before it that was.
        """
        target = revision if self._store is None else min(revision, self._dns_revision)
        if self._min_acked_revision() >= target:
            return True
        loop = asyncio.get_running_loop()
        waiter: asyncio.Future[bool] = loop.create_future()
        heapq.heappush(self._waiters, (target, next(self._sequence), waiter))
        timer = loop.call_later(timeout_s, resolve_waiter, waiter, False)
        try:
            return await waiter
        finally:
            timer.cancel()

    def lagging_workers(self) -> list[str]:
        """Which workers on the port do not serve what they had the time for, for people. Empty: none."""
        named = self._supervised or {}
        links = self._by_pid()
        found = []
        for pid in self._on_port:
            link = links.get(pid)
            index = named.get(pid, -1) if link is None else link.worker
            if link is None:
                found.append(f"DNS worker {index} (pid {pid}) is not connected")
            elif (served := self._served_revision(link)) < 0:
                found.append(f"DNS worker {index} (pid {pid}) has no view yet")
            elif served < self._dns_revision and link.is_late(self._clock()):
                found.append(f"DNS worker {index} (pid {pid}) serves revision {served} of {self._dns_revision}")
        missing = len(named) - len(self._on_port)
        if missing > 0:
            found.append(f"{missing} DNS worker(s) are starting")
        return found

    def workers(self) -> list[tuple[int, int | None, bool]]:
        """Each DNS worker: its index, the revision that it serves (``None``: no view yet), whether it is in step.

        In step is who answers, and serves the last revision that touched a name.
        """
        named, links = self._supervised or {}, self._by_pid()
        found = []
        for pid in {**named, **self._on_port}:
            link = links.get(pid)
            served = -1 if link is None else self._served_revision(link)
            index = named.get(pid, -1) if link is None else link.worker
            found.append(
                (index, served if served >= 0 else None, pid in self._on_port and served >= max(self._dns_revision, 0))
            )
        return sorted(found, key=lambda one: one[0])

    def _served_revision(self, link: WorkerConnection) -> int:
        """The last revision that a worker serves, -1 while unknown. Who has more than we do answers from that."""
        history, revision = self._initial_views.get(link.pid, ("", 0))
        is_ahead = link.phase == "waiting" and self._store is not None and "" != history == self._store.history
        return revision if is_ahead else link.acked

    def stats(self) -> dict[int, tuple[frames.Sample, ...]]:
        """What each worker said last about itself, by worker index."""
        return {link.worker: link.samples for link in self._connections if link.worker >= 0}

    # From links

    def now(self) -> float:
        """Monotonic seconds."""
        return self._clock()

    def peer_pid(self, sock: socket.socket) -> int:
        """Process id at the other end of a connection."""
        return self._peer_pid(sock)

    def on_connect(self, link: WorkerConnection) -> None:
        """A connection came; it has to say Hello in time."""
        if len(self._connections) >= limits.FEED_CONNECTIONS_MAX:
            logger.warning("feed: more than %d connections, the newest is refused", limits.FEED_CONNECTIONS_MAX)
            link.abort()
            return
        self._connections[link] = None
        self._schedule_check()

    def on_hello(self, link: WorkerConnection) -> None:
        """A worker said Hello: bring it in step."""
        for other in [
            one for one in self._connections if one is not link and one.pid == link.pid and one.phase != "new"
        ]:
            other.abort()
        if link.bound:
            self._initial_views[link.pid] = (link.history, link.revision)
            self._on_port.setdefault(link.pid, self._clock())
            self.update_serving()
        if self._store is not None:
            self._sync(link)
        self._send_state(link)
        self._schedule_check()

    def on_ack(self, link: WorkerConnection, first: bool) -> None:
        """A worker serves more than before. From its first word on it counts."""
        if first:
            self._on_port.setdefault(link.pid, self._clock())
            for waiting in [one for one in self._connections if one is link or not one.bound]:
                self._send_state(waiting)
        if self._waiters:
            self._wake_waiters()

    def update_serving(self) -> None:
        """A worker said that it is on its port, or one that was has gone."""
        serving = sorted(link.pid for link in self._connections if link.bound and link.phase != "new")
        if serving != self._serving:
            self._serving = serving
            self._on_serving(serving)

    def on_disconnect(self, link: WorkerConnection) -> None:
        """A connection ended. A worker that the supervisor lists is still on the port."""
        self._connections.pop(link, None)
        self.update_serving()
        if self._supervised is None or link.pid not in self._supervised:
            self._forget_if_idle(link.pid)
        elif link.pid in self._on_port:
            self._on_port[link.pid] = self._clock()
            self._schedule_check()
        self._wake_waiters()

    def _sync(self, link: WorkerConnection) -> None:
        store = self._store
        if store is None or link.phase == "new":
            return
        link.sync(
            store, max((revision for own, revision in self._initial_views.values() if own == store.history), default=0)
        )

    def _send_state(self, link: WorkerConnection) -> None:
        revision = self._store.revision if self._store is not None else 0
        counted = link.pid in self._on_port and (link.bound or self._all_have_view())
        link.send_state(*self._state, revision, counted)

    def _all_have_view(self) -> bool:
        """Whether everybody on the port has a view: who joins makes nobody's questions go to one without."""
        links = self._by_pid()
        return all(pid in links and links[pid].acked >= 0 for pid in self._on_port)

    # Who counts

    def _by_pid(self) -> dict[int, WorkerConnection]:
        return {link.pid: link for link in self._connections if link.phase != "new"}

    def _min_acked_revision(self) -> int:
        """The lowest revision that a worker on the port serves; with none on the port there is nobody to wait for."""
        if not self._on_port:
            return sys.maxsize
        links = self._by_pid()
        return min(links[pid].acked if pid in links else -1 for pid in self._on_port)

    def _wake_waiters(self) -> None:
        reached = self._min_acked_revision()
        while self._waiters and (self._waiters[0][0] <= reached or self._waiters[0][2].done()):
            resolve_waiter(heapq.heappop(self._waiters)[2], True)

    def _forget_if_idle(self, pid: int) -> None:
        if not any(link.pid == pid and link.acked >= 0 for link in self._connections):
            self._forget(pid)

    def _forget(self, pid: int) -> None:
        """Clients see nothing of this worker any more: nobody waits for it, nor for what it had."""
        self._on_port.pop(pid, None)
        self._initial_views.pop(pid, None)
        self._suspects.discard(pid)

    # Who does not follow

    def _schedule_check(self) -> None:
        """Have somebody look when the first deadline comes."""
        first = self._first_deadline()
        if first is None or (self._timer is not None and self._timer_at <= first):
            return
        self._schedule_check_at(first)

    def _schedule_check_at(self, when: float) -> None:
        if self._timer is not None:
            self._timer.cancel()
        self._timer_at = when
        delay = max(0.0, when - self._clock())
        self._timer = asyncio.get_running_loop().call_later(delay, self._check_deadlines)

    def _first_deadline(self) -> float | None:
        deadlines = [deadline for link in self._connections if (deadline := link.next_deadline()) is not None]
        deadlines += [link.connected_at + limits.FEED_HELLO_S_MAX for link in self._connections if link.phase == "new"]
        links = self._by_pid()
        deadlines += [since + limits.WORKER_CONNECT_S_MAX for pid, since in self._on_port.items() if pid not in links]
        return min(deadlines, default=None)

    def _check_deadlines(self) -> None:
        """A deadline came. Nobody is judged by one look: after our own stall his answer may lie unread."""
        self._timer = None
        now = self._clock()
        if now - self._timer_at > STALL_S:
            for link in self._connections:
                link.extend_deadlines()
        overdue = self._overdue_pids(now)
        for pid in overdue & self._suspects:
            self._kill_lagging(pid)
        self._suspects = overdue - self._suspects
        if self._suspects:
            self._schedule_check_at(now + RECHECK_S)
        else:
            self._schedule_check()

    def _overdue_pids(self, now: float) -> set[int]:
        for link in [
            one for one in self._connections if one.phase == "new" and one.connected_at + limits.FEED_HELLO_S_MAX <= now
        ]:
            logger.warning("feed: process %d connected and said nothing, it is cut off", link.pid)
            link.abort()
            self._connections.pop(link, None)
        links = self._by_pid()
        found = {pid for pid, link in links.items() if link.is_overdue(now)}
        for pid, since in self._on_port.items():
            if pid not in links and since + limits.WORKER_CONNECT_S_MAX <= now:
                found.add(pid)
        return found

    def _kill_lagging(self, pid: int) -> None:
        link = self._by_pid().get(pid)
        logger.error(
            "DNS worker %d (pid %d) does not follow (it serves revision %s of %d): it is killed and will be replaced",
            (self._supervised or {}).get(pid, -1) if link is None else link.worker,
            pid,
            "unknown" if link is None else link.acked,
            self._dns_revision,
        )
        self.killed += 1
        self._forget(pid)
        if link is not None:
            link.abort()
            self._connections.pop(link, None)
        self._kill(pid)
        self._wake_waiters()
