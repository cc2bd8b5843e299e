"""The container process: one watcher per engine, the reconciler, a small HTTP listener, and optionally the network.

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
from typing import Any, Final, Protocol

from aiohttp import web

from discovery import conditions
from discovery.client.async_http import AsyncClient
from discovery.client.login import Login
from discovery.client.servers import to_list
from discovery.containers.link import short_path
from discovery.containers.model import address, desired, resolvers
from discovery.containers.model.container import Container
from discovery.containers.model.messages import Bye, Status
from discovery.containers.model.selection import Sources
from discovery.containers.model.settings import TrackerSettings
from discovery.containers.tracker.daemon import Daemon
from discovery.containers.tracker.hangs import HangWatch
from discovery.containers.tracker.inventory import Inventory
from discovery.containers.tracker.name_watcher import NameBoard, NameWatcher
from discovery.containers.tracker.plan import ClaimSink
from discovery.containers.tracker.reconciler import Reconciler, backoff_s, describe_error
from discovery.containers.tracker.registrar import REGISTRY_ERRORS
from discovery.containers.tracker.resolver_watcher import ResolverWatcher
from discovery.containers.tracker.tasks import TrackerTasks
from discovery.containers.tracker.telemetry import Telemetry
from discovery.containers.tracker.watcher import EngineWatcher
from discovery.security import client_tls
from discovery.system import listener, process, resources
from discovery.system.tasks import wait_for_event
from discovery.traffic.hosts import OVERLAY_INTERFACE

logger: Final = logging.getLogger(__name__)

SWEEP_INTERVAL_S: Final = 600.0
REPORT_INTERVAL_S: Final = 1.0
GREETING_S_MAX: Final = 1.0
ADOPTION_S_MAX: Final = 6.0  # how long after its start the daemon's tracker may put off a stop
ADOPTION_POLL_S: Final = 0.05
ABANDONED: Final = conditions.Condition(
    "overlay",
    "still has the overlay's tunnel, but does not update its peers because containers.overlay is not set",
    "run `discovery overlay remove` or `discovery overlay add` on it",
)


class Network(Protocol):
    """The part of a container process that writes the kernel's rules.

    Attributes:
        sink: gets the claims, and passes them on with their cluster addresses.
        has_started: whether it has tried to install the rules once.
    """

    @property
    def sink(self) -> ClaimSink: ...

    @property
    def has_started(self) -> bool: ...

    def follow(self, watcher: EngineWatcher, on_rules: Callable[[], None]) -> None:
        """Give an engine's containers their rules, and call ``on_rules`` when more of them have those."""

    def has_rules(self, container: Container) -> bool:
        """Return whether a container need not wait for its rules."""

    def conditions(self) -> Sequence[conditions.Condition]:
        """Return what is wrong with the network."""

    async def finish(self) -> None:
        """Wait for the change of the rules that is under way, and begin no other."""


MakeNetwork = Callable[[Daemon, desired.Options, ClaimSink, TrackerTasks], Network]


