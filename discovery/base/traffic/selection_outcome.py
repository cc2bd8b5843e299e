"""The effect of a selection on single instances: their share, or the rule that left them out. No I/O."""

from collections.abc import Iterable, Mapping, Sequence
from typing import NamedTuple

from discovery.base.traffic import selection
from discovery.base.traffic.selection import Candidate, Decision, Position, Profile, RuleName, Rules


class Outcome(NamedTuple):
    """The result of a policy for one candidate.

    Attributes:
        tags: the tags of the groups that contain it.
        percent: its part of all traffic. A group's share is divided by weight under ``use_weight``, otherwise equally.
        rule: the rule that left it out, or ``None`` if it is selected.
        detail: the reason why it was left out, as a phrase that follows its name.
    """

    tags: tuple[str, ...] = ()
    percent: float = 0
    rule: RuleName | None = None
    detail: str = ""


def outcomes(
    instances: Iterable[Candidate],
    decision: Decision,
    weights: Mapping[Profile, int],
    rules: Rules | None,
    position: Position,
) -> list[Outcome]:
    """Return the outcome for some of the candidates. ``weights`` has the sum of all candidates' weights by profile."""
    use_weight = rules is not None and rules.use_weight
    totals = [sum(weights[key] for key in group.profiles) if use_weight else 0 for group in decision.groups]
    return [_outcome(instance, decision, totals, rules, position) for instance in instances]


def _outcome(
    instance: Candidate, decision: Decision, weight_totals: Sequence[int], rules: Rules | None, position: Position
) -> Outcome:
    """Return the outcome for a candidate. A group with a weight total of 0 divides its share equally."""
    key = selection.profile(instance, rules, position)
    groups = decision.groups
    parts = {
        group.tag: group.weight * (instance.weight / total if total else 1 / group.size)
        for group, total in zip(groups, weight_totals, strict=True)
        if key in group.profiles
    }
    if not parts:
        rule, detail = _exclusion(key, decision, position)
        return Outcome(rule=rule, detail=detail)
    percent = 100 * sum(parts.values()) / sum(group.weight for group in groups)
    return Outcome(tuple(filter(None, parts)), float(f"{percent:.4g}"))


def why_left_out(rule: RuleName, priority: int) -> str:
    """Return the reason for a rule of :func:`selection.left_out`, as a phrase that follows an instance's name."""
    if rule == "split":
        return "has no tag with a share in the split"
    if rule == "priority":
        return f"is a standby: its priority is {priority}, and instances with a lower value are ready"
    if rule == "weight":
        return "has weight 0, and instances of its priority with a higher weight are ready"
    return "is suspect, and other instances can take its traffic"


def _exclusion(key: Profile, decision: Decision, position: Position) -> tuple[RuleName, str]:
    """Return the first rule that a profile fails, in the order of evaluation."""
    if rule := decision.idle.get(key):
        return rule, why_left_out(rule, key.priority)
    groups = decision.groups
    own = [group for group in groups if not group.tag or group.tag in key.tags]  # none if its tag gave up its share
    if not own or any(key in group.hidden for group in own):
        return "suspect", why_left_out("suspect", key.priority)
    tier = own[0].tier
    place = {"host": position.agent, "zone": position.locality, "region": selection.region(position.locality)}[tier]
    return "locality", f"is outside the client's {tier} {place}, which has enough ready instances"
