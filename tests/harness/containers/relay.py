"""A relay to an engine's socket: ``python relay.py LISTEN SOCKET``. ``LISTEN`` is a path or a loopback port."""

import asyncio
import contextlib
import sys


async def _copy(reader: asyncio.StreamReader, writer: asyncio.StreamWriter) -> None:
    with contextlib.suppress(OSError), contextlib.closing(writer):
        while data := await reader.read(65_536):
            writer.write(data)
            await writer.drain()


async def _serve(listen: str, target: str) -> None:
    async def relay(reader: asyncio.StreamReader, writer: asyncio.StreamWriter) -> None:
        engine_reader, engine_writer = await asyncio.open_unix_connection(target)
        await asyncio.gather(_copy(reader, engine_writer), _copy(engine_reader, writer))

    if listen.isdecimal():
        server = await asyncio.start_server(relay, "127.0.0.1", int(listen))
    else:
        server = await asyncio.start_unix_server(relay, listen)
    await server.serve_forever()


if __name__ == "__main__":
    asyncio.run(_serve(*sys.argv[1:]))
