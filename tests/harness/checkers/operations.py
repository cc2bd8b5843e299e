"""Translate history operations to HTTP requests, and HTTP responses to operation results."""

import base64
import json
from collections.abc import Callable, Mapping
from dataclasses import dataclass
from typing import Any, Final

from harness.checkers.models import Delete, DeleteResult, Get, GetResult, Input, Output, Put, PutResult, Txn, TxnResult
from harness.cluster.nodes import HttpResponse

INSTANCE_PREFIX: Final = "instance:"


@dataclass(frozen=True)
class Request:
    """An HTTP request, the statuses expected on success, and a parser for the response."""

    method: str
    path: str
    body: bytes
    expected_statuses: tuple[int, ...]
    parse: Callable[[HttpResponse], Output]


def request_of(call: Input) -> Request:
    """Return the request for an operation. A key that starts with ``instance:`` names an instance."""
    if isinstance(call, Txn):
        return Request("POST", "txn", _txn_body(call), (200,), _parse_txn)
    if call.key.startswith(INSTANCE_PREFIX):
        return _instance_request(
            call, f"namespaces/default/services/contended/instances/{call.key.removeprefix(INSTANCE_PREFIX)}"
        )
    path = f"kv/{call.key}"
    match call:
        case Get():
            return Request("GET", f"{path}?consistency=strong", b"", (200, 404), _parse_get_key)
        case Put():
            return Request("PUT", path + _condition(call), call.value.encode(), (200,), _parse_put)
        case Delete():
            return Request("DELETE", path + _condition(call), b"", (200,), _parse_delete)


def _instance_request(call: Get | Put | Delete, path: str) -> Request:
    match call:
        case Get():
            return Request("GET", f"{path}?consistency=strong", b"", (200, 404), _parse_get_instance)
        case Put():
            body = {"address": "10.9.9.9", "ttl": None, "meta": {"value": call.value}}
            return Request("PUT", path + _condition(call), json.dumps(body).encode(), (200, 201), _parse_registration)
        case Delete():
            return Request("DELETE", path + _condition(call), b"", (204,), lambda _: DeleteResult())


def _condition(call: Put | Delete) -> str:
    return "" if call.if_revision is None else f"?if_revision={call.if_revision}"


def _parse_get_key(response: HttpResponse) -> Output:
    as_of = int(response.headers["x-registry-revision"])
    if response.status == 404:
        return GetResult(None, 0, as_of)
    return GetResult(response.body.decode(), int(response.headers["x-key-revision"]), as_of)


def _parse_get_instance(response: HttpResponse) -> Output:
    as_of = int(response.headers["x-registry-revision"])
    if response.status == 404:
        return GetResult(None, 0, as_of)
    return GetResult(response.json()["meta"]["value"], response.json()["revision"], as_of)


def _parse_put(response: HttpResponse) -> Output:
    return PutResult(response.json()["revision"])


def _parse_registration(response: HttpResponse) -> Output:
    return PutResult(response.json()["revision"], response.status == 201)


def _parse_delete(response: HttpResponse) -> Output:
    return DeleteResult(response.json()["deleted"], response.json()["revision"])


def _txn_body(call: Txn) -> bytes:
    compare = [{"key": key, "target": "revision", "op": "==", "value": revision} for key, revision in call.compare]
    body = {"compare": compare, "then": list(map(_txn_op, call.then)), "else": list(map(_txn_op, call.orelse))}
    return json.dumps(body).encode()


def _txn_op(op: Get | Put | Delete) -> dict[str, Any]:
    match op:
        case Put():
            return {"put": {"key": op.key, "value_base64": base64.b64encode(op.value.encode()).decode()}}
        case Delete():
            return {"delete": {"key": op.key}}
        case Get():
            return {"get": {"key": op.key}}


def _parse_txn(response: HttpResponse) -> Output:
    body = response.json()
    return TxnResult(body["succeeded"], body["revision"], tuple(map(_txn_result, body["results"])))


def _txn_result(result: Mapping[str, Any]) -> GetResult | PutResult | DeleteResult:
    [(kind, fields)] = result.items()
    if kind == "put":
        return PutResult(fields["revision"])
    if kind == "delete":
        return DeleteResult(fields["deleted"])
    for item in fields["items"]:
        return GetResult(base64.b64decode(item["value_base64"]).decode(), item["revision"])
    return GetResult(None)
