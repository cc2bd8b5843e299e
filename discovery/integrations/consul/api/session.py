"""Handlers for ``/v1/session``: the sessions that hold locks on keys.

A session ends when one of its *watched* keys is removed or becomes a critical check. An agent's node record is never
watched, so only ``serfHealth`` ties a session to the life of a host.
"""

import uuid
from collections.abc import Iterator, Mapping
from functools import partial
from typing import Any, Final

import msgspec
from aiohttp import web

from discovery.api.consul_wire.request import ConsulRequest
from discovery.base import limits
from discovery.base.errors import DiskFull, NotFound, Overloaded
from discovery.base.model import KeyRecord
from discovery.base.reserved_keys import catalog_names, core_keys
from discovery.base.reserved_keys.agents import LIVENESS_CHECK
from discovery.base.reserved_keys.catalog_records import LOCK_DELAY_MS_MAX, SessionRecord, encode, session_at
from discovery.cluster.catalog import agent_membership, parsing
from discovery.cluster.catalog.fields import SESSION_BODY, check_name, duration_ms, fold, reject, string_field
from discovery.cluster.catalog.plan import BatchPlan, commit_keys
from discovery.cluster.catalog.reader import CatalogReader
from discovery.cluster.catalog.sessions import SessionInvalidator
from discovery.cluster.lease.ids import new_lease_id
from discovery.cluster.registry import topics
from discovery.cluster.registry.topics import Topic
from discovery.cluster.store import Store
from discovery.integrations.consul.api.catalog_access import reader_for, scope_for
from discovery.integrations.consul.api.kv import wait_consistent
from discovery.integrations.consul.kv_txn import ATTEMPTS_MAX

LOCK_DELAY_MS_DEFAULT: Final = 15_000
TTL_MS_MAX: Final = limits.LEASE_TTL_MS_MAX
TTL_MULTIPLIER: Final = 2  # as in Consul; Patroni relies on it and requests half the time it needs
_SECONDS_BELOW: Final = 1_000  # a numeric LockDelay below this is in seconds, otherwise in nanoseconds
_TOPIC: Final[Topic] = topics.prefix(catalog_names.SESSIONS)


def _session_json(session: SessionRecord) -> dict[str, Any]:
    return {
        "ID": session.id,
        "Name": session.name,
        "Node": session.node,
        "LockDelay": session.lock_delay_ms * 1_000_000,
        "Behavior": session.behavior,
        "TTL": session.ttl,
        "NodeChecks": session.node_checks,
        "ServiceChecks": [{"ID": id, "Namespace": ""} for id in session.service_checks] or None,
        "CreateIndex": session.create,
        "ModifyIndex": session.modify,
    }


# Create


async def create(request: ConsulRequest) -> web.Response:
    """Handle ``PUT /v1/session/create``. The body may be empty."""
    fields = await request.body(known=SESSION_BODY)
    parsing.check_tenancy(fields)
    request.require_own_datacenter(string_field(fields, "Datacenter"))
    ttl_ms, parsed = _parse_ttl_ms(fields), _parse_session(fields)
    await request.call.registry.barrier()  # the node and the checks may just have been registered elsewhere
    for _ in range(ATTEMPTS_MAX):
        session = parsed if parsed.node else _on_callers_node(request, parsed)
        watched = tuple(_watched_keys(request, session, is_node_named=bool(parsed.node)))
        plan = BatchPlan(request.call.store)
        for key in watched:
            plan.key(key)
        value = encode(msgspec.structs.replace(session, watched=watched))
        if await _put(request, plan, session.id, value, TTL_MULTIPLIER * ttl_ms):
            return request.respond_json({"ID": session.id})
    reject("Cannot create the session because its checks keep changing; try again", 500)


def _on_callers_node(request: ConsulRequest, session: SessionRecord) -> SessionRecord:
    """Place a session that names no node. A remote client outlives the agent that it happened to call."""
    caller = request.call.caller
    checks = tuple(id for id in session.node_checks if caller.is_local or id != LIVENESS_CHECK)
    return msgspec.structs.replace(session, node=caller.agent, node_checks=checks)


