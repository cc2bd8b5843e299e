"""Evaluate and commit transactions on Consul's keys. Every write and lock of a key is such a transaction.

A :class:`TxnPlan` does no I/O. It records the revision of every key that it reads, and makes its writes conditional on
all of them. Each operation sees the effects of the earlier ones. A *tree* is all keys with a given prefix. A *lock
marker* is a separate key that lets a session's locks be found when it ends.

:func:`execute` plans on local state, which may be stale, and plans again after a conflict. An outcome that needs
no write (the key is locked, the index differs, the value is unchanged) is returned only after a read barrier. This
makes every transaction linearizable on any node.
"""

import contextlib
from collections.abc import Awaitable, Callable, Iterator, Mapping, Sequence, Set
from typing import Final, Literal, Protocol, get_args

import msgspec

from discovery.base import limits
from discovery.base.command import Compare, Delete, Get, Put, Txn, TxnDone, TxnOp, Written
from discovery.base.errors import PreconditionFailed
from discovery.base.model import KeyRecord
from discovery.base.reserved_keys import catalog_names, core_keys, kv_entry
from discovery.base.reserved_keys.catalog_records import LockRecord, SessionRecord, encode, session_at
from discovery.base.reserved_keys.kv_entry import KVEntry
from discovery.cluster.catalog.fields import reject
from discovery.cluster.catalog.plan import BatchPlan, Write
from discovery.cluster.catalog.sessions import Remaining, expired_delays
from discovery.cluster.store import Store

Verb = Literal[
    "set", "cas", "lock", "unlock", "delete", "delete-tree", "delete-cas",
    "get", "get-or-empty", "get-tree", "check-index", "check-session", "check-not-exists",
]  # fmt: skip
VERBS: Final[tuple[Verb, ...]] = get_args(Verb)
READ_VERBS: Final = frozenset({"get", "get-or-empty", "get-tree", "check-index", "check-session", "check-not-exists"})
ATTEMPTS_MAX: Final = 64


class Op(msgspec.Struct, frozen=True):
    """One operation of a transaction."""

    verb: Verb
    key: str
    value: bytes = b""
    flags: int = 0
    index: int = 0
    session: str = ""


class OpError(msgspec.Struct, frozen=True):
    """The reason why an operation failed. ``invalid_session`` means that its session does not exist."""

    position: int
    text: str
    invalid_session: bool = False


class _Failed(Exception):
    """An operation has failed. The text is Consul's."""


class _InvalidSession(_Failed):
    """The session of an operation does not exist."""


class OpResult(msgspec.Struct, frozen=True):
    """A key returned by an operation. ``entry`` is ``None`` if the key does not exist."""

    key: str
    entry: KVEntry | None
    with_value: bool


class KeySource(Protocol):
    """The stored keys that a plan reads."""

    def key(self, key: str, /) -> KeyRecord | None:
        """Return one key."""

    def keys(self, prefix: str, /) -> list[tuple[str, KeyRecord]]:
        """Return the keys that start with ``prefix``, sorted."""


class RecordedKeys:
    """A replay of the keys that an earlier plan read, with its trees as of the commit."""

    def __init__(self, keys: Mapping[str, KeyRecord | None], trees: Mapping[str, Sequence[tuple[str, KeyRecord]]]):
        self._keys = keys
        self._trees = trees

    def key(self, key: str) -> KeyRecord | None:
        """Return the recorded key."""
        return self._keys[key]

    def keys(self, prefix: str) -> list[tuple[str, KeyRecord]]:
        """Return the recorded tree."""
        return list(self._trees[prefix])


