"""The registry: one interface over Raft, the store, leases and the change feed."""

from __future__ import annotations

from typing import TYPE_CHECKING, Any

if TYPE_CHECKING:
    from discovery.registry.service import Registry

__all__ = ["Registry"]


def __getattr__(name: str) -> Any:
    """Import ``Registry`` on first use, so that the other modules of this package do not load Raft."""
    if name in __all__:
        from discovery.registry import service

        return getattr(service, name)
    raise AttributeError(name)
