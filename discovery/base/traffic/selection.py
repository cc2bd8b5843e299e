"""The selection policy: which ready instances of a service a client gets. No I/O.

Every interface that picks instances calls this module, so they agree. The caller passes the *candidates*: the published
instances that have the tags and the port that the client requested. The rules then apply in order:

1. :func:`idle` sets aside the instances that get no traffic: without a share, on standby, or with weight 0.
2. ``split`` divides the others into one *group* per tag. The other groups take over the share of an empty one.
3. ``prefer`` narrows each group to the nearest tier that has ``prefer_min`` instances.
4. Each group hides its *suspect* instances (:mod:`.marks`), also without a policy. A refused connection is certain, and
   hides an instance while any other remains. Other marks can be wrong, so they hide all of their instances or none:
   none if they are more than half of the rest. ``min_healthy`` limits both. A tier that cannot do without its suspects
   widens to the next one that can. Suspects still count in the rules before, so they promote no idle instance and no
   site, except that a group whose instances all refuse connections gives up its share.

The clients of Consul and Eureka choose from one flat list, so only the first and the last rule apply to them
(:func:`left_out`).

If the local service has no candidate, ``failover`` names the sites whose mirrored instances take their place
(:func:`failover_site`). The rules above then apply to the candidates of that one site.

A rule that would leave no instance is skipped, so a policy never makes a name disappear. Negative caching
therefore stays valid. ``prefer`` comes after ``split``, because zones without a canary would otherwise send it nothing.
A client's position is that of its agent, so each process has one position and its caches need no key for it.

The decision depends only on how many candidates there are of each :class:`Profile`. A caller with a large service can
keep those counts up to date and call :func:`decide`. Other callers use :func:`select`.

The client library imports this module, so it uses only the standard library.
"""

from collections import Counter
from collections.abc import Callable, Collection, Iterable, Mapping, Sequence, Set
from types import MappingProxyType
from typing import Final, Literal, NamedTuple, Protocol

from discovery.base import limits
from discovery.base.naming import sites

Tier = Literal["host", "zone", "region"]
TIERS: Final[tuple[Tier, ...]] = ("host", "zone", "region")
"""The tiers from the nearest to the farthest."""
RuleName = Literal["split", "priority", "locality", "suspect", "weight", "failover"]
KEEP_ALL_PPM: Final = 1_000_000
"""A ``min_healthy`` of 100%, under which marks have no effect."""


class Rules(Protocol):
    """A selection policy, as in :class:`discovery.base.model.Policy`."""

    @property
    def prefer(self) -> Sequence[str]:
        """The tiers to try, in the order of :data:`TIERS`."""

    @property
    def prefer_min(self) -> int:
        """The number of instances that a tier needs."""

    @property
    def use_priority(self) -> bool:
        """Whether only the instances with the lowest priority value are selected."""

    @property
    def use_weight(self) -> bool:
        """Whether the first record of an address answer follows the weights."""

    @property
    def split(self) -> Sequence[tuple[str, int]]:
        """Tags and their shares, which add up to ``limits.SPLIT_TOTAL``."""


class _NoRules(NamedTuple):
    prefer: Sequence[str] = ()
    prefer_min: int = 1
    use_priority: bool = False
    use_weight: bool = False
    split: Sequence[tuple[str, int]] = ()


_NO_RULES: Final = _NoRules()


class Candidate(Protocol):
    """The fields of an instance that the rules read."""

    @property
    def tags(self) -> Collection[str]:
        """Its tags."""

    @property
    def priority(self) -> int:
        """Its priority. A lower value is preferred."""

    @property
    def agent(self) -> str:
        """The name of the agent on its host, or an empty string."""

    @property
    def locality(self) -> str:
        """``REGION/ZONE``, ``REGION`` or an empty string."""

    @property
    def weight(self) -> int:
        """Its weight within a group."""

    @property
    def suspect(self) -> str:
        """Why it is suspect (:data:`discovery.base.model.Suspicion`), or an empty string."""


class Position(NamedTuple):
    """The position of a client, which is that of the agent that it queries. An empty field matches no instance."""

    agent: str = ""
    locality: str = ""


NOWHERE: Final = Position()


class Profile(NamedTuple):
    """The properties of an instance that matter under one policy and at one position.

    Attributes:
        tags: its tags that have a share above 0, in the order of the split.
        priority: its priority, or 0 if the policy does not use priorities.
        distance: the index of the first preferred tier that contains it, or the number of tiers if none does.
        has_weight: its weight is above 0.
        rank: its priority under any policy. SRV clients and Envoy use only the lowest value in what they get.
        is_refusing: it is suspect because its ports refuse connections on its own host.
        silent_host: its host, if it is suspect because that does not respond.
    """

    tags: tuple[str, ...]
    priority: int
    distance: int
    is_suspect: bool = False
    has_weight: bool = True
    rank: int = 0
    is_refusing: bool = False
    silent_host: str = ""


