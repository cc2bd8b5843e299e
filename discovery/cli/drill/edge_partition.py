"""The scenario ``edge-partition``: cut the edge on this host off from the nodes, and check guarantees 12 and 13.

The drill is a local client of the edge. It never registers anything a second time, so what returns after the partition
was brought back by the edge.
"""

import asyncio
import contextlib
import time
from collections.abc import AsyncIterator, Callable
from typing import Any, Final

import aiohttp
import msgspec

from discovery.api.schema.responses.instances import InstanceView
from discovery.cli.drill.cluster import POLL_TIMEOUT, READ_TIMEOUT, ClusterError, RequestDenied, planned_address
from discovery.cli.drill.context import POLL_INTERVAL_S, RECOVERY_TIMEOUT_S, DrillContext
from discovery.cli.drill.expiry_workload import exempt_from_brake
from discovery.cli.drill.faults import CommandInjector, InjectionError
from discovery.cli.drill.plan import Commands, FaultPlan
from discovery.cli.drill.real_services import SESSION_NAME
from discovery.cli.drill.report.observations import EdgeObservations
from discovery.cli.drill.workload import DnsProbe, poll, running

NAMESPACE: Final = "default"  # the only one that the Consul API shows
AGENT_TTL_S: Final = 12.0
TTL_S: Final = 8
BEAT_S: Final = 1.0
QUERIES_PER_SECOND: Final = 50.0
NOTICE_S: Final = 2.0  # for the edge to act on a report or on the end of a TTL
SESSION: Final = {"Name": SESSION_NAME, "TTL": "15s", "LockDelay": "1s", "Behavior": "delete"}
LOCK_WAIT_S: Final = 300
LOCK_TIMEOUT: Final = aiohttp.ClientTimeout(total=2 * LOCK_WAIT_S)
# The instances by role. Their addresses are reserved for benchmarks (RFC 2544).
LIVE: Final = {"reporting": "198.19.0.1", "beating": "198.19.0.2"}
DYING: Final = {"failing": "198.19.0.3", "leaving": "198.19.0.4", "silent": "198.19.0.5"}
_NATIVE: Final = ("beating", "silent")


async def edge_partition(context: DrillContext) -> None:
    """Run the scenario, and add its observations to the context's log."""
    for number in range(context.scale.rounds):
        await _EdgePartition(context, f"drill-edge-{context.run_id}-{number}").run()


class _Agent:
    """A client of one node or edge."""

    def __init__(self, http: aiohttp.ClientSession, url: str) -> None:
        self._http = http
        self.url = url.rstrip("/")

    async def call(
        self, method: str, path: str, body: object = None, timeouts: aiohttp.ClientTimeout = READ_TIMEOUT
    ) -> Any:
        """Return the JSON response to a request. Raises :class:`ClusterError` unless it succeeds."""
        try:
            async with self._http.request(method, self.url + path, json=body, timeout=timeouts) as response:
                if response.status < 300:
                    return await response.json(content_type=None)
                error = RequestDenied if response.status in (401, 403) else ClusterError
                raise error(f"{method} {self.url}{path} failed with status {response.status}: {await response.text()}")
        except (aiohttp.ClientError, OSError, ValueError) as failure:
            raise ClusterError(f"{method} {self.url}{path}: {str(failure) or type(failure).__name__}") from failure

    async def attempt(self, method: str, path: str, timeouts: aiohttp.ClientTimeout = POLL_TIMEOUT) -> bool:
        """Send a request, and return whether it succeeded."""
        try:
            await self.call(method, path, timeouts=timeouts)
        except ClusterError:
            return False
        return True

    async def repeat(self, path: str) -> None:
        """Send a heartbeat regularly, whatever the response is."""
        while True:
            await asyncio.gather(self.attempt("PUT", path), asyncio.sleep(BEAT_S))


