"""Cache the candidates of large services, so that a selection reads only the instances that have changed."""

from __future__ import annotations

import asyncio
import weakref
from collections import Counter
from collections.abc import Hashable
from typing import Final, NamedTuple

import msgspec

from discovery import limits
from discovery.core.selection import Profile
from discovery.model import InstanceRecord

INSTANCES_MIN: Final = 1_000  # a smaller service is scanned in a few milliseconds
LIFETIME_S: Final = 60.0  # an entry keeps replaced records in memory


class Candidates(msgspec.Struct):
    """The candidates in the order of their IDs, the profile of each, and their number and total weight per profile.

    They include every change up to ``revision``, and possibly later ones. Once cached, they must not be modified.
    """

    revision: int
    records: list[InstanceRecord] = []
    profiles: list[Profile] = []
    counts: Counter[Profile] = msgspec.field(default_factory=Counter)
    weights: Counter[Profile] = msgspec.field(default_factory=Counter)

    def copy(self, revision: int) -> Candidates:
        """Return a copy that can be brought up to a later revision."""
        return Candidates(revision, self.records.copy(), self.profiles.copy(), self.counts.copy(), self.weights.copy())

    def insert(self, place: int, record: InstanceRecord, profile: Profile) -> None:
        """Add a candidate at an index of ``records``."""
        self.records.insert(place, record)
        self.profiles.insert(place, profile)
        self.counts[profile] += 1
        self.weights[profile] += record.spec.weight

    def remove(self, place: int) -> None:
        """Remove the candidate at an index of ``records``."""
        record, profile = self.records.pop(place), self.profiles.pop(place)
        self.counts[profile] -= 1
        self.weights[profile] -= record.spec.weight
        if not self.counts[profile]:
            del self.counts[profile], self.weights[profile]


class _Entry(NamedTuple):
    store: weakref.ref[object]
    candidates: Candidates
    size: int
    expiry: asyncio.TimerHandle


class CandidateCache:
    """The most recently read candidates, up to ``limits.SELECTIONS_BYTES_MAX``."""

    def __init__(self) -> None:
        self._entries: Final[dict[Hashable, _Entry]] = {}
        self.bytes = 0

    def get(self, store: object, key: Hashable) -> Candidates | None:
        """Return the candidates, current or not, if they are from this store. A snapshot can replace the store."""
        entry = self._entries.get(key)
        return entry.candidates if entry is not None and entry.store() is store else None

    def put(self, store: object, key: Hashable, candidates: Candidates) -> None:
        """Cache candidates, evicting the oldest ones if necessary."""
        self._drop(key)
        size = 32 * 1024 + 16 * len(candidates.records) + 400 * len(candidates.counts)  # the key can be a long query
        expiry = asyncio.get_running_loop().call_later(LIFETIME_S, self._drop, key)
        self._entries[key] = _Entry(weakref.ref(store), candidates, size, expiry)
        self.bytes += size
        while self.bytes > limits.SELECTIONS_BYTES_MAX:
            self._drop(next(iter(self._entries)))

    def _drop(self, key: Hashable) -> None:
        if (entry := self._entries.pop(key, None)) is not None:
            entry.expiry.cancel()
            self.bytes -= entry.size