class Group(NamedTuple):
    """The instances that receive one share of the traffic.

    Attributes:
        tag: its tag in the split, or an empty string if no split applies.
        weight: its share, relative to the sum of all groups' weights.
        tier: the preferred tier that it was narrowed to, or an empty string.
        profiles: the profiles of its instances.
        size: the number of its instances.
        fallbacks: the other profiles with its tag, in the order in which they take over. Each set is one step.
        hidden: the suspect profiles that it leaves out. They are also the last fallback before the idle ones.
    """

    tag: str
    weight: int
    tier: str
    profiles: frozenset[Profile]
    size: int
    fallbacks: tuple[frozenset[Profile], ...]
    hidden: frozenset[Profile] = frozenset()


class Step(NamedTuple):
    """The effect of one rule, as a sentence for an operator."""

    rule: RuleName
    detail: str


class Decision(NamedTuple):
    """The result of a policy.

    Attributes:
        groups: at least one, unless there is no candidate.
        steps: the effect of each rule of the policy, in the order of evaluation.
        idle: the result of :func:`idle`.
    """

    groups: tuple[Group, ...]
    steps: tuple[Step, ...]
    idle: Mapping[Profile, RuleName] = MappingProxyType({})


class SelectedInstances[C: Candidate](NamedTuple):
    """A decision and the instances of each of its groups. An instance with two split tags is in both groups."""

    decision: Decision
    members: tuple[tuple[C, ...], ...]


def profile(instance: Candidate, rules: Rules | None, position: Position = NOWHERE) -> Profile:
    """Return the profile of an instance."""
    tags: tuple[str, ...] = ()
    priority = tier = 0
    if rules is not None:
        tags = tuple([tag for tag, share in rules.split if share and tag in instance.tags])
        priority = instance.priority if rules.use_priority else 0
        tier = distance(instance, rules.prefer, position)
    suspect = instance.suspect
    silent_host = instance.agent if suspect == "host" else ""
    has_weight = instance.weight > 0
    return Profile(tags, priority, tier, bool(suspect), has_weight, instance.priority, suspect == "port", silent_host)


def distance(instance: Candidate | Position, tiers: Sequence[str], position: Position) -> int:
    """Return the index of the first tier around ``position`` that contains the instance, or the number of tiers."""
    for index, tier in enumerate(tiers):
        if tier == "host":
            is_inside = bool(position.agent) and instance.agent == position.agent
        elif tier == "zone":
            is_inside = "/" in position.locality and instance.locality == position.locality
        else:
            is_inside = bool(position.locality) and region(instance.locality) == region(position.locality)
        if is_inside:
            return index
    return len(tiers)


def region(locality: str) -> str:
    """Return the region of a locality."""
    return locality.partition("/")[0]


def failover_order(failover: Sequence[str], mirrored: Collection[str], stale: Collection[str]) -> list[str]:
    """Return the sites to try for a service without local candidates. Stale sites come after all others.

    Args:
        failover: the list in the policy. ``*`` stands for the sites that it does not name, in alphabetical order.
        mirrored: the sites that have instances of the service.
        stale: the sites that their sync cannot reach.
    """
    others = sorted(site for site in mirrored if site not in failover)
    listed = []
    for entry in failover:
        if entry == sites.ANY:
            listed += others
        elif entry in mirrored:
            listed.append(entry)
    return sorted(listed, key=lambda site: site in stale)


def failover_site(
    failover: Sequence[str], mirrored: Collection[str], stale: Collection[str], has_candidates: Callable[[str], bool]
) -> str:
    """Return the site that replaces a service without local candidates, or an empty string if there is none."""
    return next(filter(has_candidates, failover_order(failover, mirrored, stale)), "")


def failover_step(site: str, *, stale: bool) -> Step:
    """Describe the result of :func:`failover_site`."""
    if not site:
        return Step("failover", "No local instance is ready, and no failover site has a ready instance either.")
    note = " That site is unreachable, so its instances may be out of date." if stale else ""
    return Step("failover", f"No local instance is ready, so the client gets those of the site {site}.{note}")


