"""Watch the listening ports of the host's instances, and keep their marks in the registry up to date.

:mod:`.closed_ports` and :mod:`discovery.host.checks.accept_queues` make the decisions, and the container tracker
reports those for containers. Each round compares them with the stored marks, so a request that is lost or late is
corrected by the next one.
"""

import asyncio
import logging
import math
from collections.abc import Awaitable, Callable, Iterable, Iterator, Mapping
from itertools import islice
from typing import Final

from discovery.base import limits
from discovery.base.command import PortState
from discovery.base.conditions import Condition
from discovery.base.errors import RegistryError
from discovery.base.model import ChangeSet, InstanceRecord, PortFinding
from discovery.base.reserved_keys.agents import stored_settings
from discovery.base.system import listeners, netlink
from discovery.base.system.tasks import wait_for_event
from discovery.base.traffic.marks import REASONS, host_of
from discovery.cluster.registry.served import ServedRegistry
from discovery.host.agent.closed_ports import ClosedPorts, Endpoint, is_watchable
from discovery.host.agent.entries import Location
from discovery.host.agent.host import RecordKeeper
from discovery.host.checks.accept_queues import AcceptQueues

logger: Final = logging.getLogger(__name__)

POLL_S: Final = 0.2
SLOW_POLL_S: Final = 2.0
"""The interval for what rarely changes: the host's addresses and the setting."""
INSTANCES_PER_TURN: Final = 1_000
REPEAT_S: Final = 2.0
"""How long the local store may take to show an acknowledged report."""
RETRY_S: Final = 0.5
UNDELIVERED_S: Final = 5.0
DOUBT_S_MAX: Final = 8.0
"""How long a report of the container tracker counts."""
INHERIT_S: Final = 6.0
"""How long a new process keeps the doubts of the previous one, while it gathers evidence of its own."""


