"""The replicated state machine: ``apply`` one command after the other, read in between.

Deterministic and total: the same commands with the same log entries give the same state, results and groups on every
node; whatever the bytes are, ``apply`` answers with a value. It knows no clock and no chance: both are in the commands.
"""

from __future__ import annotations

from collections.abc import Callable, Collection, Iterable, Iterator, Mapping, Sequence
from itertools import chain, islice
from types import MappingProxyType
from typing import Any, Final

import msgspec

from discovery import command as commands
from discovery import limits
from discovery.command import Command, Failure, Idempotency, LeaseEffect, Meta, Result
from discovery.core import feature_levels
from discovery.model import Event, Group, InstanceRecord, KeyRecord, Lease, ServiceRecord, Token
from discovery.store import replica
from discovery.store.apply import batch as batches
from discovery.store.apply import catalog as registrations
from discovery.store.apply import check_results, kv, quotas, tokens
from discovery.store.apply import leases as grants
from discovery.store.apply import restore as staging
from discovery.store.apply.context import ApplyContext
from discovery.store.snapshot import reader
from discovery.store.snapshot.writer import Snapshot
from discovery.store.tables.brakes import policy_of
from discovery.store.tables.idempotency import is_essential, is_read_only
from discovery.store.tables.leases import LeaseRecord
from discovery.store.tables.state import Tables

_HANDLERS: Final[dict[type, Callable[[ApplyContext, Any], Result]]] = {
    commands.Register: registrations.register,
    commands.Deregister: registrations.deregister,
    commands.Guarded: registrations.guarded,
    commands.Batch: batches.apply,
    commands.SetStatus: registrations.set_status,
    commands.ReportChecks: check_results.report_checks,
    commands.SetService: registrations.set_service,
    commands.DeleteService: registrations.delete_service,
    commands.Grant: grants.grant,
    commands.Revoke: grants.revoke,
    commands.Evict: grants.evict,
    commands.Unbrake: grants.unbrake,
    commands.Checkpoint: grants.checkpoint,
    commands.StartHistory: grants.start_history,
    commands.Put: kv.put,
    commands.Delete: kv.delete,
    commands.Txn: kv.txn,
    commands.Stage: staging.stage,
    commands.Switch: staging.switch,
    commands.Unstage: staging.unstage,
    commands.PutToken: tokens.put,
    commands.DropToken: tokens.drop,
}
_NO_INSTANCES: Final[Mapping[str, InstanceRecord]] = MappingProxyType({})


class Outcome(msgspec.Struct, frozen=True, gc=False):
    """What a command came to.

    Args:
        result: for the one who asked. Leases in it come without what hangs on them.
        group: the changes of the new revision, for followers; ``None`` when the revision did not move.
        leases: for the leader's clocks, in order.
    """

    result: Result
    group: Group | None = None
    leases: tuple[LeaseEffect, ...] = ()


class Totals(msgspec.Struct, frozen=True, gc=False):
    """How much a state holds.

    Args:
        services: those that have settings, instances or both.
        key_bytes: of keys (in characters) and values together.
    """

    instances: int
    services: int
    keys: int
    key_bytes: int
    leases: int


