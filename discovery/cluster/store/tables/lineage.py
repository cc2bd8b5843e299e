"""The histories from which a cluster descends, as its audit trail records them. No I/O.

A *history* is the id of a sequence of revisions, and the backups of every release name theirs. A backup is a cluster's
own if the cluster has that history or descends from it. A rebuilt cluster therefore owns the backups of its
predecessor, but a cluster does not own those of a copy that was made from it. If the trail lacks a step, the earlier
backups count as another cluster's. ``apply`` reads these records, so rewording one needs a new feature level.
"""

import re
from typing import Final

from discovery.cluster.store.tables.audit import AuditRecord, AuditTrail

_ID: Final = r"([\w.-]+)"
_PARENT: Final = re.compile(rf"of history {_ID}")
_REPLACED: Final = re.compile(rf"(?:in place of|undoing) history {_ID}")


def describe(source: str, replaced: str = "", *, is_undo: bool = False) -> str:
    """Return the part of an audit record that says where a history comes from. An undone one is no ancestor."""
    text = f" of history {source}"
    if replaced:
        text += f", {'undoing' if is_undo else 'in place of'} history {replaced}"
    return text


def origins(trail: AuditTrail) -> dict[str, AuditRecord]:
    """Return the records of restores and recoveries, by the history that each has started."""
    return {record.name: record for record in trail.records(["cluster"]) if record.action in ("restored", "recovered")}


def own_histories(trail: AuditTrail, history: str) -> set[str]:
    """Return a history and its ancestors."""
    records = origins(trail)
    found, pending = {history}, [history]
    while pending:
        if (record := records.get(pending.pop())) is not None:
            parents = set(_PARENT.findall(record.detail)) - found
            found |= parents
            pending += parents
    return found


def lived_histories(trail: AuditTrail, history: str) -> set[str]:
    """Return a history and those that restores have replaced on the way to it. No other running cluster has them."""
    records, found = origins(trail), set()
    while history and history not in found:
        found.add(history)
        history = _replaced(records[history]) if history in records else ""
    return found


def replacement_ms(trail: AuditTrail, history: str) -> int:
    """Return when a restore replaced a history, in Unix ms, or 0 if that is not known."""
    return min((record.time_ms for record in origins(trail).values() if _replaced(record) == history), default=0)


def has_returned(trail: AuditTrail, history: str, source: str) -> bool:
    """Return whether a history began with an undo that returned to ``source``."""
    record = origins(trail).get(history)
    return record is not None and f" of history {source}, undoing " in record.detail


def replaced_by(trail: AuditTrail, history: str) -> str:
    """Return the history that a restore has replaced with this one, or an empty string if it is not known."""
    record = origins(trail).get(history)
    return "" if record is None else _replaced(record)


def _replaced(record: AuditRecord) -> str:
    match = _REPLACED.search(record.detail)
    return "" if match is None else match[1]
