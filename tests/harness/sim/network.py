"""Virtual time and a simulated network. All randomness comes from one seed.

Streams behave like TCP. Each direction is first in, first out, and never duplicates a message. A message is lost only
when its stream closes. A blocked direction holds messages until it is healed or the stream breaks. The messages that
one engine pass sends to one peer arrive as one chunk, as on a real network, so the receiver's next pass sees all of
them.
"""

import heapq
import random
from collections.abc import Callable, Hashable, Iterable
from functools import partial
from typing import Final, Protocol

import msgspec

from discovery.cluster.raft.protocol import messages as codec

_DIAL_S: Final = (0.05, 0.2)


class LatencyProfile(msgspec.Struct, frozen=True):
    """Ranges of delivery time in seconds: ``tail`` with probability ``tail_probability``, otherwise ``usual``."""

    usual: tuple[float, float] = (0.0001, 0.002)
    tail: tuple[float, float] = (0.002, 0.02)
    tail_probability: float = 0.03


NORMAL_LATENCY: Final = LatencyProfile()


class World:
    """The scheduler. ``now`` is virtual monotonic seconds."""

    def __init__(self, seed: int) -> None:
        self.random = random.Random(seed)  # noqa: S311 - a simulation must be repeatable
        self.now = 1000.0
        self._heap: list[tuple[float, int, Callable[[], None]]] = []
        self._count = 0
        self.events = 0

    def at(self, when: float, action: Callable[[], None]) -> None:
        """Schedule ``action`` at ``when``. Actions with equal times run in the order of scheduling."""
        self._count += 1
        heapq.heappush(self._heap, (max(when, self.now), self._count, action))

    def after(self, delay: float, action: Callable[[], None]) -> None:
        """Schedule ``action`` in ``delay`` seconds."""
        self.at(self.now + delay, action)

    def run_until(self, end: float) -> None:
        """Run all actions that are due up to ``end``."""
        heap = self._heap
        while heap and heap[0][0] <= end:
            self.now, _, action = heapq.heappop(heap)
            self.events += 1
            action()
        self.now = end

    def between(self, low: float, high: float) -> float:
        """Return a uniformly distributed random number."""
        return self.random.uniform(low, high)

    def chance(self, probability: float) -> bool:
        """Return True with the given probability."""
        return self.random.random() < probability


class Host(Protocol):
    """An endpoint of the network."""

    name: str

    @property
    def running(self) -> bool:
        """Whether a process is running that can accept a connection."""

    def accepts(self, other: Host) -> bool:
        """Return whether this host accepts the other's identity in the handshake."""

    def on_connected(self, peer: str) -> None:
        """Handle a new stream."""

    def on_disconnected(self, peer: str, closed_by_peer: bool) -> None:
        """Handle a closed stream."""

    def on_message(self, peer: str, message: codec.Message) -> None:
        """Handle a received message."""


class Stream:
    """One connection between two hosts."""

    def __init__(self) -> None:
        self.open = True
        self.last: dict[str, float] = {}
        self.held: dict[str, list[list[bytes]]] = {}


