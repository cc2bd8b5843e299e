"""Enforce the cluster setting ``check_targets`` when a client registers a check, in either API. No I/O."""

from __future__ import annotations

from collections.abc import Collection, Iterable

from discovery.core.acl import Access
from discovery.core.agents import stored_settings
from discovery.errors import Forbidden
from discovery.store import Store


def are_limited(store: Store, access: Access) -> bool:
    """Return whether a client's checks may probe only the addresses of their own instance or node."""
    return not access.allows("operate") and stored_settings(store.key).check_targets == "instance"


def require_own(targets: Iterable[str], addresses: Collection[str]) -> None:
    """Raise Forbidden unless each target is empty or one of the addresses. A host name is compared unresolved."""
    for target in targets:
        if target and target not in addresses:
            raise Forbidden(
                f"a check must not probe {target}, because the setting check_targets limits it to the addresses of "
                f"what it checks: {', '.join(addresses) or 'it has none'}. Use one of those, or an operator's token"
            )
