"""``discovery attend``: keeps the containers registered that hooks and the network plugin told of, one process a host.

Hooks and plugins end at once and cannot send heartbeats. So they leave a record (:mod:`discovery.containers.hooks.records`)
and this process, which they start when it does not run, registers it, renews its lease, and deregisters it at the
moment when the container's process dies (a pidfd says so) or when it is told. It may be killed and started again at
any time: records and leases are in files. While it stays dead, leases run out.

Threads: the main one watches; :class:`HeartbeatThread` registers and renews; :class:`DeregistrationThread` deregisters, so that a death
never waits for a heartbeat of another container. Who names other servers has two of his own (:class:`Workers`), so that
nobody waits for servers that are not his.
"""

from __future__ import annotations

import heapq
import os
import queue
import selectors
import signal
import socket
import sys
import threading
import time
from collections.abc import Callable
from contextlib import suppress
from typing import Any, Final

import click

from discovery import limits
from discovery.cli import oci_hook
from discovery.containers.hooks.records import NOTIFICATION_BYTES_MAX, InvalidRecord, Record, RecordDirectory
from discovery.containers.hooks.tracked_container import ERROR_RETRY_S, IDLE_S, ClientPool, TrackedContainer
from discovery.containers.linux import liveness, pidfd
from discovery.system import process

PROCESS_SCAN_INTERVAL_S: Final = 1.0  # between looks for processes in network namespaces that have none yet
RECORD_SCAN_INTERVAL_S: Final = 5.0  # between looks at all records, for pokes that did not arrive
LOCK_TIMEOUT_S: Final = 1.0  # for one who is just ending
LogFunction = Callable[[str], None]


class HeartbeatThread(threading.Thread):
    """Takes the steps of all containers when they are due, one after the other."""

    def __init__(self) -> None:
        super().__init__(name="beats", daemon=True)
        self._due: list[tuple[float, int, TrackedContainer]] = []
        self._sequence = 0
        self._condition = threading.Condition()

    def add(self, one: TrackedContainer) -> None:
        """Its first step is due now."""
        self._schedule(0.0, one)

    def _schedule(self, at: float, one: TrackedContainer) -> None:
        with self._condition:
            self._sequence += 1
            heapq.heappush(self._due, (at, self._sequence, one))
            self._condition.notify()

    def _wait_next_due(self) -> TrackedContainer:
        with self._condition:
            while not self._due or (left := self._due[0][0] - time.monotonic()) > 0:
                self._condition.wait(left if self._due else None)
            return heapq.heappop(self._due)[2]

    def run(self) -> None:
        """The thread."""
        while True:
            one = self._wait_next_due()
            if one.inactive:
                continue  # whoever comes back is added again
            began = time.monotonic()
            try:
                due = one.step()
            except Exception as problem:  # one container must not cost the others their heartbeats
                one.log(f"failed: {problem!r}")
                due = ERROR_RETRY_S
            self._schedule(began + due, one)


class DeregistrationThread(threading.Thread):
    """Deregisters those that died."""

    def __init__(self) -> None:
        super().__init__(name="farewells", daemon=True)
        self._queue: queue.SimpleQueue[TrackedContainer] = queue.SimpleQueue()

    def add(self, one: TrackedContainer) -> None:
        """It is to leave now."""
        one.inactive = True
        self._queue.put(one)

    def run(self) -> None:
        """The thread."""
        later: list[tuple[float, int, TrackedContainer]] = []
        while True:
            wait_s = max(0.0, later[0][0] - time.monotonic()) if later else IDLE_S
            try:
                one = self._queue.get(timeout=wait_s)
            except queue.Empty:
                if not later:
                    continue
                one = heapq.heappop(later)[2]
            try:
                again_s = one.deregister()
            except Exception as problem:
                one.log(f"failed: {problem!r}")
                again_s = ERROR_RETRY_S
            if again_s is not None:
                heapq.heappush(later, (time.monotonic() + again_s, id(one), one))


class Workers:
    """The threads for all who name the same servers."""

    def __init__(self) -> None:
        self.heartbeats, self.deregistrations = HeartbeatThread(), DeregistrationThread()
        self.heartbeats.start()
        self.deregistrations.start()


