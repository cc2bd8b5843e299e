"""Tell an agent's record what the clients on its host ask for, and answer for the registry when that is out of reach.

This wraps the handlers of a node, and the forwarding of an edge. The agent accepts a TTL report or a Consul
deregistration by itself only for a recorded entry, and only from a client that the cluster would accept.
"""

import contextlib
from collections.abc import Awaitable, Callable, Iterable, Iterator
from functools import partial, update_wrapper
from typing import Any

from aiohttp import web
from msgspec import structs

from discovery.api import offline_writes
from discovery.api.auth import request_token
from discovery.api.consul_wire.request import (
    ConsulRequest,
    decode_folded,
    decode_object,
    report_of,
    with_plain_errors,
)
from discovery.api.handlers import instances, registrations
from discovery.api.http.body import read_body
from discovery.api.http.raw_response import body_of
from discovery.api.http.server import connection_of
from discovery.api.offline_writes import Write
from discovery.api.request.context import CLIENT, VIEW, Call
from discovery.api.request.facts import Fact
from discovery.api.request.router import Endpoint, Route
from discovery.api.schema import codec
from discovery.base import limits
from discovery.base.errors import InvalidInput, NotApplied, NotFound, OutcomeUnknown, RegistryError, ServerError
from discovery.base.reserved_keys import catalog_names
from discovery.cluster.catalog.fields import ConsulError, object_field, string_field
from discovery.host.agent import client_requests
from discovery.host.agent.entries import Location, Name, name_of
from discovery.host.agent.host import Host
from discovery.host.agent.results import Source
from discovery.host.agent.slow_requests import IfSlow

Handler = Callable[[Call], Awaitable[web.StreamResponse]]
Wrapper = Callable[[Host, Handler, Call], Awaitable[web.StreamResponse]]


def with_record(routes: Iterable[Route], node_routes: Iterable[Route], host: Host) -> Iterator[Route]:
    """Yield the routes, with those that concern the record wrapped. ``node_routes`` are their versions at a node."""
    for route, at_node in zip(routes, node_routes, strict=True):
        yield route.with_each(partial(_recorded, host, at_node))


def _recorded(host: Host, at_node: Route, route: Route, method: str, endpoint: Endpoint) -> Endpoint:
    handler = endpoint.handler
    for fact in endpoint.facts:
        for wrapper in _wrappers(fact, route, at_node.methods[method]):
            handler = update_wrapper(partial(wrapper, host, handler), handler)
    return structs.replace(endpoint, handler=handler)


def _wrappers(fact: Fact, route: Route, at_node: Endpoint) -> list[Wrapper]:
    """Return the wrappers that a fact calls for, from the innermost to the outermost.

    ``_save`` is for a request that takes a service out of DNS, and ``declaring`` for one that counts on this host
    during an outage. The wrappers of a Consul client's deregistration and reports do that by themselves.
    """

    def declaring(**options: Any) -> Wrapper:
        return partial(offline_writes.declaring, Write(at_node.handler, **options))

    match fact:
        case Fact.REGISTERS_INSTANCE:
            return [_register_instance, declaring()]
        case Fact.REGISTERS_INSTANCES:
            return [_register_instances, declaring()]
        case Fact.RENEWS_INSTANCE:
            return [_heartbeat]
        case Fact.RENEWS_INSTANCES:
            return [_heartbeats]
        case Fact.SETS_STATUS:
            return [_change_instance, _save, declaring()]
        case Fact.REMOVES_INSTANCE:
            wrappers: list[Wrapper] = [
                _change_instance,
                partial(_note_deregistration, _named_in_path),
                _save,
                declaring(),
            ]
            if "lease" in at_node.query:
                wrappers.append(_hide_exited_container)  # last, so that it lasts until a declaration takes over
            return wrappers
        case Fact.WITHDRAWS_INSTANCES:
            return [_save]
        case Fact.REGISTERS_SERVICE:
            return [partial(_register_consul, False), declaring(service_of=_service_in_body, when_saved=_accept_saved)]
        case Fact.REGISTERS_CHECK:
            return [partial(_register_consul, True)]
        case Fact.REPORTS_CHECK:
            verb = route.pattern.split("/")[-2]
            return [partial(_report, verb)]
        case Fact.SETS_MAINTENANCE:
            # It gets no 200, because the agent's return puts the service into DNS again just before this is delivered.
            return [_set_maintenance, _save, declaring(service_of=_service_in_path, is_amendment=True)]
        case Fact.REMOVES_SERVICE:
            return [_deregister_service, partial(_note_deregistration, _named_by_service_id), _save]
        case Fact.REMOVES_FROM_CATALOG:
            return [partial(_note_deregistration, _named_in_catalog_request), _save]
        case Fact.REMOVES_IN_TRANSACTION:
            return [partial(_note_deregistration, _named_in_transaction), _save]
        case Fact.LISTS_ALL_INSTANCES:
            return [_list_for_tracker]
    return []