def idle(profiles: Collection[Profile], *, by_tag: bool = False) -> dict[Profile, RuleName]:
    """Return the profiles that get no traffic while the others can take it, each with the rule that says so.

    This is the only place that decides it. An instance that is not idle is not idle among fewer candidates either.

    Args:
        by_tag: the client has asked for a tag, which is how it reaches instances with weight 0.
    """
    found: dict[Profile, RuleName] = {}
    if any(key.tags for key in profiles):
        found |= {key: "split" for key in profiles if not key.tags}

    rest = [key for key in profiles if key not in found]
    best = min((key.priority for key in rest), default=0)
    found |= {key: "priority" for key in rest if key.priority != best}

    # As in RFC 2782, weights count only within one priority, under any policy. Many primaries and backups have
    # weight 0 only because nothing competes with them.
    if not by_tag:
        rest = [key for key in rest if key not in found]
        weighted_ranks = {key.rank for key in rest if key.has_weight}
        found |= {key: "weight" for key in rest if not key.has_weight and key.rank in weighted_ranks}
    return found


def sets_aside(rules: Rules | None) -> bool:
    """Return whether a policy can make instances idle. Otherwise only a weight of 0 can."""
    return rules is not None and (rules.use_priority or bool(rules.split))


def left_out(counts: Mapping[Profile, int], min_healthy_ppm: int, *, by_tag: bool = False) -> dict[Profile, RuleName]:
    """Return the profiles that a flat list must not offer: the idle ones, and the suspects that others can replace."""
    found = idle(counts, by_tag=by_tag)
    serving = {key: count for key, count in counts.items() if key not in found}
    for key in hidden(serving, min_healthy_ppm):
        found[key] = "suspect"
    return found


def without_idle[C: Candidate](candidates: Iterable[C], rules: Rules | None) -> list[C]:
    """Return the candidates that are not :func:`idle`."""
    profiled = [(profile(instance, rules), instance) for instance in candidates]
    skipped = idle({key for key, _ in profiled})
    return [instance for key, instance in profiled if key not in skipped]


def select[C: Candidate](
    candidates: Iterable[C], rules: Rules | None, position: Position, min_healthy_ppm: int = 0, *, by_tag: bool = False
) -> SelectedInstances[C]:
    """Apply a policy. Without one, there is one group. Each group keeps the order of the candidates."""
    profiled = [(profile(instance, rules, position), instance) for instance in candidates]
    decision = decide(Counter([key for key, _ in profiled]), rules, position, min_healthy_ppm, by_tag=by_tag)
    members = (tuple([instance for key, instance in profiled if key in group.profiles]) for group in decision.groups)
    return SelectedInstances(decision, tuple(members))


def decide(
    counts: Mapping[Profile, int],
    rules: Rules | None,
    position: Position,
    min_healthy_ppm: int = 0,
    *,
    by_tag: bool = False,
) -> Decision:
    """Apply a policy, given the number of candidates of each profile."""
    counts = {key: count for key, count in counts.items() if count}
    if not counts:
        return Decision((), ())
    if rules is None:
        rules = _NO_RULES

    skipped = idle(counts, by_tag=by_tag)
    eligible = {key: count for key, count in counts.items() if skipped.get(key) != "split"}
    serving = {key: count for key, count in counts.items() if key not in skipped}
    priority = next(iter(serving)).priority
    served = tags_with_traffic(serving, min_healthy_ppm) if rules.split else set()
    shares = [(tag, share) for tag, share in rules.split if tag in served]
    if not shares:
        shares = [("", limits.SPLIT_TOTAL)]
    groups = tuple(
        _group(tag, share, _with_tag(eligible, tag), skipped, rules, min_healthy_ppm) for tag, share in shares
    )

    steps = []
    if rules.use_priority:
        steps.append(_priority_step(eligible, priority))
    if rules.split:
        steps.append(_split_step(rules, groups, eligible, skipped))
    if weightless := sum(counts[key] for key, rule in skipped.items() if rule == "weight"):
        steps.append(Step("weight", f"A weight of 0 leaves out {_instances(weightless)}."))
    if rules.prefer:
        steps += [_locality_step(rules, group, position) for group in groups]
    steps += filter(None, [_suspect_step(group, counts, min_healthy_ppm) for group in groups])
    if rules.use_weight:
        steps.append(Step("weight", "The first address of a DNS answer follows the weights of the instances."))
    return Decision(groups, tuple(steps), skipped)


