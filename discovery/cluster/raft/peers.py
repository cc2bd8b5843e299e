"""Peer management: connects the transport to the membership, the engine and the RPC layer.

It classifies each peer by its *announcement*, the node metadata sent in the handshake (:mod:`.protocol.bootstrap`).
After each *pass* (step of the engine and its sync) it follows the engine's configuration to decide which peers to dial,
what to announce and what to store. Only the engine decides which peers count toward a quorum.
"""

import asyncio
import contextlib
import logging
from collections.abc import Callable
from typing import Final

from discovery.base.credentials.cert_reloader import CertReloader
from discovery.base.errors import CorruptData, DiskFull, RegistryError
from discovery.base.feature_levels import UnsupportedFeatureLevel
from discovery.cluster.raft.core.engine import Engine
from discovery.cluster.raft.driver import Driver
from discovery.cluster.raft.membership import Membership
from discovery.cluster.raft.protocol import messages
from discovery.cluster.raft.protocol.bootstrap import Announcement, is_foreign
from discovery.cluster.raft.protocol.configuration import Configuration
from discovery.cluster.raft.protocol.identity import Identity
from discovery.cluster.raft.storage.data_dir import DataDirectory
from discovery.cluster.raft.transport.handshake import encode_announcement
from discovery.cluster.raft.transport.pool import Transport
from discovery.cluster.raft.transport.rpc import Rpc

logger: Final = logging.getLogger(__name__)
_ANNOUNCE_RPC: Final = "raft.announce"
_RPC_MESSAGES: Final = (messages.AppRequest, messages.AppResponse)
_PING_RPC: Final = "raft.ping"
_PING_TIMEOUT_S: Final = 2.0
_REDIAL_RPC: Final = "raft.redial"
_REDIAL_TIMEOUT_S: Final = 3.0
_RETRY_S: Final = 1.0


