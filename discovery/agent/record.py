"""Remember what the clients on an agent's host have registered, and decide how to repair the registry. No I/O.

For example, a client registers ``web`` once, and an operator later restores a backup from before that. The registry has
now lost ``web``, and the client will not register it again. The record still has it, so the agent restores it.

The agent is *in contact* while its store (its copy of the registry) is current and shows the agent alive. The record
then copies the host's entries from the store, and notes the results of their checks. A network partition (a *cut*), a
pause of the process, a restart or a restore puts every entry *in doubt*: the registry may now be wrong about it. For
such entries, the host's DNS answers from the record. Once contact returns, the agent sends corrections until the
registry agrees, which *settles* the doubt.

An engine gives a stopped container's address to the next one. After a reboot or a long stop of the agent, every
container therefore counts as stopped until its client renews the lease, which it does only for a present address. After
a short stop, that would fail calls, so the host's DNS waits for the daemon's tracker instead.

A *history* is the registry's sequence of revisions. A restore starts a new one, in which the entries from the backup
have revisions up to ``store.base``. All times are arguments, in seconds of a monotonic clock. See
``docs/decisions/043-host-record.md``.

The record holds only entries that the registry has accepted at some time, with the TTL reports and Consul
deregistrations that the agent has acknowledged in its place. Any other undelivered change is a *declaration*
(:mod:`.declarations`). An entry can have both a doubt and a declaration. :mod:`.host` then shows and delivers the
declaration, and the record copies the result from the store.

A rebuilt cluster may also lack an operator's holds. The record keeps these *lost holds* apart from their entries, since
a native client may register again at a node before or after its agent returns, which replaces or ends the entry.

The states of an entry:

- *unknown*: the record has nothing under its name.
- *left out*: the store has it, but the record was full.
- *copied*: an :class:`Item` that follows the store.
- *in doubt*: an item with a :class:`_Doubt`. It is *inherited* if the registry has not confirmed it since a restore,
  and *distrusted* if it is a container that may have lost its address.
- *removed*: a :class:`Removal`. It is *withdrawn* while the registry still has the entry, and *undoable* if a restore
  may bring the entry back.

==========  ======================================================  ==========  ==========
State       Event                                                   Next state  Correction
==========  ======================================================  ==========  ==========
unknown     its client registers it                                 copied
unknown     its client registers it while the record is full        left out
left out    the record has room again                               copied
copied      its client deregisters it                               removed
copied      another host deregisters it                             undoable
copied      another host registers it                               unknown
copied      its lease expires                                       removed
copied      the registry drops it, but its checks pass here         in doubt    restore
copied      contact is lost                                         in doubt
copied      a restored backup lacks it                              inherited   restore
copied      it is a container, and the host reboots                 distrusted
in doubt    contact returns, and the store agrees                   copied
in doubt    its lease expires, but its client still renews it       in doubt    restore
in doubt    its lease expires, and its client is silent             removed
in doubt    the agent accepts a TTL report                          in doubt    report
in doubt    the agent accepts its deregistration                    withdrawn   remove
in doubt    its restoration finds that it was deregistered          undoable
in doubt    its restoration is refused                              unknown
inherited   its restoration succeeds                                in doubt
distrusted  its client renews the lease                             in doubt
withdrawn   its removal succeeds                                    removed
removed     its client registers it                                 copied
removed     a restored backup has it                                withdrawn   remove
undoable    a restored backup has it                                in doubt
==========  ======================================================  ==========  ==========
"""

from __future__ import annotations

import math
from collections.abc import Callable, Iterator
from typing import Final, Literal

import msgspec
from msgspec.structs import replace

from discovery import limits
from discovery.agent import entries
from discovery.agent.entries import Correction, Entry, Location, Name, Outcome
from discovery.checks.subjects import Key, consul_key
from discovery.model import Change, Group, InstanceRecord
from discovery.reserved_keys import agents, consul_names, consul_records
from discovery.reserved_keys.consul_records import EXPIRED, LIVENESS, UNPROVEN, CheckRecord
from discovery.store import Store
from discovery.store.tables.departures import INVOLUNTARY
from discovery.traffic import health, holds
from discovery.traffic.health import CheckStatus

ABSENCE_S: Final = agents.TTL_MS / 1000 - agents.HEARTBEAT_S
"""After a longer pause or stop, the agent's lease may have expired, so its earlier check results no longer count."""
SETTLE_S: Final = 15.0
"""How long after contact or an entry returns the host's DNS may prefer its own check results to the registry's."""
IN_FLIGHT_S: Final = 3.0
"""How long after contact returns a heartbeat that a client sent during the outage may still be under way."""
REPORT_S: Final = 7.0
"""How long after contact returns a client may need to repeat a request, which it may then send to any agent."""
REFILL_S: Final = 10.0
"""The shortest time between two searches for the entries that a full record has left out. Each reads all instances."""
DEREGISTERED: Final = ("deregistered", "drained")
"""The reasons for a removal that say nothing about whether the service still runs."""
NATIVE: Final = ""
"""The check ID for an instance of ``/api/v1``. The store has one result for all its checks, and so has the record."""
_ORDER: Final = ("hold", "remove", "report", "restore")
"""The order of corrections. Those that keep traffic away come before those that attract it."""


class Result(msgspec.Struct, frozen=True):
    """The last known result of a check.

    Args:
        source: who knows the result. ``store``: it was read from the registry. ``host``: it is from a probe, or from a
            client's report that the registry has acknowledged. ``pending``: the agent has accepted a report that the
            registry lacks. ``replayed``: the agent has delivered that report late. The registry started the TTL only
            then, so the agent must report when the TTL has really run out.
    """

    status: CheckStatus
    output: str = ""
    source: Literal["store", "host", "pending", "replayed"] = "store"
    at_s: float = 0.0


class Item(msgspec.Struct):
    """An entry in the record, with the results of its checks.

    Args:
        results: by check ID.
        is_inherited: the entry is from before a restore, and the registry has not confirmed it since.
        is_leaving: a local client has deregistered it, and the store does not show that yet.
    """

    entry: Entry
    results: dict[str, Result] = {}
    is_inherited: bool = False
    is_leaving: bool = False


