"""Handlers for ``/v1/agent``.

Consul clients see the whole cluster as one agent, the virtual node :data:`names.CLUSTER_NODE`, whichever member they
connect to. The generators here yield ``None`` where a long scan may pause; responses omit those items.
"""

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

OUTPUT_CHARS_MAX: Final = 4096  # same limit as Consul


def catalog_writer(request: ConsulRequest) -> CatalogWriter:
    """Return a writer with the identity and permissions of the client."""
    return CatalogWriter(request.call.registry, request.call.actor, request.call.access)


def client_address(request: ConsulRequest) -> str:
    """Return the default address of a service: the client's address, or this node's if the client is on loopback."""
    remote = request.call.request.remote or ""
    if remote.startswith("127.") or remote in ("", "::1"):
        return local_address(request)
    return remote.removeprefix("::ffff:")


def _agent_entries(reader: CatalogReader) -> Iterator[ServiceEntry | None]:
    return (entry if entry and entry.record else None for entry in reader.node_entries(names.CLUSTER_NODE))


def _agent_service_json(entry: ServiceEntry) -> dict[str, Any]:
    """Format a service as a Consul agent does. The indexes are omitted because they also change with its checks."""
    fields = {**service_json(entry), "Datacenter": DATACENTER}
    return {name: value for name, value in fields.items() if name not in ("CreateIndex", "ModifyIndex")}


# Services


async def services(request: ConsulRequest) -> web.Response:
    """Handle ``GET /v1/agent/services``: the agent's services by ID."""
    await request.wait(*SERVICE_TOPICS)
    predicate = parse(request.param("filter"), SERVICE)
    reader = CatalogReader.for_request(request)
    items = (
        (entry.id, fields) if entry and predicate(fields := _agent_service_json(entry)) else None
        for entry in _agent_entries(reader)
    )
    return await request.respond_map(items, *SERVICE_TOPICS)


async def service(request: ConsulRequest) -> web.Response:
    """Handle ``GET /v1/agent/service/{id}``. With ``?hash=``, block until the ``ContentHash`` differs from it."""
    watched = service_topics(request, _service_in_path(request).name)
    await request.wait(*watched)

    def read() -> tuple[str, dict[str, Any]]:
        fields = _agent_service_json(_service_in_path(request))
        return hashlib.blake2b(encode(fields), digest_size=8).hexdigest(), fields

    content_hash, fields = await request.wait_until_differs(request.param("hash"), read, *watched)
    response = request.respond({**fields, "ContentHash": content_hash}, *watched)
    response.headers["X-Consul-ContentHash"] = content_hash
    return response


def _service_in_path(request: ConsulRequest) -> ServiceEntry:
    """Return the service whose ID is in the path, or reject the request with 404."""
    reader, id = CatalogReader.for_request(request), request.call.parameters["id"]
    record = reader.find(names.CLUSTER_NODE, id)
    entry = None if record is None else reader.entry(record)
    return entry or reject(_unknown_service(id), 404)


async def register_service(request: ConsulRequest) -> web.Response:
    """Handle ``PUT /v1/agent/service/register``. ``?replace-existing-checks`` removes checks that are not listed."""
    replace_checks = request.flag("replace-existing-checks")
    registration = parsing.service(names.CLUSTER_NODE, await request.body(), client_address(request))
    await catalog_writer(request).request(
        lambda catalog: catalog.put_service(registration, replace_checks=replace_checks)
    )
    return request.respond_empty()


def _unknown_service(id: str) -> str:
    return f'Unknown service ID "{id}". Ensure that the service ID is passed, not the service name.'


async def deregister_service(request: ConsulRequest) -> web.Response:
    """Handle ``PUT /v1/agent/service/deregister/{id}``."""
    id = request.call.parameters["id"]

    def operation(catalog: CatalogPlan) -> None:
        catalog.remove_service(catalog.service(names.CLUSTER_NODE, id) or reject(_unknown_service(id), 404))

    await catalog_writer(request).request(operation)
    return request.respond_empty()


async def service_maintenance(request: ConsulRequest) -> web.Response:
    """Handle ``PUT /v1/agent/service/maintenance/{id}?enable=&reason=``. Maintenance removes a service from DNS."""
    id = request.call.parameters["id"]
    if not request.has("enable"):
        reject("Missing value for enable")
    enable, reason = request.flag("enable"), request.param("reason")

    def operation(catalog: CatalogPlan) -> None:
        record = catalog.service(names.CLUSTER_NODE, id) or reject(_unknown_service(id), 404)
        catalog.authorize_service(record)
        check = CheckRecord(
            names.CLUSTER_NODE, f"_service_maintenance:{id}", record.label, names.instance_id(names.CLUSTER_NODE, id),
            "Service Maintenance Mode", "critical", notes=reason or "Maintenance mode is enabled for this service, "
            "but no reason was provided. This is a default message.", service_id=id, service_name=record.name,
            kind=MAINTENANCE,
        )  # fmt: skip
        if enable:
            catalog.put_check(check)
        else:
            catalog.remove_check(check)

    await catalog_writer(request).request(operation)
    return request.respond_empty()


async def maintenance(request: ConsulRequest) -> web.Response:
    """Reject ``PUT /v1/agent/maintenance``, because the agent represents the whole cluster."""
    reject(
        "Agent maintenance is not supported, because the agent represents the whole cluster: "
        "use /v1/agent/service/maintenance/ID for each service"
    )


