"""Commands of tokens: put and drop. No revision moves: nobody who follows the registry hears of them."""

from __future__ import annotations

import msgspec

from discovery import limits
from discovery.command import DropToken, Failure, PutToken, Result
from discovery.core import validation
from discovery.store.apply.context import ApplyContext, invalid, limit_reached


def put(work: ApplyContext, command: PutToken) -> Result:
    """Add a token. Those that have expired are dropped then, and their names are free."""
    token = command.token
    if errors := validation.token(token):
        return invalid(errors)
    known = work.tables.tokens
    living = {name: one for name, one in known.items() if not one.expires_ms or one.expires_ms > work.time_ms}
    if token.name in living:
        text = f"there is a token {token.name} already: revoke it first, or take another name"
        return Failure("conflict", text, "name", "must be new")
    if len(living) >= limits.TOKENS_MAX:
        return limit_reached("tokens", limits.TOKENS_MAX)
    work.tables.tokens = {**living, token.name: msgspec.structs.replace(token, created_ms=work.time_ms)}
    return work.written(created=True)


def drop(work: ApplyContext, command: DropToken) -> Result:
    """Revoke a token (``deleted`` is 1 then). The others stand in a new table, by which edges hear of it."""
    known = work.tables.tokens
    if command.name in known:
        work.tables.tokens = {name: one for name, one in known.items() if name != command.name}
    return work.written(deleted=int(command.name in known))
