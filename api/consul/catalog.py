"""``/v1/catalog``: nodes and services, and registering both from outside."""

from __future__ import annotations

import itertools
from collections.abc import Iterator, Mapping
from typing import Any

import msgspec
from aiohttp import web

from discovery.api.consul.agent import catalog_writer
from discovery.api.consul.backend.catalog_plan import CatalogPlan
from discovery.api.consul.backend.catalog_reader import (
    NODE_TOPICS,
    SERVER_PORT,
    SERVERS,
    SERVICE_TOPICS,
    CatalogReader,
    ServiceEntry,
    catalog_json,
    node_json,
    service_json,
    service_topics,
)
from discovery.api.consul.protocol import names, parsing
from discovery.api.consul.protocol.filter import parse
from discovery.api.consul.protocol.filter_fields import CATALOG, NODE, SERVICE
from discovery.api.consul.protocol.records import NodeRecord, ServiceRecord
from discovery.api.consul.protocol.request import ConsulRequest, filter_items, reject, string_field
from discovery.api.request.pagination import in_slices
from discovery.model import Instance, InstanceRecord, Port
from discovery.registry import topics
from discovery.registry.topics import Topic


def server_entries(directory: CatalogReader) -> list[ServiceEntry]:
    """Our nodes as the service that Consul's servers are."""
    found = []
    for node in directory.servers():
        spec = Instance(names.NAMESPACE, SERVERS, SERVERS, (node.address,), (Port(None, SERVER_PORT),))
        record = ServiceRecord(node.name, SERVERS, SERVERS, SERVERS)
        found.append(ServiceEntry(node, InstanceRecord(spec, 0, 1, 1, 1), record))
    return found


def service_entries(directory: CatalogReader, name: str) -> Iterator[ServiceEntry]:
    """The instances of a service, or of the servers."""
    return itertools.chain(server_entries(directory) if name == SERVERS else (), directory.entries(name))


def entry_matches(ask: ConsulRequest, entry: ServiceEntry) -> bool:
    """Whether an entry has every ``tag=`` and every ``node-meta=key:value``."""
    return set(map(str.lower, ask.params("tag"))) <= set(map(str.lower, entry.tags)) and node_matches(ask, entry.node)


def node_matches(ask: ConsulRequest, node: NodeRecord) -> bool:
    """Whether a node has every ``node-meta=key:value``."""
    pairs = (pair.partition(":")[::2] for pair in ask.params("node-meta"))
    return all(node.meta.get(key) == value for key, value in pairs)


async def services(ask: ConsulRequest) -> web.Response:
    """``GET /v1/catalog/services``: names with the tags of all their instances."""
    await ask.wait(*SERVICE_TOPICS)
    wanted = parse(ask.param("filter"), CATALOG)
    directory = CatalogReader.for_request(ask)
    index = ask.index(*SERVICE_TOPICS)
    found: dict[str, set[str]] = {}
    async for entry in in_slices(itertools.chain(server_entries(directory), directory.all_entries())):
        if node_matches(ask, entry.node) and (not ask.has("filter") or wanted(catalog_json(entry))):
            found.setdefault(entry.name, set()).update(entry.tags)
    return await ask.respond_map(((name, sorted(found[name])) for name in sorted(found)), index=index)


async def service(ask: ConsulRequest) -> web.Response:
    """``GET /v1/catalog/service/{name}``."""
    name = ask.call.parameters["name"]
    about = service_topics(ask, name)
    await ask.wait(*about)
    wanted = parse(ask.param("filter"), CATALOG)
    found = service_entries(CatalogReader.for_request(ask), name)
    shown = (catalog_json(entry) if entry_matches(ask, entry) else None for entry in found)
    return await ask.respond_list(filter_items(wanted, shown), *about)


async def nodes(ask: ConsulRequest) -> web.Response:
    """``GET /v1/catalog/nodes``."""
    await ask.wait(*NODE_TOPICS)
    wanted = parse(ask.param("filter"), NODE)
    shown = (node_json(node) if node_matches(ask, node) else None for node in CatalogReader.for_request(ask).nodes())
    return await ask.respond_list(filter_items(wanted, shown), *NODE_TOPICS)


def _node_entries(directory: CatalogReader, name: str) -> Iterator[ServiceEntry | None]:
    own = (one for one in server_entries(directory) if one.node.name == name)
    return itertools.chain(own, directory.node_entries(name))


