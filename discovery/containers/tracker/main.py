"""The container process: one watcher per engine, the reconciler, a small HTTP listener, and optionally the network.

On shutdown the tracker renews its leases and deregisters nothing. The next tracker adopts the registrations, and if
none starts, the leases expire. An exception in any task terminates the process.
"""

import asyncio
import contextlib
import logging
import signal
import socket
from collections.abc import Awaitable, Callable, Sequence
from functools import partial
from itertools import chain
from pathlib import Path
from typing import Final, NamedTuple, Protocol

from aiohttp import web

from discovery.base import conditions
from discovery.base.system import listener, process, resources
from discovery.base.system.tasks import allow_more_threads, wait_for_event
from discovery.base.traffic import container_meta
from discovery.base.traffic.hosts import OVERLAY_INTERFACE
from discovery.client.async_http import AsyncClient
from discovery.containers.link import follow, short_path
from discovery.containers.model import address, desired, resolvers
from discovery.containers.model.container import Container
from discovery.containers.model.host_roles import HostRoles
from discovery.containers.model.messages import Bye, Doubts, LeasedInstance, Status, Watched
from discovery.containers.model.selection import Sources
from discovery.containers.model.settings import TrackerSettings
from discovery.containers.tracker import takeover
from discovery.containers.tracker.daemon import Daemon, ReadOptions
from discovery.containers.tracker.direct_renewal import DirectRenewal
from discovery.containers.tracker.inventory import Inventory
from discovery.containers.tracker.name_watcher import NameBoard, NameWatcher
from discovery.containers.tracker.plan import ClaimSink
from discovery.containers.tracker.ports import ContainerPorts
from discovery.containers.tracker.reconciler import Reconciler, backoff_s
from discovery.containers.tracker.registrar import REGISTRY_ERRORS
from discovery.containers.tracker.resolver_watcher import ResolverWatcher
from discovery.containers.tracker.tasks import TrackerTasks
from discovery.containers.tracker.telemetry import Telemetry
from discovery.containers.tracker.traefik_reporter import TraefikReporter
from discovery.containers.tracker.watcher import EngineWatcher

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


class Observed(NamedTuple):
    """What the tracker has observed of a running container. ``meta`` is for its instances."""

    meta: dict[str, str]
    has_never_listened: bool = False


Describe = Callable[[Container], Observed]


class Network(Protocol):
    """The part of a container process that writes the kernel's rules.

    Attributes:
        sink: gets the claims, and passes them on with their cluster addresses.
        has_started: whether it has tried to install the rules once.
    """

    has_started: bool

    @property
    def sink(self) -> ClaimSink: ...

    def follow(self, watcher: EngineWatcher, on_rules: Callable[[], None], describe: Describe) -> None:
        """Give an engine's containers their rules, and call ``on_rules`` when more of them have those."""

    def describe_again(self, container: str) -> None:
        """Register the current description of a container."""

    def has_rules(self, container: Container) -> bool:
        """Return whether a container need not wait for its rules."""

    def roles(self) -> HostRoles:
        """Return this host's roles in the projects. A change calls ``on_rules``."""

    def conditions(self) -> Sequence[conditions.Condition]:
        """Return what is wrong with the network."""

    async def finish(self) -> None:
        """Wait for the change of the rules that is under way, and begin no other."""


MakeNetwork = Callable[[Daemon, desired.Options, ClaimSink, TrackerTasks], Network]


