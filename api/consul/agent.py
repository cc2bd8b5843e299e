"""``/v1/agent``: services and checks of the one agent that Consul's clients see, whichever of our nodes they ask."""

from __future__ import annotations

import hashlib
from collections.abc import Iterator
from typing import Any, Final

from aiohttp import web

from discovery.api.consul.backend.catalog_plan import Book
from discovery.api.consul.backend.catalog_reader import (
    ABOUT_CHECKS,
    ABOUT_SERVICES,
    Directory,
    Entry,
    about_service,
    shown_check,
    shown_service,
)
from discovery.api.consul.backend.catalog_writer import Writer
from discovery.api.consul.protocol import names, parsing
from discovery.api.consul.protocol.filter import parse
from discovery.api.consul.protocol.filter_fields import CHECK, SERVICE
from discovery.api.consul.protocol.records import MAINTENANCE, CheckRecord, Status, encode, worst
from discovery.api.consul.protocol.request import DATACENTER, Ask, fields_of, own_address, refuse, text_of
from discovery.api.request.pagination import in_slices

OUTPUT_CHARS_MAX: Final = 4096  # Consul's own for the output of a check


def writer(ask: Ask) -> Writer:
    """Return a writer with the identity and permissions of the client."""
    return Writer(ask.call.registry, ask.call.actor, ask.call.access)


def requester(ask: Ask) -> str:
    """The address of who asks, ours where that is loopback: a service that names no address runs there."""
    remote = ask.call.request.remote or ""
    return own_address(ask) if remote.startswith("127.") or remote in ("", "::1") else remote.removeprefix("::ffff:")


def _own(directory: Directory) -> Iterator[Entry | None]:
    return (entry if entry and entry.record else None for entry in directory.of_node(names.NODE))


def _shown(entry: Entry) -> dict[str, Any]:
    """Without the indexes, as agents show it: those move with its checks, too."""
    shown = {**shown_service(entry), "Datacenter": DATACENTER}
    return {name: value for name, value in shown.items() if name not in ("CreateIndex", "ModifyIndex")}


# Services


async def services(ask: Ask) -> web.Response:
    """``GET /v1/agent/services``: by id."""
    await ask.wait(*ABOUT_SERVICES)
    wanted = parse(ask.text("filter"), SERVICE)
    directory = Directory.of(ask)
    found = ((entry.id, one) if entry and wanted(one := _shown(entry)) else None for entry in _own(directory))
    return await ask.read_map(found, *ABOUT_SERVICES)


async def service(ask: Ask) -> web.Response:
    """``GET /v1/agent/service/{id}``; with ``?hash=``, the ``ContentHash`` that a client knows, once it is another."""
    about = about_service(ask, _service(ask).name)
    await ask.wait(*about)

    def look() -> tuple[str, dict[str, Any]]:
        shown = _shown(_service(ask))
        return hashlib.blake2b(encode(shown), digest_size=8).hexdigest(), shown

    known, shown = await ask.other_than(ask.text("hash"), look, *about)
    response = ask.read({**shown, "ContentHash": known}, *about)
    response.headers["X-Consul-ContentHash"] = known
    return response


def _service(ask: Ask) -> Entry:
    """The one in the path. Raises :class:`Refusal`."""
    directory, id = Directory.of(ask), ask.call.parameters["id"]
    record = directory.find(names.NODE, id)
    entry = None if record is None else directory.entry(record)
    return entry or refuse(_unknown_service(id), 404)


async def register_service(ask: Ask) -> web.Response:
    """``PUT /v1/agent/service/register``; ``?replace-existing-checks``: those that it does not name go."""
    alone = ask.flag("replace-existing-checks")
    form = parsing.service(names.NODE, await ask.body(), requester(ask))
    await writer(ask).request(lambda book: book.put_service(form, replace_checks=alone))
    return ask.done()


def _unknown_service(id: str) -> str:
    return f'Unknown service ID "{id}". Ensure that the service ID is passed, not the service name.'


async def deregister_service(ask: Ask) -> web.Response:
    """``PUT /v1/agent/service/deregister/{id}``."""
    id = ask.call.parameters["id"]

    def operation(book: Book) -> None:
        book.remove_service(book.service(names.NODE, id) or refuse(_unknown_service(id), 404))

    await writer(ask).request(operation)
    return ask.done()


async def service_maintenance(ask: Ask) -> web.Response:
    """``PUT /v1/agent/service/maintenance/{id}?enable=true&reason=``: out of DNS for as long as it lasts."""
    id = ask.call.parameters["id"]
    if not ask.given("enable"):
        refuse("Missing value for enable")
    enable, reason = ask.flag("enable"), ask.text("reason")

    def operation(book: Book) -> None:
        record = book.service(names.NODE, id) or refuse(_unknown_service(id), 404)
        book.authorize_service(record)
        check = CheckRecord(
            names.NODE, f"_service_maintenance:{id}", record.label, names.instance_id(names.NODE, id),
            "Service Maintenance Mode", "critical", notes=reason or "Maintenance mode is enabled for this service, "
            "but no reason was provided. This is a default message.", service_id=id, service_name=record.name,
            kind=MAINTENANCE,
        )  # fmt: skip
        if enable:
            book.put_check(check)
        else:
            book.remove_check(check)

    await writer(ask).request(operation)
    return ask.done()