class Tracker:
    """The container tracker. Create it inside a running event loop.

    Attributes:
        listen_address: the host and port of the HTTP listener, once it is bound.

    Args:
        ready: called once, after the first resync of every engine.
        daemon: the one that it belongs to, which has greeted it.
    """

    def __init__(
        self,
        settings: TrackerSettings,
        ready: Callable[[], None] = lambda: None,
        daemon: Daemon | None = None,
        make_network: MakeNetwork | None = None,
    ) -> None:
        self._settings = settings
        self._ready = ready
        self._daemon = daemon
        self._ready_reported = False
        self._swept_engines = 0
        self._telemetry = Telemetry()
        self._client = _client_of(settings) if daemon is None else daemon.client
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
        self._daemon_returned = asyncio.Event()

        self._network: Network | None = None
        self._board: NameBoard | None = None
        if daemon is not None:
            daemon.on_greeting = self._daemon_returned.set
            daemon.link.on(Bye, lambda _: self._tasks.spawn("bye", self._answer_bye(daemon)))
            self._board = NameBoard(daemon.greeting.result().names, daemon.link.send)
            if make_network is not None:
                self._network = make_network(daemon, options, self._reconciler, self._tasks)
        self._resolvers: list[ResolverWatcher] = []
        self._watchers = [self._create_watcher(url, options) for url in settings.engines]
        self._hangs = HangWatch(
            visible=lambda: chain.from_iterable(watcher.visible() for watcher in self._watchers),
            failing=lambda: chain.from_iterable(watcher.failing() for watcher in self._watchers),
        )

    def _create_watcher(self, url: str, options: desired.Options) -> EngineWatcher:
        network = self._network
        follows_all = self._board is not None
        inventory = Inventory(url, options.sources, self._telemetry, self._tasks, follows_all=follows_all)
        sink = network.sink if network else self._reconciler
        watcher = EngineWatcher(inventory, sink, options, self._telemetry, self._tasks, self._on_resync)
        if self._board is not None:
            settings = self._settings
            self._resolvers.append(ResolverWatcher(inventory, self._tasks, settings.dns_listen, settings.host_address))
            names = NameWatcher(inventory, self._board, options, network.has_rules if network else lambda _: True)
            self._tasks.spawn("names", names.run())
            if network:
                network.follow(watcher, names.wake)
        return watcher

    async def run(self, stop: asyncio.Event) -> None:
        """Run until ``stop`` is set."""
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
            tasks = [group.create_task(watcher.inventory.run()) for watcher in self._watchers]
            tasks.append(group.create_task(self._reconciler.run_heartbeats()))
            tasks.append(group.create_task(self._sweep()))
            tasks.append(group.create_task(self._sweep_predecessors()))
            tasks.append(group.create_task(self._tasks.wait_for_failure()))
            if self._daemon is not None:
                tasks.append(group.create_task(self._report(self._daemon)))
                tasks.append(group.create_task(self._hangs.run(self._daemon.link.send)))

            adoption_deadline = asyncio.get_running_loop().time() + ADOPTION_S_MAX
            await stop.wait()
            if self._daemon is not None and self._daemon.is_greeted:
                await self._finish_adoption(adoption_deadline)
            if self._network is not None:
                await self._network.finish()  # the exit has to wait for `nft`, but the leases must not
            for task in tasks:
                task.cancel()

    async def _answer_bye(self, daemon: Daemon) -> None:
        await self._reconciler.renew_last()
        daemon.link.send(Bye())

    async def _finish_adoption(self, deadline: float) -> None:
        """Wait until the previous tracker's registrations are adopted, unless something prevents that.

        Otherwise, restarts of the daemon in quick succession would leave nobody to renew their leases.
        """
        while asyncio.get_running_loop().time() < deadline:
            has_adopted = all(watcher.inventory.synced for watcher in self._watchers) and self._reconciler.is_idle
            has_no_engine = self._telemetry.unreachable_engines == len(self._watchers)
            if has_adopted or has_no_engine:
                return
            await asyncio.sleep(ADOPTION_POLL_S)

    async def _wait_for_current_addresses(self) -> None:
        """Wait until the registrations have the addresses that each reachable engine reports, or for too long."""
        deadline = asyncio.get_running_loop().time() + ADOPTION_S_MAX
        while asyncio.get_running_loop().time() < deadline:
            has_swept = self._swept_engines + self._telemetry.unreachable_engines >= len(self._watchers)
            has_rules = self._network is None or self._network.has_started
            if has_swept and has_rules and not self._reconciler.may_have_old_addresses:
                return
            await asyncio.sleep(ADOPTION_POLL_S)

    async def _report(self, daemon: Daemon) -> None:
        """Send the conditions to the daemon. A restarted daemon holds DNS queries until the first report."""
        while True:
            self._daemon_returned.clear()
            self._reconciler.hurry()
            await self._wait_for_current_addresses()
            while not self._daemon_returned.is_set():
                own = [*self._telemetry.conditions(), *self._hangs.conditions(), *resources.conditions()]
                if daemon.is_greeted and (own or self._swept_engines):
                    flaws = (flaw for watcher in self._resolvers for flaw in watcher.flaws())
                    raised = [*own, *self._network_conditions(), *resolvers.conditions(flaws)]
                    daemon.link.send(Status(conditions.bounded(raised)))
                await wait_for_event(self._daemon_returned, REPORT_INTERVAL_S)

    def _network_conditions(self) -> Sequence[conditions.Condition]:
        if self._network is not None:
            return self._network.conditions()
        try:
            socket.if_nametoindex(OVERLAY_INTERFACE)
        except OSError:
            return ()
        return (ABANDONED,)

    def _on_resync(self) -> None:
        self._resynced.set()
        if not self._ready_reported and all(watcher.inventory.synced for watcher in self._watchers):
            self._ready_reported = True
            self._ready()

    async def _sweep(self) -> None:
        """Deregister containers that exited while no tracker was running.

        Each engine is swept once its first resync has listed the running containers, and periodically after that.
        """
        swept: set[str] = set()
        failures = 0
        while True:
            synced = [watcher for watcher in self._watchers if watcher.inventory.synced]
            paths = [watcher.inventory.engine.path for watcher in synced]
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
        watchers = {watcher.inventory.engine.path: watcher for watcher in self._watchers}
        failures = 0
        while True:
            previous = await self._reconciler.predecessors.get()
            try:
                await self._reconciler.sweep_predecessor(previous, watchers[previous.own_engine].inventory.is_running)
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
            watcher.inventory.engine.path: {"listed": watcher.inventory.synced, "living": len(watcher.running)}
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


