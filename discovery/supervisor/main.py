"""The parent process of ``discovery serve``: holds the sockets, starts node and DNS workers, and restarts them.

What it decides: when to start, stop, replace and give up. Who the processes are, and word between them and the node, is
:mod:`discovery.supervisor.children`.

It must be the part that never fails, so it does little: one thread, one ``select`` loop over a signal pipe and the
control channel to the node; no asyncio, HTTP, Raft or registry. It works as PID 1 of a container: whatever process is
handed to it is reaped. Children are killed by the kernel when it dies (:func:`discovery.system.process.die_with_parent`).

SIGTERM drains and ends, SIGUSR2 changes to the version that is installed now (:mod:`discovery.supervisor.upgrade`), SIGHUP has
certificate and configuration read again (:mod:`discovery.config.reload`).
"""

from __future__ import annotations

import contextlib
import importlib
import logging
import os
import selectors
import signal
import socket
import time
from collections.abc import Callable, Sequence
from typing import Any, Final

from discovery import __version__
from discovery.config import reload
from discovery.config.schema import Config
from discovery.errors import ConfigError, CorruptData
from discovery.supervisor import launch, upgrade, upgrade_status, watchdog
from discovery.supervisor import sockets as listen
from discovery.supervisor.child import Child
from discovery.supervisor.children import Children
from discovery.system import log, process, sd_notify

logger: Final = logging.getLogger(__name__)

SIGNALS: Final = (signal.SIGTERM, signal.SIGINT, signal.SIGHUP, signal.SIGUSR2, signal.SIGCHLD)
REPORT_INTERVAL_S: Final = 3.0
DRAIN_TIMEOUT_S: Final = 20.0  # handing over leadership and finishing requests in flight
STOP_TIMEOUT_S: Final = 3.0  # for workers, and after a second signal
FORCE_STOP_AFTER_S: Final = 0.3  # a terminal and a process manager may both pass on one Ctrl-C


def serve(config: Config, reread: Callable[[], Config] | None = None) -> int:
    """Run a node until it is told to stop.

    Args:
        config: what holds at first.
        reread: reads it again, from the same places, or raises ConfigError.

    Returns:
        The exit code: 0 after SIGTERM or SIGINT, 1 when the node cannot go on, 2 for a configuration error.
    """
    process.open_standard_files()
    log.setup(config.log.format, config.log.level, process="supervisor")
    if upgrade.is_preflight():
        return _run_preflight(config)
    handover = upgrade.take_handover()
    try:
        process.check_platform()
        sockets = listen.open_sockets(config) if handover is None else listen.adopt(handover.listeners(), config)
    except ConfigError as problem:
        logger.error("cannot begin: %s", problem.detail)
        return 2
    process.raise_file_limit()
    with process.signal_pipe(SIGNALS) as signals:
        directory = (
            process.PrivateDirectory() if handover is None else process.PrivateDirectory.adopt(*handover.directory)
        )
        try:
            lines = launch.Launcher(listen.effective_config(sockets.addresses(), config), sockets, directory.path)
            return Supervisor(lines, signals, directory.fd, handover, reread or (lambda: config)).run()
        finally:
            directory.remove()
            sockets.close()


def _run_preflight(config: Config) -> int:
    """The exit code of a trial: not 0 where the new node process would refuse to begin, which ends the workers too."""
    try:
        listen.check_upgrade_exposure(upgrade.inherited_addresses(), config)
        if not config.edge.follow:
            importlib.import_module("discovery.node.main").examine(config)  # only a trial knows Raft
    except (ConfigError, CorruptData) as problem:
        logger.error("cannot begin: %s", problem.detail)
        return 2
    return 0