class TxnPlan:
    """One evaluation of a transaction.

    Args:
        expired_lock_delays: the lease IDs of lock delays that are over although their keys still exist.

    Attributes:
        errors: why the transaction fails; empty if it can be committed.
        results: the keys to return to the client.
        read_keys: the stored keys that it read.
        read_prefixes: the stored prefixes that it read.
        delays: the lock delays that caused errors.
    """

    def __init__(self, ops: Sequence[Op], source: KeySource, expired_lock_delays: Set[int] = frozenset()) -> None:
        self._expired_lock_delays = expired_lock_delays
        self.delays: list[KeyRecord] = []
        self._source = source
        self.read_keys: dict[str, KeyRecord | None] = {}
        self.read_prefixes: dict[str, None] = {}
        self._deleted_prefixes: dict[str, None] = {}
        self._entries: dict[str, KVEntry | None] = {}
        self._lock_markers: dict[str, LockRecord | None] = {}
        self.results: list[OpResult] = []
        self.errors: list[OpError] = []
        for position, op in enumerate(ops):
            self.run(position, op)

    def run(self, position: int, op: Op) -> list[OpResult]:
        """Evaluate one more operation, and return its results."""
        start = len(self.results)
        try:
            _HANDLERS[op.verb](self, op)
        except _Failed as failure:
            self.errors.append(OpError(position, str(failure), isinstance(failure, _InvalidSession)))
        return self.results[start:]

    # Reads

    def _record(self, key: str) -> KeyRecord | None:
        if key not in self.read_keys:
            self.read_keys[key] = self._source.key(key)
        return self.read_keys[key]

    def _get(self, key: str) -> KVEntry | None:
        stored = catalog_names.kv_key(key)
        if stored not in self._entries:
            record = self._record(stored)
            deleted = stored.startswith(tuple(self._deleted_prefixes))
            self._entries[stored] = None if record is None or deleted else kv_entry.read(record)
        return self._entries[stored]

    def _existing(self, key: str) -> KVEntry:
        if (entry := self._get(key)) is None:
            raise _Failed(f'key "{key}" doesn\'t exist')
        return entry

    def _tree(self, prefix: str) -> dict[str, KVEntry]:
        entries: dict[str, KVEntry] = {}
        for stored_prefix in catalog_names.kv_prefixes(prefix):
            self.read_prefixes[stored_prefix] = None
            for stored, record in self._source.keys(stored_prefix):
                if stored not in self._entries and not stored.startswith(tuple(self._deleted_prefixes)):
                    entries[catalog_names.kv_name(stored)] = kv_entry.read(record)
        for stored, pending in self._entries.items():
            if pending is not None and catalog_names.kv_name(stored).startswith(prefix):
                entries[catalog_names.kv_name(stored)] = pending
        return dict(sorted(entries.items(), key=lambda item: item[0].encode()))

    # Operations

    def _put(self, op: Op, old: KVEntry | None, new: KVEntry) -> None:
        if old is None or not old.same(new):
            stored = catalog_names.kv_key(op.key)
            record = self._record(stored)  # a key that is deleted and set again is only overwritten
            new = msgspec.structs.replace(new, create=record.create_revision if record else 0, modify=0)
            self._entries[stored] = new
        self.results.append(OpResult(op.key, new, with_value=False))

    def set(self, op: Op) -> None:
        """Write the key unconditionally."""
        old = self._get(op.key)
        self._put(op, old, kv_entry.written(old, op.value, op.flags))

    def cas(self, op: Op) -> None:
        """Write the key if its modify index equals ``index``. Index 0 requires that the key does not exist."""
        old = self._get(op.key)
        if (old.modify if old is not None else 0) != op.index or (old is not None and not op.index):
            raise _Failed(f'failed to set key "{op.key}", index is stale')
        self.set(op)

    def _session(self, id: str) -> SessionRecord | None:
        """Return the session with this ID, if it exists."""
        key = core_keys.key(catalog_names.SESSIONS, id)
        return session_at(key, self._record(key)) if id else None

    def lock(self, op: Op) -> None:
        """Write the key and acquire its lock."""
        session = self._session(op.session)
        if session is None:
            raise _InvalidSession(f'invalid session "{op.session}"')
        stored, old = catalog_names.kv_key(op.key), self._get(op.key)
        new = kv_entry.locked(old, op.session, op.value, op.flags)
        if new is None:
            raise _Failed(f'failed to lock key "{op.key}", lock is already held')
        delay = self._record(catalog_names.delay_key(stored)) if old is None or not old.session else None
        if delay is not None and delay.lease not in self._expired_lock_delays:
            self.delays.append(delay)
            raise _Failed(f'failed to lock key "{op.key}", lock is under its lock-delay')
        self._lock_markers[catalog_names.lock_key(op.session, stored)] = LockRecord(
            stored, op.session, session.behavior, session.lock_delay_ms
        )
        self._put(op, old, new)

    def unlock(self, op: Op) -> None:
        """Write the key and release its lock. This fails for an ended session, whose lock delay must still apply."""
        old = None if self._session(op.session) is None else self._get(op.key)
        new = kv_entry.unlocked(old, op.session, op.value, op.flags)
        if new is None:
            raise _Failed(f'failed to unlock key "{op.key}", lock isn\'t held, or is held by another session')
        self._lock_markers[catalog_names.lock_key(op.session, catalog_names.kv_key(op.key))] = None
        self._put(op, old, new)

    def delete(self, op: Op) -> None:
        """Delete the key."""
        old, stored = self._get(op.key), catalog_names.kv_key(op.key)
        if old is not None:
            self._entries[stored] = None
            if old.session:
                self._lock_markers[catalog_names.lock_key(old.session, stored)] = None

    def delete_cas(self, op: Op) -> None:
        """Delete the key if its modify index equals ``index``. Deleting a missing key succeeds."""
        old = self._get(op.key)
        if old is not None and (old.modify != op.index or not op.index):
            raise _Failed(f'failed to delete key "{op.key}", index is stale')
        self.delete(op)

    def delete_tree(self, op: Op) -> None:
        """Delete all keys with this prefix."""
        for stored in self._entries:
            if catalog_names.kv_name(stored).startswith(op.key):
                self._entries[stored] = None
        self._deleted_prefixes.update(dict.fromkeys(catalog_names.kv_prefixes(op.key)))

    def get(self, op: Op) -> None:
        """Return the key, or fail if it does not exist."""
        current = self._existing(op.key)
        self.results.append(OpResult(op.key, current, with_value=True))

    def get_or_empty(self, op: Op) -> None:
        """Return the key, or an empty result if it does not exist."""
        self.results.append(OpResult(op.key, self._get(op.key), with_value=True))

    def get_tree(self, op: Op) -> None:
        """Return all keys with this prefix."""
        self.results.extend(OpResult(key, current, with_value=True) for key, current in self._tree(op.key).items())

    def check_index(self, op: Op) -> None:
        """Fail unless the key's modify index equals ``index``."""
        current = self._existing(op.key)
        if current.modify != op.index:
            raise _Failed(f'failed index check for key "{op.key}", current modify index {current.modify} != {op.index}')
        self.results.append(OpResult(op.key, current, with_value=False))

    def check_session(self, op: Op) -> None:
        """Fail unless ``session`` holds the key's lock."""
        current = self._existing(op.key)
        holder = current.session if self._session(current.session) is not None else ""
        if holder != op.session:
            mismatch = f'current session "{holder}" != "{op.session}"'
            raise _Failed(f'failed session check for key "{op.key}", {mismatch}')
        self.results.append(OpResult(op.key, current, with_value=False))

    def check_not_exists(self, op: Op) -> None:
        """Fail if the key exists."""
        if self._get(op.key) is not None:
            raise _Failed(f'key "{op.key}" exists')

    # Writes

    def _key_writes(self) -> Iterator[Put | Delete]:
        for stored, new in self._entries.items():
            if new is None and self.read_keys.get(stored) is not None:
                yield Delete(stored)
            elif new is not None and not new.modify:
                yield Put(stored, new.encoded())
        for marker, lock in self._lock_markers.items():
            yield Delete(marker) if lock is None else Put(marker, encode(lock))

    def add_writes(self, plan: BatchPlan) -> None:
        """Add the writes to the plan that served as the source. Raises :class:`ConsulError` if a tree is too large."""
        remaining = limits.DELETIONS_PER_COMMAND_MAX
        for prefix in self._deleted_prefixes:
            remaining -= len(plan.store.keys(prefix, None, remaining + 1))
            if remaining < 0:
                limit = limits.DELETIONS_PER_COMMAND_MAX
                remedy = "delete the tree first with DELETE ?recurse"
                reject(f"Transaction is too large: it deletes more than {limit} keys; {remedy}", 413)
            for key, _ in plan.keys(prefix):
                plan.delete(key)
        for write in self._key_writes():
            if isinstance(write, Put):
                plan.put(write.key, write.value)
            else:
                plan.delete(write.key)

    def transaction(self) -> Txn | Put | None:
        """Return the conditional command, or ``None`` if nothing changes. It reads the trees before it writes.

        That command cannot write below a tree that it deletes; such a transaction needs :meth:`add_writes`. A write
        that depends only on its own key becomes a ``Put``, which every node applies faster.
        """
        ops: list[TxnOp] = [*(Delete(prefix, prefix=True) for prefix in self._deleted_prefixes), *self._key_writes()]
        revisions = {key: record.mod_revision if record else 0 for key, record in self.read_keys.items()}
        match ops:
            case [Put(key, value)] if revisions.keys() == {key} and not self.read_prefixes:
                return Put(key, value, if_revision=revisions[key])
        if all(op.key.startswith(catalog_names.LOCKS) for op in ops):  # lock markers only mirror the keys
            return None
        compares = tuple(Compare(key, "revision", "==", revision) for key, revision in revisions.items())
        return Txn(compares, (*(Get(prefix, prefix=True) for prefix in self.read_prefixes), *ops), ())


