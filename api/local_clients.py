"""Tell an agent's record what the clients on its host ask for, and answer for the registry when that is out of reach.

This wraps the handlers of a node, and the forwarding of an edge. An endpoint's facts choose the wrappers. One whose
requests have no native equivalent brings its own, in ``recorded_by``.
"""

import contextlib
from collections.abc import Awaitable, Callable, Iterable, Iterator
from functools import partial, update_wrapper
from typing import Any

from aiohttp import web
from msgspec import structs

from discovery.api import offline_writes
from discovery.api.auth import request_token
from discovery.api.handlers import instances, registrations
from discovery.api.http.body import read_body
from discovery.api.http.raw_response import body_of
from discovery.api.http.server import connection_of
from discovery.api.offline_writes import Write
from discovery.api.request import senders
from discovery.api.request.context import CLIENT, VIEW, Call
from discovery.api.request.facts import Fact
from discovery.api.request.router import Endpoint, Route
from discovery.api.schema import codec
from discovery.base import limits
from discovery.base.errors import InvalidInput, NotApplied, NotFound, RegistryError, ServerError
from discovery.cluster.catalog.fields import ConsulError
from discovery.host.agent import client_requests
from discovery.host.agent.entries import Location, Name, name_of
from discovery.host.agent.host import RecordKeeper

Handler = Callable[[Call], Awaitable[web.StreamResponse]]
Wrapper = Callable[[RecordKeeper, Handler, Call], Awaitable[web.StreamResponse]]


def with_record(routes: Iterable[Route], node_routes: Iterable[Route], host: RecordKeeper) -> Iterator[Route]:
    """Yield the routes, with those that concern the record wrapped. ``node_routes`` are their versions at a node."""
    for route, at_node in zip(routes, node_routes, strict=True):
        yield route.with_each(partial(_recorded, host, at_node))


def _recorded(host: RecordKeeper, at_node: Route, route: Route, method: str, endpoint: Endpoint) -> Endpoint:
    original = at_node.methods[method]
    wrappers = [wrapper for fact in endpoint.facts for wrapper in _wrappers(fact, original)]
    if endpoint.recorded_by is not None:
        wrappers += endpoint.recorded_by(original)
    handler = endpoint.handler
    for wrapper in wrappers:
        handler = update_wrapper(partial(wrapper, host, handler), handler)
    return structs.replace(endpoint, handler=handler)


def declaring(at_node: Endpoint, **options: Any) -> Wrapper:
    """Return the wrapper that makes a write count on this host during an outage. See ``Write`` for the options."""
    return partial(offline_writes.declaring, Write(at_node.handler, **options))


def _wrappers(fact: Fact, at_node: Endpoint) -> list[Wrapper]:
    """Return the wrappers that a fact calls for, from the innermost to the outermost.

    ``save`` is for a request that takes a service out of DNS, and ``declaring`` for one that counts on this host
    during an outage.
    """
    match fact:
        case Fact.REGISTERS_INSTANCE:
            return [_register_instance, declaring(at_node)]
        case Fact.REGISTERS_INSTANCES:
            return [_register_instances, declaring(at_node)]
        case Fact.RENEWS_INSTANCE:
            return [_heartbeat]
        case Fact.RENEWS_INSTANCES:
            return [_heartbeats]
        case Fact.SETS_STATUS:
            return [_change_instance, save, declaring(at_node)]
        case Fact.REMOVES_INSTANCE:
            wrappers: list[Wrapper] = [
                _change_instance,
                partial(note_deregistration, _named_in_path),
                save,
                declaring(at_node),
            ]
            if "lease" in at_node.query:
                wrappers.append(_hide_exited_container)  # last, so that it lasts until a declaration takes over
            return wrappers
        case Fact.WITHDRAWS_INSTANCES:
            return [save]
        case Fact.LISTS_ALL_INSTANCES:
            return [_list_for_tracker]
    return []


def is_local(call: Call) -> bool:
    """Return whether the client is on this host, and has called its agent directly."""
    return CLIENT not in call.request.headers and call.caller.is_local


