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
from discovery.checks.assignment import assigned_node, first_probe_s, instance_hash, next_probe_s
from discovery.checks.concurrency import ProbeLimiter
from discovery.checks.health import Health
from discovery.model import Check, InstanceRecord, Verdict

Key = tuple[str, str, str]
RENEWALS_PER_TTL: Final = 3
"""How often a lease is renewed within its TTL."""
PASSED: Final = "its checks pass"
_STALE_ENTRIES_MAX: Final = 1024
_WAITING_SHARE_DIVISOR: Final = 2  # the part of each look that is theirs, however many others are due
_ENTRIES_PER_ROUND_MAX: Final = 512  # in one look, a millisecond


class CheckedInstance(msgspec.Struct, eq=False):
    """An instance that has checks.

    Args:
        record: as it is in the state.
        number: of :func:`~discovery.checks.assignment.instance_hash`.
        ttl_ms: of the lease that its checks renew; 0: there is none.
        turn: moves when what is planned or under way counts no more.
        health: of each check; empty on nodes that do not run them.
        renew_s: when the lease is to be renewed next.
        failed_s: since when a check has failed, ``None`` while none has.
        fault: what was wrong last, for people.
    """

    record: InstanceRecord
    hash: int
    ttl_ms: int
    generation: int = 0
    health: list[Health] = []
    renew_s: float = 0.0
    failed_s: float | None = None
    last_failure: str = ""

    @property
    def checks(self) -> tuple[Check, ...]:
        """Of the instance."""
        checks = self.record.spec.checks
        return checks.items if checks else ()


class Probe(msgspec.Struct, frozen=True, eq=False):
    """A try that is to be made now: ``check`` is the one at ``place`` of the instance's."""

    instance: CheckedInstance
    generation: int
    position: int
    check: Check
    address: str


QueueEntry = tuple[float, int, CheckedInstance, int, int]
"""When, a number, of whom, of which turn, and which of its checks."""


