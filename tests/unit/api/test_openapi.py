"""The OpenAPI document matches the route table and the request parsers."""

import json
import re
from typing import Any

import pytest
from hypothesis import example, given
from hypothesis import strategies as st

from discovery.api.openapi import document
from discovery.api.request.router import QUERY_BY_KIND
from discovery.api.routes import ROUTES
from discovery.api.schema import requests
from discovery.api.schema.parameters import PATH, QUERY
from discovery.base import model

DOCUMENT: Any = json.loads(json.dumps(document(ROUTES)))


def operations() -> list[tuple[str, str, Any]]:
    return [
        (path, method, operation)
        for path, item in DOCUMENT["paths"].items()
        for method, operation in item.items()
        if method != "parameters"
    ]


def test_every_route_is_documented_with_a_success_response() -> None:
    described = {(path, method) for path, method, _ in operations()}
    assert described == {
        (route.pattern.replace("*}", "}"), method.lower()) for route in ROUTES for method in route.methods
    }
    without_success = [
        (path, method)
        for path, method, operation in operations()
        if not any(code < "400" for code in operation["responses"])
    ]
    assert without_success == []


def test_parameter_descriptions_match_the_routes() -> None:
    queries = {
        name
        for route in ROUTES
        for endpoint in route.methods.values()
        for name in (*endpoint.query, *QUERY_BY_KIND[endpoint.kind])
    }
    paths = {part.strip("{*}") for route in ROUTES for part in route.pattern.split("/") if part.startswith("{")}
    assert queries | {"client"} == QUERY.keys() | {"client"}
    assert paths == PATH.keys()


def test_operations_have_unique_ids_and_summaries() -> None:
    ids = [operation["operationId"] for _, _, operation in operations()]
    assert len(set(ids)) == len(ids)
    assert [path for path, _, operation in operations() if not operation["summary"]] == []


def test_body_schema_matches_the_parser() -> None:
    schema = DOCUMENT["paths"]["/api/v1/namespaces/{namespace}/services/{service}/instances/{id}"]["put"]
    fields = schema["requestBody"]["content"]["application/json"]["schema"]["properties"]
    assert fields.keys() == requests.INSTANCE.fields.keys()
    assert (fields["weight"]["minimum"], fields["weight"]["maximum"]) == (0, 65535)


@given(st.text("aZ09-_", max_size=17))
@example("prometheus")
@example("postgresql")
@example("http-metrics")
@example("9pfs")
@example("a" * 16)
@example("a" * 63)
def test_port_name_pattern_matches_the_validator(name: str) -> None:
    schema = requests.PORT_NAME.schema
    described = len(name) <= schema["maxLength"] and re.search(schema["pattern"], name) is not None
    assert (described and not re.search(schema["not"]["pattern"], name)) == model.is_port_label(
        requests.PORT_NAME.read("name", name)
    )


@pytest.mark.parametrize(("path", "method"), [(path, method) for path, method, _ in operations()])
def test_schema_references_resolve(path: str, method: str) -> None:
    text = json.dumps(DOCUMENT["paths"][path][method])
    for part in text.split('"$ref": "#/components/schemas/')[1:]:
        assert part.partition('"')[0] in DOCUMENT["components"]["schemas"]