class PortWatch:
    """The ports of an agent's host. Run :meth:`watch` and :meth:`deliver` as tasks.

    Args:
        send: reports ports to the cluster. Raises RegistryError.
    """

    def __init__(
        self, host: RecordKeeper, state: ServedRegistry, send: Callable[[tuple[PortState, ...]], Awaitable[object]]
    ) -> None:
        self._host: Final = host
        self._state: Final = state
        self._send: Final = send
        self._ports: Final = ClosedPorts()
        self._marked: Final[dict[Location, InstanceRecord]] = {}  # the stored instances with the mark of a port
        self._changed: Final[set[Location]] = set()
        self._is_replaced = False
        self._has_candidates = False  # since the store was last replaced
        self._addresses: set[str] | None = None  # None while nothing is watched
        self._read_s = -math.inf
        self._queues: Final = AcceptQueues[Endpoint]()
        self._stalled: set[Endpoint] = set()
        self._container_doubts: Mapping[Location, PortFinding] = {}
        self._container_doubts_s = -math.inf
        self._started_s = -math.inf
        self._findings: Mapping[Location, PortFinding] = {}
        self._reports: dict[PortState, float] = {}  # those that the store lacks, with the time to send each
        self._has_changed: Final = asyncio.Event()
        self._has_reports: Final = asyncio.Event()
        self._kernel_error = ""
        self._delivery_error = ""
        self._failing_since_s = math.inf
        state.waiting.catalog_listeners.append(self)
        host.view.listeners.append(self._on_new_edition)

    def conditions(self) -> Iterator[Condition]:
        """Yield a condition if the host cannot see its ports, or cannot report them although it has a cluster."""
        if self._kernel_error:
            what = (
                f"cannot watch its listening ports ({self._kernel_error}), "
                "so a killed or hung process gets calls until its lease or check fails"
            )
            remedy = "allow AF_NETLINK in the service's RestrictAddressFamilies, and load the kernel module tcp_diag"
            yield Condition("ports", what, remedy, "advice")
        if self._host.clock() - self._failing_since_s >= UNDELIVERED_S and not self._host.is_cut_off:
            what = f"cannot report which of its ports fail or work again: {self._delivery_error}"
            yield Condition("ports", what, "check its token, and that the nodes accept writes; it keeps trying")

    # Change notifications

    def applied(self, change_set: ChangeSet) -> None:
        """Note the instances of this host that a revision changes."""
        for change in change_set.changes:
            record = change.record
            location = (change.namespace, change.service, change.name)
            is_here = isinstance(record, InstanceRecord) and host_of(record.spec) == self._host.record.agent
            if is_here or location in self._ports.locations or location in self._marked:
                self._changed.add(location)
                self._has_changed.set()

    def replaced(self) -> None:
        """Read all instances again soon."""
        self._is_replaced = True
        self._has_changed.set()

    def _on_new_edition(self) -> None:
        self._changed.update(self._host.view.changed)
        self._has_changed.set()

    def _note_all(self) -> None:
        self._changed.update(self._state.store.names_at(self._host.record.agent))
        self._changed.update(self._marked, self._ports.locations, self._host.view.locations)

    def set_container_doubts(self, doubts: Mapping[Location, PortFinding]) -> None:
        """Take the tracker's latest findings. It must repeat them, because nothing else would end them."""
        self._container_doubts = doubts
        self._container_doubts_s = self._host.clock()
        self._has_changed.set()

    # Watching

    async def watch(self) -> None:
        """Poll the ports while any instance has one on this host, until canceled."""
        self._started_s = self._host.clock()
        self.replaced()
        while True:
            try:
                await self._observe()
            except OSError as error:
                if not self._kernel_error:
                    logger.warning("cannot watch the listening ports of this host: %s", error)
                self._kernel_error = error.strerror or str(error)
                self._publish(ClosedPorts())  # a mark must not stay if nothing would notice the port's return
                await asyncio.sleep(SLOW_POLL_S)
                continue
            self._kernel_error = ""
            self._publish(self._ports)
            await asyncio.sleep(POLL_S)
            if not (self._ports.endpoints or self._findings or self._reports):
                await wait_for_event(self._has_changed, SLOW_POLL_S if self._has_candidates else None)

    async def _observe(self) -> None:
        now = self._host.clock()
        if self._has_changed.is_set() or now - self._read_s >= SLOW_POLL_S:
            await self._read_instances()
            self._read_s = now
        if not self._ports.endpoints:
            return
        lengths = listeners.listening(self._ports.endpoints)
        if any(lengths.values()):  # each of those queues may cost a list
            self._stalled = await asyncio.to_thread(self._queues.observe, lengths, listeners.waiting, now)
        else:
            self._stalled = self._queues.observe(lengths, listeners.waiting, now)
        due = self._ports.listed(lengths.keys(), now)
        if not due:
            return
        if _own_addresses() != self._addresses:  # a floating address may lead to another host by now
            self._has_changed.set()
            return
        refusing = await listeners.refusing(list(frozenset().union(*due.values())))
        self._ports.tried(due, refusing, now)

    async def _read_instances(self) -> None:
        """Follow the changed instances in slices, because after a restore they can be 100,000. Raises OSError."""
        while True:
            if self._is_replaced:
                self._is_replaced = self._has_candidates = False
                self._note_all()
            locations = set(islice(self._changed, INSTANCES_PER_TURN))
            self._follow(locations)
            self._changed.difference_update(locations)  # only now, so that an error loses no changes
            if not self._changed:
                self._has_changed.clear()
                return
            await asyncio.sleep(0)

    def _follow(self, locations: set[Location]) -> None:
        """Follow some instances. If the host's addresses have changed, all count as changed. Raises OSError."""
        served = self._own_instances(self._host.view.instance, locations)
        self._has_candidates = self._has_candidates or any(is_watchable(record.spec) for record in served.values())
        addresses = _own_addresses() if self._has_candidates and self._is_enabled else None
        if addresses != self._addresses:
            self._addresses = addresses
            self._note_all()

        unwatched: dict[Location, InstanceRecord | None] = dict.fromkeys(locations)
        if addresses is None:
            self._ports.follow(unwatched, ())
        else:
            self._ports.follow(unwatched | served, addresses)
        self._read_marks(locations)
        self._ports.adopt(self._marked)

    def _read_marks(self, locations: Iterable[Location]) -> None:
        """Note which of some instances are stored with the mark of a port."""
        find = self._state.store.instance
        for location in locations:
            record = find(*location)
            if record is not None and "port" in record.spec.marks and host_of(record.spec) == self._host.record.agent:
                self._marked[location] = record
            else:
                self._marked.pop(location, None)

    def _own_instances(
        self, find: Callable[[str, str, str], InstanceRecord | None], locations: Iterable[Location]
    ) -> dict[Location, InstanceRecord]:
        """Return those of some instances that exist, and are on this host."""
        found = {}
        for location in locations:
            record = find(*location)
            if record is not None and host_of(record.spec) == self._host.record.agent:
                found[location] = record
        return found

    @property
    def _is_enabled(self) -> bool:
        return not self._host.is_duplicate() and stored_settings(self._state.store.key).suspects

    def _doubts(self, ports: ClosedPorts, now: float) -> dict[Location, PortFinding]:
        """Return the instances against which the host has weaker evidence than a refusal."""
        doubts: dict[Location, PortFinding] = {}
        if now - self._started_s < INHERIT_S:
            for location, record in self._marked.items():
                if record.spec.doubt in ("probe", "queue"):
                    doubts[location] = record.spec.doubt
        doubts.update(dict.fromkeys(ports.at(self._stalled), "queue"))
        if now - self._container_doubts_s < DOUBT_S_MAX:
            doubts |= self._container_doubts
        if doubts and not self._is_enabled:
            return {}
        return doubts

    def _publish(self, ports: ClosedPorts) -> None:
        """Tell the host's own callers at once, and queue what the registry lacks."""
        now = self._host.clock()
        doubts = self._doubts(ports, now)
        closed: dict[Location, PortFinding] = dict.fromkeys(ports.closed(now), "port")
        findings = doubts | closed
        for location, finding in sorted(findings.items() - self._findings.items()):
            logger.info("instance %s is suspect, because %s", "/".join(location), REASONS[finding])
        self._findings = findings
        self._host.publisher.set_port_findings(findings)

        affected = self._marked | self._own_instances(self._state.store.instance, findings)
        corrections = ports.corrections(affected, doubts, now)
        reports = {}
        for location in sorted(corrections):
            report = PortState.of(location, affected[location].mod_revision, corrections[location])
            reports[report] = self._reports.get(report, now)
        self._reports = reports
        if reports:
            self._has_reports.set()
        else:
            self._failing_since_s = math.inf

    # Delivery

    async def deliver(self) -> None:
        """Send the reports until canceled. A request that hangs does not delay the host's own view."""
        while True:
            await self._has_reports.wait()
            self._has_reports.clear()
            while batch := self._due_reports():
                await self._send_batch(batch)

    def _due_reports(self) -> tuple[PortState, ...]:
        is_agent = self._host.record.is_alive_in(self._state.store) and not self._host.is_duplicate()
        if not is_agent or not self._host.has_heard_from_cluster:
            return ()
        now = self._host.clock()
        due = [report for report, send_s in self._reports.items() if send_s <= now]
        return tuple(due[: limits.PORT_REPORTS_MAX])

    async def _send_batch(self, batch: tuple[PortState, ...]) -> None:
        try:
            await self._send(batch)
        except RegistryError as error:
            self._delivery_error = error.detail
            if self._reports:
                self._failing_since_s = min(self._failing_since_s, self._host.clock())
            await asyncio.sleep(RETRY_S)
            return
        self._failing_since_s = math.inf
        for report in self._reports.keys() & batch:
            self._reports[report] = self._host.clock() + REPEAT_S


def _own_addresses() -> set[str]:
    return {address.ip for address in netlink.addresses()}
