"""``/v1/agent``: services and checks of the one agent that Consul's clients see, whichever of our nodes they ask."""

from __future__ import annotations

import hashlib
from collections.abc import Iterator
from typing import Any, Final

from aiohttp import web

from discovery.api.consul.backend.catalog_plan import CatalogPlan
from discovery.api.consul.backend.catalog_reader import (
    CHECK_TOPICS,
    SERVICE_TOPICS,
    CatalogReader,
    ServiceEntry,
    check_json,
    service_json,
    service_topics,
)
from discovery.api.consul.backend.catalog_writer import CatalogWriter
from discovery.api.consul.protocol import names, parsing
from discovery.api.consul.protocol.filter import parse
from discovery.api.consul.protocol.filter_fields import CHECK, SERVICE
from discovery.api.consul.protocol.records import MAINTENANCE, CheckRecord, Status, encode, worst
from discovery.api.consul.protocol.request import (
    DATACENTER,
    ConsulRequest,
    decode_object,
    local_address,
    reject,
    string_field,
)
from discovery.api.request.pagination import in_slices

OUTPUT_CHARS_MAX: Final = 4096  # Consul's own for the output of a check


def catalog_writer(ask: ConsulRequest) -> CatalogWriter:
    """Return a writer with the identity and permissions of the client."""
    return CatalogWriter(ask.call.registry, ask.call.actor, ask.call.access)


def client_address(ask: ConsulRequest) -> str:
    """The address of who asks, ours where that is loopback: a service that names no address runs there."""
    remote = ask.call.request.remote or ""
    return local_address(ask) if remote.startswith("127.") or remote in ("", "::1") else remote.removeprefix("::ffff:")


def _agent_entries(directory: CatalogReader) -> Iterator[ServiceEntry | None]:
    return (entry if entry and entry.record else None for entry in directory.node_entries(names.NODE))


def _agent_service_json(entry: ServiceEntry) -> dict[str, Any]:
    """Without the indexes, as agents show it: those move with its checks, too."""
    shown = {**service_json(entry), "Datacenter": DATACENTER}
    return {name: value for name, value in shown.items() if name not in ("CreateIndex", "ModifyIndex")}


# Services


async def services(ask: ConsulRequest) -> web.Response:
    """``GET /v1/agent/services``: by id."""
    await ask.wait(*SERVICE_TOPICS)
    wanted = parse(ask.param("filter"), SERVICE)
    directory = CatalogReader.for_request(ask)
    found = (
        (entry.id, one) if entry and wanted(one := _agent_service_json(entry)) else None
        for entry in _agent_entries(directory)
    )
    return await ask.respond_map(found, *SERVICE_TOPICS)


async def service(ask: ConsulRequest) -> web.Response:
    """``GET /v1/agent/service/{id}``; with ``?hash=``, the ``ContentHash`` that a client knows, once it is another."""
    about = service_topics(ask, _service_in_path(ask).name)
    await ask.wait(*about)

    def look() -> tuple[str, dict[str, Any]]:
        shown = _agent_service_json(_service_in_path(ask))
        return hashlib.blake2b(encode(shown), digest_size=8).hexdigest(), shown

    known, shown = await ask.wait_until_differs(ask.param("hash"), look, *about)
    response = ask.respond({**shown, "ContentHash": known}, *about)
    response.headers["X-Consul-ContentHash"] = known
    return response


def _service_in_path(ask: ConsulRequest) -> ServiceEntry:
    """The one in the path. Raises :class:`Refusal`."""
    directory, id = CatalogReader.for_request(ask), ask.call.parameters["id"]
    record = directory.find(names.NODE, id)
    entry = None if record is None else directory.entry(record)
    return entry or reject(_unknown_service(id), 404)


async def register_service(ask: ConsulRequest) -> web.Response:
    """``PUT /v1/agent/service/register``; ``?replace-existing-checks``: those that it does not name go."""
    alone = ask.flag("replace-existing-checks")
    form = parsing.service(names.NODE, await ask.body(), client_address(ask))
    await catalog_writer(ask).request(lambda book: book.put_service(form, replace_checks=alone))
    return ask.respond_empty()


def _unknown_service(id: str) -> str:
    return f'Unknown service ID "{id}". Ensure that the service ID is passed, not the service name.'


async def deregister_service(ask: ConsulRequest) -> web.Response:
    """``PUT /v1/agent/service/deregister/{id}``."""
    id = ask.call.parameters["id"]

    def operation(book: CatalogPlan) -> None:
        book.remove_service(book.service(names.NODE, id) or reject(_unknown_service(id), 404))

    await catalog_writer(ask).request(operation)
    return ask.respond_empty()


async def service_maintenance(ask: ConsulRequest) -> web.Response:
    """``PUT /v1/agent/service/maintenance/{id}?enable=true&reason=``: out of DNS for as long as it lasts."""
    id = ask.call.parameters["id"]
    if not ask.has("enable"):
        reject("Missing value for enable")
    enable, reason = ask.flag("enable"), ask.param("reason")

    def operation(book: CatalogPlan) -> None:
        record = book.service(names.NODE, id) or reject(_unknown_service(id), 404)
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

    await catalog_writer(ask).request(operation)
    return ask.respond_empty()


