"""Run many idle edges in one process: ``python -m harness.bench.agent_load COUNT URL...``.

Each edge runs the product's registration loop on a connection of its own, and has a feed connection to the same node.
It discards the feed instead of keeping a replica, which costs the node the same. The process prints a line once all
edges are connected, and exits with 1 if a feed ends.
"""

from __future__ import annotations

import argparse
import asyncio
import random
import uuid
from typing import Final

import aiohttp
import msgspec
import uvloop

from discovery.core.agents import HEARTBEAT_S, AgentInfo, Registration
from discovery.errors import NotApplied, NotFound
from discovery.node.agent_loop import AgentLoop

REGISTRATIONS_PER_S: Final = 100


class IdleEdge:
    """One edge, which is also the transport of its loop."""

    def __init__(self, number: int, url: str) -> None:
        address = f"10.8.{number // 250}.{number % 250 + 1}"
        agent = AgentInfo(f"e{number}", address, "edge", str(uuid.UUID(int=number + 1)))
        source = (f"127.1.{number // 250}.{number % 250 + 1}", 0)  # a node limits the connections per client
        connector = aiohttp.TCPConnector(local_addr=source)
        self._http = aiohttp.ClientSession(url, connector=connector, timeout=aiohttp.ClientTimeout())
        self._revision = 0
        self.registered = asyncio.Event()
        self.loop = AgentLoop(lambda: agent, self)

    async def _put(self, path: str, body: object) -> bytes:
        async with self._http.put(path, data=msgspec.json.encode(body)) as response:
            data = await response.read()
        if not response.ok:
            raise (NotFound if response.status == 404 else NotApplied)(data.decode())
        return data

    async def register(self, agent: AgentInfo) -> str:
        """Register the edge."""
        response = await self._put(f"/api/v1/agents/{agent.name}", agent)
        self.registered.set()
        return msgspec.json.decode(response, type=Registration).registration

    async def renew(self, name: str, registration: str) -> None:
        """Send a heartbeat."""
        await self._put(f"/api/v1/agents/{name}/heartbeat", {"registration": registration, "revision": self._revision})

    async def follow(self, connected: asyncio.Event) -> None:
        """Read the feed from the current revision. Raises ConnectionError when it ends."""
        async with self._http.get("/api/v1/settings") as response:
            self._revision = int(response.headers["X-Registry-Revision"])
        async with self._http.get(f"/api/v1/feed?since={self._revision}", raise_for_status=True) as feed:
            async for _ in feed.content.iter_any():
                connected.set()
        raise ConnectionError("a node ended the feed")


async def main() -> None:
    """Start the edges, spread over the nodes, and run until the process is killed."""
    parser = argparse.ArgumentParser()
    parser.add_argument("count", type=int)
    parser.add_argument("urls", nargs="+")
    options = parser.parse_args()
    edges = [IdleEdge(number, options.urls[number % len(options.urls)]) for number in range(options.count)]
    async with asyncio.TaskGroup() as tasks:
        for edge in edges:
            tasks.create_task(edge.loop.run())
            await asyncio.sleep(1 / REGISTRATIONS_PER_S)
        phases = random.Random(0)  # noqa: S311
        for edge in edges:
            await edge.registered.wait()
        for edge in edges:
            connected = asyncio.Event()
            tasks.create_task(edge.follow(connected))
            await connected.wait()
            # real hosts start at unrelated times
            asyncio.get_running_loop().call_later(phases.uniform(0, HEARTBEAT_S), edge.loop.wake)
        print("connected", flush=True)


if __name__ == "__main__":
    uvloop.run(main())
