"""The audit trail."""

from typing import Annotated, get_args

import msgspec

from discovery.api.schema.responses.enums import known
from discovery.base.command import AuditKind

_Kind = Annotated[str, known(*get_args(AuditKind))]


class AuditRecordView(msgspec.Struct):
    """One change. ``actor`` is a token, a node or a component, and ``edge`` is the edge that forwarded the request."""

    id: int
    time: str | None
    kind: _Kind
    action: str
    name: str
    detail: str
    actor: str | None
    address: str | None
    edge: str | None


class AuditRetention(msgspec.Struct):
    """The records kept of one kind. None after ``complete_since`` was dropped; null means that none ever was."""

    kind: _Kind
    records: int
    limit: int
    complete_since: str | None


class AuditRecords(msgspec.Struct, kw_only=True):
    """A page of the audit trail, newest first. ``recording`` is always true."""

    records: list[AuditRecordView]
    revision: int
    next: str | msgspec.UnsetType = msgspec.UNSET
    recording: bool
    retention: list[AuditRetention]
