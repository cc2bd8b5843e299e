"""Store drains and maintenance in the form that they had before holds were records of their own."""

from typing import Any

from discovery.base import feature_levels
from discovery.base.command import SetStatus, Written
from discovery.base.traffic.health import Hold
from discovery.cluster.catalog import service_plan
from discovery.cluster.catalog.planner import CatalogPlan
from discovery.cluster.catalog.reader import CatalogReader


def store_legacy_hold(registry: Any, service: str, id: str, hold: Hold) -> None:
    """Apply the commands of an operator's hold at the last level that had no records for it."""
    catalog = CatalogPlan(registry.store)
    if record := CatalogReader(registry.store, ()).record(id, service):
        service_plan.set_legacy_hold(catalog, record, hold)

    level, registry.level = registry.level, feature_levels.HOLDS - 1
    if not catalog.plan.empty:
        assert isinstance(registry.apply(catalog.plan.batch()), Written)
    assert isinstance(registry.apply(SetStatus("default", service, id, hold)), Written)
    registry.level = level
