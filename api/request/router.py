"""The route table: raw path segments to an endpoint, each with the query and body it takes. Pure.

Segments are compared as they came, percent-encoding and all: only parameters are decoded, once, after the path was
split (so ``%2F`` never becomes a separator). A parameter written ``{name}`` takes one segment, ``{name*}`` the rest
of the raw path.
"""

from __future__ import annotations

from collections.abc import Iterable, Mapping
from typing import Any, Final, Literal

import msgspec

from discovery.api.schema.codec import percent_decode
from discovery.api.schema.types import Body
from discovery.core.acl import Permission

Kind = Literal["read", "write", "follow", "plain"]
Scope = Literal["path", "query", "each", "all", "default", "consul key", "consul keys"]


class AccessRule(msgspec.Struct, frozen=True, kw_only=True):
    """What every endpoint must say: which right it takes, and over what (:mod:`discovery.api.auth`).

    Args:
        right: ``open`` takes none.
        over: what the right must hold for: what the ``path`` names (namespace and service, or key) or the ``query``;
            ``each`` thing that it touches, which the handler judges, and lists show only what may be read; ``all``
            there is. Of Consul's API: the namespace ``default``, the key in the path, or all of Consul's keys.
    """

    permission: Permission
    scope: Scope = "path"


class Endpoint(AccessRule, frozen=True):
    """One method of one path.

    Args:
        handler: ``async def handler(call) -> Reply``.
        kind: ``read`` takes ``?consistency=``, ``?index=`` and ``?wait=``; ``follow``, which has no end and so no HEAD,
            takes ``?consistency=``; ``write`` takes ``?visible=``, ``plain`` none of these and any query.
        query: names of the parameters it takes besides those.
        body_max: bytes; 0 for an endpoint whose body must be empty.
        streams: the handler reads the body itself, piece by piece.
        topic: ``def topic(call) -> Topic`` of a read: what its index is of.
        tagged: its answers carry an ETag: they are alike as long as the index is.
        personal: its answers depend on the address of who asks, so that others do not get them.
        urgent: a cheap read that must work during an overload. It skips the read queue unless a change woke it.
        body: the shape that the handler reads its JSON by, for the description; ``None``: bytes, or nothing.
        answers: the type of the body by status, ``None`` for an empty one, ``bytes`` for what is no JSON, or a type for
            each media type.
        media: of ``bytes`` and types among the answers.
    """

    handler: Any
    kind: Kind
    query: frozenset[str] = frozenset()
    body_max: int = 0
    streams_body: bool = False
    topic: Any = None
    etag: bool = False
    per_client: bool = False
    urgent: bool = False
    body: Body | None = None
    responses: Mapping[int, Any] = {}
    media: str = "application/json"


class Route(msgspec.Struct, frozen=True):
    """A path pattern with its methods; ``name`` labels metrics."""

    name: str
    pattern: str
    methods: dict[str, Endpoint]

    @property
    def allow(self) -> str:
        """The ``Allow`` header: HEAD where there is GET, OPTIONS always."""
        names = set(self.methods) | {"OPTIONS"}
        if "GET" in names and self.methods["GET"].kind != "follow":
            names.add("HEAD")
        return ", ".join(sorted(names))


class _Node:
    __slots__ = ("children", "parameter", "parameter_child", "rest", "route")

    def __init__(self) -> None:
        self.children: dict[str, _Node] = {}
        self.parameter_child: _Node | None = None
        self.parameter = ""
        self.rest: tuple[str, Route] | None = None
        self.route: Route | None = None


class Router:
    """Finds the route of a raw path by walking its segments once."""

    def __init__(self, routes: Iterable[Route]) -> None:
        self.routes: Final = tuple(routes)
        self._root = _Node()
        for route in self.routes:
            self._add(route)

    def _add(self, route: Route) -> None:
        node = self._root
        for segment in route.pattern[1:].split("/"):
            if segment.endswith("*}"):
                node.rest = (segment[1:-2], route)
                return
            node = (
                _parameter_child(node, segment[1:-1])
                if segment.startswith("{")
                else node.children.setdefault(segment, _Node())
            )
        node.route = route

    def match(self, path: str) -> tuple[Route, dict[str, str]] | None:
        """The route and its decoded parameters (``{name*}`` stays raw), or ``None``.

        Raises:
            InvalidInput: a parameter is not well percent-encoded.
        """
        node = self._root
        parameters: dict[str, str] = {}
        is_plain = "%" not in path and path.isascii()
        segments = iter(path.split("/")[1:])
        for segment in segments:
            if segment in node.children:
                node = node.children[segment]
            elif node.rest is not None:
                name, route = node.rest
                parameters[name] = "/".join([segment, *segments])
                return route, parameters
            elif node.parameter_child is not None and segment:
                node = node.parameter_child
                parameters[node.parameter] = segment if is_plain else percent_decode(node.parameter, segment)
            else:
                return None
        return None if node.route is None else (node.route, parameters)


def _parameter_child(node: _Node, parameter: str) -> _Node:
    if node.parameter_child is None:
        node.parameter_child = _Node()
        node.parameter_child.parameter = parameter
    assert node.parameter_child.parameter == parameter, "one position, one parameter name"
    return node.parameter_child
