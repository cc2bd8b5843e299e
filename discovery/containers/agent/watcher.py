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

from discovery.containers.agent.engine import Engine, EngineAway, Event
from discovery.containers.agent.plan import DIED, Cause
from discovery.containers.agent.reconciler import Desk, pause_s
from discovery.containers.agent.tasks import Tasks, woken
from discovery.containers.agent.telemetry import LABELS, REGISTRY, TAKEN, Teller
from discovery.containers.linux import pidfd
from discovery.containers.model.container import Container
from discovery.containers.model.desired import Options, judge
from discovery.errors import FieldError

logger: Final = logging.getLogger(__name__)

LIST_EVERY_S: Final = 60.0
PING_EVERY_S: Final = 5.0
LOOKS_AT_ONCE: Final = 6
AGAIN_S: Final = 1.0  # after an inspection that failed; twice as long each time it fails again
RESULT_AFTER_S: Final = (0.0, 0.1, 0.3, 1.0, 3.0, 10.0)  # pauses before looks for the result of a health check
DRAIN_S_MIN: Final = 60.0  # for which a container that was told to stop is not ready, if it lives on
EXIT_CODE_S_MAX: Final = 0.03  # for the kernel to tell how a process ended: its parent may have to ask first
CAUSE_S_MAX: Final = 0.04  # for the engine to tell more; a death is not held back longer
POLL_S: Final = 0.003
KILLED: Final = 128 + signal.SIGKILL
_ACTIONS: Final = frozenset(
    {
        "start", "die", "died", "stop", "restart", "pause", "unpause", "rename", "update", "destroy", "remove", "init",
        "cleanup", "health_status", "network connect", "network disconnect",
    }
)  # fmt: skip


