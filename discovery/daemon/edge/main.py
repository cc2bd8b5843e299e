"""The edge process, ``python -m discovery.edge``: an agent that has a copy of the registry but no vote.

The supervisor runs it in place of the node process. It follows a node over HTTP, passes the changes on to this host's
DNS workers, serves API reads and xDS, and forwards writes. It registers as an agent for its host.

While no node is reachable, it serves its last known state. That state is also saved
to disk, so that the edge can start during an outage.

``store.history`` identifies the cluster's sequence of revisions. It is empty until the edge has a state.
"""

import asyncio
import gc
import logging
import signal
import time
from collections.abc import Iterator, Sequence
from functools import partial
from pathlib import Path
from typing import Any, Final

import msgspec

from discovery.api.edge.forwarder import Link
from discovery.api.edge.upstream import Upstream
from discovery.base import feature_levels, limits
from discovery.base.credentials.client_tls import TokenFile
from discovery.base.errors import ConfigError, NotApplied
from discovery.base.reserved_keys.agents import AgentInfo
from discovery.base.system import syscalls
from discovery.base.system.abort import abort_process
from discovery.base.system.tasks import BackgroundTasks, wait_for_event
from discovery.cluster.feed.frames import Sample
from discovery.cluster.feed.server import FeedHub
from discovery.cluster.registry.metrics import conditions_of
from discovery.daemon.edge import agent
from discovery.daemon.edge.feed_client import FeedClient
from discovery.daemon.edge.leaving import Leaving
from discovery.daemon.edge.local_services import EdgeTransport, check_runner
from discovery.daemon.edge.remembered_hosts import RememberedHosts
from discovery.daemon.edge.removal import Removal
from discovery.daemon.edge.replica import Replica
from discovery.daemon.edge.state_file import StateFile
from discovery.daemon.frontend import mounted
from discovery.daemon.frontend.control import Control, run_supervised
from discovery.daemon.frontend.own_host import OwnHost
from discovery.daemon.frontend.servers import Frontend
from discovery.daemon.frontend.vitals import Vitals
from discovery.daemon.node.client_files import ClientFiles, find_ca_file
from discovery.host.agent import record_file
from discovery.host.agent.host import RecordKeeper
from discovery.host.agent.loop import AgentLoop
from discovery.host.agent.port_watch import PortWatch
from discovery.host.agent.service import LocalServices
from discovery.supervisor.launch import NodeSettings

logger: Final = logging.getLogger("discovery.edge")

SAVE_INTERVAL_S: Final = 5.0
SAVE_INTERVAL_S_MAX: Final = 300.0  # a save that a frozen disk has held up says nothing about the cost of the next
SAVE_TIME_FRACTION: Final = 0.01  # saving may take at most this share of the time
FRESHNESS_INTERVAL_S: Final = 0.5
CHANGE_POLL_S: Final = 0.2
TOKEN_TTL_S: Final = 1.0


