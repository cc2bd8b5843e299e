"""The response types for the instances that a service's policy selects."""

from typing import Annotated, get_args

import msgspec
from msgspec import UNSET, UnsetType

from discovery.api.schema.responses.enums import known
from discovery.api.schema.responses.instances import InstanceView
from discovery.base.traffic.selection import RuleName

_Rule = Annotated[str, known(*get_args(RuleName))]


class PositionView(msgspec.Struct, gc=False):
    """The position of a client. An empty field matches no instance."""

    host: str
    locality: str


class SelectionGroup(msgspec.Struct, gc=False):
    """The instances that receive one share of the traffic.

    ``tag`` is null if no split applies, and ``tier`` if the group is not narrowed to a preferred tier. ``size`` counts
    all its instances. ``next`` is present if ``instances`` has only some of them.
    """

    tag: str | None
    percent: float
    tier: str | None
    size: int
    instances: list[InstanceView]
    next: str | UnsetType = UNSET


class SelectionStep(msgspec.Struct, gc=False):
    """The effect of one rule of a policy, as a sentence for an operator."""

    rule: _Rule
    detail: str


class SelectionOutcome(msgspec.Struct, gc=False):
    """The groups and the share of one candidate, or the ``rule`` that left it out and the reason as a phrase.

    With ``?weight=``, ``percent`` is for clients that use weights, and ``address_percent`` for A and AAAA answers.
    """

    id: str
    tags: list[str]
    percent: float
    rule: _Rule | None
    detail: str
    address_percent: float | UnsetType = UNSET


class Selection(msgspec.Struct, gc=False):
    """The result of a service's policy. There are no groups if no published instance passes the filters.

    ``site`` is the site that the instances are mirrored from, or null if they are local. ``stale`` is true while the
    sync cannot reach that site.
    """

    position: PositionView
    site: str | None
    stale: bool
    groups: list[SelectionGroup]
    steps: list[SelectionStep]
    revision: int
    outcomes: list[SelectionOutcome] | UnsetType = UNSET
