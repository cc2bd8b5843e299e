"""A service as a client sees it, and the choice of an instance under its policy. Free of I/O.

The rules are those of :mod:`discovery.base.traffic.selection`, which the servers apply too.
"""

import bisect
import itertools
from collections.abc import Collection, Iterable, Mapping, Sequence
from dataclasses import dataclass, replace
from typing import Any, Final, NamedTuple, Self

from discovery.base import limits
from discovery.base.traffic import reach, selection
from discovery.base.traffic.health import is_published
from discovery.base.traffic.selection import Position, Step
from discovery.client.errors import InvalidArgument, NoInstances
from discovery.client.instance import Instance, seen_from, select, tag_set

FILTERS_MAX: Final = 32  # combinations of tags and metadata whose result a state remembers
_PPM: Final = 1_000_000
ASK_FOR_VIEWPOINT: Final[Mapping[str, str]] = {reach.HEADER: "true"}
Key = tuple[str, str, str]
"""The namespace, service and id of an instance."""
Excluded = frozenset[Key]
"""The instances that count as absent, so that the policy turns to others."""
_Filter = tuple[frozenset[str], frozenset[tuple[str, str]], Excluded]


@dataclass(frozen=True)
class SelectionGroup:
    """The instances that receive one share of the traffic.

    Attributes:
        tag: its tag in the split, or ``None`` if no split applies.
        tier: ``host``, ``zone`` or ``region`` if the group is narrowed to a preferred tier.
    """

    tag: str | None
    percent: float
    tier: str | None
    instances: tuple[Instance, ...]


@dataclass(frozen=True)
class Selection:
    """The result of a service's policy.

    Attributes:
        groups: empty if no instance matches.
        steps: the effect of each rule, with the attributes ``rule`` and ``detail``.
        host, locality: the position at which the policy was applied. Empty if the service has no policy.
        site: the site that the service has failed over to, or an empty string.
        stale: that site is unreachable, so its instances may be out of date.
    """

    groups: tuple[SelectionGroup, ...]
    steps: tuple[Step, ...]
    host: str
    locality: str
    site: str = ""
    stale: bool = False


class Policy(NamedTuple):
    """The rules of a service, as in :class:`discovery.base.traffic.selection.Rules`."""

    prefer: tuple[str, ...] = ()
    prefer_min: int = 1
    use_priority: bool = False
    use_weight: bool = False
    split: tuple[tuple[str, int], ...] = ()
    failover: tuple[str, ...] = ()


class ServiceSettings(NamedTuple):
    """The settings of a service that affect the selection, and the callers that its sidecars admit."""

    policy: Policy | None = None
    publish_not_ready: bool = False
    allow_from: tuple[str, ...] = ()
    min_healthy_ppm: int | None = None  # None stands for the cluster's default

    @property
    def failover(self) -> tuple[str, ...]:
        """The sites that the service fails over to."""
        return () if self.policy is None else self.policy.failover

    @classmethod
    def from_json(cls, view: Mapping[str, Any]) -> Self:
        """Convert settings from the API. The rules are optional."""
        shares = [(tag, round(percent * limits.SPLIT_TOTAL / 100)) for tag, percent in view.get("split", {}).items()]
        policy = Policy(
            prefer=tuple(view.get("prefer", ())),
            prefer_min=view.get("prefer_min", 1),
            use_priority=view.get("use_priority", False),
            use_weight=view.get("use_weight", False),
            split=tuple(sorted(shares)),
            failover=tuple(view.get("failover", ())),
        )
        min_healthy = view.get("min_healthy")
        return cls(
            policy=None if policy == Policy() else policy,
            publish_not_ready=view.get("publish_not_ready", False),
            allow_from=tuple(view.get("allow_from", ())),
            min_healthy_ppm=None if min_healthy is None else round(min_healthy * _PPM),
        )

    def with_default(self, min_healthy_ppm: int) -> Self:
        """Return the settings with the cluster's default for ``min_healthy``, unless the service has its own."""
        if self.min_healthy_ppm is not None or not min_healthy_ppm:
            return self
        return self._replace(min_healthy_ppm=min_healthy_ppm)


def key_of(instance: Instance) -> Key:
    """Return what identifies an instance while its other fields change."""
    return instance.namespace, instance.service, instance.id


def excluded(instances: Instance | Iterable[Instance]) -> Excluded:
    """Return the keys of one or several instances. Raises :class:`InvalidArgument`."""
    listed = [instances] if isinstance(instances, Instance) else list(instances)
    if not all(isinstance(instance, Instance) for instance in listed):
        raise InvalidArgument("exclude must be an Instance or several, as pick() returns them")
    return frozenset(map(key_of, listed))


