"""What a node checks, when, and what it makes of it. Pure: times are arguments, seconds of a monotonic clock.

The rota knows every instance that has checks and runs those that are this node's (:mod:`.duty`). How an instance is
said to be stands in the state; a node that takes over begins there, and neither forgets a verdict nor makes one up.
"""

from __future__ import annotations

import heapq
from collections.abc import Callable, Collection, Iterable
from itertools import count
from typing import Final

import msgspec

from discovery import limits
from discovery.checks.assignment import first_s, next_s, number_of, runner
from discovery.checks.concurrency import Room
from discovery.checks.health import Health
from discovery.model import Check, InstanceRecord, Verdict

Key = tuple[str, str, str]
RENEWALS: Final = 3
"""How often a lease is renewed within its TTL."""
PASSED: Final = "its checks pass"
_SPARE: Final = 1024
_FOR_WHO_WAITED: Final = 2  # the part of each look that is theirs, however many others are due
_LOOKED_AT_MAX: Final = 512  # in one look, a millisecond


class Charge(msgspec.Struct, eq=False):
    """An instance that has checks.

    Args:
        record: as it is in the state.
        number: of :func:`~discovery.checks.assignment.number_of`.
        ttl_ms: of the lease that its checks renew; 0: there is none.
        turn: moves when what is planned or under way counts no more.
        health: of each check; empty on nodes that do not run them.
        renew_s: when the lease is to be renewed next.
        failed_s: since when a check has failed, ``None`` while none has.
        fault: what was wrong last, for people.
    """

    record: InstanceRecord
    number: int
    ttl_ms: int
    turn: int = 0
    health: list[Health] = []
    renew_s: float = 0.0
    failed_s: float | None = None
    fault: str = ""

    @property
    def checks(self) -> tuple[Check, ...]:
        """Of the instance."""
        checks = self.record.spec.checks
        return checks.items if checks else ()


class Probe(msgspec.Struct, frozen=True, eq=False):
    """A try that is to be made now: ``check`` is the one at ``place`` of the instance's."""

    charge: Charge
    turn: int
    place: int
    check: Check
    address: str


Planned = tuple[float, int, Charge, int, int]
"""When, a number, of whom, of which turn, and which of its checks."""