class Removal(msgspec.Struct, frozen=True):
    """An entry that the host no longer has. The record remembers it, so that a restore does not bring it back.

    Args:
        history, created: identify the removed entry, because a later one may have the same name.
        pending: the registry still has the entry, so the agent must remove it there.
        undo: the entry, if it was deregistered from another host. That may be the mistake that a restore is meant to
            undo, so the host takes the entry back if the backup has it.
    """

    history: str
    created: int
    location: Location | None
    pending: bool = False
    undo: Item | None = None


class Contents(msgspec.Struct):
    """The part of the record that is saved on disk. It is a stored format.

    Args:
        history, revision: the last state of the store that the record has copied.
        joined: the revision at which the agent was added to that history. A removal and a return change it.
        stopped: the distrusted containers. Versions up to 0.9 also listed the other instances that had stopped.
        lost_holds: the entries from before a restore whose holds have yet to be put back.
    """

    history: str = ""
    revision: int = 0
    joined: int = 0
    items: list[tuple[Name, Item]] = []
    removed: list[tuple[Name, Removal]] = []
    stopped: list[Name] = []
    lost_holds: list[tuple[Name, Entry]] = []


class _Doubt(msgspec.Struct):
    """What an agent has learned about an entry since it fell into doubt.

    It is evidence on whether the entry is still alive. Unlike a declaration, it asks for no change to the entry.

    Args:
        renewed_s: when the client last tried to renew the lease.
        distrusted_s: since when a container may have lost its address, unless its lease was renewed since.
        is_presumed: the only reason is that the agent was stopped for long. Its host has not rebooted.
        is_late: the client returned only after contact did. The cluster decides whether its instance is served
            again, because an operator may have deregistered it.
        stored_s: when the registry got the entry from the host. That can be long after contact, as on a full disk.
        proved: by check ID, the revision of the stored result for which a new probe was last requested.
    """

    renewed_s: float = -math.inf
    distrusted_s: float | None = None
    is_presumed: bool = False
    is_late: bool = False
    stored_s: float = -math.inf
    proved: dict[str, int] = {}


