"""Feature levels, which let a cluster run mixed versions during an upgrade.

Each node announces the highest level that it supports. The level *in force* is replicated with the membership
(:mod:`discovery.cluster.raft.protocol.configuration`). It starts at :data:`BASE` and never decreases. The leader raises
it to :data:`FLOOR` at once, and further once every member has announced a higher one. Every new or changed command, log
entry, peer message or snapshot section gets a level and is used only when that level is in force
(docs/decisions/011-feature-levels.md).

Release 0.1.0 supports level 6, 0.7.0 level 11, 0.8.0 level 12, 0.9.0 level 13, 0.10.0 level 14, 0.11.0 level 15,
0.12.0 level 16, and 0.13.0 level 17. The levels below the floor occur only in stored data.
"""

from typing import Final

from discovery.base.errors import ConfigError

BASE: Final = 1
"""The level of a version that announces none, and the initial level of every cluster."""
BOUNDED: Final = 2
"""One delete removes a bounded number of keys. Idempotency results are kept for 750 s of log time instead of 600."""
NETWORKS: Final = 3
"""Instance addresses can be assigned to networks."""
TOKENS: Final = 4
"""The state holds tokens."""
CHECKS: Final = 5
"""Instances can have active health checks, and nodes report the results."""
EXACT: Final = 6
"""Exact accounting: transaction results count each row, and a replaced key or returning instance counts only once.

Also: catalog commands can be guarded by a revision, read-only requests bypass the idempotency table, and a backup's
tokens take precedence over those of the restoring cluster.
"""
ATOMIC: Final = 7
"""One command can change keys, leases and instances together."""
QUOTAS: Final = 7
"""Instances are bounded in bytes, and one token gets only a share of the store and of the idempotency table."""
RECOVERY: Final = 7
"""A restore can replace a state that is not empty, and a member's address can change."""
RETENTION: Final = 7
"""Failing checks and an operator's ``draining`` or ``maintenance`` status are retained when a lease is lost.

Also: the eviction brake (``min_healthy``) covers Consul TTL checks and has a cluster-wide default.
"""
AGENTS: Final = 8
"""Nodes and edges register as agents, and Consul IDs can be scoped to them.

Also: an instance's address can be a host name, checks have more types and options, and Consul keys can be longer.
"""
NAMES: Final = 9
"""Namespaces, service names, hostnames, external names and token rules can contain underscores.

Also: a port name can be any name that fits in a DNS label.
"""
POLICIES: Final = 10
"""Services can have a selection policy and aliases, and instances have a host and a locality."""
SITES: Final = 11
"""Instances can be mirrored from other sites and registries, and a selection policy can fail over to another site."""
CONVERGENCE: Final = 12
"""Agents restore the services of their hosts. The store remembers deregistrations, and the status before a drain."""
AUDIT: Final = 12
"""The state holds an audit trail. Its records, events and tokens are dated by the leader's wall clock."""
MESH: Final = 12
"""A service can list the services that may call it."""
CONTAINERS: Final = 13
"""An edge's token can register its host's containers, and agents report their host's conditions."""
REVOCATIONS: Final = 13
"""The state and its backups hold the revoked tokens, and a restore keeps them out."""
ADDRESSES: Final = 13
"""A native instance that was registered without an address follows that of its host."""
DEPARTURES: Final = 13
"""Departures have a revision, and backups hold them. A restore keeps those of the instances that its backup lacks."""
LOSSES: Final = 13
"""The state counts the instances that each service has lost, and an operator can dismiss them."""
ISSUERS: Final = 13
"""A restore keeps the cluster's issuers of JWTs."""
CONDITIONAL_STATUS: Final = 13
"""A change of an instance's status can depend on its revision."""
ROUTES: Final = 14
"""Agents report their hosts' container networks, and containers the other addresses at which callers reach them.

The blocks of the overlay do not keep a backup from being restored.
"""
CRASHES: Final = 14
"""A removal says whether it was planned. The state counts repeated crashes, and a replacement can precede a loss."""
HOLDS: Final = 14
"""Drains, maintenance and weights that operators set are records of their own, for an instance or a host."""
MARKS: Final = 14
"""An instance is suspect while its host acknowledges no packet or its port is closed."""
LOGOUTS: Final = 14
"""The logout of an expiring token leaves no revocation. A restore adds no such token of an issuer that is known."""
MAX_ADDRESSES: Final = 14
"""A selection policy can limit the records in an A or AAAA answer."""
OWN_KEYS: Final = 15
"""A read or delete of a wider prefix leaves out the product's own keys (``reserved_keys.own_keys``)."""
SERVICE_ADDRESSES: Final = 15
"""Services can have an address that hosts balance. Agents report whether theirs does, and its silent tunnels."""
PRIVATE_PROJECTS: Final = 15
"""Agents report their environment, the services of their containers, and the source addresses of their projects."""
DOUBTS: Final = 15
"""The mark of a port can rest on weaker evidence than a refusal. A refusal stays marked while its agent is away."""
MARK_HISTORY: Final = 15
"""A suspect has the time of its first mark, and each change of marks is an event."""
AWAY: Final = 15
"""The state remembers the services whose instances were removed during the maintenance of their host."""
SAME_PROCESS: Final = 15
"""Losses recognize a returning process as holds do. A hold can reserve the ID of an absent Consul service."""
CHECKED_FIRST: Final = 16
"""Only its checks or its client make an unready instance ready. A status ends only the holds that a status starts."""
KEYS_OFF_EDGES: Final = 16
"""Edges get the keys of users only if an operator has chosen that."""
UNDO: Final = 16
"""A restore records the history of its backup, spares the token that runs it, and can be undone."""
ACTIVE_HOSTS: Final = 16
"""A service can have one active host, and a Compose project belongs to one host or is shared. A restore keeps both."""
NAMED_EVENTS: Final = 16
"""The events of a container have its name and its address."""
EPHEMERAL_EDGES: Final = 17
"""The record of an edge says whether it is ephemeral, and an edge can leave. One that is away keeps its marks."""
HOLDERS: Final = 17
"""An instance records the process that registered it. One that it has replaced can no longer change it."""
WAL_SUFFIX: Final = 17
"""The segments of the Raft log end in ``.wal``, because cleanup jobs delete ``*.log``."""
HANDOVERS: Final = 17
"""A service can have no active host, in a promotion or a dispute. The state dates the choices after a rebuild."""
STANDBY_COPIES: Final = 17
"""The record of an agent says which of its container services are standbys."""
RENEWAL_KEYS: Final = 17
"""The record of an agent has the digest of a key, with which its container process renews leases without it."""
OWN_SECRETS: Final = 17
"""An edge asks for the secrets of its checks, so it gets the feed without any."""
WRITTEN_RULES: Final = 17
"""The audit trail has the rules of a token as they were written, not as they are stored."""
LINEAGE: Final = 17
"""The state and its backups hold the ancestry of their history as a table, and not only in the audit trail."""
ROUTE_NAMES: Final = 17
"""The state says what the names in Traefik's labels mean."""
FLOOR: Final = 16
"""The level of the previous release. A peer below it is refused, and a leader raises the cluster to it at once."""
LEVEL: Final = 17
"""The highest level that this version supports."""

