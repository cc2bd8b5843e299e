"""Schedule the probes of one node, and turn their results into status changes (verdicts). No I/O.

The scheduler tracks every instance that has checks, and probes those assigned to this node (:mod:`.assignment`). A node
that takes over an instance starts from its stored status, so a takeover alone changes no status. All times are
arguments, in seconds of a monotonic clock.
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
from discovery.model import Check, InstanceRecord, Verdict

Key = tuple[str, str, str]
RENEWALS_PER_TTL: Final = 3
PASSED: Final = "all checks passed"
# obsolete queue entries tolerated before the queue is compacted
_STALE_ENTRIES_MAX: Final = 1024
_WAITING_SHARE_DIVISOR: Final = 2  # half of each round is offered to waiting probes first
_ENTRIES_PER_ROUND_MAX: Final = 512  # examining this many queue entries takes about 1 ms


class Health(msgspec.Struct, frozen=True, gc=False):
    """The state of one check. It changes only after the configured number of consecutive results.

    Args:
        passing: the current state.
        passes, failures: consecutive results, counted up to the largest threshold. At least one of them is 0.
    """

    passing: bool
    passes: int = 0
    failures: int = 0

    def after(self, check: Check, passed: bool) -> Health:
        """Return the state after one more result."""
        if passed:
            passes = min(self.passes + 1, limits.CHECK_THRESHOLD_MAX)
            return Health(self.passing or passes >= check.successes, passes)
        failures = min(self.failures + 1, limits.CHECK_THRESHOLD_MAX)
        return Health(self.passing and failures < check.failures, 0, failures)

    def failed(self, check: Check) -> bool:
        """Return whether the failure threshold is reached. A check that has merely not passed yet has not failed."""
        return self.failures >= check.failures


class CheckedInstance(msgspec.Struct, eq=False):
    """An instance that has checks.

    Args:
        record: the stored instance.
        hash: its :func:`~discovery.checks.assignment.instance_hash`.
        ttl_ms: the TTL of the lease that its checks renew, or 0 if there is none.
        generation: incremented to invalidate its queued and running probes.
        health: the state of each check; empty on nodes that do not run them.
        renew_at_s: when to renew the lease next.
        failing_since_s: since when a check has been failing, or ``None``.
        last_failure: the message of the last failed probe.
    """

    record: InstanceRecord
    hash: int
    ttl_ms: int
    generation: int = 0
    health: list[Health] = []
    renew_at_s: float = 0.0
    failing_since_s: float | None = None
    last_failure: str = ""

    @property
    def checks(self) -> tuple[Check, ...]:
        """The instance's checks."""
        checks = self.record.spec.checks
        return checks.items if checks else ()


class Probe(msgspec.Struct, frozen=True, eq=False):
    """A probe to run now. ``position`` is the index of ``check`` among the instance's checks."""

    instance: CheckedInstance
    generation: int
    position: int
    check: Check
    address: str


QueueEntry = tuple[float, int, CheckedInstance, int, int]
"""Due time, sequence number, instance, its generation, and the position of the check."""