class Tracker:
    """The container tracker. Create it inside a running event loop.

    Args:
        ready: called once, after the first resync of every engine.
        daemon: the one that it belongs to, which has greeted it.
    """

    def __init__(
        self,
        settings: TrackerSettings,
        client: AsyncClient,
        ready: Callable[[], None] = lambda: None,
        daemon: Daemon | None = None,
        make_network: MakeNetwork | None = None,
    ) -> None:
        self._settings = settings
        self._ready = ready
        self._daemon = daemon
        self._synced: list[EngineWatcher] = []
        self._swept_engines = 0
        self._advice: Sequence[conditions.Condition] = ()
        self._adoption_deadline = asyncio.get_running_loop().time() + ADOPTION_S_MAX
        self._telemetry = Telemetry()
        self._client = client
        self._tasks = TrackerTasks()
        self._reconciler = Reconciler(self._client, settings.host, self._telemetry, self._tasks, settings.environment)
        self._traefik = TraefikReporter(self._client, self._reconciler)
        options = desired.Options(
            settings.host,
            address.Options(settings.host_address, settings.network, settings.host),
            settings.namespace,
            None if settings.ttl_s is None else round(settings.ttl_s * 1000),
            Sources.of(settings),
        )
        self._daemon_returned = asyncio.Event()
        self._doubts = Doubts()
        self._watched: Watched | None = None  # as the daemon was last told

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
        self._ports = ContainerPorts(
            visible=lambda: chain.from_iterable(watcher.visible() for watcher in self._watchers),
            failing=lambda: chain.from_iterable(watcher.checker.failing() for watcher in self._watchers),
            on_change=self._network.describe_again if self._network else lambda _: None,
        )

    def _create_watcher(self, url: str, options: desired.Options) -> EngineWatcher:
        network = self._network
        follows_all = self._board is not None
        inventory = Inventory(url, options.sources, self._telemetry, self._tasks, follows_all=follows_all)
        sink = network.sink if network else self._reconciler
        watcher = EngineWatcher(inventory, sink, options, self._telemetry, self._tasks, self._on_resync)
        watcher.checker.on_health_change = partial(self._read_ports, watcher)
        if self._board is not None:
            settings = self._settings
            flaws = ResolverWatcher(inventory, self._tasks, settings.dns_listen, settings.host_address)
            self._resolvers.append(flaws)
            if network is None:
                names = NameWatcher(inventory, self._board, options)
            else:
                names = NameWatcher(inventory, self._board, options, network.has_rules, network.roles)
                network.follow(watcher, names.wake, partial(self._describe, watcher, flaws))
            self._tasks.spawn("names", names.run())
        return watcher

    def _read_ports(self, watcher: EngineWatcher, id: str) -> None:
        """Let a new status be registered together with the port whose opening or closing may have caused it."""
        if watcher.is_visible(id):
            self._ports.read_now(watcher.running[id].pid)

    def _describe(self, watcher: EngineWatcher, flaws: ResolverWatcher, container: Container) -> Observed:
        meta: dict[str, str] = {container_meta.DNS_FLAW: dict(flaws.flaws()).get(container.name, "")}
        has_own_sockets = watcher.is_visible(container.id) and container.network_mode != "host"
        ports = self._ports.accepting(container.pid) if has_own_sockets else None
        if ports is None:
            return Observed(meta)
        meta[container_meta.LISTENING] = container_meta.listening_text(ports)
        return Observed(meta, self._ports.has_never_listened(container.pid))

    async def run(self, stop: asyncio.Event) -> None:
        """Run until ``stop`` is set."""
        jobs = [self._tasks.wait_for_failure, self._reconciler.run_heartbeats, self._sweep]
        jobs += [watcher.inventory.run for watcher in self._watchers]
        if self._daemon is not None:
            jobs += [partial(self._report, self._daemon), partial(self._ports.run, self._report_doubts)]
        if self._network is not None:
            jobs.append(self._traefik.run)
        if self._daemon is not None and self._network is not None:
            direct = DirectRenewal(self._settings.agent, self._daemon.link, self._sound_instances)
            self._reconciler.on_unrenewed = direct.request
            jobs.append(direct.run)

        async with self._client, contextlib.AsyncExitStack() as stack:
            for watcher in self._watchers:
                stack.callback(watcher.close)
            stack.push_async_callback(self._tasks.wait)
            stack.callback(self._tasks.close)
            if self._settings.listen:
                await self._listen(self._settings.listen, stack)
            async with asyncio.TaskGroup() as group:
                tasks = [group.create_task(job()) for job in jobs]
                await stop.wait()
                await self._finish_adoption()
                self._report_watched()
                if self._network is not None:
                    await self._network.finish()  # the exit has to wait for `nft`, but the leases must not
                await self._reconciler.renew_last()
                for task in tasks:
                    task.cancel()
        logger.info("tracker stopped; registrations remain until their leases expire or a tracker restarts")

    async def _answer_bye(self, daemon: Daemon) -> None:
        daemon.set_answering(False)
        await self._reconciler.renew_last()
        await self._finish_adoption()
        daemon.link.send(Bye())

    async def _finish_adoption(self) -> None:
        """Wait until the previous tracker's registrations are adopted, unless something prevents that.

        Otherwise, restarts of the daemon in quick succession would leave nobody to renew their leases.
        """
        if self._daemon is not None and self._daemon.is_greeted:
            await _poll(lambda: self._are_all(len(self._synced)) and self._reconciler.is_idle, self._adoption_deadline)

    def _are_all(self, engines: int) -> bool:
        """Return whether so many engines are all that can be reached."""
        return engines + self._telemetry.unreachable_engines >= len(self._watchers)

    def _has_current_addresses(self) -> bool:
        has_rules = self._network is None or self._network.has_started
        return self._are_all(self._swept_engines) and has_rules and not self._reconciler.may_have_old_addresses

    async def _report(self, daemon: Daemon) -> None:
        """Send the conditions to the daemon. A restarted daemon holds DNS queries until the first report."""
        while True:
            self._daemon_returned.clear()
            self._reconciler.hurry()
            await _poll(self._has_current_addresses, asyncio.get_running_loop().time() + ADOPTION_S_MAX)
            while not self._daemon_returned.is_set():
                own = [*self._telemetry.conditions(), *self._ports.conditions(), *resources.conditions()]
                if daemon.is_greeted and (own or self._swept_engines):
                    flaws = (flaw for watcher in self._resolvers for flaw in watcher.flaws())
                    raised = [*own, *self._network_conditions(), *self._advice, *resolvers.conditions(flaws)]
                    raised += daemon.conditions()
                    daemon.link.send(Status(conditions.bounded(raised)))
                    self._report_watched()
                await wait_for_event(self._daemon_returned, REPORT_INTERVAL_S)

    def _report_doubts(self, doubts: Doubts) -> None:
        assert self._daemon is not None
        self._doubts = doubts
        self._daemon.link.send(doubts)

    def _sound_instances(self) -> list[LeasedInstance]:
        """Return the instances that can take calls. Without the daemon, only an expiry can stop those to the others."""
        doubted = dict(self._doubts.doubts)
        return [instance for _, instance in self._reconciler.accurate_leases() if instance.key not in doubted]

    def _report_watched(self) -> None:
        # Until this process has adopted the registrations, the record of its predecessor is the better one.
        if self._daemon is None or self._board is None or self._network is None or not self._swept_engines:
            return
        processes = chain.from_iterable(watcher.processes() for watcher in self._watchers)
        callers = self._board.names.callers(self._settings.engines)
        watched = takeover.describe(processes, self._reconciler.accurate_leases(), callers)
        if watched != self._watched:
            self._watched = watched
            self._daemon.link.send(watched)

    def _network_conditions(self) -> Sequence[conditions.Condition]:
        if self._network is not None:
            return [*self._network.conditions(), *self._traefik.conditions()]
        try:
            socket.if_nametoindex(OVERLAY_INTERFACE)
        except OSError:
            return ()
        return (ABANDONED,)

    def _on_resync(self) -> None:
        synced = [watcher for watcher in self._watchers if watcher.inventory.synced]
        if synced != self._synced:
            self._synced = synced
            self._reconciler.needs_sweep.set()
            if synced == self._watchers:
                self._ready()

    async def _sweep(self) -> None:
        """Deregister containers that exited while no tracker was running, once their engine has listed the others."""
        failures = 0
        await self._reconciler.needs_sweep.wait()
        while True:
            self._reconciler.needs_sweep.clear()
            synced = self._synced
            engines = {watcher.inventory.engine.path: watcher.inventory for watcher in synced}
            running = {container.short_id for watcher in synced for container in watcher.running.values()}
            try:
                await self._reconciler.sweep(engines, running)
                self._telemetry.registry_reachable()  # without containers, no heartbeat would show it
                self._swept_engines = len(synced)
                for previous in [each for each in self._reconciler.predecessors if each.own_engine in engines]:
                    await self._reconciler.sweep_predecessor(previous, engines[previous.own_engine].is_running)
                failures = 0
            except REGISTRY_ERRORS as error:
                failures += 1
                self._reconciler.report_failure(error)
            await wait_for_event(self._reconciler.needs_sweep, backoff_s(failures) if failures else SWEEP_INTERVAL_S)

    # HTTP listener

    async def _listen(self, where: str, stack: contextlib.AsyncExitStack) -> None:
        routes = {"/healthz": self._healthz, "/events": self._events}
        try:
            runner = await listener.listen(where, self._telemetry.exposition, routes)
            stack.push_async_callback(runner.cleanup)
        except OSError as error:
            if self._daemon is None:  # nothing else would tell its operator
                raise
            what = f"serves no metrics of its container tracker at {where}: {error.strerror}"
            remedy = "set containers.listen to another port above 1023, and restart the daemon"
            self._advice = [conditions.Condition("tracker", what, remedy, "advice")]

    async def _healthz(self, request: web.Request) -> web.Response:
        """Return 200 and a status summary. An unavailable engine is not a reason to restart the tracker."""
        engines = {
            # The JSON keys are fixed: "listed" means resynced at least once, "living" counts running containers.
            watcher.inventory.engine.path: {"listed": watcher.inventory.synced, "living": len(watcher.running)}
            for watcher in self._watchers
        }
        registered = len(self._reconciler.planner.registered)
        return web.json_response({"engines": engines, "registered": registered, "registry": self._client.reachable})

    async def _events(self, request: web.Request) -> web.Response:
        return web.json_response({"events": list(self._telemetry.recent_events)})


