"""``/openapi.json``: OpenAPI 3.1 of the route table and of the shapes that the handlers read and answer by. Pure."""

from __future__ import annotations

from collections.abc import Iterable, Mapping
from http import HTTPStatus
from typing import Any, Final

import msgspec

import discovery
from discovery.api.http import problem
from discovery.api.request.router import Endpoint, Route
from discovery.api.schema.parameters import PATH, QUERY
from discovery.api.schema.responses import ProblemView

Document = dict[str, Any]
JSON: Final = "application/json"
_SCHEME: Final = "bearer"
BYTES: Final = "application/octet-stream"
_REF: Final = "#/components/schemas/{name}"

_COMMON_ERRORS: Final = (400, 401, 403, 404, 408, 415, 429, 431, 500, 503)
ERRORS: Final[Mapping[str, tuple[int, ...]]] = {
    "read": (*_COMMON_ERRORS, 410),
    "follow": (*_COMMON_ERRORS, 410),
    "write": (*_COMMON_ERRORS, 409, 412, 413, 417, 422, 504),
    "plain": _COMMON_ERRORS,
}
"""What each kind of endpoint may refuse with."""
QUERY_BY_KIND: Final[Mapping[str, tuple[str, ...]]] = {
    "read": ("consistency", "index", "wait"),
    "follow": ("consistency",),
    "write": ("visible",),
    "plain": (),
}
"""The parameters that every endpoint of a kind takes."""
HEADERS: Final[Mapping[str, str]] = {
    "X-Registry-Revision": "the node's revision",
    "X-Registry-History": "the line of revisions it belongs to",
    "X-Registry-Node": "the node that answered",
}


def document(routes: Iterable[Route]) -> Document:
    """The whole description."""
    routes = list(routes)
    types = {one for route in routes for endpoint in route.methods.values() for one in _types(endpoint)}
    named = sorted(types | {ProblemView}, key=str)
    schemas, components = msgspec.json.schema_components(named, ref_template=_REF)
    by_type = dict(zip(named, schemas, strict=True))
    return {
        "openapi": "3.1.0",
        "info": {
            "title": "Service discovery",
            "version": discovery.__version__,
            "description": "Registration under leases, lookup, keys, transactions, following. Errors are problem+json.",
        },
        "paths": {_path(route): _path_item(route, by_type) for route in routes},
        "components": {"schemas": components, "securitySchemes": {_SCHEME: {"type": "http", "scheme": "bearer"}}},
    }


def _types(endpoint: Endpoint) -> list[Any]:
    """The types among its answers; those of several media types stand in a mapping."""
    found = [
        kind for one in endpoint.responses.values() for kind in (one.values() if isinstance(one, dict) else (one,))
    ]
    return [one for one in found if one not in (None, bytes)]


def _path(route: Route) -> str:
    return route.pattern.replace("*}", "}")


def _path_item(route: Route, types: Mapping[Any, Any]) -> Document:
    names = [part.strip("{*}") for part in route.pattern.split("/") if part.startswith("{")]
    parameters = [
        {"name": name, "in": "path", "required": True, "schema": dict(PATH[name][0]), "description": PATH[name][1]}
        for name in names
    ]
    item: Document = {"parameters": parameters} if parameters else {}
    for method, endpoint in route.methods.items():
        item[method.lower()] = _operation(route, method, endpoint, types)
    return item


def _operation(route: Route, method: str, endpoint: Endpoint, types: Mapping[Any, Any]) -> Document:
    text = (endpoint.handler.__doc__ or "").partition("\n")[0]
    found: Document = {
        "operationId": f"{method.lower()}_{route.name}",
        "tags": [_tag(route)],
        "summary": text.partition("``: ")[2] or text.replace("``", ""),
        "parameters": [_query(name) for name in sorted({*endpoint.query, *QUERY_BY_KIND[endpoint.kind]})],
        "responses": _responses(endpoint, types),
        "x-right": endpoint.permission,
        "security": [{}] if endpoint.permission == "open" else [{_SCHEME: []}, {}],
    }
    if endpoint.kind == "write":
        key = {"name": "Idempotency-Key", "in": "header", "schema": {"type": "string", "pattern": "^[!-~]{1,255}$"}}
        found["parameters"].append({**key, "description": "repeating the request within 10 minutes is safe"})
    if "if_revision" in endpoint.query:
        none = {"name": "If-None-Match", "in": "header", "schema": {"type": "string", "const": "*"}}
        found["parameters"].append({**none, "description": "only if there is none yet, as if_revision=0"})
    body = _body(endpoint)
    if body is not None:
        found["requestBody"] = body
    return found


def _tag(route: Route) -> str:
    parts = ["ui", *(part for part in route.pattern.split("/") if part and not part.startswith("{"))]
    return next((part for part in ("instances", "services", "leases", "kv", "cluster") if part in parts), parts[-1])


def _query(name: str) -> Document:
    schema, about = QUERY[name]
    return {"name": name, "in": "query", "schema": dict(schema), "description": about}


def _body(endpoint: Endpoint) -> Document | None:
    if endpoint.body is not None:
        return {"required": True, "content": {JSON: {"schema": endpoint.body.schema}}}
    if endpoint.streams_body or endpoint.body_max:
        return {"content": {BYTES: {"schema": {}}}}
    return None


def _responses(endpoint: Endpoint, types: Mapping[Any, Any]) -> Document:
    shown: Document = {
        str(status): _response(status, one, endpoint, types) for status, one in endpoint.responses.items()
    }
    if endpoint.etag:
        shown["304"] = {"description": "as the ETag says that you have it"}
    for status in ERRORS[endpoint.kind]:
        content = {problem.CONTENT_TYPE: {"schema": types[ProblemView]}}
        shown.setdefault(str(status), {"description": HTTPStatus(status).phrase, "content": content})
    return shown


def _response(status: int, one: Any, endpoint: Endpoint, types: Mapping[Any, Any]) -> Document:
    found: Document = {
        "description": HTTPStatus(status).phrase,
        "headers": {name: {"schema": {"type": "string"}, "description": about} for name, about in HEADERS.items()},
    }
    if one is not None:
        several = one if isinstance(one, dict) else {endpoint.media: one}
        found["content"] = {media: {"schema": types.get(kind, {})} for media, kind in several.items()}
    return found
