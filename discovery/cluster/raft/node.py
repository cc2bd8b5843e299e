"""The public interface of the package: one cluster member with its data directory, connections and engine.

The *engine* (:mod:`.core.engine`) is the Raft algorithm, and the *driver* (:mod:`.driver`) performs its I/O. There is
no engine until the cluster is bootstrapped (:mod:`.protocol.bootstrap`). Until then, operations that need one raise
:class:`NotApplied` with the reason.

A *round* is a numbered Raft heartbeat that a majority acknowledges, which proves that the leader still leads.
"""

import asyncio
import contextlib
import ipaddress
import random
import secrets
import socket
import threading
import time
from collections.abc import Awaitable, Callable, Sequence
from pathlib import Path
from typing import Any, Final

import msgspec

from discovery.base import feature_levels, limits
from discovery.base.credentials.cert_reloader import CertReloader
from discovery.base.errors import ConfigError, CorruptData, NotApplied, OutcomeUnknown, Unavailable
from discovery.base.system.abort import abort_process
from discovery.cluster.raft import status_report
from discovery.cluster.raft.admin import AddressUpdater, Admin, MemberHooks
from discovery.cluster.raft.core.engine import Engine
from discovery.cluster.raft.driver import Driver
from discovery.cluster.raft.membership import Membership, format_ids
from discovery.cluster.raft.peers import PeerManager
from discovery.cluster.raft.pending_calls import PendingCalls
from discovery.cluster.raft.protocol.configuration import Change, Configuration
from discovery.cluster.raft.protocol.status import FileLoss
from discovery.cluster.raft.protocol.types import Machine, RaftSettings, RaftStatus
from discovery.cluster.raft.storage.data_dir import DataDirectory
from discovery.cluster.raft.storage.held_files import HeldFiles
from discovery.cluster.raft.storage.keeper import Keeper
from discovery.cluster.raft.storage.prompt_snapshots import PromptSnapshotStore
from discovery.cluster.raft.storage.wal import Wal
from discovery.cluster.raft.transport.handshake import SECRET_BYTES_MIN
from discovery.cluster.raft.transport.pool import Transport
from discovery.cluster.raft.transport.rpc import Handler


class RaftConfig(msgspec.Struct, frozen=True):
    """The configuration of one member.

    Args:
        directory: the data directory, which is locked while the member runs.
        peers: configured Raft ``host:port`` addresses by node id; may include this node.
        raft, http: the advertised addresses of this node.
        secret: the cluster secret, or ``None``.
        keeper: the reloader of this node's TLS certificate, or ``None``. Without a certificate or a secret, only
            loopback peers are accepted.
        version: the program version announced to peers.
        level: the highest feature level that this node supports.
        segment_bytes, retained_bytes: log sizes, see :meth:`.storage.wal.Wal.open`.
        held_files: the other files that the node puts back if they are deleted.
    """

    node: str
    zone: str
    directory: Path
    peers: dict[str, str]
    raft: str
    http: str = ""
    secret: bytes | None = None
    keeper: CertReloader | None = None
    version: str = ""
    level: int = feature_levels.LEVEL
    settings: RaftSettings = RaftSettings()
    segment_bytes: int = limits.WAL_SEGMENT_BYTES
    retained_bytes: int = limits.LOG_RETAINED_BYTES
    external_url: str = ""
    held_files: HeldFiles | None = None


_NO_HOOKS: Final = MemberHooks()


