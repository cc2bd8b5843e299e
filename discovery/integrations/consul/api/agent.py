"""Handlers for ``/v1/agent``.

Requests act on the agent that took them; see :mod:`discovery.cluster.catalog.scope`. The generators here yield ``None``
where a long scan may pause; responses omit those items.
"""

import contextlib
import hashlib
from collections.abc import Iterator
from typing import Any, Final, NoReturn

from aiohttp import web
from msgspec.structs import replace

from discovery.api.consul_wire.request import ConsulRequest, decode_object
from discovery.api.http.problem import TEXT
from discovery.api.request import loopback
from discovery.api.request.fence import OUTDATED_STATUS, Fence
from discovery.api.request.pagination import in_slices
from discovery.base.command import Register
from discovery.base.errors import PreconditionFailed
from discovery.base.model import Instance, Mirror
from discovery.base.reserved_keys import catalog_names
from discovery.base.reserved_keys.agents import LIVENESS_CHECK
from discovery.base.reserved_keys.catalog_records import (
    MAINTENANCE,
    CheckRecord,
    NodeRecord,
    ServiceRecord,
    Status,
    encode,
    key_of,
    maintenance_check,
)
from discovery.base.reserved_keys.mirrored import NODE_MAINTENANCE, SERVICE_MAINTENANCE
from discovery.base.traffic.health import worst
from discovery.base.validation import instance_rules
from discovery.cluster.catalog import check_definition, check_plan, parsing, service_plan, takeover
from discovery.cluster.catalog.fields import CHECK_BODY, CHECK_UPDATE_BODY, SERVICE_BODY, reject, string_field
from discovery.cluster.catalog.index import ALL_CHECKS, ALL_SERVICES, CatalogIndex
from discovery.cluster.catalog.ownership import Action, IdKind
from discovery.cluster.catalog.plan import BatchPlan
from discovery.cluster.catalog.planner import CatalogPlan
from discovery.cluster.catalog.reader import CatalogReader, ServiceEntry, stored_label
from discovery.cluster.lease.ids import new_lease_id
from discovery.integrations.consul.api import replaced_clients
from discovery.integrations.consul.api.catalog_access import (
    mirror_refusal,
    reader_for,
    scope_for,
    service_topics,
    writer_for,
)
from discovery.integrations.consul.protocol.filter import parse
from discovery.integrations.consul.protocol.filter_fields import CHECK, SERVICE
from discovery.integrations.consul.protocol.formats import check_json, service_json

_CATALOG_FIELDS: Final = frozenset({"CreateIndex", "ModifyIndex", "Proxy", "Connect"})
OUTPUT_CHARS_MAX: Final = 4096  # same limit as Consul
_REPORTED: Final[dict[str, Status]] = {"pass": "passing", "warn": "warning", "fail": "critical"}


def _agent_entries(request: ConsulRequest) -> Iterator[ServiceEntry | None]:
    """Yield the services of the agent, after those with cluster-wide IDs that it lists."""
    reader, scope = reader_for(request), scope_for(request)
    for location in CatalogIndex.of(request.call.registry.waiting).cluster_wide():
        yield None
        entry = reader.entry_at(*location)
        if entry is None or entry.record is None or entry.node.name != catalog_names.CLUSTER_NODE:
            continue
        is_hidden = reader.find(scope.node, entry.id) is not None
        if not is_hidden and scope.lists(BatchPlan(request.call.store), entry.record, entry.instance.spec):
            yield entry
    for entry in reader.node_entries(scope.node):
        yield entry if entry is not None and entry.record is not None else None


def _agent_service_json(entry: ServiceEntry, datacenter: str) -> dict[str, Any]:
    """Format a service as a Consul agent does. The indexes are omitted because they also change with its checks."""
    fields = {**service_json(entry), "Datacenter": datacenter}
    return {name: value for name, value in fields.items() if name not in _CATALOG_FIELDS}


def _admitted(request: ConsulRequest, check: CheckRecord) -> CheckRecord:
    """Assign an active check to the caller's agent. Raises ConsulError if the client may not use its target."""
    call = request.call
    caller = scope_for(request).caller
    return check_definition.admit(check, caller, call.app.allowed, own_agent=call.app.agent.name)


