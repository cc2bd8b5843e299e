"""The network part of the container process: keep the kernel in step with this host's containers and its peers.

It saves an assignment, installs it, and only then lets the container be registered and its lookups be answered. It
leaves everything in place when it exits, so calls continue.

It reads and changes the kernel's configuration only after an event, and in a thread, so that no exit waits for ``nft``.
"""

import asyncio
import contextlib
import logging
import math
import signal
import socket
import time
from collections.abc import Callable, Iterator, Mapping, Sequence
from functools import partial
from pathlib import Path
from typing import Final

from msgspec.structs import replace

from discovery import __version__
from discovery.base import conditions, limits
from discovery.base.conditions import Condition
from discovery.base.system import process, resources
from discovery.base.system.saved_copy import PromptSaver, SavedCopy
from discovery.base.system.sd_notify import Notifier
from discovery.base.system.state_file import StateFile
from discovery.base.system.tasks import wait_for_event
from discovery.base.traffic.projects import GroupAddress
from discovery.base.traffic.roles import Role, Roles
from discovery.containers.model import overlay_files
from discovery.containers.model.container import Container, Inspected
from discovery.containers.model.desired import Options
from discovery.containers.model.host_roles import HostRoles
from discovery.containers.model.messages import Peers
from discovery.containers.model.overlay_files import ClusterAddress, InstalledNetwork, Milestone, Services
from discovery.containers.network.kernel import changes, control
from discovery.containers.network.kernel.probes import Probes
from discovery.containers.network.kernel.rules import ALLOWED_MARK
from discovery.containers.network.model import installation, ledger, sources
from discovery.containers.network.model.host import HostState
from discovery.containers.network.model.plan import KernelPlan, Tunnel, plan_tunnel
from discovery.containers.network.process import calls, fences, project_roles, stand_in
from discovery.containers.network.process.cluster_addresses import ClusterAddresses
from discovery.containers.network.process.engines import LocalEngine
from discovery.containers.network.process.membership import OverlayMembership
from discovery.containers.network.process.project_roles import ProjectRoles
from discovery.containers.tracker import main as tracker
from discovery.containers.tracker.daemon import Daemon, ReadOptions
from discovery.containers.tracker.plan import ClaimSink
from discovery.containers.tracker.resolver_watcher import own_addresses
from discovery.containers.tracker.tasks import TrackerTasks
from discovery.containers.tracker.watcher import EngineWatcher
from discovery.host.agent.record_file import boot_id

logger: Final = logging.getLogger(__name__)

LEDGER_FILE: Final = "ledger.json"
CHECK_INTERVAL_S: Final = 2.0
RETRY_S: Final = 1.0
ENGINE_WAIT_S: Final = 15.0
DAEMON_WAIT_S: Final = 30.0
FAILING_S_MAX: Final = 5.0  # a command may fail while a firewall reloads
DROPS_REPORTED_S: Final = 60.0
_STOP_SIGNALS: Final = frozenset({signal.SIGTERM, signal.SIGINT})
_SIGNALS_MAX: Final = 4096
_PINGS_PER_WATCHDOG: Final = 6
KERNEL_REMEDY: Final = "compare its kernel and programs with what the overlay needs (docs/guides/containers.md#limits)"
FIREWALL_DROPS: Final = Condition(
    "overlay_firewall",
    "has a firewall that drops forwarded calls to cluster addresses",
    f"make it forward packets with the mark {ALLOWED_MARK}; on that host, `discovery status` as root prints how "
    "(docs/deploy/hosts.md#open-the-firewall)",
)


