"""Per-token accounting: which token each record is charged to, and how much each token uses.

A record is charged to the token that created it or last enlarged it. Records written without a token, before feature
level 7 or by a restore have no owner and take no memory here. Snapshots store the owners; usage is recomputed on load.
"""

from collections import defaultdict
from collections.abc import Iterator, Mapping
from typing import Final, Literal

from discovery.base.access.actors import TSIG_PREFIX
from discovery.base.model import Token

Kind = Literal["instances", "services", "leases", "keys", "consul_records", "idempotency_keys"]
"""A kind of record, and the name of the resource that counts such records."""
Scope = tuple[Kind, str, str]
"""Kind, namespace and service: the range within which a record's name is unique."""
Owners = dict[Scope, dict[str | int, str]]
OwnerRow = tuple[Scope, str | int, str]
"""Scope, name of the record, owner."""

LEASES: Final[Scope] = ("leases", "", "")
KEYS: Final[Scope] = ("keys", "", "")
CONSUL_RECORDS: Final[Scope] = ("consul_records", "", "")
IDEMPOTENCY_KEYS: Final[Scope] = ("idempotency_keys", "", "")
BYTES_RESOURCE: Final[Mapping[Kind, str]] = {
    "instances": "catalog_bytes",
    "services": "catalog_bytes",
    "keys": "key_bytes",
    "consul_records": "consul_record_bytes",
    "idempotency_keys": "idempotency_bytes",
}


def owner_of(actor: str, tokens: Mapping[str, Token]) -> str:
    """Return the owner that a command is charged to, or an empty string.

    The actor (:mod:`discovery.base.access.actors`) must not name an edge. A TSIG key counts as a token in a cluster
    that has tokens. A node's own operator token is not in ``tokens`` and owns nothing.
    """
    if not tokens:
        return ""
    if actor.startswith(TSIG_PREFIX):
        return actor
    token = tokens.get(actor.partition(" ")[2])
    return "" if token is None else token.name


def share(limit: int, used: int, owned: int) -> int:
    """Return the limit for a token that owns ``owned`` of ``used``: half of what all other clients leave."""
    return max(0, limit - (used - owned)) // 2


class Ledger:
    """Owners of records, and ``usage`` by resource and owner."""

    __slots__ = ("owners", "usage")

    def __init__(self) -> None:
        self.owners: Owners = {}
        self.usage: defaultdict[str, dict[str, int]] = defaultdict(dict)

    def owned(self, resource: str, owner: str) -> int:
        """Return how much of a resource is charged to an owner."""
        return self.usage[resource].get(owner, 0)

    def add(self, scope: Scope, name: str | int, owner: str, size: int = 0) -> None:
        """Charge a record of ``size`` bytes that has no owner yet."""
        if owner:
            self.owners.setdefault(scope, {})[name] = owner
            self._charge(scope[0], owner, 1, size)

    def remove(self, scope: Scope, name: str | int, size: int = 0) -> str:
        """Release a record of ``size`` bytes and return its owner, if any."""
        names = self.owners.get(scope)
        if names is None or name not in names:
            return ""
        owner = names.pop(name)
        if not names:
            del self.owners[scope]
        self._charge(scope[0], owner, -1, -size)
        return owner

    def put(self, scope: Scope, name: str, writer: str, before: int | None, after: int) -> None:
        """Account for a write that changes a record's size in bytes. ``before`` is ``None`` for a new record."""
        if before is None:
            self.add(scope, name, writer, after)
        elif before != after:
            owner = self.remove(scope, name, before)
            self.add(scope, name, writer if writer and after > before else owner, after)

    def copy_owners(self) -> Owners:
        """Return a copy of the owners that another thread may read."""
        return {scope: names.copy() for scope, names in self.owners.items()}

    def _charge(self, kind: Kind, owner: str, count: int, size: int) -> None:
        _adjust(self.usage[kind], owner, count)
        if size:
            _adjust(self.usage[BYTES_RESOURCE[kind]], owner, size)


def _adjust(amounts: dict[str, int], owner: str, change: int) -> None:
    if amount := amounts.get(owner, 0) + change:
        amounts[owner] = amount
    else:
        del amounts[owner]


def owner_rows(owners: Owners, ordered: bool) -> Iterator[OwnerRow]:
    """Yield the rows of a snapshot's ``owners`` section, sorted if ``ordered``."""
    for scope in sorted(owners) if ordered else owners:
        names = owners[scope]
        for name in sorted(names) if ordered else names:
            yield scope, name, names[name]
