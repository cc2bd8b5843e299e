"""Handler for ``/v1/txn``: atomic transactions on keys."""

from __future__ import annotations

import base64
import binascii
from collections.abc import Iterable, Mapping, Sequence
from typing import Any, Final

import msgspec
from aiohttp import web

from discovery import limits
from discovery.api.consul.backend.txn_executor import execute_txn
from discovery.api.consul.backend.txn_plan import READ_VERBS, VERBS, Op, OpError, OpResult, TxnPlan, Verb
from discovery.api.consul.kv import check_key, check_value, key_json, sort_by_name
from discovery.api.consul.protocol import kv_entry, names
from discovery.api.consul.protocol.kv_entry import KVEntry
from discovery.api.consul.protocol.request import ConsulRequest, decode_json, fold_keys, reject, string_field
from discovery.api.http import read_budget
from discovery.api.request.pagination import in_slices

_TREE_VERBS: Final = ("get-tree", "delete-tree")
_U64: Final = 2**64


async def transact(request: ConsulRequest) -> web.Response:
    """Handle ``PUT /v1/txn``: 200 with the results, or 409 with the errors if nothing was applied."""
    request.check_datacenter()
    try:
        body = fold_keys(decode_json(await request.raw_body()))
    except RecursionError:
        reject("Request decode failed: nested too deeply")
    if not isinstance(body, list):
        reject("Request decode failed: must be a JSON list")
    if len(body) > limits.TXN_OPS_MAX:
        reject(f"Transaction contains too many operations ({len(body)} > {limits.TXN_OPS_MAX})", 413)
    ops = [_parse_op(item) for item in body]
    if all(op.verb in READ_VERBS for op in ops):
        return await _read(request, ops)
    outcome = await execute_txn(request, ops)
    return _response(request, ({"KV": _result_json(request, item)} for item in outcome.results), outcome.errors)


async def _read(request: ConsulRequest, ops: Sequence[Op]) -> web.Response:
    """Run a read-only transaction. It collects all records before it yields to other tasks, so it sees one revision."""
    await request.admit(consistent=True)
    store = request.call.store
    index = store.revision
    prefixes = {op.key for op in ops if op.verb == "get-tree"}
    trees = {
        prefix: [item for stored in names.kv_prefixes(prefix) for item in store.keys(stored)] for prefix in prefixes
    }
    plans = {position: TxnPlan([op], store) for position, op in enumerate(ops) if op.verb != "get-tree"}
    if errors := [OpError(position, error.text) for position, plan in plans.items() for error in plan.errors]:
        return _response(request, (), errors, Index=index)
    singles = {position: [_result_json(request, item) for item in plan.results] for position, plan in plans.items()}
    results: list[msgspec.Raw] = []
    for position, op in enumerate(ops):
        items: Iterable[dict[str, Any]]
        if position in singles:
            items = singles[position]
        else:
            tree = await sort_by_name(trees[op.key])
            items = (key_json(store, names.kv_name(stored), kv_entry.read(record)) for stored, record in tree)
        results += [msgspec.Raw(msgspec.json.encode({"KV": item})) async for item in in_slices(items)]
        await read_budget.checkpoint()
    return _response(request, results, (), Index=index)


def _response(
    request: ConsulRequest, results: Iterable[object], op_errors: Sequence[OpError], **extra: int
) -> web.Response:
    errors = [{"OpIndex": error.position, "What": error.text} for error in op_errors]
    response = request.respond_json(
        {"Results": None if op_errors else list(results), "Errors": errors or None, **extra}
    )
    response.set_status(409 if op_errors else 200)
    return response


def _result_json(request: ConsulRequest, result: OpResult) -> dict[str, Any]:
    """Format a result. A missing key is an entry without a value, because Vault reads the value of every result."""
    return key_json(request.call.store, result.key, result.entry or KVEntry(b""), with_value=result.with_value)


def _parse_op(item: object) -> Op:
    if not isinstance(item, Mapping):
        reject("Request decode failed: an operation must be an object")
    kinds = [kind for kind, value in item.items() if value is not None]
    if kinds != ["kv"]:
        reject(f"Unsupported operation type {', '.join(kinds)[:60] or 'none'}: only KV is supported")
    fields = item["kv"]
    if not isinstance(fields, Mapping):
        reject("Request decode failed: KV must be an object")
    return _parse_kv_op(fields)


def _parse_kv_op(fields: Mapping[str, Any]) -> Op:
    verb, key = _parse_verb(string_field(fields, "Verb")), string_field(fields, "Key")
    if key or verb not in _TREE_VERBS:
        check_key(key)
    value = check_value(_parse_value(string_field(fields, "Value")))
    flags, index = _parse_uint64(fields, "Flags"), _parse_uint64(fields, "Index")
    return Op(verb, key, value, flags, index, string_field(fields, "Session"))


def _parse_verb(text: str) -> Verb:
    for verb in VERBS:
        if text == verb:
            return verb
    reject(f"Unknown KV verb {text[:40]!r}: must be one of {', '.join(VERBS)}")


def _parse_value(text: str) -> bytes:
    try:
        return base64.b64decode(text, validate=True)
    except (binascii.Error, ValueError):
        reject("Request decode failed: Value must be base64")


def _parse_uint64(fields: Mapping[str, Any], name: str) -> int:
    value = fields.get(name.lower())
    if value is None:
        return 0
    if isinstance(value, bool) or not isinstance(value, int) or not 0 <= value < _U64:
        reject(f"Request decode failed: {name} must be a non-negative integer")
    return value
