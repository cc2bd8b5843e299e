"""The task of a node that probes hosts, exchanges reports with its peers and, on the leader, proposes the marks."""

import asyncio
import logging
import math
import time
from collections.abc import Callable, Iterator
from functools import partial
from itertools import islice
from typing import Final

import msgspec

from discovery.base import limits
from discovery.base.command import MarkHost, encode
from discovery.base.conditions import Condition
from discovery.base.errors import InvalidInput, RegistryError
from discovery.base.reserved_keys.agents import stored_settings
from discovery.base.syntax import inputs
from discovery.base.system import resources
from discovery.base.system.tasks import BackgroundTasks
from discovery.cluster.registry.agent_directory import AgentDirectory
from discovery.cluster.registry.service import Registry
from discovery.host.liveness.host_detector import REPORT_S, TICK_S, VOUCH_S, HostDetector, NodeObservations
from discovery.host.liveness.kernel import Acknowledgments, Feeds, Prober

logger: Final = logging.getLogger(__name__)

KIND: Final = "host-report"  # an RPC kind, which must not change
REPORT_TIMEOUT_S: Final = 5.0
SURVEY_S: Final = 0.5  # how often the members and agents are compared with the known ones
PROBES_PER_TICK: Final = 200  # this many block the event loop for a few milliseconds
PROPOSALS_MAX: Final = 128
_NEEDS_FEEDS: Final = b"feeds"
_decode_report: Final = msgspec.msgpack.Decoder(NodeObservations).decode


class HostMonitor:
    """The I/O around one node's :class:`HostDetector`. Run :meth:`run` as a task.

    Args:
        peer_addresses: returns the remote addresses of the authenticated Raft connections.
        edge_port: the port at which edges are probed.
    """

    def __init__(
        self, registry: Registry, tasks: BackgroundTasks, peer_addresses: Callable[[], frozenset[str]], edge_port: int
    ) -> None:
        self._registry = registry
        self._raft = registry.consensus()
        self._tasks = tasks
        self._peer_addresses = peer_addresses
        self._edge_port = edge_port
        self._directory = AgentDirectory.of(registry)
        self._new_detector = partial(HostDetector, registry.node_id, edge_port, self._directory.is_alive)
        self._detector = self._new_detector()
        self._prober = Prober()
        self._peers: list[str] = []
        self._voters: list[str] = []
        self._surveyed: object = None
        self._survey_at = -math.inf
        self._reported = NodeObservations()
        self._report_at = -math.inf
        self._feeds_at_peer: dict[str, frozenset[str] | None] = {}
        self._proposing: set[str] = set()
        self._raft.on_request(KIND, self._on_report)

    def conditions(self) -> Iterator[Condition]:
        """Yield the conditions of the detector."""
        return self._detector.conditions(time.monotonic(), self._registry.lead.ready)

    async def run(self, feeds: Feeds) -> None:
        """Watch the hosts until canceled, whenever the settings allow marks."""
        acknowledgments = Acknowledgments(feeds)
        while True:
            while not self._is_enabled():  # noqa: ASYNC110 -- a removal has no notification
                await asyncio.sleep(SURVEY_S)
            try:
                while self._is_enabled():
                    self._tick(acknowledgments, time.monotonic())
                    await asyncio.sleep(TICK_S)
            finally:
                self._prober.close()
            self._detector = self._new_detector()
            self._surveyed = None

    def _is_enabled(self) -> bool:
        if self._registry.removal:
            return False
        return stored_settings(self._registry.store.key).suspects

    def _tick(self, acknowledgments: Acknowledgments, now: float) -> None:
        if now >= self._survey_at:
            self._survey(now)
        marked = self._registry.store.suspect_hosts
        feeds, overdue = acknowledgments.read(now)
        renewed = frozenset(name for name in marked if self._registry.agents.has_reported(name, VOUCH_S))
        own = NodeObservations(feeds, overdue, renewed=renewed)
        report = self._detector.observe(own, self._prober.responses(now), marked, now)

        self._probe(now)
        if report != self._reported or now >= self._report_at:
            self._send(report, now)
        if self._registry.lead.ready:
            self._propose_verdicts(now)

    def _survey(self, now: float) -> None:
        self._survey_at = now + SURVEY_S
        members = self._raft.status().members
        self._peers = [member.id for member in members if member.id != self._registry.node_id]
        self._voters = [member.id for member in members if member.role != "learner"]
        ports = {member.id: self._raft_port(member.raft) for member in members}
        peers = self._peer_addresses()
        state = (ports, peers, self._directory.version, self._directory.hosts.version, self._detector.feeds_version)
        if state != self._surveyed:
            self._surveyed = state
            self._detector.locate(self._directory.addresses(), ports, peers, now)

    def _raft_port(self, address: str) -> int:
        try:
            return inputs.split_host_port(address)[1]
        except ValueError:  # a member that is only dialing in works without a valid address
            return self._edge_port

    def _probe(self, now: float) -> None:
        if due := self._detector.due(now):
            try:
                for endpoint in due[: min(PROBES_PER_TICK, self._prober.room())]:
                    self._prober.send(endpoint, now)
                    self._detector.sent(endpoint, now)
            except resources.Shortage:
                resources.report("lacks the files or ports to probe other hosts")

    # Reports

    def _send(self, report: NodeObservations, now: float) -> None:
        self._reported = report
        self._report_at = now + REPORT_S
        without_feeds = msgspec.structs.replace(report, feeds=None)
        for peer in self._peers:
            has_feeds = self._feeds_at_peer.get(peer) == report.feeds
            payload = msgspec.msgpack.encode(without_feeds if has_feeds else report)
            response = self._raft.request(peer, KIND, payload, REPORT_TIMEOUT_S)
            response.add_done_callback(partial(self._on_sent, peer))
        self._feeds_at_peer = dict.fromkeys(self._peers, report.feeds)

    def _on_sent(self, peer: str, response: asyncio.Future[bytes]) -> None:
        if response.cancelled() or response.exception() or response.result() == _NEEDS_FEEDS:
            self._feeds_at_peer.pop(peer, None)

    def _on_report(self, peer: str, payload: bytes) -> bytes:
        try:
            report = _decode_report(payload)
        except msgspec.MsgspecError as error:
            raise InvalidInput(f"cannot decode a peer's report about hosts: {error}") from error
        is_taken = self._raft.is_member(peer) and self._detector.receive(peer, report, time.monotonic())
        return b"" if is_taken else _NEEDS_FEEDS

    # Marks

    def _propose_verdicts(self, now: float) -> None:
        verdicts = self._detector.verdicts(self._voters, now)
        room = PROPOSALS_MAX - len(self._proposing)
        for host in islice(verdicts.keys() - self._proposing, room):
            self._proposing.add(host)
            command = MarkHost(host, verdicts[host], self._registry.store.revision)
            self._tasks.spawn("host mark", self._propose(command, self._registry.lead.term))

    async def _propose(self, command: MarkHost, term: int) -> None:
        """Propose a mark within one term, so that outdated evidence never waits for the next leader."""
        try:
            await self._raft.propose(encode(command), limits.WRITE_TIMEOUT_S, term)
        except RegistryError as error:
            logger.debug("cannot change the mark of host %s, will retry: %s", command.host, error.detail)
        else:
            if not command.is_suspect:
                logger.info("host %s responds again and is no longer suspect", command.host)
            elif command.host in self._registry.store.suspect_hosts:
                logger.info("host %s responds to no node and is now suspect", command.host)
        finally:
            self._proposing.discard(command.host)
