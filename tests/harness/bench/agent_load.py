"""Run many edges in one process: ``python -m harness.bench.agent_load COUNT URL...``.

Each edge runs the product's registration loop on connections of its own, and has a feed connection to the same node.
It discards the feed, which costs the node the same. All edges share one replica, from which they build their requests.

The process prints a line once all edges are connected. It then prints one after each of three steps, which a line on
stdin starts: all edges fall silent, all return at once, and the number of registrations lost since then is counted.
"""

from __future__ import annotations

import argparse
import asyncio
import contextlib
import random
import sys
import uuid
from collections.abc import Mapping
from typing import Final
from urllib.parse import urlsplit

import aiohttp
import msgspec
import uvloop
from msgspec.structs import replace

from discovery.api.agents import entries
from discovery.api.agents.entries import Correction, Entry, Name
from discovery.api.caller import AGENT
from discovery.api.consul.backend import agent_membership
from discovery.api.consul.protocol import records
from discovery.api.edge.upstream import ATTEMPT_TIMEOUT_S
from discovery.api.request.context import CLIENT
from discovery.checks.results import ConsulResult, Report
from discovery.core import feature_levels
from discovery.core.agents import FILE_CLIENT, HEARTBEAT_S, AgentInfo, Registration
from discovery.edge import feed_client
from discovery.edge.agent import ATTEMPT_S
from discovery.edge.replica import Replica
from discovery.errors import NotApplied, NotFound, RegistryError
from discovery.feed.edge_frames import LEVEL_HEADER
from discovery.feed.server import FeedHub
from discovery.node.agent_loop import AgentLoop

STARTS_PER_S: Final = 100
STARTING_MAX: Final = 16
SERVICES_PER_EDGE: Final = 3  # the first has a TCP check, and the others have TTL checks
SERVICE_NAMES: Final = 60
POLL_S: Final = 0.25
_LEVEL: Final[dict[str, str]] = {LEVEL_HEADER: str(feature_levels.LEVEL)}