class HookAgent:
    """The main thread: who lives, who is told of, who is gone."""

    def __init__(self, records: RecordDirectory, log: LogFunction) -> None:
        self._records = records
        self._log = log
        self._containers: dict[str, TrackedContainer] = {}
        self._pidfds: dict[str, int] = {}  # key → pidfd
        self._clients = ClientPool()
        self._workers: dict[tuple[str, ...], Workers] = {}
        self._selector = selectors.DefaultSelector()
        self._notifications = records.listen()

    def run(self, stop: socket.socket) -> None:
        """Attend until something arrives at ``stop``."""
        self._selector.register(self._notifications, selectors.EVENT_READ, self._on_notification)
        self._selector.register(stop, selectors.EVENT_READ, None)
        looked_at_all = looked = float("-inf")
        while True:
            now = time.monotonic()
            if now >= looked_at_all + RECORD_SCAN_INTERVAL_S:
                self._load_all_records()
                looked_at_all = now
            if now >= looked + PROCESS_SCAN_INTERVAL_S:
                self._scan_processes()
                looked = now
            timeout = PROCESS_SCAN_INTERVAL_S if self._unwatched() else RECORD_SCAN_INTERVAL_S
            for key, _ in self._selector.select(timeout):
                if key.data is None:
                    return
                key.data()

    def _on_notification(self) -> None:
        with suppress(BlockingIOError):
            while data := self._notifications.recv(NOTIFICATION_BYTES_MAX):
                self._load_record(os.path.basename(data.decode("ascii", "replace")))

    def _load_all_records(self) -> None:
        for key in sorted(self._records.keys()):
            self._load_record(key)

    def _load_record(self, key: str) -> None:
        try:
            record, parted = self._records.read(key), self._records.is_gone(key)
            if record != self._records.read(key):  # deleted or replaced meanwhile, so `parted` may be wrong
                return None
        except InvalidRecord as problem:
            self._log(str(problem))
            return self._records.remove(key)
        if record is None:
            return None
        known = self._containers.get(key)
        if known is None or known.record != record:
            known = self._track(key, record)
        if known is not None and parted and not known.finished:
            self._finish(known)
        return None

    def _track(self, key: str, record: Record) -> TrackedContainer | None:
        """One not known before, or told anew: then the old registration is the new one's to replace."""
        old = self._containers.pop(key, None)
        if old is not None:
            self._unwatch(key)
            old.finished = False
            self._workers_for(old).deregistrations.add(old)
        if len(self._containers) >= limits.CONTAINERS_ATTENDED_MAX:
            self._log(f"{key}: not attended to, {limits.CONTAINERS_ATTENDED_MAX} are already")
            return None
        leases = {} if old else self._records.read_leases(key, record.began)
        one = TrackedContainer(key, record, self._records, self._clients, self._log, leases)
        self._containers[key] = one
        if record.pid:
            self._watch(one, record.pid, record.began)
        elif record.netns and liveness.netns_id(record.netns) != tuple(record.space):
            self._finish(one)
        if not one.inactive:
            self._workers_for(one).heartbeats.add(one)
        return one

    def _workers_for(self, one: TrackedContainer) -> Workers:
        """Those who speak to its servers. Beyond the limit, lists of servers share the crew of the default one."""
        servers = tuple(one.record.servers)
        if servers not in self._workers and len(self._workers) >= limits.CONTAINERS_CREWS_MAX:
            servers = ()
        if servers not in self._workers:
            self._workers[servers] = Workers()
        return self._workers[servers]

    # Lives and deaths

    def _watch(self, one: TrackedContainer, pid: int, began: int | None) -> None:
        try:
            fd = liveness.open_pidfd(pid, began)
        except OSError as problem:  # no descriptor is left, say: that is no death, and the next look may have one
            if one.watchable:
                one.log(f"its death would not be seen, it cannot be watched yet: {problem.strerror}")
            one.watchable = False
            return None
        one.watchable = True
        if fd is None:
            return self._on_exit(one)
        self._pidfds[one.key] = fd
        self._selector.register(fd, selectors.EVENT_READ, lambda: self._on_exit(one))
        return None

    def _unwatch(self, key: str) -> None:
        fd = self._pidfds.pop(key, None)
        if fd is not None:
            self._selector.unregister(fd)
            os.close(fd)

    def _on_exit(self, one: TrackedContainer) -> None:
        """Its process is gone. Of a network namespace, another one may be there or may come."""
        code = pidfd.exit_code(self._pidfds.get(one.key, -1))
        one.cause = ("container_died", "its process died" if code is None else f"its process ended with {code}")
        self._unwatch(one.key)
        if one.record.pid:
            return self._finish(one)
        space = (one.record.space[0], one.record.space[1])
        pid = liveness.oldest_processes({space}).get(space)
        if pid is not None:
            return self._watch(one, pid, None)
        one.log("no process is left in its network namespace")
        self._workers_for(one).deregistrations.add(one)
        return None

    def _finish(self, one: TrackedContainer) -> None:
        """It will not come back."""
        self._unwatch(one.key)
        self._containers.pop(one.key, None)
        if not one.finished:
            one.finished = True
            self._workers_for(one).deregistrations.add(one)

    def _unwatched(self) -> list[TrackedContainer]:
        return [one for key, one in self._containers.items() if key not in self._pidfds]

    def _scan_processes(self) -> None:
        """Find the processes of those that have none yet, and those whose network namespace is gone."""
        waiting: dict[liveness.NamespaceId, list[TrackedContainer]] = {}
        for one in self._unwatched():
            if one.record.pid:  # it could not be watched so far
                self._watch(one, one.record.pid, one.record.began)
            elif liveness.netns_id(one.record.netns) != (space := (one.record.space[0], one.record.space[1])):
                self._finish(one)
            else:
                waiting.setdefault(space, []).append(one)
        for space, pid in (liveness.oldest_processes(set(waiting)) if waiting else {}).items():
            for one in waiting[space]:
                self._watch(one, pid, None)
                if one.inactive and one.key in self._pidfds:
                    one.cause = ("deregistered", "")
                    one.reactivate()
                    self._workers_for(one).heartbeats.add(one)


