"""The cluster configuration: its members, the allowed changes, and its encoding. No I/O.

Each membership entry (``0x02 | msgpack``) holds a complete configuration, and a snapshot stores one before the state.
Snapshot and log together thus define the members (Raft dissertation, section 4.1). A configuration takes effect as soon
as its entry is *in the log*. Consecutive configurations differ by at most one voter, so their majorities overlap.

From feature level 12, an entry may also hold the command that records the change in the audit trail. The ``actor`` of a
request (:mod:`discovery.base.access.actors`) is for that record.

An *incarnation* is the random id of a node's data directory. Hazard numbers refer to ``docs/internals/raft.md``.
"""

import itertools
from collections.abc import Iterable, Iterator, Mapping
from typing import Any, Final, Literal

import msgspec

from discovery.base import feature_levels, limits
from discovery.base.command import Note
from discovery.base.errors import Conflict, CorruptData, InvalidInput, NotFound

MEMBERSHIP: Final = b"\x02"
FORMER_MAX: Final = limits.PEERS_MAX
_NEVER_CONNECTED: Final = "none"  # matches no incarnation, not even the empty one of a learner
_SNAPSHOT_MARKER: Final = b"\xc1members"  # 0xC1 is unused in msgpack, so no state chunk starts with it

MemberRole = Literal["voter", "learner", "removed", "unknown"]
"""A node's role in a configuration. ``unknown`` means that it does not mention this id and incarnation."""


class Member(msgspec.Struct, frozen=True, omit_defaults=True):
    """A member's Raft and HTTP addresses, the incarnation of its data directory, and its role.

    ``incarnation`` is empty for a learner that was added but has not connected yet. Nothing is sent to it.
    """

    raft: str
    incarnation: str
    http: str = ""
    role: Literal["voter", "learner"] = "voter"


class FormerMember(msgspec.Struct, frozen=True, array_like=True):
    """A removed member. The others keep dialing it to notify it of the removal.

    ``was_lost`` is true if a recovery or the loss of its data removed it, and false if an operator did.
    """

    node: str
    incarnation: str
    raft: str
    was_lost: bool = False


class Add(msgspec.Struct, frozen=True, tag="add"):
    """A request to add a node as a learner, which is promoted once it has caught up."""

    node: str
    raft: str
    http: str
    actor: str = ""


class Admit(msgspec.Struct, frozen=True, tag="admit"):
    """A request to add a node that has an empty data directory, if :mod:`.admission` allows that."""

    node: str
    raft: str
    http: str
    actor: str = ""


class Remove(msgspec.Struct, frozen=True, tag="remove"):
    """A request to remove a member."""

    node: str
    actor: str = ""


class Update(msgspec.Struct, frozen=True, tag="update"):
    """A request to change a member's addresses. An empty ``http`` keeps the stored URL."""

    node: str
    raft: str
    http: str
    actor: str = ""


Change = Add | Admit | Remove | Update


