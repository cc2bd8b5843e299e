"""The replicated state machine, which applies commands in order and serves reads between them.

``apply`` is deterministic: the same log gives the same state, results and changes on every node. It is also total: it
returns a result for any input. It uses no clock or randomness; commands carry both.

An *edge* is a host outside Raft, whose store follows a node's change sets instead of applying commands.
The eviction *brake* keeps expired leases while their service would fall below ``min_healthy``.
Failure texts are replicated state and must not change; :mod:`.failure_text` rewords them for users.
"""

from collections import Counter
from collections.abc import Callable, Collection, Iterable, Iterator, Mapping, Sequence
from itertools import chain, islice
from types import MappingProxyType
from typing import Any, Final

import msgspec

from discovery.base import command as commands
from discovery.base import feature_levels, limits
from discovery.base.command import Command, Failure, Idempotency, LeaseEffect, Meta, Result
from discovery.base.holders import Holders
from discovery.base.model import (
    Change,
    ChangeSet,
    Event,
    Instance,
    InstanceRecord,
    KeyRecord,
    Lease,
    Policy,
    ServiceRecord,
    Token,
)
from discovery.base.naming.sites import is_mirror
from discovery.base.naming.zones import AliasIndex
from discovery.base.traffic.holds import DRAINS, Absence, Intent
from discovery.base.traffic.selection import sets_aside
from discovery.cluster.store import replica
from discovery.cluster.store.apply import (
    audit,
    catalog,
    check_results,
    drains,
    holders,
    holds,
    intents,
    kv,
    leases,
    marks,
    quotas,
    restore,
    tokens,
)
from discovery.cluster.store.apply import batch as batches
from discovery.cluster.store.apply.context import ApplyContext
from discovery.cluster.store.layered import add_layer, layered
from discovery.cluster.store.snapshot import reader
from discovery.cluster.store.snapshot.writer import Snapshot
from discovery.cluster.store.tables.agent_records import lease_agent
from discovery.cluster.store.tables.audit import AuditTrail
from discovery.cluster.store.tables.brakes import policy_of
from discovery.cluster.store.tables.catalog import ServiceState
from discovery.cluster.store.tables.departures import Cause
from discovery.cluster.store.tables.drains import Drain
from discovery.cluster.store.tables.idempotency import is_essential, is_read_only
from discovery.cluster.store.tables.instance_index import Names
from discovery.cluster.store.tables.leases import LeaseRecord
from discovery.cluster.store.tables.lineage import Lineage
from discovery.cluster.store.tables.losses import Crashes, Loss
from discovery.cluster.store.tables.rivals import Rivals
from discovery.cluster.store.tables.state import Tables


def _note(ctx: ApplyContext, note: commands.Note) -> Result:
    ctx.audit(note.kind, note.action, note.name, note.detail)
    return ctx.written()


def _notes(ctx: ApplyContext, notes: commands.Notes) -> Result:
    for actor, note in notes.records:
        ctx.tables.audit.add(ctx.wall_ms, actor, note.kind, note.action, note.name, note.detail)
    return ctx.written()


_HANDLERS: Final[dict[type, Callable[[ApplyContext, Any], Result]]] = {
    commands.Register: catalog.register,
    commands.Deregister: catalog.deregister,
    commands.Guarded: catalog.guarded,
    commands.Batch: batches.apply,
    commands.SetStatus: catalog.set_status,
    commands.SetHold: holds.set_hold,
    commands.SetHostMaintenance: holds.set_host_maintenance,
    commands.ExpectReturn: holds.expect_return,
    commands.NoteRival: holders.note_rival,
    commands.MarkHost: marks.mark_host,
    commands.MarkPorts: marks.mark_ports,
    commands.ReportChecks: check_results.report_checks,
    commands.Relocate: catalog.relocate,
    commands.SetService: catalog.set_service,
    commands.DeleteService: catalog.delete_service,
    commands.Dismiss: catalog.dismiss,
    commands.Grant: leases.grant,
    commands.Revoke: leases.revoke,
    commands.Evict: leases.evict,
    commands.Unbrake: leases.unbrake,
    commands.Checkpoint: leases.checkpoint,
    commands.StartHistory: leases.start_history,
    commands.Put: kv.put,
    commands.Delete: kv.delete,
    commands.Txn: kv.txn,
    commands.Stage: restore.stage,
    commands.Switch: restore.switch,
    commands.Unstage: restore.unstage,
    commands.PutToken: tokens.put,
    commands.ReplaceToken: tokens.replace,
    commands.DropToken: tokens.drop,
    commands.Note: _note,
    commands.Notes: _notes,
}
_HANDLERS_BEFORE_HOLDS: Final = _HANDLERS | drains.HANDLERS
_NO_INSTANCES: Final[Mapping[str, InstanceRecord]] = MappingProxyType({})


