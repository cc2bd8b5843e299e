"""The resolver behind ``GET /api/v1/resolve``. No I/O.

It runs the DNS lookup code directly on the node's store, without a second copy of the catalog. Each query indexes the
services that it needs (:class:`ServiceRoster`), and a query for a partial reverse name scans all instances.
The cluster set scans a service at all sites, and indexes only one answer's worth of each.
Nothing is cached, so nothing can become stale.
"""

import ipaddress
from collections.abc import Callable, Collection, Container, Iterable, Iterator, Sequence
from functools import reduce
from itertools import islice
from operator import attrgetter
from typing import Any, Final, NamedTuple

from msgspec.structs import replace

from discovery.base import limits
from discovery.base.errors import FieldError, InvalidInput
from discovery.base.model import (
    DEFAULTS_SERVICE,
    Instance,
    InstanceRecord,
    Mirror,
    Policy,
    Service,
    host_name,
)
from discovery.base.naming import sites, static_records
from discovery.base.naming.static_records import StaticRecords
from discovery.base.naming.zones import AliasIndex, is_within
from discovery.base.reserved_keys import service_addresses, sync_keys
from discovery.base.traffic import marks
from discovery.base.traffic.hosts import AddressState, Balancer, Hosts
from discovery.base.traffic.networks import Networks
from discovery.base.traffic.reach import CLUSTER_ADDRESS
from discovery.base.traffic.selection import sets_aside
from discovery.cluster.feed import catalog_keys
from discovery.dns.lookup import free_names
from discovery.dns.lookup.answer import depends_on_copy, resolve
from discovery.dns.protocol import codes, presentation
from discovery.dns.protocol.name import BadName, Labels, from_text, from_wire, to_text
from discovery.dns.protocol.sections import Response, RRSet
from discovery.dns.zone.audience import Audience, audience_of
from discovery.dns.zone.catalog import CONSUL_SWITCH, InstanceFilter
from discovery.dns.zone.environment import seen_in
from discovery.dns.zone.instance import packed
from discovery.dns.zone.mirrors import AllSites, SiteRoster, may_fail_over, node_label
from discovery.dns.zone.origin import Origin, key_of
from discovery.dns.zone.ptr_index import relative_name, reverse_addresses
from discovery.dns.zone.reverse import Prefix, PtrNames
from discovery.dns.zone.service import ServiceRoster, ServiceType, is_published
from discovery.dns.zone.service_addresses import NO_OFFER, Offer, Offers, is_offered
from discovery.dns.zone.settings import DnsSettings
lazy from discovery.cluster.store import Store

_UNSUPPORTED_TYPES: Final = frozenset({codes.OPT, codes.TSIG, codes.IXFR, codes.AXFR})


class _AllowedAliases:
    """The :class:`discovery.dns.zone.aliases.Aliases` of a source, without those that the local zones do not allow."""

    def __init__(self, origin: Origin, index: AliasIndex) -> None:
        self._origin = origin
        self._index = index

    @property
    def top_labels(self) -> Container[bytes]:
        """The labels directly below the apex of the main zone that have an alias or a static record at or below."""
        return self

    def __contains__(self, label: object) -> bool:
        assert isinstance(label, bytes)
        name, static = key_of((label, *self._origin.labels)), self._origin.static
        return self.owner(name) is not None or self.has_below(name) or name in static.names or static.has_below(name)

    def owner(self, alias: str) -> tuple[str, str] | None:
        """Return the service that has exactly this alias."""
        owner = self._index.owner(alias)
        return owner if owner is not None and self._origin.zones.alias_rule(alias) is None else None

    def has_below(self, name: str) -> bool:
        """Return whether an alias lies below a name. One that is not allowed lies in another zone, which exists too."""
        return self._index.has_below(name)


