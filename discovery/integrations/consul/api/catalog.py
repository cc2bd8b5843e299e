"""Handlers for ``/v1/catalog``: list nodes and services, and register external ones.

The catalog has three kinds of node: agents, external nodes registered here, and the virtual node
:data:`catalog_names.CLUSTER_NODE`. That node holds the native services, and those stored with cluster-wide IDs.

Reads also list mirrored instances with their nodes, and with ``?dc=`` those of another site.

An item of ``None`` in a list marks a skipped entry. It lets a long scan pause, and is omitted from the response.
"""

import itertools
from collections.abc import Iterable, Iterator, Mapping, Sequence
from typing import Any

import msgspec
from aiohttp import web

from discovery.api.consul_wire.request import ConsulRequest, filter_items, local_address
from discovery.api.http import read_budget
from discovery.api.request import suspects
from discovery.api.request.pagination import SCAN_STEP, in_slices
from discovery.base.model import Instance, InstanceRecord, Port
from discovery.base.reserved_keys import catalog_names, core_keys
from discovery.base.reserved_keys.catalog_names import labels
from discovery.base.reserved_keys.catalog_records import ServiceRecord
from discovery.cluster.catalog import check_plan, node_plan, parsing, service_plan
from discovery.cluster.catalog.cache import ListedInstance, ShortResponse
from discovery.cluster.catalog.fields import (
    CATALOG_DEREGISTRATION_BODY,
    CATALOG_REGISTRATION_BODY,
    list_field,
    reject,
    string_field,
)
from discovery.cluster.catalog.index import ALL_NODES, ALL_SERVICES, node_topics
from discovery.cluster.catalog.planner import CatalogPlan
from discovery.cluster.catalog.reader import (
    SERVER_PORT,
    SERVER_SERVICE,
    CatalogReader,
    ServiceEntry,
    stored_label,
)
from discovery.cluster.registry import topics
from discovery.cluster.registry.topics import Topic
from discovery.integrations.consul.api import nearness, no_traffic
from discovery.integrations.consul.api.catalog_access import (
    list_topics,
    nodes_for,
    reader_for,
    reject_if_mirrored,
    require_removable_node,
    require_writable_node,
    service_topics,
    writer_for,
)
from discovery.integrations.consul.api.catalog_lists import (
    CatalogLists,
    Format,
    cache_response,
    cached_response,
    listed,
)
from discovery.integrations.consul.api.catalog_scans import ScanQuery, node_entries, scan_json
from discovery.integrations.consul.protocol.filter import Fields, parse
from discovery.integrations.consul.protocol.filter_fields import CATALOG, HEALTH, NODE, SERVICE
from discovery.integrations.consul.protocol.formats import catalog_json, node_json, service_json


def server_entries(reader: CatalogReader) -> list[ServiceEntry]:
    """Return the cluster members as instances of the ``consul`` service, which lists the servers in Consul."""
    entries = []
    ports = (Port(None, SERVER_PORT),)
    for node in reader.servers():
        spec = Instance(
            catalog_names.NAMESPACE, SERVER_SERVICE, SERVER_SERVICE, (node.address,), ports, inherits_address=True
        )
        record = ServiceRecord(node.name, SERVER_SERVICE, SERVER_SERVICE, SERVER_SERVICE, local=True)
        entries.append(ServiceEntry(node, InstanceRecord(spec, 0, 1, 1, 1), record))
    return entries


def service_entries(reader: CatalogReader, name: str) -> Iterator[ServiceEntry]:
    """Return the instances of a service. The ``consul`` service also includes the cluster members."""
    servers = server_entries(reader) if name == SERVER_SERVICE else ()
    return itertools.chain(servers, reader.entries(name))


def _matches(request: ConsulRequest, tags: Iterable[str], node_meta: Mapping[str, str]) -> bool:
    """Return whether an instance matches every ``tag=`` and ``node-meta=key:value`` parameter."""
    required_tags = set(map(str.lower, request.params("tag")))
    return required_tags <= set(map(str.lower, tags)) and node_matches(request, node_meta)


