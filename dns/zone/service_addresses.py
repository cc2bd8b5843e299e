"""Decide whether a caller gets the service address of a service, or has to wait for it. No I/O.

Some callers never resolve a name again. While an address is about to be allocated or installed, any other answer is
therefore *provisional*, and the server holds the query for a moment.
"""

import math
from collections import Counter
from typing import Final, NamedTuple, Protocol

import msgspec

from discovery.base.mappings import add_counts
from discovery.base.reserved_keys.service_addresses import AddressRecord
from discovery.base.traffic import balancing
from discovery.base.traffic.hosts import AddressState, Balancer
from discovery.dns.zone.service import ServiceRoster

WAIT_S_MAX: Final = 3.0  # Docker's resolver gives up after 4 s, and glibc after 5 s
ELSEWHERE_WAIT_S: Final = 0.5  # the time that another host gets to install a new address

Name = tuple[bytes, bytes]


class Offer(NamedTuple):
    """The address that a caller gets, or an empty string, and the roster that reports when that changes."""

    address: str = ""
    roster: ServiceRoster | None = None
    is_provisional: bool = False


class Offers(Protocol):
    """The service addresses as the callers on one host get them."""

    def find(self, namespace: bytes, service: bytes) -> Offer:
        """Return the offer for a service."""

    def has_namespace(self, namespace: bytes) -> bool:
        """Return whether a service in a namespace has an address."""


class _Arrival(msgspec.Struct):
    """A service whose name or address is new. The next tick sets the time."""

    roster: ServiceRoster
    at_s: float = math.inf


NO_OFFER: Final = Offer()


def is_offered(record: AddressRecord, balancer: Balancer, state: AddressState) -> bool:
    """Return whether DNS answers with an address. Of another host, it only knows that it installs all addresses."""
    if record.obstacle or (balancer == "alone" and record.address not in state.own_addresses):
        return False
    return balancer == "elsewhere" or record.revision <= state.installed_revision


class AddressTable:
    """The service addresses of a zone.

    Attributes:
        rosters: the services whose address DNS answers with, whether or not they have instances.
    """

    def __init__(self) -> None:
        self.rosters: Final[dict[Name, ServiceRoster]] = {}
        self._state = AddressState()
        self._namespaces: Final[Counter[bytes]] = Counter()
        self._recent: Final[dict[Name, _Arrival]] = {}  # new names and new addresses, oldest first
        self._unstamped: Final[list[_Arrival]] = []
        self._now_s = 0.0

    def put(self, roster: ServiceRoster, record: AddressRecord | None, *, is_news: bool) -> None:
        """Set or remove the address of a service. ``is_news`` is false for the addresses of a full sync."""
        name = (roster.namespace, roster.name)
        before = roster.address_record
        roster.address_record = record = None if record is None or record.obstacle else record
        roster.report_change(None)
        if before is not None:
            add_counts(self._namespaces, [roster.namespace], -1)
        if record is None:
            self.rosters.pop(name, None)
            return
        self._namespaces[roster.namespace] += 1
        self.rosters[name] = roster
        if is_news and (before is None or before.address != record.address):
            self._recent.pop(name, None)
            self._note_arrival(roster)

    def note_new_name(self, roster: ServiceRoster) -> None:
        """Note that a service has got its first published instance, so that it may be about to get an address."""
        may_get_address = self._state.is_default or (roster.settings is not None and roster.settings.service_address)
        if may_get_address and roster.address_record is None and (roster.namespace, roster.name) not in self._recent:
            self._note_arrival(roster)

    def _note_arrival(self, roster: ServiceRoster) -> None:
        arrival = self._recent[roster.namespace, roster.name] = _Arrival(roster)
        self._unstamped.append(arrival)

    def set_state(self, state: AddressState, *, ends_full_sync: bool) -> None:
        """Take over what the daemon knows.

        Args:
            ends_full_sync: this host balances addresses, and may be about to install some of those that were loaded.
        """
        for roster in self.rosters.values() if ends_full_sync else ():
            if roster.address_record is not None and roster.address_record.revision > state.installed_revision:
                self._note_arrival(roster)
        low, high = sorted((self._state.installed_revision, state.installed_revision))
        toggled = set(self._state.own_addresses) ^ set(state.own_addresses)
        self._state = state
        for roster in self.rosters.values() if low != high or toggled else ():
            record = roster.address_record
            if record is not None and (low < record.revision <= high or record.address in toggled):
                roster.report_change(None)

    def tick(self, now_s: float) -> None:
        """Let time pass. Call this after each change, and often while queries wait."""
        self._now_s = now_s
        while self._unstamped:
            self._unstamped.pop().at_s = now_s
        while self._recent and self._age_s(oldest := next(iter(self._recent))) >= WAIT_S_MAX:
            del self._recent[oldest]

    def offer(self, name: Name, balancer: Balancer) -> Offer:
        """Return the offer for the callers of a balancer."""
        roster = self.rosters.get(name)
        record = None if roster is None else roster.address_record
        if record is not None and is_offered(record, balancer, self._state):
            is_too_new = balancer == "elsewhere" and self._age_s(name) < ELSEWHERE_WAIT_S
            return Offer(record.address, roster, is_provisional=is_too_new)
        if name in self._recent and (record is not None or self._qualifies(self._recent[name].roster)):
            return Offer(is_provisional=True)
        return NO_OFFER

    def _age_s(self, name: Name) -> float:
        if name not in self._recent:
            return WAIT_S_MAX
        return max(0.0, self._now_s - self._recent[name].at_s)

    def _qualifies(self, roster: ServiceRoster) -> bool:
        """Return whether the leader is likely to give a service an address."""
        if not roster.exists() or balancing.setting_obstacle(roster.key[0], roster.settings, self._state.is_default):
            return False
        return not balancing.instance_obstacle((each.spec for each in roster.published.values()), ())

    def has_namespace(self, namespace: bytes) -> bool:
        """Return whether a service in a namespace has an address."""
        return namespace in self._namespaces


class TableOffers(NamedTuple):
    """The :class:`Offers` of a table."""

    table: AddressTable
    balancer: Balancer

    def find(self, namespace: bytes, service: bytes) -> Offer:
        """Return the offer for a service."""
        return self.table.offer((namespace, service), self.balancer)

    def has_namespace(self, namespace: bytes) -> bool:
        """Return whether a service in a namespace has an address."""
        return self.table.has_namespace(namespace)
