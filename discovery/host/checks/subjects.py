"""The things that the scheduler checks, and how probe results become changes of their stored status. No I/O.

A *subject* is a native instance with all its checks, or one Consul check. An agent starts from the stored status, so
that neither a restart nor a takeover changes it, unless the subject has to *prove* itself: then the next probes decide.
"""

import math
from collections.abc import Mapping
from dataclasses import dataclass, field
from typing import Final

import msgspec

from discovery.base.model import Check, InstanceRecord, Verdict
from discovery.base.reserved_keys import catalog_names
from discovery.base.traffic import holds
from discovery.base.traffic.health import worst
from discovery.cluster.catalog.checks.results import ConsulCheck, ConsulResult, Outcome, Status
from discovery.host.checks.assignment import FIRST_PROBE_S_MAX, instance_hash

Key = tuple[str, str, str]
"""The namespace, service and ID of an instance, or two empty strings and the key of a Consul check."""
Declared = Mapping[Key, InstanceRecord | ConsulCheck]
"""The subjects that an agent's host has declared during an outage. The store lacks them, or has other versions."""
PASSED: Final = "all checks passed"
RENEWALS_PER_TTL: Final = 3
OUTPUT_INTERVAL_S: Final = 60.0
"""The shortest time between two writes of a Consul check whose status stays the same."""
NEW_CHECK_PROBE_S_MAX: Final = 0.5
"""A subject without a valid result is out of DNS until its next probe, so that probe comes early."""
START_S: Final = 3.0
"""How long a new subject may need to start. Many programs register just before they listen."""
START_RETRY_S_MIN: Final = 0.1


class Health(msgspec.Struct, frozen=True, gc=False):
    """The state of one check. It changes only after the configured number of consecutive results.

    Args:
        passing: whether the check passes or merely warns.
        passes, failures: consecutive results. At least one of them is 0. A warning counts as a pass.
        warning: whether a passing check warns.
    """

    passing: bool
    passes: int = 0
    failures: int = 0
    warning: bool = False

    def after(self, check: Check, status: Status, failures_before_warning: int = 0) -> Health:
        """Return the state after one more result."""
        if status == "critical":
            failures = self.failures + 1
            warning = self.warning or 0 < failures_before_warning <= failures
            return Health(self.passing and failures < check.failures, 0, failures, warning)
        passes = self.passes + 1
        if passes < check.successes:
            return Health(self.passing, passes, 0, self.warning)
        return Health(True, passes, 0, status == "warning")

    def failed(self, check: Check) -> bool:
        """Return whether the failure threshold is reached. A check that has merely not passed yet has not failed."""
        return self.failures >= check.failures

    @property
    def status(self) -> Status:
        """The state as a Consul status."""
        return ("warning" if self.warning else "passing") if self.passing else "critical"


@dataclass(slots=True, eq=False)
class _Subject:
    """The state that all subjects share.

    Attributes:
        owner: the namespace and service whose share of the probe permits it uses.
        home: the agent that took the registration.
        pinned: no other agent takes it over.
        declared_as: its key in :data:`Declared`, if it is from there. Its results are then never submitted.
        hash: its :func:`~discovery.host.checks.assignment.instance_hash`.
        generation: incremented to invalidate its queued and running probes.
        health: the state of each check; empty on agents that do not run them.
        failing_since_s: since when a check has been failing, or ``None``.
        unsettled: an evaluation of the stored record has asked for a change, which may still arrive.
        registered_s: when this agent saw its registration, or ``-inf`` if it has found it in the store.
    """

    key: Key
    owner: tuple[str, str]
    home: str
    checks: tuple[Check, ...]
    pinned: bool = False
    declared_as: Key | None = None
    hash: int = field(init=False)
    generation: int = 0
    health: list[Health] = field(default_factory=list)
    failing_since_s: float | None = None
    unsettled: bool = False
    registered_s: float = -math.inf

    def __post_init__(self) -> None:
        self.hash = instance_hash(*self.key)

    def is_starting(self, position: int, now: float) -> bool:
        """Return whether a check is so new that it need not pass yet."""
        start_s = min(START_S, self.checks[position].interval_ms / 1000)
        return now - self.registered_s < start_s and not self.health[position].passing

    def start_retry_s(self, now: float) -> float:
        """Return when to repeat the failed probe of a check that is starting. The delay doubles each time."""
        return now + max(now - self.registered_s, START_RETRY_S_MIN)

    def _note_failure(self, now: float) -> None:
        if not any(health.failed(check) for health, check in zip(self.health, self.checks, strict=True)):
            self.failing_since_s = None
        elif self.failing_since_s is None:
            self.failing_since_s = now