def node_matches(request: ConsulRequest, meta: Mapping[str, str]) -> bool:
    """Return whether the metadata of a node match every ``node-meta=key:value`` parameter."""
    pairs = (pair.partition(":")[::2] for pair in request.params("node-meta"))
    return all(meta.get(key) == value for key, value in pairs)


async def wait_for_index(request: ConsulRequest, *watched: Topic) -> int:
    """Wait like :meth:`ConsulRequest.wait`, and return the index of the response.

    A node that loaded its state later than this one reports the start of its change log for data that is older. A
    client with such an index gets the compaction floor, so that its index does not go backwards.
    """
    await request.wait(*watched)
    index, floor = request.index(*watched), request.call.store.floor
    return floor if index < floor and index < request.known_index <= floor else index


async def services(request: ConsulRequest) -> web.StreamResponse:
    """Handle ``GET /v1/catalog/services``: each service name with the tags of all its instances."""
    index = await wait_for_index(request, *list_topics(request, ALL_SERVICES))
    is_filtered = request.param("filter") or request.has("node-meta")
    tags = await (_filtered_tags(request) if is_filtered else _all_tags(request))
    ordered, parts = sorted(tags), []
    for start in range(0, len(ordered), SCAN_STEP):
        await read_budget.checkpoint()
        parts.append(msgspec.json.encode({name: tags[name] for name in ordered[start : start + SCAN_STEP]})[1:-1])
    return request.respond_encoded(b"{%b}" % b",".join(parts), index)


async def _all_tags(request: ConsulRequest) -> Mapping[str, Sequence[str]]:
    tags = await CatalogLists(request).tags()
    if not request.site and request.call.registry.status().members:
        tags.setdefault(SERVER_SERVICE, ())
    return tags


async def _filtered_tags(request: ConsulRequest) -> Mapping[str, Sequence[str]]:
    predicate = parse(request.param("filter"), CATALOG)

    def name_and_tags(reader: CatalogReader, entry: ServiceEntry) -> bytes | None:
        if not node_matches(request, entry.node.meta):
            return None
        if request.has("filter") and not predicate(catalog_json(reader, entry)):
            return None
        return msgspec.json.encode((entry.name, entry.tags))

    parameters = (local_address(request), request.datacenter, request.param("filter"), *request.params("node-meta"))
    found = await scan_json(request, ScanQuery("tags", name_and_tags, parameters=parameters))
    reader = reader_for(request)
    servers = [name_and_tags(reader, entry) for entry in server_entries(reader)]
    tags: dict[str, set[str]] = {}
    async for json in in_slices({*filter(None, servers), *found}):
        name, own = msgspec.json.decode(json)
        tags.setdefault(name, set()).update(own)
    return {name: sorted(own) async for name, own in in_slices(tags.items())}


async def service(request: ConsulRequest) -> web.StreamResponse:
    """Handle ``GET /v1/catalog/service/{name}``."""
    return await list_service(request, catalog_json, CATALOG)


async def list_service(
    request: ConsulRequest, format: Format, fields: Fields, *, only_passing: bool = False
) -> web.StreamResponse:
    """Return the selected instances of the service in the path. ``fields`` are the selectors that a filter may use.

    A short response that is cached skips the read queue, because queueing would cost more than sending it.
    """
    call = request.call
    name = call.parameters["name"]
    cached = cached_response(request, stored_label(call.store, name, request.namespace), format)
    if cached is not None and read_budget.current().may_skip():
        return request.respond_encoded(cached.body, cached.index or request.index(*_address_topics(request, name)))

    index = await wait_for_index(request, *_address_topics(request, name))
    predicate = parse(request.param("filter"), fields)
    store = call.store
    lists = CatalogLists(request)
    revision = store.revision
    label = stored_label(store, name, request.namespace)
    has_suspects = only_passing and suspects.exist(store, request.namespace, label, lists.viewpoint)
    instances = await _instances(request, lists, label, format)

    selected = instances
    if request.has("tag") or request.has("node-meta"):
        selected = [item async for item in in_slices(instances) if _matches(request, item.tags, item.node_meta)]
    if request.has("near"):
        ordered = nearness.nearest_first(selected, await nearness.origin(request), lambda item: item.position)
        selected = [item async for item in in_slices(ordered)]
    if request.has("filter"):
        selected = [item async for item in in_slices(selected) if predicate(msgspec.json.decode(item.json))]
    may_have_idle = fields is HEALTH and store.may_have_idle(request.namespace, label)
    if only_passing and (has_suspects or may_have_idle):
        parts = [item.json for item in await no_traffic.passing(request, label, selected)]
    elif only_passing:
        parts = [item.json for item in selected if item.status == "passing"]
    elif may_have_idle:
        parts = await no_traffic.entries(request, label, format, selected, predicate)
    else:
        parts = [item.json for item in selected]
    body = json_array(parts)

    # A cached response would outlast a change to the members, to staleness, or to the default for min_healthy.
    is_cacheable = label != SERVER_SERVICE and not has_suspects
    is_current = call.store is store and store.revision == revision and lists.viewpoint == call.viewpoint
    if is_current and instances and is_cacheable and lists.is_complete(label, instances):
        has_one_topic = len(labels(name)) == 1 and lists.viewpoint is None
        cache_response(request, label, format, ShortResponse(body, index if has_one_topic else 0))
    return request.respond_encoded(body, index)


