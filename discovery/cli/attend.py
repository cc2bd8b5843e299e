"""``discovery attend``: keeps the containers registered that hooks and the network plugin told of, one process a host.

Hooks and plugins end at once and cannot send heartbeats. So they leave a record (:mod:`discovery.containers.hooks.records`)
and this process, which they start when it does not run, registers it, renews its lease, and deregisters it at the
moment when the container's process dies (a pidfd says so) or when it is told. It may be killed and started again at
any time: records and leases are in files. While it stays dead, leases run out.

Threads: the main one watches; :class:`Beats` registers and renews; :class:`Farewells` deregisters, so that a death
never waits for a heartbeat of another container. Who names other servers has two of his own (:class:`Crew`), so that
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
from discovery.containers.hooks.records import POKE_BYTES_MAX, BadRecord, Folder, Record
from discovery.containers.hooks.tracked_container import AFTER_ERROR_S, FOREVER_S, Attended, Clients
from discovery.containers.linux import liveness, pidfd
from discovery.system import process

LOOK_S: Final = 1.0  # between looks for processes in network namespaces that have none yet
LOOK_AT_ALL_S: Final = 5.0  # between looks at all records, for pokes that did not arrive
LOCK_S_MAX: Final = 1.0  # for one who is just ending
Say = Callable[[str], None]


class Beats(threading.Thread):
    """Takes the steps of all containers when they are due, one after the other."""

    def __init__(self) -> None:
        super().__init__(name="beats", daemon=True)
        self._due: list[tuple[float, int, Attended]] = []
        self._number = 0
        self._news = threading.Condition()

    def add(self, one: Attended) -> None:
        """Its first step is due now."""
        self._put(0.0, one)

    def _put(self, at: float, one: Attended) -> None:
        with self._news:
            self._number += 1
            heapq.heappush(self._due, (at, self._number, one))
            self._news.notify()

    def _next(self) -> Attended:
        with self._news:
            while not self._due or (left := self._due[0][0] - time.monotonic()) > 0:
                self._news.wait(left if self._due else None)
            return heapq.heappop(self._due)[2]

    def run(self) -> None:
        """The thread."""
        while True:
            one = self._next()
            if one.away:
                continue  # whoever comes back is added again
            began = time.monotonic()
            try:
                due = one.step()
            except Exception as problem:  # one container must not cost the others their heartbeats
                one.say(f"failed: {problem!r}")
                due = AFTER_ERROR_S
            self._put(began + due, one)


class Farewells(threading.Thread):
    """Deregisters those that died."""

    def __init__(self) -> None:
        super().__init__(name="farewells", daemon=True)
        self._queue: queue.SimpleQueue[Attended] = queue.SimpleQueue()

    def add(self, one: Attended) -> None:
        """It is to leave now."""
        one.away = True
        self._queue.put(one)

    def run(self) -> None:
        """The thread."""
        later: list[tuple[float, int, Attended]] = []
        while True:
            wait_s = max(0.0, later[0][0] - time.monotonic()) if later else FOREVER_S
            try:
                one = self._queue.get(timeout=wait_s)
            except queue.Empty:
                if not later:
                    continue
                one = heapq.heappop(later)[2]
            try:
                again_s = one.leave()
            except Exception as problem:
                one.say(f"failed: {problem!r}")
                again_s = AFTER_ERROR_S
            if again_s is not None:
                heapq.heappush(later, (time.monotonic() + again_s, id(one), one))


class Crew:
    """The threads for all who name the same servers."""

    def __init__(self) -> None:
        self.beats, self.farewells = Beats(), Farewells()
        self.beats.start()
        self.farewells.start()


class Attendant:
    """The main thread: who lives, who is told of, who is gone."""

    def __init__(self, folder: Folder, say: Say) -> None:
        self._folder = folder
        self._say = say
        self._attended: dict[str, Attended] = {}
        self._watched: dict[str, int] = {}  # key → pidfd
        self._clients = Clients()
        self._crews: dict[tuple[str, ...], Crew] = {}
        self._selector = selectors.DefaultSelector()
        self._pokes = folder.listen()

    def run(self, stop: socket.socket) -> None:
        """Attend until something arrives at ``stop``."""
        self._selector.register(self._pokes, selectors.EVENT_READ, self._poked)
        self._selector.register(stop, selectors.EVENT_READ, None)
        looked_at_all = looked = float("-inf")
        while True:
            now = time.monotonic()
            if now >= looked_at_all + LOOK_AT_ALL_S:
                self._look_at_all()
                looked_at_all = now
            if now >= looked + LOOK_S:
                self._look_for_processes()
                looked = now
            timeout = LOOK_S if self._unwatched() else LOOK_AT_ALL_S
            for key, _ in self._selector.select(timeout):
                if key.data is None:
                    return
                key.data()

    def _poked(self) -> None:
        with suppress(BlockingIOError):
            while data := self._pokes.recv(POKE_BYTES_MAX):
                self._look_at(os.path.basename(data.decode("ascii", "replace")))

    def _look_at_all(self) -> None:
        for key in sorted(self._folder.keys()):
            self._look_at(key)

    def _look_at(self, key: str) -> None:
        try:
            record, parted = self._folder.read(key), self._folder.parted(key)
            if record != self._folder.read(key):  # deleted or replaced meanwhile, so `parted` may be wrong
                return None
        except BadRecord as problem:
            self._say(str(problem))
            return self._folder.forget(key)
        if record is None:
            return None
        known = self._attended.get(key)
        if known is None or known.record != record:
            known = self._met(key, record)
        if known is not None and parted and not known.finished:
            self._finish(known)
        return None

    def _met(self, key: str, record: Record) -> Attended | None:
        """One not known before, or told anew: then the old registration is the new one's to replace."""
        old = self._attended.pop(key, None)
        if old is not None:
            self._unwatch(key)
            old.finished = False
            self._crew(old).farewells.add(old)
        if len(self._attended) >= limits.CONTAINERS_ATTENDED_MAX:
            self._say(f"{key}: not attended to, {limits.CONTAINERS_ATTENDED_MAX} are already")
            return None
        leases = {} if old else self._folder.leases(key, record.began)
        one = Attended(key, record, self._folder, self._clients, self._say, leases)
        self._attended[key] = one
        if record.pid:
            self._watch(one, record.pid, record.began)
        elif record.netns and liveness.network(record.netns) != tuple(record.space):
            self._finish(one)
        if not one.away:
            self._crew(one).beats.add(one)
        return one

    def _crew(self, one: Attended) -> Crew:
        """Those who speak to its servers. Beyond the limit, lists of servers share the crew of the default one."""
        servers = tuple(one.record.servers)
        if servers not in self._crews and len(self._crews) >= limits.CONTAINERS_CREWS_MAX:
            servers = ()
        if servers not in self._crews:
            self._crews[servers] = Crew()
        return self._crews[servers]

    # Lives and deaths

    def _watch(self, one: Attended, pid: int, began: int | None) -> None:
        try:
            fd = liveness.watch(pid, began)
        except OSError as problem:  # no descriptor is left, say: that is no death, and the next look may have one
            if one.watchable:
                one.say(f"its death would not be seen, it cannot be watched yet: {problem.strerror}")
            one.watchable = False
            return None
        one.watchable = True
        if fd is None:
            return self._died(one)
        self._watched[one.key] = fd
        self._selector.register(fd, selectors.EVENT_READ, lambda: self._died(one))
        return None

    def _unwatch(self, key: str) -> None:
        fd = self._watched.pop(key, None)
        if fd is not None:
            self._selector.unregister(fd)
            os.close(fd)

    def _died(self, one: Attended) -> None:
        """Its process is gone. Of a network namespace, another one may be there or may come."""
        code = pidfd.exit_code(self._watched.get(one.key, -1))
        one.cause = ("container_died", "its process died" if code is None else f"its process ended with {code}")
        self._unwatch(one.key)
        if one.record.pid:
            return self._finish(one)
        space = (one.record.space[0], one.record.space[1])
        pid = liveness.inhabitants({space}).get(space)
        if pid is not None:
            return self._watch(one, pid, None)
        one.say("no process is left in its network namespace")
        self._crew(one).farewells.add(one)
        return None

    def _finish(self, one: Attended) -> None:
        """It will not come back."""
        self._unwatch(one.key)
        self._attended.pop(one.key, None)
        if not one.finished:
            one.finished = True
            self._crew(one).farewells.add(one)

    def _unwatched(self) -> list[Attended]:
        return [one for key, one in self._attended.items() if key not in self._watched]

    def _look_for_processes(self) -> None:
        """Find the processes of those that have none yet, and those whose network namespace is gone."""
        waiting: dict[liveness.Space, list[Attended]] = {}
        for one in self._unwatched():
            if one.record.pid:  # it could not be watched so far
                self._watch(one, one.record.pid, one.record.began)
            elif liveness.network(one.record.netns) != (space := (one.record.space[0], one.record.space[1])):
                self._finish(one)
            else:
                waiting.setdefault(space, []).append(one)
        for space, pid in (liveness.inhabitants(set(waiting)) if waiting else {}).items():
            for one in waiting[space]:
                self._watch(one, pid, None)
                if one.away and one.key in self._watched:
                    one.cause = ("deregistered", "")
                    one.back()
                    self._crew(one).beats.add(one)


