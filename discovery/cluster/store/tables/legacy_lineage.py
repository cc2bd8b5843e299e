"""The ancestry of a state or a backup from below feature level 17, which only its audit trail records. No I/O.

The patterns match what those levels write, and must not change.
"""

import re
from typing import Final

from discovery.cluster.store.tables.audit import AuditRecord, AuditTrail
from discovery.cluster.store.tables.lineage import Lineage, Origin

_ORIGIN: Final = re.compile(r"of history ([\w.-]+)(?:, (in place of|undoing) history ([\w.-]+))?")


def read(trail: AuditTrail) -> Lineage:
    """Return the origins that the records of restores and recoveries name."""
    records = trail.records(["cluster"])
    return Lineage(_origin(record) for record in records if record.action in ("restored", "recovered"))


def _origin(record: AuditRecord) -> Origin:
    match = _ORIGIN.search(record.detail)
    if match is None:  # releases before 0.12.0 named no history
        return Origin(record.name, record.time_ms)
    source, relation, replaced = match.groups("")
    return Origin(record.name, record.time_ms, source, replaced, is_undo=relation == "undoing")
