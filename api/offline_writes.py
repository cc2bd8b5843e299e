"""Turn the write of a local client into a declaration (:mod:`discovery.agent.declarations`) during an outage.

The request is *rehearsed*: a node's handler runs on the host's view, also at an edge, and is stopped where it would
write. So each API parses, validates and authorizes as usual, and the agent sees only the resulting commands.
"""

from __future__ import annotations

import contextlib
from collections.abc import Awaitable, Callable, Iterator
from copy import copy
from functools import partial
from typing import Final, NamedTuple, NoReturn, cast

import msgspec
from aiohttp import web
from msgspec.structs import replace

from discovery import feature_levels
from discovery.access import acl
from discovery.access.acl import Access, AccessTarget
from discovery.agent import commands
from discovery.agent.declarations import Declaration
from discovery.agent.entries import Entry, Name
from discovery.agent.host import Host
from discovery.agent.slow_requests import IfSlow
from discovery.api.auth import CONSUL_PREFIX, request_token
from discovery.api.http import problem
from discovery.api.http.server import connection_of
from discovery.api.request.context import CLIENT, Call, ServedRegistry
from discovery.api.request.token_access import access_of
from discovery.command import Batch, Command, Deregister, Register, SetStatus
from discovery.errors import NotApplied, Queued, RegistryError
from discovery.store import Store

Handler = Callable[[Call], Awaitable[web.StreamResponse]]

_QUEUED: Final = (
    "the cluster is out of reach; this agent shows the change to the callers on its host, and will try to deliver it; "
    "repeat the request to learn the outcome"
)


class Write(NamedTuple):
    """An endpoint whose requests can be declared.

    Attributes:
        at_node: the handler of a node.
        service_of: returns the Consul service that a request names. Native commands name their own instances.
    """

    at_node: Handler
    service_of: Callable[[Call], Awaitable[Name | None]] | None


class _Declared(NamedTuple):
    name: Name
    before: Declaration
    declaration: Declaration
    is_removal: bool


class _Attempt(msgspec.Struct, frozen=True):
    """A client's request, when it began, and what it has declared so far."""

    write: Write
    host: Host
    call: Call
    sent_s: float
    declared: list[_Declared]


class _Rehearsal:
    """A registry that reads the host's view, and collects commands instead of applying them."""

    def __init__(self, call: Call) -> None:
        self._view: Final = call.app.view
        self.level: Final = max(call.registry.level, feature_levels.DECLARATIONS)  # 0 if an edge starts in a cut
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


async def declaring(write: Write, host: Host, handler: Handler, call: Call) -> web.StreamResponse:
    """Send a write to the cluster. While that is out of reach, also declare it."""
    attempt = _Attempt(write, host, call, sent_s=host.clock(), declared=[])
    declared = attempt.declared
    if host.declarations.items or host.is_stale:
        await _declare(attempt)
    if declared and host.is_cut_off and all(map(_is_from_tracker, declared)):
        return _queued(call)  # its next request, with the container's new address, waits for this one

    try:
        if declared:
            response = await _send_in_order(host, handler, call, declared)
        else:
            with IfSlow(host.slow_requests, partial(_declare_while_waiting, attempt)):
                response = await handler(call)
    except RegistryError as error:
        if await _stays_queued(attempt, error.status):
            return _queued(call)
        raise
    is_plain_success = response.status < 300 and not declared
    if not is_plain_success and await _stays_queued(attempt, response.status):
        return _queued(call)
    return response


async def _declare_while_waiting(attempt: _Attempt) -> None:
    """Declare a slow request as soon as the agent notices an outage. The requests wake in the order of arrival."""
    call = attempt.call
    if call.request.method == "DELETE":  # the removal of a container counts at once
        await _declare(attempt)
    await attempt.host.outage.wait()
    is_reading_body = call.request.body_exists and not call.body
    if not is_reading_body:
        await _declare(attempt)