async def _put(request: ConsulRequest, plan: BatchPlan, id: str, value: bytes, lifetime_ms: int) -> bool:
    """Store a session on a new lease, or on none if its lifetime is 0. Return false if a key that it read changed."""
    lease = new_lease_id() if lifetime_ms else 0
    if lease:
        plan.grant(lease, lifetime_ms)
    plan.put(core_keys.key(catalog_names.SESSIONS, id), value, lease)
    registry = request.call.registry
    return await commit_keys(plan, partial(registry.write, actor=request.call.actor))


def _parse_session(fields: Mapping[str, Any]) -> SessionRecord:
    behavior = string_field(fields, "Behavior").lower() or "release"
    if behavior not in ("release", "delete"):
        reject(f"Invalid Behavior setting {behavior[:40]!r}: must be release or delete")
    present = [name for name in ("Checks", "NodeChecks") if fields.get(fold(name)) is not None]
    checks = [id for name in present for id in _check_ids(fields, name)] if present else [LIVENESS_CHECK]
    return SessionRecord(
        id=str(uuid.uuid4()),
        node=check_name("Node", string_field(fields, "Node")),
        name=check_name("Name", string_field(fields, "Name")),
        lock_delay_ms=_parse_lock_delay_ms(fields.get("lockdelay")),
        behavior="delete" if behavior == "delete" else "release",
        ttl=string_field(fields, "TTL"),
        node_checks=tuple(dict.fromkeys(checks)),
        service_checks=tuple(dict.fromkeys(_check_ids(fields, "ServiceChecks"))),
    )


def _check_ids(fields: Mapping[str, Any], name: str) -> list[str]:
    """Parse a list of check IDs. Each item is a string or an object with an ``ID``."""
    items = fields.get(fold(name)) or []
    if not isinstance(items, list) or len(items) > limits.CONSUL_LIST_MAX:
        reject(f"Request decode failed: {name} must be a list of at most {limits.CONSUL_LIST_MAX} items")
    for item in items:
        if isinstance(item, Mapping):
            parsing.check_tenancy(item)
    ids = [item.get("id") if isinstance(item, Mapping) else item for item in items]
    valid_ids = [id for id in ids if isinstance(id, str) and id]
    if len(valid_ids) < len(ids):
        reject(f"Request decode failed: {name} must contain check IDs")
    return valid_ids


def _parse_ttl_ms(fields: Mapping[str, Any]) -> int:
    """Return the session's TTL in milliseconds, or 0 if it has none."""
    text = string_field(fields, "TTL")
    ttl_ms = duration_ms("TTL", text) if text else 0
    if ttl_ms and not limits.LEASE_TTL_MS_MIN <= ttl_ms <= TTL_MS_MAX:
        reject(f"Invalid Session TTL {text[:40]!r}: must be between 1s and 24h")
    return ttl_ms


def _parse_lock_delay_ms(value: object) -> int:
    """Return the lock delay in milliseconds, capped at one minute.

    Consul accepts a duration, seconds or nanoseconds.
    """
    if value is None:
        return LOCK_DELAY_MS_DEFAULT
    if isinstance(value, int | float) and not isinstance(value, bool) and 0 <= value < _SECONDS_BELOW:
        return min(LOCK_DELAY_MS_MAX, round(value * 1000))
    return min(LOCK_DELAY_MS_MAX, duration_ms("LockDelay", value))


def _watched_keys(request: ConsulRequest, session: SessionRecord, *, is_node_named: bool) -> Iterator[str]:
    """Yield the keys of the node and the checks that the session depends on.

    Raises:
        ConsulError: if one of them is missing or critical.
    """
    reader = reader_for(request)
    yield from _node_keys(request, reader, session)
    for id in (*session.node_checks, *session.service_checks):
        if id == LIVENESS_CHECK and id in session.node_checks:
            continue
        node = session.node if is_node_named else scope_for(request).find_check(BatchPlan(request.call.store), id)
        located = reader.check(node, id)
        if located is None:
            reject(f"Missing check '{id}' registration", 500)
        if located[1].status == "critical":
            reject(f"Check '{id}' is in critical state", 500)
        yield located[0]


