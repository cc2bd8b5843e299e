"""Connect the record of a host (:mod:`.record`) to the running agent: give it the store's changes and the time.

This is where the agent notices that it is cut off, or that its process was paused.
"""

import asyncio
import contextlib
import logging
import time
from collections.abc import Callable, Iterator
from functools import partial
from typing import Final

from msgspec.structs import replace

from discovery.base import limits
from discovery.base.conditions import Condition
from discovery.base.errors import RegistryError
from discovery.base.model import ChangeSet
from discovery.base.reserved_keys import catalog_records
from discovery.base.reserved_keys.agents import AgentInfo, is_loopback
from discovery.base.traffic.health import CheckStatus
from discovery.cluster.registry.agent_directory import AgentDirectory
from discovery.cluster.registry.served import ServedRegistry
from discovery.cluster.store import Store
from discovery.host.agent import decisions, entries, transitions
from discovery.host.agent.dropped_changes import DroppedChanges
from discovery.host.agent.entries import Name
from discovery.host.agent.proofs import Proofs
from discovery.host.agent.publisher import Overrides, Publisher
from discovery.host.agent.record import ABSENCE_S
from discovery.host.agent.record_file import RecordFile
from discovery.host.agent.row import Row, Situation
from discovery.host.agent.saver import Saver
from discovery.host.agent.slow_requests import SlowRequests
from discovery.host.agent.turns import Turns
from discovery.host.agent.view import HostView
from discovery.host.checks.subjects import Declared, Key

logger: Final = logging.getLogger(__name__)

TICK_S: Final = 0.25
PAUSE_S: Final = 2.0
"""A longer time between two ticks means that the process was paused."""
VOUCHER_WAIT_S: Final = 2.0
_FULL_RECORD: Final = Condition(
    "host_record",
    f"has more than {limits.HOST_ENTRIES_MAX:,} services, so it cannot restore all of them after a fault",
    "register the instances of other hosts at their own agents, move services to other hosts, "
    "or make their clients register again after status 404",
    "advice",
)


def _without_proof(names: list[Name]) -> Condition:
    others = f" and {len(names) - 1:,} more" if len(names) > 1 else ""
    what = f"cannot restore {names[0]}{others} after a fault, because it has no proof of the client's token"
    remedy = "register each again from this host with a `register` token, for example by restarting its client"
    return Condition("host_record", what, remedy, "advice")


_uptime_s: Final = partial(time.clock_gettime, time.CLOCK_BOOTTIME)  # unlike the monotonic clock, it runs in a suspend


