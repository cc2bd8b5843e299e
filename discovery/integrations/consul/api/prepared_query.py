"""Handlers for ``/v1/query``: prepared queries, which store a service lookup under an ID or a name.

A query selects the instances of one service by tags, metadata and health. A *template* is a query for all names that
start with its own. ``Failover`` tries mirrored sites if no local instance matches. ``Near`` is accepted but does not
sort, like ``?near=`` on other endpoints.
"""

import itertools
import uuid
from collections import Counter
from collections.abc import Iterator, Mapping
from functools import partial
from typing import Any, Final

from aiohttp import web
from msgspec.structs import replace

from discovery.api.consul_wire.request import ConsulRequest
from discovery.api.request import suspects
from discovery.api.request.pagination import in_slices
from discovery.base import limits
from discovery.base.access.acl import AccessTarget
from discovery.base.command import Delete
from discovery.base.reserved_keys import catalog_names, core_keys
from discovery.base.reserved_keys.catalog_records import LockRecord, QueryRecord, encode, state_of
from discovery.base.reserved_keys.core_keys import decode
from discovery.base.reserved_keys.prepared_queries import TemplateError, failover_names, failover_sites, render_template
from discovery.base.syntax.regexp import Regexp, RegexpError
from discovery.base.traffic import health, selection
from discovery.base.traffic.selection import Position
from discovery.cluster.catalog import parsing
from discovery.cluster.catalog.fields import (
    QUERY_BODY,
    bool_field,
    check_name,
    duration_ms,
    integer_field,
    is_empty,
    object_field,
    object_list,
    reject,
    string_field,
    string_list,
    string_map,
)
from discovery.cluster.catalog.plan import BatchPlan, commit_keys
from discovery.cluster.catalog.reader import SERVER_SERVICE, CatalogReader, ServiceEntry
from discovery.cluster.registry import topics
from discovery.cluster.registry.topics import Topic
from discovery.cluster.store import Store
from discovery.integrations.consul.api import nearness
from discovery.integrations.consul.api.catalog import server_entries
from discovery.integrations.consul.api.catalog_access import reader_for, service_topics
from discovery.integrations.consul.api.health import health_json

ATTEMPTS_MAX: Final = 16
_TOPIC: Final[Topic] = topics.prefix(catalog_names.QUERIES)
_UNSUPPORTED_SERVICE_FIELDS: Final = ("Connect", "Peer", "SamenessGroup")
_TEMPLATE_TYPE: Final = "name_prefix_match"
_QUERY_BYTES_MAX: Final = 256 * 1024
_TEMPLATE_BYTES_MAX: Final = 16 * 1024  # each placeholder can grow to the length of a name
_INT32_MAX: Final = 2**31 - 1


def _key(id: str) -> str:
    return core_keys.key(catalog_names.QUERIES, id)


def _has_ended(store: Store, query: QueryRecord) -> bool:
    """Return whether the query's session has ended. The leader deletes such a query together with its locks."""
    return bool(query.session) and store.key(core_keys.key(catalog_names.SESSIONS, query.session)) is None


def _queries(store: Store) -> list[QueryRecord]:
    queries = (decode(record.value, QueryRecord) for _, record in store.keys(catalog_names.QUERIES))
    return [query for query in queries if query is not None and not _has_ended(store, query)]


def _by_id(store: Store, id: str) -> QueryRecord | None:
    record = store.key(_key(id))
    query = None if record is None else decode(record.value, QueryRecord)
    return None if query is None or _has_ended(store, query) else query


def _resolve(store: Store, name: str) -> QueryRecord | None:
    """Find a query by ID, by name in any case, or as the template with the longest prefix, which is rendered."""
    if (query := _by_id(store, name)) is not None:
        if query.template:
            reject("A prepared query template can be resolved only by name, not by ID")
        return query
    queries, folded = _queries(store), name.lower()
    named = [query for query in queries if not query.template and query.name.lower() == folded]
    if named:
        return min(named, key=lambda query: query.name != name)
    templates = [query for query in queries if query.template and folded.startswith(query.name.lower())]
    template = max(templates, key=lambda query: len(query.name), default=None)
    return None if template is None else _render(template, check_name("query name", name))


