"""Track one engine's containers, and pass the registrations that they should have (claims) to the reconciler.

The watcher has three sources: engine events, periodic resyncs that list and inspect all containers, and pidfds. An
event only triggers an inspection. Inspections are numbered, so that an older result never overwrites a newer one.

The kernel is authoritative about exits. Once a container's process has exited, that incarnation (one run of the
container) is dead even if the engine reports it as running. While the engine is unavailable, containers keep their last
known state and pidfds still report exits. Pidfds are used only once the engine's pids are known to be valid here
(:mod:`discovery.containers.linux.pidfd`).

A container *drains* from its stop signal until it exits. An exit is *planned* if it was requested or its code is clean;
any other exit counts as a crash.
"""

from __future__ import annotations

import asyncio
import contextlib
import itertools
import logging
import math
import random
import signal
from collections.abc import Callable, Collection, Iterator, Mapping, Sequence
from functools import partial
from typing import Final, NamedTuple

from discovery.containers.linux import pidfd
from discovery.containers.model import selection
from discovery.containers.model.container import Container
from discovery.containers.model.desired import Claim, Key, Options, desired_state
from discovery.containers.tracker.checker import ClaimChecker
from discovery.containers.tracker.engine import Engine, EngineUnavailable, Event
from discovery.containers.tracker.name_watcher import NameWatcher
from discovery.containers.tracker.plan import DIED, Cause
from discovery.containers.tracker.reconciler import CRASHES_MAX, backoff_s
from discovery.containers.tracker.resolver_watcher import ResolverWatcher
from discovery.containers.tracker.sink import ClaimSink
from discovery.containers.tracker.tasks import TrackerTasks
from discovery.containers.tracker.telemetry import ID_TAKEN, INVALID_LABELS, REJECTED_BY_REGISTRY, Telemetry
from discovery.errors import FieldError
from discovery.retry.backoff import retry_delay_s
from discovery.system.tasks import wait_for_event
from discovery.traffic.removals import CLEAN_EXIT_CODES, STOP_REQUESTED

logger: Final = logging.getLogger(__name__)

RESYNC_INTERVAL_S: Final = 60.0
PING_INTERVAL_S: Final = 5.0
SUBSCRIBE_WAIT_S: Final = 1.0  # how long the first resync waits for the event stream to be established
CONCURRENT_INSPECTIONS_MAX: Final = 6
INSPECT_RETRY_S: Final = 1.0  # after a failed inspection; doubles with each further failure
HEALTH_POLL_DELAYS_S: Final = (0.0, 0.1, 0.3, 1.0, 3.0, 10.0)  # before each poll for the result of a health check
DRAIN_S_MIN: Final = 60.0  # how long a container drains after a stop signal if it keeps running
EXIT_CODE_TIMEOUT_S: Final = 0.03  # the kernel may not report the exit code until the parent reaps the process
EXIT_STATE_TIMEOUT_S: Final = 0.04  # the longest that a deregistration waits for the engine to report the cause
POLL_S: Final = 0.003
SIGKILL_EXIT_CODE: Final = 128 + signal.SIGKILL
_INSPECT_ACTIONS: Final = frozenset(
    {
        "start", "die", "died", "stop", "restart", "pause", "unpause", "rename", "update", "destroy", "remove", "init",
        "cleanup", "health_status", "network connect", "network disconnect",
    }
)  # fmt: skip

_Incarnation = tuple[str, int]  # see Container.incarnation


class _Watch(NamedTuple):
    """The pidfd of one run of a container."""

    incarnation: _Incarnation
    process: pidfd.ProcessWatch


class _Drain(NamedTuple):
    """A run of a container that got its stop signal, and the event loop time at which its draining ends."""

    incarnation: _Incarnation
    until: float


