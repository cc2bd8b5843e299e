"""A node does not propose a write after the edge that forwarded it has given up."""

import asyncio
import socket
import time

import pytest

from discovery.api.app import ApiSettings, make_app, serve
from discovery.base.command import Put
from discovery.base.errors import NotApplied
from discovery.cluster.registry import forwarded
from discovery.cluster.registry.forwarded import ForwardedRequest
from harness.waiting import until


async def test_write_is_dropped_if_the_edge_leaves_while_the_node_works_on_it(member) -> None:
    registry, listener = member.registry, socket.create_server(("127.0.0.1", 0))
    server = make_app(registry, resolver=None, settings=ApiSettings())
    runner = await serve(server, [listener], shutdown_timeout_s=0.2)
    write, outcomes, started, resumed = registry.write, [], asyncio.Event(), asyncio.Event()

    async def paused_write(*args, **options):
        started.set()
        await resumed.wait()
        try:
            return await write(*args, **options)
        finally:
            outcomes.append(registry.store.key("a"))

    registry.write = paused_write
    try:
        with socket.create_connection(listener.getsockname()) as edge:
            edge.sendall(b"PUT /api/v1/kv/a HTTP/1.1\r\nHost: localhost\r\nX-Registry-Client: 10.0.0.9 remote\r\n\r\n")
            await asyncio.wait_for(started.wait(), 30)
        resumed.set()
        await until(lambda: outcomes)
    finally:
        await runner.cleanup()
    assert outcomes == [None]


async def test_write_is_dropped_if_it_waited_long_for_the_leader(member) -> None:
    with forwarded.serving(ForwardedRequest(time.monotonic() - 600, bool)), pytest.raises(NotApplied, match="too long"):
        await member.registry.write(Put("a", b""))
    with forwarded.serving(ForwardedRequest(time.monotonic(), bool)):
        await member.registry.write(Put("b", b""))
    assert [key for key, _ in member.registry.store.keys("")] == ["b"]


async def test_task_that_outlives_the_request_may_write(member) -> None:
    with forwarded.serving(ForwardedRequest(time.monotonic(), lambda: True)):
        write = asyncio.ensure_future(member.registry.write(Put("a", b"")))
    assert (await write).changed
