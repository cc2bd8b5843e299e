"""Write the objects that the replicas of an earlier release expect, because they revert any difference. No I/O.

The version of the objects is their *layout*. Each replica announces the newest one that it can write.
"""

from __future__ import annotations

from collections.abc import Iterator, Sequence
from typing import Final

from discovery import limits
from discovery.sync.kubernetes.export import convert
from discovery.sync.kubernetes.export.convert import Wanted
from discovery.sync.kubernetes.export.instances import ExportedSettings, Instance, Port, family
from discovery.sync.kubernetes.objects import CUSTOM_RESOURCES, Resource

SHARED_SLICES: Final = 0
"""The layout up to 0.9.0, in which a slice has all ports of its instances. It is otherwise like the next one."""
NUMERIC_TARGETS: Final = 1
"""The layout of 0.10.0: ``targetPort`` is a number, and standbys and instances outside a split are ready."""
LAYOUT: Final = 2
"""The layout of this release."""


def objects(
    layout: int,
    name: str,
    settings: ExportedSettings,
    instances: Sequence[Instance],
    ports: Sequence[Port],
    routes: Resource | None,
) -> Iterator[Wanted]:
    """Yield the result of :func:`.convert.objects` in a layout."""
    if layout >= LAYOUT:
        yield from convert.objects(name, settings, instances, ports, routes)
        return

    usable = [each._replace(priority=0, weight=1, is_plain_tcp=False) for each in instances if each.addresses]
    without_policy = ExportedSettings(min_healthy_ppm=settings.min_healthy_ppm)
    members = {name: usable}
    for tag, _ in settings.split:
        members[convert.derived_name(name, tag)] = [each for each in usable if tag in each.tags]
    for service_name, own in members.items():
        service, *slices = convert.objects(service_name, without_policy, own, ports, routes=None)
        for port in service.content["spec"]["ports"]:
            port["targetPort"] = port["port"]
        yield service
        yield from _shared_slices(service_name, own) if layout == SHARED_SLICES else slices

    with_split = without_policy._replace(split=settings.split)
    for item in convert.objects(name, with_split, usable, ports, routes):
        if item.resource in CUSTOM_RESOURCES:
            yield item


def _shared_slices(name: str, instances: Sequence[Instance]) -> Iterator[Wanted]:
    groups: dict[tuple[str, tuple[Port, ...]], dict[str, str]] = {}
    for instance in sorted(instances, key=convert.status_rank):
        for address in instance.addresses:
            groups.setdefault((family(address), instance.ports), {}).setdefault(address, instance.status)
    for (address_type, ports), statuses in sorted(groups.items()):
        for part, addresses in _halve(list(statuses)):
            own = {address: statuses[address] for address in addresses}
            yield convert.endpoint_slice(name, address_type, ports, convert.named_protocols(ports), own, part)


def _halve(addresses: Sequence[str], part: str = "") -> Iterator[tuple[str, Sequence[str]]]:
    """Halve a list by the bits of a digest until each part fits a slice."""
    if len(addresses) > limits.KUBERNETES_SLICE_ENDPOINTS_MAX:
        bits = {address: int(convert.digest(address), 16) >> len(part) & 1 for address in addresses}
        for bit in (0, 1):
            yield from _halve([address for address in addresses if bits[address] == bit], f"{part}{bit}")
    elif addresses:
        yield part, addresses
