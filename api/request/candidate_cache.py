"""Cache the candidates of large services, so that a selection reads only the instances that have changed."""

import asyncio
from collections import Counter
from collections.abc import Hashable
from typing import Final

import msgspec

from discovery.base.model import InstanceRecord
from discovery.base.traffic.selection import Profile
from discovery.cluster.registry.sized_cache import SizedCache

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


CandidateCache = SizedCache[Hashable, tuple[Candidates, asyncio.TimerHandle]]
"""Candidates, current or not, each with the timer that drops it."""


def keep(cache: CandidateCache, key: Hashable, candidates: Candidates) -> None:
    """Cache candidates for at most :data:`LIFETIME_S`."""
    if (old := cache.get(key)) is not None:
        old[1].cancel()
    size = 32 * 1024 + 16 * len(candidates.records) + 400 * len(candidates.counts)  # the key can be a long query
    cache.put(key, (candidates, asyncio.get_running_loop().call_later(LIFETIME_S, cache.drop, key)), size)
