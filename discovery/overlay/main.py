"""The overlay process: keep the kernel in step with this host's containers and the cluster's hosts.

It saves an assignment, installs it, and only then reports it to the tracker. It leaves everything in place when it
exits, so calls continue.

It reads and changes the kernel's configuration only after an event, so an idle host runs no program.
"""

from __future__ import annotations

import asyncio
import contextlib
import logging
import math
import signal
import socket
import time
from collections.abc import Collection, Iterable, Iterator, Mapping, Sequence
from pathlib import Path
from typing import Final

from msgspec.structs import replace

from discovery import __version__, conditions, limits
from discovery.conditions import Condition
from discovery.config.schema import Containers
from discovery.containers.model import address, overlay_files
from discovery.containers.model.desired import Options
from discovery.containers.model.overlay_files import ClusterAddress, Membership, Report, Services, ServicesDecoder
from discovery.containers.model.selection import Sources
from discovery.containers.tracker.tasks import TrackerTasks
from discovery.overlay import access, changes, kernel, ledger, services
from discovery.overlay.engines import LocalEngine
from discovery.overlay.host import HostState
from discovery.overlay.plan import KernelPlan, Tunnel, closed_bridges, plan_tunnel
from discovery.overlay.probes import Probes
from discovery.overlay.rules import ALLOWED_MARK
from discovery.overlay.settings import SettingsFile
from discovery.overlay.targets import Caller, Inspected, Target, callers_of, target_of
from discovery.system import process
from discovery.system.state_file import StateFile, follow_directory
from discovery.system.tasks import wait_for_event
from discovery.traffic.projects import CallerGroup, GroupAddress

logger: Final = logging.getLogger(__name__)

LEDGER_FILE: Final = "ledger.json"
CHECK_INTERVAL_S: Final = 2.0
RETRY_S: Final = 1.0
ENGINE_WAIT_S: Final = 15.0
FAILING_S_MAX: Final = 5.0  # a command may fail while a firewall reloads
DROPS_REPORTED_S: Final = 60.0
_STOP_SIGNALS: Final = frozenset({signal.SIGTERM, signal.SIGINT})
_SIGNALS_MAX: Final = 4096
KERNEL_REMEDY: Final = "compare its kernel and programs with what the overlay needs (docs/guides/overlay.md#limits)"
FIREWALL_DROPS: Final = Condition(
    "overlay_firewall",
    "has a firewall that drops forwarded calls to cluster addresses",
    f"make it forward packets with the mark {ALLOWED_MARK}; on that host, `discovery status` as root prints how "
    "(docs/guides/overlay.md#firewalls)",
)


