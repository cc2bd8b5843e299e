"""The roster of one service in DNS: its published instances, their names and their records. No I/O.

An instance is *published* if it appears in DNS: it is ready, or it is not ready and the service sets
``publish_not_ready``.

A roster keeps the instances of a small service *packed* (:mod:`.packed`), and those of a large one *resident*
(:mod:`.resident`). See ``docs/internals/dns.md``.
"""

from collections.abc import Callable, Generator, Iterable, Iterator, Mapping, Sequence, Set
from functools import lru_cache, partial
from itertools import count, takewhile
from types import MappingProxyType
from typing import Final, NamedTuple, Protocol

from discovery.base.model import Instance, Policy, Port, Service, host_name, is_host_name
from discovery.base.reserved_keys.service_addresses import AddressRecord
from discovery.base.traffic import health
from discovery.base.traffic.networks import routed_addresses, visible_addresses
from discovery.base.traffic.selection import Position, sets_aside
from discovery.dns.protocol import codes
from discovery.dns.zone import build, packing
from discovery.dns.zone.audience import Audience
from discovery.dns.zone.budget import IndexBudget
from discovery.dns.zone.instance import (
    ENTIRE_SERVICE,
    NO_ADDRESSES,
    Addresses,
    Dependency,
    HostGroup,
    PublishedInstance,
    address_rdata,
    dependencies,
    srv_rdata,
)
from discovery.dns.zone.instance_index import ByPort, InstanceIndex
from discovery.dns.zone.packed import PackedRoster
from discovery.dns.zone.priority import PriorityRoundRobin
from discovery.dns.zone.resident import ResidentRoster
from discovery.dns.zone.selector import Selector
from discovery.dns.zone.settings import DnsSettings
from discovery.dns.zone.tag_index import Criteria, InstanceGroup, TagIndex

ServiceType = tuple[bytes, bytes]
"""A DNS-SD service type: protocol and port name (RFC 6763 section 7)."""
DNSSD_PROTOCOLS: Final = frozenset({b"tcp", b"udp"})  # RFC 6763 section 4.1.2 allows no others
OnChange = Callable[["ServiceRoster", "frozenset[Dependency] | None"], None]
_NO_NETWORK_ROSTERS: Final[Mapping[str, ServiceRoster]] = MappingProxyType({})  # shared by most services
_NO_BUILDS: Final[Mapping[str, build.Build]] = MappingProxyType({})
_NO_TYPES: Final[frozenset[ServiceType]] = frozenset()
_ANY_INSTANCE: Final[frozenset[Dependency]] = frozenset({ENTIRE_SERVICE})
VIRTUAL_PRIORITY: Final = 0
VIRTUAL_WEIGHT: Final = 1  # the default weight of an instance
# A service that exceeds either limit becomes resident. They bound the time that a query spends on indexing.
PACKED_INSTANCES_MAX: Final = 64
PACKED_BYTES_MAX: Final = 16 * 1024
SPARSE_RATIO: Final = 8  # see ServiceRoster.keep_if_sparse


def is_published(spec: Instance, settings: Service | None) -> bool:
    """Return whether an instance of a service with these settings appears in DNS."""
    return health.is_published(spec.status, settings is not None and settings.publish_not_ready)


def publishes_not_ready(settings: Service | None) -> bool:
    """Return whether a service with these settings publishes instances that are not ready."""
    return settings is not None and settings.publish_not_ready


class SelectionOrigin(Protocol):
    """The attributes of :class:`.catalog.Origin` from which a service builds its selector."""

    settings: DnsSettings
    position: Position
    turns: Iterator[int]


class _AudienceRoster(NamedTuple):
    """The roster of an audience, and the instances that it still lacks."""

    roster: ServiceRoster
    rest: build.Build


