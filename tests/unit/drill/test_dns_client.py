"""The drill's DNS client against a real socket."""

from __future__ import annotations

import asyncio
import socket

from discovery.drill.dns_client import dns_client
from discovery.drill.report.observations import NO_ANSWER

NAME = "web.default.svc.cluster.local"
QUESTIONS = 200  # what fits into a socket's usual buffer
TURNS_MAX = 10


async def test_answers_that_come_together_are_read_together() -> None:
    """A thawed node sends all that it owes at once; the answer after those must not seem to come late."""
    with socket.socket(socket.AF_INET, socket.SOCK_DGRAM) as server:
        server.bind(("127.0.0.1", 0))
        async with dns_client(*server.getsockname()) as client:
            asking = [asyncio.create_task(client.query(NAME, "A", 60)) for _ in range(QUESTIONS)]
            await asyncio.sleep(0)
            for _ in range(QUESTIONS):
                server.sendto(*server.recvfrom(512))
            turns = 0
            while not asking[-1].done():
                await asyncio.sleep(0)
                turns += 1
            assert turns <= TURNS_MAX
            assert {reply.rcode for reply in await asyncio.gather(*asking)} == {0}


async def test_a_closed_port_is_no_answer_and_does_not_end_the_client() -> None:
    with socket.socket(socket.AF_INET, socket.SOCK_DGRAM) as server:
        server.bind(("127.0.0.1", 0))
        address = server.getsockname()
    async with dns_client(*address) as client:
        replies = [await client.query(NAME, "A", 0.05) for _ in range(3)]
    assert [reply.rcode for reply in replies] == [NO_ANSWER] * 3