class RecordKeeper:
    """A record with its store, its file and its clock. Run :meth:`watch` and the ``saver`` as tasks.

    Args:
        override: sets the instances that the host's DNS serves instead of the store's.
        own_token: returns an edge's own token. It is ``None`` on a node.

    Attributes:
        is_edge: the agent is an edge, which does not check every request of its clients itself.
        prove: starts a new probe of a check, and returns whether this agent runs it.
        run_checks: sets the declared checks that the agent runs.
        is_duplicate: returns whether another agent has this one's name. The record is then that of another host.
        outage: set while the agent is cut off.
        wake: makes the reconciler send the corrections that are due.
        awaited: the entries for whose correction a heartbeat or a report has begun to wait.
    """

    def __init__(
        self,
        file: RecordFile,
        state: ServedRegistry,
        override: Callable[[Overrides], None],
        own_token: Callable[[], str] | None = None,
        clock: Callable[[], float] = _uptime_s,
    ) -> None:
        self.state: Final = state
        self.is_edge: Final = own_token is not None
        self.clock: Final = clock
        self.run_checks: Callable[[Declared], None] = lambda declared: None
        self.prove: Callable[[Key], bool] = lambda key: False
        self.is_duplicate: Callable[[], bool] = lambda: False
        self.wake: Callable[[], None] = lambda: None
        self._ticked_s = self._resumed_s = clock()

        self.proofs: Final = Proofs(lambda: state.store, own_token)
        self.record = file.open_record(self.proofs, state.store, clock())
        self.saver: Final = Saver(file, self.record)
        self.view: Final = HostView.of(state)
        self.publisher: Final = Publisher(self, self.view, override)
        self.turns: Final = Turns()
        self.outage: Final = asyncio.Event()
        self.slow_requests: Final = SlowRequests()
        self.awaited: Final[dict[Name, None]] = {}
        self.dropped: Final = DroppedChanges(lambda name: entries.read(state.store, self.record.agent, name))
        self._announced_version = self.record.version

        state.waiting.catalog_listeners.append(self)
        state.waiting.on_snapshot.append(self.saver.save_soon)  # a node can no longer find the changes in its log
        self.publisher.publish()

    def identify(self, agent: AgentInfo) -> AgentInfo:
        """Return the description of the agent with the IDs of its record and its boot."""
        return replace(agent, record=self.record.id, boot=self.record.boot)

    def conditions(self) -> Iterator[Condition]:
        """Yield a condition if the record cannot be saved or restored whole, or a change was dropped."""
        yield from self.dropped.conditions(self.clock())
        if self.record.is_full:
            yield _FULL_RECORD
        # A client that sends heartbeats brings the proof with the next one, or learns of a loss from status 404.
        unproven = (row for row in self.record.unproven.values() if not row.entry_proof.is_usable)
        if names := [row.name for row in unproven if row.entry and not row.entry.is_renewed_by_client]:
            yield _without_proof(names)
        yield from self.saver.conditions()

    # The store

    @property
    def store(self) -> Store:
        """The local state."""
        return self.state.store

    @property
    def has_heard_from_cluster(self) -> bool:
        """False on an edge that has started during a cut. Its saved state may be recent, but is not confirmed."""
        return self.state.level > 0

    @property
    def is_registered(self) -> bool:
        """Whether the store has this agent. If not, it can declare only a stop or a status."""
        return catalog_records.find_node(self.store.key, self.record.agent) is not None

    def has_addresses(self, row: Row, agent_address: str) -> bool:
        """Return whether each address that a declared entry adds is on this host."""
        added = _addresses(row.declared) - _addresses(row.copy) - {agent_address}
        hosts = AgentDirectory.of(self.state).hosts
        return all(
            is_loopback(each) or (hosts.own is not None and hosts.of_caller(each) is hosts.own) for each in added
        )

    def applied(self, change_set: ChangeSet) -> None:
        """Copy the changes of one revision into the record."""
        self.record.applied(self.state.store, change_set, self._now())
        self.changed()
        self.publisher.applied(change_set)

    def replaced(self) -> None:
        """Compare everything again after the store was replaced."""
        self.record.replaced(self.state.store, self._now())
        self.publisher.publish()
        self.wake()

    def changed(self) -> None:
        """Show, send and save what has changed in the record."""
        record = self.record
        if record.changed:
            self.publisher.publish_soon()
        if record.version == self._announced_version:
            return
        self._announced_version = record.version
        if record.unsettled:
            self.wake()
        if self.is_edge:  # it has no Raft log in which to find the change after a crash
            self.saver.save_soon()

    # Checks

    def probed(self, key: Key, status: CheckStatus, *, is_declared: bool = False) -> None:
        """Note the result of an active check."""
        self.record.probed(key, status, self.clock(), is_declared=is_declared)
        self.changed()

    # Time

    def situation(self) -> Situation:
        """Return the present circumstances, after checking for a pause."""
        return self.record.situation(self.state.store, self._now())

    def draft(self, name: Name) -> Row:
        """Return the row on which a client's write builds, after checking for a pause."""
        return self.record.draft(self.situation().store, name)

    def _now(self) -> float:
        """Return the time. A process that resumes may read what has waited in a socket before :meth:`watch` runs."""
        now = self.clock()
        if now - self._ticked_s > PAUSE_S:
            self._resume(now)
        return now

    def _resume(self, now: float) -> None:
        paused_s = now - self._ticked_s
        self._ticked_s = self._resumed_s = now
        self.record.resume(self.state.store, now, paused_s)
        if paused_s > ABSENCE_S:
            self.run_checks({})  # the runner must forget their results too
            self.record.changed.update(self.record.unsettled)
        self.tick()
        self.wake()

    @property
    def was_paused(self) -> bool:
        """Whether the process has just resumed. The requests that it reads now may be from clients that have died."""
        return self._now() - self._resumed_s < PAUSE_S

    async def watch(self) -> None:
        """Notice cuts and pauses, and let what has a TTL run out, until canceled."""
        while True:
            if self.record.in_contact and self.is_stale:
                self.record.lose_contact(self._now())
                self.wake()
            if self.is_cut_off:
                self.outage.set()
            else:
                self.outage.clear()
            self.tick()
            await asyncio.sleep(TICK_S)

    def tick(self) -> None:
        """Give the unsettled rows the time, and drop the writes whose tokens have ended."""
        record = self.record
        situation = self.situation()
        self._ticked_s = situation.now
        for row in list(record.unsettled.values()):
            after = transitions.aged(row, situation)
            # A store that is still loading may not have the token yet.
            if after.is_owed and situation.store.revision >= after.revision - 1:
                after = self._unless_token_ended(after, situation)
            if after is not row:
                record.put(after)
        record.request_probes(self.prove)
        if record.in_contact:
            record.stop_awaiting(situation.now - self.state.staleness_ms() / 1000)
        self.publisher.tick()
        self.changed()

    def _unless_token_ended(self, row: Row, situation: Situation) -> Row:
        if not self.proofs.has_ended(row.write_proof):
            return row
        after = transitions.unwritten(row, situation)
        if (after.declared, after.must_remove) != (row.declared, row.must_remove):
            logger.warning("dropping the undelivered change of %s: its token has expired or was revoked", row.name)
            self.dropped.add(row.name, "its token has expired or was revoked", situation.now)
        return after

    # Contact

    @property
    def is_stale(self) -> bool:
        """Whether the store may be outdated, because the agent is cut off or its link is slow."""
        return self.state.staleness_ms() >= limits.STALE_AFTER_S * 1000

    @property
    def is_cut_off(self) -> bool:
        """Whether the agent cannot write to the registry."""
        return self.is_stale and not self.is_lagging_edge

    @property
    def is_lagging_edge(self) -> bool:
        """Whether this is an edge on a slow link.

        Its store is too old to base corrections on, but it still forwards the writes of its clients.
        """
        return self.is_edge and self.is_stale and self.state.status().lagging

    @property
    def may_regain_contact(self) -> bool:
        """Whether the record is out of contact, although the store is current again and shows the agent alive."""
        is_current = self.has_heard_from_cluster and not self.is_stale
        return not self.record.in_contact and is_current and self.record.is_alive_in(self.store)

    def regain_contact(self, caught_up_s: float) -> None:
        """Compare the record with the store, which has all writes from before ``caught_up_s``.

        Do nothing if the process was paused since then, because the store may be outdated again.
        """
        now = self._now()
        if self._resumed_s <= caught_up_s and self.record.is_alive_in(self.store):
            self.record.regain_contact(self.store, now)
            self.tick()

    def may_stay_alive(self) -> bool:
        """Return whether the agent may renew its own lease.

        It must not while the registry serves a service that the agent knows to be dead, and the agent cannot say so.
        Renewals may still get through. Letting the lease expire is then the only way to take the service out of DNS.
        """
        if not self.is_stale:
            return True
        rows = self.record.unsettled.values()
        if self.is_lagging_edge and not any(row.has_unreported_failure for row in rows):
            return True  # the registry knows, although this copy does not show it yet
        situation = self.situation()
        node_checks = self.record.node_checks(self.store)
        return not any(decisions.is_served_dead(row, node_checks, situation.store) for row in rows)

    # The disk

    async def request_vouchers(self) -> None:
        """On an edge, get the missing vouchers for its clients' tokens. After a failure, the next call tries again."""

        def on_change() -> None:
            self.record.version += 1
            self.changed()

        if self.is_edge and self.has_heard_from_cluster and not self.is_cut_off:
            with contextlib.suppress(RegistryError, TimeoutError):
                async with asyncio.timeout(VOUCHER_WAIT_S):
                    await self.proofs.request_vouchers(on_change)


def _addresses(entry: entries.Entry | None) -> set[str]:
    return set() if entry is None or entry.instance is None else set(entry.instance.spec.addresses)
