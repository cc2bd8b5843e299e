"""Copy key-value data between Consul and the registry, as :mod:`.kv_plan` decides.

The copies have no lease, because configuration must outlast the sync. Each pass reads the registry before Consul, and
every write is conditional on what was read. An export is announced in the key's base first, which fails if another
replica has copied the key meanwhile, and lets the next pass continue after a crash.
"""

import base64
import hashlib
import queue
import threading
from collections.abc import Iterator, Sequence
from http import HTTPStatus
from typing import Any, Final, NamedTuple
from urllib.parse import quote

import msgspec
from msgspec.structs import replace

from discovery.base import limits
from discovery.base.model import KeyRecord
from discovery.base.reserved_keys import catalog_names, core_keys, kv_entry, sync_keys
from discovery.integrations.syncs.consul import kv_plan
from discovery.integrations.syncs.consul.client import ConsulClient, Response
from discovery.integrations.syncs.consul.kv_plan import Action, Base, Value
from discovery.integrations.syncs.engine.model import Owner
from discovery.integrations.syncs.engine.registry import PermanentError, RegistryClient
from discovery.integrations.syncs.engine.tasks import TaskContext

POLL_INTERVAL_S: Final = 0.5  # time between polls of the registry
RETRY_POLLS: Final = 10  # polls after which a pass that had problems is repeated
_BATCH_KEYS_MAX: Final = limits.TXN_OPS_MAX // 2
_BATCH_BYTES_MAX: Final = limits.VALUE_BYTES_MAX // 2
_TXN_BYTES_MAX: Final = 512 * 1024  # Consul's default limit for the body of a transaction
_REFUSALS: Final = (
    HTTPStatus.BAD_REQUEST,
    HTTPStatus.FORBIDDEN,
    HTTPStatus.CONFLICT,
    HTTPStatus.REQUEST_ENTITY_TOO_LARGE,
)
_CONFLICT: Final = "was changed on both sides, so neither is overwritten; set the same value on both"
_LOST: Final = "is kept, because Consul seems to have lost data or been restored; set or delete it on both sides alike"


class _Refused(Exception):
    """Consul has rejected an operation on one key."""


class _Entry(msgspec.Struct, rename="pascal"):
    """A key in a response of Consul."""

    key: str
    value: bytes | None = None
    flags: int = 0
    session: str = ""
    modify_index: int = 0


class _Result(msgspec.Struct):
    """The result of one operation in a Consul transaction."""

    entry: _Entry = msgspec.field(name="KV")


class _Results(msgspec.Struct, rename="pascal"):
    """The response to a Consul transaction."""

    results: list[_Result] | None = None


class _Change(NamedTuple):
    """The state of one key, and what to do about it.

    Args:
        base: the base to store.
        base_revision: the revision of the stored base, or 0.
    """

    key: str
    action: Action
    consul: Value | None
    local: Value | None
    base: Base
    base_revision: int


