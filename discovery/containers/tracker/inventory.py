"""Follow one engine's containers and networks. The other parts of the container process read them here.

An event only triggers an inspection. Inspections are numbered, so that an older result never overwrites a newer one.
Periodic resyncs list and inspect the containers, in case an event was lost. While the engine is unavailable, everything
keeps its last known state.
"""

import asyncio
import itertools
import logging
import math
import random
from collections.abc import Collection, Mapping
from functools import partial
from typing import Final

from msgspec.structs import replace

from discovery.base.retry.backoff import retry_delay_s
from discovery.base.system.tasks import wait_for_event
from discovery.containers.model import selection
from discovery.containers.model.container import Container, EngineNetwork
from discovery.containers.tracker.engine import Engine, EngineUnavailable, Event, Summary
from discovery.containers.tracker.reconciler import backoff_s
from discovery.containers.tracker.tasks import TrackerTasks
from discovery.containers.tracker.telemetry import Telemetry

logger: Final = logging.getLogger(__name__)

RESYNC_INTERVAL_S: Final = 60.0
PING_INTERVAL_S: Final = 5.0
SUBSCRIBE_WAIT_S: Final = 1.0  # how long the first resync waits for the event stream to be established
CONCURRENT_INSPECTIONS_MAX: Final = 6
INSPECT_RETRY_S: Final = 1.0  # after a failed inspection; doubles with each further failure
HEALTH_POLL_DELAYS_S: Final = (0.0, 0.1, 0.3, 1.0, 3.0, 10.0)  # before each poll for the result of a health check
_INSPECT_ACTIONS: Final = frozenset(
    {
        "start", "die", "died", "stop", "restart", "pause", "unpause", "rename", "update", "destroy", "remove", "init",
        "cleanup", "health_status", "network connect", "network disconnect",
    }
)  # fmt: skip
_NETWORK_REMOVALS: Final = frozenset({"network destroy", "network remove"})


class Reader:
    """A part that acts on an inventory. It overrides what it needs."""

    def on_connect(self) -> None:
        """The engine has answered, and may be another process than before."""

    async def before_first_resync(self, ids: Collection[str]) -> None:
        """The containers that may provide a service are listed, but not yet inspected."""

    def on_event(self, event: Event) -> None:
        """The engine has sent an event."""

    def on_inspection(self, id: str, container: Container | None) -> None:
        """A container was inspected. It is ``None`` if it no longer exists."""

    def on_resync(self) -> None:
        """All containers that may provide a service were inspected."""

    def on_networks(self) -> None:
        """The networks were listed, or could not be. That follows every change of a container, except of its health."""