class _StoreMirrors:
    """The :class:`discovery.dns.zone.mirrors.Mirrors` of a source."""

    def __init__(self, origin: Origin, source: Store) -> None:
        self._origin = origin
        self._source = source
        self.stale = source.stale_sites
        self.all_sites = source.all_sites()

    def sites(self, namespace: bytes, service: bytes) -> Collection[str]:
        """Return the sites that have instances of a service, whether or not those are ready."""
        return self._source.service_sites(_decode_label(namespace), _decode_label(service))

    def has_namespace(self, namespace: bytes) -> bool:
        """Return whether any site has an instance in a namespace."""
        return bool(self._source.sites(_decode_label(namespace)))

    def combined(self, namespace: bytes, service: bytes) -> AllSites:
        """Return a new state of the cluster set, which continues the zone's turns."""
        return AllSites(self._origin.static_roster, next(self._origin.turns))

    def node(self, label: bytes) -> Mirror | None:
        """Return the Consul node of this lower-case name, if a published instance was mirrored from it."""
        mirrored = (record.spec for record in self._source.all_instances() if record.spec.mirror is not None)
        on_node = (spec for spec in mirrored if node_label(spec) == label)
        return next((spec.mirror for spec in on_node if _is_published(self._source, spec)), None)


# A named tuple evaluates the annotations of its fields, but not an alias. A DNS worker must not load the store.
type _Store = Store


class _StoreOffers(NamedTuple):
    """The :class:`discovery.dns.zone.service_addresses.Offers` of a source. They never wait."""

    source: _Store
    balancer: Balancer
    state: AddressState
    roster: Callable[[str, str], ServiceRoster]

    def find(self, namespace: bytes, service: bytes) -> Offer:
        """Return the offer for a service."""
        key = _decode_label(namespace), _decode_label(service)
        record = service_addresses.find(self.source.key, *key)
        if record is None or not is_offered(record, self.balancer, self.state):
            return NO_OFFER
        return Offer(record.address, self.roster(*key))

    def has_namespace(self, namespace: bytes) -> bool:
        """Return whether a service in a namespace has an address."""
        stored = self.source.keys(service_addresses.key(_decode_label(namespace), ""))
        records = (service_addresses.read(each.value) for key, each in stored if service_addresses.service_of(key))
        return any(record is not None and not record.obstacle for record in records)


def _is_published(source: Store, spec: Instance) -> bool:
    settings = source.service(spec.namespace, spec.service)
    return is_published(spec, None if settings is None else settings.spec)


def _has_site_sync_or_failover(source: Store) -> bool:
    return any(catalog_keys.marks_site(key) for key, _ in source.keys(sync_keys.SITE_ROOT)) or any(
        record.spec.policy is not None and record.spec.policy.failover for record in source.all_services()
    )


def _sample(specs: list[Instance], policy: Policy | None, is_wanted: InstanceFilter, count_max: int) -> list[Instance]:
    """Return up to ``count_max`` wanted instances with the best priorities, and those others that affect their records.

    Those are one more instance for each shared hostname, which decides the SRV target. If none is wanted, one that has
    an IP address keeps the name from being NXDOMAIN or a CNAME.
    """
    if sets_aside(policy) or any(spec.marks or not spec.weight for spec in specs):
        return specs  # all of them count for whether one is left out
    specs = sorted(specs, key=attrgetter("priority"))
    chosen = {spec.id: spec for spec in islice(filter(is_wanted, specs), count_max)}
    if not chosen:
        return [next((spec for spec in specs if host_name(spec) is None), specs[0])]
    hostnames = {spec.hostname for spec in chosen.values()}
    sharing = {spec.hostname: spec for spec in specs if spec.hostname in hostnames and spec.id not in chosen}
    return [*chosen.values(), *sharing.values()]


