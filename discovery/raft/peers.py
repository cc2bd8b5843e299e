"""Everybody at the other end of a connection: who is heard, who hears what of the members, and what is kept of it.

What a peer says of itself is judged here (:mod:`.founding`), what the log says of the members is followed here, after
each pass: whom to dial, what to announce, what to store. Who *counts* is decided by the engine alone.
"""

from __future__ import annotations

import asyncio
import logging
from collections.abc import Callable
from typing import Final

from discovery.core.feature_levels import UnsupportedFeatureLevel
from discovery.errors import CorruptData, DiskFull, NotFound
from discovery.raft.core.engine import Engine
from discovery.raft.driver import Driver
from discovery.raft.membership import Membership
from discovery.raft.protocol import messages
from discovery.raft.protocol.bootstrap import Announcement, is_foreign
from discovery.raft.protocol.configuration import Configuration
from discovery.raft.protocol.identity import Identity
from discovery.raft.storage.data_dir import DataDirectory
from discovery.raft.transport.handshake import encode_announcement
from discovery.raft.transport.pool import Transport
from discovery.raft.transport.rpc import Rpc
from discovery.security.cert_reloader import CertReloader

_log: Final = logging.getLogger(__name__)
_ANNOUNCE_RPC: Final = "raft.announce"
_PING_RPC: Final = "raft.ping"
_PING_TIMEOUT_S: Final = 2.0
_RETRY_S: Final = 1.0


