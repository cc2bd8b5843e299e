"""A draining node tells busy clients to close their connection, so that no request is cut off."""

import asyncio
import socket
from typing import Any

import pytest

from discovery.base.config import loader
from discovery.base.system.tasks import BackgroundTasks
from discovery.cluster.lease.leadership import log_task_failure
from discovery.daemon.frontend.own_host import OwnHost
from discovery.daemon.frontend.servers import Frontend
from discovery.supervisor.launch import NodeSettings, dns_settings


@pytest.mark.parametrize(
    "request_", [b"PUT /api/v1/kv/a HTTP/1.1\r\nContent-Length: 1\r\n", b"GET /api/v1/namespaces HTTP/1.1\r\n"]
)
async def test_draining_node_responds_with_connection_close(registry: Any, request_: bytes) -> None:
    listener = socket.create_server(("127.0.0.1", 0))
    port, plain = listener.getsockname()[1], loader.load(None, {}, {})
    fds = (listener.detach(),)
    settings = NodeSettings(plain, "http://127.0.0.1", "", "", fds, -1, -1, "", dns_settings(plain, ()))
    own = OwnHost(settings, registry, on_doubts=lambda doubts: None, on_new_network=lambda agent: None)
    front = Frontend(settings, registry, BackgroundTasks(log_task_failure), own)
    await front.start()
    reader, writer = await asyncio.open_connection("127.0.0.1", port)
    responded = asyncio.Event()

    async def send_until_closed() -> bytes:
        head = b""
        while b"\r\nConnection: close\r\n" not in head:
            writer.write(request_ + b"Host: localhost\r\n\r\n" + b"x" * request_.count(b"PUT"))
            head = await reader.readuntil(b"\r\n\r\n")
            await reader.readuntil(b"}")
            responded.set()
        return await reader.read()

    sender = asyncio.create_task(send_until_closed())
    try:
        async with asyncio.timeout(10):
            await responded.wait()
            assert not sender.done()
            await front.stop_accepting()
            assert await sender == b""
    finally:
        writer.close()
        await front.finish_requests()
