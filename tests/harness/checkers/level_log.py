"""Stored logs that freeze what ``apply`` does at each feature level."""

import hashlib
import lzma
from pathlib import Path

import msgspec
from msgspec.structs import replace

from discovery.base.command import Failure, Meta
from discovery.base.model import Change, InstanceRecord, ServiceRecord
from discovery.cluster.store import Outcome
from discovery.cluster.store.canonical import canonical_record, canonical_settings
from discovery.cluster.store.tables.idempotency import canonical_result


class Entry(msgspec.Struct, frozen=True, array_like=True):
    """One encoded command, and the :func:`fingerprint` of its outcome."""

    command: bytes
    meta: Meta
    outcome: bytes


class LevelLog(msgspec.Struct, frozen=True):
    """A log that starts from an empty state.

    Args:
        limits: overrides for ``discovery.base.limits``, so that a short log reaches the limits.
        digest: of the state after the last entry.
    """

    limits: dict[str, int]
    entries: list[Entry]
    digest: str


def fingerprint(outcome: Outcome) -> bytes:
    """Hash the result, changes and lease effects of a command. The wording of an error is not included."""
    result = outcome.result.code if isinstance(outcome.result, Failure) else canonical_result(outcome.result)
    group = outcome.group and replace(outcome.group, changes=tuple(map(_canonical_change, outcome.group.changes)))
    return hashlib.sha256(msgspec.msgpack.encode((result, group, outcome.leases))).digest()[:4]


def _canonical_change(change: Change) -> Change:
    record = change.record
    if isinstance(record, ServiceRecord):
        return replace(change, record=canonical_settings(record))
    return replace(change, record=canonical_record(record)) if isinstance(record, InstanceRecord) else change


def read(path: Path) -> list[LevelLog]:
    """Read the logs of one level."""
    return msgspec.msgpack.decode(lzma.decompress(path.read_bytes()), type=list[LevelLog])


def write(path: Path, logs: list[LevelLog]) -> None:
    """Store the logs of one level. Raises FileExistsError if the level is already frozen."""
    with path.open("xb") as file:
        file.write(lzma.compress(msgspec.msgpack.encode(logs)))