def parse_position(headers: Mapping[str, str]) -> Position:
    """Return the position of the agent that sent a response. It is empty if the agent does not report one."""
    agent, _, locality = headers.get("x-registry-position", "").partition(" ")
    return Position(agent, locality)


def parse_default_min_healthy(headers: Mapping[str, str]) -> int:
    """Return the cluster's default for ``min_healthy`` in parts per million, or 0 if a response has none."""
    try:
        return round(float(headers.get("x-registry-default-min-healthy", "0")) * _PPM)
    except ValueError, OverflowError:
        return 0


def parse_viewpoint(headers: Mapping[str, str]) -> reach.Viewpoint | None:
    """Return the viewpoint of the client's host from the response to a request with :data:`ASK_FOR_VIEWPOINT`."""
    return reach.from_header(headers.get(reach.HEADER.lower(), ""))


class Sites(NamedTuple):
    """The instances of a service at other sites, by site, and the sites that are unreachable."""

    instances: Mapping[str, Sequence[Instance]]
    stale: Collection[str]


NO_SITES: Final = Sites({}, ())


class Share:
    """One group's share of the calls, and the instances among which it is divided.

    These are the group's instances with the lowest priority, in proportion to their weights (RFC 2782).

    Attributes:
        weight: its size, relative to the other shares.
    """

    def __init__(self, weight: int, group: Sequence[Instance]) -> None:
        priority = min(instance.priority for instance in group)
        best = [instance for instance in group if instance.priority == priority]
        weights = selection.effective_weights([instance.weight for instance in best])
        self.weight: Final = weight
        self.instances: Final = tuple(itertools.compress(best, weights))  # without those of weight 0
        self.keys: Final = frozenset(map(key_of, self.instances))
        self._bounds: Final = list(itertools.accumulate(filter(None, weights)))

    def without(self, keys: Collection[Key]) -> Share | None:
        """Return the same share for the other instances, or ``None`` if there is no other."""
        if self.keys.isdisjoint(keys):
            return self
        others = [instance for instance in self.instances if key_of(instance) not in keys]
        return Share(self.weight, others) if others else None

    def pick(self, fraction: float) -> Instance:
        """Choose an instance by weight, given a random number from 0 to 1."""
        bounds = self._bounds
        return self.instances[bisect.bisect(bounds, fraction * bounds[-1], hi=len(bounds) - 1)]


def draw(shares: Sequence[Share], fraction: float) -> Instance:
    """Choose a share by its weight, and then one of its instances, given a random number from 0 to 1."""
    point = fraction * sum(share.weight for share in shares)
    for share in shares[:-1]:
        if point < share.weight:
            return share.pick(point / share.weight)
        point -= share.weight
    return shares[-1].pick(point / shares[-1].weight)


class _Result(NamedTuple):
    """A selection, and the share of each of its groups."""

    selection: Selection
    shares: Sequence[Share]


