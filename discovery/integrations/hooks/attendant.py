"""The attendant (``discovery attend``): registers the containers that the OCI hook and the CNI plugin report.

Hooks and plugins exit immediately, so they cannot send heartbeats. They write a record
(:mod:`discovery.integrations.hooks.records`) and start the attendant if it is not running. There is one attendant per
host. It registers each container and renews its lease. It deregisters the container when a pidfd reports that the
process exited, or when a hook reports that it stopped. Records and leases are stored in files, so the attendant can be
killed and restarted at any time. Leases expire while it is down.

The main thread watches records and processes. One thread registers and renews, and another deregisters, so that a
deregistration never waits for another container's heartbeat. Each distinct server list has its own pair of threads
(:class:`Workers`), so that unreachable servers delay only the containers that use them.
"""

import logging
import os
import sched
import selectors
import signal
import socket
import threading
import time
from collections.abc import Callable
from contextlib import suppress
from typing import Final

from discovery.base import limits
from discovery.base.system import process
from discovery.base.traffic.removals import CLEAN_EXIT_CODES
from discovery.containers.linux import liveness, pidfd
from discovery.integrations.hooks.records import NOTIFICATION_BYTES_MAX, InvalidRecord, Record, RecordDirectory
from discovery.integrations.hooks.tracked_container import ERROR_RETRY_S, ClientPool, LogFunction, TrackedContainer

PROCESS_SCAN_INTERVAL_S: Final = 1.0  # between searches for processes in network namespaces that have none yet
RECORD_SCAN_INTERVAL_S: Final = 5.0  # between scans of all records, in case a notification was lost
STOP_TIMEOUT_S: Final = 5.0  # for the requests that are under way at SIGTERM
LOCK_TIMEOUT_S: Final = 1.0  # a previous attendant may still be exiting


class Scheduler(threading.Thread):
    """A thread that runs an action for each container when it is due, one at a time. It starts at once.

    Args:
        name: names the action in the log.
        action: returns the seconds until it is due again, or ``None`` if it is not to be repeated.
        clients: the pool from which the action takes its connections.
    """

    def __init__(self, name: str, action: Callable[[TrackedContainer], float | None], clients: ClientPool) -> None:
        super().__init__(name=name, daemon=True)
        self._action = action
        self._clients = clients
        self._due = sched.scheduler()
        self._woken = threading.Event()
        self._is_stopping = False
        self.start()

    def add(self, container: TrackedContainer, due_at: float = 0.0) -> None:
        """Schedule the action for a monotonic time. By default, it precedes all repetitions."""
        self._due.enterabs(due_at, 0, self._perform, (container,))
        self._woken.set()

    def stop(self) -> None:
        """End the thread after the action that is running."""
        self._is_stopping = True
        self._woken.set()

    def run(self) -> None:
        """Run due actions until :meth:`stop` is called."""
        while not self._is_stopping:
            self._woken.wait(self._due.run(blocking=False))
            self._woken.clear()
        self._clients.close()

    def _perform(self, container: TrackedContainer) -> None:
        try:
            delay_s = None if self._is_stopping else self._action(container)
        except Exception as error:  # a failure of one container must not stop the work for the others
            container.log(f"{self.name} failed: {error!r}")
            delay_s = ERROR_RETRY_S
        if delay_s is not None:
            self.add(container, time.monotonic() + delay_s)


class Workers:
    """The pair of threads that serves all containers with the same server list."""

    def __init__(self, clients: ClientPool) -> None:
        self.heartbeats = Scheduler("registration or heartbeat", TrackedContainer.step, clients)
        self.deregistrations = Scheduler("deregistration", TrackedContainer.deregister, clients)