def _client_of(settings: TrackerSettings) -> AsyncClient:
    servers = to_list(settings.servers, learns=settings.learns)
    token = Login(Path(settings.jwt_file), logger.warning) if settings.jwt_file else settings.token
    return AsyncClient(servers, token, settings.token_file, partial(client_tls.context, settings.ca_file))


def _stop_on_signals() -> asyncio.Event:
    stop = asyncio.Event()
    for number in (signal.SIGTERM, signal.SIGINT):
        asyncio.get_running_loop().add_signal_handler(number, stop.set)
    signal.pthread_sigmask(signal.SIG_UNBLOCK, {signal.SIGTERM})  # see __main__.py
    return stop


def run(settings: TrackerSettings, ready: Callable[[], None] = lambda: None) -> int:
    """Run a tracker without a daemon until SIGTERM or SIGINT, and return its exit code."""
    process.raise_file_limit()  # two descriptors per container

    async def main() -> None:
        await Tracker(settings, ready).run(_stop_on_signals())

    with contextlib.suppress(KeyboardInterrupt):
        asyncio.run(main())
    return 0


def run_for_daemon(directory: Path) -> None:
    """Run the tracker of the daemon whose sockets are in a directory, until a signal or until its settings change."""
    process.raise_file_limit()

    async def main() -> None:
        await serve(directory, _stop_on_signals())

    with contextlib.suppress(KeyboardInterrupt):
        asyncio.run(main())


async def serve(directory: Path, stop: asyncio.Event, make_network: MakeNetwork | None = None) -> None:
    """Run a daemon's container process until ``stop`` is set. New settings set it too."""
    with short_path(directory) as path:
        daemon = Daemon(path, on_new_settings=stop.set)
        async with asyncio.TaskGroup() as group:
            connection = group.create_task(daemon.run())
            stopping = group.create_task(stop.wait())
            either: list[asyncio.Future[Any]] = [daemon.greeting, stopping]
            await asyncio.wait(either, return_when=asyncio.FIRST_COMPLETED)
            # Even a process that is stopped at once renews the leases, if its daemon is up.
            await asyncio.wait([daemon.greeting], timeout=GREETING_S_MAX)
            if daemon.greeting.done():
                await Tracker(daemon.greeting.result().settings, daemon=daemon, make_network=make_network).run(stop)
            connection.cancel()
            stopping.cancel()
