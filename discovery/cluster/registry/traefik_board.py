"""A node's copy of the Traefik labels of all containers. It is never written to the log or to a disk."""

import asyncio
import itertools
import math
from collections.abc import Callable, Iterator, Sequence
from typing import Final, Protocol

import msgspec
from msgspec.structs import replace

from discovery.base.model import ChangeSet, InstanceRecord
from discovery.base.reserved_keys.core_keys import NODES
from discovery.base.traffic import reach, traefik
from discovery.base.traffic.traefik import REPEAT_S, Offer, Origin
from discovery.cluster.lease.leadership import Consensus
from discovery.cluster.registry.waiters import ChangeNotifier
from discovery.cluster.store import Store

# The RPC kind is sent between nodes of different versions and must not change.
KIND: Final = "traefik-labels"
WARM_UP_S: Final = 3 * REPEAT_S
PRUNE_S: Final = 60.0
SEND_TIMEOUT_S: Final = 1.0
POLLED_S_MAX: Final = 300.0  # for so long after a poll, a Traefik counts as running
_MARK: Final = (traefik.ENABLED, "true")


def origin_of(record: InstanceRecord, *, is_member: bool) -> Origin:
    """Return what the labels of a container must keep of its instance."""
    environment = dict(record.spec.meta).get(reach.ENVIRONMENT, "")
    return Origin(record.spec.agent.lower(), environment, record.create_revision, is_member)


def has_labels(record: InstanceRecord) -> bool:
    """Return whether an instance says that its container has Traefik labels."""
    return _MARK in record.spec.meta


class TraefikBoard:
    """The labels on one node.

    An expired lease says nothing about a container but that its host is silent. Its labels therefore stay until that
    host runs the service again or is removed.

    Attributes:
        offers: by namespace, and then by service and instance ID. The instances of some may have gone.
        version: increases when labels arrive, change or lose their instance.
    """

    def __init__(
        self, raft: Consensus, store: Callable[[], Store], clock: Callable[[], float], changes: ChangeNotifier
    ) -> None:
        self.offers: dict[str, dict[tuple[str, str], Offer]] = {}
        self.version = 0
        self._raft = raft
        self._store = store
        self._clock = clock
        self._changes = changes
        self._first_heard_s = math.inf
        self._pruned_s = clock()
        self._polled_s: dict[tuple[str, str], float] = {}
        raft.on_request(KIND, lambda peer, payload: self._take(msgspec.msgpack.decode(payload, type=list[Offer])))

    # Reads

    def awaited(self) -> Iterator[InstanceRecord]:
        """Yield the instances whose hosts should report labels. This reads all instances."""
        for record in filter(has_labels, self._store().all_instances()):
            if traefik.is_reachable(dict(record.spec.meta)) and not record.spec.is_mirrored:
                yield record

    def lacks_labels(self) -> bool:
        """Return whether some labels are missing, and their host has had no time to repeat them to this node."""
        if self._clock() - self._first_heard_s >= WARM_UP_S:
            return False
        specs = (record.spec for record in self.awaited())
        return any((spec.service, spec.id) not in self.offers.get(spec.namespace, ()) for spec in specs)

    def note_poll(self, environment: str, namespace: str) -> None:
        """Remember that the Traefik of a project has read the catalog."""
        self._polled_s[environment, namespace] = self._clock()

    def proxies(self) -> list[tuple[str, str]]:
        """Return the environment and the namespace of each Traefik that polls this node."""
        oldest_s = self._clock() - POLLED_S_MAX
        self._polled_s = {proxy: time_s for proxy, time_s in self._polled_s.items() if time_s >= oldest_s}
        return sorted(self._polled_s)

    # Reports

    async def publish(self, offers: Sequence[Offer]) -> None:
        """Give labels to all nodes. One that misses them gets them when their host repeats them."""
        self._take(offers)
        payload = msgspec.msgpack.encode(offers)
        status = self._raft.status()
        peers = [member.id for member in status.members if member.id != status.node and member.alive]
        requests = [self._raft.request(peer, KIND, payload, SEND_TIMEOUT_S) for peer in peers]
        await asyncio.gather(*requests, return_exceptions=True)

    async def repeat_expired(self) -> None:
        """Repeat the middlewares of expired instances in place of their hosts, for the nodes that have restarted."""
        self._prune()
        offers = (offer for project in self.offers.values() for offer in project.values())
        expired = [offer for offer in offers if _is_expired(offer) and _has_middleware(offer)]
        for batch in itertools.batched(expired, traefik.BATCH_MAX, strict=False):
            await self.publish(batch)

    def _take(self, offers: Sequence[Offer]) -> bytes:
        if self._raft.status().leader:  # a node that is cut off hears only its own host
            self._first_heard_s = min(self._first_heard_s, self._clock())
        if offers and self not in self._changes.catalog_listeners:  # so that other clusters pay nothing for it
            self._changes.catalog_listeners.append(self)
        self._prune()
        for offer in offers:
            self._take_one(offer)
        return b""

    def _take_one(self, offer: Offer) -> None:
        record = self._store().instance(offer.namespace, offer.service, offer.id)
        known = self.offers.get(offer.namespace, {}).get((offer.service, offer.id))
        if record is not None and _is_expired(offer):
            return  # its host is back
        origin = offer.origin
        if origin is None and record is not None:  # a node of the previous release has sent it
            origin = origin_of(record, is_member=True)
        if origin is not None and known is not None and known.origin is not None and known.container == offer.container:
            # A container that registers again must not overtake its successors.
            origin = replace(origin, revision=min(origin.revision, known.origin.revision))
        self._put(replace(offer, origin=origin))

    def _put(self, offer: Offer) -> None:
        project = self.offers.setdefault(offer.namespace, {})
        if project.get((offer.service, offer.id)) != offer:
            project[offer.service, offer.id] = offer
            self.version += 1

    def _prune(self) -> None:
        if self._clock() - self._pruned_s < PRUNE_S:
            return
        self._pruned_s = self._clock()
        for namespace, project in list(self.offers.items()):
            self.offers[namespace] = {key: offer for key, offer in project.items() if self._is_needed(offer)}
            if not self.offers[namespace]:
                del self.offers[namespace]

    def _is_needed(self, offer: Offer) -> bool:
        store, origin = self._store(), offer.origin
        instances = store.instances(offer.namespace, offer.service)
        if offer.id in instances:
            return True
        if origin is None or not origin.is_expired or store.key(NODES + origin.host) is None:
            return False
        return all(record.spec.agent.lower() != origin.host for record in instances.values())

    # Changes of the state

    def applied(self, change_set: ChangeSet) -> None:
        """Note why instances with labels were removed."""
        for change in change_set.changes:
            if change.kind == "delete" and change.resource == "instance":
                offer = self.offers.get(change.namespace, {}).get((change.service, change.name))
                if offer is not None and offer.origin is not None:
                    self._put(replace(offer, origin=replace(offer.origin, is_expired=change.reason == "expired")))
                    self.version += 1

    def replaced(self) -> None:
        """Note that any instance may have changed."""
        self.version += 1


def _has_middleware(offer: Offer) -> bool:
    return any(label.name.kind == "middlewares" for label in traefik.definitions(offer.labels))


def _is_expired(offer: Offer) -> bool:
    return offer.origin is not None and offer.origin.is_expired


class HasTraefikBoard(Protocol):
    """The registry of a node."""

    traefik: TraefikBoard
