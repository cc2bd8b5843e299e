"""One engine's containers, followed: what its events, its lists and the kernel say, brought to the desk.

An event only says which container to look at. Inspections are numbered, so that an older one never overrules a newer.
The kernel has the last word on death: a container whose process ended is dead, whatever the engine says of that life.
While the engine is away nothing is concluded from its silence; the kernel goes on telling of deaths.
"""

from __future__ import annotations

import asyncio
import contextlib
import itertools
import logging
import math
import random
import signal
from collections.abc import AsyncIterator, Callable, Iterator
from typing import Final

from discovery.containers.agent.engine import Engine, EngineUnavailable, Event
from discovery.containers.agent.plan import DIED, Cause
from discovery.containers.agent.reconciler import Reconciler, backoff_s
from discovery.containers.agent.tasks import BackgroundTasks, wait_for_event
from discovery.containers.agent.telemetry import ID_TAKEN, INVALID_LABELS, REJECTED_BY_REGISTRY, Telemetry
from discovery.containers.linux import pidfd
from discovery.containers.model.container import Container
from discovery.containers.model.desired import Options, desired_state
from discovery.errors import FieldError

logger: Final = logging.getLogger(__name__)

RESYNC_INTERVAL_S: Final = 60.0
PING_INTERVAL_S: Final = 5.0
CONCURRENT_INSPECTIONS_MAX: Final = 6
INSPECT_RETRY_S: Final = 1.0  # after an inspection that failed; twice as long each time it fails again
HEALTH_POLL_DELAYS_S: Final = (0.0, 0.1, 0.3, 1.0, 3.0, 10.0)  # pauses before looks for the result of a health check
DRAIN_S_MIN: Final = 60.0  # for which a container that was told to stop is not ready, if it lives on
EXIT_CODE_TIMEOUT_S: Final = 0.03  # for the kernel to tell how a process ended: its parent may have to ask first
EXIT_STATE_TIMEOUT_S: Final = 0.04  # for the engine to tell more; a death is not held back longer
POLL_S: Final = 0.003
SIGKILL_EXIT_CODE: Final = 128 + signal.SIGKILL
_INSPECT_ACTIONS: Final = frozenset(
    {
        "start", "die", "died", "stop", "restart", "pause", "unpause", "rename", "update", "destroy", "remove", "init",
        "cleanup", "health_status", "network connect", "network disconnect",
    }
)  # fmt: skip


