"""Routes, endpoints and the router that matches raw paths. No I/O.

Segments are compared without decoding. Only parameters are percent-decoded, once, after the path is split, so ``%2F``
never becomes a separator. ``{name}`` matches one segment and ``{name*}`` the rest of the raw path. ``{name+}`` matches
the rest too, up to any literal segments that follow it in the pattern, and is decoded.
"""

from collections.abc import Callable, Collection, Iterable, Mapping
from functools import partial
from typing import Any, Final, Literal

import msgspec

from discovery.api.request.facts import Fact
from discovery.api.schema.codec import percent_decode
from discovery.api.schema.types import Body
from discovery.base.access.acl import Permission

Kind = Literal["read", "write", "stream", "plain"]
Scope = Literal[
    "path", "query", "each", "exact", "all", "default", "consul key", "consul keys", "instance", "holder", "caller",
    "edge",
]  # fmt: skip

QUERY_BY_KIND: Final[Mapping[Kind, frozenset[str]]] = {
    "read": frozenset({"consistency", "index", "wait"}),
    "stream": frozenset({"consistency"}),
    "write": frozenset({"visible"}),
    "plain": frozenset(),
}
"""The query parameters that all endpoints of a kind accept."""

_STEM_CHARS: Final = 5  # segments that agree this far count as similar: health and healthz, service and services
_PREFIX_STEMS: Final = frozenset({"api", "v1", "v3"})  # too common to suggest a path on their own


class AccessRule(msgspec.Struct, frozen=True, kw_only=True):
    """The permission that an endpoint requires, and on which resources (:mod:`discovery.api.auth`).

    Args:
        permission: ``open`` requires none.
        scope: ``path`` or ``query`` for the service or key named there. ``each`` if the handler checks every resource
            that it touches and filters its lists. ``all`` for everything. For the Consul API: ``default`` for that
            namespace, ``consul key`` for the key in the path, ``consul keys`` for all Consul keys. ``exact`` if
            only a rule for exactly the service in the path counts; the handler checks the token itself.
            ``instance`` and ``holder`` are like ``path``, and also admit an edge for its containers
            (:mod:`.containers`): the handler checks the registration, or the authorizer checks ``?lease=``.
            ``caller`` with ``open`` identifies the client, so a token that it sends must be valid.
    """

    permission: Permission
    scope: Scope = "path"


class Endpoint(AccessRule, frozen=True):
    """One method of one path.

    Args:
        handler: ``async def handler(call) -> web.StreamResponse``. The first line of its docstring is the OpenAPI
            summary.
        query: the names of its query parameters, besides those of its kind.
        body_max: in bytes; 0 for ``limits.HTTP_BODY_BYTES_MAX``. Without this and ``body``, the body must be empty.
        streams_body: the handler reads the body itself, chunk by chunk.
        topic: for a read, ``def topic(call) -> Topic``, the part of the state whose last change is its index.
        etag: its responses have an ETag, because they are equal as long as the index is.
        per_client: its responses depend on the client's address and are not shared with other addresses.
        per_agent: its responses depend on this agent's position or the client's viewpoint, so its ETags do too.
        urgent: a cheap read that must work during an overload. It skips the read queue unless a change woke it.
        is_cheap: for a read, ``def is_cheap(call) -> bool``: whether the response costs less than queueing for it.
        body: the schema of its JSON body; ``None`` for raw bytes or no body.
        responses: the body type by status: ``None`` if empty, ``bytes`` if not JSON, or a mapping of media types to
            types.
        media: the media type of the responses that have no such mapping.
        facts: what its requests do or need.
        recorded_by: ``def recorded_by(endpoint) -> list[Wrapper]``, for a change of an agent's record that no fact
            describes (:mod:`discovery.api.local_clients`).
        kind: ``read`` accepts ``?consistency=``, ``?index=`` and ``?wait=``. ``stream`` accepts ``?consistency=``; it
            never ends, so it has no HEAD. ``write`` accepts ``?visible=``. The query of ``plain`` is not parsed.
    """

    handler: Any
    query: frozenset[str] = frozenset()
    body_max: int = 0
    streams_body: bool = False
    topic: Any = None
    etag: bool = False
    per_client: bool = False
    per_agent: bool = False
    urgent: bool = False
    is_cheap: Any = None
    body: Body | None = None
    responses: Mapping[int, Any] = {}
    media: str = "application/json"
    facts: Collection[Fact] = ()
    recorded_by: Any = None
    kind: Kind = "plain"


for_operators: Final = partial(Endpoint, permission="operate", scope="all")
"""Return an endpoint that needs the permission to operate the whole cluster."""


