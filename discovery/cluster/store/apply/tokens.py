"""Token commands. They do not advance the revision, so watchers never see them.

Failure texts are replicated state and must not change; :mod:`discovery.cluster.store.failure_text` rewords them for
users.
"""

import msgspec

from discovery.base import feature_levels, limits
from discovery.base.access.token_lifecycle import is_expired, is_expiring_login
from discovery.base.command import DropToken, Failure, PutToken, ReplaceToken, Result
from discovery.base.model import Token
from discovery.base.validation import token_rules
from discovery.cluster.store.apply.context import ApplyContext, invalid, limit_reached


def put(ctx: ApplyContext, command: PutToken) -> Result:
    """Add a token. Expired tokens are removed at the same time, which frees their names."""
    token = command.token if ctx.level >= feature_levels.CONVERGENCE else command.token.basic()
    if errors := token_rules.token(token, ctx.level):
        return invalid(errors)
    tokens = ctx.tables.tokens
    valid = {name: other for name, other in tokens.items() if not is_expired(other, ctx.wall_ms)}
    if token.name in valid:
        text = f"there is a token {token.name} already: revoke it first, or take another name"
        return Failure("conflict", text, "name", "must be new")
    if len(valid) >= limits.TOKENS_MAX:
        return limit_reached("tokens", limits.TOKENS_MAX)

    # One leader with a wrong clock must not remove tokens that are still valid.
    earliest_now_ms = min(ctx.time_ms, ctx.wall_ms)
    kept = {name: other for name, other in tokens.items() if not is_expired(other, earliest_now_ms)}
    if len(kept) >= limits.TOKENS_MAX:
        kept = valid
    creator = ctx.client if ctx.level >= feature_levels.CONVERGENCE else ""
    token = msgspec.structs.replace(token, created_ms=ctx.wall_ms, creator=creator)
    ctx.tables.tokens = {**kept, token.name: token}

    if ctx.level >= feature_levels.REVOCATIONS:  # a backup from before a rotation can have a later expiry
        removed = (old for name, old in tokens.items() if old.serial and ctx.tables.tokens.get(name) is not old)
        ctx.tables.revocations.extend(sorted((old.name, old.created_ms) for old in removed))
    return ctx.written(created=True)


def replace(ctx: ApplyContext, command: ReplaceToken) -> Result:
    """Replace a token, unless it has changed since the proposer read it."""
    old = command.old
    new = command.new
    if errors := token_rules.token(new, ctx.level):
        return invalid(errors)
    if new.name != old.name or ctx.tables.tokens.get(old.name) != old:
        return Failure("precondition_failed", "the token changed after it was read: read it again and retry")
    ctx.tables.tokens = {**ctx.tables.tokens, new.name: new}
    return ctx.written()


def drop(ctx: ApplyContext, command: DropToken) -> Result:
    """Revoke a token. The table is replaced instead of modified, so that the stream to edges can detect the change."""
    tokens = ctx.tables.tokens
    dropped = tokens.get(command.name)
    if dropped is None:
        return ctx.written(deleted=0)
    ctx.tables.tokens = {name: token for name, token in tokens.items() if name != command.name}
    if _leaves_revocation(ctx, dropped):
        ctx.tables.revocations.append((command.name, dropped.created_ms))
    return ctx.written(deleted=1)


def _leaves_revocation(ctx: ApplyContext, token: Token) -> bool:
    """Return whether to remember a dropped token. Logouts are so frequent that they would displace all others."""
    is_logout = is_expiring_login(token) and ctx.client == token.creator
    if is_logout and ctx.level >= feature_levels.LOGOUTS:
        return False
    return ctx.level >= feature_levels.REVOCATIONS
