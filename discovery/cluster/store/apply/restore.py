"""Restore commands: a backup is staged in parts and then replaces the state in one step.

Every node decodes and validates each part into separate tables as it arrives. The final switch is therefore cheap, and
a failure before it leaves the cluster unchanged. Unless the restore is forced, the cluster must contain nothing but its
nodes' own registrations, its agents' records and its settings. The backup's settings replace the cluster's; the
registrations and records are kept in either case.

A restore starts a new *history*: a sequence of revisions with its own ID, so that clients can detect the switch.
Failure texts are replicated state and must not change; :mod:`discovery.cluster.store.failure_text` rewords them for
users.
"""

from typing import Any, Final

import msgspec
from msgspec.structs import force_setattr, replace

from discovery.base import feature_levels, limits, service_settings
from discovery.base.access import host_tokens
from discovery.base.command import Failure, Result, Stage, Switch, Unstage, Written
from discovery.base.errors import CorruptData, FieldError, InvalidInput
from discovery.base.model import OWN_SERVICE, Instance, InstanceRecord, KeyRecord, Token
from discovery.base.reserved_keys import core_keys, overlay_blocks, own_keys
from discovery.base.traffic import holds, marks
from discovery.base.validation import (
    field_errors,
    instance_rules,
    key_rules,
    name_rules,
    number_rules,
    service_rules,
    token_rules,
)
from discovery.cluster.store.apply import fixed_limits, restored_holders, restored_holds, restored_tokens
from discovery.cluster.store.apply.context import ApplyContext, invalid
from discovery.cluster.store.apply.intents import names_of
from discovery.cluster.store.apply.leases import check_history_id
from discovery.cluster.store.snapshot.reader import Loader, frame_decoder, frames
from discovery.cluster.store.snapshot.writer import CONTENT, KeyRow, LeaseRow, NamespaceRow, ServiceRow
from discovery.cluster.store.tables import agent_records, audit
from discovery.cluster.store.tables.catalog import Catalog, ServiceState
from discovery.cluster.store.tables.changelog import ChangeLog
from discovery.cluster.store.tables.lineage import Origin
from discovery.cluster.store.tables.state import StagedRestore, Tables

STEP: Final = 2**30
"""A restore adds this to the revision and serial, to exceed any value that clients saw after the backup was taken."""
REVISION_MAX: Final = 2**62
SERIAL_STEP_MAX: Final = 2**31 - 2**24
"""Secondaries see a step of 2**31 as going back (RFC 1982). The margin covers changes until their next transfer."""
FORCE_HINT: Final = "to replace its contents, run `discovery snapshot restore --force` (API: ?force=true)"
_SECTION_LEVELS: Final = {
    "departures": feature_levels.DEPARTURES,
    "audit": feature_levels.AUDIT,
    "revocations": feature_levels.REVOCATIONS,
    "origins": feature_levels.LINEAGE,
}
_INVALID_BACKUP_ERRORS: Final = (
    CorruptData,
    InvalidInput,
    KeyError,
    msgspec.MsgspecError,
    UnicodeDecodeError,
    RecursionError,
)
_RESTORE_SUPERSEDED: Final = "the restore was given up, or another one has begun: begin anew"


