"""``GET /api/v1/syncs``: the state of each sync, from its keys (:mod:`discovery.base.reserved_keys.sync_keys`)."""

from collections.abc import Iterator
from operator import attrgetter
from typing import Final

from aiohttp import web

from discovery.api.http import read_budget
from discovery.api.request.context import Call
from discovery.api.request.router import Endpoint, Route
from discovery.api.schema import views
from discovery.api.schema.responses.syncs import Syncs, SyncView
from discovery.base import limits, model
from discovery.base.access.acl import AccessTarget
from discovery.base.naming import sites
from discovery.base.reserved_keys import sync_keys
from discovery.cluster.store import Store


async def list_syncs(call: Call) -> web.StreamResponse:
    """List the syncs, and whether their data is stale."""
    store, items = call.store, []
    for kind, name in _candidates(store):
        await read_budget.checkpoint()
        if model.is_label(kind) and sites.NAME.fullmatch(name) and (view := _view(call, store, kind, name)):
            items.append(view)
    return call.json_response(Syncs(items, store.revision))


def _candidates(store: Store) -> Iterator[tuple[str, str]]:
    """Yield each kind and name below the prefix of the syncs, reading one key of each."""
    after = None
    while found := store.keys(sync_keys.ALL, after, 1):
        after = found[0][0]
        kind, name, rest = [*after.split("/", 3)[1:], "", ""][:3]
        if rest:
            after = f"{sync_keys.prefix(name, kind)[:-1]}0"  # the character after the slash
        yield (kind, name) if rest else ("", "")


def _view(call: Call, store: Store, kind: str, name: str) -> SyncView | None:
    """Return the view of a sync, or ``None`` if it has no state or the client may not see it."""
    sync, prefix = f"{kind}/{name}", sync_keys.prefix(name, kind)
    may_read = call.access.allows("read") or call.access.allows("read", AccessTarget(key=sync_keys.stale_key(sync)))
    if not may_read and not (kind == sync_keys.CLUSTER and _may_read_site(call, store, name)):
        return None
    leases, replicas, followers = (
        {key.lease: key for _, key in store.keys(f"{prefix}{part}/", None, limits.LIST_LIMIT_MAX) if key.lease}
        for part in (sync_keys.LEASE, sync_keys.REPLICA, sync_keys.CONNECTED)
    )
    record = store.key(sync_keys.stale_key(sync))
    if not (leases or replicas or followers or record):
        return None
    mark = sync_keys.decode_stale(record.value) if record else None
    others = (record, store.key(f"{prefix}{sync_keys.SOURCE}"))
    keys = len(leases) + sum(key is not None and key.lease in leases for key in others)
    states = [sync_keys.connected_problem(key.value) for key in followers.values()]
    problems = [text for text in states if text is not None]
    report = sync_keys.current_report([key.value for key in sorted(replicas.values(), key=attrgetter("mod_revision"))])
    reason = mark.reason if mark else max(problems, default="")
    return SyncView(
        sync=sync,
        kind=kind,
        name=name,
        replicas=len(replicas),
        connected=len(problems),
        instances=sum(map(store.lease_weight, leases)) - keys + sum(count for _, count in report.instances),
        stale=record is not None,
        stale_since=views.timestamp(round(mark.since * 1000)) if mark else None,
        reason=reason if may_read else "",
        warnings=report.warnings,
    )


def _may_read_site(call: Call, store: Store, site: str) -> bool:
    suffix = sites.mirror_namespace("", site)
    return any(name.endswith(suffix) and call.access.allows_any_in("read", name) for name in store.namespaces())


ROUTES: Final = (
    Route.of(
        "syncs",
        "/api/v1/syncs",
        GET=Endpoint(list_syncs, responses={200: Syncs}, permission="read", scope="each"),
    ),
)