class EngineWatcher:
    """The watcher of one container engine.

    Attributes:
        listeners: called with a container's ID when it has been inspected or has exited, or with "" after a resync.

    Args:
        url: the URL of the engine's socket.
        tasks: runs the per-container tasks.
        on_resync: called after each full resync.
        observers: follow the project names and the containers' resolvers, if a daemon needs them.
    """

    def __init__(
        self,
        url: str,
        sink: ClaimSink,
        options: Options,
        telemetry: Telemetry,
        tasks: TrackerTasks,
        on_resync: Callable[[], None],
        *,
        observers: Sequence[NameWatcher | ResolverWatcher] = (),
    ) -> None:
        self.engine = Engine(
            url, variables=options.sources.registrator, finds_internal=options.sources.private_projects
        )
        self.running: dict[str, Container] = {}
        self.synced = False
        self.engine_name = ""
        self.listeners: list[Callable[[str], None]] = []

        self._checker = ClaimChecker(sink, options.host, telemetry, tasks)
        self._sink = sink
        self._observers = observers
        self._options = options
        self._telemetry = telemetry
        self._on_resync = on_resync
        self._start_task = partial(tasks.spawn, "watcher")

        self._failures = 0  # consecutive failures of the connection
        self._trusts_pids = False
        self._distrust_logged = False

        self._seen: set[str] = set()  # the containers about which a notice may have been logged
        self._watches: dict[str, _Watch] = {}
        self._claims: dict[str, Sequence[Claim]] = {}
        self._exited: dict[str, _Incarnation] = {}  # as the kernel reported; the engine may not know yet
        self._drains: dict[str, _Drain] = {}
        self._stopped: set[str] = set()  # running containers that the engine has stopped on request
        self._killed: dict[str, None] = {}  # containers whose last run was killed, oldest first
        self._oom: set[str] = set()  # containers whose last run was out of memory

        self._inspecting: set[str] = set()
        self._reinspect: set[str] = set()  # containers that had an event during their inspection
        self._sequence = itertools.count()
        self._last_applied: dict[str, int] = {}  # the sequence number of each container's latest inspection
        self._resync_requested = asyncio.Event()
        self._resync_at = math.inf
        self._incomplete_resyncs = 0  # consecutive resyncs in which an inspection failed

    @property
    def _is_podman(self) -> bool:
        return "podman" in self.engine_name.lower()

    async def run(self) -> None:
        """Watch the engine forever. Reconnect with backoff when it is unavailable."""
        while True:
            try:
                async with self.engine:
                    await self._watch_engine()
                raise EngineUnavailable("the event stream ended")
            except EngineUnavailable as error:
                self._failures += 1
                self._telemetry.engine_status(self.engine.path, False, str(error))
            await asyncio.sleep(backoff_s(self._failures))

    async def _watch_engine(self) -> None:
        """Subscribe to events, resync, then process events until the stream ends. Raises :class:`EngineUnavailable`."""
        self.engine_name = await self.engine.version()
        self._trusts_pids = self.engine.is_socket and pidfd.is_local_engine(self.engine.path)
        self._resync_at = math.inf
        subscribed = asyncio.get_running_loop().create_future()
        reader = asyncio.create_task(self._read_events(subscribed))
        tasks = [reader]
        try:
            await asyncio.wait({subscribed, reader}, timeout=SUBSCRIBE_WAIT_S, return_when=asyncio.FIRST_COMPLETED)
            if not subscribed.done():
                if reader.done():
                    reader.result()  # raises the reason
                    return
                # List without the stream, and again once it is established, to cover the changes in between.
                subscribed.add_done_callback(lambda _: self._resync_requested.set())
                await self.engine.ping()

            tasks.append(asyncio.create_task(self._ping_and_resync()))
            await self._resync(first=True)
            self._telemetry.engine_status(self.engine.path, True, self.engine_name)
            self._failures = 0

            for observer in self._observers:
                tasks.append(asyncio.create_task(observer.run(self.engine, is_podman=self._is_podman)))
            done, _ = await asyncio.wait(tasks, return_when=asyncio.FIRST_COMPLETED)
            for task in done:
                task.result()
        finally:
            for task in tasks:
                task.cancel()
            await asyncio.gather(*tasks, return_exceptions=True)

    async def _read_events(self, subscribed: asyncio.Future[None]) -> None:
        async with self.engine.events() as events:
            subscribed.set_result(None)
            async for event in events:
                self._telemetry.engine_event(self.engine.path)
                self._on_event(event)
                for observer in self._observers:
                    observer.on_event(event)

    async def _ping_and_resync(self) -> None:
        """Ping the engine regularly, and resync when a resync is due or requested."""
        loop = asyncio.get_running_loop()
        while True:
            until_resync_s = max(0.0, self._resync_at - loop.time())
            is_requested = await wait_for_event(self._resync_requested, min(PING_INTERVAL_S, until_resync_s))
            if is_requested:
                await asyncio.sleep(INSPECT_RETRY_S)
                self._resync_at = loop.time()
            if loop.time() < self._resync_at:
                await self.engine.ping()
            else:
                await self._resync()

    # Events

    def _on_event(self, event: Event) -> None:
        action, _, _ = event.action.partition(":")  # as in "health_status: healthy"
        if action in _INSPECT_ACTIONS:
            # A container that shares this one's network has its addresses, but gets no event when they change.
            for guest in self.running.values():
                if event.id in guest.network_owners:
                    self._schedule_inspection(guest.id)
        self._follow_stop(action, event)

        container = self.running.get(event.id)
        is_tracked = container is not None or event.id in self._inspecting
        if not is_tracked:
            if event.attributes is None:
                return
            if not selection.is_candidate(event.attributes, self._options.sources):
                if action == "start":
                    name = event.attributes.get("name", event.id[:12])
                    self._skip_unlabeled(event.id, name, event.attributes)
                return

        if action == "oom":
            self._oom.add(event.id)
        elif action == "kill" and container is not None:
            # The engine reports every signal as "kill", including a SIGHUP that only reloads the configuration.
            if event.signal in (container.stop_signal, signal.SIGTERM):
                self._start_draining(container)
        elif action == "exec_died" and (container is None or container.health):
            self._start_task(self._poll_health_result(event))
        elif action in _INSPECT_ACTIONS:
            self._schedule_inspection(event.id)

    def _start_draining(self, container: Container) -> None:
        until = asyncio.get_running_loop().time() + max(DRAIN_S_MIN, container.stop_timeout_s)
        self._drains[container.id] = _Drain(container.incarnation, until)
        self._update_claims(container)

    def _is_draining(self, container: Container, grace_s: float = 0.0) -> bool:
        """Return whether this run of the container is draining, or was until less than ``grace_s`` ago."""
        drain = self._drains.get(container.id)
        if drain is None or drain.incarnation != container.incarnation:
            return False
        return asyncio.get_running_loop().time() < drain.until + grace_s

    def _follow_stop(self, action: str, event: Event) -> None:
        """Find out whether an exit was requested. Often the engine tells only afterward."""
        id = event.id
        if action == "start":
            self._stopped.discard(id)
            self._killed.pop(id, None)
        elif action == "stop":
            self._on_planned_stop(id)
        elif action == "kill" and event.signal in (signal.SIGKILL, 0):  # Podman names no signal
            self._note_kill(id)
        elif action in ("destroy", "remove") and id in self._killed:  # `rm --force`
            del self._killed[id]
            if id not in self._oom:  # `run --rm` also removes a container that the kernel has killed
                self._on_planned_stop(id)
        elif self._is_podman:
            self._follow_podman_stop(action, event)

    def _follow_podman_stop(self, action: str, event: Event) -> None:
        id = event.id
        if action == "restart" and id in self._watches:
            # The process still runs, so this is `podman restart`. A restart policy acts only after the exit.
            self._on_planned_stop(id)
        elif action in ("die", "died") and id in self._seen and id not in self._killed:
            # Podman sends no event if a stop ends with SIGKILL. After `podman kill`, it would claim a stop too.
            self._start_task(self._ask_podman_about_stop(id))
            exit_code = (event.attributes or {}).get("containerExitCode")
            if exit_code == str(SIGKILL_EXIT_CODE):
                self._note_kill(id)

    def _note_kill(self, id: str) -> None:
        self._killed[id] = None
        if len(self._killed) > CRASHES_MAX:
            oldest = next(iter(self._killed))
            del self._killed[oldest]

    async def _ask_podman_about_stop(self, id: str) -> None:
        with self._resync_on_error(id):
            if await self.engine.was_stopped_by_user(id):
                self._on_planned_stop(id)

    def _on_planned_stop(self, id: str) -> None:
        if id in self.running:
            self._stopped.add(id)
        else:  # the exit may already have been reported as a crash
            self._start_task(self._sink.report_stop(id))

    def _skip_unlabeled(self, id: str, name: str, labels: Mapping[str, str]) -> None:
        self._seen.add(id)
        self._telemetry.container_skipped(id, name, selection.unlabeled_reason(labels))

    # Inspection

    def _schedule_inspection(self, id: str) -> None:
        """Inspect a container in the background. If an inspection is in flight, inspect again after it."""
        if id in self._inspecting:
            self._reinspect.add(id)
        else:
            self._inspecting.add(id)
            self._start_task(self._inspect_until_stable(id))

    async def _inspect_until_stable(self, id: str) -> None:
        try:
            with self._resync_on_error(id):
                while True:
                    self._reinspect.discard(id)
                    await self._inspect(id)
                    if id not in self._reinspect:
                        return
        finally:
            self._inspecting.discard(id)

    async def _poll_health_result(self, check: Event) -> None:
        """Poll until the result of a finished health check is available.

        Podman before 4.7 emits the events for a health check before it writes the result, and emits none afterward.
        Every command run in the container ends with the same ``exec_died`` event, so some polls find no new result.
        """
        with self._resync_on_error(check.id):
            for delay_s in HEALTH_POLL_DELAYS_S:
                await asyncio.sleep(delay_s)
                await self._inspect(check.id)
                container = self.running.get(check.id)
                if container is None or not container.health or container.checked_at >= check.at:
                    return

    @contextlib.contextmanager
    def _resync_on_error(self, id: str) -> Iterator[None]:
        """Request a resync if the inspection in the block fails."""
        try:
            yield
        except EngineUnavailable as error:
            logger.debug("cannot inspect container %s: %s", id[:12], error)
            self._resync_requested.set()

    async def _inspect(self, id: str) -> None:
        sequence = next(self._sequence)
        container = await self.engine.inspect(id)
        if sequence < self._last_applied.get(id, -1):
            return
        self._last_applied[id] = sequence
        if container is None or not container.alive:
            self._on_not_running(id, container)
        elif self._exited.get(id) != container.incarnation:
            self._on_running(container)

    async def _inspect_limited(self, id: str, slots: asyncio.Semaphore) -> bool:
        """Inspect a container during a resync, and return whether the inspection succeeded.

        The semaphore leaves connections free for inspections that events trigger.
        """
        async with slots:
            try:
                await self._inspect(id)
            except EngineUnavailable as error:
                logger.warning("cannot inspect container %s, keeping its last known state: %s", id[:12], error)
                return False
            return True

    async def _list_candidates(self) -> set[str]:
        """Return the ids of the containers that may be running and providing a service."""
        seen = set(self._seen)  # a container that appears during the request may be missing from the list
        listed = await self.engine.list_containers()
        for id in seen - {entry.id for entry in listed}:
            self._seen.discard(id)
            self._telemetry.forget_notices(id)
        ids = set()
        for entry in listed:
            if not entry.active:
                continue
            if selection.is_candidate(entry.labels, self._options.sources):
                ids.add(entry.id)
            else:
                self._skip_unlabeled(entry.id, entry.name, entry.labels)
        return ids

    async def _probe_pids(self, ids: Collection[str]) -> None:
        """Test a few containers' pids first, so that a container without a process is not registered meanwhile."""

        async def probe(id: str) -> None:
            with contextlib.suppress(EngineUnavailable):
                container = await self.engine.inspect(id)
                if container is not None and container.alive:
                    self._test_pid(container)

        await asyncio.gather(*map(probe, itertools.islice(ids, CONCURRENT_INSPECTIONS_MAX)))

    async def _resync(self, *, first: bool = False) -> None:
        """Inspect every listed or known container. Raises :class:`EngineUnavailable`.

        Args:
            first: whether this is the first resync of a connection.
        """
        self._resync_requested.clear()
        slots = asyncio.Semaphore(CONCURRENT_INSPECTIONS_MAX)
        known_ids = set(self.running)
        ids = await self._list_candidates()
        if first and not self._trusts_pids:
            await self._probe_pids(ids)
        succeeded = await asyncio.gather(*(self._inspect_limited(id, slots) for id in ids | known_ids))
        if all(succeeded):
            self._incomplete_resyncs = 0
        else:
            self._incomplete_resyncs += 1
            await self.engine.ping()  # one failed inspection is not a reason to disconnect

        present = ids | self.running.keys()
        for table in (self._exited, self._last_applied, self._drains):
            for id in table.keys() - present:
                del table[id]
        self._oom &= ids | self._seen

        self._resync_at = asyncio.get_running_loop().time() + self._resync_delay_s()
        self.synced = True
        self._report_resync()

    def _report_resync(self) -> None:
        unwatched = len(self.running.keys() - self._watches.keys())
        if unwatched and not self._trusts_pids and not self._distrust_logged:
            self._distrust_logged = True
            logger.info(
                "cannot see the containers' processes, so exits are detected only through the engine's events; "
                "run the tracker in the engine's PID namespace to detect them sooner",
                extra={"engine": self.engine.path},
            )
        self._telemetry.resynced(self.engine.path, len(self.running), unwatched)
        self._on_resync()
        self._notify("")

    def _notify(self, id: str) -> None:
        for listener in self.listeners:
            listener(id)

    def _resync_delay_s(self) -> float:
        """Return the seconds until the next resync."""
        delay_s = RESYNC_INTERVAL_S
        if self._incomplete_resyncs:
            delay_s = retry_delay_s(self._incomplete_resyncs, RESYNC_INTERVAL_S, min_s=INSPECT_RETRY_S)
        return delay_s * random.uniform(0.8, 1.0)  # noqa: S311 -- not used for security

    # Starts and exits

    def _test_pid(self, container: Container) -> None:
        """Start to trust the engine's pids if this container's pid is valid here."""
        if not self._trusts_pids and pidfd.is_in_container_cgroup(container.pid, container.id):
            self._trusts_pids = True
            unwatched = self.running.keys() - self._watches.keys()
            if unwatched:
                self._resync_requested.set()  # opens their pidfds

    def _on_running(self, container: Container) -> None:
        self._test_pid(container)
        self._exited.pop(container.id, None)
        watch = self._watches.get(container.id)
        if watch is None or watch.incarnation != container.incarnation:
            self._oom.discard(container.id)
            self._close_watch(container.id)
            if self._trusts_pids and not self._watch_process(container):
                self._on_not_running(container.id, None)
                return
        self.running[container.id] = container
        self._update_claims(container)

    def _watch_process(self, container: Container) -> bool:
        """Open a pidfd for the container's process. Return False if the process has already exited.

        The pid may have been reused since the inspection, so the container is inspected again once the pidfd is open.
        """
        try:
            if pidfd.is_pid_reused(container.pid, container.id, container.started_at):
                raise pidfd.ProcessGone
            watch = pidfd.ProcessWatch(container.pid, lambda: self._on_process_exit(container))
        except pidfd.ProcessGone:
            self._exited[container.id] = container.incarnation
            self._telemetry.container_died(
                self.engine.path, "kernel", container.name, "process is gone, but the engine reports it as running"
            )
            return False
        except OSError as error:
            logger.warning(
                "cannot watch process %d of container %s, relying on engine events: %s",
                container.pid,
                container.name,
                error,
            )
            return True
        self._watches[container.id] = _Watch(container.incarnation, watch)
        self._schedule_inspection(container.id)
        return True

    def _close_watch(self, id: str) -> None:
        watch = self._watches.pop(id, None)
        if watch is not None:
            watch.process.close()

    def _update_claims(self, container: Container) -> None:
        desired = desired_state(container, self._options, stopping=self._is_draining(container))
        self._seen.add(container.id)
        if desired.skipped:
            self._telemetry.container_skipped(container.id, container.name, desired.skipped)
        for warning in desired.warnings:
            self._telemetry.container_warning(container.id, container.name, warning)
        errors = tuple(map(_format_error, desired.errors))
        if errors:
            self._telemetry.report_refusal(container.id, container.name, INVALID_LABELS, *errors)
        else:
            self._telemetry.clear_refusals(container.id, INVALID_LABELS)
        detail = "; ".join(errors) if errors else desired.skipped
        self._claims[container.id] = desired.claims
        self._checker.set_claims(container.id, desired.claims, Cause(detail=detail))
        self._notify(container.id)

    def _on_not_running(self, id: str, inspection: Container | None) -> None:
        """Handle a container that the engine reports as stopped or missing."""
        container = self.running.pop(id, None)
        self._close_watch(id)
        if container is None:
            return
        code = None
        oom = id in self._oom
        if inspection is not None:
            code = inspection.exit_code
            oom = oom or inspection.oom_killed
        self._deregister(container, "engine", code, oom=oom)

    def _on_process_exit(self, container: Container) -> None:
        """Handle a process exit reported by the pidfd."""
        self._exited[container.id] = container.incarnation
        watch = self._watches.pop(container.id)
        self._start_task(self._handle_exit(container, watch.process))

    async def _handle_exit(self, container: Container, watch: pidfd.ProcessWatch) -> None:
        """Wait briefly for the exit status, then deregister the container unless an engine event already did."""
        code, oom = await self._exit_status(container, watch)
        # The container may have restarted during the wait, and its new run must stay registered.
        current = self.running.get(container.id)
        if current is not None and current.incarnation == container.incarnation:
            del self.running[container.id]
            self._deregister(current, "kernel", code, oom=oom)

    async def _exit_status(self, container: Container, watch: pidfd.ProcessWatch) -> tuple[int | None, bool]:
        """Return the exit code, if known, and whether memory ran out. Ask the engine only if the kernel cannot tell."""
        with contextlib.closing(watch):
            oom_kills = watch.oom_kills.count()  # None if the cgroup cannot be read
            code = await _wait_for_exit_code(watch)
        if not _may_be_oom_kill(code):
            return code, False
        oom = bool(oom_kills) or container.id in self._oom
        is_cause_known = oom or oom_kills is not None
        if code is not None and is_cause_known:
            return code, oom

        inspection = await self._wait_for_exit_state(container)
        if inspection is not None:
            oom = oom or inspection.oom_killed
            if code is None:
                code = inspection.exit_code
        if _may_be_oom_kill(code) and container.id in self._oom:  # the "oom" event may have arrived in the meantime
            oom = True
        return code, oom

    async def _wait_for_exit_state(self, container: Container) -> Container | None:
        """Poll the engine until it reports the container as stopped. Return ``None`` on timeout or error."""
        try:
            async with asyncio.timeout(EXIT_STATE_TIMEOUT_S):
                while (inspection := await self.engine.inspect(container.id)) is not None:
                    if inspection.started_at != container.started_at:  # it has restarted
                        return None
                    if not inspection.alive:
                        return inspection
                    await asyncio.sleep(POLL_S)
        except (TimeoutError, EngineUnavailable):
            pass
        return None

    def _deregister(self, container: Container, source: str, code: int | None, *, oom: bool) -> None:
        if oom:
            self._oom.add(container.id)  # so that its removal is not taken for a planned stop
        # The engine kills a container only after its stop timeout, which can be when its draining has just ended.
        was_stopped = container.id in self._stopped or self._is_draining(container, grace_s=DRAIN_S_MIN)
        self._drains.pop(container.id, None)
        self._claims.pop(container.id, None)
        self._stopped.discard(container.id)

        is_clean = code in CLEAN_EXIT_CODES
        detail = container.describe_exit(code, oom=oom)
        if was_stopped and not is_clean:
            detail += STOP_REQUESTED
        self._telemetry.container_died(self.engine.path, source, container.name, detail)
        self._telemetry.clear_refusals(container.id, INVALID_LABELS, ID_TAKEN, REJECTED_BY_REGISTRY)
        self._checker.set_claims(container.id, (), Cause(DIED, detail, planned=was_stopped or is_clean))
        self._notify(container.id)

    def visible(self) -> Iterator[tuple[int, Sequence[Claim]]]:
        """Yield the pid and the claims of each registered container whose pid is valid here."""
        for id, container in self.running.items():
            if id in self._watches and self._claims.get(id):
                yield container.pid, self._claims[id]

    def failing(self) -> Iterator[Key]:
        """Yield the instances whose last probe has failed."""
        return self._checker.failing()

    def has_exited(self, container: Container) -> bool:
        """Return whether the kernel has reported the exit of a container that may still be in ``running``."""
        return self._exited.get(container.id) == container.incarnation

    async def is_running(self, id: str) -> bool:
        """Return whether a container may be running. That includes the case that the engine cannot be asked."""
        try:
            container = await self.engine.inspect(id)
        except EngineUnavailable:
            return True
        return container is not None and container.alive

    def close(self) -> None:
        """Close all pidfds."""
        for watch in self._watches.values():
            watch.process.close()


def _format_error(error: FieldError) -> str:
    text = f"{error.field} {error.rule}"
    if error.value not in (None, ""):
        text += f" (got {error.value!r})"
    return text


def _may_be_oom_kill(code: int | None) -> bool:
    """Return whether an exit code is unknown or that of SIGKILL, which the kernel sends when memory runs out."""
    return code in (None, SIGKILL_EXIT_CODE)


async def _wait_for_exit_code(watch: pidfd.ProcessWatch) -> int | None:
    """Return the exit code, or ``None`` if the kernel does not report it in time."""
    for _ in range(round(EXIT_CODE_TIMEOUT_S / POLL_S)):
        code = pidfd.exit_code(watch.fd)
        if code is not None:
            return code
        await asyncio.sleep(POLL_S)
    return None
