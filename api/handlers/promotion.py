"""Write a change of a service's ``active_host``, and wait until the hosts have it in their kernels."""

import asyncio
from collections.abc import AsyncIterator, Collection, Mapping
from typing import Final, cast

from msgspec.structs import replace

from discovery.api.handlers.active_host import Move
from discovery.api.request.context import Call
from discovery.base.command import SetService, Written
from discovery.base.errors import Conflict, OutcomeUnknown, RegistryError
from discovery.base.model import REPLICATED, Handover, Service, ServiceRecord, contenders
from discovery.base.text import brief
from discovery.cluster.registry import handovers, remembered_hosts
from discovery.cluster.registry.agent_contacts import Lag, NodeRegistry

POLL_S: Final = 0.05  # the service has no active host meanwhile
START_S_MAX: Final = 3.0


async def write(call: Call, command: SetService, move: Move | None) -> Written:
    """Write a service's settings. Raises Conflict if the calls have stayed with a host that did not fence its copy."""
    spec = command.service
    if move is not None:
        for note in remembered_hosts.note_choice(call.store, call.registry.level, spec.namespace, [spec.name]):
            await call.registry.write(note, actor=call.actor)
    if move is not None and move.fencing:
        if command.if_revision is None:
            command = replace(command, if_revision=move.revision)
        if move.before in (None, REPLICATED):
            return await _end_replicas(call, command, move)
        if contenders(move.before):
            return await _end_dispute(call, command, move)
        handover = Handover(str(move.before), spec.sole_host)
        command = replace(command, service=replace(spec, active_host=str(handover)))

    result = await call.write(command)
    # A client that repeats its request at another node gets the result of the first step here.
    begun = Handover.of(result.service.spec.active_host) if result.service else None
    if begun is None or begun.successor != spec.active_host:
        return result
    record = await _settle(call, spec)
    if record is None or record.spec.active_host != begun.successor:
        raise _unfenced(spec, [begun.former], None if record is None else record.spec.active_host)
    return replace(result, service=record, revision=record.mod_revision, dns=record.mod_revision)


async def _settle(call: Call, spec: Service) -> ServiceRecord | None:
    """Take the second step, and return the settings after it."""
    try:
        await call.registry.barrier()
        async for lags, waited_s in _reports(call):
            record = call.store.service(spec.namespace, spec.name)
            if record is None or not Handover.of(record.spec.active_host):
                return record
            await handovers.write_step(call.registry, handovers.second_step(record, lags, waited_s), call.actor)
    except RegistryError as error:
        raise OutcomeUnknown(
            f"the promotion of {spec.name}.{spec.namespace} was interrupted: {error.detail}. The cluster finishes or "
            "undoes it once it has a leader; `discovery project list` shows the active host"
        ) from error
    raise AssertionError("the reports have no end")


async def _end_replicas(call: Call, command: SetService, move: Move) -> Written:
    """Leave the calls to one of the hosts that have them. That needs only one step, because no copy starts to serve."""
    result = await call.write(command)
    record = cast(ServiceRecord, result.service)
    if late := await _late_hosts(call, move.fencing, record.mod_revision, handovers.FENCE_S_MAX):
        restored = replace(record.spec, active_host=move.before)
        undo = SetService(restored, record.mod_revision, clears_active_host=move.before is None)
        await handovers.write_step(call.registry, undo, call.actor)
        raise _unfenced(record.spec, late, move.before)
    return result


async def _end_dispute(call: Call, command: SetService, move: Move) -> Written:
    """Choose among hosts that have all lost the calls. The dispute itself was the first step."""
    if late := await _late_hosts(call, move.fencing, move.revision, handovers.FENCE_S_MAX):
        raise _unfenced(command.service, late, None)
    return await call.write(command)


async def start_notes(call: Call, record: ServiceRecord | None) -> tuple[str, ...]:
    """Wait until the new active host serves the service, and return a note if it does not."""
    host = "" if record is None else record.spec.sole_host
    if record is None or not host or not isinstance(call.registry, NodeRegistry):
        return ()
    lags = await call.registry.agents.lags()
    is_reporting = lags.get(host, Lag()).installed_revision is not None
    if is_reporting and await _late_hosts(call, [host], record.mod_revision, START_S_MAX):
        return (f"{host} has not installed the change yet, so calls fail until it has; see `discovery status`",)
    return ()


async def _late_hosts(call: Call, hosts: Collection[str], revision: int, timeout_s: float) -> list[str]:
    """Wait until some hosts have installed a revision, and return those that have not."""
    late = sorted(hosts)
    async for lags, waited_s in _reports(call):
        late = [host for host in late if not handovers.has_installed(lags, host, revision)]
        if not late or waited_s > timeout_s:
            break
    return late


async def _reports(call: Call) -> AsyncIterator[tuple[Mapping[str, Lag], float]]:
    """Keep yielding what the hosts have last reported, with the seconds since the start."""
    clock = asyncio.get_running_loop().time
    started_s = clock()
    while True:
        lags = await cast(NodeRegistry, call.registry).agents.lags()  # edges forward all writes
        yield lags, clock() - started_s
        await asyncio.sleep(POLL_S)


def _unfenced(spec: Service, hosts: Collection[str], active_host: str | None) -> Conflict:
    name = f"{spec.name}.{spec.namespace}"
    if active_host not in (None, REPLICATED, *hosts):
        return Conflict(f"somebody else has made {active_host} the active host of {name} in the meantime")
    return Conflict(
        f"{brief(hosts)} has not confirmed that its copy of {name} refuses calls, so the promotion was undone. "
        "Correct what `discovery status` reports there, or make sure that the copy is down and repeat this with --force"
    )
