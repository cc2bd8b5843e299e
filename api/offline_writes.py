"""Give the write of a local client to the host's record (:mod:`discovery.host.agent.commands`) during an outage.

The request is *rehearsed*: a node's handler runs on the host's view, also at an edge, and is stopped where it would
write. So each API parses, validates and authorizes as usual, and the agent sees only the resulting commands.
"""

import contextlib
from collections.abc import Awaitable, Callable, Iterator
from copy import copy
from functools import partial
from typing import Final, NamedTuple, NoReturn, cast

import msgspec
from aiohttp import web
from msgspec.structs import replace

from discovery.api.auth import request_token
from discovery.api.consul_wire import paths as consul_paths
from discovery.api.http import problem
from discovery.api.http.server import connection_of
from discovery.api.request.context import CLIENT, Call
from discovery.api.request.token_access import access_of
from discovery.base import feature_levels
from discovery.base.access import acl
from discovery.base.access.acl import Access, AccessTarget
from discovery.base.command import Batch, Command, Deregister, Register, SetStatus
from discovery.base.errors import NotApplied, Queued, RegistryError, ServerError
from discovery.base.reserved_keys import catalog_names
from discovery.cluster.registry.served import ServedRegistry
from discovery.cluster.store import Store
from discovery.host.agent import client_requests, commands
from discovery.host.agent.entries import Entry, Name
from discovery.host.agent.host import RecordKeeper
from discovery.host.agent.row import Row
from discovery.host.agent.slow_requests import IfSlow

Handler = Callable[[Call], Awaitable[web.StreamResponse]]

_QUEUED: Final = (
    "the cluster is out of reach; this agent shows the change to the callers on its host, and will try to deliver it; "
    "repeat the request to learn the outcome"
)


async def _queued(host: RecordKeeper, call: Call) -> web.StreamResponse:
    return failure(call, Queued(_QUEUED))


def failure(call: Call, error: ServerError) -> web.StreamResponse:
    """Return the response to a write whose outcome is open."""
    if call.request.raw_path.startswith(consul_paths.PREFIX):  # Consul's clients retry after a 500
        return call.responses.build(500, problem.plain_text(error), problem.TEXT)
    return call.responses.problem(error)


class Write(NamedTuple):
    """An endpoint whose requests can be declared.

    Attributes:
        at_node: the handler of a node.
        service_of: returns the Consul service that a request names. Native commands name their own instances.
        when_saved: responds to a request that only this host has.
        is_amendment: a request changes a part of its entry, so it cannot replace an undelivered registration.
    """

    at_node: Handler
    service_of: Callable[[Call], Awaitable[Name | None]] | None = None
    when_saved: Callable[[RecordKeeper, Call], Awaitable[web.StreamResponse]] = _queued
    is_amendment: bool = False


class _Declared(NamedTuple):
    before: Row
    after: Row
    is_removal: bool


class _Attempt(msgspec.Struct, frozen=True):
    """A client's request, when it began, and what it has declared so far."""

    write: Write
    host: RecordKeeper
    call: Call
    sent_s: float
    declared: list[_Declared]


class _Rehearsal:
    """A registry that reads the host's view, and collects commands instead of applying them."""

    def __init__(self, call: Call) -> None:
        self._view: Final = call.app.view
        self.level: Final = max(call.registry.level, feature_levels.FLOOR)  # 0 if an edge starts in a cut
        self.waiting: Final = call.registry.waiting
        self.status: Final = call.registry.status
        self.commands: Final[list[Command]] = []

    @property
    def store(self) -> Store:
        return self._view.store

    def has_leader(self) -> bool:
        return False  # so that no command joins those of other requests

    async def barrier(self) -> None:
        """Return at once: the view is all that this host knows."""

    async def write(self, command: Command, **options: object) -> NoReturn:
        self.commands.append(command)
        await self._stop()

    async def _stop(self, *arguments: object, **options: object) -> NoReturn:
        raise NotApplied("this is a rehearsal")

    visible = renew_lease = _stop


async def declaring(write: Write, host: RecordKeeper, handler: Handler, call: Call) -> web.StreamResponse:
    """Send a write to the cluster. While that is out of reach, also declare it."""
    attempt = _Attempt(write, host, call, sent_s=host.clock(), declared=[])
    declared = attempt.declared
    if host.record.unsettled or host.is_stale:
        await _declare(attempt)
    if _needs_no_cluster(attempt):
        return await write.when_saved(host, call)

    try:
        if declared:
            response = await _send_in_order(attempt, handler)
        else:
            with IfSlow(host.slow_requests, partial(_declare_while_waiting, attempt)):
                response = await handler(call)
    except RegistryError as error:
        if await _stays_queued(attempt, error.status):
            return await write.when_saved(host, call)
        raise
    is_plain_success = response.status < 300 and not declared
    if not is_plain_success and await _stays_queued(attempt, response.status):
        return await write.when_saved(host, call)
    return response


async def _declare_while_waiting(attempt: _Attempt) -> bool:
    """Declare a slow request as soon as the agent notices an outage, and return whether it may stop waiting.

    The requests wake in the order of arrival.
    """
    call = attempt.call
    if call.request.method == "DELETE":  # the removal of a container counts at once
        await _declare(attempt)
    await attempt.host.outage.wait()
    is_reading_body = call.request.body_exists and not call.body
    if not is_reading_body:
        await _declare(attempt)
    return _needs_no_cluster(attempt)


def _needs_no_cluster(attempt: _Attempt) -> bool:
    """Return whether a request gets its response without an answer from the cluster."""
    return bool(attempt.declared) and attempt.host.is_cut_off and all(map(_must_not_wait, attempt.declared))