class Raft:
    """A member of a Raft cluster. The constructor blocks while it reads the data directory.

    Args:
        machine: the state machine. Its ``role`` method is called on every leadership change.
        fatal: ends the process when memory and disk may disagree; tests replace it.

    Raises:
        ConfigError: the directory is in use, or belongs to another node, zone or cluster.
        CorruptData: a file is damaged or missing.
    """

    def __init__(
        self,
        config: RaftConfig,
        machine: Machine,
        *,
        fatal: Callable[[str, BaseException], object] = abort_process,
        hooks: MemberHooks = _NO_HOOKS,
    ) -> None:
        _validate_config(config)
        self._config, self._machine, self._fatal = config, machine, fatal
        self._directory = DataDirectory(config.directory, config.held_files, threading.RLock())
        self._disk = self._directory.raft()
        identity = self._directory.identity(config.node, config.zone)
        self._wal = Wal.open(
            self._disk,
            identity.incarnation.encode(),
            segment_bytes=config.segment_bytes,
            retained_bytes=config.retained_bytes,
        )
        if identity.bootstrapped and self._wal.blank:
            raise CorruptData(f"{self._disk.path}: the log of this member is missing")
        self._snapshots = PromptSnapshotStore(self._disk)
        self._files = Keeper(self._directory, self._disk, self._wal, self._snapshots)
        configured = {**config.peers, config.node: config.raft}
        self._members = Membership(
            self._directory,
            identity,
            configured,
            http=config.http,
            version=config.version,
            level=config.level,
            external_url=config.external_url,
        )
        self._members.process = secrets.token_hex(4)
        self._members.check_size()
        self._members.warn_about_peer_options()
        self._peers = PeerManager(
            self._members,
            self._directory,
            config.secret,
            config.keeper,
            self._wal.initialize,
            self._create_engine,
            self._fatal,
            hooks.on_copy,
        )
        self._engine: Engine | None = None
        self._driver: Driver | None = None
        self.admin = Admin(self, hooks)
        self._address_updater = AddressUpdater(self, self.admin, self._members)
        self._calls: Final = PendingCalls()
        self._before_round: Callable[[], None] | None = None
        self._before_transfer: Callable[[], Awaitable[None]] = _no_hook
        self._after_transfer: Callable[[], Awaitable[None]] = _no_hook
        self._last_transfer = 0, ""  # (term, peer): if the term is unchanged, that transfer failed
        self._created_at = time.monotonic()

    # -- lifecycle --------------------------------------------------------------------------------------------------

    async def start(self, sockets: Sequence[socket.socket]) -> None:
        """Accept peers on the bound sockets, dial the others, and start the engine once the cluster is bootstrapped.

        Raises:
            ConfigError: a socket is bound to a non-loopback address, and there is no certificate or secret.
        """
        for sock in sockets:
            _validate_socket(sock, protected=self._peers.transport.is_protected)
        await self._peers.transport.start(sockets)
        self._peers.start()
        self._address_updater.start()

    async def stop(self) -> None:
        """Transfer leadership if possible, then shut down. Pending calls fail with OutcomeUnknown."""
        await self._address_updater.stop()
        if self._driver is not None:
            await self.hand_over()
        self._peers.rpc.close()
        await self._peers.transport.stop()
        if self._driver is not None:
            await self._driver.stop()
        await self._peers.wait_stored()
        self._calls.close()
        self._disk.close()
        self._directory.close()

    # -- operations ---------------------------------------------------------------------------------------------------

    async def propose(
        self, command: bytes, timeout_s: float, term: int | None = None, *, send_s: float = float("inf")
    ) -> Any:
        """Replicate a command, and return the result of ``machine.apply`` once it is durable on a majority.

        Args:
            command: at most ``COMMAND_BYTES_MAX`` bytes.
            timeout_s: how long to try.
            term: binds the command to this node's leadership of that term. It is never forwarded, and any change of
                role or term drops it.
            send_s: how long it may wait to be sent to a leader.

        Raises:
            NotApplied: it was definitely not applied (no leader in time, leadership changed, or the queue is full).
            OutcomeUnknown: it may or may not have been applied.
        """
        engine, driver = self._require_engine()
        future = self._calls.create(
            timeout_s, OutcomeUnknown, "timed out writing to the Raft log; the write may still be applied"
        )
        now = time.monotonic()
        engine.propose(future, command, now + timeout_s, term, now + send_s)
        driver.requested()
        return await self._calls.wait(future)

    async def confirm(self) -> int:
        """Confirm leadership with a round that starts after this call, and return the term.

        Raises:
            NotApplied: this node is not the leader, or could not confirm it within HEARTBEAT_TIMEOUT_S.
        """
        engine, driver = self._require_engine()
        future = self._calls.create(limits.HEARTBEAT_TIMEOUT_S, NotApplied, "leadership was not confirmed in time")
        engine.confirm(future)
        driver.wake()
        term: int = await self._calls.wait(future)
        return term

    async def read_barrier(self, timeout_s: float) -> None:
        """Wait until this node has applied every write that any node acknowledged before the call.

        Raises:
            Unavailable: the timeout expired.
        """
        if self._engine is None or self._driver is None:
            raise Unavailable(self._not_operational())
        future = self._calls.create(timeout_s, Unavailable, "the read was not confirmed in time")
        self._engine.read_index(future, time.monotonic() + timeout_s)
        self._driver.requested()
        await self._calls.wait(future)

    def request(self, peer: str, kind: str, payload: bytes, timeout_s: float) -> asyncio.Future[bytes]:
        """Send a request to a member now and return a future; see :meth:`.transport.rpc.Rpc.request`."""
        return self._peers.rpc.request(peer, kind, payload, timeout_s)

    def on_request(self, kind: str, handler: Handler) -> None:
        """Register the handler for one kind of peer request; see :data:`.transport.rpc.Handler`."""
        self._peers.rpc.on_request(kind, handler)

    def before_round(self, callback: Callable[[], None]) -> None:
        """Call ``callback`` before this node acknowledges a round. Requests that it sends reach the leader first."""
        self._before_round = callback
        if self._engine is not None:
            self._engine.before_round = callback

    def on_transfer(self, before: Callable[[], Awaitable[None]], after: Callable[[], Awaitable[None]]) -> None:
        """Set the hooks that :meth:`hand_over` awaits before and after each attempt, whether or not it succeeds."""
        self._before_transfer, self._after_transfer = before, after

    async def hand_over(self, peer: str | None = None) -> str | None:
        """Transfer leadership and wait for the result, because the target may need this node's vote.

        Args:
            peer: the voter that should lead; ``None`` selects the most up-to-date one. After a failed attempt a
                different voter is preferred.

        Returns:
            The new leader, or ``None`` if no other node took over within ``transfer_s``.
        """
        engine, driver = self._require_engine()
        status = engine.status()
        voters = [voter for voter in status.peers if self._members.role_of(voter.id) == "voter" and voter.connected]
        candidates = (voter for voter in voters if peer in (None, voter.id))
        target = max(
            candidates,
            key=lambda voter: ((status.term, voter.id) != self._last_transfer, voter.match or 0),
            default=None,
        )
        if status.role != "leader" or target is None:
            return None
        self._last_transfer = status.term, target.id
        await self._before_transfer()
        engine.transfer(target.id)
        driver.wake()
        with contextlib.suppress(TimeoutError):
            async with asyncio.timeout(self._config.settings.transfer_s):
                while target.id in self._peers.accepted and engine.status().leader in (None, self.node):
                    await driver.next_pass()
        await self._after_transfer()
        leader = engine.status().leader
        return None if leader == self.node else leader

    async def change(self, change: Change, timeout_s: float) -> Configuration:
        """Add, update or remove a member, and wait until the change is applied here (leader only).

        Raises:
            NotApplied: this node is not the leader, or another change is in progress.
            Conflict, NotFound: see :class:`.protocol.configuration.Configuration`.
            OutcomeUnknown: the change is in the log, and may or may not be committed.
        """
        engine, driver = self._require_engine()
        future = self._calls.create(timeout_s, OutcomeUnknown, "timed out waiting for the membership change to commit")
        engine.change(future, change)
        driver.wake()
        members: Configuration = await self._calls.wait(future)
        return members

    async def reauthenticate(self) -> None:
        """End every peer connection, after replacing those to members."""
        await self._peers.reauthenticate()

    # -- status -------------------------------------------------------------------------------------------------------

    @property
    def node(self) -> str:
        """The id of this node."""
        return self._config.node

    @property
    def incarnation(self) -> str:
        """The id of this node's data directory."""
        return self._members.identity.incarnation

    @property
    def transport(self) -> Transport:
        """The connections to the peers."""
        return self._peers.transport

    @property
    def file_loss(self) -> FileLoss | None:
        """The latest loss of a file since the start."""
        return self._files.loss

    def announce_backup(self) -> None:
        """Tell peers in the handshake that this node has a backup to restore. Call it before :meth:`start`."""
        self._members.has_backup = True

    def starts_empty(self) -> bool:
        """Return whether the handshakes showed that no member has a backup to restore."""
        return self._members.starts_empty

    @property
    def cluster(self) -> str:
        """The cluster id; empty before bootstrap."""
        return self._members.identity.cluster

    def waiting(self) -> str:
        """Describe what this node is waiting for, or return "" if it is operational. The text follows "waiting for"."""
        if self._members.removed:
            return f"nothing: this node {self._members.removal_message}"
        if self._engine is not None:
            return "" if self._engine.status().leader else f"a leader (connected: {format_ids(self._peers.accepted)})"
        return self._members.waiting_for()

    def dial_at(self, node: str, raft: str) -> None:
        """Also dial a member at another address, until its stored one changes."""
        members = self._members
        if node != self.node and node in members.active.members and node in members.addresses():
            members.moves[node] = members.raft_address(node), raft
            self._peers.transport.add_peer(node, members.addresses()[node])

    def is_member(self, node: str) -> bool:
        """Return whether ``node`` is in the newest configuration. This is much cheaper than :meth:`status`."""
        return node in self._members.active.members

    def is_stalled(self) -> bool:
        """Return whether a sync has outlasted the rounds. The others may then elect a leader unknown to this node."""
        return self._driver is not None and self._driver.pending_sync_s >= self._config.settings.sync_rounds_s

    def status(self) -> RaftStatus:
        """Return the role, term, indices and members as this node sees them."""
        certificate = status_report.certificate_status(self._config.keeper)
        if self._engine is None:
            return status_report.status_before_bootstrap(
                self._members, time.monotonic() - self._created_at, certificate
            )
        engine_status = self._engine.status()
        disk = status_report.disk_status(engine_status.full, self._disk.path, self._wal, self._snapshots, self._driver)
        return status_report.status(engine_status, self._members, disk, certificate)

    # -- internals ----------------------------------------------------------------------------------------------------

    def _create_engine(self) -> tuple[Engine, Driver]:
        seed = int.from_bytes(random.SystemRandom().randbytes(16), "big")
        self._engine = engine = Engine(
            node_id=self.node,
            incarnation=self._members.identity.incarnation,
            members=self._members.identity.configuration(),
            wal=self._wal,
            snapshots=self._snapshots,
            machine=self._machine,
            clock=time.monotonic,
            wall_ms=lambda: time.time_ns() // 1_000_000,
            random=random.Random(seed),  # noqa: S311 - spreads election timeouts
            settings=self._config.settings,
            level=self._config.level,
        )
        engine.before_round = self._before_round
        transport = self._peers.transport
        self._driver = Driver(engine, self._files, self._snapshots, self._machine, transport, fatal=self._fatal)
        return engine, self._driver

    def _not_operational(self) -> str:
        """Return the reason why this node cannot serve a request, as a sentence."""
        if self._members.removed:
            return f"this node {self._members.removal_message}"
        return f"this node is waiting for {self.waiting()}"

    def _require_engine(self) -> tuple[Engine, Driver]:
        if self._engine is None or self._driver is None:
            raise NotApplied(self._not_operational())
        return self._engine, self._driver


async def _no_hook() -> None:
    pass


def _validate_config(config: RaftConfig) -> None:
    if len(config.peers) > limits.PEERS_MAX:
        raise ConfigError(f"--peer: {len(config.peers)} peers given, but at most {limits.PEERS_MAX} are allowed")
    if config.secret is not None and len(config.secret) < SECRET_BYTES_MIN:
        raise ConfigError(f"--raft-secret-file: the secret has fewer than {SECRET_BYTES_MIN} bytes")


def _validate_socket(sock: socket.socket, *, protected: bool) -> None:
    host = sock.getsockname()[0]
    if not protected and not ipaddress.ip_address(host).is_loopback:
        raise ConfigError(
            f"--raft {host}: listening on a non-loopback address requires certificates (--tls-cert, --tls-key, "
            f"--tls-ca) or a cluster secret (--raft-secret-file)"
        )
