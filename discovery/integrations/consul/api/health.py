"""Handlers for ``/v1/health``: services with their checks, the query that most Consul clients use.

The generators here yield ``None`` where a long scan may pause; responses omit those items.
"""

import functools
import itertools
from collections.abc import Iterable, Iterator, Sequence
from typing import Any, Final

import msgspec
from aiohttp import web

from discovery.api.consul_wire.request import ConsulRequest, filter_items
from discovery.api.request.pagination import in_slices
from discovery.base.reserved_keys.catalog_records import STATUSES, CheckRecord, NodeRecord
from discovery.base.traffic.selection import Position
from discovery.cluster.catalog.cache import ListedInstance
from discovery.cluster.catalog.fields import reject
from discovery.cluster.catalog.index import ALL_CHECKS, node_topics
from discovery.cluster.catalog.reader import CatalogNodes, CatalogReader, ServiceEntry, stored_label
from discovery.integrations.consul.api import nearness, no_traffic
from discovery.integrations.consul.api.catalog import (
    json_array,
    list_service,
    node_matches,
    service_entries,
    wait_for_index,
)
from discovery.integrations.consul.api.catalog_access import list_topics, nodes_for, reader_for, service_topics
from discovery.integrations.consul.api.catalog_lists import CatalogLists
from discovery.integrations.consul.api.catalog_scans import ScanQuery, node_entries, scan_json
from discovery.integrations.consul.protocol.filter import parse
from discovery.integrations.consul.protocol.filter_fields import CHECK, HEALTH
from discovery.integrations.consul.protocol.formats import check_json, node_json, service_json

ANY: Final = "any"


async def service(request: ConsulRequest) -> web.StreamResponse:
    """Handle ``GET /v1/health/service/{name}``.

    ``?passing`` selects the instances whose checks all pass, without those that get no traffic.
    """
    return await list_service(request, health_json, HEALTH, only_passing=request.flag("passing"))


def health_json(reader: CatalogReader, entry: ServiceEntry) -> dict[str, Any]:
    """Format an instance with its node and the checks that determine its health."""
    tags, checks = entry.tags, reader.effective_checks(entry)
    node_checks = [check_json(check) for check in checks if not check.service_id]
    service_checks = [check_json(check, tags) for check in checks if check.service_id]
    return {
        "Node": node_json(entry.node, reader.datacenter),
        "Service": service_json(entry),
        "Checks": [*node_checks, *service_checks],  # last, so that no_traffic can append to its JSON
    }


async def checks(request: ConsulRequest) -> web.Response:
    """Handle ``GET /v1/health/checks/{name}``: the checks of a service."""
    name = request.call.parameters["name"]
    index = await wait_for_index(request, *service_topics(request, name))
    reader = reader_for(request)
    items = (
        check_json(check, entry.tags) if check and check.service_id and node_matches(request, entry.node.meta) else None
        for entry in service_entries(reader, name)
        for check in (None, *reader.checks_of(entry))
    )
    idle = await _idle_checks(request, [stored_label(request.call.store, name, request.namespace)])
    return await _checks_response(request, itertools.chain(items, _decoded(idle)), index)


async def _idle_checks(request: ConsulRequest, labels: Iterable[str]) -> list[bytes]:
    """Return the checks of the idle instances: for each service that has some, their JSON separated by commas."""

    async def encode(label: str, listed: Sequence[ListedInstance]) -> bytes:
        instances = [item async for item in in_slices(listed) if node_matches(request, item.node_meta)]
        found = await no_traffic.checks(request, label, health_json, instances)
        return b",".join(found.values())

    lists = CatalogLists(request)
    query = ("idle checks", request.has("tag"), *request.params("node-meta"))
    parts = []
    async for label in in_slices(labels):
        if request.call.store.may_have_idle(request.namespace, label):
            parts.append(await lists.summary(label, health_json, query, functools.partial(encode, label)))
    return [part for part in parts if part]


def _decoded(parts: Iterable[bytes]) -> Iterator[dict[str, Any]]:
    for part in parts:
        yield from msgspec.json.decode(b"[%b]" % part)


async def _checks_response(request: ConsulRequest, items: Iterable[dict[str, Any] | None], index: int) -> web.Response:
    predicate = parse(request.param("filter"), CHECK)
    if (origin := await nearness.origin(request)) is not None:
        catalog = await nodes_for(request)

        @functools.cache
        def node_position(name: str) -> Position:
            record = catalog.node(name)
            return Position(name) if record is None else nearness.node_position(record)

        def position(check: Any) -> Position:
            return node_position(check["Node"])

        items = nearness.nearest_first(items, origin, position)
    return await request.respond_list(filter_items(predicate, items), index=index)


async def node(request: ConsulRequest) -> web.Response:
    """Handle ``GET /v1/health/node/{name}``: the checks of a node and of its services."""
    name = request.call.parameters["name"]
    index = await wait_for_index(request, *list_topics(request, *node_topics(name, ALL_CHECKS)))
    catalog = await nodes_for(request)
    record = catalog.node(name)
    if record is None:
        return request.respond([], index=index)
    entries = await node_entries(request, catalog, name)
    return await _checks_response(request, _node_checks(catalog, record, entries), index)


def _node_checks(
    catalog: CatalogNodes, node: NodeRecord, entries: Iterable[ServiceEntry | None]
) -> Iterator[dict[str, Any] | None]:
    yield from map(check_json, catalog.checks(node))
    for entry in entries:
        yield None
        if entry is not None:
            yield from (check_json(check, entry.tags) for check in catalog.reader.checks_of(entry))


async def state(request: ConsulRequest) -> web.StreamResponse:
    """Handle ``GET /v1/health/state/{state}``: all checks with that status.

    Load balancers ask for ``any``, so it has the checks of idle instances. Alerts ask for ``critical``, which has not.
    """
    state = request.call.parameters["state"].lower()
    if state not in (ANY, *STATUSES):
        reject(f"Invalid state {state[:40]!r}: must be any, passing, warning or critical")
    index = await wait_for_index(request, *list_topics(request, ALL_CHECKS))
    parse(request.param("filter"), CHECK)  # rejects an invalid filter before the scan
    parts = await scan_json(request, _checks_in_state(request, state))
    if state == ANY:
        idle = await _idle_checks(request, _selective_services(request))
        parts = [*parts, *idle]
    if request.param("filter") or request.has("near"):
        return await _checks_response(request, _decoded(parts), index)
    return request.respond_encoded(json_array(parts), index)


def _selective_services(request: ConsulRequest) -> list[str]:
    """Return the services that have settings or a weight of 0. No other can have idle instances."""
    store = request.call.store
    configured = [(record.spec.namespace, record.spec.name) for record in store.all_services()]
    return sorted({label for namespace, label in (*configured, *store.weightless) if namespace == request.namespace})


def _checks_in_state(request: ConsulRequest, state: str) -> ScanQuery:
    """Return the query for the matching checks of each node and instance, which are separated by commas."""
    node_meta = tuple(request.params("node-meta"))

    def encode(node: NodeRecord, checks: list[CheckRecord], tags: list[str]) -> bytes | None:
        if node_meta and not node_matches(request, node.meta):
            return None
        items = [check_json(check, tags) for check in checks if state in (ANY, check.status)]
        if not items:
            return None
        return msgspec.json.encode(items)[1:-1]  # without the brackets, so that the parts join into one array

    return ScanQuery(
        f"{state} checks",
        of_instance=lambda reader, entry: encode(entry.node, reader.checks_of(entry), entry.tags),
        of_node=lambda catalog, node: encode(node, catalog.checks(node), []),
        parameters=node_meta,
    )
