"""Copy key-value data between Consul and the registry, as :mod:`.kv_plan` decides.

The copies have no lease, because configuration must outlast the sync. Each pass reads the registry before Consul, and
every write is conditional on what was read. A replica that was paused therefore cannot write an outdated value.
"""

from __future__ import annotations

import base64
import hashlib
import queue
import threading
from collections.abc import Iterator, Sequence
from http import HTTPStatus
from typing import Any, Final, NamedTuple
from urllib.parse import quote

import msgspec

from discovery import limits
from discovery.api.consul.protocol import kv_entry, names
from discovery.model import KeyRecord
from discovery.sync.consul import kv_plan
from discovery.sync.consul.client import ConsulClient, ConsulError
from discovery.sync.consul.kv_plan import Action, Value
from discovery.sync.engine.model import Owner
from discovery.sync.engine.registry import PermanentError, Registry
from discovery.sync.engine.tasks import TaskContext

BASES: Final = "sync-kv/"
"""The prefix of the keys ``NAME/DIGEST``, which hold the base of each Consul key for the sync ``consul/NAME``."""
POLL_INTERVAL_S: Final = 0.5  # time between polls of the registry
RETRY_POLLS: Final = 10  # polls after which a pass that had problems is repeated
_BATCH_KEYS_MAX: Final = limits.TXN_OPS_MAX // 2
_BATCH_BYTES_MAX: Final = limits.VALUE_BYTES_MAX // 2
_CONFLICT: Final = "was changed on both sides, so neither is overwritten; set the same value on both"
_LOST: Final = "is kept, because Consul has lost data or was restored; write it to Consul again, or delete it here"


class _Entry(msgspec.Struct, rename="pascal"):
    """A key in a response of Consul."""

    key: str
    value: bytes | None = None
    flags: int = 0
    session: str = ""
    modify_index: int = 0


class _Base(msgspec.Struct):
    """The value of a key below :data:`BASES`. ``index`` is the key's modify index in Consul, if it is known."""

    key: str
    digest: str = ""
    index: int = 0


class _Change(NamedTuple):
    """The state of one key, and what to do about it."""

    key: str
    action: Action
    consul: Value | None
    local: Value | None
    base: _Base
    base_revision: int


_entries_decoder: Final = msgspec.json.Decoder(list[_Entry])
_base_decoder: Final = msgspec.json.Decoder(_Base)


class KeyMirror:
    """The task that copies keys.

    Args:
        imports, exports: the prefixes of the keys to copy from Consul, and to Consul.
    """

    name: Final = "Consul KV"

    def __init__(self, consul: ConsulClient, imports: Sequence[str], exports: Sequence[str] = ()) -> None:
        self._consul = consul
        self._imports, self._exports = tuple(imports), tuple(exports)
        every = {*imports, *exports}
        self._prefixes = sorted(prefix for prefix in every if not prefix.startswith(tuple(every - {prefix})))

    def run(self, context: TaskContext) -> None:
        """Make a pass after every change on either side."""
        kind, _, name = context.sync.partition("/")
        registry = Registry(context.client, Owner(name, kind=kind))
        changes: queue.SimpleQueue[Exception | None] = queue.SimpleQueue()
        finished = threading.Event()
        for prefix in () if context.settings.once else self._prefixes:
            threading.Thread(target=self._watch, args=(prefix, changes, finished), daemon=True).start()
        try:
            while not context.stopped.is_set():
                position = self._position(registry)
                copy = _Pass(self._consul, registry, context, f"{BASES}{name}/")
                copy.run(self._prefixes, self._imports, self._exports)
                if copy.is_overtaken:
                    context.stopped.wait(POLL_INTERVAL_S)
                    continue
                context.completed(copy.problems)
                polls = 0
                while not context.stopped.wait(POLL_INTERVAL_S):
                    polls += bool(copy.problems)
                    if _drain(changes) or polls >= RETRY_POLLS or self._position(registry) != position:
                        break
        finally:
            finished.set()

    def _watch(self, prefix: str, changes: queue.SimpleQueue[Exception | None], finished: threading.Event) -> None:
        params = {"keys": "", "separator": "/"}
        try:
            for _ in self._consul.watch(_path(prefix), finished, params, accept=[HTTPStatus.NOT_FOUND]):
                changes.put(None)
        except Exception as error:
            changes.put(error)

    def _position(self, registry: Registry) -> list[tuple[str, str]]:
        """Return a value that changes with the mirrored keys in the registry."""
        paths = (f"kv/{quote(stored)}?prefix=true&limit=1" for stored in _stored_prefixes(self._prefixes))
        headers = (registry.request("GET", path).headers for path in paths)
        return [(fields["x-registry-history"], fields["x-registry-index"]) for fields in headers]


