"""Handlers for ``/v1/kv``: keys with flags, check-and-set and locks.

A *stored* key is the registry's key for a Consul key: escaped, and under :data:`catalog_names.KV`. A *tree* is all keys
with a given prefix.
"""

import contextlib
from collections.abc import Mapping, Sequence
from functools import partial
from itertools import islice
from typing import Any, Final

from aiohttp import web

from discovery.api.consul_wire import paths
from discovery.api.consul_wire.request import ConsulRequest
from discovery.api.http.problem import TEXT
from discovery.api.request.context import BYTES
from discovery.api.request.pagination import in_slices, one_key_per_folder
from discovery.api.schema import codec
from discovery.base import limits
from discovery.base.access.acl import AccessTarget
from discovery.base.command import Command, Delete, Txn
from discovery.base.errors import TooLarge
from discovery.base.model import KeyRecord
from discovery.base.reserved_keys import catalog_names, core_keys, kv_entry
from discovery.base.reserved_keys.kv_entry import KVEntry
from discovery.base.validation import key_rules
from discovery.cluster.catalog.fields import reject
from discovery.cluster.registry import topics
from discovery.cluster.registry.topics import Topic
from discovery.cluster.registry.write_locks import WriteLocks
from discovery.cluster.store import Store
from discovery.integrations.consul.kv_txn import Op, TxnOutcome, Verb, execute

KEY_BYTES_MAX: Final = 4_096
_PATH: Final = paths.PREFIX + "kv/"
_KEY_LIST_BYTES_MAX: Final = limits.CONSUL_KEYS_MAX * limits.KEY_BYTES_MAX


def key_in_path(request: ConsulRequest) -> str:
    """Return the decoded key name from the request path."""
    return codec.percent_decode("key", request.call.parameters["key"])


def check_key(key: str) -> str:
    """Validate a key name and return it. Raises :class:`ConsulError`."""
    if not key:
        reject("Missing key name")
    if _stored_bytes(key) > KEY_BYTES_MAX + len(catalog_names.KV):
        reject(f"Key is too long: the limit is {KEY_BYTES_MAX} bytes")
    return key


def _stored_bytes(key: str) -> int:
    return len(catalog_names.kv_key(key).encode("utf-8", "surrogatepass"))


def check_value(value: bytes) -> bytes:
    """Validate the size of a value and return it. Raises :class:`ConsulError`."""
    if len(value) > limits.CONSUL_VALUE_BYTES_MAX:
        reject(f"Value is too large ({len(value)} bytes): the limit is {limits.CONSUL_VALUE_BYTES_MAX} bytes", 413)
    return value


async def add_slash(request: ConsulRequest) -> web.Response:
    """Redirect ``/v1/kv`` to ``/v1/kv/``."""
    return _redirect(request, _PATH)


def _redirect(request: ConsulRequest, path: str) -> web.Response:
    return request.call.responses.build(301, b"", TEXT, paths.redirect_headers(path, request.call.raw_query))


async def wait_consistent(request: ConsulRequest, *watched: Topic) -> None:
    """Wait until a read may proceed. It is linearizable unless it has ``?stale`` or is a blocking query.

    A blocking query is answered from the local state that woke it.
    """
    await request.wait(*watched, consistent=not (request.flag("stale") or request.known_index))


# Reading


def key_json(store: Store, key: str, entry: KVEntry, *, with_value: bool = True) -> dict[str, Any]:
    """Format a key as Consul does. ``Session`` is included only while that session exists."""
    fields: dict[str, Any] = {"LockIndex": entry.lock_index, "Key": key, "Flags": entry.flags}
    fields["Value"] = entry.value if with_value and entry.value else None
    if entry.session and store.key(core_keys.key(catalog_names.SESSIONS, entry.session)) is not None:
        fields["Session"] = entry.session
    return {**fields, "CreateIndex": entry.create, "ModifyIndex": entry.modify}


async def get(request: ConsulRequest) -> web.Response:
    """Handle ``GET /v1/kv/{key}`` with ``?raw``, ``?recurse``, or ``?keys`` and ``?separator=``."""
    key = key_in_path(request)
    is_tree = request.present("keys") or request.present("recurse")
    stored = catalog_names.kv_prefixes(_check_prefix(key)) if is_tree else [catalog_names.kv_key(check_key(key))]

    def exists() -> bool:
        store = request.call.store
        return any(store.keys(name, None, 1) if is_tree else store.key(name) for name in stored)

    def watched() -> list[Topic]:
        own = list(map(topics.prefix if is_tree else topics.key, stored))
        return own if exists() else own + _enclosing_folder(request, stored[0])

    path = _PATH + request.call.parameters["key"]
    if (clean := paths.clean(path)) != path and clean.startswith(_PATH):
        if not request.flag("stale"):
            await request.call.registry.barrier()
        if not exists():  # Consul always redirects, but keys with such segments can be stored here
            return _redirect(request, clean)
    await wait_consistent(request, *watched())
    if request.present("keys"):
        return await _list_keys(request, key, watched())
    if is_tree:
        return await _get_tree(request, stored, watched())
    record = request.call.store.key(stored[0])
    return await _keys_response(request, [] if record is None else [(stored[0], record)], *watched())


