"""Connect the stored Consul checks to the check engine (``checks``): load them, and record results."""

import asyncio
import logging
from collections.abc import Sequence
from typing import Final

from discovery.base.command import ReportChecks
from discovery.base.errors import ClientError
from discovery.base.model import InstanceRecord, Verdict
from discovery.base.reserved_keys import catalog_names, mirrored
from discovery.base.reserved_keys.catalog_records import CheckRecord, check_at, key_of
from discovery.base.traffic.health import worst
from discovery.cluster.catalog import check_definition, check_plan, check_rules
from discovery.cluster.catalog.checks.results import OUTPUT_CHARS_MAX, ConsulCheck, ConsulResult, Outcome
from discovery.cluster.catalog.fields import ConsulError
from discovery.cluster.catalog.planner import CatalogPlan
from discovery.cluster.catalog.reader import CatalogReader
from discovery.cluster.catalog.writer import CatalogWriter
from discovery.cluster.registry.served import ServedRegistry
from discovery.cluster.store import Store

logger: Final = logging.getLogger(__name__)

BATCH_SIZE: Final = 32  # results planned per event loop iteration
_NAME_CHARS_MAX: Final = 100  # of a name in an output
_HAS_AGENT: Final = b'"agent"'


class StoredChecks:
    """The :class:`discovery.host.checks.runner.ConsulSource` of nodes and edges."""

    prefix = catalog_names.CHECKS

    def affected_by(self, key: str) -> str | None:
        """Return the key of the check whose record or output is at ``key``, if any."""
        if key.startswith(catalog_names.OUTPUTS):
            return catalog_names.CHECKS + key.removeprefix(catalog_names.OUTPUTS)
        return key if key.startswith(catalog_names.CHECKS) else None

    def load(self, store: Store, key: str) -> ConsulCheck | None:
        """Return the check at a key, if there is one that an agent runs."""
        stored = store.key(key)
        if stored is None or _HAS_AGENT not in stored.value:  # avoids decoding TTL checks
            return None
        record = check_at(key, stored, store.key(catalog_names.output_key(key)))
        return None if record is None else check_definition.runnable(record)

    def alias(self, store: Store, key: str) -> Outcome:
        """Return the worst status among the checks of the service or node that an alias check follows.

        The output names the failing check but omits its output, which the reader may not be allowed to see.
        """
        reader = CatalogReader(store, ())
        record = reader.check_at(key)
        checks = None if record is None else _aliased_checks(store, reader, record)
        if checks is None:
            return Outcome("critical", "The aliased service or node could not be found.")
        checks = [check for check in checks if key_of(check) != key]
        status = worst([check.status for check in checks])
        if status == "passing":
            return Outcome(status, "All checks passing." if checks else "No checks found.")
        name = next(check.name for check in checks if check.status == status)
        return Outcome(status, f'Aliased check "{name[:_NAME_CHARS_MAX]}" failing')


def _aliased_checks(store: Store, reader: CatalogReader, alias: CheckRecord) -> list[CheckRecord] | None:
    node_name, service_id = check_definition.alias_of(alias)
    if not service_id:
        if (node := reader.node(node_name)) is not None:
            return reader.checks_of_node(node)
        instances = store.mirrored_nodes.get(node_name)
        return mirrored.node(next(iter(instances.values()))).check_records() if instances else None
    entry = check_rules.aliased_service(store, reader, alias)
    return None if entry is None else reader.effective_checks(entry)


async def record_results(registry: ServedRegistry, results: Sequence[ConsulResult], actor: str) -> None:
    """Record the results whose checks are still at the revision that was probed. Raises ServerError."""
    for start in range(0, len(results), BATCH_SIZE):
        batch = await _pass_brake(registry, results[start : start + BATCH_SIZE], actor)
        tasks = (_record(registry, result, actor) for result in batch)
        for error in await asyncio.gather(*tasks, return_exceptions=True):
            if error is not None:
                raise error


async def _pass_brake(registry: ServedRegistry, results: Sequence[ConsulResult], actor: str) -> list[ConsulResult]:
    """Return the results that the eviction brake does not hold back.

    The brake is part of ``ReportChecks``. For a service that has one, that command therefore takes the instance out
    first, and the check becomes critical only if it did. Otherwise the check keeps its status, like a braked TTL check.
    """
    verdicts: dict[tuple[str, str, str], Verdict] = {}
    for result in results:
        if (instance := _braked_instance(registry.store, result)) is not None:
            spec = instance.spec
            location = (spec.namespace, spec.service, spec.id)
            if result.overdue or location not in verdicts:
                detail = result.output[:OUTPUT_CHARS_MAX]
                verdicts[location] = Verdict(*location, instance.mod_revision, "not_ready", detail, result.overdue)
    if not verdicts:
        return list(results)
    await registry.write(ReportChecks(tuple(verdicts.values())), actor=actor)
    return [result for result in results if _braked_instance(registry.store, result) is None]


def _braked_instance(store: Store, result: ConsulResult) -> InstanceRecord | None:
    """Return the ready instance that a result would take out of a service that has an eviction brake."""
    check = check_at(result.key, store.key(result.key)) if result.status == "critical" else None
    if check is None or check.modify != result.revision or check.status == "critical" or not check.label:
        return None
    if store.brake_timeout_ms(catalog_names.NAMESPACE, check.label) is None:
        return None
    instance = store.instance(catalog_names.NAMESPACE, check.label, check.instance)
    return instance if instance is not None and instance.spec.status == "ready" else None


async def _record(registry: ServedRegistry, result: ConsulResult, actor: str) -> None:
    def record(catalog: CatalogPlan) -> None:
        check = check_at(result.key, catalog.plan.key(result.key))
        if check is not None and check.modify == result.revision:
            check_plan.record_result(catalog, check, result.status, result.output)

    try:
        await CatalogWriter(registry, actor).run(record)
    except (ClientError, ConsulError) as error:  # a retry would fail too, and delay the other results
        logger.warning("cannot record the result of the Consul check stored at %s, skipping it: %s", result.key, error)