class ValidatingLoader(Loader):
    """A loader for the parts of a backup. The file is untrusted, so every value is validated.

    Raises (from :meth:`add`):
        InvalidInput: a value is invalid.
        CorruptData, KeyError, MsgspecError, UnicodeDecodeError, RecursionError: the data is not part of a backup.
    """

    def __init__(self, running: Catalog | None = None) -> None:
        super().__init__(running)
        self.max_revision = 0
        self.level = feature_levels.LEVEL
        self._section = 0
        self._empty: dict[tuple[str, ...], None] = {}  # namespaces and services that have no content yet

    def add(self, part: bytes) -> None:
        """Load a part, which must consist of complete frames."""
        for frame in frames([part]):
            section, raw = frame_decoder.decode(frame)
            if section not in CONTENT[self._section :] or self.level < _SECTION_LEVELS.get(section, 0):
                raise CorruptData(f"the backup has a section {section!r} out of place")
            self._section = CONTENT.index(section)
            self.load_rows(section, raw)

    def is_complete(self) -> bool:
        """Return whether every namespace has services, and every service has settings or instances."""
        return not self._empty

    def _namespaces(self, rows: list[NamespaceRow]) -> None:
        namespaces = self.tables.catalog.namespaces
        count = len(namespaces) + len(rows)
        for name, _ in rows:
            _raise_if_invalid(name_rules.namespace_name(name, self.level))
            self._empty[name,] = None
        super()._namespaces(rows)
        _check_unique("namespace", len(namespaces), count)

    def _services(self, rows: list[ServiceRow]) -> None:
        catalog = self.tables.catalog
        aliases = len(catalog.aliases)
        for namespace, name, _, record in rows:
            _raise_if_invalid(name_rules.names(namespace, name, level=self.level))
            self._empty.pop((namespace,), None)
            if record is None:
                self._empty[namespace, name] = None
                continue
            _raise_if_invalid(service_rules.service(record.spec, self.level))
            if (record.spec.namespace, record.spec.name) != (namespace, name):
                raise CorruptData(f"the settings of service {name} are another's")
            if missing := [level for level in service_settings.levels(record.spec) if level > self.level]:
                raise InvalidInput(f"service {name} needs feature level {min(missing)}")
            aliases += len(record.spec.aliases)
            self._track_revision(record.mod_revision)
        super()._services(rows)
        _check_unique("service", sum(len(parent.services) for parent in catalog.namespaces.values()), catalog.services)
        _check_unique("service alias", len(catalog.aliases), aliases)

    def _leases(self, rows: list[LeaseRow]) -> None:
        leases = self.tables.leases.records
        count = len(leases) + len(rows)
        for number, ttl_ms, *_ in rows:
            is_legacy = self.level < feature_levels.QUOTAS
            ttl_errors = number_rules.ttl(ttl_ms) if is_legacy else number_rules.stored_ttl(ttl_ms, self.level)
            _raise_if_invalid(number_rules.lease_id(number, "id") + ttl_errors)
        super()._leases([(number, ttl_ms, version, None, implicit) for number, ttl_ms, version, _, implicit in rows])
        _check_unique("lease", len(leases), count)

    def _instances(self, rows: list[InstanceRecord]) -> None:
        for record in rows:
            spec = record.spec
            self._empty.pop((spec.namespace, spec.service), None)
            self._track_revision(record.mod_revision)
            _raise_if_invalid(instance_rules.identity(spec, self.level))
            _check_instance_level(spec, self.level)
            if spec.declared and self.level >= feature_levels.HOLDS:
                _raise_if_invalid(instance_rules.identity(holds.own(spec), self.level))
        super()._instances(rows)
        for record in rows:
            self._check_attachments(record.lease)

    def _intern(self, row: InstanceRecord, state: ServiceState) -> InstanceRecord:
        errors: list[FieldError] = []
        self.tables.interner.instance(row.spec, state.namespace, state.name, errors, self.level)
        _raise_if_invalid(errors)
        if state.record is not None and state.record.spec.type == "external":
            raise CorruptData(f"service {state.name} is external and has instances")
        source = "" if row.registrant is None else row.registrant.source
        if len(source) > limits.SOURCE_CHARS_MAX and self.level >= feature_levels.HOLDERS:
            raise CorruptData(f"instance {row.spec.id} has an invalid source")
        return super()._intern(row, state)

    def _keys(self, rows: list[KeyRow]) -> None:
        keys = self.tables.keys
        count = len(keys.records) + len(rows)
        for key, record in rows:
            _raise_if_invalid(key_rules.key(key, level=self.level) + key_rules.value(record.value, key, self.level))
            self._track_revision(record.mod_revision)
        super()._keys(rows)
        for _, record in rows:
            self._check_attachments(record.lease)
        _check_unique("key", len(keys.records), count)

    def _tokens(self, rows: list[Token]) -> None:
        count = len(self.tables.tokens) + len(rows)
        for token in rows:
            _raise_if_invalid(token_rules.token(token, self.level))
        super()._tokens(rows if self.level >= feature_levels.CONVERGENCE else [token.basic() for token in rows])
        _check_unique("token", len(self.tables.tokens), count)

    def _audit(self, rows: list[audit.AuditRecord]) -> None:
        for row in rows:
            self.tables.audit.adopt(row)

    def _origins(self, rows: list[Origin]) -> None:
        for row in rows:
            for history in (row.history, row.source or row.history, row.replaced or row.history):
                if refusal := check_history_id(history):
                    raise InvalidInput(refusal.detail)
        super()._origins(rows)
        if len(self.tables.lineage.origins) > limits.ORIGINS_MAX:
            raise InvalidInput(f"the backup has more than {limits.ORIGINS_MAX} earlier histories")

    def _track_revision(self, revision: int) -> None:
        self.max_revision = max(self.max_revision, revision)

    def _check_attachments(self, lease: int) -> None:
        limit = limits.LEASE_ATTACHMENTS_MAX
        if lease and self.tables.leases.count(lease) > limit:
            raise InvalidInput(f"the backup holds more than {limit} things on one lease, the limit of a registry")


