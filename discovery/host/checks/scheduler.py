"""Schedule the probes of one agent, and queue the status changes that follow from their results. No I/O.

The scheduler tracks every subject (:mod:`.subjects`) that this agent may have to check, and probes those assigned to it
(:mod:`.assignment`). All times are arguments, in seconds of a monotonic clock.
"""

import heapq
from collections.abc import Callable, Collection, Iterable
from itertools import count, islice
from typing import Final

import msgspec
from msgspec.structs import replace

from discovery.base import limits
from discovery.base.model import Check, InstanceRecord, Verdict
from discovery.base.traffic.health import hold_of
from discovery.cluster.catalog.checks.results import (
    OUTPUT_CHARS_MAX,
    ConsulCheck,
    ConsulResult,
    Outcome,
    Renewal,
    ResultBatch,
    Status,
)
from discovery.host.checks.assignment import assigned_node, first_probe_s, next_probe_s
from discovery.host.checks.concurrency import ProbeLimiter
from discovery.host.checks.subjects import (
    START_S,
    CheckedConsul,
    CheckedInstance,
    Declared,
    Key,
    Subject,
    consul_key,
)

# obsolete queue entries tolerated before the queue is compacted
_STALE_ENTRIES_MAX: Final = 1024
_WAITING_SHARE_DIVISOR: Final = 2  # half of each round is offered to waiting probes first
_ENTRIES_PER_ROUND_MAX: Final = 512  # examining this many queue entries takes about 1 ms


class Probe(msgspec.Struct, frozen=True, eq=False):
    """A probe of ``host`` to run now. ``position`` is the index of ``check`` among the subject's checks."""

    subject: Subject
    generation: int
    position: int
    check: Check
    host: str

    @property
    def kind(self) -> str:
        """The type of the check, or ``script``."""
        is_script = isinstance(self.subject, CheckedConsul) and self.subject.record.script_id
        return "script" if is_script else self.check.type


QueueEntry = tuple[float, int, Subject, int, int]
"""Due time, sequence number, subject, its generation, and the position of the check."""


