"""Add a record to the audit trail for something that happens outside the replicated state."""

import logging
from typing import Final

from discovery.base.command import AuditKind, Note
from discovery.base.errors import RegistryError
from discovery.cluster.registry.served import ServedRegistry

logger: Final = logging.getLogger("discovery.audit")


async def note(registry: ServedRegistry, actor: str, kind: AuditKind, action: str, name: str, detail: str = "") -> None:
    """Replicate one record. Without a quorum, write it to the log instead."""
    try:
        await registry.write(Note(kind, action, name, detail), actor=actor)
    except RegistryError as error:
        fields = {"actor": actor, "record": f"{kind} {action} {name} {detail}".rstrip(), "error": error.detail}
        logger.info("cannot add a record to the audit trail", extra=fields)
