"""Handlers for ``/v1/query``: prepared queries, which store a service lookup under an ID or a name.

A query selects the instances of one service by tags, metadata and health. Templates, other datacenters and sessions are
rejected. ``Near`` is accepted but does not sort, like ``?near=`` on other endpoints.
"""

from __future__ import annotations

import uuid
from collections.abc import Iterator, Mapping
from functools import partial
from typing import Any, Final

from aiohttp import web

from discovery import limits
from discovery.api.consul.backend.catalog_reader import SERVER_SERVICE, CatalogReader, ServiceEntry, service_topics
from discovery.api.consul.backend.key_commit import commit_keys
from discovery.api.consul.backend.plan import Plan
from discovery.api.consul.catalog import service_entries
from discovery.api.consul.health import health_json
from discovery.api.consul.protocol import names, parsing
from discovery.api.consul.protocol.records import QueryRecord, decode, encode
from discovery.api.consul.protocol.request import DATACENTER, ConsulRequest, duration_ms, reject, string_field
from discovery.command import Delete
from discovery.registry import topics
from discovery.registry.topics import Topic
from discovery.store import Store

ATTEMPTS_MAX: Final = 16
_TOPIC: Final[Topic] = topics.prefix(names.QUERIES)
_UNSUPPORTED_FIELDS: Final = ("template", "session")
_UNSUPPORTED_SERVICE_FIELDS: Final = ("failover", "connect", "peer", "samenessgroup")


def _key(id: str) -> str:
    return names.key(names.QUERIES, id)


def _queries(store: Store) -> list[QueryRecord]:
    queries = (decode(record.value, QueryRecord) for _, record in store.keys(names.QUERIES))
    return [query for query in queries if query is not None]


def _find(store: Store, name: str) -> QueryRecord | None:
    """Find a query by ID, or else by name."""
    record = store.key(_key(name))
    by_id = None if record is None else decode(record.value, QueryRecord)
    return by_id or next((query for query in _queries(store) if query.name == name), None)


def parse_query(id: str, fields: Mapping[str, Any]) -> QueryRecord:
    """Parse a query from a request body with lower-case field names. Raises :class:`ConsulError`."""
    for name in _UNSUPPORTED_FIELDS:
        if not parsing.is_empty(fields.get(name)):
            reject(f"{name.capitalize()} is not supported")
    service = parsing.object_field(fields, "Service")
    for name in _UNSUPPORTED_SERVICE_FIELDS:
        if not parsing.is_empty(service.get(name)):
            reject(f"Service.{name.capitalize()} is not supported: there is only one datacenter")
    service_name = string_field(service, "Service")
    if not service_name:
        reject("Must provide a Service name to query.")
    ttl = parsing.object_field(fields, "DNS").get("ttl") or "0"
    return QueryRecord(
        id=id,
        name=_check_name("Name", string_field(fields, "Name")),
        service=_check_name("Service.Service", service_name),
        only_passing=parsing.bool_field(service, "OnlyPassing"),
        tags=tuple(parsing.string_list(service, "Tags")),
        node_meta=parsing.string_map(service, "NodeMeta"),
        service_meta=parsing.string_map(service, "ServiceMeta"),
        ignored=tuple(parsing.string_list(service, "IgnoreCheckIDs")),
        near=string_field(service, "Near"),
        ttl_ms=duration_ms("DNS.TTL", ttl),
    )


def _check_name(name: str, text: str) -> str:
    if len(text) > limits.CONSUL_NAME_CHARS_MAX or not (text.isprintable() or not text):
        reject(f"Invalid {name}: must be at most {limits.CONSUL_NAME_CHARS_MAX} printable characters")
    return text


def query_json(query: QueryRecord) -> dict[str, Any]:
    """Format a query as Consul does."""
    return {
        "ID": query.id,
        "Name": query.name,
        "Session": "",
        "Token": "",
        "Template": {"Type": "", "Regexp": "", "RemoveEmptyTags": False},
        "Service": {
            "Service": query.service,
            "Failover": {"NearestN": 0, "Datacenters": None},
            "OnlyPassing": query.only_passing,
            "IgnoreCheckIDs": list(query.ignored) or None,
            "Near": query.near,
            "Tags": list(query.tags) or None,
            "NodeMeta": query.node_meta or None,
            "ServiceMeta": query.service_meta or None,
        },
        "DNS": {"TTL": f"{query.ttl_ms / 1000:g}s" if query.ttl_ms else ""},
    }


async def create(request: ConsulRequest) -> web.Response:
    """Handle ``POST /v1/query``."""
    request.check_datacenter()
    fields, key = await request.body(), request.call.idempotency_key()
    # A repeated request gets the same ID, so it does not create a second query.
    id = uuid.uuid4() if key is None else uuid.uuid5(uuid.NAMESPACE_OID, repr((request.call.access.name, key, fields)))
    query = parse_query(str(id), fields)
    await _put(request, query)
    return request.respond_json({"ID": query.id})