class ServiceRoster:
    """A service's settings and instances, indexed for lookups.

    The response cache sets ``on_change``. It is called on every change to the published data, before the next query is
    served. Its argument is the set of dependencies that may be affected, or ``None`` for all. Dropping an index is not
    a change.

    If clients on some networks see different addresses, ``network_rosters`` holds a roster for each such network
    (:meth:`add_network_rosters`). This roster passes every change on to them. It does the same for the rosters of hosts
    whose callers get other addresses (:meth:`add_audience`). There can be many hosts, so a query creates those.

    Args:
        zone: the zone's wire name.
        network: the network of the roster's clients, or ``None`` for all clients.
        budget: accounts for the indexes while the service is packed. Without it, the roster is resident from the start.
    """

    __slots__ = (
        "_audiences",
        "_form",
        "_had_alias",
        "_min_healthy_ppm",
        "_network_builds",
        "_turns",
        "_types",
        "address_record",
        "lists_all",
        "name",
        "namespace",
        "network_rosters",
        "on_change",
        "position",
        "settings",
        "suspects",
        "virtual",
        "weightless",
        "wire",
    )

    def __init__(
        self, namespace: str, service: str, zone: bytes, network: str | None = None, budget: IndexBudget | None = None
    ) -> None:
        self.namespace = label = _shared_label(namespace)
        self.name = service.encode()
        self.wire = b"%c%b%c%b\3svc%b" % (len(self.name), self.name, len(label), label, zone)
        self.settings: Service | None = None
        self.address_record: AddressRecord | None = None  # of the service address with which DNS answers
        self.on_change: OnChange | None = None
        self.virtual = NO_ADDRESSES  # the service's virtual IPs
        self.network_rosters: Mapping[str, ServiceRoster] = _NO_NETWORK_ROSTERS
        self._network_builds = _NO_BUILDS  # of the network rosters of a resident service
        self._audiences: dict[Audience, _AudienceRoster | None] | None = None  # None for one that needs no roster
        self.position: Position | None = None  # of the roster's clients, if it is not that of this agent
        self.suspects = 0  # among the published instances
        self.weightless = 0  # of them, with weight 0
        self.lists_all = False  # its names also have the instances with weight 0
        self._min_healthy_ppm = 0
        self._types = _NO_TYPES  # of published instances
        self._had_alias = False
        self._turns: Iterator[int] | None = None  # outlives the indexes, so that shares hold across rebuilds
        self._form = ResidentRoster(network) if budget is None else PackedRoster(network, budget)

    # Lookups

    @property
    def key(self) -> tuple[str, str]:
        """The namespace and the name as text."""
        return self.namespace.decode(), self.name.decode()

    @property
    def addresses(self) -> Addresses:
        """The addresses of all published instances. They are indexed separately, because most queries need no more."""
        return self._form.addresses or self._form.build_addresses(self._had_alias)

    @property
    def published(self) -> dict[str, PublishedInstance]:
        """The published instances by ID."""
        return (self._form.index or self._form.build_index()).published

    @property
    def hosts(self) -> dict[bytes, PublishedInstance | HostGroup]:
        """The published instances by hostname and by unique label."""
        return (self._form.index or self._form.build_index()).hosts

    @property
    def ports(self) -> ByPort:
        """The published instances by protocol and port name."""
        return (self._form.index or self._form.build_index()).ports

    @property
    def with_ports(self) -> PriorityRoundRobin[PublishedInstance]:
        """The published instances that have a port."""
        return (self._form.index or self._form.build_index()).with_ports

    @property
    def with_named_ports(self) -> PriorityRoundRobin[PublishedInstance]:
        """The published instances that have a named port."""
        return (self._form.index or self._form.build_index()).with_named_ports

    def for_network(self, network: str | None) -> ServiceRoster:
        """Return the roster for the clients on a network, or raise :class:`build.IndexIncomplete`."""
        if network is None:
            return self
        if network in self._network_builds:
            self._network_builds[network].require()
        return self.network_rosters.get(network, self)

    def for_audience(self, audience: Audience) -> ServiceRoster | None:
        """Return the roster for an audience, or ``None`` before :meth:`add_audience`. Raises ``IndexIncomplete``."""
        if self._audiences is None:
            return None
        own = self._audiences.get(audience)
        if own is None:
            return self.for_network(audience.network) if audience in self._audiences else None
        own.rest.require()
        return own.roster

    def index(self) -> TagIndex:
        """Return the index that the Consul zone uses. It is built on first use, so other services do not pay for it."""
        index = self._form.index or self._form.build_index()
        if index.tags is None:
            index.tags = TagIndex(index.published.values(), self._form.charge)
        return index.tags

    def selects(self) -> bool:
        """Return whether its answers need the :meth:`selector`: it has a policy, suspects or idle instances."""
        if self.suspects or (self.settings is not None and self.settings.policy is not None):
            return True
        return self.weightless > 0 and self.has_mixed_weights()

    @property
    def policy(self) -> Policy | None:
        """Its selection policy."""
        return None if self.settings is None else self.settings.policy

    def has_mixed_weights(self) -> bool:
        """Return whether some of its published instances have weight 0, and others can take their traffic."""
        return 0 < self.weightless < self._form.count and not self.lists_all

    def leaves_out(self, policy: Policy | None) -> bool:
        """Return whether :meth:`matching` may omit instances that meet the criteria."""
        return self.suspects > 0 or self.has_mixed_weights() or sets_aside(policy)

    def matching(self, criteria: Criteria, rtype: int, policy: Policy | None) -> InstanceGroup | None:
        """Return the instances that answer a query as one flat list, or ``None`` if there are none.

        Args:
            policy: decides only which instances are idle.
        """
        group = self.index().matching(criteria)
        if group is None or not self.leaves_out(policy):
            return group
        if idle := group.idle_profiles(policy, by_tag=criteria.by_tag):
            criteria = criteria._replace(policy=policy, idle=idle)
            group = self.index().matching(criteria)
        if group is None or not self.suspects:
            return group
        hidden = group.hidden_traits(rtype, self._min_healthy_ppm)
        others = self.index().matching(criteria._replace(excluded=criteria.excluded | hidden)) if hidden else None
        if others is None:
            return group
        keeps_kind = rtype == codes.SRV or others.addresses.is_alias() == group.addresses.is_alias()
        return others if keeps_kind else group

    def set_min_healthy(self, ppm: int) -> None:
        """Set the share of the instances that marks must leave. It has to be current only while any is suspect."""
        if ppm == self._min_healthy_ppm:
            return
        self.report_change(None)
        for roster in (self, *self.network_rosters.values(), *self._audience_rosters()):
            roster._min_healthy_ppm = ppm

    @property
    def failover(self) -> tuple[str, ...]:
        """The failover list of its policy."""
        settings = self.settings
        return () if settings is None or settings.policy is None else settings.policy.failover

    def selector(self, origin: SelectionOrigin) -> Selector:
        """Return the index for tag queries and the selection policy. It is built on first use."""
        index = self._form.index or self._form.build_index()
        if index.selector is None:
            index.selector = self._new_selector(origin, self.settings.policy if self.settings is not None else None)
        if self.suspects:
            index.selector.set_min_healthy(self._min_healthy_ppm)
        return index.selector

    def _new_selector(self, origin: SelectionOrigin, policy: Policy | None) -> Selector:
        self._turns = self._turns or count(next(origin.turns))
        charge = self._form.charge
        instances, settings = self.published.values(), origin.settings
        position = self.position or origin.position
        return Selector(instances, policy, position, settings.max_answers, self._turns, charge, settings.only_passing)

    def keep_selected(self, origin: SelectionOrigin) -> None:
        """Build the pool of a resident service that :meth:`selects`, so that it grows with the service."""
        for roster in (self, *self.network_rosters.values()):
            if isinstance(roster._form, ResidentRoster):
                roster.selector(origin).start_pool()

    def prepare_policy(
        self, origin: SelectionOrigin, policy: Policy, has_time: Callable[[], bool]
    ) -> Generator[None, None, list[tuple[InstanceIndex, Selector]]]:
        """Index the instances of a resident service for a new policy, in short steps while there is time.

        The service must not change in between. Assign each returned selector to its index, and then call
        :meth:`configure` at once.
        """
        prepared = []
        growing = {network for network, rest in self._network_builds.items() if not rest.is_done}
        for roster in (self, *[roster for network, roster in self.network_rosters.items() if network not in growing]):
            if not isinstance(roster._form, ResidentRoster):
                continue
            index = roster._form.index
            if index.selector is None or not index.selector.has_cells_for(policy):
                selector = roster._new_selector(origin, policy)
                yield from takewhile(lambda _: has_time(), selector.prepare(index.selector))
                prepared.append((index, selector))
        return prepared

    def _set_policy(self, policy: Policy | None) -> None:
        """Pass a policy to the selector, or drop the selector if its cells no longer apply."""
        index = self._form.index
        if index is None or index.selector is None:
            return
        if index.selector.has_cells_for(policy):
            index.selector.set_policy(policy)
        elif isinstance(self._form, PackedRoster):
            self._form.drop_indexes()
        else:
            index.selector = None

    def types(self) -> frozenset[ServiceType]:
        """Return the DNS-SD service types: the named ports of the instances, or of a virtual service itself."""
        settings = self.settings
        return _port_types(settings.ports) if settings is not None and settings.type == "virtual" else self._types

    def external_name(self) -> str | None:
        """Return the CNAME target of an external service, else ``None``."""
        settings = self.settings
        return settings.external_name if settings is not None and settings.type == "external" else None

    def may_have_cname(self) -> bool:
        """Return whether it is external, has an alias, or has had an instance whose address is a host name."""
        settings = self.settings
        return self._had_alias or (settings is not None and (settings.type == "external" or bool(settings.aliases)))

    def is_virtual(self) -> bool:
        """Return whether the service has virtual IPs."""
        return self.settings is not None and self.settings.type == "virtual"

    def virtual_ports(self, key: tuple[bytes, bytes] | None) -> list[int]:
        """Return the distinct numbers of a virtual service's port ``key`` (protocol and name), or of all named ones."""
        ports = self.settings.ports if self.settings is not None else ()
        matching = (port for port in ports if port.name and key in (None, (port.protocol.encode(), port.name.encode())))
        return list(dict.fromkeys(port.port for port in matching))

    def exists(self) -> bool:
        """Return whether the name exists. A headless service needs a published instance (Kubernetes spec 2.4.1)."""
        return self._form.count > 0 or (self.settings is not None and self.settings.type != "headless")

    def has_instances(self) -> bool:
        """Return whether any instance is published."""
        return self._form.count > 0

    def is_empty(self) -> bool:
        """Return whether the roster has no settings, no address and no instances, and can be discarded."""
        return self.settings is None and self.address_record is None and self._form.is_vacant()

    def is_vacant(self) -> bool:
        """Return whether the roster has no instances, published or not."""
        return self._form.is_vacant()

    def ttl_cap(self, server: DnsSettings) -> int:
        """Return the TTL of the service's records in seconds. An instance can only lower it."""
        ttl = self.settings.dns_ttl if self.settings is not None else None
        if ttl is None:
            ttl = server.service_ttl
        return server.ttl if ttl is None else min(server.ttl, ttl)

    def target(self, instance: PublishedInstance) -> bytes:
        """Return the label for an SRV target: the instance's hostname if that is not shared, else its unique label."""
        entry = self.hosts[instance.host]
        return instance.unique_label if isinstance(entry, HostGroup) and len(entry.instances) > 1 else instance.host

    def target_name(self, instance: PublishedInstance) -> bytes:
        """Return the wire name for an SRV or SVCB target. It is never one of the zone's CNAMEs (RFC 2782)."""
        if instance.alias:
            return instance.alias
        label = self.target(instance)
        return bytes((len(label),)) + label + self.wire

    def srv_record(self, spec: Instance, priority: int, port: int, target: bytes) -> bytes:
        """Return the RDATA of one SRV record of an instance. All zones, the fast path and transfers get it here."""
        return srv_rdata(priority, spec.weight, port, target)

    def srv_data(self, instance: PublishedInstance, key: ServiceType | None, target: bytes) -> dict[bytes, None]:
        """Return the distinct SRV RDATA of an instance, for the port ``key`` or for all ports."""
        spec = instance.spec
        data: dict[bytes, None] = {}
        for number in instance.port_numbers(*(key or (None, None))):
            data[self.srv_record(spec, spec.priority, number, target)] = None
        return data

    def instance(self, instance_id: str) -> Instance | None:
        """Return an instance, published or not."""
        return self._form.instance(instance_id)

    def instances(self) -> list[Instance]:
        """Return all instances, published or not."""
        return self._form.instances()

    def snapshot(self) -> bytes | dict[str, PublishedInstance]:
        """Return the packed form, or the published instances of a resident service. Later changes affect neither."""
        return self._form.snapshot()

    def keep_if_sparse(self, used: int) -> None:
        """Become resident if a query that spans many services needs only ``used`` of this service's many instances.

        Otherwise such a query could index far more instances than it returns, each time it is repeated.
        """
        if isinstance(self._form, PackedRoster) and self._form.count > SPARSE_RATIO * used:
            self._make_resident(self._form)

    def _make_resident(self, packed: PackedRoster) -> None:
        packed.drop_indexes()
        self._form = resident = ResidentRoster(packed.network, packed.publish_not_ready)
        for spec in packing.unpack(packed.data):
            resident.put(spec)

    # Changes

    def report_change(self, changed: frozenset[Dependency] | None = _ANY_INSTANCE) -> None:
        """Call ``on_change`` for the clients of all networks, after a change outside this roster."""
        for roster in (self, *self.network_rosters.values(), *self._audience_rosters()):
            if roster.on_change is not None:
                roster.on_change(roster, changed)

    def configure(self, settings: Service | None) -> tuple[list[Instance], list[Instance]]:
        """Set or remove the settings. Return the instances that this unpublished and those that it published.

        A resident service moves none, because it may have too many. Pass each of :meth:`misplaced` to :meth:`put`.
        """
        self.drop_audiences()
        for roster in self.network_rosters.values():
            roster.configure(settings)
        if self.on_change is not None:
            self.on_change(self, None)
        self.settings = settings
        self._set_policy(settings.policy if settings is not None else None)
        self.virtual = NO_ADDRESSES
        if settings is not None and settings.type == "virtual":
            self.virtual = Addresses()
            for address in settings.virtual_ips:
                self.virtual.add(address_rdata(address), settings.dns_ttl)

        form = self._form
        publishes = publishes_not_ready(settings)
        if publishes == form.publish_not_ready:
            return [], []
        form.publish_not_ready = publishes
        if isinstance(form, ResidentRoster):
            return [], []
        specs = packing.unpack(form.data)
        affected = [spec for spec in specs if spec.status == "not_ready"]
        self._summarize(form.load(form.data, specs))
        for roster in self.network_rosters.values():
            for spec in roster.misplaced():
                roster.put(spec)
        return ([], affected) if publishes else (affected, [])

    def misplaced(self) -> list[Instance]:
        """Return the instances that a resident service has yet to publish or unpublish for its settings."""
        return self._form.misplaced() if isinstance(self._form, ResidentRoster) else []

    def add_network_rosters(self, spec: Instance, networks: Iterable[str]) -> None:
        """Create a roster for each of ``networks`` whose clients see other addresses of ``spec`` than the rest.

        Call this before :meth:`put`. Until now those clients were served from this roster, and :meth:`put` invalidates
        their cached responses. A network roster is built once and lasts until the service is removed. That of a large
        service is built in steps when a query needs it.
        """
        for network in networks:
            if network not in self.network_rosters and visible_addresses(network, spec) != routed_addresses(spec):
                roster = self._empty_copy(network)
                if isinstance(self._form, PackedRoster):
                    for other in packing.unpack(self._form.data):
                        roster.put(other)
                else:
                    rest = build.start(self.published.values(), partial(roster._put_unchanged, self.published))
                    self._network_builds = {**self._network_builds, network: rest}
                self.network_rosters = {**self.network_rosters, network: roster}

    def _empty_copy(self, network: str | None) -> ServiceRoster:
        budget = self._form.budget if isinstance(self._form, PackedRoster) else None
        roster = type(self)(self.namespace.decode(), self.name.decode(), b"", network, budget)
        roster.wire = self.wire
        roster._min_healthy_ppm = self._min_healthy_ppm
        roster.configure(self.settings)
        return roster

    def add_audience(self, audience: Audience) -> int:
        """Create a roster for an audience, if it needs one. Return the number of instances that this copies."""
        if self._audiences is None:
            self._audiences = {}
        specs = self._form.published_specs()
        policy = None if self.settings is None else self.settings.policy
        prefers_others = audience.position is not None and policy is not None and bool(policy.prefer)
        if not prefers_others and all(audience.sees(spec) is spec for spec in specs):
            self._audiences[audience] = None
            return 0
        roster = self._empty_copy(audience.network)
        roster.position = audience.position
        rest = build.DONE
        if isinstance(self._form, PackedRoster):
            seen = list(filter(None, map(audience.sees, specs)))
            if seen and roster.load(seen, has_networks=False) is None:
                for spec in seen:
                    roster.put(spec)
        else:
            rest = build.start(self.published.values(), partial(roster._put_seen_unchanged, audience, self.published))
        self._audiences[audience] = _AudienceRoster(roster, rest)
        return len(specs)

    def drop_audiences(self) -> None:
        """Drop the rosters of all audiences, and their cached responses."""
        if self._audiences is not None:
            self.report_change(None)
            for roster in self._audience_rosters():
                if isinstance(roster._form, PackedRoster):
                    roster._form.drop_indexes()  # the budget would keep them alive
            self._audiences = None

    def _audience_rosters(self) -> list[ServiceRoster]:
        return [own.roster for own in (self._audiences or {}).values() if own is not None]

    def put_seen(self, audience: Audience, spec: Instance) -> None:
        """Add or replace an instance as an audience sees it, or remove it if it is withheld."""
        seen = audience.sees(spec)
        if seen is None:
            self.drop(spec.id)
        else:
            self.put(seen)

    def _put_seen_unchanged(
        self, audience: Audience, current: Mapping[str, PublishedInstance], instances: Iterable[PublishedInstance]
    ) -> None:
        """Like :meth:`_put_unchanged`, for the roster of an audience."""
        for instance in instances:
            if current.get(instance.spec.id) is instance:
                self.put_seen(audience, instance.spec)

    def _pass_to_audiences(self, audiences: dict[Audience, _AudienceRoster | None], spec: Instance) -> None:
        for audience, own in list(audiences.items()):
            if own is not None:
                own.roster.put_seen(audience, spec)
            elif audience.sees(spec) is not spec:  # it now needs a roster, which its next query creates
                del audiences[audience]
                self.report_change(None)

    def _put_unchanged(self, current: Mapping[str, PublishedInstance], instances: Iterable[PublishedInstance]) -> None:
        """Add those instances of the main roster that are still ``current``. It has passed on any later version."""
        for instance in instances:
            if current.get(instance.spec.id) is instance:
                self.put(instance.spec, instance)

    def load(self, specs: Sequence[Instance], has_networks: bool) -> list[Instance] | None:
        """Pack the first instances of a service at once, and return the published ones.

        Return ``None`` without any change if they must be added with :meth:`put`.
        """
        form = self._form
        if not isinstance(form, PackedRoster) or form.data != packing.EMPTY or self.network_rosters:
            return None
        if len(specs) > PACKED_INSTANCES_MAX or (has_networks and any(spec.networks for spec in specs)):
            return None
        data = packing.pack(specs)
        if len(data) > PACKED_BYTES_MAX:
            return None
        published = form.load(data, specs)
        self._summarize(published)
        return published

    def put(self, spec: Instance, shared: PublishedInstance | None = None) -> Instance | None:
        """Add or replace an instance. Return its previous version if that was published.

        ``shared`` is another roster's object for ``spec``. It is reused if the visible addresses are the same.
        """
        form = self._form
        if isinstance(form, ResidentRoster):
            old = form.put(spec, shared)
        else:
            data_before = form.data
            old = form.put(spec)
            if form.data == data_before:
                return old
            if len(form.data) > PACKED_BYTES_MAX or packing.count(form.data) > PACKED_INSTANCES_MAX:
                self._make_resident(form)
        self._on_replaced(old, spec if is_published(spec, self.settings) else None)
        if self.network_rosters:
            own = self.published.get(spec.id) if isinstance(self._form, ResidentRoster) else None
            for roster in self.network_rosters.values():
                roster.put(spec, own)
        if self._audiences:
            self._pass_to_audiences(self._audiences, spec)
        return old

    def drop(self, instance_id: str) -> Instance | None:
        """Remove an instance, if present. Return it if it was published."""
        old = self._form.drop(instance_id)
        self._on_replaced(old, None)
        if self.network_rosters or self._audiences:
            for roster in (*self.network_rosters.values(), *self._audience_rosters()):
                roster.drop(instance_id)
        return old

    def drop_together(self, instance_ids: Set[str]) -> list[Instance] | None:
        """Remove several instances of a packed service at once, and return those that were published.

        Return ``None`` without any change if they must be removed with :meth:`drop`.
        """
        form = self._form
        if not isinstance(form, PackedRoster) or self.network_rosters:
            return None
        specs = packing.unpack(form.data)
        kept = [spec for spec in specs if spec.id not in instance_ids]
        self.drop_audiences()
        data = packing.pack(kept) if kept else packing.EMPTY
        self._summarize(form.load(data, kept))
        self.report_change(None)
        return [spec for spec in specs if spec.id in instance_ids and is_published(spec, self.settings)]

    def _summarize(self, published: Sequence[Instance]) -> None:
        """Compute what the roster knows about its published instances without an index."""
        self._types, self._had_alias = _NO_TYPES, False
        self.suspects = self.weightless = 0
        ports = None
        for spec in published:
            if spec.marks:
                self.suspects += 1
            if not spec.weight:
                self.weightless += 1
            if spec.ports != ports:
                ports = spec.ports
                self._add_types(_port_types(ports))
            if spec.addresses and is_host_name(spec.addresses[0]):
                self._had_alias = True

    def _on_replaced(self, old: Instance | None, new: Instance | None) -> None:
        """Update the summary and call ``on_change`` after a published instance was added, replaced or removed.

        The first instance creates the service's name and the last one removes it, so those changes affect all parts.
        So does any change in a service that has had an alias, because it can turn the name into a CNAME, and in
        one with suspects or a weight of 0, because it can decide whether those instances are left out.
        """
        if old is None and new is None:
            return
        could_leave_out = self.suspects or self.weightless
        if new is not None and not new.weight:
            self.weightless += 1
        if old is not None and not old.weight:
            self.weightless -= 1
        if new is not None and new.marks:
            self.suspects += 1
        if old is not None and old.marks:
            self.suspects -= 1
        if new is not None and (old is None or old.addresses != new.addresses) and host_name(new) is not None:
            self._had_alias = True
        if old is None or new is None or old.ports != new.ports:
            if new is not None:
                self._add_types(_port_types(new.ports))
            if old is not None and old.ports:
                self._remove_types(old.ports)
        if not self._form.count:
            self.drop_audiences()  # the name ends, even for an audience that saw none of its instances
        if self.on_change is None:
            return
        is_first = old is None and self._form.count == 1
        changes_existence = is_first or not self._form.count
        if changes_existence or self._had_alias or could_leave_out or self.suspects or self.weightless:
            self.on_change(self, None)
        else:
            self.on_change(self, dependencies(old, new))

    def _add_types(self, types: frozenset[ServiceType]) -> None:
        if not types <= self._types:
            self._types = _intern(self._types | types) if self._types else types

    def _remove_types(self, ports: tuple[Port, ...]) -> None:
        """Remove the types of ``ports`` that no published instance has."""
        lost = _port_types(ports)
        if not self._form.count:
            self._types = _NO_TYPES
        elif isinstance(self._form, PackedRoster):
            for spec in packing.scan(self._form.data):
                if is_published(spec, self.settings) and (
                    spec.ports == ports or not (lost := lost - _port_types(spec.ports))
                ):
                    return
            self._types = _intern(self._types - lost)
        else:
            by_port = self.ports
            for key in lost:
                if key[1] not in by_port.get(key[0], ()):
                    self._types = _intern(self._types - {key})


@lru_cache(1024)
def _shared_label(namespace: str) -> bytes:
    return namespace.encode()


@lru_cache(1024)
def _port_types(ports: tuple[Port, ...]) -> frozenset[ServiceType]:
    keys = [(port.protocol.encode(), port.name.encode()) for port in ports if port.name]
    return _intern(frozenset([key for key in keys if key[0] in DNSSD_PROTOCOLS]))


@lru_cache(1024)
def _intern(types: frozenset[ServiceType]) -> frozenset[ServiceType]:
    """Return a shared copy, so that services with the same types use one set."""
    return types
