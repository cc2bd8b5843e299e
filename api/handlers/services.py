"""Handlers for namespaces and services: lists, settings and instance counts."""

from __future__ import annotations

from collections.abc import Iterator

from aiohttp import web

from discovery import limits
from discovery.api.handlers import aliases, topics
from discovery.api.request.context import Call
from discovery.api.request.pagination import filter_names, in_slices, names_after, page_of, take_page
from discovery.api.schema import codec, requests, views
from discovery.api.schema.responses import Namespaces, ServiceCount
from discovery.command import DeleteService, SetService
from discovery.errors import Conflict, NotFound
from discovery.model import Service
from discovery.registry.topics import index_of
from discovery.store import Store


def _names(call: Call) -> tuple[str, str]:
    return requests.names(call.parameters["namespace"], call.parameters["service"])[:2]


async def list_namespaces(call: Call) -> web.StreamResponse:
    """List namespaces."""
    store = call.store
    page = page_of(call)
    index, revision = store.index_of_catalog(), store.revision
    readable = filter_names(
        names_after(store.namespaces(), page.after), lambda name: call.access.allows_any_in("read", name)
    )
    names, next_after = await take_page(readable, page.limit, str)
    body: Namespaces = {"namespaces": names}
    if next_after is not None:
        body["next"] = next_after
    return call.read_response(body, index, revision)


async def list_services(call: Call) -> web.StreamResponse:
    """List the services of a namespace."""
    namespace = requests.name("namespace", call.parameters["namespace"])
    store = call.store
    page = page_of(call)
    index, revision = index_of(store, topics.services(call)), store.revision
    readable = filter_names(
        names_after(store.services(namespace), page.after), lambda name: call.can_read(namespace, name)
    )
    names, next_after = await take_page(readable, page.limit, str)
    items = [_service_counts(store, namespace, name) async for name in in_slices(names)]
    return call.read_response(views.page("services", items, next_after, revision), index, revision)


def _service_counts(store: Store, namespace: str, name: str) -> ServiceCount:
    instances, ready = store.counts(namespace, name)
    return {"name": name, "instances": instances, "ready": ready, "braked": store.braked(namespace, name)}


async def get(call: Call) -> web.StreamResponse:
    """Get the settings and instance counts of a service. 404 if it has neither settings nor instances."""
    namespace, name = _names(call)
    store = call.store
    index = store.index_of_service(namespace, name)
    record, counts = store.service(namespace, name), store.counts(namespace, name)
    if record is None and not counts[0]:
        return call.not_found(NotFound(f"no service {name} in namespace {namespace}"), index)
    view = views.service(namespace, name, record, counts, store.braked(namespace, name), call.app.zone)
    return call.read_response(view, index, store.revision)


async def put(call: Call) -> web.StreamResponse:
    """Replace the settings of a service. Without allow_from, that list is kept."""
    namespace, name = _names(call)
    spec, clears_callers = requests.service(namespace, name, call.body)
    if_revision = call.number("if_revision")
    if _target(call.store, spec, spec.external_name, call.app.zone) is not None:
        await call.registry.barrier()
    _check_loop(call.store, spec, call.app.zone)
    retained = await aliases.check(call, spec, if_revision)
    try:
        result = await call.write(SetService(spec, if_revision, retained, clears_callers))
    except Conflict as conflict:
        raise aliases.with_owner(call, spec, conflict) from None
    counts = call.store.counts(namespace, name)
    braked = call.store.braked(namespace, name)
    view = views.service(namespace, name, result.service, counts, braked, call.app.zone)
    if spec.dns_ttl is not None and (notes := views.ttl_notes(spec.dns_ttl, call.app.resolver.ttl_max)):
        view["notes"] = notes
    return await call.write_response(result, 201 if result.created else 200, view)


async def delete(call: Call) -> web.StreamResponse:
    """Delete the settings of a service. 409 while it has instances or allowed callers."""
    return await call.write_response(await call.write(DeleteService(*_names(call), call.number("if_revision"))), 204)


def _check_loop(store: Store, spec: Service, zone: str) -> None:
    """Reject an external name whose CNAME chain through service names and exact aliases leads back to the service.

    Two concurrent writes can still create a loop, so the DNS server also limits the length of a chain.
    """
    if any(target == (spec.namespace, spec.name) for target in _chain(store, spec, zone)):
        codec.reject("external_name", "must not lead back to the service itself", spec.external_name)


def _chain(store: Store, spec: Service, zone: str) -> Iterator[tuple[str, str]]:
    external = spec.external_name
    for _ in range(limits.CNAME_CHAIN_MAX):
        target = _target(store, spec, external, zone)
        if target is None:
            return
        yield target
        record = store.service(*target)
        external = None if record is None else record.spec.external_name


def _target(store: Store, spec: Service, name: str | None, zone: str) -> tuple[str, str] | None:
    """Return the service that has ``name`` as its DNS name or as an alias, once ``spec`` is stored."""
    if name is None:
        return None
    own = (spec.namespace, spec.name)
    if name in spec.aliases:
        return own
    owner = store.aliases.owner(name)
    return _service_in_zone(name, zone) if owner in (None, own) else owner


def _service_in_zone(name: str, zone: str) -> tuple[str, str] | None:
    """Return (namespace, service) if ``name`` is the DNS name of a service in ``zone``."""
    suffix = f".svc.{zone}"
    if not name.endswith(suffix):
        return None
    service, _, namespace = name.removesuffix(suffix).partition(".")
    return (namespace, service) if namespace and "." not in namespace else None
