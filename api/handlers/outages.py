"""Handlers for the services that are down or degraded: their list, their metrics, and dismissing their losses."""

import time

from aiohttp import web

from discovery.api.handlers import rivals
from discovery.api.http import read_budget
from discovery.api.request.context import Call
from discovery.api.request.pagination import SLICE, in_slices
from discovery.api.schema import views
from discovery.api.schema.responses.outages import Outage, Outages
from discovery.base.access.acl import EVERYTHING, AccessTarget
from discovery.base.command import Dismiss
from discovery.base.model import OWN_SERVICE
from discovery.cluster.registry.outages import COUNTED, STATES, ServiceHealth, Survey, failed_suspects, is_surveyed
from discovery.cluster.store import Store
from discovery.cluster.store.tables.instance_index import Names


def suspects_now(call: Call) -> set[Names]:
    """Return the instances whose marks have outlasted a reload."""
    return failed_suspects(call.registry.store, time.time_ns() // 1_000_000)


async def _survey(call: Call, store: Store) -> Survey:
    """Examine the services that can have an outage and that the client may read, pausing between slices."""
    survey = Survey(store, time.time_ns() // 1_000_000, suspects_now(call))
    for number, (service, loss) in enumerate(store.services_with_losses(), 1):
        if is_surveyed(service.namespace, service.name) and call.can_read(service.namespace, service.name):
            survey.add(service, loss, store.crashes(service.namespace, service.name))
        if number % SLICE == 0 or len(service.instances) > SLICE:
            await read_budget.checkpoint()
    return survey


async def _add_healthy(call: Call, store: Store, survey: Survey, namespace: str) -> None:
    """Add the other services of a namespace. If they all count, those beyond the limit are not visited."""
    if not (is_surveyed(namespace, "") and call.access.allows_any_in("read", namespace)):
        return
    own_namespace, _ = OWN_SERVICE
    includes_all = namespace != own_namespace and call.access.allows("read", AccessTarget(namespace))
    for number, service in enumerate(store.service_states(namespace), 1):
        if includes_all and survey.is_full:
            survey.add_rest(namespace, store.populated_services(namespace))
            return
        if includes_all or (is_surveyed(namespace, service.name) and call.can_read(namespace, service.name)):
            survey.add(service, None)
        if number % SLICE == 0:
            await read_budget.checkpoint()


async def list_all(call: Call) -> web.Response:
    """List the services that are down, degraded or drained."""
    await read_budget.wait_in_lane("outages")
    survey = await _survey(call, call.store)
    services = [_view(health) async for health in in_slices(survey.worst()) if health.state != "ok"]
    services.sort(key=lambda outage: (STATES.index(outage.state), outage.namespace, outage.service))
    totals, is_partial = survey.totals, not call.access.allows("read", EVERYTHING)
    body = Outages(services, totals["down"], totals["degraded"], totals["drained"], is_partial, rivals.lasting(call))
    return call.json_response(body)


def _view(health: ServiceHealth) -> Outage:
    assert health.state != "ok"
    loss = health.loss
    return Outage(
        health.namespace,
        health.service,
        health.state,
        **{status: health.counts.get(status, 0) for status in COUNTED},
        lost=loss.count if loss else 0,
        lost_until=views.timestamp(loss.until_ms) if loss else None,
        crashes=health.loop.count if health.loop else 0,
        maintenance_hosts=health.maintenance_hosts,
    )


async def metrics(call: Call) -> bytes:
    """Return the metrics of the services that the client may read. An edge has none, because it lacks the losses."""
    if call.registry.status().role == "edge":
        return b""
    store = call.store
    survey = await _survey(call, store)
    async for namespace in in_slices(store.namespaces()):
        await _add_healthy(call, store, survey, namespace)
    return "".join([line async for line in in_slices(survey.metric_lines())]).encode()


async def dismiss(call: Call) -> web.StreamResponse:
    """Dismiss the lost instances and the crashes of a service, so that they no longer make it down or degraded."""
    names = call.service_in_path()
    return await call.write_response(await call.write(Dismiss(*names)), 204)