class _Pass:
    """One comparison of both sides, and its writes.

    Attributes:
        problems: a sentence for each key that is not in sync.
        is_overtaken: a key has changed since it was read, so the pass must be repeated.
    """

    def __init__(self, consul: ConsulClient, registry: Registry, context: TaskContext, bases: str) -> None:
        self.problems: list[str] = []
        self.is_overtaken = False
        self._consul = consul
        self._registry = registry
        self._context = context
        self._bases = bases

    def run(self, prefixes: Sequence[str], imports: tuple[str, ...], exports: tuple[str, ...]) -> None:
        bases = self._read_bases(tuple(prefixes))
        local = self._read_local(prefixes)
        consul = {key: value for prefix in prefixes for key, value in self._read_consul(prefix).items()}
        writes = []
        for key in sorted({*bases, *local, *consul}):
            base, revision = bases.get(key) or (_Base(key), 0)
            sides = consul.get(key), local.get(key)
            action = kv_plan.decide(
                *sides, base.digest, imports=key.startswith(imports), exports=key.startswith(exports)
            )
            if action != "none" and self._prepare(change := _Change(key, action, *sides, base, revision)):
                writes.append(change)
        for batch in _batches(writes):
            self._commit(batch)

    def _read_bases(self, prefixes: tuple[str, ...]) -> dict[str, tuple[_Base, int]]:
        bases = {}
        for item in self._registry.items(f"kv/{self._bases}", "items", prefix="true"):
            try:
                base = _base_decoder.decode(base64.b64decode(item["value_base64"]))
            except ValueError:  # not written by a sync
                continue
            if base.key.startswith(prefixes):
                bases[base.key] = base, item["revision"]
        return bases

    def _read_local(self, prefixes: Sequence[str]) -> dict[str, Value]:
        values = {}
        for prefix in _stored_prefixes(prefixes):
            for item in self._registry.items(f"kv/{quote(prefix)}", "items", prefix="true"):
                entry = kv_entry.read(KeyRecord(base64.b64decode(item["value_base64"]), 0, 0, 0, 0))
                values[names.kv_name(item["key"])] = Value(entry.value, entry.flags, entry.session, item["revision"])
        return values

    def _read_consul(self, prefix: str) -> dict[str, Value]:
        response = self._consul.get(_path(prefix), {"recurse": ""}, accept=[HTTPStatus.NOT_FOUND])
        entries = response.decode(_entries_decoder) if response.status == HTTPStatus.OK else []
        return {item.key: Value(item.value or b"", item.flags, item.session, item.modify_index) for item in entries}

    def _prepare(self, change: _Change) -> bool:
        """Do the part of a change that involves Consul. Return whether its write to the registry is due."""
        key, action = change.key, change.action
        if action == "conflict":
            self.problems.append(f"key {key} {_CONFLICT}")
            return False
        try:
            if action == "import" and change.consul is None and not self._confirm_deletion(change.base):
                return False
            if action == "record":
                return not self._context.settings.dry_run
            value, side = (change.consul, "key") if action == "import" else (change.local, "consul-key")
            if not self._context.may_write(f"{'delete' if value is None else 'put'}-{side}", key):
                return False
            return action == "import" or self._export(change)
        except ConsulError as error:
            if not HTTPStatus.BAD_REQUEST <= error.status < HTTPStatus.TOO_MANY_REQUESTS:
                raise
            self.problems.append(f"key {key} is not copied: {error}")
            return False

    def _confirm_deletion(self, base: _Base) -> bool:
        """Return whether a client has deleted a key. A listing also lacks it if ACLs hide it, or after data loss."""
        response = self._consul.get(_path(base.key), accept=[HTTPStatus.NOT_FOUND])
        if response.status == HTTPStatus.OK:
            self.is_overtaken = True
        elif response.index < base.index:
            self.problems.append(f"key {base.key} {_LOST}")
        return response.status != HTTPStatus.OK and response.index >= base.index

    def _export(self, change: _Change) -> bool:
        operation: dict[str, object] = {"Key": change.key, "Index": change.consul.revision if change.consul else 0}
        if change.local is None:
            operation |= {"Verb": "delete-cas"}
        else:
            operation |= {"Verb": "cas", "Value": change.local.data, "Flags": change.local.flags}
        response = self._consul.request("PUT", "/v1/txn", body=[{"KV": operation}], accept=[HTTPStatus.CONFLICT])
        if response.status == HTTPStatus.OK:
            return True
        if b"index is stale" not in response.body:
            raise ConsulError(f"Consul refused it: {response.body[:200].decode(errors='replace')}", response.status)
        self.is_overtaken = True
        return False

    def _commit(self, batch: Sequence[_Change]) -> None:
        """Write values and their bases in one transaction. If that is rejected, find the key that causes it."""
        compare: list[object] = []
        then: list[object] = []
        for change in batch:
            for key, revision, value in self._writes(change):
                compare.append({"key": key, "target": "revision", "op": "==", "value": revision})
                put = {"key": key, "value_base64": base64.b64encode(value or b"").decode()}
                then.append({"delete": {"key": key}} if value is None else {"put": put})
        try:
            result: Any = self._registry.request("POST", "txn", {"compare": compare, "then": then}).json()
        except PermanentError as error:
            if len(batch) == 1:
                self.problems.append(f"key {batch[0].key} is not copied: {error}")
            else:
                self._commit(batch[: len(batch) // 2])
                self._commit(batch[len(batch) // 2 :])
            return
        self.is_overtaken |= not result["succeeded"]

    def _writes(self, change: _Change) -> Iterator[tuple[str, int, bytes | None]]:
        """Yield the registry's keys to write, each with its expected revision and its value, or ``None`` to delete."""
        agreed = change.local if change.action == "export" else change.consul
        base_key = self._bases + hashlib.sha256(change.key.encode()).hexdigest()[:32]
        base = _Base(change.key, kv_plan.digest(agreed), change.consul.revision if change.consul else 0)
        yield base_key, change.base_revision, agreed and msgspec.json.encode(base)
        if change.action == "import":
            value = agreed and kv_entry.KVEntry(agreed.data, agreed.flags).encoded()
            yield names.kv_key(change.key), change.local.revision if change.local else 0, value


def _batches(changes: Sequence[_Change]) -> Iterator[list[_Change]]:
    batch: list[_Change] = []
    total = 0
    for change in changes:
        size = 4 * len(change.key) + (len(change.consul.data) if change.consul and change.action == "import" else 0)
        if batch and (len(batch) == _BATCH_KEYS_MAX or total + size > _BATCH_BYTES_MAX):
            yield batch
            batch, total = [], 0
        batch.append(change)
        total += size
    if batch:
        yield batch


def _drain(changes: queue.SimpleQueue[Exception | None]) -> bool:
    """Return whether Consul has reported a change. Raises the error of a watch that has failed."""
    changed = False
    while not changes.empty():
        if (error := changes.get()) is not None:
            raise error
        changed = True
    return changed


def _stored_prefixes(prefixes: Sequence[str]) -> list[str]:
    return [stored for prefix in prefixes for stored in names.kv_prefixes(prefix)]


def _path(key: str) -> str:
    return f"/v1/kv/{quote(key)}"
