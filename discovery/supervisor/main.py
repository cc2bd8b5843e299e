"""The parent process of ``discovery serve``: it holds the listening sockets and restarts the node and the DNS workers.

This module decides when to start, stop or replace a child, and when to give up. :mod:`discovery.supervisor.children`
tracks the processes.

The supervisor must not fail, so it is minimal: a ``select`` loop over a signal pipe and the control channel, and no
asyncio, HTTP, Raft or registry. Threads write its files and its log. It reaps orphans, so it can be PID 1 of a
container. If it dies, the kernel kills its children (:func:`discovery.base.system.process.die_with_parent`).

SIGTERM shuts down gracefully, SIGUSR2 upgrades to the installed version (:mod:`discovery.supervisor.upgrade`), and
SIGHUP reloads the certificates and the configuration (:mod:`discovery.base.config.reload`). The node process asks for a
reload of the hosts and zone files when they change. It watches them so that a hung file system cannot stop this loop.
"""

import contextlib
import logging
import math
import os
import selectors
import signal
import socket
import time
from collections.abc import Sequence
from functools import partial
from pathlib import Path
from typing import Any, Final

import msgspec
from msgspec.structs import replace

from discovery import __version__
from discovery.base.config.schema import Config
from discovery.base.errors import ConfigError
from discovery.base.system import log, log_file, process, sd_notify, syscalls
from discovery.base.system.disk_thread import DiskThread
from discovery.base.system.loop_lag import LoopLag
from discovery.supervisor import launch, parked, upgrade, upgrade_status, watchdog
from discovery.supervisor.child import Child, describe_exit
from discovery.supervisor.children import Children
from discovery.supervisor.config_reader import ConfigReader, Reading, Reread, Sources
from discovery.supervisor.sockets import Sockets, adopt, effective_config, keep_configured, open_sockets

logger: Final = logging.getLogger(__name__)

SIGNALS: Final = (signal.SIGTERM, signal.SIGINT, signal.SIGHUP, signal.SIGUSR2, signal.SIGCHLD)
LAG_INTERVAL_S: Final = 1.0  # a shorter stall can pass between two timers, and is not measured
REPORT_INTERVAL_S: Final = 3.0
START_WAIT_S: Final = 10.0  # how long a node that cannot serve DNS may hold up the boot, once it has read its disk
DRAIN_TIMEOUT_S: Final = 20.0  # for the leadership transfer and requests in flight
HELPER_STOP_S: Final = 8.0  # at shutdown, the node serves a container tracker that adopts or renews leases this long
STOP_TIMEOUT_S: Final = 3.0  # for workers, and after a second signal
LEFT_EXIT_CODE: Final = 3  # the units restart the daemon after any other exit, and an edge would then join again
FORCE_STOP_AFTER_S: Final = 0.3  # a terminal and a process manager may both forward the same Ctrl-C


class Startup(msgspec.Struct, frozen=True):
    """What :mod:`discovery.supervisor.start` has prepared for the supervisor.

    Args:
        config: the initial configuration.
        sources: where a reload reads it again.
        handover: the state from before an upgrade, or ``None`` at the first start.
        directory: holds the feed socket and the static records.
        cookie_secret: for the DNS workers.
        records: the static DNS records, or why they could not be read.
        name: the name of the process.
    """

    config: Config
    sources: Sources | None
    handover: upgrade.Handover | None
    directory: process.PrivateDirectory
    cookie_secret: bytes
    records: Reading
    name: bytes


def read_startup(fd: int) -> Startup:
    """Read and close the file that :mod:`discovery.supervisor.start` has left open."""
    with open(fd, "rb") as file:
        return msgspec.msgpack.decode(file.read(), type=Startup)


