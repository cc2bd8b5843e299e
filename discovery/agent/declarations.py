"""Remember what local clients have asked for while the cluster was out of reach, until it is delivered. No I/O.

For example, a container restarts with another address while its host is cut off. Its tracker deregisters it and
registers it again, and both requests fail. Together they make one *declaration*. The host's view (:mod:`.view`) shows
it at once, and the reconciler delivers it after the cut: first the removal, and then the new entry.

A declaration is a change that the registry has never had. A *doubt* (:mod:`.record`) is about an entry that it has had,
and may have lost. If an entry has both, the declaration replaces the recorded entry in the view and in the corrections.

:mod:`.commands` turns a request into a declaration. This module decides what the host shows of it, and how it ends.
"""

from __future__ import annotations

from collections.abc import Iterable, Iterator, Sequence
from typing import Final

import msgspec
from msgspec.structs import replace

from discovery.agent import entries
from discovery.agent.entries import Correction, Entry, Location, Name
from discovery.checks.results import ConsulCheck
from discovery.checks.subjects import Declared, Key, consul_key
from discovery.command import Deregister
from discovery.consul import check_definition
from discovery.model import Instance, InstanceRecord
from discovery.reserved_keys import consul_records
from discovery.reserved_keys.consul_records import EXPIRED, CheckRecord
from discovery.store import Store
from discovery.traffic import health, holds
from discovery.traffic.health import CheckStatus

SILENCE_S_MIN: Final = 15.0
"""A client's attempts can be this far apart whatever its TTL, because each waits for the cluster."""
CLIENT_FIRST_S: Final = 7.0
"""How long after contact returns a conditional request is left to its client, whose retry a delivery could fail."""


class Declaration(msgspec.Struct, frozen=True):
    """The net effect of the undelivered requests for one entry. It is a stored format.

    Args:
        history, revision: the state of the store when they were made.
        base: the entry that the registry had then.
        removal: the deregistration of ``base``, if that is a native instance, or a service that the cluster may reap.
        entry: what the registry should have in the end.
        follows_removal: a local client has deregistered ``base``.
        removed_at: a revision just after the host's own removal of ``base``, which must not count against ``entry``.
            It is ``None`` until the host sends that removal, and 0 until the store shows it.
        is_new_process, may_follow_removal: as in :class:`.entries.Correction`.
        is_status: ``entry`` is ``base`` with another status.
        is_conditional: the client needs the cluster's own response, so it repeats the request.
        token: identifies the client's token, as the start of a voucher does. Empty if it is none of the cluster's.
        sent_s: when the last request began.
        alive_s: when the client last repeated its request or sent a heartbeat.
        is_silent: the client has abandoned the entry since then. Unlike the times, this outlasts a restart.
        lapses_s: when a status that is left to its client stops counting, even if another outage has begun.
        reported_s: by check ID, when the client last reported a result.
    """

    history: str
    revision: int
    base: Entry | None = None
    removal: Deregister | None = None
    entry: Entry | None = None
    follows_removal: bool = False
    removed_at: int | None = None
    is_new_process: bool = False
    may_follow_removal: bool = False
    is_status: bool = False
    is_conditional: bool = False
    token: str = ""
    sent_s: float = 0.0
    alive_s: float = 0.0
    is_silent: bool = False
    lapses_s: float | None = None
    reported_s: dict[str, float] = {}

    @property
    def is_left_to_client(self) -> bool:
        """Whether it is a status that must not replace a stored one.

        Its client may since have given another agent the stored status again, which no revision would show.
        """
        return self.is_status and self.is_conditional

    @property
    def is_from_file(self) -> bool:
        """Whether it only shows a service file, from which the reconciler registers the service."""
        return self.entry is not None and self.entry.is_from_file

    @property
    def lasting_fields(self) -> object:
        """The fields whose change must be shown and saved: all but the times."""
        return replace(self, sent_s=0.0, alive_s=0.0, lapses_s=None, reported_s={})

    def is_abandoned(self, now: float) -> bool:
        """Return whether the entry needs heartbeats, and its client has fallen silent."""
        if self.entry is None or not self.entry.is_renewed_by_client:
            return False
        return self.is_silent or now - self.alive_s > max(self.entry.ttl_ms / 1000, SILENCE_S_MIN)

    def is_overtaken(self, store: Store, stored: Entry | None) -> bool:
        """Return whether the cluster has since committed another registration of this name, or restored a backup."""
        if store.history != self.history:
            return bool(store.history)
        if stored is None or store.revision < self.revision:
            return False
        if self.base is None or _registration(stored) != _registration(self.base):
            return True
        if self.is_status and _has_changed_back(self.base, stored):
            return True
        # A process that has stopped stays stopped, even if its last report arrives late.
        return self.removal is None and _reported(stored) != _reported(self.base)

    def checks(self, now: float) -> tuple[CheckRecord, ...]:
        """Return the checks of the entry. One whose TTL has run out is critical."""
        assert self.entry is not None
        checks = []
        for check in self.entry.checks:
            silent_s = now - self.reported_s.get(check.id, self.sent_s)
            has_expired = check.kind == "ttl" and silent_s > check.ttl_ms / 1000
            checks.append(replace(check, status="critical", output=EXPIRED) if has_expired else check)
        return tuple(checks)