def hidden(counts: Mapping[Profile, int], min_healthy_ppm: int) -> frozenset[Profile]:
    """Return the suspect profiles to leave out, given the number of instances of each profile in one group."""
    suspects = frozenset(key for key, count in counts.items() if count and key.is_suspect)
    if not suspects or not _obstacle(counts, suspects, min_healthy_ppm):
        return suspects

    refusing = frozenset(key for key in suspects if key.is_refusing)
    replaceable = refusing
    for pool, _ in _pools(counts):
        if pool.keys() <= refusing:
            replaceable = replaceable.difference(pool)
    if _obstacle(counts, replaceable, min_healthy_ppm):
        return frozenset()
    return replaceable


def tags_with_traffic(counts: Mapping[Profile, int], min_healthy_ppm: int) -> set[str]:
    """Return the tags of some instances, except those whose instances all refuse connections and can be hidden."""
    dead = {key for key in hidden(counts, min_healthy_ppm) if key.is_refusing}
    return {tag for key in counts.keys() - dead for tag in key.tags}


def _with_tag(counts: Mapping[Profile, int], tag: str) -> dict[Profile, int]:
    return {key: count for key, count in counts.items() if not tag or tag in key.tags}


def _group(
    tag: str,
    weight: int,
    counts: Mapping[Profile, int],
    skipped: Collection[Profile],
    rules: Rules,
    min_healthy_ppm: int,
) -> Group:
    """Return the group of the nearest sufficient tier, without the idle profiles. A tier includes the nearer ones."""
    names = [*rules.prefer, ""]  # the last tier has no name, and contains every locality
    tiers = [
        {key: count for key, count in counts.items() if key not in skipped and key.distance <= distance}
        for distance in range(len(names))
    ]
    distance, suspects = _choose_tier(tiers, rules.prefer_min, min_healthy_ppm)
    chosen = frozenset(tiers[distance]) - suspects

    by_order: dict[tuple[int, bool, int], list[Profile]] = {}
    for key in counts.keys() - chosen:
        fallback_distance = len(names) if key in suspects else key.distance  # hidden suspects come after every tier
        is_outweighed = key in skipped and not key.has_weight
        by_order.setdefault((key.priority, is_outweighed, fallback_distance), []).append(key)
    fallbacks = tuple(frozenset(by_order[order]) for order in sorted(by_order))

    size = sum(counts[key] for key in chosen)
    return Group(tag, weight, names[distance], chosen, size, fallbacks, suspects)


def _choose_tier(
    tiers: Sequence[Mapping[Profile, int]], prefer_min: int, min_healthy_ppm: int
) -> tuple[int, frozenset[Profile]]:
    """Return the index of the tier to select, and the suspects that it hides."""
    sizes = [sum(tier.values()) for tier in tiers]
    sufficient = [index for index, size in enumerate(sizes) if size >= prefer_min]
    if not sufficient:
        sufficient = [len(tiers) - 1]
    nearest = sufficient[0]
    if not any(key.is_suspect for key in tiers[nearest]):
        return nearest, frozenset()

    suspects = {index: hidden(tiers[index], min_healthy_ppm) for index in sufficient}
    kept = {index: tiers[index].keys() - suspects[index] for index in sufficient}
    usable = [index for index in sufficient if not any(key.is_suspect for key in kept[index])]
    if not usable:
        usable = [index for index in sufficient if not any(key.is_refusing for key in kept[index])]
    if not usable:
        return nearest, suspects[nearest]
    for index in usable:
        if sum(tiers[index][key] for key in kept[index]) >= prefer_min:
            return index, suspects[index]
    widest = usable[-1]  # none keeps prefer_min instances, and this one keeps the most
    return widest, suspects[widest]


def _pools(counts: Mapping[Profile, int]) -> list[tuple[Mapping[Profile, int], str]]:
    """Return the sets of instances among which clients choose, each with the reason why it keeps its suspects."""
    everyone = {key: count for key, count in counts.items() if count}
    best = min(key.rank for key in everyone)
    preferred = {key: count for key, count in everyone.items() if key.rank == best}
    pools: list[tuple[Mapping[Profile, int], str]] = [
        (everyone, "that is more than half"),
        (preferred, "too many of the others are standbys"),
    ]
    for drawn_from in (everyone, preferred):
        if weighted := {key: count for key, count in drawn_from.items() if key.has_weight}:
            pools.append((weighted, "too many of the others have weight 0"))
    return pools


def _obstacle(counts: Mapping[Profile, int], suspects: Set[Profile], min_healthy_ppm: int) -> str:
    """Return why a group cannot hide these suspects, or an empty string if it can."""
    remaining = sum(count for key, count in counts.items() if key not in suspects)
    if not remaining:
        return "no other instance would remain"
    for pool, reason in _pools(counts):
        others = sum(count for key, count in pool.items() if key not in suspects)
        if not others or _unproven(pool, suspects) > others:
            return reason
    if remaining * KEEP_ALL_PPM < min_healthy_ppm * sum(counts.values()):
        return "fewer than min_healthy would remain"
    return ""