def _address_topics(request: ConsulRequest, name: str) -> tuple[Topic, ...]:
    """Return the topics of a service, and that of the caller's host if the addresses depend on its network."""
    call = request.call
    watched = service_topics(request, name)
    hosts = call.app.agents.hosts
    host = hosts.of_caller(call.source) if hosts.have_containers else None
    if host is None:
        return watched
    return (*watched, topics.key(core_keys.key(core_keys.NODES, host.name)))


async def _instances(request: ConsulRequest, lists: CatalogLists, label: str, format: Format) -> list[ListedInstance]:
    """Return at least the matching instances of a service. The ``consul`` service also includes the cluster members."""
    servers = []
    if request.call.parameters["name"] == SERVER_SERVICE:
        reader = reader_for(request)
        servers = [listed(reader, entry, format) for entry in server_entries(reader)]
    return servers + await lists.instances(label, format, lambda entry: _matches(request, entry.tags, entry.node.meta))


def json_array(parts: list[bytes]) -> bytes:
    """Join encoded values. The brackets are added to ``parts``, so that a large body is copied only once."""
    if not parts:
        return b"[]"
    parts[0] = b"[" + parts[0]
    parts[-1] += b"]"
    return b",".join(parts)


async def nodes(request: ConsulRequest) -> web.Response:
    """Handle ``GET /v1/catalog/nodes``."""
    index = await wait_for_index(request, *list_topics(request, ALL_NODES))
    predicate = parse(request.param("filter"), NODE)
    origin, catalog = await nearness.origin(request), await nodes_for(request)
    items = (
        node_json(node, request.datacenter) if node and node_matches(request, node.meta) else None
        for node in nearness.nearest_first(catalog.nodes(), origin, nearness.node_position)
    )
    return await request.respond_list(filter_items(predicate, items), index=index)


async def node(request: ConsulRequest, *, by_id: bool) -> web.Response:
    """Handle ``GET /v1/catalog/node/{name}``: a node with its services by ID, or ``null`` if it is unknown.

    Without ``by_id``, handle ``GET /v1/catalog/node-services/{name}``, which has the services as a list.
    """
    name = request.call.parameters["name"]
    index = await wait_for_index(request, *list_topics(request, *node_topics(name, ALL_SERVICES)))
    predicate = parse(request.param("filter"), SERVICE)
    catalog = await nodes_for(request)
    record = catalog.node(name)
    if record is None:
        empty = None if by_id else {"Node": None, "Services": None}
        return request.respond(empty, index=index)
    servers = (entry for entry in server_entries(catalog.reader) if entry.node.name == name)
    entries = itertools.chain(servers, await node_entries(request, catalog, name))
    items = filter_items(predicate, (service_json(entry) if entry else None for entry in entries))
    head = {"Node": node_json(record, request.datacenter)}
    if by_id:
        pairs = (None if item is None else (item["ID"], item) for item in items)
        return await request.respond_map(pairs, index=index, envelope=(head, "Services"))
    return await request.respond_list(items, index=index, envelope=(head, "Services"))


