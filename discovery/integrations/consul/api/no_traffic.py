"""Show Consul's clients which instances get no traffic (:func:`selection.left_out`).

``?passing`` omits them. Many clients fetch all instances and judge the checks themselves, so an idle instance also gets
a critical check in the health lists. It depends on the other instances in the list, and is therefore never stored.
"""

from collections import Counter
from collections.abc import Sequence
from typing import Any

import msgspec

from discovery.api.consul_wire.request import ConsulRequest
from discovery.api.request import suspects
from discovery.api.request.pagination import in_slices
from discovery.base.reserved_keys import mirrored
from discovery.base.reserved_keys.catalog_records import MAINTENANCE, CheckRecord
from discovery.base.traffic import selection
from discovery.base.traffic.selection import RuleName
from discovery.base.traffic.selection_outcome import why_left_out
from discovery.cluster.catalog.cache import ListedInstance
from discovery.integrations.consul.protocol.formats import check_json


async def rules(request: ConsulRequest, label: str, instances: Sequence[ListedInstance]) -> list[RuleName | None]:
    """Return the rule that keeps traffic from each instance, if any. A critical one cannot replace the others."""
    call = request.call
    policy = call.store.policy(request.namespace, label)
    profiles = [
        None if item.status == "critical" else selection.profile(item.spec, policy)
        async for item in in_slices(instances)
    ]
    min_healthy_ppm = suspects.min_healthy_ppm(call, request.namespace, label)
    left_out = selection.left_out(Counter(filter(None, profiles)), min_healthy_ppm, by_tag=request.has("tag"))
    return [None if profile is None else left_out.get(profile) for profile in profiles]


def is_shown(rule: RuleName | None) -> bool:
    """Return whether a rule appears as a check. A suspect keeps its checks, because its mark may be wrong."""
    return rule not in (None, "suspect")


def with_check(item: ListedInstance, rule: RuleName) -> dict[str, Any]:
    """Return an entry of the health list, with the check that says why it gets no traffic as its last."""
    entry: dict[str, Any] = msgspec.json.decode(item.json)
    service_id = entry["Service"]["ID"]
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
    entry["Checks"].append(check_json(check, item.tags))
    return entry
