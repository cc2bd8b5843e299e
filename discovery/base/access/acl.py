"""Access control: permissions, their targets, and the syntax of token rules. No I/O.

There are three permissions, and each includes the ones before it: ``read``, ``register`` (instances, leases, keys) and
``operate`` (service settings, members, backups, tokens). A rule is a permission with an optional scope:

- ``read``: everything but keys. ``register`` and ``operate`` also cover those;
- ``register:default``, ``register:default/web``, ``register:*/web-*``: services, by namespace and name;
- ``register:shop@east``, ``register:*@east``, ``read:shop@*/web``: services in mirror namespaces. A rule that names
  no site lets the client read, but not write, the mirrors of its services at all sites;
- ``read:key:config/*``: keys;
- ``operate:alias:db.example``, ``operate:alias:*.example``, ``operate:alias:*``: the aliases that the client may add to
  a service that it operates. Such a rule grants nothing else;
- ``register:containers:shop``, ``register:containers:*``: the containers of an edge's host, by namespace. Such a rule
  counts only in the token that the edge got from its join.

In the names of namespaces, sites, services and keys, ``*`` is allowed only at the end and matches any suffix. In an
alias it is the first label, and matches one or more labels.
"""

import hashlib
from collections.abc import Iterable, Mapping
from typing import Final, Literal

import msgspec

from discovery.base.errors import Forbidden, RegistryError, Unauthorized
from discovery.base.model import Instance, is_name
from discovery.base.naming import sites

Permission = Literal["open", "read", "register", "operate"]

LEVEL: Final[dict[str, int]] = {"open": 0, "read": 1, "register": 2, "operate": 3}
READ_SERVICES: Final = "read-services"
"""The value of ``http.anonymous`` that grants the rule ``read``. Its value ``read`` also grants all keys."""
HIDES_KEYS: Final = ("none", READ_SERVICES)
"""The values of ``http.anonymous`` with which a key needs a token."""
INHERIT: Final = "inherit"
"""The value of ``http.anonymous`` with which an edge requires a token if its cluster does."""
RULE_SYNTAX: Final = (
    "must be read, register or operate, optionally with a scope: read:NAMESPACE, register:NAMESPACE/SERVICE, "
    "register:NAMESPACE@SITE, read:key:KEY; a name may end in *; for aliases, use operate:alias:NAME or "
    "operate:alias:*.SUFFIX in lower case; for one Consul service with any name, use 'register:default/NAME as consul'"
)
CONTAINERS_PREFIX: Final = "register:containers:"
_READ: Final = LEVEL["read"]
_ALIAS_PREFIX: Final = "alias:"
_KEY_PREFIX: Final = "key:"