def _check_instance_level(spec: Instance, level: int) -> None:
    """Raise InvalidInput if an instance in a backup has the fields of a later level."""
    if level < feature_levels.AGENTS and spec.is_extended:
        raise InvalidInput(f"instance {spec.id} needs feature level {feature_levels.AGENTS}")
    if level < feature_levels.POLICIES and spec.has_position:
        raise InvalidInput(f"instance {spec.id} needs feature level {feature_levels.POLICIES}")
    if level < feature_levels.SITES and spec.mirror is not None:
        raise InvalidInput(f"instance {spec.id} needs feature level {feature_levels.SITES}")


def _raise_if_invalid(errors: list[FieldError]) -> None:
    if errors:
        raise InvalidInput(field_errors.summary(errors), tuple(errors))


def _check_unique(kind: str, loaded: int, rows: int) -> None:
    if loaded != rows:
        raise CorruptData(f"the backup holds a {kind} twice")


def stage(ctx: ApplyContext, command: Stage) -> Result:
    """Validate and stage the next part of a backup."""
    tables = ctx.tables
    if not command.force and (refusal := occupied(tables, ctx.level)):
        return refusal
    if errors := number_rules.lease_id(command.id, "id"):
        return invalid(errors)
    staged = tables.staged if command.position else StagedRestore(command.id, ctx.time_ms)
    if staged is None or (staged.id, len(staged.parts)) != (command.id, command.position):
        return Failure("conflict", _RESTORE_SUPERSEDED)
    bytes_max = limits.RESTORE_BYTES_MAX if ctx.level >= feature_levels.QUOTAS else fixed_limits.RESTORE_BYTES_MAX
    if staged.size + len(command.frames) > bytes_max:
        return Failure("too_large", f"a backup to restore must be at most {bytes_max} bytes")
    loader = _loader_for(staged, tables.catalog, ctx.level)
    if isinstance(loader, Failure):
        return loader
    if (failure := _load_part(loader, command.frames, ctx.level)) is not None:
        staged.loader = None  # it contains a partially loaded part
        return failure
    staged.add(command.frames, ctx.time_ms)
    staged.loader = loader
    tables.staged = staged
    return ctx.written()


def _loader_for(staged: StagedRestore, running: Catalog, level: int) -> ValidatingLoader | Failure:
    """Return the loader for the staged parts, rebuilding it after a snapshot or an invalid part."""
    if isinstance(staged.loader, ValidatingLoader):
        return staged.loader
    loader = ValidatingLoader(running)
    for part in staged.parts:
        if (failure := _load_part(loader, part, level)) is not None:
            return failure
    return loader


def _load_part(loader: ValidatingLoader, part: bytes, level: int) -> Failure | None:
    loader.level = level
    try:
        loader.add(part)
        if level < feature_levels.QUOTAS:
            fixed_limits.check_backup(loader.tables)
    except _INVALID_BACKUP_ERRORS as error:
        detail = f"it names what it does not hold: {error}" if isinstance(error, KeyError) else str(error)
        return Failure("invalid_input", f"the backup cannot be restored: {detail}")
    return None


