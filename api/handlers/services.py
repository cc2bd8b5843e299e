"""Namespaces and services: lists, settings, counts."""

from __future__ import annotations

from collections.abc import Iterator
from typing import Final

from aiohttp import web

from discovery import limits
from discovery.api.handlers import topics
from discovery.api.request.context import Call
from discovery.api.request.pagination import filter_names, in_slices, names_after, page_of, take_page
from discovery.api.schema import codec, requests, views
from discovery.api.schema.responses import Namespaces, ServiceCount
from discovery.command import DeleteService, SetService
from discovery.errors import NotFound
from discovery.model import Service
from discovery.registry.topics import index_of
from discovery.store import Store

_WHOLE: Final = str


def _names(call: Call) -> tuple[str, str]:
    return requests.names(call.parameters["namespace"], call.parameters["service"])[:2]


async def list_namespaces(call: Call) -> web.StreamResponse:
    """``GET /api/v1/namespaces``."""
    store = call.store
    page = page_of(call)
    index, revision = store.index_of_catalog(), store.revision
    there = filter_names(
        names_after(store.namespaces(), page.after), lambda name: call.access.allows_any_in("read", name)
    )
    names, following = await take_page(there, page.limit, _WHOLE)
    shown: Namespaces = {"namespaces": names}
    if following is not None:
        shown["next"] = following
    return call.read_response(shown, index, revision)


async def list_services(call: Call) -> web.StreamResponse:
    """``GET …/namespaces/{ns}/services``."""
    namespace = requests.label("namespace", call.parameters["namespace"])
    store = call.store
    page = page_of(call)
    index, revision = index_of(store, topics.services(call)), store.revision
    there = filter_names(
        names_after(store.services(namespace), page.after), lambda name: call.can_read(namespace, name)
    )
    names, following = await take_page(there, page.limit, _WHOLE)
    shown = [_service_counts(store, namespace, name) async for name in in_slices(names)]
    return call.read_response(views.page("services", shown, following, revision), index, revision)


def _service_counts(store: Store, namespace: str, name: str) -> ServiceCount:
    instances, ready = store.counts(namespace, name)
    return {"name": name, "instances": instances, "ready": ready, "braked": store.braked(namespace, name)}


async def get(call: Call) -> web.StreamResponse:
    """``GET …/services/{svc}``: settings and counts; 404 when there is neither a setting nor an instance."""
    namespace, name = _names(call)
    store = call.store
    index = store.index_of_service(namespace, name)
    record, counts = store.service(namespace, name), store.counts(namespace, name)
    if record is None and not counts[0]:
        return call.not_found(NotFound(f"no service {name} in namespace {namespace}"), index)
    shown = views.service(namespace, name, record, counts, store.braked(namespace, name), call.app.zone)
    return call.read_response(shown, index, store.revision)


async def put(call: Call) -> web.StreamResponse:
    """``PUT …/services/{svc}``: its settings."""
    namespace, name = _names(call)
    wanted = requests.service(namespace, name, call.body)
    if _service_in_zone(wanted.external_name, call.app.zone) is not None:
        await call.registry.barrier()
    _check_loop(call.store, wanted, call.app.zone)
    result = await call.write(SetService(wanted, if_revision=call.number("if_revision")))
    counts = call.store.counts(namespace, name)
    braked = call.store.braked(namespace, name)
    shown = views.service(namespace, name, result.service, counts, braked, call.app.zone)
    return await call.write_response(result, 201 if result.created else 200, shown)


async def delete(call: Call) -> web.StreamResponse:
    """``DELETE …/services/{svc}``: 204; 409 while instances live."""
    return await call.write_response(await call.write(DeleteService(*_names(call))), 204)


def _check_loop(store: Store, wanted: Service, zone: str) -> None:
    """Refuse an external name whose chain inside the zone leads back to the service itself.

    Two settings written at once may still make a loop; DNS bounds its chains for that (DESIGN section 7).
    """
    if any(target == (wanted.namespace, wanted.name) for target in _chain(store, wanted, zone)):
        codec.reject("external_name", "must not lead back to the service itself", wanted.external_name)


def _chain(store: Store, wanted: Service, zone: str) -> Iterator[tuple[str, str]]:
    external = wanted.external_name
    for _ in range(limits.CNAME_CHAIN_MAX):
        target = _service_in_zone(external, zone)
        if target is None:
            return
        yield target
        record = store.service(*target)
        external = None if record is None else record.spec.external_name


def _service_in_zone(name: str | None, zone: str) -> tuple[str, str] | None:
    """(namespace, service) when ``name`` is the name of a service in our zone."""
    suffix = f".svc.{zone}"
    if name is None or not name.endswith(suffix):
        return None
    service, _, namespace = name.removesuffix(suffix).partition(".")
    return (namespace, service) if namespace and "." not in namespace else None