def run(startup: Startup) -> int:
    """Run a node or an edge until it is stopped.

    Returns:
        The exit code: 0 after SIGTERM or SIGINT, 1 after a fatal error, 2 for a configuration error. Under a service
        manager, :data:`LEFT_EXIT_CODE` after a client has made the host leave.
    """
    config = startup.config
    handover = startup.handover
    directory = startup.directory
    process.set_name(startup.name)
    log.setup(config.log.format, config.log.level, process="supervisor")
    process.raise_file_limit()
    os.set_inheritable(directory.fd, False)
    with process.signal_pipe(SIGNALS) as signals, contextlib.ExitStack() as undo:
        undo.callback(directory.remove)
        inherited = keep_configured(parked.inherit(), config)
        try:
            sockets = open_sockets(config, inherited) if handover is None else adopt(handover.listeners(), config)
            undo.callback(sockets.close)
            launcher = _create_launcher(startup, sockets)
        except ConfigError as error:
            logger.error("cannot start the daemon: %s", error.detail)
            return 2
        launcher.parked_udp = [sock for sock in inherited if sock.type == socket.SOCK_DGRAM]
        return Supervisor(launcher, signals, directory.fd, handover, startup.sources, startup.records.contents).run()


def _create_launcher(startup: Startup, sockets: Sockets) -> launch.Launcher:
    """Return a launcher that has the static records. Raises ConfigError, but not after an upgrade."""
    config = effective_config(sockets.addresses(), startup.config)
    file = startup.sources.file if startup.sources else None
    launcher = launch.Launcher(config, sockets, Path(startup.directory.path), startup.cookie_secret, file)
    try:
        if startup.records.error:
            raise ConfigError(startup.records.error)
        launcher.save_static_records(startup.records.static_records)
        launcher.save_versions(startup.records.versions)
    except ConfigError as error:
        if startup.handover is None:
            raise
        logger.error("cannot load the static DNS records; reload the configuration", extra={"error": error.detail})
    return launcher


