"""Results of requests that carried an Idempotency-Key, so that a repeated one is answered and not applied again.

The table is replicated and ages by log time, so that every node forgets at the same entry of the log. Log time runs at
most a quarter too fast: a result is kept for a quarter more than the ten minutes that are promised.
"""

from __future__ import annotations

from collections import deque
from collections.abc import Iterable
from typing import Final

import msgspec

from discovery import limits
from discovery.command import (
    Command,
    Deregister,
    DropToken,
    Failure,
    Get,
    Guarded,
    Idempotency,
    Register,
    Result,
    Revoke,
    SetStatus,
    Switch,
    Txn,
)
from discovery.core import feature_levels
from discovery.store.tables.catalog import Catalog
from discovery.store.tables.ledger import IDEMPOTENCY_KEYS, Ledger, share

_LEGACY_AGE_MS: Final = 600_000
_FULL: Final = Failure("overloaded", "too many Idempotency-Keys within ten minutes: repeat later")


class StoredResult(msgspec.Struct, frozen=True, gc=False, array_like=True):
    """A decided request: the digest of its body, log time in Unix ms, encoded result."""

    digest: bytes
    time_ms: int
    result: bytes


_encoder = msgspec.msgpack.Encoder()
_decoder: msgspec.msgpack.Decoder[Result] = msgspec.msgpack.Decoder(Result)


def is_read_only(command: Command) -> bool:
    """Whether it only looks, whatever the state is: then it may be done again, and nothing is kept of it.

    A transaction without operations does not: it stands in the log to keep others from using its key.
    """
    ops = (*command.then, *command.orelse) if isinstance(command, Txn) else ()
    return bool(ops) and all(isinstance(op, Get) for op in ops)


def _has_large_result(command: Command) -> bool:
    """Whether the result may be much larger than the command: a few small requests could take all the room."""
    if isinstance(command, Txn):
        return any(isinstance(op, Get) for op in (*command.then, *command.orelse))
    return isinstance(command, SetStatus)


def is_essential(command: Command, catalog: Catalog) -> bool:
    """Return whether a command must pass a full table: a revocation, deregistration, failure report or restore."""
    match command:
        case Guarded():
            return is_essential(command.command, catalog)
        case SetStatus():
            return command.status != "ready"
        case Register(instance=spec, status_given=True) if spec.status != "ready":
            record = catalog.instance(spec.namespace, spec.service, spec.id)
            return record is not None and record.spec.status != spec.status
        case _:
            return isinstance(command, DropToken | Deregister | Revoke | Switch)