class HostRecord:
    """The entries of one agent's host, the entries that it has removed, and the doubts about them.

    Args:
        id, boot: as in :class:`discovery.reserved_keys.agents.AgentInfo`.
        absent_s: how long ago the previous process stopped; infinite after a reboot.

    Attributes:
        version: grows with every change of :meth:`contents`, so that the caller knows when to save.
        lost_holds: as in :class:`Contents`.
        is_full: an entry was left out because of ``limits.HOST_ENTRIES_MAX``, and :meth:`refill` has not copied it yet.
    """

    def __init__(self, agent: str, id: str, boot: str, saved: Contents, now: float, absent_s: float = 0.0) -> None:
        self.agent: Final = agent
        self.id: Final = id
        self.boot: Final = boot
        self.version = 0
        self.is_full = False
        self.items: Final[dict[Name, Item]] = {}
        self.lost_holds: Final = dict(saved.lost_holds)
        self._removed: Final = dict(saved.removed)  # oldest first
        self._history = saved.history
        self._revision = saved.revision
        self._joined = saved.joined
        self._index: Final[dict[Location | str | int, Name]] = {}  # by location, check ID and lease
        self._doubts: Final[dict[Name, _Doubt]] = {}
        self._own_keys: Final = (consul_names.key(consul_names.NODES, agent), agents.liveness_key(agent))
        self._needs_scan = True  # the store may have entries of this host that no revision has shown
        self._refilled_s = -math.inf
        self._is_following = True  # false while the agent's name may be another host's
        self._contact_s: float | None = None  # since when; None while there is no contact
        self._lost_s = -math.inf  # when contact was last lost while the agent was running
        self._resumed_s = now
        self._was_absent = False  # until contact returns after a long pause or stop
        self._distrusts_containers = absent_s > ABSENCE_S  # until the first contact
        self._has_rebooted: Final = absent_s == math.inf

        for name, item in saved.items:
            item.results = {id: replace(result, at_s=now) for id, result in item.results.items()}
            self._put(name, item)
        self.resume(now, absent_s)
        for name in saved.stopped:
            self.distrust(name, now)
        for name in self.items:
            self._distrust_container(name, now)

    def _distrust_container(self, name: Name, now: float) -> None:
        """Count a container as stopped if it may have lost its address while the agent was not running."""
        if self._distrusts_containers and self.is_container(name) and not self._is_stopped_container(name):
            self.distrust(name, now)
            self._doubts[name].is_presumed = not self._has_rebooted

    @property
    def trusts_containers(self) -> bool:
        """Whether the record has containers that count as running."""
        return any(self.is_container(name) and not self._is_stopped_container(name) for name in self.items)

    def contents(self) -> Contents:
        """Return what to save. It shares the items, so encode it at once."""
        return Contents(
            self._history,
            self._revision,
            self._joined,
            [*self.items.items()],
            [*self._removed.items()],
            stopped=[name for name, doubt in self._doubts.items() if doubt.distrusted_s is not None],
            lost_holds=[*self.lost_holds.items()],
        )

    # Contact

    @property
    def in_contact(self) -> bool:
        """Whether the store is current and shows this agent alive."""
        return self._contact_s is not None

    @property
    def history(self) -> str:
        """The history of the store at the last contact; empty for a new record."""
        return self._history

    @property
    def contact_s(self) -> float | None:
        """When the present contact began."""
        return self._contact_s

    @property
    def is_settled(self) -> bool:
        """Whether no entry is in doubt."""
        return not self._doubts

    def lose_contact(self, now: float) -> None:
        """Put every entry in doubt."""
        if self._contact_s is not None:
            self._contact_s = None
            self._lost_s = now
        for name in self.items:
            self._doubt(name, now)

    def _doubt(self, name: Name, now: float) -> None:
        if name not in self._doubts:
            self._doubts[name] = _Doubt()
            results = self.items[name].results  # the registry's results were current until now, so their TTLs start now
            results |= {id: replace(result, at_s=now) for id, result in results.items() if result.source == "store"}

    def resume(self, now: float, absent_s: float) -> None:
        """Continue after the agent was paused or stopped. Its clients could not reach it meanwhile."""
        self.lose_contact(now)
        self._resumed_s = now
        self._lost_s = -math.inf
        if absent_s > ABSENCE_S:
            self._was_absent = True
            self._doubts.update({name: _Doubt(distrusted_s=doubt.distrusted_s) for name, doubt in self._doubts.items()})
            for item in self.items.values():
                _require_new_results(item, now)
            self.version += 1

    def is_alive_in(self, store: Store) -> bool:
        """Return whether a store shows this agent alive.

        A live registration does not count if it is that of another host with this name, or from before a reboot.
        """
        node_key, liveness_key = self._own_keys
        node = consul_records.node_named(self.agent, store.key(node_key))
        is_this_boot = node is not None and node.record == self.id and node.boot == self.boot
        return is_this_boot and store.key(liveness_key) is not None

    def regain_contact(self, store: Store, now: float) -> bool:
        """Compare the record with a store that has just caught up. Return false unless it shows this agent alive."""
        if not self.is_alive_in(store):
            return False
        joined = _joined(store, self.agent)
        is_new_history = store.history != self._history
        if is_new_history:
            self._undo_removals(store, now)
            self._note_lost_holds(store)
        if is_new_history or joined != self._joined:
            for name, item in self.items.items():
                if is_new_history or name.kind == "check":  # a removed agent loses its node checks
                    item.is_inherited = True

        names = list(self.items)
        names += [name for name, removal in self._removed.items() if removal.pending]
        has_missed_revisions = self._needs_scan or is_new_history or not self._is_following
        if has_missed_revisions:
            names += entries.candidates(store, self.agent)

        self._history = store.history
        self._revision = store.revision
        self._joined = joined
        self._is_following = True
        self._needs_scan = False
        self._contact_s = now
        for name in names:
            self._compare(store, name, now)

        # The comparison needs these two for the entries that the saved record lacks.
        self._was_absent = False
        self._distrusts_containers = False
        self.version += 1
        return True

    def _undo_removals(self, store: Store, now: float) -> None:
        """Take back the entries that were deregistered from another host, and that a restore has brought back."""
        for name, item in self.undoable().items():
            stored = entries.read(store, self.agent, name)
            is_restored = stored is not None and stored.belongs_to(self.agent) and stored.created <= store.base
            if is_restored and len(self.items) < limits.HOST_ENTRIES_MAX:
                _require_new_results(item, now)
                self._set_removal(name, None)
                self._put(name, item)
                self._doubt(name, now)

    def _note_lost_holds(self, store: Store) -> None:
        """Remember the native instances that had a hold which a restored store lacks."""
        for name, item in self.items.items():
            record = item.entry.instance
            if name.kind == "instance" and record is not None and entries.missing_holds(store, record.spec):
                self.lost_holds[name] = item.entry

    def undoable(self) -> dict[Name, Item]:
        """Return the removed entries that a restore can bring back."""
        return {name: removal.undo for name, removal in self._removed.items() if removal.undo is not None}

    # Following the store

    @property
    def revision(self) -> int:
        """The last revision that the record has copied."""
        return self._revision

    def is_ahead_of(self, store: Store) -> bool:
        """Return whether the record is newer than the store, as after a crash until the store has caught up."""
        return store.history == self._history and store.revision < self._revision

    def replaced(self, store: Store, now: float) -> None:
        """Put every entry in doubt, because a snapshot or a restore has replaced the store."""
        self._needs_scan = True
        self.lose_contact(now)
        if store.history != self._history and now - self._lost_s < IN_FLIGHT_S:
            for doubt in self._doubts.values():  # their leases were alive when the restore came
                doubt.renewed_s = max(doubt.renewed_s, self._lost_s)

    def applied(self, store: Store, group: Group, now: float) -> None:
        """Copy the changes of one revision. After a restore, ignore them: :meth:`regain_contact` compares all."""
        if store.history != self._history or group.revision <= self._revision:
            return
        self._revision = group.revision
        for change in group.changes:
            if change.name in self._own_keys:
                self._review_agent(store, now)
        if not self._is_following:
            return

        reasons: dict[Name, str] = {}
        for change in group.changes:
            for name in self._affected(store, change):
                if change.resource == "instance" and change.reason:
                    reasons[name] = change.reason
                elif name not in reasons:
                    reasons[name] = ""
        for name, reason in reasons.items():
            self._compare(store, name, now, reason)

    def refill(self, store: Store, now: float) -> None:
        """Copy the entries that were left out, as far as the record has room again. Call this only in contact."""
        has_room = len(self.items) < limits.HOST_ENTRIES_MAX
        if not (self.is_full and has_room) or now - self._refilled_s < REFILL_S:
            return
        self._refilled_s = now
        self.is_full = False
        for name in entries.candidates(store, self.agent):
            if name not in self.items:
                self._compare(store, name, now)
            if self.is_full:
                return

    def is_left_out(self, store: Store, name: Name) -> bool:
        """Return whether the store has an entry that may still enter the record through :meth:`refill`."""
        return self.is_full and name not in self.items and entries.read(store, self.agent, name) is not None

    def _review_agent(self, store: Store, now: float) -> None:
        """Lose contact if the store no longer shows this agent alive."""
        node_key, liveness_key = self._own_keys
        node = consul_records.node_named(self.agent, store.key(node_key))
        if node is None or node.record != self.id or _joined(store, self.agent) != self._joined:
            self._is_following = False  # the entries under this name may now be another host's
        if not self._is_following or store.key(liveness_key) is None:
            self.lose_contact(now)

    def _affected(self, store: Store, change: Change) -> Iterator[Name]:
        """Yield the entries of this host that a change may concern."""
        record = change.record
        index = self._index
        if change.resource == "instance":
            if known := index.get((change.namespace, change.service, change.name)):
                yield known
            elif isinstance(record, InstanceRecord) and record.spec.agent == self.agent and self._takes_more():
                yield entries.name_of(store, record.spec)
        elif change.name.startswith(consul_names.CHECKS):
            label, instance, id = entries.check_subject(change.name)
            if not label and instance == self.agent:
                yield Name("check", id)
            elif known := index.get((consul_names.NAMESPACE, label, instance)):
                yield known
        elif change.name.startswith(consul_names.SERVICES):
            label, _, instance = change.name.removeprefix(consul_names.SERVICES).partition("/")
            stored = store.instance(consul_names.NAMESPACE, label, instance)
            if stored is not None and stored.spec.agent == self.agent:
                yield entries.name_of(store, stored.spec)
        if known := index.get(getattr(record, "lease", 0)):  # the lease may now be shared
            yield known

    def _takes_more(self) -> bool:
        """Return false if :meth:`_compare` would ignore any instance that the record lacks."""
        is_still_full = self.is_full and len(self.items) >= limits.HOST_ENTRIES_MAX
        return not is_still_full or bool(self._removed or self._doubts)

    def _compare(self, store: Store, name: Name, now: float, reason: str = "") -> None:
        """Update the record of one entry from the store, except where the host knows better.

        The host knows better if the registry has lost the entry in a fault, has an older version from a backup, or
        still has what the host has removed. ``reason`` is why the store removed the instance, if the agent saw that.
        """
        item = self.items.get(name)
        removal = self._removed.get(name)
        if item is None and removal is None and len(self.items) >= limits.HOST_ENTRIES_MAX:
            self.is_full = True
            return

        stored = entries.read(store, self.agent, name)
        if stored is None:
            if item is None:
                if removal is not None and removal.pending:
                    self._set_removal(name, replace(removal, pending=False))
            elif self._outlasts_removal(name, item, reason, now):
                self._doubt(name, now)
            else:
                self._remove(name, pending=False, is_undoable=reason in DEREGISTERED)
            return

        if item is not None and item.is_inherited and _supersedes(item.entry, stored, store):
            return
        is_responsible = stored.belongs_to(self.agent) or (stored.is_on(self.agent) and _owes_failure(item, removal))
        if not is_responsible:
            self._forget(name)
            self._set_removal(name, None)
        elif removal is not None and _is_remnant(removal, stored, store):
            self._set_removal(name, Removal(store.history, stored.created, stored.location, pending=True))
        elif item is not None or len(self.items) < limits.HOST_ENTRIES_MAX:
            self._mirror(name, stored, now)
        else:
            self.is_full = True

    def _outlasts_removal(self, name: Name, item: Item, reason: str, now: float) -> bool:
        """Return whether the host may still have an entry that the store lacks."""
        if name.kind == "check":
            return item.is_inherited
        if reason and reason not in INVOLUNTARY:
            return False
        statuses = [self._result(item, id, now).status for id in item.results]
        passes_here = bool(statuses) and "critical" not in statuses
        return name in self._doubts or item.is_inherited or passes_here

    def _mirror(self, name: Name, stored: Entry, now: float) -> None:
        """Copy a stored entry into the record. Keep those of the host's check results that the registry may lack."""
        old = self.items.get(name)
        results = {}
        for id, (result, _) in _stored_results(stored, self.agent).items():
            results[id] = self._merged_result(name, old, stored, id, result, now)

        has_new_lease = old is None or old.entry.lease != stored.lease
        if has_new_lease and name in self._doubts:
            self._doubts[name] = _Doubt()  # it was about another client
        self._set_removal(name, None)
        self._put(name, Item(stored, results))
        if self._contact_s is None:
            self._doubt(name, now)
        if has_new_lease:  # it may be from just before a crash, so that the saved record lacks it
            self._distrust_container(name, self._resumed_s)

    def _merged_result(
        self, name: Name, old: Item | None, stored: Entry, id: str, stored_result: Result, now: float
    ) -> Result:
        """Choose between the host's result for a check and the registry's."""
        if old is None or id not in old.results:
            if self._was_absent and stored_result.status != "critical":  # it may have passed before the absence
                return Result("critical", UNPROVEN, "host", now)
            return replace(stored_result, at_s=now)
        if not old.is_inherited and _failed_elsewhere(old.entry, stored, id):
            return replace(stored_result, at_s=now)

        own = old.results[id]
        if own.status == stored_result.status:
            return own
        backup_lacks_report = old.is_inherited and own.output != UNPROVEN and _ttl_s(stored, id) > 0
        if backup_lacks_report:
            return replace(own, source="pending")
        host_knows_better = own.source == "pending" or name in self._doubts
        return own if host_knows_better else replace(stored_result, at_s=now)

    def _put(self, name: Name, item: Item) -> None:
        if self.items.get(name) != item:
            self.version += 1
        self._unindex(name)
        self.items[name] = item
        for key in _index_keys(item.entry):
            self._index[key] = name

    def _unindex(self, name: Name) -> None:
        if name not in self.items:
            return
        for key in _index_keys(self.items[name].entry):
            if self._index.get(key) == name:
                del self._index[key]

    def _forget(self, name: Name) -> None:
        self._unindex(name)
        self._doubts.pop(name, None)
        if name in self.items:
            del self.items[name]
            self.version += 1

    def _remove(self, name: Name, *, pending: bool, is_undoable: bool = False) -> None:
        """Replace an entry with a :class:`Removal`. One from a service file needs none, because the file decides."""
        item = self.items[name]
        self._forget(name)
        if not item.entry.is_from_file:
            undo = item if is_undoable and not item.is_leaving else None
            self._set_removal(name, Removal(self._history, item.entry.created, item.entry.location, pending, undo))

    def _set_removal(self, name: Name, removal: Removal | None) -> None:
        previous = self._removed.pop(name, None)
        if previous != removal:
            self.version += 1
        if removal is None:
            return
        self._removed[name] = removal
        if len(self._removed) > limits.HOST_ENTRIES_MAX:
            delivered = (other for other, each in self._removed.items() if not each.pending)
            oldest = next(delivered, name)
            del self._removed[oldest]

    # What the host's clients and checks say

    def ttl_check(self, id: str) -> Name | None:
        """Return the entry that has the TTL check with this ID, if there is one."""
        name = self._index.get(id)
        return name if name is not None and _ttl_s(self.items[name].entry, id) else None

    def is_behind(self, name: Name) -> bool:
        """Return whether the registry lacks an earlier report for an entry, so that a new one must follow it."""
        item = self.items[name]
        return item.is_inherited or any(result.source == "pending" for result in item.results.values())

    def report(self, id: str, status: CheckStatus, output: str, at_s: float, *, is_acknowledged: bool) -> None:
        """Note a report for a TTL check, unless a later one has overtaken it."""
        if (name := self.ttl_check(id)) is None:
            return
        results = self.items[name].results
        old = results[id]
        is_from_client = old.source != "store" and old.output != UNPROVEN
        if is_from_client and old.at_s > at_s:
            return
        results[id] = Result(status, output, "host" if is_acknowledged else "pending", at_s)
        was_acknowledged = old.source != "pending"
        if old.status != status or was_acknowledged != is_acknowledged:  # a repeated report is not worth a save
            self.version += 1

    def probed(self, key: Key, status: CheckStatus, now: float) -> None:
        """Note the status of a check that the agent runs, after its success and failure thresholds were applied."""
        namespace, _, check_key = key
        if namespace:
            id = NATIVE
            name = self._index.get(key)
        else:
            _, _, id = entries.check_subject(check_key)
            name = self._index.get(id)
        if name is None or id not in self.items[name].results:
            return
        results = self.items[name].results
        if results[id].status != status:
            self.version += 1
        results[id] = Result(status, "", "host", now)

    def adopt_result(self, name: Name, key: Key, status: CheckStatus, now: float) -> None:
        """Take over a result from before an entry was stored. The view shows it until a new probe has decided."""
        self._doubt(name, now)
        self._doubts[name].stored_s = now
        self.probed(key, status, now)

    def adopt_report(self, name: Name, check: CheckRecord, at_s: float, now: float) -> None:
        """Take over the report for a TTL check from before its entry was stored, in order to deliver it."""
        self._doubt(name, now)
        self.report(check.id, check.status, check.output, at_s, is_acknowledged=False)

    def renewing(self, name: Name, lease: int, at_s: float | None, sent_s: float = math.inf) -> bool:
        """Note that a client tries to renew the lease of an instance, which shows that the client is alive.

        Return whether the instance is in doubt, and so may be restored.

        Args:
            lease: 0 if the client names none.
            at_s: ``None`` if the client has stopped renewing.
            sent_s: when the request began. One from before the instance stopped does not count.
        """
        doubt = self._doubts.get(name)
        if doubt is None:
            return False
        record = self.items[name].entry.instance
        if record is None or lease not in (0, record.lease):
            return False
        if doubt.distrusted_s is not None and sent_s <= doubt.distrusted_s:
            return False

        was_served = at_s is not None and self._is_served(name, at_s)
        doubt.is_late = self.in_contact and not was_served
        doubt.is_presumed = False
        doubt.renewed_s = -math.inf if at_s is None else max(doubt.renewed_s, at_s)
        if doubt.distrusted_s is not None:
            doubt.distrusted_s = None
            self.version += 1  # distrusted containers are saved
        return True

    def distrust(self, name: Name, now: float) -> None:
        """Leave a container out of the host's view until its lease is renewed. Another may have got its address."""
        if self.is_container(name):
            self._doubt(name, now)
            self._doubts[name] = _Doubt(distrusted_s=now)
            self.version += 1

    def registered(self, store: Store, name: Name, at_s: float, *, is_stale: bool = False) -> None:
        """Note a registration that the registry has acknowledged. It replaces whatever the record has.

        Args:
            is_stale: the store may not show the registration yet.
        """
        item = self.items.get(name)
        if self.in_contact and name not in self._removed and name not in self._doubts:
            is_left_out = item is None and len(self.items) >= limits.HOST_ENTRIES_MAX
            is_plain = item is not None and name.kind == "instance" and item == Item(item.entry)
            if is_left_out or is_plain:
                return  # `applied` does all that it needs

        self._set_removal(name, None)
        if item is not None and item.is_inherited:
            item.is_inherited = False
            self.version += 1
        is_store_current = store.history == self._history and store.revision >= self._revision
        if self._is_following and is_store_current:
            self._compare(store, name, at_s)
        if is_stale and self.is_container(name):
            return  # the entry may still have the address from before a restart
        self.renewing(name, 0, at_s)

    def withdraw(self, name: Name) -> None:
        """Note a Consul deregistration that the agent has acknowledged in place of the registry.

        That is a promise, so unlike a declaration it outlasts a restore and the client's token.
        """
        if name in self.items:
            self._remove(name, pending=True)

    def removed(self, name: Name, lease: int) -> None:
        """Note a deregistration that the registry has received. If the lease had expired, no revision shows it."""
        if name in self.items and self.items[name].entry.lease == lease:
            self._remove(name, pending=False)

    def deregistered(self, name: Name) -> None:
        """Note that a local client has asked for the removal of an entry, which no restore may then undo."""
        if (removal := self._removed.get(name)) is not None:
            self._set_removal(name, replace(removal, undo=None))
        elif (item := self.items.get(name)) is not None:
            self._put(name, replace(item, is_leaving=True))

    # Decisions

    def _result(self, item: Item, id: str, now: float) -> Result:
        """Return the result of a check, which is critical once its TTL has run out.

        With cluster-wide IDs a client may report at any agent, so only a report that came here can run out.
        """
        result = item.results[id]
        service = item.entry.service
        is_timed = result.source != "store" or service is None or service.local
        if is_timed and result.status != "critical" and 0 < _ttl_s(item.entry, id) < now - result.at_s:
            return replace(result, status="critical", output=EXPIRED)
        return result

    def expire(self, now: float) -> None:
        """Mark the checks of entries in doubt as critical if their TTL has run out.

        This must be stored, because a later cut or a restart would give a passing result a new TTL.
        """
        for name in self._doubts:
            item = self.items[name]
            results = {id: self._result(item, id, now) for id in item.results}
            if results != item.results:
                item.results = results
                self.version += 1

    def _checks(self, item: Item, now: float) -> tuple[CheckRecord, ...]:
        """Return the checks of an entry with the host's results."""
        checks = []
        for check in item.entry.checks:
            if check.id in item.results:
                result = self._result(item, check.id, now)
                checks.append(replace(check, status=result.status, output=result.output))
            else:
                checks.append(check)
        return tuple(checks)

    def has_own_heartbeats(self, location: Location) -> bool:
        """Return whether only its client's heartbeats keep an instance alive."""
        name = self._index.get(location)
        return name is not None and self.items[name].entry.is_renewed_by_client

    def is_container(self, name: Name) -> bool:
        """Return whether the record has an entry, and that is a container."""
        return name in self.items and self.items[name].entry.is_container

    def _is_stopped_container(self, name: Name) -> bool:
        doubt = self._doubts.get(name)
        return doubt is not None and doubt.distrusted_s is not None

    def is_withdrawn(self, name: Name) -> bool:
        """Return whether the registry still has an entry that the host has removed."""
        return name in self._removed and self._removed[name].pending

    @property
    def owes_failures(self) -> bool:
        """Whether the agent has accepted a deregistration or a failing report that the registry lacks."""
        results = (result for item in self.items.values() for result in item.results.values())
        pending = (result for result in results if result.source == "pending")
        return bool(self.removals()) or any(result.status == "critical" for result in pending)

    def removals(self) -> list[Correction]:
        """Return the corrections that remove entries. They need no current store."""
        pending = ((name, removal) for name, removal in self._removed.items() if removal.pending)
        return [Correction("remove", name, removal.history, removal.created) for name, removal in pending]

    def corrections(self, store: Store, now: float) -> list[Correction]:
        """Return the corrections that are due, and end the doubts that need none. Call this only in contact."""
        self.expire(now)
        due = self.removals()
        for name, entry in self.lost_holds.items():
            stored = entries.read(store, self.agent, name)
            created = stored.created if stored else 0
            due.append(Correction("hold", name, self._history, created, entry, is_inherited=True))
        node_checks = self._node_checks(store, now)
        candidates = [(name, item) for name, item in self.items.items() if item.results or name in self._doubts]
        for name, item in candidates:
            is_in_doubt = name in self._doubts
            may_owe_report = any(result.source in ("pending", "replayed") for result in item.results.values())
            if not (is_in_doubt or may_owe_report):
                continue
            stored = entries.read(store, self.agent, name)
            if stored is None or item.is_inherited:
                due += self._restoration(name, item, stored, now)
            elif reports := self._reports(name, item, now):
                due.append(Correction("report", name, self._history, stored.created, Entry(checks=reports)))
            elif is_in_doubt and not self._may_still_fail(name, item.entry, now):
                self._settle(name, item, node_checks, now)
        return sorted(due, key=lambda correction: _ORDER.index(correction.action))

    def still_wants(self, correction: Correction, now: float) -> bool:
        """Return false if a client has changed an entry since its correction was decided."""
        name = correction.name
        item = self.items.get(name)
        if correction.action == "remove":
            return self.is_withdrawn(name)
        if correction.action == "hold":
            return name in self.lost_holds
        if item is None or (correction.action == "restore" and item.is_inherited != correction.is_inherited):
            return False
        if not correction.created and self._is_stopped_container(name):
            return False
        reported = (check for check in correction.entry.checks if check.kind == "ttl" and check.id in item.results)
        return all(check.status == self._result(item, check.id, now).status for check in reported)

    def _restoration(self, name: Name, item: Item, stored: Entry | None, now: float) -> Iterator[Correction]:
        """Yield the correction for an entry that the registry lacks, or has only in an older version.

        If its client shows no sign of life in time, remove the entry from the record instead.
        """
        entry = item.entry
        contact_s = now if self._contact_s is None else self._contact_s
        if entry.is_from_file:  # the files restore it, if they still define it
            is_alive = False
            wait_until_s = contact_s + SETTLE_S
        else:
            is_alive = stored is not None or self._is_alive(name, entry, now)
            wait_until_s = max(contact_s + IN_FLIGHT_S, self._resumed_s + entry.ttl_ms / 1000)
        if is_alive:
            entry = replace(entry, checks=self._checks(item, now))
            yield Correction("restore", name, self._history, stored.created if stored else 0, entry, item.is_inherited)
        elif now >= wait_until_s:
            self._remove(name, pending=False)

    def _is_alive(self, name: Name, entry: Entry, now: float) -> bool:
        """Return false if only a client's heartbeats keep an entry alive, and none has come within the TTL."""
        if not entry.is_renewed_by_client:
            return True
        if self._is_stopped_container(name):
            return False
        return name in self._doubts and now - self._doubts[name].renewed_s < entry.ttl_ms / 1000

    def _may_still_fail(self, name: Name, entry: Entry, now: float) -> bool:
        """Return whether the registry may still take out an entry because of the time without contact.

        Its lease may expire for the heartbeats that failed, and a node that took over its checks may report late.
        """
        if self._contact_s is None:
            return False
        clear_s = self._contact_s + IN_FLIGHT_S
        if not entry.is_renewed_by_client:
            return NATIVE in self.items[name].results and now < clear_s
        doubt = self._doubts[name]
        if doubt.is_presumed:  # its client may have moved to another agent meanwhile
            return now < self._contact_s + REPORT_S
        if doubt.distrusted_s is not None:  # its removal may still be under way
            clear_s = max(clear_s, doubt.distrusted_s)
        return doubt.renewed_s < clear_s and now < clear_s + entry.ttl_ms / 1000

    def _reports(self, name: Name, item: Item, now: float) -> tuple[CheckRecord, ...]:
        """Return the TTL checks whose result the registry lacks."""
        due = []
        for stored, own in zip(item.entry.checks, self._checks(item, now), strict=True):
            if own.kind != "ttl" or own.id not in item.results:
                continue
            source = item.results[own.id].source
            if source == "pending":
                is_due = True
            elif own.status == "critical":  # the registry has started the TTL of a replayed report too late
                is_due = source == "replayed" and stored.status != "critical"
            else:  # the registry waits for a new result, which the host has
                is_due = stored.output == UNPROVEN and name in self._doubts
            if is_due:
                due.append(own)
        return tuple(due)

    def _settle(self, name: Name, item: Item, node_checks: list[CheckRecord], now: float) -> None:
        """End the doubt about an entry once the store agrees with its checks, or has had enough time to."""
        stored = {id: result for id, (result, _) in _stored_results(item.entry, self.agent).items()}
        differing = [id for id, result in stored.items() if result.status != self._result(item, id, now).status]
        stored_s = self._doubts[name].stored_s
        is_overdue = self._contact_s is not None and now - max(self._contact_s, stored_s) >= SETTLE_S
        for id in differing:
            if is_overdue or _ttl_s(item.entry, id):  # no report is due, so a TTL check takes the stored result
                item.results[id] = replace(stored[id], at_s=now)

        own = self._own_instance(item, node_checks, now)
        record = item.entry.instance
        probes_agree = all(_ttl_s(item.entry, id) for id in differing)
        status_agrees = own is None or record is None or own.spec.status == record.spec.status
        if is_overdue or (probes_agree and status_agrees):
            doubt = self._doubts.pop(name)
            if doubt.distrusted_s is not None:  # distrusted containers are saved
                self.version += 1

    def corrected(self, store: Store, correction: Correction, outcome: Outcome | None, sent_s: float) -> None:
        """Take note of the outcome of a correction, which ``store`` shows. ``None`` means that it was refused."""
        needs_retry = outcome in ("changed", "full")
        if not needs_retry and correction.history == self._history:
            self._conclude(store, correction, outcome, sent_s)
        if self.in_contact:
            self._compare(store, correction.name, sent_s)

    def _conclude(self, store: Store, correction: Correction, outcome: Outcome | None, sent_s: float) -> None:
        """Update the record after a correction that needs no retry, because it was applied, overruled or refused."""
        name = correction.name
        item = self.items.get(name)
        if correction.action == "hold":
            self.lost_holds.pop(name, None)
            self.version += 1
        elif correction.action == "remove":
            if (removal := self._removed.get(name)) is not None:
                self._set_removal(name, replace(removal, pending=False) if outcome else None)
        elif item is not None and outcome == "gone":
            self._remove(name, pending=False, is_undoable=True)
        elif outcome is None:
            self._forget(name)
        elif item is not None:
            is_restoration = correction.action == "restore"
            replaces_stored = is_restoration and correction.created != 0
            if not replaces_stored:  # a replaced entry keeps its stored results
                self._note_delivered(item, correction.entry.checks, sent_s)
            stored = entries.read(store, self.agent, name) if is_restoration else None
            if stored is not None:
                self._mirror(name, stored, sent_s)
                if name in self._doubts:
                    self._doubts[name].stored_s = sent_s
            self.version += 1

    def _note_delivered(self, item: Item, checks: tuple[CheckRecord, ...], sent_s: float) -> None:
        """Note that the registry has the results of these TTL checks, unless a client has since reported others."""
        for check in checks:
            if check.kind != "ttl" or check.id not in item.results:
                continue
            result = item.results[check.id]
            # A report has the time at which its request began, so an earlier one may have been noted since.
            if result.at_s <= sent_s and self._result(item, check.id, sent_s).status == check.status:
                source: Literal["host", "replayed"] = "host" if check.status == "critical" else "replayed"
                item.results[check.id] = Result(check.status, check.output, source, result.at_s)

    def request_probes(self, prove: Callable[[Key], bool]) -> None:
        """Request a new probe of each check in doubt that has no result yet, or whose stored result differs.

        ``prove`` starts the probe, and returns whether this agent runs the check.
        """
        for name, doubt in self._doubts.items():
            item = self.items[name]
            keys = {check.id: consul_key(consul_records.key_of(check)) for check in item.entry.checks}
            for id, (stored, revision) in _stored_results(item.entry, self.agent).items():
                own = item.results[id]
                is_due = own.output == UNPROVEN or (self.in_contact and own.status != stored.status)
                was_requested = doubt.proved.get(id) == revision
                if not is_due or was_requested or _ttl_s(item.entry, id):
                    continue
                key = keys.get(id, item.entry.location)
                if key is not None and prove(key):
                    doubt.proved[id] = revision

    # The host's view

    def own_entries(self, store: Store, now: float) -> dict[Location, Entry | None]:
        """Return the :meth:`overrides` as whole entries, whose checks have the host's results."""
        found: dict[Location, Entry | None] = {}
        for location, instance in self.overrides(store, now).items():
            if instance is None:
                found[location] = None
            elif (name := self._index.get(location)) is None:  # an entry that is gone had taken over the location
                found[location] = Entry(instance)
            else:
                item = self.items[name]
                found[location] = replace(item.entry, instance=instance, checks=self._checks(item, now))
        return found

    def own_node_checks(self, store: Store, now: float) -> list[CheckRecord]:
        """Return the checks of the agent's node as the host sees them. It knows that its agent is alive."""
        checks = self._node_checks(store, now)
        if consul_records.has_failed(entries.checks_of(store, "", self.agent)):
            checks.append(consul_records.liveness_check(self.agent, alive=True))
        return checks

    def overrides(self, store: Store, now: float) -> dict[Location, InstanceRecord | None]:
        """Return the instances that the host's DNS serves instead of the store's. ``None`` hides an instance."""
        found: dict[Location, InstanceRecord | None] = {}
        is_unscanned = store.history != self._history  # a restore may have brought removed entries back
        is_ahead = self.is_ahead_of(store)
        for name, removal in self._removed.items():
            is_stored = removal.pending or ((is_unscanned or is_ahead) and self._has_remnant(store, name, removal))
            if removal.location and is_stored:
                found[removal.location] = None

        node_checks = self._node_checks(store, now) if self._doubts else []
        for name, doubt in self._doubts.items():
            item = self.items[name]
            own = self._own_instance(item, node_checks, now)
            if own is not None:
                location = entries.location_of(own.spec)
                if doubt.distrusted_s is not None:
                    found[location] = None
                elif self._is_served(name, now) or (is_ahead and store.instance(*location)):
                    found[location] = own
        return found

    def _is_served(self, name: Name, now: float) -> bool:
        """Return whether the host serves an entry in doubt even if the store lacks it."""
        return self._is_alive(name, self.items[name].entry, now) and not self._doubts[name].is_late

    def _has_remnant(self, store: Store, name: Name, removal: Removal) -> bool:
        stored = entries.read(store, self.agent, name)
        if stored is None or stored.location != removal.location:
            return False
        return stored.belongs_to(self.agent) and _is_remnant(removal, stored, store)

    def _node_checks(self, store: Store, now: float) -> list[CheckRecord]:
        """Return the checks of the agent's node with the host's results, and without its liveness."""
        checks = {check.id: check for check in entries.checks_of(store, "", self.agent) if check.kind != LIVENESS}
        for name in self._doubts:
            if name.kind == "check":
                checks |= {check.id: check for check in self._checks(self.items[name], now)}
        return list(checks.values())

    def _own_instance(self, item: Item, node_checks: list[CheckRecord], now: float) -> InstanceRecord | None:
        """Return the instance of an entry with the state that the host's results give it."""
        record = item.entry.instance
        service = item.entry.service
        if record is None or (service is None and NATIVE not in item.results):
            return record
        spec = holds.own(record.spec)
        if service is None:
            status, warning = health.state([item.results[NATIVE].status], hold=health.hold_of(spec.status))
        else:
            checks = [*self._checks(item, now), *(node_checks if service.local else ())]
            status, warning = consul_records.state_of(checks, draining=spec.status == "draining")
            spec = replace(spec, weight=service.warning if warning else service.passing)
        spec = replace(spec, status=status, warning=warning)
        return replace(record, spec=holds.with_holds_of(spec, record.spec))


