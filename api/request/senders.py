"""Identify the process behind a request for an instance, and renew leases on its behalf.

:mod:`discovery.base.holders` has the rule that this serves.
"""

import contextlib
import time
from collections.abc import Iterable, Sequence
from typing import Final

from aiohttp import web
from multidict import istr

from discovery.api.request.context import Call
from discovery.api.request.facts import Fact
from discovery.api.request.loopback import NOTE
from discovery.api.schema import codec
from discovery.base import feature_levels
from discovery.base.command import Deregister, NoteRival, Register, Sender, Written
from discovery.base.errors import HolderConflict, RegistryError
from discovery.base.model import InstanceRecord
from discovery.base.validation import address_rules
from discovery.cluster.lease.heartbeats import Beat, HeartbeatResult, Records
from discovery.cluster.store import Store

NEW_PROCESS: Final = istr("X-Registry-New-Process")
"""In a registration, ``true`` says that its process has just started."""
OPERATOR: Final = " as operator"
REPLACED_NOTE: Final = "nothing was changed, because another process has registered this ID since"
"""For the protocols in which an error would make a replaced client take the ID back."""
NOTES_PER_REQUEST_MAX: Final = 10

_Names = tuple[str, str, str]
ClientBeat = tuple[str, str, str, int]
"""The namespace, service and ID in a heartbeat, and the lease that it names, or 0."""


def source_of(call: Call) -> str:
    """Return where a request comes from, or an empty string if that is hidden.

    It is the same whichever node a client calls, so that an election or a failover does not change it.
    """
    caller = call.forwarded or call.caller
    if caller.is_hidden:  # a client could lie about that address, but only to be taken for a rival
        source = call.forwarded_for
        source = "" if address_rules.address_rule(source) else source
    elif not caller.is_local:
        source = caller.address
    elif caller.address in ("127.0.0.1", "::1", caller.agent_address):
        source = caller.agent_address
    else:  # every host has the same addresses for its containers
        source = f"{caller.address} on {caller.agent_address}"
    # This tells an operator from a service on the same host.
    is_operator = call.access.name and call.access.allows("operate")
    return source + OPERATOR if source and is_operator else source


def sender_of(call: Call, stamp: int = 0) -> Sender:
    """Return the client of a request. ``stamp`` is its timestamp, if it sends one."""
    return Sender(source_of(call), stamp)


def registering(call: Call) -> Sender:
    """Return the client of a native registration. Raises InvalidInput."""
    value = call.request.headers.get(NEW_PROCESS)
    if value is None:
        return Sender(source_of(call))
    if value.lower() not in ("true", "false"):
        codec.reject(str(NEW_PROCESS), "must be true or false", value)
    return Sender(source_of(call), is_new=value.lower() == "true")


def now_ms() -> int:
    """Return the Unix time with which the times of rivals are compared."""
    return time.time_ns() // 1_000_000


async def renew(call: Call, beats: Sequence[ClientBeat], records: Records, stamp: int = 0) -> HeartbeatResult:
    """Renew leases, unless the client has been replaced or must register again. Raises ServerError."""
    registry = call.registry
    if registry.level < feature_levels.HOLDERS:  # the leader may be too old to know senders
        return await registry.heartbeat(beats, records)

    result = None
    if (claims := _undisputed(call.store, beats, records, stamp)) is not None:
        result = await registry.heartbeat(claims, records)
    if result is None or (result.conflict and claims != beats):  # a lease from this node's copy may be outdated
        result = await registry.heartbeat(_described(call, beats, stamp))
    if result.conflict:
        refused = set(result.conflict)
        await _note_heartbeats(call, (beat for beat in beats if beat[:3] in refused), sender_of(call, stamp))
    return result