def _enclosing_folder(request: ConsulRequest, stored: str) -> list[Topic]:
    """Return the topic of the nearest folder that has keys, above a key or tree that does not exist.

    As in Consul, a query for nothing ends when a neighbor changes. Spring Cloud Consul depends on this: it waits for
    its configuration trees one after another, and most are empty. The search stops at the widest folder that the client
    may read. The index cannot decrease, because whatever selects another folder is a change in that folder.
    """
    call, nearest = request.call, ""
    end = len(catalog_names.KV)
    while 0 < end < len(stored):
        folder = stored[:end]
        if nearest and not call.store.keys(folder, None, 1):
            break
        if nearest or call.access.allows("read", AccessTarget(key=folder, prefix=True)):
            nearest = folder
        end = stored.find("/", end) + 1
    return [topics.prefix(nearest)] if nearest else []


async def _keys_response(request: ConsulRequest, records: list[tuple[str, KeyRecord]], *watched: Topic) -> web.Response:
    if not records:
        return request.respond_bytes(b"", TEXT, *watched, status=404)
    store, index = request.call.store, request.index(*watched)
    records = await sort_by_name(records)
    if request.present("raw"):
        return request.respond_bytes(kv_entry.read(records[0][1]).value, BYTES, index=index)
    items = (key_json(store, catalog_names.kv_name(stored), kv_entry.read(record)) for stored, record in records)
    return await request.respond_list(items, index=index)


async def _get_tree(request: ConsulRequest, stored_prefixes: list[str], watched: list[Topic]) -> web.Response:
    records: list[tuple[str, KeyRecord]] = []
    for stored_prefix in stored_prefixes:
        records += request.call.store.keys(stored_prefix, None, limits.CONSUL_KEYS_MAX + 1)
    size = sum(len(record.value) for _, record in records)
    _check_response_size([stored for stored, _ in records], size)
    return await _keys_response(request, records, *watched)


async def sort_by_name(records: list[tuple[str, KeyRecord]]) -> list[tuple[str, KeyRecord]]:
    """Sort stored keys by their Consul names, yielding to other tasks. Only escapes make the two orders differ."""
    if not any("%" in stored for stored, _ in records):
        return records
    name_of = {stored: catalog_names.kv_name(stored) async for stored, _ in in_slices(records)}
    return sorted(records, key=lambda item: name_of[item[0]])


def _check_prefix(prefix: str) -> str:
    """Validate a key prefix, which may be empty, and return it."""
    return check_key(prefix) if prefix else prefix


def _check_response_size(keys: list[str], value_bytes: int = 0) -> None:
    if (
        len(keys) <= limits.CONSUL_KEYS_MAX
        and value_bytes <= limits.CONSUL_ANSWER_BYTES_MAX
        and sum(map(len, keys)) <= _KEY_LIST_BYTES_MAX
    ):
        return
    limit = f"{limits.CONSUL_KEYS_MAX} keys and {limits.CONSUL_ANSWER_BYTES_MAX} bytes"
    reject(f"Response is too large, the limit is {limit}: use a longer prefix or ?keys&separator=/", 413)


async def _list_keys(request: ConsulRequest, prefix: str, watched: list[Topic]) -> web.Response:
    separator, index = request.param("separator") or request.param("seperator"), request.index(*watched)
    keys = [
        stored
        for stored_prefix in catalog_names.kv_prefixes(prefix)
        for stored in _collect_keys(request.call.store, stored_prefix, folders=separator == "/")
    ]
    _check_response_size(keys)
    if prefix and not keys:
        return request.respond_bytes(b"", TEXT, *watched, status=404)
    key_names: dict[str, None] = {}
    async for name in in_slices(map(catalog_names.kv_name, keys)):
        cut = name.find(separator, len(prefix)) if separator else -1
        key_names[name if cut < 0 else name[: cut + len(separator)]] = None
    return request.respond(sorted(key_names), index=index)


def _collect_keys(store: Store, stored_prefix: str, *, folders: bool) -> list[str]:
    """Return the stored keys under a prefix, or with ``folders`` one key per subfolder. Stop above the limit."""
    limit = limits.CONSUL_KEYS_MAX + 1
    found = one_key_per_folder(store.keys, stored_prefix) if folders else store.keys(stored_prefix, None, limit)
    return [stored for stored, _ in islice(found, limit)]


