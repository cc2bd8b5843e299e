"""The index of the nodes that own a service or check ID (keys ``consul/owner/KIND/ID/ORIGIN/NODE``). No I/O.

Each owner has its own key, and no operation reads the keys of all owners. Hosts that share an ID therefore do not
conflict with each other. The key holds a digest of the ID, so its length does not depend on the client's input.
"""

from __future__ import annotations

import hashlib
from collections.abc import Iterable
from typing import Final, Literal

import msgspec
from msgspec.structs import replace

from discovery.catalog.ownership import Owner
from discovery.catalog.plan import Plan
from discovery.keys import names
from discovery.keys.records import encode
from discovery.model import KeyRecord

Kind = Literal["service", "check"]
GUARDED_OWNERS_MAX: Final = 4  # of one origin; with more, the agents of one machine would conflict with each other
_decode: Final = msgspec.json.Decoder(Owner).decode


class OwnerIndex:
    """The owners of one ID, read and changed through a plan."""

    def __init__(self, plan: Plan, kind: Kind, id: str) -> None:
        self._plan = plan
        self._id = (kind, hashlib.sha256(id.encode()).hexdigest()[:32])
        self._prefix = names.key(names.OWNERS, *self._id) + "/"

    def _key(self, origin: str, node: str) -> str:
        return names.key(self._prefix, origin or "-", node)

    def former_key(self, origin: str) -> str:
        """Return the key that exists for a while after the entry of a remote client was removed."""
        return names.key(names.FORMER_OWNERS, *self._id, origin)

    def _owners(self, keys: Iterable[tuple[str, KeyRecord | None]]) -> list[Owner]:
        decoded = ((key, _read(record)) for key, record in keys)
        return [owner for key, owner in decoded if owner and key == self._key(owner.origin, owner.node)]

    def get(self, origin: str, node: str) -> Owner | None:
        """Return one owner."""
        key = self._key(origin, node)
        return next(iter(self._owners([(key, self._plan.key(key))])), None)

    def of_origin(self, origin: str) -> list[Owner]:
        """Return the owners with this origin."""
        prefix = self._key(origin, "")
        stored = self._plan.sample(prefix)
        return self._owners(stored if len(stored) > GUARDED_OWNERS_MAX else self._plan.keys(prefix))

    def sample(self) -> list[Owner]:
        """Return a few owners: all if the ID is not shared, otherwise enough to show that it is."""
        stored = self._owners(self._plan.sample(self._prefix, 2))
        return stored if any(owner.shared for owner in stored) else self._owners(self._plan.keys(self._prefix))

    def put(self, owner: Owner) -> None:
        """Add or update an owner. If the ID has other owners, mark all of them as shared."""
        if (stored := self.get(owner.origin, owner.node)) is not None:
            shared = stored.shared
        else:
            others = self.sample()
            shared = bool(others)
            for other in others:
                if not other.shared:
                    self._write(replace(other, shared=True))
        self._write(replace(owner, shared=shared))

    def _write(self, owner: Owner) -> None:
        self._plan.ensure(self._key(owner.origin, owner.node), encode(owner))

    def remove(self, origin: str, node: str) -> None:
        """Remove an owner if it exists."""
        if self._plan.key(key := self._key(origin, node)) is not None:
            self._plan.delete(key)


def _read(record: KeyRecord | None) -> Owner | None:
    try:
        return None if record is None else _decode(record.value)
    except (msgspec.MsgspecError, ValueError, RecursionError):
        return None
