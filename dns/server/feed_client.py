"""The worker's client for the *feed*: the stream of registry changes from the node, over a Unix socket.

A connection starts with a full sync (``Begin``, ``Items``, ``End``), or with ``Resume`` if the worker's state is still
usable. ``Changes`` frames follow. The worker acknowledges each revision, so that the node knows when a write is visible
in DNS. :mod:`discovery.cluster.feed.frames` defines the frames.

The client runs in the worker's event loop and applies frames in time slices of about a millisecond, so that a large
change does not delay queries. If the node process dies, the worker keeps serving its last state, marks responses as
stale after ``limits.STALE_AFTER_S``, and reconnects.
"""

import logging
import math
import os
import socket
from collections import defaultdict, deque
from collections.abc import Callable, Generator, Iterator, Sequence
from typing import Final

from discovery.base import limits
from discovery.base.model import Instance, Service
from discovery.cluster.feed import frames
from discovery.dns.protocol import codes
from discovery.dns.server.responder import Responder
from discovery.dns.transport.loop import READ, WRITE, Loop
from discovery.dns.zone.origin import Origin
from discovery.dns.zone.zone import Zone

logger: Final = logging.getLogger(__name__)

SLICE_S: Final = 0.001
PREPARE_S_MAX: Final = limits.VISIBLE_TIMEOUT_S / 2  # the node replaces a worker that is later than that timeout
RECONNECT_S: Final = 0.05
_READ_BYTES: Final = 64 * 1024  # from 128 KiB on, malloc would map and unmap memory for every frame
_BACKLOG_FRAMES: Final = 64  # the socket is not read while this many frames are queued
_CHANGES_PER_STEP: Final = 8
_DROPS_TOGETHER_MIN: Final = 8  # fewer removals from a service cost less one by one
_OUT_BYTES_MAX: Final = 1024 * 1024


