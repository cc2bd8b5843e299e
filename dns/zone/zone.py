"""A DNS worker's zone: the registry's services, each as a :class:`ServiceRoster`, updated incrementally. No I/O."""

import weakref
from collections import deque
from collections.abc import Callable, Container, Iterable, Iterator, Sequence, Set
from itertools import chain, groupby
from operator import attrgetter
from typing import Final

from discovery.base import limits
from discovery.base.model import DEFAULTS_SERVICE, Instance, Service
from discovery.base.naming import sites
from discovery.base.reserved_keys import sync_keys
from discovery.base.traffic import marks
from discovery.base.traffic.hosts import Hosts
from discovery.base.traffic.networks import Networks
from discovery.cluster.feed import records
from discovery.cluster.feed.frames import InstanceKey
from discovery.dns.zone.aliases import AliasTable
from discovery.dns.zone.budget import IndexBudget
from discovery.dns.zone.catalog import InstanceFilter, has_failover_instances, rosters_by_site
from discovery.dns.zone.former_names import FormerNames
from discovery.dns.zone.mirrors import MirrorTable, SiteRoster, may_fail_over, without_unused_origin
from discovery.dns.zone.origin import Origin
from discovery.dns.zone.overrides import Overrides
from discovery.dns.zone.ptr_index import PtrIndex
from discovery.dns.zone.reverse import Prefix, PtrNames
from discovery.dns.zone.rotation import RoundRobin
from discovery.dns.zone.service import ServiceRoster, ServiceType, is_published, publishes_not_ready
from discovery.dns.zone.service_addresses import AddressTable, Offers

_SERVICE_OF: Final = attrgetter("namespace", "service")
_MIRROR_OF: Final = attrgetter("mirror")
_MARKS_OF: Final = attrgetter("marks")


class Zone:
    """A DNS worker's catalog. Changes from the node are applied with the ``put_*`` and ``drop_*`` methods.

    A change of the cluster settings or of the sites can replace ``origin``, and an instance can replace ``networks``.
    Cached responses are invalid after that.

    Args:
        index_bytes_max: the budget of the indexes that queries build for packed services.

    Attributes:
        hosts: the hosts of the agents, which decide the addresses that their callers get.
        overridden: see :attr:`Overrides.stored`.
        unsettled: the services that :meth:`republish` has yet to finish.
    """

    def __init__(self, origin: Origin, index_bytes_max: int = limits.DNS_INDEX_BYTES_MAX) -> None:
        self._configured = origin
        self.origin = origin.for_cluster(consul_zone=False)
        self._has_consul_zone = False
        self._site_marks: set[str] = set()
        self.serial = 0
        self.networks = Networks(origin.settings.networks, origin.settings.subnets_host)
        self.hosts: Final = Hosts()
        self.offers: Offers | None = None  # a client without an audience is on no known host
        self.service_addresses: Final = AddressTable()
        self.former_names: Final = FormerNames()
        self.aliases: Final = AliasTable(origin.zones, origin.static_labels)
        self.budget: Final = IndexBudget(index_bytes_max)
        self.mirrors: Final = MirrorTable(self.budget)
        self._overrides: Final = Overrides(self.hosts)
        self.overridden: Final = self._overrides.stored
        self.undelivered: Final = self._overrides.undelivered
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

    def knows(self, namespace: bytes, service: bytes) -> bool:
        """Return whether a service has instances, settings or an address, or has recently had a name."""
        return self.find_any(namespace, service) is not None or (namespace, service) in self.former_names

    def find_any(self, namespace: bytes, service: bytes) -> ServiceRoster | None:
        """Like :meth:`find`, also for a service that has no name in DNS, such as one without a ready instance."""
        return self.find(namespace, service) or self._absent.get((namespace, service))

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
        """Mark the end of the full sync. Only ``dns_primary.journal.JournaledZone`` acts on it."""

    def load(self, specs: Iterable[Instance]) -> Iterator[None]:
        """Add distinct instances during a full sync, yielding often. It is fastest if they are grouped by service."""
        for (namespace, service), group in groupby(specs, _SERVICE_OF):
            instances = [spec if spec.mirror is None else without_unused_origin(spec) for spec in group]
            if sites.SEPARATOR in namespace:
                yield from self._load_mirrored(namespace, service, instances)
                continue
            roster = self._roster(namespace, service)
            types = roster.types()
            # Only put_instance notes records and marks.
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
            if self._take_record((spec.namespace, spec.service, spec.id), spec):
                return None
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

    def _take_record(self, key: InstanceKey, spec: Instance | None) -> bool:
        """Apply the record that an instance carries. Return false for a Consul node or query, which needs a roster."""
        match records.decode(key, spec):
            case records.OwnHost(own):
                is_first = self.hosts.own is None
                self.hosts.set_own(own)
                if own is not None:
                    ends_full_sync = is_first and own.network.has_service_addresses
                    self.service_addresses.set_state(own.service_addresses, ends_full_sync=ends_full_sync)
            case records.ServiceAddress(service, address):
                roster = self._roster(*service)
                is_news = self.hosts.own is not None  # a full sync describes this host last
                self.service_addresses.put(roster, address, is_news=is_news)
                self._reindex(roster, roster.types())
            case records.ConsulZone(is_enabled):
                self._has_consul_zone = is_enabled
                self._choose_origin()
            case records.SiteMark() as mark:
                self._put_site_mark(mark)
            case records.AgentHost(agent, host):
                self.hosts.put(agent, host)
                return False
            case None:
                return False
        return True

    def _put_site_mark(self, mark: records.SiteMark) -> None:
        if mark.exists:
            self._site_marks.add(mark.key)
        else:
            self._site_marks.discard(mark.key)
        self._choose_origin()
        stale = frozenset(filter(None, map(sync_keys.stale_site, self._site_marks)))
        if stale != self.mirrors.stale:
            self.mirrors.stale = stale
            for service in self._with_failover:
                service.report_change()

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
        if not namespace and self._take_record((namespace, service, instance_id), None):
            return None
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
        self._overrides.begin(key, spec, self._registered)
        if spec is None:  # after a crash, other hosts may have an instance that this zone has never served
            self.former_names.add(key[0].encode(), key[1].encode())
        self._serve_or_withdraw(key, spec)

    def end_override(self, key: InstanceKey) -> None:
        """Serve the registry's version of an instance again."""
        if key[2] in self.overridden.get(key[:2], ()):
            self._serve_or_withdraw(key, self._overrides.end(key))

    def _registered(self, key: InstanceKey) -> Instance | None:
        namespace, service, instance_id = key
        is_local = not sites.is_mirror(namespace)
        roster = self._roster(namespace, service) if is_local else self._site_roster(namespace, service)[2]
        return self._marked.get(key) or roster.instance(instance_id)

    def _serve_or_withdraw(self, key: InstanceKey, spec: Instance | None) -> None:
        if spec is None:
            self._withdraw(*key)
        else:
            self._serve(spec)

    def _replace_overridden(
        self, namespace: str, service: str, instance_id: str, spec: Instance | None
    ) -> Instance | None:
        """Record a change behind an override. Return the previous version if the registry published that."""
        old = self._overrides.replace_stored((namespace, service, instance_id), spec)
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
        has_sites = bool(self._site_marks or self.mirrors.all_sites or self._with_failover)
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
        if (types := roster.types()) is not previous_types:
            self._reindex_types(roster, previous_types, types)
        services = self._names.get(namespace)
        if exists and services is not None and roster.name in services:
            return
        was_absent = self._absent.pop((namespace, roster.name), None) is not None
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
        elif was_absent:
            self.former_names.add(namespace, roster.name)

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
