"""Show Consul's clients which instances get no traffic (:func:`selection.idle`).

``?passing`` omits them. Many clients fetch all instances and judge the checks themselves, so an idle instance also gets
a critical check in the health lists. It depends on the other instances in the list, and is therefore never stored.
"""

from collections import Counter
from collections.abc import Callable, Sequence
from functools import partial
from typing import Any

import msgspec

from discovery.api.consul_wire.request import ConsulRequest
from discovery.api.request import suspects
from discovery.api.request.pagination import in_slices
from discovery.base.reserved_keys import mirrored
from discovery.base.reserved_keys.catalog_records import MAINTENANCE, CheckRecord
from discovery.base.traffic import selection
from discovery.base.traffic.selection import Profile, RuleName
from discovery.base.traffic.selection_outcome import why_left_out
from discovery.cluster.catalog.cache import ListedInstance
from discovery.integrations.consul.api.catalog_lists import CatalogLists, Format
from discovery.integrations.consul.protocol.formats import check_json


async def passing(request: ConsulRequest, label: str, instances: Sequence[ListedInstance]) -> list[ListedInstance]:
    """Return the instances whose checks all pass, and that get traffic.

    This list omits an instance with a warning, so that cannot take the calls of an idle or a suspect one.
    """
    profiled = await _profiled(request, label, [item for item in instances if item.status == "passing"])
    idle = selection.idle({profile for profile, _ in profiled}, by_tag=request.has("tag"))
    serving = [(profile, item) for profile, item in profiled if profile not in idle]
    min_healthy_ppm = suspects.min_healthy_ppm(request.call, request.namespace, label)
    hidden = selection.hidden(Counter([profile for profile, _ in serving]), min_healthy_ppm)
    return [item for profile, item in serving if profile not in hidden]


async def entries(
    request: ConsulRequest,
    label: str,
    format: Format,
    instances: Sequence[ListedInstance],
    predicate: Callable[[Any], bool],
) -> list[bytes]:
    """Encode a health list, in which each idle instance has its check as the last."""
    found = await checks(request, label, format, instances)
    is_filtered = request.has("filter")
    parts = []
    async for item in in_slices(instances):
        if item.spec.id not in found:
            parts.append(item.json)
            continue
        head = item.json.removesuffix(b"]}")  # Checks is the last field
        separator = b"" if head.endswith(b"[") else b","
        entry = b"%b%b%b]}" % (head, separator, found[item.spec.id])
        if not is_filtered or predicate(msgspec.json.decode(entry)):  # the filter may ask for healthy instances
            parts.append(entry)
    return parts


async def checks(
    request: ConsulRequest, label: str, format: Format, instances: Sequence[ListedInstance]
) -> dict[str, bytes]:
    """Return the encoded check of each idle instance, by ID. A suspect gets none, because its mark may be wrong."""
    profiled = await _profiled(request, label, instances)
    idle = selection.idle({profile for profile, _ in profiled}, by_tag=request.has("tag"))
    lists = CatalogLists(request)
    found: dict[str, bytes] = {}
    for rule in sorted(set(idle.values())):
        members = [item for profile, item in profiled if idle.get(profile) == rule]
        found |= await lists.derived(label, format, members, rule, partial(_check, rule))
    return found


async def _profiled(
    request: ConsulRequest, label: str, instances: Sequence[ListedInstance]
) -> list[tuple[Profile, ListedInstance]]:
    """Return the instances that can take traffic, each with its profile."""
    policy = request.call.store.policy(request.namespace, label)
    ready = [item for item in instances if item.status != "critical"]
    return [(selection.profile(item.spec, policy), item) async for item in in_slices(ready)]


def _check(rule: RuleName, item: ListedInstance) -> bytes:
    """Encode the check that says why an instance gets no traffic."""
    service_id = msgspec.json.decode(item.json)["Service"]["ID"]
    check = CheckRecord(
        item.node,
        mirrored.SERVICE_MAINTENANCE + service_id,  # Fabio ignores any other critical check while a second one passes
        item.spec.service,
        item.spec.id,
        mirrored.NO_TRAFFIC,  # Spring would take the name of Consul's maintenance for its own status
        "critical",
        output=f"This instance {why_left_out(rule, item.spec.priority)}.",
        service_id=service_id,
        service_name=item.name,
        kind=MAINTENANCE,
    )
    return msgspec.json.encode(check_json(check, item.tags))