async def _poll(is_done: Callable[[], bool], deadline: float) -> None:
    while not is_done() and asyncio.get_running_loop().time() < deadline:  # noqa: ASYNC110 - no single event tells
        await asyncio.sleep(ADOPTION_POLL_S)


def _stop_on_signals() -> asyncio.Event:
    stop = asyncio.Event()
    for number in (signal.SIGTERM, signal.SIGINT):
        asyncio.get_running_loop().add_signal_handler(number, stop.set)
    signal.pthread_sigmask(signal.SIG_UNBLOCK, {signal.SIGTERM})  # see __main__.py
    return stop


def run_until_signal(job: Callable[[asyncio.Event], Awaitable[None]]) -> None:
    """Run a tracker, and pass it an event that SIGTERM or SIGINT sets."""
    process.raise_file_limit()  # two descriptors per container

    async def main() -> None:
        await job(_stop_on_signals())

    with contextlib.suppress(KeyboardInterrupt):
        asyncio.run(main())


async def serve(
    directory: Path,
    stop: asyncio.Event,
    make_network: MakeNetwork | None = None,
    read_options: ReadOptions | None = None,
) -> None:
    """Run a daemon's container process until ``stop`` is set. New settings set it too."""
    allow_more_threads()
    with short_path(directory) as path:
        daemon = Daemon(path, stop.set, read_options)
        async with asyncio.TaskGroup() as group:
            connection = group.create_task(daemon.run())
            following = group.create_task(follow(directory, path))
            # Even a process that is stopped at once renews the leases, if its daemon is up.
            await asyncio.wait([daemon.greeting], timeout=GREETING_S_MAX)
            while not (daemon.greeting.done() or stop.is_set()):
                await asyncio.wait([daemon.greeting], timeout=GREETING_S_MAX)
            if daemon.greeting.done():
                await Tracker(daemon.settings, daemon.client, daemon=daemon, make_network=make_network).run(stop)
            connection.cancel()
            following.cancel()
