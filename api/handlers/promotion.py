"""Write a change of a service's ``active_host``, and wait until the hosts have it in their kernels."""

import asyncio
import contextlib
from collections.abc import AsyncIterator, Collection, Iterator, Mapping
from typing import Final, cast

from msgspec.structs import replace

from discovery.api.handlers import active_host
from discovery.api.handlers.active_host import Move
from discovery.api.request.context import Call
from discovery.base.command import SetService, Written
from discovery.base.errors import Conflict, OutcomeUnknown, PreconditionFailed, RegistryError
from discovery.base.model import Handover, Service, ServiceRecord
from discovery.base.text import brief
from discovery.cluster.registry import handovers, remembered_hosts
from discovery.cluster.registry.agent_contacts import Lag, NodeRegistry

POLL_S: Final = 0.05  # the service has no active host meanwhile
START_S_MAX: Final = 3.0


async def write(call: Call, command: SetService, move: Move | None) -> Written:
    """Write a service's settings. Raises Conflict if the calls have stayed with a host that did not fence its copy."""
    spec = command.service
    if move is not None:
        command = replace(command, service=replace(spec, active_host=move.first_step(spec.active_host)))
    result = await call.write(command)
    written = cast(ServiceRecord, result.service)

    # A client that repeats its request at another node gets the result of the first step here.
    begun = Handover.of(written.spec.active_host)
    if begun is not None and begun.successor == spec.active_host:
        record = await _finish(call, written)
        return replace(result, service=record, revision=record.mod_revision, dns=record.mod_revision)
    if begun is None and move is not None and _is_choice(move, written):
        await date_choices(call, spec.namespace, [spec.name])
    return result


def _is_choice(move: Move, written: ServiceRecord) -> bool:
    """Return whether a client meant the ``active_host``. One that changes another setting just sends it back."""
    return move.is_change or (written.spec.active_host is not None and written.mod_revision == move.revision)


async def date_choices(call: Call, namespace: str, services: Collection[str]) -> None:
    """Keep what the hosts remember from replacing the active hosts that a request has written."""
    if not call.store.restored:
        return
    with _interruptible(f"the choice of the active hosts in {namespace}", "Repeat it"):
        while True:
            await call.registry.barrier()
            with contextlib.suppress(PreconditionFailed):
                for note in remembered_hosts.note_choice(call.store, call.registry.level, namespace, services):
                    await call.registry.write(note, actor=call.actor)
                return


async def take_from(call: Call, owner: str, namespace: str, successors: Mapping[str, str]) -> None:
    """Promote hosts whose copies are still apart from a project, for all of some services or none. Raises Conflict."""
    fencing = await active_host.require_contact(call, Service(namespace, min(successors)), [owner])
    await call.registry.barrier()
    begun = []
    for name, host in successors.items():
        record = call.store.service(namespace, name)
        move = active_host.move_from(record)._replace(fencing=fencing)
        settings = record.spec if record else Service(namespace, name)
        command = remembered_hosts.with_active_host(settings, move.first_step(host), move.revision)
        result = cast(Written, await call.registry.write(command, actor=call.actor))
        begun.append((move, cast(ServiceRecord, result.service)))
    if not fencing:
        return

    outcomes = await asyncio.gather(*(_finish(call, record) for _, record in begun), return_exceptions=True)
    if errors := [outcome for outcome in outcomes if isinstance(outcome, BaseException)]:
        for (move, _), outcome in zip(begun, outcomes, strict=True):
            if isinstance(outcome, ServiceRecord):  # its successor is apart, so it has had no calls
                undo = remembered_hosts.with_active_host(outcome.spec, move.before, outcome.mod_revision)
                await call.registry.write(undo, actor=call.actor)
        raise errors[0]


async def _finish(call: Call, first_step: ServiceRecord) -> ServiceRecord:
    """Take the second step, and return the settings after it. Raises Conflict unless the successor is active then."""
    spec = first_step.spec
    name = f"{spec.name}.{spec.namespace}"
    begun = cast(Handover, Handover.of(spec.active_host))
    remedy = "The cluster finishes or undoes it once it has a leader; `discovery project list` shows the active host"
    with _interruptible(f"the promotion of {name}", remedy):
        await call.registry.barrier()
        async for lags, waited_s in _reports(call):
            record = call.store.service(spec.namespace, spec.name)
            if record is None or not Handover.of(record.spec.active_host):
                break
            await handovers.take_second_step(call.registry, record, lags, waited_s, call.actor)

    host = None if record is None else record.spec.active_host
    if record is not None and host == begun.successor:
        return record
    if host not in (None, begun.former):
        raise Conflict(f"somebody else has made {host} the active host of {name} in the meantime")
    late = handovers.late_hosts(first_step, lags) or begun.fencing  # a report may have arrived since
    raise Conflict(
        f"{brief(late)} has not confirmed that its copy of {name} refuses calls, so the promotion was undone. "
        "Its container process may be stopped or overloaded while the copy still takes calls: see `discovery status`, "
        "and repeat this. Add --force only once you have made sure that the copy is down"
    )


@contextlib.contextmanager
def _interruptible(what: str, remedy: str) -> Iterator[None]:
    """Turn an error after a request's first write into one that does not deny that write."""
    try:
        yield
    except RegistryError as error:
        raise OutcomeUnknown(f"{what} was interrupted: {error.detail}. {remedy}") from error


async def start_notes(call: Call, record: ServiceRecord | None) -> tuple[str, ...]:
    """Wait until the new active host serves the service, and return a note if it does not."""
    host = "" if record is None else record.spec.sole_host
    if record is None or not host or not isinstance(call.registry, NodeRegistry):
        return ()
    lags = await call.registry.agents.lags()
    is_reporting = lags.get(host, Lag()).installed_revision is not None
    if is_reporting and not await _installs(call, host, record.mod_revision):
        return (f"{host} has not installed the change yet, so calls fail until it has; see `discovery status`",)
    return ()


async def _installs(call: Call, host: str, revision: int) -> bool:
    """Wait briefly until a host has installed a revision, and return whether it has."""
    async for lags, waited_s in _reports(call):
        if handovers.has_installed(lags, host, revision):
            return True
        if waited_s > START_S_MAX:
            break
    return False


async def _reports(call: Call) -> AsyncIterator[tuple[Mapping[str, Lag], float]]:
    """Keep yielding what the hosts have last reported, with the seconds since the start."""
    clock = asyncio.get_running_loop().time
    started_s = clock()
    while True:
        lags = await cast(NodeRegistry, call.registry).agents.lags()  # edges forward all writes
        yield lags, clock() - started_s
        await asyncio.sleep(POLL_S)
