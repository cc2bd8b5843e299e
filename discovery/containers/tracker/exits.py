"""Find out why a container has exited, from the kernel and from the engine's events.

A container *drains* from its stop signal until it exits. An exit is *planned* if it was requested or its code is clean;
any other exit counts as a crash.
"""

import asyncio
import collections.abc
import contextlib
import signal
from functools import partial
from typing import Final

from discovery.base.traffic.removals import CLEAN_EXIT_CODES, STOP_REQUESTED
from discovery.containers.linux import pidfd
from discovery.containers.model.container import Container
from discovery.containers.tracker.engine import EngineUnavailable, Event
from discovery.containers.tracker.inventory import Inventory, Reader
from discovery.containers.tracker.plan import DIED, Cause, ClaimSink
from discovery.containers.tracker.reconciler import CRASHES_MAX
from discovery.containers.tracker.tasks import TrackerTasks

DRAIN_S_MIN: Final = 60.0  # how long a container drains after a stop signal if it keeps running
EXIT_CODE_TIMEOUT_S: Final = 0.03  # the kernel may not report the exit code until the parent reaps the process
EXIT_STATE_TIMEOUT_S: Final = 0.04  # the longest that a deregistration waits for the engine to report the cause
POLL_S: Final = 0.003
SIGKILL_EXIT_CODE: Final = 128 + signal.SIGKILL


class ExitCauses(Reader):
    """What is known about the stops and kills of one engine's containers.

    Args:
        sink: is told of a stop that turns out to be planned after the exit.
        running, watched: live views of the IDs of the running containers, and of those with a pidfd.
    """

    def __init__(
        self,
        inventory: Inventory,
        sink: ClaimSink,
        tasks: TrackerTasks,
        running: collections.abc.Container[str],
        watched: collections.abc.Container[str],
    ) -> None:
        self._inventory = inventory
        self._sink = sink
        self._start_task = partial(tasks.spawn, "exits")
        self._running = running
        self._watched = watched
        self._drains: dict[str, tuple[tuple[str, int], float]] = {}  # the run, and when its draining ends
        self._stopped: set[str] = set()  # running containers that the engine has stopped on request
        self._killed: dict[str, None] = {}  # containers whose last run was killed, oldest first
        self._oom: set[str] = set()  # containers whose last run was out of memory
        inventory.readers.append(self)

    def start_draining(self, container: Container) -> None:
        """Note that a container has got its stop signal."""
        until = asyncio.get_running_loop().time() + max(DRAIN_S_MIN, container.stop_timeout_s)
        self._drains[container.id] = container.incarnation, until

    def is_draining(self, container: Container, grace_s: float = 0.0) -> bool:
        """Return whether this run of the container is draining, or was until less than ``grace_s`` ago."""
        incarnation, until = self._drains.get(container.id, (None, 0.0))
        return incarnation == container.incarnation and asyncio.get_running_loop().time() < until + grace_s

    def note_new_run(self, id: str) -> None:
        """Forget what has happened to a container's previous run."""
        self._oom.discard(id)

    def on_resync(self) -> None:
        self._drains = {id: drain for id, drain in self._drains.items() if id in self._running}
        self._oom &= self._inventory.seen

    def on_event(self, event: Event) -> None:
        """Find out whether an exit was requested. Often the engine tells only afterward."""
        id, action = event.id, event.action
        if action == "oom":
            self._oom.add(id)
        elif action == "start":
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
        elif self._inventory.is_podman:
            self._follow_podman_stop(action, event)

    def _follow_podman_stop(self, action: str, event: Event) -> None:
        id = event.id
        if action == "restart" and id in self._watched:
            # The process still runs, so this is `podman restart`. A restart policy acts only after the exit.
            self._on_planned_stop(id)
        elif action in ("die", "died") and id in self._inventory.seen and id not in self._killed:
            # Podman sends no event if a stop ends with SIGKILL. After `podman kill`, it would claim a stop too.
            self._start_task(self._ask_podman_about_stop(id))
            exit_code = (event.attributes or {}).get("containerExitCode")
            if exit_code == str(SIGKILL_EXIT_CODE):
                self._note_kill(id)

    def _note_kill(self, id: str) -> None:
        self._killed[id] = None
        if len(self._killed) > CRASHES_MAX:
            del self._killed[next(iter(self._killed))]

    async def _ask_podman_about_stop(self, id: str) -> None:
        with contextlib.suppress(EngineUnavailable):  # the exit then counts as a crash
            if await self._inventory.engine.was_stopped_by_user(id):
                self._on_planned_stop(id)

    def _on_planned_stop(self, id: str) -> None:
        if id in self._running:
            self._stopped.add(id)
        else:  # the exit may already have been reported as a crash
            self._start_task(self._sink.report_stop(id))

    def from_engine(self, container: Container, inspection: Container | None) -> Cause:
        """Return the cause of an exit that an inspection shows. That is ``None`` if the container is gone."""
        oom = container.id in self._oom
        if inspection is None:
            return self.conclude(container, None, oom=oom)
        return self.conclude(container, inspection.exit_code, oom=oom or inspection.oom_killed)

    async def exit_status(self, container: Container, watch: pidfd.ProcessWatch) -> tuple[int | None, bool]:
        """Return the exit code, if known, and whether memory ran out. Ask the engine only if the kernel cannot tell."""
        with contextlib.closing(watch):
            oom_kills = watch.oom_kills.count()  # None if the cgroup cannot be read
            code = await _wait_for_exit_code(watch)
        if not _may_be_oom_kill(code):
            return code, False
        oom = bool(oom_kills)
        is_known = code is not None and (oom_kills is not None or container.id in self._oom)
        if not is_known and (inspection := await self._wait_for_exit_state(container)):
            oom = oom or inspection.oom_killed
            code = inspection.exit_code if code is None else code
        # The "oom" event may have arrived in the meantime.
        return code, oom or (_may_be_oom_kill(code) and container.id in self._oom)

    async def _wait_for_exit_state(self, container: Container) -> Container | None:
        """Poll the engine until it reports the container as stopped. Return ``None`` on timeout or error."""
        with contextlib.suppress(TimeoutError, EngineUnavailable):
            async with asyncio.timeout(EXIT_STATE_TIMEOUT_S):
                while (inspection := await self._inventory.engine.inspect(container.id)) is not None:
                    if inspection.started_at != container.started_at:  # it has restarted
                        return None
                    if not inspection.alive:
                        return inspection
                    await asyncio.sleep(POLL_S)
        return None

    def conclude(self, container: Container, code: int | None, *, oom: bool) -> Cause:
        """Return the cause of an exit, and forget the run."""
        if oom:
            self._oom.add(container.id)  # so that its removal is not taken for a planned stop
        # The engine kills a container only after its stop timeout, which can be when its draining has just ended.
        was_stopped = container.id in self._stopped or self.is_draining(container, grace_s=DRAIN_S_MIN)
        self._drains.pop(container.id, None)
        self._stopped.discard(container.id)

        is_clean = code in CLEAN_EXIT_CODES
        detail = container.describe_exit(code, oom=oom)
        if was_stopped and not is_clean:
            detail += STOP_REQUESTED
        return Cause(DIED, detail, planned=was_stopped or is_clean)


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
