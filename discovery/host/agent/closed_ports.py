"""Decide which instances of a host have closed their ports. No I/O; :mod:`.port_watch` asks the kernel.

An instance is *closed* if a socket once listened at one of its endpoints, none does now, and all refuse connections.
One listening port is enough to keep it, because a mark would take the traffic from that port too. The refusal is
required because a list of sockets can be incomplete, and a firewall rule can forward a port on which nothing listens.

Times are seconds of a monotonic clock.
"""

import math
from collections.abc import Collection, Container, Iterable, Mapping, Set
from typing import Final

import msgspec

from discovery.base.model import OWN_SERVICE, Instance, InstanceRecord, PortFinding, is_host_name
from discovery.base.reserved_keys.agents import is_loopback
from discovery.base.traffic.marks import port_finding
from discovery.base.traffic.reach import CONTAINER_ID

Location = tuple[str, str, str]
Endpoint = tuple[str, int]

CONFIRM_INTERVAL_S: Final = 5.0
FLAP_CLOSINGS: Final = 4
FLAP_WINDOW_S: Final = 10.0
FLAP_HOLD_S: Final = 5.0
"""After ``FLAP_CLOSINGS`` within ``FLAP_WINDOW_S``, an instance counts as closed for at least this long."""


def is_watchable(spec: Instance) -> bool:
    """Return whether the host's sockets can say anything about an instance.

    A container has its own sockets, which the tracker watches.
    """
    if spec.is_mirrored or (spec.namespace, spec.service) == OWN_SERVICE:
        return False
    if CONTAINER_ID in dict(spec.meta):
        return False
    return "tcp" in [port.protocol for port in spec.ports]


def endpoints_of(spec: Instance, own_addresses: Container[str]) -> frozenset[Endpoint]:
    """Return the TCP endpoints of an instance that are in the agent's network namespace."""
    if not is_watchable(spec):
        return frozenset()
    endpoints = [
        (address, port.port)
        for address in spec.addresses
        if _is_here(address, own_addresses)
        for port in spec.ports
        if port.protocol == "tcp"
    ]
    return frozenset(endpoints)


def _is_here(address: str, own_addresses: Container[str]) -> bool:
    return address in own_addresses or (is_loopback(address) and not is_host_name(address))


def _registration(record: InstanceRecord) -> object:
    return record.create_revision, record.lease, record.spec.addresses, record.spec.ports


class _Watched(msgspec.Struct, gc=False):
    """What the host has seen of one instance.

    Args:
        new_leases: how often it was registered with a new lease since a socket last listened.
        confirm_s: when to try the next connection if no socket listens.
        closings_s: the last times at which it began to refuse connections.
    """

    record: InstanceRecord
    endpoints: frozenset[Endpoint]
    has_listened: bool = False
    is_refusing: bool = False
    new_leases: int = 0
    confirm_s: float = -math.inf
    closings_s: tuple[float, ...] = ()
    held_until_s: float = -math.inf

    @property
    def should_listen(self) -> bool:
        # A new process may register before it listens. Further leases are from a script that repeats its request.
        return self.has_listened and self.new_leases != 1

    def is_closed(self, now: float) -> bool:
        return self.should_listen and (self.is_refusing or now < self.held_until_s)

    def note_closing(self, now: float) -> None:
        self.closings_s = (*self.closings_s, now)[-FLAP_CLOSINGS:]
        if len(self.closings_s) == FLAP_CLOSINGS and now - self.closings_s[0] <= FLAP_WINDOW_S:
            self.held_until_s = now + FLAP_HOLD_S


