"""Commands of the state machine and the results of ``apply``, as versioned msgpack data.

On the wire and in the log, a command is ``msgpack([version, [tag, …fields], idempotency | nil, actor])``. Decoding
checks every type. Bytes that do not decode yield a :class:`Failure` instead of an exception, so one malformed entry
cannot stop a cluster. Commands carry their own timestamps and random numbers, because ``apply`` must be deterministic.

A *history* is the ID of one sequence of revisions; a bootstrap, restore or recovery starts a new one. A lease is
*braked* if it has expired but the eviction brake keeps it, to leave its service ``min_healthy`` instances. The *holder*
of an instance is the lease with which its client registered it.
"""

from operator import attrgetter, itemgetter
from typing import Annotated, Final, Literal

import msgspec

from discovery.base import feature_levels, service_settings
from discovery.base.model import (
    Doubt,
    HoldKind,
    Instance,
    InstanceRecord,
    KeyRecord,
    Lease,
    Port,
    PortFinding,
    Service,
    ServiceRecord,
    Token,
    Verdict,
)

COMMAND_VERSION: Final = 1


class Sender(msgspec.Struct, frozen=True, array_like=True, gc=False):
    """The client behind a command (:mod:`discovery.base.holders`). Feature levels below 17 ignore it.

    Args:
        source: where its request came from, or empty if a load balancer hides that.
        stamp: the timestamp of its registration, if it sends one.
        is_new: it says that its process has just started.
        can_wait: it needs no lease, and registers again when a heartbeat finds the ID free.
    """

    source: str
    stamp: int = 0
    is_new: bool = False
    can_wait: bool = False


class Register(msgspec.Struct, frozen=True, array_like=True, tag="register"):
    """Command that creates or replaces an instance and its lease in one step.

    Exactly one lease option applies: ``ttl_ms`` (a new lease for this instance), ``join`` (an existing lease) or
    neither (a permanent instance). If ``status_given`` is False, a replaced instance keeps its status.

    Args:
        holder: the request's ``?lease=``, or 0. A different holder replaces the instance and gets a new lease.
        new_lease: random 63-bit ID to use if a lease has to be granted.
        ttl_given: False if the body had no ``ttl``; the service's ``default_ttl`` or 15 s applies.
        if_revision: apply only if this is the instance's ``mod_revision``; with 0, only if it does not exist.
        sender: ``None`` if the command only edits the instance, which then keeps its registrant.
    """

    instance: Instance
    status_given: bool
    ttl_ms: int | None
    ttl_given: bool
    join: int
    holder: int
    new_lease: int
    if_revision: int | None = None
    sender: Sender | None = None


DeregisterReason = Literal["deregistered", "drained", "container_died", "check_failed"]


class Deregister(msgspec.Struct, frozen=True, array_like=True, tag="deregister"):
    """Command that removes an instance and its implicit lease. ``reason`` becomes the event kind.

    Args:
        planned: whether somebody asked the instance to stop; ``None`` if the client does not say. Feature levels below
            14 ignore it.
    """

    namespace: str
    service: str
    id: str
    holder: int = 0
    if_revision: int | None = None
    reason: DeregisterReason = "deregistered"
    detail: str = ""
    planned: bool | None = None
    sender: Sender | None = None


class SetStatus(msgspec.Struct, frozen=True, array_like=True, tag="set_status"):
    """Command that changes only the status of an instance."""

    namespace: str
    service: str
    id: str
    status: Literal["ready", "not_ready", "draining", "maintenance"]
    holder: int = 0
    if_revision: int | None = None
    sender: Sender | None = None

    @property
    def is_conditional(self) -> bool:
        """Whether ``if_revision`` is set, even to 0. That needs feature level 13."""
        return self.if_revision is not None


class SetHold(msgspec.Struct, frozen=True, array_like=True, tag="set_hold"):
    """Command that starts or ends one hold of an instance.

    Args:
        action: ``expect`` is ``start`` for an instance that is about to register, so that it never takes traffic.
            ``keep`` is ``start`` for one that may be absent. Its drains then last only if the same process returns.
        is_unready: an instance whose hold ends becomes ``not_ready`` instead of ``ready``.
        host: with ``keep``, where an absent instance ran, so that the commands for that host find its holds.
        node: the Consul node of an absent service, so that no other node takes its instance ID with the hold.
    """

    namespace: str
    service: str
    id: str
    kind: HoldKind
    action: Literal["start", "expect", "keep", "end"]
    weight: int = 0
    if_revision: int | None = None
    is_unready: bool = False
    host: str = ""
    node: str = ""


