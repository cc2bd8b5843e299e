"""The container tracker process: one watcher per engine, the reconciler, and a small HTTP listener.

On shutdown the tracker renews its leases and deregisters nothing. The next tracker adopts the registrations, and if
none starts, the leases expire. An exception in any task terminates the process, so that its supervisor restarts it.
"""

from __future__ import annotations

import asyncio
import contextlib
import logging
import signal
import socket
from collections.abc import Callable, Sequence
from functools import partial
from itertools import chain
from pathlib import Path
from typing import Final

import msgspec
from aiohttp import web

from discovery import conditions
from discovery.client.async_http import AsyncClient
from discovery.client.login import Login
from discovery.client.servers import to_list
from discovery.containers.model import address, desired, overlay_files, resolvers
from discovery.containers.model.selection import Sources
from discovery.containers.model.settings import TrackerSettings
from discovery.containers.tracker.cluster_addresses import ClusterAddresses, conditions_without_overlay
from discovery.containers.tracker.hangs import HangWatch
from discovery.containers.tracker.name_watcher import NameWatcher, ProjectsFile
from discovery.containers.tracker.overlay_membership import OverlayMembership
from discovery.containers.tracker.reconciler import Reconciler, backoff_s, describe_error
from discovery.containers.tracker.registrar import REGISTRY_ERRORS
from discovery.containers.tracker.resolver_watcher import ResolverWatcher
from discovery.containers.tracker.sink import ClaimSink
from discovery.containers.tracker.tasks import TrackerTasks
from discovery.containers.tracker.telemetry import Telemetry
from discovery.containers.tracker.watcher import EngineWatcher
from discovery.security import client_tls
from discovery.system import listener, process, resources
from discovery.system.tasks import wait_for_event

logger: Final = logging.getLogger(__name__)

SWEEP_INTERVAL_S: Final = 600.0
REPORT_INTERVAL_S: Final = 1.0
ADOPTION_S_MAX: Final = 6.0  # how long after its start the daemon's tracker may put off a stop
ADOPTION_POLL_S: Final = 0.05


