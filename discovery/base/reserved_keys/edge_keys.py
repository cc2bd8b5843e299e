"""Which keys stay off edges unless the cluster setting ``edge_keys`` is on. No I/O.

Edges still get the records that the cluster keeps in keys: Consul's catalog, checks, sessions, events and queries, the
settings, and the state of syncs. A change to any other key reaches them as a write of :data:`MARKER`, so that their
revisions have no gaps. A state without the keys of users always has that key.
"""

from collections.abc import Callable
from typing import Final

from discovery.base.model import KeyRecord
from discovery.base.reserved_keys import catalog_names, core_keys, own_keys, sync_keys
from discovery.base.reserved_keys.agents import stored_flags, stored_settings

Lookup = Callable[[str], KeyRecord | None]
"""Returns the record of a key in a state."""

MARKER: Final = core_keys.WITHHELD
_PRIVATE: Final = (catalog_names.LOCKS, catalog_names.DELAYS)  # locks name keys
_SYNC_PARTS: Final = (
    sync_keys.LEASE, sync_keys.REPLICA, sync_keys.CONNECTED, sync_keys.STALE, sync_keys.SOURCE, sync_keys.CLAIM
)  # fmt: skip


def is_of_users(key: str, prefix: bool = False) -> bool:
    """Return whether a key, or with ``prefix`` any key that starts with it, stays off edges."""
    entry = own_keys.find(key)
    if entry is None or (prefix and not entry.prefix.endswith("/")):
        return True
    if key.startswith(core_keys.ALL):
        return key.startswith(_PRIVATE)
    return not (key.startswith(sync_keys.ALL) and sync_keys.split(key)[1] in _SYNC_PARTS) or (prefix and key[-1] != "/")


def are_kept_off(state: Lookup) -> bool:
    """Return whether the settings in a state keep keys off edges."""
    return not stored_settings(state).edge_keys


def awaits_default(state: Lookup) -> bool:
    """Return whether ``edge_keys`` is on although no operator has chosen that, so that the leader will turn it off."""
    if are_kept_off(state):
        return False
    return not stored_flags(state)["edge_keys_chosen"]


def are_missing(state: Lookup) -> bool:
    """Return whether a state is that of an edge, and lacks the keys of users."""
    return state(MARKER) is not None


def are_withheld(state: Lookup) -> bool:
    """Return whether the feed of a state is without the keys of users."""
    return are_kept_off(state) or are_missing(state)


def marker(revision: int) -> KeyRecord:
    """Return the record of :data:`MARKER`."""
    return KeyRecord(b"", 0, revision, revision, 1)
