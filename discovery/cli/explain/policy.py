"""Report the result of a service's selection policy, and likely mistakes in it. No I/O.

The server applies the rules (``GET …/selection``). This module reads its response. That route does not cover
flat lists such as prepared queries, so their outcomes are computed here.
"""

from collections import Counter
from collections.abc import Iterator
from dataclasses import dataclass

import msgspec

from discovery.api.schema.responses.instances import InstanceView
from discovery.api.schema.responses.selection import PositionView, SelectionGroup, SelectionOutcome, SelectionStep
from discovery.base.text import brief
from discovery.base.traffic import selection
from discovery.base.traffic.selection_outcome import why_left_out
from discovery.cli.explain import instances
from discovery.cli.explain.facts import Facts, Finding
from discovery.cli.explain.target import similar
from discovery.client.instance import Instance, seen_from
from discovery.client.service_state import ServiceSettings


@dataclass(frozen=True)
class GroupReport:
    """A group of the selection, without its instances."""

    tag: str | None
    percent: float
    tier: str | None
    size: int


@dataclass(frozen=True)
class Placement:
    """The result of a policy for one instance.

    Args:
        tags: those of its groups.
        percent: its share of the traffic.
        rule: the one that left it out.
    """

    id: str
    host: str
    locality: str
    selected: bool
    tags: list[str]
    percent: float
    rule: str | None


@dataclass(frozen=True)
class SelectionReport:
    """The result of a policy for one name and one position.

    Args:
        policy: the settings of the service that make up its policy.
        position: that of the client.
        instances: the listed ones.
    """

    policy: dict[str, object]
    position: PositionView
    groups: list[GroupReport]
    steps: list[SelectionStep]
    instances: list[Placement]


def report(facts: Facts) -> SelectionReport | None:
    """Return the selection, or ``None`` if no policy applies to the name or the selection is unknown."""
    if facts.selection is None:
        return None
    return SelectionReport(
        policy=facts.policy,
        position=facts.selection.position,
        groups=[GroupReport(group.tag, group.percent, group.tier, group.size) for group in facts.selection.groups],
        steps=facts.selection.steps,
        instances=[_placement(instance, facts.outcomes.get(instance.id)) for instance in instances.listed(facts)],
    )


def _placement(instance: InstanceView, outcome: SelectionOutcome | None) -> Placement:
    place = instance.id, instance.host or "", instance.locality or ""
    if outcome is None:
        return Placement(*place, selected=False, tags=[], percent=0, rule=None)
    percent = outcome.percent or 0  # the server sends 0, which decoding has turned into 0.0
    return Placement(*place, outcome.rule is None, outcome.tags, percent, outcome.rule)


def list_outcomes(facts: Facts, default_min_healthy_ppm: int) -> dict[str, SelectionOutcome]:
    """Return the outcome for each candidate of a flat list, by ID. Each site is a list of its own."""
    settings = ServiceSettings.from_json(msgspec.to_builtins(facts.service or {})).with_default(default_min_healthy_ppm)
    by_tag = any(not tag.startswith("!") for tag in facts.target.tags)
    by_site: dict[str, list[Instance]] = {}
    for view in instances.candidates(facts):
        by_site.setdefault(instances.site_of(view), []).append(instances.for_client(view))

    found = {}
    for site, members in by_site.items():
        policy = None if site else settings.policy
        profiles = {each.id: selection.profile(each, policy) for each in seen_from(facts.viewpoint, members)}
        left_out = selection.left_out(Counter(profiles.values()), settings.min_healthy_ppm or 0, by_tag=by_tag)
        for id, profile in profiles.items():
            rule = left_out.get(profile)
            detail = why_left_out(rule, profile.priority) if rule else ""
            found[id] = SelectionOutcome(id, [], 0, rule, detail)
    return found


def describe_position(position: PositionView) -> str:
    """Return a phrase such as "a client on n1 in eu/a"."""
    host = f" on {position.host}" if position.host else ""
    return f"a client{host} " + (f"in {position.locality}" if position.locality else "without a locality")


def filters(facts: Facts) -> dict[str, object] | None:
    """Return the parameters that give ``GET …/selection`` the candidates of the name, or ``None`` if there are none.

    DNS ignores the case of a tag and the route does not, so use the spelling that the instances have in common.
    """
    target = facts.target
    published = [instance for instance in facts.instances if instances.is_published(facts, instance)]
    wanted = instances.candidates(facts)
    tags = list(target.tags)
    if wanted:
        tags = sorted(filter(target.mentions, set.intersection(*(set(instance.tags) for instance in wanted))))
    found = [
        instance
        for instance in published
        if set(tags) <= set(instance.tags)
        and (not target.port or any(port.name == target.port for port in instance.ports))
    ]
    query: dict[str, object] = {"tag": tuple(tags), "port": target.port or None}
    return query if len(found) == len(wanted) else None


