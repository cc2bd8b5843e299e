"""``PUT /v1/txn``: several operations on keys, all of them or none."""

from __future__ import annotations

import base64
import binascii
from collections.abc import Iterable, Mapping, Sequence
from typing import Any, Final

import msgspec
from aiohttp import web

from discovery import limits
from discovery.api.consul.backend.txn_executor import carry_out
from discovery.api.consul.backend.txn_plan import READS, VERBS, Fault, Op, Run, Shown, Verb
from discovery.api.consul.kv import check_key, check_value, in_order, shown
from discovery.api.consul.protocol import kv_entry, names
from discovery.api.consul.protocol.kv_entry import Entry
from discovery.api.consul.protocol.request import Ask, decode, folded, refuse, text_of
from discovery.api.http import read_budget
from discovery.api.request.pagination import in_slices

_TREES: Final = ("get-tree", "delete-tree")
_U64: Final = 2**64


async def transact(ask: Ask) -> web.Response:
    """``PUT /v1/txn``: 200 with results, 409 with the faults when nothing was done."""
    ask.check_datacenter()
    try:
        given = folded(decode(await ask.raw_body()))
    except RecursionError:
        refuse("Request decode failed: nested too deep")
    if not isinstance(given, list):
        refuse("Request decode failed: must be a JSON list")
    if len(given) > limits.TXN_OPS_MAX:
        refuse(f"Transaction contains too many operations ({len(given)} > {limits.TXN_OPS_MAX})", 413)
    ops = [_op(one) for one in given]
    if all(op.verb in READS for op in ops):
        return await _read(ask, ops)
    done = await carry_out(ask, ops)
    return _answer(ask, ({"KV": _shown(ask, one)} for one in done.shown), done.faults)


async def _read(ask: Ask, ops: Sequence[Op]) -> web.Response:
    """Run a read-only transaction within the read budget. It collects all records before it first pauses."""
    await ask.admit(consistent=True)
    store = ask.call.store
    index = store.revision
    prefixes = {op.key for op in ops if op.verb == "get-tree"}
    trees = {prefix: [one for place in names.kv_prefixes(prefix) for one in store.keys(place)] for prefix in prefixes}
    runs = {position: Run([op], store) for position, op in enumerate(ops) if op.verb != "get-tree"}
    if faults := [Fault(position, fault.text) for position, run in runs.items() for fault in run.faults]:
        return _answer(ask, (), faults, Index=index)
    singles = {position: [_shown(ask, one) for one in run.shown] for position, run in runs.items()}
    results: list[msgspec.Raw] = []
    for position, op in enumerate(ops):
        items: Iterable[dict[str, Any]]
        if position in singles:
            items = singles[position]
        else:
            tree = await in_order(trees[op.key])
            items = (shown(store, names.kv_name(stored), kv_entry.read(record)) for stored, record in tree)
        results += [msgspec.Raw(msgspec.json.encode({"KV": one})) async for one in in_slices(items)]
        await read_budget.checkpoint()
    return _answer(ask, results, (), Index=index)


def _answer(ask: Ask, results: Iterable[object], faults: Sequence[Fault], **more: int) -> web.Response:
    errors = [{"OpIndex": fault.position, "What": fault.text} for fault in faults]
    response = ask.told({"Results": None if faults else list(results), "Errors": errors or None, **more})
    response.set_status(409 if faults else 200)
    return response


def _shown(ask: Ask, one: Shown) -> dict[str, Any]:
    """What is absent is an entry without a value: Vault looks at the value of whatever it asked for."""
    return shown(ask.call.store, one.key, one.entry or Entry(b""), valued=one.valued)


def _op(given: object) -> Op:
    if not isinstance(given, Mapping):
        refuse("Request decode failed: an operation must be an object")
    kinds = [kind for kind, one in given.items() if one is not None]
    if kinds != ["kv"]:
        refuse(f"Operations of the kind {', '.join(kinds)[:60] or 'none'} are not supported: only KV is")
    fields = given["kv"]
    if not isinstance(fields, Mapping):
        refuse("Request decode failed: KV must be an object")
    return _kv(fields)


def _kv(fields: Mapping[str, Any]) -> Op:
    verb, key = _verb(text_of(fields, "Verb")), text_of(fields, "Key")
    if key or verb not in _TREES:
        check_key(key)
    return Op(
        verb, key, check_value(_value(text_of(fields, "Value"))), _number(fields, "Flags"), _number(fields, "Index"),
        text_of(fields, "Session"),
    )  # fmt: skip


def _verb(text: str) -> Verb:
    for verb in VERBS:
        if text == verb:
            return verb
    refuse(f"Unknown verb {text[:40]!r} of KV: must be one of {', '.join(VERBS)}")


def _value(text: str) -> bytes:
    try:
        return base64.b64decode(text, validate=True)
    except (binascii.Error, ValueError):
        refuse("Request decode failed: Value must be base64")


def _number(fields: Mapping[str, Any], name: str) -> int:
    value = fields.get(name.lower())
    if value is None:
        return 0
    if isinstance(value, bool) or not isinstance(value, int) or not 0 <= value < _U64:
        refuse(f"Request decode failed: {name} must be a whole number")
    return value
