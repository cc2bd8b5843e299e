"""``/v1/kv``: keys with flags, conditions and locks."""

from __future__ import annotations

import contextlib
from collections.abc import Mapping
from typing import Any, Final

from aiohttp import web

from discovery import limits
from discovery.api.consul.backend.txn_executor import execute_txn
from discovery.api.consul.backend.txn_plan import Op, Verb
from discovery.api.consul.protocol import kv_entry, names
from discovery.api.consul.protocol.kv_entry import KVEntry
from discovery.api.consul.protocol.request import TEXT, ConsulRequest, reject
from discovery.api.request.context import BYTES
from discovery.api.request.pagination import in_slices
from discovery.api.schema import codec
from discovery.command import Command, Delete, Txn
from discovery.core import validation
from discovery.core.acl import AccessTarget
from discovery.errors import TooLarge
from discovery.model import KeyRecord
from discovery.registry import topics
from discovery.registry.topics import Topic
from discovery.store import Store

_BATCH: Final = 256
_MAX_CHAR: Final = "\U0010ffff"


def key_in_path(ask: ConsulRequest) -> str:
    """The key in the path."""
    return codec.percent_decode("key", ask.call.parameters["key"])


def check_key(key: str) -> str:
    """``key``, if it can be one. Raises :class:`Refusal`."""
    if not key:
        reject("Missing key name")
    if len(names.kv_key(key).encode("utf-8", "surrogatepass")) > limits.KEY_BYTES_MAX:
        reject(f"Key is too long: at most {limits.KEY_BYTES_MAX - len(names.KV)} bytes")
    return key


def check_value(value: bytes) -> bytes:
    """``value``, if it is not too large. Raises :class:`Refusal`."""
    if len(value) > limits.CONSUL_VALUE_BYTES_MAX:
        reject(f"Value is too large ({len(value)} bytes): at most {limits.CONSUL_VALUE_BYTES_MAX} bytes", 413)
    return value


async def wait_consistent(ask: ConsulRequest, *about: Topic) -> None:
    """As Consul's default: of now, unless ``?stale``; a question that waits is answered by what woke it."""
    await ask.wait(*about, consistent=not (ask.flag("stale") or ask.number("index")))


# Reading


def key_json(store: Store, key: str, found: KVEntry, *, with_value: bool = True) -> dict[str, Any]:
    """A key as Consul shows it: with its ``Session`` while that lives."""
    one: dict[str, Any] = {"LockIndex": found.lock_index, "Key": key, "Flags": found.flags}
    if with_value:
        one["Value"] = found.value or None
    if found.session and store.key(names.key(names.SESSIONS, found.session)) is not None:
        one["Session"] = found.session
    return {**one, "CreateIndex": found.create, "ModifyIndex": found.modify}


async def get(ask: ConsulRequest) -> web.Response:
    """``GET /v1/kv/{key}``, with ``?raw``, ``?recurse``, or ``?keys`` and ``separator=``."""
    key = key_in_path(ask)
    if ask.present("keys"):
        return await _list_keys(ask, key)
    if ask.present("recurse"):
        return await _get_tree(ask, key)
    stored = names.kv_key(check_key(key))
    about = topics.key(stored)
    await wait_consistent(ask, about)
    record = ask.call.store.key(stored)
    return await _keys_response(ask, [] if record is None else [(stored, record)], about)


async def _keys_response(ask: ConsulRequest, found: list[tuple[str, KeyRecord]], *about: Topic) -> web.Response:
    if not found:
        return ask.respond_bytes(b"", TEXT, *about, status=404)
    store, index = ask.call.store, ask.index(*about)
    found = await sort_by_name(found)
    if ask.present("raw"):
        return ask.respond_bytes(kv_entry.read(found[0][1]).value, BYTES, index=index)
    items = (key_json(store, names.kv_name(stored), kv_entry.read(record)) for stored, record in found)
    return await ask.respond_list(items, index=index)


async def _get_tree(ask: ConsulRequest, prefix: str) -> web.Response:
    places = names.kv_prefixes(_check_prefix(prefix))
    about = [topics.prefix(place) for place in places]
    await wait_consistent(ask, *about)
    found: list[tuple[str, KeyRecord]] = []
    for place in places:
        found += ask.call.store.keys(place, None, limits.CONSUL_KEYS_MAX + 1)
    size = sum(len(record.value) for _, record in found)
    if len(found) > limits.CONSUL_KEYS_MAX or size > limits.CONSUL_ANSWER_BYTES_MAX:
        _reject_too_large()
    return await _keys_response(ask, found, *about)


async def sort_by_name(found: list[tuple[str, KeyRecord]]) -> list[tuple[str, KeyRecord]]:
    """Sort stored keys by their Consul names, within the read budget. Only escapes make the two orders differ."""
    if not any("%" in stored for stored, _ in found):
        return found
    name_of = {stored: names.kv_name(stored) async for stored, _ in in_slices(found)}
    return sorted(found, key=lambda one: name_of[one[0]])


def _check_prefix(prefix: str) -> str:
    """A prefix, which may be empty."""
    return check_key(prefix) if prefix else prefix


