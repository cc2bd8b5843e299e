"""The state change of ``discovery recover``: the same content under a new history (a new sequence of revisions)."""

from msgspec.structs import replace

from discovery.cluster.store.apply import restore, restored_holders
from discovery.cluster.store.snapshot import reader
from discovery.cluster.store.snapshot.backup import restored_serial
from discovery.cluster.store.store import Store
from discovery.cluster.store.tables.changelog import ChangeLog, EventLog
from discovery.cluster.store.tables.lineage import Origin
from discovery.cluster.store.tables.mark_log import MarkLog


def with_new_history(store: Store, history: str, now_ms: int) -> Store:
    """Return a copy of the state that watchers, edges and DNS secondaries treat like a restored backup.

    They may have seen revisions that the surviving node never received, so those numbers must not be used again. Unlike
    a restore, this keeps the idempotency table: a retried write that survived is not applied twice.
    """
    tables = reader.load(store.snapshot().chunks())
    revision = tables.revision + restore.STEP
    tables.history, tables.revision, tables.base = history, revision, revision
    tables.serial = restored_serial(tables.serial, now_ms) + restore.STEP
    tables.log, tables.events, tables.staged = ChangeLog(revision), EventLog(), None
    tables.mark_log = MarkLog()
    tables.events.floor = tables.catalog.changed = tables.keys.changed = revision
    leases = tables.leases.records
    for lease_id, lease in leases.items():
        leases[lease_id] = replace(lease, remaining_ms=None)
    restore.mark_leases(tables)
    restored_holders.doubt_recovered(tables, now_ms)
    if tables.lineage.origins:  # otherwise the feature level may be too low, and the audit record stands in
        tables.lineage = tables.lineage.with_history(Origin(history, now_ms, store.history))
    if tables.audit.last_id:  # otherwise the feature level may be too low
        origin = f"from revision {store.revision} of history {store.history}"
        tables.audit.add(now_ms, "recover", "cluster", "recovered", history, origin)
    return Store(tables)
