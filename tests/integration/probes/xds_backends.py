"""Run one backend per argument. Each responds with its name over HTTP/1.1 and gRPC, and echoes after an upgrade.

The first line of output has the ports of each backend as JSON. SIGUSR1 closes the last HTTP port, but keeps its
connections.
"""

import asyncio
import json
import signal
import sys
from concurrent import futures

import grpc


class Http(asyncio.Protocol):
    def __init__(self, name: str) -> None:
        self.name, self.data, self.is_upgraded = name.encode(), b"", False

    def connection_made(self, transport) -> None:
        self.transport = transport

    def data_received(self, data: bytes) -> None:
        if self.is_upgraded:
            self.transport.write(data)
            return
        *requests, self.data = (self.data + data).split(b"\r\n\r\n")
        for request in requests:
            self.is_upgraded = b"upgrade: websocket" in request.lower()
            self.transport.write(
                b"HTTP/1.1 101 Switching Protocols\r\nConnection: Upgrade\r\nUpgrade: websocket\r\n\r\n"
                if self.is_upgraded
                else b"HTTP/1.1 200 OK\r\nContent-Length: %d\r\n\r\n%b" % (len(self.name), self.name)
            )


async def main() -> None:
    ports, servers, pool = {}, [], futures.ThreadPoolExecutor(2)
    for name in sys.argv[1:]:
        http = await asyncio.get_running_loop().create_server(lambda name=name: Http(name), "127.0.0.1", 0)
        method = grpc.unary_unary_rpc_method_handler(lambda *_, name=name: name.encode())
        server = grpc.server(pool, [grpc.method_handlers_generic_handler("example.Web", {"Who": method})])
        ports[name] = {"http": http.sockets[0].getsockname()[1], "grpc": server.add_insecure_port("127.0.0.1:0")}
        server.start()
        servers += [http, server]
    asyncio.get_running_loop().add_signal_handler(signal.SIGUSR1, http.close)
    print(json.dumps(ports), flush=True)
    await asyncio.to_thread(sys.stdin.read)


asyncio.run(main())
