"""Handlers for the key-value store and its transactions."""

from collections.abc import Iterable
from itertools import islice
from typing import Any, Final, cast

from aiohttp import web
from msgspec import UNSET

from discovery.api.request.context import BYTES, Call
from discovery.api.request.pagination import folder_of, in_slices, one_key_per_folder, page_of, take_page
from discovery.api.schema import codec, views
from discovery.api.schema.responses.keys import Deleted, Keys, Revision, Transacted
from discovery.api.schema.types import (
    ANYTHING,
    BASE64,
    FLAG,
    LEASE_ID,
    TEXT,
    Body,
    Field,
    Kind,
    choice,
    list_of,
    nullable,
)
from discovery.base import limits
from discovery.base.access.acl import EVERYTHING, AccessTarget, Permission
from discovery.base.command import Compare, Delete, Get, Put, Txn, TxnOp
from discovery.base.errors import NotFound, TooLarge
from discovery.base.model import KeyRecord, lease_text
from discovery.base.reserved_keys import core_keys, own_keys, sync_keys
from discovery.base.validation import key_rules
from discovery.cluster.catalog.checks import redaction

_LIST_QUERY: Final = ("limit", "after", "folders", "value_bytes")
GET_QUERY: Final = frozenset({"prefix", *_LIST_QUERY})
PUT_QUERY: Final = frozenset({"lease", "if_revision"})
BODY_BYTES_MAX: Final = limits.CONSUL_STORED_VALUE_BYTES_MAX  # the largest value of any key
DELETE_QUERY: Final = frozenset({"prefix", "all", "if_revision", "limit"})


def key_of(call: Call, prefix: bool) -> str:
    """Return the requested key: the rest of the raw path, percent-decoded once."""
    return validate_key("key", codec.percent_decode("key", call.parameters["key"]), prefix)


def validate_key(field: str, key: str, prefix: bool) -> str:
    """Return ``key`` if it is valid. Raises InvalidInput."""
    if errors := key_rules.key(key, prefix=prefix):
        codec.reject_all(codec.field_error(field, error.rule, error.value) for error in errors)
    return key


def _check_size(field: str, key: str, value: bytes) -> bytes:
    """Return ``value`` if the key can hold it. Raises TooLarge."""
    if len(value) > (limit := key_rules.value_limit(key)):
        raise TooLarge(f"{field} must be at most {limit} bytes")
    return value


def _require_all(field: str, prefix: str, is_all: bool) -> None:
    """Refuse to delete by a prefix that is likely a mistake, such as an unset ``$DIR/``. Raises InvalidInput."""
    if not is_all and (not prefix.strip("/") or core_keys.covers_consul_kv(prefix)):
        codec.reject(field, "must not be empty or /, or cover all Consul keys, unless all=true", prefix)


def _authorize_claim(call: Call, key: str) -> None:
    """Require ``operate`` for a sync's claim on a service, because syncs and the leader act on its settings."""
    if service := sync_keys.claimed_service(key):
        call.require("operate", AccessTarget(*service))


def _check_record(field: str, key: str, value: bytes) -> None:
    """Refuse a value that would damage one of the product's own records. Raises InvalidInput."""
    if rule := own_keys.write_rule(key, value):
        codec.reject(field, rule)


async def put(call: Call) -> web.StreamResponse:
    """Set a key. The request body is the value."""
    key = key_of(call, prefix=False)
    _authorize_claim(call, key)
    if lease := call.lease_option():
        await call.require_lease(lease)
    _check_record("value", key, _check_size("the value", key, call.body))
    result = await call.write(Put(key, call.body, lease, call.number("if_revision")))
    return await call.write_response(result, 200, Revision(result.revision))


