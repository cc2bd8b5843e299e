"""Handler for the results of health checks, whichever API registered them.

A Consul check has a stored status and output. A native instance stores only the combined result of its checks. The
agent that runs them adds its latest probes from memory; other agents go by the status and the instance's events.
"""

from collections.abc import Iterator, Sequence
from typing import Final, Literal

import msgspec
from aiohttp import web

from discovery.api.handlers import instance_search
from discovery.api.request.context import Call
from discovery.api.request.pagination import PAGE_QUERY, SCAN_STEP, Page, names_after, page_of, take_page
from discovery.api.schema import requests, views
from discovery.api.schema.responses.check_results import (
    CheckResult,
    CheckResults,
    ConsulNames,
    InstanceResults,
    ResultStatus,
)
from discovery.base.model import Event, Instance, InstanceRecord
from discovery.base.reserved_keys import catalog_names, catalog_records
from discovery.base.reserved_keys.agents import LIVENESS_CHECK
from discovery.cluster.catalog.checks.redaction import public_output
from discovery.cluster.catalog.reader import CatalogReader
from discovery.cluster.registry import topics
from discovery.host.checks import outputs, runner

QUERY: Final = PAGE_QUERY | {"id", "status"}
_CHECK_BYTES: Final = 300  # the size of a result without its texts
_CONSUL_TYPES: Final = {catalog_records.LIVENESS: "agent", "": "external"}


class _Selection(msgspec.Struct):
    namespace: str
    service: str
    ids: list[str] | None
    status: str | None
    page: Page


def _selection(call: Call) -> _Selection:
    namespace, service = call.service_in_path()
    ids = instance_search.requested_ids(call)
    status = call.option("status")
    return _Selection(namespace, service, ids, None if status is None else requests.status(status), page_of(call))


def topic(call: Call) -> topics.Topic:
    """Validate the request and return its topic. Check results have no index of their own."""
    _selection(call)
    return topics.ANYTHING


async def list_results(call: Call) -> web.StreamResponse:
    """List the instances of a service with the status and output of their checks."""
    selection, revision = _selection(call), call.store.revision
    page, next_after = await take_page(_results(call, selection), selection.page.limit, lambda item: item.id, _size)
    return call.read_response(CheckResults(page, revision, next_after or msgspec.UNSET), revision, revision)


def _size(item: InstanceResults) -> int:
    return sum(_CHECK_BYTES + len(check.name) + len(check.output) + len(check.notes) for check in item.checks)


def _is_undelivered(call: Call, spec: Instance) -> bool:
    if not call.edition:
        return False
    committed = call.registry.store.instance(spec.namespace, spec.service, spec.id)
    return committed is None or committed.spec.addresses != spec.addresses or committed.spec.ports != spec.ports


def _results(call: Call, selection: _Selection) -> Iterator[InstanceResults | None]:
    """Yield the selected instances, and ``None`` wherever the caller may pause."""
    store = call.store
    owner = (selection.namespace, selection.service)
    reader = CatalogReader(store, call.registry.status().members)
    changes = _last_changes(store.events(None, *owner))
    ids = selection.ids or instance_search.candidate_ids(store, instance_search.common_filters(call), *owner)
    for number, id in enumerate(names_after(ids, selection.page.after), 1):
        record = store.instance(*owner, id)
        if record is not None and selection.status in (None, record.spec.status):
            consul, checks = _consul_results(reader, record.spec)
            checks += _native_results(call, record, changes.get(id))
            braked = record.lease in store.braked_leases() or reader.is_braked(record.spec)
            results = InstanceResults(id, record.spec.status, consul, braked, checks)
            if _is_undelivered(call, record.spec):
                results.undelivered = True
            yield results
            yield None
        elif number % SCAN_STEP == 0:
            yield None


def _last_changes(events: Sequence[Event]) -> dict[str, Event]:
    """Return the last event that checks caused for each instance, unless it was registered afterwards."""
    changes: dict[str, Event] = {}
    for event in events:
        if event.kind == "registered":
            changes.pop(event.id, None)
        elif event.kind == "check_failed" or (event.kind == "updated" and event.detail):
            changes[event.id] = msgspec.structs.replace(event, detail=public_output(event.detail))
    return changes


def _consul_results(reader: CatalogReader, spec: Instance) -> tuple[ConsulNames | None, list[CheckResult]]:
    record = reader.record(spec.id, spec.service) if spec.namespace == catalog_names.NAMESPACE else None
    if record is None:
        return None, []
    node = None if record.node == catalog_names.CLUSTER_NODE else reader.node(record.node)
    of_node = catalog_records.applicable(reader.checks_of_node(node), record) if node else ()
    own = (
        check for check in reader.stored_checks(spec.service, spec.id) if not catalog_records.is_operator_check(check)
    )
    checks = [*own, *of_node]
    return ConsulNames(record.name, record.id, record.node), list(map(_consul_result, checks))


def _consul_result(check: catalog_records.CheckRecord) -> CheckResult:
    is_liveness = not check.label and check.id == LIVENESS_CHECK
    kind = _CONSUL_TYPES.get(catalog_records.LIVENESS if is_liveness else check.kind, check.kind)
    scope: Literal["instance", "node"] = "instance" if check.label else "node"
    output = public_output(check.output) if check.kind == "http" else check.output
    return CheckResult(check.id, check.name, kind, scope, check.status, output, check.notes, check.agent or None, None)


def _native_results(call: Call, record: InstanceRecord, change: Event | None) -> list[CheckResult]:
    spec = record.spec
    if spec.checks is None:
        return []
    probes = runner.latest_outcomes(call.registry.waiting, record)
    agent = call.registry.node_id if probes else spec.checks.node
    results = []
    for position, check in enumerate(spec.checks.items):
        name = outputs.native_name(check, check.target or spec.addresses[check.place])
        status, output, since = _stored_result(spec, name, change)
        probe = probes[position] if probes else None
        if probe is not None:
            status, output, since = probe.status, probe.output, since if probe.status == status else None
        results.append(
            CheckResult(f"checks[{position}]", name, check.type, "instance", status, output, "", agent, since)
        )
    return results


def _stored_result(spec: Instance, name: str, change: Event | None) -> tuple[ResultStatus, str, str | None]:
    """Infer the status, output and time of a native check from its instance and the last event of its checks."""
    if spec.status == "ready" and not spec.warning:
        return "passing", "", None
    if change is None or not change.detail.startswith(f"{name}: "):
        return "unknown", "", None
    failed = change.kind == "check_failed"
    if spec.status != ("not_ready" if failed else "ready"):
        return "unknown", "", None
    return "critical" if failed else "warning", change.detail, views.timestamp(change.time_ms)
