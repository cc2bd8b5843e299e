"""What the clients of a fleet may expect, from what they did and what happened to their hosts. No I/O.

The model states guarantees 12 and 14 of ``docs/guarantees.md`` and shares no code with the daemon. An expectation is
``True``, ``False``, or ``None`` if the guarantees allow both.
"""

import enum
import math
from collections.abc import Collection, Iterator
from dataclasses import dataclass, field
from typing import Final

TTL_S: Final = 8
NOTICE_S: Final = 3.0
"""The time that a busy agent gets to act on an event. It only delays the check that a dead entry stays dead."""
PROBES_S: Final = 3.0
"""The time until a check of a closed port has reached its failure threshold."""
SHORT_OUTAGE_S: Final = 6.0
"""An agent that is back within this time has not failed."""
COPY_AGE_S: Final = 10.0
"""The least age of a copy to which a disk is reverted. An agent takes a newer one for a quick restart."""


class Kind(enum.StrEnum):
    """The ways to register an entry and keep it alive."""

    PLAIN = "plain"  # Consul service without a check
    TCP = "tcp"  # Consul service with a check of a local port
    TTL = "ttl"  # Consul service whose client reports regularly
    REAPED = "reaped"  # the same with DeregisterCriticalServiceAfter
    REPORTED = "reported"  # Consul service with a long TTL, whose client reports only changes
    HEARTBEAT = "heartbeat"  # native instance with its own lease
    PROBED = "probed"  # native instance with a check of a local port
    LEASED = "leased"  # the same with a TTL, which the agent renews
    PERMANENT = "permanent"  # native instance with neither
    SHARED = "shared"  # native instance on a separately granted lease


CONSUL: Final = frozenset({Kind.PLAIN, Kind.TCP, Kind.TTL, Kind.REAPED, Kind.REPORTED})
LISTENING: Final = frozenset({Kind.TCP, Kind.PROBED, Kind.LEASED})
BEATING: Final = frozenset({Kind.TTL, Kind.REAPED, Kind.HEARTBEAT, Kind.SHARED})
REPORTING: Final = frozenset({Kind.TTL, Kind.REAPED, Kind.REPORTED})
EXPIRING: Final = frozenset({Kind.REAPED, Kind.HEARTBEAT, Kind.LEASED, Kind.SHARED})
"""The registry removes these some time after their application has stopped."""
UNCHECKED: Final = frozenset({Kind.PLAIN, Kind.PERMANENT})
UNRECORDED: Final = frozenset({Kind.PERMANENT, Kind.SHARED})
"""These belong to the registry and not to the agent."""


class Action(enum.StrEnum):
    """What a client or an operator does to an entry."""

    REGISTER = "register"
    DEREGISTER = "deregister"
    START = "start"  # open the port, or report a pass and keep reporting
    STOP = "stop"  # close the port, or fall silent
    FAIL = "fail"  # report a failure and fall silent
    PAUSE = "pause"  # the client starts Consul's service maintenance
    UNPAUSE = "unpause"
    DRAIN = "drain"
    MAINTAIN = "maintain"
    RELEASE = "release"  # end a drain or maintenance
    REMOVE = "remove"
    REVOKE = "revoke"  # its client's token; the client gets a new one for its next registration


OPERATOR: Final = frozenset({Action.DRAIN, Action.MAINTAIN, Action.RELEASE, Action.REMOVE, Action.REVOKE})
_REVIVING: Final = frozenset({Action.REGISTER, Action.START, Action.UNPAUSE, Action.RELEASE})