class ServiceState:
    """The instances and settings of a service at one time, and the client's position. Any thread may use it.

    Attributes:
        instances: those of this site, sorted by id.
    """

    def __init__(
        self,
        name: str,
        instances: Iterable[Instance],
        settings: ServiceSettings,
        position: Position,
        sites: Sites = NO_SITES,
        viewpoint: reach.Viewpoint | None = None,
    ) -> None:
        self._viewpoint: Final = viewpoint
        self.instances: Final = tuple(instances)
        self.settings: Final = settings
        self._sites: Final = sites
        self._name: Final = name
        self._policy: Final = settings.policy
        self._position: Final = Position() if settings.policy is None else position
        # Without a policy, the client picks only ready instances, whatever DNS publishes.
        self._is_lenient: Final = settings.policy is not None and settings.publish_not_ready
        self._results: Final[dict[_Filter, _Result]] = {}

    @property
    def depends_on_position(self) -> bool:
        """Whether another agent may select other instances."""
        return self._policy is not None and bool(self._policy.prefer)

    def with_sites(self, sites: Sites) -> ServiceState:
        """Return this state with the instances of other sites."""
        return ServiceState(self._name, self.instances, self.settings, self._position, sites, self._viewpoint)

    def as_stale(self, agent: str) -> ServiceState:
        """Return this state with its suspects cleared, because a stale copy would not learn that they have recovered.

        Args:
            agent: that of the client's host, if any. It needs no leader to report a closed port or a silent tunnel,
                so those marks stay.
        """

        def believed(instance: Instance) -> Instance:
            is_watched = instance.suspect != "host" and bool(agent) and instance.host == agent
            return replace(instance, suspect="") if instance.is_suspect and not is_watched else instance

        instances = tuple(map(believed, self.instances))
        viewpoint = self._viewpoint
        if viewpoint is not None and not agent:
            viewpoint = viewpoint._replace(silent_peers=())
        if instances == self.instances and viewpoint == self._viewpoint:
            return self
        return ServiceState(self._name, instances, self.settings, self._position, self._sites, viewpoint)

    def candidates(self, site: str = "") -> list[Instance]:
        """Return the instances of this site, or of another, whose status allows them to be picked."""
        if site:  # publish_not_ready applies only to this site
            return [instance for instance in self._sites.instances[site] if instance.status == "ready"]
        return [instance for instance in self.instances if is_published(instance.status, self._is_lenient)]

    def select(
        self, tags: str | Iterable[str], meta: Mapping[str, str] | None, exclude: Excluded = frozenset()
    ) -> Selection:
        """Apply the policy to the instances that have the tags and the metadata."""
        return self._result(tags, meta, exclude).selection

    def pick(
        self,
        tags: str | Iterable[str],
        meta: Mapping[str, str] | None,
        fraction: float,
        exclude: Excluded = frozenset(),
    ) -> Instance:
        """Choose a group by its share, and in it an instance by priority and weight.

        Args:
            fraction: a random number, at least 0 and less than 1.

        Raises:
            NoInstances: no instance matches.
        """
        shares = self._result(tags, meta, exclude).shares
        if not shares:
            raise self.no_instances()
        return draw(shares, fraction)

    def shares(self, exclude: Excluded) -> Sequence[Share]:
        """Apply the policy to all instances, and return the share of each group."""
        return self._result((), None, exclude).shares

    def no_instances(self) -> NoInstances:
        """Return the error for a choice that found no instance."""
        name = self._name
        return NoInstances(f"no ready instance of {name} matches; run `discovery explain {name}` to see why")

    def _result(self, tags: str | Iterable[str], meta: Mapping[str, str] | None, exclude: Excluded) -> _Result:
        tags = tag_set(tags)
        key = (tags, frozenset((meta or {}).items()), exclude)
        result = self._results.get(key)
        if result is None:
            if len(self._results) >= FILTERS_MAX:
                self._results.clear()
            result = self._results[key] = self._evaluate(tags, meta, exclude)
        return result

    def _evaluate(self, tags: frozenset[str], meta: Mapping[str, str] | None, exclude: Excluded) -> _Result:
        def matching(site: str) -> list[Instance]:
            reachable = seen_from(self._viewpoint, select(self.candidates(site), None, tags, meta))
            found = _without_successors(reachable)
            return [instance for instance in found if key_of(instance) not in exclude]

        site = ""
        stale = False
        candidates = matching(site)
        steps: tuple[Step, ...] = ()
        if not candidates and self.settings.failover:
            site = selection.failover_site(
                self.settings.failover, self._sites.instances, self._sites.stale, lambda name: bool(matching(name))
            )
            stale = site in self._sites.stale
            candidates = matching(site)
            steps = (selection.failover_step(site, stale=stale),)

        min_healthy_ppm = self.settings.min_healthy_ppm or 0
        decision, members = selection.select(
            candidates, self._policy, self._position, min_healthy_ppm, by_tag=bool(tags)
        )
        total = sum(group.weight for group in decision.groups)
        groups: list[SelectionGroup] = []
        shares: list[Share] = []
        for group, instances in zip(decision.groups, members, strict=True):
            percent = selection.percent(group.weight, total)
            groups.append(SelectionGroup(group.tag or None, percent, group.tier or None, instances))
            shares.append(Share(group.weight, instances))
        host, locality = self._position
        return _Result(Selection(tuple(groups), steps + decision.steps, host, locality, site, stale), shares)


def _without_successors(instances: list[Instance]) -> list[Instance]:
    """Omit each registration whose server is still listed as a mirrored instance, so that it keeps one share."""
    mirrored = {socket for instance in instances if instance.mirror for socket in _sockets(instance)}
    if not mirrored:
        return instances
    return [instance for instance in instances if instance.mirror or mirrored.isdisjoint(_sockets(instance))]


def _sockets(instance: Instance) -> Iterable[tuple[str, int | None]]:
    return itertools.product(instance.addresses, {instance.port, *instance.ports.values()})
