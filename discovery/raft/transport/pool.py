"""Connections to all peers: one for each pair, dialed by the lesser id, re-dialed every 50-200 ms, FIFO both ways.

The owner hears, in the order of the stream: connected, messages, disconnected. A new connection from a peer replaces
the one before (its process was restarted, and this side has not heard of the end yet), unless the owner says that it is
another node under the same id.
"""

from __future__ import annotations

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

from discovery import limits
from discovery.raft.protocol import messages
from discovery.raft.protocol.bootstrap import Announcement
from discovery.raft.transport.connection import Connection
from discovery.raft.transport.handshake import NONCE_BYTES, Dialer, Listener, Refused
from discovery.raft.transport.tls import TlsStream
from discovery.security.cert_reloader import CertReloader

_log: Final = logging.getLogger(__name__)
_DIAL_TIMEOUT_S: Final = 1.0
_REDIAL_S: Final = (0.05, 0.2)
_SLOW_REDIAL_S: Final = (2.0, 4.0)
_FOREIGN_REDIAL_S: Final = (60.0, 120.0)
_WARNING_INTERVAL_S: Final = 10.0


class TransportEvents(Protocol):
    """What the owner of a transport implements; all are called in the loop and must not block."""

    def duplicate_reason(self, announced: Announcement) -> str:
        """Why a peer that proved who it is must not take the place of the connection that stands; empty: it may."""

    def rejected_by_peer(self, announced: Announcement) -> None:
        """A peer that was dialed proved who it is, and ended the connection without taking this node."""

    def peer_connected(self, peer: str, announced: Announcement) -> None:
        """A stream to and from the peer begins."""

    def peer_disconnected(self, peer: str, hint: bool) -> None:
        """It ended; ``hint``: not by this side."""

    def peer_message(self, peer: str, message: messages.Message) -> None:
        """A message, in the order in which it was sent."""


