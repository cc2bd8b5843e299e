"""The idempotency table: stored results by Idempotency-Key, so that a retried request is not applied twice.

The table is replicated and expires by *log time* (the timestamps of Raft entries), so every node drops an entry at the
same log position. Log time can run up to 25% fast, so results are kept 25% longer than the guaranteed ten minutes.

Each result is charged to its *owner*, the token that sent the request, in the quota ledger. Without tokens,
results are counted by :func:`client_of`, so that a client which fills the table does not stop the others.

Failure texts are replicated state and must not change; :mod:`discovery.cluster.store.failure_text` rewords them for
users.
"""

from collections import deque
from collections.abc import Iterable
from typing import Final

import msgspec

from discovery.base import feature_levels, limits
from discovery.base.command import (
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
    SetHold,
    SetHostMaintenance,
    SetStatus,
    Switch,
    Txn,
    Written,
)
from discovery.cluster.store.canonical import canonical_record, canonical_settings
from discovery.cluster.store.tables.catalog import Catalog
from discovery.cluster.store.tables.ledger import IDEMPOTENCY_KEYS, Ledger, share

_LEGACY_AGE_MS: Final = 600_000
_FULL: Final = Failure("overloaded", "too many Idempotency-Keys within ten minutes: repeat later")


class StoredResult(msgspec.Struct, frozen=True, gc=False, array_like=True):
    """The stored result of a request: the request's digest, the log time in Unix ms, and the encoded result."""

    digest: bytes
    time_ms: int
    result: bytes


_encoder = msgspec.msgpack.Encoder()
_decoder: msgspec.msgpack.Decoder[Result] = msgspec.msgpack.Decoder(Result)


def client_of(key: str) -> str:
    """Return the client that a key is counted for if it has no owner.

    A key ``client:NAME:…`` names its client. The items of all bulk registrations count as one client, and so do all
    other keys. The sender's address would not tell the processes of one host apart.
    """
    if key.startswith("client:"):
        return key[: key.find(":", len("client:")) + 1]
    return "bulk" if " " in key else ""


def canonical_result(result: Result) -> Result:
    """Return a result in the form that is stored and counted (see :mod:`discovery.cluster.store.canonical`)."""
    if isinstance(result, Written) and result.instance is not None:
        return msgspec.structs.replace(result, instance=canonical_record(result.instance))
    if isinstance(result, Written) and result.service is not None:
        return msgspec.structs.replace(result, service=canonical_settings(result.service))
    return result


def is_read_only(command: Command) -> bool:
    """Return whether a command never writes, so that it can be repeated and its result need not be stored.

    An empty transaction is not read-only: its purpose is to reserve its Idempotency-Key.
    """
    ops = (*command.then, *command.orelse) if isinstance(command, Txn) else ()
    return bool(ops) and all(isinstance(op, Get) for op in ops)


def _has_large_result(command: Command) -> bool:
    """Return whether the result may be much larger than the command, so that small requests could fill the table."""
    if isinstance(command, Txn):
        return any(isinstance(op, Get) for op in (*command.then, *command.orelse))
    return isinstance(command, SetStatus | SetHold)


def is_essential(command: Command, catalog: Catalog) -> bool:
    """Return whether a command must succeed even if the table is full.

    These are revocations, deregistrations, changes to a status other than ``ready``, and restores.
    """
    match command:
        case Guarded():
            return is_essential(command.command, catalog)
        case SetHold():
            return command.action != "end" and command.kind != "weight"
        case SetHostMaintenance():
            return command.is_on
        case SetStatus():
            return command.status != "ready"
        case Register(instance=spec, status_given=True) if spec.status != "ready":
            record = catalog.instance(spec.namespace, spec.service, spec.id)
            return record is not None and record.spec.status != spec.status
        case _:
            return isinstance(command, DropToken | Deregister | Revoke | Switch)