def require_waiting_client(host: RecordKeeper, call: Call) -> None:
    """Drop a sign of life that waited for a paused agent. Its client may have died since. Raises NotApplied."""
    if host.was_paused and connection_of(call.request).is_abandoned():
        raise NotApplied("the client has stopped waiting for this request")


def may_speak_for(host: RecordKeeper, call: Call, name: Name, lease: int = 0) -> bool:
    """Return whether a client is local, and the cluster would let it change a recorded entry."""
    row = host.record.row(name)
    entry = row.declared or row.copy
    if entry is None or not is_local(call) or offline_writes.lacks_token(host, call, row):
        return False
    if not lease and row.may_be_rival(senders.source_of(call)):
        return False
    access = offline_writes.verified_access(host, call)
    if access is None and row.proof.has_token(request_token(call)) and not row.proof.saved:
        access = call.access  # the cluster has accepted this token, although the edge's store does not have it
    return access is not None and offline_writes.may_change(access, entry)


async def buffered_body(call: Call) -> bytes:
    """Read the body, and keep it for the handler."""
    if not call.body:
        call.body = await read_body(call.app.bodies, call.request, limits.HTTP_BODY_BYTES_MAX)
    return call.body


async def save(host: RecordKeeper, handler: Handler, call: Call) -> web.StreamResponse:
    """Save what the request changes in the record."""
    async with host.saver.saving():
        return await handler(call)


async def note_deregistration(
    named: Callable[[Call], set[Name]], host: RecordKeeper, handler: Handler, call: Call
) -> web.StreamResponse:
    """Keep a restore from undoing what a local client has removed, or would have if the registry still had it."""
    if not is_local(call):
        return await handler(call)
    if call.request.method != "DELETE":
        await buffered_body(call)
    try:
        names, status = named(call), 500
    except ConsulError:
        return await handler(call)  # it reports the error
    was_in_contact = not host.is_stale
    try:
        response = await handler(call)
        status = 409 if senders.was_ignored(response) else response.status
        return response
    except RegistryError as error:
        status = error.status
        raise
    finally:
        if status < 300 or status == 404 or status >= 500:
            for name in names:
                client_requests.deregistered(host, name, is_unanswered=was_in_contact and is_outcome_unknown(status))


def is_outcome_unknown(status: int) -> bool:
    """Return whether a failed write may have been applied."""
    return status >= 500 and status != 503  # 503 promises that nothing was applied


def has_failed(status: int) -> bool:
    """Return whether the registry may have lost the entry of a request, or was out of reach."""
    return status == 404 or status >= 500


def _named_in_path(call: Call) -> set[Name]:
    stored = call.store.instance(*_location(call))  # it may be a Consul service
    return {Name.of_instance(*_location(call)) if stored is None else name_of(call.store, stored.spec)}


# Registrations


async def note_registration(host: RecordKeeper, handler: Handler, call: Call, name: Name) -> web.StreamResponse:
    """Run the handler of a local client's registration, and record it if the cluster accepts it."""
    started_s = host.clock()
    if name in host.record.unsettled and host.record.rows[name].is_withdrawn:
        await client_requests.finish_removal(host, name)
    async with client_requests.requesting(host, name):
        response = await handler(call)
        if response.status < 300 and not senders.was_ignored(response):
            await client_requests.registered(host, (name,), request_token(call), started_s)
    return response


def _register_instance(host: RecordKeeper, handler: Handler, call: Call) -> Awaitable[web.StreamResponse]:
    if not is_local(call):
        return handler(call)
    return note_registration(host, handler, call, Name.of_instance(*_location(call)))


async def _register_instances(host: RecordKeeper, handler: Handler, call: Call) -> web.StreamResponse:
    started_s = host.clock()
    response = await handler(call)
    if response.status < 300 and is_local(call):
        # The store of an edge that lags does not show yet which items were accepted.
        names = [Name.of_instance(*location) for location in registrations.registered_locations(body_of(response))]
        await client_requests.registered(host, names, request_token(call), started_s)
    return response


