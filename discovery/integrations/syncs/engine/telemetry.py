"""The log messages, metrics and health of a reconciler."""

import logging
import sys
from collections.abc import Callable, Iterable, Iterator, Sequence
from typing import Final

from prometheus_client import CollectorRegistry, Counter, Gauge
from prometheus_client.core import CounterMetricFamily, GaugeMetricFamily, Metric

from discovery.integrations.syncs.engine.model import Key, Outage, WatchStatus, excerpt
from discovery.integrations.syncs.engine.takeover import Outcome

logger: Final = logging.getLogger(__name__)

STALL_S_MAX: Final = 120.0  # far longer than one request to every server


def watch_metrics(statuses: Iterable[WatchStatus]) -> Iterator[Metric]:
    """Yield the metrics of the parts of a source."""
    labels = ("resource", "namespace")
    up = GaugeMetricFamily("discovery_sync_watch_up", "Whether the resource is listed and watched", labels=labels)
    last_success = GaugeMetricFamily(
        "discovery_sync_watch_last_success_timestamp_seconds", "Time of the last list or event", labels=labels
    )
    errors = CounterMetricFamily("discovery_sync_watch_errors", "Failed lists and watches", labels=labels)
    lists = CounterMetricFamily("discovery_sync_lists", "Complete lists", labels=labels)
    skipped = CounterMetricFamily("discovery_sync_skipped_objects", "Undecodable objects", labels=labels)
    for status in statuses:
        values = (status.resource, status.namespace)
        up.add_metric(values, status.connected)
        last_success.add_metric(values, status.last_success or 0)
        errors.add_metric(values, status.errors)
        lists.add_metric(values, status.lists)
        skipped.add_metric(values, status.skipped)
    yield from (up, last_success, errors, lists, skipped)


class Telemetry:
    """The state that a reconciler reports. Other threads may call :meth:`stalled` and read the attributes.

    Args:
        has_reconciler: false if only tasks run. The metrics of a reconciler would then report a constant outage.

    Attributes:
        registry_problem: why the registry cannot be used, or empty.
        planned_count: the number of writes that ``--dry-run`` has printed.
    """

    def __init__(self, clock: Callable[[], float], *, has_reconciler: bool = True) -> None:
        self.metrics = CollectorRegistry()
        metrics = self.metrics if has_reconciler else None
        self.registry_problem = "no response yet"
        self.planned_count = 0
        self._outage = Outage()
        self._clock = clock
        self._progress_at = clock()
        self._problems: dict[Key, Sequence[str]] = {}
        self._warnings: dict[Key, Sequence[str]] = {}
        self.writes = Counter("discovery_sync_writes", "Writes to the registry", ["kind"], registry=self.metrics)
        self.fetches = Counter(
            "discovery_sync_confirmations", "Direct reads of the source before a write", ["result"], registry=metrics
        )
        self.leases_lost = Counter("discovery_sync_leases_lost", "Leases that ended unexpectedly", registry=metrics)
        self.queued = Gauge("discovery_sync_queued", "Services waiting to be reconciled", registry=metrics)
        self.registered = Gauge("discovery_sync_registered", "Instances known to be registered", registry=metrics)
        self.replicas = Gauge("discovery_sync_replicas", "Replicas whose leases have not expired", registry=metrics)
        self.source_up = Gauge("discovery_sync_source_up", "Whether this replica follows the source", registry=metrics)
        self.stale = Gauge("discovery_sync_stale", "Whether no replica reaches the source", registry=metrics)
        self.stale_s = Gauge("discovery_sync_stale_seconds", "Time since the sync became stale", registry=metrics)
        self._failures = Counter("discovery_sync_registry_failures", "Failed registry requests", registry=metrics)
        up = Gauge("discovery_sync_registry_up", "Whether the registry accepts requests", registry=metrics)
        up.set_function(lambda: not self.registry_problem)
        failing = Gauge("discovery_sync_failing_services", "Services that are not fully synced", registry=metrics)
        failing.set_function(lambda: len(self._problems))

    def planned(self, action: str, target: str) -> None:
        """Print a write that ``--dry-run`` does not send."""
        self.planned_count += 1
        sys.stdout.write(f"{action} {excerpt(target)}\n")

    def progress(self) -> None:
        """Record that the reconciler is running."""
        self._progress_at = self._clock()

    def stalled(self) -> bool:
        """Return whether the reconciler has stopped making progress."""
        return self._clock() - self._progress_at > STALL_S_MAX

    def registry_succeeded(self) -> None:
        """Record that the registry is usable."""
        if self.registry_problem:
            logger.info("connected to the registry")
        self.registry_problem = ""
        self._outage.end()

    def registry_failed(self, reason: str) -> None:
        """Record a failed request. Each reason is logged once per outage."""
        self._failures.inc()
        if self._outage.failed(reason):
            logger.warning("registry request failed: %s; retrying", reason)
        self.registry_problem = reason

    def set_problems(self, key: Key, problems: Sequence[str]) -> None:
        """Record why a service is not fully synced. Each reason is logged once."""
        for text in _replace(self._problems, key, problems):
            logger.warning("service is not fully synced: %s/%s: %s", *key, text)

    def service_problems(self) -> list[str]:
        """Return the first problem of each service that is not fully synced."""
        return [f"{'/'.join(key)}: {texts[0]}" for key, texts in sorted(self._problems.items())]

    def set_warnings(self, key: Key, warnings: Sequence[str]) -> None:
        """Record which data of a service could not be converted. Each message is logged once."""
        for text in _replace(self._warnings, key, warnings):
            logger.warning("skipping unsupported data of %s/%s: %s", *key, text)


def log_incomplete_takeover(key: Key, id: str, outcome: Outcome) -> None:
    """Log what a registration lacks of the mirrored instance ``id``."""
    fields = *key, id, outcome.successor, excerpt(outcome.missing)
    if outcome.is_replaced:
        logger.warning("mirrored instance %s/%s/%s is replaced by %s, which lacks its %s", *fields)
    else:
        logger.warning("keeping mirrored instance %s/%s/%s; to replace it, register %s with %s", *fields)


def _replace(messages: dict[Key, Sequence[str]], key: Key, texts: Sequence[str]) -> list[str]:
    """Store the messages of a service, and return those that are new."""
    previous = messages.pop(key, ())
    if texts:
        messages[key] = texts
    return [text for text in texts if text not in previous]
