"""Transactions on Consul's keys, tried on the state as it is here: what they would answer and write. Pure.

A run notes every key that it looked at, with its revision, and names them all as conditions of what it writes: the
registry does all of it if they still are as they were, or nothing. Each operation sees what those before it did.
"""

from __future__ import annotations

from collections.abc import Callable, Mapping, Sequence, Set
from typing import Final, Literal, Protocol, get_args

import msgspec

from discovery.api.consul.protocol import kv_entry as entry
from discovery.api.consul.protocol import names
from discovery.api.consul.protocol.kv_entry import KVEntry
from discovery.api.consul.protocol.records import LockRecord, SessionRecord, encode, session_at
from discovery.api.consul.protocol.request import reject
from discovery.command import Compare, Delete, Get, Put, Txn, TxnOp
from discovery.model import KeyRecord

Verb = Literal[
    "set", "cas", "lock", "unlock", "delete", "delete-tree", "delete-cas",
    "get", "get-or-empty", "get-tree", "check-index", "check-session", "check-not-exists",
]  # fmt: skip
VERBS: Final[tuple[Verb, ...]] = get_args(Verb)
READ_VERBS: Final = frozenset({"get", "get-or-empty", "get-tree", "check-index", "check-session", "check-not-exists"})


class Op(msgspec.Struct, frozen=True):
    """One operation."""

    verb: Verb
    key: str
    value: bytes = b""
    flags: int = 0
    index: int = 0
    session: str = ""


class OpError(msgspec.Struct, frozen=True):
    """Why an operation is not done; ``session``: the one that it names is not there."""

    position: int
    text: str
    invalid_session: bool = False


class OpResult(msgspec.Struct, frozen=True):
    """A key that an operation answers; ``entry`` is ``None`` for one that is absent."""

    key: str
    entry: KVEntry | None
    with_value: bool


class KeyView(Protocol):
    """The state that a run looks at: keys of the registry."""

    def key(self, key: str, /) -> KeyRecord | None:
        """One of them."""

    def keys(self, prefix: str, /) -> list[tuple[str, KeyRecord]]:
        """Those that begin with ``prefix``, sorted."""


class RecordedView:
    """A view of what a run saw before: its keys, and its trees as they were when it was done."""

    def __init__(self, keys: Mapping[str, KeyRecord | None], trees: Mapping[str, Sequence[tuple[str, KeyRecord]]]):
        self._keys = keys
        self._trees = trees

    def key(self, key: str) -> KeyRecord | None:
        """As it was."""
        return self._keys[key]

    def keys(self, prefix: str) -> list[tuple[str, KeyRecord]]:
        """As they were."""
        return list(self._trees[prefix])


