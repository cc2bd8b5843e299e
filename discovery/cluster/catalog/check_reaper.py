"""Expire Consul TTL checks and agents, and remove services and agents that stay critical for too long.

Every node runs a reaper, but only the leader's acts. It scans all checks when the node becomes leader, and then follows
the applied changes. Each write is guarded by the revisions that it was decided on, so a concurrent check report wins.
The leader measures how long a check has been critical, in lease time, because no report can pass while the cluster
stalls. An election can lengthen that time but never shortens it.
As in Consul, the time starts over when a client registers the check again.
"""

import asyncio
import logging
import time
from collections.abc import Awaitable, Callable, Sequence
from typing import Final

from discovery.base.command import Batch, Command, Register
from discovery.base.errors import ClientError, Conflict, NotFound, RegistryError
from discovery.base.model import Change, ChangeSet, InstanceRecord
from discovery.base.reserved_keys import catalog_names, core_keys
from discovery.base.reserved_keys.catalog_records import MAINTENANCE, CheckRecord, ServiceRecord
from discovery.cluster.catalog import agent_membership, away_hosts, check_plan, service_plan
from discovery.cluster.catalog.failed_agents import FailedAgents
from discovery.cluster.catalog.plan import BatchPlan, PlannedCatalog
from discovery.cluster.catalog.planner import CatalogPlan
from discovery.cluster.catalog.reader import CatalogReader
from discovery.cluster.catalog.sessions import SessionReaper
from discovery.cluster.catalog.writer import CatalogWriter
from discovery.cluster.registry.leader_loop import LeaderLoop, scan_keys
from discovery.cluster.registry.service import Registry

logger: Final = logging.getLogger(__name__)

BATCH_SIZE: Final = 32  # keys processed concurrently, about 2 ms per event loop iteration
ACTOR: Final = "consul"
AWAY_INTERVAL_S: Final = 60.0  # how often the leader looks for hosts that have been away for too long


def _is_planned(change_set: ChangeSet, command: Command | None) -> bool:
    """Return whether a revision comes from a catalog plan, which leaves instances in agreement with their checks.

    The reaper then need not derive their status again. Only a plan writes a Consul record together with an instance. A
    registration that only changes a port writes no record, so ``command`` shows it: only a plan registers in a batch.
    """
    if isinstance(command, Batch) and any(isinstance(change, Register) for change in command.instances):
        return True
    if len(change_set.changes) == 1:
        return False
    written = [change for change in change_set.changes if change.kind == "put"]
    has_record = any(
        c.resource == "key" and c.name.startswith((catalog_names.SERVICES, catalog_names.CHECKS)) for c in written
    )
    return has_record and any(change.resource == "instance" for change in written)


