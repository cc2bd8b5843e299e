"""The supervisor's child processes, and the control channel to the node process.

This module starts and tracks processes; the supervisor decides how to react to exits and signals. To add a *helper*
process next to the node and the workers, list it in :meth:`discovery.supervisor.launch.Launcher.helpers`. It is then
restarted when it exits, stopped when the node drains, and replaced during an upgrade.
"""

import os
import selectors
import socket
import subprocess
import time
from collections.abc import Callable, Mapping, Sequence
from functools import partial
from typing import Any, Final

from discovery.base import limits
from discovery.base.system.socket_keeper import Keeper
from discovery.supervisor import launch, upgrade
from discovery.supervisor.child import AdoptedProcess, Child
from discovery.supervisor.control import Channel
from discovery.supervisor.successor import Successor

MessageHandler = Callable[[dict[str, Any]], None]


class _ObsoleteHelper(Child):
    """A helper that this version lacks. The old node process needs it, but nothing can start it again."""

    def on_exit(self, status: int, now: float, restart: bool) -> float | None:
        return super().on_exit(status, now, restart=False)


class Children:
    """The node process, the DNS workers and the helpers.

    Attributes:
        node, workers, helpers: the children that should be running.
        retiring: old workers that are being replaced, with their indexes.
        successors: the processes that an upgrade has loaded in advance, by the child that each replaces.
        ready: whether the node has been ready at any time since the daemon started.
        node_ready: whether the current node process is serving.
        serves_dns: whether it feeds the DNS workers, which it also does without a quorum.
        serving: the pids of the workers that are serving on the DNS port.
        read_at: when the last reload began to read the configuration, by the monotonic clock.
        reload_error: why the last reload has failed; empty if it has not. A restarted node process learns it too.
        upgrade_error: why the successors have failed to load; empty if they have not.
        is_stopping: whether the daemon is stopping, so that no process follows the current node process.
        control: the channel to the node process, if it is open.
        udp_keeper: keeps the UDP port open if the only worker dies. With more workers, the others take its queries.

    Args:
        launcher: builds the command lines.
        selector: its owner calls ``key.data()`` when a registered socket is readable.
        on_message: receives each message from the node process, after this class has processed it.
    """

    def __init__(self, launcher: launch.Launcher, selector: selectors.BaseSelector, on_message: MessageHandler) -> None:
        self._launch = launcher
        self._selector = selector
        self._message_handler = on_message
        self.node: Final = Child("node", self._start_node)
        self.workers: Final = [
            Child(f"dns-{index}", self._start_worker) for index in range(launcher.config.dns.workers)
        ]
        self.helpers: Final = [Child(name, self._start_helper) for name in launcher.helpers()]
        self.retiring: dict[Child, int] = {}
        self.successors: dict[Child, Successor] = {}
        self._next_control: socket.socket | None = None  # the channel to a node process that has not taken over yet
        self.ready = self.node_ready = self.serves_dns = False
        self.serving: list[int] = []
        self.reload_error = ""
        self.read_at = 0.0
        self.upgrade_error = ""
        self.is_stopping = False
        self.control: Channel | None = None
        self.udp_keeper: Final = Keeper()

    def all(self) -> Sequence[Child]:
        """Return all children in start order.

        Workers come first, because the node assumes that those in the first control message are serving.
        """
        return (*self.workers, *self.retiring, self.node, *self.helpers, *self.successors.values())

    def running(self) -> bool:
        """Return whether any child is running."""
        return any(child.popen for child in self.all())

    def find(self, pid: int) -> Child | None:
        """Return the child with this process id."""
        return next((child for child in self.all() if child.pid == pid), None)

    def unresponsive(self, now: float) -> Sequence[Child]:
        """Return the node process and workers that have missed their liveness deadline at a monotonic time."""
        positions = enumerate((self.node, *self.workers), launch.NODE_POSITION)
        return [
            child for position, child in positions if self._silent_s(child, position, now) > limits.CHILD_SILENT_S_MAX
        ]

    def _silent_s(self, child: Child, position: int, now: float) -> float:
        if child.popen is None:
            return 0.0
        if isinstance(child.popen, AdoptedProcess):
            return child.popen.silent_s(position, now)
        return self._launch.silent_s(position, now)

    def start_due(self, now: float) -> None:
        """Start the children that are due."""
        due = [child for child in self.all() if child.due is not None and child.due <= now]
        for child in due:
            child.start(now)
        if due:
            self.notify_node()

    # Upgrade and reload

    def handover(self, directory: tuple[int, str], counts: tuple[int, int, int]) -> upgrade.Handover | None:
        """Return the state to pass to the next version, or ``None`` while the node process is restarting.

        ``directory`` and ``counts`` are described in :class:`discovery.supervisor.upgrade.Handover`.
        """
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
        """Adopt the previous version's children, and return the rollout that replaces them."""
        self.ready = self.node_ready = self.serves_dns = True
        self.node.adopt(handover.node)
        fd, received = handover.control
        os.set_inheritable(fd, False)
        self._listen(Channel(socket.socket(fileno=fd), self._on_message, received))
        replaced = []
        for index, pid in enumerate(handover.workers):
            if not pid:  # it was restarting, so there is nothing to replace
                continue
            old = Child(f"dns-{index} (old)", self._start_worker)
            old.adopt(pid)
            self.retiring[old] = index
            if index < len(self.workers):
                self.workers[index].due = None
                replaced.append((index, old))
            else:  # this version has fewer workers
                old.signal(upgrade.STOP_SIGNAL)
        old_helpers = dict(handover.helpers)
        for helper in self.helpers:
            helper.adopt(old_helpers.pop(helper.name, 0))
        for child in (self.node, *self.helpers):
            if child.popen is not None:
                spawn = self._spawn_node if child is self.node else partial(self._spawn_helper, child)
                self.successors[child] = Successor(child.name, spawn, self._selector)
        obsolete = [_ObsoleteHelper(name, self._start_helper) for name in old_helpers]
        for helper in obsolete:
            helper.adopt(old_helpers[helper.name])
        self.helpers.extend(obsolete)
        return upgrade.Rollout(upgrade.Switch(self.node, self.successors, obsolete), replaced, self._start_successor)

    def cancel_successors(self) -> None:
        """Kill the successors that have not taken over."""
        for successor in self.successors.values():
            successor.cancel()
        self._close_next_control()

    def keep_old_workers(self) -> None:
        """Supervise the adopted workers as the regular ones, after an upgrade has failed."""
        for old, index in list(self.retiring.items()):
            if index < len(self.workers):
                self.workers[index].adopt(old.pid or 0)
                del self.retiring[old]

    def restart_for_reload(self, *, helpers: bool = True) -> upgrade.Rollout:
        """Restart the helpers if their settings may be new, and return the rollout that replaces the workers."""
        if helpers:
            for helper in self.helpers:
                helper.signal(upgrade.STOP_SIGNAL)
        self.udp_keeper.retire()
        old_workers = []
        for index, worker in enumerate(self.workers):
            if worker.popen is not None:
                old = Child(f"{worker.name} (old)", self._start_worker)
                old.popen = worker.popen
                old.due = None
                worker.popen = None
                worker.due = None
                worker.starts = 0
                old_workers.append((index, old))
        self.retiring.update({old: index for index, old in old_workers})
        return upgrade.Rollout(None, old_workers, self._start_successor)

    def _start_successor(self, index: int) -> Child:
        worker = self.workers[index]
        worker.due = time.monotonic()
        return worker

    # Starting processes

    def _take_over(self, child: Child) -> subprocess.Popen[bytes] | None:
        """Return the process that an upgrade has loaded for a child, if there is one."""
        return self.successors[child].take_over() if child in self.successors else None

    def _start_node(self, child: Child) -> subprocess.Popen[bytes]:
        popen = self._take_over(child) or self._spawn_node()
        assert self._next_control is not None
        self._listen(Channel(self._next_control, self._on_message))
        self._next_control = None
        return popen

    def _spawn_node(self, standby_fd: int | None = None) -> subprocess.Popen[bytes]:
        self._close_next_control()
        self._next_control, child_end = socket.socketpair()
        with child_end:
            return launch.spawn(*self._launch.node(child_end.fileno()), standby_fd=standby_fd)

    def _close_next_control(self) -> None:
        if self._next_control is not None:
            self._next_control.close()
            self._next_control = None

    def _start_worker(self, child: Child) -> subprocess.Popen[bytes]:
        index = self.workers.index(child)
        # At start-up, one worker binds the port before it has received the state, and answers SERVFAIL meanwhile. The
        # others wait for the state. ``serving`` may list a worker that has just died, so compare it with current pids.
        on_port = any(worker.pid in self.serving for worker in self.workers)
        first = index == 0 and not self.ready and not on_port
        keeper_fd = self.udp_keeper.open_channel() if len(self.workers) == 1 else None
        popen = launch.spawn(*self._launch.worker(index, "first" if first else "synced", keeper_fd))
        while self._launch.parked_udp:  # they now belong to this worker, and must close with it
            self._launch.parked_udp.pop().close()
        return popen

    def _start_helper(self, child: Child) -> subprocess.Popen[bytes]:
        return self._take_over(child) or self._spawn_helper(child)

    def _spawn_helper(self, child: Child, standby_fd: int | None = None) -> subprocess.Popen[bytes]:
        return launch.spawn(*self._launch.helpers()[child.name], standby_fd=standby_fd)

    # Control channel

    def notify_node(self, *, reload: Mapping[str, Any] | None = None, records: Mapping[str, Any] | None = None) -> None:
        """Send the list of running workers to the node, with any news of a reload (:mod:`.control`)."""
        if self.control is None:
            return
        running = [(index, worker.pid) for index, worker in enumerate(self.workers) if worker.pid is not None]
        running += [(index, old.pid) for old, index in self.retiring.items() if old.pid is not None]
        statuses = [child.status(time.monotonic()) for child in (self.node, *self.workers, *self.helpers)]
        news = {
            "reload": reload,
            "read_at": None if reload is None else self.read_at,
            "reload_error": self.reload_error or None,
            "upgrade_error": self.upgrade_error or None,
            "records": records,
            "is_stopping": self.is_stopping or None,
        }
        present = {name: value for name, value in news.items() if value is not None}
        self.control.send({"workers": running, "children": statuses, **present})

    def on_node_exit(self) -> None:
        """Read the exited node's last messages, which may give the reason, and close the channel."""
        self.node_ready = self.serves_dns = False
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
        if message.get("ready") or message.get("dns"):
            self.serves_dns = True
        self._message_handler(message)
