"""The drill's DNS client against a real socket."""

import asyncio
import socket

from discovery.cli.drill.dns_client import dns_client
from discovery.cli.drill.report.observations import NO_ANSWER

NAME = "web.default.svc.cluster.local"
QUERIES = 200  # few enough to fit in a default socket buffer
TURNS_MAX = 10


async def test_queued_responses_are_read_in_one_batch() -> None:
    """A resumed node sends its backlog at once. Later responses must not appear to be late."""
    with socket.socket(socket.AF_INET, socket.SOCK_DGRAM) as server:
        server.bind(("127.0.0.1", 0))
        async with dns_client(*server.getsockname()) as client:
            queries = [asyncio.create_task(client.query(NAME, "A", 60)) for _ in range(QUERIES)]
            await asyncio.sleep(0)
            for _ in range(QUERIES):
                server.sendto(*server.recvfrom(512))
            turns = 0
            while not queries[-1].done():
                await asyncio.sleep(0)
                turns += 1
            assert turns <= TURNS_MAX
            assert {reply.rcode for reply in await asyncio.gather(*queries)} == {0}


async def test_closed_port_times_out_without_breaking_client() -> None:
    with socket.socket(socket.AF_INET, socket.SOCK_DGRAM) as server:
        server.bind(("127.0.0.1", 0))
        address = server.getsockname()
    async with dns_client(*address) as client:
        replies = [await client.query(NAME, "A", 0.05) for _ in range(3)]
    assert [reply.rcode for reply in replies] == [NO_ANSWER] * 3
