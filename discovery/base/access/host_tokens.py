"""The tokens that ``discovery init`` and ``discovery join`` give to hosts. No I/O.

A host's token is found by its name. Removing the host revokes it and leaves a *tombstone*: a key whose value is the
Unix time of the removal in milliseconds. It lets the cluster tell the host why it is refused, and keeps a restore from
bringing the token back.

Every command imports this module for :func:`is_of_edge`, so what only the other functions need is loaded lazily.
"""

from collections.abc import Collection, Iterable, Mapping, Sequence
from typing import Final
lazy import hashlib

lazy from discovery.base.access.acl import CONTAINERS_PREFIX

NODE_RULES: Final = ("operate",)
EDGE_RULES: Final = ("read", "register:system/agents")
TOMBSTONES: Final = "consul/revoked/"
"""The prefix of the tombstones. The name of the token follows."""
_NODE_PREFIX: Final = "operator-"
_EDGE_PREFIX: Final = "joined-edge-"
_LABEL_CHARS_MAX: Final = 63


def of_node(id: str) -> str:
    """Return the name of the admin token on a node's host."""
    return f"{_NODE_PREFIX}{id}"[:_LABEL_CHARS_MAX].rstrip("-")


def local(id: str) -> str:
    """Return the name of the token in a host's data directory. The names of replicated tokens cannot contain @."""
    return f"operator@{id}"


def of_edge(id: str) -> str:
    """Return the name of an edge's token. It depends only on the ID, so a repeated join replaces the token."""
    name = f"{_EDGE_PREFIX}{id}"
    if len(name) <= _LABEL_CHARS_MAX:
        return name
    return f"{name[: _LABEL_CHARS_MAX - 16]}{hashlib.sha256(id.encode()).hexdigest()[:16]}"


def edge_of(name: str) -> str:
    """Return the ID in the name of an edge's token. That of a very long ID is not the edge's."""
    return name.removeprefix(_EDGE_PREFIX)


def is_of_edge(name: str) -> bool:
    """Return whether a token, or its name, looks like an edge's."""
    return name.startswith(_EDGE_PREFIX)


def container_rules(rules: Iterable[str]) -> tuple[str, ...]:
    """Return the rules for containers, which an edge inherits from its join token."""
    return tuple(rule for rule in rules if rule.startswith(CONTAINERS_PREFIX))


def is_host_token(name: str, rules: Sequence[str]) -> bool:
    """Return whether a token has the name and the rules of one that a host received."""
    if is_of_edge(name):
        return tuple(rules) == (*EDGE_RULES, *container_rules(rules))
    return name.startswith(_NODE_PREFIX) and tuple(rules) == NODE_RULES


def orphans(tokens: Mapping[str, Sequence[str]], members: Collection[str], edges: Collection[str]) -> list[str]:
    """Return the names of the host tokens whose hosts are gone.

    ``operator-NAME`` is also a natural name for a person's token. It counts only in a cluster whose members have such
    tokens, and not with a number, which ``tokens bootstrap`` suggests.

    Args:
        tokens: the rules by name of the tokens that never expire.
    """
    of_members = set(map(of_node, members))
    in_use = of_members | set(map(of_edge, edges))
    has_node_tokens = not of_members.isdisjoint(tokens)
    return sorted(
        name
        for name, rules in tokens.items()
        if is_host_token(name, rules)
        and name not in in_use
        and (is_of_edge(name) or (has_node_tokens and not name.removeprefix(_NODE_PREFIX).isdecimal()))
    )