class Overlay:
    """The overlay of one host. Create it inside a running event loop."""

    def __init__(self, settings: Containers, directory: Path, tasks: TrackerTasks) -> None:
        self._settings = settings
        self._options = _options(settings)
        self._woken = asyncio.Event()
        self._must_observe = False
        self._engines = [LocalEngine(url, self._options, tasks, self._on_host_change) for url in settings.engines]
        self._services = StateFile(directory / overlay_files.SERVICES, Services(), ServicesDecoder())
        self._planner = services.Planner()
        self._membership = StateFile(directory / overlay_files.MEMBERSHIP, Membership())
        self._report = StateFile(directory / overlay_files.REPORT, Report())
        self._ledger = StateFile(directory / LEDGER_FILE, ledger.Ledger())
        self._stopped_s: Mapping[str, float] = {}
        self._access = access.Access()
        self._access_inputs: object = None
        self._kernel = kernel.Kernel()
        self._state = HostState()
        self._applied: KernelPlan | None = None  # while the kernel is known to agree with it
        self._probes = Probes(self._woken.set)
        self._logged: Sequence[Condition] = ()
        self._failing_since_s = math.inf
        self._dropped_at_s = -math.inf
        tasks.spawn("main", self._probes.run())
        tasks.spawn("main", self._probes.verify_doubts())
        tasks.spawn("main", follow_directory(directory, self._read_files))
        for follower in changes.followers(settings.overlay, self._on_host_change):
            tasks.spawn("main", follower)

    def _on_host_change(self) -> None:
        self._must_observe = True
        self._woken.set()

    def _read_files(self) -> None:
        if self._membership.refresh():
            self._on_host_change()
        if self._services.refresh():
            self._woken.set()

    async def run(self) -> None:
        """Run until canceled."""
        await self._wait_for_engines()
        self._must_observe = True
        while True:
            self._woken.clear()
            try:
                report = await self._reconcile()
            except OSError as error:
                await self._handle_failure(error)
                await asyncio.sleep(RETRY_S)  # a failed attempt causes events itself, so do not wait for those
                self._must_observe = True
            else:
                self._failing_since_s = math.inf
                self._publish(report)
                await wait_for_event(self._woken, CHECK_INTERVAL_S)

    async def _wait_for_engines(self) -> None:
        """Leave the mappings of the previous process alone until their containers are known."""
        with contextlib.suppress(OSError):  # includes the timeout
            if kernel.observe().tunnel is None:
                return
            async with asyncio.timeout(ENGINE_WAIT_S):
                while not all(engine.is_known for engine in self._engines):
                    await self._woken.wait()
                    self._woken.clear()

    def _containers(self) -> dict[str, Inspected]:
        return {each.container.id: each for engine in self._engines for each in engine.containers()}

    def _without_tunnel(self, raised: Sequence[Condition]) -> Report:
        self._probes.peers = ()
        entries = {id: ClusterAddress(each.container.started_at) for id, each in self._containers().items()}
        return Report(block="", containers=entries, conditions=conditions.bounded(raised))

    async def _reconcile(self) -> Report:
        needs_repair = await self._poll()
        if needs_repair or self._must_observe:
            self._must_observe = False
            await self._observe()

        state, settings = self._state, self._settings
        membership, path_mtus = self._membership.value, self._probes.path_mtus
        tunnel, raised = plan_tunnel(
            membership, state, settings.overlay, settings.overlay_public, path_mtus, settings.environment
        )
        if tunnel is not None:
            return await self._install(tunnel, state, raised)
        if state.tunnel is not None:
            await asyncio.to_thread(kernel.remove)
        return self._without_tunnel(raised)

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
        self._state = await asyncio.to_thread(kernel.observe)
        if self._state.bridges != bridges_before:  # a new one may be internal
            for engine in self._engines:
                engine.refresh()

    async def _install(self, tunnel: Tunnel, state: HostState, raised: list[Condition]) -> Report:
        """Give the containers their cluster addresses, put those into the kernel, and return the report."""
        containers = self._containers()
        bridges = state.container_bridges(tunnel.own.address)
        targets = {}
        callers: dict[Caller, CallerGroup | None] = {}
        for id, inspected in containers.items():
            if target := target_of(inspected, self._options, bridges):
                targets[id] = target
            if self._settings.private_projects:
                callers.update(callers_of(inspected, bridges))
        raised += self._assign(targets, filter(None, callers.values()), tunnel.own.block)
        assigned = self._ledger.value
        groups = tuple(access.group_addresses(assigned, tunnel.own.block)) if self._settings.private_projects else ()
        addresses = {id: assigned.address(tunnel.own.block, id) for id in targets if id in assigned.slots}

        networks = (network for engine in self._engines for network in engine.networks.values())
        internal = {subnet for network in networks if network.is_internal for subnet in network.subnets}
        closed = closed_bridges(state, tunnel.own.address, internal)
        targets_by_address = {addresses[id]: targets[id] for id in addresses}
        wanted, dead_peers = self._services.value, self._probes.dead_peers
        rules, balancing = self._planner.plan(wanted, tunnel, state, targets_by_address, dead_peers, time.time())
        allowed = self._plan_access(tunnel, groups, targets_by_address.values(), callers)
        await self._apply(KernelPlan(tunnel, targets_by_address, closed, rules, balancing, allowed), state)
        self._probes.doubt({*wanted.suspect_hosts, *wanted.failed_s})

        entries = {id: ClusterAddress(each.container.started_at) for id, each in containers.items()}
        for id, cluster_address in addresses.items():
            target = targets[id]
            ports = tuple(f"{port}/{protocol}" for port, protocol in sorted(target.ports))
            started_at = entries[id].started_at
            entries[id] = ClusterAddress(started_at, cluster_address, ports, target.instances, target.private)
        installed = Services() if self._kernel.service_error else wanted
        return Report(
            block=tunnel.own.block,
            containers=entries,
            conditions=conditions.bounded([*raised, *self._conditions()]),
            services_version=installed.version,
            services_revision=installed.revision,
            silent_peers=tuple(peer.name for peer in self._probes.silent_peers),
            group_addresses=groups,
        )

    def _plan_access(
        self,
        tunnel: Tunnel,
        groups: tuple[GroupAddress, ...],
        targets: Collection[Target],
        callers: Mapping[Caller, CallerGroup | None],
    ) -> access.Access | None:
        if not self._settings.private_projects:
            return None
        cluster = self._membership.value.cluster
        blocks = {peer.block for peer in tunnel.peers}
        peers = [host for host in cluster.hosts if host.block in blocks]
        inputs = (replace(tunnel.own, group_addresses=groups), peers, list(targets), callers, cluster.openings)
        if inputs != self._access_inputs:  # planning is too slow for each idle round in a large cluster
            self._access, self._access_inputs = access.plan_access(*inputs), inputs
        return self._access

    def _assign(self, targets: Mapping[str, Target], groups: Iterable[CallerGroup], block: str) -> list[Condition]:
        """Update the ledger, and return why some containers are not in it."""
        running = dict.fromkeys(map(access.ledger_id, groups), "")
        running |= {id: target.replica for id, target in targets.items()}
        updated, self._stopped_s = ledger.assign(self._ledger.value, self._stopped_s, running, time.monotonic())
        try:
            self._ledger.save(updated)
        except OSError as error:
            return [conditions.unsaved("new cluster addresses", error)]
        if left_out := len(running.keys() - updated.slots.keys()):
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
        yield from kernel.table_conditions()
        if error := self._kernel.service_error:
            yield Condition("service_addresses", f"cannot install the service addresses: {error}", KERNEL_REMEDY)

    async def _handle_failure(self, error: OSError) -> None:
        """Report a failure that lasts. The last rules are still right for the containers that they know."""
        is_closed = await asyncio.to_thread(kernel.close_unguarded_tunnel)
        self._failing_since_s = min(self._failing_since_s, time.monotonic())
        if time.monotonic() - self._failing_since_s < FAILING_S_MAX:
            logger.info("retrying a change of the overlay: %s", error)
            return
        if is_closed:
            failed = Condition("overlay", f"cannot set up the overlay: {error}", KERNEL_REMEDY)
            self._publish(self._without_tunnel([kernel.missing_program() or failed]))
            return
        what = f"cannot change the overlay's rules, so new containers and changes of access must wait: {error}"
        failed = Condition("overlay", what, KERNEL_REMEDY)
        self._publish(self._with_last_rules([kernel.missing_program() or failed]))

    def _with_last_rules(self, raised: Sequence[Condition]) -> Report:
        last = self._report.value
        entries = {}
        for id, inspected in self._containers().items():
            unmapped = ClusterAddress(inspected.container.started_at)
            entry = last.containers.get(id, unmapped)
            entries[id] = entry if entry.started_at == unmapped.started_at else unmapped
        return replace(last, containers=entries, conditions=conditions.bounded(raised))

    def _publish(self, report: Report) -> None:
        raised = list(report.conditions)
        for id, entry in report.containers.items():
            if entry.address and entry != self._report.value.containers.get(id):
                logger.info("mapped a cluster address", extra={"container": id[:12], "address": entry.address})
        try:
            self._report.save(report, durable=False)
            self._report.path.touch()  # the sign of life, also if nothing has changed
        except OSError as error:  # the tracker notices the silence
            raised.append(conditions.unsaved("the overlay's report", error))
        for condition in raised:
            if condition not in self._logged:
                logger.warning("overlay needs attention: this host %s; %s", condition.what, condition.remedy)
        self._logged = raised