def _joined(store: Store, agent: str) -> int:
    """Return the revision at which an agent was added to the registry, or 0 if the registry does not have it."""
    check = store.key(consul_names.key(consul_names.CHECKS, "", agent, agents.LIVENESS_CHECK))
    return 0 if check is None else check.create_revision


def _require_new_results(item: Item, now: float) -> None:
    """Count the checks of an entry as critical until they pass again."""
    unproven = Result("critical", UNPROVEN, "host", now)
    item.results |= {id: unproven for id, result in item.results.items() if result.status != "critical"}


def _index_keys(entry: Entry) -> list[Location | str | int]:
    keys: list[Location | str | int] = [check.id for check in entry.checks]
    if entry.instance is not None:
        keys.append(entries.location_of(entry.instance.spec))
        if entry.instance.lease:
            keys.append(entry.instance.lease)
    return keys


def _ttl_s(entry: Entry, id: str) -> float:
    """Return the TTL of a check, or 0 if it is an active one."""
    for check in entry.checks:
        if check.id == id and check.kind == "ttl":
            return check.ttl_ms / 1000
    return 0.0


def _stored_results(entry: Entry, agent: str) -> dict[str, tuple[Result, int]]:
    """Return the stored results of the checks that the host maintains, with their revisions."""
    record = entry.instance
    if record is not None and entry.service is None and record.spec.checks is not None:
        status = "not_ready" if holds.own(record.spec).status == "not_ready" else "ready"
        return {NATIVE: (Result(health.as_check(status, record.spec.warning)), record.mod_revision)}
    if not entry.checks:
        return {}
    own = (check for check in entry.checks if consul_records.is_maintained_by(check, agent))
    return {check.id: (Result(check.status, check.output), check.modify) for check in own}