class Watcher:
    """Follows one engine for ever.

    Args:
        url: of the engine's socket.
        tasks: has the tasks of single containers.
        listed: called after each complete look at all containers.
    """

    def __init__(
        self, url: str, desk: Desk, options: Options, teller: Teller, tasks: Tasks, listed: Callable[[], None]
    ) -> None:
        self.engine = Engine(url)
        self.living: dict[str, Container] = {}
        self.complete = False
        self._failures = 0
        self._desk = desk
        self._options = options
        self._teller = teller
        self._listed = listed
        self._sees_processes = False
        self._watches: dict[str, tuple[tuple[str, int], pidfd.Watch]] = {}
        self._dead: dict[str, tuple[str, int]] = {}  # lives whose end the kernel told, while the engine may not know
        self._stopping: dict[str, tuple[tuple[str, int], float]] = {}
        self._oom: set[str] = set()
        self._start = tasks.start
        self._looks: set[str] = set()
        self._again: set[str] = set()
        self._numbers = itertools.count()
        self._newest: dict[str, int] = {}
        self._soon = asyncio.Event()
        self._list_at = math.inf
        self._untold = 0  # lists in a row of which the engine could not tell every container

    async def run(self) -> None:
        """Follow it; a socket that is away or does not answer is tried again with growing pauses."""
        while True:
            try:
                async with self.engine:
                    await self._follow()
                raise EngineAway("the stream of events ended")
            except EngineAway as problem:
                self._failures += 1
                self._teller.engine(self.engine.path, False, f"is away: {problem}")
            await asyncio.sleep(pause_s(self._failures))

    async def _follow(self) -> None:
        """Subscribe, look at all, then follow until the stream ends. Raises :class:`EngineAway`."""
        name = await self.engine.version()
        self._sees_processes = _sees(self.engine.path)
        async with self.engine.events() as events:
            self._list_at = math.inf
            reader = asyncio.create_task(self._read(events))
            keeper = asyncio.create_task(self._keep())
            try:
                await self._look_at_all()
                self._teller.engine(self.engine.path, True, f"is followed: {name}{self._blindness()}")
                self._failures = 0
                done, _ = await asyncio.wait({reader, keeper}, return_when=asyncio.FIRST_COMPLETED)
                for task in done:
                    task.result()
            finally:
                for task in (reader, keeper):
                    task.cancel()
                await asyncio.gather(reader, keeper, return_exceptions=True)

    def _blindness(self) -> str:
        return "" if self._sees_processes else "; its processes are not ours to see, deaths come by its events alone"

    async def _read(self, events: AsyncIterator[Event]) -> None:
        async for event in events:
            self._teller.event(self.engine.path)
            self._on_event(event)

    async def _keep(self) -> None:
        """Look whether it answers, and from time to time at all containers."""
        loop = asyncio.get_running_loop()
        while True:
            if await woken(self._soon, min(PING_EVERY_S, max(0.0, self._list_at - loop.time()))):
                await asyncio.sleep(AGAIN_S)
                self._list_at = loop.time()
            if loop.time() < self._list_at:
                await self.engine.ping()
            else:
                await self._look_at_all()

    # Events

    def _on_event(self, event: Event) -> None:
        word = event.action.partition(":")[0]
        known = self.living.get(event.id)
        if known is None and not event.labelled and event.id not in self._looks:
            return
        if word == "oom":
            self._oom.add(event.id)
        elif word == "kill" and known is not None and event.signal in (known.stop_signal, signal.SIGTERM):
            until = asyncio.get_running_loop().time() + max(DRAIN_S_MIN, known.stop_timeout_s)
            self._stopping[event.id] = (known.life, until)
            self._claim(known)
        elif word == "exec_died" and (known is None or known.health):
            self._start(self._look_for_result(event))
        elif word in _ACTIONS:
            self._look(event.id)

    # Looking

    def _look(self, id: str) -> None:
        """Inspect a container soon; when that is under way, once more after it."""
        if id in self._looks:
            self._again.add(id)
        else:
            self._looks.add(id)
            self._start(self._look_until_still(id))

    async def _look_until_still(self, id: str) -> None:
        try:
            with self._soon_if_away(id):
                while True:
                    self._again.discard(id)
                    await self._look_at(id)
                    if id not in self._again:
                        return
        finally:
            self._looks.discard(id)

    async def _look_for_result(self, check: Event) -> None:
        """Look until the result of a health check that has ended is there.

        Podman before 4.7 says that one runs and that it has ended, then writes its result, and says no more of it. Its
        word for the end is that of every command in the container: one that was no check is looked after in vain.
        """
        with self._soon_if_away(check.id):
            for pause_s in RESULT_AFTER_S:
                await asyncio.sleep(pause_s)
                await self._look_at(check.id)
                known = self.living.get(check.id)
                if known is None or not known.health or known.checked_at >= check.at:
                    return

    @contextlib.contextmanager
    def _soon_if_away(self, id: str) -> Iterator[None]:
        """What cannot be inspected now is looked at soon, with all others."""
        try:
            yield
        except EngineAway as problem:
            logger.debug("cannot inspect %s: %s", id[:12], problem)
            self._soon.set()

    async def _look_at(self, id: str) -> None:
        number = next(self._numbers)
        found = await self.engine.inspect(id)
        if number < self._newest.get(id, -1):
            return
        self._newest[id] = number
        if found is None or not found.alive:
            self._ended(id, found)
        elif self._dead.get(id) != found.life:
            self._lives(found)

    async def _look_in_turn(self, id: str, room: asyncio.Semaphore) -> bool:
        """One of many looks, which leave connections for those that events ask for. Whether the engine could tell."""
        async with room:
            try:
                await self._look_at(id)
            except EngineAway as problem:
                logger.warning("cannot inspect %s, it stays as it was: %s", id[:12], problem)
                return False
            return True

    async def _look_at_all(self) -> None:
        """List and inspect: what lives and is not known, what is known and lives no longer. Raises EngineAway."""
        self._soon.clear()
        room = asyncio.Semaphore(LOOKS_AT_ONCE)
        known = set(self.living)
        ids = set(await self.engine.listed())
        told = all(await asyncio.gather(*(self._look_in_turn(id, room) for id in ids | known)))
        self._untold = 0 if told else self._untold + 1
        if not told:
            await self.engine.ping()  # a single container that the engine cannot tell of is no reason to leave it
        for memory in (self._dead, self._newest, self._stopping):
            for id in set(memory) - ids - set(self.living):
                del memory[id]
        self._oom &= ids | set(self.living)
        self._list_at = asyncio.get_running_loop().time() + self._pause_s()
        self.complete = True
        unwatched = sum(id not in self._watches for id in self.living)
        self._teller.listed(self.engine.path, len(self.living), unwatched)
        self._listed()

    def _pause_s(self) -> float:
        """Seconds until the next look at all."""
        again_s = AGAIN_S * 2.0 ** min(self._untold - 1, 10) if self._untold else LIST_EVERY_S
        return min(again_s, LIST_EVERY_S) * random.uniform(0.8, 1.0)  # noqa: S311 -- no secret

    # Life and death

    def _lives(self, container: Container) -> None:
        self._dead.pop(container.id, None)
        life, watch = self._watches.get(container.id, (None, None))
        if life != container.life:
            self._oom.discard(container.id)
            if watch is not None:
                watch.close()
                del self._watches[container.id]
            if self._sees_processes and not self._watch(container):
                self._ended(container.id, None)
                return
        self.living[container.id] = container
        self._claim(container)

    def _watch(self, container: Container) -> bool:
        """Have the kernel tell of its death. False when it is dead already.

        The pid may be another's by now: the container is looked at once more, with the watch in place.
        """
        try:
            if pidfd.foreign(container.pid, container.id, container.started_at):
                raise pidfd.Gone
            watch = pidfd.Watch(container.pid, lambda: self._process_ended(container))
        except pidfd.Gone:
            self._dead[container.id] = container.life
            self._teller.died(self.engine.path, "kernel", container.name, "has no process, although its engine says so")
            return False
        except OSError as problem:
            logger.warning(
                "cannot watch process %d of container %s, its engine will tell of its death: %s",
                container.pid,
                container.name,
                problem,
            )
            return True
        self._watches[container.id] = (container.life, watch)
        self._look(container.id)
        return True

    def _claim(self, container: Container) -> None:
        life, until = self._stopping.get(container.id, (None, 0.0))
        stopping = life == container.life and asyncio.get_running_loop().time() < until
        verdict = judge(container, self._options, stopping=stopping)
        texts = tuple(map(_fault, verdict.faults))
        if texts:
            self._teller.refused(container.id, container.name, LABELS, *texts)
        else:
            self._teller.accepted(container.id, LABELS)
        self._desk.claim(container.id, verdict.claims, Cause(detail="; ".join(texts)))

    def _ended(self, id: str, found: Container | None) -> None:
        """The engine says that it does not run (any more), or there is no such container."""
        known = self.living.pop(id, None)
        _, watch = self._watches.pop(id, (None, None))
        if watch is not None:
            watch.close()
        if known is None:
            return
        code, oom = (None, False) if found is None else (found.exit_code, found.oom_killed)
        self._bury(known, "engine", known.death(code, oom=oom or id in self._oom))

    def _process_ended(self, container: Container) -> None:
        """The kernel says that it has died."""
        self._dead[container.id] = container.life
        _, watch = self._watches.pop(container.id)
        self._start(self._autopsy(container, watch))

    async def _autopsy(self, container: Container, watch: pidfd.Watch) -> None:
        """Find out how it ended, but not for long; then it is buried, unless the engine told of it meanwhile."""
        with contextlib.closing(watch):
            kills = watch.kills.count()
            code = await _exit_code(watch)
        oom = code in (None, KILLED) and (bool(kills) or container.id in self._oom)
        if code is None or (code == KILLED and kills is None and not oom):
            found = await self._told(container)
            if found is not None:
                code, oom = found.exit_code if code is None else code, oom or found.oom_killed
            oom = oom or (code in (None, KILLED) and container.id in self._oom)  # the event may have come meanwhile
        known = self.living.get(container.id)
        if known is not None and known.life == container.life:
            del self.living[container.id]
            self._bury(known, "kernel", known.death(code, oom=oom))

    async def _told(self, container: Container) -> Container | None:
        """What the engine says of its death, as soon as it knows; ``None`` when it does not in time."""
        try:
            async with asyncio.timeout(CAUSE_S_MAX):
                while (found := await self.engine.inspect(container.id)) is not None:
                    if found.life[0] != container.started_at:
                        return None
                    if not found.alive:
                        return found
                    await asyncio.sleep(POLL_S)
        except (TimeoutError, EngineAway):
            pass
        return None

    def _bury(self, container: Container, source: str, detail: str) -> None:
        self._oom.discard(container.id)
        self._stopping.pop(container.id, None)
        self._teller.died(self.engine.path, source, container.name, detail)
        self._teller.accepted(container.id, LABELS, TAKEN, REGISTRY)
        self._desk.claim(container.id, (), Cause(DIED, detail))

    def close(self) -> None:
        """Watch no process any longer."""
        for _, watch in self._watches.values():
            watch.close()


def _fault(fault: FieldError) -> str:
    return f"{fault.field} {fault.rule}" + ("" if fault.value in (None, "") else f" (got {fault.value!r})")


def _sees(path: str) -> bool:
    try:
        return pidfd.see_processes_of(path)
    except OSError:
        return False


async def _exit_code(watch: pidfd.Watch) -> int | None:
    """The exit code, once the kernel tells it; ``None`` when it does not in time."""
    for _ in range(round(EXIT_CODE_S_MAX / POLL_S)):
        code = pidfd.exit_code(watch.fd)
        if code is not None:
            return code
        await asyncio.sleep(POLL_S)
    return None