def _node_keys(request: ConsulRequest, reader: CatalogReader, session: SessionRecord) -> Iterator[str]:
    """Yield the key of a catalog node, or that of an agent's liveness check if the session lists it."""
    agent = agent_membership.find(request.call.store, session.node)
    node = agent or reader.node(session.node)
    if node is None:
        reject("Missing node registration", 500)
    if LIVENESS_CHECK in session.node_checks:
        check = reader.liveness(node)
        if check is not None and check.status == "critical":
            reject(f"Check '{LIVENESS_CHECK}' is in critical state", 500)
        if agent is not None:
            yield agent_membership.check_key(agent.name)
        elif node.left:
            reject(f"Missing check '{LIVENESS_CHECK}' registration", 500)
    cluster_nodes = {catalog_names.CLUSTER_NODE, *(server.name for server in reader.servers())}
    if agent is None and not node.left and node.name not in cluster_nodes:
        yield core_keys.key(core_keys.NODES, node.name)


# Renew, destroy and read


async def renew(request: ConsulRequest) -> web.Response:
    """Handle ``PUT /v1/session/renew/{id}``: restart the TTL and return the session in a one-element list."""
    id = request.call.parameters["id"]
    key = core_keys.key(catalog_names.SESSIONS, id)
    for attempt in range(ATTEMPTS_MAX):
        record = request.call.store.key(key)
        session = session_at(key, record)
        # local state is current only after a barrier; until then, rely on the leader's lease renewal
        caught_up = attempt > 0
        if record is not None and session is not None:
            if await _renew_lease(request, session, record) if record.lease else caught_up:
                return request.respond_json([_session_json(session)])
        elif caught_up:
            reject(f"Session id '{id}' not found", 404)
        await request.call.registry.barrier()
    reject("Cannot renew the session because it keeps changing; try again", 500)


async def _renew_lease(request: ConsulRequest, session: SessionRecord, record: KeyRecord) -> bool:
    """Renew the lease, and replace one that is too short for its session. Return false if the record is stale."""
    lifetime_ms = TTL_MULTIPLIER * duration_ms("TTL", session.ttl or "0")
    plan = BatchPlan(request.call.store)
    plan.key(core_keys.key(catalog_names.SESSIONS, session.id))
    try:
        lease = await request.call.registry.renew_lease(record.lease)
    except NotFound:
        return False
    try:
        return lease.ttl_ms >= lifetime_ms or await _put(request, plan, session.id, record.value, lifetime_ms)
    except Overloaded, DiskFull:  # a full store must not end the session; the next renewal tries again
        return True


async def destroy(request: ConsulRequest) -> web.Response:
    """Handle ``PUT /v1/session/destroy/{id}``. Its locks are released, and their delays start, before the response."""
    call = request.call
    await call.registry.barrier()
    await SessionInvalidator(call.registry, call.actor).destroy(call.parameters["id"])
    return request.respond_json(True)


async def info(request: ConsulRequest) -> web.Response:
    """Handle ``GET /v1/session/info/{id}``: a list with the session, or an empty list."""
    key = core_keys.key(catalog_names.SESSIONS, request.call.parameters["id"])
    watched = topics.key(key)
    await wait_consistent(request, watched)
    session = session_at(key, request.call.store.key(key))
    return request.respond([] if session is None else [_session_json(session)], watched)


def _all_sessions(store: Store) -> Iterator[SessionRecord]:
    sessions = (session_at(key, record) for key, record in store.keys(catalog_names.SESSIONS))
    return (session for session in sessions if session is not None)


async def list_all(request: ConsulRequest) -> web.Response:
    """Handle ``GET /v1/session/list``."""
    await wait_consistent(request, _TOPIC)
    return await request.respond_list(map(_session_json, _all_sessions(request.call.store)), _TOPIC)


async def list_node(request: ConsulRequest) -> web.Response:
    """Handle ``GET /v1/session/node/{node}``."""
    await wait_consistent(request, _TOPIC)
    node = request.call.parameters["node"]
    return await request.respond_list(
        (_session_json(session) if session.node == node else None for session in _all_sessions(request.call.store)),
        _TOPIC,
    )
