"""A gRPC server and its client: ``grpc_streams.py serve PORT`` and ``grpc_streams.py call PORT STREAMS [TARGET]``.

The client keeps that many streams open on one channel, and then prints the callers that a further call reports.
"""

import asyncio
import sys

import grpc


async def who(request, context):
    return ",".join(value for key, value in context.invocation_metadata() if key == "discovery-caller").encode()


async def watch(request, context):
    yield b"open"
    await asyncio.Event().wait()


async def serve(address):
    server = grpc.aio.server(options=[("grpc.server.max_pending_requests", 10_000)])
    methods = {"Who": grpc.unary_unary_rpc_method_handler(who), "Watch": grpc.unary_stream_rpc_method_handler(watch)}
    server.add_generic_rpc_handlers([grpc.method_handlers_generic_handler("Test", methods)])
    server.add_insecure_port(address)
    await server.start()
    await server.wait_for_termination()


async def call(address, count, authority="localhost"):
    async with grpc.aio.insecure_channel(address, [("grpc.default_authority", authority)]) as channel:
        streams = []
        for _ in range(int(count)):
            streams.append(channel.unary_stream("/Test/Watch")(b"", timeout=30))
            assert await streams[-1].read() == b"open"
        assert not any(stream.done() for stream in streams)  # a deadline would make room for others
        metadata = [("discovery-caller", "forged")]
        print((await channel.unary_unary("/Test/Who")(b"", timeout=30, metadata=metadata)).decode())


asyncio.run({"serve": serve, "call": call}[sys.argv[1]](f"127.0.0.1:{sys.argv[2]}", *sys.argv[3:]))
