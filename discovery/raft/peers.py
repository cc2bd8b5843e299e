"""Everybody at the other end of a connection: who is heard, who hears what of the members, and what is kept of it.

What a peer says of itself is judged here (:mod:`.founding`), what the log says of the members is followed here, after
each pass: whom to dial, what to announce, what to store. Who *counts* is decided by the engine alone.
"""

from __future__ import annotations

import asyncio
import logging
from collections.abc import Callable
from typing import Final

from discovery.core.feature_levels import Beyond
from discovery.errors import CorruptData, DiskFull, NotFound
from discovery.raft.core.engine import Engine
from discovery.raft.driver import Driver
from discovery.raft.membership import Membership
from discovery.raft.protocol import messages
from discovery.raft.protocol.bootstrap import Announced, is_foreign
from discovery.raft.protocol.configuration import Configuration
from discovery.raft.protocol.identity import Identity
from discovery.raft.storage.data_dir import DataDirectory
from discovery.raft.transport.handshake import encode_announced
from discovery.raft.transport.pool import Transport
from discovery.raft.transport.rpc import Rpc
from discovery.security.cert_reloader import Keeper

_log: Final = logging.getLogger(__name__)
_ANNOUNCE: Final = "raft.announce"
_PING: Final = "raft.ping"
_PING_TIMEOUT_S: Final = 2.0
_RETRY_S: Final = 1.0