class CheckedInstance(_Subject):
    """A native instance that has checks.

    Attributes:
        record: the stored instance.
        ttl_ms: the TTL of the lease that its checks renew, or 0 if there is none.
        renew_at_s: when to renew the lease next.
    """

    __slots__ = (
        "_is_proving",
        "_is_unexplained",
        "_last_failure",
        "_last_warning",
        "_outputs",
        "_undecided",
        "record",
        "renew_at_s",
        "ttl_ms",
    )

    def __init__(self, record: InstanceRecord, ttl_ms: int) -> None:
        spec = record.spec
        assert spec.checks is not None
        owner = (spec.namespace, spec.service)
        super().__init__((*owner, spec.id), owner, spec.checks.node, spec.checks.items)
        self.record = record
        self.ttl_ms = ttl_ms
        self.renew_at_s = 0.0
        self._last_failure = self._last_warning = ""
        self._outputs: list[str | None] = []
        self._undecided: tuple[int, ...] = ()  # the checks whose results have not reached a threshold
        self._is_proving = False
        self._is_unexplained = holds.own(spec).status == "not_ready"  # no event may say why

    @property
    def revision(self) -> int:
        """The revision of the stored instance."""
        return self.record.mod_revision

    @property
    def renewable(self) -> bool:
        """Whether its lease may be renewed. An agent that does not run its checks goes by the stored status."""
        return self.failing_since_s is None if self.health else self.record.spec.status == "ready"

    def host(self, position: int) -> str:
        """Return the target of a check."""
        check = self.checks[position]
        return check.target or self.record.spec.addresses[check.place]

    def postpone_renewal(self, now: float) -> None:
        """Take note that the lease has its full TTL."""
        self.renew_at_s = now + self.ttl_ms / 1000 / RENEWALS_PER_TTL

    def start(self, *, proving: bool = False) -> float:
        """Start from the stored status, or as failing until the next pass. Return the longest delay of the probes."""
        spec = holds.own(self.record.spec)
        stored = Health(spec.status != "not_ready", warning=spec.warning)
        self.health = [Health(False, check.successes - 1) if proving else stored for check in self.checks]
        self._outputs = [None] * len(self.checks)
        self._undecided, self._is_proving = tuple(range(len(self.checks))), proving
        self.failing_since_s = None
        return NEW_CHECK_PROBE_S_MAX if proving else FIRST_PROBE_S_MAX

    @property
    def status(self) -> Status | None:
        """The worst status of its checks, or ``None`` while one of them only repeats the stored status."""
        return None if self._undecided else worst(health.status for health in self.health)

    def observe(self, position: int, outcome: Outcome, now: float) -> None:
        """Count the result of a probe."""
        check = self.checks[position]
        if outcome.status == "critical" and self.is_starting(position, now):
            health = Health(passing=False)
        else:
            health = self.health[position].after(check, outcome.status)
        self.health[position] = health
        if self._undecided and (self._is_proving or health.failed(check) or health.passes >= check.successes):
            self._undecided = tuple(other for other in self._undecided if other != position)
        self._outputs[position] = outcome.output
        self._note_failure(now)
        if outcome.status == "critical":
            self._last_failure = outcome.output
        elif outcome.status == "warning":
            self._last_warning = outcome.output

    def outcomes(self) -> list[Outcome | None]:
        """Return the state and latest output of each check, or ``None`` for a check that has not been probed yet."""
        pairs = zip(self.health, self._outputs, strict=False)
        return [None if output is None else Outcome(health.status, output) for health, output in pairs]

    def evaluate(self, now: float) -> Verdict | None:
        """Return a verdict if the stored status does not match the checks."""
        if self._is_proving and self._undecided:
            return None
        spec = holds.own(self.record.spec)
        pairs = list(zip(self.health, self.checks, strict=True))
        remove = any(health.failed(check) and check.on_failure == "deregister" for health, check in pairs)
        if remove and self.record.spec.status != "maintenance":
            return Verdict(*self.key, self.revision, "gone", self._last_failure)
        if not all(health.passing for health in self.health):
            is_due = spec.status == "ready" or self._must_explain()
            return Verdict(*self.key, self.revision, "not_ready", self._last_failure) if is_due else None
        if spec.status == "not_ready" and self._undecided:  # it only repeats an older stored status
            return None
        warning = any(health.warning for health in self.health)
        if spec.status != "not_ready" and (spec.status != "ready" or spec.warning == warning):
            return None
        if warning:
            return Verdict(*self.key, self.revision, "warning", self._last_warning)
        return Verdict(*self.key, self.revision, "ready", PASSED)

    def _must_explain(self) -> bool:
        """Return whether a new instance fails without ever having been ready. Only an event tells other agents why."""
        is_new = self.registered_s > -math.inf
        return is_new and self._is_unexplained and any(health.failures for health in self.health)

    def submitted(self, now: float, *, done: bool) -> None:
        """Take note that a verdict was submitted. ``done`` is false if that failed."""
        if done:
            self._is_unexplained = False