class Configuration(msgspec.Struct, frozen=True):
    """The members by id, the most recently removed members, and the cluster's feature level.

    ``index`` is that of its log entry, or 0 for the initial configuration.
    """

    members: dict[str, Member]
    former: tuple[FormerMember, ...] = ()
    index: int = 0
    level: int = feature_levels.BASE

    def voters(self) -> frozenset[str]:
        """Return the ids of the members whose votes and acknowledgments count."""
        return frozenset(node for node, member in self.members.items() if member.role == "voter")

    def former_with_data(self) -> list[FormerMember]:
        """Return the former members that must learn of their removal. The others' addresses may be mistyped."""
        return [former for former in self.former if former.incarnation != _NEVER_CONNECTED]

    def member_role(self, node: str, incarnation: str) -> MemberRole:
        """Return the role of the node with this id and incarnation."""
        member = self.members.get(node)
        if member is not None and member.incarnation == incarnation:
            return member.role
        was_removed = any((former.node, former.incarnation) == (node, incarnation) for former in self.former)
        return "removed" if was_removed else "unknown"

    def add_learner(self, change: Add, incarnation: str) -> Configuration:
        """Return the configuration with a new learner, or this one if the same node is already a member.

        Raises:
            Conflict: the id is taken, or there are already ``PEERS_MAX`` members.
        """
        member = self.members.get(change.node)
        if member is not None:
            if (member.raft, member.http) == (change.raft, change.http) and incarnation in ("", member.incarnation):
                return self
            lost_data = bool(incarnation) and incarnation != member.incarnation != ""
            if lost_data:
                raise Conflict(f"{change.node} has lost its data directory: remove it, then add it")
            raise Conflict(
                f"{change.node} is already a member, at {member.raft}: to change its address, use `discovery members "
                f"update`; to replace it, remove it, then add it"
            )
        if len(self.members) >= limits.PEERS_MAX:
            raise Conflict(f"the cluster has {len(self.members)} members, and at most {limits.PEERS_MAX} are allowed")
        return self._with_member(change.node, Member(change.raft, incarnation, change.http, "learner"))

    def update_member(self, change: Update) -> Configuration:
        """Return the configuration with a member's new addresses, or this one if it has them. Raises NotFound."""
        member = self.members.get(change.node)
        if member is None:
            raise NotFound(f"{change.node} is not a member; `discovery members` lists the members")
        updated_member = msgspec.structs.replace(member, raft=change.raft, http=change.http or member.http)
        return self if updated_member == member else self._with_member(change.node, updated_member)

    def bind_incarnation(self, node: str, incarnation: str) -> Configuration:
        """Return the configuration with the incarnation of a learner that has now connected."""
        return self._with_member(node, msgspec.structs.replace(self.members[node], incarnation=incarnation))

    def promote(self, node: str) -> Configuration:
        """Return the configuration with a learner promoted to voter."""
        return self._with_member(node, msgspec.structs.replace(self.members[node], role="voter"))

    def remove_member(self, node: str, *, was_lost: bool = False) -> Configuration:
        """Return the configuration without a member.

        Raises:
            NotFound: there is no such member.
            Conflict: it is the last voter.
        """
        member = self.members.get(node)
        if member is None:
            raise NotFound(f"{node} is not a member")
        if self.voters() == {node}:
            raise Conflict(f"cannot remove {node}: it is the only voter")
        record = FormerMember(node, member.incarnation or _NEVER_CONNECTED, member.raft, was_lost)
        former = trim_former((*self.former, record))
        members = {peer: self.members[peer] for peer in self.members if peer != node}
        return Configuration(members, former, level=self.level)

    def raise_level(self, level: int) -> Configuration:
        """Return the configuration with the same members at a higher feature level."""
        return Configuration(self.members, self.former, level=level)

    def _with_member(self, node: str, member: Member) -> Configuration:
        members = dict(sorted({**self.members, node: member}.items()))
        former = tuple(old for old in self.former if (old.node, old.incarnation) != (node, member.incarnation))
        return Configuration(members, former, level=self.level)


def trim_former(former: Iterable[FormerMember]) -> tuple[FormerMember, ...]:
    """Drop the oldest records beyond the limit. The last one of each id stays longest: it says who removed that id."""
    kept = list(former)
    while len(kept) > FORMER_MAX:
        ids = [old.node for old in kept]
        repeated = (position for position, node in enumerate(ids) if ids.count(node) > 1)
        del kept[next(repeated, 0)]
    return tuple(kept)


def initial_configuration(members: Mapping[str, Member], level: int = feature_levels.LEVEL) -> Configuration:
    """Return the configuration of a newly bootstrapped cluster."""
    return Configuration(dict(sorted(members.items())), level=level)


def is_single_change(before: Configuration, after: Configuration) -> bool:
    """Return whether the voters, compared by id and incarnation, differ by at most one."""

    def votes(configuration: Configuration) -> set[tuple[str, str]]:
        members = configuration.members
        return {(node, members[node].incarnation) for node in configuration.voters()}

    return len(votes(before) ^ votes(after)) <= 1


def describe_change(before: Configuration, after: Configuration) -> Note | None:
    """Return the audit record for a change of a member's presence, addresses or role."""
    for node in sorted(before.members.keys() | after.members.keys()):
        old, new = before.members.get(node), after.members.get(node)
        if old is None or new is None:
            member = old or after.members[node]
            return Note("member", "added" if old is None else "removed", node, f"{member.role} at {member.raft}")
        if old.incarnation not in ("", new.incarnation):
            return Note("member", "added", node, f"{new.role} at {new.raft}, replacing its lost data directory")
        if old.role != new.role:
            return Note("member", "promoted", node, f"{old.role} -> {new.role}")
        fields = (("raft", old.raft, new.raft), ("http", old.http or "none", new.http or "none"))
        if changes := [f"{name} {previous} -> {current}" for name, previous, current in fields if previous != current]:
            return Note("member", "updated", node, "; ".join(changes))
    return None


class _Embedded(msgspec.Struct):
    """The field of a membership entry that is not part of the configuration."""

    entry: bytes = b""


_encoder: Final = msgspec.msgpack.Encoder()
_embedded_decoder: Final = msgspec.msgpack.Decoder(_Embedded)
_decoder: Final = msgspec.msgpack.Decoder(Configuration)


def encode_entry(configuration: Configuration, embedded: bytes = b"") -> bytes:
    """Return the log entry for a configuration. Its index is given by its position in the log.

    Args:
        embedded: a regular entry, whose commands are applied if and only if the configuration is committed.
    """
    fields = msgspec.structs.asdict(configuration)
    return MEMBERSHIP + _encoder.encode(fields | {"entry": embedded} if embedded else fields)