class ExpectReturn(msgspec.Struct, frozen=True, array_like=True, tag="expect_return"):
    """Command that says that the process of an absent instance still runs. It keeps its drains, and has not crashed.

    It stands in for the earlier lease, which some clients cannot name when they register again.
    """

    namespace: str
    service: str
    id: str


class NoteRival(msgspec.Struct, frozen=True, array_like=True, tag="note_rival"):
    """Command that records a request of a process that does not hold the instance. It changes no revision.

    Args:
        lease, addresses, ports: those that the request names, if any.
        has_left: the request was a deregistration.
    """

    namespace: str
    service: str
    id: str
    sender: Sender
    lease: int = 0
    addresses: tuple[str, ...] = ()
    ports: tuple[Port, ...] = ()
    has_left: bool = False


class SetHostMaintenance(msgspec.Struct, frozen=True, array_like=True, tag="set_host_maintenance"):
    """Command that starts or ends the maintenance of a host. ``address`` is that of its agent, or empty."""

    host: str
    is_on: bool
    address: str = ""
    is_unready: bool = False  # as in SetHold


class MarkHost(msgspec.Struct, frozen=True, array_like=True, tag="mark_host"):
    """Command with which a node makes the instances on an agent's host suspect, or ends that.

    Args:
        revision: that of the proposer's store. No mark is set if the agent has registered or lost a mark since.
    """

    host: str
    is_suspect: bool
    revision: int = 0


class PortState(msgspec.Struct, frozen=True, array_like=True):
    """What a host has seen of an instance's port. It is ignored unless the instance is at ``revision``.

    Args:
        is_closed: the instance gets the mark ``port``.
        doubt: the evidence for that mark, unless it is a refusal.
    """

    namespace: str
    service: str
    id: str
    revision: int
    is_closed: bool
    doubt: Doubt | None = None

    @classmethod
    def of(cls, location: tuple[str, str, str], revision: int, finding: PortFinding | None) -> PortState:
        """Return the report of a finding, or of its end."""
        return cls(*location, revision, is_closed=finding is not None, doubt=None if finding == "port" else finding)

    @property
    def finding(self) -> PortFinding | None:
        """What the host has found against the port."""
        if not self.is_closed:
            return None
        return self.doubt or "port"


class MarkPorts(msgspec.Struct, frozen=True, array_like=True, tag="mark_ports"):
    """Command with which the agent ``host`` reports the ports of its own instances that fail or work again."""

    host: str
    ports: tuple[PortState, ...]

    @property
    def has_doubts(self) -> bool:
        """Whether a report has the field of feature level 15."""
        return any(port.doubt for port in self.ports)


class ReportChecks(msgspec.Struct, frozen=True, array_like=True, tag="judge"):
    """Command that applies one node's health check results (``verdicts``) to many instances at once."""

    verdicts: tuple[Verdict, ...]

    @property
    def is_extended(self) -> bool:
        """Whether a result needs feature level 8."""
        return any(verdict.to == "warning" for verdict in self.verdicts)


class Relocation(msgspec.Struct, frozen=True, array_like=True):
    """What an instance inherits. It is ignored unless the instance is at ``revision``.

    Args:
        address: its new address, or empty. It needs feature level 13.
    """

    namespace: str
    service: str
    id: str
    revision: int
    host: str
    locality: str
    address: str = ""


class Relocate(msgspec.Struct, frozen=True, array_like=True, tag="relocate"):
    """Command with which the leader makes instances follow their agents. It renews no lease."""

    moves: tuple[Relocation, ...]

    @property
    def has_addresses(self) -> bool:
        """Whether a field of feature level 13 is set."""
        return any(move.address for move in self.moves)


class SetService(msgspec.Struct, frozen=True, array_like=True, tag="set_service"):
    """Command that creates or replaces the settings of a service.

    Args:
        retained: the aliases that the client may keep but not add. The command fails unless the service has them.
        clears_callers, clears_max_addresses, clears_service_address, clears_active_host: the default of that setting
            replaces the stored value; see ``cleared_by`` in :mod:`discovery.base.service_settings`. These flags need no
            feature level, because below that of the setting there is nothing to clear.
    """

    service: Service
    if_revision: int | None = None
    retained: tuple[str, ...] = ()
    clears_callers: bool = False
    clears_max_addresses: bool = False
    clears_service_address: bool = False
    clears_active_host: bool = False


