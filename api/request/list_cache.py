"""A cache of encoded instance lists, for load balancers that poll the same service. No I/O.

While a service is unchanged, only the lease times and the revision in its list vary. They are filled into a cached
template for each response.
"""

from collections.abc import Mapping, Sequence
from typing import Final

import msgspec
from msgspec import UNSET

from discovery.api.schema import views
from discovery.api.schema.codec import encode
from discovery.api.schema.responses.instances import Instances, InstanceView
from discovery.api.schema.responses.services import SettingsView
from discovery.base.model import InstanceRecord, lease_text
from discovery.cluster.registry.sized_cache import SizedCache

_NULL_LEASE: Final = b'"lease":null'  # cannot occur in a client's value, whose quotes would be escaped
_LEASE: Final = '"lease":{"id":"%s","ttl":%%b,"remaining":%%b}'
Service = tuple[str, str]
"""Namespace and name."""
State = tuple[str, int]
"""The store's history ID and the revision of the service's last change. Together they identify the list's content."""


class CachedList(msgspec.Struct, frozen=True, gc=False):
    """The encoded instances of one service.

    Args:
        leases: the lease IDs of the instances that have one, in list order.
        template: the JSON, with placeholders for each lease's TTL and remaining time, and for the revision.
        has_settings: the list includes the settings of the service.
    """

    state: State
    leases: tuple[int, ...]
    template: bytes
    has_settings: bool = False

    @property
    def size(self) -> int:
        """The estimated memory in bytes."""
        return 500 + len(self.template) + 50 * len(self.leases)

    def render(self, ttls: Sequence[int], remaining: Mapping[int, int | None], revision: int) -> bytes:
        """Return the JSON at ``revision``. ``ttls`` (0 if unknown) and ``remaining`` are in milliseconds."""
        times = [ms for place, id in enumerate(self.leases) for ms in (ttls[place] or None, remaining[id])]
        numbers = [ms and (ms / 1000 if ms % 1000 else ms // 1000) for ms in times]  # codec.seconds, without its calls
        numbers.append(revision)
        return self.template % tuple(encode(numbers)[1:-1].split(b","))


def list_body(
    items: list[InstanceView], next_after: str | None, revision: int, settings: SettingsView | None
) -> Instances:
    """Return a page of instances. ``settings`` are for clients that apply the selection rules themselves."""
    return Instances(settings=settings or UNSET, instances=items, revision=revision, next=next_after or UNSET)


def build_list(
    state: State, records: Sequence[InstanceRecord], zone: str, settings: SettingsView | None = None
) -> CachedList:
    """Encode the instances as a template."""
    items = [views.instance(record, None, None, zone) for record in records]
    first, *others = encode(list_body(items, None, 0, settings)).replace(b"%", b"%%").split(_NULL_LEASE)
    leases = [(_LEASE % lease_text(record.lease)).encode() if record.lease else _NULL_LEASE for record in records]
    template = first + b"".join([part for pair in zip(leases, others, strict=True) for part in pair])
    lease_ids = tuple([record.lease for record in records if record.lease])
    return CachedList(state, lease_ids, template.removesuffix(b"0}") + b"%b}", settings is not None)


ListCache = SizedCache[Service, CachedList]