class Outcome(msgspec.Struct, frozen=True, gc=False):
    """The outcome of applying a command.

    Args:
        result: the result for the client. Leases in it omit their attachments.
        group: the changes of the new revision, or ``None`` if the revision did not advance.
        leases: the effects on the leader's lease clocks, in order.
    """

    result: Result
    group: ChangeSet | None = None
    leases: tuple[LeaseEffect, ...] = ()


class Totals(msgspec.Struct, frozen=True, gc=False):
    """The size of a state.

    Args:
        services: services with settings, instances or both.
        key_bytes: total size of keys (in characters) and values.
    """

    instances: int
    services: int
    keys: int
    key_bytes: int
    leases: int


class Store:
    """The registry's state. Not thread-safe; only what :meth:`snapshot` returns may go to another thread.

    Records, change sets and events are immutable; mappings are live views, valid until the next ``apply``.

    Attributes:
        last_command: the latest command that succeeded, for the listeners of its changes. It is not part of the state.
    """

    __slots__ = ("__weakref__", "_tables", "last_command")

    def __init__(self, tables: Tables | None = None) -> None:
        self._tables = Tables() if tables is None else tables
        self.last_command: Command | None = None

    @property
    def history(self) -> str:
        """ID of this sequence of revisions. It is empty until the cluster is bootstrapped; a restore replaces it."""
        return self._tables.history

    @property
    def restored(self) -> bool:
        """Whether the history started with a restore."""
        return self._tables.base > 0

    @property
    def base(self) -> int:
        """The first revision of a restored or recovered history, or 0. Records up to it predate that history."""
        return self._tables.base

    def has_lost(self, revision: int) -> bool:
        """Return whether this history began without a revision of the previous one.

        That happens in a rebuild and in a recovery. A running cluster has seen every revision before its restore.
        """
        return self.restored and revision > self._tables.base - restore.STEP

    @property
    def revision(self) -> int:
        """Number of commands that made a change visible to watchers."""
        return self._tables.revision

    @property
    def serial(self) -> int:
        """Number of commands that changed DNS data. Modulo 2**32, this is the SOA serial."""
        return self._tables.serial

    @property
    def time_ms(self) -> int:
        """Log time in Unix ms. It never decreases."""
        return self._tables.time_ms

    def last_write_ms(self) -> int:
        """Return when the state last changed, in Unix ms. Log time alone would be too early after a long stop."""
        dates = [event.time_ms for event in self.events()] + [record.time_ms for record in self.audit.records()]
        return max([self.time_ms, *dates])

    @property
    def floor(self) -> int:
        """The compaction floor. The change log holds all changes after this revision."""
        return self._tables.log.floor

    def apply(self, command: bytes, meta: Meta) -> Outcome:
        """Apply one command from the log. Never raises; a :class:`Failure` result means that nothing changed.

        If the request has an Idempotency-Key, a failure is stored under that key like any other result.
        """
        if len(command) > limits.COMMAND_BYTES_MAX:
            rule = f"must be at most {limits.COMMAND_BYTES_MAX} bytes"
            return Outcome(Failure("too_large", f"the command {rule}: split it", "command", rule))
        envelope = commands.decode(command)
        if isinstance(envelope, Failure):
            return Outcome(envelope)
        needed = commands.format_level(envelope.command, meta.level)
        if needed > meta.level:
            # Behave like a version that does not know this command: change nothing, not even the log time.
            return Outcome(Failure("invalid_input", f"needs feature level {needed}, the cluster is at {meta.level}"))

        now_ms = max(self._tables.time_ms, meta.time_ms)
        ctx = ApplyContext(self._tables, meta.term, now_ms, envelope.actor, meta.level, meta.wall_ms)
        request = envelope.idempotency
        # From feature level 6 (EXACT), read-only transactions bypass the idempotency table.
        if request is None or (meta.level >= feature_levels.EXACT and is_read_only(envelope.command)):
            return self._execute(ctx, envelope.command)
        return self._execute_once(ctx, envelope.command, request)

    def _execute(self, ctx: ApplyContext, command: Command) -> Outcome:
        """Run the command's handler and, unless it fails, publish its changes as one revision."""
        tokens_before = self._tables.tokens
        ctx.by_operator = type(command) is commands.SetStatus and not command.holder
        handlers = _HANDLERS if ctx.level >= feature_levels.HOLDS else _HANDLERS_BEFORE_HOLDS
        result = handlers[type(command)](ctx, command)
        if isinstance(result, Failure):
            return Outcome(result)

        if self._tables.tokens is not tokens_before:
            for entry in audit.tokens(tokens_before, self._tables.tokens, ctx.wall_ms, ctx.level):
                ctx.audit(*entry)
        self._tables = ctx.tables  # a restore replaces them
        self.last_command = command
        self._tables.time_ms = ctx.time_ms
        restore.drop_stale(self._tables)
        if not self._tables.lineage.origins and self._tables.history and ctx.level >= feature_levels.LINEAGE:
            self._tables.migrate_lineage()
        return Outcome(result, ctx.finish(), tuple(ctx.effects))

    def _execute_once(self, ctx: ApplyContext, command: Command, request: Idempotency) -> Outcome:
        """Return the result that is stored under the idempotency key, or run the command and store its result."""
        table = self._tables.idempotency
        self._tables.time_ms = ctx.time_ms
        stored = table.find(request, ctx.time_ms, ctx.level)
        if stored is not None:
            return Outcome(stored)

        if refusal := table.refusal(command, request.key, ctx.owner, ctx.level):
            if ctx.level < feature_levels.QUOTAS or not is_essential(command, self._tables.catalog):
                return Outcome(refusal)
            if not table.has_reserve(ctx.owner):  # an essential command runs even if its result cannot be stored
                return self._execute(ctx, command)

        outcome = self._execute(ctx, command)
        is_temporary_failure = isinstance(outcome.result, Failure) and outcome.result.code == "overloaded"
        if not is_temporary_failure:
            self._tables.idempotency.store(request, ctx.time_ms, outcome.result, ctx.owner)
        return outcome

    def refusal(self, batch: commands.Batch, actor: str, level: int) -> Failure | None:
        """Check a batch against this state without applying it; return the reason it would fail, if any."""
        level = max(level, feature_levels.FLOOR)  # no write is applied below it
        return batches.refusal(ApplyContext(self._tables, 0, self.time_ms, actor, level), batch)

    # Replication to an edge

    def follow(self, groups: Iterable[ChangeSet], told: replica.SideData) -> list[ChangeSet]:
        """Apply the next change sets from a node with the same history, and return them as stored here.

        Args:
            told: the side data that :meth:`beside` returned for these change sets.

        Raises:
            CorruptData: a change set is missing or does not match this state. The state must then be discarded.
        """
        return replica.follow(self._tables, groups, told)

    def beside(self, groups: Sequence[ChangeSet]) -> replica.SideData:
        """Return the *side data* of ``groups``: their events, the TTLs of their leases, and the braked leases.

        A change set holds only the changed records, so a node sends this beside it to an edge (see :meth:`follow`).
        """
        return replica.side_data(self._tables, groups)

    def follow_tokens(self, tokens: Iterable[Token]) -> None:
        """Replace all tokens."""
        self._tables.tokens = {token.name: token for token in tokens}

    def layered(self, changes: Sequence[Change], ttls_ms: Mapping[int, int]) -> Store:
        """Return a read-only state with other instances and keys, as described in :mod:`.layered`."""
        store = Store(layered(self._tables))
        store.add_layer(self, changes, ttls_ms)
        return store

    def add_layer(self, original: Store, changes: Sequence[Change], ttls_ms: Mapping[int, int]) -> None:
        """Add changes to a result of ``original.layered``, while both are at the same revision."""
        add_layer(self._tables, original._tables, changes, ttls_ms)

    # Catalog reads

    def instance(self, namespace: str, service: str, instance_id: str) -> InstanceRecord | None:
        """Return an instance, or ``None``."""
        return self._tables.catalog.instance(namespace, service, instance_id)

    def records(self, names: Sequence[tuple[str, str, str, Any]]) -> list[InstanceRecord | None]:
        """Look up many instances. The first three fields of each tuple name the instance."""
        return self._tables.catalog.records(names)

    def holders(self, record: InstanceRecord) -> Holders:
        """Return an instance with the processes that have claimed its ID. Edges do not have its rivals."""
        return self._tables.holders(record)

    @property
    def rivals(self) -> Rivals:
        """The rivals of all instances. The table is live and must not be modified. Edges do not have this."""
        return self._tables.rivals

    def instances(self, namespace: str, service: str) -> Mapping[str, InstanceRecord]:
        """Return a live view of the service's instances by ID, in no particular order."""
        state = self._tables.catalog.find(namespace, service)
        return _NO_INSTANCES if state is None else MappingProxyType(state.instances)

    def instance_ids(self, namespace: str, service: str) -> list[str]:
        """Return the service's sorted instance IDs. The list is shared and must not be modified."""
        return self._tables.catalog.instance_ids(namespace, service)

    def local_instances(self, agent: str) -> list[InstanceRecord]:
        """Return the instances that fail with an agent, sorted by namespace, service and ID."""
        table = self._tables.catalog
        return [record for names in sorted(table.local.get(agent, ())) if (record := table.instance(*names))]

    def host_instances(self, host: str) -> list[InstanceRecord]:
        """Return the instances that an agent's marks apply to, sorted by namespace, service and ID."""
        return self._tables.catalog.on_host(host)

    def names_at(self, *places: str) -> set[Names]:
        """Return the instances that have one of these addresses or lower-case host names.

        A :meth:`layered` state also returns those that it has moved or removed, so check each record.
        """
        return self._tables.catalog.names_at(*places)

    def instances_at(self, *places: str) -> list[InstanceRecord]:
        """Return the records of :meth:`names_at`, sorted by namespace, service and ID."""
        return self._tables.catalog.instances_at(*places)

    def names_with_meta(self, pair: tuple[str, str]) -> set[Names]:
        """Return the instances with a metadata pair, as :meth:`names_at` does. The key must be in ``INDEXED_META``."""
        return self._tables.catalog.by_term.find(pair)

    @property
    def impaired(self) -> Collection[Names]:
        """A live view of the instances that are not ready, have a warning or are suspect."""
        return self._tables.catalog.impaired

    @property
    def suspect_hosts(self) -> Mapping[str, int]:
        """A live view of the marked hosts, each with the Unix ms at which it was marked."""
        return self._tables.keys.suspect_hosts

    @property
    def suspects(self) -> Collection[tuple[str, str, str]]:
        """A live view of the namespace, service and ID of each instance that has a mark."""
        return self._tables.catalog.suspects

    @property
    def weightless(self) -> Collection[tuple[str, str]]:
        """A live view of the namespace and name of each service that has an instance with weight 0."""
        return self._tables.catalog.weightless

    def policy(self, namespace: str, service: str) -> Policy | None:
        """Return the selection policy of a service, if it has one."""
        record = self.service(namespace, service)
        return None if record is None else record.spec.policy

    def may_have_idle(self, namespace: str, service: str) -> bool:
        """Return whether a share, a priority or a weight can keep traffic from an instance of a service."""
        return (namespace, service) in self.weightless or sets_aside(self.policy(namespace, service))

    def min_healthy_ppm(self, namespace: str, service: str) -> int:
        """Return the ``min_healthy`` of a service, or else the cluster's default, or 0."""
        policy = policy_of(self._tables.catalog, (namespace, service), feature_levels.LEVEL)
        return 0 if policy is None else policy.min_healthy_ppm

    def departure_since(self, spec: Instance, revision: int, *, only_unseen: bool = False) -> Cause | None:
        """Return how an instance departed after a revision. Edges do not have this."""
        return self._tables.departures.cause(spec, revision, revision, only_unseen=only_unseen)

    def departure(self, spec: Instance, created: int = 0) -> Cause | None:
        """Return how a removed instance departed, unless it was ``created`` later. Edges do not have this."""
        return self._tables.departures.cause(spec, created, self.base)

    def drain(self, spec: Instance) -> Drain | None:
        """Return an operator's status that was set below feature level 14. Edges do not have this."""
        return self._tables.drains.get((spec.namespace, spec.service, spec.id))

    def intent(self, namespace: str, service: str, instance_id: str) -> Intent:
        """Return what operators want for an instance, which need not be registered."""
        return intents.find(self._tables, (namespace, service, instance_id)).at(self._tables.time_ms)

    def absence(self, namespace: str, service: str, instance_id: str) -> Absence | None:
        """Return the record of a removed instance whose drains or crash depend on which process returns."""
        intent = self.intent(namespace, service, instance_id)
        if intent.absence and not set(intent.holds).isdisjoint(DRAINS):
            return intent.absence
        lost = self._tables.losses.instances.get(((namespace, service), instance_id))
        return None if lost is None else lost.absence

    def held_instances(self) -> list[tuple[str, str, str]]:
        """Return the sorted names of the instances that may have an :meth:`intent`."""
        return intents.held_instances(self._tables)

    @property
    def held_hosts(self) -> Mapping[str, Intent]:
        """A live view of the hosts in maintenance, by name in lower case."""
        return self._tables.keys.holds.hosts

    def served(self, spec: Instance) -> Instance:
        """Return an instance as it would be served under the present holds and its service's active host."""
        return self._tables.serve(spec, self.intent(spec.namespace, spec.service, spec.id))

    def service(self, namespace: str, service: str) -> ServiceRecord | None:
        """Return the service's settings, or ``None``."""
        state = self._tables.catalog.find(namespace, service)
        return None if state is None else state.record

    @property
    def aliases(self) -> AliasIndex:
        """The index of all aliases. It is live and must not be modified."""
        return self._tables.catalog.aliases

    def services(self, namespace: str) -> list[str]:
        """Return the namespace's sorted service names. The list is shared and must not be modified."""
        return self._tables.catalog.service_names(namespace)

    def namespaces(self) -> list[str]:
        """Return the sorted names of the namespaces that have services."""
        return sorted(self._tables.catalog.namespaces)

    def sites(self, namespace: str) -> list[str]:
        """Return the sorted sites that have a mirror of a local namespace."""
        return list(self._tables.catalog.mirrors.get(namespace, ()))

    def service_sites(self, namespace: str, service: str) -> list[str]:
        """Return the sorted sites that have mirrored instances of a service in a local namespace."""
        mirrors = self._tables.catalog.mirrors.get(namespace, {})
        return [site for site, mirror in mirrors.items() if service in mirror.services]

    def all_sites(self) -> list[str]:
        """Return the sorted sites that have a mirror of any namespace."""
        return sorted(set().union(*self._tables.catalog.mirrors.values()))

    def mirrored_counts(self) -> Counter[str]:
        """Return the number of instances in the mirror namespaces of each site, in O(mirrored services)."""
        counts: Counter[str] = Counter()
        for mirrors in self._tables.catalog.mirrors.values():
            for site, mirror in mirrors.items():
                counts[site] += sum([len(state.instances) for state in mirror.services.values()])
        return counts

    @property
    def mirrored_nodes(self) -> Mapping[str, Mapping[tuple[str, str], Instance]]:
        """A live view of the mirrored instances in Consul's namespace: by node, and then by service and ID."""
        return self._tables.catalog.mirrored_nodes

    @property
    def stale_sites(self) -> frozenset[str]:
        """The sites that their sync cannot reach."""
        return self._tables.keys.stale_sites

    def counts(self, namespace: str, service: str) -> tuple[int, int]:
        """Return the service's total and ready instance counts."""
        state = self._tables.catalog.find(namespace, service)
        return (0, 0) if state is None else (len(state.instances), state.ready)

    def all_instances(self) -> Iterator[InstanceRecord]:
        """Iterate over all instances in no particular order. Listing 100,000 takes a few ms."""
        return chain.from_iterable(state.instances.values() for state in self._tables.catalog.all_services())

    def all_services(self) -> Iterator[ServiceRecord]:
        """Iterate over all service settings in no particular order."""
        return (record for names in self._tables.catalog.configured if (record := self.service(*names)))

    @property
    def services_with_callers(self) -> Collection[tuple[str, str]]:
        """A live view of the namespace and name of each service that has ``allow_from``."""
        return self._tables.catalog.with_callers

    @property
    def active_hosts(self) -> Mapping[tuple[str, str], str]:
        """A live view of the ``active_host`` of each service that has one, by namespace and name."""
        return self._tables.catalog.active_hosts

    def handovers(self) -> list[tuple[str, str]]:
        """Return the namespace and name of each service that is between the steps of a promotion."""
        return sorted(self._tables.catalog.handovers)

    def services_with_losses(self) -> Iterator[tuple[ServiceState, Loss | None]]:
        """Yield the services with a loss, crashes or :attr:`impaired` instances, and those that are away with a host.

        Commands may be applied between two items. The states are live and must not be modified. Edges do not have the
        losses.
        """
        table = self._tables.catalog
        losses = self._tables.losses
        impaired = {(namespace, service) for namespace, service, _ in table.impaired}
        for key in sorted(impaired.union(losses.services, losses.crashes, losses.away)):
            state = table.find(*key)
            loss = losses.services.get(key)
            if state is not None:
                yield state, loss
            elif loss is not None or key in losses.away:
                yield ServiceState(*key, None, {}), loss

    def service_states(self, namespace: str) -> list[ServiceState]:
        """Return the services of a namespace, oldest first. The states are live and must not be modified."""
        state = self._tables.catalog.namespaces.get(namespace)
        return [] if state is None else list(state.services.values())

    def populated_services(self, namespace: str) -> int:
        """Return the number of services with instances in a namespace, in O(1)."""
        state = self._tables.catalog.namespaces.get(namespace)
        return 0 if state is None else state.populated

    def crashes(self, namespace: str, service: str) -> Crashes | None:
        """Return the latest crashes of a service, which may no longer count. Edges do not have them."""
        return self._tables.losses.crashes.get((namespace, service))

    def away_with(self, namespace: str, service: str) -> tuple[str, ...]:
        """Return the hosts during whose maintenance a service's instances were removed. Edges do not have them."""
        return self._tables.losses.away.get((namespace, service), ())

    def maintenance_over(self, spec: Instance) -> list[str]:
        """Return the hosts whose maintenance covers an instance."""
        return self._tables.keys.holds.hosts_over(spec)

    # Key and lease reads

    def key(self, key: str) -> KeyRecord | None:
        """Return the key's record, or ``None``."""
        return self._tables.keys.records.get(key)

    def keys(self, prefix: str, after: str | None = None, limit: int | None = None) -> list[tuple[str, KeyRecord]]:
        """Return up to ``limit`` sorted keys that start with ``prefix`` and sort after ``after``, with their records.

        The cost depends on the size of the result, not on the total number of keys.
        """
        records = self._tables.keys.records
        return [(key, records[key]) for key in islice(self._tables.keys.with_prefix(prefix, after), limit)]

    def client_keys(self, prefix: str, after: str | None, limit: int) -> list[tuple[str, KeyRecord]]:
        """Return :meth:`keys` without the product's own keys, unless the prefix names their folder."""
        records = self._tables.keys.records
        return [(key, records[key]) for key in islice(self._tables.keys.listed(prefix, after), limit)]

    def has_deletable_key(self, prefix: str) -> bool:
        """Return whether a delete of a prefix would remove a key."""
        return any(self._tables.keys.deletable(prefix))

    def all_keys(self) -> Iterable[tuple[str, KeyRecord]]:
        """Return a live view of all keys and records, in no particular order. Listing 100,000 takes a few ms."""
        return self._tables.keys.records.items()

    def lease(self, lease_id: int) -> Lease | None:
        """Return a lease with its sorted attachments, or ``None``."""
        return self._tables.leases.full(lease_id) if lease_id in self._tables.leases.records else None

    def brief_lease(self, lease_id: int) -> Lease | None:
        """Return a lease without its attachments in O(1), or ``None``."""
        return self._tables.leases.brief(lease_id) if lease_id in self._tables.leases.records else None

    def is_restored_lease(self, lease_id: int) -> bool:
        """Return whether the lease came from a restore and no registration has used it since."""
        lease = self._tables.leases.records.get(lease_id)
        base = self._tables.base
        return lease is not None and base > 0 and lease.version == base  # a restore gives every lease that version

    def lease_weight(self, lease_id: int) -> int:
        """Return the number of instances and keys that change when a lease ends, in O(1); 0 if it does not exist."""
        lease = self._tables.leases.records.get(lease_id)
        if lease is None:
            return 0
        agent_instances = self._tables.catalog.local.get(lease_agent(lease), ())
        return self._tables.leases.count(lease_id) + len(agent_instances)

    def leases(self) -> Iterable[Lease]:
        """Return all leases, without their attachments."""
        return map(self._tables.leases.brief, self._tables.leases.records)

    def lease_terms(self) -> Mapping[int, LeaseRecord]:
        """Return a live view of each lease's TTL, version and checkpoint, by ID."""
        return MappingProxyType(self._tables.leases.records)

    def braked(self, namespace: str, service: str) -> int:
        """Return the number of expired leases that the service's brake is holding back."""
        brake = self._tables.brakes.services.get((namespace, service))
        return 0 if brake is None else len(brake.braked_at_ms)

    def brake_timeout_ms(self, namespace: str, service: str) -> int | None:
        """Return how long the service's brake holds, or ``None`` if it has no brake."""
        policy = policy_of(self._tables.catalog, (namespace, service), feature_levels.LEVEL)
        return None if policy is None else policy.timeout_ms

    def braked_leases(self) -> Collection[int]:
        """Return a live view of all braked leases."""
        return self._tables.brakes.leases.keys()

    def unbraked_leases(self) -> list[int]:
        """Return the braked leases that their services can now afford to lose."""
        return list(self._tables.brakes.releasable(self._tables.catalog, self._tables.leases.records, self.time_ms))

    # Tokens

    def token(self, name: str) -> Token | None:
        """Return the token with this name, or ``None``."""
        return self._tables.tokens.get(name)

    @property
    def token_table(self) -> Mapping[str, Token]:
        """All tokens by name. Any change replaces the mapping, so identity shows whether tokens changed."""
        return self._tables.tokens

    def tokens(self) -> list[Token]:
        """Return all tokens, sorted by name."""
        return [self._tables.tokens[name] for name in sorted(self._tables.tokens)]

    # Changes, events and indexes

    def changes_since(self, revision: int) -> list[ChangeSet]:
        """Return the change sets of all revisions after ``revision``, oldest first.

        Raises:
            Compacted: some of them are no longer in the change log.
            Unavailable: this node has not reached ``revision``.
        """
        return self._tables.log.since(revision)

    def change_set(self, revision: int) -> ChangeSet | None:
        """Return the changes of one revision, if the change log has them."""
        log = self._tables.log
        return log.change_sets[revision - log.floor - 1] if log.floor < revision <= self.revision else None

    def events(self, since: int | None = None, namespace: str | None = None, service: str | None = None) -> list[Event]:
        """Return recent events, oldest first, optionally filtered by revision, namespace and service.

        Raises:
            Compacted: events after ``since`` have been dropped.
        """
        return self._tables.events.find(since, namespace, service)

    def mark_events(self, since: int = 0) -> list[Event]:
        """Return the recent starts and ends of marks after a revision, oldest first."""
        return self._tables.mark_log.since(since)

    @property
    def audit(self) -> AuditTrail:
        """The audit trail. It is live and must not be modified. Edges do not have this."""
        return self._tables.audit

    def lineage(self) -> Lineage:
        """Return the ancestry of the history. It must not be modified. Edges do not have this."""
        return self._tables.known_lineage()

    def index_of_instance(self, namespace: str, service: str, instance_id: str) -> int:
        """Return the revision of the instance's last change or deletion, or the floor."""
        return self._index(namespace, service, instance_id)

    def index_of_service(self, namespace: str, service: str) -> int:
        """Return the revision of the last change to the service's settings or instances, or the floor."""
        state = self._tables.catalog.find(namespace, service)
        return self._index(namespace, service) if state is None else max(state.changed, self._tables.base)

    def index_of_namespace(self, namespace: str) -> int:
        """Return the revision of the last change to any service in the namespace, or the floor."""
        return self._index(namespace)

    def index_of_service_sites(self, namespace: str, service: str) -> int:
        """Return the revision of the last change to a service, to its mirrors or to the set of stale sites.

        It is at least the floor, which covers the mirrors and stale keys whose removal has been compacted. A service
        in a mirror namespace has no mirrors.
        """
        floor = self.floor
        mirrors = floor if is_mirror(namespace) else self._tables.catalog.mirrors_index(floor, namespace, service)
        return max(self._index(namespace, service), mirrors, self._tables.keys.stale_changed)

    def _index(self, *names: str) -> int:
        return max(self._tables.catalog.index(self.floor, *names), self._tables.base)

    def index_of_catalog(self) -> int:
        """Return the revision of the last change to any service."""
        return self._tables.catalog.changed

    def index_of_key(self, key: str) -> int:
        """Return the revision of the key's last change or deletion, or the floor."""
        return max(self._tables.keys.index(key, self.floor), self._tables.base)

    def index_of_prefix(self, prefix: str) -> int:
        """Return the revision of the last change to any key with the prefix, or the floor if that is later."""
        return self._tables.keys.prefix_index(prefix, self.floor)

    # Totals and snapshots

    def usage(self, now_ms: int, level: int) -> list[quotas.Usage]:
        """Return the usage of every quota at Unix time ``now_ms``, under the feature level in force."""
        return quotas.usage(self._tables, max(now_ms, self.time_ms), level)

    def totals(self) -> Totals:
        """Return the size of the state in O(1)."""
        tables = self._tables
        return Totals(
            instances=tables.catalog.instances,
            services=tables.catalog.services,
            keys=len(tables.keys.records),
            key_bytes=tables.keys.bytes,
            leases=len(tables.leases.records),
        )

    def occupied(self) -> Failure | None:
        """Return the failure that an unforced restore would get, or ``None`` if the state is empty."""
        return restore.occupied(self._tables)

    def snapshot(self) -> Snapshot:
        """Take an immutable copy, in a few ms for 100,000 instances. Another thread may serialize it."""
        return Snapshot(self._tables)

    @classmethod
    def load(cls, chunks: Iterable[bytes], running: Store | None = None) -> Store:
        """Build a store from a snapshot. It shares equal instances with ``running``, the store that it will replace.

        Raises:
            CorruptData: the snapshot has an unsupported format, or is incomplete or inconsistent.
        """
        return cls(reader.load(chunks, None if running is None else running._tables.catalog))

    def digest(self) -> str:
        """Return a hex SHA-256 that is equal only for equal states. Slow; meant for tests and drills."""
        return self.snapshot().digest()