# Checks


async def checks(request: ConsulRequest) -> web.Response:
    """Handle ``GET /v1/agent/checks``: the agent's checks by ID."""
    await request.wait(*CHECK_TOPICS)
    predicate = parse(request.param("filter"), CHECK)
    items = (
        (check["CheckID"], check) if check and predicate(check) else None
        for check in _checks(CatalogReader.for_request(request))
    )
    return await request.respond_map(items, *CHECK_TOPICS)


def _checks(reader: CatalogReader) -> Iterator[dict[str, Any] | None]:
    yield from map(check_json, reader.checks_of_node(reader.agent())[1:])  # without serfHealth
    for entry in _agent_entries(reader):
        yield None
        if entry is not None:
            yield from (check_json(check, entry.tags) for check in reader.checks_of(entry))


async def register_check(request: ConsulRequest) -> web.Response:
    """Handle ``PUT /v1/agent/check/register``."""
    fields = await request.body()
    id = fields.get("serviceid")

    def operation(catalog: CatalogPlan) -> None:
        record = catalog.service(names.CLUSTER_NODE, id) if isinstance(id, str) and id else None
        if id and record is None:
            reject(f'ServiceID "{id}" does not exist', 404)
        catalog.put_check(parsing.check(names.CLUSTER_NODE, fields, record))

    await catalog_writer(request).request(operation)
    return request.respond_empty()


def _unknown_check(id: str) -> str:
    return f'Unknown check ID "{id}". Ensure that the check ID is passed, not the check name.'


async def deregister_check(request: ConsulRequest) -> web.Response:
    """Handle ``PUT /v1/agent/check/deregister/{id}``."""
    id = request.call.parameters["id"]

    def operation(catalog: CatalogPlan) -> None:
        catalog.remove_check(catalog.check(names.CLUSTER_NODE, id) or reject(_unknown_check(id), 404))

    await catalog_writer(request).request(operation)
    return request.respond_empty()


async def _report(request: ConsulRequest, status: Status, output: str) -> web.Response:
    """Record the result of a TTL check. Repeating the same result only renews the TTL and changes no index."""
    id = request.call.parameters["id"]

    def operation(catalog: CatalogPlan) -> None:
        check = catalog.check(names.CLUSTER_NODE, id) or reject(_unknown_check(id), 404)
        catalog.report(check, status, output[:OUTPUT_CHARS_MAX])

    await catalog_writer(request).heartbeat(operation)
    return request.respond_empty()


async def pass_check(request: ConsulRequest) -> web.Response:
    """Handle ``PUT /v1/agent/check/pass/{id}?note=``."""
    return await _report(request, "passing", request.param("note"))


async def warn_check(request: ConsulRequest) -> web.Response:
    """Handle ``PUT /v1/agent/check/warn/{id}?note=``."""
    return await _report(request, "warning", request.param("note"))


async def fail_check(request: ConsulRequest) -> web.Response:
    """Handle ``PUT /v1/agent/check/fail/{id}?note=``."""
    return await _report(request, "critical", request.param("note"))


async def update_check(request: ConsulRequest) -> web.Response:
    """Handle ``PUT /v1/agent/check/update/{id}`` with the body ``{"Status", "Output"}``."""
    fields = decode_object(await request.raw_body())
    output = fields.get("output") or ""
    if not isinstance(output, str):
        reject("Request decode failed: Output must be a string")
    return await _report(request, parsing.status(string_field(fields, "Status")), output)


# Service health for load balancers, reported in the HTTP status

_HTTP_STATUS: Final = {"passing": 200, "warning": 429, "critical": 503}


async def health_by_id(request: ConsulRequest) -> web.Response:
    """Handle ``GET /v1/agent/health/service/id/{id}``."""
    await request.admit()
    reader = CatalogReader.for_request(request)
    record = reader.find(names.CLUSTER_NODE, request.call.parameters["id"])
    entry = None if record is None else reader.entry(record)
    if entry is None:
        reject(f"ServiceId {request.call.parameters['id']} not found", 404)
    return _health_response(request, reader, entry, reader.status_of(entry))


def _health_response(
    request: ConsulRequest, reader: CatalogReader, entry: ServiceEntry, status: Status
) -> web.Response:
    tags = entry.tags
    body = {
        "AggregatedStatus": status,
        "Service": service_json(entry),
        "Checks": [check_json(check, tags) for check in reader.checks_of(entry)],
    }
    return request.respond(body, *service_topics(request, entry.name), status=_HTTP_STATUS[status])


async def health_by_name(request: ConsulRequest) -> web.Response:
    """Handle ``GET /v1/agent/health/service/name/{name}``. The HTTP status is that of the worst instance."""
    await request.admit()
    reader = CatalogReader.for_request(request)
    name = request.call.parameters["name"]
    index = request.index(*service_topics(request, name))
    items: list[dict[str, Any]] = [
        {"AggregatedStatus": reader.status_of(entry), "Service": service_json(entry),
         "Checks": [check_json(check, entry.tags) for check in reader.checks_of(entry)]}
        async for entry in in_slices(reader.entries(name)) if entry.node.name == names.CLUSTER_NODE
    ]  # fmt: skip
    status = _HTTP_STATUS[worst([item["AggregatedStatus"] for item in items])] if items else 404
    return request.respond(items, status=status, index=index)