def _unproven(counts: Mapping[Profile, int], suspects: Set[Profile]) -> int:
    """Count the marks that can be wrong. The silent host with the most instances counts as one.

    The result is that of counting hosts if only one is silent, or if all have equally many instances. Counting them in
    every case would need the host in the profile of each healthy instance.
    """
    by_host: Counter[str] = Counter()
    for key, count in counts.items():
        if key in suspects and not key.is_refusing:
            by_host[key.silent_host] += count
    largest = max((count for host, count in by_host.items() if host), default=1)
    return by_host.total() - largest + 1


def _suspect_step(group: Group, counts: Mapping[Profile, int], min_healthy_ppm: int) -> Step | None:
    tier = {key: counts[key] for key in group.profiles | group.hidden}
    suspects = {key for key in tier if key.is_suspect}
    if not suspects:
        return None
    number = sum(tier[key] for key in suspects)
    scope = f" with the tag {group.tag}" if group.tag else ""
    verb = "is" if number == 1 else "are"
    finding = f"{number} of {_instances(sum(tier.values()))}{scope} {verb} suspect"
    if group.hidden == suspects:
        return Step("suspect", f"{finding} and left out.")
    obstacle = _obstacle(tier, suspects, min_healthy_ppm)
    if not group.hidden:
        return Step("suspect", f"{finding}. None is left out, because {obstacle}.")
    effect = f"Closed ports leave out {_instances(sum(tier[key] for key in group.hidden))}"
    return Step("suspect", f"{finding}. {effect}. The others stay, because {obstacle}.")


def _priority_step(counts: Mapping[Profile, int], priority: int) -> Step:
    standbys = sum(count for key, count in counts.items() if key.priority != priority)
    rest = f"{_instances(standbys)} with a higher value on standby" if standbys else "no instance on standby"
    return Step("priority", f"The lowest priority value is {priority}, which leaves {rest}.")


def _split_step(
    rules: Rules, groups: Sequence[Group], eligible: Collection[Profile], skipped: Mapping[Profile, RuleName]
) -> Step:
    if not groups[0].tag:
        return Step("split", "No ready instance has a tag with a share above 0, so the split does not apply.")
    total = sum(group.weight for group in groups)
    detail = "Traffic goes " + ", ".join(f"{percent(group.weight, total):g}% to {group.tag}" for group in groups) + "."
    served = {group.tag for group in groups}
    for tag, share in rules.split:
        if share and tag not in served:
            reason = why_unserved({skipped.get(key) for key in eligible if tag in key.tags})
            detail += f" The tag {tag} {reason}, so its {percent(share):g}% go to the others."
    return Step("split", detail)


def why_unserved(causes: Collection[RuleName | None]) -> str:
    """Say why a tag with a share gets no traffic, given the rule that makes each of its instances idle, if any."""
    if None in causes:
        return "has only instances whose ports have closed"
    if "weight" in causes:
        return "has only instances with weight 0"
    return "has only standbys" if causes else "has no ready instance"


def _locality_step(rules: Rules, group: Group, position: Position) -> Step:
    subject = f"For the tag {group.tag}, the client" if group.tag else "The client"
    tried = rules.prefer[: rules.prefer.index(group.tier)] if group.tier else rules.prefer
    places = {"host": position.agent, "zone": position.locality, "region": region(position.locality)}
    if "/" not in position.locality:
        places["zone"] = ""
    scope = f"its {group.tier} {places[group.tier]}" if group.tier else "any locality"
    detail = f"{subject} gets {_instances(group.size)} in {scope}."
    shortage = "no ready instance" if rules.prefer_min == 1 else f"fewer than {rules.prefer_min} ready instances"
    if group.hidden:
        shortage = "too few ready instances that are not suspect"
    for tier in tried:
        detail += f" Its {tier} {places[tier]} has {shortage}." if places[tier] else f" Its agent has no {tier}."
    return Step("locality", detail)


def _instances(count: int) -> str:
    return "1 instance" if count == 1 else f"{count} instances"


def percent(weight: int, total: int = limits.SPLIT_TOTAL) -> float:
    """Convert a share to percent, with two decimals."""
    return round(100 * weight / total, 2)


def effective_weights(weights: Sequence[int]) -> Sequence[int]:
    """Return the weights by which to choose within a group. Weight 0 is chosen only if all instances have it."""
    return weights if any(weights) else [1] * len(weights)
