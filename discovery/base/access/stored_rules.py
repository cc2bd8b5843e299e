"""Translate between the rules that users write and those that tokens and issuers store. No I/O.

A stored ``read`` covers every key, as in the releases that wrote it, so users see it together with ``read:key:*``.
That migrates the tokens and issuers of every release and of every backup, without a write that could be missed.

Today's ``read`` is stored as two rules that all releases accept: ``read:*`` and :data:`_REST`. An older node or edge
takes them for all services, so it gives such a token no key and no feed, also during an upgrade or after a downgrade.

An edge's token keeps the plain ``read``, with which it can follow an older node. The setting ``edge_keys`` decides
whether it reads keys.

The rule of an issuer can end in a condition. The rules with the same condition are translated together.
"""

from collections.abc import Iterable, Sequence
from typing import Final

READ: Final = "read"
ALL_KEYS: Final = "read:key:*"
AGENT_RULE: Final = "register:system/agents"
"""The rule that makes a token an edge's."""
_ALL_SERVICES: Final = "read:*"
_REST: Final = "read:system/cluster"  # stands for what belongs to no service, such as the hosts' conditions
_DECIDE_ABOUT_KEYS: Final = (ALL_KEYS, "register", "operate", AGENT_RULE)


def to_store(rules: Sequence[str], previous: Sequence[str] = ()) -> tuple[str, ...]:
    """Return the stored form of a user's rules. If they only repeat the ``previous`` stored ones, those stay."""
    if added_by_upgrade(previous) and set(rules) == set(as_written(previous)):
        return tuple(previous)
    stored: list[str] = []
    for rule in rules:
        permission, condition = _split(rule)
        if permission == READ and AGENT_RULE + condition not in rules:
            stored += [_ALL_SERVICES + condition, _REST + condition]
        else:
            stored.append(rule)
    return tuple(stored)


def to_show(stored: Sequence[str]) -> tuple[str, ...]:
    """Return stored rules as a user would write them today."""
    return (*as_written(stored), *added_by_upgrade(stored))


def as_written(stored: Iterable[str]) -> tuple[str, ...]:
    """Return stored rules as their author wrote them."""
    written: list[str] = []
    for rule in stored:
        permission, condition = _split(rule)
        if permission == _REST and written[-1:] == [_ALL_SERVICES + condition]:
            written[-1] = READ + condition
        elif permission == _REST and _ALL_SERVICES + condition in written:  # a login has dropped the repeated rule
            written.append(READ + condition)
        else:
            written.append(rule)
    return tuple(written)


def added_by_upgrade(stored: Sequence[str]) -> list[str]:
    """Return the rules for keys that nobody chose, and that are there only because ``read`` used to cover keys."""
    conditions = [condition for permission, condition in map(_split, stored) if permission == READ]
    return [
        ALL_KEYS + condition
        for condition in dict.fromkeys(conditions)
        if not any(permission + condition in stored for permission in _DECIDE_ABOUT_KEYS)
    ]


def _split(rule: str) -> tuple[str, str]:
    """Return a rule's permission, and its condition with the leading `` if ``."""
    permission, separator, condition = rule.partition(" if ")
    return permission, separator + condition