def _reject_too_large() -> None:
    most = f"{limits.CONSUL_KEYS_MAX} keys and {limits.CONSUL_ANSWER_BYTES_MAX} bytes"
    reject(f"Too much for one answer, at most {most}: ask for a longer prefix, or with ?keys&separator=/", 413)


async def _list_keys(ask: ConsulRequest, prefix: str) -> web.Response:
    places = names.kv_prefixes(_check_prefix(prefix))
    about = [topics.prefix(place) for place in places]
    await wait_consistent(ask, *about)
    separator, index = ask.param("separator"), ask.index(*about)
    keys = [stored for place in places for stored in _collect_keys(ask.call.store, place, folders=separator == "/")]
    if len(keys) > limits.CONSUL_KEYS_MAX:
        _reject_too_large()
    if prefix and not keys:
        return ask.respond_bytes(b"", TEXT, *about, status=404)
    found: dict[str, None] = {}
    async for name in in_slices(map(names.kv_name, keys)):
        cut = name.find(separator, len(prefix)) if separator else -1
        found[name if cut < 0 else name[: cut + len(separator)]] = None
    return ask.respond(sorted(found), index=index)


def _collect_keys(store: Store, place: str, *, folders: bool) -> list[str]:
    """Return the stored keys below ``place``, or with ``folders`` one key per subfolder. Stop above the limit."""
    found: list[str] = []
    after, size = None, 1
    while len(found) <= limits.CONSUL_KEYS_MAX and (batch := store.keys(place, after, size)):
        after, size = batch[-1][0], min(2 * size, _BATCH)
        for stored, _ in batch:
            found.append(stored)
            if folders and (cut := stored.find("/", len(place))) >= 0:
                after, size = max(stored, stored[: cut + 1] + _MAX_CHAR), 1
                break
    return found


# Writing

_CONDITIONS: Final[Mapping[str, Verb]] = {"cas": "cas", "acquire": "lock", "release": "unlock"}


async def put(ask: ConsulRequest) -> web.Response:
    """``PUT /v1/kv/{key}``, with ``flags=`` and one of ``cas=``, ``acquire=``, ``release=``: whether it was done."""
    ask.check_datacenter()
    key = check_key(key_in_path(ask))
    given = [name for name in _CONDITIONS if ask.has(name)]
    if len(given) > 1:
        reject(f"Conflicting flags: {', '.join(given)}")
    verb: Verb = _CONDITIONS[given[0]] if given else "set"
    session = ask.param(given[0]) if verb in ("lock", "unlock") else ""
    if verb in ("lock", "unlock") and not session:
        reject(f"Missing session of {given[0]}")
    if verb == "lock":  # the session may be anybody's, and its end that of the key
        ask.call.require("register", AccessTarget(key=names.KV, prefix=True))
    flags, index = ask.number("flags") or 0, ask.number("cas") or 0
    value = check_value(await ask.raw_body(limits.CONSUL_VALUE_BYTES_MAX))
    return await _run_single(ask, Op(verb, key, value, flags, index, session))


async def _run_single(ask: ConsulRequest, op: Op) -> web.Response:
    done = await execute_txn(ask, [op])
    for fault in done.errors:
        if fault.invalid_session:
            reject(fault.text, 500)
    return ask.respond_json(not done.errors)


async def delete(ask: ConsulRequest) -> web.Response:
    """``DELETE /v1/kv/{key}``, with ``cas=`` or ``?recurse``."""
    ask.check_datacenter()
    if ask.present("recurse"):
        if ask.has("cas"):
            reject("Conflicting flags: recurse, cas")
        return await _delete_tree(ask, _check_prefix(key_in_path(ask)))
    key, index = check_key(key_in_path(ask)), ask.number("cas")
    return await _run_single(ask, Op("delete", key) if index is None else Op("delete-cas", key, index=index))


async def _delete_tree(ask: ConsulRequest, prefix: str) -> web.Response:
    """Delete a tree in one command, or in steps if it exceeds the limits of one."""
    places = names.kv_prefixes(prefix)
    deletes: list[Delete] = []
    for place in places:
        if validation.key(place, prefix=True):
            await ask.call.registry.barrier()
            deletes += _listed_deletes(ask, place)
        else:
            deletes.append(Delete(place, prefix=True))
    if len(deletes) <= limits.TXN_OPS_MAX:
        with contextlib.suppress(TooLarge):
            await ask.call.registry.write(Txn((), tuple(deletes), ()), actor=ask.call.actor)
            return ask.respond_json(True)
    for place in places:
        await _delete_in_steps(ask, place)
    return ask.respond_json(True)


async def _delete_in_steps(ask: ConsulRequest, place: str) -> None:
    step: Command = Delete(place, prefix=True, limit=limits.DELETIONS_PER_COMMAND_MAX)
    while deletes := _listed_deletes(ask, place):
        if validation.key(place, prefix=True):
            step = Txn((), deletes, ())
        await ask.call.registry.write(step, actor=ask.call.actor)


def _listed_deletes(ask: ConsulRequest, place: str) -> tuple[Delete, ...]:
    """Name the first keys of a tree one by one: the store rejects a prefix whose last segment is dots."""
    return tuple(Delete(key) for key, _ in ask.call.store.keys(place, None, limits.TXN_OPS_MAX))