@dataclass
class Entry:
    """One service instance. Its address is unique, and identifies it in every interface."""

    id: str
    kind: Kind
    host: str
    service: str
    address: str
    port: int
    remote: bool = False  # its client runs on a machine without an agent, and names the host and a check of it
    secured: bool = False  # its client needs a token
    revoked: bool = False  # the token of its last registration
    registered: bool = False
    up: bool = False  # its application passes its check or sends heartbeats
    held: bool = False  # by an operator's drain or maintenance
    maintained: bool = False  # that hold outlasts its registration
    paused: bool = False
    removed: bool = False  # by an operator at another host
    returned: bool = False  # a restore has undone that removal since the hosts last agreed
    adopted: bool = False  # its agent has lost its record, and so does not know its client's token
    unknown: bool = False  # a fault may or may not have removed it
    report_unknown: bool = False  # a fault may or may not have voided its last report
    disturbed: bool = False  # its agent may have been unable to write since the hosts last agreed
    promised: bool = False  # its agent may have acknowledged its registration alone, and not delivered it yet
    pending: Action | None = None  # sent and not yet acknowledged
    registrations: int = 0
    dead_from: float = math.inf  # from then on, it must not reappear
    epoch: int = 0  # rises whenever it may reappear
    unsettled: bool = True  # a change that makes it visible may still be on its way to some host
    operated: bool = False  # an operator has changed it since the hosts last agreed
    pinned: bool = False  # its own host, which is cut off, must not stop resolving it

    @property
    def is_restorable(self) -> bool:
        """Whether its agent may put it back after the registry has lost it."""
        return not (self.revoked or (self.remote and self.secured))

    @property
    def alive(self) -> bool | None:
        """Whether it must be in DNS and in the lists of healthy instances."""
        if self.pending:
            return None
        if not self.registered or self.held or self.paused or not self.up:
            return False
        return None if self.unknown or self.report_unknown else True

    def listed(self, *, expired: bool) -> bool | None:
        """Return whether it must be registered. ``expired`` says that the TTLs of stopped applications have passed."""
        if not self.registered:
            return False
        if self.kind in EXPIRING and not self.up:
            return False if expired else None
        if self.kind is Kind.REAPED and (self.paused or self.held):
            return None
        return None if self.unknown else True

    @property
    def alive_on_cut_host(self) -> bool | None:
        """Whether its host resolves it during a cut. That host misses operators' changes and expires no lease."""
        lease_only = self.kind is Kind.SHARED or (self.kind is Kind.HEARTBEAT and not self.up)
        return None if self.operated or lease_only else self.alive

    @property
    def awaits_cut_host(self) -> bool:
        """Whether its host must answer its pending request even during a cut, if the host's record has it."""
        if self.kind not in CONSUL or self.adopted:
            return False
        if self.pending in (Action.START, Action.FAIL):
            return not self.returned  # a host that has missed the restore knows no such check
        return self.pending is Action.DEREGISTER

    def must_stay_dead(self, now: float) -> bool:
        """Return whether a host that does not resolve it at ``now`` may never resolve it again."""
        return self.alive is False and not self.unsettled and now >= self.dead_from

    def may_reappear(self) -> None:
        """Allow it to become visible until the hosts agree again."""
        self.unsettled = True
        self.epoch += 1

    def begin(self, action: Action) -> None:
        """Record that an action is about to start."""
        overruled = (self.held or not self.registered) and not self.operated and action is Action.START
        if action in _REVIVING and not overruled:
            self.may_reappear()
        self.pending, self.pinned = action, False
        self.operated |= action in OPERATOR

    def complete(self, action: Action, now: float) -> None:
        """Record that an action was acknowledged."""
        self.pending = None
        match action:
            case Action.REGISTER:
                is_overruled = self.removed and self.operated  # its agent may have missed the removal
                self.promised = self.disturbed and self.kind in CONSUL
                self.unknown = self.promised and is_overruled
                self.registered = self.up = True
                self.paused = self.removed = self.report_unknown = False
                self.held = self.maintained
                self.adopted = False
                self.revoked = False
                self.registrations += 1
            case Action.DEREGISTER:
                self.registered = self.up = self.removed = False
            case Action.REMOVE:
                self.registered, self.removed = False, True
            case Action.START | Action.STOP | Action.FAIL:
                self.up, self.report_unknown = action is Action.START, False
            case Action.PAUSE | Action.UNPAUSE:
                self.paused = action is Action.PAUSE
            case Action.DRAIN if self.promised:  # it may have drained the previous process
                self.unknown = True
            case Action.DRAIN | Action.MAINTAIN | Action.RELEASE:
                self.held = action is not Action.RELEASE
                if action is not Action.DRAIN:
                    self.maintained = action is Action.MAINTAIN
            case Action.REVOKE:
                self._revoke()
                return
        self._date_death(now + (self._lingers_s if action is Action.STOP else 0))

    def _revoke(self) -> None:
        """Stop counting its heartbeats. A stale host still accepts them, so the time of its death is open."""
        self.revoked = True
        self.unknown |= self.disturbed and self.kind is Kind.LEASED
        if self.promised:  # its agent drops what it has not delivered
            self.unknown = True
            self.may_reappear()
        if self.kind in BEATING and self.up:
            self.up = False
            self.may_reappear()

    def adopt(self) -> None:
        """Record that its agent knows it only from the registry, and cannot bring it back if it expires meanwhile."""
        self.adopted = True
        self.unknown |= self.kind in EXPIRING

    def lose(self, now: float) -> None:
        """Record that its application, its lease or its last report is lost."""
        self.up = self.pinned = False
        self._date_death(now)

    @property
    def _lingers_s(self) -> float:
        return TTL_S if self.kind in BEATING else PROBES_S

    def _date_death(self, moment: float) -> None:
        self.dead_from = min(self.dead_from, moment + NOTICE_S) if self.alive is False else math.inf


@dataclass(frozen=True)
class _Saved:
    registered: bool = False
    held: bool = False
    registrations: int = 0
    maintained: bool = False
    paused: bool = False
    may_be_missing: bool = False  # it was registered, but may have expired


