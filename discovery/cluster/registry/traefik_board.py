"""A node's copy of the Traefik labels of all containers. It is never written to the log or to a disk."""

import asyncio
import math
from collections.abc import Callable, Sequence
from typing import Final, Protocol

import msgspec

from discovery.base.traffic.traefik import REPEAT_S, Offer
from discovery.cluster.lease.leadership import Consensus
from discovery.cluster.store import Store

# The RPC kind is sent between nodes of different versions and must not change.
KIND: Final = "traefik-labels"
WARM_UP_S: Final = 3 * REPEAT_S
PRUNE_S: Final = 60.0
SEND_TIMEOUT_S: Final = 1.0


class TraefikBoard:
    """The labels on one node.

    Attributes:
        offers: by namespace, and then by service and instance ID. The instances of some may have gone.
    """

    def __init__(self, raft: Consensus, store: Callable[[], Store], clock: Callable[[], float]) -> None:
        self.offers: dict[str, dict[tuple[str, str], Offer]] = {}
        self._raft = raft
        self._store = store
        self._clock = clock
        self._first_heard_s = math.inf
        self._pruned_s = clock()
        raft.on_request(KIND, lambda peer, payload: self._take(msgspec.msgpack.decode(payload, type=list[Offer])))

    @property
    def is_warm(self) -> bool:
        """Whether every host has had the time to repeat its labels since this node started."""
        return self._clock() - self._first_heard_s >= WARM_UP_S

    async def publish(self, offers: Sequence[Offer]) -> None:
        """Give labels to all nodes. One that misses them gets them when their host repeats them."""
        self._take(offers)
        payload = msgspec.msgpack.encode(offers)
        status = self._raft.status()
        peers = [member.id for member in status.members if member.id != status.node and member.alive]
        requests = [self._raft.request(peer, KIND, payload, SEND_TIMEOUT_S) for peer in peers]
        await asyncio.gather(*requests, return_exceptions=True)

    def _take(self, offers: Sequence[Offer]) -> bytes:
        now_s = self._clock()
        if self._raft.status().leader:  # a node that is cut off hears only its own host
            self._first_heard_s = min(self._first_heard_s, now_s)
        if now_s - self._pruned_s >= PRUNE_S:
            self._pruned_s = now_s
            store = self._store()
            known = [offer for project in self.offers.values() for offer in project.values()]
            offers = [*(each for each in known if store.instance(each.namespace, each.service, each.id)), *offers]
            self.offers = {}
        for offer in offers:
            self.offers.setdefault(offer.namespace, {})[offer.service, offer.id] = offer
        return b""


class HasTraefikBoard(Protocol):
    """The registry of a node."""

    traefik: TraefikBoard