class Rota:
    """Of one node.

    Args:
        node: its id.

    Attributes:
        charges: all instances that have checks.
        ours: those whose checks this node runs.
    """

    def __init__(self, node: str) -> None:
        self._node: Final = node
        self._alive: frozenset[str] = frozenset()
        self._planned: list[Planned] = []
        self._room: Final[Room[Planned]] = Room(_counts)
        self._numbers: Final = count()
        self._said: dict[Key, Verdict] = {}
        self.charges: dict[Key, Charge] = {}
        self.ours: dict[Key, Charge] = {}

    # Whose they are

    def put(self, record: InstanceRecord, ttl_ms: int, now: float) -> None:
        """An instance is so now.

        Args:
            ttl_ms: of the lease that its checks renew, 0 when there is none.
        """
        key = _key(record)
        old = self.charges.get(key)
        if record.spec.checks is None:
            self.drop(key)
        elif old is None or not _alike(old.record, record):
            self.drop(key)
            charge = self.charges[key] = Charge(record, number_of(*key), ttl_ms)
            self.settle((charge,), now)
            charge.renew_s = now + ttl_ms / 1000 / RENEWALS
        else:
            if record.lease != old.record.lease or ttl_ms != old.ttl_ms:
                old.renew_s = now + ttl_ms / 1000 / RENEWALS
            old.record, old.ttl_ms = record, ttl_ms
            if key in self._said:
                self._judge(old)  # of the instance as it is now

    def drop(self, key: Key) -> None:
        """An instance is gone, or has no checks any more."""
        charge = self.charges.pop(key, None)
        if charge is not None:
            self._leave(key, charge)

    def clear(self) -> None:
        """The state is another one."""
        for key in list(self.charges):
            self.drop(key)
        self._planned.clear()
        self._room.tidy()

    def live(self, nodes: Collection[str]) -> bool:
        """These nodes live, nobody else; whether that is news, and all charges must be settled anew."""
        changed = self._alive != frozenset(nodes)
        self._alive = frozenset(nodes)
        return changed

    def settle(self, charges: Iterable[Charge], now: float) -> None:
        """Begin to run those that are ours now, and leave those that are not."""
        for charge in charges:
            key = _key(charge.record)
            checks = charge.record.spec.checks
            if checks is None or self.charges.get(key) is not charge:
                continue
            ours = runner(checks.node, charge.number, self._alive) == self._node
            if ours and key not in self.ours:
                self._begin(key, charge, now)
            elif not ours and key in self.ours:
                self._leave(key, charge)

    def _begin(self, key: Key, charge: Charge, now: float) -> None:
        """Whoever ran them before may have died a while ago: the lease is renewed at once, the checks follow soon."""
        self.ours[key] = charge
        passing = charge.record.spec.status != "not_ready"
        charge.health = [Health(passing) for _ in charge.checks]
        charge.renew_s, charge.failed_s = now, None
        for place, check in enumerate(charge.checks):
            self._plan(charge, place, first_s(now, check.interval_ms / 1000, charge.number))

    def _leave(self, key: Key, charge: Charge) -> None:
        charge.turn += 1
        charge.health = []
        self.ours.pop(key, None)
        self._said.pop(key, None)

    # What is to be done

    def _plan(self, charge: Charge, place: int, when: float) -> None:
        known = len(self._planned) + self._room.waiting
        if known > _SPARE + 2 * limits.CHECKS_PER_INSTANCE_MAX * len(self.ours):
            self._planned = list(filter(_counts, self._planned))  # of many that came and went
            heapq.heapify(self._planned)
            self._room.tidy()
        heapq.heappush(self._planned, (when, next(self._numbers), charge, charge.turn, place))

    def due_s(self) -> float:
        """When the next try is due, of those that do not wait for others; ``inf``: there is none."""
        return self._planned[0][0] if self._planned else float("inf")

    @property
    def waiting(self) -> bool:
        """Whether any wait for others."""
        return bool(self._room.waiting)

    def late_s(self, now: float) -> float:
        """For how long a try has been due."""
        return max(0.0, now - min((one[0] for one in self._room.first()), default=now), now - self.due_s())

    def due(self, now: float, most: int) -> list[Probe]:
        """At most so many tries that are to be made now; each must come to a :meth:`result`."""
        self._room.look(most)
        found = list(self._room.waited(most // _FOR_WHO_WAITED))
        for _ in range(_LOOKED_AT_MAX):
            if not self._room.left or self.due_s() > now:
                break
            one = heapq.heappop(self._planned)
            spec = one[2].record.spec
            if _counts(one) and self._room.enter(spec.namespace, spec.service, one):
                found.append(one)
        found += self._room.waited(most)
        return list(map(_probe, found))

    def renewals(self, now: float, most: int) -> list[tuple[str, str, str, int]]:
        """At most so many leases to renew now, each after its instance's names; none of which a check has failed."""
        found: list[tuple[str, str, str, int]] = []
        for key, charge in self.ours.items():
            if charge.ttl_ms and charge.renew_s <= now and charge.failed_s is None and len(found) < most:
                charge.renew_s = now + charge.ttl_ms / 1000 / RENEWALS
                found.append((*key, charge.record.lease))
        return found

    def not_renewed(self, items: Iterable[tuple[str, str, str, int]]) -> None:
        """They could not be: again at once."""
        for *names, _ in items:
            charge = self.ours.get((names[0], names[1], names[2]))
            if charge is not None:
                charge.renew_s = float("-inf")

    # What came of it

    @property
    def said(self) -> bool:
        """Whether there are verdicts to be written."""
        return bool(self._said)

    def result(self, probe: Probe, fault: str, now: float) -> None:
        """What a try came to; ``fault`` is empty when it passed, else it says for people what was wrong."""
        spec = probe.charge.record.spec
        self._room.leave(spec.namespace, spec.service)
        if probe.turn == probe.charge.turn:
            self._take(probe, fault, now)

    def _take(self, probe: Probe, fault: str, now: float) -> None:
        charge, check = probe.charge, probe.check
        charge.health[probe.place] = charge.health[probe.place].after(check, not fault)
        self._plan(charge, probe.place, next_s(now, check.interval_ms / 1000, charge.number))
        failed = any(health.failed(check) for health, check in zip(charge.health, charge.checks, strict=True))
        if not failed:
            charge.failed_s = None
        elif charge.failed_s is None:
            charge.failed_s = now
        charge.fault = fault or charge.fault
        self._judge(charge)

    def _judge(self, charge: Charge) -> None:
        """What the state should say of the instance, if that is something else than it does."""
        record, key = charge.record, _key(charge.record)
        status = record.spec.status
        pairs = list(zip(charge.health, charge.checks, strict=True))
        self._said.pop(key, None)
        lost = any(one.failed(check) and check.on_failure == "deregister" for one, check in pairs)
        if lost and status != "maintenance":
            self._said[key] = Verdict(*key, record.mod_revision, "gone", charge.fault)
        elif all(one.passing for one, _ in pairs):
            if status == "not_ready":
                self._said[key] = Verdict(*key, record.mod_revision, "ready", PASSED)
        elif status == "ready":
            self._said[key] = Verdict(*key, record.mod_revision, "not_ready", charge.fault)

    def verdicts(self, now: float, most: int, brake_s: Callable[[str, str], float]) -> list[Verdict]:
        """At most so many verdicts that are to be written now; what comes to nothing is said again at the next try.

        Args:
            brake_s: for how long the brake of a service holds.
        """
        found = []
        for key in list(self._said)[:most]:
            verdict, since = self._said.pop(key), self.ours[key].failed_s
            overdue = since is not None and now - since >= brake_s(*key[:2])
            found.append(msgspec.structs.replace(verdict, overdue=overdue) if overdue else verdict)
        return found

    def written(self, verdicts: Iterable[Verdict], *, done: bool) -> None:
        """They were taken by the registry, or could not be.

        It passes over a verdict on an instance that was changed meanwhile: then the new one is judged. What a brake
        holds back is said again at the next try.
        """
        for verdict in verdicts:
            charge = self.ours.get((verdict.namespace, verdict.service, verdict.id))
            if charge is not None and not (done and charge.record.mod_revision == verdict.revision):
                self._judge(charge)


def _key(record: InstanceRecord) -> Key:
    spec = record.spec
    return spec.namespace, spec.service, spec.id


def _counts(one: Planned) -> bool:
    """Whether a plan still counts."""
    return one[2].turn == one[3]


def _probe(one: Planned) -> Probe:
    _, _, charge, turn, place = one
    check = charge.checks[place]
    return Probe(charge, turn, place, check, charge.record.spec.addresses[check.place])


def _alike(old: InstanceRecord, new: InstanceRecord) -> bool:
    """Whether the checks are the same ones, so that what they found out goes on to count."""
    return old.spec.checks == new.spec.checks and old.spec.addresses == new.spec.addresses