class PeerManager:
    """The transport's owner.

    Args:
        members: as this node knows them.
        directory: where they are stored.
        secret: of the cluster.
        keeper: of this node's certificate.
        first_write: makes the log durable before this node becomes a member.
        begin: makes engine and driver.
        fatal: what ends the process when the disk fails.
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
    ) -> None:
        self._members, self._directory, self._fatal = members, directory, fatal
        self._first_write, self._create_engine = first_write, create_engine
        self.transport = Transport(members.node, self, members.announcement, members.addresses(), secret, cert_reloader)
        self.rpc = Rpc(members.node, self._send)
        self.rpc.on_request(_PING_RPC, lambda peer, payload: b"")
        self.running: tuple[Engine, Driver] | None = None
        self.accepted: set[str] = set()
        """Connected nodes of this cluster: their messages reach engine and registry."""
        self._empty_peers: set[str] = set()
        self._last_configurations: tuple[Configuration, Configuration] | None = None
        self._stored_identity = members.identity
        self._store_task: asyncio.Task[None] | None = None

    def start(self) -> None:
        """Take part, if this node is a member already or can be now."""
        if self._members.identity.bootstrapped:
            self._start_engine()
        self._reevaluate()

    def _start_engine(self) -> None:
        engine, driver = self.running = self._create_engine()
        engine.removal_reported(self._members.identity.removed_at)
        driver.after_pass = self._sync_configuration
        driver.start()

    async def wait_stored(self) -> None:
        """Return when what is known of the members is stored."""
        if self._store_task is not None:
            await self._store_task

    def _send(self, peer: str, message: messages.AppRequest | messages.AppResponse) -> bool:
        return self.transport.send(peer, [messages.frame(messages.encode(message))])

    # -- the transport's events ---------------------------------------------------------------------------------------

    def duplicate_reason(self, announced: Announcement) -> str:
        """Why a second node under the id of one that is connected is refused."""
        if self._members.is_new_copy(announced):  # or a real survivor whose old connection has not timed out yet
            ping = self.rpc.request(announced.node, _PING_RPC, b"", _PING_TIMEOUT_S)
            ping.add_done_callback(lambda _: self._on_original_pinged(announced, ping))
        return self._members.duplicate_reason(announced)

    def _on_original_pinged(self, copy: Announcement, ping: asyncio.Future[bytes]) -> None:
        """Ignore a recovered copy if its original still runs in a cluster with a leader."""
        answered = isinstance(ping.exception(), NotFound | None)  # version 0.1.0 answers NotFound
        if answered and self.running is not None and self.running[0].status().leader:
            self._members.ignore_copy(copy)
            self._reevaluate()

    def rejected_by_peer(self, announced: Announcement) -> None:
        """Another node has this one's place there: who was replaced learns here that it was removed."""
        self._members.on_rejected(announced)
        self._reevaluate()

    def peer_connected(self, peer: str, announced: Announcement) -> None:
        """A stream begins; whether the peer counts is judged by what it announced."""
        _log.info("peer %s is connected (version %s)", peer, announced.version)
        self._members.on_announcement(peer, announced)
        self._announce(peer)  # the handshake may have begun before this node became a member
        self._reevaluate()

    def peer_disconnected(self, peer: str, hint: bool) -> None:
        """A stream ended."""
        _log.info("peer %s is disconnected", peer)
        self._members.on_disconnected(peer)
        self.rpc.disconnected(peer)
        if peer in self.accepted | self._empty_peers and self.running is not None:
            self.accepted.discard(peer)
            self._empty_peers.discard(peer)
            self.running[1].disconnected(peer, hint)

    def peer_message(self, peer: str, message: messages.Message) -> None:
        """A message; only what members say reaches engine and registry."""
        if isinstance(message, messages.AppRequest) and message.kind == _ANNOUNCE_RPC:
            self._members.on_announcement(peer, message.payload)
            self._reevaluate()
        elif peer not in self.accepted or self.running is None:
            return
        elif isinstance(message, messages.AppRequest | messages.AppResponse):
            self.rpc.message(peer, message)
        else:
            self.running[1].receive(peer, message)

    def _reevaluate(self) -> None:
        """Something was announced: become a member if that is right now, and judge everyone anew."""
        try:
            self._members.check_levels()
        except UnsupportedFeatureLevel as error:
            self._fatal("this version is too old for its cluster", error)
            return
        try:
            became = self._members.try_join(self._first_write)
        except DiskFull as error:
            _log.error("the founding waits for room: %s", error.detail)
            asyncio.get_running_loop().call_later(_RETRY_S, self._reevaluate)
            return
        except (OSError, CorruptData) as error:
            self._fatal("the founding cannot be written", error)
            return
        if became:
            self._stored_identity = self._members.identity
            self._start_engine()
            self._publish_membership()
        if self.running is None:
            for peer in self._members.announcements:
                self._members.accepts(peer)  # says what this node waits for
            return
        engine, driver = self.running
        for peer, announced in tuple(self._members.announcements.items()):
            if not is_foreign(self._members.identity, announced):
                engine.level_announced(peer, announced.level)
            self._drop_if_rejected(peer)
            if peer not in self.accepted and self._members.accepts(peer):
                self.accepted.add(peer)
                self._empty_peers.discard(peer)
                driver.connected(peer, announced.incarnation)
            elif not announced.cluster and peer not in self._empty_peers:
                self._empty_peers.add(peer)
                engine.empty_node_connected(peer, announced.incarnation)
                driver.wake()
        if self._members.identity is not self._stored_identity:
            engine.removal_reported(self._members.identity.removed_at)
            driver.wake()
            self._publish_membership()
        elif self._members.replaced and self.transport.peers:
            self._publish_membership()
        # Who was away while another came, or moved, hears of that one only here, and has no leader while it leads.
        for one, places in self._members.addresses().items():
            if one != self._members.node:
                self.transport.add_peer(one, places)

    def _drop_if_rejected(self, peer: str) -> None:
        """Whoever does not know what is in force now does not count any more, also when it counted a moment ago."""
        if peer in self.accepted and not self._members.accepts(peer) and self.running is not None:
            self.accepted.discard(peer)
            self.rpc.disconnected(peer)
            self.running[1].disconnected(peer, False)

    def _publish_membership(self) -> None:
        """The members are others, or this node became one: dial whom we must, tell everybody, keep it."""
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

    async def _store(self, before: asyncio.Task[None] | None, identity: Identity) -> None:
        """Keep the identity. Log and snapshot go before it: what a crash takes of it is told again at the start."""
        if before is not None:
            await before
        try:
            await asyncio.to_thread(self._directory.store, identity)
        except DiskFull as error:
            _log.error("the identity is not stored, for want of room: %s", error.detail)
        except OSError as error:
            self._fatal("the identity cannot be stored", error)

    def _sync_configuration(self) -> None:
        """After each pass: log or snapshot may say something else of the members."""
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
        """Before anything else of Raft is said on the stream: the peer takes it from a member only."""
        if self._members.identity.bootstrapped:
            told = encode_announcement(self._members.announcement())
            self._send(peer, messages.AppRequest(0, _ANNOUNCE_RPC, told))