def _undisputed(store: Store, beats: Sequence[ClientBeat], records: Records, stamp: int) -> list[Beat] | None:
    """Return heartbeats that all name a lease, or ``None`` if it matters who sends them.

    Most IDs have had only one process. A successor gets another lease, so the lease is all that the leader needs.
    """
    disputed = store.rivals.by_instance
    claims: list[Beat] = []
    for (namespace, service, id, lease), record in zip(beats, records, strict=True):
        if record is None:
            return None
        registrant = record.registrant
        if registrant is not None and (registrant.doubt or stamp not in (0, registrant.stamp)):
            return None
        if not lease and disputed and (namespace, service, id) in disputed:
            return None
        claims.append((namespace, service, id, lease or record.lease))
    return claims


def _described(call: Call, beats: Sequence[ClientBeat], stamp: int) -> list[Beat]:
    """Return the heartbeats with their sender in place of a missing lease."""
    sender = sender_of(call, stamp)
    described: list[Beat] = []
    for (namespace, service, id, lease), record in zip(beats, call.store.records(beats), strict=True):
        # The client may have changed its instance under the same lease since the backup.
        is_outdated = record is not None and record.registrant is not None and record.registrant.doubt == "outdated"
        described.append((namespace, service, id, sender if is_outdated else lease or sender))
    return described


async def _note_heartbeats(call: Call, beats: Iterable[ClientBeat], sender: Sender) -> None:
    notes = 0
    for namespace, service, id, lease in beats:
        notes += await note_heartbeat(call, (namespace, service, id), sender, lease)
        if notes == NOTES_PER_REQUEST_MAX:
            return


async def note_heartbeat(call: Call, names: _Names, sender: Sender, lease: int = 0) -> bool:
    """Record now and then that a rival lives, for ``status`` and ``explain``. Return whether that was due."""
    record = call.store.instance(*names)
    if record is None:
        return False
    holders = call.store.holders(record)
    # An edge names the leases of its copy in a batch, so a wrong one there shows no process.
    is_unfounded = Fact.RENEWS_INSTANCES in call.facts and holders.rival_of(sender, lease) is None
    if is_unfounded or not holders.needs_note(sender, lease, now_ms()):
        return False
    await note(call, NoteRival(*names, sender, lease))
    return True


async def note(call: Call, command: NoteRival) -> None:
    """Record what a refused request shows. Its client gets the refusal even if that fails."""
    if call.registry.level >= feature_levels.HOLDERS:
        with contextlib.suppress(RegistryError):
            await call.registry.write(command, actor=call.actor)


async def note_registration(call: Call, command: Register) -> None:
    """Record a registration that had to leave the instance to another process."""
    if command.sender is not None:
        spec = command.instance
        names = (spec.namespace, spec.service, spec.id)
        await note(call, NoteRival(*names, command.sender, addresses=spec.addresses, ports=spec.ports))


async def deregister(call: Call, command: Deregister) -> Written:
    """Apply a client's deregistration. Raises HolderConflict for a rival, which then counts as stopped."""
    try:
        return await call.write(command)
    except HolderConflict:
        await note_stop(call, (command.namespace, command.service, command.id), command.holder)
        raise


async def note_stop(call: Call, names: _Names, lease: int = 0) -> None:
    """Record that a rival has tried to deregister."""
    record = call.store.instance(*names)
    sender = sender_of(call)
    rival = None if record is None else call.store.holders(record).rival_of(sender, lease)
    if rival is not None and not rival.has_left:  # so a retry does not keep it from lapsing
        await note(call, NoteRival(*names, sender, lease, has_left=True))


def was_ignored(response: web.StreamResponse) -> bool:
    """Return whether a successful response only tells a replaced client that nothing was changed."""
    return isinstance(response, web.Response) and response.headers.get(NOTE) == REPLACED_NOTE


def require_not_replaced(call: Call, record: InstanceRecord | None, if_revision: int | None = None) -> None:
    """Refuse a rival's request to a route for operators. Raises HolderConflict."""
    if record is None or call.access.allows("operate") or if_revision is not None:
        return
    if call.store.holders(record).is_replaced(sender_of(call), now_ms()):
        raise HolderConflict(
            f"instance {record.spec.id} now belongs to another process, at {record.spec.addresses[0]}, so nothing was "
            "changed; to change that one from this host, use a token that may operate"
        )
