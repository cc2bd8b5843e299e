"""A gRPC server that limits the age of connections, so that its clients discover new instances.

A gRPC channel queries DNS again only when a connection ends. The server therefore sends GOAWAY after
``max_connection_age``; calls in progress still finish. Needs grpcio.

Run: python grpc_server.py 127.0.0.1:9000
"""

import json
import sys
import time
from concurrent import futures

import grpc

MAX_CONNECTION_AGE_MS = 30_000
GRACE_MS = 5_000


def serve(address: str) -> grpc.Server:
    """Start a server that responds with its address and the time of the call."""

    def who(request: bytes, context: grpc.ServicerContext) -> bytes:
        return json.dumps({"who": address, "at": time.monotonic()}).encode()

    options = [("grpc.max_connection_age_ms", MAX_CONNECTION_AGE_MS), ("grpc.max_connection_age_grace_ms", GRACE_MS)]
    server = grpc.server(futures.ThreadPoolExecutor(4), options=options)
    method = grpc.unary_unary_rpc_method_handler(who)
    server.add_generic_rpc_handlers([grpc.method_handlers_generic_handler("example.Web", {"Who": method})])
    server.add_insecure_port(address)
    server.start()
    return server


if __name__ == "__main__":
    for running in [serve(address) for address in sys.argv[1:]]:
        running.wait_for_termination()
