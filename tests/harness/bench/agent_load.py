"""Run many edges in one process: ``python -m harness.bench.agent_load COUNT URL...``.

Each edge runs the product's registration loop on connections of its own, and has a feed connection to the same node.
It checks that the feed has every revision, but does not apply it. All edges share one replica, from which they build
their requests. Each connects from the address that it registers, so it needs ``agent_fleet.fleet_network``.

Each line on stdin is a JSON array with the name of a method of :class:`Steps` and its arguments. The process prints the
result as a line of JSON. :mod:`harness.bench.agent_fleet` is the other end.
"""

import argparse
import asyncio
import contextlib
import json
import random
import sys
import time
import uuid
from collections.abc import Mapping
from typing import Final
from urllib.parse import urlsplit

import msgspec
import uvloop
from msgspec.structs import replace

from discovery.api.caller import AGENT, AGENT_TOKEN
from discovery.api.edge.upstream import ATTEMPT_TIMEOUT_S
from discovery.api.request.context import CLIENT
from discovery.base import feature_levels
from discovery.base.errors import NotApplied, NotFound, RegistryError
from discovery.base.reserved_keys import catalog_records
from discovery.base.reserved_keys.agents import FILE_CLIENT, HEARTBEAT_S, AgentInfo, Registration
from discovery.base.system import user_files
from discovery.cluster.catalog import agent_membership
from discovery.cluster.catalog.checks.results import ConsulResult, ResultBatch
from discovery.cluster.feed.edge_frames import LEVEL_HEADER
from discovery.cluster.feed.server import FeedHub
from discovery.daemon.edge import feed_client
from discovery.daemon.edge.agent import ATTEMPT_S
from discovery.daemon.edge.replica import Replica
from discovery.host.agent import entries
from discovery.host.agent.entries import Correction, Entry, Name
from discovery.host.agent.loop import AgentLoop
from harness.bench.arrivals import Arrivals, delays_ms, percentile
from harness.bench.edge_connections import Connections

STARTS_PER_S: Final = 100
STARTING_MAX: Final = 64
SERVICES_PER_EDGE: Final = 3  # the first has a TCP check, and the others have TTL checks
SERVICE_NAMES: Final = 60
POLL_S: Final = 0.25
_LEVEL: Final[dict[str, str]] = {LEVEL_HEADER: str(feature_levels.LEVEL)}


