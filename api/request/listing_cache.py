"""The listings that open tabs of the web UI keep reading."""

import asyncio
from collections.abc import Hashable
from typing import Final

from discovery.api.request.listing import Listing
from discovery.cluster.registry.sized_cache import SizedCache

COPIES: Final = 4  # one tab reads the registry and a service, each with and without a search
_IDLE_S: Final = 300.0
_ENTRY_BYTES: Final = 32 * 1024  # covers the key, and bounds the number of searches that find nothing


class SharedListing:
    """A listing, the lock of the request that uses it, and the timer that drops it."""

    def __init__(self) -> None:
        self.lock: Final = asyncio.Lock()
        self.listing: Listing | None = None
        self.timer: asyncio.TimerHandle | None = None

    def __del__(self) -> None:
        if self.timer is not None:  # after an eviction, it would keep the key in memory and drop a successor
            self.timer.cancel()


ListingCache = SizedCache[Hashable, SharedListing]


def keep(cache: ListingCache, key: Hashable, shared: SharedListing) -> None:
    """Cache a listing at its present size, until nobody has used it for a while."""
    size = 0 if shared.listing is None else shared.listing.size
    cache.put(key, shared, _ENTRY_BYTES + size)
    if shared.timer is not None:
        shared.timer.cancel()
    shared.timer = asyncio.get_running_loop().call_later(_IDLE_S, cache.drop, key)