def _is_local(call: Call) -> bool:
    return CLIENT not in call.request.headers and call.caller.is_local


def _require_waiting_client(host: Host, call: Call) -> None:
    """Drop a sign of life that waited for a paused agent. Its client may have died since. Raises NotApplied."""
    if host.was_paused and connection_of(call.request).is_abandoned():
        raise NotApplied("the client has stopped waiting for this request")


def _may_speak_for(host: Host, call: Call, name: Name) -> bool:
    """Return whether a client is local, and the cluster would let it change a recorded entry."""
    row = host.record.row(name)
    entry = row.declared or row.copy
    if entry is None or not _is_local(call) or offline_writes.lacks_token(host, call, row):
        return False
    access = offline_writes.verified_access(host, call)
    if access is None and row.proof.has_token(request_token(call)) and not row.proof.saved:
        access = call.access  # the cluster has accepted this token, although the edge's store does not have it
    return access is not None and offline_writes.may_change(access, entry)


async def _read_body(call: Call) -> bytes:
    if not call.body:
        call.body = await read_body(call.app.bodies, call.request, limits.HTTP_BODY_BYTES_MAX)
    return call.body


async def _save(host: Host, handler: Handler, call: Call) -> web.StreamResponse:
    async with host.saver.saving():
        return await handler(call)


async def _note_deregistration(
    named: Callable[[Call], set[Name]], host: Host, handler: Handler, call: Call
) -> web.StreamResponse:
    """Keep a restore from undoing what a local client has removed, or would have if the registry still had it."""
    if not _is_local(call):
        return await handler(call)
    if call.request.method != "DELETE":
        await _read_body(call)
    try:
        names, status = named(call), 500
    except ConsulError:
        return await handler(call)  # it reports the error
    was_in_contact = not host.is_stale
    try:
        response = await handler(call)
        status = response.status
        return response
    except RegistryError as error:
        status = error.status
        raise
    finally:
        if status < 300 or status == 404 or status >= 500:
            for name in names:
                client_requests.deregistered(host, name, is_unanswered=was_in_contact and _is_outcome_unknown(status))


def _is_outcome_unknown(status: int) -> bool:
    return status >= 500 and status != 503  # 503 promises that nothing was applied


def _named_in_path(call: Call) -> set[Name]:
    stored = call.store.instance(*_location(call))  # it may be a Consul service
    return {Name.of_instance(*_location(call)) if stored is None else name_of(call.store, stored.spec)}


def _named_by_service_id(call: Call) -> set[Name]:
    return {Name("service", call.parameters["id"])}


def _own_service(call: Call, node: str, id: str) -> set[Name]:
    return {Name("service", id)} if node in (call.caller.agent, catalog_names.CLUSTER_NODE) else set()


def _named_in_catalog_request(call: Call) -> set[Name]:
    fields = decode_object(call.body)
    return _own_service(call, string_field(fields, "Node"), string_field(fields, "ServiceID"))


def _named_in_transaction(call: Call) -> set[Name]:
    names: set[Name] = set()
    operations = decode_folded(call.body)
    for operation in operations if isinstance(operations, list) else ():
        fields = object_field(operation, "Service") if isinstance(operation, dict) else {}
        if string_field(fields, "Verb").lower().startswith("delete"):
            service = object_field(fields, "Service")
            id = string_field(service, "ID") or string_field(service, "Service")
            names |= _own_service(call, string_field(fields, "Node"), id)
    return names


async def _service_in_path(call: Call) -> Name:
    return Name("service", call.parameters["id"])


async def _service_in_body(call: Call) -> Name | None:
    try:
        fields = decode_object(await _read_body(call))
        return Name("service", string_field(fields, "ID") or string_field(fields, "Name"))
    except ConsulError:
        return None  # the handler reports it


async def _accept_saved(host: Host, call: Call) -> web.StreamResponse:
    """Respond with 200 in place of the cluster. A Consul client does not repeat its request, so it must be on disk."""

    async def accept(request: ConsulRequest) -> web.StreamResponse:
        host.saver.require_saved(await client_requests.show(host))
        return request.respond_empty()

    return await with_plain_errors(accept)(call)


# Registrations


async def _register(host: Host, handler: Handler, call: Call, name: Name) -> web.StreamResponse:
    started_s = host.clock()
    if name in host.record.unsettled and host.record.rows[name].is_withdrawn:
        await client_requests.finish_removal(host, name)
    async with client_requests.requesting(host, name):
        response = await handler(call)
        if response.status < 300:
            await client_requests.registered(host, (name,), request_token(call), started_s)
    return response


