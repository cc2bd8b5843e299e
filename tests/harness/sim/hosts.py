"""Nodes and edges as agents in virtual time, assembled from the parts that their ``main`` modules use.

They run the real HTTP API, authorizer, feed client, forwarder, registration loop, check runner, host record and
reconciler. Only the sockets, the files, the probes and the DNS workers are simulated.
"""

import asyncio
import os
import uuid
import weakref
from collections.abc import Callable, Coroutine
from pathlib import Path
from typing import Any, Final

import msgspec

from discovery.api import app, auth
from discovery.api.agents import check_results
from discovery.api.edge.forwarder import Link
from discovery.api.edge.upstream import Upstream
from discovery.api.http import read_budget
from discovery.base import feature_levels, limits
from discovery.base.access import acl
from discovery.base.command import Meta, Put
from discovery.base.config.schema import Config
from discovery.base.credentials import tokens
from discovery.base.errors import NotApplied
from discovery.base.model import Check, Token
from discovery.base.reserved_keys.agents import NEW_CLUSTER, SETTINGS_KEY, AgentInfo
from discovery.base.system.tasks import BackgroundTasks
from discovery.cluster.catalog.active_checks import StoredChecks
from discovery.cluster.catalog.check_reaper import CheckReaper
from discovery.cluster.catalog.checks.allowlist import Allowlist, Privileges
from discovery.cluster.catalog.checks.results import ProbeResult, ResultBatch
from discovery.cluster.feed import edge_frames
from discovery.cluster.feed.server import FeedHub
from discovery.cluster.raft.protocol.status import MemberStatus
from discovery.cluster.raft.protocol.types import RaftStatus
from discovery.cluster.registry.service import Registry
from discovery.cluster.store import Outcome, Store
from discovery.daemon.edge import main as edge_main
from discovery.daemon.edge.agent import ClusterClient
from discovery.daemon.edge.feed_client import FeedClient
from discovery.daemon.edge.local_services import EdgeTransport
from discovery.daemon.edge.replica import Replica
from discovery.daemon.node.agent import NodeAgent
from discovery.daemon.node.local_services import NodeTransport
from discovery.dns.lookup.resolver import Resolver
from discovery.dns.zone.settings import DnsSettings
from discovery.host.agent.host import RecordKeeper
from discovery.host.agent.loop import AgentLoop
from discovery.host.agent.reconciler import Reconciler
from discovery.host.agent.record_file import RecordFile
from discovery.host.agent.service import LocalServices
from discovery.host.agent.transport import Transport
from discovery.host.checks.runner import Backend, Runner
from harness.sim.event_loop import SimLoop
from harness.sim.invariants import Invariants
from harness.sim.node import SimNode
from harness.sim.probes import ProbedRegistry
from harness.sim.raft import SimRaft
from harness.sim.sockets import PORT, Sockets

ZONE: Final = "cluster.local"


def _raise(task: str, error: BaseException) -> None:
    raise error


class SimRecordFile(RecordFile):
    """The record file on the simulated disk of a machine."""

    def __init__(self, machine: Machine) -> None:
        super().__init__(Path(), machine.name, f"boot-{machine.boots}")
        self._machine = machine
        self._path = self  # type: ignore[misc,assignment]

    def read_bytes(self) -> bytes:
        """Return the content, in place of the path."""
        if self._machine.record is None:
            raise FileNotFoundError
        return self._machine.record

    def stat(self) -> os.stat_result:
        """Return the modification time, in place of the path."""
        return os.stat_result((0,) * 10, {"st_mtime": self._machine.record_touched_s})

    def write(self, data: bytes) -> bool:
        self._machine.record = data
        self.touch()
        return True

    def touch(self) -> None:
        self._machine.record_touched_s = self._machine.world.now