class DeleteService(msgspec.Struct, frozen=True, array_like=True, tag="delete_service"):
    """Command that removes the settings of a service. It fails while the service has instances or allowed callers."""

    namespace: str
    service: str
    if_revision: int | None = None

    @property
    def is_conditional(self) -> bool:
        """Whether ``if_revision`` is set, even to 0. That needs feature level 10."""
        return self.if_revision is not None


class Dismiss(msgspec.Struct, frozen=True, array_like=True, tag="dismiss"):
    """Command that forgets the lost instances of a service (:mod:`discovery.cluster.store.tables.losses`)."""

    namespace: str
    service: str


class Grant(msgspec.Struct, frozen=True, array_like=True, tag="grant"):
    """Command that creates a lease."""

    id: int
    ttl_ms: int


class Revoke(msgspec.Struct, frozen=True, array_like=True, tag="revoke"):
    """Command that removes a lease and everything attached to it, at a client's request."""

    id: int


class Evict(msgspec.Struct, frozen=True, array_like=True, tag="evict"):
    """Command with which the leader removes expired leases.

    The whole command is skipped if ``term`` differs from the entry's term. A lease is skipped if its version has
    changed.

    Args:
        leases: (lease ID, lease version, last heartbeat in Unix ms or ``None``).
        overdue: the IDs among them whose brake timeout has elapsed on the leader's clock.
    """

    term: int
    leases: tuple[tuple[int, int, int | None], ...]
    overdue: tuple[int, ...] = ()


class Unbrake(msgspec.Struct, frozen=True, array_like=True, tag="unbrake"):
    """Command with which the leader records that braked leases have been renewed."""

    term: int
    leases: tuple[int, ...]


class Checkpoint(msgspec.Struct, frozen=True, array_like=True, tag="checkpoint"):
    """Command that records (ID, version, remaining ms) of long leases, so that elections cannot extend them forever."""

    term: int
    leases: tuple[tuple[int, int, int], ...]


class Put(msgspec.Struct, frozen=True, array_like=True, tag="put"):
    """Command that writes a key. With ``if_revision`` 0, the key must not exist."""

    key: str
    value: bytes
    lease: int = 0
    if_revision: int | None = None


class Delete(msgspec.Struct, frozen=True, array_like=True, tag="delete"):
    """Command that deletes a key or, with ``prefix``, all keys that start with it.

    Args:
        limit: with ``prefix``, delete only the first ``limit`` keys in sort order. 0 deletes all of them, and fails if
            there are more than ``limits.DELETIONS_PER_COMMAND_MAX``.
    """

    key: str
    prefix: bool = False
    if_revision: int | None = None
    limit: int = 0


class Get(msgspec.Struct, frozen=True, array_like=True, tag="get"):
    """Read operation inside a transaction."""

    key: str
    prefix: bool = False


class Compare(msgspec.Struct, frozen=True, array_like=True):
    """One condition of a transaction. ``value`` is bytes for target ``value``, a number otherwise.

    An absent key has revision, create_revision, version and lease 0 and compares false on ``value``.
    """

    key: str
    target: Literal["revision", "create_revision", "version", "value", "lease"]
    op: Literal["==", "!=", "<", ">"]
    value: int | bytes


TxnOp = Put | Delete | Get


class Txn(msgspec.Struct, frozen=True, array_like=True, tag="txn"):
    """Transaction: run ``then`` if every condition in ``compare`` holds, otherwise ``orelse``, in one revision."""

    compare: tuple[Compare, ...]
    then: tuple[TxnOp, ...]
    orelse: tuple[TxnOp, ...]


class StartHistory(msgspec.Struct, frozen=True, array_like=True, tag="found"):
    """Command with which the first leader of a new cluster starts the history. Repeating it changes nothing."""

    history: str


