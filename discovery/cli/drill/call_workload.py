"""A temporary service with real providers, and a client that calls it by name.

Two providers run in the drill's process and stay alive. A scenario can add a third, the *victim*, and let it die. The
client caches no answer and repeats no call, so every stale record shows as failed calls. A second client resolves only
once, as nginx does. It needs a service address to survive the victim.
"""

import asyncio
import contextlib
import random
import secrets
import time
from collections.abc import AsyncIterator, Collection, Mapping
from dataclasses import replace
from typing import Final

from discovery.api.schema.responses.agents import AgentView
from discovery.api.schema.responses.services import ServiceView
from discovery.api.schema.responses.settings import SettingsView
from discovery.base.syntax.inputs import join_host_port
from discovery.base.system import netlink
from discovery.cli.drill import provider
from discovery.cli.drill.cluster import NO_HOST, ClusterError, TargetCluster
from discovery.cli.drill.context import NAMESPACE, DrillContext
from discovery.cli.drill.dns_client import DnsClient, Endpoint, dns_client
from discovery.cli.drill.expiry_workload import CALLED_PREFIX, exempt_from_brake
from discovery.cli.drill.report.observations import Call, CallObservations
from discovery.cli.drill.workload import Instances, at_rate, poll, running

STEADY_PROVIDERS: Final = 2  # suspect marks hide at most half of a service
LOOPBACK: Final = "127.0.0.1"
CALLS_PER_SECOND: Final = 40.0
ONCE_CALLS_PER_SECOND: Final = 10.0  # of the client that resolves once
CALL_TIMEOUT_S: Final = 2.0
RESPONSE_BYTES_MAX: Final = 4096
IDENTITY_CHARS_MAX: Final = 80


async def call(endpoint: Endpoint) -> str:
    """Return the identity of the server at an endpoint: the last line of its response. Raises :class:`OSError`."""
    async with asyncio.timeout(CALL_TIMEOUT_S):
        reader, writer = await asyncio.open_connection(*endpoint)
        with contextlib.closing(writer):
            writer.write(b"GET / HTTP/1.0\r\n\r\n")
            try:
                response = await reader.readexactly(RESPONSE_BYTES_MAX)
            except asyncio.IncompleteReadError as end:
                response = end.partial
    if response.startswith(b"HTTP/"):
        response = response.partition(b"\r\n\r\n")[2]
    lines = response.decode(errors="replace").strip().splitlines()
    if not lines:  # the server died while it responded
        raise ConnectionResetError("empty response")
    return lines[-1][:IDENTITY_CHARS_MAX]


async def _judge_call(endpoint: Endpoint, sent: float, expected: Collection[str]) -> tuple[Call, str]:
    """Call an endpoint at which one of the ``expected`` providers should be. Return the outcome, and who answered."""
    address = join_host_port(*endpoint)
    try:
        identity = await call(endpoint)
    except OSError as failure:
        return Call(sent, error=f"{address}: {type(failure).__name__}"), ""
    return Call(sent, stranger="" if identity in expected else f"{address} answered {identity!r}"), identity


async def _balancing_host(target: TargetCluster) -> AgentView | None:
    """Return the agent of this host if its callers get service addresses by default."""
    settings = await target.read("/api/v1/settings", SettingsView)
    if settings is None or not settings.service_addresses:
        return None
    own = {address.ip for address in netlink.addresses()}
    for agent in await target.agents():
        if agent.address in own and agent.network and agent.network.has_service_addresses:
            return agent
    return None


