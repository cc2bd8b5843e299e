"""Send the container process its peers, roles and service addresses, and tell DNS which callers can use those."""

import asyncio
import math
import time
from collections.abc import Callable, Iterator
from itertools import islice
from pathlib import Path
from typing import Final

from msgspec.structs import replace

from discovery.api.agents.overlay_hosts import OverlayReader
from discovery.base import limits
from discovery.base.conditions import Condition
from discovery.base.config.schema import Config
from discovery.base.model import ChangeSet
from discovery.base.reserved_keys import core_keys, openings, overlay_blocks, project_keys, service_addresses
from discovery.base.reserved_keys.agents import stored_settings
from discovery.base.reserved_keys.core_keys import ALIVE
from discovery.base.system.saved_copy import SavedCopy
from discovery.base.system.state_file import StateFile
from discovery.base.system.tasks import wait_for_event
from discovery.base.traffic.hosts import AddressState
from discovery.base.traffic.selection import Position
from discovery.cluster.registry.agent_directory import AgentDirectory
from discovery.cluster.registry.projects import Projects
from discovery.cluster.registry.served import ServedRegistry
from discovery.containers.link import Link
from discovery.containers.model import overlay_files
from discovery.containers.model.messages import Peers
from discovery.containers.model.overlay_files import BalancedService, InstalledNetwork, Services, is_recent
from discovery.containers.network.daemon.address_plan import AddressPlan
from discovery.containers.network.daemon.milestones import Milestones
from discovery.containers.network.daemon.own_backends import OwnBackends
from discovery.host.agent.record_file import boot_id
from discovery.host.agent.view import HostView

TICK_S: Final = 2.0
PAUSE_S: Final = 0.02  # between two rounds, so that a burst of changes is written once
SERVICES_PER_STEP: Final = 100
CONFIRM_INTERVAL_S: Final = 100.0
TROUBLE_S_MAX: Final = 15.0
"""How long DNS answers with addresses that may not work. Callers that start with their host must get them too."""
SAVE_INTERVAL_S: Final = 10.0
_PEER_KEYS: Final = (overlay_blocks.KEY, openings.PREFIX, core_keys.NODES, f"{ALIVE}/", project_keys.PREFIX)
_ROLE_KEYS: Final = (project_keys.PREFIX, core_keys.NODES, core_keys.SETTINGS)
_RULE_KEYS: Final = (project_keys.PREFIX, openings.PREFIX)
_FOLLOWED_KEYS: Final = (service_addresses.PREFIX, core_keys.SETTINGS, core_keys.SUSPECTS, *_PEER_KEYS)
_FALLBACK: Final = "so its callers get the addresses of instances"
NOT_INSTALLED: Final = Condition(
    "service_addresses",
    f"has a container process that does not install the service addresses, {_FALLBACK}",
    f"correct the host's other problems, see {overlay_files.LOG_HINT}, and run `discovery overlay add` on it",
)
UNCONFIRMED: Final = Condition(
    "service_addresses",
    f"cannot confirm the instances behind its service addresses, {_FALLBACK}",
    "restore its contact with a cluster that has a leader; until then, service addresses may refuse calls",
)