class Stage(msgspec.Struct, frozen=True, array_like=True, tag="stage"):
    """Command that stages the next part of a backup. Staged data is invisible until :class:`Switch`.

    Args:
        id: random 63-bit ID of the restore.
        position: number of parts before this one. Position 0 starts the restore and discards any other staged data.
        frames: complete backup frames (``store/snapshot/backup.py``).
        level: the feature level that the backup requires, or 0.
        force: accept a cluster that is not empty.
    """

    id: int
    position: int
    frames: bytes
    level: int = 0
    force: bool = False


class Switch(msgspec.Struct, frozen=True, array_like=True, tag="switch"):
    """Command that atomically replaces the state with the staged backup and starts a new history.

    Args:
        id: ID of the restore.
        parts: number of staged parts.
        history: random ID of the new history.
        revision: revision of the state in the backup.
        serial: zone serial, at least that of the backup (``store/snapshot/backup.py``).
        force: replace a state that is not empty.
        source: the history in the backup's header.
        is_undo: the backup is the state that a restore has replaced. What that restore brought is not kept.
    """

    id: int
    parts: int
    history: str
    revision: int
    serial: int
    force: bool = False
    source: str = ""
    is_undo: bool = False


class Unstage(msgspec.Struct, frozen=True, array_like=True, tag="unstage"):
    """Command that discards the staged data of an aborted restore."""

    id: int


class PutToken(msgspec.Struct, frozen=True, array_like=True, tag="put_token"):
    """Command that adds a token. It fails if the name is in use."""

    token: Token


class ReplaceToken(msgspec.Struct, frozen=True, array_like=True, tag="replace_token"):
    """Command that replaces a token with a later version of it. It fails unless the stored token equals ``old``."""

    old: Token
    new: Token


class DropToken(msgspec.Struct, frozen=True, array_like=True, tag="drop_token"):
    """Command that revokes a token. A missing token is not an error."""

    name: str


AuditKind = Literal["key", "token", "member", "setting", "status", "cluster", "identity"]


class Note(msgspec.Struct, frozen=True, array_like=True, tag="note"):
    """Command that adds a record to the audit trail, for a change outside the state such as one of the members."""

    kind: AuditKind
    action: str
    name: str
    detail: str = ""


class Notes(msgspec.Struct, frozen=True, array_like=True, tag="notes"):
    """Command that adds several records to the audit trail, each with its own actor."""

    records: tuple[tuple[str, Note], ...]


class Guarded(msgspec.Struct, frozen=True, array_like=True, tag="guarded"):
    """Catalog command that applies only if the state it was based on has not changed.

    Args:
        revision: the revision at which that state was read.
        places: the parts that were read, as (namespace, service, instance ID). Trailing empty names match everything.
    """

    command: Register | Deregister
    revision: int
    places: tuple[tuple[str, str, str], ...]

    @property
    def is_extended(self) -> bool:
        """Whether the instance has a field of feature level 8."""
        return isinstance(self.command, Register) and self.command.instance.is_extended

    @property
    def has_position(self) -> bool:
        """Whether the instance has a field of feature level 10."""
        return isinstance(self.command, Register) and self.command.instance.has_position

    @property
    def has_mirror(self) -> bool:
        """Whether the instance has a field of feature level 11."""
        return isinstance(self.command, Register) and self.command.instance.mirror is not None


class Guards(msgspec.Struct, frozen=True, array_like=True):
    """The reads that a :class:`Batch` depends on. Revision 0 means absent.

    Args:
        keys: (key, revision).
        prefixes: (prefix, number of keys, highest revision among them).
        instances: (namespace, service, id, revision).
    """

    keys: tuple[tuple[str, int], ...] = ()
    prefixes: tuple[tuple[str, Annotated[int, msgspec.Meta(ge=0, le=2**31)], int], ...] = ()
    instances: tuple[tuple[str, str, str, int], ...] = ()


class Batch(msgspec.Struct, frozen=True, array_like=True, tag="batch"):
    """Command that changes leases, keys and instances in one revision if all guards hold, and nothing otherwise.

    Args:
        grants: leases for keys in ``puts``. Each ends when its last key is removed.
        instances: registrations must be permanent. Conditions belong in ``guards``.
        use_reserve: the batch only changes health or releases locks, so it may use the quota reserve.
    """

    guards: Guards
    grants: tuple[Grant, ...] = ()
    puts: tuple[Put, ...] = ()
    deletes: tuple[str, ...] = ()
    instances: tuple[Register | SetStatus | Deregister, ...] = ()
    use_reserve: bool = False

    @property
    def is_extended(self) -> bool:
        """Whether an instance has a field of feature level 8."""
        return any(isinstance(change, Register) and change.instance.is_extended for change in self.instances)

    @property
    def has_position(self) -> bool:
        """Whether an instance has a field of feature level 10."""
        return any(isinstance(change, Register) and change.instance.has_position for change in self.instances)

    @property
    def has_mirror(self) -> bool:
        """Whether an instance has a field of feature level 11."""
        return any(isinstance(change, Register) and change.instance.mirror is not None for change in self.instances)