def _render(template: QueryRecord, name: str) -> QueryRecord:
    """Expand the placeholders of a template for a query name. Raises :class:`ConsulError`."""
    try:
        groups = Regexp(template.regexp).groups(name) if template.regexp else ()
        render = partial(render_template, name=name, prefix=template.name, groups=groups)
        return replace(
            template,
            service=render(template.service),
            tags=tuple(tag for tag in map(render, template.tags) if tag or not template.remove_empty_tags),
            node_meta={key: render(value) for key, value in template.node_meta.items()},
            service_meta={key: render(value) for key, value in template.service_meta.items()},
            ignored=tuple(map(render, template.ignored)),
            near=render(template.near),
            datacenters=tuple(map(render, template.datacenters)),
        )
    except (RegexpError, TemplateError) as error:
        reject(f"Invalid Template: {error}")


def parse_query(id: str, fields: Mapping[str, Any]) -> QueryRecord:
    """Parse a query from a request body with lower-case field names. Raises :class:`ConsulError`."""
    service, template = object_field(fields, "Service"), object_field(fields, "Template")
    parsing.check_scope(service, "")
    for name in _UNSUPPORTED_SERVICE_FIELDS:
        if not is_empty(service.get(name.lower())):
            reject(f"Service.{name} is not supported: service mesh features and peering are not implemented")
    service_name = string_field(service, "Service")
    if not service_name:
        reject("Must provide a Service name to query.")
    if string_field(template, "Type") != _TEMPLATE_TYPE and not is_empty(template):
        reject(f"Invalid Template.Type: must be {_TEMPLATE_TYPE}")
    failover = object_field(service, "Failover")
    for target in object_list(failover, "Targets"):
        if not target.get("peer"):  # a peer is never tried
            parsing.check_tenancy(target)
    ttl = object_field(fields, "DNS").get("ttl")
    query = QueryRecord(
        id=id,
        name=check_name("Name", string_field(fields, "Name")),
        service=check_name("Service.Service", service_name),
        only_passing=bool_field(service, "OnlyPassing"),
        tags=tuple(string_list(service, "Tags")),
        node_meta=string_map(service, "NodeMeta"),
        service_meta=string_map(service, "ServiceMeta"),
        ignored=tuple(string_list(service, "IgnoreCheckIDs")),
        near=string_field(service, "Near"),
        ttl_ms=duration_ms("DNS.TTL", ttl or "0"),
        ttl_text=check_name("DNS.TTL", ttl) if isinstance(ttl, str) else "",
        template=not is_empty(template),
        regexp=string_field(template, "Regexp"),
        remove_empty_tags=bool_field(template, "RemoveEmptyTags"),
        session=check_name("Session", string_field(fields, "Session")),
        nearest_n=integer_field(failover, "NearestN", _INT32_MAX, "Failover."),
        datacenters=tuple(string_list(failover, "Datacenters")),
        targets=tuple(
            {name: string_field(target, name) for name in ("Peer", "Datacenter", "Partition", "Namespace")}
            for target in object_list(failover, "Targets")
        ),
    )
    if len(encode(query)) > (limit := _TEMPLATE_BYTES_MAX if query.template else _QUERY_BYTES_MAX):
        reject(f"Prepared query is too large: the limit is {limit} bytes", 413)
    if query.template:
        _render(query, query.name)
    return query


