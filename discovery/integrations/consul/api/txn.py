"""Handler for ``/v1/txn``: atomic transactions on keys, nodes, services and checks."""

import base64
import binascii
from collections.abc import Iterable, Mapping, Sequence
from typing import Any, Final

import msgspec
from aiohttp import web

from discovery.api.consul_wire.request import ConsulRequest, decode_folded
from discovery.api.http import read_budget
from discovery.api.request.pagination import in_slices
from discovery.base import limits
from discovery.base.access.acl import AccessTarget
from discovery.base.reserved_keys import catalog_names, kv_entry
from discovery.base.reserved_keys.kv_entry import KVEntry
from discovery.cluster.catalog import parsing
from discovery.cluster.catalog.fields import (
    TXN_BODY,
    check_name,
    integer_field,
    object_field,
    reject,
    string_field,
    string_map,
)
from discovery.integrations.consul.api.kv import check_key, check_value, execute_txn, key_json, sort_by_name
from discovery.integrations.consul.api.txn_batch import (
    CATALOG_VERBS,
    KINDS,
    CatalogOp,
    Kind,
    execute_batch,
    needs_batch,
)
from discovery.integrations.consul.kv_txn import READ_VERBS, VERBS, Op, OpError, OpResult, TxnPlan

_TREE_VERBS: Final = ("get-tree", "delete-tree")
_UINT64_MAX: Final = 2**64 - 1


async def transact(request: ConsulRequest) -> web.Response:
    """Handle ``PUT /v1/txn``: 200 with the results, or 409 with the errors if nothing was applied."""
    body = decode_folded(await request.raw_body(), TXN_BODY)
    if not isinstance(body, list):
        reject("Request decode failed: must be a JSON list")
    if len(body) > limits.TXN_OPS_MAX:
        reject(f"Transaction is too large: it contains too many operations ({len(body)} > {limits.TXN_OPS_MAX})", 413)
    ops = [_parse_op(item, request.datacenter) for item in body]
    key_ops = [op for op in ops if isinstance(op, Op)]
    if key_ops or not ops:
        request.call.require("register", AccessTarget(key=catalog_names.KV, prefix=True))
    if needs_batch(ops):
        return await _run_batch(request, ops)
    if all(op.verb in READ_VERBS for op in key_ops):
        return await _read(request, key_ops)
    outcome = await execute_txn(request, key_ops)
    return _response(request, ({"KV": _result_json(request, item)} for item in outcome.results), outcome.errors)


async def _run_batch(request: ConsulRequest, ops: Sequence[Op | CatalogOp]) -> web.Response:
    items, errors = await execute_batch(request, ops)
    is_read = all(op.verb in READ_VERBS for op in ops)
    meta = request.query_meta(0) if is_read else {}
    results = ({"KV": _result_json(request, item)} if isinstance(item, OpResult) else item for item in items)
    return _response(request, results, errors, **meta)


async def _read(request: ConsulRequest, ops: Sequence[Op]) -> web.Response:
    """Run a read-only transaction. It collects all records before it yields to other tasks, so it sees one revision."""
    await request.admit(consistent=True)
    store = request.call.store
    meta = request.query_meta(store.revision)
    prefixes = {op.key for op in ops if op.verb == "get-tree"}
    trees = {
        prefix: [item for stored in catalog_names.kv_prefixes(prefix) for item in store.keys(stored)]
        for prefix in prefixes
    }
    plans = {position: TxnPlan([op], store) for position, op in enumerate(ops) if op.verb != "get-tree"}
    if errors := [OpError(position, error.text) for position, plan in plans.items() for error in plan.errors]:
        return _response(request, (), errors, **meta)
    singles = {position: [_result_json(request, item) for item in plan.results] for position, plan in plans.items()}
    results: list[msgspec.Raw] = []
    for position, op in enumerate(ops):
        items: Iterable[dict[str, Any]]
        if position in singles:
            items = singles[position]
        else:
            tree = await sort_by_name(trees[op.key])
            items = (key_json(store, catalog_names.kv_name(stored), kv_entry.read(record)) for stored, record in tree)
        results += [msgspec.Raw(msgspec.json.encode({"KV": item})) async for item in in_slices(items)]
        await read_budget.checkpoint()
    return _response(request, results, (), **meta)


