"""The connections to all peers: one per pair, FIFO in both directions. The lower id dials and retries in 50-200 ms.

The owner receives events in connection order: connected, messages, disconnected. A new connection from a peer replaces
the old one, because the peer may have restarted before this node noticed. The owner can veto that if the new connection
comes from a different node with the same id.

An *announcement* is the node metadata that a peer sends in the handshake.
"""

import asyncio
import contextlib
import logging
import os
import random
import socket
import time
from collections import Counter
from collections.abc import Callable, Collection, Mapping, Sequence
from typing import Final, Protocol

import msgspec

from discovery.base import limits
from discovery.base.credentials.cert_reloader import CertReloader
from discovery.base.syntax import inputs
from discovery.cluster.raft.protocol import messages
from discovery.cluster.raft.protocol.bootstrap import Announcement
from discovery.cluster.raft.transport.connection import Connection
from discovery.cluster.raft.transport.handshake import NONCE_BYTES, Dialer, KeyQuery, Listener, Refused
from discovery.cluster.raft.transport.tls import TlsStream

logger: Final = logging.getLogger(__name__)
_DIAL_TIMEOUT_S: Final = 1.0
_KEY_QUERY_TIMEOUT_S: Final = 5.0
_PUBLIC_KEY_BYTES: Final = 32
_REDIAL_S: Final = (0.05, 0.2)
_SLOW_REDIAL_S: Final = (2.0, 4.0)
_FOREIGN_REDIAL_S: Final = (60.0, 120.0)
_WARNING_INTERVAL_S: Final = 10.0


class TransportEvents(Protocol):
    """The callbacks of a transport's owner. They run in the event loop and must not block."""

    def duplicate_reason(self, announcement: Announcement, host: str) -> str:
        """Return why an authenticated peer must not replace the existing connection with its id, or "" if it may."""

    def rejected_by_peer(self, announcement: Announcement) -> None:
        """Handle a dialed peer that authenticated itself but closed the connection without accepting this node."""

    def peer_connected(self, peer: str, announcement: Announcement) -> None:
        """Handle a new connection."""

    def peer_disconnected(self, peer: str, closed_by_peer: bool) -> None:
        """Handle a lost connection. ``closed_by_peer`` is true unless this node closed it deliberately."""

    def peer_message(self, peer: str, message: messages.Message) -> None:
        """Handle a message. Messages arrive in the order in which they were sent."""