FLOOR_RELEASE: Final = "0.12.0"
"""The release whose level is :data:`FLOOR`."""
OVERLAY_ALONE_RELEASE: Final = "0.11.0"
"""The last release that starts with the overlay alone, and so the one that can convert such a host."""
REMEDY: Final = (
    "stop all nodes and edges that are older, and start the new version on their data; "
    f"or upgrade them to {FLOOR_RELEASE} first (docs/upgrade.md)"
)


class UnsupportedFeatureLevel(ConfigError):
    """The cluster uses a feature level that this version does not support."""


def is_below_floor(version: str) -> bool:
    """Return whether a version, such as ``0.12.0``, is older than :data:`FLOOR_RELEASE`."""
    numbers = _release_numbers(version)
    return bool(numbers) and numbers < _release_numbers(FLOOR_RELEASE)


def is_above_floor(version: str) -> bool:
    """Return whether a version is of a later release than :data:`FLOOR_RELEASE`."""
    return _release_numbers(version) > _release_numbers(FLOOR_RELEASE)


def _release_numbers(version: str) -> list[int]:
    return [int(number) for number in version.split(".")[:2] if number.isdecimal()]


def refusal(program: str) -> str:
    """Return the message for a program below the floor, such as "the member n2"."""
    return f"{program} is older than {FLOOR_RELEASE} and cannot work with the new version: {REMEDY}"


def check(in_force: int, known: int, where: str) -> None:
    """Verify that this version supports a feature level.

    Args:
        in_force: the level that the data or the cluster uses.
        known: the highest level that this node supports.
        where: start of the error message, naming the source of ``in_force``.

    Raises:
        UnsupportedFeatureLevel: with both levels and the remedy.
    """
    if in_force > known:
        raise UnsupportedFeatureLevel(
            f"{where} at feature level {in_force}, but this version supports only up to {known}: the node was "
            "downgraded after the cluster's level was raised. Install the version that the other members run (see "
            "`discovery members`) and start this node again; its data is intact"
        )