def _is_from_tracker(declared: _Declared) -> bool:
    entry = declared.declaration.entry or declared.before.entry or declared.before.base
    return commands.is_tracked(entry)


async def _send_in_order(host: Host, handler: Handler, call: Call, declared: list[_Declared]) -> web.StreamResponse:
    """Keep the delivery of an earlier declaration from overtaking a request."""
    async with contextlib.AsyncExitStack() as stack:
        for each in declared:
            if not host.record.is_withdrawn(each.name):  # otherwise the request waits for that removal
                await stack.enter_async_context(host.requesting(each.name))
        return await handler(call)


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
    names_lease = "lease" in call.request.query
    for each in declared:
        host.answered(each.name, sent_s, is_removal=each.is_removal, is_accepted=status < 300, names_lease=names_lease)
    if declared:
        await host.save()
    return False


def _queued(call: Call) -> web.StreamResponse:
    error = Queued(_QUEUED)
    if call.request.raw_path.startswith(CONSUL_PREFIX):  # Consul's clients retry after a 500
        return call.app.respond(500, problem.plain_text(error), problem.TEXT)
    return call.app.problem(error)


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
        declaration = each.declaration
        if has_left and declaration.is_status:
            declaration = replace(declaration, is_conditional=True)
        is_abandoned_registration = has_left and not each.is_removal and not declaration.is_status
        if not is_abandoned_registration and _is_allowed(host, call, access, each):
            is_recorded = host.declare(each.name, declaration, request_token(call), attempt.sent_s)
            if is_recorded:
                declared.append(each)
    if declared:
        await host.publish_declarations()


def _effects(host: Host, call: Call, rehearsal: _Rehearsal, service: Name | None) -> Iterator[_Declared]:
    for command in rehearsal.commands:
        if isinstance(command, Batch) and service is not None:
            entry = commands.after_batch(rehearsal.store, command, host.record.agent, service)
            before = host.declaration(service)
            if entry is not None or before.entry is not None:  # the record takes the removal of a committed service
                changed = replace(before, entry=entry, is_new_process=before.follows_removal)
                yield _Declared(service, before, changed, is_removal=entry is None)
        elif isinstance(command, Register | Deregister | SetStatus):
            name = Name.of_instance(*commands.location_of(command))
            before = host.declaration(name)
            after = commands.after_command(before, command, rehearsal.store)
            if after is None:
                continue
            if after.is_status:
                after = replace(after, is_conditional=call.flag("keep_drain") or commands.is_tracked(after.entry))
            yield _Declared(name, before, after, is_removal=isinstance(command, Deregister))


def verified_access(host: Host, call: Call) -> Access | None:
    """Return what the cluster would let a local client do, or ``None`` if this host cannot tell or it is not local."""
    if CLIENT in call.request.headers or not call.caller.is_local:
        return None
    if not host.is_edge:
        return call.access
    # An edge may have admitted the request without a check, because a node checks what it forwards.
    text = request_token(call)
    if text and call.app.tokens.verify(text) is None:
        return None
    secret = host.tokens.secret_of(text)
    if secret is not None:
        return access_of(secret, acl.global_access("none"), lambda: True)
    return call.access if host.tokens.needs_no_token else None


def may_change(access: Access, entry: Entry) -> bool:
    """Return whether a client may register or remove an entry."""
    assert entry.instance is not None
    spec = entry.instance.spec
    return access.allows("register", AccessTarget(spec.namespace, spec.service)) or access.owns(spec)


def _is_allowed(host: Host, call: Call, access: Access, declared: _Declared) -> bool:
    """Return whether a declaration names only this host's instances and addresses, within the client's rules."""
    base = declared.before.base
    entry = declared.declaration.entry
    for each in filter(None, (base, declared.before.entry, entry)):
        if each.is_from_file or not each.belongs_to(call.app.agent.name) or not may_change(access, each):
            return False
    return host.has_addresses(declared.declaration, call.app.agent.address)