class IdempotencyTable:
    """Results by Idempotency-Key, oldest first."""

    __slots__ = ("_clients", "_ledger", "bytes", "order", "results")

    def __init__(self, ledger: Ledger) -> None:
        self._ledger = ledger
        self._clients: dict[str, tuple[int, int]] = {}  # the number and bytes of the results, by client_of()
        self.results: dict[str, StoredResult] = {}
        self.order: deque[str] = deque()
        self.bytes = 0

    def find(self, request: Idempotency, now_ms: int, level: int) -> Result | None:
        """Return the stored result of a repeated request, a failure for an invalid key, or ``None`` for a new request.

        Args:
            level: the feature level in force. At level 1, entries expire sooner.
        """
        self._expire(now_ms - (limits.IDEMPOTENCY_AGE_MS if level >= feature_levels.BOUNDED else _LEGACY_AGE_MS))
        stored = self.results.get(request.key)
        if stored is None:
            return self._validate(request)
        if stored.digest == request.digest:
            return _decoder.decode(stored.result)
        text = "this Idempotency-Key was used for another request: take a new key for each new request"
        return Failure("idempotency_mismatch", text, "Idempotency-Key", "must be new for another request")

    def _validate(self, request: Idempotency) -> Failure | None:
        limit = limits.IDEMPOTENCY_KEY_CHARS_MAX
        if not 1 <= len(request.key) <= limit:
            rule = f"must be 1..{limit} characters"
            return Failure("invalid_input", f"Idempotency-Key {rule}", "Idempotency-Key", rule)
        if len(request.digest) > limits.IDEMPOTENCY_DIGEST_BYTES_MAX:
            rule = f"must be at most {limits.IDEMPOTENCY_DIGEST_BYTES_MAX} bytes"
            return Failure("invalid_input", f"the digest of the request {rule}", "digest", rule)
        return None

    def refusal(self, command: Command, key: str, owner: str, level: int) -> Failure | None:
        """Return the failure if the table, or the owner's share of it, cannot take the result of a new request."""
        failure = self._over_limit(command, owner, level)
        if failure and not owner and level >= feature_levels.CONVERGENCE and self._fits_overflow(command, key):
            return None
        return failure

    def _fits_overflow(self, command: Command, key: str) -> bool:
        """Return whether a key's client is within its share of the limits plus the overflow.

        The client that has filled the table is not. The overflow exceeds the reserve, which that client can fill too.
        """
        count, size = self._clients.get(client_of(key), (0, 0))
        percent = 100 + limits.IDEMPOTENCY_OVERFLOW_PERCENT
        keys_max = limits.IDEMPOTENCY_KEYS_MAX * percent // 100
        bytes_max = limits.IDEMPOTENCY_BYTES_MAX * percent // 100
        if _has_large_result(command) and size >= limits.IDEMPOTENCY_BYTES_MAX // 2:
            return False
        return count < share(keys_max, len(self.results), count) and size < share(bytes_max, self.bytes, size)

    def _over_limit(self, command: Command, owner: str, level: int) -> Failure | None:
        keys_max, bytes_max = limits.IDEMPOTENCY_KEYS_MAX, limits.IDEMPOTENCY_BYTES_MAX
        if len(self.results) >= keys_max or self.bytes >= bytes_max:
            return _FULL
        if not owner:
            # From feature level 6 (EXACT), requests with large results may fill only half of the table.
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
        for key, stored in self.results.items():
            if stored.time_ms > oldest:
                break
            owner = owners.get(key, "")
            counts[owner] -= 1
            sizes[owner] -= len(stored.result)
        return counts, sizes

    def store(self, request: Idempotency, now_ms: int, result: Result, owner: str) -> None:
        """Remember the result of a request for ``limits.IDEMPOTENCY_AGE_MS`` and charge it to ``owner``."""
        encoded = _encoder.encode(canonical_result(result))
        self.add(request.key, StoredResult(request.digest, now_ms, encoded))
        self._ledger.add(IDEMPOTENCY_KEYS, request.key, owner, len(encoded))

    def add(self, key: str, stored: StoredResult) -> None:
        """Add the newest entry."""
        self.results[key] = stored
        self.order.append(key)
        self._count(key, 1, len(stored.result))

    def _count(self, key: str, count: int, size: int) -> None:
        self.bytes += size
        client = client_of(key)
        old_count, old_size = self._clients.pop(client, (0, 0))
        if old_count + count:
            self._clients[client] = old_count + count, old_size + size

    def load(self, entries: Iterable[tuple[str, StoredResult]]) -> None:
        """Add the entries of a snapshot, oldest first."""
        for key, stored in entries:
            self.add(key, stored)

    def _expire(self, oldest: int) -> None:
        while self.order and self.results[self.order[0]].time_ms <= oldest:
            key = self.order.popleft()
            size = len(self.results.pop(key).result)
            self._count(key, -1, -size)
            self._ledger.remove(IDEMPOTENCY_KEYS, key, size)
