"""The edge process, ``python -m discovery.edge``: an agent that has a copy of the registry but no vote.

The supervisor runs it in place of the node process. It follows a node over HTTP, passes the changes on to this host's
DNS workers, serves API reads and xDS, and forwards writes. It registers as an agent for its host.

While no node is reachable, it serves its last known state. That state is also saved
to disk, so that the edge can start during an outage.

``store.history`` identifies the cluster's sequence of revisions. It is empty until the edge has a state.
"""

from __future__ import annotations

import asyncio
import gc
import logging
import os
import signal
import time
from collections.abc import Iterable, Iterator, Sequence
from functools import partial
from pathlib import Path
from typing import TYPE_CHECKING, Any, Final

import msgspec

from discovery import feature_levels, limits
from discovery.agent import record_file
from discovery.agent.host import Host
from discovery.agent.loop import AgentLoop
from discovery.agent.port_watch import PortWatch
from discovery.agent.service import LocalServices
from discovery.api.edge.forwarder import Link
from discovery.api.edge.upstream import Upstream
from discovery.conditions import Condition, unsaved
from discovery.config.schema import Config
from discovery.edge import agent, compat
from discovery.edge.feed_client import FeedClient
from discovery.edge.local_services import EdgeTransport, check_runner
from discovery.edge.removal import Removal
from discovery.edge.replica import Replica
from discovery.errors import ConfigError, CorruptData, NotApplied
from discovery.feed import edge_frames, frames
from discovery.feed.frames import Sample
from discovery.feed.server import FeedHub
from discovery.node.client_files import ClientFiles, find_ca_file
from discovery.node.control import Control, run_supervised, when_unlocked
from discovery.node.frontend import Frontend, report_liveness
from discovery.raft.storage.data_dir import DataDirectory
from discovery.registry.metrics import conditions_of
from discovery.reserved_keys import edge_keys
from discovery.reserved_keys.agents import AgentInfo
from discovery.reserved_keys.compat import storable
from discovery.retry.server_list import Known, ServerList
from discovery.security import client_tls
from discovery.store import Store
from discovery.supervisor.launch import NodeSettings
from discovery.system import atomic_file, liveness, syscalls
from discovery.system.abort import abort_process
from discovery.system.tasks import BackgroundTasks, wait_for_event

if TYPE_CHECKING:
    from discovery.api.envoy.xds.server import Server as XdsServer

logger: Final = logging.getLogger("discovery.edge")

STATE_FILE: Final = "edge.state2"
METADATA_FILE: Final = "edge.json"
MEMBERS_FILE: Final = "members.json"
SAVE_INTERVAL_S: Final = 5.0
SAVE_TIME_FRACTION: Final = 0.01  # saving may take at most this share of the time
FRESHNESS_INTERVAL_S: Final = 0.5
CHANGE_POLL_S: Final = 0.2
_GC_THRESHOLD: Final = 50_000


class Metadata(msgspec.Struct, frozen=True):
    """The attributes of :class:`Replica` that are saved next to its state.

    Args:
        level: the feature level of the version that saved the state. A version drops the fields of later levels.
    """

    token_required: bool
    previous_histories: tuple[str, ...] = ()
    level: int = 0