class SimulatedEdge:
    """One edge, which is also the transport of its loop.

    Attributes:
        losses: how often a heartbeat has found its registration lost.
        arrivals: what the current feed connection has delivered.
    """

    def __init__(self, number: int, url: str, replica: Replica, token: str) -> None:
        address = f"10.8.{number // 250}.{number % 250 + 1}"
        id = str(uuid.UUID(int=number + 1))
        agent = AgentInfo(f"sim{number}", address, "edge", id, record=f"{number:016x}", boot=f"{number + 1:016x}")
        self._http = Connections(url, address, {"Authorization": f"Bearer {token}"} if token else {})
        self._name, self._url, self._replica = agent.name, url, replica
        self._services = [f"app{(number + n) % SERVICE_NAMES}" for n in range(SERVICES_PER_EDGE)]
        self._tasks: list[asyncio.Task[None]] = []
        self._token = token
        self.losses = 0
        self.arrivals = Arrivals(0)
        self._registered, self._following = asyncio.Event(), asyncio.Event()
        self.loop = AgentLoop(lambda: agent, self)

    async def start(self, tasks: asyncio.TaskGroup) -> None:
        """Register the edge and its services, and report their checks as passing."""
        self._tasks.append(tasks.create_task(self.loop.run()))
        await self._registered.wait()
        tcp = {"TCP": urlsplit(self._url).netloc, "Interval": "10s"}  # only this edge would probe it
        for position, name in enumerate(self._services):
            body = {"Name": name, "Port": 8000 + position, "Check": {"TTL": "1h"} if position else tcp}
            await self._send("PUT", "/v1/agent/service/register", body, self._on_behalf_of("127.0.0.1"))
        await self._restore_checks()

    async def follow(self, tasks: asyncio.TaskGroup) -> None:
        """Open the feed at the current revision."""
        self.arrivals = Arrivals(self._replica.store.revision)
        self._tasks.append(tasks.create_task(self._read_feed()))
        await self._following.wait()

    async def fall_silent(self) -> None:
        """Stop all requests, and close the connections."""
        while self._tasks:
            self._tasks.pop().cancel()
        self._registered.clear()
        self._following.clear()
        self._http.close()

    async def come_back(self, tasks: asyncio.TaskGroup) -> None:
        """Do what an edge does after a cut, until all its services are ready again."""
        self._tasks += [tasks.create_task(self.loop.run()), tasks.create_task(self._read_feed())]
        await self._registered.wait()
        self.losses = 0
        await self._following.wait()
        await self._restore_checks()

    async def write(self, port: int) -> int:
        """Forward a client's registration of an instance with a new port, and return its revision."""
        path = f"/api/v1/namespaces/default/services/changing-{self._services[0]}/instances/{self._name}"
        body = msgspec.json.encode({"address": "10.9.0.1", "port": port})
        reply = await self._http.request("PUT", path, self._on_behalf_of("127.0.0.1"), body)
        assert reply.status in (200, 201), reply.body
        return int(msgspec.json.decode(reply.body)["revision"])

    def _on_behalf_of(self, client: str) -> dict[str, str]:
        headers: dict[str, str] = {CLIENT: f"{client} host", AGENT: self._name}
        return headers | ({str(AGENT_TOKEN): self._token} if self._token else {})

    async def _send(self, method: str, path: str, body: object, forwarded: Mapping[str, str] | None = None) -> bytes:
        try:
            async with asyncio.timeout(ATTEMPT_TIMEOUT_S if forwarded else ATTEMPT_S):
                reply = await self._http.request(method, path, forwarded or {}, msgspec.json.encode(body))
        except OSError as error:
            raise NotApplied(repr(error)) from None
        if reply.status >= 400:
            raise (NotFound if reply.status == 404 else NotApplied)(reply.body.decode())
        return reply.body

    async def register(self, agent: AgentInfo) -> str:
        """Register the edge."""
        response = await self._send("PUT", f"/api/v1/agents/{agent.name}", agent)
        self._registered.set()
        return msgspec.json.decode(response, type=Registration).registration

    async def renew(self, name: str, registration: str) -> None:
        """Send a heartbeat."""
        body = {"registration": registration, "revision": self.arrivals.revision}
        try:
            await self._send("PUT", f"/api/v1/agents/{name}/heartbeat", body)
        except NotFound:
            self.losses += 1
            raise

    async def _read_feed(self) -> None:
        """Read the feed, after the whole state if its changes are compacted. Raises ConnectionError at its end."""
        while True:
            since = self.arrivals.revision
            self.arrivals = Arrivals(since)
            feed = await self._http.request("GET", f"{feed_client.PATH}?since={since}", _LEVEL, receiver=self._receive)
            if (
                feed.status == 410
                and (state := await self._http.request("GET", feed_client.PATH, _LEVEL)).status == 200
            ):
                self.arrivals = Arrivals(state.revision)
            await asyncio.sleep(POLL_S)

    def _receive(self, data: bytes) -> None:
        self.arrivals.receive(data, time.monotonic())
        self._following.set()

    async def _catch_up(self) -> None:
        path = f"{feed_client.CLUSTER_PATH}?consistency=strong"
        while (reply := await self._http.request("GET", path, {})).status != 200:  # noqa: ASYNC110
            await asyncio.sleep(POLL_S)
        await self._replica.waiting.reached(reply.revision)

    async def _restore_checks(self) -> None:
        """Catch up with a strong read, and report every check that is not passing."""
        await self._catch_up()
        while not all(await asyncio.gather(*map(self._restore_check, self._services))):  # noqa: ASYNC110
            await asyncio.sleep(POLL_S)

    async def _restore_check(self, service: str) -> bool:
        """Return whether a service is ready. If its check is not passing, send a result or a correction."""
        store, name = self._replica.store, Name("service", service)
        entry = entries.read(store, self._name, name)
        assert entry is not None
        assert entry.instance is not None
        (check,) = entry.checks
        if check.status == "passing":
            return entry.instance.spec.status == "ready" and agent_membership.is_alive(store, self._name)
        path = f"/api/v1/agents/{self._name}"
        with contextlib.suppress(RegistryError):
            if check.kind == "ttl":
                report = Entry(checks=(replace(check, status="passing", output=""),))
                correction = Correction("report", name, store.history, entry.created, report)
                await self._send("POST", f"{path}/corrections", correction, self._on_behalf_of(FILE_CLIENT))
            else:
                result = ConsulResult(catalog_records.key_of(check), check.modify, "passing", "TCP connect: Success")
                await self._send("POST", f"{path}/checks", ResultBatch(consul=(result,)))
        return False