def run_hook_agent(folder: RecordDirectory, say: LogFunction) -> int:
    """Be the attendant of a folder until SIGTERM. Returns the exit code; 0 at once when there is one already."""
    process.raise_file_limit()  # one for each container
    deadline = time.monotonic() + LOCK_TIMEOUT_S
    while (lock := folder.lock()) is None:
        if time.monotonic() >= deadline:
            say(f"another process attends to {folder.path}")
            return 0
        time.sleep(0.02)
    told, tell = socket.socketpair()
    tell.setblocking(False)
    signal.set_wakeup_fd(tell.fileno())
    for number in (signal.SIGTERM, signal.SIGINT):
        signal.signal(number, lambda *_: None)
    HookAgent(folder, say).run(told)
    os.close(lock)
    return 0


@click.command(
    epilog="""\b
Examples:
  discovery attend                              in a unit of its own, so that it is started again
  cat /run/discovery-attend/oci-web.said        what became of a container

\b
`discovery oci-hook` and `discovery-cni` start it when it does not run. It may be ended and
started at any time: it goes on with the same leases. While none runs, they run out."""
)
@click.option("--dir", "directory", default="", metavar="DIR", help="Of the records  [/run/discovery-attend]")
def attend(directory: str) -> None:
    """Keep the containers registered that OCI hooks and the CNI plugin told of."""
    try:
        folder = RecordDirectory(directory)
    except OSError as problem:
        raise click.UsageError(str(problem)) from problem
    sys.exit(run_hook_agent(folder, lambda text: click.echo(f"discovery attend: {text}", err=True)))


@click.command("oci-hook", add_help_option=False, context_settings={"ignore_unknown_options": True})
@click.argument("words", nargs=-1, type=click.UNPROCESSED)
def hook(words: tuple[str, ...]) -> None:
    """Tell of a container: for the hooks of runc, crun and podman."""
    sys.exit(oci_hook.main(list(words)))  # `discovery oci-hook` goes there without coming by here


def main(arguments: list[str]) -> Any:
    """As a hook starts it: nobody reads its stderr, so it speaks to the system's log."""
    import syslog

    syslog.openlog("discovery-attend", syslog.LOG_PID, syslog.LOG_DAEMON)
    return run_hook_agent(RecordDirectory(*arguments[:1]), lambda text: syslog.syslog(text.replace("\n", "; ")))


if __name__ == "__main__":
    sys.exit(main(sys.argv[1:]))
