"""Eureka's reads: the full list, the delta, and the lookups by application, instance and virtual address."""

import time
from collections import Counter
from collections.abc import Awaitable, Callable, Iterable, Mapping
from typing import Final
from weakref import WeakKeyDictionary

import msgspec
from aiohttp import hdrs, web

from discovery.api.http.compression import Compressor, accepts_gzip
from discovery.api.request import local_reads, suspects
from discovery.api.request.application import Application
from discovery.api.request.context import JSON, STALENESS, Call
from discovery.api.request.pagination import in_slices
from discovery.base import limits
from discovery.base.access.acl import AccessTarget, permission_error
from discovery.base.errors import NotFound, Unavailable
from discovery.base.model import Policy
from discovery.base.reserved_keys import catalog_names
from discovery.base.traffic import selection
from discovery.base.traffic.selection import Profile
from discovery.cluster.registry.sized_cache import SizedCache
from discovery.integrations.eureka import formats, mapping
from discovery.integrations.eureka.listing import DELETED, Entry, EurekaListing

XML: Final = "application/xml"
LARGE_BYTES: Final = 1024 * 1024  # about 1,000 instances
LARGE_REUSE_S: Final = 5.0  # so that a stream of changes does not rebuild a large response for every client

Build = Callable[[Call, EurekaListing, bool], Awaitable[bytes]]
"""Returns the body of a read, in XML if the last argument is true. Raises NotFound."""


class _Cached(msgspec.Struct, frozen=True, gc=False):
    """A response, which is valid while its listing has ``stamp``, and in any case until ``reuse_until_s``."""

    stamp: object
    reuse_until_s: float
    body: bytes
    headers: Mapping[str, str]


class _Caches:
    """The caches of a node or edge."""

    def __init__(self) -> None:
        self._listings: Final = SizedCache[tuple[str, bool], EurekaListing](limits.EUREKA_NAMESPACES_MAX)
        self._responses: Final = SizedCache[object, _Cached](limits.EUREKA_RESPONSES_BYTES_MAX, copies=4)
        self._compressor: Final = Compressor()

    async def respond(self, build: Build, call: Call) -> web.StreamResponse:
        """Return the response to a read. Clients share it only if they may read the same services."""
        namespace, access, request = call.parameters["namespace"], call.access, call.request
        if not access.allows_any_in("read", namespace):
            raise permission_error(access, "read", AccessTarget(namespace))

        staleness_ms = call.registry.staleness_ms()
        # Local clients keep their own listing after the host's view has ended, because a delta must include that end.
        follows_view = call.app.view.was_used and local_reads.follows_view(call)
        has_news = follows_view and call.app.view.has_news
        if build is delta and staleness_ms >= limits.STALE_AFTER_S * 1000 and not has_news:
            # A client then keeps its list and tries its next server. With a delta it would stay at this one.
            raise Unavailable(
                "this server has lost contact with the leader, so it knows no recent changes; try another"
            )

        permissions = "" if access.allows("read", AccessTarget(namespace)) else access.read_scope
        is_xml = "json" not in request.headers.get(hdrs.ACCEPT, "")
        is_compressed = request.method == "GET" and accepts_gzip(request)
        source = (namespace, follows_view)
        listing = self._listings.get(source) or EurekaListing(call.app, namespace, follows_view=follows_view)
        self._listings.put(source, listing, 1)  # together they are bounded by the number of instances
        async with listing.lock:  # identical requests wait for the first, and find its response
            await listing.refresh(time.monotonic())
            viewpoint = call.viewpoint
            if (host := call.app.agents.hosts.of_caller(call.source)) is not None:
                await listing.follow_viewpoint(host.name, viewpoint, time.monotonic())
            audience = (permissions, viewpoint, follows_view, call.edition, suspects.are_ignored(call))
            key = (build, *call.parameters.values(), audience, is_xml, is_compressed)
            cached = self._responses.get(key)
            if cached is None or (cached.stamp is not listing.stamp and time.monotonic() >= cached.reuse_until_s):
                cached = await self._finish(request, listing, await build(call, listing, is_xml))
                self._responses.put(key, cached, len(cached.body) + len(request.raw_path) + 500)
        call.app.recheck_token(call)
        return call.responses.build(
            200, cached.body, XML if is_xml else JSON, {**cached.headers, STALENESS: str(staleness_ms)}
        )

    async def _finish(self, request: web.BaseRequest, listing: EurekaListing, body: bytes) -> _Cached:
        response = web.Response(body=body)
        await self._compressor.compress(request, response)
        assert isinstance(response.body, bytes)
        reuse_s = LARGE_REUSE_S if len(body) > LARGE_BYTES else 0.0
        headers = {**response.headers, hdrs.VARY: "Accept, Accept-Encoding"}
        return _Cached(listing.stamp, time.monotonic() + reuse_s, response.body, headers)