class Machine:
    """One host: what outlasts its agent's process, and the parts that a node and an edge have in common.

    Attributes:
        ports: the ports on which its applications listen.
        state: the registry or replica of the current process.
        local_token: the content of its ``operator-token`` file, which changes at each start.
        is_serving: its agent has started the API.
        on_event: called after each event that its agent has handled.
    """

    loop: SimLoop
    state: Registry | Replica
    host: RecordKeeper

    def __init__(self, name: str, sockets: Sockets) -> None:
        self.name, self.sockets, self.world = name, sockets, sockets.network.world
        self.ports: set[int] = set()
        self.boots = 0
        self.local_token = ""
        self.record: bytes | None = None
        self.record_touched_s = 0.0
        self.is_serving = False
        self.on_event: Callable[[], None] = lambda: None

    async def attempt(self, check: Check, host: str, privileges: Privileges, **options: bool) -> ProbeResult:
        """Probe a port of this host, in place of :class:`discovery.host.checks.probes.Prober`."""
        if rule := Allowlist().violation(host, privileges):
            return ProbeResult("critical", rule, forbidden=True)
        await asyncio.sleep(self.sockets.latency_s())
        return ProbeResult("passing") if check.port in self.ports else ProbeResult("critical", "connection refused")

    def begin(
        self, loop: SimLoop, state: Registry | Replica, agent: AgentInfo, own_token: Callable[[], str] | None = None
    ) -> AgentInfo:
        """Open the record in a new process, and return the agent's complete description."""
        self.loop, self.state = loop, state
        self.sockets.attach(self.name, loop)
        clock = weakref.proxy(loop)  # the budget lives as long as its loop, so it must not keep the loop alive
        read_budget.current().now = lambda: clock.time()
        self.host = RecordKeeper(SimRecordFile(self), state, state.hub.override, own_token, loop.time)
        return self.host.identify(agent)

    def create_local_token(self, anonymous: str) -> Token | None:
        """Replace the local token, if requests need tokens."""
        if anonymous == "operate":
            return None
        self.local_token, token = tokens.generate(f"operator@{self.name}", ("operate",))
        return token

    def end(self) -> None:
        """Release what the killed process held."""
        self.is_serving = False
        self.sockets.close_all(self.name, self.loop)
        self.loop.unwind()

    def spawn(self, *coroutines: Coroutine[Any, Any, None]) -> None:
        """Start background tasks."""
        for coroutine in coroutines:
            self.loop.create_task(coroutine)

    def reconcile(self, transport: Transport, backend: Backend) -> Reconciler:
        """Start the checks and the reconciler."""
        checks = Runner(self.state, backend, Allowlist(), _raise, self.loop.time)
        checks._evaluator._prober = self  # type: ignore[misc,assignment]
        services = LocalServices(Config(), self.host, transport, checks, lambda: asyncio.sleep(0))
        self.spawn(checks.start())
        services.start(BackgroundTasks(_raise))
        return services.reconciler

    def serve(self, agent: AgentInfo, anonymous: str, local_token: Token | None, link: Link | None = None) -> None:
        """Start the HTTP API."""
        resolver = Resolver(ZONE, DnsSettings(), lambda: self.state.store, lambda: self.host.is_cut_off)
        settings = app.ApiSettings(ZONE, anonymous=anonymous, own=local_token, agent=agent, link=link, host=self.host)
        server = app.make_app(self.state, resolver=resolver, settings=settings, now=self.loop.time)
        self.sockets.listen(self.name, self.loop, server)
        self.is_serving = True

    def published(self, service: str | None = None) -> set[str]:
        """Return the addresses that its DNS workers would serve, for one service or all."""
        specs = {(r.spec.namespace, r.spec.service, r.spec.id): r.spec for r in self.state.store.all_instances()}
        served = {**specs, **(self.state.hub.overrides or {})}.values()
        ready = [spec for spec in served if spec is not None and spec.status == "ready"]
        return {spec.addresses[0] for spec in ready if service in (None, spec.service)}


def _url(address: str) -> str:
    return f"http://{address}:{PORT}"


# Nodes