def _node_topics(name: str) -> tuple[Topic, ...]:
    return (topics.key(names.key(names.NODES, name)), *SERVICE_TOPICS)


async def node(ask: ConsulRequest) -> web.Response:
    """``GET /v1/catalog/node/{name}``: a node with its services by id; ``null`` for an unknown one."""
    return await _node_response(ask, by_id=True)


async def node_services(ask: ConsulRequest) -> web.Response:
    """``GET /v1/catalog/node-services/{name}``: the same as a list."""
    return await _node_response(ask, by_id=False)


async def _node_response(ask: ConsulRequest, by_id: bool) -> web.Response:
    name = ask.call.parameters["name"]
    about = _node_topics(name)
    await ask.wait(*about)
    wanted = parse(ask.param("filter"), SERVICE)
    directory = CatalogReader.for_request(ask)
    found = directory.node(name)
    if found is None:
        return ask.respond(None, *about)
    shown = filter_items(wanted, (service_json(entry) if entry else None for entry in _node_entries(directory, name)))
    head = {"Node": node_json(found)}
    if by_id:
        named = (None if one is None else (one["ID"], one) for one in shown)
        return await ask.respond_map(named, *about, envelope=(head, "Services"))
    return await ask.respond_list(shown, *about, envelope=(head, "Services"))


async def register(ask: ConsulRequest) -> web.Response:
    """``PUT /v1/catalog/register``: a node, and a service and checks on it."""
    fields = await ask.body()
    node = parsing.node(fields)
    if node.name == names.NODE or node.name in {one.name for one in CatalogReader.for_request(ask).servers()}:
        reject(f"Node {node.name} is one of the registry's own: choose another name")
    form = None
    if fields.get("service"):
        form = parsing.service(node.name, _require_object(fields["service"], "Service"), node.address, catalog=True)
    given = [_check_fields(one) for one in (fields.get("check"), *parsing.list_field(fields, "Checks")) if one]

    def operation(book: CatalogPlan) -> None:
        book.put_node(node, update=not fields.get("skipnodeupdate"))
        records = [parsing.check(node.name, one, _check_service(book, node.name, one, form)) for one in given]
        checks = {check.id: check for check in (*(form.checks if form else ()), *records)}
        if form is None:
            for check in checks.values():
                book.put_check(check, keep=False)
        else:
            book.put_service(msgspec.structs.replace(form, checks=tuple(checks.values())), keep=False)

    await catalog_writer(ask).request(operation)
    return ask.respond_json(True)


def _require_object(value: object, name: str) -> Mapping[str, Any]:
    if not isinstance(value, Mapping):
        reject(f"Request decode failed: {name} must be an object")
    return value


def _check_fields(value: object) -> Mapping[str, Any]:
    return _require_object(value, "Check")


def _check_service(
    book: CatalogPlan, node: str, check: Mapping[str, Any], form: parsing.ServiceRegistration | None
) -> ServiceRecord | None:
    """The service that a check is of: the one registered with it, or one that is there."""
    id = string_field(check, "ServiceID")
    if not id:
        return None
    if form is not None and form.record.id == id:
        return form.record
    record = book.service(node, id)
    if record is None:
        reject(f'ServiceID "{id}" does not exist', 404)
    return record


async def deregister(ask: ConsulRequest) -> web.Response:
    """``PUT /v1/catalog/deregister``: a service, a check, or a node with all it has."""
    fields = await ask.body()
    node, service, check = (string_field(fields, name) for name in ("Node", "ServiceID", "CheckID"))
    if not node:
        reject("Must provide node")
    if node == names.NODE and not (service or check):
        reject(f"Node {node} is the registry's own: deregister its services")

    def operation(book: CatalogPlan) -> None:
        if service:
            if record := book.service(node, service):
                book.remove_service(record)
            else:
                book.confirm_absent(f'service ID "{service}"')
                if node == names.NODE:
                    book.reject_native(service)
        elif check:
            if found := book.check(node, check):
                book.remove_check(found)
            else:
                book.confirm_absent(f'check ID "{check}"')
                if node == names.NODE and check.startswith("service:"):
                    book.reject_native(check.removeprefix("service:"))
        else:
            book.remove_node(node)
            if book.plan.empty and any(server.name == node for server in CatalogReader.for_request(ask).servers()):
                reject(f"Node {node} is a member of the cluster: remove it with `discovery members remove`")

    await catalog_writer(ask).request(operation)
    return ask.respond_json(True)