async def maintenance(ask: ConsulRequest) -> web.Response:
    """``PUT /v1/agent/maintenance``: refused, as the agent is the cluster."""
    reject("Maintenance of the agent is not supported: it is the whole cluster. Use agent/service/maintenance/ID")


# Checks


async def checks(ask: ConsulRequest) -> web.Response:
    """``GET /v1/agent/checks``: by id."""
    await ask.wait(*CHECK_TOPICS)
    wanted = parse(ask.param("filter"), CHECK)
    shown = ((one["CheckID"], one) if one and wanted(one) else None for one in _checks(CatalogReader.for_request(ask)))
    return await ask.respond_map(shown, *CHECK_TOPICS)


def _checks(directory: CatalogReader) -> Iterator[dict[str, Any] | None]:
    yield from map(check_json, directory.checks_of_node(directory.agent())[1:])
    for entry in _agent_entries(directory):
        yield None
        if entry is not None:
            yield from (check_json(check, entry.tags) for check in directory.checks_of(entry))


async def register_check(ask: ConsulRequest) -> web.Response:
    """``PUT /v1/agent/check/register``."""
    fields = await ask.body()
    id = fields.get("serviceid")

    def operation(book: CatalogPlan) -> None:
        record = book.service(names.NODE, id) if isinstance(id, str) and id else None
        if id and record is None:
            reject(f'ServiceID "{id}" does not exist', 404)
        book.put_check(parsing.check(names.NODE, fields, record))

    await catalog_writer(ask).request(operation)
    return ask.respond_empty()


def _unknown_check(id: str) -> str:
    return f'Unknown check ID "{id}". Ensure that the check ID is passed, not the check name.'


async def deregister_check(ask: ConsulRequest) -> web.Response:
    """``PUT /v1/agent/check/deregister/{id}``."""
    id = ask.call.parameters["id"]

    def operation(book: CatalogPlan) -> None:
        book.remove_check(book.check(names.NODE, id) or reject(_unknown_check(id), 404))

    await catalog_writer(ask).request(operation)
    return ask.respond_empty()


async def _report(ask: ConsulRequest, status: Status, output: str) -> web.Response:
    """The same again only renews: no index moves."""
    id = ask.call.parameters["id"]

    def operation(book: CatalogPlan) -> None:
        check = book.check(names.NODE, id) or reject(_unknown_check(id), 404)
        book.report(check, status, output[:OUTPUT_CHARS_MAX])

    await catalog_writer(ask).heartbeat(operation)
    return ask.respond_empty()


async def pass_check(ask: ConsulRequest) -> web.Response:
    """``PUT /v1/agent/check/pass/{id}?note=``."""
    return await _report(ask, "passing", ask.param("note"))


async def warn_check(ask: ConsulRequest) -> web.Response:
    """``PUT /v1/agent/check/warn/{id}?note=``."""
    return await _report(ask, "warning", ask.param("note"))


async def fail_check(ask: ConsulRequest) -> web.Response:
    """``PUT /v1/agent/check/fail/{id}?note=``."""
    return await _report(ask, "critical", ask.param("note"))


async def update_check(ask: ConsulRequest) -> web.Response:
    """``PUT /v1/agent/check/update/{id}`` ``{"Status", "Output"}``."""
    fields = decode_object(await ask.raw_body())
    output = fields.get("output") or ""
    if not isinstance(output, str):
        reject("Request decode failed: Output must be a string")
    return await _report(ask, parsing.status(string_field(fields, "Status")), output)


# Health of the agent's services, for load balancers: the status code says it

_HTTP_STATUS: Final = {"passing": 200, "warning": 429, "critical": 503}


async def health_by_id(ask: ConsulRequest) -> web.Response:
    """``GET /v1/agent/health/service/id/{id}``."""
    await ask.admit()
    directory = CatalogReader.for_request(ask)
    record = directory.find(names.NODE, ask.call.parameters["id"])
    entry = None if record is None else directory.entry(record)
    if entry is None:
        reject(f"ServiceId {ask.call.parameters['id']} not found", 404)
    return _health_response(ask, directory, entry, directory.status_of(entry))


def _health_response(ask: ConsulRequest, directory: CatalogReader, entry: ServiceEntry, status: Status) -> web.Response:
    tags = entry.tags
    shown = {
        "AggregatedStatus": status,
        "Service": service_json(entry),
        "Checks": [check_json(one, tags) for one in directory.checks_of(entry)],
    }
    return ask.respond(shown, *service_topics(ask, entry.name), status=_HTTP_STATUS[status])


async def health_by_name(ask: ConsulRequest) -> web.Response:
    """``GET /v1/agent/health/service/name/{name}``: the worst of all."""
    await ask.admit()
    directory = CatalogReader.for_request(ask)
    name = ask.call.parameters["name"]
    index = ask.index(*service_topics(ask, name))
    shown: list[dict[str, Any]] = [
        {"AggregatedStatus": directory.status_of(entry), "Service": service_json(entry),
         "Checks": [check_json(one, entry.tags) for one in directory.checks_of(entry)]}
        async for entry in in_slices(directory.entries(name)) if entry.node.name == names.NODE
    ]  # fmt: skip
    status = _HTTP_STATUS[worst([one["AggregatedStatus"] for one in shown])] if shown else 404
    return ask.respond(shown, status=status, index=index)