class Steps:
    """What the edges can do together."""

    def __init__(self, edges: list[SimulatedEdge], tasks: asyncio.TaskGroup) -> None:
        self._edges, self._tasks = edges, tasks
        self._due: dict[int, float] = {}  # when each write was due, by its revision
        self._port = 0

    async def connect(self) -> None:
        """Register all edges with their services, and open their feeds."""
        permits, phases = asyncio.Semaphore(STARTING_MAX), random.Random(0)  # noqa: S311

        async def start(position: int, edge: SimulatedEdge) -> None:
            await asyncio.sleep(position / STARTS_PER_S)
            async with permits:
                await edge.start(self._tasks)

        await asyncio.gather(*(start(position, edge) for position, edge in enumerate(self._edges)))
        for edge in self._edges:
            await edge.follow(self._tasks)
            # real hosts start at unrelated times
            asyncio.get_running_loop().call_later(phases.uniform(0, HEARTBEAT_S), edge.loop.wake)

    async def write(self, per_s: int, seconds: int) -> None:
        """Let the edges take turns to write, without waiting for earlier writes. Return once every edge has all."""

        async def write(edge: SimulatedEdge, port: int, due: float) -> None:
            self._due[await edge.write(port)] = due

        self._due.clear()
        started = time.monotonic()
        async with asyncio.TaskGroup() as writes:
            for number in range(per_s * seconds):
                due, self._port = started + number / per_s, self._port % 65_535 + 1
                if due > time.monotonic():
                    await asyncio.sleep(due - time.monotonic())
                writes.create_task(write(self._edges[number % len(self._edges)], self._port, due))
        last = max(self._due)
        while any(edge.arrivals.revision < last for edge in self._edges):  # noqa: ASYNC110
            await asyncio.sleep(POLL_S)

    async def delays(self) -> list[int]:
        """Return the number of deliveries of the last writes, and the median, p99 and maximum of their delays in ms."""
        delays = await asyncio.to_thread(delays_ms, self._due, [edge.arrivals for edge in self._edges])
        return [delays.total(), *(percentile(delays, percent) for percent in (50, 99, 100))]

    async def fall_silent(self) -> None:
        """Cut off all edges."""
        await asyncio.gather(*(edge.fall_silent() for edge in self._edges))

    async def come_back(self) -> None:
        """Let all edges return at once, and wait until their services are ready."""
        await asyncio.gather(*(edge.come_back(self._tasks) for edge in self._edges))

    async def losses(self) -> int:
        """Return the number of registrations that were lost since the edges connected or returned."""
        return sum(edge.losses for edge in self._edges)


async def main() -> None:
    """Spread the edges over the nodes, and take them through the steps."""
    parser = argparse.ArgumentParser()
    parser.add_argument("--token-file", default="")
    parser.add_argument("count", type=int)
    parser.add_argument("urls", nargs="+")
    options = parser.parse_args()
    urls, token = options.urls, user_files.read_token(options.token_file) if options.token_file else ""
    replica = Replica("load", FeedHub())
    feed = feed_client.FeedClient(replica, urls, options.token_file)
    edges = [SimulatedEdge(number, urls[number % len(urls)], replica, token) for number in range(options.count)]
    async with asyncio.TaskGroup() as tasks:
        tasks.create_task(feed.run())
        await feed.synced.wait()
        steps = Steps(edges, tasks)
        while line := await asyncio.to_thread(sys.stdin.readline):
            name, *arguments = json.loads(line)
            print(json.dumps(await getattr(steps, name)(*arguments)), flush=True)
        sys.exit(0)


if __name__ == "__main__":
    uvloop.run(main())
