"""``PUT /v1/txn``: several operations on keys, all of them or none."""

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


async def transact(ask: ConsulRequest) -> web.Response:
    """``PUT /v1/txn``: 200 with results, 409 with the faults when nothing was done."""
    ask.check_datacenter()
    try:
        given = fold_keys(decode_json(await ask.raw_body()))
    except RecursionError:
        reject("Request decode failed: nested too deep")
    if not isinstance(given, list):
        reject("Request decode failed: must be a JSON list")
    if len(given) > limits.TXN_OPS_MAX:
        reject(f"Transaction contains too many operations ({len(given)} > {limits.TXN_OPS_MAX})", 413)
    ops = [_parse_op(one) for one in given]
    if all(op.verb in READ_VERBS for op in ops):
        return await _read(ask, ops)
    done = await execute_txn(ask, ops)
    return _response(ask, ({"KV": _result_json(ask, one)} for one in done.results), done.errors)


async def _read(ask: ConsulRequest, ops: Sequence[Op]) -> web.Response:
    """Run a read-only transaction within the read budget. It collects all records before it first pauses."""
    await ask.admit(consistent=True)
    store = ask.call.store
    index = store.revision
    prefixes = {op.key for op in ops if op.verb == "get-tree"}
    trees = {prefix: [one for place in names.kv_prefixes(prefix) for one in store.keys(place)] for prefix in prefixes}
    runs = {position: TxnPlan([op], store) for position, op in enumerate(ops) if op.verb != "get-tree"}
    if faults := [OpError(position, fault.text) for position, run in runs.items() for fault in run.errors]:
        return _response(ask, (), faults, Index=index)
    singles = {position: [_result_json(ask, one) for one in run.results] for position, run in runs.items()}
    results: list[msgspec.Raw] = []
    for position, op in enumerate(ops):
        items: Iterable[dict[str, Any]]
        if position in singles:
            items = singles[position]
        else:
            tree = await sort_by_name(trees[op.key])
            items = (key_json(store, names.kv_name(stored), kv_entry.read(record)) for stored, record in tree)
        results += [msgspec.Raw(msgspec.json.encode({"KV": one})) async for one in in_slices(items)]
        await read_budget.checkpoint()
    return _response(ask, results, (), Index=index)


def _response(ask: ConsulRequest, results: Iterable[object], faults: Sequence[OpError], **more: int) -> web.Response:
    errors = [{"OpIndex": fault.position, "What": fault.text} for fault in faults]
    response = ask.respond_json({"Results": None if faults else list(results), "Errors": errors or None, **more})
    response.set_status(409 if faults else 200)
    return response


def _result_json(ask: ConsulRequest, one: OpResult) -> dict[str, Any]:
    """What is absent is an entry without a value: Vault looks at the value of whatever it asked for."""
    return key_json(ask.call.store, one.key, one.entry or KVEntry(b""), with_value=one.with_value)


def _parse_op(given: object) -> Op:
    if not isinstance(given, Mapping):
        reject("Request decode failed: an operation must be an object")
    kinds = [kind for kind, one in given.items() if one is not None]
    if kinds != ["kv"]:
        reject(f"Operations of the kind {', '.join(kinds)[:60] or 'none'} are not supported: only KV is")
    fields = given["kv"]
    if not isinstance(fields, Mapping):
        reject("Request decode failed: KV must be an object")
    return _parse_kv_op(fields)


def _parse_kv_op(fields: Mapping[str, Any]) -> Op:
    verb, key = _parse_verb(string_field(fields, "Verb")), string_field(fields, "Key")
    if key or verb not in _TREE_VERBS:
        check_key(key)
    return Op(
        verb, key, check_value(_parse_value(string_field(fields, "Value"))), _parse_uint64(fields, "Flags"), _parse_uint64(fields, "Index"),
        string_field(fields, "Session"),
    )  # fmt: skip


def _parse_verb(text: str) -> Verb:
    for verb in VERBS:
        if text == verb:
            return verb
    reject(f"Unknown verb {text[:40]!r} of KV: must be one of {', '.join(VERBS)}")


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
        reject(f"Request decode failed: {name} must be a whole number")
    return value
