"""The network part of the container process: keep the kernel in step with this host's containers and its peers.

It saves an assignment, installs it, and only then lets the container be registered and its lookups be answered. It
leaves everything in place when it exits, so calls continue.

It reads and changes the kernel's configuration only after an event, and in a thread, so that no exit waits for ``nft``.
"""

import asyncio
import contextlib
import itertools
import logging
import math
import signal
import socket
import time
from collections import defaultdict
from collections.abc import Callable, Collection, Iterable, Iterator, Mapping, Sequence
from functools import partial
from pathlib import Path
from typing import Final

from msgspec.structs import replace

from discovery import __version__
from discovery.base import conditions, limits
from discovery.base.conditions import Condition
from discovery.base.naming.environments import namespace_in
from discovery.base.system import process
from discovery.base.system.saved_copy import SavedCopy
from discovery.base.system.sd_notify import Notifier
from discovery.base.system.state_file import StateFile
from discovery.base.system.tasks import wait_for_event
from discovery.base.traffic.container_meta import Unmapped
from discovery.base.traffic.container_names import UNKNOWN_PROJECT
from discovery.base.traffic.projects import CallerGroup, GroupAddress
from discovery.base.traffic.roles import Role, Roles
from discovery.containers.model import compose, overlay_files
from discovery.containers.model.container import Container, Inspected
from discovery.containers.model.desired import Options
from discovery.containers.model.host_roles import HostRoles
from discovery.containers.model.messages import Peers
from discovery.containers.model.overlay_files import ClusterAddress, Report, Services
from discovery.containers.network.kernel import changes, control
from discovery.containers.network.kernel.probes import Probes
from discovery.containers.network.kernel.rules import ALLOWED_MARK
from discovery.containers.network.model import access, ledger, services, sources
from discovery.containers.network.model.calls import Situation
from discovery.containers.network.model.host import HostState, Link
from discovery.containers.network.model.plan import KernelPlan, Tunnel, closed_bridges, plan_tunnel
from discovery.containers.network.model.targets import Caller, Target, callers_of, target_of
from discovery.containers.network.process import calls, fences, stand_in
from discovery.containers.network.process.cluster_addresses import ClusterAddresses
from discovery.containers.network.process.engines import LocalEngine
from discovery.containers.network.process.membership import OverlayMembership
from discovery.containers.network.process.project_roles import ProjectRoles
from discovery.containers.tracker import main as tracker
from discovery.containers.tracker.daemon import Daemon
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
FAILING_S_MAX: Final = 5.0  # a command may fail while a firewall reloads
DROPS_REPORTED_S: Final = 60.0
_STOP_SIGNALS: Final = frozenset({signal.SIGTERM, signal.SIGINT})
_SIGNALS_MAX: Final = 4096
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
        self._settings = settings = daemon.greeting.result().settings
        self._options = options
        self._link = daemon.link
        self._woken = asyncio.Event()
        self._in_round = asyncio.Lock()
        self._must_observe = False
        self._engines: list[LocalEngine] = []
        self._describers: list[tuple[EngineWatcher, tracker.Describe]] = []
        self._on_rules: list[Callable[[], None]] = []
        self._services: Services | None = None  # until the daemon has sent them, the installed ones stay
        self._planner = services.Planner()
        self._membership = OverlayMembership(
            daemon.client, directory, settings.agent, settings.overlay, self._on_host_change
        )
        # Without its copy, the next process only waits longer for its first round.
        self._report = SavedCopy(StateFile(directory / overlay_files.REPORT, Report()), "its report")
        self._roles = ProjectRoles(daemon.client, self._saved_roles(directory), self._on_roles)
        self._fences = fences.Fences(directory, boot_id())
        self.sink = ClusterAddresses(sink, self._report.value.containers, self._role_of, self._describe)
        self.describe_again = self.sink.describe_again
        self.has_started = False
        self._ledger_file = StateFile(directory / LEDGER_FILE, ledger.Ledger())
        self._ledger = self._ledger_file.value
        self._targets: dict[str, tuple[object, Target | Unmapped | None]] = {}  # by container, after its inputs
        self._stopped_s: Mapping[str, float] = {}
        self._access = access.Access()
        self._access_inputs: object = None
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
        tasks.spawn("main", self._fences.saved.run(durable=True))
        tasks.spawn("main", self._report.run())
        tasks.spawn("main", self._stand_in.run())
        tasks.spawn("main", self._calls.run())
        tasks.spawn("main", self._calls.saved.run(pause_s=calls.SAVE_INTERVAL_S))
        tasks.spawn("main", self._run())
        self._link.on(Peers, lambda peers: self._membership.offer(peers.cluster()))
        self._link.on(Roles, self._roles.offer)
        self._link.on(Services, self._on_services)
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
        return next(found, {})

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
                    report = await self._reconcile()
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
        self._roles.follow(each.container.labels for each in running)
        return {each.container.id: each for each in running if not self._is_undecided(each.container.labels)}

    def _is_undecided(self, labels: Mapping[str, str]) -> bool:
        return self.roles().of(labels) in ("apart", "waiting") and self._roles.is_asking(labels)

    async def _reconcile(self) -> Report:
        needs_repair = await self._poll()
        if needs_repair or self._must_observe:
            self._must_observe = False
            await self._observe()

        state, settings = self._state, self._settings
        await self._fences.update(self._engines, self.roles(), state)
        membership, path_mtus = self._membership.saved.value, self._probes.path_mtus
        tunnel, raised = plan_tunnel(
            membership, state, settings.overlay, settings.overlay_public, path_mtus, settings.environment
        )
        if tunnel is not None:
            return await self._install(tunnel, state, raised)
        if state.tunnel is not None:
            await asyncio.to_thread(control.remove)
        if membership.own is None and not self._membership.conditions():
            return Report()  # the first block is on its way, so the registrations wait for their cluster addresses
        self._probes.peers = ()
        self._stand_in.offer([])
        return self._without_new_rules(Report(), raised)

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
        if self._state.bridges != bridges_before:  # a new one may be internal
            for engine in self._engines:
                engine.inventory.refresh_networks()

    async def _install(self, tunnel: Tunnel, state: HostState, raised: list[Condition]) -> Report:
        """Give the containers their cluster addresses, put those into the kernel, and return the report."""
        containers = self._containers()
        bridges = state.container_bridges(tunnel.own.address)
        has_old_addresses = any(engine.has_old_addresses() for engine in self._engines)
        roles = {id: self.roles().of(each.container.labels) for id, each in containers.items()}
        found = {id: self._target_of(each, bridges) for id, each in containers.items() if roles[id] != "apart"}
        self._targets = {id: self._targets[id] for id in found}
        targets = {id: each for id, each in found.items() if isinstance(each, Target)}
        callers: dict[Caller, CallerGroup | None] = {}
        for id, inspected in containers.items():
            for caller, group in callers_of(inspected, bridges):
                # One that is apart is no member, but a stand-in must not take it for a caller outside the projects.
                callers[caller] = UNKNOWN_PROJECT if roles[id] == "apart" else group
        raised += await self._assign(targets, filter(None, callers.values()), tunnel.own.block)
        groups = tuple(access.group_addresses(self._ledger, tunnel.own.block))
        addresses = {id: self._ledger.address(tunnel.own.block, id) for id in targets if id in self._ledger.positions}

        networks = (network for engine in self._engines for network in engine.networks.values())
        internal = {subnet for network in networks if network.is_internal for subnet in network.subnets}
        # An inactive copy has its address for a promotion, but nothing leads from there to the container.
        active = {id: address for id, address in addresses.items() if roles[id] == "active"}
        targets_by_address = {address: targets[id] for id, address in active.items()}
        wanted, dead_peers = self._services or Services(), self._probes.dead_peers
        rules, balancing = self._planner.plan(wanted, tunnel, state, targets_by_address, dead_peers, time.time())
        own_sources = self._own_sources(tunnel, [(containers[id], address) for id, address in active.items()], bridges)
        if tunnel.own.address in self._name_servers:
            candidates = stand_in.candidates(tunnel, self._membership.saved.value.cluster.hosts)
            self._stand_in.offer(candidates, tunnel.own.address)
        plan = KernelPlan(
            tunnel,
            targets_by_address,
            closed_bridges(state, tunnel.own.address, internal),
            rules,
            balancing,
            self._plan_access(tunnel, groups, targets_by_address.values(), callers, own_sources),
            frozenset(self._namesakes([containers[id] for id in roles if roles[id] == "apart"], bridges)),
            self._last_resorts(callers),
            self._stand_in.address,
        )
        if has_old_addresses:  # as after a freeze: a new container would get the calls for the address's last owner
            state = state.without_new_ports()
        openings = self._membership.saved.value.cluster.openings
        situation = Situation(plan, containers, targets, callers, wanted.by_address, openings)
        await self._calls.collect(situation, must_read=plan != self._applied)
        await self._apply(plan, state)
        self._probes.doubt({*wanted.suspect_hosts, *wanted.failed_s})

        entries = {}
        for id, inspected in containers.items():
            entries[id] = _entry(inspected.container, roles[id], found.get(id), addresses.get(id, ""))
        installed = Services() if self._kernel.service_error else wanted
        return Report(
            block=tunnel.own.block,
            containers=entries,
            conditions=conditions.bounded([*raised, *self._conditions()]),
            services_version=installed.version,
            services_revision=installed.revision,
            silent_peers=tuple(peer.name for peer in self._probes.silent_peers),
            group_addresses=self._announced(tunnel, groups, targets_by_address),
        )

    def _announced(
        self, tunnel: Tunnel, groups: Iterable[GroupAddress], targets: Mapping[str, Target]
    ) -> tuple[GroupAddress, ...]:
        fixed = sources.fixed(tunnel.own, has_podman=any(engine.inventory.is_podman for engine in self._engines))
        stopped = self._stopped_s.keys() & self._ledger.replicas.keys()
        resting = {self._ledger.address(tunnel.own.block, id) for id in stopped}
        return sources.announced([*fixed, *groups], targets, self._report.value.group_addresses, resting)

    def _own_sources(
        self, tunnel: Tunnel, replicas: Iterable[tuple[Inspected, str]], bridges: list[Link]
    ) -> dict[Caller, str]:
        """Return the callers that may use their own cluster address."""
        dead_peers = self._probes.dead_peers
        deaf_peers = [peer.name for peer in tunnel.peers if not peer.alive and peer not in dead_peers]
        known = self._spread.known(self._recorded_sources(), deaf_peers, time.monotonic())
        own_sources = {}
        for inspected, address in replicas:
            for caller, group in callers_of(inspected, bridges):
                if group is not None and GroupAddress(address, group) in known:
                    own_sources[caller] = address
        return own_sources

    def _last_resorts(self, callers: Mapping[Caller, CallerGroup | None]) -> dict[str, frozenset[Caller]]:
        members: defaultdict[str, set[Caller]] = defaultdict(set)
        for caller, group in callers.items():
            if group is not None:
                members[namespace_in(self._settings.environment, group.project)].add(caller)
        return {address: frozenset(members[namespace]) for address, namespace in self._planner.last_resorts.items()}

    def _namesakes(self, apart: Iterable[Inspected], bridges: list[Link]) -> Iterator[tuple[Caller, str]]:
        for inspected in apart:
            if names := compose.registered_as(inspected.container.labels, self._settings.environment):
                callers = [caller for caller, _ in callers_of(inspected, bridges)]
                yield from itertools.product(callers, self._planner.addresses_in(names[0]))

    def _plan_access(
        self,
        tunnel: Tunnel,
        groups: tuple[GroupAddress, ...],
        targets: Collection[Target],
        callers: Mapping[Caller, CallerGroup | None],
        own_sources: Mapping[Caller, str],
    ) -> access.Access:
        cluster = self._membership.saved.value.cluster
        blocks = {peer.block for peer in tunnel.peers}
        peers = [host for host in cluster.hosts if host.block in blocks]
        own = replace(tunnel.own, group_addresses=groups)
        inputs = (own, peers, list(targets), callers, cluster.openings, own_sources)
        if inputs != self._access_inputs:  # planning is too slow for each idle round in a large cluster
            self._access, self._access_inputs = access.plan_access(*inputs), inputs
        return self._access

    def _target_of(self, inspected: Inspected, bridges: list[Link]) -> Target | Unmapped | None:
        """Return a container's target. Parsing all labels in each round would cost more than the rest."""
        id, inputs = inspected.container.id, (inspected, bridges)
        if id not in self._targets or self._targets[id][0] != inputs:
            self._targets[id] = inputs, target_of(inspected, self._options, bridges)
        return self._targets[id][1]

    async def _assign(
        self, targets: Mapping[str, Target], groups: Iterable[CallerGroup], block: str
    ) -> list[Condition]:
        """Update the ledger, and return why some containers are not in it."""
        running = dict.fromkeys(map(access.ledger_id, groups), "")
        running |= {id: target.replica for id, target in targets.items()}
        assign = partial(ledger.assign, self._ledger, self._stopped_s, running, time.monotonic())
        updated, stopped_s = assign()
        try:
            if updated != self._ledger_file.value:
                await asyncio.to_thread(self._ledger_file.save, updated)
        except OSError as error:
            self._ledger, self._stopped_s = assign(may_grow=False)
            return [conditions.unsaved("new cluster addresses", error)]
        self._ledger, self._stopped_s = updated, stopped_s
        if left_out := len(running.keys() - updated.positions.keys()):
            what = f"has no cluster address for {left_out} of its containers, because its block {block} is full"
            remedy = (
                "label the containers that no other host calls with discovery.overlay=false, or move some elsewhere; "
                f"a stopped container keeps its address for {limits.OVERLAY_QUARANTINE_S // 60} minutes"
            )
            return [Condition("overlay_full", what, remedy)]
        return []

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
            yield Condition("service_addresses", f"cannot install the service addresses: {error}", KERNEL_REMEDY)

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
            last, what = Report(), "cannot set up the overlay"
        failed = control.missing_program() or Condition("overlay", f"{what}: {error}", KERNEL_REMEDY)
        self._publish(self._without_new_rules(last, [failed]))

    def _without_new_rules(self, last: Report, raised: Sequence[Condition]) -> Report:
        entries = {}
        for id, inspected in self._containers().items():
            unmapped = ClusterAddress(inspected.container.started_at, unmapped="no_rules")
            entry = last.containers.get(id, unmapped)
            entry = entry if entry.started_at == unmapped.started_at else unmapped
            entries[id] = replace(entry, role=self.roles().of(inspected.container.labels))
        return replace(last, containers=entries, conditions=conditions.bounded(raised))

    def _publish(self, report: Report) -> None:
        before = self._report.value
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