class EngineWatcher:
    """Follows one engine for ever.

    Args:
        url: of the engine's socket.
        tasks: has the tasks of single containers.
        listed: called after each complete look at all containers.
    """

    def __init__(
        self,
        url: str,
        reconciler: Reconciler,
        options: Options,
        telemetry: Telemetry,
        tasks: BackgroundTasks,
        on_resync: Callable[[], None],
    ) -> None:
        self.engine = Engine(url)
        self.running: dict[str, Container] = {}
        self.synced = False
        self._failures = 0
        self._reconciler = reconciler
        self._options = options
        self._telemetry = telemetry
        self._on_resync = on_resync
        self._shares_pid_namespace = False
        self._watches: dict[str, tuple[tuple[str, int], pidfd.ProcessWatch]] = {}
        self._exited: dict[str, tuple[str, int]] = {}  # lives whose end the kernel told, while the engine may not know
        self._stopping: dict[str, tuple[tuple[str, int], float]] = {}
        self._oom: set[str] = set()
        self._start_task = tasks.start
        self._inspecting: set[str] = set()
        self._reinspect: set[str] = set()
        self._sequence = itertools.count()
        self._last_applied: dict[str, int] = {}
        self._resync_requested = asyncio.Event()
        self._resync_at = math.inf
        self._incomplete_resyncs = 0  # lists in a row of which the engine could not tell every container

    async def run(self) -> None:
        """Follow it; a socket that is away or does not answer is tried again with growing pauses."""
        while True:
            try:
                async with self.engine:
                    await self._watch_engine()
                raise EngineUnavailable("the stream of events ended")
            except EngineUnavailable as problem:
                self._failures += 1
                self._telemetry.engine_status(self.engine.path, False, f"is away: {problem}")
            await asyncio.sleep(backoff_s(self._failures))

    async def _watch_engine(self) -> None:
        """Subscribe, look at all, then follow until the stream ends. Raises :class:`EngineUnavailable`."""
        name = await self.engine.version()
        self._shares_pid_namespace = _in_our_pid_namespace(self.engine.path)
        async with self.engine.events() as events:
            self._resync_at = math.inf
            reader = asyncio.create_task(self._read_events(events))
            keeper = asyncio.create_task(self._ping_and_resync())
            try:
                await self._resync()
                self._telemetry.engine_status(
                    self.engine.path, True, f"is followed: {name}{self._pid_namespace_note()}"
                )
                self._failures = 0
                done, _ = await asyncio.wait({reader, keeper}, return_when=asyncio.FIRST_COMPLETED)
                for task in done:
                    task.result()
            finally:
                for task in (reader, keeper):
                    task.cancel()
                await asyncio.gather(reader, keeper, return_exceptions=True)

    def _pid_namespace_note(self) -> str:
        return (
            "" if self._shares_pid_namespace else "; its processes are not ours to see, deaths come by its events alone"
        )

    async def _read_events(self, events: AsyncIterator[Event]) -> None:
        async for event in events:
            self._telemetry.engine_event(self.engine.path)
            self._on_event(event)

    async def _ping_and_resync(self) -> None:
        """Look whether it answers, and from time to time at all containers."""
        loop = asyncio.get_running_loop()
        while True:
            if await wait_for_event(
                self._resync_requested, min(PING_INTERVAL_S, max(0.0, self._resync_at - loop.time()))
            ):
                await asyncio.sleep(INSPECT_RETRY_S)
                self._resync_at = loop.time()
            if loop.time() < self._resync_at:
                await self.engine.ping()
            else:
                await self._resync()

    # Events

    def _on_event(self, event: Event) -> None:
        word = event.action.partition(":")[0]
        known = self.running.get(event.id)
        if known is None and not event.has_labels and event.id not in self._inspecting:
            return
        if word == "oom":
            self._oom.add(event.id)
        elif word == "kill" and known is not None and event.signal in (known.stop_signal, signal.SIGTERM):
            until = asyncio.get_running_loop().time() + max(DRAIN_S_MIN, known.stop_timeout_s)
            self._stopping[event.id] = (known.incarnation, until)
            self._update_claims(known)
        elif word == "exec_died" and (known is None or known.health):
            self._start_task(self._poll_health_result(event))
        elif word in _INSPECT_ACTIONS:
            self._schedule_inspection(event.id)

    # Looking

    def _schedule_inspection(self, id: str) -> None:
        """Inspect a container soon; when that is under way, once more after it."""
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
        """Look until the result of a health check that has ended is there.

        Podman before 4.7 says that one runs and that it has ended, then writes its result, and says no more of it. Its
        word for the end is that of every command in the container: one that was no check is looked after in vain.
        """
        with self._resync_on_error(check.id):
            for pause_s in HEALTH_POLL_DELAYS_S:
                await asyncio.sleep(pause_s)
                await self._inspect(check.id)
                known = self.running.get(check.id)
                if known is None or not known.health or known.checked_at >= check.at:
                    return

    @contextlib.contextmanager
    def _resync_on_error(self, id: str) -> Iterator[None]:
        """What cannot be inspected now is looked at soon, with all others."""
        try:
            yield
        except EngineUnavailable as problem:
            logger.debug("cannot inspect %s: %s", id[:12], problem)
            self._resync_requested.set()

    async def _inspect(self, id: str) -> None:
        number = next(self._sequence)
        found = await self.engine.inspect(id)
        if number < self._last_applied.get(id, -1):
            return
        self._last_applied[id] = number
        if found is None or not found.alive:
            self._on_not_running(id, found)
        elif self._exited.get(id) != found.incarnation:
            self._on_running(found)

    async def _inspect_limited(self, id: str, room: asyncio.Semaphore) -> bool:
        """One of many looks, which leave connections for those that events ask for. Whether the engine could tell."""
        async with room:
            try:
                await self._inspect(id)
            except EngineUnavailable as problem:
                logger.warning("cannot inspect %s, it stays as it was: %s", id[:12], problem)
                return False
            return True

    async def _resync(self) -> None:
        """List and inspect: what lives and is not known, what is known and lives no longer. Raises EngineAway."""
        self._resync_requested.clear()
        room = asyncio.Semaphore(CONCURRENT_INSPECTIONS_MAX)
        known = set(self.running)
        ids = set(await self.engine.list_ids())
        told = all(await asyncio.gather(*(self._inspect_limited(id, room) for id in ids | known)))
        self._incomplete_resyncs = 0 if told else self._incomplete_resyncs + 1
        if not told:
            await self.engine.ping()  # a single container that the engine cannot tell of is no reason to leave it
        for memory in (self._exited, self._last_applied, self._stopping):
            for id in set(memory) - ids - set(self.running):
                del memory[id]
        self._oom &= ids | set(self.running)
        self._resync_at = asyncio.get_running_loop().time() + self._resync_delay_s()
        self.synced = True
        unwatched = sum(id not in self._watches for id in self.running)
        self._telemetry.resynced(self.engine.path, len(self.running), unwatched)
        self._on_resync()

    def _resync_delay_s(self) -> float:
        """Seconds until the next look at all."""
        again_s = (
            INSPECT_RETRY_S * 2.0 ** min(self._incomplete_resyncs - 1, 10)
            if self._incomplete_resyncs
            else RESYNC_INTERVAL_S
        )
        return min(again_s, RESYNC_INTERVAL_S) * random.uniform(0.8, 1.0)  # noqa: S311 -- no secret

    # Life and death

    def _on_running(self, container: Container) -> None:
        self._exited.pop(container.id, None)
        life, watch = self._watches.get(container.id, (None, None))
        if life != container.incarnation:
            self._oom.discard(container.id)
            if watch is not None:
                watch.close()
                del self._watches[container.id]
            if self._shares_pid_namespace and not self._watch_process(container):
                self._on_not_running(container.id, None)
                return
        self.running[container.id] = container
        self._update_claims(container)

    def _watch_process(self, container: Container) -> bool:
        """Have the kernel tell of its death. False when it is dead already.

        The pid may be another's by now: the container is looked at once more, with the watch in place.
        """
        try:
            if pidfd.is_pid_reused(container.pid, container.id, container.started_at):
                raise pidfd.ProcessGone
            watch = pidfd.ProcessWatch(container.pid, lambda: self._on_process_exit(container))
        except pidfd.ProcessGone:
            self._exited[container.id] = container.incarnation
            self._telemetry.container_died(
                self.engine.path, "kernel", container.name, "has no process, although its engine says so"
            )
            return False
        except OSError as problem:
            logger.warning(
                "cannot watch process %d of container %s, its engine will tell of its death: %s",
                container.pid,
                container.name,
                problem,
            )
            return True
        self._watches[container.id] = (container.incarnation, watch)
        self._schedule_inspection(container.id)
        return True

    def _update_claims(self, container: Container) -> None:
        life, until = self._stopping.get(container.id, (None, 0.0))
        stopping = life == container.incarnation and asyncio.get_running_loop().time() < until
        verdict = desired_state(container, self._options, stopping=stopping)
        texts = tuple(map(_format_error, verdict.errors))
        if texts:
            self._telemetry.report_refusal(container.id, container.name, INVALID_LABELS, *texts)
        else:
            self._telemetry.clear_refusals(container.id, INVALID_LABELS)
        self._reconciler.set_claims(container.id, verdict.claims, Cause(detail="; ".join(texts)))

    def _on_not_running(self, id: str, found: Container | None) -> None:
        """The engine says that it does not run (any more), or there is no such container."""
        known = self.running.pop(id, None)
        _, watch = self._watches.pop(id, (None, None))
        if watch is not None:
            watch.close()
        if known is None:
            return
        code, oom = (None, False) if found is None else (found.exit_code, found.oom_killed)
        self._deregister(known, "engine", known.describe_exit(code, oom=oom or id in self._oom))

    def _on_process_exit(self, container: Container) -> None:
        """The kernel says that it has died."""
        self._exited[container.id] = container.incarnation
        _, watch = self._watches.pop(container.id)
        self._start_task(self._handle_exit(container, watch))

    async def _handle_exit(self, container: Container, watch: pidfd.ProcessWatch) -> None:
        """Find out how it ended, but not for long; then it is buried, unless the engine told of it meanwhile."""
        with contextlib.closing(watch):
            kills = watch.oom_kills.count()
            code = await _wait_for_exit_code(watch)
        oom = code in (None, SIGKILL_EXIT_CODE) and (bool(kills) or container.id in self._oom)
        if code is None or (code == SIGKILL_EXIT_CODE and kills is None and not oom):
            found = await self._wait_for_exit_state(container)
            if found is not None:
                code, oom = found.exit_code if code is None else code, oom or found.oom_killed
            oom = oom or (
                code in (None, SIGKILL_EXIT_CODE) and container.id in self._oom
            )  # the event may have come meanwhile
        known = self.running.get(container.id)
        if known is not None and known.incarnation == container.incarnation:
            del self.running[container.id]
            self._deregister(known, "kernel", known.describe_exit(code, oom=oom))

    async def _wait_for_exit_state(self, container: Container) -> Container | None:
        """What the engine says of its death, as soon as it knows; ``None`` when it does not in time."""
        try:
            async with asyncio.timeout(EXIT_STATE_TIMEOUT_S):
                while (found := await self.engine.inspect(container.id)) is not None:
                    if found.incarnation[0] != container.started_at:
                        return None
                    if not found.alive:
                        return found
                    await asyncio.sleep(POLL_S)
        except (TimeoutError, EngineUnavailable):
            pass
        return None

    def _deregister(self, container: Container, source: str, detail: str) -> None:
        self._oom.discard(container.id)
        self._stopping.pop(container.id, None)
        self._telemetry.container_died(self.engine.path, source, container.name, detail)
        self._telemetry.clear_refusals(container.id, INVALID_LABELS, ID_TAKEN, REJECTED_BY_REGISTRY)
        self._reconciler.set_claims(container.id, (), Cause(DIED, detail))

    def close(self) -> None:
        """Watch no process any longer."""
        for _, watch in self._watches.values():
            watch.close()


def _format_error(fault: FieldError) -> str:
    return f"{fault.field} {fault.rule}" + ("" if fault.value in (None, "") else f" (got {fault.value!r})")


def _in_our_pid_namespace(path: str) -> bool:
    try:
        return pidfd.shares_pid_namespace(path)
    except OSError:
        return False


async def _wait_for_exit_code(watch: pidfd.ProcessWatch) -> int | None:
    """The exit code, once the kernel tells it; ``None`` when it does not in time."""
    for _ in range(round(EXIT_CODE_TIMEOUT_S / POLL_S)):
        code = pidfd.exit_code(watch.fd)
        if code is not None:
            return code
        await asyncio.sleep(POLL_S)
    return None
