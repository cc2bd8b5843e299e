"""The replicated part of leases: TTL, version and attachments. Deadlines exist only on the leader."""

import msgspec

from discovery.base.model import Instance, Lease

Attachment = tuple[str, str, str] | str  # an instance as (namespace, service, ID), or a key


class LeaseRecord(msgspec.Struct, gc=False):
    """A stored lease. Snapshots share it with the live state, so only ``attached`` may be modified in place.

    Args:
        implicit: it was created by a registration or a batch and is removed with its last attachment. Other leases stay
            until they expire.
        attached: nothing, one instance, one key, or a dictionary of several. Most leases have one instance, whose
            specification already exists; a dictionary for each would double the memory.
    """

    ttl_ms: int
    version: int
    remaining_ms: int | None
    implicit: bool
    attached: Instance | str | dict[Attachment, None] | None = None


def _attachment(attached: Instance | str) -> Attachment:
    return attached if isinstance(attached, str) else (attached.namespace, attached.service, attached.id)


class Leases:
    """All leases by id."""

    __slots__ = ("records",)

    def __init__(self) -> None:
        self.records: dict[int, LeaseRecord] = {}

    def replace(self, lease_id: int, ttl_ms: int, *, implicit: bool) -> LeaseRecord:
        """Grant a lease, or increment its version and restart its TTL while keeping its attachments."""
        old = self.records.get(lease_id)
        lease = (
            LeaseRecord(ttl_ms, 1, None, implicit)
            if old is None
            else LeaseRecord(ttl_ms, old.version + 1, None, old.implicit, old.attached)
        )
        self.records[lease_id] = lease
        return lease

    def checkpoint(self, lease_id: int, remaining_ms: int) -> None:
        """Record the remaining TTL of an existing lease without changing its version."""
        old = self.records[lease_id]
        self.records[lease_id] = LeaseRecord(old.ttl_ms, old.version, remaining_ms, old.implicit, old.attached)

    def attach(self, lease_id: int, item: Instance | str) -> None:
        """Attach an instance or a key to a lease. Attaching it twice is harmless."""
        lease = self.records[lease_id]
        attached = lease.attached
        if isinstance(attached, dict):
            attached[_attachment(item)] = None
        elif attached is None or _attachment(attached) == _attachment(item):
            lease.attached = item
        else:
            lease.attached = {_attachment(attached): None, _attachment(item): None}

    def detach(self, lease_id: int, item: Instance | str) -> None:
        """Detach an instance or a key from a lease, if it is attached."""
        lease = self.records[lease_id]
        attached = lease.attached
        if isinstance(attached, dict):
            attached.pop(_attachment(item), None)
            # A single attachment stays a dictionary here but not after a snapshot, so nothing may depend on the form.
            lease.attached = attached or None
        elif attached is not None and _attachment(attached) == _attachment(item):
            lease.attached = None

    def is_attached(self, lease_id: int, item: Instance | str) -> bool:
        """Return whether an instance or a key is attached to the lease."""
        attached = self.records[lease_id].attached
        if isinstance(attached, dict):
            return _attachment(item) in attached
        return attached is not None and _attachment(attached) == _attachment(item)

    def count(self, lease_id: int) -> int:
        """Return the number of attachments of a lease."""
        attached = self.records[lease_id].attached
        return len(attached) if isinstance(attached, dict) else int(attached is not None)

    def brief(self, lease_id: int) -> Lease:
        """Return a lease without its attachments, in O(1)."""
        lease = self.records[lease_id]
        return Lease(lease_id, lease.ttl_ms, lease.version, lease.remaining_ms)

    def full(self, lease_id: int) -> Lease:
        """Return a lease with its sorted attachments."""
        lease = self.brief(lease_id)
        instances, keys = sorted_attachments(self.records[lease_id])
        lease.instances, lease.keys = tuple(instances), tuple(keys)
        return lease


def sorted_attachments(lease: LeaseRecord) -> tuple[list[tuple[str, str, str]], list[str]]:
    """Return a lease's instances and keys, sorted, because the order of attachment is not replicated state."""
    attached = lease.attached
    if attached is None:
        return [], []
    items = attached if isinstance(attached, dict) else (_attachment(attached),)
    instances = sorted(item for item in items if isinstance(item, tuple))
    return instances, sorted(item for item in items if isinstance(item, str))