class CheckReaper(LeaderLoop):
    """The leader's task that expires checks and drives the :class:`SessionReaper`.

    Args:
        clock: returns monotonic seconds.
    """

    INTERVAL_S = 0.5
    RETRY_S_MAX = 0.2

    def __init__(self, registry: Registry, clock: Callable[[], float] = time.monotonic) -> None:
        super().__init__(registry.lead)
        self._registry = registry
        self._clock = clock
        # keys of checks and services to process; True also reconciles the check's instances
        self._due: dict[str, bool] = {}
        # check key -> ((create revision, restarts), lease time when first seen critical, seconds until deregistration)
        self._critical: dict[str, tuple[tuple[int, int], float, float]] = {}
        self._agents = FailedAgents()
        self._agents.load(registry.store, clock())
        registry.fleet_samples.append(self._agents.samples)
        self._away_checked_at = clock()
        self._sessions = SessionReaper(registry, ACTOR)
        registry.waiting.catalog_listeners.append(self)

    def failed_s(self, agent: str) -> float:
        """Return for how long an agent has failed at least. Every node knows that, not only the leader."""
        return self._agents.failed_s(agent, self._clock())

    def _writer(self) -> CatalogWriter:
        return CatalogWriter(self._registry, ACTOR)

    def _reader(self) -> CatalogReader:
        return CatalogReader(self._registry.store, lambda: self._registry.status().members)

    # Change notifications

    def applied(self, change_set: ChangeSet) -> None:
        """Queue the checks, instances and sessions affected by ``change_set``."""
        for change in change_set.changes:
            if change.resource == "key" and change.name.startswith(catalog_names.CHECKS):
                self._agents.key_changed(self._registry.store, change.name, self._clock())
        if not self._registry.lead.ready:
            return
        if self._sessions.applied(change_set):
            self.wake()
        is_planned = _is_planned(change_set, self._registry.store.last_command)
        for change in change_set.changes:
            if change.resource == "key" and change.name.startswith((core_keys.ALIVE, catalog_names.CHECKS)):
                self._queue_check(change.name, change.kind == "delete", is_planned)
            elif change.resource == "instance" and change.namespace == catalog_names.NAMESPACE:
                self._queue_instance(change, is_planned)

    def _queue_check(self, key: str, deleted: bool, is_planned: bool) -> None:
        if key.startswith(catalog_names.CHECKS):
            is_settled = is_planned and not key.startswith(catalog_names.NODE_CHECKS)  # a node may take several plans
            self._due[key] = self._due.get(key, False) or not is_settled
        elif deleted:
            self._due[catalog_names.CHECKS + key.removeprefix(core_keys.ALIVE)] = True
        self.wake()

    def _queue_instance(self, change: Change, is_planned: bool) -> None:
        """Queue a Consul service whose instance was removed or became ready, perhaps through ``/api/v1``."""
        is_ready = isinstance(change.record, InstanceRecord) and change.record.spec.status == "ready"
        key = core_keys.key(catalog_names.SERVICES, change.service, change.name)
        if self._registry.store.key(key) is None:
            return
        if change.kind == "delete" or (is_ready and not is_planned):
            self._due[key] = True
            self.wake()

    def replaced(self) -> None:
        """Rescan everything after the store was replaced."""
        self._agents.load(self._registry.store, self._clock())
        self.rescan()

    # Processing

    def reset(self) -> None:
        """Clear the queue and the times of critical checks."""
        self._due.clear()
        self._critical.clear()
        self._sessions.reset()

    async def scan(self) -> None:
        """Queue all checks, services and sessions, because only the previous leader has tracked their changes.

        This also converts the instances that were stored without their node and locality.
        """
        for prefix in (catalog_names.CHECKS, catalog_names.SERVICES):
            async for key, _ in scan_keys(lambda: self._registry.store, prefix):
                self._due.setdefault(key, False)
        await self._sessions.load()

    async def work(self) -> bool:
        """Process what is due, but only one batch of sessions."""
        await self._in_batches(self._process_key, list(self._due))
        await self._in_batches(self._remove, self._critical_too_long())
        is_done = await self._sessions.process_due()
        members = {member.id for member in self._registry.status().members}
        await self._in_batches(self._remove_agent, self._agents.due(self._registry.store, members, self._clock()))
        await self._give_up_away_hosts()
        if self._due or self._sessions.due:
            self.wake()
        return is_done

    async def _in_batches(self, process: Callable[[str], Awaitable[None]], keys: Sequence[str]) -> None:
        """Process keys concurrently in batches, yielding between batches. Raises the first RegistryError."""
        for start in range(0, len(keys), BATCH_SIZE):
            tasks = (self._run_isolated(process, key) for key in keys[start : start + BATCH_SIZE])
            for error in await asyncio.gather(*tasks, return_exceptions=True):
                if error is not None:
                    raise error

    async def _run_isolated(self, process: Callable[[str], Awaitable[None]], key: str) -> None:
        """Process one key. A permanent rejection or an internal error must not stop the other keys or the node."""
        try:
            await process(key)
        except ClientError as error:
            logger.warning("cannot update the Consul check or service stored at %s, skipping it: %s", key, error.detail)
        except RegistryError:
            raise
        except Exception:
            logger.exception("internal error while processing Consul key %s, skipping it; please report this", key)

    async def _process_key(self, key: str) -> None:
        """Process a queued key. It leaves the queue first, so that a concurrent change queues it again."""
        with_services = self._due.pop(key, False)
        try:
            if key.startswith(catalog_names.CHECKS):
                await self._evaluate_check(key)
            if with_services or key.startswith(catalog_names.SERVICES):
                await self._reconcile(key)
        except RegistryError as error:
            if not isinstance(error, ClientError):
                self._due[key] = with_services or self._due.get(key, False)
            raise

    async def _reconcile(self, key: str) -> None:
        """Make instances match their checks, and remove the records of those that are gone."""
        prefix = catalog_names.CHECKS if key.startswith(catalog_names.CHECKS) else catalog_names.SERVICES
        label, instance, *_ = [*core_keys.parts(key, prefix), ""]
        stored = self._registry.store.instance(catalog_names.NAMESPACE, label, instance)
        if prefix == catalog_names.CHECKS and stored is not None and stored.spec.status == "not_ready":
            check = self._reader().check_at(key)
            if check is not None and check.status == "critical" and check.kind != MAINTENANCE:
                return

        def reconcile(catalog: CatalogPlan) -> None:
            catalog.instances.affected.add((label, instance))
            if label:
                service_plan.remove_orphan(catalog, label, instance)

        await self._writer().run(reconcile)

    async def _evaluate_check(self, key: str) -> None:
        check = self._reader().check_at(key)
        if check is not None and PlannedCatalog(BatchPlan(self._registry.store)).current(check) is not check:
            await self._writer().run(lambda catalog: check_plan.expire(catalog, key))
            check = self._reader().check_at(key)
        if check is None or check.status != "critical" or not check.deregister_after_ms or not check.label:
            self._critical.pop(key, None)
            return
        registration = check.create, check.restarts
        timed, since, _ = self._critical.get(key, (None, 0.0, 0.0))
        if timed != registration:
            since = self._lead.now()
        self._critical[key] = (registration, since, check.deregister_after_ms / 1000)

    async def _remove_agent(self, name: str) -> None:
        try:
            if self._agents.is_overdue(self._registry.store, name, self._clock()):
                await agent_membership.reap(self._registry, name, self.failed_s(name), ACTOR)
            else:  # a recovery or a rebuild has dropped this member, whose host is expected to join again
                await agent_membership.remove_record(self._registry, name, ACTOR)
            logger.info("removed the failed agent %s with its local services", name)
        except NotFound, Conflict:  # it was removed meanwhile, or is alive again
            self._agents.forget(name)
        except ClientError:
            self._agents.forget(name)  # the rejection is permanent
            raise

    async def _give_up_away_hosts(self) -> None:
        if self._clock() - self._away_checked_at < AWAY_INTERVAL_S:
            return
        self._away_checked_at = self._clock()
        now_ms = time.time() * 1000
        overdue = [name for name, away in away_hosts.all_hosts(self._registry.store) if away.until_ms <= now_ms]
        for name in overdue:
            await agent_membership.give_up(self._registry, name, ACTOR)

    def _critical_too_long(self) -> Sequence[str]:
        now = self._lead.now()
        return [key for key, (_, since, after_s) in self._critical.items() if now - since >= after_s]

    async def _remove(self, key: str) -> None:
        if key in self._due:
            return  # the queued change may restart the time
        check = self._reader().check_at(key)
        if check is None or check.status != "critical":
            self._critical.pop(key, None)
            return
        record = self._reader().record(check.instance, check.label)
        if record is None or await self._deregister(record, check):
            self._critical.pop(key, None)  # only after success, so that a failed write is retried

    async def _deregister(self, record: ServiceRecord, check: CheckRecord) -> bool:
        """Remove a service unless its critical check has changed meanwhile; return whether it was removed."""
        detail = f"check {check.id} critical for {check.deregister_after_ms / 1000:g} s: {check.output}"

        def remove(catalog: CatalogPlan) -> bool:
            due = check_plan.unchanged(catalog, check)
            if due:
                service_plan.remove_service(catalog, record, "check_failed", detail)
            return due

        removed = await self._writer().run(remove)
        if removed:
            logger.info("deregistered Consul service %s: %s", record.id, detail)
        return removed
