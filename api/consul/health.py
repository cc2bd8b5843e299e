"""``/v1/health``: services with their checks, the question that most of Consul's clients ask."""

from __future__ import annotations

from collections.abc import Iterable, Iterator
from typing import Any, Final

from aiohttp import web

from discovery.api.consul.backend.catalog_reader import (
    CHECK_TOPICS,
    CatalogReader,
    ServiceEntry,
    check_json,
    node_json,
    service_json,
    service_topics,
)
from discovery.api.consul.catalog import entry_matches, node_matches, service_entries
from discovery.api.consul.protocol import names
from discovery.api.consul.protocol.filter import parse
from discovery.api.consul.protocol.filter_fields import CHECK, HEALTH
from discovery.api.consul.protocol.records import STATUSES, CheckRecord, NodeRecord
from discovery.api.consul.protocol.request import ConsulRequest, filter_items, reject
from discovery.registry import topics
from discovery.registry.topics import Topic

ANY: Final = "any"


async def service(ask: ConsulRequest) -> web.Response:
    """``GET /v1/health/service/{name}``; ``?passing`` only those whose every check passes."""
    name = ask.call.parameters["name"]
    about = service_topics(ask, name)
    await ask.wait(*about)
    wanted, passing = parse(ask.param("filter"), HEALTH), ask.flag("passing")
    directory = CatalogReader.for_request(ask)
    shown = (
        health_json(directory, entry)
        if entry_matches(ask, entry) and (not passing or directory.status_of(entry) == "passing")
        else None
        for entry in service_entries(directory, name)
    )
    return await ask.respond_list(filter_items(wanted, shown), *about)


def health_json(directory: CatalogReader, entry: ServiceEntry) -> dict[str, Any]:
    """An instance with its node and the checks that count for it."""
    tags = entry.tags
    node = [check_json(one) for one in directory.effective_checks(entry) if not one.service_id]
    own = [check_json(one, tags) for one in directory.effective_checks(entry) if one.service_id]
    return {"Node": node_json(entry.node), "Service": service_json(entry), "Checks": [*node, *own]}


async def checks(ask: ConsulRequest) -> web.Response:
    """``GET /v1/health/checks/{name}``: the checks of a service."""
    name = ask.call.parameters["name"]
    about = service_topics(ask, name)
    await ask.wait(*about)
    directory = CatalogReader.for_request(ask)
    found = (
        check_json(check, entry.tags) if check and check.service_id and node_matches(ask, entry.node) else None
        for entry in service_entries(directory, name)
        for check in (None, *directory.checks_of(entry))
    )
    return await _checks_response(ask, found, about)


async def _checks_response(
    ask: ConsulRequest, found: Iterable[dict[str, Any] | None], about: tuple[Topic, ...]
) -> web.Response:
    wanted = parse(ask.param("filter"), CHECK)
    return await ask.respond_list(filter_items(wanted, found), *about)


async def node(ask: ConsulRequest) -> web.Response:
    """``GET /v1/health/node/{name}``: the checks of a node and of what is on it."""
    name = ask.call.parameters["name"]
    about = (*CHECK_TOPICS, topics.key(names.key(names.NODES, name)))
    await ask.wait(*about)
    directory = CatalogReader.for_request(ask)
    found = directory.node(name)
    if found is None:
        return ask.respond([], *about)
    return await _checks_response(ask, _node_checks(directory, found), about)


def _node_checks(directory: CatalogReader, node: NodeRecord) -> Iterator[dict[str, Any] | None]:
    yield from map(check_json, directory.checks_of_node(node))
    for entry in directory.node_entries(node.name):
        yield None
        if entry is not None:
            yield from (check_json(check, entry.tags) for check in directory.checks_of(entry))


async def state(ask: ConsulRequest) -> web.Response:
    """``GET /v1/health/state/{state}``: all checks that are so."""
    state = ask.call.parameters["state"]
    if state not in (ANY, *STATUSES):
        reject(f"Invalid state {state[:40]!r}: must be any, passing, warning or critical")
    await ask.wait(*CHECK_TOPICS)
    shown = (check_json(*one) if one and state in (ANY, one[0].status) else None for one in _all_checks(ask))
    return await _checks_response(ask, shown, CHECK_TOPICS)


def _all_checks(ask: ConsulRequest) -> Iterator[tuple[CheckRecord, list[str]] | None]:
    """Every check with the tags of its service, those of nodes first; ``None`` where the scan may pause."""
    directory = CatalogReader.for_request(ask)
    for node in directory.nodes():
        yield None
        if node_matches(ask, node):
            yield from ((check, []) for check in directory.checks_of_node(node))
    for entry in directory.all_entries():
        yield None
        if node_matches(ask, entry.node):
            yield from ((check, entry.tags) for check in directory.checks_of(entry))
