"""Apply the rule of :mod:`discovery.base.holders` to the writes of ``/v1/agent``.

Many Consul clients register again after any error. A replaced one therefore gets 200, with a note in a header.
"""

from collections.abc import Awaitable

from aiohttp import web

from discovery.api.consul_wire.request import ConsulRequest
from discovery.api.http.problem import TEXT
from discovery.api.request import loopback, senders
from discovery.base.command import Sender
from discovery.base.errors import HolderConflict
from discovery.base.holders import Holders
from discovery.base.reserved_keys import catalog_names
from discovery.base.reserved_keys.catalog_records import CheckRecord, ServiceRecord, Status, instance_of
from discovery.cluster.catalog.fields import reject
from discovery.cluster.catalog.planner import CatalogPlan
from discovery.integrations.consul.api.catalog_access import scope_for


class _Replaced(HolderConflict):
    """The client of a request has lost this instance to another process."""

    def __init__(self, label: str, instance: str) -> None:
        super().__init__(senders.REPLACED_NOTE)
        self.names = (catalog_names.NAMESPACE, label, instance)


def sender_of(request: ConsulRequest) -> Sender:
    """Return the client of a request. A service file stands for no process."""
    return Sender("") if scope_for(request).caller.from_file else senders.sender_of(request.call)


def _disputed(catalog: CatalogPlan, label: str, instance: str) -> Holders | None:
    """Return the holders of an instance, unless it does not matter who asks. The read guards the plan."""
    record = catalog.plan.instance(label, instance) if label else None
    registrant = None if record is None else record.registrant
    if record is None or registrant is None or not registrant.is_disputed:
        return None
    return catalog.plan.store.holders(record)


def require_holder(request: ConsulRequest, catalog: CatalogPlan, entry: ServiceRecord | CheckRecord) -> None:
    """Stop the plan of a replaced client that would change a service or one of its checks."""
    instance = entry.instance if isinstance(entry, CheckRecord) else instance_of(entry)
    holders = _disputed(catalog, entry.label, instance)
    if holders is not None and holders.is_replaced(sender_of(request), senders.now_ms()):
        catalog.authorize(entry.label)
        raise _Replaced(entry.label, instance)


def require_reporter(request: ConsulRequest, catalog: CatalogPlan, check: CheckRecord, status: Status) -> None:
    """Stop the plan of a TTL report that says nothing about the registered process. Raises ConsulError."""
    holders = _disputed(catalog, check.label, check.instance)
    renewal = "renew" if holders is None else holders.on_heartbeat(sender_of(request))
    if renewal == "renew":
        return
    catalog.authorize_check(check)
    # A Consul service outlives its process, so only its check shows that the ID is free for a rival that lives.
    is_free = status != "critical" and catalog.planned.current(check).status == "critical"
    if renewal == "register" or is_free:
        reject(f'Unknown check ID "{check.id}": it belongs to another process. Register the service again.', 404)
    raise _Replaced(check.label, check.instance)


async def respond(request: ConsulRequest, write: Awaitable[None], *, is_stop: bool = False) -> web.StreamResponse:
    """Return the response to a write whose plan may find that its client was replaced."""
    call = request.call
    try:
        await write
    except _Replaced as replaced:
        if is_stop:
            await senders.note_stop(call, replaced.names)
        else:
            await senders.note_heartbeat(call, replaced.names, sender_of(request))
        return call.responses.build(200, b"", TEXT, {loopback.NOTE: senders.REPLACED_NOTE})
    return request.respond_empty()