def switch(ctx: ApplyContext, command: Switch) -> Result:
    """Replace the state with the staged backup, under a new history whose revision exceeds all earlier ones.

    All earlier revisions count as compacted, and leases restart with their full TTL. Events and idempotency results
    belong to the old history and are not restored. The audit trail gains the records of the backup and loses none.
    """
    tables, staged = ctx.tables, ctx.tables.staged
    refusal = (None if command.force else occupied(tables, ctx.level)) or _validate_switch(tables, command)
    if refusal is not None:
        return refusal
    if staged is None or (staged.id, len(staged.parts)) != (command.id, command.parts):
        return Failure("conflict", _RESTORE_SUPERSEDED)
    loader = _loader_for(staged, tables.catalog, ctx.level)
    if isinstance(loader, Failure):
        return loader
    if not loader.is_complete() or loader.max_revision > command.revision:
        return Failure("invalid_input", "the backup contradicts itself: it holds less, or newer things, than it says")
    fresh = _start_history(loader.tables, tables, command)
    if ctx.level >= feature_levels.RECOVERY:
        mark_leases(fresh)
    if command.force:
        _supersede(tables, fresh)
    # A repeated undo is an ordinary restore, because nothing is left of the wrong backup.
    is_undo = command.is_undo and not tables.known_lineage().has_returned(tables.history, command.source)
    kept_after = tables.base if is_undo else -1  # older records are in this backup, or came with the wrong one
    _keep_node_instances(tables, fresh, kept_after)
    if ctx.level >= feature_levels.AGENTS:
        _keep_agents(tables, fresh, kept_after)
    if ctx.level >= feature_levels.DEPARTURES:
        _keep_departures(tables, fresh)
    if is_undo:
        _deregister_strays(tables, fresh)
        restored_tokens.undo(ctx, fresh, command.source)
    elif ctx.level >= feature_levels.CONVERGENCE:
        restored_tokens.keep(ctx, fresh, command.source)
    else:
        restored_tokens.keep_all(tables, fresh, ctx.level)
    if ctx.level >= feature_levels.ISSUERS:
        restored_tokens.keep_issuers(tables, fresh, kept_after)
    _drop_marks(fresh, ctx.level)
    if ctx.level >= feature_levels.HOLDS:
        restored_holds.keep(tables, fresh, ctx.time_ms, ctx.wall_ms, kept_after)
    if ctx.level >= feature_levels.ACTIVE_HOSTS:
        restored_holds.keep_active_hosts(tables, fresh, kept_after)
    if ctx.level >= feature_levels.HOLDERS:
        restored_holders.doubt(tables, fresh, ctx.wall_ms)
    else:
        restored_holders.forget(fresh)
    if ctx.level >= feature_levels.LINEAGE:
        origin = Origin(fresh.history, ctx.wall_ms, command.source, tables.history, command.is_undo)
        fresh.lineage = tables.known_lineage().with_history(origin, fresh.known_lineage().origins.values())
    fresh.audit = audit.combine(fresh.audit, tables.audit)
    ctx.tables = fresh
    ctx.audit("cluster", "restored", fresh.history, _describe(command, tables.history))
    if ctx.level >= feature_levels.UNDO and not is_undo:
        restored_tokens.record_withdrawals(ctx, tables)
    return Written(fresh.revision, True, True, fresh.revision)


def _describe(command: Switch, replaced: str) -> str:
    """Return the detail of a restore's audit record."""
    text = f"backup of revision {command.revision}"
    if command.source:
        text += f" of history {command.source}"
    if command.source and replaced:
        relation = "undoing" if command.is_undo else "in place of"
        text += f", {relation} history {replaced}"
    return f"{text}, forced" if command.force else text


def _validate_switch(tables: Tables, command: Switch) -> Failure | None:
    if refusal := check_history_id(command.history):
        return refusal
    if command.source and (refusal := check_history_id(command.source)):
        return refusal
    if command.history == tables.history:
        return Failure("invalid_input", "a restore begins a new history: give it an id of its own", "history")
    if not 0 <= command.revision <= REVISION_MAX or not 0 <= command.serial <= REVISION_MAX:
        return Failure("invalid_input", f"revision and serial must be 0..{REVISION_MAX}", "revision")
    return None


def _start_history(fresh: Tables, old: Tables, command: Switch) -> Tables:
    revision = max(old.revision, command.revision) + STEP
    fresh.history, fresh.revision, fresh.base = command.history, revision, revision
    fresh.serial = max(old.serial, command.serial) + STEP
    fresh.log = ChangeLog(revision)
    fresh.events.floor = revision
    fresh.catalog.changed = fresh.keys.changed = revision
    fresh.keys.rebuild_index()
    return fresh