class Supervisor:
    """The loop. ``phase`` goes from running over draining (the node ends) to stopping (the workers end).

    Args:
        lines: command lines of the children.
        signals: delivers the numbers of signals.
        directory_fd: holds the private directory.
        handover: what this process was before it re-executed itself; ``None`` at a first start.
        reread: see :func:`serve`.
    """

    def __init__(
        self,
        lines: launch.Launcher,
        signals: socket.socket,
        directory_fd: int,
        handover: upgrade.Handover | None,
        reread: Callable[[], Config],
    ) -> None:
        self._reread = reread
        self._reload_requested = self._workers_outdated = False
        self._launcher = lines
        self._signals = signals
        self._directory_fd = directory_fd
        self._selector = selectors.DefaultSelector()
        self._selector.register(signals, selectors.EVENT_READ, self._on_signals)
        self._children = Children(lines, self._selector, self._on_message)
        self._manager = sd_notify.Notifier()
        self._watchdog = watchdog.Watchdog(self._manager, self._unresponsive, time.monotonic())
        self._progress = upgrade_status.ProgressWriter(
            lines.directory, __version__, handover.counts if handover else (0, 0, 0)
        )
        self._preflight: upgrade.Preflight | None = None
        self._rollout: upgrade.Rollout | None = None
        self._phase = "running"
        self._deadline: float | None = None
        self._force_stop_from = 0.0
        self._exit_code = 0
        self._waiting = "the node process to start"
        self._report_at = time.monotonic() + REPORT_INTERVAL_S
        if handover is not None:
            logger.info("re-executed as the installed version; node and workers follow one by one")
            self._rollout = self._children.resume(handover)
        else:
            self._manager.starting(self._waiting)

    def run(self) -> int:
        """Supervise until everything has ended. Returns the exit code."""
        try:
            while not self._finished():
                self._advance_rollout()
                self._reload()
                self._children.start_due(time.monotonic())
                self._progress.write(self._preflight, self._rollout, self._children.node, self._children.workers)
                for key, _ in self._selector.select(self._timeout_s()):
                    key.data()
                self._reap()
                self._enforce_deadline()
                self._watchdog.poll(time.monotonic())
                self._report_waiting()
        finally:
            self._kill_all()
            self._selector.close()
        return self._exit_code

    def _finished(self) -> bool:
        return self._phase == "stopping" and not self._children.running()

    # Time

    def _timeout_s(self) -> float:
        moments = [self._watchdog.due]
        moments += [child.due for child in self._children.all() if child.due is not None]
        moments += [] if self._deadline is None else [self._deadline]
        moments += [
            at for one in (self._preflight, self._rollout) if one is not None and (at := one.deadline()) is not None
        ]
        moments += [] if self._children.ready else [self._report_at]
        return max(0.0, min(moments) - time.monotonic())

    def _enforce_deadline(self) -> None:
        """Kill what did not end in its time."""
        if self._deadline is None or time.monotonic() < self._deadline:
            return
        self._deadline = None
        for child in (self._children.node,) if self._phase == "draining" else self._children.all():
            if child.popen is not None:
                logger.warning("%s did not end in time and is killed", child.name)
                child.signal(signal.SIGKILL)

    def _unresponsive(self, now: float) -> Sequence[Child]:
        """Who hangs; at the end everybody has a deadline of his own."""
        return self._children.unresponsive(now) if self._phase == "running" else ()

    def _report_waiting(self) -> None:
        """Until the node is ready: say every few seconds what it waits for."""
        now = time.monotonic()
        if self._children.ready or self._phase != "running" or now < self._report_at:
            return
        self._report_at = now + REPORT_INTERVAL_S
        logger.info("not ready yet: waiting for %s", self._waiting)
        self._manager.starting(self._waiting)

    # Signals

    def _on_signals(self) -> None:
        with contextlib.suppress(BlockingIOError):
            for number in self._signals.recv(4096):
                if number in (signal.SIGTERM, signal.SIGINT):
                    self._on_stop(signal.Signals(number))
                elif number == signal.SIGUSR2:
                    self._on_upgrade()
                elif number == signal.SIGHUP:
                    self._reload_requested = True

    def _on_stop(self, number: signal.Signals) -> None:
        """The first signal drains, a second one, unless it is the echo of the first, hastens."""
        now = time.monotonic()
        if self._phase == "running":
            self._force_stop_from = now + FORCE_STOP_AFTER_S
            logger.info("%s: draining", number.name)
            self._manager.stopping()
            self._drain()
        elif now >= self._force_stop_from:
            logger.info("%s again: stopping at once", number.name)
            self._children.node.signal(signal.SIGKILL)
            self._stop_workers()

    def _drain(self) -> None:
        """Let the node end while the workers go on answering. New connections are refused from the node's close on."""
        self._phase, self._deadline = "draining", time.monotonic() + DRAIN_TIMEOUT_S
        for child in self._children.all():
            child.due = None
        for sock in (*self._launcher.sockets.http, *self._launcher.sockets.raft, *self._launcher.sockets.xds):
            sock.close()
        for child in (self._children.node, *self._children.helpers):
            child.signal(signal.SIGTERM)
        if self._children.node.popen is None:
            self._stop_workers()

    def _stop_workers(self) -> None:
        self._phase, self._deadline = "stopping", time.monotonic() + STOP_TIMEOUT_S
        for child in self._children.all():
            child.due = None
            if child is not self._children.node:
                child.signal(signal.SIGTERM)

    def _fail(self, code: int, text: str) -> None:
        """Stop everything with an exit code."""
        logger.error("the daemon ends with exit code %d: %s", code, text)
        self._exit_code = code
        self._stop_workers()

    def _kill_all(self) -> None:
        """After an exception in the loop: leave nothing behind."""
        for child in (*self._children.all(), *([] if self._preflight is None else [self._preflight])):
            if child.popen is not None:
                child.signal(signal.SIGKILL)
                child.popen.wait()

    # Changing options

    def _reload(self) -> None:
        """After SIGHUP: once all processes are of one version, and then the workers, one by one."""
        changing = self._preflight is not None or (self._rollout is not None and self._rollout.is_upgrade)
        if self._reload_requested and not changing:
            self._reload_requested = False
            self._reload_config()
        if self._workers_outdated and self._rollout is None and self._children.node_ready:
            self._workers_outdated = False
            self._rollout = self._children.restart_for_reload()

    def _reload_config(self) -> None:
        """Certificates are read again in any case; the node process tells of them."""
        try:
            change = reload.compare(self._launcher.config, self._reread())
        except Exception as problem:  # whatever stands in the file: DNS must not end with it
            known = problem.detail if isinstance(problem, ConfigError) else ""
            logger.error("SIGHUP: no option has changed: %s", known or repr(problem), exc_info=not known)
            self._children.notify_node(reload={})
            return
        self._launcher.config = change.config
        log.setup(change.config.log.format, change.config.log.level, process="supervisor")
        logger.info("SIGHUP: %s; certificates, if any, are read again", change)
        self._children.notify_node(reload=self._launcher.settings() if change.applied else {})
        self._workers_outdated = self._workers_outdated or bool(change.applied)

    # Changing to another version

    def _on_upgrade(self) -> None:
        """SIGUSR2: have the installed version try itself, then become it."""
        changing = self._preflight is not None or self._rollout is not None
        if self._phase != "running" or not self._children.ready or changing:
            self._progress.refuse("SIGUSR2: not now, the node is starting, ending or changing to another version")
            return
        self._progress.begin("SIGUSR2: trying the installed version")
        trial = upgrade.Preflight(self._launcher.sockets.addresses())
        try:
            trial.start(time.monotonic())
            self._preflight = trial
        except OSError as problem:
            self._progress.fail(f"the installed version cannot be tried ({problem}); this one goes on")

    def _on_preflight_exit(self, status: int) -> None:
        self._preflight = None
        if status:
            self._progress.fail("the installed version does not work (its words stand above); this one goes on")
        elif self._phase == "running":
            self._reexec()

    def _reexec(self) -> None:
        """Re-execute. Signals stay pending until the new version can take them."""
        directory = (self._directory_fd, str(self._launcher.directory))
        handover = self._children.handover(directory, self._progress.counts)
        if handover is None:
            self._progress.fail("the node process is just being restarted: send SIGUSR2 again")
            return
        signal.pthread_sigmask(signal.SIG_BLOCK, SIGNALS)
        self._manager.reloading("changing to the installed version")
        try:
            upgrade.reexec(handover)
        except OSError as problem:
            self._progress.fail(f"cannot change to the installed version: {problem}")
            self._manager.ready(self._launcher.ready_line())
        finally:
            signal.pthread_sigmask(signal.SIG_UNBLOCK, SIGNALS)

    def _advance_rollout(self) -> None:
        if self._preflight is not None:
            self._preflight.enforce_deadline()
        if self._rollout is None or self._phase != "running":
            return
        self._rollout.step(self._children.node_ready, self._children.serving)
        if self._rollout.done:
            what = (
                "node and workers are of the installed version"
                if self._rollout.is_upgrade
                else "DNS has the new options"
            )
            self._rollout = None
            self._manager.ready(self._launcher.ready_line())
            logger.info("%s", what)

    # Children

    def _reap(self) -> None:
        """Collect every process that has ended, ours or handed to us as PID 1."""
        while True:
            try:
                pid, status = os.waitpid(-1, os.WNOHANG)
            except ChildProcessError:
                return
            if pid == 0:
                return
            code = os.waitstatus_to_exitcode(status)
            if self._preflight is not None and self._preflight.pid == pid:
                self._on_preflight_exit(code)
            child = self._children.find(pid)
            if child is not None:
                self._on_child_exit(child, code)

    def _on_child_exit(self, child: Child, status: int) -> None:
        now = time.monotonic()
        family = self._children
        if child in family.retiring:
            del family.retiring[child]
            child.on_exit(status, now, restart=False)
            family.notify_node()
            return
        if child is family.node:
            family.on_node_exit()
            if self._phase == "running" and status == 2:
                self._fail(2, "the node process refused its configuration")
        delay = child.on_exit(status, now, restart=self._phase == "running")
        if delay is not None:
            how = signal.Signals(-status).name if status < 0 else f"exit code {status}"
            level = logging.ERROR if status else logging.INFO  # 0: it was told to
            logger.log(level, "%s ended (%s); starting it again in %.1f s", child.name, how, delay)
            if child is family.node:
                self._manager.status(f"the node process ended ({how}) and is started again; DNS goes on")
            family.notify_node()
        if child is family.node and self._phase == "draining":
            self._stop_workers()

    def _on_message(self, message: dict[str, Any]) -> None:
        """A word of the node process."""
        if "waiting" in message:
            self._waiting = message["waiting"]
        if message.get("ready"):
            self._manager.status(self._launcher.ready_line())
            if not self._children.ready:
                self._children.ready = True
                self._announce_ready()
        if "fatal" in message and self._phase == "running":
            self._fail(message["fatal"]["exit"], message["fatal"]["text"])

    def _announce_ready(self) -> None:
        """The one line of stdout. A reader that has gone must not stop the node."""
        line = self._launcher.ready_line()
        logger.info("%s", line)
        self._manager.ready(line)
        with contextlib.suppress(OSError):
            print(line, flush=True)