class Declarations:
    """The undelivered declarations of one agent's host.

    Attributes:
        version: grows with every change that must be saved.
    """

    def __init__(self, agent: str) -> None:
        self._agent: Final = agent
        self.items: Final[dict[Name, Declaration]] = {}
        self.version = 0
        self._probes: dict[Name, tuple[Entry, Declared]] = {}  # parsing all checks for each change would be slow

    def load(
        self, saved: Iterable[tuple[Name, Declaration]], now: float, *, was_absent: bool, is_upgrade: bool = False
    ) -> None:
        """Continue after a restart. An entry is left to its client if it may have stopped or moved meanwhile.

        A live upgrade keeps the containers: DNS has served them throughout, and the new tracker removes exited ones.
        """
        for name, declaration in saved:
            if declaration.is_from_file:  # the file may have changed
                continue
            entry = declaration.entry
            may_have_moved = entry is not None and entry.is_container and not is_upgrade
            if was_absent or may_have_moved or declaration.is_left_to_client:
                entry = None
            self.put(name, replace(declaration, entry=entry, sent_s=now, alive_s=now, reported_s={}))

    def put(self, name: Name, declaration: Declaration) -> None:
        """Replace a declaration. One that asks for nothing ends."""
        old = self.items.get(name)
        if declaration.entry is None and declaration.removal is None:
            self.end(name)
            return
        self.items[name] = declaration
        if old is None or old.lasting_fields != declaration.lasting_fields:
            self.version += 1

    def end(self, name: Name) -> None:
        """Forget a declaration, if there is one."""
        if self.items.pop(name, None) is not None:
            self.version += 1

    def end_removal(self, name: Name) -> None:
        """Forget the removal in a declaration, and keep the entry that follows it."""
        if name in self.items:
            self.put(name, replace(self.items[name], removal=None))

    def note_own_removal(self, name: Name, revision: int = 0) -> None:
        """Note that it is the host that removes the base of a declaration. See :attr:`Declaration.removed_at`."""
        if name in self.items:
            self.put(name, replace(self.items[name], removed_at=revision))

    def end_entry(self, name: Name) -> None:
        """Forget the entry in a declaration, and keep the removal that precedes it."""
        if name in self.items:
            self.put(name, replace(self.items[name], entry=None))

    # What the host's clients and checks say

    def renewing(self, name: Name, lease: int, sent_s: float) -> None:
        """Note a heartbeat. If it names the lease of a removed instance, that instance runs after all."""
        declaration = self.items.get(name)
        if declaration is None or sent_s <= declaration.sent_s:
            return
        if declaration.entry is not None:
            if lease in (0, declaration.entry.lease):
                self.put(name, replace(declaration, alive_s=max(sent_s, declaration.alive_s), is_silent=False))
        elif lease and declaration.base is not None and lease == declaration.base.lease:
            self.end(name)

    def find_check(self, id: str) -> tuple[Name, CheckRecord] | None:
        """Return the declared check with this ID, and the name of its entry."""
        for name, declaration in self.items.items():
            if declaration.entry is None:
                continue
            for check in declaration.entry.checks:
                if check.id == id:
                    return name, check
        return None

    def report(self, name: Name, id: str, status: CheckStatus, output: str, now: float) -> None:
        """Note the result of a declared check."""
        declaration = self.items[name]
        assert declaration.entry is not None
        checks = tuple(
            replace(check, status=status, output=output) if check.id == id and check.status != status else check
            for check in declaration.entry.checks
        )
        entry = replace(declaration.entry, checks=checks)
        self.put(name, replace(declaration, entry=entry, reported_s=declaration.reported_s | {id: now}))

    def active_checks(self) -> Declared:
        """Return what the agent must probe for the declared entries."""
        found: dict[Key, InstanceRecord | ConsulCheck] = {}
        known = self._probes
        self._probes = {}
        for name, declaration in self.items.items():
            if (entry := declaration.entry) is None:
                continue
            parsed, probes = known.get(name, (None, {}))
            if parsed is not entry:
                probes = _active_checks(entry)
            self._probes[name] = (entry, probes)
            found.update(probes)
        return found

    def probed(self, key: Key, result: CheckStatus, now: float) -> None:
        """Note a result for one of the :meth:`active_checks`."""
        namespace, _, check_key = key
        if namespace:
            self._probed_instance(Name.of_instance(*key), result)
            return
        _, _, id = entries.check_subject(check_key)
        if (found := self.find_check(id)) is not None:
            name, check = found
            self.report(name, check.id, result, "", now)

    def _probed_instance(self, name: Name, result: CheckStatus) -> None:
        declaration = self.items.get(name)
        if declaration is None or declaration.entry is None or declaration.entry.instance is None:
            return
        record = declaration.entry.instance
        status, warning = health.state([result], hold=health.hold_of(record.spec.status))
        record = replace(record, spec=replace(record.spec, status=status, warning=warning))
        self.put(name, replace(declaration, entry=replace(declaration.entry, instance=record)))

    # Decisions

    def note_expiries(self, now: float) -> None:
        """Record what has run out, because a restart starts all timers again."""
        for name, declaration in list(self.items.items()):
            if declaration.entry is None:
                continue
            checks = declaration.checks(now)
            is_silent = declaration.is_abandoned(now)
            if checks != declaration.entry.checks or is_silent != declaration.is_silent:
                entry = replace(declaration.entry, checks=checks)
                self.put(name, replace(declaration, entry=entry, is_silent=is_silent))

    def drop_lapsed(self, now: float, *, was_absent: bool = False) -> None:
        """End the statuses that their clients have had time to give to another agent."""
        for name, declaration in list(self.items.items()):
            has_lapsed = declaration.lapses_s is not None and now >= declaration.lapses_s
            if declaration.is_left_to_client and (was_absent or has_lapsed):
                self.end(name)

    def drop_overtaken(self, store: Store) -> None:
        """End the declarations that a later committed write has replaced."""
        for name, declaration in list(self.items.items()):
            if declaration.is_overtaken(store, entries.read(store, self._agent, name)):
                self.end(name)

    def own_entries(self, store: Store, node_checks: Sequence[CheckRecord], now: float) -> dict[Location, Entry | None]:
        """Return the entries that the host shows instead of the store's. ``None`` hides an instance."""
        found: dict[Location, Entry | None] = {}
        for declaration in self.items.values():
            base = declaration.base
            entry = declaration.entry
            if base is not None and base.location is not None:
                found.setdefault(base.location, None)
            # The heartbeats of a registered instance may go to another agent.
            is_shown = declaration.is_status or not declaration.is_abandoned(now)
            if entry is not None and entry.location is not None and is_shown:
                checked = replace(entry, checks=declaration.checks(now))
                is_restart = declaration.follows_removal and declaration.is_new_process
                found[entry.location] = _served(store, checked, node_checks, is_restart=is_restart)
        # Another host's Consul service may have got the same instance ID meanwhile.
        return {location: entry for location, entry in found.items() if not self._is_foreign(store, location)}

    def _is_foreign(self, store: Store, location: Location) -> bool:
        stored = store.instance(*location)
        return stored is not None and self._agent not in (stored.spec.host, stored.spec.node)

    def corrections(self, store: Store, now: float, contact_s: float) -> Iterator[Correction]:
        """Yield the next step of each delivery. The store must have been current since ``contact_s``."""
        for name, declaration in list(self.items.items()):
            if declaration.is_abandoned(now):
                self.end_entry(name)
        for name, declaration in list(self.items.items()):
            if declaration.is_from_file:
                continue
            if (step := self._next_step(name, store, now, contact_s)) is not None:
                yield step

    def _next_step(self, name: Name, store: Store, now: float, contact_s: float) -> Correction | None:
        """Return the removal in a declaration, or else its entry; ``None`` while the client has its turn."""
        stored = entries.read(store, self._agent, name)
        if stored is None and self.items[name].removed_at == 0:
            self.note_own_removal(name, store.revision)
        declaration = self.items[name]
        revision = stored.instance.mod_revision if stored and stored.instance else 0
        created = stored.created if stored else 0
        step = Correction("remove", name, store.history, created, declared_on=revision)

        # Removing a missing instance would hide from the cluster whether an operator has deregistered it.
        removal = declaration.removal
        if removal is not None and (stored is not None or declaration.entry is None):
            was_reaped = name.kind == "service" and stored is None
            return replace(step, removal=removal) if removal.holder or was_reaped else step

        if declaration.is_left_to_client and stored is not None:
            if declaration.lapses_s is None:
                self.put(name, replace(declaration, lapses_s=max(contact_s, declaration.sent_s) + CLIENT_FIRST_S))
            return None
        client_will_retry = declaration.is_conditional and not declaration.is_status
        if client_will_retry and now - contact_s < CLIENT_FIRST_S:
            return None

        if stored is None:
            is_unconfirmed = declaration.may_follow_removal and declaration.removed_at is None
            step = replace(step, is_new_process=declaration.is_new_process, may_follow_removal=is_unconfirmed)
        return replace(step, action="restore", entry=_to_deliver(declaration, now))