class Attendant:
    """The main loop: loads records, watches container processes and hands requests to the worker threads."""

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
        """Run until ``stop`` becomes readable."""
        self._selector.register(self._notifications, selectors.EVENT_READ, self._on_notification)
        self._selector.register(stop, selectors.EVENT_READ, None)
        last_record_scan = last_process_scan = float("-inf")
        while True:
            now = time.monotonic()
            if now >= last_record_scan + RECORD_SCAN_INTERVAL_S:
                self._load_all_records()
                last_record_scan = now
            if now >= last_process_scan + PROCESS_SCAN_INTERVAL_S:
                self._scan_processes()
                last_process_scan = now
            timeout = PROCESS_SCAN_INTERVAL_S if self._unwatched() else RECORD_SCAN_INTERVAL_S
            for key, _ in self._selector.select(timeout):
                if key.data is None:
                    self._stop()
                    return
                key.data()

    def _stop(self) -> None:
        """Wait for the registrations under way. The next attendant can neither renew nor end an unsaved lease."""
        self._notifications.close()  # from now on, a hook starts the next attendant
        for workers in self._workers.values():
            workers.heartbeats.stop()
        deadline = time.monotonic() + STOP_TIMEOUT_S
        for workers in self._workers.values():
            workers.heartbeats.join(deadline - time.monotonic())

    def _on_notification(self) -> None:
        with suppress(BlockingIOError):
            while data := self._notifications.recv(NOTIFICATION_BYTES_MAX):
                self._load_record(os.path.basename(data.decode("ascii", "replace")))

    def _load_all_records(self) -> None:
        for key in sorted(self._records.keys()):
            self._load_record(key)

    def _load_record(self, key: str) -> None:
        try:
            record, gone = self._records.read(key), self._records.is_gone(key)
            if record != self._records.read(key):  # deleted or replaced in the meantime, so `gone` may be stale
                return None
        except InvalidRecord as error:
            self._log(str(error), logging.WARNING)
            return self._records.remove(key)
        if record is None:
            return None
        container = self._containers.get(key)
        if container is None or container.record != record:
            container = self._track(key, record)
        if container is not None and gone and not container.finished:
            self._finish(container)
        return None

    def _track(self, key: str, record: Record) -> TrackedContainer | None:
        """Start tracking a new or rewritten record. The container that had the same key is deregistered."""
        previous = self._containers.pop(key, None)
        if previous is not None:
            self._unwatch(key)
            previous.finished = False  # keep the files: they now belong to the new record
            self._deregister(previous)
        if len(self._containers) >= limits.CONTAINERS_ATTENDED_MAX:
            self._log(
                f"{key}: not registered: reached the limit of {limits.CONTAINERS_ATTENDED_MAX} containers per host",
                logging.WARNING,
            )
            return None
        leases = {} if previous else self._records.read_leases(key, record.start_time)
        container = TrackedContainer(key, record, self._records, self._clients, self._log, leases)
        self._containers[key] = container
        if record.pid:
            self._watch(container, record.pid, record.start_time)
        elif record.netns and liveness.netns_id(record.netns) != record.netns_id:
            self._finish(container)
        if not container.inactive:
            self._workers_for(container).heartbeats.add(container)
        return container

    def _deregister(self, container: TrackedContainer) -> None:
        container.inactive = True
        self._workers_for(container).deregistrations.add(container)

    def _workers_for(self, container: TrackedContainer) -> Workers:
        """Return the threads for the container's server list.

        At most ``CONTAINERS_CREWS_MAX`` server lists get their own threads. Further lists use the default list's
        threads.
        """
        servers = tuple(container.record.servers)
        if servers not in self._workers and len(self._workers) >= limits.CONTAINERS_CREWS_MAX:
            servers = ()
        if servers not in self._workers:
            self._workers[servers] = Workers(self._clients)
        return self._workers[servers]

    # Process tracking

    def _watch(self, container: TrackedContainer, pid: int, start_time: int | None) -> None:
        try:
            fd = liveness.open_pidfd(pid, start_time)
        except OSError as error:  # for example EMFILE, which is not an exit; the next scan retries
            if container.watchable:
                container.log(f"cannot watch the container process, will retry: {error.strerror}")
            container.watchable = False
            return None
        container.watchable = True
        if fd is None:
            return self._on_exit(container)
        self._pidfds[container.key] = fd
        self._selector.register(fd, selectors.EVENT_READ, lambda: self._on_exit(container))
        return None

    def _unwatch(self, key: str) -> None:
        fd = self._pidfds.pop(key, None)
        if fd is not None:
            self._selector.unregister(fd)
            os.close(fd)

    def _on_exit(self, container: TrackedContainer) -> None:
        """Handle the exit of the watched process. A network namespace may have other processes, now or later."""
        code = pidfd.exit_code(self._pidfds.get(container.key, -1))
        detail = "process exited" if code is None else f"process exited with code {code}"
        is_planned = code in CLEAN_EXIT_CODES
        container.cause = ("container_died", detail, is_planned)
        self._unwatch(container.key)
        if container.record.pid:
            return self._finish(container)
        namespace_id = container.record.netns_id
        pid = liveness.oldest_processes({namespace_id}).get(namespace_id)
        if pid is not None:
            return self._watch(container, pid, None)
        container.log("no process left in the network namespace, deregistering", logging.INFO)
        self._deregister(container)
        return None

    def _finish(self, container: TrackedContainer) -> None:
        """Stop tracking the container and deregister it permanently."""
        self._unwatch(container.key)
        self._containers.pop(container.key, None)
        if not container.finished:
            container.finished = True
            self._deregister(container)

    def _unwatched(self) -> list[TrackedContainer]:
        return [container for key, container in self._containers.items() if key not in self._pidfds]

    def _scan_processes(self) -> None:
        """Find a process for each unwatched container, and finish containers whose network namespace is gone."""
        waiting: dict[liveness.NamespaceId, list[TrackedContainer]] = {}
        for container in self._unwatched():
            if container.record.pid:  # an earlier attempt to watch it failed
                self._watch(container, container.record.pid, container.record.start_time)
            elif liveness.netns_id(container.record.netns) != container.record.netns_id:
                self._finish(container)
            else:
                waiting.setdefault(container.record.netns_id, []).append(container)
        for namespace_id, pid in (liveness.oldest_processes(set(waiting)) if waiting else {}).items():
            for container in waiting[namespace_id]:
                self._watch(container, pid, None)
                if container.inactive and container.key in self._pidfds:
                    container.cause = ("deregistered", "", None)
                    container.inactive = False  # a deregistration in flight is followed by a new registration
                    self._workers_for(container).heartbeats.add(container)


def run_attendant(records: RecordDirectory, log: LogFunction) -> int:
    """Run the attendant until SIGTERM or SIGINT, and return the exit code.

    Return 0 if another attendant already holds the directory's lock.
    """
    process.raise_file_limit()  # one pidfd per container
    started = time.monotonic()
    while (lock := records.lock()) is None:
        is_holder_stopping = not records.has_attendant()
        timeout_s = LOCK_TIMEOUT_S + STOP_TIMEOUT_S if is_holder_stopping else LOCK_TIMEOUT_S
        if time.monotonic() >= started + timeout_s:
            log(f"another attendant is already running on {records.path}", logging.WARNING)
            return 0
        time.sleep(0.02)
    with process.signal_pipe((signal.SIGTERM, signal.SIGINT)) as stop:
        Attendant(records, log).run(stop)
    os.close(lock)
    return 0