class Peers:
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
        keeper: Keeper | None,
        first_write: Callable[[], None],
        begin: Callable[[], tuple[Engine, Driver]],
        fatal: Callable[[str, BaseException], object],
    ) -> None:
        self._members, self._directory, self._fatal = members, directory, fatal
        self._first_write, self._make = first_write, begin
        self.transport = Transport(members.node, self, members.announcement, members.addresses(), secret, keeper)
        self.rpc = Rpc(members.node, self._send)
        self.rpc.on_request(_PING, lambda peer, payload: b"")
        self.running: tuple[Engine, Driver] | None = None
        self.counted: set[str] = set()
        """Connected nodes of this cluster: their messages reach engine and registry."""
        self._met: set[str] = set()
        self._seen: tuple[Configuration, Configuration] | None = None
        self._stored = members.identity
        self._storing: asyncio.Task[None] | None = None

    def begin(self) -> None:
        """Take part, if this node is a member already or can be now."""
        if self._members.identity.founded:
            self._begin()
        self._consider()

    def _begin(self) -> None:
        engine, driver = self.running = self._make()
        engine.told(self._members.identity.told)
        driver.after_pass = self._look_at_members
        driver.start()

    async def kept(self) -> None:
        """Return when what is known of the members is stored."""
        if self._storing is not None:
            await self._storing

    def _send(self, peer: str, message: messages.AppRequest | messages.AppResponse) -> bool:
        return self.transport.send(peer, [messages.frame(messages.encode(message))])

    # -- the transport's events ---------------------------------------------------------------------------------------

    def peer_refused(self, announced: Announced) -> str:
        """Why a second node under the id of one that is connected is refused."""
        if self._members.is_new_copy(announced):  # or a real survivor whose old connection has not timed out yet
            ping = self.rpc.request(announced.node, _PING, b"", _PING_TIMEOUT_S)
            ping.add_done_callback(lambda _: self._on_original_pinged(announced, ping))
        return self._members.refuse(announced)

    def _on_original_pinged(self, copy: Announced, ping: asyncio.Future[bytes]) -> None:
        """Ignore a recovered copy if its original still runs in a cluster with a leader."""
        answered = isinstance(ping.exception(), NotFound | None)  # version 0.1.0 answers NotFound
        if answered and self.running is not None and self.running[0].status().leader:
            self._members.ignore_copy(copy)
            self._consider()

    def peer_turned_away(self, announced: Announced) -> None:
        """Another node has this one's place there: who was replaced learns here that it was removed."""
        self._members.turned_away(announced)
        self._consider()

    def peer_connected(self, peer: str, announced: Announced) -> None:
        """A stream begins; whether the peer counts is judged by what it announced."""
        _log.info("peer %s is connected (version %s)", peer, announced.version)
        self._members.hear(peer, announced)
        self._announce(peer)  # the handshake may have begun before this node became a member
        self._consider()

    def peer_disconnected(self, peer: str, hint: bool) -> None:
        """A stream ended."""
        _log.info("peer %s is disconnected", peer)
        self._members.forget(peer)
        self.rpc.disconnected(peer)
        if peer in self.counted | self._met and self.running is not None:
            self.counted.discard(peer)
            self._met.discard(peer)
            self.running[1].disconnected(peer, hint)

    def peer_message(self, peer: str, message: messages.Message) -> None:
        """A message; only what members say reaches engine and registry."""
        if isinstance(message, messages.AppRequest) and message.kind == _ANNOUNCE:
            self._members.hear(peer, message.payload)
            self._consider()
        elif peer not in self.counted or self.running is None:
            return
        elif isinstance(message, messages.AppRequest | messages.AppResponse):
            self.rpc.message(peer, message)
        else:
            self.running[1].receive(peer, message)

    def _consider(self) -> None:
        """Something was announced: become a member if that is right now, and judge everyone anew."""
        try:
            self._members.check_levels()
        except Beyond as error:
            self._fatal("this version is too old for its cluster", error)
            return
        try:
            became = self._members.settle(self._first_write)
        except DiskFull as error:
            _log.error("the founding waits for room: %s", error.detail)
            asyncio.get_running_loop().call_later(_RETRY_S, self._consider)
            return
        except (OSError, CorruptData) as error:
            self._fatal("the founding cannot be written", error)
            return
        if became:
            self._stored = self._members.identity
            self._begin()
            self._tell_all()
        if self.running is None:
            for peer in self._members.announced:
                self._members.counts(peer)  # says what this node waits for
            return
        engine, driver = self.running
        for peer, announced in tuple(self._members.announced.items()):
            if not is_foreign(self._members.identity, announced):
                engine.knows(peer, announced.level)
            self._drop_if_beyond(peer)
            if peer not in self.counted and self._members.counts(peer):
                self.counted.add(peer)
                self._met.discard(peer)
                driver.connected(peer, announced.incarnation)
            elif not announced.cluster and peer not in self._met:
                self._met.add(peer)
                engine.met(peer, announced.incarnation)
                driver.wake()
        if self._members.identity is not self._stored:
            engine.told(self._members.identity.told)
            driver.wake()
            self._tell_all()
        elif self._members.replaced and self.transport.peers:
            self._tell_all()
        # Who was away while another came, or moved, hears of that one only here, and has no leader while it leads.
        for one, places in self._members.addresses().items():
            if one != self._members.node:
                self.transport.add_peer(one, places)

    def _drop_if_beyond(self, peer: str) -> None:
        """Whoever does not know what is in force now does not count any more, also when it counted a moment ago."""
        if peer in self.counted and not self._members.counts(peer) and self.running is not None:
            self.counted.discard(peer)
            self.rpc.disconnected(peer)
            self.running[1].disconnected(peer, False)

    def _tell_all(self) -> None:
        """The members are others, or this node became one: dial whom we must, tell everybody, keep it."""
        self.transport.set_peers(self._members.addresses(), self._members.outside())
        self.transport.tell(frozenset() if self._members.removed else self._members.replaced_elsewhere())
        for peer in tuple(self._members.announced):
            self._announce(peer)
        for peer in self._members.misplaced():
            self.transport.hang_up(peer)
        if self._members.identity is not self._stored:
            self._stored = self._members.identity
            self._storing = asyncio.get_running_loop().create_task(self._store(self._storing, self._stored))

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

    def _look_at_members(self) -> None:
        """After each pass: log or snapshot may say something else of the members."""
        assert self.running is not None
        members = self.running[0].members()
        if self._seen is not None and members[0] is self._seen[0] and members[1] is self._seen[1]:
            return
        self._seen = members
        self._members.follow(*members)
        self._tell_all()
        self._consider()

    def _announce(self, peer: str) -> None:
        """Before anything else of Raft is said on the stream: the peer takes it from a member only."""
        if self._members.identity.founded:
            told = encode_announced(self._members.announcement())
            self._send(peer, messages.AppRequest(0, _ANNOUNCE, told))
