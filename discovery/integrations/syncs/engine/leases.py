"""The leases that make an owner's data expire when its last replica dies.

Instances are attached to a few *shared* leases. Their IDs are stored in keys attached to them, and every replica renews
all that it finds there, so a restarted or second replica continues without a gap. Each replica also has a lease of its
own, with a key that lists the namespaces that it mirrors. A token need not permit that key: the leader also takes a
shared lease as a sign of life.

Each shared lease has a number, its *shard*. The comparison of a source assigns instances to shards.
"""

import logging
import math
from collections.abc import Callable
from dataclasses import dataclass, field
from http import HTTPStatus
from typing import Final

import msgspec

from discovery.base.reserved_keys import sync_keys
from discovery.client.renewal import Renewal
from discovery.integrations.syncs.engine.model import Coverage
from discovery.integrations.syncs.engine.observer import Observer
from discovery.integrations.syncs.engine.registry import RegistryClient

logger: Final = logging.getLogger(__name__)

FILL_MAX: Final = 2_000  # instances to which one replica fills a lease; other replicas may add as many meanwhile
REFILL_S: Final = 60.0  # time between searches for leases whose instances have been removed
ANNOUNCE_RETRY_S: Final = 30.0  # time between attempts to store a forbidden replica key


@dataclass
class Leases:
    """The leases that one replica renews.

    Args:
        on_lost: called with the ID of a lease that has ended, before it is forgotten.

    Attributes:
        renew_at: the time of the next renewal.
    """

    registry: RegistryClient
    observer: Observer
    ttl_s: float
    clock: Callable[[], float]
    on_lost: Callable[[str], None]
    renew_at: float = -math.inf
    _shared: dict[int, str] = field(default_factory=dict)
    _held: dict[str, Renewal] = field(default_factory=dict)  # the values of `_shared`, and `_own`
    _open: tuple[int, int] = (-1, 0)  # the shard that is being filled, and the room that it has left
    _refill_at: float = -math.inf
    _own: str = ""
    _forbidden_at: float | None = None  # when the replica key was last refused

    def adopt(self) -> None:
        """Take over the shared leases in the observer's copy of the keys, and notice those that have ended."""
        for shard, lease in list(self._shared.items()):
            if self.observer.leases.get(shard) != lease:
                self._renew(lease)
        for shard, lease in self.observer.leases.items():
            if self._shared.get(shard) != lease:
                self._share(shard, Renewal(self.ttl_s, lease))

    def announce(self, coverage: Coverage) -> None:
        """Store this replica's key, unless it is up to date. If the token forbids that, hold a shared lease."""
        if self._forbidden_within(ANNOUNCE_RETRY_S):
            self.any()
            return
        while not self._own or self.observer.replicas.get(self._own) != coverage:
            self._own = self._own or self._hold(self._grant())
            path = f"kv/{self.registry.owner.prefix}{sync_keys.REPLICA}/{self._own}?lease={self._own}"
            status = self.registry.request("PUT", path, msgspec.json.encode(coverage), allow=(403, 404)).status
            if status == HTTPStatus.FORBIDDEN:
                self._on_forbidden()
                return
            if status != HTTPStatus.NOT_FOUND:
                self.observer.widen()  # a token that may write the key may also read it
                return
            self.lost(self._own)

    def _on_forbidden(self) -> None:
        if self._forbidden_at is None:
            logger.warning(
                "the token may not write the replica key, so namespaces that are not mirrored are not removed; "
                "allow register:key:%s*",
                self.registry.owner.prefix,
            )
        self._forbidden_at = self.clock()
        self.any()

    def _forbidden_within(self, seconds: float) -> bool:
        return self._forbidden_at is not None and self.clock() - self._forbidden_at < seconds

    def any(self) -> str:
        """Return a shared lease, and grant one if there is none."""
        return self.for_shard(min(self._shared, default=0))

    def is_shared(self, lease: str) -> bool:
        """Return whether a lease is one of the shared leases."""
        return lease in self._held and lease != self._own

    def _hold(self, renewal: Renewal) -> str:
        lease = str(renewal.lease)
        self._held[lease], self.renew_at = renewal, min(self.renew_at, renewal.due_at)
        return lease

    def _share(self, shard: int, renewal: Renewal) -> None:
        self._held.pop(self._shared.get(shard, ""), None)
        self._shared[shard] = self._hold(renewal)

    def others_cover(self, namespace: str) -> bool:
        """Return whether another replica may mirror a namespace."""
        return any(coverage.includes(namespace) for coverage in self.other_coverages())

    def other_coverages(self) -> set[Coverage]:
        """Return the namespaces that other replicas may mirror."""
        if self._forbidden_within(2 * ANNOUNCE_RETRY_S):  # replicas with the same token have no key either
            return {Coverage()}
        return {coverage for lease, coverage in self.observer.replicas.items() if lease != self._own}

    def renew_if_due(self, *, everything: bool = False) -> None:
        """Renew the leases that are due, or ``everything``. Each keeps the TTL that it was granted with."""
        if everything or self.clock() >= self.renew_at:
            for lease, renewal in list(self._held.items()):
                if everything or self.clock() >= renewal.due_at:
                    self._renew(lease)
            self.renew_at = min((renewal.due_at for renewal in self._held.values()), default=math.inf)

    @property
    def shortest_ttl_s(self) -> float:
        """The shortest TTL of the leases."""
        return min([self.ttl_s, *(renewal.ttl_s for renewal in self._held.values())])

    def lost(self, lease: str) -> None:
        """Forget a lease that has ended."""
        logger.warning("lease %s has expired; registering again", lease)
        self.on_lost(lease)
        self._shared = {shard: other for shard, other in self._shared.items() if other != lease}
        self._held.pop(lease, None)
        self.observer.leases = {shard: other for shard, other in self.observer.leases.items() if other != lease}
        if self._own == lease:
            self._own = ""

    def is_of_shard(self, lease: str, shard: int) -> bool:
        """Return whether a lease is the one that this replica holds for a shard."""
        return self._shared.get(shard) == lease

    def for_new_instance(self) -> str:
        """Return a lease that has room for one more instance."""
        shard, room = self._open
        while room <= 0:
            shard += 1
            if shard not in self._shared and self.clock() >= self._refill_at:
                shard, self._refill_at = 0, self.clock() + REFILL_S
            response = self.registry.request("GET", f"leases/{self.for_shard(shard)}", allow=(404,))
            room = FILL_MAX - (len(response.json()["instances"]) if response.ok else 0)
            room = room if room >= FILL_MAX // 4 else 0  # a few free places are not worth a request
        self._open = shard, room - 1
        return self.for_shard(shard)

    def for_shard(self, shard: int) -> str:
        """Return the lease that is stored for a shard, or else a new one."""
        path = f"kv/{self.registry.owner.prefix}{sync_keys.LEASE}/{shard}"
        while shard not in self._shared:
            response = self.registry.request("GET", f"{path}?consistency=strong", allow=(404,))
            renewal = Renewal(self.ttl_s, response.body.decode("ascii")) if response.ok else self._grant()
            if response.ok or self._store(path, str(renewal.lease)):
                self._share(shard, renewal)
        return self._shared[shard]

    def _store(self, path: str, lease: str) -> bool:
        """Store a new shared lease. If another replica was first, revoke it and return false."""
        query = f"lease={lease}&if_revision=0"
        if self.registry.request("PUT", f"{path}?{query}", lease.encode(), allow=(404, 412)).ok:
            return True
        self.registry.request("DELETE", f"leases/{lease}", allow=(404,))
        return False

    def _grant(self) -> Renewal:
        renewal, now = Renewal(self.ttl_s), self.clock()
        renewal.hold(self.registry.request("POST", "leases", {"ttl": self.ttl_s}).json(), now)
        return renewal

    def _renew(self, lease: str) -> None:
        now = self.clock()
        if not self._held[lease].on_renewal(self.registry.request("PUT", f"leases/{lease}", allow=(404,)), now):
            self.lost(lease)