class Transport:
    """All peer connections of a node.

    Args:
        node: this node's id.
        announce: returns this node's announcement; called for each connection.
        addresses: the ``host:port`` addresses of each peer, which are tried in turn.
        secret: the cluster secret, or ``None``.
        cert_reloader: provides this node's certificate; ``None`` disables TLS. Without TLS or a secret, only loopback
            peers are accepted.

    Attributes:
        public_key: what :meth:`fetch_public_key` returns for this node; empty if it has none.
    """

    def __init__(
        self,
        node: str,
        events: TransportEvents,
        announce: Callable[[], Announcement],
        addresses: Mapping[str, Sequence[str]],
        secret: bytes | None,
        cert_reloader: CertReloader | None = None,
    ) -> None:
        self._node = node
        self._events = events
        self._announce = announce
        self._addresses = {peer: tuple(candidates) for peer, candidates in addresses.items() if peer != node}
        self._secret = secret
        self._other_secrets: tuple[bytes | None, ...] = ()
        self.public_key = b""
        self._redials: dict[str, asyncio.Future[None]] = {}
        self._cert_reloader = cert_reloader
        self._connections: dict[str, Connection] = {}
        self._handshakes: dict[Connection, None] = {}
        self._dialers: dict[str, asyncio.Task[None]] = {}
        self._slow_peers: frozenset[str] = frozenset()
        self._notifiers: dict[tuple[str, str], asyncio.Task[None]] = {}
        self._servers: list[asyncio.Server] = []
        self._warned_at: dict[str, float] = {}
        self._started = False
        self._stopping = False

    @property
    def is_protected(self) -> bool:
        """Whether peers must authenticate, with a certificate or the cluster secret."""
        return self._secret is not None or self._cert_reloader is not None

    @property
    def certificate_error(self) -> str:
        """The error if TLS is configured but no valid certificate is loaded. All peers are then rejected."""
        return (
            self._cert_reloader.load_error
            if self._cert_reloader is not None and self._cert_reloader.current is None
            else ""
        )

    def create_tls_stream(self, *, server: bool) -> TlsStream | None:
        """Return a TLS stream with the current certificate for a new connection, or ``None`` without TLS."""
        if self._cert_reloader is None or (current := self._cert_reloader.current) is None:
            return None
        return TlsStream(current.server if server else current.client, server=server)

    def set_secrets(self, secret: bytes | None, *others: bytes | None) -> None:
        """Set the secret that new connections prove, and the others that they accept."""
        self._secret, self._other_secrets = secret, others

    def connections(self) -> list[Connection]:
        """Return all connections, including those with an unfinished handshake."""
        return [*self._connections.values(), *self._handshakes]

    def peer_addresses(self) -> frozenset[str]:
        """Return the remote IP addresses of the connections whose handshake is complete."""
        return frozenset(connection.host for connection in self._connections.values())

    def redial(self, peer: str) -> None:
        """Replace the connection that this node dialed. It stays in use until the new one is open."""
        if (request := self._redials.get(peer)) is not None and not request.done():
            request.set_result(None)

    async def fetch_public_key(self, peer: str, address: str) -> bytes:
        """Connect to a peer's address and return the public key of whoever listens there.

        A stolen certificate or secret lets a host connect in a member's name, but not answer at its address.

        Raises:
            OSError, EOFError: there was no valid response.
        """
        host, port = inputs.split_host_port(address)
        credentials = None if self._cert_reloader is None else self._cert_reloader.current
        context = None if credentials is None else credentials.client
        query = msgspec.msgpack.encode(KeyQuery(peer))
        async with asyncio.timeout(_KEY_QUERY_TIMEOUT_S):
            reader, writer = await asyncio.open_connection(host, port, ssl=context)
            try:
                writer.write(len(query).to_bytes(4, "big") + query)
                return (await reader.readexactly(4 + _PUBLIC_KEY_BYTES))[4:]
            finally:
                writer.transport.abort()

    @property
    def peers(self) -> frozenset[str]:
        """The ids of all peers, connected or not."""
        return frozenset(self._addresses)

    async def start(self, sockets: Sequence[socket.socket]) -> None:
        """Accept connections on the bound sockets, and dial the peers with higher ids."""
        loop = asyncio.get_running_loop()
        for sock in sockets:
            self._servers.append(await loop.create_server(self._accept, sock=sock))
        self._started = True
        for peer in self._addresses:
            self._start_dialer(peer)

    def add_peer(self, peer: str, addresses: Sequence[str]) -> None:
        """Add a peer, or replace the addresses of an existing one."""
        exists = peer in self._addresses
        self._addresses[peer] = tuple(addresses)
        if self._started and not exists:
            self._start_dialer(peer)

    def notify_replaced(self, replaced: Collection[tuple[str, str]]) -> None:
        """Announce this node once at each ``(peer, address)`` where a replaced member may still be running.

        The connection to the current member with that id is not affected. A replaced member with a lower id dials this
        node itself and learns of its removal then.
        """
        for key in set(self._notifiers) - set(replaced):
            self._notifiers.pop(key).cancel()
        for peer, address in replaced:
            if self._node < peer and (peer, address) not in self._notifiers:
                task = asyncio.get_running_loop().create_task(self._notify_loop(peer, address), name=f"notify {peer}")
                self._notifiers[peer, address] = task

    def set_peers(self, addresses: Mapping[str, Sequence[str]], slow_peers: Collection[str] = ()) -> None:
        """Replace the set of peers. Those in ``slow_peers`` are redialed less often."""
        for peer in set(self._addresses) - set(addresses):
            del self._addresses[peer]
            self._redials.pop(peer, None)
            dialer = self._dialers.pop(peer, None)
            if dialer is not None:
                dialer.cancel()
            self.disconnect(peer)
        self._slow_peers = frozenset(slow_peers)
        for peer, candidates in addresses.items():
            if peer != self._node:
                self.add_peer(peer, candidates)

    def disconnect(self, peer: str) -> None:
        """Close the connection to a peer, as when it is the wrong node. Its dialer restarts at the first address."""
        connection = self._connections.pop(peer, None)
        if connection is not None:
            connection.close()
            self._events.peer_disconnected(peer, closed_by_peer=False)

    async def stop(self) -> None:
        """Close all connections. Data already passed to the kernel is still delivered."""
        self._stopping = True
        for server in self._servers:
            server.close()
        dialers = (*self._dialers.values(), *self._notifiers.values())
        for task in dialers:
            task.cancel()
        await asyncio.gather(*dialers, return_exceptions=True)
        await asyncio.sleep(0)  # the loop reports an accepted connection only in its next iteration
        closed_futures = [connection.closed for connection in self.connections()]
        for connection in self.connections():
            connection.close()
        if closed_futures:
            await asyncio.wait(closed_futures, timeout=1.0)

    def send(self, peer: str, frames: list[bytes]) -> bool:
        """Send frames to ``peer``. Return False, and send nothing, if it is not connected."""
        connection = self._connections.get(peer)
        if connection is None or not connection.is_open:
            return False
        connection.send(frames)
        return True

    def mark_processed(self) -> None:
        """Mark all delivered messages as processed, so that paused connections resume reading."""
        for connection in self._connections.values():
            if connection.unprocessed_bytes:
                connection.mark_processed()

    # -- calls from connections ---------------------------------------------------------------------------------

    def handshake_started(self, connection: Connection) -> None:
        """Track a new handshake, and close another one if too many incoming handshakes are unfinished.

        A flood must not lock out real peers, which need a few round trips. Floods usually come from few addresses and
        send nothing, while a peer sends at once. So the victim is the oldest connection from the busiest address,
        preferably a silent one.
        """
        self._handshakes[connection] = None
        incoming = [other for other in self._handshakes if not other.dialed]
        if len(incoming) > limits.PEER_HANDSHAKES_MAX:
            per_host = Counter(other.host for other in incoming)
            victim = min(incoming[:-1], key=lambda other: (-per_host[other.host], other.received_data))
            del self._handshakes[victim]
            victim.close()

    def check_duplicate(self, announcement: Announcement, host: str) -> None:
        """Check a peer at an IP address before its handshake is accepted.

        Raises:
            Refused: an existing connection with this id takes precedence.
        """
        reason = self._events.duplicate_reason(announcement, host) if announcement.node in self._connections else ""
        if reason:
            raise Refused(reason)

    def rejected_by_peer(self, announcement: Announcement) -> None:
        """Report a dialed peer that authenticated this announcement and then closed the connection."""
        self._events.rejected_by_peer(announcement)

    def opened(self, connection: Connection, announcement: Announcement) -> None:
        """Register a connection whose handshake is complete, replacing any older one."""
        self._handshakes.pop(connection, None)
        previous = self._connections.pop(connection.peer, None)
        if previous is not None:
            previous.close()
            self._events.peer_disconnected(connection.peer, closed_by_peer=False)
        self._connections[connection.peer] = connection
        self._warned_at.pop(connection.peer, None)
        self._events.peer_connected(connection.peer, announcement)

    def received(self, connection: Connection, message: messages.Message) -> None:
        """Deliver a message, unless its connection has been replaced."""
        if self._connections.get(connection.peer) is connection:
            self._events.peer_message(connection.peer, message)

    def lost(self, connection: Connection) -> None:
        """Unregister a closed connection."""
        self._handshakes.pop(connection, None)
        if self._connections.get(connection.peer) is connection:
            del self._connections[connection.peer]
            self._events.peer_disconnected(connection.peer, closed_by_peer=not connection.closed_locally)

    def log_refusal(self, peer: str, text: str) -> None:
        """Log a refused connection at most once per interval and peer. All unknown peers share one limit."""
        now = time.monotonic()
        key = peer if peer in self._addresses else ""
        if now - self._warned_at.get(key, -_WARNING_INTERVAL_S) >= _WARNING_INTERVAL_S:
            self._warned_at[key] = now
            logger.warning("peer connection rejected: %s", text)

    # -- internals ----------------------------------------------------------------------------------------------

    def _accept(self) -> Connection:
        listener = Listener(self._node, self._addresses, self._announce(), self._secret, os.urandom(NONCE_BYTES))
        listener.other_secrets, listener.public_key = self._other_secrets, self.public_key
        return Connection(self, listener)

    def _start_dialer(self, peer: str) -> None:
        """Start dialing if this node has the lower id, so that each pair has one connection."""
        if self._node < peer:
            task = asyncio.get_running_loop().create_task(self._dial_loop(peer), name=f"dial {peer}")
            self._dialers[peer] = task

    async def _dial_loop(self, peer: str) -> None:
        """Keep a connection open. Host names are resolved again, in the loop's executor, for each attempt."""
        attempt = 0
        while not self._stopping:
            addresses = self._addresses[peer]
            connection = await self._dial(peer, addresses[attempt % len(addresses)])
            if connection is not None and await self._is_redialed(peer, connection):
                continue
            attempt = 0 if connection is not None and connection.peer else attempt + 1
            wait = _SLOW_REDIAL_S if peer in self._slow_peers else _REDIAL_S
            await asyncio.sleep(random.uniform(*wait))  # noqa: S311 -- jitter, not security

    async def _is_redialed(self, peer: str, connection: Connection) -> bool:
        """Wait until a connection is closed or :meth:`redial` asks for another, and return whether it asked."""
        request = self._redials[peer] = asyncio.get_running_loop().create_future()
        await asyncio.wait([connection.closed, request], return_when=asyncio.FIRST_COMPLETED)
        del self._redials[peer]
        return request.done()

    async def _notify_loop(self, peer: str, address: str) -> None:
        """Dial until the replaced member has received the announcement."""
        notified = False
        while not (notified or self._stopping):
            connection = await self._dial(peer, address)
            if connection is not None:
                await asyncio.shield(connection.closed)
                notified = connection.accepted_by_peer
            # A node that is still starting sends nothing. Any other response comes from an unrelated server.
            unrelated = connection is not None and connection.received_data
            wait = _FOREIGN_REDIAL_S if unrelated else _SLOW_REDIAL_S
            await asyncio.sleep(random.uniform(*wait))  # noqa: S311 -- jitter, not security

    async def _dial(self, peer: str, address: str) -> Connection | None:
        loop = asyncio.get_running_loop()

        def create_protocol() -> Connection:
            dialer = Dialer(self._node, peer, self._announce(), self._secret, os.urandom(NONCE_BYTES))
            dialer.other_secrets = self._other_secrets
            return Connection(self, dialer)

        with contextlib.suppress(OSError, TimeoutError, ValueError):
            async with asyncio.timeout(_DIAL_TIMEOUT_S):
                _, protocol = await loop.create_connection(create_protocol, *inputs.split_host_port(address))
                return protocol
        return None