def _must_not_wait(declared: _Declared) -> bool:
    """Return true for a Consul service, as in Consul, and for a tracker, whose next request follows this one."""
    entry = declared.after.declared or declared.before.declared or declared.before.copy
    return declared.after.name.kind == "service" or commands.is_tracked(entry)


async def _send_in_order(attempt: _Attempt, handler: Handler) -> web.StreamResponse:
    """Keep a request and the delivery of an earlier declaration from overtaking each other."""
    async with contextlib.AsyncExitStack() as stack:
        for each in attempt.declared:
            if attempt.write.is_amendment and each.before.is_owed:
                await client_requests.finish_delivery(attempt.host, each.after.name)
            elif not each.after.is_withdrawn:  # otherwise the request waits for that removal
                await stack.enter_async_context(client_requests.requesting(attempt.host, each.after.name))
        return await handler(attempt.call)


async def _stays_queued(attempt: _Attempt, status: int) -> bool:
    """Apply the cluster's response to the declarations of a request. Return whether they still await delivery."""
    host = attempt.host
    call = attempt.call
    sent_s = attempt.sent_s
    declared = attempt.declared
    if status >= 500:
        if host.is_stale or call.request.method == "DELETE":  # it may have failed before it could count
            await _declare(attempt)
        return bool(declared)
    if status == 404:  # the entry has expired, or is itself undelivered
        return any(not each.is_removal for each in declared)
    for each in declared:
        name = each.after.name
        if each.is_removal and status < 300:
            client_requests.removal_accepted(host, name, keeps_stop="lease" not in call.request.query)
        else:
            client_requests.write_answered(host, name, sent_s, is_removal=each.is_removal, is_accepted=status < 300)
    if declared:
        await client_requests.show(host)
    return False


async def _declare(attempt: _Attempt) -> None:
    """Rehearse a request that has declared nothing yet, and record and save what it may declare."""
    write = attempt.write
    host = attempt.host
    call = attempt.call
    declared = attempt.declared
    if declared:
        return
    access = verified_access(host, call)
    if access is None:
        return

    service = None if write.service_of is None else await write.service_of(call)
    registry = _Rehearsal(call)
    rehearsed = copy(call)
    rehearsed.registry = cast(ServedRegistry, registry)
    rehearsed.access = access
    rehearsed.log_denial = None
    with contextlib.suppress(RegistryError):  # the real attempt reports it
        await write.at_node(rehearsed)

    has_left = connection_of(call.request).is_abandoned()  # such a client may have died, or written elsewhere since
    for each in _effects(host, call, registry, service):
        after = each.after
        if has_left and after.is_status:
            after = replace(after, is_conditional=True)
        is_abandoned_registration = has_left and not each.is_removal and not after.is_status
        if not is_abandoned_registration and _is_allowed(host, call, access, each):
            proof = host.proofs.of(request_token(call))
            if client_requests.declare(host, each.before, after, proof, attempt.sent_s):
                declared.append(each)
    if declared:
        await client_requests.show(host)


def _effects(host: RecordKeeper, call: Call, rehearsal: _Rehearsal, service: Name | None) -> Iterator[_Declared]:
    for command in rehearsal.commands:
        if isinstance(command, Batch) and service is not None:
            entry = commands.after_batch(rehearsal.store, command, host.record.agent, service)
            before = host.draft(service)
            if entry is not None:
                changed = replace(before, declared=entry, is_new_process=before.follows_removal)
                yield _Declared(before, changed, is_removal=False)
        elif isinstance(command, Register | Deregister | SetStatus):
            before = host.draft(Name.of_instance(*commands.location_of(command)))
            after = commands.after_command(before, command, rehearsal.store)
            if after is None:
                continue
            if after.is_status:
                after = replace(after, is_conditional=call.flag("keep_drain") or commands.is_tracked(after.declared))
            yield _Declared(before, after, is_removal=isinstance(command, Deregister))


def verified_access(host: RecordKeeper, call: Call) -> Access | None:
    """Return what the cluster would let a local client do, or ``None`` if this host cannot tell or it is not local."""
    if CLIENT in call.request.headers or not call.caller.is_local:
        return None
    if not host.is_edge:
        return call.access
    # An edge may have admitted the request without a check, because a node checks what it forwards.
    text = request_token(call)
    if text and call.app.tokens.verify(text) is None:
        return None
    secret = host.proofs.secret_of(text)
    if secret is not None:
        return access_of(secret, acl.ANONYMOUS["none"], lambda: True)
    has_expired = bool(text and host.store.token_table)
    return call.access if host.proofs.needs_no_token and not has_expired else None


def lacks_token(host: RecordKeeper, call: Call, row: Row) -> bool:
    """Return whether an edge's client has no token, although the cluster may need one for this entry."""
    is_anonymous = host.is_edge and not request_token(call)
    return is_anonymous and not row.is_vacant and not host.proofs.is_open(row.entry_proof)


def may_change(access: Access, entry: Entry) -> bool:
    """Return whether a client may register or remove an entry."""
    if entry.instance is None:
        return access.allows("register", AccessTarget(catalog_names.NAMESPACE))
    spec = entry.instance.spec
    return access.allows("register", AccessTarget(spec.namespace, spec.service)) or access.owns(spec)


def _is_allowed(host: RecordKeeper, call: Call, access: Access, declared: _Declared) -> bool:
    """Return whether a write names only this host's instances and addresses, within the client's rules."""
    if lacks_token(host, call, declared.before):
        return False
    for each in filter(None, (declared.before.copy, declared.before.declared, declared.after.declared)):
        if each.is_from_file or not each.belongs_to(call.app.agent.name) or not may_change(access, each):
            return False
    return host.has_addresses(declared.after, call.app.agent.address)