async def _register_consul(is_check: bool, host: Host, handler: Handler, call: Call) -> web.StreamResponse:
    if not _is_local(call):
        return await handler(call)
    try:
        fields = decode_object(await _read_body(call))
        service_id = string_field(fields, "ServiceID") if is_check else ""
        own_id = (is_check and string_field(fields, "CheckID")) or string_field(fields, "ID")
        id = service_id or own_id or string_field(fields, "Name")
    except ConsulError:
        return await handler(call)  # it reports the error
    return await _register(host, handler, call, Name("check" if is_check and not service_id else "service", id))


def _register_instance(host: Host, handler: Handler, call: Call) -> Awaitable[web.StreamResponse]:
    if not _is_local(call):
        return handler(call)
    return _register(host, handler, call, Name.of_instance(*_location(call)))


async def _register_instances(host: Host, handler: Handler, call: Call) -> web.StreamResponse:
    started_s = host.clock()
    response = await handler(call)
    if response.status < 300 and _is_local(call):
        # The store of an edge that lags does not show yet which items were accepted.
        names = [Name.of_instance(*location) for location in registrations.registered_locations(body_of(response))]
        await client_requests.registered(host, names, request_token(call), started_s)
    return response


# Consul checks and services


async def _report(verb: str, host: Host, handler: Handler, call: Call) -> web.StreamResponse:
    id, started_s = call.parameters["id"], host.clock()
    row = host.record.with_ttl_check(id)
    if row is None or not _is_local(call):
        return await handler(call)
    name = row.name
    try:
        request = ConsulRequest(call)
        body = await _read_body(call) if verb == "update" else b""
        status, output = report_of(request, verb, body)
    except ConsulError:
        return await handler(call)  # it reports the error
    if status != "critical":
        _require_waiting_client(host, call)

    def note(source: Source) -> None:
        client_requests.report(host, id, status, output, source, request_token(call), started_s)

    def show_if_stale() -> bool:  # the host's view must not wait for a slow or cut link
        is_shown = host.is_stale and _may_speak_for(host, call, name)
        if is_shown:
            note("pending")
        return is_shown

    async def show_in_outage() -> bool:
        await host.outage.wait()
        return show_if_stale()

    accepts_alone = client_requests.must_queue(host, host.record.row(name)) and _may_speak_for(host, call, name)
    if not accepts_alone:
        saving = contextlib.nullcontext() if status == "passing" else host.saver.saving()
        async with saving, client_requests.requesting(host, name):
            if name in host.record.unsettled:
                show_if_stale()
            response = await _until_outage(host, handler, call, show_in_outage)
            if response.status < 300:
                note("host")
        if not (_has_failed(response.status) and _may_speak_for(host, call, name)):
            return response

    async def accept(request: ConsulRequest) -> web.StreamResponse:
        is_known = await client_requests.accept_report(host, id, status, output, request_token(call), started_s)
        return request.respond_empty() if is_known else await handler(call)

    return await with_plain_errors(accept)(call)


async def _until_outage(
    host: Host, handler: Handler, call: Call, accept_in_outage: Callable[[], Awaitable[bool]]
) -> web.StreamResponse:
    """Wait for the cluster's response, unless the agent has meanwhile accepted the request in its place."""
    try:
        with IfSlow(host.slow_requests, accept_in_outage):
            return await handler(call)
    except OutcomeUnknown as error:
        return offline_writes.failure(call, error)


def _has_failed(status: int) -> bool:
    """Return whether the registry may have lost the entry of a request, or was out of reach."""
    return status == 404 or status >= 500


async def _set_maintenance(host: Host, handler: Handler, call: Call) -> web.StreamResponse:
    response = await handler(call)
    if response.status < 300 and _is_local(call):
        client_requests.vouch(host, Name("service", call.parameters["id"]), request_token(call), is_own_client=False)
    return response


async def _deregister_service(host: Host, handler: Handler, call: Call) -> web.StreamResponse:
    name = Name("service", call.parameters["id"])
    row = host.record.row(name)
    is_from_file = row.entry is not None and row.entry.is_from_file
    if "mirror" in call.raw_query or not _is_local(call) or is_from_file:
        return await handler(call)
    started_s = host.clock()
    was_in_contact = not host.is_stale

    def withdraw() -> None:
        client_requests.withdraw(host, name, request_token(call), started_s)

    def may_withdraw(*, is_outage: bool) -> bool:
        current = host.record.row(name)
        was_removed = is_outage and current.created > 0 and not current.is_awaited
        is_repetition = current.entry is None and (current.is_withdrawn or was_removed)
        if is_repetition and current.copy is None:
            return offline_writes.verified_access(host, call) is not None
        return _may_speak_for(host, call, name)

    async def withdraw_in_outage() -> bool:
        await host.outage.wait()
        return may_withdraw(is_outage=True)

    if not (host.is_cut_off and may_withdraw(is_outage=True)):
        async with client_requests.requesting(host, name):
            response = await _until_outage(host, handler, call, withdraw_in_outage)
        current = host.record.row(name)
        is_still_shown = host.is_stale and current.entry is not None
        if response.status < 300 and (current.is_owed or is_still_shown):
            withdraw()
            client_requests.removal_accepted(host, name, keeps_stop=False)
        if was_in_contact and _is_outcome_unknown(response.status):  # the outer wrapper sees only the 200
            client_requests.deregistered(host, name, is_unanswered=True)
        if not (_has_failed(response.status) and may_withdraw(is_outage=response.status >= 500)):
            return response

    if _may_speak_for(host, call, name):  # otherwise the host has already removed it
        withdraw()
    client_requests.deregistered(host, name, is_unanswered=False)
    return await _accept_saved(host, call)


