"""The interface between an engine's watcher and whatever acts on its containers."""

from __future__ import annotations

from collections.abc import Sequence
from typing import Protocol

from discovery.containers.model.desired import Claim
from discovery.containers.tracker.plan import Cause


class ClaimSink(Protocol):
    """A receiver of claims, such as the reconciler."""

    def set_claims(self, container: str, claims: Sequence[Claim], cause: Cause) -> None:
        """Replace a container's claims, without blocking."""

    async def report_stop(self, container: str) -> None:
        """Note that a container's exit was a requested stop."""
