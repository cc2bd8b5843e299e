"""A DNS worker's index of what syncs have mirrored: the services of other sites, and Consul nodes. No I/O.

The service ``web`` in the mirror namespace ``default@east`` is a :class:`SiteRoster` that is filed under the local
service ``web`` in ``default``. Failover, the cluster set and the Consul zone all read that one roster.
"""

from collections import Counter
from collections.abc import Collection, Iterator, Mapping
from functools import lru_cache
from itertools import count
from sys import intern
from types import MappingProxyType
from typing import Final, Protocol

from msgspec.structs import replace

from discovery.base.mappings import add_counts
from discovery.base.model import Instance, Mirror, Service
from discovery.base.naming import sites
from discovery.base.reserved_keys import catalog_names
from discovery.dns.protocol.name import NAME_BYTES_MAX, SITE_LABEL
from discovery.dns.zone.budget import IndexBudget
from discovery.dns.zone.instance import PublishedInstance
from discovery.dns.zone.service import ServiceRoster

_NO_ROSTERS: Final[Mapping[str, SiteRoster]] = MappingProxyType({})


class SiteRoster(ServiceRoster):
    """The instances of a service at another site. It has the namespace and name of the local service."""

    __slots__ = ()

    @classmethod
    def of(cls, local: ServiceRoster, site: str, network: str | None, budget: IndexBudget | None) -> SiteRoster:
        """Return an empty roster whose names are below ``SITE._site`` of a local service."""
        roster = cls(*local.key, b"", network, budget)
        roster.name = local.name
        roster.wire = b"%c%b%c%b%b" % (len(site), site.encode(), len(SITE_LABEL), SITE_LABEL, local.wire)
        roster.configure(site_settings(local.settings, site))
        return roster

    def target_name(self, instance: PublishedInstance) -> bytes:
        """Return the wire name for an SRV or SVCB target, or ``b""`` if no name of the instance fits."""
        return fitting_target(self, instance, self.wire)


def fitting_target(roster: ServiceRoster, instance: PublishedInstance, domain: bytes) -> bytes:
    """Return an instance's alias, or its name below ``domain``. Return ``b""`` if even its unique label is too long."""
    if instance.alias:
        return instance.alias
    for label in (roster.target(instance), instance.unique_label):
        if 1 + len(label) + len(domain) <= NAME_BYTES_MAX:
            return bytes((len(label),)) + label + domain
    return b""


def may_fail_over(failover: Collection[str], site: str) -> bool:
    """Return whether a failover list covers a site."""
    return site in failover or sites.ANY in failover


def site_settings(local: Service | None, site: str) -> Service | None:
    """Return the local settings that apply to a site's instances: the TTL, and the policy if it can choose the site."""
    if local is None:
        return None
    policy = local.policy if local.policy is not None and may_fail_over(local.policy.failover, site) else None
    if policy is None and local.dns_ttl is None:
        return None
    return Service(local.namespace, local.name, dns_ttl=local.dns_ttl, policy=policy)


def without_unused_origin(spec: Instance) -> Instance:
    """Return an instance with only those parts of its ``mirror`` that DNS reads, to save memory."""
    mirror = spec.mirror
    if mirror is None:
        return spec
    is_used = mirror.node and (mirror.node_meta or not sites.is_mirror(spec.namespace))
    return replace(spec, mirror=_node_origin(mirror.node, mirror.node_address, mirror.node_meta) if is_used else None)


@lru_cache(1024)
def _node_origin(node: str, address: str, meta: tuple[tuple[str, str], ...]) -> Mirror:
    return Mirror("", node, address, meta)


def node_label(spec: Instance) -> bytes:
    """Return the name under which an instance makes its mirrored Consul node resolve, or ``b""`` if it does not."""
    mirror = spec.mirror
    is_named = mirror is not None and mirror.node_address and spec.namespace == catalog_names.NAMESPACE
    return mirror.node.lower().encode() if mirror is not None and is_named else b""


class AllSites:
    """The state behind the cluster set's answers for one service.

    Attributes:
        roster: stands in for the service in the response cache. It reports a change at any site.
    """

    __slots__ = ("_first_turn", "_turns", "roster")

    def __init__(self, roster: ServiceRoster, first_turn: int = 0) -> None:
        self.roster = roster
        self._first_turn = first_turn
        self._turns: dict[int, Iterator[int]] = {}

    def next_turn(self, rtype: int) -> int:
        """Advance the rotation of a record type, and return its position."""
        return next(self._turns.setdefault(rtype, count(self._first_turn)))