class _EdgePartition:
    """One partition. ``name`` is that of its service and of its lock."""

    def __init__(self, context: DrillContext, name: str) -> None:
        assert context.plan is not None
        assert context.plan.edge is not None
        edge = context.plan.edge
        target = context.target
        self._context = context
        self._name = name
        self._edge_name = ""
        self._injector = CommandInjector(
            FaultPlan(Commands(partition=edge.partition, heal=edge.heal), timeout=context.plan.timeout)
        )
        self._edge = _Agent(target.http, edge.http)
        self._node = _Agent(target.http, target.urls[0])
        self._service_path = f"/api/v1/namespaces/{NAMESPACE}/services/{name}"
        self._dns_name = f"{name}.{NAMESPACE}.svc.{target.zone}"
        dns = planned_address("edge.dns", edge.dns)
        self._dns = {"the edge": dns} | {node: address.dns for node, address in target.nodes.items()}
        self._probes = {at: DnsProbe(*dns, [self._dns_name], QUERIES_PER_SECOND) for at, dns in self._dns.items()}
        self._seen = EdgeObservations("the edge", LIVE, DYING)

    async def run(self) -> None:
        context = self._context
        seen = self._seen
        self._edge_name = (await self._edge.call("GET", "/v1/agent/self"))["Config"]["NodeName"]
        if await self._agent_status() != "alive":
            raise ClusterError(f"{self._edge.url} is not a live edge of this cluster: set edge.http to one")
        async with self._instances() as silent, running(*(probe.run() for probe in self._probes.values())):
            await self._wait_for(self._all_resolve, RECOVERY_TIMEOUT_S, "the drill's instances did not appear in DNS")
            async with self._contested_lock():
                async with self._partition():
                    silent.cancel()
                    await self._hold_partition()
                await poll(self._converged, RECOVERY_TIMEOUT_S)
                await asyncio.sleep(context.scale.settle_s)
            seen.replies = {at: list(probe.replies[self._dns_name]) for at, probe in self._probes.items()}
            context.log.edges.append(seen)

    # Instances

    @contextlib.asynccontextmanager
    async def _instances(self) -> AsyncIterator[asyncio.Task[None]]:
        """Register the instances, and keep them alive. Yield the task that sends the heartbeats of ``silent``."""
        try:
            await exempt_from_brake(self._context.target, NAMESPACE, [self._name])
            for role, address in (LIVE | DYING).items():
                await self._register(role, address)
            silent = asyncio.create_task(self._edge.repeat(f"{self._instance_path('silent')}/heartbeat"))
            async with running(
                silent,
                self._edge.repeat(f"{self._instance_path('beating')}/heartbeat"),
                self._edge.repeat(f"/v1/agent/check/pass/service:{self._name}-reporting"),
            ):
                yield silent
        finally:  # what cannot be removed now expires
            await asyncio.gather(*(self._node.attempt("DELETE", self._instance_path(role)) for role in LIVE | DYING))
            await self._node.attempt("DELETE", self._service_path)

    def _instance_path(self, role: str) -> str:
        return f"{self._service_path}/instances/{self._name}-{role}"

    async def _register(self, role: str, address: str) -> None:
        if role not in _NATIVE:
            ttl = f"{TTL_S}s" if role in LIVE else "5m"
            check = {"TTL": ttl, "Status": "passing", "DeregisterCriticalServiceAfter": "1s" if role in LIVE else "1m"}
            service = {"ID": f"{self._name}-{role}", "Name": self._name, "Address": address, "Check": check}
            await self._edge.call("PUT", "/v1/agent/service/register", service)
            return
        body = await self._edge.call("PUT", self._instance_path(role), {"address": address, "ttl": TTL_S})
        try:
            instance = msgspec.convert(body, InstanceView)
        except ValueError as error:
            raise ClusterError(f"cannot decode the response of {self._edge.url}: {error}") from error
        if instance.host != self._edge_name:
            raise ClusterError(f"the drill is not a local client of {self._edge_name}: run it on that host")

    def _latest(self) -> list[frozenset[str]]:
        replies = (probe.replies.get(self._dns_name) for probe in self._probes.values())
        return [answers[-1].addresses if answers else frozenset() for answers in replies]

    def _all_resolve(self) -> bool:
        return all(addresses == set((LIVE | DYING).values()) for addresses in self._latest())

    def _converged(self) -> bool:
        return all(addresses == set(LIVE.values()) for addresses in self._latest())

    # The partition

    @contextlib.asynccontextmanager
    async def _partition(self) -> AsyncIterator[None]:
        """Keep the edge cut off for the duration of the block, and heal it whatever happens."""
        context = self._context
        name = self._edge_name
        self._seen.cut = time.monotonic()
        context.mark(f"isolate the edge {name}")
        try:
            await self._injector.perform("partition", name)
            yield
        finally:
            self._seen.healing = time.monotonic()
            context.mark(f"heal {name}")
            try:
                await self._injector.perform("heal", name)
            except InjectionError as error:
                context.progress(f"FAILED to heal {name}; do it manually: {error}")
                raise
            self._seen.healed = time.monotonic()

    async def _hold_partition(self) -> None:
        """Wait until the edge has failed as an agent, let two more instances die, and wait for the lock to move."""
        context = self._context
        timeout_s = AGENT_TTL_S + context.scale.confirm_s

        async def failed() -> bool:
            return await self._agent_status() == "failed"

        def lock_moved() -> bool:
            return self._seen.rival_started is not None

        if not await poll(failed, timeout_s):
            raise InjectionError(
                f"the partition command for {self._edge_name} succeeded, but its agent is still alive after "
                f"{timeout_s:g} s; check that the command blocks the edge's connections to all nodes"
            )
        context.mark(f"{self._edge_name} has failed as an agent", is_action=False)
        context.mark("one instance reports a failure, and one deregisters")
        await asyncio.gather(
            self._edge.attempt("PUT", f"/v1/agent/check/fail/service:{self._name}-failing", timeouts=READ_TIMEOUT),
            self._edge.attempt("PUT", f"/v1/agent/service/deregister/{self._name}-leaving", timeouts=READ_TIMEOUT),
        )
        await self._wait_for(lock_moved, timeout_s, f"the lock of a client of {self._edge_name} was not released")
        await asyncio.sleep(NOTICE_S)

    async def _agent_status(self) -> str:
        agents = await self._context.target.agents()
        return next((a.status for a in agents if (a.name, a.role) == (self._edge_name, "edge")), "")

    async def _wait_for(self, condition: Callable[[], bool], timeout_s: float, failure: str) -> None:
        if not await poll(condition, timeout_s):
            raise ClusterError(f"{failure} within {timeout_s:g} s; check the logs of the edge and the nodes")

    # The lock

    @contextlib.asynccontextmanager
    async def _contested_lock(self) -> AsyncIterator[None]:
        """Hold a lock through the edge as ``consul lock`` does, while a client of a node tries to take it."""
        async with self._session(self._edge) as holder, self._session(self._node) as rival:
            if not await self._edge.call("PUT", f"/v1/kv/drill/{self._name}?acquire={holder}"):
                raise ClusterError(f"cannot acquire the lock drill/{self._name} through {self._edge.url}")
            index = (await self._edge.call("GET", f"/v1/kv/drill/{self._name}?consistent"))[0]["ModifyIndex"]
            async with running(self._hold_lock(holder, index), self._take_lock(rival)):
                yield

    @contextlib.asynccontextmanager
    async def _session(self, agent: _Agent) -> AsyncIterator[str]:
        session = (await agent.call("PUT", "/v1/session/create", SESSION))["ID"]
        try:
            async with running(agent.repeat(f"/v1/session/renew/{session}")):
                yield session
        finally:
            await self._node.attempt("PUT", f"/v1/session/destroy/{session}")

    async def _hold_lock(self, session: str, index: int) -> None:
        """Watch the key until a consistent read fails or shows another holder."""
        path = f"/v1/kv/drill/{self._name}?consistent&wait={LOCK_WAIT_S}s"
        with contextlib.suppress(ClusterError):
            while True:
                (key,) = await self._edge.call("GET", f"{path}&index={index}", timeouts=LOCK_TIMEOUT)
                if key.get("Session") != session:
                    break
                index = key["ModifyIndex"]
        self._seen.holder_stopped = time.monotonic()
        self._context.mark(f"the lock holder at {self._edge_name} stops", is_action=False)

    async def _take_lock(self, session: str) -> None:
        while True:
            with contextlib.suppress(ClusterError):
                if await self._node.call("PUT", f"/v1/kv/drill/{self._name}?acquire={session}"):
                    break
            await asyncio.sleep(POLL_INTERVAL_S)
        self._seen.rival_started = time.monotonic()
        self._context.mark("a client of a node takes the lock", is_action=False)