class TxnPlan:
    """One attempt.

    Args:
        elapsed: leases of lock delays that are over although their keys still exist.

    Attributes:
        faults: why it is not to be done; empty when it is.
        shown: what it answers.
        seen: the registry's keys that it looked at.
        trees: prefixes that it read.
        delays: the lock delays that caused faults.
    """

    def __init__(self, ops: Sequence[Op], view: KeyView, elapsed: Set[int] = frozenset()) -> None:
        self._elapsed = elapsed
        self.delays: list[KeyRecord] = []
        self._view = view
        self.read_keys: dict[str, KeyRecord | None] = {}
        self.read_prefixes: dict[str, None] = {}
        self._deleted_prefixes: dict[str, None] = {}
        self._entries: dict[str, KVEntry | None] = {}
        self._lock_markers: dict[str, LockRecord | None] = {}
        self.results: list[OpResult] = []
        self.errors: list[OpError] = []
        for position, op in enumerate(ops):
            fault = _HANDLERS[op.verb](self, op)
            if fault is not None:
                self.errors.append(msgspec.structs.replace(fault, position=position))

    # Looking

    def _record(self, key: str) -> KeyRecord | None:
        if key not in self.read_keys:
            self.read_keys[key] = self._view.key(key)
        return self.read_keys[key]

    def _get(self, key: str) -> KVEntry | None:
        stored = names.kv_key(key)
        if stored not in self._entries:
            record = self._record(stored)
            under_cut = any(stored.startswith(prefix) for prefix in self._deleted_prefixes)
            self._entries[stored] = None if record is None or under_cut else entry.read(record)
        return self._entries[stored]

    def _tree(self, prefix: str) -> dict[str, KVEntry]:
        found: dict[str, KVEntry] = {}
        for place in names.kv_prefixes(prefix):
            self.read_prefixes[place] = None
            for stored, record in self._view.keys(place):
                if stored not in self._entries and not any(stored.startswith(cut) for cut in self._deleted_prefixes):
                    found[names.kv_name(stored)] = entry.read(record)
        for stored, one in self._entries.items():
            if one is not None and names.kv_name(stored).startswith(prefix):
                found[names.kv_name(stored)] = one
        return dict(sorted(found.items(), key=lambda item: item[0].encode()))

    # Doing

    def _put(self, op: Op, new: KVEntry) -> None:
        old = self._get(op.key)
        if old is None or not old.same(new):
            new = msgspec.structs.replace(new, modify=0)
            self._entries[names.kv_key(op.key)] = new
        self.results.append(OpResult(op.key, new, with_value=False))

    def _remove(self, op: Op) -> None:
        old, stored = self._get(op.key), names.kv_key(op.key)
        if old is not None:
            self._entries[stored] = None
            if old.session:
                self._lock_markers[names.lock_key(old.session, stored)] = None

    def set(self, op: Op) -> OpError | None:
        """Write it, whatever is there."""
        self._put(op, entry.written(self._get(op.key), op.value, op.flags))
        return None

    def cas(self, op: Op) -> OpError | None:
        """Write it if it is as of ``index``, 0 for absent."""
        old = self._get(op.key)
        if (old.modify if old is not None else 0) != op.index or (old is not None and not op.index):
            return _error(f'failed to set key "{op.key}", index is stale')
        return self.set(op)

    def _session(self, id: str) -> SessionRecord | None:
        """One that lives."""
        where = names.key(names.SESSIONS, id)
        return session_at(where, self._record(where)) if id else None

    def lock(self, op: Op) -> OpError | None:
        """Write it and hold it."""
        session = self._session(op.session)
        if session is None:
            return OpError(0, f'invalid session "{op.session}"', invalid_session=True)
        stored, old = names.kv_key(op.key), self._get(op.key)
        new = entry.locked(old, op.session, op.value, op.flags)
        if new is None:
            return _error(f'failed to lock key "{op.key}", lock is already held')
        delay = self._record(names.delay_key(stored)) if old is None or not old.session else None
        if delay is not None and delay.lease not in self._elapsed:
            self.delays.append(delay)
            return _error(f'failed to lock key "{op.key}", lock is under its lock-delay')
        self._lock_markers[names.lock_key(op.session, stored)] = LockRecord(
            stored, op.session, session.behavior, session.lock_delay_ms
        )
        self._put(op, new)
        return None

    def unlock(self, op: Op) -> OpError | None:
        """Write it and let it go. A session that is dead has let go of it, and the lock-delay is about to begin."""
        lives = self._session(op.session) is not None
        new = entry.unlocked(self._get(op.key), op.session, op.value, op.flags) if lives else None
        if new is None:
            return _error(f'failed to unlock key "{op.key}", lock isn\'t held, or is held by another session')
        self._lock_markers[names.lock_key(op.session, names.kv_key(op.key))] = None
        self._put(op, new)
        return None

    def delete(self, op: Op) -> OpError | None:
        """Remove it."""
        self._remove(op)
        return None

    def delete_cas(self, op: Op) -> OpError | None:
        """Remove it if it is as of ``index``; what is absent is removed."""
        old = self._get(op.key)
        if old is not None and (old.modify != op.index or not op.index):
            return _error(f'failed to delete key "{op.key}", index is stale')
        return self.delete(op)

    def delete_tree(self, op: Op) -> OpError | None:
        """Remove all that begin with it."""
        for stored in self._entries:
            if names.kv_name(stored).startswith(op.key):
                self._entries[stored] = None
        self._deleted_prefixes.update(dict.fromkeys(names.kv_prefixes(op.key)))
        return None

    def get(self, op: Op) -> OpError | None:
        """Answer it."""
        found = self._get(op.key)
        if found is None:
            return _error(f'key "{op.key}" doesn\'t exist')
        self.results.append(OpResult(op.key, found, with_value=True))
        return None

    def get_or_empty(self, op: Op) -> OpError | None:
        """Answer it; one that is absent is no fault."""
        self.results.append(OpResult(op.key, self._get(op.key), with_value=True))
        return None

    def get_tree(self, op: Op) -> OpError | None:
        """Answer all that begin with it."""
        self.results.extend(OpResult(key, found, with_value=True) for key, found in self._tree(op.key).items())
        return None

    def check_index(self, op: Op) -> OpError | None:
        """It is as of ``index``."""
        found = self._get(op.key)
        if found is None:
            return _error(f'key "{op.key}" doesn\'t exist')
        if found.modify != op.index:
            return _error(f'failed index check for key "{op.key}", current modify index {found.modify} != {op.index}')
        self.results.append(OpResult(op.key, found, with_value=False))
        return None

    def check_session(self, op: Op) -> OpError | None:
        """It is held by ``session``."""
        found = self._get(op.key)
        if found is None:
            return _error(f'key "{op.key}" doesn\'t exist')
        holder = found.session if self._session(found.session) is not None else ""
        if holder != op.session:
            now = f'current session "{holder}" != "{op.session}"'
            return _error(f'failed session check for key "{op.key}", {now}')
        self.results.append(OpResult(op.key, found, with_value=False))
        return None

    def check_not_exists(self, op: Op) -> OpError | None:
        """It is absent."""
        return None if self._get(op.key) is None else _error(f'key "{op.key}" exists')

    # What is to be written

    def transaction(self) -> Txn | None:
        """All of it, if what was seen still is so; the trees first, as they were. ``None``: nothing is to be written.

        Raises:
            Refusal: a key below a tree that is deleted is written as well.
        """
        ops: list[TxnOp] = [Delete(prefix, prefix=True) for prefix in self._deleted_prefixes]
        for stored, new in self._entries.items():
            record = self.read_keys.get(stored)
            if new is None and record is not None:
                ops.append(Delete(stored))
            elif new is not None and not new.modify:
                ops.append(Put(stored, new.encoded()))
                if any(stored.startswith(prefix) for prefix in self._deleted_prefixes):
                    reject("A transaction that deletes a tree must not write below it as well: make two of it")
        for mark, held in self._lock_markers.items():
            ops.append(Delete(mark) if held is None else Put(mark, encode(held)))
        if not self._changes_keys(ops):
            return None
        compares = tuple(
            Compare(key, "revision", "==", record.mod_revision if record is not None else 0)
            for key, record in self.read_keys.items()
        )
        return Txn(compares, (*(Get(prefix, prefix=True) for prefix in self.read_prefixes), *ops), ())

    def _changes_keys(self, ops: Sequence[TxnOp]) -> bool:
        """Whether more than marks would be written: those follow from the keys."""
        return any(not op.key.startswith(names.LOCKS) for op in ops)


def _error(text: str) -> OpError:
    return OpError(0, text)


_HANDLERS: Final[Mapping[Verb, Callable[[TxnPlan, Op], OpError | None]]] = {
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