def query_json(store: Store, query: QueryRecord) -> dict[str, Any]:
    """Format a query as Consul does."""
    stored = store.key(_key(query.id))
    failover = {"NearestN": query.nearest_n, "Datacenters": query.datacenters or None}
    return {
        "ID": query.id,
        "Name": query.name,
        "Session": query.session,
        "Token": "",
        "Template": {
            "Type": _TEMPLATE_TYPE if query.template else "",
            "Regexp": query.regexp,
            "RemoveEmptyTags": query.remove_empty_tags,
        },
        "Service": {
            "Service": query.service,
            "Failover": {**failover, "Targets": query.targets} if query.targets else failover,
            "OnlyPassing": query.only_passing,
            "IgnoreCheckIDs": list(query.ignored) or None,
            "Near": query.near,
            "Tags": list(query.tags) or None,
            "NodeMeta": query.node_meta or None,
            "ServiceMeta": query.service_meta or None,
            "Connect": False,
        },
        "DNS": _dns_json(query),
        "CreateIndex": stored.create_revision if stored else 0,
        "ModifyIndex": stored.mod_revision if stored else 0,
    }


def _dns_json(query: QueryRecord) -> dict[str, str]:
    return {"TTL": query.ttl_text or (f"{query.ttl_ms / 1000:.15g}s" if query.ttl_ms else "")}


async def create(request: ConsulRequest) -> web.Response:
    """Handle ``POST /v1/query``."""
    fields, key = await request.body(known=QUERY_BODY), request.call.idempotency_key()
    # A repeated request gets the same ID, so it does not create a second query.
    id = uuid.uuid4() if key is None else uuid.uuid5(uuid.NAMESPACE_OID, repr((request.call.access.name, key, fields)))
    query = parse_query(str(id), fields)
    await _put(request, query)
    return request.respond_json({"ID": query.id})


async def update(request: ConsulRequest) -> web.StreamResponse:
    """Handle ``PUT /v1/query/{id}``."""
    id = request.call.parameters["id"]
    query = parse_query(id, await request.body(known=QUERY_BODY))
    await _put(request, query, must_exist=True)
    return request.respond_empty()


async def _put(request: ConsulRequest, query: QueryRecord, *, must_exist: bool = False) -> None:
    """Store a query unless another one has its name.

    Every write changes the key :data:`catalog_names.QUERY_GUARD` and is conditional on it, so no two queries get one
    name.
    """
    registry = request.call.registry
    if query.session:
        request.call.require("read", AccessTarget(key=catalog_names.KV, prefix=True))
    await registry.barrier()
    for _ in range(ATTEMPTS_MAX):
        store, plan = registry.store, BatchPlan(registry.store)
        if must_exist and plan.key(_key(query.id)) is None:
            reject("Query not found", 404)
        if not must_exist and plan.key(_key(query.id)) is not None:
            return  # a repeated creation must not undo a later update
        queries = _queries(store)
        _check_unique_name(query, queries)
        if len(queries) >= limits.CONSUL_QUERIES_MAX and store.key(_key(query.id)) is None:
            reject(f"The limit of {limits.CONSUL_QUERIES_MAX} prepared queries is reached: delete some", 500)
        if query.session:
            _bind_to_session(plan, query)
        plan.key(catalog_names.QUERY_GUARD)
        plan.put(_key(query.id), encode(query))
        plan.put(catalog_names.QUERY_GUARD, str(uuid.uuid4()).encode())
        if await commit_keys(plan, partial(registry.write, actor=request.call.actor)):
            return
    reject("Cannot store the query because of too many concurrent writes; try again", 500)


def _check_unique_name(query: QueryRecord, queries: list[QueryRecord]) -> None:
    """Reject a name that another query has in any case. A query that keeps its name is exempt."""
    if any((other.id, other.name, other.template) == (query.id, query.name, query.template) for other in queries):
        return
    same = [other for other in queries if other.id != query.id and other.name.lower() == query.name.lower()]
    if query.name and same:
        reject(f"Query name {query.name!r} is already in use", 500)
    if query.template and any(other.template for other in same):
        reject("A query template with an empty name already exists", 500)


def _bind_to_session(plan: BatchPlan, query: QueryRecord) -> None:
    """Add the marker through which the end of the session deletes the query, as it does a locked key."""
    if plan.key(core_keys.key(catalog_names.SESSIONS, query.session)) is None:
        reject(f'invalid session "{query.session}"', 500)
    key = _key(query.id)
    plan.put(catalog_names.lock_key(query.session, key), encode(LockRecord(key, query.session, "delete", 0)))


