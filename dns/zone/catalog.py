"""The zone: the registry's services, indexed for DNS lookups and updated incrementally. No I/O.

Each DNS worker holds a :class:`Zone`, which has one *roster* (:class:`ServiceRoster`) per service. The lookup code
depends only on the :class:`Catalog` protocol, so that the node can run it on its store for ``GET /api/v1/resolve``.
"""

from __future__ import annotations

import copy
import struct
import weakref
import zlib
from collections import deque
from collections.abc import Callable, Container, Iterable, Iterator, Sequence, Set
from functools import cached_property
from itertools import chain, count, filterfalse, groupby
from operator import attrgetter
from typing import Final, Protocol

from msgspec.structs import replace

from discovery import limits
from discovery.dns.protocol import codes, name
from discovery.dns.protocol.name import Labels
from discovery.dns.zone import reverse
from discovery.dns.zone.aliases import Aliases, AliasTable, top_label
from discovery.dns.zone.budget import IndexBudget
from discovery.dns.zone.former_names import FormerNames
from discovery.dns.zone.instance import Addresses, address_rdata, rdata
from discovery.dns.zone.mirrors import Mirrors, MirrorTable, SiteRoster, may_fail_over, without_unused_origin
from discovery.dns.zone.ptr_index import PtrIndex
from discovery.dns.zone.reverse import Prefix, PtrNames
from discovery.dns.zone.rotation import RoundRobin
from discovery.dns.zone.service import ServiceRoster, ServiceType, is_published, publishes_not_ready
from discovery.dns.zone.service_addresses import AddressTable, Offers
from discovery.dns.zone.settings import DnsSettings
from discovery.dns.zone.undelivered import Undelivered
from discovery.feed import consul_keys
from discovery.feed.frames import InstanceKey
from discovery.model import DEFAULTS_SERVICE, Instance, Service
from discovery.naming import name_text, sites, static_records
from discovery.naming.static_records import StaticRecords
from discovery.naming.zones import CONSUL_ZONE, Zones, ancestors, forward_zones, is_reverse, is_within
from discovery.reserved_keys import core_keys, service_addresses, sync_keys
from discovery.traffic import marks
from discovery.traffic.hosts import Hosts
from discovery.traffic.networks import Networks
from discovery.traffic.selection import Position

InstanceFilter = Callable[[Instance], bool]
_SOA_TIMES: Final = struct.Struct("!IIIII")
_SERVICE_OF: Final = attrgetter("namespace", "service")
_MIRROR_OF: Final = attrgetter("mirror")
_MARKS_OF: Final = attrgetter("marks")
REFRESH_S: Final = 7200
RETRY_S: Final = 1800
EXPIRE_S: Final = 86400
NEGATIVE_TTL_S: Final = 1  # RFC 2308 section 4: how long resolvers may cache a negative response
VERSION_TTL_S: Final = 28800
SPEC_VERSION: Final = b"1.1.0"  # Kubernetes DNS-Based Service Discovery, section 2.2
ADDRESS_TYPES: Final = (codes.A, codes.AAAA)
ADDRESS_SIZES: Final = {codes.A: 2 + 4, codes.AAAA: 2 + 16}  # RDATA with its length prefix
HINFO_RFC8482: Final = rdata(b"\x07RFC8482\x00")
CONSUL_NODES: Final = tuple(part.encode() for part in consul_keys.DNS_LOCATIONS[core_keys.NODES])
"""The pseudo-service whose instances are the Consul nodes."""
CONSUL_SWITCH: Final = tuple(part.encode() for part in consul_keys.DNS_LOCATIONS[core_keys.SETTINGS])
"""The pseudo-service that exists while the cluster settings enable the Consul zone."""
SITE_SYNCS: Final = tuple(part.encode() for part in consul_keys.DNS_LOCATIONS[sync_keys.SITE_ROOT])
"""The pseudo-service that has an instance for each replica of a site's sync, and for each stale site."""
_ADDRESS_KEYS: Final = consul_keys.DNS_LOCATIONS[service_addresses.PREFIX]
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


