"""Decide who has access after a restore: combine the tokens, removed hosts and issuers of cluster and backup.

``old`` is the state of the running cluster, and ``fresh`` that of the backup, which these functions modify.
"""

from typing import Final

from discovery.base import feature_levels
from discovery.base.access import host_tokens, join_token
from discovery.base.access.token_lifecycle import is_expired, is_expiring_login, login_issuer, supersedes
from discovery.base.model import KeyRecord, Token
from discovery.base.reserved_keys import core_keys
from discovery.cluster.store.apply.context import ApplyContext
from discovery.cluster.store.tables import audit
from discovery.cluster.store.tables.state import Revocation, Tables

_WITHDRAWN: Final = "withdrawn"


def keep(ctx: ApplyContext, fresh: Tables, source: str) -> None:
    """Keep the restoring cluster's tokens. On a name clash the backup's token wins, since many clients may hold it."""
    old, level = ctx.tables, ctx.level
    if level >= feature_levels.LOGOUTS:
        fresh.tokens = {name: token for name, token in fresh.tokens.items() if not _may_have_logged_out(token, old)}
    if level >= feature_levels.UNDO:
        _spare_tokens(ctx, fresh, source)
    _keep_removals(old, fresh)
    live = _keep_revocations(old, fresh) if level >= feature_levels.REVOCATIONS else old.tokens
    kept = {name: token for name, token in live.items() if _is_kept(token, fresh.tokens.get(name, token), old.time_ms)}
    fresh.tokens = {**live, **fresh.tokens, **kept}


def keep_all(old: Tables, fresh: Tables, level: int) -> None:
    """Keep the cluster's tokens below feature level 12. On a name clash, the backup's token wins only from level 6."""
    if level >= feature_levels.EXACT:
        fresh.tokens = {**old.tokens, **fresh.tokens}
    else:
        fresh.tokens.update(old.tokens)


def _spare_tokens(ctx: ApplyContext, fresh: Tables, source: str) -> None:
    """Ignore the backup's revocations of the tokens that an undo needs.

    Those are the operator's, and the hosts' if the backup is of a copy of this cluster, which had other hosts.
    """
    old = ctx.tables
    is_foreign = bool(source) and source not in old.known_lineage().own_histories(old.history)
    spared = {
        (name, token.created_ms)
        for name, token in old.tokens.items()
        if name == ctx.client or (is_foreign and host_tokens.is_host_token(name, token.rules))
    }
    _set_revocations(fresh, [each for each in fresh.revocations if each not in spared])


def _set_revocations(tables: Tables, revocations: list[Revocation]) -> None:
    tables.revocations.clear()
    tables.revocations.extend(revocations)


def record_withdrawals(ctx: ApplyContext, old: Tables) -> None:
    """After a restore, audit the cluster's tokens that the backup has seen revoked. An undo brings them back."""
    learned = set(ctx.tables.revocations).difference(old.revocations)
    for name in sorted(name for name, token in old.tokens.items() if (name, token.created_ms) in learned):
        ctx.audit("token", _WITHDRAWN, name, "the backup has seen it revoked")


def undo(ctx: ApplyContext, fresh: Tables, source: str) -> None:
    """Return to the tokens from before a restore, but keep those created, rotated and revoked since."""
    old = ctx.tables
    restored_ms = old.known_lineage().replacement_ms(source)
    last_actions = {record.name: record.action for record in sorted(old.audit.records(["token"]), key=audit.by_id)}
    withdrawn = {name for name, action in last_actions.items() if action == _WITHDRAWN}
    returning = {(name, token.created_ms) for name, token in fresh.tokens.items() if name in withdrawn}
    ignored = returning.union(fresh.revocations)
    fresh.revocations.extend(each for each in old.revocations if each not in ignored)

    ended = set(old.revocations) - returning
    fresh.tokens = {
        name: token
        for name, token in fresh.tokens.items()
        if (name, token.created_ms) not in ended and not _may_have_logged_out(token, old)
    }
    _keep_removals(old, fresh, old.base)
    for name, token in old.tokens.items():
        has_same_secret = name in fresh.tokens and fresh.tokens[name].digest == token.digest
        if has_same_secret or max(token.created_ms, token.renewed_ms) >= restored_ms:
            fresh.tokens[name] = token


def _may_have_logged_out(saved: Token, old: Tables) -> bool:
    """Return whether the cluster may have dropped a token of the backup without keeping a revocation."""
    knows_issuer = core_keys.ISSUERS + login_issuer(saved.name) in old.keys.records
    return is_expiring_login(saved) and knows_issuer and saved.name not in old.tokens


def _is_kept(token: Token, saved: Token, time_ms: int) -> bool:
    """Return whether a token wins over the backup's: it was renewed since, or operators or a host need it."""
    is_valid = not token.expires_ms or token.expires_ms > time_ms
    is_needed = "operate" in token.rules or host_tokens.is_host_token(token.name, token.rules)
    return supersedes(token, saved) or (is_valid and is_needed)


def _keep_revocations(old: Tables, fresh: Tables) -> dict[str, Token]:
    """Drop the backup's tokens that have ended, and return the cluster's tokens that the backup has not seen revoked.

    A join token of the backup is never added: it can obtain the CA key, and its revocation may be unknown here.
    """
    ended = {*old.revocations, *_audited_revocations(old)}
    fresh.tokens = {
        name: token
        for name, token in fresh.tokens.items()
        if (name, token.created_ms) not in ended
        and not join_token.is_join_token(token.rules)
        and not (name in old.tokens and is_expired(token, old.time_ms))
    }
    saved = set(fresh.revocations)
    learned = saved.difference(old.revocations)
    fresh.revocations.extend(each for each in old.revocations if each not in saved)
    return {name: token for name, token in old.tokens.items() if (name, token.created_ms) not in learned}


def _audited_revocations(tables: Tables) -> set[Revocation]:
    """Return the revocations in the audit trail, which also has those from before feature level 13."""
    created: dict[str, int] = {}
    revoked = set()
    for record in sorted(tables.audit.records(["token"]), key=audit.by_id):
        if record.action == "created":
            created[record.name] = record.time_ms
        elif record.action == "revoked" and record.name in created:
            revoked.add((record.name, created[record.name]))
    return revoked


def _keep_removals(old: Tables, fresh: Tables, after: int = -1) -> None:
    """Keep the tombstones of the hosts that were removed after the backup was taken, and drop their tokens."""
    for key in _changed_keys(old, host_tokens.TOMBSTONES, after):
        removed_at, known = old.keys.records[key].value, fresh.keys.records.get(key)
        if known is None or (known.value < removed_at and not known.lease):
            fresh.keys.put(key, KeyRecord(removed_at, 0, fresh.revision, fresh.revision, 1))
            token = fresh.tokens.get(key.removeprefix(host_tokens.TOMBSTONES))
            if token is not None and host_tokens.is_host_token(token.name, token.rules):
                del fresh.tokens[token.name]


def keep_issuers(old: Tables, fresh: Tables, after: int) -> None:
    """Keep the cluster's issuers, as it keeps their tokens. The backup may have keys or rules that were withdrawn."""
    for key in _changed_keys(old, core_keys.ISSUERS, after):
        if (known := fresh.keys.records.get(key)) is None or not known.lease:
            fresh.keys.put(key, KeyRecord(old.keys.records[key].value, 0, fresh.revision, fresh.revision, 1))


def _changed_keys(tables: Tables, prefix: str, after: int) -> list[str]:
    """Return the keys with a prefix that have changed after a revision."""
    return [key for key in tables.keys.with_prefix(prefix) if tables.keys.records[key].mod_revision > after]