def for_earlier_nodes(delivery: Correction) -> Correction | None:
    """Return a delivery as a plain correction, for feature levels below 14, or ``None`` if it needs none."""
    if delivery.action == "remove" and not delivery.created:
        return None
    entry = delivery.entry
    if entry.instance is not None and entry.instance.spec.status != "ready":  # they would turn a drain into ready
        spec = replace(entry.instance.spec, status="not_ready", status_is_reported=False)
        entry = replace(entry, instance=replace(entry.instance, spec=spec))
    return Correction(delivery.action, delivery.name, delivery.history, delivery.created, entry)


def has_same_checks(one: Instance, other: Instance) -> bool:
    """Return whether two native instances have checks, and those probe the same targets in the same way."""
    if one.checks is None or other.checks is None:
        return False
    return (one.checks.items, one.addresses, one.ports) == (other.checks.items, other.addresses, other.ports)


def shared_results(declared: Entry, stored: Entry) -> Iterator[tuple[Key, CheckStatus]]:
    """Yield the results of a declared entry's active checks, as far as a stored entry has the same checks."""
    assert declared.instance is not None
    assert stored.instance is not None
    spec = declared.instance.spec
    if has_same_checks(spec, stored.instance.spec) and not health.hold_of(spec.status):
        yield entries.location_of(spec), health.as_check(spec.status, spec.warning)
    definitions = {check.id: check.definition for check in stored.checks}
    for check in declared.checks:
        if check.agent and check.definition == definitions.get(check.id):
            yield consul_key(consul_records.key_of(check)), check.status