class Catalog(Protocol):
    """The data that DNS lookups read."""

    origin: Origin
    offers: Offers | None
    """The service addresses, if the catalog's clients get them."""

    @property
    def aliases(self) -> Aliases:
        """The aliases that the local zones allow."""

    @property
    def mirrors(self) -> Mirrors:
        """The other sites, and the mirrored Consul nodes."""

    @property
    def serial(self) -> int:
        """The SOA serial."""

    def find(self, namespace: bytes, service: bytes) -> ServiceRoster | None:
        """Return the local service if its name exists in DNS, if only because a failover site has instances."""

    def find_mirror(self, namespace: bytes, service: bytes, site: str) -> ServiceRoster | None:
        """Return a service at another site if it has a ready instance there."""

    def find_everywhere(self, namespace: bytes, service: bytes, is_wanted: InstanceFilter) -> dict[str, ServiceRoster]:
        """Like :func:`rosters_by_site`. A roster may be reduced to enough wanted instances for one answer."""

    def has_namespace(self, namespace: bytes) -> bool:
        """Return whether any name exists below ``<namespace>.svc``."""

    def types(self, namespace: bytes) -> Iterable[ServiceType]:
        """Return the DNS-SD service types in a namespace."""

    def services_of_type(self, namespace: bytes, key: ServiceType, count_max: int) -> Sequence[ServiceRoster]:
        """Return up to ``count_max`` services that offer a type."""

    def ptr_names(self, address: bytes) -> PtrNames | None:
        """Return the PTR targets of an address."""

    def has_address_below(self, prefix: Prefix) -> bool:
        """Return whether any address within ``prefix`` has a PTR record."""


