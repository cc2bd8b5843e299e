"""Remember what the clients on an agent's host have registered, with one row (:mod:`.row`) for each entry. No I/O.

For example, a client registers ``web`` once, and an operator later restores a backup from before that. The registry has
now lost ``web``, and the client will not register it again. The record still has it, so the agent restores it.

The agent is *in contact* while its store (its copy of the registry) is current and shows the agent alive. The record
then copies the host's entries from the store. When contact is lost, every row falls into doubt, and the host's callers
get what the rows say. Once contact returns, the agent sends corrections until the registry agrees.

A *history* is the registry's sequence of revisions. A restore starts a new one, in which the entries from the backup
have revisions up to ``store.base``. See ``docs/decisions/043-host-record.md``.
"""

import math
from collections.abc import Callable, Container, Iterator, Sequence
from typing import Final, Literal

import msgspec
from msgspec.structs import replace

from discovery.base import limits
from discovery.base.model import Change, ChangeSet, InstanceRecord
from discovery.base.reserved_keys import agents, catalog_names, catalog_records, core_keys
from discovery.base.reserved_keys.catalog_records import LIVENESS, CheckRecord
from discovery.base.traffic.health import CheckStatus
from discovery.cluster.store import Store
from discovery.host.agent import entries, results, transitions
from discovery.host.agent.entries import Location, Name
from discovery.host.agent.permission import Proof
from discovery.host.agent.results import NATIVE
from discovery.host.agent.row import FOREVER, NEVER, Row, Situation
from discovery.host.checks.subjects import Key, consul_key

ABSENCE_S: Final = agents.TTL_MS / 1000 - agents.HEARTBEAT_S
"""After a longer pause or stop, the agent's lease may have expired, so its earlier check results no longer count."""
REFILL_S: Final = 10.0
"""The shortest time between two searches for the entries that a full record has left out. Each reads all instances."""


class Contents(msgspec.Struct):
    """The part of the record that is saved on disk. It is a stored format.

    Args:
        history, revision: the last state of the store that the record has copied.
        joined: the revision at which the agent was added to that history. A removal and a return change it.
    """

    history: str = ""
    revision: int = 0
    joined: int = 0
    rows: list[Row] = msgspec.field(default_factory=list, name="slots")


