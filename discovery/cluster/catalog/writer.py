"""Commit Consul agent and catalog writes: read barrier, plan, validation, one command, lease renewals.

The command carries *guards*: it is applied only if the data that the plan read is unchanged. After a conflict the
request is planned again.

A registration skips the read barrier if its guards cover all that it read: the command is then applied only to a state
from which the same plan would follow. An error, or a plan without changes, is returned only after a barrier.
"""

import asyncio
import contextlib
import random
from collections.abc import Callable
from typing import Final

import msgspec

from discovery.base import limits
from discovery.base.access import acl
from discovery.base.command import Batch, Register, Written, encode
from discovery.base.errors import (
    ClientError,
    NotApplied,
    NotFound,
    OutcomeUnknown,
    Overloaded,
    PreconditionFailed,
    TooLarge,
)
from discovery.base.reserved_keys import catalog_names
from discovery.base.retry.backoff import retry_delay_s
from discovery.cluster.catalog.fields import ConsulError
from discovery.cluster.catalog.group_commit import GroupCommit
from discovery.cluster.catalog.planner import CatalogPlan
from discovery.cluster.registry.served import ServedRegistry
from discovery.cluster.registry.write_locks import WriteLocks
from discovery.cluster.store import Store
from discovery.cluster.store.failure_text import to_exception

BACKOFF_S_MIN: Final = 0.004
BACKOFF_S_MAX: Final = 0.5


class _Draft[T](msgspec.Struct, frozen=True):
    """A planned operation with its result, and the state that it was planned on."""

    result: T
    catalog: CatalogPlan
    batch: Batch
    store: Store
    revision: int