class CheckedConsul(_Subject):
    """A Consul check. ``record`` is its stored state."""

    __slots__ = ("_output", "_write_output_at_s", "record")

    def __init__(self, record: ConsulCheck) -> None:
        super().__init__(
            consul_key(record.key), (catalog_names.NAMESPACE, record.service), record.agent, (record.check,)
        )
        self.record = record
        self.pinned = record.fails_with_agent
        self._output: str | None = None  # None until the results have reached a threshold
        self._write_output_at_s: float | None = None  # None while the next result must be submitted in any case

    @property
    def revision(self) -> int:
        """The revision of the stored check."""
        return self.record.revision

    def host(self, position: int) -> str:
        """Return the target of the check."""
        return self.record.check.target

    @property
    def status(self) -> Status | None:
        """The status of the check, or ``None`` while that only repeats the stored one."""
        return None if self._output is None else self.health[0].status

    def start(self, *, proving: bool = False) -> float:
        """Start from the stored status. Return the longest delay of the first probe.

        The thresholds do not apply to the first result of a check that has to prove itself or, as in Consul, is new.
        """
        record, is_new = self.record, proving or not self.record.output
        counts = (record.check.successes - 1, record.check.failures - 1) if is_new else (0, 0)
        self.health = [Health(record.status != "critical", *counts, record.status == "warning")]
        self.failing_since_s = self._output = self._write_output_at_s = None
        return NEW_CHECK_PROBE_S_MAX if is_new else FIRST_PROBE_S_MAX

    def observe(self, position: int, outcome: Outcome, now: float) -> None:
        """Count the result of a probe. A result below its threshold does not change the output either."""
        record = self.record
        health = self.health[0] = self.health[0].after(record.check, outcome.status, record.failures_before_warning)
        self._note_failure(now)
        failures = record.failures_before_warning or record.check.failures
        if health.passes >= record.check.successes or health.failures >= failures:
            self._output = outcome.output

    def evaluate(self, now: float) -> ConsulResult | None:
        """Return a result if the stored status differs, or if the output differs and may be written again.

        The first result is submitted in any case. That repairs an instance whose previous update was interrupted.
        """
        record, status, write_at_s = self.record, self.health[0].status, self._write_output_at_s
        if self._output is None:
            return None
        if status != record.status or write_at_s is None or (self._output != record.output and now >= write_at_s):
            return ConsulResult(record.key, record.revision, status, self._output)
        return None

    def submitted(self, now: float, *, done: bool) -> None:
        """Take note that a result was submitted. ``done`` is false if that failed."""
        self._write_output_at_s = now + OUTPUT_INTERVAL_S if done else None


Subject = CheckedInstance | CheckedConsul


def consul_key(key: str) -> Key:
    """Return the scheduler's key for the Consul check that is stored at ``key``."""
    return "", "", key
