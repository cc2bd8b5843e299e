"""Lists as text that is kept: who balances load asks for the same service again and again. Pure.

While a service stays as it is, so does the list of its instances, but for what hangs on time or on others: the leases
and the revision. These are put into the text for each answer.
"""

from __future__ import annotations

import weakref
from collections.abc import Callable, Mapping, Sequence
from typing import Final

import msgspec

from discovery import limits
from discovery.api.schema import views
from discovery.api.schema.codec import encode, seconds
from discovery.model import InstanceRecord, lease_text

_NULL_LEASE: Final = b'"lease":null'  # no value that a client chose can hold this: its quotes would be escaped
_LEASE: Final = '"lease":{"id":"%s","ttl":%%b,"remaining":%%b}'
Service = tuple[str, str]
"""Namespace and name."""
State = tuple[str, int]
"""A history and the index of a service in it: as long as it is the same, so is the list."""


class CachedList(msgspec.Struct, frozen=True, gc=False):
    """All instances of a service.

    Args:
        leases: of the instances, in their order, without those that have none.
        form: the list with places for the TTL of each lease, for what remains of it, and for the revision.
    """

    state: State
    leases: tuple[int, ...]
    template: bytes

    def render(self, ttls: Sequence[int], remaining: Mapping[int, int | None], revision: int) -> bytes:
        """The list as it stands at a revision, with the TTL of each lease (0: unknown) and its rest, milliseconds."""
        leases = zip(self.leases, ttls, strict=True)
        numbers = [seconds(milliseconds) for id, ttl_ms in leases for milliseconds in (ttl_ms or None, remaining[id])]
        numbers.append(revision)
        return self.template % tuple(encode(numbers)[1:-1].split(b","))


def build_list(state: State, records: Sequence[InstanceRecord], zone: str) -> CachedList:
    """The list of these instances."""
    shown = [views.instance(record, None, None, zone) for record in records]
    first, *others = encode(views.page("instances", shown, None, 0)).replace(b"%", b"%%").split(_NULL_LEASE)
    leases = [(_LEASE % lease_text(record.lease)).encode() if record.lease else _NULL_LEASE for record in records]
    form = first + b"".join([part for both in zip(leases, others, strict=True) for part in both])
    return CachedList(
        state, tuple([record.lease for record in records if record.lease]), form.removesuffix(b"0}") + b"%b}"
    )


class ListCache:
    """The lists that were asked for last, as far as ``limits.LISTS_BYTES_MAX`` goes."""

    def __init__(self) -> None:
        self._entries: Final[dict[Service, CachedList]] = {}
        self._store: Callable[[], object] = lambda: None
        self.bytes = 0

    def for_store(self, store: object) -> ListCache:
        """These lists, which are all made anew once another state is in the place of ``store``."""
        if self._store() is not store:  # an edge that went wrong reads the same revisions again, rightly
            self._store = weakref.ref(store)
            self._entries.clear()
            self.bytes = 0
        return self

    def __contains__(self, service: Service) -> bool:
        """Whether there is a list of it, of whatever state."""
        return service in self._entries

    def get(self, service: Service, state: State) -> CachedList | None:
        """The list of a service in this state, if it is there."""
        known = self._entries.get(service)
        return known if known is not None and known.state == state else None

    def put(self, service: Service, made: CachedList) -> None:
        """Keep it, and let the oldest go for it."""
        self._drop(service)
        self._entries[service] = made
        self.bytes += _size(made)
        while self.bytes > limits.LISTS_BYTES_MAX:
            self._drop(next(iter(self._entries)))

    def _drop(self, service: Service) -> None:
        old = self._entries.pop(service, None)
        self.bytes -= 0 if old is None else _size(old)


def _size(made: CachedList) -> int:
    return 500 + len(made.template) + 50 * len(made.leases)