# Lookups by ID


def _service(request: ConsulRequest, catalog: CatalogPlan, id: str, action: Action) -> ServiceRecord:
    record = catalog.service(scope_for(request).find_service(catalog.plan, id, action), id)
    return record or _reject_unknown(request, "service", id)


def _check(request: ConsulRequest, catalog: CatalogPlan, id: str, action: Action) -> CheckRecord:
    check = catalog.check(scope_for(request).find_check(catalog.plan, id, action), id)
    return check or _reject_unknown(request, "check", id)


def _reject_unknown(request: ConsulRequest, kind: IdKind, id: str) -> NoReturn:
    """Reject an unknown ID with 404. If another node has it and the client may read that entry, name the node."""
    text = f'Unknown {kind} ID "{id}". Ensure that the {kind} ID is passed, not the {kind} name.'
    reader = reader_for(request)
    find = reader.find if kind == "service" else reader.check
    others = scope_for(request).other_nodes(BatchPlan(request.call.store), kind, id)
    others.sort(key=lambda node: node != request.call.caller.agent)
    node = next((node for node in others if find(node, id)), None)
    if node == catalog_names.CLUSTER_NODE:
        text += f" Another host registered this ID on node {node}; register it at this agent too."
    elif node == request.call.caller.agent:
        text += f" This client's entry was removed, and the one on agent {node} belongs to another host."
    elif node is not None:
        text += f" Agent {node} has this ID; send the request there, or register it at this agent too."
    elif refusal := mirror_refusal(request, request.call.caller.agent, kind, id):
        text += f" {refusal}."
    reject(text, 404)


# Services


async def services(request: ConsulRequest) -> web.Response:
    """Handle ``GET /v1/agent/services``: the agent's services by ID."""
    await request.wait(ALL_SERVICES)
    index = request.index(ALL_SERVICES)
    predicate = parse(request.param("filter"), SERVICE)
    entries = _agent_entries(request)
    found = (_agent_service_json(entry, request.datacenter) if entry else None for entry in entries)
    items = ((fields["ID"], fields) if fields and predicate(fields) else None for fields in found)
    return await request.respond_map(items, index=index)


async def service(request: ConsulRequest) -> web.Response:
    """Handle ``GET /v1/agent/service/{id}``. With ``?hash=``, block until the ``ContentHash`` differs from it."""
    watched = service_topics(request, _service_in_path(request).name)
    await request.wait(*watched)

    def read() -> tuple[str, dict[str, Any]]:
        fields = _agent_service_json(_service_in_path(request), request.datacenter)
        return hashlib.blake2b(encode(fields), digest_size=8).hexdigest(), fields

    content_hash, fields = await request.wait_until_differs(request.param("hash"), read, *watched)
    response = request.respond({**fields, "ContentHash": content_hash}, *watched)
    response.headers["X-Consul-ContentHash"] = content_hash
    return response


def _service_in_path(request: ConsulRequest) -> ServiceEntry:
    """Return the service whose ID is in the path, or reject the request with 404."""
    reader, id = reader_for(request), request.call.parameters["id"]
    record = reader.find(scope_for(request).find_service(BatchPlan(request.call.store), id), id)
    entry = None if record is None else reader.entry(record)
    return entry or _reject_unknown(request, "service", id)


async def register_service(request: ConsulRequest) -> web.StreamResponse:
    """Handle ``PUT /v1/agent/service/register``. ``?replace-existing-checks`` removes checks that are not listed."""
    replace_checks = request.flag("replace-existing-checks")
    fields = await request.body(known=SERVICE_BODY)
    parsed = parsing.service(scope_for(request).node, fields, datacenter=request.datacenter)
    checks = tuple(_admitted(request, check) for check in parsed.checks)
    registration = replace(parsed, checks=checks, sender=replaced_clients.sender_of(request))
    await writer_for(request).register(
        lambda catalog: scope_for(request).register(catalog, registration, replace_checks=replace_checks),
        request.call.app.group_commit,
    )
    if note := loopback.headers(request.call, [registration.address]):
        return request.call.responses.build(200, b"", TEXT, note)
    return request.respond_empty()


