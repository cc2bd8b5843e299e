"""Enforce the cluster setting ``check_targets`` when a client registers a check, in either API. No I/O."""

from __future__ import annotations

from collections.abc import Collection, Iterable
from typing import Protocol

from discovery.access.acl import Access
from discovery.errors import Forbidden
from discovery.keys.agents import stored_settings
from discovery.model import KeyRecord


class Keys(Protocol):
    """A store, or a plan that turns each read into a condition of its write."""

    def key(self, key: str, /) -> KeyRecord | None:
        """Return one key."""


def are_limited(keys: Keys, access: Access) -> bool:
    """Return whether a client's checks may probe only the addresses of their own instance or node."""
    return not access.allows("operate") and stored_settings(keys.key).check_targets == "instance"


def require_own(targets: Iterable[str], addresses: Collection[str]) -> None:
    """Raise Forbidden unless each target is empty or one of the addresses. A host name is compared unresolved."""
    for target in targets:
        if target and target not in addresses:
            raise Forbidden(
                f"a check must not probe {target}, because the setting check_targets limits it to the addresses of "
                f"what it checks: {', '.join(addresses) or 'it has none'}. Use one of those, or an operator's token"
            )
