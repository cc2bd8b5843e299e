"""The names and settings of the local zones. No I/O."""

import copy
import struct
import zlib
from collections.abc import Iterable, Iterator
from functools import cached_property
from itertools import count, filterfalse
from typing import Final

from msgspec.structs import replace

from discovery.base.naming import name_text, sites, static_records
from discovery.base.naming.static_records import StaticRecords
from discovery.base.naming.zones import CONSUL_ZONE, Zones, ancestors, forward_zones, is_reverse, is_within
from discovery.base.traffic.selection import Position
from discovery.dns.protocol import name
from discovery.dns.protocol.name import Labels
from discovery.dns.zone import reverse
from discovery.dns.zone.aliases import top_label
from discovery.dns.zone.instance import Addresses, address_rdata, rdata
from discovery.dns.zone.service import ServiceRoster
from discovery.dns.zone.settings import DnsSettings

_SOA_TIMES: Final = struct.Struct("!IIIII")
REFRESH_S: Final = 7200
RETRY_S: Final = 1800
EXPIRE_S: Final = 86400
NEGATIVE_TTL_S: Final = 1  # RFC 2308 section 4: how long resolvers may cache a negative response
CONSUL_LABELS: Final = (b"service", b"node", b"addr", b"query", b"dc", *name.CONSUL_NS_LABELS)
"""The labels directly below the apex of the Consul zone, besides the datacenter and those of ``_SERVICE._TAG``."""


def key_of(labels: Labels) -> str:
    """Return the text under which aliases and static records are indexed."""
    return name_text.join(labels)