class AccessTarget(msgspec.Struct, frozen=True, gc=False):
    """The resources that a request accesses. The default is the cluster as a whole, which says nothing about keys.

    Args:
        service: ``None`` means every service in the namespace.
        prefix: the target is every key that starts with ``key``.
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

    def rule(self, permission: Permission) -> str:
        """Return the narrowest rule that grants a permission on the target."""
        if self.key is not None:
            pattern = f"{self.key}*" if self.prefix else self.key
            return f"{permission}:{_KEY_PREFIX}{pattern}"
        scope = "/".join(filter(None, (self.namespace, self.service)))
        return f"{permission}:{scope}" if scope else permission


EVERYTHING: Final = AccessTarget()
ALL_KEYS: Final = AccessTarget(key="", prefix=True)


class Rule(msgspec.Struct, frozen=True, gc=False):
    """A permission (as its :data:`LEVEL`) and its scope: everything, or some services, keys, aliases or containers."""

    level: int
    namespace: str | None = None
    service: str = "*"
    key: str | None = None
    alias: str | None = None
    site: str = ""
    containers: bool = False

    def covers(self, target: AccessTarget, level: int) -> bool:
        """Return whether the scope includes all of ``target``, for the permission with this level."""
        if self.namespace is not None:
            if target.namespace is None or not self._covers_namespace(target.namespace, level):
                return False
            return self.service == "*" if target.service is None else _matches(self.service, target.service)
        if self.key is not None:
            return target.key is not None and _matches(self.key, target.key, target.prefix)
        return self.alias is None and (target.key is None or self.level > _READ)

    def names(self, namespace: str, service: str) -> bool:
        """Return whether the rule allows registering this service and no other."""
        return self.level >= LEVEL["register"] and (self.namespace, self.service, self.site) == (namespace, service, "")

    def covers_any_in(self, namespace: str, level: int) -> bool:
        """Return whether the scope includes at least one service in the namespace."""
        if self.namespace is None:
            return self.key is None and self.alias is None
        return self._covers_namespace(namespace, level)

    def _covers_namespace(self, namespace: str, level: int) -> bool:
        assert self.namespace is not None
        if sites.SEPARATOR not in namespace:
            return not self.site and _matches(self.namespace, namespace)
        name, site = sites.split(namespace)
        if not _matches(self.namespace, name):
            return False
        if self.site:
            return _matches(self.site, site)
        return level <= LEVEL["read"]


def _matches(pattern: str, name: str, prefix: bool = False) -> bool:
    """Return whether ``pattern`` matches ``name`` or, with ``prefix``, every name that starts with it."""
    if pattern.endswith("*"):
        return name.startswith(pattern[:-1])
    return name == pattern and not prefix


def parse_rule(text: str) -> Rule | None:
    """Parse a rule. Return ``None`` if the text is invalid."""
    permission, colon, scope = text.partition(":")
    level = LEVEL.get(permission, 0)
    if not level or (colon and not scope):
        return None
    if not colon:
        return Rule(level)
    if text.startswith(CONTAINERS_PREFIX):
        namespace = text.removeprefix(CONTAINERS_PREFIX)
        return Rule(level, namespace, containers=True) if namespace and _is_pattern(namespace) else None
    if scope.startswith(_KEY_PREFIX):
        return Rule(level, key=scope.removeprefix(_KEY_PREFIX)) if len(scope) > len(_KEY_PREFIX) else None
    if scope.startswith(_ALIAS_PREFIX):
        alias = scope.removeprefix(_ALIAS_PREFIX)
        is_valid = alias == "*" or all(map(is_name, alias.removeprefix("*.").split(".")))
        return Rule(level, alias=alias) if is_valid and permission == "operate" else None
    namespace, slash, service = scope.partition("/")
    namespace, separator, site = namespace.partition(sites.SEPARATOR)
    is_complete = namespace and (service or not slash) and (site or not separator)
    if not is_complete or not all(map(_is_pattern, (namespace, site, service))):
        return None
    return Rule(level, namespace, service or "*", site=site)


def _is_pattern(text: str) -> bool:
    """Return whether ``text`` is empty or a pattern that could match the names of namespaces and services."""
    label = text.removesuffix("*")
    return len(label) <= 63 and all(
        char.isascii() and (char.isdigit() or char.islower() or char in "-_") for char in label
    )


class Access:
    """The permissions of a client.

    Args:
        rules: a request is allowed if one of these covers it.
        name: the token's name, for logging; empty for an anonymous client.

    Attributes:
        rules: the rules for services and keys. Those for aliases count only in :meth:`allows_alias`.
        read_scope: cache key that is equal for clients with the same read access; empty if they can read everything.
    """

    __slots__ = ("_aliases", "_global_level", "_max_level", "name", "read_scope", "rules")

    def __init__(self, rules: Iterable[Rule], name: str = "") -> None:
        rules = tuple(rules)
        self.rules: Final = tuple(rule for rule in rules if rule.alias is None and not rule.containers)
        self._aliases: Final = tuple(rule.alias for rule in rules if rule.alias is not None)
        self.name: Final = name
        global_levels = (rule.level for rule in self.rules if rule.namespace is None and rule.key is None)
        self._global_level: Final = max(global_levels, default=0)
        self._max_level: Final = max((rule.level for rule in self.rules), default=0)
        scopes = sorted({(rule.namespace or "", rule.site, rule.service, rule.key or "") for rule in self.rules})
        reads_all = self._global_level and any(rule.covers(ALL_KEYS, _READ) for rule in self.rules)
        self.read_scope: Final = "" if reads_all else hashlib.blake2b(repr(scopes).encode(), digest_size=8).hexdigest()

    def allows(self, permission: Permission, target: AccessTarget = EVERYTHING) -> bool:
        """Return whether the client has the permission on all of ``target``."""
        level = LEVEL[permission]
        if self._global_level >= level and (target.key is None or self._global_level > _READ):
            return True
        for rule in self.rules:  # noqa: SIM110 -- hot path: a generator takes twice as long
            if rule.level >= level and rule.covers(target, level):
                return True
        return False

    def remedy(self, permission: Permission, target: AccessTarget) -> str:
        """Return how the holder of a token gets a permission that it lacks."""
        remedy = f"it needs the rule {target.rule(permission)}"
        if permission == "read" and target.key is not None and self._global_level:
            return f"{remedy}, because the rule read covers no keys"
        return remedy

    def allows_alias(self, alias: str) -> bool:
        """Return whether the client may add an alias to a service that it operates."""
        return self._global_level >= LEVEL["operate"] or any(
            alias.endswith(pattern[1:]) if pattern.startswith("*") else alias == pattern for pattern in self._aliases
        )

    def registers_containers(self, namespace: str) -> bool:
        """Return whether the client is an edge that may register its host's containers in the namespace."""
        return False

    def owns(self, instance: Instance) -> bool:
        """Return whether an instance is a container that the client may register as the edge of its host."""
        return False

    def allows_any(self, permission: Permission) -> bool:
        """Return whether the client has the permission on at least one resource."""
        return self._max_level >= LEVEL[permission]

    def allows_any_in(self, permission: Permission, namespace: str) -> bool:
        """Return whether the client has the permission on at least one service in the namespace."""
        level = LEVEL[permission]
        return self._global_level >= level or any(
            rule.level >= level and rule.covers_any_in(namespace, level) for rule in self.rules
        )


FULL: Final = Access([Rule(LEVEL["operate"])])
"""Unrestricted access, used where no authentication is required."""

ANONYMOUS: Final[Mapping[str, Access]] = {
    "none": Access([]),
    READ_SERVICES: Access([Rule(_READ)]),
    "read": Access([Rule(_READ), Rule(_READ, key="*")]),
    "register": Access([Rule(LEVEL["register"])]),
    "operate": Access([Rule(LEVEL["operate"])]),
}
"""What each value of ``http.anonymous`` grants, from the strictest to the widest."""


def anonymous_rank(value: str) -> int:
    """Return a number that is lower for a stricter value of ``http.anonymous``, and 0 for an unknown one."""
    return list(ANONYMOUS).index(value) if value in ANONYMOUS else 0


def permission_error(access: Access, permission: Permission, resource: AccessTarget | str) -> RegistryError:
    """Return the error for a missing permission. It never reveals whether the resource exists."""
    if not access.name:
        return Unauthorized(
            f"a token with permission to {permission} {resource} is required: "
            "send the header Authorization: Bearer TOKEN (CLI: --token-file)"
        )
    remedy = f": {access.remedy(permission, resource)}" if isinstance(resource, AccessTarget) else ""
    return Forbidden(f"this token does not have permission to {permission} {resource}{remedy}")