class FeedClient:
    """Keeps a responder's zone in sync with the node.

    Args:
        loop: the worker's event loop.
        path: the node's Unix socket.
        index: this worker's index.
        origin: the zone's name and settings.
        responder: serves the zone.
        clock: returns monotonic seconds.
        zone: creates an empty zone.

    Attributes:
        history, revision: identify the state being served. They are ``""`` and 0 before the first sync. The history
            is the ID of one sequence of revisions; a restore or a recovery starts a new one.
        bound: whether the worker is listening, or will be before it acknowledges anything. Sent on each connect.
        node_waits_for_acks: whether the node waits for this worker before it acknowledges a write. Only then may a
            replacement worker start listening.
        full_syncs: the number of full syncs completed.
        on_full_sync: called after each full sync, before it is acknowledged.
    """

    def __init__(
        self,
        loop: Loop,
        path: str,
        index: int,
        origin: Origin,
        responder: Responder,
        clock: Callable[[], float],
        zone: Callable[[Origin], Zone] = Zone,
    ) -> None:
        self.history = ""
        self.revision = 0
        self.bound = False
        self.node_waits_for_acks = False
        self.full_syncs = 0
        self.on_full_sync: Callable[[], None] = lambda: None
        self._loop = loop
        self._path = path
        self._index = index
        self._origin = origin
        self._responder = responder
        self._clock = clock
        self._zone_factory = zone
        self._zone: Zone | None = None
        self._overrides: dict[frames.InstanceKey, Instance | None] = {}
        self._format = 0  # of the zone being served
        self._sock: socket.socket | None = None
        self._connect_at = clock()
        self._leader_seen_at = clock()  # when the node was last known to have a leader
        self._has_age = False  # whether that is known, rather than only the time of the node's start
        self._heard_at = clock()  # when the node last reported its state
        self._was_stale = False  # at or since the last review of the marks
        self._has_leader = False
        self._is_removed = False
        self._last_update_id = 0
        self._update_callbacks: dict[int, Callable[[int], None]] = {}
        self._reset()

    def _reset(self) -> None:
        """Reset the per-connection state."""
        self._splitter = frames.Splitter()
        self._bodies: deque[bytes] = deque()
        self._work: Iterator[None] | None = None
        self._building: tuple[frames.Begin, Zone] | None = None  # the full sync in progress
        self._confirmed: set[frames.InstanceKey] = set()  # the overrides that came on this connection
        self._out = bytearray()
        self._ack_due = False
        self._events = 0

    @property
    def zone(self) -> Zone | None:
        """The zone being served, unfiltered by network. ``None`` before the first sync and after a removal."""
        return None if self._is_removed else self._zone

    @property
    def synced(self) -> bool:
        """Whether a full sync has completed. Only then does a missing name mean NXDOMAIN."""
        return self._zone is not None

    @property
    def connected(self) -> bool:
        """Whether the worker is connected to the node."""
        return self._sock is not None

    @property
    def pending(self) -> bool:
        """Whether frames are waiting to be applied."""
        return self._work is not None or bool(self._bodies)

    def stale(self) -> bool:
        """Return whether the node has been unreachable or without a leader for ``STALE_AFTER_S``."""
        return self._clock() - self._leader_seen_at >= limits.STALE_AFTER_S

    def tick(self) -> float:
        """Reconnect if due and update the stale flag. Return the seconds until the next call is due."""
        now = self._clock()
        if self._sock is None and now >= self._connect_at:
            self._connect()
        if self._zone is not None:
            self._zone.service_addresses.tick(now)
        is_stale = self.stale()
        if is_stale or self._was_stale:  # this runs between any two queries
            self._responder.stale = is_stale
            self._was_stale = True
            if self._work is None:  # the zone must not change in the middle of a frame
                self._review_marks()
        wait_s = max(0.0, self._connect_at - now) if self._sock is None else 1.0
        if self._responder.settings.max_stale:
            wait_s = min(wait_s, self._review_age())
        return wait_s

    def _review_age(self) -> float:
        """Apply ``dns.max_stale``, and return the seconds until the copy expires. That is infinite if it has."""
        age_s = self._clock() - self._leader_seen_at if self._has_age else math.inf
        left_s = self._responder.settings.max_stale - age_s
        self._responder.is_expired = left_s <= 0
        return left_s if left_s > 0 else math.inf

    def _review_marks(self) -> None:
        """Make the zone ignore the marks whose end would not reach this worker."""
        is_stale = self._responder.stale
        self._was_stale = is_stale
        if self._zone is None:
            return
        has_agent = not is_stale or self._clock() - self._heard_at < limits.STALE_AFTER_S
        if self._zone.set_freshness(is_stale=is_stale, has_agent=has_agent):
            for key, spec in self._overrides.items():
                if spec is not None and spec.marks:
                    self._zone.override(key, spec)

    def mark_bound(self) -> None:
        """Report to the node that the worker is listening."""
        was_bound, self.bound = self.bound, True
        if self._sock is not None and not was_bound:
            self._send_frame(frames.Bound())

    def report(self, samples: tuple[frames.Sample, ...]) -> None:
        """Send metrics to the node, if connected."""
        if self._sock is not None:
            self._send_frame(frames.Stats(samples))

    def update(self, message: bytes, mac: bytes, key: str, callback: Callable[[int], None]) -> None:
        """Send a dynamic update to the node. ``callback`` receives the RCODE, possibly before this method returns."""
        self._last_update_id += 1
        self._update_callbacks[self._last_update_id] = callback
        # half of the buffer is reserved for acknowledgments and metrics
        is_full = len(self._out) + len(message) > _OUT_BYTES_MAX // 2
        if self._sock is None or is_full or len(self._update_callbacks) > limits.DNS_UPDATES_MAX:
            self._finish_update(frames.Updated(self._last_update_id, codes.SERVFAIL))
            return
        self._send_frame(frames.Update(self._last_update_id, message, mac, key))

    def _finish_update(self, frame: frames.Updated) -> None:
        callback = self._update_callbacks.pop(frame.id, None)
        if callback is None:
            return
        try:
            callback(frame.rcode)
        except Exception:  # a failing callback must not stop the worker
            logger.exception("internal error while responding to a DNS update")

    def work(self, slice_s: float = SLICE_S) -> None:
        """Apply frames for about ``slice_s`` seconds. Afterward, :attr:`pending` shows whether any remain."""
        end = self._clock() + slice_s
        try:
            while self._sock is not None and (self._work is not None or self._bodies):
                if self._work is None:
                    self._work = self._apply(frames.decode_from_node(self._bodies.popleft()))
                if not self._advance(self._work, end):
                    break
                self._work = None
            self._acknowledge()
            self._update_events()
        except frames.FeedError as error:
            self._disconnect(str(error))

    def _acknowledge(self) -> None:
        """Send one acknowledgment for the entire time slice. The node needs only the latest revision."""
        if self._ack_due:
            self._ack_due = False
            self._send_frame(frames.Ack(self.revision))

    def _advance(self, work: Iterator[None], end: float) -> bool:
        """Run ``work`` until it finishes or time ``end`` passes. Return whether it finished."""
        for _ in work:  # noqa: SIM110 (a generator expression would cost more than most frames' only step)
            if self._clock() >= end:
                return False
        return True

    # The connection

    def _connect(self) -> None:
        sock = socket.socket(socket.AF_UNIX, socket.SOCK_STREAM | socket.SOCK_NONBLOCK | socket.SOCK_CLOEXEC)
        try:
            sock.connect(self._path)
        except OSError:  # the node is not listening yet, or its backlog is full
            sock.close()
            self._connect_at = self._clock() + RECONNECT_S
            return
        self._sock = sock
        self._events = READ
        self._loop.add(sock.fileno(), READ, self._on_event)
        state = (self._index, os.getpid(), self.history, self.revision, self.bound)
        self._send_frame(frames.Hello(*state, format=frames.FORMAT, view_format=self._format))

    def _disconnect(self, reason: str) -> None:
        if self._sock is None:
            return
        logger.info(
            "lost connection to the node process; serving the last known state",
            extra={"reason": reason, "revision": self.revision},
        )
        self._loop.remove(self._sock.fileno())
        self._sock.close()
        self._sock = None
        self._has_leader = False
        self._connect_at = self._clock() + RECONNECT_S
        self._reset()
        for id in list(self._update_callbacks):  # their outcome is unknown
            self._finish_update(frames.Updated(id, codes.SERVFAIL))

    def _on_event(self, events: int) -> None:
        try:
            self._flush()
            if events & ~WRITE and len(self._bodies) < _BACKLOG_FRAMES:
                self._receive()
        except (OSError, frames.FeedError) as error:
            self._disconnect(str(error))
            return
        self.work()

    def _receive(self) -> None:
        if self._sock is None:
            return
        try:
            data = self._sock.recv(_READ_BYTES)
        except BlockingIOError:
            return
        if not data:
            raise frames.FeedError("the node closed the connection")
        self._bodies.extend(self._splitter.push(data))

    def _send_frame(self, frame: frames.FromWorker) -> None:
        self._out += frames.encode(frame)
        try:
            self._flush()
            if len(self._out) > _OUT_BYTES_MAX:
                raise frames.FeedError("the node is not reading from the feed socket")
        except (OSError, frames.FeedError) as error:
            self._disconnect(str(error))

    def _flush(self) -> None:
        if self._sock is None or not self._out:
            return
        try:
            sent = self._sock.send(self._out)
        except BlockingIOError:
            sent = 0
        del self._out[:sent]
        self._update_events()

    def _update_events(self) -> None:
        """Wait for writability while output is pending, and for readability while the frame queue is not full."""
        if self._sock is None:
            return
        reading = len(self._bodies) < _BACKLOG_FRAMES
        events = (READ if reading else 0) | (WRITE if self._out else 0)
        if events != self._events:
            self._events = events
            self._loop.modify(self._sock.fileno(), events)

    # Frame handlers. Generators yield between changes, so that a frame can be applied in time slices.

    def _apply(self, frame: frames.FromNode) -> Iterator[None]:
        """Apply a frame, or return the steps that do so."""
        if isinstance(frame, frames.Changes):
            return self._on_changes(frame)
        match frame:
            case frames.State():
                self._on_state(frame)
            case frames.Begin():
                self._on_begin(frame)
            case frames.Items():
                return self._on_items(frame)
            case frames.End():
                return self._on_end(frame)
            case frames.Resume():
                self._on_resume(frame)
            case frames.Overrides():
                return self._on_overrides(frame)
            case frames.Updated():
                self._finish_update(frame)
        return iter(())

    def _on_begin(self, frame: frames.Begin) -> None:
        if frame.history == self.history and frame.revision < self.revision:
            raise frames.FeedError(
                f"the node started a full sync at revision {frame.revision}, "
                f"which is older than the worker's revision {self.revision}"
            )
        zone = self._zone_factory(self._origin)
        zone.serial = frame.serial
        self._building = (frame, zone)

    def _on_items(self, frame: frames.Items) -> Iterator[None]:
        if self._building is None:
            raise frames.FeedError("received Items outside a full sync")
        zone = self._building[1]
        for service in frame.services:
            zone.put_service(service.spec)
            yield
        yield from zone.load([record.spec for record in frame.instances])

    def _on_end(self, frame: frames.End) -> Iterator[None]:
        if self._building is None or self._building[0].revision != frame.revision:
            raise frames.FeedError("received End without a matching Begin")
        begin, zone = self._building
        for key, spec in self._overrides.items():
            zone.override(key, spec)
            yield
        self._zone = zone
        self.history, self.revision, self._format = begin.history, begin.revision, begin.format
        self._review_marks()
        self._zone.start_journal()
        self._building = None
        self._responder.install(self.zone)
        self.full_syncs += 1
        logger.info("full sync complete", extra={"history": self.history, "revision": self.revision})
        self._ack_due = True
        self.on_full_sync()

    def _on_resume(self, frame: frames.Resume) -> None:
        if self._zone is None or (frame.history, frame.revision) != (self.history, self.revision):
            raise frames.FeedError("received Resume for a state that the worker does not have")
        self._building = None  # discard any incomplete full sync
        self._format = frame.format
        self._ack_due = True

    def _on_overrides(self, frame: frames.Overrides) -> Iterator[None]:
        for key, spec in frame.put:
            self._confirmed.add(key)
            self._overrides[key] = spec
            self._change_zone(Zone.override, key, spec)
            yield
        self._confirmed.difference_update(frame.ended)
        ended = self._overrides.keys() - self._confirmed if frame.ends_inherited else frame.ended
        for key in ended:
            self._overrides.pop(key, None)
            self._change_zone(Zone.end_override, key)
            yield

    def _change_zone[*Arguments](self, change: Callable[[Zone, *Arguments], None], *arguments: *Arguments) -> None:
        """Apply a change to the zone being served, if there is one."""
        if (zone := self._zone) is not None:
            origin, networks = zone.origin, zone.networks
            change(zone, *arguments)
            if zone.origin is not origin or zone.networks is not networks:  # a zone or a subnet has come or gone
                self._responder.install(self.zone)

    def _on_changes(self, frame: frames.Changes) -> Iterator[None]:
        zone = self._zone
        if zone is None or self._building is not None:
            raise frames.FeedError("received Changes before the full sync was complete")
        if frame.revision > self.revision:
            changes: Sequence[frames.DnsChange] = frame.changes
            if len(changes) >= _DROPS_TOGETHER_MIN:
                changes = yield from _drop_by_service(zone, changes)
            for number, change in enumerate(changes, 1):
                if isinstance(change, frames.PutService):
                    yield from self._prepare_service(zone, change.record.spec)
                self._change_zone(_apply_change, change)
                if zone.unsettled:
                    yield from self._republish(zone)
                if number % _CHANGES_PER_STEP == 0:
                    yield
            zone.serial = frame.serial
            self.revision = frame.revision
        if self._has_leader:
            self._leader_seen_at = self._clock()
        self._ack_due = True

    def _prepare_service(self, zone: Zone, spec: Service) -> Iterator[None]:
        end = self._clock() + PREPARE_S_MAX
        return zone.prepare_service(spec, lambda: self._clock() < end)

    def _republish(self, zone: Zone) -> Iterator[None]:
        """Repeat the last acknowledgment in each time slice, so that the node waits for a worker that is busy."""
        for _ in zone.republish():
            self._ack_due = True
            yield

    def _on_state(self, frame: frames.State) -> None:
        if frame.removed != self._is_removed:
            self._is_removed = frame.removed
            self._responder.install(self.zone)
        self._has_leader = frame.leader
        self.node_waits_for_acks = self.node_waits_for_acks or frame.counted
        since = self._clock() - (0 if frame.leader else frame.stale_ms / 1000)
        self._leader_seen_at = since if frame.leader else min(self._leader_seen_at, since)
        self.revision = max(self.revision, frame.revision) if self._zone is not None else 0
        self._has_age = self._has_age or frame.leader or frame.has_age
        if self._responder.settings.max_stale:
            self._review_age()
        self._responder.stale = self.stale()
        self._heard_at = self._clock()
        self._review_marks()


def _drop_by_service(
    zone: Zone, changes: Sequence[frames.DnsChange]
) -> Generator[None, None, Sequence[frames.DnsChange]]:
    """Apply a revision that only removes instances, one service in each step. Return the changes that remain."""
    drops: dict[tuple[str, str], dict[str, frames.DropInstance]] = defaultdict(dict)
    for change in changes:
        if not isinstance(change, frames.DropInstance) or not change.namespace:  # a pseudo-service can change the zones
            return changes
        drops[change.namespace, change.service][change.id] = change
    remaining: list[frames.DnsChange] = []
    for service, by_id in drops.items():
        if len(by_id) < _DROPS_TOGETHER_MIN or zone.drop_together(*service, by_id.keys()) is None:
            remaining += by_id.values()
        yield
    return remaining


def _apply_change(zone: Zone, change: frames.DnsChange) -> None:
    if isinstance(change, frames.PutInstance):
        zone.put_instance(change.record.spec)
    elif isinstance(change, frames.DropInstance):
        zone.drop_instance(change.namespace, change.service, change.id)
    elif isinstance(change, frames.PutService):
        spec = change.record.spec
        zone.set_service(spec.namespace, spec.name, spec)
    else:
        zone.set_service(change.namespace, change.service, None)