def mark_leases(tables: Tables) -> None:
    """Set the version of every lease to the first revision of the new history.

    Evictions and checkpoints still in flight then match no lease, and ``Store.is_restored_lease`` can recognize them.
    The leases change in place, so no snapshot of these tables may exist yet.
    """
    base = tables.base
    for lease in tables.leases.records.values():
        lease.version = base


def _supersede(old: Tables, fresh: Tables) -> None:
    """Make the zone and every record newer than what clients saw, so that earlier compare-and-set revisions fail."""
    fresh.serial = min(fresh.serial, old.serial + SERIAL_STEP_MAX)
    revision, keys = fresh.revision, fresh.keys.records
    for key, record in keys.items():
        keys[key] = replace(record, mod_revision=revision)
    fresh.keys.rebuild_index()
    for service in fresh.catalog.all_services():
        if service.record is not None:
            service.record = replace(service.record, mod_revision=revision)
        for instance in service.instances.values():
            force_setattr(instance, "mod_revision", revision)  # nobody has seen it yet, and copies would stall the loop


def _keep_node_instances(old: Tables, fresh: Tables, after: int) -> None:
    """Keep the running nodes' own registrations. They replace those in the backup with the same ID."""
    for record in _node_instances(old):
        if not _has_exclusive_lease(old, record):
            continue  # its lease refers to records that a forced restore discards
        spec = record.spec
        if (previous := fresh.catalog.instance(spec.namespace, spec.service, spec.id)) is not None:
            _drop_instance(fresh, previous)
        elif record.mod_revision <= after:
            continue  # a node of the backup that is being undone
        if record.lease in fresh.leases.records:
            continue  # the node will register itself again
        if record.lease:
            fresh.leases.records[record.lease] = old.leases.records[record.lease]
        fresh.catalog.put_instance(InstanceRecord(spec, record.lease, fresh.revision, fresh.revision, 1))
    fresh.catalog.tombstones.clear()


def _drop_marks(fresh: Tables, level: int) -> None:
    """Drop all marks, because their evidence is as old as the backup."""
    for record in fresh.catalog.marked():
        spec = marks.unmarked(record.spec)
        fresh.catalog.unindex_instance(record.spec)
        fresh.catalog.index_instance(spec)
        service = fresh.catalog.namespaces[spec.namespace].services[spec.service]
        service.instances[spec.id] = replace(record, spec=spec, marked_ms=0)
        if record.lease:
            fresh.leases.attach(record.lease, spec)
    if level >= feature_levels.MARKS and fresh.keys.suspect_hosts:
        for key in list(fresh.keys.with_prefix(core_keys.SUSPECTS)):
            if lease := fresh.keys.records[key].lease:
                fresh.leases.detach(lease, key)
            fresh.keys.remove(key, fresh.revision)
            del fresh.keys.tombstones[key]  # the change log is empty
        fresh.keys.rebuild_index()


def _keep_agents(old: Tables, fresh: Tables, after: int) -> None:
    """Keep the live agents that the backup does not know, if they have registered after a revision.

    For the others, the backup's records stay, because they agree with the health and addresses of its services. Their
    leases restart with the full TTL, which leaves the agents time to renew them or to register again.
    """
    for lease_id, agent in _live_agents(old, after).items():
        keys = agent_records.keys_of(agent)
        if lease_id in fresh.leases.records or any(key in fresh.keys.records for key in keys):
            continue
        fresh.leases.records[lease_id] = replace(old.leases.records[lease_id], attached=None)
        for key in keys:
            if (record := old.keys.records.get(key)) is not None:
                lease = lease_id if record.lease == lease_id else 0
                fresh.keys.put(key, KeyRecord(record.value, lease, fresh.revision, fresh.revision, 1))
                if lease:
                    fresh.leases.attach(lease, key)


def _live_agents(tables: Tables, after: int = -1) -> dict[int, str]:
    """Return the names of the agents that have a lease from after a revision, by lease ID."""
    records = (tables.keys.records[key] for key in tables.keys.with_prefix(f"{core_keys.ALIVE}/"))
    leases = (record.lease for record in records if record.mod_revision > after)
    return {id: agent for id in leases if id and (agent := agent_records.lease_agent(tables.leases.records[id]))}


