"""Add a record to the audit trail for something that happens outside the replicated state."""

from __future__ import annotations

import logging
from typing import Final, Protocol

from discovery.command import AuditKind, Command, Note, TxnDone, Written
from discovery.errors import RegistryError

logger: Final = logging.getLogger("discovery.audit")


class Writer(Protocol):
    """The part of :class:`discovery.registry.service.Registry` that replicates commands."""

    async def write(self, command: Command, *, actor: str = "") -> Written | TxnDone:
        """Apply a command through Raft."""


async def note(registry: Writer, actor: str, kind: AuditKind, action: str, name: str, detail: str = "") -> None:
    """Replicate one record. Without a quorum, write it to the log instead."""
    try:
        await registry.write(Note(kind, action, name, detail), actor=actor)
    except RegistryError as error:
        fields = {"actor": actor, "record": f"{kind} {action} {name} {detail}".rstrip(), "error": error.detail}
        logger.info("cannot add a record to the audit trail", extra=fields)
