"""The provider that a drill calls: an HTTP server that answers every request with its identity."""

import asyncio
import contextlib
import sys


async def start(identity: str, host: str | None, port: int) -> asyncio.Server:
    """Start a provider. ``None`` stands for all addresses. Raises :class:`OSError`."""

    async def respond(reader: asyncio.StreamReader, writer: asyncio.StreamWriter) -> None:
        with contextlib.closing(writer), contextlib.suppress(OSError, EOFError, asyncio.LimitOverrunError):
            await asyncio.wait_for(reader.readuntil(b"\r\n\r\n"), 10)
            writer.write(f"HTTP/1.0 200 OK\r\nContent-Type: text/plain\r\n\r\n{identity}\n".encode())

    return await asyncio.start_server(respond, host, port)


async def serve(port: int) -> None:
    """Read the identity from stdin, and serve until stdin closes. The provider thus cannot outlive the drill."""
    identity = await asyncio.to_thread(sys.stdin.readline)
    with contextlib.closing(await start(identity.strip(), None, port)):
        await asyncio.to_thread(sys.stdin.read)