class Scheduler:
    """The check schedule of one node.

    Args:
        node: this node's ID.

    Attributes:
        instances: all instances that have checks.
        assigned: the instances whose checks this node runs.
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

    # Assignment

    def put(self, record: InstanceRecord, ttl_ms: int, now: float) -> None:
        """Add or update an instance.

        Args:
            ttl_ms: the TTL of the lease that its checks renew, or 0 if there is none.
        """
        key = _key(record)
        old = self.instances.get(key)
        if record.spec.checks is None:
            self.drop(key)
        elif old is None or not _same_checks(old.record, record):
            self.drop(key)
            instance = self.instances[key] = CheckedInstance(record, instance_hash(*key), ttl_ms)
            self.reassign((instance,), now)
            instance.renew_at_s = now + ttl_ms / 1000 / RENEWALS_PER_TTL
        else:
            if record.lease != old.record.lease or ttl_ms != old.ttl_ms:
                old.renew_at_s = now + ttl_ms / 1000 / RENEWALS_PER_TTL
            old.record, old.ttl_ms = record, ttl_ms
            if key in self._verdicts:
                self._evaluate(old)  # the pending verdict must refer to the new revision

    def drop(self, key: Key) -> None:
        """Forget an instance that was removed or no longer has checks."""
        instance = self.instances.pop(key, None)
        if instance is not None:
            self._unassign(key, instance)

    def clear(self) -> None:
        """Forget all instances after the store was replaced."""
        for key in list(self.instances):
            self.drop(key)
        self._queue.clear()
        self._limiter.prune()

    def set_live_nodes(self, nodes: Collection[str]) -> bool:
        """Set the live nodes.

        Return whether they changed, in which case the caller must :meth:`reassign` everything.
        """
        changed = self._alive != frozenset(nodes)
        self._alive = frozenset(nodes)
        return changed

    def reassign(self, instances: Iterable[CheckedInstance], now: float) -> None:
        """Start checking the instances that now belong to this node, and stop checking those that do not."""
        for instance in instances:
            key = _key(instance.record)
            checks = instance.record.spec.checks
            if checks is None or self.instances.get(key) is not instance:
                continue
            is_assigned = assigned_node(checks.node, instance.hash, self._alive) == self._node
            if is_assigned and key not in self.assigned:
                self._assign(key, instance, now)
            elif not is_assigned and key in self.assigned:
                self._unassign(key, instance)

    def _assign(self, key: Key, instance: CheckedInstance, now: float) -> None:
        """Start checking an instance. Its previous node may have failed a while ago, so renew its lease at once."""
        self.assigned[key] = instance
        passing = instance.record.spec.status != "not_ready"
        instance.health = [Health(passing) for _ in instance.checks]
        instance.renew_at_s, instance.failing_since_s = now, None
        for position, check in enumerate(instance.checks):
            self._schedule(instance, position, first_probe_s(now, check.interval_ms / 1000, instance.hash))

    def _unassign(self, key: Key, instance: CheckedInstance) -> None:
        instance.generation += 1
        instance.health = []
        self.assigned.pop(key, None)
        self._verdicts.pop(key, None)

    # Scheduling

    def _schedule(self, instance: CheckedInstance, position: int, due_s: float) -> None:
        size = len(self._queue) + self._limiter.waiting
        if size > _STALE_ENTRIES_MAX + 2 * limits.CHECKS_PER_INSTANCE_MAX * len(self.assigned):
            self._queue = list(filter(_is_current, self._queue))  # drop the entries of removed instances
            heapq.heapify(self._queue)
            self._limiter.prune()
        heapq.heappush(self._queue, (due_s, next(self._sequence), instance, instance.generation, position))

    def due_s(self) -> float:
        """Return when the next queued probe is due, or ``inf``. Probes that wait for a slot are not considered."""
        return self._queue[0][0] if self._queue else float("inf")

    @property
    def waiting(self) -> bool:
        """Whether any probe is waiting for a slot."""
        return bool(self._limiter.waiting)

    def late_s(self, now: float) -> float:
        """Return how long the oldest due probe has been overdue."""
        return max(
            0.0, now - min((entry[0] for entry in self._limiter.oldest_waiting()), default=now), now - self.due_s()
        )

    def due(self, now: float, limit: int) -> list[Probe]:
        """Return up to ``limit`` probes to start now. The caller must call :meth:`record_result` for each."""
        self._limiter.start_round(limit)
        entries = list(self._limiter.resume_waiting(limit // _WAITING_SHARE_DIVISOR))
        for _ in range(_ENTRIES_PER_ROUND_MAX):
            if not self._limiter.left or self.due_s() > now:
                break
            entry = heapq.heappop(self._queue)
            spec = entry[2].record.spec
            if _is_current(entry) and self._limiter.acquire(spec.namespace, spec.service, entry):
                entries.append(entry)
        entries += self._limiter.resume_waiting(limit)
        return list(map(_probe, entries))

    def renewals(self, now: float, limit: int) -> list[tuple[str, str, str, int]]:
        """Return up to ``limit`` leases to renew as (namespace, service, ID, lease). Failing instances are skipped."""
        items: list[tuple[str, str, str, int]] = []
        for key, instance in self.assigned.items():
            if (
                instance.ttl_ms
                and instance.renew_at_s <= now
                and instance.failing_since_s is None
                and len(items) < limit
            ):
                instance.renew_at_s = now + instance.ttl_ms / 1000 / RENEWALS_PER_TTL
                items.append((*key, instance.record.lease))
        return items

    def retry_renewals(self, items: Iterable[tuple[str, str, str, int]]) -> None:
        """Make failed renewals due again immediately."""
        for *names, _ in items:
            instance = self.assigned.get((names[0], names[1], names[2]))
            if instance is not None:
                instance.renew_at_s = float("-inf")

    # Results

    @property
    def has_verdicts(self) -> bool:
        """Whether there are verdicts to write."""
        return bool(self._verdicts)

    def record_result(self, probe: Probe, failure: str, now: float) -> None:
        """Record the result of a probe. ``failure`` is its message, or empty if it passed."""
        spec = probe.instance.record.spec
        self._limiter.release(spec.namespace, spec.service)
        if probe.generation == probe.instance.generation:
            self._update_health(probe, failure, now)

    def _update_health(self, probe: Probe, failure: str, now: float) -> None:
        instance, check = probe.instance, probe.check
        instance.health[probe.position] = instance.health[probe.position].after(check, not failure)
        self._schedule(instance, probe.position, next_probe_s(now, check.interval_ms / 1000, instance.hash))
        failed = any(health.failed(check) for health, check in zip(instance.health, instance.checks, strict=True))
        if not failed:
            instance.failing_since_s = None
        elif instance.failing_since_s is None:
            instance.failing_since_s = now
        instance.last_failure = failure or instance.last_failure
        self._evaluate(instance)

    def _evaluate(self, instance: CheckedInstance) -> None:
        """Queue a verdict if the stored status of the instance does not match its checks."""
        record, key = instance.record, _key(instance.record)
        status = record.spec.status
        pairs = list(zip(instance.health, instance.checks, strict=True))
        self._verdicts.pop(key, None)
        remove = any(health.failed(check) and check.on_failure == "deregister" for health, check in pairs)
        if remove and status != "maintenance":
            self._verdicts[key] = Verdict(*key, record.mod_revision, "gone", instance.last_failure)
        elif all(health.passing for health, _ in pairs):
            if status == "not_ready":
                self._verdicts[key] = Verdict(*key, record.mod_revision, "ready", PASSED)
        elif status == "ready":
            self._verdicts[key] = Verdict(*key, record.mod_revision, "not_ready", instance.last_failure)

    def take_verdicts(self, now: float, limit: int, brake_timeout_s: Callable[[str, str], float]) -> list[Verdict]:
        """Remove and return up to ``limit`` verdicts. One that has no effect is queued again by the next probe.

        Args:
            brake_timeout_s: returns how long the eviction brake (``min_healthy``) may keep a failing instance of a
                service ready. After that time its verdict is marked ``overdue``, which overrides the brake.
        """
        verdicts = []
        for key in list(self._verdicts)[:limit]:
            verdict, since = self._verdicts.pop(key), self.assigned[key].failing_since_s
            overdue = since is not None and now - since >= brake_timeout_s(*key[:2])
            verdicts.append(msgspec.structs.replace(verdict, overdue=overdue) if overdue else verdict)
        return verdicts

    def verdicts_written(self, verdicts: Iterable[Verdict], *, done: bool) -> None:
        """Handle the outcome of writing verdicts. ``done`` is false if the write failed.

        The store skips a verdict if the instance has changed meanwhile, so such an instance is evaluated again. A
        verdict that the eviction brake held back is queued again by the next probe.
        """
        for verdict in verdicts:
            instance = self.assigned.get((verdict.namespace, verdict.service, verdict.id))
            if instance is not None and not (done and instance.record.mod_revision == verdict.revision):
                self._evaluate(instance)


def _key(record: InstanceRecord) -> Key:
    spec = record.spec
    return spec.namespace, spec.service, spec.id


def _is_current(entry: QueueEntry) -> bool:
    """Return whether a queue entry belongs to the current generation of its instance."""
    return entry[2].generation == entry[3]


def _probe(entry: QueueEntry) -> Probe:
    _, _, instance, generation, position = entry
    check = instance.checks[position]
    return Probe(instance, generation, position, check, instance.record.spec.addresses[check.place])


def _same_checks(old: InstanceRecord, new: InstanceRecord) -> bool:
    """Return whether both records have the same checks and addresses, so that earlier results still apply."""
    return old.spec.checks == new.spec.checks and old.spec.addresses == new.spec.addresses
