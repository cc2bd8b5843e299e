"""``GET /api/v1/instances?overview=``: one screen of the web UI, whatever the size of the registry."""

import contextlib
from bisect import insort
from collections.abc import AsyncIterator, Iterable, Iterator
from copy import copy
from itertools import islice
from typing import Final, NamedTuple

import msgspec
from aiohttp import web
from msgspec.structs import replace

from discovery.api.handlers import audit, instances, outages, topics
from discovery.api.handlers.instance_search import can_read_agents, service_address, service_at
from discovery.api.http import read_budget
from discovery.api.request.context import Call
from discovery.api.request.listing import (
    Counts,
    Failures,
    HostTally,
    ListedService,
    Listing,
    ServiceTally,
    consul_name,
    host_named_by,
    name_in,
)
from discovery.api.request.listing_cache import SharedListing, keep
from discovery.api.request.pagination import PAGE_QUERY, SCAN_STEP, in_slices, page_of, take_page
from discovery.api.request.search import FailedSuspect, Row, Search, row_of, state_of
from discovery.api.schema import codec, views
from discovery.api.schema.responses.events import EventView
from discovery.api.schema.responses.instances import InstanceView
from discovery.api.schema.responses.services import SettingsView
from discovery.base import limits
from discovery.base.model import OWN_SERVICE, Event, InstanceRecord
from discovery.base.naming import sites
from discovery.base.reserved_keys import catalog_names
from discovery.base.syntax import inputs
from discovery.cluster.catalog.checks.redaction import public_output
from discovery.cluster.registry.topics import Topic
from discovery.cluster.store.tables.catalog import settings_size

QUERY: Final = frozenset({"overview", "service", "services", "search", "id", "from"})
_COMMON_QUERY: Final = frozenset({"overview", "namespace", "from", "consistency", "index", "wait"})
_QUERY_BY_KIND: Final = {
    "services": PAGE_QUERY | {"service", "search", "services"},
    "instances": PAGE_QUERY | {"service", "search", "id"},
    "hosts": frozenset({"host", "limit"}),
}
_FAILURES: Final = frozenset({"expired", "container_died", "check_failed"})
_RETURNS: Final = frozenset({"registered", "deregistered", "drained", "revoked"})  # the instance had come back
_EXAMPLES_MAX: Final = 12
_ITEM_BYTES: Final = 500  # of a failure or a service as JSON
_BYTE_WEIGHT: Final = limits.LIST_BYTES_MAX // limits.OVERVIEW_BYTES_MAX  # ends a page at the lower limit
_SEPARATOR: Final = "|"  # between the places of a service and a row in ``after``


class ServiceSummary(msgspec.Struct, omit_defaults=True):
    """A service with the counts of all its instances, whatever the search. ``index`` is that of its last change.

    ``address`` is its service address, if DNS answers with one.
    """

    namespace: str
    name: str
    counts: Counts
    index: int
    consul_name: str = ""
    address: str = ""
    settings: SettingsView | None = None


class Examples(msgspec.Struct):
    """A number of names, and some of them."""

    count: int
    names: list[str]


class ServiceDetails(msgspec.Struct):
    """The tags of a service, its instances with mesh ports by status, and those with none or also plain ports."""

    tags: Examples
    meshed: dict[str, int]
    bare: Examples
    mixed: Examples


class AllInstances(msgspec.Struct, kw_only=True):
    """A page of instances. The members for counts and failures need ``?overview=``."""

    settings: SettingsView | msgspec.UnsetType = msgspec.UNSET
    instances: list[InstanceView]
    revision: int
    totals: Counts | msgspec.UnsetType = msgspec.UNSET
    services: list[ServiceSummary] | msgspec.UnsetType = msgspec.UNSET
    details: ServiceDetails | msgspec.UnsetType = msgspec.UNSET
    next: str | msgspec.UnsetType = msgspec.UNSET
    address_owner: str | msgspec.UnsetType = msgspec.UNSET
    failures: list[EventView] | msgspec.UnsetType = msgspec.UNSET
    hosts: dict[str, int] | msgspec.UnsetType = msgspec.UNSET
    critical_hosts: dict[str, int] | msgspec.UnsetType = msgspec.UNSET


class _Item(NamedTuple):
    """An item of a page: a row, or a service without rows."""

    place: str
    service: ListedService
    row: Row | None = None


def topic(call: Call) -> Topic:
    """Return the topic of the list, after rejecting what the handler would reject."""
    if _kind(call) is not None:
        _scope(call)
        _search(call)
        audit.time_ms(call, "from")
    return topics.all_instances(call)


async def list_all(call: Call) -> web.StreamResponse:
    """List the instances of all namespaces, or with ``overview`` count, search and sort them by urgency."""
    kind = _kind(call)
    if kind is None:
        return await instances.list_all(call)
    call.with_etag = False  # failures also leave with their events, which does not advance the index
    index = call.store.index_of_catalog()
    revision = call.store.revision
    body = AllInstances(instances=[], revision=revision)
    if kind != "hosts":
        await _add_page(call, body, with_rows=kind == "instances")
    elif (host := call.option("host")) is not None:
        records = await _on_host(call, host)
        body.instances = [_instance_view(call, record) async for record in in_slices(records)]
    else:
        await _add_hosts(call, body)
    return call.read_response(body, index, revision)