class Mirrors(Protocol):
    """The data about mirrors that lookups need besides their rosters. Namespaces are the local ones."""

    @property
    def stale(self) -> Collection[str]:
        """The sites that their sync cannot reach."""

    @property
    def all_sites(self) -> Collection[str]:
        """The sites that have a mirrored instance."""

    def sites(self, namespace: bytes, service: bytes) -> Collection[str]:
        """Return the sites that have instances of a service, whether or not those are ready."""

    def has_namespace(self, namespace: bytes) -> bool:
        """Return whether any site has an instance in a namespace."""

    def combined(self, namespace: bytes, service: bytes) -> AllSites:
        """Return the cluster set's state for a service that has :meth:`sites`."""

    def node(self, label: bytes) -> Mirror | None:
        """Return the Consul node of this lower-case name, if a published instance was mirrored from it."""


class MirrorTable:
    """The :class:`Mirrors` of a worker."""

    def __init__(self, budget: IndexBudget) -> None:
        self.stale: frozenset[str] = frozenset()
        self.all_sites: Final[Counter[str]] = Counter()  # the number of services of each
        self._budget = budget
        self._rosters: dict[bytes, dict[bytes, dict[str, SiteRoster]]] = {}  # by namespace, service and site
        self._combined: dict[tuple[bytes, bytes], AllSites] = {}  # only of services that were queried
        self._nodes: dict[bytes, Counter[Mirror]] = {}  # during a change, a node's instances can disagree

    def sites(self, namespace: bytes, service: bytes) -> Mapping[str, SiteRoster]:
        """Return the rosters of a service by site, whether or not their instances are ready."""
        services = self._rosters.get(namespace)
        return _NO_ROSTERS if services is None else services.get(service, _NO_ROSTERS)

    def has_namespace(self, namespace: bytes) -> bool:
        """Return whether any site has an instance in a namespace."""
        return namespace in self._rosters

    def combined(self, namespace: bytes, service: bytes) -> AllSites:
        """Return the cluster set's state for a service that has :meth:`sites`."""
        state = self._combined.get((namespace, service))
        if state is None:
            roster = ServiceRoster(namespace.decode(), service.decode(), b"", budget=self._budget)
            state = self._combined[namespace, service] = AllSites(roster)
        return state

    def node(self, label: bytes) -> Mirror | None:
        """Return the Consul node of this lower-case name, if a published instance was mirrored from it."""
        return next(reversed(self._nodes.get(label, {})), None)

    def roster(self, local: ServiceRoster, site: str) -> SiteRoster:
        """Return a site's roster of a service, or a new one that :meth:`store` keeps if it has instances."""
        return self.sites(local.namespace, local.name).get(site) or SiteRoster.of(local, site, None, self._budget)

    def store(self, local: ServiceRoster, site: str, roster: SiteRoster) -> None:
        """Add or remove a site's roster after a change, and invalidate the responses that depend on it."""
        namespace, service = local.namespace, local.name
        rosters = self.sites(namespace, service)
        if not rosters or may_fail_over(local.failover, site):  # without sites, the cluster set depends on ``local``
            local.report_change()
        self.report_change(local)
        if roster.is_vacant() != (site in rosters):
            return
        if site not in rosters:
            self._rosters.setdefault(namespace, {}).setdefault(service, {})[intern(site)] = roster
            self.all_sites[site] += 1
            return
        del self._rosters[namespace][service][site]
        add_counts(self.all_sites, [site], -1)
        if not rosters:
            self._combined.pop((namespace, service), None)
            del self._rosters[namespace][service]
            if not self._rosters[namespace]:
                del self._rosters[namespace]

    def report_change(self, local: ServiceRoster) -> None:
        """Invalidate the cluster set's responses for a service."""
        if (state := self._combined.get((local.namespace, local.name))) is not None:
            state.roster.report_change()

    def configure(self, local: ServiceRoster) -> None:
        """Pass the new settings of a local service on to its sites."""
        for site, roster in self.sites(local.namespace, local.name).items():
            if (settings := site_settings(local.settings, site)) != roster.settings:
                roster.configure(settings)

    def replace_node(self, old: Instance | None, new: Instance | None) -> None:
        """Update the mirrored nodes after a published instance was added, replaced or removed."""
        for spec, step in ((new, 1), (old, -1)):
            if spec is None or spec.mirror is None or not (label := node_label(spec)):
                continue
            versions = self._nodes.setdefault(label, Counter())
            add_counts(versions, [spec.mirror], step)
            if not versions:
                del self._nodes[label]