class Route(msgspec.Struct, frozen=True):
    """A path pattern and its endpoints by method.

    Args:
        name: the label in metrics.
        translate: ``async def translate(handler, call)``, which gives a request the path parameters of the native API.
            It runs before an edge forwards the request, and before an agent records it.
        on_refusal: ``def on_refusal(call, error) -> str``, for an API whose clients show no errors. It logs the error,
            and returns the refused field in that API's terms. ``translate`` may not have run, so it also sets the
            namespace and the service of a registration in the path parameters.
        ignores_final_slash: the pattern also matches with a slash at its end.
        foreign_api: the product whose API it belongs to; empty for the native API.
        check: ``def check(pattern, raw_query, headers)``, which raises for a request that no client may send. It runs
            before authorization, so also before an edge forwards the request or an agent accepts it alone.
        state: the class of what its handlers share between requests. Each server calls it once with its application,
            when it starts. A handler gets the result from ``call.app.state``.
    """

    name: str
    pattern: str
    methods: dict[str, Endpoint]
    translate: Any = None
    on_refusal: Any = None
    ignores_final_slash: bool = False
    foreign_api: str = ""
    check: Any = None
    state: Any = None

    @classmethod
    def of(cls, name: str, pattern: str, *, state: type | None = None, **methods: Endpoint) -> Route:
        """Return a route of the native API. A GET with a topic is a ``read``, and any other method is a ``write``."""
        for method, endpoint in methods.items():
            if method != "GET":
                methods[method] = msgspec.structs.replace(endpoint, kind="write")
            elif endpoint.topic is not None:
                methods[method] = msgspec.structs.replace(endpoint, kind="read")
        return cls(name, pattern, methods, state=state)

    def with_each(self, change: Callable[[Route, str, Endpoint], Endpoint]) -> Route:
        """Return the route with each endpoint replaced by ``change(route, method, endpoint)``."""
        methods = {method: change(self, method, endpoint) for method, endpoint in self.methods.items()}
        return msgspec.structs.replace(self, methods=methods)

    @property
    def allow(self) -> str:
        """The ``Allow`` header. It includes OPTIONS, and HEAD if there is a GET that ends."""
        names = set(self.methods) | {"OPTIONS"}
        if "GET" in names and self.methods["GET"].kind != "stream":
            names.add("HEAD")
        return ", ".join(sorted(names))


class _Rest(msgspec.Struct, frozen=True):
    """A parameter that matches any number of segments, and the literal text that follows it."""

    name: str
    is_raw: bool
    suffix: str
    route: Route


class _Node:
    """One path segment in the route tree."""

    __slots__ = ("children", "depth", "parameter", "parameter_child", "rests", "route")

    def __init__(self, depth: int) -> None:
        self.depth: Final = depth  # the number of segments up to here
        self.children: dict[str, _Node] = {}
        self.parameter_child: _Node | None = None
        self.parameter = ""
        self.rests: list[_Rest] = []  # longest suffix first
        self.route: Route | None = None


class Router:
    """A tree of routes that matches a raw path in one pass over its segments."""

    def __init__(self, routes: Iterable[Route]) -> None:
        self.routes: Final = tuple(routes)
        self._stems: Final = {route.pattern: _stems(route.pattern) for route in self.routes}
        self._root = _Node(0)
        for route in self.routes:
            self._add(route)

    def _add(self, route: Route) -> None:
        node = self._root
        for segment in route.pattern[1:].split("/"):
            if segment.endswith(("*}", "+}")):
                node.rests.append(_Rest(segment[1:-2], "*" in segment, route.pattern.partition(segment)[2], route))
                node.rests.sort(key=lambda rest: -len(rest.suffix))
                return
            node = (
                _parameter_child(node, segment[1:-1])
                if segment.startswith("{")
                else node.children.setdefault(segment, _Node(node.depth + 1))
            )
        node.route = route
        if route.ignores_final_slash:
            node.children.setdefault("", _Node(node.depth + 1)).route = route

    def match(self, path: str) -> tuple[Route, dict[str, str]] | None:
        """Return the route and its decoded parameters (``{name*}`` stays raw), or ``None``.

        Raises:
            InvalidInput: a parameter has invalid percent-encoding.
        """
        node = self._root
        parameters: dict[str, str] = {}
        is_plain = "%" not in path and path.isascii()
        segments = path.split("/")
        del segments[0]
        fallback: _Node | None = None  # has the last rest parameter on the way, used if nothing else matches
        for segment in segments:
            if node.rests:
                fallback = node
            if segment in node.children:
                node = node.children[segment]
            elif node.parameter_child is not None and segment:
                node = node.parameter_child
                parameters[node.parameter] = segment if is_plain else percent_decode(node.parameter, segment)
            else:
                break
        else:
            if node.route is not None:
                return node.route, parameters
        return None if fallback is None else _match_rest(fallback, "/".join(segments[fallback.depth :]), parameters)

    def nearest(self, path: str) -> str | None:
        """Return the pattern that is most similar to an unmatched path, or ``None`` if none is similar.

        Any client can cause a 404, so this compares sets instead of computing edit distances.
        """
        stems, depth = _stems(path), path.rstrip("/").count("/")
        distinctive = stems - _PREFIX_STEMS

        def rank(pattern: str) -> tuple[int, int, int]:
            own = self._stems[pattern]
            return -len(own & stems), len(own - stems), abs(pattern.count("/") - depth)

        return min((pattern for pattern, own in self._stems.items() if own & distinctive), key=rank, default=None)


def _match_rest(node: _Node, text: str, parameters: dict[str, str]) -> tuple[Route, dict[str, str]] | None:
    for rest in node.rests:
        if text.endswith(rest.suffix):
            raw = text.removesuffix(rest.suffix)
            parameters[rest.name] = raw if rest.is_raw else percent_decode(rest.name, raw)
            return rest.route, parameters
    return None


def _stems(path: str) -> frozenset[str]:
    """Return the first characters of each literal segment."""
    return frozenset(part[:_STEM_CHARS] for part in path.lower().split("/") if part and not part.startswith("{"))


def _parameter_child(node: _Node, parameter: str) -> _Node:
    if node.parameter_child is None:
        node.parameter_child = _Node(node.depth + 1)
        node.parameter_child.parameter = parameter
    assert node.parameter_child.parameter == parameter, "one position, one parameter name"
    return node.parameter_child