def _active_checks(entry: Entry) -> Declared:
    if entry.instance is not None and entry.instance.spec.checks is not None:
        return {entries.location_of(entry.instance.spec): entry.instance}
    runnable = map(check_definition.runnable, entry.checks)
    return {consul_key(check.key): check for check in runnable if check is not None}


def _has_changed_back(base: Entry, stored: Entry) -> bool:
    """Return whether later writes have left an instance as it was."""
    assert base.instance is not None
    assert stored.instance is not None
    return stored.instance.spec == base.instance.spec and stored.instance.version > base.instance.version


def _to_deliver(declaration: Declaration, now: float) -> Entry:
    """Return the entry with the revision of its declaration. The cluster refuses it after a later deregistration."""
    entry = declaration.entry
    assert entry is not None
    assert entry.instance is not None
    created = declaration.removed_at or declaration.revision
    return replace(entry, instance=replace(entry.instance, create_revision=created), checks=declaration.checks(now))


def _served(store: Store, entry: Entry, node_checks: Sequence[CheckRecord], *, is_restart: bool) -> Entry:
    """Return an entry with the status that its checks and an operator's holds give it."""
    assert entry.instance is not None
    spec = holds.own(entry.instance.spec)
    if (service := entry.service) is not None:
        checks = [*entry.checks, *(node_checks if service.local else ())]
        status, warning = consul_records.state_of(checks, draining=spec.status == "draining")
        spec = replace(spec, status=status, warning=warning, weight=service.warning if warning else service.passing)
    stored = store.instance(*entries.location_of(spec))
    if stored is not None and entry.lease and stored.lease == entry.lease and not stored.spec.status_is_reported:
        # An edge cannot tell a hold from before feature level 14 from the status of the client.
        spec = replace(spec, status=health.hold_of(holds.own(stored.spec).status) or spec.status)
    spec = store.served(spec)
    if is_restart and spec.declared is not None:  # the drains have ended with the previous process
        intent = holds.Intent(spec.declared.holds, spec.weight)
        spec = holds.served(spec, intent.without(*holds.DRAINS))
    return replace(entry, instance=replace(entry.instance, spec=spec))


def is_same_service(one: Entry, other: Entry) -> bool:
    """Return whether two Consul services have the same definition."""
    return _definition(one) == _definition(other)


def _registration(entry: Entry) -> object:
    """Return the parts of an entry that only a client's write changes, and no failure, check result or hold."""
    return entry.created, entry.lease, _definition(entry)


def _definition(entry: Entry) -> object:
    assert entry.instance is not None
    spec = entry.instance.spec
    checks = {check.id: check.definition for check in entry.checks if not consul_records.is_operator_check(check)}
    return spec.addresses, spec.ports, spec.tags, spec.meta, entry.service, checks


def _reported(entry: Entry) -> object:
    """Return what else the client of a native instance can change under its lease."""
    assert entry.instance is not None
    if entry.service is not None or not entry.lease:
        return None
    spec = holds.own(entry.instance.spec)
    status = spec.status if spec.checks is None else None
    return status, spec.weight, spec.priority, spec.hostname
