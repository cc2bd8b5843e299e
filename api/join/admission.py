"""The rules for admitting a host: which IDs and addresses it may have, and whether it may get a token. No I/O."""

from collections.abc import Sequence
from typing import Final

from discovery.base import limits
from discovery.base.access import token_lifecycle
from discovery.base.access.host_tokens import is_host_token
from discovery.base.config.addresses import is_loopback
from discovery.base.errors import Conflict
from discovery.base.model import Token
from discovery.base.reserved_keys.agents import SILENCE_FOR_JOIN_S, STILL_ALIVE, TAKEN_NAME, Away
from discovery.base.reserved_keys.catalog_records import NodeRecord
from discovery.cluster.raft.protocol.addresses import same_address
from discovery.cluster.raft.protocol.status import MemberStatus

UNREACHABLE_LEARNERS_MAX: Final = 2
RESERVED_TOKENS: Final = 100  # joins leave room for operators to create tokens


def check_name(holder: NodeRecord, *, is_alive: bool, failed_s: float, is_claimed: bool) -> None:
    """Check that a host may have the name of an edge. Raises Conflict.

    Args:
        is_claimed: the host is that edge, or the operator has said that it replaces it.
    """
    id = holder.name
    if is_alive:
        raise Conflict(
            f"an edge with the ID {id} is running at {holder.address}: choose another --id, or, if this host replaces "
            f"it, stop it and join with --replace, or first run `discovery members remove {id}` on a node",
            (TAKEN_NAME, STILL_ALIVE),
        )
    if failed_s < SILENCE_FOR_JOIN_S and not is_claimed:
        raise Conflict(
            f"the edge {id} at {holder.address} may only be rebooting, so it keeps its name for "
            f"{SILENCE_FOR_JOIN_S / 60:g} minutes: choose another --id, or, if this host replaces it, join with "
            f"--replace, or first run `discovery members remove {id}` on a node",
            (TAKEN_NAME,),
        )


def check_name_of_absent(id: str, away: Away, now_ms: float, *, is_claimed: bool) -> None:
    """Check that a host may have the name of an edge that is away. Raises Conflict."""
    holder = NodeRecord(id, next(iter(away.addresses), ""))
    silent_s = (now_ms - away.since_ms) / 1000
    check_name(holder, is_alive=False, failed_s=silent_s, is_claimed=is_claimed or away.is_name_free)


def is_full(tokens: Sequence[Token], now_ms: float) -> bool:
    """Return whether a join has no room for another token."""
    valid = [token for token in tokens if not token_lifecycle.is_expired(token, now_ms)]
    return len(valid) >= limits.TOKENS_MAX - RESERVED_TOKENS


def check_token(name: str, tokens: Sequence[Token], now_ms: float) -> None:
    """Check that an edge's token may be created or replaced. Raises Conflict."""
    valid = {token.name: token for token in tokens if not token.expires_ms or token.expires_ms > now_ms}
    if name in valid and not is_host_token(name, valid[name].rules):
        raise Conflict(f"the token {name} exists and was not created by a join: revoke it, or choose another --id")
    if name not in valid and is_full(tokens, now_ms):
        raise Conflict(f"the cluster has {len(valid)} tokens: revoke those of hosts that are gone, then join again")


def check_node(id: str, raft: str, members: Sequence[MemberStatus], *, may_be_member: bool) -> MemberStatus | None:
    """Check a node's ID and Raft address. Return the member with that ID, which is a learner or the node itself.

    Args:
        may_be_member: the node is running, so it may be the voter that has this ID and address.

    Raises:
        Conflict: the node cannot be admitted.
    """
    if id == "localhost":
        raise Conflict("localhost cannot be a node's ID, because every node's certificate has it: choose another --id")
    own = next((member for member in members if member.id == id), None)
    others = [member for member in members if member is not own]
    if own is not None:
        is_same = same_address(own.raft, raft)
        if not ((is_same or not own.alive) if own.role == "learner" else (is_same and may_be_member)):
            raise Conflict(
                f"{id} is already a member, at {own.raft}: choose another --id, or, if this host replaces it, "
                f"stop it and join with --replace, or first run `discovery members remove {id}` on a node",
                (TAKEN_NAME, STILL_ALIVE),
            )
    for other in others:
        if same_address(other.raft_mismatch or other.raft, raft):
            raise Conflict(
                f"{raft} is the Raft address of {other.id}: choose another, or, if this host replaces it, "
                f"run `discovery members remove {other.id}` on a node and join again"
            )
        if is_loopback(raft) != is_loopback(other.raft_mismatch or other.raft):
            raise Conflict(
                f"{id} at {raft} and {other.id} at {other.raft} could not reach each other: either all members have "
                "loopback addresses, or none has"
            )
    if own is None:
        _check_capacity(others)
    return own


def _check_capacity(members: Sequence[MemberStatus]) -> None:
    if len(members) >= limits.PEERS_MAX:
        raise Conflict(f"the cluster has {len(members)} members, which is the maximum; join with --edge instead")
    unreachable = [member.id for member in members if member.role == "learner" and not member.alive]
    if len(unreachable) >= UNREACHABLE_LEARNERS_MAX:
        raise Conflict(
            f"{', '.join(unreachable)} started to join but cannot be reached: start them, or remove them with "
            "`discovery members remove ID`, then join again"
        )