async def deregister_service(request: ConsulRequest) -> web.StreamResponse:
    """Handle ``PUT /v1/agent/service/deregister/{id}``. ``?mirror=KIND/NAME`` hands the instance to that sync."""
    id = request.call.parameters["id"]
    if request.has("mirror"):
        return await _hand_over(request, id, request.param("mirror"))

    def operation(catalog: CatalogPlan) -> None:
        scope = scope_for(request)
        if scope.may_remove(record := _service(request, catalog, id, "disrupt")):
            replaced_clients.require_holder(request, catalog, record)
            scope.deregister(catalog, record)

    return await replaced_clients.respond(request, writer_for(request).request(operation), is_stop=True)


async def _hand_over(request: ConsulRequest, id: str, sync: str) -> web.StreamResponse:
    """Replace a service with a mirrored instance. A batch cannot give that a lease, so a second command does."""
    call, writer = request.call, writer_for(request)
    if errors := instance_rules.mirror(Mirror(sync)):
        reject(f"Invalid mirror: {errors[0].rule}")
    spec: Instance | None = None

    def operation(catalog: CatalogPlan) -> None:
        nonlocal spec
        record = _service(request, catalog, id, "disrupt")
        name = call.caller.agent if record.node == catalog_names.CLUSTER_NODE else record.node
        node = catalog.node(name) or NodeRecord(name, call.caller.agent_address)
        spec = service_plan.hand_over(catalog, record, node, sync)

    await writer.request(operation)
    if spec is not None:
        leased = Register(spec, True, takeover.HANDOVER_MS, True, 0, 0, new_lease_id(), if_revision=writer.revision)
        with contextlib.suppress(PreconditionFailed):  # the sync has adopted it already
            await call.registry.write(leased, actor=call.actor)
    return request.respond_empty()


# Maintenance


def _maintenance_request(request: ConsulRequest, subject: str) -> tuple[bool, str]:
    """Return whether maintenance starts, and the reason."""
    if not request.has("enable"):
        reject("Missing value for enable")
    default = f"Maintenance mode is enabled for this {subject}, but no reason was provided. This is a default message."
    return request.flag("enable"), request.param("reason") or default


async def service_maintenance(request: ConsulRequest) -> web.StreamResponse:
    """Handle ``PUT /v1/agent/service/maintenance/{id}?enable=&reason=``. Maintenance removes a service from DNS."""
    id = request.call.parameters["id"]
    enable, reason = _maintenance_request(request, "service")

    def operation(catalog: CatalogPlan) -> None:
        record = _service(request, catalog, id, "disrupt" if enable else "keep_alive")
        catalog.authorize_service(record)
        replaced_clients.require_holder(request, catalog, record)
        check = maintenance_check(record, SERVICE_MAINTENANCE, reason)
        if enable:
            check_plan.put_check(catalog, check)
        else:
            check_plan.remove_check(catalog, check)

    return await replaced_clients.respond(request, writer_for(request).request(operation))


async def maintenance(request: ConsulRequest) -> web.StreamResponse:
    """Handle ``PUT /v1/agent/maintenance?enable=&reason=``. It removes all services of the agent from DNS."""

    def operation(catalog: CatalogPlan) -> None:
        scope = scope_for(request)
        node = scope.node
        enable, reason = _maintenance_request(request, "node")
        check = CheckRecord(node, NODE_MAINTENANCE, "", node, "Node Maintenance Mode", notes=reason, kind=MAINTENANCE)
        if enable:
            scope.ensure_node(catalog, node)
            check_plan.put_check(catalog, check)
        else:
            check_plan.remove_check(catalog, check)

    await writer_for(request).request(operation)
    return request.respond_empty()


# Checks


async def checks(request: ConsulRequest) -> web.Response:
    """Handle ``GET /v1/agent/checks``: the agent's checks by ID."""
    await request.wait(ALL_CHECKS)
    index = request.index(ALL_CHECKS)
    predicate = parse(request.param("filter"), CHECK)
    found = _checks(request, _agent_entries(request))
    items = ((check["CheckID"], check) if check and predicate(check) else None for check in found)
    return await request.respond_map(items, index=index)