class ClosedPorts:
    """The instances that a host watches. Each round calls :meth:`listed`, and then :meth:`tried`.

    A round visits only the *unsettled* instances: those that are or may be closed, and those whose registration or
    sockets have changed.
    """

    def __init__(self) -> None:
        self._watched: Final[dict[Location, _Watched]] = {}
        self._by_endpoint: Final[dict[Endpoint, set[Location]]] = {}
        self._unsettled: set[Location] = set()
        self._listening: Set[Endpoint] = frozenset()

    @property
    def endpoints(self) -> Set[Endpoint]:
        """The endpoints of all watched instances."""
        return self._by_endpoint.keys()

    @property
    def locations(self) -> Collection[Location]:
        """The watched instances."""
        return self._watched.keys()

    def at(self, endpoints: Iterable[Endpoint]) -> set[Location]:
        """Return the instances that have any of these endpoints."""
        return {location for endpoint in endpoints for location in self._by_endpoint.get(endpoint, ())}

    def follow(self, changed: Mapping[Location, InstanceRecord | None], own_addresses: Container[str]) -> None:
        """Watch these instances, and forget those that are ``None``. Pass all if the addresses have changed."""
        for location, record in changed.items():
            known = self._forget(location) if location in self._watched else None
            if record is None:
                continue
            if endpoints := endpoints_of(record.spec, own_addresses):
                self._watched[location] = _continued(known, record, endpoints)
                self._unsettled.add(location)
                for endpoint in endpoints:
                    self._by_endpoint.setdefault(endpoint, set()).add(location)

    def _forget(self, location: Location) -> _Watched:
        watched = self._watched.pop(location)
        self._unsettled.discard(location)
        for endpoint in watched.endpoints:
            self._by_endpoint[endpoint].remove(location)
            if not self._by_endpoint[endpoint]:
                del self._by_endpoint[endpoint]
        return watched

    def adopt(self, stored: Mapping[Location, InstanceRecord]) -> None:
        """Conclude from each stored refusal that the port once listened, so that a restart keeps the mark."""
        for location, record in stored.items():
            if port_finding(record.spec) not in ("port", "port_unconfirmed"):
                continue
            watched = self._find(location, record)
            if watched is not None and not watched.has_listened:
                watched.has_listened = True
                watched.is_refusing = True
                watched.new_leases = 0
                self._unsettled.add(location)

    def listed(self, listening: Set[Endpoint], now: float) -> dict[Location, frozenset[Endpoint]]:
        """Note the endpoints at which a socket listens. Return those to which the host must try a connection."""
        visited = self._unsettled
        self._unsettled = set()
        visited |= self.at(listening ^ self._listening)
        self._listening = listening

        due = {}
        for location in visited:
            watched = self._watched[location]
            if not watched.endpoints.isdisjoint(listening):
                watched.has_listened = True
                watched.is_refusing = False
                watched.new_leases = 0
                watched.confirm_s = now
                if now < watched.held_until_s:
                    self._unsettled.add(location)
            elif watched.should_listen:
                self._unsettled.add(location)
                if now >= watched.confirm_s:
                    due[location] = watched.endpoints
        return due

    def tried(self, due: Mapping[Location, frozenset[Endpoint]], refusing: Set[Endpoint], now: float) -> None:
        """Note which of the endpoints from :meth:`listed` have refused a connection."""
        for location, endpoints in due.items():
            watched = self._watched[location]
            is_refusing = endpoints <= refusing
            if is_refusing and not watched.is_refusing:
                watched.note_closing(now)
            watched.is_refusing = is_refusing
            watched.confirm_s = now + CONFIRM_INTERVAL_S

    def closed(self, now: float) -> frozenset[Location]:
        """Return the instances that should have a mark."""
        return frozenset(location for location in self._unsettled if self._watched[location].is_closed(now))

    def corrections(
        self, stored: Mapping[Location, InstanceRecord], doubts: Mapping[Location, PortFinding], now: float
    ) -> dict[Location, PortFinding | None]:
        """Return those of some stored instances whose mark is wrong, each with the right finding.

        Args:
            doubts: the weaker evidence, which counts for an instance that is not closed.
        """
        closed = self.closed(now)
        wrong = {}
        for location, record in stored.items():
            is_closed = location in closed and self._find(location, record) is not None
            finding: PortFinding | None = "port" if is_closed else doubts.get(location)
            if finding != port_finding(record.spec):
                wrong[location] = finding
        return wrong

    def _find(self, location: Location, record: InstanceRecord) -> _Watched | None:
        """Return what is known about exactly this registration. During a cut, the host may know a later one."""
        watched = self._watched.get(location)
        if watched is None or _registration(watched.record) != _registration(record):
            return None
        return watched


def _continued(known: _Watched | None, record: InstanceRecord, endpoints: frozenset[Endpoint]) -> _Watched:
    """Keep what is known about an instance, unless it was created anew or its endpoints have changed."""
    if known is None or known.endpoints != endpoints or known.record.create_revision != record.create_revision:
        return _Watched(record, endpoints)
    if known.record.lease != record.lease:
        known.new_leases += 1
        known.held_until_s = -math.inf
    known.record = record
    return known