class Scheduler:
    """The check schedule of one agent.

    Args:
        node: this agent's name.
        permits: how many probes may run at once.

    Attributes:
        subjects: all subjects that it tracks.
        assigned: the subjects whose checks this agent runs.
    """

    def __init__(self, node: str, permits: int = limits.CHECKS_OPEN_MAX) -> None:
        self._node: Final = node
        self._nodes: frozenset[str] = frozenset()
        self._edges: frozenset[str] = frozenset()
        self._queue: list[QueueEntry] = []
        self._limiter: Final[ProbeLimiter[QueueEntry]] = ProbeLimiter(_is_current, permits)
        self._sequence: Final = count()
        self._pending: dict[Key, Verdict | ConsulResult] = {}
        self._renewing: dict[Key, CheckedInstance] = {}
        self._declared: dict[Key, Subject] = {}
        self.subjects: dict[Key, Subject] = {}
        self.assigned: dict[Key, Subject] = {}

    # Assignment

    def put(self, record: InstanceRecord, ttl_ms: int, now: float, *, is_change: bool = False) -> None:
        """Add or update an instance that has checks.

        Args:
            ttl_ms: the TTL of the lease that its checks renew, or 0 if there is none.
            is_change: the store has just applied it. New checks are then probed at once, instead of being staggered.
        """
        old = self.subjects.get((record.spec.namespace, record.spec.service, record.spec.id))
        if not isinstance(old, CheckedInstance) or not _same_checks(old.record, record):
            self._add(CheckedInstance(record, ttl_ms), now, is_new=is_change)
            return
        new_lease = record.lease != old.record.lease or ttl_ms != old.ttl_ms
        if hold_of(old.record.spec.status) and record.spec.status == "not_ready" and old.health:
            old.unsettled = True  # the end of a hold need not wait for the next probe
        old.record, old.ttl_ms = record, ttl_ms
        if new_lease:
            old.postpone_renewal(now)
        if old.unsettled:
            old.unsettled = False
            self._evaluate(old, now)  # a verdict must refer to the current revision

    def put_consul(self, record: ConsulCheck, now: float, *, is_change: bool = False) -> None:
        """Add or update a Consul check, like :meth:`put`."""
        old = self.subjects.get(consul_key(record.key))
        if not isinstance(old, CheckedConsul) or not _same_definition(old.record, record):
            self._add(CheckedConsul(record), now, is_new=is_change)
            return
        old.record = record
        if old.unsettled:
            old.unsettled = False
            self._evaluate(old, now)

    def declare(self, declared: Declared, now: float) -> None:
        """Replace the declared subjects. Each runs beside its stored version, whose results the cluster still needs."""
        for key, subject in list(self._declared.items()):
            if not _is_same_subject(subject.record, declared.get(key)):
                del self._declared[key]
                self.drop(subject.key)
        for key, record in declared.items():
            if key in self._declared:
                continue
            subject = CheckedConsul(record) if isinstance(record, ConsulCheck) else CheckedInstance(record, 0)
            namespace, service, id = key
            subject.key = (f"declared/{namespace}", service, id)  # no namespace has a slash
            subject.declared_as = key
            subject.pinned = True
            self._declared[key] = subject
            self._add(subject, now, is_new=True)

    def _add(self, subject: Subject, now: float, *, is_new: bool) -> None:
        if is_new:
            subject.registered_s = now
        self.drop(subject.key)
        self.subjects[subject.key] = subject
        self.reassign((subject,), now)

    def drop(self, key: Key) -> None:
        """Forget a subject that was removed or no longer has checks."""
        subject = self.subjects.pop(key, None)
        if subject is not None:
            self._unassign(subject)
            self._renewing.pop(key, None)

    def clear(self) -> None:
        """Forget all subjects after the store was replaced."""
        for key in list(self.subjects):
            self.drop(key)
        self._declared.clear()
        self._queue.clear()
        self._limiter.prune()

    def set_live_agents(self, nodes: Collection[str], edges: Collection[str] = frozenset()) -> bool:
        """Set the live nodes and edges.

        Return whether they changed, in which case the caller must :meth:`reassign` everything.
        """
        before = (self._nodes, self._edges)
        self._nodes, self._edges = frozenset(nodes), frozenset(edges)
        return before != (self._nodes, self._edges)

    def reassign(self, subjects: Iterable[Subject], now: float) -> None:
        """Start checking the subjects that now belong to this agent, and stop checking those that do not.

        An edge counts as alive for some seconds after it has stopped. So that no lease expires in that time, the node
        that would take over an instance of an edge always renews its lease too.
        """
        for subject in subjects:
            key = subject.key
            if self.subjects.get(key) is not subject:
                continue
            stays = subject.pinned or not self._nodes  # a node without a leader needs its results for its own DNS
            agent = subject.home if stays else assigned_node(subject.home, subject.hash, self._nodes)
            is_assigned = agent == self._node and (agent == subject.home or subject.home not in self._edges)
            if is_assigned and key not in self.assigned:
                self._assign(subject, now)
            elif not is_assigned and key in self.assigned:
                self._unassign(subject)
            if agent != self._node:
                self._renewing.pop(key, None)
            elif isinstance(subject, CheckedInstance) and key not in self._renewing:
                self._renewing[key] = subject
                subject.renew_at_s = now  # its previous agent may have failed a while ago

    def prove(self, key: Key, now: float) -> bool:
        """Discard the results of a subject and let its next probes decide. Return whether this agent runs them."""
        subject = self.assigned.get(key)
        if subject is not None:
            self._unassign(subject)
            self._assign(subject, now, proving=True)
        return subject is not None

    def _assign(self, subject: Subject, now: float, *, proving: bool = False) -> None:
        self.assigned[subject.key] = subject
        delay_s = subject.start(proving=proving)
        if now - subject.registered_s < START_S:
            delay_s = 0.0
        for position, check in enumerate(subject.checks):
            self._schedule(subject, position, first_probe_s(now, min(check.interval_ms / 1000, delay_s), subject.hash))

    def _unassign(self, subject: Subject) -> None:
        subject.generation += 1
        subject.health, subject.unsettled = [], False
        self.assigned.pop(subject.key, None)
        self._pending.pop(subject.key, None)

    # Scheduling

    def _schedule(self, subject: Subject, position: int, due_s: float) -> None:
        size = len(self._queue) + self._limiter.waiting
        if size > _STALE_ENTRIES_MAX + 2 * limits.CHECKS_PER_INSTANCE_MAX * len(self.assigned):
            self._queue = list(filter(_is_current, self._queue))  # drop the entries of removed subjects
            heapq.heapify(self._queue)
            self._limiter.prune()
        heapq.heappush(self._queue, (due_s, next(self._sequence), subject, subject.generation, position))

    def due_s(self) -> float:
        """Return when the next queued probe is due, or ``inf``. Probes that wait for a permit are not considered."""
        return self._queue[0][0] if self._queue else float("inf")

    @property
    def waiting(self) -> bool:
        """Whether any probe is waiting for a permit."""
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
            if _is_current(entry) and self._limiter.acquire(*entry[2].owner, entry):
                entries.append(entry)
        entries += self._limiter.resume_waiting(limit)
        return list(map(_probe, entries))

    # Leases

    def renewals(self, now: float, limit: int, *, early: bool = False) -> list[Renewal]:
        """Return up to ``limit`` leases that are due, or with ``early`` all. Failing instances are skipped."""
        items: list[Renewal] = []
        for key, instance in self._renewing.items():
            if instance.ttl_ms and (early or instance.renew_at_s <= now) and len(items) < limit and instance.renewable:
                instance.postpone_renewal(now)
                items.append((*key, instance.record.lease))
        return items

    def retry_renewals(self, items: Iterable[Renewal]) -> None:
        """Make failed renewals due again immediately."""
        for item in items:
            instance = self._renewing.get(item[:3])
            if instance is not None:
                instance.renew_at_s = float("-inf")

    # Results

    @property
    def has_results(self) -> bool:
        """Whether there are results to submit."""
        return bool(self._pending)

    def record_result(self, probe: Probe, outcome: Outcome | None, now: float) -> Status | None:
        """Record the outcome of a probe, or ``None`` if it says nothing. Return the subject's status, if known."""
        subject = probe.subject
        self._limiter.release(*subject.owner)
        if probe.generation != subject.generation:
            return None
        due_s = next_probe_s(now, probe.check.interval_ms / 1000, subject.hash)
        if outcome is not None and outcome.status == "critical" and subject.is_starting(probe.position, now):
            due_s = min(due_s, subject.start_retry_s(now))
        self._schedule(subject, probe.position, due_s)
        if outcome is None:
            return None
        subject.observe(probe.position, outcome, now)
        if subject.declared_as is None:
            self._evaluate(subject, now)
        return subject.status

    def _evaluate(self, subject: Subject, now: float) -> None:
        self._pending.pop(subject.key, None)
        result = subject.evaluate(now)
        subject.unsettled |= result is not None
        if result is not None:
            self._pending[subject.key] = result

    def take_report(self, now: float, limit: int, brake_timeout_s: Callable[[str, str], float]) -> ResultBatch:
        """Remove and return up to ``limit`` results. One that has no effect is queued again by the next probe.

        Args:
            limit: the long output of a script counts as several results.
            brake_timeout_s: returns how long the eviction brake (``min_healthy``) may keep a failing instance of a
                service ready. After that time its result is marked ``overdue``, which overrides the brake.
        """
        results: list[Verdict | ConsulResult] = []
        for key in list(islice(self._pending, limit)):
            result, subject = self._pending[key], self.assigned[key]
            limit -= 1 + (len(result.output) // (OUTPUT_CHARS_MAX + 1) if isinstance(result, ConsulResult) else 0)
            if limit < 0 and results:
                break
            del self._pending[key]
            since = subject.failing_since_s
            overdue = since is not None and now - since >= brake_timeout_s(*subject.owner)
            results.append(replace(result, overdue=True) if overdue else result)
        return ResultBatch(
            tuple(result for result in results if isinstance(result, Verdict)),
            tuple(result for result in results if isinstance(result, ConsulResult)),
        )

    def report_submitted(self, report: ResultBatch, now: float, *, done: bool) -> None:
        """Handle the outcome of submitting a report. ``done`` is false if that failed.

        A result is skipped if its subject has changed meanwhile, so such a subject is evaluated again. A result that
        the eviction brake held back is queued again by the next probe.
        """
        revisions = {(item.namespace, item.service, item.id): item.revision for item in report.verdicts}
        revisions |= {consul_key(item.key): item.revision for item in report.consul}
        for key, revision in revisions.items():
            if (subject := self.assigned.get(key)) is not None:
                subject.submitted(now, done=done)
                if not (done and subject.revision == revision):
                    self._evaluate(subject, now)


def _is_current(entry: QueueEntry) -> bool:
    """Return whether a queue entry belongs to the current generation of its subject."""
    return entry[2].generation == entry[3]


def _probe(entry: QueueEntry) -> Probe:
    _, _, subject, generation, position = entry
    return Probe(subject, generation, position, subject.checks[position], subject.host(position))


def _is_same_subject(old: InstanceRecord | ConsulCheck, new: InstanceRecord | ConsulCheck | None) -> bool:
    if isinstance(old, ConsulCheck):
        return isinstance(new, ConsulCheck) and _same_definition(old, new)
    return isinstance(new, InstanceRecord) and _same_checks(old, new) and old.spec.ports == new.spec.ports


def _same_checks(old: InstanceRecord, new: InstanceRecord) -> bool:
    """Return whether both records have the same checks and addresses, so that earlier results still apply."""
    return old.spec.checks == new.spec.checks and old.spec.addresses == new.spec.addresses


def _same_definition(old: ConsulCheck, new: ConsulCheck) -> bool:
    """Return whether both records differ only in their state, so that earlier results still apply."""
    return old == replace(new, status=old.status, output=old.output, revision=old.revision)