_HoldCommand = SetHold | SetHostMaintenance | ExpectReturn
_InstanceCommand = Register | Deregister | SetStatus | ReportChecks | Relocate | NoteRival | _HoldCommand
_CatalogCommand = _InstanceCommand | Guarded | Batch | SetService | DeleteService | Dismiss | MarkHost | MarkPorts
_LeaseCommand = Grant | Revoke | Evict | Unbrake | Checkpoint
_TokenCommand = PutToken | ReplaceToken | DropToken
_OtherCommand = Put | Delete | Txn | StartHistory | Stage | Switch | Unstage | _TokenCommand
Command = _CatalogCommand | _LeaseCommand | _OtherCommand | Note | Notes


SINCE: Final[dict[type, int]] = {
    PutToken: feature_levels.TOKENS,
    DropToken: feature_levels.TOKENS,
    ReplaceToken: feature_levels.CONVERGENCE,
    ReportChecks: feature_levels.CHECKS,
    Guarded: feature_levels.EXACT,
    Batch: feature_levels.ATOMIC,
    Relocate: feature_levels.POLICIES,
    Note: feature_levels.AUDIT,
    Notes: feature_levels.AUDIT,
    Dismiss: feature_levels.LOSSES,
    SetHold: feature_levels.HOLDS,
    SetHostMaintenance: feature_levels.HOLDS,
    MarkHost: feature_levels.MARKS,
    MarkPorts: feature_levels.MARKS,
    ExpectReturn: feature_levels.SAME_PROCESS,
    NoteRival: feature_levels.HOLDERS,
}
"""The feature level that each command type requires. Types not listed require the base level."""

_NESTED_INSTANCE_FIELDS: Final = (
    ("is_extended", feature_levels.AGENTS),
    ("has_position", feature_levels.POLICIES),
    ("has_mirror", feature_levels.SITES),
)
SINCE_FIELD: Final[dict[type, tuple[tuple[str, int], ...]]] = {
    Delete: (("limit", feature_levels.BOUNDED),),
    Stage: (("force", feature_levels.RECOVERY),),
    Switch: (("force", feature_levels.RECOVERY), ("source", feature_levels.UNDO), ("is_undo", feature_levels.UNDO)),
    Register: (
        ("instance.networks", feature_levels.NETWORKS),
        ("instance.checks", feature_levels.CHECKS),
        ("instance.is_extended", feature_levels.AGENTS),
        ("instance.has_position", feature_levels.POLICIES),
        ("instance.mirror", feature_levels.SITES),
        ("instance.follows_host", feature_levels.ADDRESSES),
    ),
    Relocate: (("has_addresses", feature_levels.ADDRESSES),),
    SetService: (("retained", feature_levels.POLICIES),),
    SetStatus: (("is_conditional", feature_levels.CONDITIONAL_STATUS),),
    SetHold: (("node", feature_levels.SAME_PROCESS),),
    MarkPorts: (("has_doubts", feature_levels.DOUBTS),),
    DeleteService: (("is_conditional", feature_levels.POLICIES),),
    Guarded: _NESTED_INSTANCE_FIELDS,
    Batch: _NESTED_INSTANCE_FIELDS,
    ReportChecks: (("is_extended", feature_levels.AGENTS),),
}
"""Fields added to existing command types, and the level required when such a field is not 0 or empty."""
# The highest level comes first. If that field is set, the others need not be read.
_FIELD_LEVELS: Final = {
    kind: tuple((attrgetter(field), level) for field, level in sorted(fields, key=itemgetter(1), reverse=True))
    for kind, fields in SINCE_FIELD.items()
}