# Parameters


def _kind(call: Call) -> str | None:
    """Return ``?overview=``. Raises InvalidInput, also for a parameter that would have no effect."""
    kind = call.option("overview")
    if kind is None:
        if unused := QUERY.intersection(call.query):
            codec.reject(min(unused), "requires overview")
    elif kind not in _QUERY_BY_KIND:
        codec.reject("overview", "must be services, instances or hosts", kind)
    elif unused := frozenset(call.query) - _COMMON_QUERY - _QUERY_BY_KIND[kind]:
        codec.reject(min(unused), f"cannot be combined with overview={kind}")
    return kind


def _scope(call: Call) -> tuple[str, ...]:
    for name, needed in (("service", "namespace"), ("id", "service")):
        if name in call.query and needed not in call.query:
            codec.reject(name, f"requires {needed}")
    return tuple(filter(None, [call.name_option("namespace"), call.name_option("service")]))


def _search(call: Call) -> Search:
    search = Search.parse(call.option("search") or "")
    if len(search.words) + len(search.states) > limits.SEARCH_WORDS_MAX:
        codec.reject("search", f"must have at most {limits.SEARCH_WORDS_MAX} words")
    return msgspec.structs.replace(search, words=tuple([_name_if_service_address(call, word) for word in search.words]))


def _name_if_service_address(call: Call, word: str) -> str:
    """Translate a word of a search. A listing does not follow the keys that hold the service addresses."""
    service = service_at(call.store, word) if inputs.IPV4.fullmatch(word) else None
    return word if service is None else "/".join(service) + " "  # the space excludes longer names


# Listings


@contextlib.asynccontextmanager
async def _listing(call: Call, search: Search) -> AsyncIterator[Listing]:
    """Yield the current listing, which does not change within the block. Clients with equal permissions share it."""
    store = call.registry.store
    scope = _scope(call)
    access = call.access
    key = store.history, access.read_scope, scope, search
    cache = call.app.listing_cache
    shared = cache.of(store).get(key) or SharedListing()
    keep(cache, key, shared)
    async with shared.lock:
        failures = await _failures(call)
        if shared.listing is None or not shared.listing.can_follow(store):
            shared.listing = Listing(scope, search, access)
            read_budget.take_ticket("overview scan")  # scans take turns, and do not hold up other reads of this path
        differences = call.app.view.changes() if call.edition else []
        in_view = {(change.namespace, change.service, change.name) for change in differences}
        budget = read_budget.current()
        for _ in shared.listing.refresh(store, failures, outages.suspects_now(call), call.store, in_view):
            if not budget.has_time():
                await read_budget.pause()
        if store is call.registry.store:
            keep(cache, key, shared)
        yield shared.listing


async def _failures(call: Call) -> Failures:
    """Return the instances that have failed since ``?from=``, and have not come back."""
    start_ms = audit.time_ms(call, "from") or 0
    members = {member.id for member in call.registry.status().members}
    failures: Failures = {}
    for number, event in enumerate(call.store.events(), 1):
        if number % SCAN_STEP == 0:
            await read_budget.checkpoint()
        if event.kind in _FAILURES:
            names = event.namespace, event.service
            is_removed_node = names == OWN_SERVICE and event.id not in members
            if event.time_ms >= start_ms and not (event.planned or is_removed_node):
                detail = public_output(event.detail)  # a search must not match a secret either
                shown = event if detail == event.detail else replace(event, detail=detail)
                failures.setdefault(names, {})[event.id] = shown
        elif failures and event.kind in _RETURNS:
            failures.get((event.namespace, event.service), {}).pop(event.id, None)
    return failures


# Services and instances


async def _add_page(call: Call, body: AllInstances, *, with_rows: bool) -> None:
    page = page_of(call)
    search = _search(call)
    async with _listing(call, search) as found:
        select = _rows if with_rows else _services
        items, next_after = await take_page(
            select(call, found, page.after or ""),
            page.limit,
            lambda item: item.place,
            lambda item: _weight(call, item) if with_rows else 0,
        )
        # The counts cover all instances, whatever the search.
        unfiltered = _listing(call, Search()) if search else contextlib.nullcontext(found)
        async with unfiltered as everything:
            await _add_counts(call, body, everything, items, with_settings=with_rows or "service" in call.query)

    if next_after is not None:
        body.next = next_after
    body.failures = []
    async for item in in_slices(items):
        if isinstance(item.row, InstanceRecord):
            body.instances.append(_instance_view(call, item.row))
        elif isinstance(item.row, Event):
            body.failures.append(views.event(item.row))


def _services(call: Call, listing: Listing, after: str) -> Iterator[_Item | None]:
    services: Iterable[ListedService] = listing.services_from(after)
    if (names := call.option("services")) is not None:
        wanted = set(codec.ascii_lower(names).split(","))
        named = filter(None, map(listing.services.get, wanted))
        services = sorted(named, key=lambda service: service.place)
    for service in services:
        if service.place > after:
            yield _Item(service.place, service)
        yield None


