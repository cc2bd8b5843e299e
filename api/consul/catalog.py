"""``/v1/catalog``: nodes and services, and registering both from outside."""

from __future__ import annotations

import itertools
from collections.abc import Iterator, Mapping
from typing import Any

import msgspec
from aiohttp import web

from discovery.api.consul.agent import writer
from discovery.api.consul.backend.catalog_plan import Book
from discovery.api.consul.backend.catalog_reader import (
    ABOUT_NODES,
    ABOUT_SERVICES,
    SERVER_PORT,
    SERVERS,
    Directory,
    Entry,
    about_service,
    shown_catalog,
    shown_node,
    shown_service,
)
from discovery.api.consul.protocol import names, parsing
from discovery.api.consul.protocol.filter import parse
from discovery.api.consul.protocol.filter_fields import CATALOG, NODE, SERVICE
from discovery.api.consul.protocol.records import NodeRecord, ServiceRecord
from discovery.api.consul.protocol.request import Ask, only, refuse, text_of
from discovery.api.request.pagination import in_slices
from discovery.model import Instance, InstanceRecord, Port
from discovery.registry import topics
from discovery.registry.topics import Topic


def servers(directory: Directory) -> list[Entry]:
    """Our nodes as the service that Consul's servers are."""
    found = []
    for node in directory.servers():
        spec = Instance(names.NAMESPACE, SERVERS, SERVERS, (node.address,), (Port(None, SERVER_PORT),))
        record = ServiceRecord(node.name, SERVERS, SERVERS, SERVERS)
        found.append(Entry(node, InstanceRecord(spec, 0, 1, 1, 1), record))
    return found


def entries(directory: Directory, name: str) -> Iterator[Entry]:
    """The instances of a service, or of the servers."""
    return itertools.chain(servers(directory) if name == SERVERS else (), directory.entries(name))


def chosen(ask: Ask, entry: Entry) -> bool:
    """Whether an entry has every ``tag=`` and every ``node-meta=key:value``."""
    return set(map(str.lower, ask.many("tag"))) <= set(map(str.lower, entry.tags)) and node_chosen(ask, entry.node)


def node_chosen(ask: Ask, node: NodeRecord) -> bool:
    """Whether a node has every ``node-meta=key:value``."""
    pairs = (pair.partition(":")[::2] for pair in ask.many("node-meta"))
    return all(node.meta.get(key) == value for key, value in pairs)


async def services(ask: Ask) -> web.Response:
    """``GET /v1/catalog/services``: names with the tags of all their instances."""
    await ask.wait(*ABOUT_SERVICES)
    wanted = parse(ask.text("filter"), CATALOG)
    directory = Directory.of(ask)
    index = ask.index(*ABOUT_SERVICES)
    found: dict[str, set[str]] = {}
    async for entry in in_slices(itertools.chain(servers(directory), directory.all_entries())):
        if node_chosen(ask, entry.node) and (not ask.given("filter") or wanted(shown_catalog(entry))):
            found.setdefault(entry.name, set()).update(entry.tags)
    return await ask.read_map(((name, sorted(found[name])) for name in sorted(found)), index=index)


async def service(ask: Ask) -> web.Response:
    """``GET /v1/catalog/service/{name}``."""
    name = ask.call.parameters["name"]
    about = about_service(ask, name)
    await ask.wait(*about)
    wanted = parse(ask.text("filter"), CATALOG)
    found = entries(Directory.of(ask), name)
    shown = (shown_catalog(entry) if chosen(ask, entry) else None for entry in found)
    return await ask.read_list(only(wanted, shown), *about)


async def nodes(ask: Ask) -> web.Response:
    """``GET /v1/catalog/nodes``."""
    await ask.wait(*ABOUT_NODES)
    wanted = parse(ask.text("filter"), NODE)
    shown = (shown_node(node) if node_chosen(ask, node) else None for node in Directory.of(ask).nodes())
    return await ask.read_list(only(wanted, shown), *ABOUT_NODES)


def _of_node(directory: Directory, name: str) -> Iterator[Entry | None]:
    own = (one for one in servers(directory) if one.node.name == name)
    return itertools.chain(own, directory.of_node(name))