async def register(request: ConsulRequest) -> web.StreamResponse:
    """Handle ``PUT /v1/catalog/register``: register a node, and optionally a service and checks on it."""
    fields, datacenter = await request.body(known=CATALOG_REGISTRATION_BODY), request.datacenter
    request.require_own_datacenter(string_field(fields, "Datacenter"))
    node = parsing.node(fields, datacenter)
    registration = None
    if fields.get("service"):
        body = _require_object(fields["service"], "Service")
        registration = parsing.service(node.name, body, datacenter=datacenter, catalog=True)
    given_checks = (fields.get("check"), *list_field(fields, "Checks"))
    check_bodies = [_require_object(item, "Check") for item in given_checks if item]

    def operation(catalog: CatalogPlan) -> None:
        require_writable_node(request, node.name)
        node_plan.put_node(catalog, node, update=not fields.get("skipnodeupdate"))
        records = [
            parsing.check(
                node.name,
                item,
                _check_service(request, catalog, node.name, item, registration),
                datacenter=datacenter,
                catalog=True,
            )
            for item in check_bodies
        ]
        checks = {check.id: check for check in (*(registration.checks if registration else ()), *records)}
        if registration is None:
            for check in checks.values():
                check_plan.put_check(catalog, check, keep_status=False)
        else:
            unreported = {check.id for check, item in zip(records, check_bodies, strict=True) if not item.get("status")}
            complete = msgspec.structs.replace(registration, checks=tuple(checks.values()))
            service_plan.put_service(catalog, complete, keep_status=False, unreported=unreported)

    await writer_for(request).register(operation, request.call.app.group_commit)
    return request.respond_bool(True)


def _require_object(value: object, name: str) -> Mapping[str, Any]:
    if not isinstance(value, Mapping):
        reject(f"Request decode failed: {name} must be an object")
    return value


def _check_service(
    request: ConsulRequest,
    catalog: CatalogPlan,
    node: str,
    check: Mapping[str, Any],
    registration: parsing.ServiceRegistration | None,
) -> ServiceRecord | None:
    """Return the service of a check: the one in the same request, or an existing one. A node check has none."""
    id = string_field(check, "ServiceID")
    if not id:
        return None
    if registration is not None and registration.record.id == id:
        return registration.record
    record = catalog.service(node, id)
    if record is None:
        reject_if_mirrored(request, node, "service", id)
        reject(f'ServiceID "{id}" does not exist', 404)
    return record


async def deregister(request: ConsulRequest) -> web.Response:
    """Handle ``PUT /v1/catalog/deregister``: remove a service, a check, or a node with its services and checks."""
    fields = await request.body(known=CATALOG_DEREGISTRATION_BODY)
    parsing.check_tenancy(fields)
    node, service, check = (string_field(fields, name) for name in ("Node", "ServiceID", "CheckID"))
    request.require_own_datacenter(string_field(fields, "Datacenter"))
    if not node:
        reject("Must provide node")
    if node == catalog_names.CLUSTER_NODE and not (service or check):
        reject(f"Cannot deregister node {node}, because it represents the whole cluster: deregister its services")

    def operation(catalog: CatalogPlan) -> None:
        if service:
            if record := catalog.service(node, service):
                service_plan.remove_service(catalog, record)
            else:
                reject_if_mirrored(request, node, "service", service)
                catalog.reject_if_possibly_hidden(f'service ID "{service}"')
                catalog.reject_if_native_instance(node, "service", service)
                service_plan.remember_deregistration(catalog, node, service)
        elif check:
            if check_record := catalog.check(node, check):
                check_plan.remove_check(catalog, check_record)
            else:
                reject_if_mirrored(request, node, "check", check)
                catalog.reject_if_possibly_hidden(f'check ID "{check}"')
                catalog.reject_if_native_instance(node, "check", check)
        else:
            catalog.authorize_nodes()
            require_removable_node(request, node)
            if catalog.node(node) is None:
                reject_if_mirrored(request, node)
            node_plan.remove_node(catalog, node)

    await writer_for(request).request(operation)
    return request.respond_json(True)
