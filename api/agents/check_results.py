"""Apply the results of health checks: those of this node, and those that edges send to it."""

from typing import Any, Final

import msgspec
from aiohttp import web

from discovery.api.agents.admission import admitted
from discovery.api.request.context import ALREADY_VISIBLE, Call
from discovery.api.request.token_access import require_agent
from discovery.api.schema import codec, requests
from discovery.api.schema.types import Body, Field, Kind, list_of
from discovery.base.command import ReportChecks
from discovery.base.errors import NotFound
from discovery.base.model import Checks, Verdict
from discovery.base.reserved_keys.catalog_records import check_at
from discovery.cluster.catalog import active_checks
from discovery.cluster.catalog.checks.results import (
    OUTPUT_CHARS_MAX,
    SCRIPT_OUTPUT_BYTES_MAX,
    ConsulResult,
    Renewal,
    ResultBatch,
)
from discovery.cluster.registry.served import ServedRegistry
from discovery.cluster.store import Store
from discovery.host.checks import live_nodes

RESULTS_MAX: Final = 100
"""Results of each kind per request. This many fit into a body, even with the longest keys."""
RENEWALS_MAX: Final = 1_000


class Receipt(msgspec.Struct):
    """The number of results and renewals that were ignored, because the agent does not own their checks."""

    ignored: int


async def apply(registry: ServedRegistry, report: ResultBatch, agent: str) -> None:
    """Renew the leases and write the results of an agent's report. It may be repeated. Raises RegistryError."""
    if report.renewals:
        await registry.heartbeat(report.renewals)
    if report.verdicts:
        await registry.write(ReportChecks(report.verdicts), actor=agent)
    await active_checks.record_results(registry, report.consul, agent)


async def post(call: Call) -> web.StreamResponse:
    """Apply the results of the checks that an edge ran. Results of checks that it does not own are ignored."""
    require_agent(call, name := requests.label("name", call.parameters["name"]))
    report = ResultBatch(**BODY.read(call.body))
    if report.verdicts or report.consul or not live_nodes.is_edge(call.store, name):
        await call.registry.barrier()  # the edge may have followed a node that is ahead of this one
    if not live_nodes.is_edge(call.store, name):
        raise NotFound(f"no edge is registered as agent {name}: register it first")
    accepted = owned(call.store, report, name)
    await apply(call.registry, ResultBatch(renewals=accepted.renewals), name)  # a lease could expire in the queue
    if writes := bool(accepted.verdicts) + len(accepted.consul):
        async with admitted(call, "results", writes):
            await apply(call.registry, ResultBatch(accepted.verdicts, accepted.consul), name)
    return call.json_response(Receipt(_size(report) - _size(accepted)), ALREADY_VISIBLE)


def owned(store: Store, report: ResultBatch, agent: str) -> ResultBatch:
    """Return the part of a report that concerns the agent's own checks."""

    def checks_of(namespace: str, service: str, id: str) -> Checks | None:
        record = store.instance(namespace, service, id)
        checks = record.spec.checks if record else None
        return checks if checks and checks.node == agent else None

    def may_decide(verdict: Verdict) -> bool:
        checks = checks_of(verdict.namespace, verdict.service, verdict.id)
        return checks is not None and (verdict.to != "gone" or any(c.on_failure == "deregister" for c in checks.items))

    def may_renew(item: Renewal) -> bool:
        record = store.instance(*item[:3]) if checks_of(*item[:3]) else None
        terms = store.lease_terms().get(record.lease) if record else None
        return terms is not None and terms.implicit

    def runs(result: ConsulResult) -> bool:
        check = check_at(result.key, store.key(result.key))
        return check is not None and check.agent == agent

    return ResultBatch(
        tuple(filter(may_decide, report.verdicts)),
        tuple(filter(runs, report.consul)),
        tuple(filter(may_renew, report.renewals)),
    )


def _size(report: ResultBatch) -> int:
    return len(report.verdicts) + len(report.consul) + len(report.renewals)


def _item(kind: Any, schema_type: str) -> Kind:
    """Return the type of an item in the JSON form that msgspec gives to ``kind``."""

    def read(field: str, value: object) -> Any:
        try:
            item = msgspec.json.decode(msgspec.json.encode(value), type=kind)
            msgspec.msgpack.encode(item)  # numbers must fit into a command
        except (msgspec.MsgspecError, ValueError, OverflowError, RecursionError) as error:
            codec.reject(field, "is malformed", str(error))
        text = item.detail if isinstance(item, Verdict) else getattr(item, "output", "")
        chars_max = OUTPUT_CHARS_MAX if isinstance(item, Verdict) else SCRIPT_OUTPUT_BYTES_MAX
        if len(text) > chars_max:
            codec.reject(field, f"must have a text of at most {chars_max} characters")
        return item

    return Kind(read, {"type": schema_type})


BODY: Final = Body(
    {
        "verdicts": Field(
            list_of(_item(Verdict, "array"), RESULTS_MAX),
            "For native instances: [namespace, service, id, revision, new status, detail, overdue]",
        ),
        "consul": Field(
            list_of(_item(ConsulResult, "object"), RESULTS_MAX),
            "For Consul checks: objects with key, revision, status, output and overdue",
        ),
        "renewals": Field(
            list_of(_item(Renewal, "array"), RENEWALS_MAX), "Leases to renew: [namespace, service, id, lease]"
        ),
    }
)