# Native leases


def _location(call: Call) -> Location:
    parameters = call.parameters
    return codec.ascii_lower(parameters["namespace"]), codec.ascii_lower(parameters["service"]), parameters["id"]


def _list_for_tracker(host: RecordKeeper, handler: Handler, call: Call) -> Awaitable[web.StreamResponse]:
    """List the host's containers as the record has them, if a crash has left the store older than the record.

    A tracker takes its leases and revisions from this list. During a cut, the agent compares them with the record.
    """
    wants_committed = call.request.headers.get(VIEW) == "off"
    if wants_committed and host.record.is_ahead_of(host.store) and is_local(call):
        call.fixed_store = host.record.with_own_containers(host.store)
        call.with_etag = False
    return handler(call)


async def _hide_exited_container(host: RecordKeeper, handler: Handler, call: Call) -> web.StreamResponse:
    """Take a container out of the host's DNS as soon as the holder of its lease asks for its removal."""
    location = _location(call)
    name = Name.of_instance(*location)
    if not (host.record.row(name).is_container and may_speak_for(host, call, name, call.lease_option())):
        return await handler(call)
    with host.publisher.removing_container(location, call.lease_option()):
        return await handler(call)


def _note_renewal(host: RecordKeeper, call: Call, location: Location, lease: int, *, sent_s: float) -> bool:
    """Note a heartbeat for an entry in doubt, and return whether that may be restored."""
    name = Name.of_instance(*location)
    if name not in host.record.unsettled or not may_speak_for(host, call, name, lease):
        return False
    return client_requests.renewing(host, name, lease, request_token(call), sent_s)


async def _heartbeat(host: RecordKeeper, handler: Handler, call: Call) -> web.StreamResponse:
    """Renew a lease. If that fails, the attempt still shows that the client is alive."""
    started_s = host.clock()
    if host.record.unsettled or host.was_paused:
        require_waiting_client(host, call)
        _note_renewal(host, call, _location(call), call.lease_option(), sent_s=started_s)
    try:
        response = await handler(call)
    except (NotFound, ServerError) as error:
        if not await _is_restored(host, call, error.status, started_s):
            raise
    else:
        may_lack_proof = host.is_edge or host.record.unproven  # an edge's client may have logged in again
        if may_lack_proof and response.status < 300 and is_local(call):
            client_requests.vouch(host, Name.of_instance(*_location(call)), request_token(call), is_own_client=False)
        if response.status < 300 or not await _is_restored(host, call, response.status, started_s):
            return response

    with contextlib.suppress(NotFound):
        response = await handler(call)
        if response.status != 404:  # an edge returns the node's error as a response
            return response
    raise NotApplied("this agent is still restoring the instance; retry")


async def _is_restored(host: RecordKeeper, call: Call, status: int, sent_s: float) -> bool:
    """Note a heartbeat that failed. If the registry has lost its instance, wait for the agent to restore that."""
    if not has_failed(status) or connection_of(call.request).is_abandoned():
        return False
    is_noted = _note_renewal(host, call, _location(call), call.lease_option(), sent_s=sent_s)
    if not is_noted or status != 404:
        return False
    return await client_requests.wait_restored(host, _location(call))


async def _heartbeats(host: RecordKeeper, handler: Handler, call: Call) -> web.StreamResponse:
    """Renew many leases. A client that sends batches registers a missing instance again by itself."""
    require_waiting_client(host, call)
    started_s = host.clock()
    try:
        return await handler(call)
    finally:
        if host.record.unsettled:
            with contextlib.suppress(InvalidInput):
                beats, _ = instances.read_batch(call.store, call.body)
                for namespace, service, id, lease in beats:
                    _note_renewal(host, call, (namespace, service, id), lease, sent_s=started_s)


async def _change_instance(host: RecordKeeper, handler: Handler, call: Call) -> web.StreamResponse:
    async with client_requests.requesting(host, Name.of_instance(*_location(call))):
        return await handler(call)