def attend_to(folder: Folder, say: Say) -> int:
    """Be the attendant of a folder until SIGTERM. Returns the exit code; 0 at once when there is one already."""
    process.raise_file_limit()  # one for each container
    deadline = time.monotonic() + LOCK_S_MAX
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
    Attendant(folder, say).run(told)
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
        folder = Folder(directory)
    except OSError as problem:
        raise click.UsageError(str(problem)) from problem
    sys.exit(attend_to(folder, lambda text: click.echo(f"discovery attend: {text}", err=True)))


@click.command("oci-hook", add_help_option=False, context_settings={"ignore_unknown_options": True})
@click.argument("words", nargs=-1, type=click.UNPROCESSED)
def hook(words: tuple[str, ...]) -> None:
    """Tell of a container: for the hooks of runc, crun and podman."""
    sys.exit(oci_hook.main(list(words)))  # `discovery oci-hook` goes there without coming by here


def main(arguments: list[str]) -> Any:
    """As a hook starts it: nobody reads its stderr, so it speaks to the system's log."""
    import syslog

    syslog.openlog("discovery-attend", syslog.LOG_PID, syslog.LOG_DAEMON)
    return attend_to(Folder(*arguments[:1]), lambda text: syslog.syslog(text.replace("\n", "; ")))


if __name__ == "__main__":
    sys.exit(main(sys.argv[1:]))
