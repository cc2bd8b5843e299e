"""Who may do what: rights, what they are over, and rules as text. Pure.

There are three rights, each with those before it: to ``read``, to ``register`` (instances, leases, keys) and to
``operate`` (settings of services, members, backups, tokens). A rule is a right, and where it holds:

- ``read``: everywhere;
- ``register:default``, ``register:default/web``, ``register:*/web-*``: services of a namespace, by their names;
- ``read:key:config/*``: keys.

``*`` stands at the end of a name only, for whatever follows.
"""

from __future__ import annotations

import hashlib
from collections.abc import Iterable
from typing import Final, Literal

import msgspec

Permission = Literal["open", "read", "register", "operate"]

LEVEL: Final[dict[str, int]] = {"open": 0, "read": 1, "register": 2, "operate": 3}
INHERIT: Final = "inherit"
"""The value of ``http.anonymous`` with which an edge requires a token whenever its cluster does."""
RULE_SYNTAX: Final = (
    "must be read, register or operate, alone or with where it holds: read:NAMESPACE, register:NAMESPACE/SERVICE, "
    "read:key:KEY; a name may end in *"
)
_KEY_PREFIX: Final = "key:"


class AccessTarget(msgspec.Struct, frozen=True, gc=False):
    """What a request is about: by default everything.

    Args:
        service: ``None``: every service of the namespace.
        prefix: every key that begins with ``key``.
    """

    namespace: str | None = None
    service: str | None = None
    key: str | None = None
    prefix: bool = False

    def __str__(self) -> str:
        if self.key is not None:
            return f"keys {self.key}*" if self.prefix else f"key {self.key}"
        if self.namespace is None:
            return "everything"
        return f"namespace {self.namespace}" if self.service is None else f"service {self.namespace}/{self.service}"


EVERYTHING: Final = AccessTarget()


class Rule(msgspec.Struct, frozen=True, gc=False):
    """A right (as its :data:`LEVEL`) where it holds: everywhere, or for some services, or for some keys."""

    level: int
    namespace: str | None = None
    service: str = "*"
    key: str | None = None

    def covers(self, what: AccessTarget) -> bool:
        """Whether all of ``what`` is where this holds."""
        if self.namespace is not None:
            if what.namespace is None or not _matches(self.namespace, what.namespace):
                return False
            return self.service == "*" if what.service is None else _matches(self.service, what.service)
        if self.key is not None:
            return what.key is not None and _matches(self.key, what.key, what.prefix)
        return True

    def covers_any_in(self, namespace: str) -> bool:
        """Whether it holds for some service of the namespace."""
        return self.key is None and (self.namespace is None or _matches(self.namespace, namespace))


def _matches(pattern: str, name: str, prefix: bool = False) -> bool:
    """Whether ``pattern`` is of ``name``, or of all that begins with it."""
    return name.startswith(pattern[:-1]) if pattern.endswith("*") else name == pattern and not prefix


def parse_rule(text: str) -> Rule | None:
    """The rule that a text is; ``None``: it is none."""
    right, colon, where = text.partition(":")
    level = LEVEL.get(right, 0)
    if not level or (colon and not where):
        return None
    if not colon:
        return Rule(level)
    if where.startswith(_KEY_PREFIX):
        return Rule(level, key=where.removeprefix(_KEY_PREFIX)) if len(where) > len(_KEY_PREFIX) else None
    namespace, slash, service = where.partition("/")
    if not namespace or (slash and not service) or not all(map(_is_pattern, (namespace, service))):
        return None
    return Rule(level, namespace, service or "*")


def _is_pattern(text: str) -> bool:
    """Whether it could be of names of DNS labels (RFC 1123), or is empty."""
    label = text.removesuffix("*")
    return len(label) <= 63 and all(one.isascii() and (one.isdigit() or one.islower() or one == "-") for one in label)


class Access:
    """What somebody may do.

    Args:
        rules: of which one must cover what is asked for.
        who: his name, for the log; empty: nobody gave one.

    Attributes:
        view: equal for those who may read the same; empty: everything.
    """

    __slots__ = ("_global_level", "_max_level", "name", "rules", "view")

    def __init__(self, rules: Iterable[Rule], name: str = "") -> None:
        self.rules: Final = tuple(rules)
        self.name: Final = name
        everywhere = (one.level for one in self.rules if one.namespace is None and one.key is None)
        self._global_level: Final = max(everywhere, default=0)
        self._max_level: Final = max((one.level for one in self.rules), default=0)
        where = sorted({(one.namespace or "", one.service, one.key or "") for one in self.rules})
        self.view: Final = (
            "" if self._global_level else hashlib.blake2b(repr(where).encode(), digest_size=8).hexdigest()
        )

    def allows(self, right: Permission, what: AccessTarget = EVERYTHING) -> bool:
        """Whether the right holds for all of ``what``."""
        level = LEVEL[right]
        if self._global_level >= level:
            return True
        for one in self.rules:  # noqa: SIM110 -- every request passes here: a generator takes twice as long
            if one.level >= level and one.covers(what):
                return True
        return False

    def allows_any(self, right: Permission) -> bool:
        """Whether the right holds for anything."""
        return self._max_level >= LEVEL[right]

    def allows_any_in(self, right: Permission, namespace: str) -> bool:
        """Whether the right holds for some service of the namespace."""
        level = LEVEL[right]
        return self._global_level >= level or any(
            one.level >= level and one.covers_any_in(namespace) for one in self.rules
        )


FULL: Final = Access([Rule(LEVEL["operate"])])
"""Where nobody is asked who he is."""


def global_access(right: str) -> Access:
    """A right everywhere, or with ``none`` no right at all."""
    return Access([Rule(LEVEL[right])] if right in LEVEL else [])