class CatalogWriter:
    """The executor of one request.

    An *operation* is a function that plans the request in a :class:`CatalogPlan`. It may run several times.

    Attributes:
        revision: the revision of the first command that it committed, or 0.
    """

    def __init__(self, registry: ServedRegistry, actor: str, access: acl.Access = acl.FULL) -> None:
        self.revision = 0
        self._registry = registry
        self._actor = actor
        self._access = access
        self._renewed: set[int] = set()
        self._recheck: set[tuple[str, str]] = set()  # entries of InstancePlan.affected to reconcile after the write
        self._resume_after: dict[str, str] = {}
        self._has_effect = False
        self._dns_revision = 0
        self._shareable: Batch | None = None  # it may be merged with those of concurrent requests
        self._commits: GroupCommit | None = None  # merges them

    async def request(self, operation: Callable[[CatalogPlan], None]) -> None:
        """Run a client's operation on current state, and wait until this node's DNS shows the result."""
        await self._registry.barrier()
        await self._complete(operation, None)

    async def register(self, operation: Callable[[CatalogPlan], None], commits: GroupCommit) -> None:
        """Run a registration like :meth:`request`, but without a read barrier if its guards make that unnecessary.

        The operation must read the state only through its plan.
        """
        draft = self._draft(operation, validate=False)
        while draft is not None and await commits.wait_for_node(draft.batch, self._actor):
            draft = self._draft(operation, validate=False)
        if draft is not None and self._needs_no_barrier(draft):
            self._shareable, self._commits = draft.batch, commits
        else:
            draft = await self._catch_up(draft)
        await self._complete(operation, draft)

    async def heartbeat(self, operation: Callable[[CatalogPlan], None]) -> None:
        """Run a check report like :meth:`request`, but renew first: a lagging node must not let the check expire.

        This is safe on stale state, because a check that was removed, moved or failed never uses that lease again.
        """
        draft = self._draft(operation, validate=True)
        if draft is not None:
            with contextlib.suppress(ClientError, Overloaded):  # decided again after the barrier
                await self._renew(draft.catalog)
        await self._complete(operation, await self._catch_up(draft))

    def _draft(self, operation: Callable[[CatalogPlan], None], *, validate: bool) -> _Draft[None] | None:
        """Plan an operation on state that may be stale. Return ``None`` if it fails on that state."""
        try:
            return self._plan(operation, validate=validate)
        except ClientError, ConsulError, Overloaded:
            return None

    def _needs_no_barrier(self, draft: _Draft[None]) -> bool:
        """Return whether a draft can be sent at once, and its guards and validation be left to the state machine."""
        plan = draft.catalog.plan
        return (
            plan.fully_guarded
            and not (plan.empty or plan.full)
            and self._registry.has_leader()  # otherwise a barrier fails sooner, and with a known outcome
            and self._locks(draft.catalog).are_free
        )

    async def _catch_up(self, draft: _Draft[None] | None) -> _Draft[None] | None:
        """Run a read barrier. Return the draft if it changes nothing and is still right."""
        registry = self._registry
        await registry.barrier()
        if draft is None or not draft.catalog.plan.empty:
            return None
        if draft.store is registry.store and draft.revision == registry.store.revision:
            return draft
        plan, store = draft.catalog.plan, registry.store
        return draft if plan.fully_guarded and not store.refusal(draft.batch, self._actor, registry.level) else None

    async def _complete(self, operation: Callable[[CatalogPlan], None], draft: _Draft[None] | None) -> None:
        await self.run(operation, draft)
        await self._registry.visible(Written(self._registry.store.revision, self._has_effect, dns=self._dns_revision))

    async def run[T](self, operation: Callable[[CatalogPlan], T], draft: _Draft[T] | None = None) -> T:
        """Plan an operation on local state, unless ``draft`` is its plan, and commit it; return its result.

        Raises:
            ClientError, ConsulError: nothing was changed.
            ServerError: the operation may be repeated.
        """
        try:
            first = await self._commit(operation, draft)
            catalog = first.catalog
            while catalog.remainder is not None or self._recheck:
                catalog = (await self._commit(catalog.remainder or (lambda _: None), None)).catalog
        except (ClientError, ConsulError) as error:
            if self._has_effect:
                raise OutcomeUnknown("a concurrent change interrupted the request: send it again") from error
            raise
        except NotApplied as error:
            if self._has_effect:
                raise OutcomeUnknown(f"the request was applied only in part: {error.detail}") from error
            raise
        return first.result

    def _locks(self, catalog: CatalogPlan) -> WriteLocks:
        return WriteLocks(self._registry, "service", () if catalog.plan.empty else catalog.instances.affected)

    async def _commit[T](self, operation: Callable[[CatalogPlan], T], draft: _Draft[T] | None) -> _Draft[T]:
        """Commit one plan of an operation, starting with ``draft`` if there is one, and return that plan."""
        clock = asyncio.get_running_loop().time
        deadline, conflicts = clock() + limits.WRITE_TIMEOUT_S, 0
        draft = draft or self._plan(operation)
        locks = self._locks(draft.catalog)
        async with locks:
            if locks.waited:
                draft = self._plan(operation)
            started = clock()
            while not await self._attempt(draft):
                if clock() > deadline:
                    raise OutcomeUnknown("timed out waiting for concurrent writes to the same service: try again")
                conflicts += 1
                delay_s = retry_delay_s(conflicts, BACKOFF_S_MAX, min_s=BACKOFF_S_MIN)
                await asyncio.sleep(random.uniform(0, delay_s))  # noqa: S311
                await self._registry.barrier()
                draft, started = self._plan(operation), clock()
            # Other nodes learn of this write later. Without a pause, their writes would always lose to the next one.
            locks.release_delay_s = min(random.uniform(0, 2 * (clock() - started)), BACKOFF_S_MAX)  # noqa: S311
        self._resume_after = draft.catalog.instances.resume_after
        return draft

    async def _attempt[T](self, draft: _Draft[T]) -> bool:
        """Write a plan and renew its leases. Return false if the operation must be planned again."""
        try:
            await self._send(draft.catalog, draft.batch)
            await self._renew(draft.catalog)
        except PreconditionFailed, NotFound:
            return False  # a guard failed, or a lease has just expired
        except Overloaded as error:
            if not error.errors:  # only a quota names a field; the next plan takes it into account
                raise
            return False
        return True

    def _plan[T](
        self, operation: Callable[[CatalogPlan], T], *, store_outputs: bool = True, validate: bool = True
    ) -> _Draft[T]:
        """Plan and validate an operation.

        If the store is full, try again without check outputs. A plan that only changes health may then use the part of
        the quota that is reserved for this.
        """
        store = self._registry.store
        catalog = CatalogPlan(store, self._access, store_outputs=store_outputs)
        catalog.instances.affected |= self._recheck
        catalog.instances.resume_after |= self._resume_after
        result = operation(catalog)
        catalog.instances.finish()
        catalog.plan.use_reserve = not store_outputs and not catalog.changes_definitions
        batch = catalog.plan.batch()
        try:
            if validate and not catalog.plan.empty:
                self._validate(batch)
        except Overloaded:
            if not store_outputs:
                raise
            return self._plan(operation, store_outputs=False)
        return _Draft(result, catalog, batch, store, store.revision)

    def _validate(self, batch: Batch) -> None:
        if len(encode(batch, None, self._actor)) > limits.COMMAND_BYTES_MAX:
            raise TooLarge(f"the request writes more than {limits.COMMAND_BYTES_MAX} bytes: {_size_remedy(batch)}")
        if failure := self._registry.store.refusal(batch, self._actor, self._registry.level):
            raise to_exception(failure)

    async def _send(self, catalog: CatalogPlan, batch: Batch) -> None:
        """Write the batch, and note the instances whose status its guards do not cover."""
        self._dns_revision = max([self._dns_revision, *(guard[3] for guard in batch.guards.instances)])
        if catalog.plan.empty:
            self._recheck = set()
        else:
            await self._write(batch)
            self._recheck = {(label, node) for label, node in catalog.instances.affected if not label}

    async def _write(self, batch: Batch) -> None:
        if self._commits is not None and batch is self._shareable:
            result = await self._commits.write(batch, self._actor)
        else:
            result = await self._registry.write(batch, actor=self._actor)
        assert isinstance(result, Written)
        self._dns_revision = max(self._dns_revision, result.dns)
        self._has_effect = True
        self.revision = self.revision or result.revision

    async def _renew(self, catalog: CatalogPlan) -> None:
        for lease in catalog.renewals - self._renewed:
            await self._registry.renew_lease(lease)
            self._renewed.add(lease)


def _size_remedy(batch: Batch) -> str:
    """Name the largest part of a batch. Tags and metadata are stored twice: in the instance and in its record."""
    specs = [change.instance for change in batch.instances if isinstance(change, Register)]
    sizes = {
        "send fewer checks at once": sum(
            len(put.value) for put in batch.puts if put.key.startswith(catalog_names.CHECKS)
        ),
        "send fewer or shorter tags": 2 * sum(len(msgspec.json.encode(spec.tags)) for spec in specs),
        "send less metadata": 2 * sum(len(msgspec.json.encode(spec.meta)) for spec in specs),
    }
    return max(sizes, key=sizes.__getitem__)