def _checks(request: ConsulRequest, entries: Iterator[ServiceEntry | None]) -> Iterator[dict[str, Any] | None]:
    reader = reader_for(request)
    if (node := reader.node(request.call.caller.agent)) is not None:
        yield from (check_json(check) for check in reader.checks_of_node(node) if check.id != LIVENESS_CHECK)
    for entry in entries:
        yield None
        if entry is not None:
            yield from (check_json(check, entry.tags) for check in reader.checks_of(entry))


async def register_check(request: ConsulRequest) -> web.StreamResponse:
    """Handle ``PUT /v1/agent/check/register``. A check without ``ServiceID`` affects all services of the agent."""
    fields = await request.body(known=CHECK_BODY)
    id = string_field(fields, "ServiceID")

    def operation(catalog: CatalogPlan) -> None:
        scope = scope_for(request)
        node = scope.find_service(catalog.plan, id, "disrupt") if id else scope.node  # a new check starts critical
        record = (catalog.service(node, id) or reject(f'ServiceID "{id}" does not exist', 404)) if id else None
        check = _admitted(request, parsing.check(node, fields, record, datacenter=request.datacenter))
        replaced_clients.require_holder(request, catalog, check)
        scope.register_check(catalog, check)

    return await replaced_clients.respond(request, writer_for(request).request(operation))


async def deregister_check(request: ConsulRequest) -> web.StreamResponse:
    """Handle ``PUT /v1/agent/check/deregister/{id}``."""
    id = request.call.parameters["id"]

    def operation(catalog: CatalogPlan) -> None:
        if scope_for(request).may_remove(check := _check(request, catalog, id, "disrupt")):
            replaced_clients.require_holder(request, catalog, check)
            check_plan.remove_check(catalog, check)

    return await replaced_clients.respond(request, writer_for(request).request(operation))


async def report(verb: str, request: ConsulRequest) -> web.StreamResponse:
    """Handle ``PUT /v1/agent/check/{verb}/{id}``: record the result of a TTL check.

    ``pass``, ``warn`` and ``fail`` take ``?note=``, and ``update`` takes the body ``{"Status", "Output"}``. Repeating
    the same result only renews the TTL and changes no index.
    """
    id, fence = request.call.parameters["id"], Fence.of(request.call.request.headers)
    status, output = report_of(request, verb, await request.raw_body() if verb == "update" else b"")

    def operation(catalog: CatalogPlan) -> None:
        check = _check(request, catalog, id, "disrupt" if status == "critical" else "keep_alive")
        replaced_clients.require_reporter(request, catalog, check, status)
        check_plan.report(catalog, check, status, output)
        if check.node not in (catalog_names.CLUSTER_NODE, request.call.caller.agent):
            if not request.call.caller.is_local:
                service_plan.detach(catalog, check)
            elif service_plan.is_on_failed_agent(catalog, check):
                # Its client must register it here, as after a change of --id.
                _reject_unknown(request, "check", id)
        if fence is not None:
            _apply_fence(catalog, check, fence)

    return await replaced_clients.respond(request, writer_for(request).heartbeat(operation))


def _apply_fence(catalog: CatalogPlan, check: CheckRecord, fence: Fence) -> None:
    """Add a fence to a planned update. The plan has read the check's record, so its revision guards the batch."""
    plan, key = catalog.plan, key_of(check)
    record = plan.key(key)
    if check.modify <= fence.unsettled and record is not None and record.mod_revision:  # 0 if the plan writes it
        plan.put(key, record.value)
        output = plan.key(catalog_names.output_key(key))
        if output is not None and output.mod_revision >= check.modify:  # a newer record would hide it
            plan.put(catalog_names.output_key(key), output.value)
    if check.modify > fence.known and not plan.empty:
        reject("The check has changed since the edge sent this update", OUTDATED_STATUS)


# Service health for load balancers, reported in the HTTP status. It never describes another agent's service.

_HTTP_STATUS: Final = {"passing": 200, "warning": 429, "critical": 503, MAINTENANCE: 503}  # from best to worst


