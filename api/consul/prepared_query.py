"""``/v1/query``: prepared queries, a service to look for under an id or a name.

What they can name is what a look-up here can do: one service, by tags and metadata, passing or not critical. Templates,
other datacenters and sessions are refused by name; ``Near`` is taken and does not sort, as elsewhere.
"""

from __future__ import annotations

import uuid
from collections.abc import Iterator, Mapping
from functools import partial
from typing import Any, Final

from aiohttp import web

from discovery import limits
from discovery.api.consul.backend.catalog_reader import SERVERS, CatalogReader, ServiceEntry, service_topics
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
    found = (decode(record.value, QueryRecord) for _, record in store.keys(names.QUERIES))
    return [one for one in found if one is not None]


def _find(store: Store, name: str) -> QueryRecord | None:
    """By its id, else by its name."""
    record = store.key(_key(name))
    found = None if record is None else decode(record.value, QueryRecord)
    return found or next((one for one in _queries(store) if one.name == name), None)


def parse_query(id: str, fields: Mapping[str, Any]) -> QueryRecord:
    """The query of a folded body. Raises :class:`Refusal`."""
    for name in _UNSUPPORTED_FIELDS:
        if not parsing.is_empty(fields.get(name)):
            reject(f"{name.capitalize()} is not supported")
    service = parsing.object_field(fields, "Service")
    for name in _UNSUPPORTED_SERVICE_FIELDS:
        if not parsing.is_empty(service.get(name)):
            reject(f"Service.{name.capitalize()} is not supported: there is one datacenter")
    wanted = string_field(service, "Service")
    if not wanted:
        reject("Must provide a Service name to query.")
    ttl = parsing.object_field(fields, "DNS").get("ttl") or "0"
    return QueryRecord(
        id=id,
        name=_check_name("Name", string_field(fields, "Name")),
        service=_check_name("Service.Service", wanted),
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
    """A query as Consul shows it."""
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


async def create(ask: ConsulRequest) -> web.Response:
    """``POST /v1/query``."""
    ask.check_datacenter()
    fields, key = await ask.body(), ask.call.idempotency_key()
    # A repeated request gets the same id, so it does not create a second query.
    id = uuid.uuid4() if key is None else uuid.uuid5(uuid.NAMESPACE_OID, repr((ask.call.access.name, key, fields)))
    query = parse_query(str(id), fields)
    await _put(ask, query)
    return ask.respond_json({"ID": query.id})


async def update(ask: ConsulRequest) -> web.Response:
    """``PUT /v1/query/{id}``."""
    ask.check_datacenter()
    id = ask.call.parameters["id"]
    query = parse_query(id, await ask.body())
    await _put(ask, query, must_exist=True)
    return ask.respond_empty()


async def _put(ask: ConsulRequest, query: QueryRecord, *, must_exist: bool = False) -> None:
    """Put it, if its name is not another's: of all that was seen of queries nothing may have moved meanwhile."""
    registry = ask.call.registry
    await registry.barrier()
    for _ in range(ATTEMPTS_MAX):
        store, plan = registry.store, Plan(registry.store)
        if must_exist and plan.key(_key(query.id)) is None:
            reject("Query not found", 404)
        if not must_exist and plan.key(_key(query.id)) is not None:
            return  # a repeated creation must not undo a later update
        known = _queries(store)
        if query.name and any(one.name == query.name and one.id != query.id for one in known):
            reject(f"Query name {query.name!r} is taken already", 500)
        if len(known) >= limits.CONSUL_QUERIES_MAX and store.key(_key(query.id)) is None:
            reject(f"There are {limits.CONSUL_QUERIES_MAX} prepared queries already: delete some", 500)
        plan.key(names.QUERY_COUNT)
        plan.put(_key(query.id), encode(query))
        plan.put(names.QUERY_COUNT, str(uuid.uuid4()).encode())
        if await commit_keys(plan, partial(registry.write, actor=ask.call.actor), registry.status().level):
            return
    reject("Others write queries all the time; try again", 500)


async def delete(ask: ConsulRequest) -> web.Response:
    """``DELETE /v1/query/{id}``: 200, also when it was gone."""
    ask.check_datacenter()
    await ask.write(Delete(_key(ask.call.parameters["id"])))
    return ask.respond_empty()


async def list_all(ask: ConsulRequest) -> web.Response:
    """``GET /v1/query``."""
    await ask.wait(_TOPIC)
    return await ask.respond_list(map(query_json, _queries(ask.call.store)), _TOPIC)


async def get(ask: ConsulRequest) -> web.Response:
    """``GET /v1/query/{id}``."""
    await ask.wait(_TOPIC)
    found = ask.call.store.key(_key(ask.call.parameters["id"]))
    query = None if found is None else decode(found.value, QueryRecord)
    if query is None:
        reject("Query not found", 404)
    return ask.respond([query_json(query)], _TOPIC)


async def execute(ask: ConsulRequest) -> web.Response:
    """``GET /v1/query/{id}/execute``, by id or name; ``?limit=N``. Without ``OnlyPassing`` also what warns."""
    ask.check_datacenter()
    limit = ask.number("limit")
    await ask.admit(consistent=ask.flag("consistent"))
    query = _find(ask.call.store, ask.call.parameters["id"])
    if query is None or not (
        query.service == SERVERS or ask.call.can_read(names.NAMESPACE, names.label(query.service))
    ):
        reject("Query not found", 404)
    head = {"Service": query.service, "DNS": query_json(query)["DNS"], "Datacenter": DATACENTER, "Failovers": 0}
    nodes = _results(query, CatalogReader.for_request(ask), limit)
    return await ask.respond_list(nodes, *service_topics(ask, query.service), envelope=(head, "Nodes"))


def _results(query: QueryRecord, directory: CatalogReader, limit: int | None) -> Iterator[dict[str, Any] | None]:
    """Yield the first ``limit`` matching instances (0 or ``None``: all), and ``None`` for each one skipped."""
    count = 0
    for entry in service_entries(directory, query.service):
        if not _matches(query, directory, entry):
            yield None
            continue
        yield health_json(directory, entry)
        count += 1
        if count == limit:
            return


def _matches(query: QueryRecord, directory: CatalogReader, entry: ServiceEntry) -> bool:
    """Tags may be negated by ``!``; a service is out when a check that counts is critical, or does not pass."""
    tags, wanted = set(map(str.lower, entry.tags)), map(str.lower, query.tags)
    if not all((tag[1:] not in tags) if tag.startswith("!") else tag in tags for tag in wanted):
        return False
    if not query.node_meta.items() <= entry.node.meta.items() or not query.service_meta.items() <= entry.meta.items():
        return False
    bad = {"critical", "warning"} if query.only_passing else {"critical"}
    return not any(one.status in bad for one in directory.effective_checks(entry) if one.id not in query.ignored)


async def explain(ask: ConsulRequest) -> web.Response:
    """``GET /v1/query/{id}/explain``: the query itself, as there are no templates."""
    ask.check_datacenter()
    await ask.admit()
    query = _find(ask.call.store, ask.call.parameters["id"])
    if query is None:
        reject("Query not found", 404)
    return ask.respond({"Query": query_json(query)}, _TOPIC)