class Origin:
    """The parts of a zone that are constant while the server runs: its names, settings and reverse zones.

    Args:
        zone: the zone name in lower case, such as ``cluster.local``.
        settings: the DNS server's settings.
        server: the labels of the name server, relative to the apex.
        static: the static records.

    Attributes:
        name: the zone name. It is empty for the static names that are outside all zones.
        is_extra: whether the zone has only aliases and static records.
        zones: the names of all local zones and forward zones.
        zone_parents: the names above those.
        static_roster: stands in for a service in the cached responses that depend only on aliases and static records.
        consul: the origin of each name of the Consul zone. See :meth:`for_cluster`.
        clusterset: the origin of ``clusterset.local``, while it is served. See :meth:`for_cluster`.
        site: the name of this site.
        datacenter: that name as a label in the Consul zone.
        forwarded_datacenters: the labels below the automatic Consul zone that have a forward zone. Their names are
            not local.
        position: the position of all clients, which is that of this agent.
        turns: yields the first turn of each service (:mod:`discovery.dns.zone.plan`). Agents start at different turns.
        ancestors: all proper ancestors of the local zones, except the root.
    """

    def __init__(
        self,
        zone: str,
        settings: DnsSettings,
        server: Labels = name.NS_LABELS,
        static: StaticRecords = static_records.NONE,
    ) -> None:
        self.name = zone
        self.is_extra = False
        self.static = static
        self.settings = settings
        self.position = Position(settings.node, settings.locality)
        self.turns: Iterator[int] = count(zlib.crc32(settings.node.encode()))
        self.labels = name.from_text(zone)
        self.label_count = len(self.labels)
        self.wire = name.to_wire(self.labels)
        self.ns = name.to_wire((*server, *self.labels))
        self._soa_names = self.ns + name.to_wire((b"hostmaster", *self.labels))
        self.ns_addresses = Addresses()
        for address in settings.ns_addresses:
            self.ns_addresses.add(address_rdata(address), None)
        self.reverse_zones = reverse.zones(settings.reverse_zones)
        self.reverse_zones |= dict.fromkeys(map(name.from_text, filter(is_reverse, static.zones)))
        self._reverse_lengths = sorted({len(labels) for labels in self.reverse_zones}, reverse=True)
        self.consul: tuple[Origin, ...] = ()
        self.clusterset: Origin | None = None
        self.site = settings.datacenter.lower()
        self.datacenter = self.site.encode()
        self.forwarded_datacenters: frozenset[bytes] = frozenset()
        self._without_consul = self
        plain = replace(settings, consul_zone="", consul_auto=False)
        bare = replace(plain, extra_zones=())
        if settings.consul_zone:
            self.consul = tuple(Origin(apex, bare, name.CONSUL_NS_LABELS) for apex in settings.consul_zone.split(","))
        elif settings.consul_auto and (forwarded := self._other_datacenters(settings.forward)) is not None:
            self.forwarded_datacenters = forwarded
            self.consul = (Origin(CONSUL_ZONE, bare, name.CONSUL_NS_LABELS),)
            self._without_consul = Origin(zone, plain, static=static)
        self._add_extra_zones()
        apexes = (self.labels, *self.reverse_zones, *self._extra, *(consul.labels for consul in self.consul))
        self.ancestors = frozenset(apex[start:] for apex in apexes for start in range(1, len(apex)))

    def _add_extra_zones(self) -> None:
        """Index the extra zones, and the forward zones that take names away from them."""
        settings = self.settings
        extra = tuple(dict.fromkeys([*settings.extra_zones, *filterfalse(is_reverse, self.static.zones)]))
        forwarded = [zone for zone in forward_zones(settings.forward) if any(is_within(zone, own) for own in extra)]
        self.zones = Zones(self.name, tuple(consul.name for consul in self.consul), extra, tuple(forwarded))
        self.zone_parents = {
            parent for zone in (self.name, *self.zones.consul, *extra, *forwarded) for parent in ancestors(zone)
        }
        self._extra: dict[Labels, Origin | None] = dict.fromkeys(map(name.from_text, forwarded))
        self._extra |= {name.from_text(zone): self._extra_origin(zone) for zone in extra}
        self._extra_lengths = sorted({len(labels) for labels in self._extra}, reverse=True)
        self._outside = self._extra_origin("") if self.static.names else None
        self.static_roster = ServiceRoster("", "", self.wire)

    def _extra_origin(self, zone: str) -> Origin:
        """Return the origin of an extra zone. It has the name server of the main zone."""
        bare = replace(self.settings, consul_zone="", consul_auto=False, extra_zones=(), reverse_zones=())
        origin = Origin(zone, bare)
        origin.is_extra, origin.ns, origin._soa_names = True, self.ns, self._soa_names
        return origin

    @cached_property
    def static_labels(self) -> frozenset[bytes]:
        """The labels directly below the apex that have a static record at or below them."""
        return frozenset(filter(None, [top_label(owner, self.name) for owner in self.static.names]))

    def _other_datacenters(self, forward: Iterable[str]) -> frozenset[bytes] | None:
        """Return the labels below ``consul`` that forward zones (``ZONE=ADDRESS``) name.

        Return ``None`` if the main zone lies in ``consul``, or if a forward zone has names that the Consul zone serves.
        """
        apex = CONSUL_ZONE.encode()
        names = [f".{zone}".encode().split(b".") for zone in forward_zones(forward)]
        labels = frozenset(parts[-2] for parts in names if parts[-1] == apex)
        is_ours = any(label in (b"", self.datacenter, *CONSUL_LABELS) or label.startswith(b"_") for label in labels)
        return None if is_ours or self.labels[-1] == apex else labels

    def for_cluster(self, *, consul_zone: bool, has_sites: bool = False) -> Origin:
        """Return the origin to use for the state of the cluster.

        Args:
            consul_zone: the cluster setting, which a configured Consul zone ignores. Until it is known, the zone counts
                as enabled, so that its names are neither forwarded nor refused.
            has_sites: whether the cluster mirrors another site or has a failover policy.
        """
        origin = self if consul_zone else self._without_consul
        return origin._with_clusterset if has_sites else origin

    @cached_property
    def _with_clusterset(self) -> Origin:
        """A copy that serves the cluster set too, unless the configuration gives any of its names another use."""
        apex, zones = sites.CLUSTERSET_ZONE, self.zones
        configured = (zones.main, *zones.consul, *zones.extra, *forward_zones(self.settings.forward))
        is_static = apex in self.static.names or self.static.has_below(apex)
        if is_static or any(is_within(apex, zone) or is_within(zone, apex) for zone in configured):
            return self
        origin = copy.copy(self)
        origin.clusterset = Origin(apex, replace(self.settings, consul_zone="", consul_auto=False, extra_zones=()))
        origin.ancestors = self.ancestors | {origin.clusterset.labels[1:]}
        return origin

    def soa(self, serial: int) -> bytes:
        """Return the SOA RDATA. Its minimum field is the TTL of negative responses (RFC 2308 section 4)."""
        serial &= 0xFFFFFFFF  # RFC 1982: serials wrap
        return rdata(self._soa_names + _SOA_TIMES.pack(serial, REFRESH_S, RETRY_S, EXPIRE_S, NEGATIVE_TTL_S))

    def enclosing_zone(self, labels: Labels) -> Origin | None:
        """Return the innermost local zone that contains the name, or ``None``. Reverse zones do not count.

        A static name outside these zones gets an origin without a name.
        """
        if labels[-self.label_count :] == self.labels:
            return self
        for consul in self.consul:
            if labels[-consul.label_count :] == consul.labels:
                return None if len(labels) > 1 and labels[-2] in self.forwarded_datacenters else consul
        if self.clusterset is not None and labels[-self.clusterset.label_count :] == self.clusterset.labels:
            return self.clusterset
        for length in self._extra_lengths:
            if labels[-length:] in self._extra:
                if (origin := self._extra[labels[-length:]]) is not None:
                    return origin
                break
        is_static = self._outside is not None and key_of(labels) in self.static.names
        return self._outside if is_static and not reverse.is_reverse(labels) else None

    def is_ancestor(self, labels: Labels) -> bool:
        """Return whether a local zone or a static record lies below a name, which therefore must not be denied."""
        return labels in self.ancestors or (self._outside is not None and self.static.has_below(key_of(labels)))

    def new_roster(self, namespace: str, service: str, network: str | None = None) -> ServiceRoster:
        """Return an empty roster of a service, for clients on ``network``."""
        return ServiceRoster(namespace, service, self.wire, network)

    def reverse_zone(self, labels: Labels) -> Labels | None:
        """Return the local reverse zone that contains the name, or ``None``."""
        for length in self._reverse_lengths:
            if labels[-length:] in self.reverse_zones:
                return labels[-length:]
        return None