def embedded_entry(command: bytes) -> bytes:
    """Return the regular entry inside a membership entry, or empty bytes."""
    try:
        return _embedded_decoder.decode(memoryview(command)[1:]).entry
    except msgspec.MsgspecError, UnicodeDecodeError:
        return b""


def decode_entry(command: bytes, index: int) -> Configuration | None:
    """Return the configuration in the log entry at ``index``, or ``None`` for another kind of entry.

    Raises:
        CorruptData: the configuration cannot be decoded. Continuing would count the wrong majorities.
    """
    if not command.startswith(MEMBERSHIP):
        return None
    try:
        return msgspec.structs.replace(_decoder.decode(memoryview(command)[1:]), index=index)
    except (msgspec.MsgspecError, UnicodeDecodeError) as error:
        raise CorruptData(f"cannot decode the configuration in log entry {index}: {error}") from error


def prepend_configuration(configuration: Configuration, state: Iterator[bytes]) -> Iterator[bytes]:
    """Yield the chunks of a snapshot: the configuration, unless it is the initial one, and then the state."""
    if configuration.index:
        yield _SNAPSHOT_MARKER + _encoder.encode(configuration)
    yield from state


def split_snapshot(chunks: Iterator[bytes]) -> tuple[Configuration | None, Iterator[bytes]]:
    """Return a snapshot's configuration (``None`` for the initial one) and its state chunks.

    Raises:
        CorruptData: the configuration cannot be decoded.
    """
    first = next(chunks, None)
    if first is None:
        return None, iter(())
    if not first.startswith(_SNAPSHOT_MARKER):
        return None, itertools.chain((first,), chunks)
    try:
        return _decoder.decode(memoryview(first)[len(_SNAPSHOT_MARKER) :]), chunks
    except (msgspec.MsgspecError, UnicodeDecodeError) as error:
        raise CorruptData(f"cannot decode the configuration in a snapshot: {error}") from error


def decode_change(payload: bytes) -> Change:
    """Decode a membership change that a member sent to the leader.

    Raises:
        InvalidInput: the payload is not a valid change.
    """
    try:
        change: Change = _change_decoder.decode(payload)
        return change
    except (msgspec.MsgspecError, UnicodeDecodeError) as error:
        raise InvalidInput(f"cannot decode membership change: {error}") from error


_change_decoder: Final[msgspec.msgpack.Decoder[Any]] = msgspec.msgpack.Decoder(Change)


class ConfigurationHistory:
    """The configurations in this node's snapshot and log. The newest is the active one (hazards 15 and 22).

    An entry takes effect when it is appended, not when it is applied, and stays in effect unless it is truncated.
    """

    def __init__(self, seed: Configuration, known_level: int = feature_levels.LEVEL) -> None:
        """Start with ``seed``, which applies until the snapshot or log has a configuration.

        ``known_level`` is the highest feature level that this node supports.

        Raises:
            UnsupportedFeatureLevel: a configuration, here or in a later call, has a higher level. Continuing would
                apply entries that this version does not understand.
        """
        self.known_level = known_level
        self._seed = msgspec.structs.replace(seed, index=0)
        self._history = [self._seed]
        self._check_level(seed)

    @property
    def active(self) -> Configuration:
        """The configuration in effect."""
        return self._history[-1]

    def at(self, index: int) -> Configuration:
        """Return the configuration that is in effect at log index ``index``."""
        history = self._history
        position = len(history) - 1
        while position and history[position].index > index:
            position -= 1
        return history[position]

    def rebuild(self, base: Configuration | None, log: Any, after: int) -> None:
        """Rebuild from a snapshot that ends at ``after`` with configuration ``base``, if any, and the log after it."""
        self._history = [base or self._seed]
        self._check_level(self._history[0])
        for command, index, _ in log[:]:
            if index > after:
                self.on_append(command, index)

    def on_append(self, command: bytes, index: int) -> bool:
        """Record an appended entry, and return whether it changed the configuration."""
        configuration = decode_entry(command, index)
        if configuration is None:
            return False
        self._check_level(configuration)
        self._history.append(configuration)
        return True

    def _check_level(self, configuration: Configuration) -> None:
        feature_levels.check(configuration.level, self.known_level, "the data directory belongs to a cluster")

    def truncate(self, index: int) -> bool:
        """Drop the configurations from ``index`` on, and return whether the active one changed."""
        earlier = [configuration for configuration in self._history if configuration.index < index]
        remaining = earlier or self._history[:1]
        changed = len(remaining) != len(self._history)
        self._history = remaining
        return changed

    def compact(self, index: int) -> None:
        """Drop the configurations that a durable snapshot at ``index`` has superseded."""
        base = self.at(index)
        self._history = [base, *(configuration for configuration in self._history if configuration.index > index)]