class IdempotencyTable:
    """Results by Idempotency-Key, oldest first."""

    __slots__ = ("_ledger", "bytes", "order", "results")

    def __init__(self, ledger: Ledger) -> None:
        self._ledger = ledger
        self.results: dict[str, StoredResult] = {}
        self.order: deque[str] = deque()
        self.bytes = 0

    def find(self, request: Idempotency, now_ms: int, level: int) -> Result | None:
        """The answer to a request seen before, the refusal of an invalid key, or ``None`` for a new request.

        Args:
            level: the feature level in force: an older version forgets sooner, and all must do alike.
        """
        self._expire(now_ms - (limits.IDEMPOTENCY_AGE_MS if level >= feature_levels.BOUNDED else _LEGACY_AGE_MS))
        kept = self.results.get(request.key)
        if kept is None:
            return self._validate(request)
        if kept.digest == request.digest:
            return _decoder.decode(kept.result)
        text = "this Idempotency-Key was used for another request: take a new key for each new request"
        return Failure("idempotency_mismatch", text, "Idempotency-Key", "must be new for another request")

    def _validate(self, request: Idempotency) -> Failure | None:
        most = limits.IDEMPOTENCY_KEY_CHARS_MAX
        if not 1 <= len(request.key) <= most:
            rule = f"must be 1..{most} characters"
            return Failure("invalid_input", f"Idempotency-Key {rule}", "Idempotency-Key", rule)
        if len(request.digest) > limits.IDEMPOTENCY_DIGEST_BYTES_MAX:
            rule = f"must be at most {limits.IDEMPOTENCY_DIGEST_BYTES_MAX} bytes"
            return Failure("invalid_input", f"the digest of the request {rule}", "digest", rule)
        return None

    def refusal(self, command: Command, owner: str, level: int) -> Failure | None:
        """Return the failure if the table, or the owner's share of it, cannot take the result of a new request."""
        keys_max, bytes_max = limits.IDEMPOTENCY_KEYS_MAX, limits.IDEMPOTENCY_BYTES_MAX
        if len(self.results) >= keys_max or self.bytes >= bytes_max:
            return _FULL
        if not owner:
            halved = level >= feature_levels.EXACT and _has_large_result(command)
            return _FULL if halved and self._unowned("idempotency_bytes", self.bytes) >= bytes_max // 2 else None
        if self._within_share(owner, keys_max, bytes_max):
            return None
        text = f"quota exceeded: token {owner} sent too many Idempotency-Keys within ten minutes: repeat later"
        return Failure("overloaded", text)

    def has_reserve(self, owner: str) -> bool:
        """Return whether the result of an essential command can be stored although :meth:`refusal` refused it."""
        percent = 100 + limits.IDEMPOTENCY_RESERVE_PERCENT
        keys_max = limits.IDEMPOTENCY_KEYS_MAX * percent // 100
        bytes_max = limits.IDEMPOTENCY_BYTES_MAX * percent // 100
        if owner:
            return self._within_share(owner, keys_max, bytes_max)
        return len(self.results) < keys_max and self.bytes < bytes_max

    def _within_share(self, owner: str, keys_max: int, bytes_max: int) -> bool:
        count, size = self._ledger.owned("idempotency_keys", owner), self._ledger.owned("idempotency_bytes", owner)
        return count < share(keys_max, len(self.results), count) and size < share(bytes_max, self.bytes, size)

    def _unowned(self, resource: str, used: int) -> int:
        return used - sum(self._ledger.usage[resource].values())

    def unexpired(self, now_ms: int) -> tuple[dict[str, int], dict[str, int]]:
        """Return the number and bytes of unexpired results by owner, where ``""`` stands for no owner.

        Only the next keyed request removes expired results, so an idle table can look full when it is not.
        """
        oldest = now_ms - limits.IDEMPOTENCY_AGE_MS
        if not self.order or self.results[self.order[-1]].time_ms <= oldest:
            return {}, {}
        counts, sizes = (
            {**self._ledger.usage[resource], "": self._unowned(resource, used)}
            for resource, used in (("idempotency_keys", len(self.results)), ("idempotency_bytes", self.bytes))
        )
        owners = self._ledger.owners.get(IDEMPOTENCY_KEYS, {})
        for key, kept in self.results.items():
            if kept.time_ms > oldest:
                break
            owner = owners.get(key, "")
            counts[owner] -= 1
            sizes[owner] -= len(kept.result)
        return counts, sizes

    def store(self, request: Idempotency, now_ms: int, result: Result, owner: str) -> None:
        """Remember the result of a request for ``limits.IDEMPOTENCY_AGE_MS`` and charge it to ``owner``."""
        encoded = _encoder.encode(result)
        self.add(request.key, StoredResult(request.digest, now_ms, encoded))
        self._ledger.add(IDEMPOTENCY_KEYS, request.key, owner, len(encoded))

    def add(self, key: str, kept: StoredResult) -> None:
        """Add the newest entry."""
        self.results[key] = kept
        self.order.append(key)
        self.bytes += len(kept.result)

    def load(self, entries: Iterable[tuple[str, StoredResult]]) -> None:
        """Add the entries of a snapshot, oldest first."""
        for key, kept in entries:
            self.add(key, kept)

    def _expire(self, oldest: int) -> None:
        while self.order and self.results[self.order[0]].time_ms <= oldest:
            key = self.order.popleft()
            size = len(self.results.pop(key).result)
            self.bytes -= size
            self._ledger.remove(IDEMPOTENCY_KEYS, key, size)
