"""Store Consul services and checks as clusters with cluster-wide IDs did. No request creates them any more."""

from typing import Any

from msgspec.structs import replace

from discovery.base.reserved_keys.agents import Caller
from discovery.base.reserved_keys.catalog_names import CLUSTER_NODE, DATACENTER
from discovery.base.reserved_keys.catalog_records import ACTIVE_KINDS
from discovery.cluster.catalog import check_plan, parsing, service_plan
from discovery.cluster.catalog.writer import CatalogWriter


def _lowered(body: dict[str, Any]) -> dict[str, Any]:
    return {name.lower(): _lowered(value) if name == "Check" else value for name, value in body.items()}


async def store_service(registry: Any, caller: Caller | None = None, **body: Any) -> None:
    """Store a service, by default ``web``. Without a caller it has no origin, like those of release 0.1.0."""
    parsed = parsing.service(CLUSTER_NODE, _lowered({"Name": "web", **body}), datacenter=DATACENTER)
    origin = caller.origin if caller else ""
    record = replace(parsed.record, origin=origin)
    checks = tuple(
        replace(check, agent=caller.agent, locality=caller.place) if caller and check.kind in ACTIVE_KINDS else check
        for check in parsed.checks
    )
    registration = replace(parsed, record=record, address=parsed.address or origin, checks=checks, caller=caller)
    await CatalogWriter(registry, "test").run(lambda catalog: service_plan.put_service(catalog, registration))


async def store_node_check(registry: Any, **body: Any) -> None:
    """Store a check without a service."""
    check = parsing.check(CLUSTER_NODE, _lowered(body), None, datacenter=DATACENTER)
    await CatalogWriter(registry, "test").run(lambda catalog: check_plan.put_check(catalog, check))
