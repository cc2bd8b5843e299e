"""The scenarios that make real calls: ``quorum-loss``, ``host-loss`` and ``container-death``."""

import asyncio
import contextlib
import os
import shlex
import signal
import tempfile
import time
from collections.abc import AsyncIterator
from typing import Final

from discovery.base.syntax.inputs import join_host_port
from discovery.base.system import netlink
from discovery.cli.drill.call_workload import CALL_TIMEOUT_S, CalledService, call
from discovery.cli.drill.cluster import ClusterError
from discovery.cli.drill.context import RECOVERY_TIMEOUT_S, DrillContext
from discovery.cli.drill.dns_client import Endpoint
from discovery.cli.drill.faults import OUTPUT_CHARS_MAX, CommandInjector, InjectionError
from discovery.cli.drill.plan import Commands, FaultPlan, expand
from discovery.cli.drill.report.evaluation import FAILOVER_S_GOALS, TOLERANCE
from discovery.cli.drill.report.observations import Span
from discovery.cli.drill.workload import poll

BOOT_TIMEOUT_S: Final = 300.0
PROVIDER_EXIT_S: Final = 5.0


async def quorum_loss(context: DrillContext) -> None:
    """Stop followers until the leader has no quorum, for longer than a TTL.

    The nodes are not killed, because a service manager would restart them at once.
    """
    for _ in range(context.scale.rounds):
        leader = await context.leader()
        nodes = context.target.nodes
        followers = [node for node in nodes if node != leader]
        stopped = followers[: (len(nodes) + 1) // 2]
        service = CalledService(context, down=stopped)
        async with service.provided(), service.calling():
            for node in stopped:
                stopping = time.monotonic()
                await context.inject("stop", node, f"stop {node}")
            lost = time.monotonic()
            context.mark("the quorum is lost", is_action=False)
            await asyncio.sleep(context.scale.pause_s)
            for node in stopped:
                await context.check_fault(node)
            service.seen.no_quorum = Span(lost, time.monotonic())
            await context.undo(stopped[0])
            service.seen.write_outage = Span(stopping, time.monotonic())
            for node in stopped[1:]:
                await context.undo(node)
            await context.target.wait_healthy(RECOVERY_TIMEOUT_S)


async def host_loss(context: DrillContext) -> None:
    """Silence a provider's host. The drill keeps renewing the lease, so only a suspect mark can hide the provider."""
    assert context.plan is not None
    host = context.plan.host
    assert host is not None
    injector = CommandInjector(FaultPlan(Commands(kill=host.kill, start=host.start), timeout=context.plan.timeout))
    endpoint = await _host_address(context, host.name), host.port
    command = expand(host.provider, id=host.name, port=str(host.port))
    for _ in range(context.scale.rounds):
        service = CalledService(context, down=[host.name])
        async with (
            service.provided(),
            service.registered(service.victim, endpoint, {"host": host.name}),
            _victim(service, command, context.plan.timeout),
        ):
            await _lose_host(context, service, injector, host.name, endpoint)


async def container_death(context: DrillContext) -> None:
    """Kill a container that the drill has started, and that its host has registered."""
    assert context.plan is not None
    container = context.plan.container
    assert container is not None
    injector = CommandInjector(FaultPlan(Commands(kill=container.kill), timeout=context.plan.timeout))
    for _ in range(context.scale.rounds):
        service = CalledService(context)
        command = expand(container.provider, id=service.victim, service=service.name)
        async with (
            service.provided(),
            _victim(service, command, context.plan.timeout) as endpoint,
            service.calling(endpoint),
        ):
            service.seen.fault = time.monotonic()
            context.mark(f"kill the container {service.victim}")
            await injector.perform("kill", service.victim)
            await _confirm_death(service.victim, endpoint, context.scale.confirm_s)
            await _wait_for_failover(context, service, "container-death")


async def _live_agents(context: DrillContext) -> dict[str, str]:
    """Return the address of each live node and edge."""
    agents = await context.target.agents()
    return {agent.name: agent.address for agent in agents if agent.status == "alive"}


async def _host_address(context: DrillContext, name: str) -> str:
    addresses = await _live_agents(context)
    if name not in addresses:
        raise ClusterError(f"{name} is not a live node or edge of this cluster: correct host.name in the --config file")
    if any(own.ip == addresses[name] for own in netlink.addresses()):
        raise ClusterError(f"the drill runs on {name}, so it could not start that host again: run it on another host")
    return addresses[name]


async def _lose_host(
    context: DrillContext, service: CalledService, injector: CommandInjector, name: str, endpoint: Endpoint
) -> None:
    """Kill the host during calls, and start it whatever happens. The calls end first: a reboot ends the provider."""

    async def start() -> None:
        context.mark(f"start the host {name}")
        try:
            await injector.perform("start", name)
        except InjectionError as error:
            context.progress(f"FAILED to start {name}; do it manually: {error}")
            raise

    async def has_returned() -> bool:
        probe = context.probes.get(name)
        now = time.monotonic()
        serves_dns = probe is None or probe.has_answered(since=now - 1.0)
        resolves = await service.victim_endpoint() is not None
        return serves_dns and resolves and name in await _live_agents(context)

    try:
        async with contextlib.AsyncExitStack() as undo, service.calling(endpoint):
            undo.push_async_callback(start)
            service.seen.fault = time.monotonic()
            context.mark(f"silence the host {name}")
            await injector.perform("kill", name)
            if not await poll(lambda: _is_silent(endpoint), context.scale.confirm_s):
                raise InjectionError(
                    f"the kill command for {name} succeeded, but its kernel still responds; "
                    "the command must cut the host's power or drop all its packets"
                )
            await _wait_for_failover(context, service, "host-loss")
        if not await poll(has_returned, BOOT_TIMEOUT_S):
            raise ClusterError(f"{name} did not return to DNS within {BOOT_TIMEOUT_S:g} s; see `discovery status`")
        await context.target.wait_healthy(BOOT_TIMEOUT_S)
        context.mark(f"{name} is back in DNS", is_action=False)
    finally:
        if service.seen.fault is not None:
            context.log.outages.setdefault(name, []).append(Span(service.seen.fault, time.monotonic()))


async def _is_silent(endpoint: Endpoint) -> bool:
    try:
        _, writer = await asyncio.wait_for(asyncio.open_connection(*endpoint), CALL_TIMEOUT_S)
    except OSError as error:
        return not isinstance(error, ConnectionError)  # a refusal comes from a live kernel
    writer.close()
    return False


async def _confirm_death(identity: str, endpoint: Endpoint, timeout_s: float) -> None:
    async def is_dead() -> bool:
        try:
            return await call(endpoint) != identity
        except OSError:
            return True

    if not await poll(is_dead, timeout_s):
        raise InjectionError(f"the kill command succeeded, but {identity} still answers; check that it uses {{id}}")


async def _wait_for_failover(context: DrillContext, service: CalledService, scenario: str) -> None:
    has_left = await poll(service.resolves_without_victim, FAILOVER_S_GOALS[scenario] * TOLERANCE)
    service.seen.victim_left = has_left
    if not has_left:
        context.mark("the dead provider is still in DNS", is_action=False)


@contextlib.asynccontextmanager
async def _victim(service: CalledService, command: list[str], timeout_s: float) -> AsyncIterator[Endpoint]:
    """Run the provider command during the block. Yield its endpoint once a call by name has reached it."""
    with tempfile.TemporaryFile() as output:
        try:
            process = await asyncio.create_subprocess_exec(
                *command, stdin=asyncio.subprocess.PIPE, stdout=output, stderr=output, start_new_session=True
            )
        except OSError as error:
            raise InjectionError(f"cannot run {shlex.join(command)}: {error.strerror}") from error
        assert process.stdin is not None
        try:
            process.stdin.write(f"{service.victim}\n".encode())
            try:
                endpoint = await _reach_victim(service, process, timeout_s)
            except InjectionError as error:
                output.seek(0)
                printed = " ".join(output.read().decode(errors="replace").split())[-OUTPUT_CHARS_MAX:]
                raise InjectionError(f"{error}; the command printed: {printed or 'nothing'}") from None
            yield endpoint
        finally:
            process.stdin.close()
            try:
                await asyncio.wait_for(process.wait(), PROVIDER_EXIT_S)
            except TimeoutError:  # ssh does not notice that its host has lost power
                os.killpg(process.pid, signal.SIGKILL)
                await process.wait()


async def _reach_victim(service: CalledService, process: asyncio.subprocess.Process, timeout_s: float) -> Endpoint:
    endpoint: Endpoint | None = None

    async def answers() -> bool:
        nonlocal endpoint
        if process.returncode is not None:
            raise InjectionError(f"the provider command exited with code {process.returncode}, but must keep running")
        endpoint = await service.victim_endpoint()
        with contextlib.suppress(OSError):
            return endpoint is not None and await call(endpoint) == service.victim
        return False

    is_reached = await poll(answers, timeout_s)
    if endpoint is None:
        raise InjectionError("the provider did not appear in DNS: check its labels and `discovery status`")
    if not is_reached:
        address = join_host_port(*endpoint)
        raise InjectionError(f"calls to {address} do not reach the provider: check the routes and the firewall")
    return endpoint