class PeerManager:
    """The owner of the transport and the receiver of its events.

    Args:
        members: this node's view of the cluster.
        directory: stores the identity.
        secret: the cluster secret.
        cert_reloader: provides this node's TLS certificate.
        first_write: makes the log durable before this node becomes a member.
        create_engine: creates the engine and its driver.
        fatal: ends the process when the disk fails.
    """

    def __init__(
        self,
        members: Membership,
        directory: DataDirectory,
        secret: bytes | None,
        cert_reloader: CertReloader | None,
        first_write: Callable[[], None],
        create_engine: Callable[[], tuple[Engine, Driver]],
        fatal: Callable[[str, BaseException], object],
        on_copy: Callable[[str, str], None],
    ) -> None:
        self._members, self._directory, self._fatal = members, directory, fatal
        self._first_write, self._create_engine = first_write, create_engine
        self.transport = Transport(members.node, self, members.announcement, members.addresses(), secret, cert_reloader)
        self.rpc = Rpc(members.node, self._send)
        self.rpc.on_request(_PING_RPC, lambda peer, payload: b"")
        self.rpc.on_request(_REDIAL_RPC, self._on_redial_request)
        self.running: tuple[Engine, Driver] | None = None
        self.accepted: set[str] = set()
        """The connected nodes of this cluster. Only their messages reach the engine and the RPC handlers."""
        self._on_copy = on_copy
        self._empty_peers: set[str] = set()  # connected nodes whose data directory belongs to no cluster yet
        self._last_configurations: tuple[Configuration, Configuration] | None = None
        self._stored_identity = members.identity
        self._store_task: asyncio.Task[None] | None = None

    def start(self) -> None:
        """Start the engine if this node is already a member, or can become one now."""
        if self._members.identity.bootstrapped:
            self._start_engine()
        self._reevaluate()

    def _start_engine(self) -> None:
        engine, driver = self.running = self._create_engine()
        engine.removal_reported(self._members.identity.removed_at)
        driver.after_pass = self._sync_configuration
        driver.start()

    async def wait_stored(self) -> None:
        """Wait until the identity is stored."""
        if self._store_task is not None:
            await self._store_task

    async def reauthenticate(self) -> None:
        """End every connection, so that each peer must present a credential that is accepted now.

        Members are connected anew first, one at a time, so that the cluster keeps its leader.
        """
        connections = self.transport.connections()
        for connection in connections:
            if connection.is_open and connection.peer in self._members.active.members:
                if connection.dialed:
                    self.transport.redial(connection.peer)
                else:
                    with contextlib.suppress(RegistryError):  # the new connection may come before the response
                        await self.rpc.request(connection.peer, _REDIAL_RPC, b"", _REDIAL_TIMEOUT_S)
                await asyncio.wait([connection.closed], timeout=_REDIAL_TIMEOUT_S)
            connection.close()

    def _on_redial_request(self, peer: str, payload: bytes) -> bytes:
        self.transport.redial(peer)
        return b""

    def _send(self, peer: str, message: messages.AppRequest | messages.AppResponse) -> bool:
        return self.transport.send(peer, [messages.frame(messages.encode(message))])

    # -- transport events ---------------------------------------------------------------------------------------------

    def duplicate_reason(self, announcement: Announcement, host: str) -> str:
        """Return why a second node with the id of a connected peer is rejected, or "" to accept it."""
        # The peer may be a copy of a running member, or the member itself after a reboot or a recovery, whose old
        # connection has not timed out yet. Only in the first case does the old connection respond to a ping.
        if self._members.is_new_copy(announcement) or self._members.is_second_process(announcement):
            ping = self.rpc.request(announcement.node, _PING_RPC, b"", _PING_TIMEOUT_S)
            ping.add_done_callback(lambda _: self._on_original_pinged(announcement, host, ping))
        return self._members.duplicate_reason(announcement)

    def _on_original_pinged(self, copy: Announcement, host: str, ping: asyncio.Future[bytes]) -> None:
        """Report a copy whose original still runs. Ignore a recovered one for good, if this cluster has a leader."""
        responded = ping.exception() is None
        if responded and copy.cluster == self._members.identity.cluster:
            self._on_copy(copy.node, host)
        elif responded and self.running is not None and self.running[0].status().leader:
            self._members.ignore_copy(copy)
            self._reevaluate()

    def rejected_by_peer(self, announcement: Announcement) -> None:
        """Handle a rejection by a peer, which may know another node with this id.

        This is how a replaced node learns of its removal.
        """
        self._members.on_rejected(announcement)
        self._reevaluate()

    def peer_connected(self, peer: str, announcement: Announcement) -> None:
        """Handle a new connection, and classify the peer by its announcement."""
        logger.info("peer %s connected (version %s)", peer, announcement.version)
        self._members.on_announcement(peer, announcement)
        self._announce(peer)  # the handshake may have started before this node became a member
        self._reevaluate()

    def peer_disconnected(self, peer: str, closed_by_peer: bool) -> None:
        """Handle a lost connection."""
        logger.info("peer %s disconnected", peer)
        self._members.on_disconnected(peer)
        self.rpc.disconnected(peer)
        if peer in self.accepted | self._empty_peers and self.running is not None:
            self.accepted.discard(peer)
            self._empty_peers.discard(peer)
            self.running[1].disconnected(peer, closed_by_peer)

    def peer_message(self, peer: str, message: messages.Message) -> None:
        """Dispatch a message. Apart from announcements, only messages from accepted peers are delivered."""
        if isinstance(message, messages.AppRequest) and message.kind == _ANNOUNCE_RPC:
            self._members.on_announcement(peer, message.payload)
            self._reevaluate()
        elif peer not in self.accepted or self.running is None:
            return
        elif isinstance(message, _RPC_MESSAGES):
            self.rpc.message(peer, message)
        else:
            self.running[1].receive(peer, message)

    def _reevaluate(self) -> None:
        """Join the cluster if that is possible now, and classify all connected peers again."""
        try:
            self._members.check_levels()
        except UnsupportedFeatureLevel as error:
            self._fatal("this version is too old for its cluster", error)
            return
        try:
            joined = self._members.try_join(self._first_write)
        except DiskFull as error:
            logger.error("cannot bootstrap or join the cluster, will retry: %s", error.detail)
            asyncio.get_running_loop().call_later(_RETRY_S, self._reevaluate)
            return
        except (OSError, CorruptData) as error:
            self._fatal("cannot store the initial cluster state", error)
            return
        if joined:
            self._stored_identity = self._members.identity
            self._start_engine()
            self._publish_membership()
        if self.running is None:
            for peer in self._members.announcements:
                self._members.accepts(peer)  # records why the peer is not accepted, for waiting_for()
            return
        engine, driver = self.running
        for peer, announcement in tuple(self._members.announcements.items()):
            if not is_foreign(self._members.identity, announcement):
                engine.level_announced(peer, announcement.level)
            self._drop_if_rejected(peer)
            if peer not in self.accepted and self._members.accepts(peer):
                self.accepted.add(peer)
                self._empty_peers.discard(peer)
                driver.connected(peer, announcement.incarnation)
            elif not announcement.cluster and peer not in self._empty_peers:
                self._empty_peers.add(peer)
                engine.empty_node_connected(peer, announcement.incarnation)
                driver.wake()
        if self._members.identity is not self._stored_identity:
            engine.removal_reported(self._members.identity.removed_at)
            driver.wake()
            self._publish_membership()
        elif self._members.replaced and self.transport.peers:
            self._publish_membership()
        # A node that was down while a member joined or moved learns its address only here. Without it, the node would
        # have no leader while that member leads.
        for member, addresses in self._members.addresses().items():
            if member != self._members.node:
                self.transport.add_peer(member, addresses)

    def _drop_if_rejected(self, peer: str) -> None:
        """Stop accepting a peer that no longer qualifies, for example because the feature level was raised."""
        if peer in self.accepted and not self._members.accepts(peer) and self.running is not None:
            self.accepted.discard(peer)
            self.rpc.disconnected(peer)
            self.running[1].disconnected(peer, False)

    def _publish_membership(self) -> None:
        """Update the addresses to dial, announce the membership to all peers, and store the identity."""
        self.transport.set_peers(self._members.addresses(), self._members.non_members())
        self.transport.notify_replaced(frozenset() if self._members.removed else self._members.replaced_elsewhere())
        for peer in tuple(self._members.announcements):
            self._announce(peer)
        for peer in self._members.stale_peers():
            self.transport.disconnect(peer)
        if self._members.identity is not self._stored_identity:
            self._stored_identity = self._members.identity
            self._store_task = asyncio.get_running_loop().create_task(
                self._store(self._store_task, self._stored_identity)
            )

    async def _store(self, previous_task: asyncio.Task[None] | None, identity: Identity) -> None:
        """Store the identity.

        The log and snapshot take precedence, so an update lost in a crash is rebuilt at start.
        """
        if previous_task is not None:
            await previous_task
        try:
            await asyncio.to_thread(self._directory.store, identity)
        except DiskFull as error:
            logger.error("cannot store identity.json, disk full: %s", error.detail)
        except OSError as error:
            self._fatal("cannot store identity.json", error)

    def _sync_configuration(self) -> None:
        """Check after each pass whether the engine's configuration has changed."""
        assert self.running is not None
        members = self.running[0].members()
        if (
            self._last_configurations is not None
            and members[0] is self._last_configurations[0]
            and members[1] is self._last_configurations[1]
        ):
            return
        self._last_configurations = members
        self._members.update(*members)
        self._publish_membership()
        self._reevaluate()

    def _announce(self, peer: str) -> None:
        """Send the announcement. It must precede any Raft message, which the peer accepts only from a member."""
        if self._members.identity.bootstrapped:
            payload = encode_announcement(self._members.announcement())
            self._send(peer, messages.AppRequest(0, _ANNOUNCE_RPC, payload))