async def delete(request: ConsulRequest) -> web.StreamResponse:
    """Handle ``DELETE /v1/query/{id}``. The response is 200 even if the query does not exist."""
    id = request.call.parameters["id"]
    query = _by_id(request.call.store, id)
    await request.call.write_and_wait(Delete(_key(id)))
    if query is not None and query.session:
        await request.call.write_and_wait(Delete(catalog_names.lock_key(query.session, _key(id))))
    return request.respond_empty()


def _shown(request: ConsulRequest, query: QueryRecord) -> dict[str, Any]:
    """Format a query. Its session is hidden from a client that may not list sessions."""
    if not request.call.access.allows("read", AccessTarget(key=catalog_names.KV, prefix=True)):
        query = replace(query, session="")
    return query_json(request.call.store, query)


async def list_all(request: ConsulRequest) -> web.Response:
    """Handle ``GET /v1/query``."""
    await request.wait(_TOPIC)
    store = request.call.store
    return await request.respond_list((_shown(request, query) for query in _queries(store)), _TOPIC)


async def get(request: ConsulRequest) -> web.Response:
    """Handle ``GET /v1/query/{id}``."""
    await request.wait(_TOPIC)
    query = _by_id(request.call.store, request.call.parameters["id"])
    if query is None:
        reject("Query not found", 404)
    return request.respond([_shown(request, query)], _TOPIC)


async def execute(request: ConsulRequest) -> web.Response:
    """Handle ``GET /v1/query/{id}/execute?limit=N`` by ID or name.

    Instances with a warning are included unless the query has ``OnlyPassing``.
    """
    limit = request.number("limit")
    await request.admit(consistent=request.needs_leader())
    query = _resolve(request.call.store, request.call.parameters["id"])
    if query is None or not (
        query.service == SERVER_SERVICE
        or request.call.can_read(
            catalog_names.NAMESPACE, _label(request.call.store, catalog_names.NAMESPACE, query.service)
        )
    ):
        reject("Query not found", 404)
    failovers, origin = 0, await nearness.origin(request, query.near)
    for site in _failover_sites(request, query):
        if await _has_results(request, query):
            break
        request.site, failovers = site, failovers + 1
    watched = service_topics(request, query.service)
    head = {"Service": query.service, "DNS": _dns_json(query), "Datacenter": request.datacenter, "Failovers": failovers}
    envelope = head | request.query_meta(request.index(*watched), _consistency(request)), "Nodes"
    nodes = _results(request, query, limit, origin)
    return await request.respond_list(nodes, *watched, envelope=envelope)


def _failover_sites(request: ConsulRequest, query: QueryRecord) -> list[str]:
    datacenters = failover_names(query.datacenters, query.targets)
    sites = request.sites() if datacenters or query.nearest_n else []
    return failover_sites(query.nearest_n, datacenters, sites, request.call.store.stale_sites)


async def _has_results(request: ConsulRequest, query: QueryRecord) -> bool:
    """Return whether an instance matches in the datacenter that the request is for."""
    async for _ in in_slices(_results(request, query, None)):
        return True
    return False


def _consistency(request: ConsulRequest) -> str:
    """Return Consul's name for the requested consistency mode. ``leader`` is its default."""
    return next((mode for mode in ("consistent", "stale") if request.present(mode)), "leader")


def _publishes_not_ready(store: Store, namespace: str, label: str) -> bool:
    """Return the setting ``publish_not_ready``, which does not apply to other sites."""
    settings = store.service(namespace, label) if namespace == catalog_names.NAMESPACE else None
    return settings is not None and settings.spec.publish_not_ready


def _label(store: Store, namespace: str, name: str) -> str:
    """Return the service that a name refers to in DNS. If both APIs have registered it, that depends on its health."""
    own, *native = catalog_names.labels(name)
    if not native or not store.counts(namespace, native[0])[0]:
        return own
    lenient = _publishes_not_ready(store, namespace, own)
    is_in_dns = any(health.is_published(each.spec.status, lenient) for each in store.instances(namespace, own).values())
    return own if is_in_dns else native[0]