async def delete(call: Call) -> web.StreamResponse:
    """Delete a key, or all keys with a prefix.

    A missing key counts as 0 deleted and creates no revision. ``?prefix=true&limit=N`` deletes the first N keys, and
    the response reports whether there are ``more``.
    """
    prefix, limit = call.flag("prefix"), call.number("limit")
    if limit is not None and not (prefix and 1 <= limit <= limits.DELETIONS_PER_COMMAND_MAX):
        rule = f"must be 1..{limits.DELETIONS_PER_COMMAND_MAX}" if prefix else "is only for ?prefix=true"
        codec.reject("limit", rule, call.query["limit"])
    key = key_of(call, prefix)
    if prefix:
        _require_all("key", key, call.flag("all"))
    result = await call.write(Delete(key, prefix, call.number("if_revision"), limit or 0))
    body = Deleted(deleted=result.deleted, revision=result.revision)
    if limit is not None:
        body.more = call.store.has_deletable_key(key)
    return await call.write_response(result, 200, body)


async def get(call: Call) -> web.StreamResponse:
    """Get the value of a key or, with ``?prefix=true``, list keys."""
    if call.flag("prefix"):
        return await _list(call)
    for name in _LIST_QUERY:
        if name in call.query:
            codec.reject(name, "is only for ?prefix=true", call.query[name])
    key = key_of(call, prefix=False)
    store = call.store
    record, index = store.key(key), store.index_of_key(key)
    if record is None:
        return call.not_found(NotFound(f"no key {codec.excerpt(key)}"), index)
    headers = {
        "X-Key-Revision": str(record.mod_revision),
        "X-Key-Create-Revision": str(record.create_revision),
        "X-Key-Version": str(record.version),
    }
    if record.lease:
        headers["X-Key-Lease"] = lease_text(record.lease)
    return call.bytes_response(redaction.public_value(key, record.value), index, store.revision, BYTES, headers)


async def _list(call: Call) -> web.StreamResponse:
    prefix = key_of(call, prefix=True)
    store = call.store
    page = page_of(call)
    index, revision = store.index_of_prefix(prefix), store.revision
    has_folders, value_bytes = call.flag("folders"), call.number("value_bytes")
    if has_folders:
        candidates = list(islice(one_key_per_folder(store.client_keys, prefix, page.after), page.limit + 1))
    else:
        candidates = store.client_keys(prefix, page.after, page.limit + 1)

    def folder(item: tuple[str, KeyRecord]) -> str:
        return folder_of(item[0], prefix) if has_folders else ""

    def size(item: tuple[str, KeyRecord]) -> int:
        return 0 if folder(item) else len(memoryview(item[1].value)[:value_bytes])

    items, next_after = await take_page(candidates, page.limit, lambda item: folder(item) or item[0], size)
    key_views = [views.key(*item, value_bytes) async for item in in_slices(items) if not folder(item)]
    body = Keys(key_views, revision, next_after or UNSET)
    if has_folders:
        body.folders = list(filter(None, map(folder, items)))
    return call.read_response(body, index, revision)


# Transactions

_TARGETS: Final = ("revision", "create_revision", "version", "value_base64", "lease")
_OPERATORS: Final = ("==", "!=", "<", ">")


def _single_key(field: str, value: object) -> str:
    return validate_key(field, codec.text(field, value), prefix=False)


KEY: Final = Kind(_single_key, TEXT.schema)
_PUT: Final = Body(
    {
        "key": Field(KEY, required=True),
        "value_base64": Field(BASE64, required=True),
        "lease": Field(nullable(LEASE_ID), "The key is deleted when this lease ends"),
    }
)
_RANGE: Final = Body(
    {"key": Field(TEXT, required=True), "prefix": Field(FLAG, "Apply to all keys that start with key")}
)
_DELETE: Final = Body({**_RANGE.fields, "all": Field(FLAG, "Confirm a prefix that covers nearly all keys")})
_COMPARE: Final = Body(
    {
        "key": Field(KEY, required=True),
        "target": Field(choice(*_TARGETS), required=True),
        "op": Field(choice(*_OPERATORS), required=True),
        "value": Field(
            ANYTHING, "An integer, or a string for value_base64 and lease (0 or null: no lease)", required=True
        ),
    }
)