def _rows(call: Call, listing: Listing, after: str) -> Iterator[_Item | None]:
    service_place, _, row_place = after.partition(_SEPARATOR)
    text = call.option("id")
    ids = None if text is None else set(text.split(","))

    def items(service: ListedService, place: str, start: str) -> Iterator[_Item | None]:
        for own_place, row in service.rows_after(start, ids):
            yield _Item(f"{place}{_SEPARATOR}{own_place}", service, row)
            yield None

    # The last page ended in this service. It continues where it was, even if its urgency has changed.
    continued = listing.services.get(name_in(service_place))
    if continued is not None:
        yield from items(continued, service_place, row_place)
    for service in listing.services_from(service_place):
        if service is continued:
            continue
        if not service.rows:
            yield _Item(service.place, service)
        yield from items(service, service.place, "")


def _row_weight(row: Row | None) -> int:
    size = instances.json_size(row) if isinstance(row, InstanceRecord) else _ITEM_BYTES
    return _BYTE_WEIGHT * size


def _weight(call: Call, item: _Item) -> int:
    """Return what an item takes of a page, with its share of the service's settings."""
    record = call.store.service(item.service.namespace, item.service.name)
    settings_bytes = 0 if record is None else _ITEM_BYTES + settings_size(record.spec)
    return _row_weight(item.row) + _BYTE_WEIGHT * settings_bytes // max(1, len(item.service.rows))


async def _add_counts(
    call: Call, body: AllInstances, listing: Listing, items: list[_Item], *, with_settings: bool
) -> None:
    store = call.store
    body.totals = copy(listing.totals)
    body.services = []
    services_on_page = dict.fromkeys((item.service.namespace, item.service.name) for item in items)
    async for names in in_slices(services_on_page):
        service = listing.services.get("/".join(names))
        counts = Counts() if service is None else copy(service.counts)
        summary = ServiceSummary(*names, counts, store.index_of_service(*names), consul_name(store, *names))
        summary.address = service_address(store, *names)
        record = store.service(*names) if with_settings else None
        if record is not None:
            summary.settings = views.settings(record.spec)
        body.services.append(summary)

    tally = listing.tally
    if isinstance(tally, ServiceTally):
        body.details = ServiceDetails(
            tags=_examples(tally.tags),
            meshed=dict(tally.meshed),
            bare=_examples(tally.bare),
            mixed=_examples(tally.mixed),
        )


def _examples(names: dict[str, int]) -> Examples:
    return Examples(len(names), sorted(islice(names, _EXAMPLES_MAX)))


def _instance_view(call: Call, record: InstanceRecord) -> InstanceView:
    """Return an instance without its remaining lease time, so that the response does not wait for the leader."""
    view = views.instance(record, call.store.brief_lease(record.lease), None, call.app.zone)
    view.consul = call.app.consul_view(record.spec, call.store) or msgspec.UNSET
    view.has_failed = isinstance(record, FailedSuspect) or msgspec.UNSET
    return view


# Hosts


def _agent_addresses(call: Call) -> dict[str, str]:
    """Return the advertised address of each agent, if the client may list the agents."""
    if not can_read_agents(call):
        return {}
    return {name: addresses[0] for name, addresses in call.app.agents.addresses().items() if addresses}


async def _add_hosts(call: Call, body: AllInstances) -> None:
    async with _listing(call, Search()) as listing:
        tally = listing.tally
        assert isinstance(tally, HostTally)
        hosts = tally.named.copy()
        critical = tally.critical_named.copy()
        async for name, address in in_slices(_agent_addresses(call).items()):
            hosts[name] += tally.addressed[address]
            critical[name] += tally.critical_addressed[address]
    body.hosts = dict(hosts)
    body.critical_hosts = dict(critical)


async def _on_host(call: Call, host: str) -> list[InstanceRecord]:
    """Return the first of the instances that :func:`_add_hosts` counts for a host, starting with the unready ones."""
    store = call.store
    limit = page_of(call).limit
    scope = _scope(call)
    address = _agent_addresses(call).get(host, "")
    mirrored = [(catalog_names.NAMESPACE, *names) for names in store.mirrored_nodes.get(host, ())]
    candidates = {(*OWN_SERVICE, host), *store.names_at(host.lower(), address), *mirrored}
    suspects = outages.suspects_now(call)
    first: list[tuple[bool, tuple[str, ...], InstanceRecord]] = []
    async for names in in_slices(candidates):
        record = store.instance(*names)
        namespace, service, _ = names
        is_visible = names[: len(scope)] == scope and call.can_read(namespace, service)
        if record is None or not is_visible or sites.is_mirror(record.spec.namespace):
            continue
        named = host_named_by(record.spec)
        is_on_host = named == host if named else address in record.spec.addresses
        if is_on_host:
            row = row_of(record, suspects)
            insort(first, (state_of(row) in ("passing", "warning"), names, row))
            del first[limit:]
    records, _ = await take_page([record for _, _, record in first], limit, lambda record: record.spec.id, _row_weight)
    return records