def format_level(command: Command, at_least: int = feature_levels.BASE) -> int:
    """Return the feature level that introduced the command's type and the fields that it uses.

    Below that level, ``apply`` ignores the command. A value that a later level allows in an existing field is a
    different case: ``apply`` stores a validation failure for it.

    Args:
        at_least: the lowest result. Pass the cluster's level, so that the fields which it allows are not read.
    """
    kind = type(command)
    needed = max(at_least, SINCE.get(kind, at_least))
    for value_of, level in _FIELD_LEVELS.get(kind, ()):
        if level <= needed:
            break
        if value_of(command):
            needed = level
    if isinstance(command, Stage):
        return max(needed, command.level)
    if isinstance(command, SetService):
        return max(needed, *service_settings.levels(command.service))
    return needed


class Idempotency(msgspec.Struct, frozen=True, array_like=True):
    """A client's Idempotency-Key and a digest of its request (method, path, query, body)."""

    key: str
    digest: bytes


class Envelope(msgspec.Struct, frozen=True, array_like=True):
    """A command with its format version, idempotency key and the actor that submitted it."""

    version: int
    command: Command
    idempotency: Idempotency | None = None
    actor: str = ""


class Meta(msgspec.Struct, frozen=True):
    """Metadata of the log entry that contains a command.

    Args:
        index, term: position of the Raft entry.
        time_ms: log time of the entry in Unix ms. It never decreases (docs/guarantees.md, guarantee 7).
        level: the feature level in force at the entry.
        wall_ms: the leader's wall clock in Unix ms, or 0 if it equals log time or the level is below 12.
    """

    index: int
    term: int
    time_ms: int
    level: int = feature_levels.LEVEL
    wall_ms: int = 0


class Written(msgspec.Struct, frozen=True, array_like=True, tag="written"):
    """Result of a command that was applied.

    Args:
        revision: the registry's revision after the command.
        changed: whether the revision advanced.
        created: whether the command created the record.
        dns: the revision that DNS workers must reach for this write to be visible; 0 if it affects no DNS name.
        braked: for an eviction, the leases held back by a brake, each with the remaining brake time in ms.
    """

    revision: int
    changed: bool
    created: bool = False
    dns: int = 0
    deleted: int = 0
    instance: InstanceRecord | None = None
    lease: Lease | None = None
    service: ServiceRecord | None = None
    braked: tuple[tuple[int, int], ...] = ()


class OpResult(msgspec.Struct, frozen=True, array_like=True):
    """Result of one transaction operation: the items of a get (sorted by key) or the count of a delete."""

    kind: Literal["put", "delete", "get"]
    deleted: int = 0
    items: tuple[tuple[str, KeyRecord], ...] = ()


class TxnDone(msgspec.Struct, frozen=True, array_like=True, tag="txn_done"):
    """Result of a transaction. ``succeeded`` is whether its conditions held."""

    revision: int
    changed: bool
    succeeded: bool
    results: tuple[OpResult, ...] = ()


class Failure(msgspec.Struct, frozen=True, array_like=True, tag="failure"):
    """Result of a rejected command, which changed nothing. ``code`` names a class in :mod:`discovery.base.errors`."""

    code: str
    detail: str
    field: str = ""
    rule: str = ""


Result = Written | TxnDone | Failure


class LeaseEffect(msgspec.Struct, frozen=True, gc=False):
    """A command's effect on a lease, used to update the leader's lease clocks.

    ``started`` restarts the full TTL, ``gone`` removes the clock, and ``kept`` means that an eviction skipped the
    lease.
    """

    kind: Literal["started", "gone", "kept"]
    id: int
    version: int = 0
    ttl_ms: int = 0


_encoder = msgspec.msgpack.Encoder()
_decoder = msgspec.msgpack.Decoder(Envelope)


def encode(command: Command, idempotency: Idempotency | None = None, actor: str = "") -> bytes:
    """Encode a command for the log."""
    return _encoder.encode(Envelope(COMMAND_VERSION, command, idempotency, actor))


def decode(data: bytes) -> Envelope | Failure:
    """Decode a log entry. Return a :class:`Failure` if it is not a command of a supported version."""
    try:
        envelope = _decoder.decode(data)
    except (msgspec.MsgspecError, UnicodeDecodeError, RecursionError, OverflowError) as error:
        return Failure("invalid_input", f"the log entry holds no command: {error}")
    if envelope.version != COMMAND_VERSION:
        return Failure("invalid_input", f"command version {envelope.version} is not known here")
    return envelope