class HostRecord:
    """The rows of one agent's host. Change them only with :meth:`put`.

    Args:
        id, boot: as in :class:`discovery.base.reserved_keys.agents.AgentInfo`.
        or_default: as in :class:`.row.Situation`.

    Attributes:
        unsettled: the rows for which the host has something to show or to send. No task visits the others.
        unproven: the rows whose entries the agent could not restore, because they have no proof.
        changed: the rows of which the host's callers may now see something else. The reader clears it.
        version: grows with every change of :meth:`contents`, so that the caller knows when to save.
        history, revision: as in :class:`Contents`.
        is_full: an entry was left out because of ``limits.HOST_ENTRIES_MAX``, and :meth:`refill` has not copied it yet.
    """

    def __init__(self, agent: str, id: str, boot: str, or_default: Callable[[Proof], Proof]) -> None:
        self.agent: Final = agent
        self.id: Final = id
        self.boot: Final = boot
        self.rows: Final[dict[Name, Row]] = {}
        self.unsettled: Final[dict[Name, Row]] = {}
        self.unproven: Final[dict[Name, Row]] = {}
        self.changed: Final[dict[Name, Row]] = {}
        self.version = 0
        self.history = ""
        self.revision = 0
        self.is_full = False
        self._joined = 0
        self._or_default: Final = or_default
        self._vacant: Final[dict[Name, Row]] = {}  # oldest first
        self._awaited_s: Final[dict[Name, float]] = {}  # when the registry acknowledged each awaited entry
        self._index: Final[dict[Location | str | int, Name]] = {}  # by location, check ID and lease
        self._own_keys: Final = (core_keys.key(core_keys.NODES, agent), agents.liveness_key(agent))
        self._needs_scan = True  # the store may have entries of this host that no revision has shown
        self._refilled_s = NEVER
        self._is_following = True  # false while the agent's name may be another host's
        self._lost_s = NEVER  # when contact was last lost while the agent was running
        # These four are as in `Situation`.
        self._contact_s = FOREVER
        self._resumed_s = NEVER
        self._was_absent = False
        self._distrust: Literal["", "long stop", "reboot"] = ""

    def load(self, saved: Contents, store: Store, now: float, absent_s: float, *, is_upgrade: bool = False) -> None:
        """Continue from the disk. ``absent_s`` is how long ago the previous process stopped; infinite after a reboot.

        An engine gives a stopped container's address to the next one. After a reboot or a long stop, every container
        is therefore distrusted. After a short stop, that would fail calls. After any stop without a reboot, the host's
        DNS waits for the tracker.
        """
        self.history = saved.history
        self.revision = saved.revision
        self._joined = saved.joined
        self._resumed_s = now
        if absent_s > ABSENCE_S:
            self._distrust = "reboot" if absent_s == math.inf else "long stop"
        situation = self.situation(store, now)
        for row in saved.rows:
            self.put(transitions.restarted(row, situation, is_upgrade=is_upgrade))
            self._awaited_s[row.name] = now
        self.resume(store, now, absent_s)

    def contents(self) -> Contents:
        """Return what to save."""
        return Contents(self.history, self.revision, self._joined, list(self.rows.values()))

    def situation(self, store: Store, now: float) -> Situation:
        """Return the circumstances in which the rows are changed and read."""
        return Situation(
            store, self.agent, self._or_default, now, self._contact_s, self._resumed_s, self._was_absent, self._distrust
        )

    # Rows

    def row(self, name: Name) -> Row:
        """Return the row of an entry, which is empty if the record does not know it."""
        return self.rows.get(name) or Row(name)

    @property
    def has_room(self) -> bool:
        """Whether it can take another entry."""
        return len(self.rows) - len(self._vacant) < limits.HOST_ENTRIES_MAX

    @property
    def expects_containers(self) -> bool:
        """Whether it has containers that may still be running. After a reboot, the engine starts after the daemon."""
        return self._distrust != "reboot" and any(row.is_container for row in self.rows.values())

    def put(self, row: Row) -> None:
        """Replace a row."""
        name = row.name
        old = self.row(name)
        row = transitions.tidied(row)
        has_changed = row.differs_from(old)
        if has_changed:
            self.version += 1
        if row.is_doubted != old.is_doubted or (has_changed and row.is_doubted):
            self.changed[name] = row
        if (row.copy, row.declared) != (old.copy, old.declared):
            self._reindex(old, row)

        self.rows[name] = row
        entry = row.entry
        _include(self.unsettled, row, not row.is_settled)
        _include(self.unproven, row, entry is not None and not row.entry_proof.is_usable and entry.needs_proof)
        is_vacant = row.is_vacant
        _include(self._vacant, row, is_vacant)
        if is_vacant and not (row.created or row.is_awaited):
            self._discard(row)
        elif len(self._vacant) > limits.HOST_ENTRIES_MAX:
            self._discard(next(iter(self._vacant.values())))

    def _discard(self, row: Row) -> None:
        del self.rows[row.name]
        del self._vacant[row.name]
        if self.unsettled.pop(row.name, None) is not None:
            self.changed[row.name] = row

    def _reindex(self, old: Row, new: Row) -> None:
        for key in _index_keys(old):
            if self._index.get(key) == old.name:
                del self._index[key]
        self._index.update(dict.fromkeys(_index_keys(new), new.name))

    # Contact

    @property
    def in_contact(self) -> bool:
        """Whether the store is current and shows this agent alive."""
        return self._contact_s != FOREVER

    def lose_contact(self, now: float) -> None:
        """Put every row in doubt."""
        if self.in_contact:
            self._contact_s = FOREVER
            self._lost_s = now
        for row in list(self.rows.values()):
            self.put(transitions.doubted(row, now))

    def resume(self, store: Store, now: float, absent_s: float) -> None:
        """Continue after the agent was paused or stopped."""
        self.lose_contact(now)
        self._resumed_s = now
        self._lost_s = NEVER
        if absent_s > ABSENCE_S:
            self._was_absent = True
            situation = self.situation(store, now)
            for row in list(self.rows.values()):
                self.put(transitions.absent(row, situation))

    def is_alive_in(self, store: Store) -> bool:
        """Return whether a store shows this agent alive.

        A live registration does not count if it is that of another host with this name, or from before a reboot.
        """
        node_key, liveness_key = self._own_keys
        node = catalog_records.node_named(self.agent, store.key(node_key))
        is_this_boot = node is not None and (node.record, node.boot) == (self.id, self.boot)
        return is_this_boot and store.key(liveness_key) is not None

    def regain_contact(self, store: Store, now: float) -> None:
        """Compare the record with a store that has just caught up, and shows this agent alive."""
        joined = _joined(store, self.agent)
        is_new_history = store.history != self.history
        self._contact_s = now
        situation = self.situation(store, now)
        for row in list(self.rows.values()):
            if is_new_history:
                row = transitions.restored(row, entries.read(store, self.agent, row.name), situation)
            elif joined != self._joined and row.name.kind == "check":  # a removed agent loses its node checks
                row = replace(row, history="")
            self.put(row)

        known = dict.fromkeys(self.rows)
        for name in known:
            self._compare(name, situation)
        if self._needs_scan or is_new_history or not self._is_following:
            self._copy_missing(known, situation)

        self.history = store.history
        self.revision = store.revision
        self._joined = joined
        self._is_following = True
        self._needs_scan = False
        self._was_absent = False
        self._distrust = ""
        self.version += 1

    # Following the store

    def is_ahead_of(self, store: Store) -> bool:
        """Return whether the record is newer than the store, as after a crash until the store has caught up."""
        return store.history == self.history and store.revision < self.revision

    def with_own_containers(self, store: Store) -> Store:
        """Return a read-only copy of an older store, in which this host's containers are as last committed."""
        changes = []
        ttls_ms = {}
        for row in self.rows.values():
            if row.location is None or not row.created:
                continue
            stored = entries.read(store, self.agent, row.name)
            if row.copy is not None and row.copy.is_container:
                changes.append(Change("put", "instance", *row.location, row.copy.instance))
                ttls_ms[row.copy.lease] = row.copy.ttl_ms
            elif row.copy is None and stored is not None and stored.is_container:
                changes.append(Change("delete", "instance", *row.location, None))
        return store.layered(changes, ttls_ms)

    def replaced(self, store: Store, now: float) -> None:
        """Put every row in doubt, because a snapshot or a restore has replaced the store."""
        self._needs_scan = True
        self.lose_contact(now)
        self.changed.update(self.rows)
        if store.history != self.history and now - self._lost_s < transitions.IN_FLIGHT_S:
            situation = self.situation(store, self._lost_s)
            for row in list(self.rows.values()):
                if not row.is_distrusted:  # its lease was alive when the restore came
                    self.put(transitions.renewed(row, 0, self._lost_s, situation) or row)

    def applied(self, store: Store, change_set: ChangeSet, now: float) -> None:
        """Copy the changes of one revision. After a restore, ignore them: :meth:`regain_contact` compares all."""
        if store.history != self.history or change_set.revision <= self.revision:
            return
        self.revision = change_set.revision
        reasons: dict[Name, str] = {}
        for change in change_set.changes:
            if change.name in self._own_keys:
                self._review_agent(store, now)
            for name in self._affected(store, change):
                if name not in reasons or (change.resource == "instance" and change.reason):
                    reasons[name] = change.reason if change.resource == "instance" else ""
        if reasons and self._is_following:
            situation = self.situation(store, now)
            for name, reason in reasons.items():
                self._compare(name, situation, reason)

    def refresh(self, name: Name, situation: Situation) -> None:
        """Compare a row with the store after a write that may have no revision, unless the store is behind."""
        store = situation.store
        if self._is_following and (store.history, store.revision) == (self.history, self.revision):
            self._compare(name, situation)

    def refill(self, situation: Situation) -> None:
        """Copy the entries that were left out, as far as the record has room again. Call this only in contact."""
        if self.is_full and self.has_room and situation.now - self._refilled_s >= REFILL_S:
            self._refilled_s = situation.now
            self.is_full = False
            self._copy_missing(self.rows, situation)

    def _copy_missing(self, known: Container[Name], situation: Situation) -> None:
        """Copy the host's other entries until the record is full. A host can have a hundred times as many."""
        for name in entries.candidates(situation.store, self.agent):
            if name in known or name in self.rows:
                continue
            if not self.has_room:
                self.is_full = True
                return
            self._compare(name, situation)

    def _review_agent(self, store: Store, now: float) -> None:
        """Lose contact if the store no longer shows this agent alive."""
        node_key, liveness_key = self._own_keys
        node = catalog_records.node_named(self.agent, store.key(node_key))
        if node is None or (node.record, _joined(store, self.agent)) != (self.id, self._joined):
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
            elif isinstance(record, InstanceRecord) and record.spec.agent == self.agent:
                yield entries.name_of(store, record.spec)
        elif change.name.startswith(catalog_names.CHECKS):
            label, instance, id = entries.check_subject(change.name)
            if (label, instance) == ("", self.agent):
                yield Name("check", id)
            elif known := index.get((catalog_names.NAMESPACE, label, instance)):
                yield known
        elif change.name.startswith(catalog_names.SERVICES):
            label, _, instance = change.name.removeprefix(catalog_names.SERVICES).partition("/")
            stored = store.instance(catalog_names.NAMESPACE, label, instance)
            if stored is not None and stored.spec.agent == self.agent:
                yield entries.name_of(store, stored.spec)
        if known := index.get(getattr(record, "lease", 0)):  # the lease may now be shared
            yield known

    def _compare(self, name: Name, situation: Situation, reason: str = "") -> None:
        if name not in self.rows and not self.has_room:
            self.is_full = True
            return
        old = self.row(name)
        row = transitions.followed(old, entries.read(situation.store, self.agent, name), reason, situation)
        if old.is_vacant and row.entry is not None and not self.has_room:
            self.is_full = True
            row = Row(name)
        if row != old:
            self.put(row)
        if row.is_doubted:  # what the host shows also depends on the stored entry
            self.changed[name] = row

    # What the host's clients and checks say

    def draft(self, store: Store, name: Name) -> Row:
        """Return the row on which a client's write builds while the registry is out of reach."""
        row = self.row(name)
        if row.is_owed:
            return row
        if not row.created:  # the store may have an entry that the record has left out, or that is not the host's
            row = replace(row, history=store.history)
            if (stored := entries.read(store, self.agent, name)) is not None:
                row = replace(row, copy=stored, created=stored.created, location=stored.location)
        return replace(row, revision=self.revision if self.is_ahead_of(store) else store.revision)

    def registered(self, name: Name, proof: Proof, sent_s: float, situation: Situation, *, is_stale: bool) -> None:
        """Note a registration that the registry has acknowledged. If ``is_stale``, the store may not show it yet."""
        before = self.row(name)
        self.put(transitions.registered(before, proof, sent_s, situation))
        self._awaited_s[name] = situation.now
        if not before.is_doubted:
            return  # `applied` does the rest
        self.refresh(name, situation)
        row = self.row(name)
        if not (is_stale and row.is_distrusted):  # the copy may still have the address from before a restart
            self.put(transitions.renewed(row, 0, math.inf, situation) or row)

    def stop_awaiting(self, current_s: float) -> None:
        """Note that the record has copied all writes from before ``current_s``."""
        for name, acknowledged_s in list(self._awaited_s.items()):
            if acknowledged_s <= current_s:
                del self._awaited_s[name]
                self.put(replace(self.row(name), is_awaited=False))

    def with_ttl_check(self, id: str) -> Row | None:
        """Return the row that has the TTL check with this ID, if there is one."""
        row = self._with_check(id, id)
        return row if row is not None and row.results[id].ttl_s else None

    def _with_check(self, key: Location | str, id: str) -> Row | None:
        row = self.rows[self._index[key]] if key in self._index else None
        return row if row is not None and id in row.results else None

    def probed(self, key: Key, status: CheckStatus, now: float, *, is_declared: bool) -> None:
        """Note the status of a check that the agent runs, after its success and failure thresholds were applied."""
        namespace, _, check_key = key
        if namespace:
            id = NATIVE
            row = self._with_check(key, id)
        else:
            _, _, id = entries.check_subject(check_key)
            row = self._with_check(id, id)
        if row is not None and is_declared == (row.declared is not None):  # both versions are probed
            self.put(transitions.with_result(row, id, status, "", "host", now))

    def request_probes(self, prove: Callable[[Key], bool]) -> None:
        """Ask for the probes that can end a doubt. ``prove`` starts one, and returns whether this agent runs it."""
        in_contact = self.in_contact
        for row in list(self.unsettled.values()):
            for id, result in row.results.items():
                if result.needs_probe(in_contact=in_contact) and not row.declared and prove(_check_key(row, id)):
                    row = replace(row, results=row.results | {id: replace(result, probed_revision=result.revision)})
                    self.put(row)

    def node_checks(self, store: Store) -> Sequence[CheckRecord]:
        """Return the checks of the agent's node as the host sees them. It knows that its agent is alive."""
        stored = entries.checks_of(store, "", self.agent)
        checks = {check.id: check for check in stored if check.kind != LIVENESS}
        for name, row in self.unsettled.items():
            if name.kind == "check" and row.entry is not None:
                [checks[name.id]] = results.checks_with(row.entry, row.results)
        if catalog_records.has_failed(stored):
            return [*checks.values(), catalog_records.liveness_check(self.agent, alive=True)]
        return list(checks.values())


def _include(table: dict[Name, Row], row: Row, is_included: bool) -> None:
    if is_included:
        table[row.name] = row
    else:
        table.pop(row.name, None)


def _joined(store: Store, agent: str) -> int:
    """Return the revision at which an agent was added to the registry, or 0 if the registry does not have it."""
    check = store.key(core_keys.key(catalog_names.CHECKS, "", agent, agents.LIVENESS_CHECK))
    return 0 if check is None else check.create_revision


def _index_keys(row: Row) -> list[Location | str | int]:
    keys: list[Location | str | int | None] = []
    for entry in filter(None, (row.copy, row.declared)):
        keys += [entry.location, entry.lease, *(check.id for check in entry.checks)]
    return list(filter(None, keys))


def _check_key(row: Row, id: str) -> Key:
    assert row.copy is not None
    for check in row.copy.checks:
        if check.id == id:
            return consul_key(catalog_records.key_of(check))
    assert row.location is not None
    return row.location