class Zone:
    """A DNS worker's catalog. Changes from the node are applied with the ``put_*`` and ``drop_*`` methods.

    A change of the cluster settings or of the sites can replace ``origin``, and an instance can replace ``networks``.
    Cached responses are invalid after that.

    Args:
        index_bytes_max: the budget of the indexes that queries build for packed services.

    Attributes:
        hosts: the hosts of the agents, which decide the addresses that their callers get.
        overridden: by service and ID, the registry's version of each overridden instance, or ``None`` if it has none.
        unsettled: the services that :meth:`republish` has yet to finish.
    """

    def __init__(self, origin: Origin, index_bytes_max: int = limits.DNS_INDEX_BYTES_MAX) -> None:
        self._configured = origin
        self.origin = origin.for_cluster(consul_zone=False)
        self._has_consul_zone = self._has_site_syncs = False
        self.serial = 0
        self.networks = Networks(origin.settings.networks, origin.settings.subnets_host)
        self.hosts: Final = Hosts()
        self.offers: Offers | None = None  # a client without an audience is on no known host
        self.service_addresses: Final = AddressTable()
        self.former_names: Final = FormerNames()
        self.aliases: Final = AliasTable(origin.zones, origin.static_labels)
        self.budget: Final = IndexBudget(index_bytes_max)
        self.mirrors: Final = MirrorTable(self.budget)
        self.overridden: Final[dict[tuple[str, str], dict[str, Instance | None]]] = {}
        self.undelivered: Final = Undelivered(self.overridden)
        self.unsettled: Final[set[tuple[str, str]]] = set()
        self._marked: dict[InstanceKey, Instance] = {}  # the registry's suspects, whether or not their marks count here
        self._is_stale = False
        self._has_agent = True
        self._with_failover: set[ServiceRoster] = set()
        self._names: dict[bytes, dict[bytes, ServiceRoster]] = {}  # the services that exist in DNS
        self._absent: dict[tuple[bytes, bytes], ServiceRoster] = {}  # the others, such as those with no ready instance
        self._types: dict[bytes, dict[ServiceType, RoundRobin[ServiceRoster]]] = {}  # by namespace
        self._ptr_index = PtrIndex()
        # Rosters and their budget refer to each other, and a worker excludes its zone from garbage collection.
        weakref.finalize(self, self.budget.clear).atexit = False

    def find(self, namespace: bytes, service: bytes) -> ServiceRoster | None:
        """Return the service if its name exists in DNS."""
        services = self._names.get(namespace)
        return services.get(service) if services is not None else None

    def find_mirror(self, namespace: bytes, service: bytes, site: str) -> ServiceRoster | None:
        """Return a service at another site if it has a ready instance there."""
        roster = self.mirrors.sites(namespace, service).get(site)
        return roster if roster is not None and roster.has_instances() else None

    def find_everywhere(self, namespace: bytes, service: bytes, is_wanted: InstanceFilter) -> dict[str, ServiceRoster]:
        """Return the complete rosters of a service by site."""
        return rosters_by_site(self, namespace, service)

    def has_namespace(self, namespace: bytes) -> bool:
        """Return whether any name exists below ``<namespace>.svc``."""
        return namespace in self._names

    def types(self, namespace: bytes) -> Iterable[ServiceType]:
        """Return the DNS-SD service types in a namespace."""
        return self._types.get(namespace, ())

    def services_of_type(self, namespace: bytes, key: ServiceType, count_max: int) -> Sequence[ServiceRoster]:
        """Return up to ``count_max`` services that offer a type."""
        rotation = self._types.get(namespace, {}).get(key)
        return rotation.select(count_max) if rotation is not None else ()

    def ptr_names(self, address: bytes, without: Container[str] = ()) -> PtrNames | None:
        """Return the PTR targets of an address."""
        return self._ptr_index.names(address, without)

    def addresses_below(self, prefix: Prefix) -> Iterator[bytes]:
        """Iterate over the addresses within ``prefix`` that have a PTR record."""
        return self._ptr_index.addresses_below(prefix)

    def services(self, namespace: bytes) -> Iterable[ServiceRoster]:
        """Return the services of a namespace whose name exists."""
        return self._names.get(namespace, {}).values()

    def has_address_below(self, prefix: Prefix) -> bool:
        """Return whether any address within ``prefix`` has a PTR record."""
        return self._ptr_index.has_address_below(prefix)

    def rosters(self) -> Iterator[ServiceRoster]:
        """Iterate over all local services, including those whose name does not exist."""
        return chain(*[services.values() for services in self._names.values()], self._absent.values())

    def start_journal(self) -> None:
        """Mark the end of the full sync. Only :class:`discovery.dns.primary.journal.JournaledZone` acts on it."""

    def load(self, specs: Iterable[Instance]) -> Iterator[None]:
        """Add distinct instances during a full sync, yielding often. It is fastest if they are grouped by service."""
        for (namespace, service), group in groupby(specs, _SERVICE_OF):
            instances = [spec if spec.mirror is None else without_unused_origin(spec) for spec in group]
            if sites.SEPARATOR in namespace:
                yield from self._load_mirrored(namespace, service, instances)
                continue
            roster = self._roster(namespace, service)
            types = roster.types()
            # A pseudo-instance may describe a host, which only put_instance notes. The same holds for marks.
            is_plain = bool(namespace) and not any(map(_MARKS_OF, instances))
            published = roster.load(instances, self.origin.settings.has_networks) if is_plain else None
            if published is None:
                for spec in instances:
                    self.put_instance(spec)
                    yield
            else:
                self._ptr_index.add_instances(published)
                for spec in filter(_MIRROR_OF, published):
                    self.mirrors.replace_node(None, spec)
                self._reindex(roster, types)
                yield

    def _load_mirrored(self, namespace: str, service: str, specs: Sequence[Instance]) -> Iterator[None]:
        local, site, roster = self._site_roster(namespace, service)
        if roster.load(specs, self.origin.settings.has_networks) is None:
            for spec in specs:
                self.put_instance(spec)
                yield
        else:
            self._reindex_site(local, site, roster)
            yield

    def put_instance(self, spec: Instance) -> Instance | None:
        """Add or replace an instance. Return its previous version if that was published in the main zone."""
        if spec.marks:
            self._marked[spec.namespace, spec.service, spec.id] = spec
        elif self._marked:
            self._marked.pop((spec.namespace, spec.service, spec.id), None)
        if self.overridden and spec.id in self.overridden.get((spec.namespace, spec.service), ()):
            return self._replace_overridden(spec.namespace, spec.service, spec.id, spec)
        return self._serve(spec)

    def set_freshness(self, *, is_stale: bool, has_agent: bool) -> bool:
        """Decide which marks count, and return whether that has changed. The caller must then repeat its overrides.

        Args:
            has_agent: this host's agent still reports, and would end the marks of its own ports.
        """
        if (is_stale, has_agent) == (self._is_stale, self._has_agent):
            return False
        self._is_stale = is_stale
        self._has_agent = has_agent
        for spec in self._marked.values():
            if spec.id not in self.overridden.get((spec.namespace, spec.service), ()):
                self._serve(spec)
        return True

    def _believed(self, spec: Instance) -> Instance:
        if not self._has_agent:
            return marks.unmarked(spec)
        return marks.believed(spec, self.origin.position.agent, is_stale=self._is_stale)

    def set_min_healthy(self, roster: ServiceRoster) -> None:
        """Bring the ``min_healthy`` of a roster up to date. That is needed only if some client sees suspects in it."""
        defaults = self._roster(*DEFAULTS_SERVICE).settings
        roster.set_min_healthy(marks.min_healthy_ppm(roster.key, roster.settings, defaults))

    def _serve(self, spec: Instance) -> Instance | None:
        if spec.marks:
            spec = self._believed(spec)
        if spec.mirror is not None:
            spec = without_unused_origin(spec)
        if sites.SEPARATOR in spec.namespace:
            local, site, mirror = self._site_roster(spec.namespace, spec.service)
            self._put(mirror, spec)
            self._reindex_site(local, site, mirror)
            return None
        if not spec.namespace:
            if (spec.namespace, spec.service) == _ADDRESS_KEYS:
                self._put_address(spec.id, spec.host)
                return None
            self._note_host((spec.namespace, spec.service, spec.id), spec)
        elif spec.host or spec.local:
            self.hosts.note_addresses(spec.addresses)
        roster = self._roster(spec.namespace, spec.service)
        types = roster.types()
        old = self._put(roster, spec)
        new = spec if is_published(spec, roster.settings) else None
        self._ptr_index.replace_instance(old, new)
        if spec.mirror is not None or (old is not None and old.mirror is not None):
            self.mirrors.replace_node(old, new)
        self._reindex(roster, types)
        return old

    def _note_host(self, key: InstanceKey, spec: Instance | None) -> None:
        """Update the hosts after a pseudo-instance has changed, or was removed if ``spec`` is ``None``."""
        _, _, store_key = key
        if key == consul_keys.OWN_HOST:
            own, is_first = consul_keys.host_of(spec), self.hosts.own is None
            self.hosts.set_own(own)
            if own is not None:
                ends_full_sync = is_first and own.network.has_service_addresses
                self.service_addresses.set_state(own.service_addresses, ends_full_sync=ends_full_sync)
        elif store_key.startswith(core_keys.NODES):
            self.hosts.put(store_key.removeprefix(core_keys.NODES), consul_keys.host_of(spec))

    def _put_address(self, key: str, value: str) -> None:
        """Take over the key of a service address. Its value is empty if it was deleted."""
        service = service_addresses.service_of(key)
        if service is None:
            return
        roster = self._roster(*service)
        is_news = self.hosts.own is not None  # a full sync describes this host last
        self.service_addresses.put(roster, service_addresses.read(value.encode()), is_news=is_news)
        self._reindex(roster, roster.types())

    def _put(self, roster: ServiceRoster, spec: Instance) -> Instance | None:
        if spec.networks:
            self.networks = self.networks.with_subnets_of(spec)
            roster.add_network_rosters(spec, self.networks.names)
        old = roster.put(spec)
        if spec.marks:
            self.set_min_healthy(roster)
        if roster.selects():
            roster.keep_selected(self.origin)
        return old

    def drop_instance(self, namespace: str, service: str, instance_id: str) -> Instance | None:
        """Remove an instance, and return it if it was published in the main zone.

        An unknown one is ignored, because the node may repeat a change after a reconnect.
        """
        if self._marked:
            self._marked.pop((namespace, service, instance_id), None)
        if self.overridden and instance_id in self.overridden.get((namespace, service), ()):
            return self._replace_overridden(namespace, service, instance_id, None)
        return self._withdraw(namespace, service, instance_id)

    def drop_together(self, namespace: str, service: str, instance_ids: Set[str]) -> list[Instance] | None:
        """Remove several instances of a local service, like :meth:`ServiceRoster.drop_together`."""
        if sites.is_mirror(namespace) or (namespace, service) in self.overridden:
            return None
        roster = self._roster(namespace, service)
        types = roster.types()
        if (removed := roster.drop_together(instance_ids)) is not None:
            if self._marked:
                for instance_id in instance_ids:
                    self._marked.pop((namespace, service, instance_id), None)
            self._unpublish(removed)
            self._reindex(roster, types)
        return removed

    def _unpublish(self, specs: Sequence[Instance]) -> None:
        self._ptr_index.remove_instances(specs)
        for spec in filter(_MIRROR_OF, specs):
            self.mirrors.replace_node(spec, None)

    def _withdraw(self, namespace: str, service: str, instance_id: str) -> Instance | None:
        if sites.SEPARATOR in namespace:
            local, site, mirror = self._site_roster(namespace, service)
            mirror.drop(instance_id)
            self._reindex_site(local, site, mirror)
            return None
        if not namespace:
            if (namespace, service) == _ADDRESS_KEYS:
                self._put_address(instance_id, "")
                return None
            self._note_host((namespace, service, instance_id), None)
        roster = self._roster(namespace, service)
        types = roster.types()
        old = roster.drop(instance_id)
        self._ptr_index.replace_instance(old, None)
        if old is not None and old.mirror is not None:
            self.mirrors.replace_node(old, None)
        self._reindex(roster, types)
        return old

    def override(self, key: InstanceKey, spec: Instance | None) -> None:
        """Serve ``spec`` in place of an instance, or nothing if it is ``None``, until :meth:`end_override`."""
        namespace, service, instance_id = key
        stored = self.overridden.setdefault((namespace, service), {})
        if instance_id not in stored:
            is_local = not sites.is_mirror(namespace)
            roster = self._roster(namespace, service) if is_local else self._site_roster(namespace, service)[2]
            stored[instance_id] = self._marked.get(key) or roster.instance(instance_id)
        if self.undelivered.note(key, spec):
            self._report_undelivered()
        if spec is None:  # after a crash, other hosts may have an instance that this zone has never served
            self.former_names.add(namespace.encode(), service.encode())
        self._serve_or_withdraw(key, spec)

    def end_override(self, key: InstanceKey) -> None:
        """Serve the registry's version of an instance again."""
        service, instance_id = key[:2], key[2]
        stored = self.overridden.get(service, {})
        if instance_id in stored:
            if self.undelivered.note(key, None):
                self._report_undelivered()
            self._serve_or_withdraw(key, stored.pop(instance_id))
            if not stored:
                del self.overridden[service]

    def _report_undelivered(self) -> None:
        self.hosts.set_undelivered(bool(self.undelivered.by_service))

    def _serve_or_withdraw(self, key: InstanceKey, spec: Instance | None) -> None:
        if spec is None:
            self._withdraw(*key)
        else:
            self._serve(spec)

    def _replace_overridden(
        self, namespace: str, service: str, instance_id: str, spec: Instance | None
    ) -> Instance | None:
        """Record a change behind an override. Return the previous version if the registry published that."""
        stored = self.overridden[namespace, service]
        old, stored[instance_id] = stored[instance_id], spec
        if self.undelivered.has((namespace, service, instance_id)):
            self._report_undelivered()
        is_local = not sites.is_mirror(namespace)
        return old if old and is_local and is_published(old, self._roster(namespace, service).settings) else None

    def prepare_service(self, spec: Service, has_time: Callable[[], bool]) -> Iterator[None]:
        """Prepare a new policy in short steps while there is time. Call :meth:`set_service` directly after the last."""
        if spec.policy is None:
            return
        local = self._roster(spec.namespace, spec.name)
        mirrors = self.mirrors.sites(local.namespace, local.name)
        rosters = [local, *(roster for site, roster in mirrors.items() if may_fail_over(spec.policy.failover, site))]
        # All rosters must keep their selectors until the last step, because queries are served in between.
        prepared = []
        for roster in rosters:
            prepared += yield from roster.prepare_policy(self.origin, spec.policy, has_time)
        for index, selector in prepared:
            index.selector = selector

    def put_service(self, spec: Service) -> None:
        """Set a service's settings in one step."""
        self.set_service(spec.namespace, spec.name, spec)
        deque(self.republish(), 0)

    def set_service(self, namespace: str, service: str, spec: Service | None) -> None:
        """Set or remove a service's settings, except in a mirror namespace. Call :meth:`republish` afterward."""
        if not sites.is_mirror(namespace):
            roster = self._roster(namespace, service)
            if publishes_not_ready(spec) != publishes_not_ready(roster.settings):
                self.unsettled.add((namespace, service))
            self._configure(roster, spec)
            affected_rosters = list(self.rosters()) if roster.key == DEFAULTS_SERVICE else [roster]
            for affected in affected_rosters:
                affected.drop_audiences()  # they may see suspects of their own
                if affected.suspects:
                    self.set_min_healthy(affected)
                    self._reindex(affected, affected.types())

    def republish(self) -> Iterator[None]:
        """Publish or unpublish one instance per step after ``publish_not_ready`` has changed.

        The zone must not change in between. If the caller gives up, its next call does the rest.
        """
        for key in list(self.unsettled):
            overridden = self.overridden.get(key, ())
            for spec in self._roster(*key).misplaced():
                if spec.id in overridden:
                    self._serve(spec)
                else:
                    self.put_instance(self._marked.get((*key, spec.id), spec))
                yield
            self.unsettled.remove(key)

    def _roster(self, namespace: str, service: str) -> ServiceRoster:
        """Return a service's roster, or a new one that :meth:`_reindex` stores if it is no longer empty."""
        namespace_label, label = namespace.encode(), service.encode()
        roster = self.find(namespace_label, label) or self._absent.get((namespace_label, label))
        return roster or ServiceRoster(namespace, service, self.origin.wire, budget=self.budget)

    def _site_roster(self, namespace: str, service: str) -> tuple[ServiceRoster, str, SiteRoster]:
        """Return the local roster, the site and its roster for a service in a mirror namespace."""
        local_namespace, site = sites.split(namespace)
        local = self._roster(local_namespace, service)
        return local, site, self.mirrors.roster(local, site)

    def _reindex_site(self, local: ServiceRoster, site: str, roster: SiteRoster) -> None:
        """Update the indexes after a change at another site."""
        had_sites = bool(self.mirrors.all_sites)
        self.mirrors.store(local, site, roster)
        if had_sites != bool(self.mirrors.all_sites):
            self._choose_origin()
        if local in self._with_failover:
            self._reindex(local, local.types())

    def _choose_origin(self) -> None:
        has_sites = self._has_site_syncs or bool(self.mirrors.all_sites or self._with_failover)
        self.origin = self._configured.for_cluster(consul_zone=self._has_consul_zone, has_sites=has_sites)

    def _configure(self, roster: ServiceRoster, settings: Service | None) -> tuple[list[Instance], list[Instance]]:
        """Change the settings. Return the instances that this unpublished and those that it published."""
        types = roster.types()
        self._ptr_index.replace_service(roster.settings, settings)
        self._update_aliases(roster, settings)
        removed, added = roster.configure(settings)
        self._unpublish(removed)
        self._ptr_index.add_instances(added)
        for spec in filter(_MIRROR_OF, added):
            self.mirrors.replace_node(None, spec)
        self.mirrors.configure(roster)
        if bool(roster.failover) != (roster in self._with_failover):
            self._with_failover ^= {roster}
            self._choose_origin()
        self._reindex(roster, types)
        return removed, added

    def _update_aliases(self, roster: ServiceRoster, settings: Service | None) -> None:
        """Index the new aliases of a service, and invalidate the responses that they may change."""
        old, new = (() if spec is None else spec.aliases for spec in (roster.settings, settings))
        if old == new:
            return
        keys = self.aliases.update(roster.key, old, new)
        for displaced in (self.origin.static_roster, *[self._roster(*key) for key in keys]):
            displaced.report_change(None)

    def _reindex(self, roster: ServiceRoster, previous_types: frozenset[ServiceType]) -> None:
        """Update the indexes by name and by type after a change."""
        namespace, exists = roster.namespace, roster.exists()
        if self.mirrors.all_sites:
            self.mirrors.report_change(roster)
            exists = exists or (roster in self._with_failover and has_failover_instances(self, roster))
        if not namespace:
            self._on_pseudo_change(roster)
        if (types := roster.types()) is not previous_types:
            self._reindex_types(roster, previous_types, types)
        services = self._names.get(namespace)
        if exists and services is not None and roster.name in services:
            return
        self._absent.pop((namespace, roster.name), None)
        if exists:
            self._names.setdefault(namespace, {})[roster.name] = roster
            self.service_addresses.note_new_name(roster)
            return
        if services is not None and services.pop(roster.name, None) is not None:
            self.former_names.add(namespace, roster.name)
            if not services:
                del self._names[namespace]
        if not roster.is_empty():
            self._absent[namespace, roster.name] = roster

    def _on_pseudo_change(self, roster: ServiceRoster) -> None:
        """Apply a change of the cluster settings or of the syncs that mirror sites."""
        if (roster.namespace, roster.name) == CONSUL_SWITCH:
            self._has_consul_zone = roster.exists()
            self._choose_origin()
        elif (roster.namespace, roster.name) == SITE_SYNCS:
            self._has_site_syncs = roster.exists()
            self._choose_origin()
            stale = frozenset(filter(None, map(sync_keys.stale_site, roster.published)))
            if stale != self.mirrors.stale:
                self.mirrors.stale = stale
                for service in self._with_failover:
                    service.report_change()

    def _reindex_types(self, roster: ServiceRoster, old: frozenset[ServiceType], new: frozenset[ServiceType]) -> None:
        types = self._types.setdefault(roster.namespace, {})
        for key in sorted(old - new) if old else ():
            types[key].remove(roster, None)
            if not types[key]:
                del types[key]
        for key in sorted(new - old):
            if key not in types:
                types[key] = RoundRobin()
            types[key].add(roster, None)
        if not types:
            del self._types[roster.namespace]