class Store:
    """The registry's state. Not thread-safe; only what :meth:`snapshot` returns may go to another thread.

    Records, groups and events are immutable; mappings are live views, valid until the next ``apply``.
    """

    __slots__ = ("__weakref__", "_tables")

    def __init__(self, tables: Tables | None = None) -> None:
        self._tables = Tables() if tables is None else tables

    @property
    def history(self) -> str:
        """Id of the history that the revisions belong to; empty until the cluster is founded."""
        return self._tables.history

    @property
    def restored(self) -> bool:
        """Whether the history started with a restore."""
        return self._tables.base > 0

    @property
    def revision(self) -> int:
        """Number of commands that changed something followers see."""
        return self._tables.revision

    @property
    def serial(self) -> int:
        """Number of commands that changed what DNS may answer (the SOA serial, modulo 2**32)."""
        return self._tables.serial

    @property
    def time_ms(self) -> int:
        """Log time: Unix ms, never falling."""
        return self._tables.time_ms

    @property
    def floor(self) -> int:
        """The compaction floor: changes after this revision are in the log."""
        return self._tables.log.floor

    def apply(self, command: bytes, meta: Meta) -> Outcome:
        """Apply one command of the log. Never raises; a :class:`Failure` as result has changed nothing.

        (A refusal given to a request with an Idempotency-Key is remembered under that key, as any answer is.)
        """
        if len(command) > limits.COMMAND_BYTES_MAX:
            rule = f"must be at most {limits.COMMAND_BYTES_MAX} bytes"
            return Outcome(Failure("too_large", f"the command {rule}: split it", "command", rule))
        envelope = commands.decode(command)
        if isinstance(envelope, Failure):
            return Outcome(envelope)
        if (needed := commands.level_of(envelope.command)) > meta.level:
            # As a version without this kind would: nothing at all, not even the log time moves.
            return Outcome(Failure("invalid_input", f"needs feature level {needed}, the cluster is at {meta.level}"))
        now_ms = max(self._tables.time_ms, meta.time_ms)
        work = ApplyContext(self._tables, meta.term, now_ms, envelope.actor, meta.level)
        request = envelope.idempotency
        if request is None or (meta.level >= feature_levels.EXACT and is_read_only(envelope.command)):
            return self._execute(work, envelope.command)
        return self._execute_once(work, envelope.command, request)

    def _execute(self, work: ApplyContext, command: Command) -> Outcome:
        result = _HANDLERS[type(command)](work, command)
        if isinstance(result, Failure):
            return Outcome(result)
        self._tables = work.tables
        self._tables.time_ms = work.time_ms
        staging.drop_stale(self._tables)
        return Outcome(result, work.finish(), tuple(work.effects))

    def _execute_once(self, work: ApplyContext, command: Command, request: Idempotency) -> Outcome:
        dedup = self._tables.idempotency
        self._tables.time_ms = work.time_ms
        known = dedup.find(request, work.time_ms, work.level)
        if known is not None:
            return Outcome(known)
        if refusal := dedup.refusal(command, work.owner, work.level):
            if work.level < feature_levels.QUOTAS or not is_essential(command, self._tables.catalog):
                return Outcome(refusal)
            if not dedup.has_reserve(work.owner):
                return self._execute(work, command)
        outcome = self._execute(work, command)
        if not (isinstance(outcome.result, Failure) and outcome.result.code == "overloaded"):
            self._tables.idempotency.store(request, work.time_ms, outcome.result, work.owner)
        return outcome

    def refusal(self, batch: commands.Batch, actor: str, level: int) -> Failure | None:
        """Check a batch against this state without applying it; return the reason it would fail, if any."""
        return batches.refusal(ApplyContext(self._tables, 0, self.time_ms, actor, level), batch)

    # Without commands, on an edge

    def follow(self, groups: Iterable[Group], told: replica.SideData) -> list[Group]:
        """Apply the next groups of another state of this history; the same as they are kept here.

        Raises:
            CorruptData: a group is missing, or does not fit. Then this state must not be used any more.
        """
        return replica.follow(self._tables, groups, told)

    def beside(self, groups: Sequence[Group]) -> replica.SideData:
        """What who follows must be told with the groups."""
        return replica.side_data(self._tables, groups)

    def follow_tokens(self, tokens: Iterable[Token]) -> None:
        """These are the tokens, and no others."""
        self._tables.tokens = {token.name: token for token in tokens}

    # Reads of the catalogue

    def instance(self, namespace: str, service: str, instance_id: str) -> InstanceRecord | None:
        """The instance, or ``None``."""
        return self._tables.catalog.instance(namespace, service, instance_id)

    def records(self, names: Sequence[tuple[str, str, str, Any]]) -> list[InstanceRecord | None]:
        """:meth:`instance` of many, named by the first three of each."""
        return self._tables.catalog.records(names)

    def instances(self, namespace: str, service: str) -> Mapping[str, InstanceRecord]:
        """The service's instances by id, in no particular order; a live view."""
        state = self._tables.catalog.find(namespace, service)
        return _NO_INSTANCES if state is None else MappingProxyType(state.instances)

    def instance_ids(self, namespace: str, service: str) -> list[str]:
        """Ids of the service's instances, sorted. The list is shared: read it only."""
        return self._tables.catalog.instance_ids(namespace, service)

    def service(self, namespace: str, service: str) -> ServiceRecord | None:
        """The service's settings, or ``None``."""
        state = self._tables.catalog.find(namespace, service)
        return None if state is None else state.record

    def services(self, namespace: str) -> list[str]:
        """Names of the namespace's services with settings or instances, sorted. The list is shared: read it only."""
        return self._tables.catalog.service_names(namespace)

    def namespaces(self) -> list[str]:
        """Names of the namespaces that have services, sorted."""
        return sorted(self._tables.catalog.namespaces)

    def counts(self, namespace: str, service: str) -> tuple[int, int]:
        """How many instances the service has, and how many of them are ready."""
        state = self._tables.catalog.find(namespace, service)
        return (0, 0) if state is None else (len(state.instances), state.ready)

    def all_instances(self) -> Iterator[InstanceRecord]:
        """Every instance, in no particular order; a list of 100,000 takes a few ms."""
        return chain.from_iterable(state.instances.values() for state in self._tables.catalog.all_services())

    def all_services(self) -> Iterator[ServiceRecord]:
        """The settings of every service that has some, in no particular order."""
        return (state.record for state in self._tables.catalog.all_services() if state.record is not None)

    # Reads of keys and leases

    def key(self, key: str) -> KeyRecord | None:
        """The key's record, or ``None``."""
        return self._tables.keys.records.get(key)

    def keys(self, prefix: str, after: str | None = None, limit: int | None = None) -> list[tuple[str, KeyRecord]]:
        """Keys that begin with ``prefix``, sorted, with their records: the first ``limit`` greater than ``after``.

        It costs what it returns, however many keys there are.
        """
        records = self._tables.keys.records
        return [(key, records[key]) for key in islice(self._tables.keys.with_prefix(prefix, after), limit)]

    def all_keys(self) -> Iterable[tuple[str, KeyRecord]]:
        """Every key with its record, in no particular order; a list of 100,000 takes a few ms. A live view."""
        return self._tables.keys.records.items()

    def lease(self, lease_id: int) -> Lease | None:
        """The lease with all that hangs on it, sorted; or ``None``."""
        return self._tables.leases.full(lease_id) if lease_id in self._tables.leases.records else None

    def brief_lease(self, lease_id: int) -> Lease | None:
        """The lease without what hangs on it, in O(1); or ``None``."""
        return self._tables.leases.brief(lease_id) if lease_id in self._tables.leases.records else None

    def is_restored_lease(self, lease_id: int) -> bool:
        """Return whether the lease came from a restore and no registration has used it since."""
        lease = self._tables.leases.records.get(lease_id)
        return lease is not None and 0 < self._tables.base == lease.version

    def lease_weight(self, lease_id: int) -> int:
        """How many instances and keys hang on the lease, in O(1); 0 when there is none."""
        return self._tables.leases.count(lease_id) if lease_id in self._tables.leases.records else 0

    def leases(self) -> Iterable[Lease]:
        """Every lease, without what hangs on it."""
        return self._tables.leases.all()

    def lease_terms(self) -> Mapping[int, LeaseRecord]:
        """TTL, version and checkpoint of every lease by its id; a live view."""
        return MappingProxyType(self._tables.leases.records)

    def braked(self, namespace: str, service: str) -> int:
        """How many leases of the service have expired and are held back by its brake."""
        brake = self._tables.brakes.services.get((namespace, service))
        return 0 if brake is None else len(brake.held)

    def brake_timeout_ms(self, namespace: str, service: str) -> int | None:
        """Return how long the service's brake holds, or ``None`` if it has no brake."""
        policy = policy_of(self._tables.catalog, (namespace, service), feature_levels.LEVEL)
        return None if policy is None else policy.timeout_ms

    def braked_leases(self) -> Collection[int]:
        """All leases that are held back; a live view."""
        return self._tables.brakes.leases.keys()

    def unbraked_leases(self) -> list[int]:
        """Leases that are held back though their service could do without them by now."""
        return list(self._tables.brakes.releasable(self._tables.catalog, self._tables.leases.records, self.time_ms))

    # Tokens

    def token(self, name: str) -> Token | None:
        """The token of that name, or ``None``."""
        return self._tables.tokens.get(name)

    @property
    def token_table(self) -> Mapping[str, Token]:
        """Every token by name; another object once any has changed."""
        return self._tables.tokens

    def tokens(self) -> list[Token]:
        """Every token, by name."""
        return [self._tables.tokens[name] for name in sorted(self._tables.tokens)]

    # Following

    def changes_since(self, revision: int) -> list[Group]:
        """The groups of all revisions after ``revision``, oldest first.

        Raises:
            Compacted: they are no longer all in the log.
            Unavailable: this node has not reached ``revision``.
        """
        return self._tables.log.since(revision)

    def events(self, since: int | None = None, namespace: str | None = None, service: str | None = None) -> list[Event]:
        """The last events, oldest first: after revision ``since``, of a namespace, of a service (``None``: of all).

        Raises:
            Compacted: events after ``since`` have been dropped.
        """
        return self._tables.events.find(since, namespace, service)

    def index_of_instance(self, namespace: str, service: str, instance_id: str) -> int:
        """Revision of the instance's last change, deletion included, or the floor."""
        return self._index(namespace, service, instance_id)

    def index_of_service(self, namespace: str, service: str) -> int:
        """Revision of the last change of the service's settings or instances, or the floor."""
        return self._index(namespace, service)

    def index_of_namespace(self, namespace: str) -> int:
        """Revision of the last change of any service of the namespace, or the floor."""
        return self._index(namespace)

    def _index(self, *thing: str) -> int:
        return max(self._tables.catalog.index(self.floor, *thing), self._tables.base)

    def index_of_catalog(self) -> int:
        """Revision of the last change of any service."""
        return self._tables.catalog.changed

    def index_of_key(self, key: str) -> int:
        """Revision of the key's last change, deletion included, or the floor."""
        return max(self._tables.keys.index(key, self.floor), self._tables.base)

    def index_of_prefix(self, prefix: str) -> int:
        """Revision of the last change of any key with the prefix, or the floor when that is later."""
        return self._tables.keys.prefix_index(prefix, self.floor)

    # The whole

    def usage(self, now_ms: int, level: int) -> list[quotas.Usage]:
        """Return the usage of every quota at Unix time ``now_ms``, under the feature level in force."""
        return quotas.usage(self._tables, max(now_ms, self.time_ms), level)

    def totals(self) -> Totals:
        """How much there is of everything, in O(1)."""
        tables = self._tables
        catalog, keys = tables.catalog, tables.keys
        return Totals(catalog.instances, catalog.services, len(keys.records), keys.bytes, len(tables.leases.records))

    def occupied(self) -> Failure | None:
        """Why no backup can be restored into this state, or ``None``: it is empty."""
        return staging.occupied(self._tables)

    def snapshot(self) -> Snapshot:
        """An immutable copy, made in a few ms for 100,000 instances; its chunks may be produced in another thread."""
        return Snapshot(self._tables)

    @classmethod
    def load(cls, chunks: Iterable[bytes]) -> Store:
        """The state of a snapshot.

        Raises:
            CorruptData: the snapshot is of another format, incomplete or contradicts itself.
        """
        return cls(reader.load(chunks))

    def digest(self) -> str:
        """Equal for equal states only (SHA-256, hexadecimal). Slow: for tests and drills."""
        return self.snapshot().digest()