def _wants_text(request: ConsulRequest) -> bool:
    if request.has("format"):
        return request.param("format") == "text"
    return request.call.request.headers.get("Accept", "").startswith("text/plain")


def _health_json(reader: CatalogReader, entry: ServiceEntry) -> dict[str, Any]:
    tags, checks = entry.tags, reader.effective_checks(entry)
    in_maintenance = any(check.kind == MAINTENANCE for check in checks)
    service = service_json(entry) | {"Datacenter": reader.datacenter}
    return {
        "AggregatedStatus": MAINTENANCE if in_maintenance else worst([check.status for check in checks]),
        "Service": {name: value for name, value in service.items() if name not in ("Proxy", "Connect")},
        "Checks": [
            check_json(check, tags if check.label else ())
            for check in checks
            if check.label or check.id != LIVENESS_CHECK
        ],
    }


def _is_hosts_cluster_entry(request: ConsulRequest, entry: ServiceEntry) -> bool:
    """Return whether an entry has a cluster-wide ID that the agent's host may use.

    A load balancer must not drop a service because its client has not yet registered it at the agent.
    """
    if entry.record is None or entry.node.name != catalog_names.CLUSTER_NODE:
        return False
    node = scope_for(request).of_host().find_service(BatchPlan(request.call.store), entry.id)
    return node == catalog_names.CLUSTER_NODE


async def health_by_id(request: ConsulRequest) -> web.Response:
    """Handle ``GET /v1/agent/health/service/id/{id}``. With ``?format=text`` the body is only the status."""
    await request.admit()
    reader, id = reader_for(request), request.call.parameters["id"]
    record = reader.find(request.call.caller.agent, id)
    entry = None if record is None else reader.entry(record)
    if entry is None and (record := reader.find(catalog_names.CLUSTER_NODE, id)) and (earlier := reader.entry(record)):
        entry = earlier if _is_hosts_cluster_entry(request, earlier) else None
    if entry is None:
        if _wants_text(request):
            reject(f"ServiceId {id} not found", 404)
        return request.respond({"AggregatedStatus": "critical", "Service": None, "Checks": None}, status=404, index=1)
    body, watched = _health_json(reader, entry), service_topics(request, entry.name)
    status = body["AggregatedStatus"]
    if _wants_text(request):
        return request.respond_bytes(status.encode(), TEXT, *watched, status=_HTTP_STATUS[status])
    return request.respond(body, *watched, status=_HTTP_STATUS[status])


async def health_by_name(request: ConsulRequest) -> web.Response:
    """Handle ``GET /v1/agent/health/service/name/{name}``. The HTTP status is that of the worst instance."""
    await request.admit()
    reader, node = reader_for(request), request.call.caller.agent
    name = request.call.parameters["name"]
    index, label = request.index(*service_topics(request, name)), stored_label(request.call.store, name)
    items = [
        _health_json(reader, entry)
        async for entry in in_slices(reader.node_entries(node))
        if entry is not None and entry.instance.spec.service == label and not entry.is_mirrored
    ]
    if not items:
        earlier = in_slices(reader.entries(name))
        items = [_health_json(reader, entry) async for entry in earlier if _is_hosts_cluster_entry(request, entry)]
    if not items:
        text = f"ServiceName {name} Not Found"
        return reject(text, 404) if _wants_text(request) else request.respond(items, status=404, index=index)
    status = max((item["AggregatedStatus"] for item in items), key=list(_HTTP_STATUS).index)
    if _wants_text(request):
        return request.respond_bytes(status.encode(), TEXT, status=_HTTP_STATUS[status], index=index)
    return request.respond(items, status=_HTTP_STATUS[status], index=index)


def report_of(request: ConsulRequest, verb: str, body: bytes) -> tuple[Status, str]:
    """Return the status and output of a ``pass``, ``warn``, ``fail`` or ``update``. Raises ConsulError."""
    if verb != "update":
        return _REPORTED[verb], request.param("note")[:OUTPUT_CHARS_MAX]
    fields = decode_object(body, CHECK_UPDATE_BODY)
    return parsing.status(string_field(fields, "Status")), string_field(fields, "Output")[:OUTPUT_CHARS_MAX]