class Edge:
    """The components of a running edge. The constructor raises ConfigError."""

    def __init__(self, settings: NodeSettings, control: Control) -> None:
        config = settings.config
        self._settings = settings
        self._control = control
        self._vitals = Vitals("edge", settings.liveness_stamp)
        self._stop = asyncio.Event()
        self._tasks = BackgroundTasks(self._on_fatal)
        self._cluster_tasks = BackgroundTasks(self._on_fatal)  # forwarded requests need these until they finish
        self._has_address = bool(config.agent.address)
        data_dir = Path(config.data_dir)

        self._state_file = StateFile(config)
        self._hub = FeedHub(on_serving=control.serving)
        self._replica = replica = Replica(config.id, self._hub)
        # The parts call these functions only while they run. By then, the parts that the functions name exist.
        self._own = OwnHost(
            settings,
            replica,
            on_doubts=lambda doubts: self._ports.set_container_doubts(doubts),
            on_new_network=lambda agent: self._agent_loop.wake(),
            is_copy=lambda: self._agent_loop.is_duplicate,
        )
        self._frontend = Frontend(settings, replica, self._tasks, self._own)
        self._feed_client = feed = FeedClient(
            replica, config.edge.follow, config.edge.token_file, config.zone, config.edge.accept_history
        )
        self._state_file.load_members(feed.servers, config.edge.accept_history)
        self._upstream = Upstream(feed.followed_first, feed.servers)
        feed.on_follow = self._upstream.leave_others
        self._token = TokenFile(config.edge.token_file, interval_s=TOKEN_TTL_S)
        self._cluster = agent.ClusterClient(
            feed.servers, feed.related, self._token, lambda: replica.store.revision, lambda: conditions_of(replica)
        )

        file = record_file.RecordFile(data_dir, config.id, record_file.boot_id(), is_upgrade=control.is_upgrade)
        self._host = RecordKeeper(file, replica, self._hub.override, self._token)
        lock = agent.lock_id(data_dir, self._host.record.boot)
        description = msgspec.structs.replace(self._own.agent, id=agent.load_id(data_dir), lock=lock)
        self._own.set_agent(self._host.identify(description))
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
            lambda: self._own.agent,
            self._token,
            lambda: feed.following and feed.synced.is_set(),
        )
        self._services = LocalServices(config, self._host, transport, self._checks, control.request_reload)
        reconciler = self._services.reconciler
        self._agent_loop: AgentLoop = AgentLoop(self._describe, self._cluster, reconciler)
        self._ports: PortWatch = PortWatch(self._host, replica, partial(self._cluster.report_ports, config.id))
        self._leaving = Leaving(
            replica, control, lambda: self._cluster.leave(self._own.agent), is_ephemeral=config.edge.ephemeral
        )

        # Only an edge sets these. The defaults suit a node.
        self._agent_loop.on_removal = Removal(data_dir, replica).update
        self._host.is_duplicate = lambda: self._agent_loop.is_duplicate
        self._host.proofs.request_voucher = transport.voucher
        self._xds = self._xds_server()
        self._add_reports()

    def _add_reports(self) -> None:
        """Let the metrics and `discovery status` ask the parts."""
        self._replica.samples += [self._samples, self._checks.samples, self._vitals.samples]
        self._replica.conditions.append(self._vitals.conditions)
        own = (self._ports, self._control, self._agent_loop, self._state_file, self._client_files, self._host)
        parts = (*own, self._services.reconciler.files, self._cluster.wall_clock, self._feed_client)
        self._replica.conditions += [part.conditions for part in parts]

    def _xds_server(self) -> mounted.XdsServer | None:
        create = mounted.load("edge", has_xds=bool(self._settings.xds_fds)).xds
        if create is None:
            return None
        return create(self._replica, self._settings.config, self._frontend.local_token, self._own.agent.position)

    def _describe(self) -> AgentInfo | None:
        if not self._has_address:
            return None
        # The level is unknown at first. A wrong guess costs only a refusal, and the right one saves two writes.
        is_cluster_older = 0 < self._replica.level < feature_levels.EPHEMERAL_EDGES
        is_ephemeral = self._settings.config.edge.ephemeral and not is_cluster_older
        described = self._client_files.describe(self._own.agent).at_level(self._replica.level)
        return msgspec.structs.replace(described, ephemeral=is_ephemeral)

    def _follow_promotions(self) -> None:
        """Tell the cluster what the kernel has installed, and which active hosts a rebuild may have lost."""
        self._cluster.installed_revision = self._installed_revision
        self._own.installer.milestones.on_awaited = self._agent_loop.wake
        self._tasks.spawn("active hosts", RememberedHosts(self._replica, self._cluster.put).run())

    def _installed_revision(self) -> int | None:
        if self._replica.level < feature_levels.HANDOVERS:  # nodes of the previous release refuse the field
            return None
        return self._own.installer.installed_revision()

    def _report_wait(self, seconds: float) -> None:
        """Report late connections with a heartbeat, whose connection is open even if no file is free."""
        self._cluster.waited_s = max(self._cluster.waited_s, seconds)
        self._agent_loop.wake()

    def _address(self) -> str:
        return self._own.agent.address if self._has_address else ""

    def _set_address(self, address: str) -> None:
        self._own.set_agent(msgspec.structs.replace(self._own.agent, address=address))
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
        self._follow_promotions()
        self._cluster_tasks.spawn("agent", self._agent_loop.run())  # first, because the lease runs during a restart
        if not self._has_address:
            fallback = self._own.agent.address
            tracking = agent.track_address(self._feed_client.servers, fallback, self._set_address, self._replica)
            self._cluster_tasks.spawn("address", tracking)
        await self._frontend.start_feed(
            self._control, self._reload, awaits_tracker=self._host.record.expects_containers
        )
        await self._state_file.load(self._replica)
        self._feed_client.needs_snapshot = self._state_file.needs_snapshot or not self._replica.has_right_keys
        # Report liveness only from here on, because loading the state has no time limit.
        self._tasks.spawn("liveness", self._vitals.run())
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
        self._tasks.spawn("calls", self._cluster.report_calls(self._settings.config.id, self._own.containers.calls))
        following = self._client_files.run(self._replica.status, self._cluster.bundle, self._agent_loop.wake)
        self._tasks.spawn("client files", following)
        self._tasks.spawn("addresses", self._own.addresses.run())
        self._tasks.spawn("saving", self._save_loop())
        self._tasks.spawn("members", self._save_members_loop())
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
            await asyncio.sleep(min(max(SAVE_INTERVAL_S, elapsed_s / SAVE_TIME_FRACTION), SAVE_INTERVAL_S_MAX))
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
        link = Link(self._upstream, self._agent_loop, self._token, self._replica.caught_up)
        await self._frontend.start(
            self._services,
            self._checks.allowlist,
            link=link,
            xds=self._xds,
            leave=self._leaving.request,
            report_wait=self._report_wait,
        )
        if self._feed_client.following:
            await self._agent_loop.wait_decided()
        await self._own.has_current_addresses.wait()
        while missing := [problem.detail for problem in self._replica.readiness() if "dns" in problem.areas]:
            nodes = ", ".join(self._feed_client.servers.urls)
            has_state = self._replica.store.history
            rest = f"start-up to finish: {'; '.join(missing)}"
            self._control.waiting(rest if has_state else f"the initial state from one of: {nodes}")
            await asyncio.sleep(0.02)
        gc.collect()  # only now, because the clients' leases run until the API is up
        gc.freeze()
        syscalls.release_free_memory()  # the buffers that loaded the state and sent it to the workers
        self._control.ready()

    async def _drain(self) -> None:
        logger.info("draining")
        await self._frontend.stop_accepting()
        self._tasks.cancel()
        if self._leaving.is_due:
            await self._host.request_vouchers()  # with them, the next start puts the services back
        if self._leaving.is_requested:  # that request waits for the result
            self._cluster_tasks.cancel()
            await self._leaving.leave()
        await self._frontend.finish_requests()
        self._cluster_tasks.cancel()
        saving = (self._state_file.save(self._replica), self._host.saver.save())
        await asyncio.gather(*saving, self._end_registration(), self._checks.stop())
        await self._cluster.close()
        await self._hub.stop()
        self._control.close()
        self._state_file.close()

    async def _end_registration(self) -> None:
        """Leave the cluster, or else give the next process the whole TTL."""
        if self._leaving.is_due:
            await self._leaving.leave()
        else:
            await self._agent_loop.renew_last()


def main(arguments: Sequence[str] | None = None) -> int:
    """Run the edge process and return its exit code."""
    return run_supervised("edge", _serve, arguments)


async def _serve(settings: NodeSettings, control: Control) -> int:
    await Edge(settings, control).run()
    return 0
