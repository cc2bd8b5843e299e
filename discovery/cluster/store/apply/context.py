"""The context in which one command is applied, and the common failures.

A handler validates everything before its first change and cannot fail afterward. This makes ``apply`` atomic without
rollback.

Terms:

- The eviction *brake* keeps an expired lease while its service would fall below ``min_healthy``. To *unbrake* a lease
  is to make it a normal lease again. In the brake methods, ``key`` is (namespace, service).
- The *ledger* records which token each record is charged to, for quotas.
- A :class:`ChangeSet` is all changes of one revision.
- ``level >= feature_levels.X`` enables a rule only when all members run a version that has it.

Failure texts are replicated state and must not change; :mod:`discovery.cluster.store.failure_text` rewords them for
users.
"""

from typing import Final

import msgspec

from discovery.base import feature_levels, holders, limits
from discovery.base.access import actors
from discovery.base.command import AuditKind, Failure, LeaseEffect, Written
from discovery.base.errors import FieldError
from discovery.base.model import (
    CONTAINER_NAME,
    OWN_SERVICE,
    Change,
    ChangeSet,
    Event,
    EventKind,
    Instance,
    InstanceRecord,
    KeyRecord,
    Lease,
    Mark,
    MarkEventKind,
    Service,
    ServiceRecord,
    lease_text,
)
from discovery.base.naming import sites
from discovery.base.reserved_keys import core_keys
from discovery.base.reserved_keys.agents import liveness_key, stored_settings
from discovery.base.traffic import health, holds, marks, reach, removals
from discovery.base.validation.field_errors import summary
from discovery.cluster.store.apply import audit, intents
from discovery.cluster.store.tables.agent_records import is_agent, liveness_agent
from discovery.cluster.store.tables.brakes import dependent_instances
from discovery.cluster.store.tables.catalog import settings_size
from discovery.cluster.store.tables.departures import INVOLUNTARY
from discovery.cluster.store.tables.keyspace import key_scope
from discovery.cluster.store.tables.leases import sorted_attachments
from discovery.cluster.store.tables.ledger import LEASES, owner_of
from discovery.cluster.store.tables.state import Tables

_KEYS_THAT_END_MARKS: Final = (
    core_keys.SETTINGS,
    core_keys.NODES,
    core_keys.SUSPECTS,
    f"{core_keys.ALIVE}/",
)


