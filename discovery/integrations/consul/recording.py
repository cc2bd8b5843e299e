"""Keep an agent's record of the services and checks that the Consul clients on its host register.

Each public function is the ``recorded_by`` of a route: it returns wrappers for :mod:`discovery.api.local_clients`, from
the innermost to the outermost. The agent accepts a TTL report or a deregistration by itself only for a recorded entry,
and only from a client that the cluster would accept.
"""

import contextlib
from collections.abc import Awaitable, Callable
from functools import partial

from aiohttp import web

from discovery.api import offline_writes
from discovery.api.auth import request_token
from discovery.api.consul_wire.request import (
    ConsulRequest,
    decode_folded,
    decode_object,
    with_plain_errors,
)
from discovery.api.local_clients import (
    Handler,
    Wrapper,
    buffered_body,
    declaring,
    has_failed,
    is_local,
    is_outcome_unknown,
    may_speak_for,
    note_deregistration,
    note_registration,
    require_waiting_client,
    save,
)
from discovery.api.request import senders
from discovery.api.request.context import Call
from discovery.api.request.router import Endpoint
from discovery.base.errors import OutcomeUnknown
from discovery.base.reserved_keys import catalog_names
from discovery.cluster.catalog.fields import ConsulError, object_field, string_field
from discovery.host.agent import client_requests
from discovery.host.agent.entries import Name
from discovery.host.agent.host import RecordKeeper
from discovery.host.agent.results import Source
from discovery.host.agent.slow_requests import IfSlow
from discovery.integrations.consul.api.agent import report_of


def service_registration(at_node: Endpoint) -> list[Wrapper]:
    """Record a service. During an outage, the agent accepts it once it is on disk."""
    return [partial(_register, False), declaring(at_node, service_of=_service_in_body, when_saved=_accept_saved)]


def check_registration(at_node: Endpoint) -> list[Wrapper]:
    """Record a check, or the service that it belongs to."""
    return [partial(_register, True)]


def check_report(verb: str, at_node: Endpoint) -> list[Wrapper]:
    """Record a ``pass``, ``warn``, ``fail`` or ``update`` of a TTL check."""
    return [partial(_report, verb)]


def maintenance(at_node: Endpoint) -> list[Wrapper]:
    """Record the start or the end of a service's maintenance."""
    # It gets no 200, because the agent's return puts the service into DNS again just before this is delivered.
    return [_set_maintenance, save, declaring(at_node, service_of=_service_in_path, is_amendment=True)]


def service_removal(at_node: Endpoint) -> list[Wrapper]:
    """Record a deregistration. During an outage, the agent accepts it once it is on disk."""
    return [_deregister_service, partial(note_deregistration, _named_by_service_id), save]


def catalog_removal(at_node: Endpoint) -> list[Wrapper]:
    """Record that a client removes a service of this host from the catalog."""
    return [partial(note_deregistration, _named_in_catalog_request), save]


def transaction(at_node: Endpoint) -> list[Wrapper]:
    """Record the services of this host that a transaction removes."""
    return [partial(note_deregistration, _named_in_transaction), save]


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
        fields = decode_object(await buffered_body(call))
        return Name("service", string_field(fields, "ID") or string_field(fields, "Name"))
    except ConsulError:
        return None  # the handler reports it


async def _accept_saved(host: RecordKeeper, call: Call) -> web.StreamResponse:
    """Respond with 200 in place of the cluster. A Consul client does not repeat its request, so it must be on disk."""

    async def accept(request: ConsulRequest) -> web.StreamResponse:
        host.saver.require_saved(await client_requests.show(host))
        return request.respond_empty()

    return await with_plain_errors(accept)(call)


async def _register(is_check: bool, host: RecordKeeper, handler: Handler, call: Call) -> web.StreamResponse:
    if not is_local(call):
        return await handler(call)
    try:
        fields = decode_object(await buffered_body(call))
        service_id = string_field(fields, "ServiceID") if is_check else ""
        own_id = (is_check and string_field(fields, "CheckID")) or string_field(fields, "ID")
        id = service_id or own_id or string_field(fields, "Name")
    except ConsulError:
        return await handler(call)  # it reports the error
    return await note_registration(host, handler, call, Name("check" if is_check and not service_id else "service", id))