class Overlay:
    """The overlay of one host, as a :class:`discovery.containers.tracker.main.Network`.

    Args:
        directory: has its files.
        sink: gets the claims with their cluster addresses.
    """

    def __init__(self, directory: Path, daemon: Daemon, options: Options, sink: ClaimSink, tasks: TrackerTasks) -> None:
        self._settings = settings = daemon.settings
        self._options = options
        self._link = daemon.link
        self._woken = asyncio.Event()
        self._in_round = asyncio.Lock()
        self._must_observe = False
        self._engines: list[LocalEngine] = []
        self._describers: list[tuple[EngineWatcher, tracker.Describe]] = []
        self._on_rules: list[Callable[[], None]] = []
        self._services: Services | None = None  # until the daemon has sent them, the installed ones stay
        self._milestone = Milestone()  # the daemon's last one
        self._cache = installation.Cache()
        self._membership = OverlayMembership(
            daemon.client, directory, settings.agent, settings.overlay, self._on_host_change
        )
        # Without its copy, the next process only waits longer for its first round.
        self._report = SavedCopy(StateFile(directory / overlay_files.REPORT, InstalledNetwork()), "its report")
        self._installed = self._report.value.milestone or Milestone()
        self._roles = ProjectRoles(daemon.client, self._saved_roles(directory), self._on_roles)
        self._fences = fences.Fences(directory, boot_id())
        self._roles.saved.on_saved = self._fences.saved.on_saved = self._on_saved
        self.sink = ClusterAddresses(sink, self._report.value.containers, self._role_of, self._describe)
        self.describe_again = self.sink.describe_again
        self.has_started = False
        self._ledger_file = StateFile(directory / LEDGER_FILE, ledger.Ledger())
        self._ledger = self._ledger_file.value
        self._ledger_saver = PromptSaver(self._ledger_file)
        self._stopped_s: Mapping[str, float] = {}
        self._silent: dict[int, str] = {}  # see `ledger`
        self._spread = sources.Spread(self._recorded_sources())
        self._stand_in = stand_in.StandIn(daemon, self._woken.set)
        self._name_servers = own_addresses(settings.dns_listen, settings.host_address)
        self._kernel = control.Kernel()
        self._calls = calls.CallCounter(directory, boot_id(), daemon, self._kernel)
        self._state = HostState()
        self._applied: KernelPlan | None = None  # while the kernel is known to agree with it
        self._probes = Probes(self._woken.set)
        self._failing_since_s = math.inf
        self._dropped_at_s = -math.inf
        tasks.spawn("main", self._probes.run())
        tasks.spawn("main", self._probes.verify_doubts())
        tasks.spawn("main", self._membership.run())
        tasks.spawn("main", self._membership.saved.run(durable=True))
        tasks.spawn("main", self._roles.run())
        tasks.spawn("main", self._roles.saved.run(durable=True))
        tasks.spawn("main", self._fences.approve())
        tasks.spawn("main", self._fences.saved.run(durable=True))
        tasks.spawn("main", self._report.run())
        tasks.spawn("main", self._ledger_saver.watch())
        tasks.spawn("main", self._stand_in.run())
        tasks.spawn("main", self._calls.run())
        tasks.spawn("main", self._calls.saved.run(pause_s=calls.SAVE_INTERVAL_S))
        tasks.spawn("main", self._run())
        self._link.on(Peers, lambda peers: self._membership.offer(peers.cluster()))
        self._link.on(Roles, self._roles.offer)
        self._link.on(Services, self._on_services)
        self._link.on(Milestone, self._on_milestone)
        for follower in changes.followers(settings.overlay, self._on_host_change):
            tasks.spawn("main", follower)

    def _saved_roles(self, directory: Path) -> SavedCopy[HostRoles]:
        # Without a file, a host that has had a block has data from before the roles, and keeps what it serves.
        unknown = HostRoles(Roles(is_enforced=not self._report.value.block))
        saved = SavedCopy(StateFile(directory / overlay_files.ROLES, unknown), "the roles of its projects")
        roles = replace(saved.value, host=self._settings.agent, environment=self._settings.environment)
        saved.set(roles.in_boot(boot_id()))
        return saved

    def roles(self) -> HostRoles:
        """Return this host's roles in the projects."""
        return self._roles.saved.value

    def _role_of(self, id: str) -> Role:
        found = (engine.inventory.containers.get(id) for engine in self._engines)
        container = next(filter(None, found), None)
        return "waiting" if container is None else self.roles().of(container.labels)

    def _describe(self, id: str) -> Mapping[str, str]:
        found = (describe(watcher.running[id]) for watcher, describe in self._describers if id in watcher.running)
        observed = next(found, tracker.Observed({}))
        # No address is registered without this call, and each new listener causes another.
        if not observed.has_never_listened and id in self._ledger.positions:
            self._silent.pop(self._ledger.positions[id], None)
        return observed.meta

    def _recorded_sources(self) -> Sequence[GroupAddress]:
        own = self._membership.saved.value.own
        return () if own is None else own.group_addresses

    def _on_roles(self) -> None:
        self._woken.set()
        for on_rules in self._on_rules:
            on_rules()

    def _on_host_change(self) -> None:
        self._must_observe = True
        self._woken.set()

    def _on_services(self, wanted: Services) -> None:
        if self._services is None or not wanted.is_saved_copy:
            self._services = wanted
            self._woken.set()

    def _on_milestone(self, milestone: Milestone) -> None:
        self._milestone = milestone
        self._woken.set()

    def _on_saved(self) -> None:
        if self._installed != self._milestone:
            self._woken.set()

    def follow(self, watcher: EngineWatcher, on_rules: Callable[[], None], describe: tracker.Describe) -> None:
        """Give an engine's containers their rules, and call ``on_rules`` when more of them have those."""
        self._engines.append(LocalEngine(watcher, self._on_host_change))
        self._on_rules.append(on_rules)
        self._describers.append((watcher, describe))

    def has_rules(self, container: Container) -> bool:
        """Return whether a container has its rules, or is known to get none for now."""
        entry = self._report.value.containers.get(container.id)
        if entry is not None and entry.started_at == container.started_at:
            return True
        return any(engine.error and container.id in engine.inventory.containers for engine in self._engines)

    def conditions(self) -> Sequence[Condition]:
        """Return what is wrong with the network."""
        raised = [*self._membership.conditions(), *self._roles.conditions(), *self._fences.conditions()]
        raised += self._calls.conditions()
        return [*(self._report.value.conditions if self.has_started else ()), *raised]

    async def finish(self) -> None:
        """Wait for the change of the rules that is under way, and begin no other."""
        await self._in_round.acquire()

    async def _run(self) -> None:
        await self._wait_for_engines()
        self._must_observe = True
        while True:
            self._woken.clear()
            self._failing_since_s = min(self._failing_since_s, time.monotonic())  # an attempt that hangs counts too
            try:
                async with self._in_round:
                    report = await self._reach_milestone()
            except OSError as error:
                async with self._in_round:
                    await self._handle_failure(error)
                await asyncio.sleep(RETRY_S)  # a failed attempt causes events itself, so do not wait for those
                self._must_observe = True
            else:
                self._failing_since_s = math.inf
                self._publish(report)
                await wait_for_event(self._woken, CHECK_INTERVAL_S)

    async def _wait_for_engines(self) -> None:
        """Leave the mappings of the previous process alone until their containers and services are known."""
        with contextlib.suppress(OSError):  # includes the timeout
            if control.observe().tunnel is None:
                return
            async with asyncio.timeout(ENGINE_WAIT_S):
                while self._services is None or not all(engine.is_known for engine in self._engines):
                    await self._woken.wait()
                    self._woken.clear()

    def _containers(self) -> dict[str, Inspected]:
        """Return the running containers, except those whose role is about to be decided."""
        running = [each for engine in self._engines for each in engine.containers()]
        self._roles.follow([each.container.labels for each in running])
        return {each.container.id: each for each in running if not self._is_undecided(each.container.labels)}

    def _is_undecided(self, labels: Mapping[str, str]) -> bool:
        return self.roles().of(labels) in ("apart", "waiting") and self._roles.is_asking(labels)

    async def _reach_milestone(self) -> InstalledNetwork:
        """Run a round, and note the milestone if its rules are installed and saved. A promotion relies on that."""
        milestone = self._milestone  # one that arrives during the round may be about records that the round has missed
        roles = self.roles()
        has_roles = roles.cluster.history == milestone.history and not roles.taken  # those override the cluster's
        has_records = has_roles and self._membership.has_offered_openings
        report = await self._reconcile()
        is_saved = self._roles.saved.is_saved and self._fences.saved.is_saved  # or a restart would lift the fence
        if has_records and is_saved and self._fences.is_current and not self._kernel.service_error:
            self._installed = milestone
        return report

    async def _reconcile(self) -> InstalledNetwork:
        needs_repair = await self._poll()
        if needs_repair or self._must_observe:
            self._must_observe = False
            await self._observe()

        state, settings = self._state, self._settings
        membership, path_mtus = self._membership.saved.value, self._probes.path_mtus
        tunnel, raised = plan_tunnel(
            membership, state, settings.overlay, settings.overlay_public, path_mtus, settings.environment
        )
        if tunnel is not None:
            return await self._install(tunnel, state, raised)
        await self._fences.update(self._engines, self.roles(), state)
        if state.tunnel is not None:
            await asyncio.to_thread(control.remove)
        if membership.own is None and not self._membership.conditions():
            return (
                InstalledNetwork()
            )  # the first block is on its way, so the registrations wait for their cluster addresses
        self._probes.peers = ()
        self._stand_in.offer([])
        return self._without_new_rules(InstalledNetwork(), raised)

    async def _poll(self) -> bool:
        """Note dropped calls, and return whether the rules need a repair that no event has asked for."""
        if self._applied is None:
            return False
        dropped_before = self._kernel.dropped_calls
        needs_repair = await asyncio.to_thread(self._kernel.poll)
        if self._kernel.dropped_calls > dropped_before:
            self._dropped_at_s = time.monotonic()
        return needs_repair

    async def _observe(self) -> None:
        self._applied = None
        bridges_before = self._state.bridges
        self._state = await asyncio.to_thread(control.observe)
        for engine in self._engines:
            engine.on_host(self._state)
        if self._state.bridges != bridges_before:  # a new one may be internal
            for engine in self._engines:
                engine.inventory.refresh_networks()

    async def _install(self, tunnel: Tunnel, state: HostState, raised: list[Condition]) -> InstalledNetwork:
        """Give the containers their cluster addresses, put those into the kernel, and return the report."""
        bridges = state.container_bridges(tunnel.own.address)
        census = installation.census(self._containers(), self.roles(), bridges, self._options, self._cache)
        # This is about the containers in the census, so read it before they can change.
        has_old_addresses = any(engine.has_old_addresses() for engine in self._engines)
        raised += await self._assign(census, tunnel.own.block)

        # Saving the ledger can take long, so the other facts are read only now.
        facts = self._facts(census, tunnel, state, has_old_addresses)
        planned = installation.plan(facts, self._cache)

        if tunnel.own.address in self._name_servers:
            self._stand_in.offer(stand_in.candidates(tunnel, facts.cluster.hosts), tunnel.own.address)
        # The counts so far were made under the old rules, so collect them before those change.
        await self._calls.collect(planned.situation, must_read=planned.kernel != self._applied)
        try:
            await self._apply(planned.kernel, planned.state)
        finally:  # the fence forwards to the new slots, but must not depend on them
            unmapped = census.containers.keys() - census.targets.keys()
            await self._fences.update(
                self._engines, self.roles(), planned.state, self._cache.services.balanced, unmapped
            )
        self._probes.doubt({*facts.wanted.suspect_hosts, *facts.wanted.failed_s})

        installed = Services() if self._kernel.service_error else facts.wanted
        return InstalledNetwork(
            block=tunnel.own.block,
            containers=planned.entries,
            conditions=conditions.bounded([*raised, *self._conditions()]),
            services_version=installed.version,
            services_revision=installed.revision,
            silent_peers=tuple(peer.name for peer in self._probes.silent_peers),
            group_addresses=planned.group_addresses,
            taken=self.roles().served_alone,
        )

    def _facts(
        self, census: installation.Census, tunnel: Tunnel, state: HostState, has_old_addresses: bool
    ) -> installation.Facts:
        dead_peers = self._probes.dead_peers
        deaf_peers = sources.deaf_peers(tunnel.peers, dead_peers)
        return installation.Facts(
            census=census,
            tunnel=tunnel,
            state=state,
            ledger=self._ledger,
            cluster=self._membership.saved.value.cluster,
            wanted=self._services or Services(),
            now_s=time.time(),
            environment=self._settings.environment,
            networks=[network for engine in self._engines for network in engine.networks.values()],
            has_podman=any(engine.inventory.is_podman for engine in self._engines),
            has_old_addresses=has_old_addresses,
            stopped=self._stopped_s.keys(),
            dead_peers=dead_peers,
            known_sources=self._spread.known(self._recorded_sources(), deaf_peers, time.monotonic()),
            announced=self._report.value.group_addresses,
            stand_in=self._stand_in.address,
        )

    async def _assign(self, census: installation.Census, block: str) -> list[Condition]:
        """Update the ledger, and return why some containers are not in it."""
        running, projects = census.address_holders(), census.projects()
        assign = partial(ledger.assign, self._ledger, self._stopped_s, running, time.monotonic())
        updated, stopped_s = assign(projects=projects, silent=self._silent)
        try:
            await self._ledger_saver.save(updated)  # a frozen disk must not hold up the rules of the others
        except OSError as error:
            self._set_ledger(*assign(may_grow=False), projects)
            return [conditions.unsaved("new cluster addresses", error)]
        self._set_ledger(updated, stopped_s, projects)
        if left_out := len(running.keys() - updated.positions.keys()):
            what = f"has no cluster address for {left_out} of its containers, because its block {block} is full"
            remedy = (
                "label the containers that no other host calls with discovery.overlay=false, or move some elsewhere; "
                f"a stopped container keeps its address for {limits.OVERLAY_QUARANTINE_S // 60} minutes"
            )
            return [Condition("overlay_full", what, remedy)]
        return []

    def _set_ledger(self, updated: ledger.Ledger, stopped_s: Mapping[str, float], projects: Mapping[str, str]) -> None:
        self._silent = ledger.still_silent(self._silent, self._ledger, updated, projects)
        self._ledger, self._stopped_s = updated, stopped_s

    async def _apply(self, plan: KernelPlan, state: HostState) -> None:
        applied = self._applied
        if applied is None or plan != replace(applied, balancing=plan.balancing):
            await asyncio.to_thread(self._kernel.apply, plan, state)
        elif plan != applied:
            await asyncio.to_thread(self._kernel.apply_balancing, plan)
        self._applied = plan
        self._probes.peers = plan.tunnel.peers

    def _conditions(self) -> Iterator[Condition]:
        yield from self._probes.conditions()
        for engine in self._engines:
            yield from engine.conditions()
        if time.monotonic() - self._dropped_at_s < DROPS_REPORTED_S:
            yield FIREWALL_DROPS
        yield from control.table_conditions()
        if error := self._kernel.service_error:
            remedy = resources.remedy_for(error, KERNEL_REMEDY)
            yield Condition("service_addresses", f"cannot install the service addresses: {error}", remedy)

    async def _handle_failure(self, error: OSError) -> None:
        """Report a failure that lasts. The last rules are still right for the containers that they know."""
        is_closed = await asyncio.to_thread(control.close_unguarded_tunnel)
        if time.monotonic() - self._failing_since_s < FAILING_S_MAX:
            logger.info("retrying a change of the overlay: %s", error)
            return
        last = self._report.value
        what = "cannot change the overlay's rules, so new containers and changes of access must wait"
        if is_closed:
            self._probes.peers = ()
            last, what = InstalledNetwork(), "cannot set up the overlay"
        remedy = resources.remedy_for(str(error), KERNEL_REMEDY)
        failed = control.missing_program() or Condition("overlay", f"{what}: {error}", remedy)
        self._publish(self._without_new_rules(last, [failed]))

    def _without_new_rules(self, last: InstalledNetwork, raised: Sequence[Condition]) -> InstalledNetwork:
        entries = {}
        for id, inspected in self._containers().items():
            unmapped = ClusterAddress(inspected.container.started_at, unmapped="no_rules")
            entry = last.containers.get(id, unmapped)
            entry = entry if entry.started_at == unmapped.started_at else unmapped
            entries[id] = replace(entry, role=self.roles().of(inspected.container.labels))
        return replace(last, containers=entries, conditions=conditions.bounded(raised))

    def _publish(self, report: InstalledNetwork) -> None:
        before = self._report.value
        report = replace(report, milestone=self._installed)
        self._report.set(report)
        for id, entry in report.containers.items():
            if entry.address and entry != before.containers.get(id):
                logger.info("mapped a cluster address", extra={"container": id[:12], "address": entry.address})
            if entry.role != before.containers.get(id, ClusterAddress("")).role:
                logger.info("container has a new role in its project", extra={"container": id[:12], "role": entry.role})
        for condition in report.conditions:
            if condition not in before.conditions or not self.has_started:
                logger.warning("overlay needs attention: this host %s; %s", condition.what, condition.remedy)

        self.sink.update(report.containers)
        if report.containers != before.containers or report.conditions != before.conditions:
            for on_rules in self._on_rules:
                on_rules()
        if report != before or not self.has_started:
            self._link.send(replace(report, containers={}))
        self.has_started = True