_caches: Final[WeakKeyDictionary[Application[Call], _Caches]] = WeakKeyDictionary()


async def respond(build: Build, call: Call) -> web.StreamResponse:
    """Serve a read. The first one creates the server's caches."""
    caches = _caches.get(call.app)
    if caches is None:
        caches = _caches[call.app] = _Caches()
    return await caches.respond(build, call)


async def _readable(call: Call, listing: EurekaListing, services: Iterable[str]) -> list[Entry]:
    """Return the entries of these services as the client sees them. Omit the services that it may not read."""
    namespace = call.parameters["namespace"]
    viewpoint = call.viewpoint
    with_suspects = {service for service, _ in listing.suspects_for(viewpoint)}
    found: list[Entry] = []
    async for service in in_slices(services):
        if not call.can_read(namespace, service):
            continue
        entries = list(listing.services.get(service, {}).values())
        if viewpoint is not None:
            seen = [entry.seen_from(viewpoint) async for entry in in_slices(entries)]
            entries = [entry for entry in seen if entry.action != DELETED]
        if service in with_suspects or service in listing.idle:
            policy = listing.idle[service].policy if service in listing.idle else None
            entries = await _with_traffic(entries, policy, suspects.min_healthy_ppm(call, namespace, service))
        found += entries
    return found


async def _with_traffic(entries: list[Entry], policy: Policy | None, min_healthy_ppm: int) -> list[Entry]:
    """Omit the instances of a service that get no traffic. Clients choose among those with one virtual address.

    They are not shown as DOWN, because an application reports the status of its own entry as part of its health.
    """
    groups: dict[str, dict[str, Profile]] = {}
    async for entry in in_slices(entries):
        if entry.status == "UP":
            vip = mapping.vips(entry.app, entry.record)["vipAddress"]
            groups.setdefault(vip, {})[entry.id] = selection.profile(entry.record.spec, policy)
    hidden_ids: set[str] = set()
    async for profiles in in_slices(groups.values()):
        left_out = selection.left_out(Counter(profiles.values()), min_healthy_ppm)
        hidden_ids.update(id for id, profile in profiles.items() if profile in left_out)
    return [entry for entry in entries if entry.id not in hidden_ids]


async def _applications(entries: Iterable[Entry], is_xml: bool) -> list[bytes]:
    by_app: dict[str, list[bytes]] = {}
    async for entry in in_slices(entries):
        by_app.setdefault(entry.app, []).append(entry.encoded(is_xml))
    return [formats.application(app, items, is_xml) async for app, items in in_slices(by_app.items())]


async def _list(listing: EurekaListing, entries: list[Entry], is_xml: bool) -> bytes:
    counts = Counter([entry.status for entry in entries])
    return formats.applications(listing.revision, counts, await _applications(entries, is_xml), is_xml)


async def everything(call: Call, listing: EurekaListing, is_xml: bool) -> bytes:
    """List all instances."""
    return await _list(listing, await _readable(call, listing, listing.services), is_xml)