class Inventory:
    """The containers and networks of one engine.

    Args:
        follows_all: whether to follow the networks and all containers, not only running ones that may have a service.

    Attributes:
        containers: the latest inspection of each followed container.
        seen: the containers about which a notice may have been logged.
        synced: whether a resync has found the containers that may provide a service.
        is_complete: whether one has found the other followed containers too.
        networks: by name, as of the last successful listing.
        networks_error: why the last listing failed, or empty.
        disconnected: the containers that have left a network since their inspection, with a sequence number.
        listed_runs: the ID and start of each container that ran before the last successful listing.
    """

    def __init__(
        self, url: str, sources: selection.Sources, telemetry: Telemetry, tasks: TrackerTasks, *, follows_all: bool
    ) -> None:
        self.engine = Engine(url, variables=sources.registrator, finds_internal=sources.private_projects)
        self.is_podman = False
        self.readers: Final[list[Reader]] = []
        self.containers: Final[dict[str, Container]] = {}
        self.seen: Final[set[str]] = set()
        self.synced = False
        self.is_complete = False
        self.networks: Mapping[str, EngineNetwork] = {}
        self.networks_error = ""
        self.disconnected: Final[dict[str, int]] = {}
        self.listed_runs: set[tuple[str, str]] = set()

        self._sources = sources
        self._follows_all = follows_all
        self._telemetry = telemetry
        self._start_task = partial(tasks.spawn, "inventory")
        self._engine_name = ""
        self._failures = 0  # consecutive failures of the connection
        self._networks_outdated = asyncio.Event()
        self._inspecting: dict[str, bool] = {}  # whether each of these containers needs another inspection
        self._sequence = itertools.count()
        self._last_applied: dict[str, int] = {}  # the sequence number of each container's latest inspection
        self._resync_requested = asyncio.Event()
        self._resync_at = math.inf
        self._incomplete_resyncs = 0  # consecutive resyncs in which an inspection failed

    @property
    def is_connected(self) -> bool:
        """Whether the engine reports its changes."""
        return self.synced and not self._failures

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
        self._engine_name = await self.engine.version()
        self.is_podman = "podman" in self._engine_name.lower()
        for reader in self.readers:
            reader.on_connect()
        self._resync_at = math.inf
        subscribed = asyncio.get_running_loop().create_future()
        stream = asyncio.create_task(self._read_events(subscribed))
        tasks = [stream]
        try:
            await asyncio.wait({subscribed, stream}, timeout=SUBSCRIBE_WAIT_S, return_when=asyncio.FIRST_COMPLETED)
            if not subscribed.done():
                if stream.done():
                    stream.result()  # raises the reason
                    return
                # List without the stream, and again once it is established, to cover the changes in between.
                subscribed.add_done_callback(lambda _: self.request_resync())
                await self.engine.ping()

            tasks.append(asyncio.create_task(self._ping_and_resync()))
            if self._follows_all:
                tasks.append(asyncio.create_task(self._follow_networks()))
            await self._resync(first=True)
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
                self._telemetry.events.labels(self.engine.path).inc()
                for reader in self.readers:
                    reader.on_event(event)
                self._on_event(event)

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

    def _on_event(self, event: Event) -> None:
        action, _, _ = event.action.partition(":")  # as in "health_status: healthy"
        known = self.containers.get(event.id)
        is_candidate = event.attributes is not None and self.is_candidate(event.attributes)
        if action == "network disconnect" and known is not None and known.alive:
            self.disconnected[event.id] = next(self._sequence)
        if action in _INSPECT_ACTIONS:
            # A container that shares this one's network has its addresses, but gets no event when they change.
            for guest in self.containers.values():
                if guest.alive and event.id in guest.network_owners:
                    self.schedule_inspection(guest.id)
            if self._follows_all or is_candidate or known is not None or event.id in self._inspecting:
                self.schedule_inspection(event.id)
            if action == "start" and event.attributes is not None and not is_candidate:
                self._skip_unlabeled(event.id, event.attributes.get("name", event.id[:12]), event.attributes)
        elif action == "create" and self._follows_all:
            self.schedule_inspection(event.id)
        elif action == "exec_died" and is_candidate and (known is None or not known.alive or known.health):
            self._start_task(self._poll_health_result(event))
        elif action in _NETWORK_REMOVALS:
            self.refresh_networks()

    def is_candidate(self, labels: Mapping[str, str]) -> bool:
        """Return whether a container with these labels may provide a service."""
        return selection.is_candidate(labels, self._sources)

    def _skip_unlabeled(self, id: str, name: str, labels: Mapping[str, str]) -> None:
        self.seen.add(id)
        self._telemetry.container_skipped(id, name, selection.unlabeled_reason(labels))

    # Inspection

    def schedule_inspection(self, id: str) -> None:
        """Inspect a container in the background. If an inspection is in flight, inspect again after it."""
        if id not in self._inspecting:
            self._start_task(self._inspect_until_stable(id))
        self._inspecting[id] = True

    async def _inspect_until_stable(self, id: str) -> None:
        while self._inspecting[id]:
            self._inspecting[id] = False
            await self._inspect_or_resync(id)
        del self._inspecting[id]

    async def _poll_health_result(self, check: Event) -> None:
        """Poll until the result of a finished health check is available.

        Podman before 4.7 emits the events for a health check before it writes the result, and emits none afterward.
        Every command run in the container ends with the same ``exec_died`` event, so some polls find no new result.
        """
        for delay_s in HEALTH_POLL_DELAYS_S:
            await asyncio.sleep(delay_s)
            await self._inspect_or_resync(check.id)
            container = self.containers.get(check.id)
            if container is None or not (container.alive and container.health) or container.checked_at >= check.at:
                return

    async def _inspect_or_resync(self, id: str) -> None:
        try:
            await self._inspect(id)
        except EngineUnavailable as error:
            logger.debug("cannot inspect container %s: %s", id[:12], error)
            self.request_resync()

    async def _inspect(self, id: str) -> None:
        sequence = next(self._sequence)
        container = await self.engine.inspect(id)
        if sequence < self._last_applied.get(id, -1):
            return
        self._last_applied[id] = sequence
        if sequence > self.disconnected.get(id, math.inf):
            del self.disconnected[id]
            self.refresh_networks()

        previous = self.containers.pop(id, None)
        is_alive = container is not None and container.alive
        if container is not None and (is_alive or self._follows_all):
            self.containers[id] = container
        if is_alive:
            self.seen.add(id)
        if (is_alive or self.is_complete) and _without_health(container) != _without_health(previous):
            self.refresh_networks()
        for reader in self.readers:
            reader.on_inspection(id, container)

    async def is_running(self, id: str) -> bool:
        """Return whether a container may be running. That includes the case that the engine cannot be asked."""
        try:
            container = await self.engine.inspect(id)
        except EngineUnavailable:
            return True
        return container is not None and container.alive

    # Resyncs

    def request_resync(self) -> None:
        """Resync soon."""
        self._resync_requested.set()

    async def _resync(self, *, first: bool = False) -> None:
        """Inspect every listed or known container. Raises :class:`EngineUnavailable`.

        Args:
            first: whether this is the first resync of a connection.
        """
        self._resync_requested.clear()
        known = dict(self.containers)
        listed = await self._list_containers()
        ids = {entry.id for entry in listed if entry.active and self.is_candidate(entry.labels)}
        for reader in self.readers if first else ():
            await reader.before_first_resync(ids)
        ids |= {id for id, container in known.items() if container.alive and self.is_candidate(container.labels)}
        has_succeeded = await self._inspect_all(ids)

        self.synced = True
        self._telemetry.listings.labels(self.engine.path).inc()
        self.refresh_networks()
        for reader in self.readers:
            reader.on_resync()
        if first:
            self._telemetry.engine_status(self.engine.path, True, self._engine_name)
            self._failures = 0

        # No registration waits for the others, of which a host can have thousands.
        others = _possibly_changed(known, listed, has_missed_events=first) if self._follows_all else set(known)
        has_succeeded &= await self._inspect_all(others - ids)
        self.is_complete = True
        self.refresh_networks()

        present = {entry.id for entry in listed} | self.containers.keys() | self._inspecting.keys()
        for id in self._last_applied.keys() - present:
            del self._last_applied[id]
        self._incomplete_resyncs = 0 if has_succeeded else self._incomplete_resyncs + 1
        self._resync_at = asyncio.get_running_loop().time() + _delay_s(self._incomplete_resyncs)

    async def _list_containers(self) -> list[Summary]:
        seen = set(self.seen)  # a container that appears during the request may be missing from the list
        listed = await self.engine.list_containers()
        for id in seen - {entry.id for entry in listed}:
            self.seen.discard(id)
            self._telemetry.forget_notices(id)
        for entry in listed:
            if entry.active and not self.is_candidate(entry.labels):
                self._skip_unlabeled(entry.id, entry.name, entry.labels)
        return listed

    async def _inspect_all(self, ids: Collection[str]) -> bool:
        """Return whether all inspections succeeded. Raises :class:`EngineUnavailable` if the whole engine is gone."""
        permits = asyncio.Semaphore(CONCURRENT_INSPECTIONS_MAX)  # leaves connections free for events
        failed = []

        async def inspect(id: str) -> None:
            async with permits:
                try:
                    await self._inspect(id)
                except EngineUnavailable as error:
                    logger.warning("cannot inspect container %s, keeping its last known state: %s", id[:12], error)
                    failed.append(id)

        await asyncio.gather(*map(inspect, ids))
        if failed:
            await self.engine.ping()
        return not failed

    # Networks

    def refresh_networks(self) -> None:
        """List the networks again."""
        if self.synced:
            self._networks_outdated.set()

    async def _follow_networks(self) -> None:
        failures = 0
        while True:
            await wait_for_event(self._networks_outdated, _delay_s(failures) if failures else None)
            self._networks_outdated.clear()
            runs = {(each.id, each.started_at) for each in self.containers.values() if each.alive}
            try:
                self.networks = await self.engine.list_networks()
            except EngineUnavailable as error:
                await self.engine.ping()  # a socket proxy may allow only containers and events
                self.networks_error = str(error)
                failures += 1
            else:
                self.listed_runs = runs
                self.networks_error = ""
                failures = 0
            for reader in self.readers:
                reader.on_networks()


def _without_health(container: Container | None) -> Container | None:
    return container and replace(container, health="", checked_at=0.0)


def _possibly_changed(known: Mapping[str, Container], listed: list[Summary], *, has_missed_events: bool) -> set[str]:
    """Return all containers but those that were stopped and still are. A listing shows no restart or new network."""
    ids = known.keys() | {entry.id for entry in listed}
    if has_missed_events:
        return ids
    was_stopped = {id for id, container in known.items() if not container.alive}
    return ids - {entry.id for entry in listed if entry.id in was_stopped and not entry.active}


def _delay_s(failures: int) -> float:
    """Return the seconds until the next resync or listing, after some consecutive failures."""
    delay_s = retry_delay_s(failures, RESYNC_INTERVAL_S, min_s=INSPECT_RETRY_S) if failures else RESYNC_INTERVAL_S
    return delay_s * random.uniform(0.8, 1.0)  # noqa: S311 -- not used for security
