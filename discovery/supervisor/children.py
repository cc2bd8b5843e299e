"""The processes of one node, who of them runs, and word between them and the node process; part of the supervisor.

It starts, names and tells; what a death or a signal means for the whole is the supervisor's to decide. A process that
runs beside node and workers (a *helper*) needs no more than its line in :meth:`discovery.supervisor.launch.Launcher.helpers`: it is
started again when it dies, told to end when the node drains, and replaced when the version changes.
"""

from __future__ import annotations

import os
import selectors
import socket
import subprocess
import time
from collections.abc import Callable, Mapping, Sequence
from typing import Any, Final

from discovery import limits
from discovery.supervisor import launch, upgrade
from discovery.supervisor.child import Child
from discovery.supervisor.control import Channel

MessageHandler = Callable[[dict[str, Any]], None]


class Children:
    """Node process, DNS workers and helpers.

    Attributes:
        node, workers, helpers: those that should be running.
        leaving: former workers that a successor replaces, and their index.
        ready: the node has been ready since the supervisor first started.
        node_ready: the node process that runs now serves.
        serving: workers that are on the port, by process id.
        control: the channel to the node process, if it is open.

    Args:
        lines: command lines.
        selector: calls ``key.data()`` of what is registered when it can be read.
        take: called with each message of the node process, after it was noted here.
    """

    def __init__(self, lines: launch.Launcher, selector: selectors.BaseSelector, take: MessageHandler) -> None:
        self._launch = lines
        self._selector = selector
        self._message_handler = take
        self.node: Final = Child("node", self._start_node)
        self.workers: Final = [Child(f"dns-{index}", self._start_worker) for index in range(lines.config.dns.workers)]
        self.helpers: Final = [Child(name, self._start_helper) for name in lines.helpers()]
        self.retiring: dict[Child, int] = {}
        self.ready = self.node_ready = False
        self.serving: list[int] = []
        self.control: Channel | None = None

    def all(self) -> Sequence[Child]:
        """All, in the order of their start: the node counts the workers of its first list as being on the port."""
        return (*self.workers, *self.retiring, self.node, *self.helpers)

    def running(self) -> bool:
        """Whether any of them is."""
        return any(child.popen for child in self.all())

    def find(self, pid: int) -> Child | None:
        """The child that is process ``pid``."""
        return next((child for child in self.all() if child.pid == pid), None)

    def unresponsive(self, now: float) -> Sequence[Child]:
        """The node process and workers that gave no sign of life for too long, at the monotonic time ``now``.

        Such as were adopted are not judged: they give it to the version before, and are about to be replaced.
        """
        watched = [(None, self.node), *enumerate(self.workers)]
        lasting = [(index, child) for index, child in watched if isinstance(child.popen, subprocess.Popen)]
        return [child for index, child in lasting if self._launch.silent_s(index, now) > limits.CHILD_SILENT_S_MAX]

    def start_due(self, now: float) -> None:
        """Start those whose time has come."""
        due = [child for child in self.all() if child.due is not None and child.due <= now]
        for child in due:
            child.start(now)
        if due:
            self.notify_node()

    # Over a re-execution

    def handover(self, directory: tuple[int, str], counts: tuple[int, int, int]) -> upgrade.Handover | None:
        """What the next version must know of them; ``None`` while the node process is being restarted."""
        if self.control is None:
            return None
        return upgrade.Handover(
            **self._launch.sockets.descriptors(),
            directory=directory,
            control=(self.control.sock.fileno(), self.control.received),
            node=self.node.pid or 0,
            workers=tuple(worker.pid or 0 for worker in self.workers),
            counts=counts,
            helpers={helper.name: helper.pid for helper in self.helpers if helper.pid},
        )

    def resume(self, handover: upgrade.Handover) -> upgrade.Rollout:
        """Take over those of the former version. Returns in which order they are replaced."""
        self.ready = self.node_ready = True
        self.node.adopt(handover.node)
        fd, received = handover.control
        os.set_inheritable(fd, False)
        self._listen(Channel(socket.socket(fileno=fd), self._on_message, received))
        formers = upgrade.adopt_old_workers(handover.workers, self._start_worker)
        self.retiring = {former: index for index, former in formers}
        replaced = [(index, former) for index, former in formers if index < len(self.workers)]
        for index, _ in replaced:
            self.workers[index].due = None
        for _, former in formers[len(replaced) :]:
            former.signal(upgrade.STOP_SIGNAL)
        former_helpers = dict(handover.helpers)
        for helper in self.helpers:
            helper.adopt(former_helpers.pop(helper.name, 0))
        for pid in former_helpers.values():  # such as this version has not; nobody else reaps, so the pid is theirs
            os.kill(pid, upgrade.STOP_SIGNAL)
        return upgrade.Rollout([self.node, *self.helpers], replaced, self._start_successor)

    def restart_for_reload(self) -> upgrade.Rollout:
        """Have workers, in the order returned, and helpers replaced by such as are told what holds now."""
        for helper in self.helpers:
            helper.signal(upgrade.STOP_SIGNAL)
        formers = []
        for index, worker in enumerate(self.workers):
            if worker.popen is not None:
                former = Child(f"{worker.name} (former)", self._start_worker)
                former.popen, former.due = worker.popen, None
                worker.popen, worker.due, worker.starts = None, None, 0
                formers.append((index, former))
        self.retiring.update({former: index for index, former in formers})
        return upgrade.Rollout([], formers, self._start_successor)

    def _start_successor(self, index: int) -> Child:
        worker = self.workers[index]
        worker.due = time.monotonic()
        return worker

    # Starts

    def _start_node(self, child: Child) -> subprocess.Popen[bytes]:
        ours, theirs = socket.socketpair()
        with theirs:
            try:
                popen = launch.spawn(*self._launch.node(theirs.fileno()))
            except OSError:
                ours.close()
                raise
        self._listen(Channel(ours, self._on_message))
        return popen

    def _start_worker(self, child: Child) -> subprocess.Popen[bytes]:
        index = self.workers.index(child)
        # One speaks for all, at first with SERVFAIL if it must; the others join it when all of them know what to say.
        # Among those named as being on the port may be one that has just died.
        on_port = any(worker.pid in self.serving for worker in self.workers)
        first = index == 0 and not self.ready and not on_port
        return launch.spawn(*self._launch.worker(index, join="first" if first else "synced"))

    def _start_helper(self, child: Child) -> subprocess.Popen[bytes]:
        return launch.spawn(*self._launch.helpers()[child.name])

    # Control channel

    def notify_node(self, *, reload: Mapping[str, Any] | None = None) -> None:
        """Tell the node who runs. ``reload``: and to read its certificate again, and what holds now."""
        running = [(index, worker.pid) for index, worker in enumerate(self.workers) if worker.pid is not None]
        running += [(index, former.pid) for former, index in self.retiring.items() if former.pid is not None]
        if self.control is not None:
            self.control.send_workers(running, (self.node, *self.workers, *self.helpers), reload=reload)

    def on_node_exit(self) -> None:
        """The node process has ended: hear its last word, which may name the reason, and close the channel."""
        self.node_ready = False
        self._read()
        self.close()

    def close(self) -> None:
        """Close the channel, if it is open."""
        if self.control is not None:
            self._selector.unregister(self.control.sock)
            self.control.sock.close()
            self.control = None

    def _listen(self, control: Channel) -> None:
        self.control = control
        self._selector.register(control.sock, selectors.EVENT_READ, self._read)
        self.notify_node()

    def _read(self) -> None:
        if self.control is not None:
            self.control.read()
            if not self.control.open:
                self.close()

    def _on_message(self, message: dict[str, Any]) -> None:
        if "serving" in message:
            self.serving = list(message["serving"])
        if message.get("ready"):
            self.node_ready = True
        self._message_handler(message)