class StoreCatalog:
    """A :class:`discovery.dns.zone.catalog.Catalog` that reads from a source. It is valid for one query."""

    def __init__(
        self,
        origin: Origin,
        source: Store,
        network: str | None = None,
        has_policies: bool = True,
        client: bytes = b"",
        hosts: Hosts | None = None,
        is_stale: bool = False,
    ) -> None:
        """Create the catalog for a client on ``network``, or on no known network if that is ``None``.

        Without ``has_policies``, every name has the records of all published instances. ``client`` is the packed
        address that selects a subnet, and one of ``hosts``.
        """
        self._has_policies = has_policies
        self._is_stale = is_stale
        self._client = client
        self._audience = Audience() if hosts is None else audience_of(client, network, hosts)
        self.origin = origin
        self.offers: Offers | None = None
        if self._audience.balancer and has_policies and hosts is not None and hosts.own is not None:
            state = hosts.own.service_addresses
            self.offers = _StoreOffers(source, self._audience.balancer, state, self._configured_roster)
        self._network = network
        self._source = source
        self.aliases = _AllowedAliases(origin, source.aliases)
        self._rosters: dict[tuple[bytes, bytes], ServiceRoster] = {}
        self._site_rosters: dict[tuple[bytes, bytes, str], ServiceRoster] = {}
        self._mirrored_count = 0  # of the instances in those rosters
        self.mirrors = _StoreMirrors(origin, source)
        self._configured = origin
        self._choose_origin(has_sites=bool(self.mirrors.all_sites))

    def _choose_origin(self, *, has_sites: bool) -> None:
        self.origin = self._configured.for_cluster(
            consul_zone=self.find(*CONSUL_SWITCH) is not None, has_sites=has_sites
        )

    def resolve(self, labels: Labels, rtype: int) -> Response:
        """Return the response to a query.

        Without mirrored instances, it takes a scan to tell whether the cluster set is served. That is done only if the
        name or its CNAME leads there.
        """
        response = resolve(seen_in(self._audience.environment, self), labels, rtype)
        last = response.answer[-1] if response.answer else None
        target = from_wire(last.data[0][2:]) if last is not None and last.rtype == codes.CNAME else labels
        may_be_served = not self.mirrors.all_sites and is_within(key_of(target), sites.CLUSTERSET_ZONE)
        if not may_be_served or not _has_site_sync_or_failover(self._source):
            return response
        self._choose_origin(has_sites=True)
        return resolve(seen_in(self._audience.environment, self), labels, rtype)

    @property
    def serial(self) -> int:
        """The SOA serial."""
        return self._source.serial

    def find(self, namespace: bytes, service: bytes) -> ServiceRoster | None:
        """Return the service if its name exists in DNS."""
        if sites.SEPARATOR.encode() in namespace:
            return None
        roster = self._rosters.get((namespace, service))
        if roster is None:
            roster = self._rosters[namespace, service] = self._build_roster(
                _decode_label(namespace), _decode_label(service)
            )
        exists = (
            roster.exists() or self._is_withheld(roster) or (roster.failover and self._has_failover_instances(roster))
        )
        return roster if exists else None

    def _is_withheld(self, roster: ServiceRoster) -> bool:
        """Return whether a service whose roster is empty has published instances for other clients."""
        records = self._source.instances(*roster.key).values() if self._audience.viewpoint else ()
        return any(is_published(record.spec, roster.settings) for record in records)

    def _has_failover_instances(self, local: ServiceRoster) -> bool:
        """Like :func:`discovery.dns.zone.catalog.has_failover_instances`, without indexing a site."""
        listed = (site for site in self._source.service_sites(*local.key) if may_fail_over(local.failover, site))
        return any(self._ready_at(*local.key, site) for site in listed)

    def find_mirror(self, namespace: bytes, service: bytes, site: str) -> ServiceRoster | None:
        """Return a service at another site if it has a ready instance there."""
        if site not in self.mirrors.sites(namespace, service):
            return None
        roster = self._site_rosters.get((namespace, service, site))
        if roster is None:
            specs = self._ready_at(namespace.decode(), service.decode(), site)
            self._charge(len(specs))
            local = self._configured_roster(namespace.decode(), service.decode())
            roster = self._site_rosters[namespace, service, site] = SiteRoster.of(local, site, self._network, None)
            roster.position = self._audience.position
            for spec in sorted(specs, key=attrgetter("id")):
                roster.put_seen(self._audience, spec)
        return roster if roster.has_instances() else None

    def _ready_at(self, namespace: str, service: str, site: str) -> list[Instance]:
        records = self._source.instances(sites.mirror_namespace(namespace, site), service).values()
        return [spec for record in records if (spec := record.spec).status == "ready"]

    def _charge(self, count: int) -> None:
        """Count the instances of a site that is about to be indexed. The first site is free, like a local service."""
        is_first = not self._mirrored_count
        self._mirrored_count += count
        if count and not is_first and self._mirrored_count > limits.RESOLVE_MIRRORED_MAX:
            rule = f"needs more than {limits.RESOLVE_MIRRORED_MAX} instances of other sites: query the DNS port instead"
            raise InvalidInput(f"name {rule}")

    def find_everywhere(self, namespace: bytes, service: bytes, is_wanted: InstanceFilter) -> dict[str, ServiceRoster]:
        """Return the rosters of a service by site, each with enough wanted instances for one answer."""
        if sites.SEPARATOR.encode() in namespace:
            return {}
        key = _decode_label(namespace), _decode_label(service)
        rosters = {}
        for site in sorted({self.origin.site, *self.mirrors.sites(namespace, service)}):
            roster = self._configured_roster(*key)
            if site == self.origin.site:
                records = self._source.instances(*key).values()
                specs = [
                    self._believed(record.spec) for record in records if is_published(record.spec, roster.settings)
                ]
            else:
                specs = self._ready_at(*key, site)
            if self._audience.viewpoint:
                specs = list(filter(None, map(self._audience.sees, specs)))
            if specs:
                rosters[site] = roster
                policy = roster.policy if site == self.origin.site else None
                for spec in _sample(specs, policy, is_wanted, self.origin.settings.max_answers):
                    roster.put(spec)
        return rosters

    def _configured_roster(self, namespace: str, service: str) -> ServiceRoster:
        roster = self.origin.new_roster(namespace, service, self._network or self._subnet(namespace, service))
        roster.position = self._audience.position
        roster.lists_all = not self._has_policies
        settings = self._source.service(namespace, service)
        if settings is not None:
            roster.configure(settings.spec if self._has_policies else replace(settings.spec, policy=None))
        defaults = self._source.service(*DEFAULTS_SERVICE)
        if defaults or settings:
            roster.set_min_healthy(
                marks.min_healthy_ppm(roster.key, roster.settings, defaults.spec if defaults else None)
            )
        return roster

    def _believed(self, spec: Instance) -> Instance:
        if not (spec.marks and self._has_policies):
            return marks.unmarked(spec)
        return marks.believed(spec, self.origin.position.agent, is_stale=self._is_stale)

    def _subnet(self, namespace: str, service: str) -> str | None:
        """Return the client's subnet, if an instance of the service is on it."""
        settings = self.origin.settings
        if not settings.subnets_host or not self._client:
            return None
        specs = (record.spec for record in self._source.instances(namespace, service).values())
        networks = reduce(Networks.with_subnets_of, specs, Networks(settings.networks, settings.subnets_host))
        return networks.match(self._client)

    def _build_roster(self, namespace: str, service: str) -> ServiceRoster:
        roster = self._configured_roster(namespace, service)
        for prefix, location in catalog_keys.DNS_LOCATIONS.items():
            if location == (namespace, service):
                specs = (catalog_keys.dns_instance(key, record.value) for key, record in self._source.keys(prefix))
                for spec in filter(None, specs):
                    roster.put(spec)
        instances = self._source.instances(namespace, service)
        for instance_id in sorted(instances):
            roster.put_seen(self._audience, self._believed(instances[instance_id].spec))
        return roster

    def has_namespace(self, namespace: bytes) -> bool:
        """Return whether any name exists below ``<namespace>.svc``."""
        return any(self._services(namespace))

    def types(self, namespace: bytes) -> Iterable[ServiceType]:
        """Return the DNS-SD service types in a namespace."""
        return sorted({key for roster in self._services(namespace) for key in roster.types()})

    def services_of_type(self, namespace: bytes, key: ServiceType, count_max: int) -> Sequence[ServiceRoster]:
        """Return up to ``count_max`` services that offer a type."""
        return [roster for roster in self._services(namespace) if key in roster.types()][:count_max]

    def _services(self, namespace: bytes) -> Iterator[ServiceRoster]:
        rosters = (
            self.find(namespace, service.encode()) for service in self._source.services(_decode_label(namespace))
        )
        return (roster for roster in rosters if roster is not None)

    def ptr_names(self, address: bytes) -> PtrNames | None:
        """Return the PTR targets of an address."""
        canonical = str(ipaddress.ip_address(address))  # the store holds addresses in canonical form
        ptr_names = PtrNames()
        containers = (
            self._source.instance(*names) for names in self._source.names_with_meta((CLUSTER_ADDRESS, canonical))
        )
        for spec in self._published([*self._source.instances_at(canonical), *filter(None, containers)]):
            if canonical in reverse_addresses(spec):
                ptr_names.add(relative_name(spec).encode(), spec.dns_ttl)
        for service in self._virtual_services():
            if canonical in service.virtual_ips:
                ptr_names.add(f"{service.name}.{service.namespace}".encode(), service.dns_ttl)
        return ptr_names if ptr_names else None

    def has_address_below(self, prefix: Prefix) -> bool:
        """Return whether any address within ``prefix`` has a PTR record."""
        is_below = _prefix_matcher(prefix)
        published = self._published(self._source.all_instances())
        matches = (spec for spec in published for address in reverse_addresses(spec) if is_below(address))
        return any(host_name(spec) is None for spec in matches) or any(
            is_below(address) for service in self._virtual_services() for address in service.virtual_ips
        )

    def _published(self, records: Iterable[InstanceRecord]) -> Iterator[Instance]:
        for record in records:
            spec = record.spec
            if sites.SEPARATOR not in spec.namespace and (spec.status == "ready" or _is_published(self._source, spec)):
                yield spec

    def _virtual_services(self) -> Iterator[Service]:
        return (record.spec for record in self._source.all_services() if record.spec.type == "virtual")