def _entry(container: Container, role: Role, target: Target | Unmapped | None, address: str) -> ClusterAddress:
    """Describe what the overlay has done for a container."""
    if not isinstance(target, Target):
        return ClusterAddress(container.started_at, role=role, unmapped=target)
    if not address:
        return ClusterAddress(container.started_at, role=role, unmapped="full")
    ports = tuple(f"{port}/{protocol}" for port, protocol in sorted(target.ports))
    return ClusterAddress(container.started_at, address, ports, target.instances, target.private, role)


def run(directory: Path) -> bool:
    """Run until a signal, or until the settings change. Return whether to start again, as after SIGHUP."""
    logger.info("container process started", extra={"version": __version__})
    fences.close_after_boot(directory, boot_id())
    Notifier().ready("running")  # the engines start only now
    with process.signal_pipe((*_STOP_SIGNALS, signal.SIGHUP)) as signals:
        asyncio.run(serve(directory, signals))
        # A request to stop may arrive while the tasks end for a restart. From here on, one ends the process at once.
        for number in _STOP_SIGNALS:
            signal.signal(number, signal.SIG_DFL)
        try:
            received = signals.recv(_SIGNALS_MAX)
        except BlockingIOError:
            received = b""
    return _STOP_SIGNALS.isdisjoint(received)


async def serve(directory: Path, signals: socket.socket) -> None:
    """Run until the settings change, or until ``signals`` is readable. Read nothing from it."""
    loop = asyncio.get_running_loop()
    stop = asyncio.Event()

    def on_signal() -> None:
        loop.remove_reader(signals)
        stop.set()

    loop.add_reader(signals, on_signal)
    await tracker.serve(directory, stop, partial(Overlay, directory))
