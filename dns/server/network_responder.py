"""A responder whose answers depend on the network of the client: what is ready is kept apart for each network.

No sockets, no waiting. It is there only where networks are configured: a question costs some 0.1 us more than where all
clients are answered alike.
"""

from __future__ import annotations

from collections.abc import Sequence
from typing import Any, Final

from discovery import limits
from discovery.dns.protocol.cookies import Cookies
from discovery.dns.protocol.message import Query
from discovery.dns.protocol.sections import Response
from discovery.dns.server.edns_options import packed_address
from discovery.dns.server.responder import SLOT_BYTES, Responder, Slots
from discovery.dns.zone.catalog import Catalog, Zone
from discovery.dns.zone.networks import Networks, NetworkCatalog
from discovery.dns.zone.settings import Settings

_V4_BYTES: Final = 4
_NO_NETWORK: Final = b"\0"  # tag of clients on no network


def make_responder(settings: Settings, version: str, cookies: Cookies | None = None) -> Responder:
    """The responder that these settings ask for."""
    return NetworkResponder(settings, version, cookies) if settings.networks else Responder(settings, version, cookies)


class NetworkResponder(Responder):
    """Turns to each client before it answers: ``catalogue`` is the zone as he sees it, ``_tag`` says so in keys.

    Every key has a tag, that of clients on no network too: a question cannot be made to look like another's key.
    """

    def __init__(self, settings: Settings, *rest: Any) -> None:
        super().__init__(settings, *rest)
        self._networks = Networks(settings.networks)
        self._tags: dict[int | bytes, bytes] = {}  # by the address of a client, or all that a number holds of it
        self._by_network = {name: bytes((at,)) for at, name in enumerate(self._networks.names, 1)}
        self._by_tag: dict[bytes, Catalog] = {}
        self._tag = _NO_NETWORK

    def install(self, catalogue: Catalog) -> None:
        """Answer from another catalogue from now on."""
        super().install(catalogue)
        self._by_tag = {_NO_NETWORK: catalogue}
        if isinstance(catalogue, Zone):
            self._by_tag |= {tag: NetworkCatalog(catalogue, name) for name, tag in self._by_network.items()}

    def _classify(self, client: bytes, key: int | bytes) -> bytes:
        """The tag of a client, who is remembered."""
        if len(self._tags) >= limits.DNS_ASKERS_MAX:
            self._tags.clear()
        network = self._networks.match(client)
        tag = self._tags[key] = _NO_NETWORK if network is None else self._by_network[network]
        return tag

    def _select_network(self, tag: bytes) -> None:
        self._tag = tag
        self.catalog = self._by_tag.get(tag)

    def _select_client(self, client: bytes) -> None:
        self._select_network(self._tags.get(client) or self._classify(client, client))

    def serve_slots(self, slots: Slots, count: int) -> int:
        """Write replies over the first ``count`` datagrams, behind their ids; how many got none. Never raises."""
        self._start_batch()
        self._address_of = slots.client
        clients: Sequence[int | bytes] = slots.address_prefixes(count)  # of IPv4 whole, and much cheaper
        if slots.address_bytes != _V4_BYTES:
            clients = [slots.client(slot) for slot in range(count)]
        memory, lengths = slots.memory, slots.lengths
        get, tag_of, learn = self._cache.ready.get, self._tags.get, self._classify
        missed = silent = 0
        for slot, start, size, client in zip(range(count), slots.starts, slots.sizes, clients, strict=False):
            rest = memory[start : start + size - 2]
            tag = tag_of(client) or learn(slots.client(slot), client)
            try:
                turn = get(tag + rest)
                if turn is None:
                    missed += 1
                    self._sender = slot
                    self._select_network(tag)
                    reply = self._on_miss(rest) if size < SLOT_BYTES or not slots.is_truncated(slot) else b""
                else:
                    reply = turn()
            except StopIteration:
                missed += 1
                self._select_network(tag)
                reply = self._on_exhausted(rest)
            if reply:
                length = len(reply)
                memory[start : start + length] = reply
                lengths[slot] = length + 2
            else:
                silent += 1
                lengths[slot] = 0
        self.cache_hits += count - missed
        self.dropped += silent
        return silent

    def handle_datagram(self, packet: bytes) -> bytes | None:
        """The answer to a datagram, or ``None``. Never raises."""
        self._select_client(self._address_of(self._sender))
        return super().handle_datagram(packet)

    def handle_message(self, packet: bytes, client: str = "", idle_s: float | None = 0.0) -> bytes | None:
        """The answer to a message that came over TCP, or ``None``. Never raises."""
        self._select_client(packed_address((client,)))
        return super().handle_message(packet, client, idle_s)

    def resolve_locally(self, query: Query) -> Response:
        """What we say of a question ourselves."""
        self._select_client(query.client)
        return super().resolve_locally(query)