def _owes_failure(item: Item | None, removal: Removal | None) -> bool:
    """Return whether the agent has accepted a deregistration or a failure report that the registry lacks."""
    if item is None:
        return removal is not None and removal.pending
    return any(result.source == "pending" and result.status == "critical" for result in item.results.values())


def _failed_elsewhere(known: Entry, stored: Entry, id: str) -> bool:
    """Return whether a client has reported a failed check through another agent.

    That report may be later than the one that this agent has, so the failure wins.
    """
    if stored.service is None or stored.service.local or not _ttl_s(stored, id):
        return False
    before = {check.modify for check in known.checks if check.id == id}
    return any(
        check.id == id and check.status == "critical" and check.output != EXPIRED and check.modify not in before
        for check in stored.checks
    )


def _is_remnant(removal: Removal, stored: Entry, store: Store) -> bool:
    """Return whether a stored entry is the one that the host has removed, and not a later one of the same name."""
    if removal.history == store.history:
        return stored.created <= removal.created
    return stored.created <= store.base  # it came back with a backup


def _supersedes(entry: Entry, stored: Entry, store: Store) -> bool:
    """Return whether a recorded entry is a newer version of one that came back with a backup."""
    record = stored.instance
    if stored.created > store.base or entry.is_from_file:
        return False
    if record is not None and record.lease and not store.is_restored_lease(record.lease):
        return False  # a client has registered it since
    return _definition(entry) != _definition(stored)


def _definition(entry: Entry) -> object:
    """Return an entry without its revisions and the results of its checks."""
    checks = [
        replace(check, status="critical", output="", lease=0, restarts=0, create=1, modify=1) for check in entry.checks
    ]
    if entry.instance is None:
        return checks
    spec = entry.instance.spec
    if entry.service is not None:
        return entry.service, spec.addresses, spec.ports, spec.status == "draining", holds.withholding(spec), checks
    status = (health.hold_of(spec.status) or "ready") if spec.checks else spec.status
    return (
        replace(spec, status=status, warning=False, declared=None),
        holds.withholding(spec),
        entry.instance.lease,
        entry.ttl_ms,
    )