async def _report(verb: str, host: RecordKeeper, handler: Handler, call: Call) -> web.StreamResponse:
    id, started_s = call.parameters["id"], host.clock()
    row = host.record.with_ttl_check(id)
    if row is None or not is_local(call):
        return await handler(call)
    name = row.name
    try:
        request = ConsulRequest(call)
        body = await buffered_body(call) if verb == "update" else b""
        status, output = report_of(request, verb, body)
    except ConsulError:
        return await handler(call)  # it reports the error
    if status != "critical":
        require_waiting_client(host, call)

    def note(source: Source) -> None:
        client_requests.report(host, id, status, output, source, request_token(call), started_s)

    def show_if_stale() -> bool:  # the host's view must not wait for a slow or cut link
        is_shown = host.is_stale and may_speak_for(host, call, name)
        if is_shown:
            note("pending")
        return is_shown

    async def show_in_outage() -> bool:
        await host.outage.wait()
        return show_if_stale()

    accepts_alone = client_requests.must_queue(host, host.record.row(name)) and may_speak_for(host, call, name)
    if not accepts_alone:
        saving = contextlib.nullcontext() if status == "passing" else host.saver.saving()
        async with saving, client_requests.requesting(host, name):
            if name in host.record.unsettled:
                show_if_stale()
            response = await _until_outage(host, handler, call, show_in_outage)
            if response.status < 300 and not senders.was_ignored(response):
                note("host")
        if not (has_failed(response.status) and may_speak_for(host, call, name)):
            return response

    async def accept(request: ConsulRequest) -> web.StreamResponse:
        is_known = await client_requests.accept_report(host, id, status, output, request_token(call), started_s)
        return request.respond_empty() if is_known else await handler(call)

    return await with_plain_errors(accept)(call)


async def _until_outage(
    host: RecordKeeper, handler: Handler, call: Call, accept_in_outage: Callable[[], Awaitable[bool]]
) -> web.StreamResponse:
    """Wait for the cluster's response, unless the agent has meanwhile accepted the request in its place."""
    try:
        with IfSlow(host.slow_requests, accept_in_outage):
            return await handler(call)
    except OutcomeUnknown as error:
        return offline_writes.failure(call, error)


async def _set_maintenance(host: RecordKeeper, handler: Handler, call: Call) -> web.StreamResponse:
    response = await handler(call)
    if response.status < 300 and is_local(call):
        client_requests.vouch(host, Name("service", call.parameters["id"]), request_token(call), is_own_client=False)
    return response


async def _deregister_service(host: RecordKeeper, handler: Handler, call: Call) -> web.StreamResponse:
    name = Name("service", call.parameters["id"])
    row = host.record.row(name)
    is_from_file = row.entry is not None and row.entry.is_from_file
    if "mirror" in call.raw_query or not is_local(call) or is_from_file:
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
        return may_speak_for(host, call, name)

    async def withdraw_in_outage() -> bool:
        await host.outage.wait()
        return may_withdraw(is_outage=True)

    if not (host.is_cut_off and may_withdraw(is_outage=True)):
        async with client_requests.requesting(host, name):
            response = await _until_outage(host, handler, call, withdraw_in_outage)
        if senders.was_ignored(response):
            return response
        current = host.record.row(name)
        is_still_shown = host.is_stale and current.entry is not None
        if response.status < 300 and (current.is_owed or is_still_shown):
            withdraw()
            client_requests.removal_accepted(host, name, keeps_stop=False)
        if was_in_contact and is_outcome_unknown(response.status):  # the outer wrapper sees only the 200
            client_requests.deregistered(host, name, is_unanswered=True)
        if not (has_failed(response.status) and may_withdraw(is_outage=response.status >= 500)):
            return response

    if may_speak_for(host, call, name):  # otherwise the host has already removed it
        withdraw()
    client_requests.deregistered(host, name, is_unanswered=False)
    return await _accept_saved(host, call)
