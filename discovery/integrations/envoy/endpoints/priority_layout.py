"""Arrange the endpoints of a service that needs no selection: one Envoy priority per instance priority."""

from collections.abc import Iterable
from typing import Final

import msgspec

from discovery.api.request.pagination import in_slices
from discovery.base.model import InstanceRecord
from discovery.integrations.envoy.endpoints import groups as envoy_groups
from discovery.integrations.envoy.endpoints.groups import Chunks, Encoding, Tier
from discovery.integrations.envoy.endpoints.resources import Endpoint

_LOCALITY_BYTES: Final = 700
_TIER_BYTES: Final = 1_500


class Member(msgspec.Struct, frozen=True, gc=False):
    """The endpoints that one instance contributes to an assignment.

    Args:
        sockets: each of its addresses with the selected port, even if another instance represents it.
        localities: the groups that have its endpoints.
    """

    sockets: tuple[str, ...]
    priority: int
    localities: tuple[str, ...]


class PriorityLayout:
    """The endpoints of one resource, by the priority of their instances."""

    def __init__(self, encoding: Encoding) -> None:
        self._encoding: Final = encoding
        self._tiers: Final[dict[int, Tier]] = {}

    @property
    def size(self) -> int:
        """The estimated memory in bytes, besides the encodings."""
        return sum(_TIER_BYTES + tier.locality_count * _LOCALITY_BYTES for tier in self._tiers.values())

    def add(
        self, id: str, record: InstanceRecord | None, sockets: tuple[str, ...], endpoints: Iterable[Endpoint]
    ) -> Member:
        """Add the endpoints of an instance, or the virtual IPs if there is no record."""
        priority = 0 if record is None else record.spec.priority
        localities: dict[str, bytes] = {}
        for addresses, _, endpoint in endpoints:
            locality = ",".join(addresses[1:])
            localities[locality] = localities.get(locality, b"") + self._encoding.endpoint(endpoint)
        if localities and priority not in self._tiers:
            self._tiers[priority] = Tier(self._encoding)
        for locality, encoded in localities.items():
            self._tiers[priority].add(locality, id, encoded)
        return Member(sockets, priority, tuple(localities))

    def remove(self, id: str, member: Member) -> None:
        """Undo :meth:`add`."""
        for locality in member.localities:
            self._tiers[member.priority].remove(locality, id)
        if member.localities and not self._tiers[member.priority]:
            del self._tiers[member.priority]

    async def encode(self) -> tuple[Chunks, list[int]]:
        """Return the groups and their digests. Priorities have no gaps; those beyond Envoy's limit share the last."""
        last = envoy_groups.PRIORITIES_MAX - 1
        tiers = [self._tiers[priority] for priority in sorted(self._tiers)]
        for rank, tier in enumerate(tiers):
            await _prepare(tier, min(rank, last))
        if len(tiers) > last + 1:
            tiers[last:] = [await self._merge(tiers[last:], last)]
        groups: Chunks = []
        digests = []
        for tier in tiers:
            chunks, tier_digest = tier.encoded()
            groups += chunks
            digests.append(tier_digest)
        return groups, digests

    async def _merge(self, tiers: list[Tier], rank: int) -> Tier:
        """Return one tier with the endpoints of all these, in their order."""
        merged = Tier(self._encoding)
        items = ((number, *item) for number, tier in enumerate(tiers) for item in tier.items())
        async for number, locality, id, endpoints in in_slices(items):
            merged.add(locality, f"{number:05} {id}", endpoints)
        await _prepare(merged, rank)
        return merged


async def _prepare(tier: Tier, rank: int) -> None:
    async for _ in in_slices(tier.prepare(rank)):
        pass
