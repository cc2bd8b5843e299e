"""Bulk requests stay within the server's limits, and the library checks their items."""

from __future__ import annotations

import json
from typing import Any

import pytest

from discovery import limits
from discovery.api.handlers.registrations import BODY
from discovery.client import Client, InvalidArgument, Unauthorized, UnexpectedResponse, bulk


@pytest.mark.parametrize(
    ("body", "count"), [({}, 1_200), ({"tags": ["t"] * 200}, 600), ({"meta": {"a": "é" * 50_000}}, 20)]
)
def test_batches_keep_the_order_and_are_accepted_by_the_server(body: Any, count: int) -> None:
    items = [bulk.Item(("default", "web", f"i{number}"), body, "a1", 0) for number in range(count)]
    batches = list(bulk.batches(items))
    assert [item for batch in batches for item in batch] == items
    assert 1 < len(batches) <= count / 2
    for batch in batches:
        data = json.dumps(bulk.request_body(batch)).encode()
        assert len(data) <= limits.HTTP_BATCH_BYTES_MAX
        assert len(BODY.read(data)["instances"]) == len(batch)


@pytest.mark.parametrize(
    ("items", "message"),
    [
        ([{"service": "web"}, {"service": "WEB"}], "given twice"),
        ([{"service": "web", "ttl": 5}], "unexpected key 'ttl'"),
        ([{"port": 80}], "service must be"),
    ],
)
def test_invalid_item_sends_nothing(server: Any, items: Any, message: str) -> None:
    with Client(server.url) as client, pytest.raises(InvalidArgument, match=message):
        client.register_many(items)
    assert not server.requests


@pytest.mark.parametrize(
    ("response", "error"), [((401, {}), Unauthorized), ((200, {"results": []}), UnexpectedResponse)]
)
def test_failed_request_revokes_the_lease(server: Any, response: Any, error: type[Exception]) -> None:
    server.respond_with((201, {"id": "a1"}), response)
    with Client(server.url) as client, pytest.raises(error):
        client.register_many([{"service": "web"}, {"service": "db"}])
    assert [request.path for request in server.requests] == ["/api/v1/leases", bulk.PATH, "/api/v1/leases/a1"]