_entries_decoder: Final = msgspec.json.Decoder(list[_Entry])
_results_decoder: Final = msgspec.json.Decoder(_Results)
_bool_decoder: Final = msgspec.json.Decoder(bool)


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
        registry = RegistryClient(context.client, Owner(name, kind=kind))
        changes: queue.SimpleQueue[Exception | None] = queue.SimpleQueue()
        finished = threading.Event()
        for prefix in () if context.settings.once else self._prefixes:
            threading.Thread(target=self._watch, args=(prefix, changes, finished), daemon=True).start()
        try:
            while not context.stopped.is_set():
                position = self._position(registry)
                copy = _Pass(self._consul, registry, context, f"{sync_keys.KV_BASES}{name}/")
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

    def _position(self, registry: RegistryClient) -> list[tuple[str, str]]:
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

    def __init__(self, consul: ConsulClient, registry: RegistryClient, context: TaskContext, bases: str) -> None:
        self.problems: list[str] = []
        self.is_overtaken = False
        self._consul = consul
        self._registry = registry
        self._context = context
        self._bases = bases

    def run(self, prefixes: Sequence[str], imports: tuple[str, ...], exports: tuple[str, ...]) -> None:
        bases = self._read_bases(tuple(prefixes))
        local = self._read_local(prefixes)
        consul: dict[str, Value] = {}
        lost: set[str] = set()
        for prefix in prefixes:
            values, index = self._read_consul(prefix)
            consul |= values
            lost |= kv_plan.lost_keys(
                (base for base, _ in bases.values() if base.key.startswith(prefix)), values, index
            )
        changes = []
        for key in sorted({*bases, *local, *consul}):
            base, revision = bases.get(key) or (Base(key), 0)
            base = replace(base, is_lost=True) if key in lost else base
            sides = consul.get(key), local.get(key)
            action = kv_plan.decide(*sides, base, imports=key.startswith(imports), exports=key.startswith(exports))
            if action in ("conflict", "lost"):
                self.problems.append(f"key {key} {_CONFLICT if action == 'conflict' else _LOST}")
            if action == "export":
                base = kv_plan.before_export(base, *sides)
            elif action in ("import", "record"):
                base = kv_plan.agreed(key, sides[0])
            elif key in lost:  # stored, because Consul's index will catch up
                action = "record"
            else:
                continue
            changes.append(_Change(key, action, *sides, base, revision))
        changes.sort(key=lambda change: not change.base.is_lost)
        for batch in _batches(list(filter(self._may_write, changes))):
            exported = [self._export(change) for change in self._commit(batch) if change.action == "export"]
            self._commit([change for change in exported if change is not None])

    def _read_bases(self, prefixes: tuple[str, ...]) -> dict[str, tuple[Base, int]]:
        bases = {}
        for item in self._registry.items(f"kv/{self._bases}", "items", prefix="true"):
            base = core_keys.decode(base64.b64decode(item["value_base64"]), Base)
            if base is not None and base.key.startswith(prefixes):
                bases[base.key] = base, item["revision"]
        return bases

    def _read_local(self, prefixes: Sequence[str]) -> dict[str, Value]:
        values = {}
        for prefix in _stored_prefixes(prefixes):
            for item in self._registry.items(f"kv/{quote(prefix)}", "items", prefix="true"):
                entry = kv_entry.read(KeyRecord(base64.b64decode(item["value_base64"]), 0, 0, 0, 0))
                values[catalog_names.kv_name(item["key"])] = Value(
                    entry.value, entry.flags, entry.session, item["revision"]
                )
        return values

    def _read_consul(self, prefix: str) -> tuple[dict[str, Value], int]:
        """Return the keys with a prefix, and the index of their last change."""
        response = self._consul.get(_path(prefix), {"recurse": ""}, accept=[HTTPStatus.NOT_FOUND])
        entries = response.decode(_entries_decoder) if response.status == HTTPStatus.OK else []
        values = {item.key: Value(item.value or b"", item.flags, item.session, item.modify_index) for item in entries}
        return values, response.index

    def _may_write(self, change: _Change) -> bool:
        if change.action == "record":
            return not self._context.settings.dry_run
        if change.action == "import" and change.consul is None and not self._confirm_deletion(change.key):
            return False
        value, side = (change.consul, "key") if change.action == "import" else (change.local, "consul-key")
        return self._context.may_write(f"{'delete' if value is None else 'put'}-{side}", change.key)

    def _confirm_deletion(self, key: str) -> bool:
        """Return whether a key is missing in Consul. A listing also lacks it if ACLs hide it."""
        try:
            results = self._transact({"Verb": "get", "Key": key}, expected=b"doesn't exist")
        except _Refused as error:
            self.problems.append(f"key {key} is not copied: {error}")
            return False
        if results == []:
            self.problems.append(f"key {key} is not copied: the Consul token may not read it")
        self.is_overtaken |= bool(results)
        return results is None

    def _export(self, change: _Change) -> _Change | None:
        """Write a key to Consul. If that succeeds, return the change that records it."""
        index = change.consul.revision if change.consul else 0
        operation: dict[str, object] = {"Key": change.key, "Index": index}
        if change.local is None:
            operation |= {"Verb": "delete-cas"}
        else:
            operation |= {"Verb": "cas", "Value": change.local.data, "Flags": change.local.flags}
        try:
            if change.local is not None and len(msgspec.json.encode([{"KV": operation}])) > _TXN_BYTES_MAX:
                results = self._put(change.key, change.local, index)
            else:
                results = self._transact(operation, expected=b"index is stale")
        except _Refused as error:
            self.problems.append(f"key {change.key} is not copied: {error}")
            return None
        if results is None:
            self.is_overtaken = True
            return None
        value = change.local and change.local._replace(revision=results[0].modify_index if results else 0)
        return change._replace(action="record", base=kv_plan.agreed(change.key, value))

    def _put(self, key: str, value: Value, index: int) -> list[_Entry] | None:
        """Write a value without a transaction, in which base64 makes it a third larger.

        Returns:
            The key as Consul has it afterwards, or ``None`` if it no longer had this index.

        Raises:
            _Refused: Consul rejects the key or the value.
        """
        if {"", ".", ".."} & set(key.removesuffix("/").split("/")):
            raise _Refused("its value is too large for a transaction, and no URL can name it; rename the key")
        params = {"cas": str(index), "flags": str(value.flags)}
        response = self._consul.request("PUT", _path(key), params, value.data, accept=_REFUSALS)
        if response.status != HTTPStatus.OK:
            raise _refusal(response)
        if not response.decode(_bool_decoder):
            return None
        return self._transact({"Verb": "get", "Key": key}, expected=b"doesn't exist") or []

    def _transact(self, operation: dict[str, object], expected: bytes) -> list[_Entry] | None:
        """Run one operation in Consul. Unlike a URL, a transaction can name keys such as ``a//b`` and ``a/../b``.

        Returns:
            The resulting keys, or ``None`` if the error ends with ``expected``.

        Raises:
            _Refused: Consul rejects this operation.
        """
        response = self._consul.request("PUT", "/v1/txn", {"consistent": ""}, [{"KV": operation}], accept=_REFUSALS)
        if response.status == HTTPStatus.OK:
            return [result.entry for result in response.decode(_results_decoder).results or ()]
        if expected + b'"' in response.body:
            return None
        raise _refusal(response)

    def _commit(self, batch: Sequence[_Change]) -> list[_Change]:
        """Write values and their bases in one transaction. If that is rejected, find the key that causes it.

        Returns:
            The changes that were written, with the new revisions of their bases.
        """
        if not batch:
            return []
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
            if len(batch) > 1:
                return self._commit(batch[: len(batch) // 2]) + self._commit(batch[len(batch) // 2 :])
            self.problems.append(f"key {batch[0].key} is not copied: {error}")
            return []
        self.is_overtaken |= not result["succeeded"]
        return [change._replace(base_revision=result["revision"]) for change in batch if result["succeeded"]]

    def _writes(self, change: _Change) -> Iterator[tuple[str, int, bytes | None]]:
        """Yield the registry's keys to write, each with its expected revision and its value, or ``None`` to delete."""
        base_key = self._bases + hashlib.sha256(change.key.encode()).hexdigest()[:32]
        is_empty = change.base == Base(change.key)
        yield base_key, change.base_revision, None if is_empty else msgspec.json.encode(change.base)
        if change.action == "import":
            value = change.consul and kv_entry.KVEntry(change.consul.data, change.consul.flags).encoded()
            yield catalog_names.kv_key(change.key), change.local.revision if change.local else 0, value


def _refusal(response: Response) -> _Refused:
    return _Refused(f"Consul refused it: {response.body[:200].decode(errors='replace')}")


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
    return [stored for prefix in prefixes for stored in catalog_names.kv_prefixes(prefix)]


def _path(key: str) -> str:
    return f"/v1/kv/{quote(key).replace('.', '%2E')}"  # the HTTP library would resolve the segments . and ..