class Scheduler:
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
        self._queue: list[QueueEntry] = []
        self._limiter: Final[ProbeLimiter[QueueEntry]] = ProbeLimiter(_is_current)
        self._sequence: Final = count()
        self._verdicts: dict[Key, Verdict] = {}
        self.instances: dict[Key, CheckedInstance] = {}
        self.assigned: dict[Key, CheckedInstance] = {}

    # Whose they are

    def put(self, record: InstanceRecord, ttl_ms: int, now: float) -> None:
        """An instance is so now.

        Args:
            ttl_ms: of the lease that its checks renew, 0 when there is none.
        """
        key = _key(record)
        old = self.instances.get(key)
        if record.spec.checks is None:
            self.drop(key)
        elif old is None or not _same_checks(old.record, record):
            self.drop(key)
            charge = self.instances[key] = CheckedInstance(record, instance_hash(*key), ttl_ms)
            self.reassign((charge,), now)
            charge.renew_s = now + ttl_ms / 1000 / RENEWALS_PER_TTL
        else:
            if record.lease != old.record.lease or ttl_ms != old.ttl_ms:
                old.renew_s = now + ttl_ms / 1000 / RENEWALS_PER_TTL
            old.record, old.ttl_ms = record, ttl_ms
            if key in self._verdicts:
                self._evaluate(old)  # of the instance as it is now

    def drop(self, key: Key) -> None:
        """An instance is gone, or has no checks any more."""
        charge = self.instances.pop(key, None)
        if charge is not None:
            self._unassign(key, charge)

    def clear(self) -> None:
        """The state is another one."""
        for key in list(self.instances):
            self.drop(key)
        self._queue.clear()
        self._limiter.prune()

    def set_live_nodes(self, nodes: Collection[str]) -> bool:
        """These nodes live, nobody else; whether that is news, and all charges must be settled anew."""
        changed = self._alive != frozenset(nodes)
        self._alive = frozenset(nodes)
        return changed

    def reassign(self, charges: Iterable[CheckedInstance], now: float) -> None:
        """Begin to run those that are ours now, and leave those that are not."""
        for charge in charges:
            key = _key(charge.record)
            checks = charge.record.spec.checks
            if checks is None or self.instances.get(key) is not charge:
                continue
            ours = assigned_node(checks.node, charge.hash, self._alive) == self._node
            if ours and key not in self.assigned:
                self._assign(key, charge, now)
            elif not ours and key in self.assigned:
                self._unassign(key, charge)

    def _assign(self, key: Key, charge: CheckedInstance, now: float) -> None:
        """Whoever ran them before may have died a while ago: the lease is renewed at once, the checks follow soon."""
        self.assigned[key] = charge
        passing = charge.record.spec.status != "not_ready"
        charge.health = [Health(passing) for _ in charge.checks]
        charge.renew_s, charge.failed_s = now, None
        for place, check in enumerate(charge.checks):
            self._schedule(charge, place, first_probe_s(now, check.interval_ms / 1000, charge.hash))

    def _unassign(self, key: Key, charge: CheckedInstance) -> None:
        charge.generation += 1
        charge.health = []
        self.assigned.pop(key, None)
        self._verdicts.pop(key, None)

    # What is to be done

    def _schedule(self, charge: CheckedInstance, place: int, when: float) -> None:
        known = len(self._queue) + self._limiter.waiting
        if known > _STALE_ENTRIES_MAX + 2 * limits.CHECKS_PER_INSTANCE_MAX * len(self.assigned):
            self._queue = list(filter(_is_current, self._queue))  # of many that came and went
            heapq.heapify(self._queue)
            self._limiter.prune()
        heapq.heappush(self._queue, (when, next(self._sequence), charge, charge.generation, place))

    def due_s(self) -> float:
        """When the next try is due, of those that do not wait for others; ``inf``: there is none."""
        return self._queue[0][0] if self._queue else float("inf")

    @property
    def waiting(self) -> bool:
        """Whether any wait for others."""
        return bool(self._limiter.waiting)

    def late_s(self, now: float) -> float:
        """For how long a try has been due."""
        return max(0.0, now - min((one[0] for one in self._limiter.oldest_waiting()), default=now), now - self.due_s())

    def due(self, now: float, most: int) -> list[Probe]:
        """At most so many tries that are to be made now; each must come to a :meth:`record_result`."""
        self._limiter.start_round(most)
        found = list(self._limiter.resume_waiting(most // _WAITING_SHARE_DIVISOR))
        for _ in range(_ENTRIES_PER_ROUND_MAX):
            if not self._limiter.left or self.due_s() > now:
                break
            one = heapq.heappop(self._queue)
            spec = one[2].record.spec
            if _is_current(one) and self._limiter.acquire(spec.namespace, spec.service, one):
                found.append(one)
        found += self._limiter.resume_waiting(most)
        return list(map(_probe, found))

    def renewals(self, now: float, most: int) -> list[tuple[str, str, str, int]]:
        """At most so many leases to renew now, each after its instance's names; none of which a check has failed."""
        found: list[tuple[str, str, str, int]] = []
        for key, charge in self.assigned.items():
            if charge.ttl_ms and charge.renew_s <= now and charge.failed_s is None and len(found) < most:
                charge.renew_s = now + charge.ttl_ms / 1000 / RENEWALS_PER_TTL
                found.append((*key, charge.record.lease))
        return found

    def retry_renewals(self, items: Iterable[tuple[str, str, str, int]]) -> None:
        """They could not be: again at once."""
        for *names, _ in items:
            charge = self.assigned.get((names[0], names[1], names[2]))
            if charge is not None:
                charge.renew_s = float("-inf")

    # What came of it

    @property
    def has_verdicts(self) -> bool:
        """Whether there are verdicts to be written."""
        return bool(self._verdicts)

    def record_result(self, probe: Probe, fault: str, now: float) -> None:
        """What a try came to; ``fault`` is empty when it passed, else it says for people what was wrong."""
        spec = probe.instance.record.spec
        self._limiter.release(spec.namespace, spec.service)
        if probe.generation == probe.instance.generation:
            self._update_health(probe, fault, now)

    def _update_health(self, probe: Probe, fault: str, now: float) -> None:
        charge, check = probe.instance, probe.check
        charge.health[probe.position] = charge.health[probe.position].after(check, not fault)
        self._schedule(charge, probe.position, next_probe_s(now, check.interval_ms / 1000, charge.hash))
        failed = any(health.failed(check) for health, check in zip(charge.health, charge.checks, strict=True))
        if not failed:
            charge.failed_s = None
        elif charge.failed_s is None:
            charge.failed_s = now
        charge.last_failure = fault or charge.last_failure
        self._evaluate(charge)

    def _evaluate(self, charge: CheckedInstance) -> None:
        """What the state should say of the instance, if that is something else than it does."""
        record, key = charge.record, _key(charge.record)
        status = record.spec.status
        pairs = list(zip(charge.health, charge.checks, strict=True))
        self._verdicts.pop(key, None)
        lost = any(one.failed(check) and check.on_failure == "deregister" for one, check in pairs)
        if lost and status != "maintenance":
            self._verdicts[key] = Verdict(*key, record.mod_revision, "gone", charge.last_failure)
        elif all(one.passing for one, _ in pairs):
            if status == "not_ready":
                self._verdicts[key] = Verdict(*key, record.mod_revision, "ready", PASSED)
        elif status == "ready":
            self._verdicts[key] = Verdict(*key, record.mod_revision, "not_ready", charge.last_failure)

    def take_verdicts(self, now: float, most: int, brake_s: Callable[[str, str], float]) -> list[Verdict]:
        """At most so many verdicts that are to be written now; what comes to nothing is said again at the next try.

        Args:
            brake_s: for how long the brake of a service holds.
        """
        found = []
        for key in list(self._verdicts)[:most]:
            verdict, since = self._verdicts.pop(key), self.assigned[key].failed_s
            overdue = since is not None and now - since >= brake_s(*key[:2])
            found.append(msgspec.structs.replace(verdict, overdue=overdue) if overdue else verdict)
        return found

    def verdicts_written(self, verdicts: Iterable[Verdict], *, done: bool) -> None:
        """They were taken by the registry, or could not be.

        It passes over a verdict on an instance that was changed meanwhile: then the new one is judged. What a brake
        holds back is said again at the next try.
        """
        for verdict in verdicts:
            charge = self.assigned.get((verdict.namespace, verdict.service, verdict.id))
            if charge is not None and not (done and charge.record.mod_revision == verdict.revision):
                self._evaluate(charge)


def _key(record: InstanceRecord) -> Key:
    spec = record.spec
    return spec.namespace, spec.service, spec.id


def _is_current(one: QueueEntry) -> bool:
    """Whether a plan still counts."""
    return one[2].generation == one[3]


def _probe(one: QueueEntry) -> Probe:
    _, _, charge, turn, place = one
    check = charge.checks[place]
    return Probe(charge, turn, place, check, charge.record.spec.addresses[check.place])


def _same_checks(old: InstanceRecord, new: InstanceRecord) -> bool:
    """Whether the checks are the same ones, so that what they found out goes on to count."""
    return old.spec.checks == new.spec.checks and old.spec.addresses == new.spec.addresses