@dataclass
class Model:
    """All entries, and the effects of faults on them."""

    entries: dict[str, Entry] = field(default_factory=dict)
    _backup: dict[str, _Saved] = field(default_factory=dict)
    _copied: dict[str, int] = field(default_factory=dict)  # the registrations of an entry when its disk was copied

    def __iter__(self) -> Iterator[Entry]:
        return iter(list(self.entries.values()))

    def on(self, host: str) -> list[Entry]:
        """Return the entries of a host."""
        return [entry for entry in self if entry.host == host]

    def settle(self, now: float) -> None:
        """Record that all hosts agree with the model."""
        for entry in self:
            entry.unsettled = entry.operated = entry.pinned = entry.disturbed = entry.promised = False
            entry.returned = False
            entry.dead_from = min(entry.dead_from, now + TTL_S) if entry.alive is False else math.inf

    def pin(self, host: str) -> None:
        """Require a host that is cut off to keep resolving its live entries."""
        for entry in self.on(host):
            entry.pinned = entry.alive_on_cut_host is True

    def disturb(self, hosts: Collection[str]) -> None:
        """Record that some agents may be unable to write. The leases that they renew may then expire."""
        for entry in self:
            if entry.host in hosts:
                entry.disturbed = True
                entry.unknown |= entry.kind is Kind.LEASED and not entry.is_restorable

    def agent_failed(self, host: str, now: float, *, running: bool) -> None:
        """Record that the lease of an agent has expired. ``running`` says that the agent was only cut off."""
        for entry in self.on(host):
            if entry.kind is Kind.SHARED or (entry.kind is Kind.REPORTED and not running):
                entry.lose(now)

    def agent_returned(self, host: str, outage_s: float) -> None:
        """Record the end of a kill or freeze during which the agent was not seen to fail."""
        for entry in self.on(host):
            entry.report_unknown |= entry.kind is Kind.REPORTED and outage_s > SHORT_OUTAGE_S

    def power_off(self, host: str, now: float) -> None:
        """Record that all applications of a host have died with their agent."""
        for entry in self.on(host):
            if entry.kind not in UNCHECKED:
                entry.lose(now)

    def forget(self, host: str) -> None:
        """Record that an agent has lost its data directory."""
        for entry in self.on(host):
            entry.adopt()

    def copy_disk(self, host: str) -> None:
        """Record a copy of a host's data directory."""
        self._copied |= {entry.id: entry.registrations for entry in self.on(host)}

    def revert_disk(self, host: str) -> None:
        """Record that an agent has gone back to the copy, which lacks the later registrations."""
        for entry in self.on(host):
            if entry.registrations != self._copied.get(entry.id):
                entry.adopt()

    def replace(self, host: str, now: float) -> None:
        """Record that another host has taken the name and address of one that was powered off."""
        for entry in self.on(host):
            if entry.kind in CONSUL:
                entry.registered = False
                entry.lose(now)

    def back_up(self) -> None:
        """Record a backup."""
        self._backup = {
            entry.id: _Saved(
                entry.registered,
                entry.held,
                entry.registrations,
                entry.maintained,
                entry.paused,
                may_be_missing=entry.listed(expired=False) is None,
            )
            for entry in self
        }

    def restore(self, faulty: Collection[str] = ()) -> None:
        """Record a restore of the last backup. It undoes an operator's removal of an entry that the backup has.

        Such an entry may expire again before its agent learns of the restore, if its host is among the ``faulty``.
        """
        for entry in self:
            saved = self._backup.get(entry.id, _Saved())
            is_still_held = entry.registered and entry.held
            entry.may_reappear()
            if saved.registered and entry.removed:
                entry.registered, entry.removed, entry.dead_from = True, False, math.inf
                entry.returned = True
                entry.held = entry.maintained  # the removal has ended a drain
                entry.operated, entry.pinned = True, False
                entry.report_unknown |= entry.kind is Kind.REPORTED  # its agent asks for a new result
                entry.unknown |= entry.kind in EXPIRING - UNRECORDED and entry.host in faulty
                entry.unknown |= saved.may_be_missing
            if entry.kind in UNRECORDED:
                entry.registered = saved.registered
                entry.held = saved.held or is_still_held
                entry.up |= entry.kind is Kind.PERMANENT
                entry.operated, entry.pinned = True, False
            elif saved.registered and saved.held and not entry.held:
                entry.operated, entry.pinned = True, False
                if saved.registrations == entry.registrations:
                    entry.held = True
                else:
                    entry.unknown = True
            _restore_maintenance(entry, saved)
            if not entry.is_restorable:
                _restore_without_agent(entry, saved)


def _restore_without_agent(entry: Entry, saved: _Saved) -> None:
    """Leave an entry as the backup has it, because its agent may remove it but not register it."""
    entry.operated, entry.pinned = True, False
    if not saved.registered:
        entry.registered = False
    elif (saved.registrations, saved.paused) != (entry.registrations, entry.paused):
        entry.unknown = True


def _restore_maintenance(entry: Entry, saved: _Saved) -> None:
    """Add the backup's maintenance to that of the cluster."""
    entry.maintained |= saved.maintained
    if entry.maintained and not entry.held:
        entry.operated, entry.pinned = True, False
        entry.held = True