def _about_node(name: str) -> tuple[Topic, ...]:
    return (topics.key(names.key(names.NODES, name)), *ABOUT_SERVICES)


async def node(ask: Ask) -> web.Response:
    """``GET /v1/catalog/node/{name}``: a node with its services by id; ``null`` for an unknown one."""
    return await _node(ask, by_id=True)


async def node_services(ask: Ask) -> web.Response:
    """``GET /v1/catalog/node-services/{name}``: the same as a list."""
    return await _node(ask, by_id=False)


async def _node(ask: Ask, by_id: bool) -> web.Response:
    name = ask.call.parameters["name"]
    about = _about_node(name)
    await ask.wait(*about)
    wanted = parse(ask.text("filter"), SERVICE)
    directory = Directory.of(ask)
    found = directory.node(name)
    if found is None:
        return ask.read(None, *about)
    shown = only(wanted, (shown_service(entry) if entry else None for entry in _of_node(directory, name)))
    head = {"Node": shown_node(found)}
    if by_id:
        named = (None if one is None else (one["ID"], one) for one in shown)
        return await ask.read_map(named, *about, within=(head, "Services"))
    return await ask.read_list(shown, *about, within=(head, "Services"))


async def register(ask: Ask) -> web.Response:
    """``PUT /v1/catalog/register``: a node, and a service and checks on it."""
    fields = await ask.body()
    node = parsing.node(fields)
    if node.name == names.NODE or node.name in {one.name for one in Directory.of(ask).servers()}:
        refuse(f"Node {node.name} is one of the registry's own: choose another name")
    form = None
    if fields.get("service"):
        form = parsing.service(node.name, _object(fields["service"], "Service"), node.address, catalog=True)
    given = [_check(one) for one in (fields.get("check"), *parsing.items(fields, "Checks")) if one]

    def operation(book: Book) -> None:
        book.put_node(node, update=not fields.get("skipnodeupdate"))
        records = [parsing.check(node.name, one, _owner(book, node.name, one, form)) for one in given]
        checks = {check.id: check for check in (*(form.checks if form else ()), *records)}
        if form is None:
            for check in checks.values():
                book.put_check(check, keep=False)
        else:
            book.put_service(msgspec.structs.replace(form, checks=tuple(checks.values())), keep=False)

    await writer(ask).request(operation)
    return ask.told(True)


def _object(value: object, name: str) -> Mapping[str, Any]:
    if not isinstance(value, Mapping):
        refuse(f"Request decode failed: {name} must be an object")
    return value


def _check(value: object) -> Mapping[str, Any]:
    return _object(value, "Check")


def _owner(book: Book, node: str, check: Mapping[str, Any], form: parsing.Service | None) -> ServiceRecord | None:
    """The service that a check is of: the one registered with it, or one that is there."""
    id = text_of(check, "ServiceID")
    if not id:
        return None
    if form is not None and form.record.id == id:
        return form.record
    record = book.service(node, id)
    if record is None:
        refuse(f'ServiceID "{id}" does not exist', 404)
    return record


async def deregister(ask: Ask) -> web.Response:
    """``PUT /v1/catalog/deregister``: a service, a check, or a node with all it has."""
    fields = await ask.body()
    node, service, check = (text_of(fields, name) for name in ("Node", "ServiceID", "CheckID"))
    if not node:
        refuse("Must provide node")
    if node == names.NODE and not (service or check):
        refuse(f"Node {node} is the registry's own: deregister its services")

    def operation(book: Book) -> None:
        if service:
            if record := book.service(node, service):
                book.remove_service(record)
            else:
                book.confirm_absent(f'service ID "{service}"')
                if node == names.NODE:
                    book.refuse_native(service)
        elif check:
            if found := book.check(node, check):
                book.remove_check(found)
            else:
                book.confirm_absent(f'check ID "{check}"')
                if node == names.NODE and check.startswith("service:"):
                    book.refuse_native(check.removeprefix("service:"))
        else:
            book.remove_node(node)
            if book.plan.empty and any(server.name == node for server in Directory.of(ask).servers()):
                refuse(f"Node {node} is a member of the cluster: remove it with `discovery members remove`")

    await writer(ask).request(operation)
    return ask.told(True)