def _response(
    request: ConsulRequest, results: Iterable[object], op_errors: Sequence[OpError], **extra: object
) -> web.Response:
    errors = [{"OpIndex": error.position, "What": error.text} for error in op_errors]
    body = {"Results": None if op_errors else list(results), "Errors": errors or None, **extra}
    return request.respond_json(body, 409 if op_errors else 200)


def _result_json(request: ConsulRequest, result: OpResult) -> dict[str, Any]:
    """Format a result. A missing key is an entry without a value, because Vault reads the value of every result."""
    return key_json(request.call.store, result.key, result.entry or KVEntry(b""), with_value=result.with_value)


def _parse_op(item: object, datacenter: str) -> Op | CatalogOp:
    if not isinstance(item, Mapping):
        reject("Request decode failed: an operation must be an object")
    if sum(value is not None for value in item.values()) != 1:
        reject("Invalid operation: it must have exactly one of KV, Node, Service and Check")
    for kind in KINDS:
        if item.get(kind.lower()) is not None:
            return _parse_catalog_op(kind, object_field(item, kind), datacenter)
    fields = object_field(item, "KV")
    parsing.check_scope(fields, datacenter)
    return _parse_kv_op(fields)


def _parse_catalog_op(kind: Kind, fields: Mapping[str, Any], datacenter: str) -> CatalogOp:
    verb, body = string_field(fields, "Verb").lower(), object_field(fields, kind)
    if verb not in CATALOG_VERBS:
        reject(f"Unknown {kind} verb {verb[:40]!r}: must be one of {', '.join(CATALOG_VERBS)}")
    parsing.check_scope(body, datacenter)
    node = check_name("Node", string_field(fields if kind == "Service" else body, "Node"))
    id_fields = {"Node": ("Node",), "Service": ("ID", "Service"), "Check": ("CheckID", "Name")}[kind]
    id = check_name(id_fields[0], next(filter(None, (string_field(body, name) for name in id_fields)), ""))
    if not (node and id):
        reject(f"Invalid {kind} operation: must provide {id_fields[0] if node else 'Node'}")
    op = CatalogOp(kind, verb, node, id, integer_field(body, "ModifyIndex", _UINT64_MAX))
    return _with_value(op, body, datacenter) if verb in ("set", "cas") else op


def _with_value(op: CatalogOp, body: Mapping[str, Any], datacenter: str) -> CatalogOp:
    """Add the object that an operation writes."""
    if op.kind == "Node":
        registration = {**body, "nodemeta": string_map(body, "Meta"), "skipnodeupdate": True}
        return msgspec.structs.replace(op, value=parsing.node(registration, datacenter))
    if op.kind == "Service":
        service = parsing.service(op.node, body, datacenter=datacenter, catalog=True)
        if service.checks:
            reject("Invalid Service operation: it cannot contain checks; add a Check operation for each")
        return msgspec.structs.replace(op, value=service)
    check = parsing.check(op.node, {**body, "id": op.id}, None, datacenter=datacenter, catalog=True)
    if check.ttl_ms:
        reject("Invalid Check operation: it cannot have a TTL; register the check through /v1/agent/check/register")
    return msgspec.structs.replace(op, value=check, service_id=string_field(body, "ServiceID"))


def _parse_kv_op(fields: Mapping[str, Any]) -> Op:
    verb = string_field(fields, "Verb").lower()
    if verb not in VERBS:
        reject(f"Unknown KV verb {verb[:40]!r}: must be one of {', '.join(VERBS)}")
    key = string_field(fields, "Key")
    if key or verb not in _TREE_VERBS:
        check_key(key)
    value = check_value(_parse_value(string_field(fields, "Value")))
    flags = integer_field(fields, "Flags", _UINT64_MAX)
    index = integer_field(fields, "Index", _UINT64_MAX)
    return Op(verb, key, value, flags, index, string_field(fields, "Session"))


def _parse_value(text: str) -> bytes:
    try:
        return base64.b64decode(text, validate=True)
    except binascii.Error, ValueError:
        reject("Request decode failed: Value must be base64")
