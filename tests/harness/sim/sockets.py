"""TCP connections over the simulated network, so that the daemon's HTTP server and clients run unchanged.

Data that meets a blocked direction is retransmitted until it passes. A client that closes its connection discards what
it has not delivered, as the sockets of an edge do. The "kernel" of a paused process keeps accepting and receiving.
"""

import asyncio
from collections import deque
from collections.abc import Callable, Mapping
from typing import Any, Final

import aiohttp

from discovery.api.edge.upstream import IDLE_S_MAX
from harness.sim.event_loop import SimLoop
from harness.sim.network import Network

LOOPBACK: Final = "127.0.0.1"
PORT: Final = 8500
_SYN_RETRY_S: Final = 1.0
_RETRANSMISSION_S: Final = (0.2, 1.5)


class Sockets:
    """The listeners and connections of all hosts.

    Args:
        addresses: the IP address of each host.
    """

    def __init__(self, network: Network, addresses: Mapping[str, str]) -> None:
        self.network, self.addresses = network, addresses
        self._hosts = {address: name for name, address in addresses.items()}
        self._listeners: dict[str, tuple[SimLoop, Callable[[], asyncio.Protocol]]] = {}
        self._loop_hosts: dict[asyncio.AbstractEventLoop | None, str] = {}
        self.open: dict[Socket, None] = {}

    def attach(self, host: str, loop: SimLoop) -> None:
        """Note the host on which a process runs."""
        self._loop_hosts[loop] = host

    def current_host(self) -> str:
        """Return the host of the running process, or an empty string if that has none."""
        return self._loop_hosts.get(asyncio._get_running_loop(), "")

    def listen(self, host: str, loop: SimLoop, factory: Callable[[], asyncio.Protocol]) -> None:
        """Accept the connections to a host in a process."""
        self._listeners[host] = (loop, factory)

    def close_all(self, host: str, loop: SimLoop) -> None:
        """Close the listener and the connections of a process that has exited."""
        self._listeners.pop(host, None)
        for socket in [socket for socket in self.open if socket.loop is loop]:
            socket.abort()

    def latency_s(self) -> float:
        """Return the time that a packet takes."""
        world, profile = self.network.world, self.network.latency
        return world.between(*(profile.tail if world.chance(profile.tail_probability) else profile.usual))

    async def connect(self, protocol: asyncio.Protocol, source: str, target: str) -> Socket:
        """Connect the running process on ``source`` to the listener of ``target``. Raises ConnectionRefusedError."""
        while self.network.is_blocked(source, target) or self.network.is_blocked(target, source):  # noqa: ASYNC110
            await asyncio.sleep(_SYN_RETRY_S)
        await asyncio.sleep(self.latency_s())
        if target not in self._listeners:
            raise ConnectionRefusedError(111, "Connection refused")
        own_loop, (loop, factory) = asyncio.get_running_loop(), self._listeners[target]
        assert isinstance(own_loop, SimLoop)
        client = Socket(self, own_loop, source, target, is_client=True)
        server = Socket(self, loop, target, source, is_client=False)
        client.peer, server.peer = server, client
        self.network.world.after(0, lambda: loop.dispatch(lambda: server.start(factory())))
        client.start(protocol)
        return client

    def connector(self) -> aiohttp.BaseConnector:
        """Return a replacement for a :class:`discovery.api.edge.upstream.ResettingConnector` of the running process."""
        options: dict[str, Any] = {"limit": 0, "keepalive_timeout": IDLE_S_MAX}
        source = self.current_host()
        return _Connector(lambda protocol, address: self.connect(protocol, source, self._hosts[address]), **options)


