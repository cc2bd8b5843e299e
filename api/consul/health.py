"""``/v1/health``: services with their checks, the question that most of Consul's clients ask."""

from __future__ import annotations

from collections.abc import Iterable, Iterator
from typing import Any, Final

from aiohttp import web

from discovery.api.consul.backend.catalog_reader import (
    ABOUT_CHECKS,
    Directory,
    Entry,
    about_service,
    shown_check,
    shown_node,
    shown_service,
)
from discovery.api.consul.catalog import chosen, entries, node_chosen
from discovery.api.consul.protocol import names
from discovery.api.consul.protocol.filter import parse
from discovery.api.consul.protocol.filter_fields import CHECK, HEALTH
from discovery.api.consul.protocol.records import STATUSES, CheckRecord, NodeRecord
from discovery.api.consul.protocol.request import Ask, only, refuse
from discovery.registry import topics
from discovery.registry.topics import Topic

ANY: Final = "any"


async def service(ask: Ask) -> web.Response:
    """``GET /v1/health/service/{name}``; ``?passing`` only those whose every check passes."""
    name = ask.call.parameters["name"]
    about = about_service(ask, name)
    await ask.wait(*about)
    wanted, passing = parse(ask.text("filter"), HEALTH), ask.flag("passing")
    directory = Directory.of(ask)
    shown = (
        shown_instance(directory, entry)
        if chosen(ask, entry) and (not passing or directory.status_of(entry) == "passing")
        else None
        for entry in entries(directory, name)
    )
    return await ask.read_list(only(wanted, shown), *about)


def shown_instance(directory: Directory, entry: Entry) -> dict[str, Any]:
    """An instance with its node and the checks that count for it."""
    tags = entry.tags
    node = [shown_check(one) for one in directory.counting(entry) if not one.service_id]
    own = [shown_check(one, tags) for one in directory.counting(entry) if one.service_id]
    return {"Node": shown_node(entry.node), "Service": shown_service(entry), "Checks": [*node, *own]}


async def checks(ask: Ask) -> web.Response:
    """``GET /v1/health/checks/{name}``: the checks of a service."""
    name = ask.call.parameters["name"]
    about = about_service(ask, name)
    await ask.wait(*about)
    directory = Directory.of(ask)
    found = (
        shown_check(check, entry.tags) if check and check.service_id and node_chosen(ask, entry.node) else None
        for entry in entries(directory, name)
        for check in (None, *directory.checks_of(entry))
    )
    return await _answer(ask, found, about)


async def _answer(ask: Ask, found: Iterable[dict[str, Any] | None], about: tuple[Topic, ...]) -> web.Response:
    wanted = parse(ask.text("filter"), CHECK)
    return await ask.read_list(only(wanted, found), *about)


async def node(ask: Ask) -> web.Response:
    """``GET /v1/health/node/{name}``: the checks of a node and of what is on it."""
    name = ask.call.parameters["name"]
    about = (*ABOUT_CHECKS, topics.key(names.key(names.NODES, name)))
    await ask.wait(*about)
    directory = Directory.of(ask)
    found = directory.node(name)
    if found is None:
        return ask.read([], *about)
    return await _answer(ask, _of_node(directory, found), about)


def _of_node(directory: Directory, node: NodeRecord) -> Iterator[dict[str, Any] | None]:
    yield from map(shown_check, directory.checks_of_node(node))
    for entry in directory.of_node(node.name):
        yield None
        if entry is not None:
            yield from (shown_check(check, entry.tags) for check in directory.checks_of(entry))


async def state(ask: Ask) -> web.Response:
    """``GET /v1/health/state/{state}``: all checks that are so."""
    state = ask.call.parameters["state"]
    if state not in (ANY, *STATUSES):
        refuse(f"Invalid state {state[:40]!r}: must be any, passing, warning or critical")
    await ask.wait(*ABOUT_CHECKS)
    shown = (shown_check(*one) if one and state in (ANY, one[0].status) else None for one in _all(ask))
    return await _answer(ask, shown, ABOUT_CHECKS)


def _all(ask: Ask) -> Iterator[tuple[CheckRecord, list[str]] | None]:
    """Every check with the tags of its service, those of nodes first; ``None`` where the scan may pause."""
    directory = Directory.of(ask)
    for node in directory.nodes():
        yield None
        if node_chosen(ask, node):
            yield from ((check, []) for check in directory.checks_of_node(node))
    for entry in directory.all_entries():
        yield None
        if node_chosen(ask, entry.node):
            yield from ((check, entry.tags) for check in directory.checks_of(entry))
