"""Express the decision of a selection policy as the priorities and weights of xDS endpoints. No I/O.

Priority 0 has the selected instances, and each further priority has the next fallback of every group. Within a
priority, the weights of a group's endpoints add up to its share. A split is therefore part of one assignment: it
changes atomically and needs no route or cluster option.

Interchangeable endpoints are of one :class:`Kind`, and the plan depends only on how many there are of each.
"""

import math
from collections.abc import Collection, Iterable, Iterator, Mapping, Sequence
from itertools import groupby
from operator import attrgetter
from typing import Final, NamedTuple

from discovery.base.traffic.selection import Decision, Group, Profile, effective_weights

WEIGHT_TOTAL: Final = 10**9  # of a priority whose weights are scaled; it fits a signed 32-bit integer
_SIGNIFICANT_BITS: Final = 9  # of a scaled weight; a share is then off by at most 0.1 points
_RANK: Final = attrgetter("rank")


class Role(NamedTuple):
    """A published instance, reduced to the fields that decide on its traffic."""

    profile: Profile
    priority: int
    weight: int


class Kind(NamedTuple):
    """The sorted roles of the instances that share an endpoint, and its health. Only a healthy endpoint has roles."""

    roles: tuple[Role, ...]
    health: str


_Step = dict[Kind, int]
"""The endpoints of one group that serve together, with the weights of their instances."""


def plan(sizes: Mapping[Kind, int], decision: Decision, levels_max: int) -> list[dict[Kind, int]]:
    """Return the kinds of each priority, with the weight of one endpoint. Other kinds must get no traffic.

    Args:
        sizes: the number of endpoints of each kind.
        levels_max: the number of priorities. Later fallbacks share the last.
    """
    holders: dict[Profile, list[tuple[Kind, Role]]] = {}
    for kind in sizes:
        for role in kind.roles:
            holders.setdefault(role.profile, []).append((kind, role))
    placed: set[Kind] = set()
    groups = [(group.weight, _steps(_in_order(group), holders, placed)) for group in decision.groups]
    levels = list(_levels(groups, sizes, placed))
    standbys = [key for key in holders if key.tags]
    outweighed = {key for key in decision.idle if not key.has_weight}
    standbys.sort(key=lambda key: (key.priority, key in outweighed, key.distance, key.tags))
    levels += _levels([(1, _steps([(key,) for key in standbys], holders, placed))], sizes, placed)
    if len(levels) > levels_max:
        levels[levels_max - 1 :] = [{kind: 1.0 for level in levels[levels_max - 1 :] for kind in level}]
    return [_integer_weights(level, sizes) for level in levels]


def _in_order(group: Group) -> list[list[Profile]]:
    """Return the profiles of a group in the order in which they take over. Each list has one instance priority.

    Weight 0 waits only for the weighted instances of its own priority, and not for their backups.
    """
    steps: list[list[Profile]] = []
    for profiles in (group.profiles, *group.fallbacks):
        by_rank = groupby(sorted(profiles, key=_RANK), key=_RANK)
        steps += [list(keys) for _, keys in by_rank]
    last_weighted = {key.rank: index for index, keys in enumerate(steps) for key in keys if key.has_weight}

    def place(index: int) -> int:
        return min(index, last_weighted.get(steps[index][0].rank, index))

    return [steps[index] for index in sorted(range(len(steps)), key=place)]


def _steps(
    sets: Iterable[Iterable[Profile]], holders: Mapping[Profile, list[tuple[Kind, Role]]], placed: Collection[Kind]
) -> Iterator[_Step]:
    """Yield the kinds of each set of profiles, except those that have been placed meanwhile."""
    for profiles in sets:
        step: _Step = {}
        for key in profiles:
            for kind, role in holders[key]:
                if kind not in placed:
                    step[kind] = max(role.weight, step.get(kind, 0))  # it is one server, so weights are not added
        if step:
            yield step


def _levels(
    groups: Sequence[tuple[int, Iterator[_Step]]], sizes: Mapping[Kind, int], placed: set[Kind]
) -> Iterator[dict[Kind, float]]:
    """Yield the next step of all groups, with relative weights. An endpoint of two groups gets a part of each share."""
    while steps := [(share, step) for share, rest in groups if (step := next(rest, None))]:
        level: dict[Kind, float] = {}
        for share, step in steps:
            weights = effective_weights(list(step.values()))
            total = sum(weight * sizes[kind] for kind, weight in zip(step, weights, strict=True))
            for kind, weight in zip(step, weights, strict=True):
                level[kind] = level.get(kind, 0.0) + (share * weight / total if len(steps) > 1 else weight)
        placed.update(level)
        yield level


def _integer_weights(level: Mapping[Kind, float], sizes: Mapping[Kind, int]) -> dict[Kind, int]:
    """Convert relative weights to integers from 1, and sort the kinds.

    Scaled weights are rounded coarsely, so that most changes in a large group leave the others as they are.
    """
    total = math.fsum(weight * sizes[kind] for kind, weight in level.items())
    if total <= WEIGHT_TOTAL and all(weight >= 1 and weight.is_integer() for weight in level.values()):
        return {kind: int(level[kind]) for kind in sorted(level)}
    return {kind: _round(level[kind] * WEIGHT_TOTAL / total) for kind in sorted(level)}


def _round(weight: float) -> int:
    shift = max(0, int(weight).bit_length() - _SIGNIFICANT_BITS)
    return max(1, round(weight / (1 << shift)) << shift)
