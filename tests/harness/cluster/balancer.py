"""A round-robin TCP load balancer for a test's network namespace: ``balancer.py PORT HOST:PORT...``.

Like a NodePort, it hides the client's address and knows nothing about the leader.
"""

import asyncio
import contextlib
import itertools
import sys


async def _copy(reader: asyncio.StreamReader, writer: asyncio.StreamWriter) -> None:
    with contextlib.suppress(OSError), contextlib.closing(writer):
        while data := await reader.read(65536):
            writer.write(data)
            await writer.drain()


async def serve(port: str, *backends: str) -> None:
    """Pass each connection to the next backend that accepts it."""
    turns = itertools.cycle(backends)

    async def relay(reader: asyncio.StreamReader, writer: asyncio.StreamWriter) -> None:
        for backend in itertools.islice(turns, len(backends)):
            with contextlib.suppress(OSError):
                backend_reader, backend_writer = await asyncio.open_connection(*backend.split(":"))
                await asyncio.gather(_copy(reader, backend_writer), _copy(backend_reader, writer))
                break
        writer.close()

    server = await asyncio.start_server(relay, port=int(port))
    await server.serve_forever()


if __name__ == "__main__":
    asyncio.run(serve(*sys.argv[1:]))
