"""The registry: one interface over Raft, the store, leases and the change feed."""

from __future__ import annotations

import logging
from typing import TYPE_CHECKING, Any, Final

if TYPE_CHECKING:
    from discovery.registry.service import Registry

__all__ = ["Registry"]

logger: Final = logging.getLogger(__name__)
"""The parent of the loggers of this package."""

# The names in :mod:`.service`, by their exported names.
_SERVICE_NAMES: Final = {
    "Registry": "Registry",
    "TELL_S": "STATE_INTERVAL_S",
    "CONSIDER_S": "CATCH_UP_POLL_S",
    "FOUND_RETRY_S": "BOOTSTRAP_RETRY_S",
}


def __getattr__(name: str) -> Any:
    """Import ``Registry`` on first use, so that the other modules of this package do not load Raft."""
    if name in _SERVICE_NAMES:
        from discovery.registry import service

        return getattr(service, _SERVICE_NAMES[name])
    raise AttributeError(name)
