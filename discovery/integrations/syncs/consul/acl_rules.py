"""Translate Consul ACL policies to token rules. No I/O.

In Consul, the most specific rule decides, and it can deny. Here, any rule that covers a request allows it. A prefix
that contains a more restrictive rule is therefore lowered to that rule's level: the result may cover fewer services and
keys than the original. Nodes, sessions, events and queries have no rules of their own here.
"""

import json
from collections.abc import Collection, Iterable, Iterator, Mapping
from typing import Final, NamedTuple

from discovery.base.access import acl
from discovery.base.reserved_keys import catalog_names
from discovery.host.agent.files import hcl

_DENY, _READ, _WRITE = range(3)
_LEVELS: Final = {"deny": _DENY, "read": _READ, "list": _READ, "write": _WRITE}
_PERMISSIONS: Final = {_READ: "read", _WRITE: "register"}
_ALL_SERVICES: Final = f"register:{catalog_names.NAMESPACE}/*"
_ALL_KEYS: Final = f"register:key:{catalog_names.KV}*"
_NEEDS: Final = {"session": _ALL_KEYS, "event": _ALL_SERVICES, "query": _ALL_SERVICES, "operator": "operate"}
"""The rule that writing each of these resources needs here. It allows more, so it is never added automatically."""


class Grant(NamedTuple):
    """One rule of a Consul policy, such as ``key_prefix "app/" { policy = "read" }``."""

    resource: str
    name: str
    is_prefix: bool
    level: int


class Translation(NamedTuple):
    """Token rules, and a sentence for each permission that they lack or add."""

    rules: tuple[str, ...]
    notes: tuple[str, ...]


def parse(policy: str) -> list[Grant]:
    """Return the rules of a policy in HCL or JSON. Raises ValueError."""
    if not policy.lstrip().startswith("{"):
        policy = hcl.to_json(policy)
    grants = []
    for kind, value in _members(json.loads(policy, object_pairs_hook=tuple)):
        resource, is_prefix = kind.lower().removesuffix("_prefix"), kind.lower().endswith("_prefix")
        if resource in ("namespace", "partition"):  # their nested rules can deny
            raise ValueError(f"{resource} rules of Consul Enterprise are not supported")
        if isinstance(value, str):
            grants += [Grant(resource, "", True, _level(value))] if value else []
            continue
        for name, block in _members(value):
            levels = [_level(level) for field, level in _members(block) if field.lower() == "policy"]
            grants += [Grant(resource, name, is_prefix, level) for level in levels]
    return grants


def _members(value: object) -> Iterator[tuple[str, object]]:
    """Yield the members of an object, which is a tuple of pairs, or of a list of objects."""
    if isinstance(value, tuple):
        yield from value
    elif isinstance(value, list):
        for item in value:
            yield from _members(item)
    else:
        raise ValueError(f"expected a block, not {value!r:.40}")


def _level(text: object) -> int:
    if not isinstance(text, str) or text.lower() not in _LEVELS:
        raise ValueError(f"unknown policy {text!r:.40}")
    return _LEVELS[text.lower()]


def service_identity(name: str) -> list[Grant]:
    """Return the rules of a service identity: it registers its service and reads all."""
    return [Grant("service", name, False, _WRITE), *node_identity()]


def node_identity() -> list[Grant]:
    """Return the rules of a node identity that apply here: it reads all services."""
    return [Grant("service", "", True, _READ)]


def translate(grants: Iterable[Grant]) -> Translation:
    """Return the rules for the merged policies of one token."""
    levels = _merge(grants)
    if levels.get(("acl", "", True)) == _WRITE:  # it can create any other token
        return Translation(("operate",), ())
    rules, notes = [], []
    for (resource, name, is_prefix), level in sorted(levels.items()):
        if resource not in ("service", "key") or level == _DENY:
            continue
        label = f"{resource}{'_prefix' if is_prefix else ''} {json.dumps(name)}"
        allowed = min([level, *_levels_within(levels, resource, name, is_prefix)])
        scope = _scope(resource, name, is_prefix)
        if not scope:
            notes.append(f"{label} is left out, because no rule matches exactly those names")
            continue
        if allowed < level:
            result = "is left out" if allowed == _DENY else "only reads"
            notes.append(f"{label} {result}, because a rule cannot have exceptions")
        if allowed != _DENY:
            rules.append(f"{_PERMISSIONS[allowed]}:{scope}")
    written = {resource for (resource, _, _), level in levels.items() if level == _WRITE}
    notes += [
        f"{resource} write is left out, because it needs the wider rule {rule}"
        for resource, rule in _NEEDS.items()
        if resource in written and rule not in rules
    ]
    return Translation(tuple(dict.fromkeys(rules)), (*notes, *_additions(levels, rules)))


def _additions(levels: Mapping[tuple[str, str, bool], int], rules: Collection[str]) -> Iterator[str]:
    """Yield a sentence for each rule that also writes resources which the policies do not allow without exception."""
    for rule, resources in (_ALL_SERVICES, ("node", "event", "query")), (_ALL_KEYS, ("session",)):
        added = [
            resource
            for resource in resources
            if (resource, "", True) not in levels or min(_levels_within(levels, resource, "", True)) < _WRITE
        ]
        if added and rule in rules:
            yield f"{rule} also allows what Consul did not: write on every {', '.join(added)}"


def _merge(grants: Iterable[Grant]) -> dict[tuple[str, str, bool], int]:
    """Combine the rules for the same name as Consul does: deny wins, and then write."""
    levels: dict[tuple[str, str, bool], int] = {}
    for resource, name, is_prefix, level in grants:
        other = levels.get((resource, name, is_prefix), level)
        levels[resource, name, is_prefix] = _DENY if _DENY in (level, other) else max(level, other)
    return levels


def _levels_within(
    levels: Mapping[tuple[str, str, bool], int], resource: str, name: str, is_prefix: bool
) -> Iterator[int]:
    """Yield the levels of the rules that apply to some of the same names here, including the rule's own."""
    for (other_resource, other, other_is_prefix), level in levels.items():
        if other_resource != resource:
            continue
        spellings = {other} if resource == "key" else {other.lower(), *([catalog_names.label(other)] if other else [])}
        if is_prefix:
            if any(spelling.startswith(name) for spelling in spellings):
                yield level
        elif not other_is_prefix and (name if resource == "key" else catalog_names.label(name)) in spellings:
            yield level


def _scope(resource: str, name: str, is_prefix: bool) -> str:
    """Return the scope of the rule for a name or prefix, or an empty string if there is none."""
    if resource == "key":
        scope = f"key:{catalog_names.kv_prefixes(name)[0]}*" if is_prefix else f"key:{catalog_names.kv_key(name)}"
        return scope if is_prefix or not name.endswith("*") else ""
    if not is_prefix:
        return f"{catalog_names.NAMESPACE}/{catalog_names.label(name)}" if name else ""
    scope = f"{catalog_names.NAMESPACE}/{name}*"
    return scope if "_" not in name and acl.parse_rule(f"read:{scope}") else ""
