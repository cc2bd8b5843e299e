"""The host detectors of a cluster's nodes on a simulated network, in virtual time. Raft is reduced to a set."""

import heapq
import itertools
import random
from collections.abc import Callable
from functools import partial

from discovery.host.liveness.host_detector import REPORT_S, TICK_S, HostDetector, NodeObservations
from discovery.host.liveness.host_probes import Endpoint, Response
from discovery.host.liveness.kernel import OVERDUE_S, PROBE_S


class Site:
    """The nodes ``n0``... and the edges ``e0``..., which follow the nodes in turn. Tests change the attributes.

    Attributes:
        dead: the hosts that send and receive nothing.
        stopped: the hosts whose daemon does nothing.
        filtered: the hosts whose firewall drops probes.
        cuts: the pairs of hosts that do not reach each other.
        renewing: the edges whose heartbeats arrive.
        marks: every mark so far, by host name.
    """

    def __init__(self, seed: int, nodes: int = 3, edges: int = 4) -> None:
        self.random = random.Random(seed)  # noqa: S311 -- must be reproducible
        self.now = 0.0
        self.loss = 0.0
        self.delay_s = 0.001
        self.leader: str | None = "n0"
        self.dead: set[str] = set()
        self.stopped: set[str] = set()
        self.filtered: set[str] = set()
        self.renewing: set[str] = set()
        self.cuts: list[set[str]] = []
        self.marked: set[str] = set()
        self.marks: list[str] = []
        self.probes: list[Endpoint] = []
        self.nodes = {f"n{number}": HostDetector(f"n{number}", 8500, lambda _: True) for number in range(nodes)}
        self.follows = {f"e{number}": f"n{number % nodes}" for number in range(edges)}
        self.sources = {name: f"192.0.2.{number}" for number, name in enumerate([*self.nodes, *self.follows])}
        self.registered = {name: [address] for name, address in self.sources.items()}
        self._acknowledged_s = dict.fromkeys(self.follows, 0.0)
        self._responses: dict[str, list[Response]] = {node: [] for node in self.nodes}
        self._reported = dict.fromkeys(self.nodes, (NodeObservations(), 0.0))
        self._events: list[tuple[float, int, Callable[[], object]]] = []
        self._numbers = itertools.count()
        for node in self.nodes:
            self._after(self.random.random() * TICK_S, partial(self._tick, node))
        for edge in self.follows:
            self._after(self.random.random(), partial(self._write_feed, edge))

    def run(self, seconds: float) -> None:
        """Let time pass."""
        end = self.now + seconds
        while self._events[0][0] <= end:
            self.now, _, event = heapq.heappop(self._events)
            event()
        self.now = end

    def _after(self, seconds: float, event: Callable[[], object]) -> None:
        heapq.heappush(self._events, (self.now + seconds, next(self._numbers), event))

    def _transmit(self, source: str, target: str, arrive: Callable[[], object]) -> None:
        is_open = self.dead.isdisjoint((source, target)) and {source, target} not in self.cuts
        if is_open and self.random.random() >= self.loss:
            self._after(self.delay_s, arrive)

    def _round_trip(self, source: str, target: str, arrive: Callable[[], object]) -> None:
        self._transmit(source, target, partial(self._transmit, target, source, arrive))

    def _write_feed(self, edge: str) -> None:
        self._after(1.0, partial(self._write_feed, edge))
        if self.follows[edge] not in self.stopped:
            self._round_trip(self.follows[edge], edge, lambda: self._acknowledged_s.update({edge: self.now}))

    def _tick(self, node: str) -> None:
        self._after(TICK_S * self.random.uniform(0.99, 1.03), partial(self._tick, node))
        if node in self.stopped:
            return
        detector, now = self.nodes[node], self.now
        peers = [peer for peer in self.nodes if peer != node]
        detector.locate(self.registered, dict.fromkeys(self.nodes, 8300), [self.sources[peer] for peer in peers], now)
        edges = [edge for edge, followed in self.follows.items() if followed == node and edge not in self.stopped]
        feeds = frozenset(self.sources[edge] for edge in edges)
        acknowledged = {self.sources[edge] for edge in edges if now - self._acknowledged_s[edge] < OVERDUE_S}
        own = NodeObservations(feeds, feeds - acknowledged, renewed=frozenset(self.renewing & self.marked))
        report = detector.observe(own, self._responses[node], self.marked, now)
        self._responses[node].clear()
        for endpoint in detector.due(now):
            self._probe(node, endpoint)
        previous, sent_s = self._reported[node]
        if report != previous or now - sent_s >= REPORT_S:
            self._reported[node] = (report, now)
            for peer in peers:
                self._transmit(node, peer, partial(self.nodes[peer].receive, node, report, now + self.delay_s))
        if node == self.leader:
            verdicts = detector.verdicts(self.nodes, now)
            self.marks += sorted(name for name, is_suspect in verdicts.items() if is_suspect)
            self.marked = {name for name in self.marked | verdicts.keys() if verdicts.get(name, True)}

    def _probe(self, node: str, endpoint: Endpoint) -> None:
        self.probes.append(endpoint)
        self.nodes[node].sent(endpoint, self.now)
        host = next(name for name, address in self.sources.items() if address == endpoint.address)
        response = Response(endpoint, self.now, 2 * self.delay_s)
        if host not in self.filtered and response.round_trip_s < PROBE_S:
            self._round_trip(node, host, partial(self._responses[node].append, response))