def diagnose(facts: Facts) -> Iterator[Finding]:
    """Yield the findings about the policy and the client's position."""
    if facts.unknown_host:
        message = f"There is no agent {facts.unknown_host}, so its locality is unknown."
        remedy = "Run discovery members to list the agents, or pass --from-locality."
        yield Finding("warning", "no_agent", message, remedy)
    limit = facts.service.max_addresses if facts.service else 0
    if facts.policy_applies and limit:
        message = f"The service has max_addresses {limit}, so its instances take turns in A and AAAA answers."
        yield Finding("note", "max_addresses", message)
    if facts.selection is not None:
        if facts.position is not None and not facts.is_answer_for_position:
            message = f"The DNS answer is for the clients of {facts.server}. The selection is for the given position."
            yield Finding("note", "position", message)
        yield from _about_position(facts, facts.selection.position)
        yield from _about_locations(facts)
        yield from _about_split(facts, facts.selection.groups)
        yield from _about_skipped_split(facts, facts.selection.groups)
    elif facts.policy and facts.is_flat_list and not facts.other_site:
        message = "This name leaves out standbys and instances without a share, but ignores the rest of the policy."
        yield Finding("note", "policy", message)
    elif facts.policy and not facts.policy_applies:
        yield Finding("note", "policy", "The service has a selection policy, but it does not apply to this name.")
    elif facts.policy and facts.answers:
        message = "The service has a selection policy, so the answer may leave out instances that are listed as in DNS."
        yield Finding("note", "policy", message, f"Run: discovery explain {facts.target.path}")
    elif (
        facts.position is not None and facts.service is not None and not (facts.policy or facts.is_answer_for_position)
    ):
        yield Finding("note", "position", "The service has no selection policy, so the position has no effect.")


def _about_position(facts: Facts, position: PositionView) -> Iterator[Finding]:
    prefer = facts.prefer
    locality = position.locality
    lacking = [
        tier for tier in prefer if (tier == "zone" and "/" not in locality) or (tier == "region" and not locality)
    ]
    if not lacking or facts.unknown_host:
        return
    subject = f"the agent {position.host}" if position.host else "the given position"
    message = f"The service prefers the client's {' and '.join(lacking)}, but {subject} has no {lacking[-1]}."
    remedy = "Start the agent with --locality REGION/ZONE." if position.host else "Pass --from-locality REGION/ZONE."
    yield Finding("warning", "agent_locality", message, remedy)


def _about_locations(facts: Facts) -> Iterator[Finding]:
    """Yield a finding for instances that can never be in a preferred tier."""
    prefer = facts.prefer
    local = [instance for instance in facts.instances if not instances.site_of(instance)]
    published = [instance for instance in local if instances.is_published(facts, instance)]
    if "zone" in prefer or "region" in prefer:
        part = "locality" if "region" in prefer else "zone"
        localities = {instance.id: instance.locality or "" for instance in published}
        if ids := [
            id for id, locality in localities.items() if not (locality if part == "locality" else "/" in locality)
        ]:
            remedy = "Register through an agent that has --locality REGION/ZONE, or set locality in the registration."
            yield Finding("warning", "instance_locality", _never_near(ids, part), remedy)
    if "host" in prefer and (ids := [instance.id for instance in published if not instance.host]):
        remedy = "Register through the agent on the same host, or set host in the registration."
        yield Finding("warning", "instance_host", _never_near(ids, "host"), remedy)


def _never_near(ids: list[str], part: str) -> str:
    subject = f"Instance {ids[0]} has" if len(ids) == 1 else f"The instances {brief(ids)} have"
    return f"{subject} no {part}, which prefer needs."


def _about_skipped_split(facts: Facts, groups: list[SelectionGroup]) -> Iterator[Finding]:
    """Yield a finding if instances without a share get the traffic of the whole service."""
    has_split = bool(facts.service and facts.service.split)
    is_filtered = bool(facts.target.tags or facts.target.port)
    if not has_split or is_filtered or not groups or groups[0].tag:
        return
    ids = [instance.id for instance in groups[0].instances]
    yield Finding(
        "warning",
        "split_skipped",
        f"No instance with a share is ready, so the traffic goes to {brief(ids)} without a share.",
        f"Start an instance that has a share. If these must get no calls, run: discovery drain {facts.target.path} ID",
    )


def _about_split(facts: Facts, groups: list[SelectionGroup]) -> Iterator[Finding]:
    """Yield a finding for each tag with a share that no published instance has, whatever the name's filters are."""
    served = {group.tag for group in groups}
    tags = {tag for instance in facts.instances if instances.is_published(facts, instance) for tag in instance.tags}
    is_known = facts.instances_complete or not (facts.target.tags or facts.target.port)
    split = facts.service.split if facts.service else {}
    for tag, share in split.items():
        if groups and is_known and share and tag not in served | tags:
            others = sorted(tags - set(split))
            guesses = [other for other in others if other.lower() == tag.lower()] or similar(tag, others)
            command = f"discovery service split {facts.target.path} TAG=PERCENT"
            guess = f"Did you mean {guesses[0]}? Tags must match exactly. " if guesses else ""
            yield Finding(
                "warning",
                "split_tag",
                f"The split gives {share:g}% to the tag {tag}, but no ready instance has it.",
                f"{guess}Start an instance with that tag, or run: {command}",
            )