class Supervisor:
    """The main loop. Its phase goes from running to draining (the node exits) to stopping (the workers exit).

    Args:
        launcher: builds the children's command lines.
        signals: delivers signal numbers.
        directory_fd: holds the lock on the private directory.
        handover: the state from before a re-execution, or ``None`` at the first start.
        sources: where a reload reads the configuration again.
        contents: the last valid content of the hosts and zone files (:attr:`Reading.contents`).
    """

    def __init__(
        self,
        launcher: launch.Launcher,
        signals: socket.socket,
        directory_fd: int,
        handover: upgrade.Handover | None,
        sources: Sources | None,
        contents: bytes = b"",
    ) -> None:
        self._contents = contents
        self._sources = sources
        self._reload_requested = self._workers_outdated = self._helpers_outdated = False
        self._reread: Reread | None = None
        self._reader: ConfigReader | None = None
        self._launcher = launcher
        self._signals = signals
        self._directory_fd = directory_fd
        self._selector = selectors.DefaultSelector()
        self._selector.register(signals, selectors.EVENT_READ, self._on_signals)
        self._children = Children(launcher, self._selector, self._on_message)
        self._notifier = sd_notify.Notifier()
        self._watchdog = watchdog.Watchdog(self._notifier, self._unresponsive, time.monotonic())
        self._progress = upgrade_status.ProgressWriter(
            launcher.directory, __version__, handover.counts if handover else (0, 0, 0)
        )
        self._preflight: upgrade.Preflight | None = None
        self._rollout: upgrade.Rollout | None = None
        self._lag = LoopLag()
        self._lag_due = time.monotonic()
        self._rotation = DiskThread("log rotation")
        self._phase = "running"
        self._deadline: float | None = None
        self._stop_node_at: float | None = None
        self._force_stop_from = self._linger_until = 0.0
        self._exit_code = 0
        self._waiting = "the node process to start"
        self._report_at = time.monotonic() + REPORT_INTERVAL_S
        self._start_ends_at = math.inf  # from then on, the service manager is told that the daemon has started
        if handover is not None:
            logger.info("re-executed as the installed version; replacing the node process and workers")
            self._rollout = self._children.resume(handover)
        else:
            self._notifier.starting(self._waiting)

    def run(self) -> int:
        """Supervise the children until all have exited, and return the exit code."""
        try:
            while not self._finished():
                self._advance_rollout()
                with process.blocked(signal.SIGHUP):  # for the children, because `systemctl kill` signals them too
                    self._reload()
                    self._children.start_due(time.monotonic())
                self._progress.write(self._preflight, self._rollout, self._children.node, self._children.workers)
                for key, _ in self._selector.select(self._timeout_s()):
                    key.data()
                self._reap()
                self._stop_node_after_helpers()
                self._finish_drain()
                self._enforce_deadline()
                self._children.udp_keeper.expire(time.monotonic())
                self._publish_metrics()
                self._watchdog.poll(time.monotonic())
                self._report_waiting()
                self._rotate_log()
        finally:
            self._kill_all()
            self._children.udp_keeper.release()
            self._selector.close()
        return self._exit_code

    def _finished(self) -> bool:
        return self._phase == "stopping" and not self._children.running()

    def _publish_metrics(self) -> None:
        now = time.monotonic()
        self._lag.note(self._lag_due, now)
        self._lag_due = now + LAG_INTERVAL_S
        self._launcher.liveness.publish(self._lag.seconds, log.queue.dropped)

    def _rotate_log(self) -> None:
        with contextlib.suppress(TimeoutError):
            self._rotation.run(partial(log_file.rotate_if_full, Path(self._launcher.config.data_dir)))

    # Timers

    def _timeout_s(self) -> float:
        deadlines = [self._watchdog.due, self._lag_due]
        deadlines += [child.due for child in self._children.all() if child.due is not None]
        deadlines += [
            at for at in (self._deadline, self._stop_node_at, self._children.udp_keeper.deadline) if at is not None
        ]
        deadlines += [
            at for step in (self._preflight, self._rollout) if step is not None and (at := step.deadline()) is not None
        ]
        deadlines += [] if self._children.ready else [self._report_at]
        return max(0.0, min(deadlines) - time.monotonic())

    def _enforce_deadline(self) -> None:
        """Kill the children that did not exit by the deadline."""
        if self._deadline is None or time.monotonic() < self._deadline:
            return
        self._deadline = None
        for child in (self._children.node,) if self._phase == "draining" else self._children.all():
            if child.popen is not None:
                logger.warning("%s did not exit in time, killing it", child.name)
                child.signal(signal.SIGKILL)

    def _unresponsive(self, now: float) -> Sequence[Child]:
        """Return the hung children. During shutdown, the deadline applies instead."""
        return self._children.unresponsive(now) if self._phase == "running" else ()

    def _report_waiting(self) -> None:
        """Log what the node is waiting for every few seconds, until it is ready.

        The host's boot waits for the service manager's start job, so that must end even if no other host ever responds.
        """
        now = time.monotonic()
        if self._children.ready or self._phase != "running" or now < self._report_at:
            return
        self._report_at = now + REPORT_INTERVAL_S
        logger.info("not ready yet: waiting for %s", self._waiting)
        if now < self._start_ends_at:
            self._notifier.starting(self._waiting)
        else:
            self._notifier.ready(f"waiting for {self._waiting}")

    def _end_start_within(self, delay_s: float) -> None:
        self._start_ends_at = min(self._start_ends_at, time.monotonic() + delay_s)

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
        """Drain on the first signal. Stop immediately on a second one, unless it is a duplicate of the first."""
        now = time.monotonic()
        if self._phase == "running":
            self._force_stop_from = now + FORCE_STOP_AFTER_S
            logger.info("%s: draining", number.name)
            self._notifier.stopping()
            self._drain()
        elif now >= self._force_stop_from:
            logger.info("received %s during shutdown: stopping immediately", number.name)
            self._children.node.signal(signal.SIGKILL)
            self._stop_workers()

    def _drain(self) -> None:
        """Stop the helpers and then the node, while the workers keep serving DNS."""
        self._phase = "draining"
        self._deadline = time.monotonic() + DRAIN_TIMEOUT_S
        self._cancel_reading()
        self._children.cancel_successors()
        for child in self._children.all():
            child.due = None
        self._children.is_stopping = True
        self._children.notify_node()
        for helper in self._children.helpers:
            helper.signal(signal.SIGTERM)
        self._stop_node_at = time.monotonic() + HELPER_STOP_S
        self._linger_until = time.monotonic() + self._launcher.config.dns.linger
        self._finish_drain()

    def _finish_drain(self) -> None:
        """Stop the workers once the node has exited and ``dns.linger`` has passed."""
        if self._phase != "draining" or self._children.node.popen is not None:
            return
        self._deadline = self._linger_until
        if time.monotonic() >= self._linger_until:
            # Containers may have no other name server. Other clients fail over sooner if the port is closed.
            if self._launcher.config.containers.engines:
                parked.park(self._notifier, self._launcher.sockets.dns)
            self._stop_workers()

    def _stop_node_after_helpers(self) -> None:
        """Stop the node once the helpers have exited or had their time. New connections are then refused."""
        if self._stop_node_at is None:
            return
        if time.monotonic() >= self._stop_node_at or not any(helper.popen for helper in self._children.helpers):
            self._stop_node_at = None
            for sock in (*self._launcher.sockets.http, *self._launcher.sockets.raft, *self._launcher.sockets.xds):
                sock.close()
            self._children.node.signal(signal.SIGTERM)

    def _stop_workers(self) -> None:
        self._phase = "stopping"
        self._deadline = time.monotonic() + STOP_TIMEOUT_S
        self._cancel_reading()
        self._children.cancel_successors()
        self._children.udp_keeper.release()
        for child in self._children.all():
            child.due = None
            if child is not self._children.node:
                child.signal(signal.SIGTERM)

    def _fail(self, code: int, text: str) -> None:
        """Stop all children and exit with ``code``."""
        logger.error("fatal error, exiting with code %d: %s", code, text)
        self._exit_code = code
        self._stop_workers()

    def _kill_all(self) -> None:
        """Kill any remaining children, as after an exception in the loop."""
        for child in (*self._children.all(), *([] if self._preflight is None else [self._preflight])):
            if child.popen is not None:
                child.signal(signal.SIGKILL)
                child.popen.wait()
        if self._preflight is not None:
            self._preflight.finish()

    # Reload

    def _reload(self) -> None:
        """Start a pending reload once no upgrade is in progress, and then replace the workers one at a time."""
        upgrading = self._preflight is not None or (self._rollout is not None and self._rollout.is_upgrade)
        if not upgrading and self._reader is None and self._phase == "running":
            self._start_reading()
        if self._workers_outdated and self._rollout is None and self._children.serves_dns:
            self._rollout = self._children.restart_for_reload(helpers=self._helpers_outdated)
            self._workers_outdated = self._helpers_outdated = False

    def _start_reading(self) -> None:
        if self._reload_requested:
            self._reload_requested = False
            self._children.read_at = time.monotonic()
            reread = None
        elif self._reread is not None:  # another reader may have finished since it was requested
            reread = replace(self._reread, contents=self._contents)
            self._reread = None
        else:
            return
        try:
            self._reader = ConfigReader(self._launcher.config, self._sources, reread)
        except OSError as error:
            apply = self._apply_reading if reread is None else self._apply_reread
            apply(Reading(error=f"cannot start a process to read the files: {error}"))

    def _cancel_reading(self) -> None:
        """Stop reading the configuration, and leave the reload pending."""
        if (reader := self._reader) is not None:
            reader.cancel()
            self._reader, self._reread = None, self._reread or reader.reread
            self._reload_requested |= reader.reread is None

    def _fail_reload(self, reason: str) -> None:
        """Keep the configuration. The node process still reloads its certificates."""
        logger.error("SIGHUP: reload failed, keeping the current configuration: %s", reason)
        self._children.reload_error = reason[:1000]
        self._children.notify_node(reload={})

    def _apply_reading(self, reading: Reading) -> None:
        """Switch to the configuration that the reader has loaded."""
        change = reading.change
        if change is None:
            self._fail_reload(reading.error)
            return
        try:
            has_new_records = self._save_records(reading)
        except ConfigError as error:
            self._fail_reload(error.detail)
            return
        if has_new_records:
            change = change.with_new_records()
        self._launcher.config = change.config
        self._children.reload_error = ""
        log.setup(change.config.log.format, change.config.log.level, process="supervisor")
        logger.info("SIGHUP: %s; reloading TLS certificates, if configured", change)
        self._children.notify_node(reload=self._launcher.settings() if change.applied else {})
        self._workers_outdated |= bool(change.applied)
        self._helpers_outdated |= bool(change.applied)

    def _apply_reread(self, reading: Reading) -> None:
        """Switch to the records of changed hosts or zone files. Nothing else is reloaded."""
        if reading.is_outdated:
            return  # the node process reports the newer change too
        try:
            if reading.change is None:
                raise ConfigError(reading.error)
            for path, error in reading.kept:
                logger.warning(
                    "keeping the last valid records of a hosts or zone file", extra={"file": path, "error": error}
                )
            if self._save_records(reading):
                logger.info("a hosts file or zone file has changed; loading the new static DNS records")
                self._children.notify_node(records=self._launcher.settings())
                self._workers_outdated = True
        except ConfigError as error:
            logger.error("cannot reread the hosts and zone files, keeping the current records: %s", error.detail)

    def _save_records(self, reading: Reading) -> bool:
        """Save the static records, and return whether they have changed. Raises ConfigError."""
        if reading.versions != self._launcher.versions:
            for warning in reading.warnings:
                logger.warning("check the configuration", extra={"reason": warning})
        self._launcher.save_versions(reading.versions)
        has_changed = self._launcher.save_static_records(reading.static_records)
        self._contents = reading.contents
        return has_changed

    # Upgrade

    def _on_upgrade(self) -> None:
        """Handle SIGUSR2 by starting the preflight check of the installed version."""
        busy = self._preflight is not None or self._rollout is not None
        if self._phase != "running" or not self._children.ready or busy:
            self._progress.reject("the node is starting, stopping, reloading or already upgrading; try again later")
            return
        self._cancel_reading()
        self._progress.start("SIGUSR2: running the preflight check of the installed version")
        preflight = upgrade.Preflight(self._launcher.sockets.addresses())
        try:
            with process.blocked(signal.SIGHUP):
                preflight.start(time.monotonic())
            self._preflight = preflight
        except OSError as error:
            self._progress.fail(f"cannot start the preflight check: {error}")

    def _on_preflight_exit(self, status: int) -> None:
        assert self._preflight is not None
        reason = self._preflight.finish() or "see the daemon's log"
        self._preflight = None
        if status:
            self._progress.fail(f"the installed version failed its preflight check ({reason})")
        elif self._phase == "running":
            self._reexec()

    def _reexec(self) -> None:
        """Re-execute as the installed version. Signals stay blocked until it can handle them."""
        directory = (self._directory_fd, str(self._launcher.directory))
        handover = self._children.handover(directory, self._progress.counts)
        if handover is None:
            self._progress.fail("the node process is restarting; try again")
            return
        self._notifier.reloading("upgrading to the installed version")
        try:
            with process.blocked(*SIGNALS):
                log.flush()
                upgrade.reexec(handover)
        except OSError as error:
            self._progress.fail(f"cannot execute the installed version: {error}")
            self._notifier.ready(self._launcher.ready_line())

    def _advance_rollout(self) -> None:
        if self._preflight is not None:
            self._preflight.enforce_deadline()
        if self._rollout is None or self._phase != "running":
            return
        # An upgrade waits for a leader, so that the next host's upgrade cannot cost the quorum.
        ready = self._children.node_ready if self._rollout.is_upgrade else self._children.serves_dns
        try:
            self._rollout.step(ready, self._children.serving)
        except upgrade.LoadError as error:
            self._give_up_upgrade(str(error))
            return
        if self._rollout.done:
            event = "upgrade complete" if self._rollout.is_upgrade else "reload complete"
            self._rollout = None
            if self._children.node_ready:
                self._notifier.ready(self._launcher.ready_line())
            logger.info("%s", event)

    def _give_up_upgrade(self, reason: str) -> None:
        self._rollout = None
        self._children.cancel_successors()
        self._children.keep_old_workers()
        self._progress.give_up(reason)
        self._children.upgrade_error = reason
        self._children.notify_node()
        self._notifier.ready(self._launcher.ready_line())

    # Children

    def _reap(self) -> None:
        """Reap all exited processes, including orphans adopted as PID 1."""
        for pid, code in process.reap_children():
            if self._preflight is not None and self._preflight.pid == pid:
                self._on_preflight_exit(code)
            if (reader := self._reader) is not None and reader.pid == pid:
                self._reader = None
                apply = self._apply_reading if reader.reread is None else self._apply_reread
                apply(reader.finish(code))
            child = self._children.find(pid)
            if child is not None:
                self._on_child_exit(child, code)

    def _on_child_exit(self, child: Child, status: int) -> None:
        now = time.monotonic()
        children = self._children
        if child in children.retiring:
            del children.retiring[child]
            children.udp_keeper.on_retired(now)
            child.on_exit(status, now, restart=False)
            children.notify_node()
            return
        if child in children.workers:
            children.udp_keeper.on_exit(now)
        if child is children.node:
            children.on_node_exit()
            self._end_start_within(START_WAIT_S)
            if self._phase == "running" and status == 2:
                self._fail(2, "the node process rejected its configuration")
        delay = child.on_exit(status, now, restart=self._phase == "running")
        if delay is not None:
            cause = describe_exit(status)
            level = logging.ERROR if status else logging.INFO  # 0 means that it was asked to stop
            logger.log(level, "%s exited (%s), restarting it in %.1f s", child.name, cause, delay)
            if child is children.node:
                self._notifier.status(f"the node process exited ({cause}) and is restarting; DNS is still served")
            children.notify_node()
        self._finish_drain()

    def _on_message(self, message: dict[str, Any]) -> None:
        """Handle a control message from the node process."""
        if "waiting" in message:
            self._waiting = message["waiting"]
            self._end_start_within(START_WAIT_S)
        if message.get("dns"):
            self._report_at = self._start_ends_at = time.monotonic()
        if message.get("ready"):
            self._notifier.status(self._launcher.ready_line())
            if not self._children.ready:
                self._children.ready = True
                self._announce_ready()
        if "reread" in message and self._launcher.versions:
            self._reread = Reread(tuple(self._launcher.versions), message["reread"])
        if message.get("left") and self._notifier.has_manager:
            self._exit_code = LEFT_EXIT_CODE
        if "fatal" in message and self._phase == "running":
            self._fail(message["fatal"]["exit"], message["fatal"]["text"])

    def _announce_ready(self) -> None:
        """Print the ready line, the only output on stdout. A closed stdout must not stop the node."""
        line = self._launcher.ready_line()
        logger.info("%s", line)
        self._notifier.ready(line)
        syscalls.release_free_memory()
        with contextlib.suppress(OSError):
            DiskThread("ready line").run(partial(_print_after_log, line))


def _print_after_log(line: str) -> None:
    """Print a line once the log has all that led to it, for those who wait for the one and then read the other."""
    log.flush()
    print(line, flush=True)