class StateFile:
    """The edge's saved state. The file's modification time records when the state was last known to be current.

    Raises:
        ConfigError: the data directory is locked by another process or belongs to a node.
    """

    def __init__(self, config: Config) -> None:
        self._directory = when_unlocked(lambda: DataDirectory(Path(config.data_dir)))
        self._path = self._directory.path / STATE_FILE
        if (self._directory.path / "identity.json").exists():
            raise ConfigError(
                f"the data directory {config.data_dir} belongs to a node; give the edge its own --data-dir"
            )
        self._saved: object = None
        self._metadata_path = self._directory.path / METADATA_FILE
        self._saved_metadata: Metadata | None = None
        self._saved_level = 0
        self._members_path = self._directory.path / MEMBERS_FILE
        self._saved_members = Known()
        self._outdated_store: Store | None = None
        self.copy_format = frames.FORMAT  # of the loaded state, for the DNS workers
        self._has_token = bool(config.edge.token_file)
        self._error: OSError | None = None

    def conditions(self) -> Iterator[Condition]:
        """Yield a condition if the state cannot be saved."""
        if self._error:
            yield unsaved("its copy of the registry, and would start with an old one", self._error)

    def close(self) -> None:
        """Unlock the data directory."""
        self._directory.close()

    @property
    def needs_snapshot(self) -> bool:
        """Whether the loaded state lacks fields that its writer did not know, such as ``allow_from``."""
        return self._outdated_store is not None

    async def load(self, replica: Replica) -> None:
        """Install the saved state in ``replica``, if it is readable."""
        metadata = self._load_metadata()
        replica.token_required = metadata.token_required
        replica.previous_histories.extend(metadata.previous_histories)
        path = compat.newest_state(self._path)
        try:
            store, age_s = await asyncio.to_thread(_read_state, path)
        except FileNotFoundError:
            return
        except (OSError, CorruptData) as problem:
            logger.warning("cannot load the saved state from %s, waiting for a node: %s", path, problem)
            return
        self.copy_format = compat.copy_format(path, metadata.level)
        if self.copy_format < frames.FORMAT:
            self._outdated_store = store
        else:
            self._saved, self._saved_level = _version(store), metadata.level
        # Only a node can confirm that the state is current: the clock may have been set back, or the file copied.
        replica.install(store, max(age_s, limits.STALE_AFTER_S), copy_format=self.copy_format)
        logger.info("loaded the saved state at revision %d, last synced %.0f s ago", store.revision, age_s)

    def _load_metadata(self) -> Metadata:
        """Read the metadata. If there is none, assume that the cluster requires tokens if the edge itself uses one."""
        try:
            return msgspec.json.decode(self._metadata_path.read_bytes(), type=Metadata)
        except FileNotFoundError:
            return Metadata(token_required=self._has_token)
        except (OSError, ValueError, msgspec.MsgspecError) as error:
            logger.warning(
                "cannot read %s; rejecting anonymous reads until a node is reached: %s", self._metadata_path, error
            )
            return Metadata(token_required=True)

    async def save(self, replica: Replica) -> None:
        """Save the state if it has changed, and update its timestamp."""
        store = replica.store
        version = _version(store)
        if not store.history or store is self._outdated_store:
            return
        self._outdated_store = None
        current_at = time.time() - replica.staleness_ms() / 1000
        metadata = Metadata(replica.token_required, tuple(replica.previous_histories), self._saved_level)
        snapshot = store.snapshot() if version != self._saved else None
        try:
            # first, so that after a crash private data is never served without a token
            await self._save_metadata(metadata)
            if snapshot is not None:
                await asyncio.to_thread(_save, self._path, edge_frames.pack(snapshot))
                self._saved, self._saved_level = version, feature_levels.supported()
                syscalls.release_free_memory()  # the buffers that encoded the state
            os.utime(self._path, (current_at, current_at))
            self._path.chmod(0o600)
            compat.remove_replaced_state(self._path)
            # last, so that after a crash a state that lacks fields never counts as complete
            await self._save_metadata(msgspec.structs.replace(metadata, level=self._saved_level))
            self._error = None
        except OSError as problem:
            logger.warning("cannot save the edge's state to disk: %s", problem)
            self._error = problem.with_traceback(None)

    def load_members(self, servers: ServerList, accept_history: str) -> None:
        """Add the saved members to ``servers``, unless the operator moves the edge to another cluster."""
        path = self._members_path
        try:
            known = msgspec.json.decode(path.read_bytes(), type=Known)
        except FileNotFoundError:
            return
        except (OSError, ValueError, msgspec.MsgspecError) as error:
            logger.warning("cannot load the saved members from %s, using only edge.follow: %s", path, error)
            return
        if accept_history in ("", known.history):
            servers.resume(known)
            self._saved_members = servers.known

    async def save_members(self, servers: ServerList) -> None:
        """Save the learned members if they have changed."""
        if (known := servers.known) != self._saved_members:
            await asyncio.to_thread(_save, self._members_path, msgspec.json.encode(known))
            self._saved_members = known

    async def _save_metadata(self, metadata: Metadata) -> None:
        if metadata != self._saved_metadata:
            await asyncio.to_thread(_save, self._metadata_path, msgspec.json.encode(metadata))
            self._saved_metadata = metadata