def has_namespace(catalog: Catalog, namespace: bytes) -> bool:
    """Return whether any name exists below ``<namespace>.svc``, if only that of a service address."""
    return catalog.has_namespace(namespace) or (catalog.offers is not None and catalog.offers.has_namespace(namespace))


def find_at(catalog: Catalog, namespace: bytes, service: bytes, site: str) -> ServiceRoster | None:
    """Return a service at this site or at another, if it has a published instance there."""
    is_local = site == catalog.origin.site
    roster = catalog.find(namespace, service) if is_local else catalog.find_mirror(namespace, service, site)
    return roster if roster is not None and roster.has_instances() else None


def rosters_by_site(catalog: Catalog, namespace: bytes, service: bytes) -> dict[str, ServiceRoster]:
    """Return the rosters of a service that have a published instance, including the local one, sorted by site."""
    names = sorted({catalog.origin.site, *catalog.mirrors.sites(namespace, service)})
    return {site: roster for site in names if (roster := find_at(catalog, namespace, service, site)) is not None}


def has_failover_instances(catalog: Catalog, local: ServiceRoster) -> bool:
    """Return whether a site in the failover list of a service has a ready instance of it."""
    key = local.namespace, local.name
    listed = (site for site in catalog.mirrors.sites(*key) if may_fail_over(local.failover, site))
    return any(catalog.find_mirror(*key, site) is not None for site in listed)


def ptr_target(text: bytes, origin: Origin) -> Labels:
    """Return the full name for a result of :func:`discovery.dns.zone.ptr_index.relative_name`."""
    return (*text.split(b"."), b"svc", *origin.labels)