def _keep_departures(old: Tables, fresh: Tables) -> None:
    """Add the cluster's deregistrations to the backup's departures, and drop those of instances that either one has."""
    for departure in old.departures.rows():
        if departure.cause == "deregistered":
            fresh.departures.put(departure)
    for departure in fresh.departures.rows():
        for tables in (old, fresh):
            if (record := tables.catalog.instance(*departure.key[:3])) is not None:
                fresh.departures.on_registration(record.spec)


def _deregister_strays(old: Tables, fresh: Tables) -> None:
    """Keep agents from putting back the instances that only the undone backup had, on hosts with their names."""
    records = (record for state in old.catalog.all_services() for record in state.instances.values())
    specs = {names_of(each.spec): each.spec for each in records if each.spec.agent and each.mod_revision <= old.base}
    for names in sorted(specs):
        if fresh.catalog.instance(*names) is None:
            fresh.departures.on_removal(specs[names], "deregistered", old.revision, agent_failed=False)


def _drop_instance(tables: Tables, record: InstanceRecord) -> None:
    tables.catalog.remove_instance(record, tables.revision)
    if record.lease:
        tables.leases.detach(record.lease, record.spec)
        lease = tables.leases.records[record.lease]
        if lease.implicit and lease.attached is None:
            del tables.leases.records[record.lease]


def _node_instances(tables: Tables) -> list[InstanceRecord]:
    state = tables.catalog.find(*OWN_SERVICE)
    return [] if state is None else list(state.instances.values())


def occupied(tables: Tables, level: int = feature_levels.LEVEL) -> Failure | None:
    """Return a failure if the cluster contains anything but what its nodes and agents wrote about themselves."""
    state = tables.catalog.find(*OWN_SERVICE)
    others = tables.catalog.services - (state is not None and state.record is None)
    leases = len(tables.leases.records) - sum(1 for record in _node_instances(tables) if record.lease)
    keys = len(tables.keys.records)
    if level >= feature_levels.AGENTS:
        keys -= _count_agent_records(tables)
        leases -= len(_live_agents(tables))
    if level >= feature_levels.CONVERGENCE:
        keys -= sum(1 for _ in tables.keys.with_prefix(host_tokens.TOMBSTONES))
    if level >= feature_levels.ROUTES and overlay_blocks.KEY in tables.keys.records:
        keys -= 1  # the hosts claim their blocks again
    counts: dict[str, Any] = {"service(s)": others, "key(s)": keys, "lease(s)": leases}
    contents = ", ".join(f"{count} {kind}" for kind, count in counts.items() if count)
    if not contents and all(_has_exclusive_lease(tables, record) for record in _node_instances(tables)):
        return None
    remedy = FORCE_HINT if level >= feature_levels.RECOVERY else "a backup is restored into a new cluster only"
    return Failure("conflict", f"the cluster is not empty, it holds {contents or 'shared leases'}: {remedy}")


def _count_agent_records(tables: Tables) -> int:
    prefixes = (entry.prefix for entry in own_keys.TABLE if entry.has_agent_records)
    keys = (key for prefix in prefixes for key in tables.keys.with_prefix(prefix))
    return sum(agent_records.is_record(key, tables.keys.records) for key in keys)


def _has_exclusive_lease(tables: Tables, record: InstanceRecord) -> bool:
    """Return whether nothing else is attached to the instance's lease."""
    return not record.lease or (
        tables.leases.count(record.lease) == 1 and tables.leases.is_attached(record.lease, record.spec)
    )


def unstage(ctx: ApplyContext, command: Unstage) -> Result:
    """Discard a staged restore. A missing one is not an error."""
    staged = ctx.tables.staged
    if staged is None or staged.id != command.id:
        return ctx.written()
    ctx.tables.staged = None
    return ctx.written(deleted=1)


def drop_stale(tables: Tables) -> None:
    """Discard a staged restore that has made no progress for ``limits.RESTORE_AGE_MS`` of log time."""
    staged = tables.staged
    if staged is not None and tables.time_ms - staged.time_ms > limits.RESTORE_AGE_MS:
        tables.staged = None
