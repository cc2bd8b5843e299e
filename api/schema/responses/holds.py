"""The holds on instances and hosts, and the effect that another one would have."""

import msgspec


class InstanceHolds(msgspec.Struct):
    """The holds of an instance, with its last host and addresses. ``since`` is when the latest began, if known."""

    namespace: str
    service: str
    id: str
    holds: tuple[str, ...]
    weight: int | None
    since: str | None
    is_registered: bool
    host: str
    addresses: tuple[str, ...]


class HeldHost(msgspec.Struct):
    """A host in maintenance."""

    name: str
    since: str | None


class Holds(msgspec.Struct):
    """The holds that the client may read. ``is_supported`` is always true."""

    hosts: list[HeldHost]
    instances: list[InstanceHolds]
    is_supported: bool


class ServiceEffect(msgspec.Struct):
    """The effect on one service. A suspect instance does not count as ready.

    Args:
        selected: the IDs of the instances that the hold would cover.
        suspect_after: the suspect instances that it would not cover.
        is_emptied: no ready instance would remain.
        emptied_tags: the tags with a share in the split that would lose their last ready instance, unless all would.
        last_resorts: the IDs of the instances that would get traffic despite a share or a weight of 0.
        has_traffic: a selected instance may get calls now, unlike a standby or one that has a hold already.
        neighbors: the other services of its project that can call such an instance by its bare name.
    """

    namespace: str
    service: str
    selected: list[str]
    ready: int
    ready_after: int
    suspect_after: int
    is_emptied: bool
    emptied_tags: list[str]
    last_resorts: list[str] = []
    has_traffic: bool = True
    neighbors: list[str] = []


class HoldEffect(msgspec.Struct):
    """The readable services that have a selected instance, the emptied ones first."""

    services: list[ServiceEffect]