def _version(store: Store) -> object:
    """Return what identifies a state. Neither a change of tokens nor the loss of keys advances the revision."""
    return store.history, store.revision, store.token_table, edge_keys.are_missing(store.key)


def _read_state(path: Path) -> tuple[Store, float]:
    """Return a saved state and its age in seconds. Raises OSError, CorruptData."""
    with path.open("rb") as file:
        store = edge_frames.unpack(iter(lambda: file.read(2**18), b""))
        return store, max(0.0, time.time() - os.fstat(file.fileno()).st_mtime)


def _save(path: Path, content: bytes | Iterable[bytes]) -> None:
    """Replace a file. It is private, because the state contains the secrets of checks, and may contain keys."""
    atomic_file.write(path, content, temporary=path.with_suffix(".new"))


class Edge:
    """The components of a running edge. The constructor raises ConfigError."""

    def __init__(self, settings: NodeSettings, control: Control) -> None:
        config = settings.config
        self._settings = settings
        self._control = control
        self._stop = asyncio.Event()
        self._tasks = BackgroundTasks(self._on_fatal)
        self._cluster_tasks = BackgroundTasks(self._on_fatal)  # forwarded requests need these until they finish
        self._has_address = bool(config.agent.address)
        data_dir = Path(config.data_dir)

        self._state_file = StateFile(config)
        self._hub = FeedHub(on_serving=control.serving)
        self._replica = replica = Replica(config.id, self._hub)
        # The parts call these functions only while they run. By then, the parts that the functions name exist.
        self._frontend = Frontend(
            settings,
            replica,
            self._tasks,
            on_doubts=lambda doubts: self._ports.set_container_doubts(doubts),
            on_new_network=lambda agent: self._agent_loop.wake(),
            is_copy=lambda: self._agent_loop.is_duplicate,
        )
        self._feed_client = feed = FeedClient(
            replica, config.edge.follow, config.edge.token_file, config.zone, config.edge.accept_history
        )
        self._state_file.load_members(feed.servers, config.edge.accept_history)
        self._upstream = Upstream(feed.followed_first, feed.servers)
        feed.on_follow = self._upstream.leave_others
        self._token = agent.TokenFile(config.edge.token_file, time.monotonic)
        self._cluster = agent.ClusterClient(
            feed.servers, feed.related, self._token, lambda: replica.store.revision, self._reported_conditions
        )

        file = record_file.RecordFile(data_dir, config.id, record_file.boot_id(), is_upgrade=control.is_upgrade)
        self._host = Host(file, replica, self._hub.override, self._token)
        lock = agent.lock_id(data_dir, self._host.record.boot)
        description = msgspec.structs.replace(self._frontend.agent, id=agent.load_id(data_dir), lock=lock)
        self._frontend.set_agent(self._host.identify(description))
        self._client_files = ClientFiles(find_ca_file(config, settings.config_file))
        self._checks = check_runner(
            replica,
            config,
            self._address,
            self._post_results,
            self._on_fatal,
            lambda: self._agent_loop.is_contested or self._agent_loop.is_duplicate,
        )
        transport = EdgeTransport(
            replica,
            self._upstream,
            lambda: self._agent_loop,
            lambda: self._frontend.agent,
            self._token,
            lambda: feed.following and feed.synced.is_set(),
        )
        self._services = LocalServices(config, self._host, transport, self._checks, control.request_reload)
        reconciler = self._services.reconciler
        self._agent_loop: AgentLoop = AgentLoop(self._describe, self._cluster, reconciler)
        self._ports: PortWatch = PortWatch(self._host, replica, partial(self._cluster.report_ports, config.id))

        # Only an edge sets these. The defaults suit a node.
        self._agent_loop.on_removal = Removal(data_dir, replica).update
        self._host.is_duplicate = lambda: self._agent_loop.is_duplicate
        self._host.proofs.request_voucher = transport.voucher
        self._xds = self._xds_server(config) if settings.xds_fds else None

        replica.samples += [self._samples, self._checks.samples]
        own = (self._ports, control, self._agent_loop, self._state_file, self._client_files, self._host)
        parts = (*own, reconciler.files, self._cluster.wall_clock, feed)
        replica.conditions += [part.conditions for part in parts]

    def _xds_server(self, config: Config) -> XdsServer:
        from discovery.edge import xds  # only at start-up, and only if xDS is enabled

        return xds.create(self._replica, config, self._frontend)

    def _reported_conditions(self) -> Sequence[Condition]:
        """Return the conditions for a heartbeat. Below their feature level, a node may reject them."""
        return conditions_of(self._replica) if self._replica.level >= feature_levels.CONTAINERS else ()

    def _describe(self) -> AgentInfo | None:
        if not self._has_address:
            return None
        return self._client_files.describe(storable(self._frontend.agent, self._replica.level))

    def _address(self) -> str:
        return self._frontend.agent.address if self._has_address else ""

    def _set_address(self, address: str) -> None:
        self._frontend.set_agent(msgspec.structs.replace(self._frontend.agent, address=address))
        self._has_address = True
        self._agent_loop.wake()

    async def _post_results(self, path: str, body: bytes) -> None:
        """Report check results only as an agent. Otherwise the checks may be those of another host with this name."""
        if not self._agent_loop.registered:
            raise NotApplied("this edge is not registered as an agent")
        await self._cluster.post(path, body)

    def _on_fatal(self, task_name: str, error: BaseException) -> None:
        if isinstance(error, ConfigError):
            self._control.fatal(2, error.detail)
        abort_process(task_name, error)

    async def run(self) -> None:
        """Serve until SIGTERM."""
        asyncio.get_running_loop().add_signal_handler(signal.SIGTERM, self._stop.set)
        self._cluster_tasks.spawn("agent", self._agent_loop.run())  # first, because the lease runs during a restart
        if not self._has_address:
            fallback = self._frontend.agent.address
            tracking = agent.track_address(self._feed_client.servers, fallback, self._set_address, self._replica)
            self._cluster_tasks.spawn("address", tracking)
        await self._frontend.start_feed(
            self._control, self._reload, awaits_tracker=self._host.record.expects_containers
        )
        await self._state_file.load(self._replica)
        self._feed_client.needs_snapshot = self._state_file.needs_snapshot or not self._replica.has_right_keys
        # Report liveness only from here on, because loading the state has no time limit.
        self._tasks.spawn("liveness", report_liveness(liveness.LivenessSlot(self._settings.liveness_slot)))
        if self._frontend.cert_reloader is not None:
            self._tasks.spawn("certificate", self._frontend.cert_reloader.run())
        self._cluster_tasks.spawn("feed", self._feed_client.run())
        await self._checks.start()
        self._tasks.spawn("freshness", self._publish_freshness_loop())
        self._tasks.spawn("cluster changes", self._register_on_change_loop())
        self._tasks.spawn("api", self._start_api())
        self._services.start(self._tasks)
        self._tasks.spawn("ports", self._ports.watch())
        self._tasks.spawn("port reports", self._ports.deliver())
        following = self._client_files.run(self._replica.status, self._cluster.bundle, self._agent_loop.wake)
        self._tasks.spawn("client files", following)
        self._tasks.spawn("addresses", self._frontend.addresses.run())
        self._tasks.spawn("saving", self._save_loop())
        self._tasks.spawn("members", self._save_members_loop())
        gc.collect()
        gc.freeze()
        gc.set_threshold(_GC_THRESHOLD, 50, 100)
        await self._stop.wait()
        await self._drain()

    def _reload(self, settings: dict[str, Any]) -> None:
        if self._frontend.cert_reloader is not None:
            self._frontend.cert_reloader.request_reload()
        self._frontend.reload(settings)
        self._services.reconciler.files.reload()

    def _samples(self) -> Iterator[Sample]:
        client = self._feed_client
        for url in dict.fromkeys([*client.servers.urls, client.url]):
            yield Sample("edge_following", (("url", url),), client.following and client.url == url)
        yield Sample("edge_switches_total", (), client.switches)
        yield Sample("edge_states_total", (), client.snapshots)  # full snapshots loaded
        yield Sample("edge_forwarded_total", (), self._upstream.requests)
        yield Sample("edge_is_agent", (), self._agent_loop.registered)

    async def _publish_freshness_loop(self) -> None:
        """Send the age of the state to the DNS workers, so that they can mark their responses as stale."""
        while True:
            self._replica.publish_freshness()
            await asyncio.sleep(FRESHNESS_INTERVAL_S)

    async def _register_on_change_loop(self) -> None:
        """Register at once after a restore, an upgrade of the cluster or a change of the token."""
        known = None
        while True:
            current = (self._replica.store.history, self._replica.status().level, self._token())
            if current != known:
                known = current
                self._agent_loop.wake()
            await asyncio.sleep(CHANGE_POLL_S)

    async def _save_loop(self) -> None:
        elapsed_s = 0.0
        while True:
            await asyncio.sleep(max(SAVE_INTERVAL_S, elapsed_s / SAVE_TIME_FRACTION))
            started = time.monotonic()
            await self._state_file.save(self._replica)
            elapsed_s = time.monotonic() - started

    async def _save_members_loop(self) -> None:
        while True:
            try:
                await self._state_file.save_members(self._feed_client.servers)
                await asyncio.sleep(CHANGE_POLL_S)
            except OSError as problem:
                logger.warning("cannot save the edge's state to disk: %s", problem)
                await asyncio.sleep(SAVE_INTERVAL_S)

    async def _start_api(self) -> None:
        """Start the API, and report readiness once DNS is available, even during an outage.

        The saved state may be older than what clients have seen, so wait briefly for a node before serving it.
        """
        await wait_for_event(self._feed_client.synced, limits.STALE_AFTER_S)
        has_certificate = bool(os.environ.get(client_tls.CERT_VARIABLE))
        link = Link(self._upstream, self._agent_loop, self._token, self._replica.caught_up, has_certificate)
        await self._frontend.start(self._services, self._checks.allowlist, link=link, xds=self._xds)
        if self._feed_client.following:
            await self._agent_loop.wait_decided()
        await self._frontend.has_current_addresses.wait()
        while missing := [problem.detail for problem in self._replica.readiness() if "dns" in problem.areas]:
            nodes = ", ".join(self._feed_client.servers.urls)
            has_state = self._replica.store.history
            rest = f"start-up to finish: {'; '.join(missing)}"
            self._control.waiting(rest if has_state else f"the initial state from one of: {nodes}")
            await asyncio.sleep(0.02)
        syscalls.release_free_memory()  # the buffers that loaded the state and sent it to the workers
        self._control.ready()

    async def _drain(self) -> None:
        logger.info("draining")
        await self._frontend.stop_accepting()
        self._tasks.cancel()
        await self._frontend.finish_requests()
        self._cluster_tasks.cancel()
        saving = (self._state_file.save(self._replica), self._host.save())
        await asyncio.gather(*saving, self._agent_loop.renew_last(), self._checks.stop())
        await self._cluster.close()
        await self._hub.stop()
        self._control.close()
        self._state_file.close()


def main(arguments: Sequence[str] | None = None) -> int:
    """Run the edge process and return its exit code."""
    return run_supervised("edge", _serve, arguments)


async def _serve(settings: NodeSettings, control: Control) -> int:
    await Edge(settings, control).run()
    return 0