async def delta(call: Call, listing: EurekaListing, is_xml: bool) -> bytes:
    """List the instances that changed recently, with the counts of all instances."""
    namespace = call.parameters["namespace"]
    viewpoint = call.viewpoint
    suspected = listing.suspects_for(viewpoint)
    selective = {service for service, _ in suspected} | listing.idle.keys()
    counts = await _counts(call, listing, excluded=selective)
    recent = in_slices(listing.recent.values())
    entries = [entry async for _, entry in recent if call.can_read(namespace, entry.record.spec.service)]
    if viewpoint is not None or selective:
        offered = await _readable(call, listing, selective)
        counts.update([entry.status for entry in offered])
        entries = [entry for entry in entries if entry.action == DELETED or _key(entry) not in suspected]
        # A change to another instance can hide a suspect or bring it back, so every delta has them all.
        entries += [entry for (service, _), entry in suspected.items() if call.can_read(namespace, service)]
        served = set(map(_key, offered))
        entries = [_as_offered(entry, selective, served) async for entry in in_slices(entries)]
        entries = [entry.seen_from(viewpoint) async for entry in in_slices(entries)]
    # The Java client adopts a new application with all its instances, and removes only those that it visits later.
    entries.sort(key=lambda entry: entry.action == DELETED)
    return formats.applications(listing.revision, counts, await _applications(entries, is_xml), is_xml)


async def _counts(call: Call, listing: EurekaListing, excluded: set[str]) -> Counter[str]:
    """Count the instances that the client gets by status, apart from those of the ``excluded`` services."""
    namespace = call.parameters["namespace"]

    def is_counted(service: str) -> bool:
        return service not in excluded and call.can_read(namespace, service)

    counts = Counter[str]()
    if call.access.allows("read", AccessTarget(namespace)):
        counts.update(listing.totals)
        async for service in in_slices(excluded):
            counts.subtract({status: listing.counts[service, status] for status in listing.totals})
    else:
        async for (service, status), count in in_slices(listing.counts.items()):
            if is_counted(service):
                counts[status] += count
    if (viewpoint := call.viewpoint) is not None:
        withheld = await listing.withheld(viewpoint)
        async for service in in_slices(withheld):
            if is_counted(service):
                counts.subtract(withheld[service])
    return counts


def _key(entry: Entry) -> tuple[str, str]:
    return entry.record.spec.service, entry.record.spec.id


def _as_offered(entry: Entry, selective: set[str], served: set[tuple[str, str]]) -> Entry:
    """Return an entry as deleted if it is not among those that one of the ``selective`` services offers."""
    is_left_out = entry.record.spec.service in selective and _key(entry) not in served
    return entry.deleted() if is_left_out else entry


async def by_vip(field: str, call: Call, listing: EurekaListing, is_xml: bool) -> bytes:
    """List the instances that have a virtual address in ``field``."""
    vip = call.parameters["vip"]
    entries = [
        entry
        async for entry in in_slices(await _readable(call, listing, listing.services_with_vip(vip)))
        if vip in mapping.vips(entry.app, entry.record)[field].split(",")
    ]
    return await _list(listing, entries, is_xml)


async def application(call: Call, listing: EurekaListing, is_xml: bool) -> bytes:
    """List the instances of an application."""
    app = call.parameters["app"].upper()
    entries = [entry for entry in await _readable(call, listing, catalog_names.labels(app)) if entry.app == app]
    if not entries:
        raise NotFound("no such application")
    return formats.as_root(b"application", (await _applications(entries, is_xml))[0], is_xml)


async def instance(call: Call, listing: EurekaListing, is_xml: bool) -> bytes:
    """Get an instance by its ID, in the application in the path or else in any."""
    parameters = call.parameters
    id = parameters["id"]
    services = catalog_names.labels(parameters["app"]) if "app" in parameters else listing.services_with_id(id)
    for service in services:
        entry = listing.services.get(service, {}).get(id)
        if entry is not None and call.can_read(parameters["namespace"], service):
            return formats.as_root(b"instance", entry.encoded(is_xml), is_xml)
    raise NotFound("no such instance")