async def update(request: ConsulRequest) -> web.Response:
    """Handle ``PUT /v1/query/{id}``."""
    request.check_datacenter()
    id = request.call.parameters["id"]
    query = parse_query(id, await request.body())
    await _put(request, query, must_exist=True)
    return request.respond_empty()


async def _put(request: ConsulRequest, query: QueryRecord, *, must_exist: bool = False) -> None:
    """Store a query unless another one has its name.

    Every write changes the key :data:`names.QUERY_GUARD` and is conditional on it, so no two queries get one name.
    """
    registry = request.call.registry
    await registry.barrier()
    for _ in range(ATTEMPTS_MAX):
        store, plan = registry.store, Plan(registry.store)
        if must_exist and plan.key(_key(query.id)) is None:
            reject("Query not found", 404)
        if not must_exist and plan.key(_key(query.id)) is not None:
            return  # a repeated creation must not undo a later update
        queries = _queries(store)
        if query.name and any(other.name == query.name and other.id != query.id for other in queries):
            reject(f"Query name {query.name!r} is already in use", 500)
        if len(queries) >= limits.CONSUL_QUERIES_MAX and store.key(_key(query.id)) is None:
            reject(f"The limit of {limits.CONSUL_QUERIES_MAX} prepared queries is reached: delete some", 500)
        plan.key(names.QUERY_GUARD)
        plan.put(_key(query.id), encode(query))
        plan.put(names.QUERY_GUARD, str(uuid.uuid4()).encode())
        if await commit_keys(plan, partial(registry.write, actor=request.call.actor), registry.status().level):
            return
    reject("Cannot store the query because of too many concurrent writes; try again", 500)


async def delete(request: ConsulRequest) -> web.Response:
    """Handle ``DELETE /v1/query/{id}``. The response is 200 even if the query does not exist."""
    request.check_datacenter()
    await request.write(Delete(_key(request.call.parameters["id"])))
    return request.respond_empty()


async def list_all(request: ConsulRequest) -> web.Response:
    """Handle ``GET /v1/query``."""
    await request.wait(_TOPIC)
    return await request.respond_list(map(query_json, _queries(request.call.store)), _TOPIC)


async def get(request: ConsulRequest) -> web.Response:
    """Handle ``GET /v1/query/{id}``."""
    await request.wait(_TOPIC)
    record = request.call.store.key(_key(request.call.parameters["id"]))
    query = None if record is None else decode(record.value, QueryRecord)
    if query is None:
        reject("Query not found", 404)
    return request.respond([query_json(query)], _TOPIC)


async def execute(request: ConsulRequest) -> web.Response:
    """Handle ``GET /v1/query/{id}/execute?limit=N`` by ID or name.

    Instances with a warning are included unless the query has ``OnlyPassing``.
    """
    request.check_datacenter()
    limit = request.number("limit")
    await request.admit(consistent=request.flag("consistent"))
    query = _find(request.call.store, request.call.parameters["id"])
    if query is None or not (
        query.service == SERVER_SERVICE or request.call.can_read(names.NAMESPACE, names.label(query.service))
    ):
        reject("Query not found", 404)
    head = {"Service": query.service, "DNS": query_json(query)["DNS"], "Datacenter": DATACENTER, "Failovers": 0}
    nodes = _results(query, CatalogReader.for_request(request), limit)
    return await request.respond_list(nodes, *service_topics(request, query.service), envelope=(head, "Nodes"))


def _results(query: QueryRecord, reader: CatalogReader, limit: int | None) -> Iterator[dict[str, Any] | None]:
    """Yield the first ``limit`` matching instances (0 or ``None``: all), and ``None`` for each one skipped."""
    count = 0
    for entry in service_entries(reader, query.service):
        if not _matches(query, reader, entry):
            yield None
            continue
        yield health_json(reader, entry)
        count += 1
        if count == limit:
            return


def _matches(query: QueryRecord, reader: CatalogReader, entry: ServiceEntry) -> bool:
    """Return whether an instance matches the query's tags, metadata and health. A leading ``!`` negates a tag."""
    tags, query_tags = set(map(str.lower, entry.tags)), map(str.lower, query.tags)
    if not all((tag[1:] not in tags) if tag.startswith("!") else tag in tags for tag in query_tags):
        return False
    if not query.node_meta.items() <= entry.node.meta.items() or not query.service_meta.items() <= entry.meta.items():
        return False
    excluded = {"critical", "warning"} if query.only_passing else {"critical"}
    return not any(
        check.status in excluded for check in reader.effective_checks(entry) if check.id not in query.ignored
    )


async def explain(request: ConsulRequest) -> web.Response:
    """Handle ``GET /v1/query/{id}/explain``. Without templates, the result is the query itself."""
    request.check_datacenter()
    await request.admit()
    query = _find(request.call.store, request.call.parameters["id"])
    if query is None:
        reject("Query not found", 404)
    return request.respond({"Query": query_json(query)}, _TOPIC)
