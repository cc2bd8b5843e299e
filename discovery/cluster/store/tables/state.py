"""The complete replicated state. Every field is stored in a snapshot or derived from one."""

from collections import deque

from discovery.base import limits
from discovery.base.holders import Holders
from discovery.base.model import REPLICATED, ChangeSet, Instance, InstanceRecord, Token
from discovery.base.traffic import holds
from discovery.base.traffic.holds import Intent
from discovery.cluster.store.tables import legacy_lineage
from discovery.cluster.store.tables.arrivals import Arrivals
from discovery.cluster.store.tables.audit import AuditTrail
from discovery.cluster.store.tables.brakes import Brakes
from discovery.cluster.store.tables.catalog import Catalog
from discovery.cluster.store.tables.changelog import ChangeLog, EventLog
from discovery.cluster.store.tables.departures import Departures
from discovery.cluster.store.tables.drains import Drains
from discovery.cluster.store.tables.idempotency import IdempotencyTable
from discovery.cluster.store.tables.interning import Interner
from discovery.cluster.store.tables.keyspace import Keyspace
from discovery.cluster.store.tables.leases import Leases
from discovery.cluster.store.tables.ledger import Ledger
from discovery.cluster.store.tables.lineage import Lineage, Origin
from discovery.cluster.store.tables.losses import Losses
from discovery.cluster.store.tables.mark_log import MarkLog
from discovery.cluster.store.tables.rivals import Rivals

Revocation = tuple[str, int]
"""The name and ``created_ms`` of a token. They stay the same in a rotation, but not if the name is used again."""


class StagedRestore:
    """A backup that is being restored.

    Attributes:
        time_ms: log time of the latest part.
        parts: the raw parts. Snapshots store these.
        size: total bytes of all parts.
        loader: the tables decoded from ``parts`` so far, or ``None`` if they must be rebuilt. Only the restore commands
            look into it.
    """

    __slots__ = ("id", "loader", "parts", "size", "time_ms")

    def __init__(self, id: int, time_ms: int) -> None:
        self.id = id
        self.time_ms = time_ms
        self.parts: list[bytes] = []
        self.size = 0
        self.loader: object | None = None

    def add(self, part: bytes, time_ms: int) -> None:
        """Append the next part."""
        self.parts.append(part)
        self.size += len(part)
        self.time_ms = time_ms


class Tables:
    """The tables of one state machine.

    Only :class:`discovery.cluster.store.apply.context.ApplyContext` modifies them, or
    :mod:`discovery.cluster.store.replica` on an edge.

    Attributes:
        history: ID of this sequence of revisions; empty until the cluster is bootstrapped.
        serial: the DNS zone's serial.
        base: the revision at which a backup was restored. Everything counts as changed at that revision.
        brakes: expired leases that are kept to preserve a service's ``min_healthy``.
        drains: ``draining`` and ``maintenance`` statuses set by operators.
        departures: the removals that agents must not undo.
        rivals: the processes that have lost an instance ID.
        losses: the instances that expired or crashed and have not been replaced.
        arrivals: the new instances that may turn out to be replacements.
        ledger: the token that each record is charged to, for quotas.
        lineage: the ancestry of the history, from feature level 17. Read it through :meth:`known_lineage`.
        staged: a restore in progress.
        revocations: the tokens that a restore must not bring back, oldest first. The oldest make room for new ones.
    """

    __slots__ = (
        "arrivals",
        "audit",
        "base",
        "brakes",
        "catalog",
        "departures",
        "drains",
        "events",
        "history",
        "idempotency",
        "interner",
        "keys",
        "leases",
        "ledger",
        "lineage",
        "log",
        "losses",
        "mark_log",
        "revision",
        "revocations",
        "rivals",
        "serial",
        "staged",
        "time_ms",
        "tokens",
    )

    def __init__(self) -> None:
        self.history = ""
        self.revision = 0
        self.serial = 0
        self.base = 0
        self.time_ms = 0
        self.catalog = catalog = Catalog()
        self.keys = Keyspace()
        self.leases = Leases()
        self.brakes = Brakes()
        self.drains = Drains()
        self.departures = Departures()
        self.rivals = Rivals()
        self.losses = Losses()
        self.arrivals = Arrivals()
        self.log = ChangeLog()
        self.events = EventLog()
        self.mark_log = MarkLog()
        self.audit = AuditTrail()
        self.lineage = Lineage()
        self.ledger = Ledger()
        self.idempotency = IdempotencyTable(self.ledger)
        self.interner = Interner(lambda: catalog.instances)  # without a cycle, so that replaced tables are freed
        self.staged: StagedRestore | None = None
        self.tokens: dict[str, Token] = {}
        self.revocations: deque[Revocation] = deque(maxlen=limits.REVOCATIONS_MAX)

    def serve(self, spec: Instance, intent: Intent) -> Instance:
        """Return an instance as it is served under its intent, that of its host, and its service's active host."""
        if self.keys.holds.hosts_over(spec):
            intent = intent.adding("host_maintenance")
        active_host = self.catalog.active_hosts.get((spec.namespace, spec.service), REPLICATED)
        return holds.served(spec, intent, is_inactive=active_host not in (REPLICATED, spec.agent.lower()))

    def holders(self, record: InstanceRecord) -> Holders:
        """Return a stored instance with the processes that have claimed its ID."""
        spec = record.spec
        lease = self.leases.records.get(record.lease)
        return Holders(record, self.rivals.of((spec.namespace, spec.service, spec.id)), lease.ttl_ms if lease else 0)

    def known_lineage(self) -> Lineage:
        """Return the ancestry of the history, also for a state or a backup from before that was a table."""
        return self.lineage if self.lineage.origins else legacy_lineage.read(self.audit)

    def migrate_lineage(self) -> None:
        """Start the table of the ancestry, with what the audit trail still has."""
        known = self.known_lineage()
        self.lineage = known.with_history(known.origins.get(self.history, Origin(self.history)))

    def commit(self, change_set: ChangeSet) -> None:
        """Advance to the revision of ``change_set``, whose changes have been made, and append it to the change log."""
        self.revision, self.serial = change_set.revision, change_set.serial
        for old in self.log.append(change_set):
            self.catalog.prune_tombstones(old.changes, self.log.floor)
            self.keys.prune_tombstones(old.changes, self.log.floor)
