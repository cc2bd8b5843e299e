"""Show an export in ``discovery sync status`` and in the metrics, with the keys that every sync uses."""

import math
import time
from collections.abc import Iterator, Sequence
from typing import Final

from msgspec.structs import replace
from prometheus_client.core import GaugeMetricFamily, Metric

from discovery.base import limits
from discovery.base.reserved_keys.sync_keys import ExportReport
from discovery.integrations.syncs.engine.leases import Leases
from discovery.integrations.syncs.engine.model import Coverage, Owner, SourceHealth, excerpt
from discovery.integrations.syncs.engine.observer import Observer
from discovery.integrations.syncs.engine.registry import RegistryClient
from discovery.integrations.syncs.engine.source_status import Staleness
from discovery.integrations.syncs.engine.tasks import TaskContext
from discovery.integrations.syncs.kubernetes.export.writer import Exporter

STATUS_INTERVAL_S: Final = 0.5
REPORT_INTERVAL_S: Final = 2.0
"""The shortest time between two reports. Each is a write to the registry, and most registrations change the count."""
LAYOUT: Final = 2  # the version of the exported objects, which the stored announcement names


class ExportStatus:
    """The task that publishes the state of some exporters. It has its own thread, since a write may block theirs."""

    name: Final = "the status of the export"

    def __init__(self, owner: Owner, exporters: Sequence[Exporter]) -> None:
        self._owner = owner
        self._exporters = exporters
        self._state: tuple[Observer, Leases, Staleness] | None = None

    def run(self, context: TaskContext) -> None:
        """Publish until ``context.stopped`` is set. Raises the errors of the registry."""
        if self._state is None:
            context.metrics.register(self)
            registry = RegistryClient(context.client, self._owner)
            settings = replace(context.settings, keep_stale_s=math.inf)
            observer = Observer(registry)
            leases = Leases(registry, observer, settings.ttl_s, time.monotonic, lambda lease: None)
            self._state = observer, leases, Staleness(registry, observer, leases, settings, time.monotonic, time.time)
        observer, leases, staleness = self._state
        namespaces = tuple(sorted(exporter.namespace for exporter in self._exporters))
        report, reported_s = self._report(), -math.inf
        while not context.stopped.is_set():
            if time.monotonic() >= reported_s + REPORT_INTERVAL_S:
                report, reported_s = self._report(), time.monotonic()
            observer.refresh_keys()
            leases.adopt()
            leases.renew_if_due()
            leases.announce(Coverage(namespaces, layout=LAYOUT, report=report))
            staleness.renew_if_due()
            outage = next(filter(None, (exporter.outage for exporter in self._exporters)), "")
            is_loaded = all(exporter.is_loaded for exporter in self._exporters)
            staleness.update(SourceHealth(is_loaded and not outage, excerpt(outage), problem=self._problem()))
            context.completed()
            context.stopped.wait(STATUS_INTERVAL_S)
        staleness.disconnect()

    def _report(self) -> ExportReport:
        loaded = [exporter for exporter in self._exporters if exporter.is_loaded]
        warnings = sorted(
            f"{exporter.namespace}/{name}: {excerpt(text)}"
            for exporter in loaded
            for name, texts in exporter.warnings.copy().items()
            for text in texts
        )
        listed = warnings[: limits.KUBERNETES_EXPORT_WARNINGS_MAX]
        if len(warnings) > len(listed):
            listed.append(f"the log of the sync has {len(warnings) - len(listed):,} more warnings")
        counts = tuple((exporter.namespace, sum(exporter.exported.copy().values())) for exporter in loaded)
        return ExportReport(counts, tuple(listed))

    def _problem(self) -> str:
        """Return why the first failing service is not exported, and how many others fail."""
        failures = sorted(
            f"{exporter.namespace}/{name}: {texts[0]}"
            for exporter in self._exporters
            for name, texts in exporter.problems.copy().items()
        )
        more = f" (and {len(failures) - 1} more)" if len(failures) > 1 else ""
        return f"cannot export {excerpt(failures[0])}{more}" if failures else ""

    def collect(self) -> Iterator[Metric]:
        """Yield the metrics of each exported namespace."""
        labels = ["namespace"]
        families = (
            GaugeMetricFamily("discovery_sync_export_up", "Whether changes are exported", labels=labels),
            GaugeMetricFamily("discovery_sync_export_services", "Exported services", labels=labels),
            GaugeMetricFamily("discovery_sync_export_instances", "Exported instances", labels=labels),
            GaugeMetricFamily("discovery_sync_export_failing_services", "Services that fail to export", labels=labels),
        )
        for exporter in self._exporters:
            counts = list(exporter.exported.values())
            values = exporter.is_loaded and not exporter.outage, len(counts), sum(counts), len(exporter.problems)
            for family, value in zip(families, values, strict=True):
                family.add_metric([exporter.namespace], value)
        yield from families