_HANDLERS: Final[Mapping[Verb, Callable[[TxnPlan, Op], None]]] = {
    "set": TxnPlan.set,
    "cas": TxnPlan.cas,
    "lock": TxnPlan.lock,
    "unlock": TxnPlan.unlock,
    "delete": TxnPlan.delete,
    "delete-tree": TxnPlan.delete_tree,
    "delete-cas": TxnPlan.delete_cas,
    "get": TxnPlan.get,
    "get-or-empty": TxnPlan.get_or_empty,
    "get-tree": TxnPlan.get_tree,
    "check-index": TxnPlan.check_index,
    "check-session": TxnPlan.check_session,
    "check-not-exists": TxnPlan.check_not_exists,
}


class TxnOutcome(msgspec.Struct, frozen=True):
    """The results of a transaction, or the errors that prevented it."""

    results: tuple[OpResult, ...] = ()
    errors: tuple[OpError, ...] = ()


async def execute(
    ops: Sequence[Op],
    store: Callable[[], Store],
    write: Write,
    barrier: Callable[[], Awaitable[None]],
    get_remaining_ms: Remaining,
) -> TxnOutcome:
    """Apply all operations, or none of them.

    Args:
        barrier: waits until the local state, which ``store`` returns, includes every acknowledged write.

    Raises:
        ConsulError: if the transaction keeps conflicting with other writes.
        RegistryError: if the write failed or its outcome is unknown.
    """
    caught_up = False
    expired_lock_delays: set[int] = set()  # lease IDs
    for _ in range(ATTEMPTS_MAX):
        plan = TxnPlan(ops, store(), expired_lock_delays)
        change = None if plan.errors else plan.transaction()
        if change is not None:
            with contextlib.suppress(PreconditionFailed):
                return _committed_outcome(ops, plan, await write(change), expired_lock_delays)
        elif caught_up:
            if leases := await expired_delays(plan.delays, get_remaining_ms):
                expired_lock_delays |= leases
                continue
            return TxnOutcome(tuple(plan.results), tuple(plan.errors))
        await barrier()
        caught_up = True
    reject("Cannot commit the transaction because its keys keep changing; try again", 500)


def _committed_outcome(
    ops: Sequence[Op], plan: TxnPlan, result: Written | TxnDone, expired_lock_delays: set[int]
) -> TxnOutcome:
    """Return the results with the commit revision. Raises PreconditionFailed if a guard has failed.

    The results of ``get-tree`` are rebuilt from the keys that the commit read. The revision guards do not cover whole
    prefixes, so keys may have been added since planning.
    """
    if isinstance(result, TxnDone) and not result.succeeded:
        raise PreconditionFailed("a key changed after it was read")
    if isinstance(result, TxnDone) and plan.read_prefixes:
        trees = {prefix: item.items for prefix, item in zip(plan.read_prefixes, result.results, strict=False)}
        plan = TxnPlan(ops, RecordedKeys(plan.read_keys, trees), expired_lock_delays)
    return TxnOutcome(tuple(with_revision(item, result.revision) for item in plan.results))


def with_revision(result: OpResult, revision: int) -> OpResult:
    """Return a result with the revision of the commit in place of its pending indexes."""
    entry = result.entry
    if entry is None or entry.modify:
        return result
    committed = msgspec.structs.replace(entry, create=entry.create or revision, modify=revision)
    return msgspec.structs.replace(result, entry=committed)
