"""A responder whose responses depend on the client's host and network. No I/O.

Each audience (:mod:`discovery.dns.zone.audience`) has a *tag* that prefixes its keys in the response cache. This adds
about 0.1 us per query, so tags are used only if networks are configured or a host of the cluster runs containers.
"""

import time
from collections.abc import Callable, Sequence
from operator import itemgetter
from typing import Final

from discovery.base import limits
from discovery.dns.protocol.cookies import Cookies
from discovery.dns.protocol.message import Query
from discovery.dns.protocol.sections import Response
from discovery.dns.server.edns_options import packed_address
from discovery.dns.server.responder import Responder
from discovery.dns.transport.mmsg import Buffers
from discovery.dns.zone.audience import Audience, address_text, audience_of
from discovery.dns.zone.catalog import Catalog
from discovery.dns.zone.environment import seen_in
from discovery.dns.zone.networks import AudienceRosters, CommittedCatalog, NetworkCatalog
from discovery.dns.zone.settings import DnsSettings
from discovery.dns.zone.zone import Zone

_V4_BYTES: Final = 4
_TAG_BYTES: Final = 2


class NetworkResponder(Responder):
    """A responder that selects the catalog and the cache tag of the client's audience before each query.

    Either every cache key has a tag or none does, so no query can imitate another audience's key.

    Attributes:
        uses_tags: whether the responses can depend on the client.
    """

    def __init__(
        self,
        settings: DnsSettings,
        version: str = "",
        cookies: Cookies | None = None,
        wall_clock: Callable[[], float] = time.time,
    ) -> None:
        super().__init__(settings, version, cookies, wall_clock)
        self._zone: Zone | None = None
        self.uses_tags = False
        self._has_many_audiences = False
        self._hosts_version = 0
        self._rosters = AudienceRosters()
        self._tags: dict[int | bytes, bytes] = {}  # keyed by client address; an IPv4 address may be an integer
        self._by_audience: dict[Audience, bytes] = {}
        self._by_tag: dict[bytes, Catalog] = {}

    def install(self, catalog: Catalog | None) -> None:
        """Serve from ``catalog``, filtered for each audience."""
        super().install(catalog)
        self._zone = catalog if isinstance(catalog, Zone) else None
        self.uses_tags = self._needs_tags()
        self._hosts_version = 0 if self._zone is None else self._zone.hosts.version
        self._key_prefix = b""
        self._rosters.clear()
        self._tags.clear()
        self._by_audience.clear()
        self._by_tag.clear()
        self._newcomer_tags.clear()
        self._has_many_audiences = False

    def _needs_tags(self) -> bool:
        if self._zone is None:
            return False
        hosts = self._zone.hosts
        return self.settings.has_networks or hosts.have_viewpoints or hosts.have_undelivered

    def _follow_hosts(self) -> None:
        """Catch up with the hosts, and keep the limits. Call this only between queries."""
        zone = self._zone
        if zone is not None and zone.hosts.version != self._hosts_version:
            # An audience holds all that its responses depend on, so only the clients must be classified again.
            # The exception is the undelivered instances, which change in place.
            self._hosts_version = zone.hosts.version
            self._tags.clear()
            if self.uses_tags != self._needs_tags() or zone.hosts.have_undelivered:
                self.install(zone)
        if self.uses_tags and (self._rosters.is_full or self._has_many_audiences):
            self.install(zone)

    def _classify(self, client: bytes, key: int | bytes) -> bytes:
        """Return the tag of a client's audience, and cache it under ``key``."""
        zone = self._zone
        assert zone is not None
        if len(self._tags) >= limits.DNS_ASKERS_MAX:  # the number of client addresses to remember
            self._tags.clear()
        audience = audience_of(client, zone.networks.match(client), zone.hosts, zone.undelivered)
        may_be_new = client and zone.hosts.private_environments
        if may_be_new and self.lacks_rules is not None and self.lacks_rules(zone.hosts, address_text(client)):
            audience = audience._replace(lacks_rules=True)
        if audience not in self._by_audience:
            tag = len(self._by_tag).to_bytes(_TAG_BYTES)
            self._by_audience[audience] = tag
            if audience == Audience():
                self._by_tag[tag] = zone
            else:
                kind = NetworkCatalog if audience.hidden is None else CommittedCatalog
                catalog = kind(zone, audience._replace(environment=None, lacks_rules=False), self._rosters)
                self._by_tag[tag] = seen_in(audience.environment, catalog)
            if audience.lacks_rules:
                self._newcomer_tags.add(tag)
            if audience.environment is not None:
                self._nxdomain_cache.exempt_tags.add(tag)
            self._has_many_audiences = len(self._by_tag) > limits.DNS_AUDIENCES_MAX

        tag = self._by_audience[audience]
        if not audience.lacks_rules:  # that ends with time
            self._tags[key] = tag
        return tag

    def _select_tag(self, tag: bytes) -> None:
        self._key_prefix = tag
        self.catalog = self._by_tag[tag]

    def _select_client(self, client: bytes) -> None:
        self._follow_hosts()
        if self.uses_tags:
            self._select_tag(self._tags.get(client) or self._classify(client, client))

    def _start_buffers(self, buffers: Buffers, count: int) -> Sequence[bytes] | None:
        zone = self._zone
        if zone is None:
            return super()._start_buffers(buffers, count)
        if zone.hosts.version != self._hosts_version or self._rosters.is_full or self._has_many_audiences:
            self._follow_hosts()
        self._fast_path.refresh(zone)
        if not self.uses_tags or not count:
            return None
        clients: Sequence[int | bytes]
        if buffers.address_bytes == _V4_BYTES:
            clients = buffers.address_prefixes(count)  # complete addresses, and much cheaper
        else:
            clients = list(map(buffers.client, range(count)))
        try:
            # `itemgetter` looks up all clients in one call, but returns no tuple for a single one.
            tags = [self._tags[clients[0]]] if count == 1 else itemgetter(*clients)(self._tags)
        except KeyError:
            tags = self._classify_buffers(buffers, clients)
        return tags

    def _classify_buffers(self, buffers: Buffers, clients: Sequence[int | bytes]) -> list[bytes]:
        return [self._tags.get(key) or self._classify(buffers.client(index), key) for index, key in enumerate(clients)]

    def handle_datagram(self, packet: bytes) -> bytes | None:
        """Return the response to a datagram, or ``None``. Never raises."""
        has_new_hosts = self._zone is not None and self._zone.hosts.version != self._hosts_version
        if self.uses_tags or has_new_hosts:
            self._select_client(self._address_of(self._sender))
        return super().handle_datagram(packet)

    def handle_message(self, packet: bytes, client: str = "", idle_s: float | None = 0.0) -> bytes | None:
        """Return the response to a message received over TCP, or ``None``. Never raises."""
        self._select_client(packed_address((client,)))
        return super().handle_message(packet, client, idle_s)

    def resolve_locally(self, query: Query) -> Response:
        """Resolve a query from local data, as seen from the host and network of ``query.client``."""
        self._select_client(query.client)
        return super().resolve_locally(query)