def _results(
    request: ConsulRequest, query: QueryRecord, limit: int | None, origin: Position | None = None
) -> Iterator[dict[str, Any] | None]:
    """Yield ``limit`` matching instances (0 or ``None``: all), and ``None`` for each one skipped.

    Those nearest to ``origin`` come first. Among equally near ones, a limit selects at random.
    """
    store, reader = request.call.store, reader_for(request)
    label = _label(store, request.namespace, query.service)
    publish_not_ready = _publishes_not_ready(store, request.namespace, label)
    viewpoint = request.call.viewpoint

    def candidate(stored: ServiceEntry | None) -> ServiceEntry | None:
        entry = None if stored is None else stored.seen_from(viewpoint)
        if entry is not None and _matches(query, entry) and _is_healthy(query, reader, entry, publish_not_ready):
            return entry
        return None

    servers = server_entries(reader) if query.service == SERVER_SERVICE else ()
    entries = itertools.chain(servers, reader.entries_of(label, shuffled=bool(limit)))
    ordered = nearness.nearest_first(entries, origin, lambda entry: entry.position)
    candidates: Iterator[ServiceEntry | None] = map(candidate, ordered)
    if store.may_have_idle(request.namespace, label) or suspects.exist(store, request.namespace, label, viewpoint):
        candidates = _with_traffic(request, query, label, candidates)
    count = 0
    for entry in candidates:
        if entry is None:
            yield None
            continue
        yield health_json(reader, entry)
        count += 1
        if count == limit:
            return


def _with_traffic(
    request: ConsulRequest, query: QueryRecord, label: str, candidates: Iterator[ServiceEntry | None]
) -> Iterator[ServiceEntry | None]:
    """Yield the candidates that get traffic, and ``None`` where the caller can pause."""
    policy = request.call.store.policy(request.namespace, label)
    profiled = []
    for entry in candidates:
        yield None
        if entry is not None:
            profiled.append((selection.profile(entry.instance.spec, policy), entry))
    counts = Counter([profile for profile, _ in profiled])
    min_healthy_ppm = suspects.min_healthy_ppm(request.call, request.namespace, label)
    by_tag = any(not tag.startswith("!") for tag in query.tags)
    left_out = selection.left_out(counts, min_healthy_ppm, by_tag=by_tag)
    yield from (entry for profile, entry in profiled if profile not in left_out)


def _matches(query: QueryRecord, entry: ServiceEntry) -> bool:
    """Return whether an instance matches the query's tags and metadata. A leading ``!`` negates a tag."""
    tags, query_tags = set(map(str.lower, entry.tags)), map(str.lower, query.tags)
    if not all((tag[1:] not in tags) if tag.startswith("!") else tag in tags for tag in query_tags):
        return False
    return query.node_meta.items() <= entry.node.meta.items() and query.service_meta.items() <= entry.meta.items()


def _is_healthy(query: QueryRecord, reader: CatalogReader, entry: ServiceEntry, publish_not_ready: bool) -> bool:
    """Return whether DNS would return an instance, if it did not have the checks that the query ignores."""
    spec, checks = entry.instance.spec, reader.effective_checks(entry)
    counted = [check for check in checks if check.id not in query.ignored]
    status, warning = state_of(counted)
    if len(counted) == len(checks) and health.hold_of(spec.status):
        return False  # the one check of a native instance does not tell a hold from a failure
    if query.only_passing:
        return health.as_check(status, warning) == "passing"
    return health.is_published(status, publish_not_ready)


async def explain(request: ConsulRequest) -> web.Response:
    """Handle ``GET /v1/query/{id}/explain``. The result is the query, or the rendered template."""
    await request.admit()
    query = _resolve(request.call.store, request.call.parameters["id"])
    if query is None:
        reject("Query not found", 404)
    meta = request.query_meta(request.index(_TOPIC), _consistency(request))
    return request.respond({"Query": _shown(request, query), **meta}, _TOPIC)