def run(directory: Path, read_options: ReadOptions) -> bool:
    """Run until a signal, or until the settings change. Return whether to start again, as after SIGHUP."""
    logger.info("container process started", extra={"version": __version__})
    fences.close_after_boot(directory, boot_id())
    project_roles.accept_takeover(directory, boot_id())
    Notifier().ready("running")  # the engines start only now
    with process.signal_pipe((*_STOP_SIGNALS, signal.SIGHUP)) as signals:
        asyncio.run(serve(directory, signals, read_options))
        # A request to stop may arrive while the tasks end for a restart. From here on, one ends the process at once.
        for number in _STOP_SIGNALS:
            signal.signal(number, signal.SIG_DFL)
        try:
            received = signals.recv(_SIGNALS_MAX)
        except BlockingIOError:
            received = b""
    return _STOP_SIGNALS.isdisjoint(received)


async def serve(directory: Path, signals: socket.socket, read_options: ReadOptions) -> None:
    """Run until the settings change, or until ``signals`` is readable. Read nothing from it."""
    loop = asyncio.get_running_loop()
    stop = asyncio.Event()

    def on_signal() -> None:
        loop.remove_reader(signals)
        stop.set()

    loop.add_reader(signals, on_signal)
    # A mere precaution must not keep neighbors apart for as long as the daemon fails to start.
    lift = partial(fences.close_after_boot, directory, boot_id(), with_precautions=False)
    without_daemon = loop.call_later(DAEMON_WAIT_S, lift)

    def make_network(daemon: Daemon, options: Options, sink: ClaimSink, tasks: TrackerTasks) -> Overlay:
        without_daemon.cancel()
        return Overlay(directory, daemon, options, sink, tasks)

    async with asyncio.TaskGroup() as group:
        feeding = group.create_task(_feed_watchdog(Notifier()))
        await tracker.serve(directory, stop, make_network, read_options)
        feeding.cancel()


async def _feed_watchdog(notifier: Notifier) -> None:
    """Show systemd that the event loop runs. A restart would cure neither a missing daemon nor a failing ``nft``."""
    while notifier.watchdog_s:
        notifier.ping_watchdog()
        await asyncio.sleep(notifier.watchdog_s / _PINGS_PER_WATCHDOG)