class _Registry(ProbedRegistry):
    """A registry without the checks of the feed and of unique keys, which a restore and the catalog do not satisfy."""

    def _apply_to_store(self, command: bytes, meta: Meta) -> Outcome:
        return self.store.apply(command, meta)

    def install(self, state: Store) -> None:
        Registry.install(self, state)


class _Raft(SimRaft):
    def status(self) -> RaftStatus:
        """Return the engine's status with the members, among which the checks are assigned."""
        members = [MemberStatus(self._node.name, "", "", "voter", True, 0, None, level=feature_levels.LEVEL)]
        for peer in self._node.peers:
            network = self._node.network
            is_alive = network.connected_since(self._node.name, peer) < float("inf") and network.hosts[peer].running
            members.append(MemberStatus(peer, "", "", "voter", is_alive, 0, None, level=feature_levels.LEVEL))
        return msgspec.structs.replace(super().status(), members=tuple(sorted(members, key=lambda member: member.id)))


class AgentNode(SimNode):
    """A node that is an agent."""

    registry_class = _Registry
    raft_class = _Raft

    def __init__(self, name: str, peers: list[str], sockets: Sockets, invariants: Invariants, *, secured: bool) -> None:
        super().__init__(name, peers, sockets.network.world, sockets.network, invariants)
        self.machine = Machine(name, sockets)
        self._anonymous = "none" if secured else "operate"

    def _build(self) -> None:
        super()._build()
        machine, registry, address = self.machine, self.registry, self.machine.sockets.addresses[self.name]
        registry.before_founding = self._write_settings
        agent = machine.begin(self.loop, registry, AgentInfo(self.name, address, url=_url(address)))
        backend = Backend(
            lambda: address,
            StoredChecks(),
            lambda report: check_results.apply(registry, report, self.name),
            cluster=registry,
        )
        local_token = machine.create_local_token(self._anonymous)
        authorizer = auth.make_authorizer(registry, self._anonymous, local_token)
        reconciler = machine.reconcile(NodeTransport(registry, agent, Allowlist(), authorizer), backend)
        registration = NodeAgent(registry, agent).loop
        registration.reconciler = reconciler
        BackgroundTasks(_raise).spawn("agent", registration.run())
        machine.spawn(CheckReaper(registry, self.loop.time).run(), self._serve(agent, local_token))

    async def _write_settings(self) -> None:
        await self.registry.write(Put(SETTINGS_KEY, msgspec.json.encode(NEW_CLUSTER)))

    async def _serve(self, agent: AgentInfo, local_token: Token | None) -> None:
        await self.registry.current.wait()
        self.machine.serve(agent, self._anonymous, local_token)

    def kill(self, *, power: bool) -> None:
        if self.alive:
            super().kill(power=power)
            self.machine.end()

    def _dispatch(self, process: int, action: Callable[[], object]) -> None:
        super()._dispatch(process, action)
        self.machine.on_event()

    def _pass(self) -> None:
        super()._pass()
        self.machine.on_event()


# Edges