class IdleEdge:
    """One edge, which is also the transport of its loop.

    Attributes:
        losses: how often a heartbeat has found its registration lost.
    """

    def __init__(self, number: int, url: str, replica: Replica) -> None:
        address = f"10.8.{number // 250}.{number % 250 + 1}"
        id = str(uuid.UUID(int=number + 1))
        agent = AgentInfo(f"e{number}", address, "edge", id, record=f"{number:016x}", boot=f"{number + 1:016x}")
        self._source = (f"127.1.{number // 250}.{number % 250 + 1}", 0)  # a node limits the connections per client
        self._name, self._url, self._replica = agent.name, url, replica
        self._services = [f"app{(number + n) % SERVICE_NAMES}" for n in range(SERVICES_PER_EDGE)]
        self._tasks: list[asyncio.Task[None]] = []
        self._revision = self.losses = 0
        self._registered, self._following = asyncio.Event(), asyncio.Event()
        self.loop = AgentLoop(lambda: agent, self)

    async def start(self, tasks: asyncio.TaskGroup) -> None:
        """Register the edge and its services, and report their checks as passing."""
        self._connect()
        self._tasks.append(tasks.create_task(self.loop.run()))
        await self._registered.wait()
        tcp = {"TCP": urlsplit(self._url).netloc, "Interval": "10s"}  # only this edge would probe it
        for position, name in enumerate(self._services):
            body = {"Name": name, "Port": 8000 + position, "Check": {"TTL": "1h"} if position else tcp}
            await self._send("PUT", "/v1/agent/service/register", body, self._on_behalf_of("127.0.0.1"))
        await self._restore_checks()

    async def follow(self, tasks: asyncio.TaskGroup) -> None:
        """Open the feed at the current revision."""
        self._revision = self._replica.store.revision
        self._tasks.append(tasks.create_task(self._read_feed()))
        await self._following.wait()

    async def fall_silent(self) -> None:
        """Stop all requests, and close the connections."""
        while self._tasks:
            self._tasks.pop().cancel()
        self._registered.clear()
        self._following.clear()
        await self._http.close()

    async def come_back(self, tasks: asyncio.TaskGroup) -> None:
        """Do what an edge does after a cut, until all its services are ready again."""
        self._connect()
        self._tasks += [tasks.create_task(self.loop.run()), tasks.create_task(self._read_feed())]
        await self._registered.wait()
        self.losses = 0
        await self._following.wait()
        await self._restore_checks()

    def _connect(self) -> None:
        connector = aiohttp.TCPConnector(local_addr=self._source)
        self._http = aiohttp.ClientSession(self._url, connector=connector, timeout=aiohttp.ClientTimeout())

    def _on_behalf_of(self, client: str) -> dict[str, str]:
        return {CLIENT: f"{client} host", AGENT: self._name}

    async def _send(self, method: str, path: str, body: object, forwarded: Mapping[str, str] | None = None) -> bytes:
        try:
            async with (
                asyncio.timeout(ATTEMPT_TIMEOUT_S if forwarded else ATTEMPT_S),
                self._http.request(method, path, data=msgspec.json.encode(body), headers=forwarded) as response,
            ):
                data = await response.read()
        except (TimeoutError, aiohttp.ClientError) as error:
            raise NotApplied(repr(error)) from None
        if not response.ok:
            raise (NotFound if response.status == 404 else NotApplied)(data.decode())
        return data

    async def register(self, agent: AgentInfo) -> str:
        """Register the edge."""
        response = await self._send("PUT", f"/api/v1/agents/{agent.name}", agent)
        self._registered.set()
        return msgspec.json.decode(response, type=Registration).registration

    async def renew(self, name: str, registration: str) -> None:
        """Send a heartbeat."""
        body = {"registration": registration, "revision": self._revision}
        try:
            await self._send("PUT", f"/api/v1/agents/{name}/heartbeat", body)
        except NotFound:
            self.losses += 1
            raise

    async def _read_feed(self) -> None:
        """Read the feed, after the whole state if its changes are compacted. Raises ConnectionError at its end."""
        while True:
            async with self._http.get(feed_client.PATH, params={"since": self._revision}, headers=_LEVEL) as feed:
                if feed.ok:
                    async for _ in feed.content.iter_any():
                        self._following.set()
                    raise ConnectionError("a node ended the feed")
            if feed.status == 410:
                async with self._http.get(feed_client.PATH, headers=_LEVEL) as state:
                    await state.read()
                    self._revision = int(state.headers["X-Registry-Revision"]) if state.ok else self._revision
            await asyncio.sleep(POLL_S)

    async def _catch_up(self) -> None:
        while True:
            async with self._http.get(feed_client.CLUSTER_PATH, params={"consistency": "strong"}) as response:
                await response.read()
            if response.ok:
                await self._replica.waiting.reached(int(response.headers["X-Registry-Revision"]))
                return
            await asyncio.sleep(POLL_S)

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
                result = ConsulResult(records.key_of(check), check.modify, "passing", "TCP connect: Success")
                await self._send("POST", f"{path}/checks", Report(consul=(result,)))
        return False


async def _start_all(edges: list[IdleEdge], tasks: asyncio.TaskGroup) -> None:
    slots, phases = asyncio.Semaphore(STARTING_MAX), random.Random(0)  # noqa: S311

    async def start(position: int, edge: IdleEdge) -> None:
        await asyncio.sleep(position / STARTS_PER_S)
        async with slots:
            await edge.start(tasks)

    await asyncio.gather(*(start(position, edge) for position, edge in enumerate(edges)))
    for edge in edges:
        await edge.follow(tasks)
        # real hosts start at unrelated times
        asyncio.get_running_loop().call_later(phases.uniform(0, HEARTBEAT_S), edge.loop.wake)


async def _report_and_wait(text: object) -> None:
    print(text, flush=True)
    if not await asyncio.to_thread(sys.stdin.readline):
        sys.exit(0)


async def main() -> None:
    """Start the edges, spread over the nodes, and take them through the steps."""
    parser = argparse.ArgumentParser()
    parser.add_argument("count", type=int)
    parser.add_argument("urls", nargs="+")
    options = parser.parse_args()
    replica = Replica("load", FeedHub())
    feed = feed_client.FeedClient(replica, options.urls)
    edges = [IdleEdge(number, options.urls[number % len(options.urls)], replica) for number in range(options.count)]
    async with asyncio.TaskGroup() as tasks:
        tasks.create_task(feed.run())
        await feed.synced.wait()
        await _start_all(edges, tasks)
        await _report_and_wait("connected")
        await asyncio.gather(*(edge.fall_silent() for edge in edges))
        await _report_and_wait("silent")
        await asyncio.gather(*(edge.come_back(tasks) for edge in edges))
        await _report_and_wait("back")
        await _report_and_wait(sum(edge.losses for edge in edges))


if __name__ == "__main__":
    uvloop.run(main())
