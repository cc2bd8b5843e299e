"""Token commands. They do not advance the revision, so watchers never see them.

Failure texts are replicated state and must not change; :mod:`discovery.core.failure_text` rewords them for users.
"""

from __future__ import annotations

import msgspec

from discovery import limits
from discovery.command import DropToken, Failure, PutToken, Result
from discovery.core import validation
from discovery.store.apply.context import ApplyContext, invalid, limit_reached


def put(ctx: ApplyContext, command: PutToken) -> Result:
    """Add a token. Expired tokens are removed at the same time, which frees their names."""
    token = command.token
    if errors := validation.token(token, ctx.level):
        return invalid(errors)
    tokens = ctx.tables.tokens
    valid = {name: other for name, other in tokens.items() if not other.expires_ms or other.expires_ms > ctx.time_ms}
    if token.name in valid:
        text = f"there is a token {token.name} already: revoke it first, or take another name"
        return Failure("conflict", text, "name", "must be new")
    if len(valid) >= limits.TOKENS_MAX:
        return limit_reached("tokens", limits.TOKENS_MAX)
    ctx.tables.tokens = {**valid, token.name: msgspec.structs.replace(token, created_ms=ctx.time_ms)}
    return ctx.written(created=True)


def drop(ctx: ApplyContext, command: DropToken) -> Result:
    """Revoke a token. The table is replaced instead of modified, so that the stream to edges can detect the change."""
    tokens = ctx.tables.tokens
    if command.name in tokens:
        ctx.tables.tokens = {name: token for name, token in tokens.items() if name != command.name}
    return ctx.written(deleted=int(command.name in tokens))