class Tracker:
    """The container tracker. Create it inside a running event loop.

    Attributes:
        listen_address: the host and port of the HTTP listener, once it is bound.

    Args:
        ready: called once, after the first resync of every engine.
    """

    def __init__(self, settings: TrackerSettings, ready: Callable[[], None] = lambda: None) -> None:
        self._settings = settings
        self._ready = ready
        self._ready_reported = False
        self._swept_engines = 0
        self._telemetry = Telemetry()
        servers = to_list(settings.servers, learns=settings.learns)
        token = Login(Path(settings.jwt_file), logger.warning) if settings.jwt_file else settings.token
        self._client = AsyncClient(servers, token, settings.token_file, partial(client_tls.context, settings.ca_file))
        self._tasks = TrackerTasks()
        self._reconciler = Reconciler(self._client, settings.host, self._telemetry, self._tasks, settings.environment)
        options = desired.Options(
            settings.host,
            address.Options(settings.host_address, settings.network, settings.host),
            settings.namespace,
            None if settings.ttl_s is None else round(settings.ttl_s * 1000),
            Sources.of(settings),
        )
        self.listen_address: tuple[str, int] | None = None
        self._resynced = asyncio.Event()

        sink: ClaimSink = self._reconciler
        self._overlay_parts: list[ClusterAddresses | OverlayMembership] = []
        if settings.overlay:
            directory = Path(settings.data_dir, overlay_files.DIRECTORY)
            sink = ClusterAddresses(sink, directory)
            self._overlay_parts = [sink, OverlayMembership(self._client, directory, settings.agent, settings.overlay)]

        self._report_due = asyncio.Event()
        self._watchers: list[EngineWatcher] = []
        self._resolvers: list[ResolverWatcher] = []
        projects = ProjectsFile(settings.data_dir) if settings.private_projects else None
        for url in settings.engines:
            resolver = ResolverWatcher(settings.dns_listen, settings.host_address)
            self._resolvers.append(resolver)
            observers: list[NameWatcher | ResolverWatcher] = [resolver]
            if settings.data_dir:
                observers.append(NameWatcher(settings.data_dir, options, self._report_due.set, projects))
            watcher = EngineWatcher(
                url, sink, options, self._telemetry, self._tasks, self._on_resync, observers=observers
            )
            self._watchers.append(watcher)
        self._hangs = HangWatch(
            visible=lambda: chain.from_iterable(watcher.visible() for watcher in self._watchers),
            failing=lambda: chain.from_iterable(watcher.failing() for watcher in self._watchers),
        )

    async def run(self) -> None:
        """Run until SIGTERM or SIGINT."""
        loop = asyncio.get_running_loop()
        stop = asyncio.Event()
        for number in (signal.SIGTERM, signal.SIGINT):
            loop.add_signal_handler(number, stop.set)
        signal.pthread_sigmask(signal.SIG_UNBLOCK, {signal.SIGTERM})  # see __main__.py
        async with self._client:
            runner = await self._listen()
            try:
                await self._run_tasks(stop)
                await self._reconciler.renew_last()
            finally:
                self._tasks.close()
                for watcher in self._watchers:
                    watcher.close()
                if runner is not None:
                    await runner.cleanup()
        logger.info("tracker stopped; registrations remain until their leases expire or a tracker restarts")

    async def _run_tasks(self, stop: asyncio.Event) -> None:
        async with asyncio.TaskGroup() as group:
            tasks = [group.create_task(watcher.run()) for watcher in self._watchers]
            tasks.append(group.create_task(self._reconciler.run_heartbeats()))
            tasks.append(group.create_task(self._sweep()))
            tasks.append(group.create_task(self._sweep_predecessors()))
            tasks.append(group.create_task(self._tasks.wait_for_failure()))
            if self._settings.report_socket:
                tasks.append(group.create_task(self._report()))
                tasks.append(group.create_task(self._hangs.run(self._settings.report_socket)))
            tasks += [group.create_task(part.run()) for part in self._overlay_parts]

            adoption_deadline = asyncio.get_running_loop().time() + ADOPTION_S_MAX
            await stop.wait()
            if self._settings.report_socket:
                await self._finish_adoption(adoption_deadline)
            for task in tasks:
                task.cancel()

    async def _finish_adoption(self, deadline: float) -> None:
        """Wait until the previous tracker's registrations are adopted, unless something prevents that.

        Otherwise, restarts of the daemon in quick succession would leave nobody to renew their leases.
        """
        while asyncio.get_running_loop().time() < deadline:
            has_adopted = all(watcher.synced for watcher in self._watchers) and self._reconciler.is_idle
            has_no_engine = self._telemetry.unreachable_engines == len(self._watchers)
            if has_adopted or has_no_engine:
                return
            await asyncio.sleep(ADOPTION_POLL_S)

    async def _wait_for_current_addresses(self) -> None:
        """Wait until the registrations have the addresses that each reachable engine reports, or for too long."""
        deadline = asyncio.get_running_loop().time() + ADOPTION_S_MAX
        while asyncio.get_running_loop().time() < deadline:
            has_swept = self._swept_engines + self._telemetry.unreachable_engines >= len(self._watchers)
            if has_swept and not self._reconciler.may_have_old_addresses:
                return
            await asyncio.sleep(ADOPTION_POLL_S)

    async def _report(self) -> None:
        """Send the conditions to the daemon. A restarted daemon holds DNS queries until the first report."""
        await self._wait_for_current_addresses()
        with socket.socket(socket.AF_UNIX, socket.SOCK_DGRAM | socket.SOCK_NONBLOCK) as sock:
            while True:
                own = [*self._telemetry.conditions(), *self._hangs.conditions(), *resources.conditions()]
                if own or self._swept_engines:
                    flaws = (flaw for watcher in self._resolvers for flaw in watcher.flaws())
                    raised = conditions.bounded([*own, *self._overlay_conditions(), *resolvers.conditions(flaws)])
                    with contextlib.suppress(OSError):  # the daemon's main process is restarting
                        sock.sendto(msgspec.json.encode(raised), self._settings.report_socket)
                await wait_for_event(self._report_due, REPORT_INTERVAL_S)
                self._report_due.clear()

    def _overlay_conditions(self) -> Sequence[conditions.Condition]:
        if not self._overlay_parts:
            return conditions_without_overlay()
        return [condition for part in self._overlay_parts for condition in part.conditions()]

    def _on_resync(self) -> None:
        self._resynced.set()
        if not self._ready_reported and all(watcher.synced for watcher in self._watchers):
            self._ready_reported = True
            self._ready()

    async def _sweep(self) -> None:
        """Deregister containers that exited while no tracker was running.

        Each engine is swept once its first resync has listed the running containers, and periodically after that.
        """
        swept: set[str] = set()
        failures = 0
        while True:
            synced = [watcher for watcher in self._watchers if watcher.synced]
            paths = [watcher.engine.path for watcher in synced]
            if not set(paths) - swept:
                await self._wait_for_next_sweep(swept)
                continue
            try:
                await self._reconciler.sweep(
                    paths, [container.short_id for watcher in synced for container in watcher.running.values()]
                )
                self._telemetry.registry_reachable()  # without containers, no heartbeat would show it
                swept.update(paths)
                self._swept_engines = len(paths)
                failures = 0
            except REGISTRY_ERRORS as error:
                failures += 1
                self._telemetry.registry_unreachable(describe_error(error))
                await asyncio.sleep(backoff_s(failures))

    async def _sweep_predecessors(self) -> None:
        """Deregister exited containers that a previous tracker registered under another host name."""
        watchers = {watcher.engine.path: watcher for watcher in self._watchers}
        failures = 0
        while True:
            previous = await self._reconciler.predecessors.get()
            try:
                await self._reconciler.sweep_predecessor(previous, watchers[previous.own_engine].is_running)
                failures = 0
            except REGISTRY_ERRORS as error:
                failures += 1
                self._telemetry.registry_unreachable(describe_error(error))
                await asyncio.sleep(backoff_s(failures))
                self._reconciler.predecessors.put_nowait(previous)

    async def _wait_for_next_sweep(self, swept: set[str]) -> None:
        """Wait until another engine is synced or, if all have been swept, until the next periodic sweep."""
        self._resynced.clear()
        if len(swept) < len(self._watchers):
            await self._resynced.wait()
        else:
            await asyncio.sleep(SWEEP_INTERVAL_S)
            swept.clear()

    # HTTP listener

    async def _listen(self) -> web.AppRunner | None:
        if not self._settings.listen:
            return None
        routes = {"/healthz": self._healthz, "/events": self._events}
        runner = await listener.listen(self._settings.listen, self._telemetry.exposition, routes)
        self.listen_address = runner.addresses[0][:2]
        return runner

    async def _healthz(self, request: web.Request) -> web.Response:
        """Return 200 and a status summary. An unavailable engine is not a reason to restart the tracker."""
        engines = {
            # The JSON keys are fixed: "listed" means resynced at least once, "living" counts running containers.
            watcher.engine.path: {"listed": watcher.synced, "living": len(watcher.running)}
            for watcher in self._watchers
        }
        return web.json_response(
            {
                "engines": engines,
                "registered": len(self._reconciler.planner.registered),
                "registry": self._client.reachable,
            }
        )

    async def _events(self, request: web.Request) -> web.Response:
        return web.json_response({"events": list(self._telemetry.recent_events)})


def run(settings: TrackerSettings, ready: Callable[[], None] = lambda: None) -> int:
    """Run the tracker and return its exit code."""
    process.raise_file_limit()  # two descriptors per container

    async def main() -> None:
        await Tracker(settings, ready).run()

    with contextlib.suppress(KeyboardInterrupt):
        asyncio.run(main())
    return 0