def _options(settings: Containers) -> Options:
    """Return the options with which the tracker selects services and their networks. No host name is needed."""
    return Options("local", address.Options(network=settings.network, host="local"), sources=Sources.of(settings))


def run(settings: SettingsFile) -> bool:
    """Run until a signal, or until the settings change. Return whether to start again, as after SIGHUP."""
    # The tracker already logs what happens to each container.
    logging.getLogger("discovery.containers").setLevel(logging.ERROR)
    logger.info("overlay process started", extra={"version": __version__})
    with process.signal_pipe((*_STOP_SIGNALS, signal.SIGHUP)) as signals:
        asyncio.run(serve(settings, signals))
        # A request to stop may arrive while the tasks end for a restart. From here on, one ends the process at once.
        for number in _STOP_SIGNALS:
            signal.signal(number, signal.SIG_DFL)
        try:
            received = signals.recv(_SIGNALS_MAX)
        except BlockingIOError:
            received = b""
    return _STOP_SIGNALS.isdisjoint(received)


async def serve(settings: SettingsFile, signals: socket.socket) -> None:
    """Run until the settings change, or until ``signals`` is readable. Read nothing from it."""
    loop = asyncio.get_running_loop()
    must_end = asyncio.Event()

    def on_signal() -> None:
        loop.remove_reader(signals)
        must_end.set()

    async def watch_settings() -> None:
        while not settings.is_outdated():  # noqa: ASYNC110 -- a file has no event
            await asyncio.sleep(CHECK_INTERVAL_S)
        must_end.set()

    loop.add_reader(signals, on_signal)
    with contextlib.closing(TrackerTasks()) as tasks:
        tasks.spawn("main", Overlay(settings.config.containers, settings.directory, tasks).run())
        tasks.spawn("main", watch_settings())
        async with asyncio.TaskGroup() as group:
            failure = group.create_task(tasks.wait_for_failure())
            await must_end.wait()
            failure.cancel()