class AddressInstaller:
    """The service addresses of a node or an edge. Run :meth:`run` as a task.

    A host without the overlay installs nothing, but may answer the callers of other hosts.

    Args:
        on_change: called when one of the attributes has changed.

    Attributes:
        state: what the DNS workers must know.
        milestones: how far the kernel has followed the registry.
        is_balancing, silent_peers: for :class:`discovery.base.traffic.hosts.HostNetwork`.
    """

    def __init__(self, config: Config, registry: ServedRegistry, link: Link, on_change: Callable[[], None]) -> None:
        self._link = link
        self._registry = registry
        self._on_change = on_change
        self._range = config.containers.overlay
        self._name = config.id
        self._environment = config.containers.environment
        self._agents = AgentDirectory.of(registry)
        self._view = HostView.of(registry)
        self._woken = asyncio.Event()

        directory = Path(config.data_dir, overlay_files.DIRECTORY)
        self._saved = SavedCopy(StateFile(directory / overlay_files.SERVICES, Services()), "the service addresses")
        self._services = replace(self._saved.value, is_saved_copy=True)
        # The rules outlast a restart, so what was last reported about them holds until the process connects.
        self._report = StateFile(directory / overlay_files.REPORT, InstalledNetwork()).value
        self._has_new_peers = self._has_new_roles = True
        self._position = Position(config.id, config.agent.locality)
        self._plan = AddressPlan(self._services, self._range, self._position)
        self._boot = boot_id()
        self._own: dict[str, BalancedService] = {}  # these replace some of `_services` for the process, but not on disk
        self._is_planning = False  # not before the store is current: it may be older than the file

        self._level = 0
        self._agents_version = (-1, -1)
        self._failed: tuple[str, ...] = ()
        self._trouble: Condition | None = None
        self._trouble_since_s = math.inf
        self._ticked_s = -math.inf

        self.state = AddressState(installed_revision=self._report.services_revision)
        self.milestones: Final = Milestones(config.id)
        self.milestones.reach(self._report.milestone if self._range else None)
        self.is_balancing = bool(self._range)
        self.silent_peers: tuple[str, ...] = ()
        self.group_addresses = self._report.group_addresses if self._range else ()
        registry.waiting.catalog_listeners.append(self)
        self._view.listeners.append(self._on_new_edition)
        link.on(InstalledNetwork, self._on_report)

    def conditions(self) -> Iterator[Condition]:
        """Yield why this host's callers do not get the service addresses."""
        yield from self._saved.conditions
        if self._trouble is not None and self._plan.by_address and not self.is_balancing:
            yield self._trouble

    def installed_revision(self) -> int | None:
        """Return the revision up to which the kernel has this host's rules, or ``None`` if that is not known."""
        return self.milestones.installed_revision(self._registry.store)

    # Change notifications

    def applied(self, change_set: ChangeSet) -> None:
        """Note the changes of one revision."""
        must_wake = False
        for change in change_set.changes:  # every write pays for this loop, so it calls no function of ours
            must_wake |= change.resource == "key" and change.name.startswith(_FOLLOWED_KEYS)
            self._has_new_peers |= must_wake and change.name.startswith(_PEER_KEYS)
            if change.resource == "service" or (must_wake and change.name.startswith(_ROLE_KEYS)):
                self._has_new_roles = must_wake = True
            if change.resource == "service" or (must_wake and change.name.startswith(_RULE_KEYS)):
                self.milestones.note(change, change_set.revision)
        if self._is_planning and (must_wake or self._plan.by_address):
            self._plan.applied(change_set.changes, time.time())
            must_wake |= bool(self._plan.due)
        if must_wake:
            self._woken.set()

    def replaced(self) -> None:
        """Plan all services again."""
        self._has_new_peers = self._has_new_roles = self.milestones.is_due = True
        if self._is_planning:
            self._plan.replaced(self._registry.store, time.time())
        self._woken.set()

    def _on_new_edition(self) -> None:
        """Follow what this host knows better than the store, such as a deregistration during an outage."""
        view = self._view
        if self._is_planning and self._plan.by_address:
            self._plan.review(view.changed_services)
            differences = [view.change_at(location) for location in view.changed if location in view.locations]
            self._plan.applied(differences, time.time())
        if self._plan.by_address:
            self._woken.set()

    def _on_report(self, report: InstalledNetwork) -> None:
        has_progressed = report.services_version not in (self._report.services_version, 0)
        if has_progressed and self._trouble is NOT_INSTALLED:  # it lags only because the changes keep coming
            self._trouble_since_s = math.inf
        self._report = report
        self.milestones.reach(report.milestone)
        self._woken.set()

    # The loop

    async def run(self) -> None:
        """Follow the registry and the container process until canceled."""
        if self._range:
            self._link.send(self._services)
        async with asyncio.TaskGroup() as group:
            if self._range:  # otherwise `overlay remove` is about to delete the file, which must stay deleted
                group.create_task(self._saved.run(pause_s=SAVE_INTERVAL_S))  # writing it costs as much as all services
            while True:
                self._woken.clear()
                await self.step()
                await asyncio.sleep(PAUSE_S)
                await wait_for_event(self._woken, TICK_S if self._range else None)

    async def step(self) -> None:
        """Bring the container process and the attributes up to date."""
        self._follow_agents()
        if self._range:
            if time.monotonic() - self._ticked_s >= TICK_S:
                self._ticked_s = time.monotonic()
                self._plan.review(self._plan.in_doubt)
                self._has_new_peers |= bool(self._failed)  # the removal of a failed host changes no key of the overlay
            self._send_roles()
            self._send_peers()
            await self._update_services()
            self._update_own_backends()
            self._send_milestone()
        self._publish()

    def _send_roles(self) -> None:
        if self._registry.level > self._level:  # that changes no revision
            self._level, self._has_new_roles = self._registry.level, True
        if self._registry.store.history and self._has_new_roles:
            self._has_new_roles = False
            self._link.send(Projects(self._registry.store, self._agents).roles(self._name, self._level))

    def _send_peers(self) -> None:
        if self._registry.store.history and self._has_new_peers:
            self._has_new_peers = False
            reader = OverlayReader(self._registry.store, self._agents, self._registry.is_member)
            self._link.send(Peers.of(reader.view()))

    def _send_milestone(self) -> None:
        if self.milestones.is_due and self._is_planning:
            self._send_roles()  # the store may have changed while the services were planned
            self._send_peers()
            self._link.send(self.milestones.begin(self._registry.store))

    def _follow_agents(self) -> None:
        version = (self._agents.version, self._agents.hosts.version)
        if version != self._agents_version:
            self._agents_version = version
            self._failed = tuple(name for name in self._agents.failed() if name != self._name)
            if self._range:
                self._plan.set_inner_subnets(self._agents.hosts.inner_subnets(self._range))
                self._plan.set_foreign_hosts(self._agents.hosts.outside(self._environment))

    def _is_current(self) -> bool:
        return bool(self._registry.store.history) and self._registry.has_leader()

    async def _update_services(self) -> None:
        plan, store = self._plan, self._registry.store
        if not self._is_planning:
            if not self._is_current() or any("reads" in problem.areas for problem in self._registry.readiness()):
                return
            self._is_planning = True
            plan.replaced(store, time.time())
        plan.set_missing_hosts(store, self._failed, self.silent_peers, time.time())

        while services := list(islice(plan.due, SERVICES_PER_STEP)):
            seen = self._view.store_of(services)
            for service in services:
                plan.step(seen, service, time.time())
            if plan.due:
                await asyncio.sleep(0)
        if self._is_current():
            plan.confirmed_s = time.time()
        self._send_services()

    def _send_services(self) -> None:
        plan, sent = self._plan, self._services
        suspects = tuple(sorted(self._registry.store.suspect_hosts))
        wanted = Services(
            sent.version, plan.revision, sent.confirmed_s, plan.failed_s, suspects, plan.history, plan.by_address
        )
        wanted = replace(wanted, boot=self._boot)
        is_confirmation_due = not 0 <= plan.confirmed_s - sent.confirmed_s < CONFIRM_INTERVAL_S
        if wanted != sent or is_confirmation_due:
            self._services = replace(
                wanted, version=time.time_ns(), confirmed_s=plan.confirmed_s, by_address=plan.by_address.copy()
            )
            self._send_with_own_backends()
            if plan.by_address or sent.by_address:
                self._saved.set(self._services)

    def _update_own_backends(self) -> None:
        has_booted = self._services.boot not in ("", self._boot)  # and has not heard from a leader since
        own = {}
        if has_booted or self._report.taken:
            backends = OwnBackends(self._view.store, self._position, self._report.taken)
            own = backends.plan(self._services.by_address, has_booted=has_booted)
        if own != self._own:
            self._own = own
            self._services = replace(self._services, version=time.time_ns(), is_saved_copy=False)
            self._send_with_own_backends()

    def _send_with_own_backends(self) -> None:
        services = self._services
        self._link.send(replace(services, by_address=services.by_address | self._own) if self._own else services)

    def _find_trouble(self) -> Condition | None:
        report, sent = self._report, self._services
        if not report.block:
            return NOT_INSTALLED
        if not self._plan.by_address:
            return None
        if not self._is_planning or not is_recent(sent.confirmed_s, time.time()):
            return UNCONFIRMED
        return None if report.services_version == sent.version else NOT_INSTALLED

    def _publish(self) -> None:
        before = (self.state, self.is_balancing, self.silent_peers, self.group_addresses)
        report, hosts = self._report, self._agents.hosts
        failed = (host for host in map(hosts.named, self._failed) if host and host.network.has_service_addresses)
        self.state = AddressState(
            is_default=stored_settings(self._registry.store.key).service_addresses,
            installed_revision=report.services_revision,
            failed_hosts=tuple(host.name for host in failed),
            overlay_range=self._range,
            own_addresses=tuple(sorted(self._own)) if report.block else (),
        )
        if self._range:
            self._trouble = self._find_trouble()
            self._trouble_since_s = min(self._trouble_since_s, time.monotonic()) if self._trouble else math.inf
            self.is_balancing = time.monotonic() - self._trouble_since_s < TROUBLE_S_MAX
            self.silent_peers = report.silent_peers[: limits.HOST_SILENT_PEERS_MAX]
            self.group_addresses = report.group_addresses
        if (self.state, self.is_balancing, self.silent_peers, self.group_addresses) != before:
            self._woken.set()
            self._on_change()