# Writing

_CONDITIONS: Final[Mapping[str, Verb]] = {"cas": "cas", "acquire": "lock", "release": "unlock"}


async def put(request: ConsulRequest) -> web.StreamResponse:
    """Handle ``PUT /v1/kv/{key}`` with ``flags=`` and one of ``cas=``, ``acquire=``, ``release=``.

    The body of the response is ``true`` if the key was written, and ``false`` if the condition failed.
    """
    key = check_key(key_in_path(request))
    conditions = [name for name in _CONDITIONS if request.has(name)]
    if len(conditions) > 1:
        reject(f"Conflicting flags: {', '.join(conditions)}")
    verb: Verb = _CONDITIONS[conditions[0]] if conditions else "set"
    session = request.param(conditions[0]) if verb in ("lock", "unlock") else ""
    if verb in ("lock", "unlock") and not session:
        reject(f"Missing session ID in {conditions[0]}")
    if verb == "lock":  # any client may own the session, and ending it may delete the key
        request.call.require("register", AccessTarget(key=catalog_names.KV, prefix=True))
    flags, index = request.number("flags") or 0, request.number("cas") or 0
    value = check_value(await request.raw_body(limits.CONSUL_VALUE_BYTES_MAX))
    return request.respond_bool(await _run_single(request, Op(verb, key, value, flags, index, session)))


async def execute_txn(request: ConsulRequest, ops: Sequence[Op]) -> TxnOutcome:
    """Execute a client's transaction.

    Writes to the same key through the same node are serialized to avoid conflicts.
    """
    registry = request.call.registry
    write = partial(registry.write, actor=request.call.actor)
    async with WriteLocks(request.call.app, "key", [(op.key,) for op in ops]):
        return await execute(ops, lambda: registry.store, write, registry.barrier, registry.remaining)


async def _run_single(request: ConsulRequest, op: Op) -> bool:
    """Run one operation, and return whether its condition held."""
    outcome = await execute_txn(request, [op])
    for error in outcome.errors:
        if error.invalid_session:
            reject(error.text, 500)
    return not outcome.errors


async def delete(request: ConsulRequest) -> web.Response:
    """Handle ``DELETE /v1/kv/{key}`` with ``cas=`` or ``?recurse``."""
    if request.present("recurse"):
        if request.has("cas"):
            reject("Conflicting flags: recurse, cas")
        return await _delete_tree(request, _check_prefix(key_in_path(request)))
    key, index = check_key(key_in_path(request)), request.number("cas")
    op = Op("delete", key) if index is None else Op("delete-cas", key, index=index)
    return request.respond_json(await _run_single(request, op))


async def _delete_tree(request: ConsulRequest, prefix: str) -> web.Response:
    """Delete a tree in one command, or in steps if it exceeds the limits of one."""
    stored_prefixes = catalog_names.kv_prefixes(prefix)
    deletes: list[Delete] = []
    for stored_prefix in stored_prefixes:
        if key_rules.key(stored_prefix, prefix=True):  # invalid as a prefix, so delete the keys one by one
            await request.call.registry.barrier()
            deletes += _listed_deletes(request, stored_prefix)
        else:
            deletes.append(Delete(stored_prefix, prefix=True))
    if len(deletes) <= limits.TXN_OPS_MAX:
        with contextlib.suppress(TooLarge):
            await request.call.registry.write(Txn((), tuple(deletes), ()), actor=request.call.actor)
            return request.respond_json(True)
    for stored_prefix in stored_prefixes:
        await _delete_in_steps(request, stored_prefix)
    return request.respond_json(True)


async def _delete_in_steps(request: ConsulRequest, stored_prefix: str) -> None:
    count = min(limits.DELETIONS_PER_COMMAND_MAX, limits.DELETED_KEYS_CHARS_MAX // limits.CONSUL_STORED_KEY_BYTES_MAX)
    step: Command = Delete(stored_prefix, prefix=True, limit=count)
    while deletes := _listed_deletes(request, stored_prefix):
        if key_rules.key(stored_prefix, prefix=True):
            step = Txn((), deletes, ())
        await request.call.registry.write(step, actor=request.call.actor)


def _listed_deletes(request: ConsulRequest, stored_prefix: str) -> tuple[Delete, ...]:
    """Return individual deletes for the first keys of a tree. The store rejects a prefix whose last segment is dots."""
    return tuple(Delete(key) for key, _ in request.call.store.keys(stored_prefix, None, limits.TXN_OPS_MAX))