# Native leases


def _location(call: Call) -> Location:
    parameters = call.parameters
    return codec.ascii_lower(parameters["namespace"]), codec.ascii_lower(parameters["service"]), parameters["id"]


def _list_for_tracker(host: Host, handler: Handler, call: Call) -> Awaitable[web.StreamResponse]:
    """List the host's containers as the record has them, if a crash has left the store older than the record.

    A tracker takes its leases and revisions from this list. During a cut, the agent compares them with the record.
    """
    wants_committed = call.request.headers.get(VIEW) == "off"
    if wants_committed and host.record.is_ahead_of(host.store) and _is_local(call):
        call.fixed_store = host.record.with_own_containers(host.store)
        call.with_etag = False
    return handler(call)


async def _hide_exited_container(host: Host, handler: Handler, call: Call) -> web.StreamResponse:
    """Take a container out of the host's DNS as soon as the holder of its lease asks for its removal."""
    location = _location(call)
    name = Name.of_instance(*location)
    if not (host.record.row(name).is_container and _may_speak_for(host, call, name)):
        return await handler(call)
    with host.publisher.removing_container(location, call.lease_option()):
        return await handler(call)


def _note_renewal(host: Host, call: Call, location: Location, lease: int, *, sent_s: float) -> bool:
    """Note a heartbeat for an entry in doubt, and return whether that may be restored."""
    name = Name.of_instance(*location)
    if name not in host.record.unsettled or not _may_speak_for(host, call, name):
        return False
    return client_requests.renewing(host, name, lease, request_token(call), sent_s)


async def _heartbeat(host: Host, handler: Handler, call: Call) -> web.StreamResponse:
    """Renew a lease. If that fails, the attempt still shows that the client is alive."""
    started_s = host.clock()
    if host.record.unsettled or host.was_paused:
        _require_waiting_client(host, call)
        _note_renewal(host, call, _location(call), call.lease_option(), sent_s=started_s)
    try:
        response = await handler(call)
    except (NotFound, ServerError) as error:
        if not await _is_restored(host, call, error.status, started_s):
            raise
    else:
        may_lack_proof = host.is_edge or host.record.unproven  # an edge's client may have logged in again
        if may_lack_proof and response.status < 300 and _is_local(call):
            client_requests.vouch(host, Name.of_instance(*_location(call)), request_token(call), is_own_client=False)
        if response.status < 300 or not await _is_restored(host, call, response.status, started_s):
            return response

    with contextlib.suppress(NotFound):
        response = await handler(call)
        if response.status != 404:  # an edge returns the node's error as a response
            return response
    raise NotApplied("this agent is still restoring the instance; retry")


async def _is_restored(host: Host, call: Call, status: int, sent_s: float) -> bool:
    """Note a heartbeat that failed. If the registry has lost its instance, wait for the agent to restore that."""
    if not _has_failed(status) or connection_of(call.request).is_abandoned():
        return False
    is_noted = _note_renewal(host, call, _location(call), call.lease_option(), sent_s=sent_s)
    if not is_noted or status != 404:
        return False
    return await client_requests.wait_restored(host, _location(call))


async def _heartbeats(host: Host, handler: Handler, call: Call) -> web.StreamResponse:
    """Renew many leases. A client that sends batches registers a missing instance again by itself."""
    _require_waiting_client(host, call)
    started_s = host.clock()
    try:
        return await handler(call)
    finally:
        if host.record.unsettled:
            with contextlib.suppress(InvalidInput):
                beats, _ = instances.read_batch(call.store, call.body)
                for namespace, service, id, lease in beats:
                    _note_renewal(host, call, (namespace, service, id), lease, sent_s=started_s)


async def _change_instance(host: Host, handler: Handler, call: Call) -> web.StreamResponse:
    async with client_requests.requesting(host, Name.of_instance(*_location(call))):
        return await handler(call)