async def transact(call: Call) -> web.StreamResponse:
    """Run a transaction: ``then`` if all comparisons hold, otherwise ``else``, in one revision."""
    txn = transaction(call.body)
    for op in (*txn.compare, *txn.then, *txn.orelse):
        permission: Permission = "read" if isinstance(op, Compare | Get) else "register"
        call.require(permission, AccessTarget(key=op.key, prefix=not isinstance(op, Compare | Put) and op.prefix))
        if isinstance(op, Put):
            _authorize_claim(call, op.key)
    if any(compare.target == "value" and redaction.may_hold_secrets(compare.key) for compare in txn.compare):
        call.require("operate", EVERYTHING)  # repeated comparisons would reveal the hidden value
    for lease in {op.lease for op in (*txn.then, *txn.orelse) if isinstance(op, Put)}:
        await call.require_lease(lease)
    _check_writes("then", txn.then)
    _check_writes("else", txn.orelse)
    result = await call.transact(txn)
    body = Transacted(
        succeeded=result.succeeded,
        results=[views.operation(op, result.revision) for op in result.results],
        revision=result.revision,
    )
    return await call.write_response(result, 200, body)


def _check_writes(branch: str, ops: Iterable[TxnOp]) -> None:
    """Refuse a branch that would damage the product's own keys. Raises InvalidInput."""
    for position, op in enumerate(ops):
        if isinstance(op, Put):
            _check_record(f"{branch}[{position}].put.value_base64", op.key, op.value)


def transaction(body: bytes) -> Txn:
    """Parse the body of ``POST /api/v1/txn``.

    Raises:
        InvalidInput: names the invalid field.
        TooLarge: a value exceeds its limit.
    """
    fields = TXN.read(body)
    if not any(fields.values()):
        codec.reject("body", "must hold at least one of compare, then and else")
    return Txn(fields.get("compare", ()), fields.get("then", ()), fields.get("else", ()))


def _compare(field: str, value: object) -> Compare:
    fields = _COMPARE.read_value(field, value)
    target = fields["target"]
    operand = _operand(fields["key"], target, f"{field}.value", fields["value"])
    return Compare(fields["key"], cast(Any, "value" if target == "value_base64" else target), fields["op"], operand)


def _operand(key: str, target: str, field: str, value: object) -> int | bytes:
    if target == "value_base64":
        return _check_size(field, key, codec.decode_base64(field, value))
    if target == "lease":
        return 0 if value is None or value == 0 else codec.lease_id(field, value)
    return codec.integer(field, value, 0, codec.INTEGER_MAX)


def _put(field: str, value: object) -> TxnOp:
    fields = _PUT.read_value(field, value)
    data = _check_size(f"{field}.value_base64", fields["key"], fields["value_base64"])
    return Put(fields["key"], data, fields.get("lease") or 0)


def _get(field: str, value: object) -> TxnOp:
    fields = _RANGE.read_value(field, value)
    prefix = fields.get("prefix", False)
    return Get(validate_key(f"{field}.key", fields["key"], prefix), prefix)


def _delete(field: str, value: object) -> TxnOp:
    fields = _DELETE.read_value(field, value)
    prefix = fields.get("prefix", False)
    if prefix:
        _require_all(f"{field}.key", fields["key"], fields.get("all", False))
    return Delete(validate_key(f"{field}.key", fields["key"], prefix), prefix)


_OPERATIONS: Final = Body(
    {
        "put": Field(Kind(_put, _PUT.schema)),
        "delete": Field(Kind(_delete, _DELETE.schema)),
        "get": Field(Kind(_get, _RANGE.schema)),
    },
    extra_schema={"minProperties": 1, "maxProperties": 1},
)


def _operation(field: str, value: object) -> TxnOp:
    """Parse ``{"put": {…}}``, ``{"delete": {…}}`` or ``{"get": {…}}``."""
    operations = list(_OPERATIONS.read_value(field, value).values())
    if len(operations) != 1:
        codec.reject(field, "must be one of put, delete, get", value)
    return cast(TxnOp, operations[0])


_OPS: Final = list_of(Kind(_operation, _OPERATIONS.schema), limits.TXN_OPS_MAX)
TXN: Final = Body(
    {
        "compare": Field(list_of(Kind(_compare, _COMPARE.schema), limits.TXN_OPS_MAX), "Conditions that must all hold"),
        "then": Field(_OPS, "Operations to run if they do"),
        "else": Field(_OPS, "Operations to run otherwise"),
    }
)
