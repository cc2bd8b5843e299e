"""Generate ``/openapi.json`` (OpenAPI 3.1) from the route table and the request and response types. No I/O."""

from collections.abc import Iterable, Mapping
from http import HTTPStatus
from typing import Any, Final

import msgspec

import discovery
from discovery.api.http import problem
from discovery.api.request.context import BYTES, JSON
from discovery.api.request.router import QUERY_BY_KIND, Endpoint, Route
from discovery.api.schema.parameters import PATH, QUERY
from discovery.api.schema.responses.problems import ProblemView

Document = dict[str, Any]
_SCHEME: Final = "bearer"
_REF: Final = "#/components/schemas/{name}"

_COMMON_ERRORS: Final = (400, 401, 403, 404, 408, 415, 429, 431, 500, 503)
ERRORS: Final[Mapping[str, tuple[int, ...]]] = {
    "read": (*_COMMON_ERRORS, 410),
    "stream": (*_COMMON_ERRORS, 410),
    "write": (*_COMMON_ERRORS, 409, 412, 413, 417, 422, 504),
    "plain": (*_COMMON_ERRORS, 409),
}
"""The error statuses of each kind of endpoint."""
HEADERS: Final[Mapping[str, str]] = {
    "X-Registry-Revision": "The node's current revision",
    "X-Registry-History": "The ID of the current sequence of revisions; a restore or recovery starts a new one",
    "X-Registry-Node": "The ID of the responding node",
}


def document(routes: Iterable[Route]) -> Document:
    """Return the OpenAPI document."""
    routes = list(routes)
    types = {type_ for route in routes for endpoint in route.methods.values() for type_ in _types(endpoint)}
    ordered = sorted(types | {ProblemView}, key=str)
    schemas, components = msgspec.json.schema_components(ordered, ref_template=_REF)
    by_type = dict(zip(ordered, schemas, strict=True))
    return {
        "openapi": "3.1.0",
        "info": {
            "title": "Service discovery",
            "version": discovery.__version__,
            "description": "Service registration, lookups, leases, keys and watches. Errors are problem+json.",
        },
        "paths": {_path(route): _path_item(route, by_type) for route in routes},
        "components": {"schemas": components, "securitySchemes": {_SCHEME: {"type": "http", "scheme": "bearer"}}},
    }


def _types(endpoint: Endpoint) -> list[Any]:
    """Return the endpoint's response types. A response with several media types is a mapping of types."""
    types = [
        kind for body in endpoint.responses.values() for kind in (body.values() if isinstance(body, dict) else (body,))
    ]
    return [body for body in types if body not in (None, bytes)]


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
    summary = (endpoint.handler.__doc__ or "").partition("\n")[0]
    operation: Document = {
        "operationId": f"{method.lower()}_{route.name}",
        "tags": [_tag(route)],
        "summary": summary.replace("``", ""),
        "parameters": [_query(name) for name in sorted(endpoint.query | QUERY_BY_KIND[endpoint.kind])],
        "responses": _responses(endpoint, types),
        "x-right": endpoint.permission,
        "security": [{}] if endpoint.permission == "open" else [{_SCHEME: []}, {}],
    }
    if endpoint.kind == "write":
        key = {"name": "Idempotency-Key", "in": "header", "schema": {"type": "string", "pattern": "^[!-~]{1,255}$"}}
        operation["parameters"].append({**key, "description": "Makes it safe to repeat the request within 10 minutes"})
    if "if_revision" in endpoint.query:
        header = {"name": "If-None-Match", "in": "header", "schema": {"type": "string", "const": "*"}}
        operation["parameters"].append({**header, "description": "Create only; the same as if_revision=0"})
    body = _body(endpoint)
    if body is not None:
        operation["requestBody"] = body
    return operation


def _tag(route: Route) -> str:
    parts = ["ui", *(part for part in route.pattern.split("/") if part and not part.startswith("{"))]
    return next((part for part in ("instances", "services", "leases", "kv", "cluster") if part in parts), parts[-1])


def _query(name: str) -> Document:
    schema, description = QUERY[name]
    return {"name": name, "in": "query", "schema": dict(schema), "description": description}


def _body(endpoint: Endpoint) -> Document | None:
    if endpoint.body is not None:
        return {"required": True, "content": {JSON: {"schema": endpoint.body.schema}}}
    if endpoint.streams_body or endpoint.body_max:
        return {"content": {BYTES: {"schema": {}}}}
    return None


def _responses(endpoint: Endpoint, types: Mapping[Any, Any]) -> Document:
    responses: Document = {
        str(status): _response(status, body, endpoint, types) for status, body in endpoint.responses.items()
    }
    if endpoint.etag:
        responses["304"] = {"description": "Not Modified: If-None-Match matches the current ETag"}
    for status in ERRORS[endpoint.kind]:
        content = {problem.CONTENT_TYPE: {"schema": types[ProblemView]}}
        responses.setdefault(str(status), {"description": HTTPStatus(status).phrase, "content": content})
    return responses


def _response(status: int, body: Any, endpoint: Endpoint, types: Mapping[Any, Any]) -> Document:
    response: Document = {
        "description": HTTPStatus(status).phrase,
        "headers": {
            name: {"schema": {"type": "string"}, "description": description} for name, description in HEADERS.items()
        },
    }
    if body is not None:
        by_media = body if isinstance(body, dict) else {endpoint.media: body}
        response["content"] = {media: {"schema": types.get(kind, {})} for media, kind in by_media.items()}
    return response