def _prefix_matcher(prefix: Prefix) -> Callable[[str], bool]:
    """Return a function that tests whether a canonical address is within ``prefix``. IPv4 needs no parsing."""
    shift = prefix.address_bits - prefix.bits
    if prefix.address_bits == 128:
        return lambda text: ":" in text and int.from_bytes(packed(text), "big") >> shift == prefix.value
    octets = prefix.value.to_bytes(4, "big")[4 - prefix.bits // 8 :]
    start = "".join(f"{octet}." for octet in octets)
    return lambda text: ":" not in text and text.startswith(start)


def _decode_label(label: bytes) -> str:
    """Decode a label. A non-ASCII label becomes a string that matches no registered name."""
    return label.decode("ascii", "replace")


class Resolver:
    """Resolves queries and returns the records in presentation format.

    Args:
        zone: the zone name, such as ``cluster.local``.
        settings: the DNS server's settings.
        source: returns the current state, or ``None`` if there is none yet. It is called for each query, because the
            node may replace its store.
        stale: returns whether that state may be out of date.
        static: the static records.
        hosts: the hosts of the agents. Without them, all clients get the registered addresses.
        is_expired: returns whether the DNS workers find that state older than ``dns.max_stale``.
    """

    def __init__(
        self,
        zone: str,
        settings: DnsSettings,
        source: Callable[[], Store | None],
        stale: Callable[[], bool],
        static: StaticRecords = static_records.NONE,
        hosts: Hosts | None = None,
        is_expired: Callable[[], bool] = lambda: False,
    ) -> None:
        self._hosts = hosts
        self._is_expired = is_expired
        self._zone = zone.lower()
        self._source = source
        self._stale = stale
        self.set_settings(settings, static)

    def set_settings(self, settings: DnsSettings, static: StaticRecords = static_records.NONE) -> None:
        """Use new settings and static records for later queries."""
        self._origin = Origin(self._zone, settings, static=static)
        self._networks = Networks(settings.networks)

    @property
    def ttl_max(self) -> int:
        """The server's limit on the TTL of a registration's records, in seconds."""
        return self._origin.settings.ttl

    @property
    def service_ttl(self) -> int | None:
        """The TTL in seconds of a service that sets none. ``None`` means :attr:`ttl_max`."""
        return self._origin.settings.service_ttl

    @property
    def service_zones(self) -> tuple[str, ...]:
        """The zones in which the names below ``svc`` can only be those of services."""
        clusterset = self._origin.for_cluster(consul_zone=True, has_sites=True).clusterset
        return (self._zone,) if clusterset is None else (self._zone, clusterset.name)

    def alias_rule(self, alias: str) -> str | None:
        """Return the rule that an alias violates under this server's zones, or ``None`` if it is allowed."""
        return self._origin.zones.alias_rule(alias)

    def has_static(self, name: str) -> bool:
        """Return whether static A, AAAA or CNAME records would override an alias of this name."""
        return self._origin.static.has_address(name)

    def service_of_alias(self, name: str, type: str = "A") -> tuple[str, str] | None:
        """Return the namespace and name of the service that answers a query through an alias, or ``None``."""
        source = self._source()
        try:
            found = None if source is None else free_names.locate(StoreCatalog(self._origin, source), from_text(name))
        except BadName:
            return None
        return None if found is None or _parse_type(type) in found.static else found.service

    def query(self, name: str, type: str, client: str = "", source: Store | None = None) -> dict[str, Any]:
        """Return the response as ``{"rcode", "answers": [{"name", "type", "ttl", "data"}], "stale", "ttl_max"}``.

        It also has ``zone`` if a local zone contains the name, and ``source`` if an alias or a static record matches.

        Args:
            name: a domain name, with or without the final dot. No search list is applied.
            type: a type mnemonic, or ``TYPE<n>`` (RFC 3597).
            client: the source address to assume. An empty string means a client on no known network.
            source: the state to read instead of the current one.

        Raises:
            InvalidInput: if the name or the type is invalid, or the query needs too many instances of other sites.
        """
        labels, rtype = _parse_name(name), _parse_type(type)
        packed = ipaddress.ip_address(client).packed if client else b""
        source = source or self._source()
        ttl_max = self.ttl_max
        not_ready = {"rcode": codes.RCODE_TEXT[codes.SERVFAIL], "answers": [], "stale": True, "ttl_max": ttl_max}
        if source is None:
            return not_ready
        network = self._networks.match(packed)
        catalog = StoreCatalog(self._origin, source, network, client=packed, hosts=self._hosts, is_stale=self._stale())
        response = catalog.resolve(labels, rtype)
        if self._is_expired() and depends_on_copy(response):
            return not_ready
        records = [record for rrset in response.answer for record in _format_records(rrset, labels)]
        return {
            "rcode": codes.RCODE_TEXT[response.rcode],
            "answers": records,
            "stale": self._stale(),
            "ttl_max": ttl_max,
            **_describe_source(catalog, labels, rtype),
        }


def _describe_source(catalog: StoreCatalog, labels: Labels, rtype: int) -> dict[str, Any]:
    """Return the fields ``zone``, ``only_passing`` and ``source`` of a response, as far as they apply."""
    fields: dict[str, Any] = {}
    origin = catalog.origin.enclosing_zone(labels)
    if origin is not None and origin.name:
        fields["zone"] = origin.name
    if origin in catalog.origin.consul and catalog.origin.settings.only_passing:
        fields["only_passing"] = True
    found = free_names.locate(catalog, labels)
    if found is not None and found.service is not None and rtype not in found.static:
        namespace, service = found.service
        fields["source"] = {"kind": "alias", "name": found.name, "namespace": namespace, "service": service}
    elif found is not None and found.static:
        fields["source"] = {"kind": "static", "name": found.name}
    return fields


def _format_records(rrset: RRSet, qname: Labels) -> Iterator[dict[str, Any]]:
    owner = to_text(qname if rrset.owner is None else from_wire(rrset.owner))
    for data in rrset.data:
        text = presentation.rdata(rrset.rtype, data[2:])
        yield {"name": owner, "type": presentation.rtype(rrset.rtype), "ttl": rrset.ttl, "data": text}


def _parse_name(text: str) -> Labels:
    try:
        return from_text(text)
    except BadName as error:
        raise _invalid("name", f"must be a domain name: {error}", text) from None


def _parse_type(text: str) -> int:
    upper = text.upper()
    number = codes.TYPES.get(upper)
    if number is None and len(upper) <= 9 and upper.startswith("TYPE") and upper[4:].isascii() and upper[4:].isdigit():
        number = int(upper[4:])
    if number is None or number > 65535 or number in _UNSUPPORTED_TYPES:
        raise _invalid("type", f"must be one of {', '.join(codes.TYPES)} or TYPE<n>", text)
    return number


def _invalid(field: str, rule: str, value: str) -> InvalidInput:
    return InvalidInput(f"{field} {rule}", (FieldError(field, rule, value),))