class Transport:
    """All peer connections of a node.

    Args:
        node: own id.
        secret: of the cluster, or ``None``.
        announce: what to say of this node, asked at each connection.
        addresses: for each peer's id the ``host:port`` strings to dial, tried in turn.
        keeper: of this node's certificate, or ``None``: no TLS. With neither it nor a secret only loopback peers are
            let in.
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
        self._addresses = {peer: tuple(places) for peer, places in addresses.items() if peer != node}
        self._secret = secret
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
        """Whether peers must prove who they are, by a certificate or with the cluster's secret."""
        return self._secret is not None or self._cert_reloader is not None

    @property
    def certificate_error(self) -> str:
        """Why no peer can be spoken to: this node should have a certificate and has none that fits."""
        return (
            self._cert_reloader.load_error
            if self._cert_reloader is not None and self._cert_reloader.current is None
            else ""
        )

    def create_tls_stream(self, *, server: bool) -> TlsStream | None:
        """TLS for a new connection, with the certificate of the moment; ``None``: this node speaks plainly."""
        if self._cert_reloader is None or (current := self._cert_reloader.current) is None:
            return None
        return TlsStream(current.server if server else current.client, server=server)

    @property
    def peers(self) -> frozenset[str]:
        """Ids of all peers, connected or not."""
        return frozenset(self._addresses)

    async def start(self, sockets: Sequence[socket.socket]) -> None:
        """Accept on bound sockets and dial the peers that are ours to dial."""
        loop = asyncio.get_running_loop()
        for sock in sockets:
            self._servers.append(await loop.create_server(self._accept, sock=sock))
        self._started = True
        for peer in self._addresses:
            self._start_dialer(peer)

    def add_peer(self, peer: str, places: Sequence[str]) -> None:
        """Know another peer, or an old one's other addresses."""
        known = peer in self._addresses
        self._addresses[peer] = tuple(places)
        if self._started and not known:
            self._start_dialer(peer)

    def notify_replaced(self, replaced: Collection[tuple[str, str]]) -> None:
        """Say once at each of these ``(peer, place)`` who we are: a former data directory of that peer may run there.

        The connection to the peer itself stays. A former one with the lesser id dials by itself, and is told then.
        """
        for one in set(self._notifiers) - set(replaced):
            self._notifiers.pop(one).cancel()
        for peer, place in replaced:
            if self._node < peer and (peer, place) not in self._notifiers:
                task = asyncio.get_running_loop().create_task(self._notify_loop(peer, place), name=f"tell {peer}")
                self._notifiers[peer, place] = task

    def set_peers(self, addresses: Mapping[str, Sequence[str]], slow_peers: Collection[str] = ()) -> None:
        """Know these peers and no others; those in ``rarely`` are dialed only now and then."""
        for peer in set(self._addresses) - set(addresses):
            del self._addresses[peer]
            dialer = self._dialers.pop(peer, None)
            if dialer is not None:
                dialer.cancel()
            connection = self._connections.pop(peer, None)
            if connection is not None:
                connection.close()
                self._events.peer_disconnected(peer, hint=False)
        self._slow_peers = frozenset(slow_peers)
        for peer, places in addresses.items():
            if peer != self._node:
                self.add_peer(peer, places)

    def disconnect(self, peer: str) -> None:
        """End a connection that leads to another node than is meant. Who dials begins with the first address again."""
        connection = self._connections.pop(peer, None)
        if connection is not None:
            connection.close()
            self._events.peer_disconnected(peer, hint=False)

    async def stop(self) -> None:
        """Close everything; what was given to the kernel is still delivered."""
        self._stopping = True
        for server in self._servers:
            server.close()
        dialers = (*self._dialers.values(), *self._notifiers.values())
        for task in dialers:
            task.cancel()
        await asyncio.gather(*dialers, return_exceptions=True)
        ends = [connection.closed for connection in (*self._connections.values(), *self._handshakes)]
        for connection in (*self._connections.values(), *self._handshakes):
            connection.close()
        if ends:
            await asyncio.wait(ends, timeout=1.0)

    def is_connected(self, peer: str) -> bool:
        """Whether a stream to the peer exists."""
        return peer in self._connections

    def send(self, peer: str, frames: list[bytes]) -> bool:
        """Hand frames to the stream of ``peer``; False: there is none, nothing was sent."""
        connection = self._connections.get(peer)
        if connection is None or not connection.is_open:
            return False
        connection.send(frames)
        return True

    def mark_processed(self) -> None:
        """All messages handed on so far are done: those that paused may read on."""
        for connection in self._connections.values():
            if connection.unprocessed_bytes:
                connection.mark_processed()

    # -- the connections' calls ---------------------------------------------------------------------------------

    def handshake_started(self, connection: Connection) -> None:
        """Count it; when too many that came are unfinished one must go.

        A flood must not lock real peers out, who need some round trips. It mostly comes from few addresses and says
        nothing, while a peer speaks at once: so the oldest goes of the address that has most, a silent one first.
        """
        self._handshakes[connection] = None
        came = [one for one in self._handshakes if not one.dialed]
        if len(came) > limits.PEER_HANDSHAKES_MAX:
            crowds = Counter(one.host for one in came)
            victim = min(came[:-1], key=lambda one: (-crowds[one.host], one.received_data))
            del self._handshakes[victim]
            victim.close()

    def check_duplicate(self, announced: Announcement) -> None:
        """Called before the handshake is accepted.

        Raises:
            Refused: another connection under this id stands, and has more right to it.
        """
        why = self._events.duplicate_reason(announced) if announced.node in self._connections else ""
        if why:
            raise Refused(why)

    def rejected_by_peer(self, announced: Announcement) -> None:
        """A peer that was dialed ended the connection before it accepted, but after it said and proved this."""
        self._events.rejected_by_peer(announced)

    def opened(self, connection: Connection, announced: Announcement) -> None:
        """The handshake is done; the connection takes the place of an older one."""
        self._handshakes.pop(connection, None)
        before = self._connections.pop(connection.peer, None)
        if before is not None:
            before.close()
            self._events.peer_disconnected(connection.peer, hint=False)
        self._connections[connection.peer] = connection
        self._warned_at.pop(connection.peer, None)
        self._events.peer_connected(connection.peer, announced)

    def received(self, connection: Connection, message: messages.Message) -> None:
        """A message came; from a connection that was replaced it is dropped."""
        if self._connections.get(connection.peer) is connection:
            self._events.peer_message(connection.peer, message)

    def lost(self, connection: Connection) -> None:
        """The connection ended."""
        self._handshakes.pop(connection, None)
        if self._connections.get(connection.peer) is connection:
            del self._connections[connection.peer]
            self._events.peer_disconnected(connection.peer, hint=not connection.closed_locally)

    def log_refusal(self, peer: str, text: str) -> None:
        """Warn about a peer, but not more than every few seconds about the same one (strangers are one)."""
        now = time.monotonic()
        known = peer if peer in self._addresses else ""
        if now - self._warned_at.get(known, -_WARNING_INTERVAL_S) >= _WARNING_INTERVAL_S:
            self._warned_at[known] = now
            _log.warning("peer connection refused: %s", text)

    # -- inside -------------------------------------------------------------------------------------------------

    def _accept(self) -> Connection:
        nonce = os.urandom(NONCE_BYTES)
        return Connection(self, Listener(self._node, self._addresses, self._announce(), self._secret, nonce))

    def _start_dialer(self, peer: str) -> None:
        """Of two nodes the lesser id dials, so that there is one connection a pair."""
        if self._node < peer:
            task = asyncio.get_running_loop().create_task(self._dial_loop(peer), name=f"dial {peer}")
            self._dialers[peer] = task

    async def _dial_loop(self, peer: str) -> None:
        """Dial for ever; names are resolved again at each attempt, by the loop's threads."""
        attempt = 0
        while not self._stopping:
            places = self._addresses[peer]
            connection = await self._dial(peer, places[attempt % len(places)])
            if connection is not None:
                await asyncio.shield(connection.closed)
            attempt = 0 if connection is not None and connection.peer else attempt + 1
            wait = _SLOW_REDIAL_S if peer in self._slow_peers else _REDIAL_S
            await asyncio.sleep(random.uniform(*wait))  # noqa: S311 - spreads attempts, protects nothing

    async def _notify_loop(self, peer: str, place: str) -> None:
        """Until it was heard: who was replaced stores that. Whoever else answers there is not asked often."""
        heard = False
        while not (heard or self._stopping):
            connection = await self._dial(peer, place)
            if connection is not None:
                await asyncio.shield(connection.closed)
                heard = connection.accepted_by_peer
            wait = (
                _FOREIGN_REDIAL_S if connection is not None and connection.received_data else _SLOW_REDIAL_S
            )  # a starting node is silent
            await asyncio.sleep(random.uniform(*wait))  # noqa: S311 - as above

    async def _dial(self, peer: str, place: str) -> Connection | None:
        host, _, port = place.rpartition(":")
        loop = asyncio.get_running_loop()

        def connection() -> Connection:
            nonce = os.urandom(NONCE_BYTES)
            return Connection(self, Dialer(self._node, peer, self._announce(), self._secret, nonce))

        with contextlib.suppress(OSError, TimeoutError, UnicodeError):
            async with asyncio.timeout(_DIAL_TIMEOUT_S):
                _, made = await loop.create_connection(connection, host.strip("[]"), int(port))
                return made
        return None
