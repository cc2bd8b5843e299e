"""Word the warnings of ``discovery status`` about tokens and old secrets that are about to expire. No I/O."""

from __future__ import annotations

from collections.abc import Iterator, Mapping, Sequence
from datetime import datetime
from typing import Any, Final, Literal

URGENT_S: Final = 24 * 3600.0
OVERLAP_URGENT_S: Final = 15 * 60.0
TOKENS_SHOWN_MAX: Final = 10

Warning = tuple[Literal["problem", "advice"], str, str]
"""The kind, the condition and the remedy of a finding about the cluster."""


def warnings(lists: Sequence[Sequence[Mapping[str, Any]]], expiring: int, now: float) -> Iterator[Warning]:
    """Yield the warnings about tokens.

    Args:
        lists: the tokens as each node lists them, because a node knows only its own clients. Only operators get them.
        expiring: the number of expiring tokens in the metrics.
    """
    tokens = lists[0] if lists else ()
    due = sorted((token for token in tokens if token.get("state") == "expiring"), key=lambda token: token["expires"])
    for token in due[:TOKENS_SHOWN_MAX]:
        name, left_s = token["name"], _left_s(token["expires"], now)
        remedy = f"run `discovery tokens rotate {name}`, or `discovery tokens extend {name} --ttl TIME`"
        yield _kind(left_s, URGENT_S), f"has a token, {name}, that expires in {_duration(left_s)}", remedy
    if (unnamed := len(due[TOKENS_SHOWN_MAX:]) if lists else expiring) > 0:
        count = f"{unnamed}{' more' if lists else ''}"
        what = f"has {count} token that expires soon" if unnamed == 1 else f"has {count} tokens that expire soon"
        yield "advice", what, "run `discovery tokens list` as an operator, then `discovery tokens rotate` or `extend`"
    yield from _old_secrets(lists, now)


def _old_secrets(lists: Sequence[Sequence[Mapping[str, Any]]], now: float) -> Iterator[Warning]:
    secrets = [(token["name"], old) for tokens in lists for token in tokens for old in token.get("old_secrets", ())]
    unfinished = {name for name, old in secrets if old["expires"] is None}
    for name in sorted(unfinished)[:TOKENS_SHOWN_MAX]:
        what = f"has a token, {name}, whose rotation was not finished, so its old secret does not expire"
        yield "advice", what, f"run `discovery tokens rotate {name}` again"
    used = sorted((old["expires"], name) for name, old in secrets if old["last_used"] and name not in unfinished)
    first_ends = {name: expires for expires, name in reversed(used)}
    for name in sorted(first_ends, key=first_ends.__getitem__)[:TOKENS_SHOWN_MAX]:
        left_s = _left_s(first_ends[name], now)
        what = f"has clients that still use an old secret of the token {name}, which expires in {_duration(left_s)}"
        remedy = f"give them the new one, or allow more time with `discovery tokens extend {name} --overlap TIME`"
        yield _kind(left_s, OVERLAP_URGENT_S), what, remedy


def _kind(left_s: float, urgent_s: float) -> Literal["problem", "advice"]:
    return "problem" if left_s <= urgent_s else "advice"


def _left_s(timestamp: str, now: float) -> float:
    return datetime.fromisoformat(timestamp).timestamp() - now


def _duration(seconds: float) -> str:
    for unit, length_s in (("days", 86_400), ("hours", 3600), ("minutes", 60)):
        if seconds >= 2 * length_s:
            return f"{round(seconds / length_s)} {unit}"
    return "less than 2 minutes"