async def maintenance(ask: Ask) -> web.Response:
    """``PUT /v1/agent/maintenance``: refused, as the agent is the cluster."""
    refuse("Maintenance of the agent is not supported: it is the whole cluster. Use agent/service/maintenance/ID")


# Checks


async def checks(ask: Ask) -> web.Response:
    """``GET /v1/agent/checks``: by id."""
    await ask.wait(*ABOUT_CHECKS)
    wanted = parse(ask.text("filter"), CHECK)
    shown = ((one["CheckID"], one) if one and wanted(one) else None for one in _checks(Directory.of(ask)))
    return await ask.read_map(shown, *ABOUT_CHECKS)


def _checks(directory: Directory) -> Iterator[dict[str, Any] | None]:
    yield from map(shown_check, directory.checks_of_node(directory.agent())[1:])
    for entry in _own(directory):
        yield None
        if entry is not None:
            yield from (shown_check(check, entry.tags) for check in directory.checks_of(entry))


async def register_check(ask: Ask) -> web.Response:
    """``PUT /v1/agent/check/register``."""
    fields = await ask.body()
    id = fields.get("serviceid")

    def operation(book: Book) -> None:
        record = book.service(names.NODE, id) if isinstance(id, str) and id else None
        if id and record is None:
            refuse(f'ServiceID "{id}" does not exist', 404)
        book.put_check(parsing.check(names.NODE, fields, record))

    await writer(ask).request(operation)
    return ask.done()


def _unknown_check(id: str) -> str:
    return f'Unknown check ID "{id}". Ensure that the check ID is passed, not the check name.'


async def deregister_check(ask: Ask) -> web.Response:
    """``PUT /v1/agent/check/deregister/{id}``."""
    id = ask.call.parameters["id"]

    def operation(book: Book) -> None:
        book.remove_check(book.check(names.NODE, id) or refuse(_unknown_check(id), 404))

    await writer(ask).request(operation)
    return ask.done()


async def _report(ask: Ask, status: Status, output: str) -> web.Response:
    """The same again only renews: no index moves."""
    id = ask.call.parameters["id"]

    def operation(book: Book) -> None:
        check = book.check(names.NODE, id) or refuse(_unknown_check(id), 404)
        book.report(check, status, output[:OUTPUT_CHARS_MAX])

    await writer(ask).heartbeat(operation)
    return ask.done()


async def pass_check(ask: Ask) -> web.Response:
    """``PUT /v1/agent/check/pass/{id}?note=``."""
    return await _report(ask, "passing", ask.text("note"))


async def warn_check(ask: Ask) -> web.Response:
    """``PUT /v1/agent/check/warn/{id}?note=``."""
    return await _report(ask, "warning", ask.text("note"))


async def fail_check(ask: Ask) -> web.Response:
    """``PUT /v1/agent/check/fail/{id}?note=``."""
    return await _report(ask, "critical", ask.text("note"))


async def update_check(ask: Ask) -> web.Response:
    """``PUT /v1/agent/check/update/{id}`` ``{"Status", "Output"}``."""
    fields = fields_of(await ask.raw_body())
    output = fields.get("output") or ""
    if not isinstance(output, str):
        refuse("Request decode failed: Output must be a string")
    return await _report(ask, parsing.status(text_of(fields, "Status")), output)


# Health of the agent's services, for load balancers: the status code says it

_CODES: Final = {"passing": 200, "warning": 429, "critical": 503}


async def health_by_id(ask: Ask) -> web.Response:
    """``GET /v1/agent/health/service/id/{id}``."""
    await ask.admit()
    directory = Directory.of(ask)
    record = directory.find(names.NODE, ask.call.parameters["id"])
    entry = None if record is None else directory.entry(record)
    if entry is None:
        refuse(f"ServiceId {ask.call.parameters['id']} not found", 404)
    return _health(ask, directory, entry, directory.status_of(entry))


def _health(ask: Ask, directory: Directory, entry: Entry, status: Status) -> web.Response:
    tags = entry.tags
    shown = {
        "AggregatedStatus": status,
        "Service": shown_service(entry),
        "Checks": [shown_check(one, tags) for one in directory.checks_of(entry)],
    }
    return ask.read(shown, *about_service(ask, entry.name), status=_CODES[status])


async def health_by_name(ask: Ask) -> web.Response:
    """``GET /v1/agent/health/service/name/{name}``: the worst of all."""
    await ask.admit()
    directory = Directory.of(ask)
    name = ask.call.parameters["name"]
    index = ask.index(*about_service(ask, name))
    shown: list[dict[str, Any]] = [
        {"AggregatedStatus": directory.status_of(entry), "Service": shown_service(entry),
         "Checks": [shown_check(one, entry.tags) for one in directory.checks_of(entry)]}
        async for entry in in_slices(directory.entries(name)) if entry.node.name == names.NODE
    ]  # fmt: skip
    status = _CODES[worst([one["AggregatedStatus"] for one in shown])] if shown else 404
    return ask.read(shown, status=status, index=index)