class ApplyContext:
    """The changes of one command. Handlers modify the tables through these methods.

    Args:
        term, level: the term of the log entry, and the feature level in force there.
        time_ms: log time of the command in Unix ms. It measures ages.
        wall_ms: the leader's wall clock, or 0 if it equals log time.

    Attributes:
        wall_ms: the time that users see, in Unix ms. Below feature level 12 it is log time.
        by_operator: the command is an operator's ``SetStatus``.
        revision: the revision that the changes will get.
        effects: the effects on leases, for the leader's clocks.
        owner: the token that new records are charged to, or empty.
    """

    __slots__ = (
        "_actor",
        "_audit_actor",
        "_catalog",
        "_changes",
        "_deleted_keys",
        "_detached",
        "_events",
        "_hold_keys",
        "_leases",
        "_ledger",
        "_mark_events",
        "_published_brakes",
        "_touches_answers",
        "_touches_dns",
        "_unmarking_keys",
        "by_operator",
        "effects",
        "level",
        "owner",
        "revision",
        "tables",
        "term",
        "time_ms",
        "wall_ms",
    )

    def __init__(self, tables: Tables, term: int, time_ms: int, actor: str, level: int, wall_ms: int = 0) -> None:
        self.tables = tables
        self.revision: Final = tables.revision + 1
        self.term: Final = term
        self.level: Final = level
        self.time_ms: Final = time_ms
        self.effects: list[LeaseEffect] = []
        self._audit_actor: str | None = None  # None if nothing is recorded
        if level >= feature_levels.AUDIT:
            self._audit_actor, actor = actor, actors.without_edge(actor)
        self.wall_ms: Final = wall_ms if wall_ms and level >= feature_levels.AUDIT else time_ms
        self.by_operator = False
        self._hold_keys: list[str] = []  # those that this command has written or removed
        self._unmarking_keys: list[str] = []
        self._deleted_keys: dict[str, list[str]] = {}  # by reason
        self._actor = actor[: limits.ACTOR_CHARS_MAX]
        self.owner: Final = owner_of(self._actor, tables.tokens) if level >= feature_levels.QUOTAS else ""
        self._ledger = tables.ledger
        self._catalog = tables.catalog
        self._leases = tables.leases
        self._changes: list[Change] = []
        self._events: list[Event] = []
        self._mark_events: list[Event] = []
        self._detached: dict[int, None] = {}  # leases that lost an instance or key in this command
        self._published_brakes: set[tuple[str, str]] = set()
        self._touches_dns = False
        self._touches_answers = False  # mirrors and marks are not in zone transfers, so the serial stays

    # Audit trail

    @property
    def client(self) -> str:
        """The name of the token behind the command, or else the client's address."""
        return actors.client_of(self._actor)

    def audit(self, kind: AuditKind, action: str, name: str, detail: str = "") -> None:
        """Record a change in the audit trail. Changes of keys, settings, statuses and tokens record themselves."""
        if self._audit_actor is not None:
            self.tables.audit.add(self.wall_ms, self._audit_actor, kind, action, name, detail)

    def _audit_status(self, spec: Instance) -> None:
        old = self._catalog.instance(spec.namespace, spec.service, spec.id)
        if old is not None and (entry := audit.status(old.spec, spec, by_operator=self.by_operator)):
            self.audit(*entry)

    def _audit_settings(self, namespace: str, service: str, new: Service | None) -> None:
        state = self._catalog.find(namespace, service)
        self.audit(*audit.service(None if state is None or state.record is None else state.record.spec, new))

    # Instances and services

    def is_own_registration(self, spec: Instance) -> bool:
        """Return whether a node is registering itself, which no quota may prevent."""
        return self._actor == spec.id and (spec.namespace, spec.service) == OWN_SERVICE

    def put_instance(
        self, record: InstanceRecord, kind: EventKind, detail: str = "", *, is_new_process: bool = False
    ) -> None:
        """Add or replace an instance and record an event."""
        spec = record.spec
        # From feature level 6 (EXACT), an instance that becomes ready cancels one recent loss in its service's brake.
        if self.level >= feature_levels.EXACT and spec.status == "ready" and self.tables.brakes.services:
            old = self._catalog.instance(spec.namespace, spec.service, spec.id)
            if old is None or old.spec.status == "not_ready":  # a drained instance was never counted as a loss
                self.tables.brakes.record_return((spec.namespace, spec.service))
        if self.owner and self._catalog.find(spec.namespace, spec.service) is None:
            self._ledger.add(("services", spec.namespace, ""), spec.service, self.owner)
        if kind == "updated":
            self._audit_status(spec)
        if spec.marks or self._catalog.suspects:
            record = self._record_marks(record)
        before, after = self._catalog.put_instance(record)
        self.tables.departures.on_registration(spec)
        is_replacement = False
        if self.tables.losses.services or self.tables.losses.instances:
            is_replacement = self._replace_loss(spec, is_new=before is None)
        if before is None and not is_replacement and self.level >= feature_levels.CRASHES:
            self.tables.arrivals.add((spec.namespace, spec.service), spec.id, self.wall_ms)
        if self.owner or self._ledger.owners:
            self._ledger.put(("instances", spec.namespace, spec.service), spec.id, self.owner, before, after)
        self._changes.append(Change("put", "instance", spec.namespace, spec.service, spec.id, record))
        self._add_event(kind, spec, None, detail, is_new_process=is_new_process)
        self._touch_dns(spec)

    def own(self, spec: Instance) -> Instance:
        """Return a stored instance without the effect of holds. Below feature level 14 it has only one status."""
        return intents.own(self.tables, spec) if self.level >= feature_levels.HOLDS else spec

    def update_instance(self, record: InstanceRecord, spec: Instance, kind: EventKind, detail: str) -> InstanceRecord:
        """Store ``spec`` as the next version of an instance, which keeps its lease. Return the new record.

        ``spec`` must derive from :meth:`own`, because the holds are applied here.
        """
        if self.level >= feature_levels.HOLDS:
            names = intents.names_of(spec)
            intent = intents.find(self.tables, names)
            if intent.unscoped:
                intents.save(self, names, intent)
            spec = self.tables.serve(spec, intent)
        version = record.version + 1
        updated = msgspec.structs.replace(record, spec=spec, mod_revision=self.revision, version=version, marked_ms=0)
        self.put_instance(updated, kind, detail)
        if record.lease:
            self._leases.attach(record.lease, spec)  # the lease references the specification, so replace the old one
        return updated

    def remove_instance(
        self,
        record: InstanceRecord,
        kind: EventKind,
        last_heartbeat_ms: int | None = None,
        detail: str = "",
        planned: bool | None = None,
        *,
        is_by_holder: bool = False,
    ) -> None:
        """Remove an instance. The caller must detach or drop its lease.

        Args:
            is_by_holder: the request named the lease, so its process knows that it has lost the ID.
        """
        spec = record.spec
        size = self._catalog.remove_instance(record, self.revision)

        knows_planned = self.level >= feature_levels.CRASHES
        is_planned = removals.is_planned(kind, detail, planned if knows_planned else None)
        if self.level >= feature_levels.LOSSES:
            is_lost = not is_planned and not self._is_out_of_service(spec, kind, detail)
            self._record_loss(record, kind, last_heartbeat_ms, is_lost=is_lost)
        if self.level >= feature_levels.AWAY and (hosts := self.tables.keys.holds.hosts_over(spec)):
            self.tables.losses.add_away((spec.namespace, spec.service), hosts)

        names = (spec.namespace, spec.service, spec.id)
        if record.registrant is not None and not is_by_holder:
            rival = holders.as_rival(record, self.wall_ms, has_left=kind not in INVOLUNTARY)
            self.tables.rivals.put(names, holders.with_rival(self.tables.rivals.of(names), rival))
        if self.level < feature_levels.HOLDS:
            self.tables.drains.on_removal(names, kind, self.time_ms)
            self.record_departure(spec, kind)
        elif spec.declared or self.tables.drains.get(names):
            self.record_departure(self.own(spec), kind)
            self.retain_holds(spec)
        else:
            self.record_departure(spec, kind)
        if self._ledger.owners:
            self._ledger.remove(("instances", spec.namespace, spec.service), spec.id, size)
            if self._catalog.find(spec.namespace, spec.service) is None:
                self._ledger.remove(("services", spec.namespace, ""), spec.service)
        if self.tables.brakes.services:
            self._prune_brake((spec.namespace, spec.service))
        self._changes.append(Change("delete", "instance", spec.namespace, spec.service, spec.id, None, kind))
        self._add_event(kind, spec, last_heartbeat_ms, detail, is_planned if knows_planned else None)
        self._touch_dns(spec)

    def retain_holds(self, spec: Instance) -> None:
        """Keep the holds of an instance that is gone, for its return."""
        names = intents.names_of(spec)
        intent = intents.find(self.tables, names)
        if intent.holds and (intent.absence is None or intent.absence.is_expected):
            absence = holds.Absence.of(spec, self.time_ms, self.wall_ms)
            intents.save(self, names, msgspec.structs.replace(intent, absence=absence))

    def _follow_hold_keys(self) -> None:
        """Serve what the changed holds imply. Any command that writes or removes keys may have changed them."""
        has_ended_maintenance = any(
            key not in self.tables.keys.records and len(core_keys.parts(key, core_keys.HOLDS)) == 1
            for key in self._hold_keys
        )
        if has_ended_maintenance:
            self.tables.losses.keep_away(self.tables.keys.holds.hosts.keys())
        for record in intents.affected_by(self.tables, self._hold_keys):
            self.serve_again(record, "the key of a hold was changed")

    def serve_again(self, record: InstanceRecord, detail: str) -> None:
        """Update an instance if its holds or its service's active host now give it another state."""
        own = self.own(record.spec)
        intent = intents.find(self.tables, intents.names_of(own))
        if self.tables.serve(own, intent) != record.spec:
            self.update_instance(record, own, "updated", detail)

    def _replace_loss(self, spec: Instance, *, is_new: bool) -> bool:
        """Let a new instance replace a lost one, and return whether it did."""
        key = (spec.namespace, spec.service)
        losses = self.tables.losses
        losses.instances.pop((key, spec.id), None)  # later reports are about the new run
        return losses.on_put(key, self.wall_ms, is_new=is_new, is_ready=spec.status == "ready")

    def _is_out_of_service(self, spec: Instance, kind: EventKind, detail: str) -> bool:
        """Return whether an instance that has failed was drained or in maintenance before."""
        if self.level >= feature_levels.CRASHES:
            is_own_report = kind in ("deregistered", "drained")
        else:
            is_own_report = detail.startswith(removals.COMMAND_FAILED)
        if is_own_report:  # its client drains it after the crash, so only an operator's hold counts
            is_held = holds.withholding(spec) or self.tables.drains.get(intents.names_of(spec))
            return bool(is_held) or spec.is_inactive
        return bool(health.hold_of(spec.status))

    def _record_loss(
        self, record: InstanceRecord, kind: EventKind, last_heartbeat_ms: int | None, *, is_lost: bool
    ) -> None:
        """Count a removed instance if it is lost. Removing the last one on purpose ends all loss."""
        key = (record.spec.namespace, record.spec.service)
        losses = self.tables.losses
        arrivals = self.tables.arrivals
        arrivals.discard(key, record.spec.id)
        state = self._catalog.find(*key)
        is_down = state is None or not state.ready
        if is_lost and self.level >= feature_levels.CRASHES:
            is_replaced = False
            if last_heartbeat_ms is not None:
                is_replaced = arrivals.take(key, after_ms=last_heartbeat_ms)
            absence = None
            if self.level >= feature_levels.SAME_PROCESS and kind in INVOLUNTARY:
                absence = holds.Absence.of(record.spec, self.time_ms, self.wall_ms)
            losses.on_failure(
                record, kind, self.wall_ms, self.revision, absence, is_down=is_down, is_replaced=is_replaced
            )
        elif is_lost:
            losses.add(key, self.wall_ms, is_down=is_down)
        elif state is None or not state.instances:
            losses.forget(key)

    def record_departure(self, spec: Instance, kind: EventKind) -> None:
        """Remember that an instance has left its agent."""
        if self.level >= feature_levels.CONVERGENCE and spec.agent and not spec.is_mirrored:
            agent_failed = liveness_key(spec.agent) not in self.tables.keys.records
            self.tables.departures.on_removal(spec, kind, self.departure_revision, agent_failed=agent_failed)

    @property
    def departure_revision(self) -> int:
        """The revision with which a departure is dated, or 0 if the feature level has no such date."""
        return self.tables.revision if self.level >= feature_levels.DEPARTURES else 0

    def _touch_dns(self, spec: Instance) -> None:
        if sites.SEPARATOR in spec.namespace:
            self._touches_answers = True
        else:
            self._touches_dns = True

    def _add_event(
        self,
        kind: EventKind,
        spec: Instance,
        last_heartbeat_ms: int | None,
        detail: str,
        planned: bool | None = None,
        *,
        is_new_process: bool = False,
    ) -> None:
        self._events.append(
            Event(
                kind,
                spec.namespace,
                spec.service,
                spec.id,
                self.revision,
                self.wall_ms,
                self._actor,
                last_heartbeat_ms,
                detail[: limits.EVENT_DETAIL_CHARS_MAX],
                planned,
                is_new_process,
                self._container_of(spec),
            )
        )

    def _container_of(self, spec: Instance) -> tuple[str, str] | None:
        meta = dict(spec.meta)
        if CONTAINER_NAME not in meta or self.level < feature_levels.NAMED_EVENTS:
            return None
        address = meta.get(reach.CLUSTER_ADDRESS) or next(iter(spec.addresses), "")
        return meta[CONTAINER_NAME][: limits.EVENT_DETAIL_CHARS_MAX], address[: limits.EVENT_DETAIL_CHARS_MAX]

    def put_service(self, record: ServiceRecord) -> None:
        """Add or replace the settings of a service."""
        spec = record.spec
        before = self._catalog.service_size(spec.namespace, spec.name)
        self._ledger.put(("services", spec.namespace, ""), spec.name, self.owner, before, settings_size(spec))
        self._audit_settings(spec.namespace, spec.name, spec)
        self._catalog.put_service(record)
        self._changes.append(Change("put", "service", spec.namespace, spec.name, "", record))
        self._touches_dns = True

    def remove_service(self, namespace: str, service: str) -> None:
        """Remove the settings of a service."""
        self._ledger.remove(("services", namespace, ""), service, self._catalog.service_size(namespace, service) or 0)
        self._audit_settings(namespace, service, None)
        self._catalog.remove_service(namespace, service, self.revision)
        self.tables.brakes.forget((namespace, service))
        self._changes.append(Change("delete", "service", namespace, service, "", None, "deleted"))
        self._touches_dns = True

    # Marks

    def put_marks(self, record: InstanceRecord, spec: Instance) -> InstanceRecord:
        """Store ``spec``, which differs from the record at most in its marks, and return the new record.

        The instance gets a new revision, for its watchers. It keeps its version, and has no lifecycle event. Brakes,
        losses, departures and quotas are not affected.
        """
        if (spec.marks, spec.doubt) == (record.spec.marks, record.spec.doubt):
            return record
        return self.publish(self._record_marks(msgspec.structs.replace(record, spec=spec)))

    def publish(self, record: InstanceRecord) -> InstanceRecord:
        """Store a change that is no new version of an instance, for its watchers and for edges. Return the record."""
        record = msgspec.structs.replace(record, mod_revision=self.revision)
        spec = record.spec
        self._catalog.put_instance(record)
        if record.lease:
            self._leases.attach(record.lease, spec)
        self._changes.append(Change("put", "instance", spec.namespace, spec.service, spec.id, record))
        self._touches_answers = True
        return record

    def _record_marks(self, record: InstanceRecord) -> InstanceRecord:
        """Log how the marks of a record differ from the stored ones, and return it with the time of its first mark."""
        if self.level < feature_levels.MARK_HISTORY:
            return record
        spec = record.spec
        old = self._catalog.instance(spec.namespace, spec.service, spec.id)
        before = "" if old is None else old.spec.suspect
        if spec.suspect != before:
            kind: MarkEventKind = "suspect" if spec.suspect else "cleared"
            detail = spec.suspect or before
            event = Event(kind, *intents.names_of(spec), self.revision, self.wall_ms, self._actor, detail=detail)
            self._mark_events.append(msgspec.structs.replace(event, container=self._container_of(spec)))

        if not spec.marks:
            marked_ms = 0
        elif old is not None and before:
            marked_ms = old.marked_ms
        else:
            marked_ms = self.wall_ms
        return msgspec.structs.replace(record, marked_ms=marked_ms)

    def unmark(self, host: str, *ended: Mark) -> None:
        """End some kinds of marks on one host."""
        if "host" in ended and host in self.tables.keys.suspect_hosts:
            self.remove_key(core_keys.SUSPECTS + host, "deleted")
        if not self._catalog.suspects:
            return
        for record in self._catalog.on_host(host):
            spec = record.spec
            if "host" in ended:
                spec = marks.with_host_mark(spec, is_set=False)
            if "port" in ended:
                spec = marks.with_port_finding(spec, None)
            self.put_marks(record, spec)

    def _doubt_port_marks(self, host: str) -> None:
        """Weaken the marks of a host's ports, because its agent has failed."""
        if self.level < feature_levels.DOUBTS:
            self.unmark(host, "port")
        elif self._catalog.suspects:
            for record in self._catalog.on_host(host):
                self.put_marks(record, marks.without_agent(record.spec))

    def _is_away(self, host: str) -> bool:
        return self.level >= feature_levels.EPHEMERAL_EDGES and core_keys.AWAY + host in self.tables.keys.records

    def _unmark_former_agent(self, host: str) -> None:
        """End the marks of a host without an agent. If that was reaped, its instances stay suspect until it returns."""
        if not self._is_away(host):
            self.unmark(host, "host", "port")
            return
        self.unmark(host, "port")
        if host in self.tables.keys.suspect_hosts:  # nobody probes it any more, and no alert should name it
            self.remove_key(core_keys.SUSPECTS + host, "deleted")

    def _end_marks(self, key: str) -> None:
        """End the marks that the write or removal of a key has outdated."""
        keys = self.tables.keys
        stored = keys.records.get(key)
        if host := liveness_agent(key):
            if stored is None:
                self._doubt_port_marks(host)
            else:  # an agent that registers has a running host
                self.unmark(host, "host")
        elif key.startswith(core_keys.NODES) and not is_agent(stored):
            self._unmark_former_agent(key.removeprefix(core_keys.NODES))
        elif key.startswith(core_keys.SUSPECTS) and stored is None:
            host = key.removeprefix(core_keys.SUSPECTS)
            if not self._is_away(host):
                self.unmark(host, "host")
        elif key == core_keys.SETTINGS and not stored_settings(keys.records.get).suspects:
            hosts = {marks.host_of(record.spec) for record in self._catalog.marked()}
            for host in sorted(hosts | keys.suspect_hosts.keys()):
                self.unmark(host, "host", "port")

    # Keys

    def put_key(self, key: str, value: bytes, lease: int) -> None:
        """Write a key and attach it to the lease, if any."""
        old = self.tables.keys.records.get(key)
        if old is not None and old.lease and old.lease != lease:
            self.detach(old.lease, key)
        created, version = (self.revision, 1) if old is None else (old.create_revision, old.version + 1)
        record = KeyRecord(value, lease, created, self.revision, version)
        if self.owner or self._ledger.owners:
            self._ledger.put(key_scope(key), key, self.owner, self.tables.keys.size(key), len(key) + len(value))
        self.tables.keys.put(key, record)
        if key.startswith(core_keys.HOLDS):
            self._hold_keys.append(key)
        elif key.startswith(_KEYS_THAT_END_MARKS):
            self._unmarking_keys.append(key)
        if not audit.is_client_key(key):
            if entry := audit.internal_key(key, old, value, self.level):
                self.audit(*entry)
        elif old is None or old.value != value or old.lease != lease:
            self.audit("key", "created" if old is None else "changed", key)
        if lease:
            self._leases.attach(lease, key)
        self._changes.append(Change("put", "key", "", "", key, record))

    def remove_key(self, key: str, reason: str) -> None:
        """Remove an existing key."""
        lease = self.tables.keys.records[key].lease
        if lease:
            self.detach(lease, key)
        self._drop_key(key, reason)

    def _drop_key(self, key: str, reason: str) -> None:
        if audit.is_client_key(key):
            self._deleted_keys.setdefault(reason, []).append(key)
        elif entry := audit.internal_key(key, self.tables.keys.records[key], None, self.level):
            self.audit(*entry)
        self._ledger.remove(key_scope(key), key, self.tables.keys.size(key) or 0)
        self.tables.keys.remove(key, self.revision)
        if key.startswith(core_keys.HOLDS):
            self._hold_keys.append(key)
        elif key.startswith(_KEYS_THAT_END_MARKS):
            self._unmarking_keys.append(key)
        self._changes.append(Change("delete", "key", "", "", key, None, reason))

    # Leases

    def start_lease(self, lease_id: int, ttl_ms: int, *, implicit: bool) -> None:
        """Grant a lease, or restart its TTL with a new version."""
        ttl_ms = self.tables.interner.ttls.intern(ttl_ms, [])
        if self.owner and lease_id not in self._leases.records:
            self._ledger.add(LEASES, lease_id, self.owner)
        lease = self._leases.replace(lease_id, ttl_ms, implicit=implicit)
        self.unbrake(lease_id)
        self.effects.append(LeaseEffect("started", lease_id, lease.version, ttl_ms))

    def attach(self, lease_id: int, spec: Instance) -> None:
        """Attach an instance to a lease."""
        self._leases.attach(lease_id, spec)

    def detach(self, lease_id: int, item: Instance | str) -> None:
        """Detach an instance or key. An implicit lease that is still empty at the end of the command is removed."""
        self._leases.detach(lease_id, item)
        self._detached[lease_id] = None

    def drop_lease(
        self, lease_id: int, kind: EventKind, last_heartbeat_ms: int | None = None, detail: str = ""
    ) -> None:
        """Remove a lease and everything attached to it."""
        lease = self._leases.records.pop(lease_id)
        self._ledger.remove(LEASES, lease_id)
        self._release(lease_id)
        self.effects.append(LeaseEffect("gone", lease_id))
        if isinstance(lease.attached, Instance):
            spec = lease.attached
            state = self._catalog.namespaces[spec.namespace].services[spec.service]
            self.remove_instance(state.instances[spec.id], kind, last_heartbeat_ms, detail)
            return
        instances, keys = sorted_attachments(lease)
        for namespace, service, instance_id in instances:
            record = self._catalog.namespaces[namespace].services[service].instances[instance_id]
            self.remove_instance(record, kind, last_heartbeat_ms, detail)
        for key in keys:
            self._drop_key(key, kind)

    def brake(self, lease_id: int, key: tuple[str, str], last_heartbeat_ms: int | None, detail: str) -> None:
        """Hold back an expired lease. Its instances in this service stay and get a ``braked`` event."""
        self.tables.brakes.hold(lease_id, key, self.time_ms)
        self._publish_brake(key, lease_id)
        for record in self._dependents(lease_id, key):
            self._add_event("braked", record.spec, last_heartbeat_ms, detail)

    def _dependents(self, lease_id: int, key: tuple[str, str]) -> list[InstanceRecord]:
        """Return the service's instances that would leave DNS if the lease expired."""
        records = dependent_instances(self._leases.records[lease_id], self._catalog, self.level)
        return [record for record in records if (record.spec.namespace, record.spec.service) == key]

    def unbrake(self, lease_id: int) -> None:
        """Release the brake on a lease that was renewed."""
        key = self._release(lease_id)
        if key is not None:
            self._publish_brake(key, lease_id)

    def _publish_brake(self, key: tuple[str, str], lease_id: int) -> None:
        """Publish a brake change to the service's watchers. DNS data does not change."""
        if key in self._published_brakes:
            return
        self._published_brakes.add(key)
        record = self._catalog.mark_changed(*key, self.revision)
        if record is not None:
            self._changes.append(Change("put", "service", *key, "", record))
        elif (
            self.level >= feature_levels.RETENTION  # level 7 adds a cluster-wide default brake
            and (state := self._catalog.find(*key))
            and state.changed != self.revision
        ):
            # A service under the default brake has no settings record to publish, so publish one of its instances again
            # instead.
            instance = (self._dependents(lease_id, key) or [state.instances[min(state.instances)]])[0]
            instance = msgspec.structs.replace(instance, mod_revision=self.revision)
            self._catalog.put_instance(instance)
            self._changes.append(Change("put", "instance", *key, instance.spec.id, instance))

    def _release(self, lease_id: int) -> tuple[str, str] | None:
        """Stop holding a lease back, and return the service that held it."""
        key = self.tables.brakes.release(lease_id)
        if key is not None:
            self._prune_brake(key)
        return key

    def _prune_brake(self, key: tuple[str, str]) -> None:
        """Drop the brake state of a service that no longer exists (from feature level 7)."""
        if self.level >= feature_levels.RETENTION and self._catalog.find(*key) is None:
            self.tables.brakes.forget(key)

    def _drop_unused_leases(self) -> None:
        """Remove the leases that a registration or batch created (``implicit``) and that have no attachments left."""
        for lease_id in self._detached:
            lease = self._leases.records.get(lease_id)
            if lease is not None and lease.implicit and lease.attached is None:
                del self._leases.records[lease_id]
                self._ledger.remove(LEASES, lease_id)
                self._release(lease_id)
                self.effects.append(LeaseEffect("gone", lease_id))
            elif lease is not None and lease.attached is None and self.level >= feature_levels.RETENTION:
                self.unbrake(lease_id)  # from feature level 7: an empty lease keeps no instance in DNS

    # Results

    def written(self, created: bool = False, dns: int = 0, deleted: int = 0, **fields: object) -> Written:
        """Return the result of the changes so far. ``fields`` are passed on to :class:`Written`.

        Args:
            dns: used only if nothing changed. It is the revision of the earlier write that this command repeats, which
                the client may still want to see in DNS.
        """
        revision, changed = self.tables.revision, bool(self._changes)
        if changed:
            revision = self.revision
            dns = revision if self._touches_dns or self._touches_answers else 0
        return Written(revision, changed, created, dns, deleted, **fields)  # type: ignore[arg-type]

    def finish(self) -> ChangeSet | None:
        """Advance the revision if anything changed, and append to the change log, the event log and the audit trail."""
        if self._hold_keys and self.level >= feature_levels.HOLDS:
            intents.prune(self, self.time_ms)
            self._follow_hold_keys()
        if self._unmarking_keys and self.level >= feature_levels.MARKS:
            for key in self._unmarking_keys.copy():  # ending a mark removes its key, which extends the list
                self._end_marks(key)
        for reason, keys in self._deleted_keys.items():
            for entry in audit.deleted_keys(keys, reason):
                self.audit(*entry)
        if self._detached:
            self._drop_unused_leases()
        if not self._changes:
            return None
        tables = self.tables
        change_set = ChangeSet(self.revision, tables.serial + self._touches_dns, self.time_ms, tuple(self._changes))
        if self._events:
            tables.events.extend(self._events)
        if self._mark_events:
            tables.mark_log.extend(self._mark_events)
        tables.commit(change_set)
        return change_set

    def brief_lease(self, lease_id: int) -> Lease | None:
        """Return a lease without its attachments for use in a result, or ``None`` for ID 0."""
        return self._leases.brief(lease_id) if lease_id else None


def invalid(errors: list[FieldError]) -> Failure:
    """Return the failure for invalid input. Its text lists all errors; field and rule come from the first."""
    return Failure("invalid_input", summary(errors), errors[0].field, errors[0].rule)


def check_revision(expected: int | None, actual: int) -> Failure | None:
    """Return a failure if a record is not at the expected revision. 0 means that it must not exist."""
    if expected is None or expected == actual:
        return None
    state = f"it stands at {actual}" if actual else "it does not exist"
    text = f"if_revision is {expected}, but {state}: read it again and decide anew"
    return Failure("precondition_failed", text, "if_revision", f"must be {actual}")


def unknown_lease(lease_id: int) -> Failure:
    """Return the failure for a lease that does not exist."""
    text = f"lease {lease_text(lease_id)} does not exist (any more): grant a new one"
    return Failure("not_found", text, "lease", "must exist")


def limit_reached(resource: str, limit: int) -> Failure:
    """Return the failure for a global limit that has been reached."""
    return Failure("overloaded", f"the registry holds {limit} {resource}, its limit: remove some first", resource)