class Socket(asyncio.Transport):
    """One end of a connection.

    Attributes:
        has_peer_closed: the end of the stream has arrived, whether or not the process has read it.
    """

    peer: Socket

    def __init__(self, sockets: Sockets, loop: SimLoop, host: str, peer_host: str, *, is_client: bool) -> None:
        own, other = (LOOPBACK if host == peer_host else sockets.addresses[name] for name in (host, peer_host))
        super().__init__({"sockname": (own, PORT), "peername": (other, PORT)})
        self.loop, self.has_peer_closed = loop, False
        self._sockets, self._route, self._is_client = sockets, (host, peer_host), is_client
        self._protocol: asyncio.Protocol | None = None
        self._unsent: deque[bytes] = deque()  # an empty item ends the stream
        self._is_sending = False
        sockets.open[self] = None

    def start(self, protocol: asyncio.Protocol) -> None:
        """Hand the connection to its protocol."""
        self._protocol = protocol
        protocol.connection_made(self)

    def is_closing(self) -> bool:
        return self not in self._sockets.open

    def is_reading(self) -> bool:
        return not self.is_closing()

    def can_write_eof(self) -> bool:
        return False

    def get_write_buffer_size(self) -> int:
        return 0

    def set_write_buffer_limits(self, high: int | None = None, low: int | None = None) -> None:
        """Do nothing: the buffer has no limit."""

    def write(self, data: bytes | bytearray | memoryview) -> None:
        if data and not self.is_closing():
            self._send(bytes(data))

    def close(self) -> None:
        if self.is_closing():
            return
        del self._sockets.open[self]
        if self._is_client and self._sockets.network.is_blocked(*self._route):
            self._unsent.clear()
        self._send(b"")
        if self._protocol is not None:
            self.loop.call_later(0, self._protocol.connection_lost, None)

    def abort(self) -> None:
        self.close()

    def _send(self, data: bytes) -> None:
        self._unsent.append(data)
        if not self._is_sending:
            self._is_sending = True
            self._sockets.network.world.after(self._sockets.latency_s(), self._transmit)

    def _transmit(self) -> None:
        network = self._sockets.network
        if network.is_blocked(*self._route):
            network.world.after(network.world.between(*_RETRANSMISSION_S), self._transmit)
            return
        unsent, self._unsent, self._is_sending = self._unsent, deque(), False
        self.peer.arrive(b"".join(unsent), is_last=not unsent[-1])

    def arrive(self, data: bytes, *, is_last: bool) -> None:
        """Receive data, which the process reads as soon as it runs."""
        self.has_peer_closed |= is_last
        if data:
            self.loop.dispatch(lambda: self._read(data))
        if is_last:
            self.loop.dispatch(self.close)

    def _read(self, data: bytes) -> None:
        if self._protocol is not None and not self.is_closing():
            self._protocol.data_received(data)


class _Connector(aiohttp.BaseConnector):
    def __init__(self, connect: Callable[[asyncio.Protocol, str], Any], **options: Any) -> None:
        super().__init__(**options)
        self._connect = connect

    async def _create_connection(self, req: Any, traces: Any, timeout: Any) -> Any:  # noqa: ASYNC109
        protocol = self._factory()
        try:
            async with asyncio.timeout(timeout.sock_connect):
                await self._connect(protocol, req.url.host)
        except ConnectionRefusedError as error:
            raise aiohttp.ClientConnectorError(req.connection_key, error) from None
        return protocol


class _Response(asyncio.Protocol):
    def __init__(self) -> None:
        self.data, self.ended = b"", asyncio.Event()

    def data_received(self, data: bytes) -> None:
        self.data += data

    def connection_lost(self, exc: Exception | None) -> None:
        self.ended.set()


async def request(sockets: Sockets, source: str, host: str, head: str, body: bytes) -> tuple[int, bytes]:
    """Send a request from ``source`` to a host's agent, and return the status and body. Raises ConnectionError.

    Args:
        head: the request line and the headers, except ``Content-Length``.
    """
    response = _Response()
    socket = await sockets.connect(response, source, host)
    try:
        socket.write(f"{head}Content-Length: {len(body)}\r\n\r\n".encode() + body)
        await response.ended.wait()
    finally:
        socket.close()
    status_and_headers, separator, content = response.data.partition(b"\r\n\r\n")
    if not separator:
        raise ConnectionResetError("the agent closed the connection")
    return int(status_and_headers.split()[1]), content
