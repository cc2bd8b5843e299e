"""Decide which node's entry a request for a service or check ID refers to. No I/O.

IDs are unique per agent, so many hosts can own the same one. A client may still register at one agent and report at
another. The rules here allow that, but never let a request act on another host's replica.

An *origin* is the address of a client's host. A client is *local* if it runs on the host of the agent that it calls.
"""

import hashlib
from collections.abc import Iterable, Sequence
from typing import Final, Literal

import msgspec
from msgspec.structs import replace

from discovery.base.model import KeyRecord
from discovery.base.reserved_keys import catalog_names, core_keys
from discovery.base.reserved_keys.catalog_records import CheckRecord, Owner, ServiceRecord, encode
from discovery.base.reserved_keys.core_keys import decode
from discovery.cluster.catalog.plan import BatchPlan, PlannedCatalog

Action = Literal["keep_alive", "read", "disrupt"]
"""What a request does: pass, warn, or end maintenance; read; or anything that can take a service out of DNS."""


IdKind = Literal["service", "check"]
GUARDED_OWNERS_MAX: Final = 4  # of one origin; with more, the agents of one machine would conflict with each other


class Client(msgspec.Struct, frozen=True):
    """The sender of a request, and the agent that it called."""

    agent: str
    origin: str
    local: bool


def is_default_id(id: str, name: str, port: int) -> bool:
    """Return whether a service ID is one that libraries derive, and that every replica therefore has."""
    return id.lower() in (name.lower(), f"{name.lower()}-{port}")


def endpoint(address: str, port: int) -> str:
    """Return the value of :attr:`Owner.endpoint`."""
    return f"{address} {port}"


def resolve(owners: Sequence[Owner], client: Client, action: Action) -> Owner | None:
    """Return the owner that a request refers to, or ``None`` if the ID is unknown to this client.

    Args:
        owners: the agent's own entry, the entries with the client's origin, and at least two others if there are any.
    """
    here = next((owner for owner in owners if owner.node == client.agent), None)
    if here is not None and (client.local or here.origin == client.origin):
        return here
    own = [owner for owner in owners if _is_own(owner, client)]
    if len(own) == 1:
        return own[0]
    if here is not None:
        return here
    return owners[0] if len(owners) == 1 and _may_borrow(owners[0], client, action) else None


def _is_own(owner: Owner, client: Client) -> bool:
    """Return whether the client registered an entry. Several agents on one machine give their clients one origin."""
    return owner.origin == client.origin and not (owner.shared and owner.local and client.local)


def _may_borrow(owner: Owner, client: Client, action: Action) -> bool:
    """Return whether a client may use the only entry with an ID, which another origin registered."""
    if owner.shared or owner.private:
        return False
    return action == "keep_alive" or not (owner.local and client.local)


def predecessor(owners: Sequence[Owner], client: Client, endpoint: str) -> Owner | None:
    """Return the client's own entry on another node, which its registration of the same ID replaces."""
    own = (owner for owner in owners if owner.origin == client.origin and owner.node != client.agent)
    return next((owner for owner in own if not (owner.local and client.local) or owner.endpoint == endpoint), None)


def destination(owners: Sequence[Owner], client: Client, previous: Owner | None) -> str:
    """Return the node of a registration. A remote client's entry stays in place if moving it would displace another."""
    taken = any(owner.node == client.agent and owner.origin != client.origin for owner in owners)
    return previous.node if previous is not None and taken and not client.local else client.agent


class OwnerIndex:
    """The owners of one ID (keys ``consul/owner/KIND/ID/ORIGIN/NODE``), read and changed through a plan.

    Each owner has its own key, and no operation reads the keys of all owners. Hosts that share an ID therefore do not
    conflict with each other. The key holds a digest of the ID, so its length does not depend on the client's input.
    """

    def __init__(self, plan: BatchPlan, kind: IdKind, id: str) -> None:
        self._plan = plan
        self._id = (kind, hashlib.sha256(id.encode()).hexdigest()[:32])
        self._prefix = core_keys.key(catalog_names.OWNERS, *self._id) + "/"

    def _key(self, origin: str, node: str) -> str:
        return core_keys.key(self._prefix, origin or "-", node)

    def former_key(self, origin: str) -> str:
        """Return the key that exists for a while after the entry of a remote client was removed."""
        return core_keys.key(catalog_names.FORMER_OWNERS, *self._id, origin)

    def _owners(self, keys: Iterable[tuple[str, KeyRecord | None]]) -> list[Owner]:
        decoded = ((key, decode(record.value, Owner)) for key, record in keys if record is not None)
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


def has_owner(entry: ServiceRecord | CheckRecord) -> bool:
    """Return whether an entry can be in the index of owners. Those of ``catalog/register`` are not."""
    return bool(entry.origin) or entry.node == catalog_names.CLUSTER_NODE


def claim(planned: PlannedCatalog, kind: IdKind, id: str, owner: Owner) -> None:
    """Add an entry to the index of owners. One on the cluster node is added only once an agent has its ID too."""
    index = OwnerIndex(planned.plan, kind, id)
    if owner.node == catalog_names.CLUSTER_NODE:
        if index.sample():
            index.put(Owner(catalog_names.CLUSTER_NODE))
    else:
        find = planned.service if kind == "service" else planned.check
        is_new = index.get(owner.origin, owner.node) is None
        if is_new and find(catalog_names.CLUSTER_NODE, id) is not None:
            index.put(Owner(catalog_names.CLUSTER_NODE))
        index.put(owner)


def release(plan: BatchPlan, kind: IdKind, entry: ServiceRecord | CheckRecord) -> None:
    """Remove an entry from the index of owners."""
    if entry.node == catalog_names.CLUSTER_NODE:
        OwnerIndex(plan, kind, entry.id).remove("", entry.node)
    elif entry.origin:
        OwnerIndex(plan, kind, entry.id).remove(entry.origin, entry.node)