class Network:
    """All streams between hosts."""

    def __init__(self, world: World) -> None:
        self.world = world
        self.hosts: dict[str, Host] = {}
        self._latency = NORMAL_LATENCY
        self.normal_since = world.now
        self._streams: dict[frozenset[str], Stream] = {}
        self._connected_since: dict[frozenset[str], float] = {}
        self._blocked: dict[tuple[str, str], set[Hashable]] = {}
        self._dialing: set[frozenset[str]] = set()

    def add(self, host: Host) -> None:
        """Add a host and start connecting it to all others."""
        for other in self.hosts:
            self._dial(host.name, other)
        self.hosts[host.name] = host

    # Sending and connections

    def send(self, source: str, target: str, *messages: codec.Message) -> bool:
        """Send messages as one chunk. Return False if there is no stream."""
        stream = self._streams.get(frozenset((source, target)))
        if stream is None:
            return False
        chunk = [codec.encode(message) for message in messages]
        if (source, target) in self._blocked:
            stream.held.setdefault(source, []).append(chunk)
        else:
            self._deliver_later(stream, source, target, chunk)
        return True

    def send_all(self, source: str, messages: Iterable[tuple[str, codec.Message]]) -> None:
        """Send the messages of one engine pass, in order, as one chunk per peer."""
        chunks: dict[str, list[codec.Message]] = {}
        for peer, message in messages:
            chunks.setdefault(peer, []).append(message)
        for peer, chunk in chunks.items():
            self.send(source, peer, *chunk)

    def _deliver_later(self, stream: Stream, source: str, target: str, chunk: list[bytes]) -> None:
        world, profile = self.world, self._latency
        delay = world.between(*(profile.tail if world.chance(profile.tail_probability) else profile.usual))
        when = max(stream.last.get(source, 0.0), world.now + delay)
        stream.last[source] = when
        world.at(when, lambda: self._deliver(stream, source, target, chunk))

    def _deliver(self, stream: Stream, source: str, target: str, chunk: list[bytes]) -> None:
        if stream.open:
            for payload in chunk:
                self.hosts[target].on_message(source, codec.decode(payload))

    def closed_by(self, name: str) -> None:
        """Close the streams of a host whose process has exited."""
        for pair in [pair for pair in self._streams if name in pair]:
            (peer,) = pair - {name}
            self._break(pair, {peer})

    def cut(self, first: str, second: str) -> None:
        """Break the stream between two hosts. Both ends notice."""
        self._break(frozenset((first, second)), {first, second})

    def _break(self, pair: frozenset[str], notified: set[str]) -> None:
        self._connected_since.pop(pair, None)
        stream = self._streams.pop(pair, None)
        if stream is None:
            return
        first, second = sorted(pair)
        for name, peer in ((first, second), (second, first)):
            if name in notified:
                # Messages that arrive before the close are delivered. The rest are lost.
                self.world.after(self.world.between(0.0002, 0.002), partial(self._ended, stream, name, peer))
        self.world.after(0.0021, lambda: self._dial(first, second))

    def _ended(self, stream: Stream, name: str, peer: str) -> None:
        stream.open = False
        self.hosts[name].on_disconnected(peer, True)

    def _dial(self, first: str, second: str) -> None:
        pair = frozenset((first, second))
        if pair in self._dialing or pair in self._streams:
            return
        self._dialing.add(pair)
        self.world.after(self.world.between(*_DIAL_S), lambda: self._connect(first, second))

    def _connect(self, first: str, second: str) -> None:
        pair = frozenset((first, second))
        self._dialing.discard(pair)
        a, b = self.hosts[first], self.hosts[second]
        blocked = (first, second) in self._blocked or (second, first) in self._blocked
        if blocked or not (a.running and b.running and a.accepts(b) and b.accepts(a)):
            self._dial(first, second)
            return
        self._streams[pair] = Stream()
        self._connected_since[pair] = self.world.now
        a.on_connected(second)
        b.on_connected(first)

    def connected_since(self, first: str, second: str) -> float:
        """Return the time since which both directions have worked without interruption, or ``inf`` if they do not."""
        return self._connected_since.get(frozenset((first, second)), float("inf"))

    # Faults

    @property
    def latency(self) -> LatencyProfile:
        """The latency profile for messages sent from now on."""
        return self._latency

    @latency.setter
    def latency(self, profile: LatencyProfile) -> None:
        self._latency = profile
        self.normal_since = self.world.now if profile is NORMAL_LATENCY else float("inf")

    def block(self, source: str, target: str, by: Hashable = None) -> None:
        """Hold messages from ``source`` to ``target`` until every block on that direction is removed."""
        self._blocked.setdefault((source, target), set()).add(by)
        self._connected_since.pop(frozenset((source, target)), None)

    def is_blocked(self, source: str, target: str) -> bool:
        """Return whether messages from ``source`` to ``target`` are held."""
        return (source, target) in self._blocked

    def unblock(self, by: Hashable) -> None:
        """Remove the blocks set by ``by``. Held messages are then delivered in order."""
        for (source, target), blockers in sorted(self._blocked.items()):
            blockers.discard(by)
            if not blockers:
                self._release(source, target)

    def heal(self) -> None:
        """Remove all blocks."""
        for source, target in sorted(self._blocked):
            self._release(source, target)

    def _release(self, source: str, target: str) -> None:
        del self._blocked[source, target]
        pair = frozenset((source, target))
        stream = self._streams.get(pair)
        if stream is None:
            return
        if (target, source) not in self._blocked:
            self._connected_since[pair] = self.world.now
        for chunk in stream.held.pop(source, []):
            self._deliver_later(stream, source, target, chunk)
