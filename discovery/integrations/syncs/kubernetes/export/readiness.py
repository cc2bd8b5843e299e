"""Decide which endpoints are ready, by the rule that DNS uses (:mod:`discovery.base.traffic.selection`). No I/O.

A slice serves callers in all places, so the rule gets no client position.
"""

from collections import defaultdict
from collections.abc import Iterator, Sequence
from typing import NamedTuple

from discovery.base.model import Policy
from discovery.base.traffic import health, selection
from discovery.integrations.syncs.kubernetes.export.instances import ExportedSettings, Instance, Port, family


class Offer(NamedTuple):
    """One port at one address of an instance."""

    address: str
    port: Port
    status: str
    weight: int


def offers(
    settings: ExportedSettings, instances: Sequence[Instance], ports: Sequence[Port], tag: str = ""
) -> Iterator[Offer]:
    """Yield the ports with a name in ``ports``. One that the rule does not select is not ready.

    Args:
        tag: yield those of the Service for this tag of the split.
    """
    # A route sends nothing to a tag without a share. Its endpoints must still be ready before it gets one.
    split = tuple((each, share or int(each == tag)) for each, share in settings.split)
    policy = Policy(use_priority=settings.use_priority, split=split)
    skipped = [instance for instance in instances if not instance.addresses]
    by_name: dict[str, list[tuple[Instance, Port]]] = defaultdict(list)
    for instance in instances:
        for port in instance.ports if instance.addresses else ():
            by_name[port.name].append((instance, port))

    for name in [port.name for port in ports]:
        having = by_name[name]
        candidates = [instance for instance, _ in having] + skipped
        selected = _selected(candidates, settings, policy, tag)
        for instance, port in having:
            for address in instance.addresses if not tag or tag in instance.tags else ():
                is_left_out = instance.status == "ready" and instance not in selected[family(address)]
                yield Offer(address, port, "not_ready" if is_left_out else instance.status, instance.weight)


def _selected(
    candidates: Sequence[Instance], settings: ExportedSettings, policy: Policy, tag: str
) -> dict[str, set[Instance]]:
    """Return the instances that get the calls to one port, by address family.

    As in DNS, all instances decide who is a standby, but only one with the same family can replace a suspect.
    """
    published = [each for each in candidates if health.is_published(each.status, settings.publish_not_ready)]
    eligible = _members(published, policy, selection.KEEP_ALL_PPM, tag="")
    ready: dict[str, list[Instance]] = {"IPv4": [], "IPv6": []}
    for instance in candidates:
        for address in instance.addresses if instance in eligible and instance.status == "ready" else ():
            ready[family(address)].append(instance)
    return {name: _members(pool, policy, settings.min_healthy_ppm or 0, tag) for name, pool in ready.items()}


def _members(candidates: Sequence[Instance], policy: Policy, min_healthy_ppm: int, tag: str) -> set[Instance]:
    decision, members = selection.select(candidates, policy, selection.Position(), min_healthy_ppm)
    groups = zip(decision.groups, members, strict=True)
    return {instance for group, instances in groups if tag in ("", group.tag) for instance in instances}
