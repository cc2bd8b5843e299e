"""The description is made of the table of routes: nothing that it names is missing there, nor the other way round."""

from __future__ import annotations

import json
import re
from typing import Any

import pytest
from hypothesis import example, given
from hypothesis import strategies as st

from discovery import model
from discovery.api.openapi import QUERY_BY_KIND, document
from discovery.api.routes import ROUTES
from discovery.api.schema import requests
from discovery.api.schema.parameters import PATH, QUERY

DOCUMENT: Any = json.loads(json.dumps(document(ROUTES)))


def operations() -> list[tuple[str, str, Any]]:
    return [
        (path, method, one)
        for path, item in DOCUMENT["paths"].items()
        for method, one in item.items()
        if method != "parameters"
    ]


def test_every_route_is_described_with_an_answer_of_its_own() -> None:
    described = {(path, method) for path, method, _ in operations()}
    assert described == {
        (route.pattern.replace("*}", "}"), method.lower()) for route in ROUTES for method in route.methods
    }
    silent = [
        (path, method) for path, method, one in operations() if not any(code < "400" for code in one["responses"])
    ]
    assert silent == []


def test_every_parameter_has_a_line_and_every_line_a_parameter() -> None:
    queries = {
        name for route in ROUTES for one in route.methods.values() for name in (*one.query, *QUERY_BY_KIND[one.kind])
    }
    paths = {part.strip("{*}") for route in ROUTES for part in route.pattern.split("/") if part.startswith("{")}
    assert queries | {"client"} == QUERY.keys() | {"client"}
    assert paths == PATH.keys()


def test_operation_ids_are_unique_and_every_operation_says_what_it_is() -> None:
    ids = [one["operationId"] for _, _, one in operations()]
    assert len(set(ids)) == len(ids)
    assert [path for path, _, one in operations() if not one["summary"]] == []


def test_what_a_body_says_is_what_it_reads() -> None:
    schema = DOCUMENT["paths"]["/api/v1/namespaces/{namespace}/services/{service}/instances/{id}"]["put"]
    fields = schema["requestBody"]["content"]["application/json"]["schema"]["properties"]
    assert fields.keys() == requests.INSTANCE.fields.keys()
    assert (fields["weight"]["minimum"], fields["weight"]["maximum"]) == (0, 65535)


@given(st.text("aZ09-", max_size=17))
@example("prometheus")
@example("postgresql")
@example("http-metrics")
@example("9pfs")
@example("a" * 16)
def test_the_names_of_ports_are_described_as_they_are_judged(name: str) -> None:
    schema = requests.PORT_NAME.schema
    described = len(name) <= schema["maxLength"] and re.search(schema["pattern"], name) is not None
    assert described == model.is_port_name(requests.PORT_NAME.read("name", name))


@pytest.mark.parametrize(("path", "method"), [(path, method) for path, method, _ in operations()])
def test_references_lead_somewhere(path: str, method: str) -> None:
    text = json.dumps(DOCUMENT["paths"][path][method])
    for part in text.split('"$ref": "#/components/schemas/')[1:]:
        assert part.partition('"')[0] in DOCUMENT["components"]["schemas"]