class CalledService:
    """The service and its client. The client queries every DNS server in turn, except those named in ``down``."""

    def __init__(self, context: DrillContext, down: Collection[str] = ()) -> None:
        self._context = context
        self._down = down
        self._prefix = f"{CALLED_PREFIX}{secrets.token_hex(3)}-"
        self.name = f"{self._prefix}0"
        self.victim = f"drill-{secrets.token_hex(4)}"
        self.seen = CallObservations()
        self._dns_name = f"{self.name}.{NAMESPACE}.svc.{context.target.zone}"
        self._steady: dict[Endpoint, str] = {}
        self._servers: list[DnsClient] = []
        self._stack = contextlib.AsyncExitStack()

    @contextlib.asynccontextmanager
    async def provided(self) -> AsyncIterator[None]:
        """Run the steady providers for the duration of the block. Raises :class:`ClusterError`."""
        context = self._context
        await exempt_from_brake(context.target, NAMESPACE, [self.name])
        async with self._stack as stack:
            for name, probe in context.probes.items():
                if name not in self._down:
                    self._servers.append(await stack.enter_async_context(dns_client(probe.host, probe.port)))
            for _ in range(STEADY_PROVIDERS):
                await self._add_steady(LOOPBACK, 0, NO_HOST)
            if not await poll(self.resolves_without_victim, context.scale.confirm_s):
                raise ClusterError(f"{self._dns_name} did not resolve at every server; see `discovery status`")
            yield

    async def _add_steady(self, address: str, port: int, fields: Mapping[str, str]) -> Endpoint:
        """Run a provider until the block of :meth:`provided` ends. Raises :class:`OSError`."""
        identity = f"{self.name}-{len(self._steady)}"
        server = await provider.start(identity, address, port)
        self._stack.callback(server.close)
        endpoint: Endpoint = server.sockets[0].getsockname()
        await self._stack.enter_async_context(self.registered(identity, endpoint, fields))
        self._steady[endpoint] = identity
        return endpoint

    @contextlib.asynccontextmanager
    async def registered(self, identity: str, endpoint: Endpoint, fields: Mapping[str, str]) -> AsyncIterator[None]:
        """Register a provider, and renew its lease for the duration of the block."""
        target = self._context.target
        instance = Instances(
            target.urls,
            count=1,
            ttl_s=self._context.scale.ttl_s,
            namespace=NAMESPACE,
            prefix=self._prefix,
            fields={"address": endpoint[0], "ports": {"http": endpoint[1]}, **fields},
            id_prefix=f"{identity}-",
        )
        try:
            await instance.register(target.http)
            async with running(instance.run(target.http)):
                yield
        finally:
            await instance.deregister(target.http)

    @contextlib.asynccontextmanager
    async def calling(self, victim: Endpoint | None = None) -> AsyncIterator[None]:
        """Call the service during the block, and for a moment before and after it."""
        kept = await self._resolve_once(victim)
        self._context.log.calls.append(self.seen)
        async with running(
            at_rate(CALLS_PER_SECOND, self._call_by_name),
            at_rate(ONCE_CALLS_PER_SECOND, lambda _: self._call_kept(kept)),
        ):
            await asyncio.sleep(self._context.scale.settle_s)
            yield
            await asyncio.sleep(self._context.scale.settle_s)

    async def _resolve_once(self, victim: Endpoint | None) -> Endpoint:
        """Return what a client keeps. Without a service address, it has the bad luck to get the victim."""
        try:
            if agent := await _balancing_host(self._context.target):
                endpoint = await self._service_endpoint(agent, victim[1] if victim else 0)
                self.seen.has_service_address = True
                return endpoint
        except (ClusterError, OSError) as error:  # the other measures do not depend on a service address
            self.seen.address_failure = str(error)
        return victim or next(iter(self._steady))

    async def _service_endpoint(self, agent: AgentView, port: int) -> Endpoint:
        """Give the service an address, and wait until DNS answers with it. Raises ClusterError or OSError."""
        context = self._context
        path = f"/api/v1/namespaces/{NAMESPACE}/services/{self.name}"
        # A service address keeps the port and never leads to loopback, so the steady providers cannot take over.
        _, port = await self._add_steady(agent.address, port, {"host": agent.name})
        await context.target.write("PUT", path, {"service_address": True, "min_healthy": 0})
        address = ""

        async def is_answered() -> bool:
            nonlocal address
            service = await context.target.read(path, ServiceView)
            address = str(service.address if service else None)
            reply = await self._servers[0].query(self._dns_name)
            return reply.addresses == {address}

        if not await poll(is_answered, context.scale.confirm_s):
            raise ClusterError("DNS did not answer with it; see `discovery status`")
        return address, port

    async def _call_kept(self, endpoint: Endpoint) -> None:
        outcome, identity = await _judge_call(endpoint, time.monotonic(), {self.victim, *self._steady.values()})
        self.seen.once_calls.append(replace(outcome, to_victim=identity == self.victim))

    async def resolves_without_victim(self) -> bool:
        """Return whether every server answers with exactly the steady providers."""
        return all(answer == set(self._steady) for answer in await self._answers())

    async def victim_endpoint(self) -> Endpoint | None:
        """Return the endpoint of the victim, if every server has it."""
        others = [answer.difference(self._steady) for answer in await self._answers()]
        return min(others[0]) if all(others) else None

    async def _answers(self) -> list[set[Endpoint]]:
        answers = await asyncio.gather(*(server.endpoints(self._dns_name) for server in self._servers))
        return [set(answer or ()) for answer in answers]

    async def _call_by_name(self, number: int) -> None:
        sent = time.monotonic()
        for attempt in (number, number + 1):  # as a resolver does after a lost packet
            endpoints = await self._servers[attempt % len(self._servers)].endpoints(self._dns_name)
            if endpoints is not None:
                break
        if not endpoints:
            self.seen.calls.append(Call(sent, error="the name did not resolve"))
            return

        endpoint = random.choice(endpoints)  # noqa: S311 -- load balancing
        outcome, _ = await _judge_call(endpoint, sent, {self._steady.get(endpoint, self.victim)})
        self.seen.calls.append(replace(outcome, to_victim=endpoint not in self._steady))