class SimEdge:
    """An edge, with the same lifecycle methods as a node.

    Attributes:
        token: its own token. Set it before the first start, if the cluster needs one.
    """

    def __init__(self, name: str, nodes: list[str], sockets: Sockets) -> None:
        self.name, self.machine = name, Machine(name, sockets)
        self.alive = self.paused = False
        self.token = ""
        self._urls = [_url(sockets.addresses[node]) for node in nodes]
        self._deferred: list[Callable[[], None]] = []
        self.wipe()

    @property
    def running(self) -> bool:
        """Whether the process is alive and not paused."""
        return self.alive and not self.paused

    def wipe(self) -> None:
        """Empty the data directory."""
        self.machine.record = None
        self._id = str(uuid.UUID(int=self.machine.world.random.getrandbits(128)))
        self._saved: tuple[list[bytes], float, list[str]] | None = None  # the state, when it was current, old histories

    def start(self) -> None:
        """Start the process from the data on disk."""
        self.alive, self.paused, self._deferred = True, False, []
        loop = self._loop = SimLoop(self.machine.world, lambda action: self._dispatch(loop, action))
        loop.run(self._build)

    def kill(self, *, power: bool) -> None:
        """Kill the process. It syncs all that it writes, so ``power`` makes no difference."""
        if self.alive:
            self.alive = False
            self.machine.end()

    def pause(self) -> None:
        """Simulate SIGSTOP."""
        self.paused = True

    def resume(self) -> None:
        """Simulate SIGCONT."""
        self.paused = False
        deferred, self._deferred = self._deferred, []
        for action in deferred:
            self._dispatch(self._loop, action)

    def _dispatch(self, loop: SimLoop, action: Callable[[], None]) -> None:
        if not self.alive or loop is not self._loop:
            return
        if self.paused:
            self._deferred.append(action)
        else:
            loop.run(action)
            self.machine.on_event()

    def _token(self) -> str:
        return self.token

    def _build(self) -> None:
        machine, loop, address = self.machine, self._loop, self.machine.sockets.addresses[self.name]
        replica = Replica(self.name, FeedHub(lambda pid: None, loop.time), loop.time)
        replica.anonymous = "none" if self.token else "operate"
        feed = FeedClient(replica, self._urls, token_file=self.token)  # the simulated file has its content as its name
        upstream = Upstream(feed.followed_first, feed.servers)
        cluster = ClusterClient(feed.servers, feed.related, self._token, lambda: replica.store.revision)
        description = AgentInfo(self.name, address, "edge", self._id, url=_url(address))
        agent = machine.begin(loop, replica, description, self._token)
        registration = AgentLoop(lambda: agent, cluster)

        async def post(report: ResultBatch) -> None:
            if not registration.registered:
                raise NotApplied("this edge is not registered as an agent")
            await cluster.post(f"/api/v1/agents/{self.name}/checks", msgspec.json.encode(report))

        transport = EdgeTransport(
            replica,
            upstream,
            lambda: registration,
            lambda: agent,
            self._token,
            lambda: feed.following and feed.synced.is_set(),
        )
        machine.host.proofs.request_voucher = transport.voucher
        backend = Backend(lambda: address, StoredChecks(), post, check_results.RESULTS_MAX, check_results.RENEWALS_MAX)
        machine.spawn(registration.run())
        registration.reconciler = machine.reconcile(transport, backend)
        if self._saved is not None:
            chunks, current_s, histories = self._saved
            replica.previous_histories.extend(histories)
            replica.install(edge_frames.unpack(chunks), loop.time() - current_s)
        machine.spawn(feed.run(), self._register_on_change(replica, registration), self._save_regularly(replica))
        machine.spawn(self._serve(agent, feed, Link(upstream, registration, self._token, replica.caught_up), cluster))

    async def _register_on_change(self, replica: Replica, registration: AgentLoop) -> None:
        known = None
        while True:
            if (current := (replica.store.history, replica.level)) != known:
                known = current
                registration.wake()
            await asyncio.sleep(edge_main.CHANGE_POLL_S)

    async def _save_regularly(self, replica: Replica) -> None:
        while True:
            await asyncio.sleep(edge_main.SAVE_INTERVAL_S)
            if replica.store.history:
                current_s = self._loop.time() - replica.staleness_ms() / 1000
                self._saved = [*edge_frames.pack(replica.store.snapshot())], current_s, [*replica.previous_histories]

    async def _serve(self, agent: AgentInfo, feed: FeedClient, link: Link, cluster: ClusterClient) -> None:
        try:
            await asyncio.wait([self._loop.create_task(feed.synced.wait())], timeout=limits.STALE_AFTER_S)
            self.machine.serve(agent, acl.INHERIT, self.machine.create_local_token(acl.INHERIT), link)
            await asyncio.Event().wait()
        finally:
            await asyncio.gather(link.upstream.close(), cluster.close())
