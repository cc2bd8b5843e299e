"""Hundreds of malformed requests to every API of a real node.

Each is rejected in the error format of its API, the state is unchanged, and memory does not grow.
"""

import http.client
import itertools
import json
from collections.abc import Iterator
from pathlib import Path
from typing import Any

import pytest

from harness.cluster.measuring import also_measured
from harness.cluster.nodes import HOST, Node

PROBLEM = "application/problem+json"
TEXT = "text/plain; charset=utf-8"
WEB = "/api/v1/namespaces/default/services/web"
ONE = f"{WEB}/instances/web-0"
REGISTER, CHECK, UPDATE = "/v1/agent/service/register", "/v1/agent/check/register", "/v1/agent/check/update/c"
CATALOG = "/v1/catalog/register"
EDS = "/v3/discovery:endpoints"
GROWTH_KIB_MAX = 32 * 1024

Request = tuple[str, str, bytes]


@pytest.fixture(scope="module")
def node(open_node: Node) -> Node:
    """These tests write malformed HTTP to a plain socket."""
    return open_node


def nested(depth: int) -> bytes:
    return b'{"a":' * depth + b"1" + b"}" * depth


INVALID_JSON: list[bytes] = [
    b"{", b"[]", b"5", b'"a"', b"\xff", b'{"a":}', b'{"Name":"\xff"}', b'{"Name":"\\ud800"}', b'{"ttl":NaN}',
    nested(450), nested(950), nested(100_000), b"[" * 100_000, b'{"ttl":1e999}', b"%PDF", b"a=b&c=d", b"\x00",
]  # fmt: skip
UNREADABLE: list[bytes] = [b"{", b"[]", b"5", b"\xff", b'{"a":}', nested(100_000)[:-1], b"%PDF"]
"""Invalid for Envoy requests too, although most of their content is ignored."""
TARGETS: list[tuple[str, str]] = [
    ("PUT", ONE), ("PUT", WEB), ("PUT", f"{ONE}/status"), ("POST", "/api/v1/heartbeats"), ("POST", "/api/v1/leases"),
    ("POST", "/api/v1/txn"), ("POST", EDS), ("PUT", REGISTER), ("PUT", CHECK), ("PUT", UPDATE), ("PUT", CATALOG),
    ("PUT", "/v1/catalog/deregister"),
]  # fmt: skip

NATIVE_FIELDS: dict[str, list[Any]] = {
    "address": [5, "", "a name", "10.0.0.256", "0.0.0.0", "10.0.0.1%eth0", "10.0.0.07", True, ["10.0.0.7"]],
    "ports": [0, [0], [{"port": 0}], [{"port": 65536}], {"http": "8o"}, [{"port": 1, "name": "a" * 63}], [{"x": 1}]],
    "ttl": [0, -1, "soon", True, 10**400, "1y", [], {}],
    "weight": [-1, 65536, 1.5, "1", [], True],
    "priority": [-1, 10**30],
    "tags": ["v1,v2", [1], [""], ["x" * 16_385], ["x"] * 1025],
    "meta": [5, {"a": 1}, {"": ""}, {"a": "x" * 2000}],
    "status": ["up", 5, []],
    "hostname": ["a.b", "-a", 5],
    "unknown_field": [1],
}
CONSUL_FIELDS: dict[str, list[Any]] = {
    "ID": [5, "x" * 513, "a\u0000", "\u202e"],
    "Address": [5, "name..example.org", "0.0.0.0", "10.0.0.1%eth0", {}],
    "Port": [-1, 65536, "80", 1.5, True, [], 10**30],
    "Tags": ["v1,v2", [5], ["x" * 16_385], ["x"] * 1_025, {"a": 1}],
    "Meta": [5, {"a": 1}, [1], {"": "x"}],
    "Weights": [5, {"Passing": "1"}, {"Passing": -1}, {"Warning": 10**6}],
    "EnableTagOverride": ["true", 1],
    "TaggedAddresses": [5, {"lan": 5}, {"lan": {"Port": "x"}}],
    "Check": [5, {"TTL": "soon"}, {"TTL": 10**400}, {"TTL": "-1s"}, {"TLL": "1s"}, {"TTL": [1]}, {"HTTP": "http://x"},
              {"TCP": "x:1"}, {"TTL": "1s", "Status": "fine"}, {"TTL": "1s", "DeregisterCriticalServiceAfter": {}},
              {"TTL": "1s", "Notes": 5}, {"Namespace": "other", "Name": 5}],
    "Checks": [5, {"a": 1}, [5], [{"TTL": "1s"}] * 65, [{"CheckID": "a", "TTL": "1s"}] * 2],
    "Kind": ["connect-proxy"],
    "Connect": [{"Native": True}],
    "Namespace": ["other", 5],
}  # fmt: skip
CATALOG_FIELDS: dict[str, list[Any]] = {
    "Node": [5, "", "discovery", "x" * 513],
    "Address": [5, ""],
    "Service": [5, [1], {"Service": 5}, {"Service": ""}, {"Service": "a", "Port": "x"}],
    "Check": [5, [1], {"Name": 5}, {"Name": "a", "Status": "fine"}, {"Name": "a", "ServiceID": "unknown-of"}],
    "Checks": [5, {"a": 1}, [5], [{"Name": "a"}] * 65],
    "NodeMeta": [5, {"a": 1}],
    "TaggedAddresses": [5],
}
QUERIES: list[str] = [
    "/v1/health/service/web?filter=", "/v1/catalog/service/web?filter=", "/v1/agent/services?filter=",
    "/v1/agent/checks?filter=", "/v1/catalog/nodes?filter=",
]  # fmt: skip
EXPRESSIONS: list[str] = [
    "((", "Unknown==1", "not", "%22a%22", "ID", "ID==", "a%20in", "ID%20matches%20%22(%22", "%22%ff",
    "not%20" * 500 + "a", "(" * 999, "x" * 8000,
]  # fmt: skip
GETS: list[str] = [
    f"{WEB}/instances?limit=0", f"{WEB}/instances?limit=x", f"{WEB}/instances?status=up", f"{WEB}/instances?index=-1",
    f"{WEB}/instances?wait=1s", f"{WEB}/instances?index=1&wait=soon", f"{WEB}/instances?consistency=some",
    f"{WEB}/instances?unknown=1", f"{WEB}/instances?limit=1&limit=2", "/api/v1/namespaces/-/services", f"{WEB}%ff",
    "/api/v1/kv/a/../b", "/api/v1/kv/%00", "/api/v1/kv/%ff", "/api/v1/kv/" + "x" * 513, "/api/v1/watch?since=x",
    "/api/v1/watch?since=1&unknown=1", "/api/v1/resolve?name=..&type=A", "/api/v1/resolve", "/api/v1/events?since=x",
    "/api/v1/sd/prometheus?unknown=1", "/api/v1/sd/prometheus?namespace=-", "/api/v1/unknown", "/api/v1/leases/zz",
    "/v1/unknown", "/v1/agent/service/unknown", "/v1/health/state/fine", "/v1/catalog/service/web?index=x",
    "/v1/catalog/service/web?index=1&wait=soon", "/v1/catalog/service/web?index=1&wait=-1s",
    "/v1/health/service/web?passing=maybe", "/v1/agent/service/%ff", "/v1/catalog/nodes?consistent=perhaps",
    "/v1/agent/check/pass/unknown", "/v1/catalog/services?" + "&".join(f"a{n}=1" for n in range(200)),
    "/v1/acl/tokens",
]  # fmt: skip


def fields(target: str, good: dict[str, Any], wrong: dict[str, list[Any]]) -> Iterator[Request]:
    for name, values in wrong.items():
        for value in values:
            yield "PUT", target, json.dumps({**good, name: value}).encode()


REQUESTS: list[Request] = [
    *((method, path, body) for (method, path), body in itertools.product(TARGETS, INVALID_JSON)
      if path != EDS or body in UNREADABLE),
    *fields(ONE, {"address": "10.0.0.7"}, NATIVE_FIELDS),
    *fields(REGISTER, {"Name": "web", "Address": "10.0.0.7"}, CONSUL_FIELDS),
    *fields(CATALOG, {"Node": "n", "Address": "10.0.0.8"}, CATALOG_FIELDS),
    *(("GET", query + expression, b"") for query, expression in itertools.product(QUERIES, EXPRESSIONS)),
    *(("GET", path, b"") for path in GETS),
    *(("PUT", path, b"x" * 1_000_000) for path in (ONE, REGISTER, CATALOG, CHECK)),
    *((method, path, b"") for method, path in (("DELETE", REGISTER), ("POST", ONE), ("PATCH", WEB), ("PUT", EDS))),
    *(("POST", EDS, json.dumps(body).encode()) for body in (
        {"resource_names": 5}, {"resource_names": [5]}, {"resource_names": ["web"]}, {"resource_names": ["a.b.c.d.e"]},
        {"type_url": "other"}, {"resource_names": ["-.-"]}, {"resource_names": ["web.default"] * 100_000})),
]  # fmt: skip


def memory_kib(node: Node) -> int:
    status = Path(f"/proc/{node.node_process()}/status").read_text()
    return int(next(line for line in status.splitlines() if line.startswith("VmRSS")).split()[1])


def not_rejected(node: Node, requests: list[Request], **headers: str) -> list[tuple[Any, ...]]:
    """Return the requests that were not rejected properly."""
    failed: list[tuple[Any, ...]] = []
    for method, path, body in requests:
        connection = http.client.HTTPConnection(HOST, int(node.url.rpartition(":")[2]), timeout=60)
        connection.putrequest(method, path, skip_accept_encoding=True)
        for name, value in {"Content-Length": str(len(body)), **headers}.items():
            connection.putheader(name.replace("_", "-"), value)
        connection.endheaders(body)
        response = connection.getresponse()
        data, kind = response.read(), response.headers.get("Content-Type")
        named = kind == TEXT and data.strip() if path.startswith("/v1/") else kind == PROBLEM and _is_descriptive(data)
        if not 400 <= response.status < 500 or not named:
            failed.append((response.status, kind, method, path[:80], body[:80], data[:160]))
        connection.close()
    return failed


def _is_descriptive(data: bytes) -> bool:
    """Return whether a problem has a detail and, for invalid input, names the field."""
    problem = json.loads(data)
    by_field = problem["status"] != 400 or problem["type"] == "/problems/bad_request" or problem.get("errors")
    return bool(problem["detail"] and by_field)


def revision(node: Node) -> int:
    return int(node.request("GET", "namespaces").headers["x-registry-revision"])


@also_measured
def test_malformed_requests_are_rejected_and_change_nothing(node: Node, measured: bool) -> None:
    assert len(REQUESTS) >= 400
    for n in range(2 if measured else 1):  # the first round fills the long-lived caches
        assert node.request("PUT", REGISTER, {"Name": "w", "Check": {"CheckID": "c", "TTL": "1h"}}).status == 200
        before, memory = revision(node), memory_kib(node)
        assert not_rejected(node, REQUESTS) == []
        assert revision(node) == before
        if measured:
            assert n == 0 or memory_kib(node) - memory < GROWTH_KIB_MAX


@pytest.mark.parametrize(
    "headers",
    [
        {"Content_Encoding": "gzip"},
        {"Content_Type": "multipart/form-data; boundary=x"},
        {"Origin": "http://evil.example"},
        {"Sec_Fetch_Site": "cross-site"},
    ],
)
def test_forbidden_headers_are_rejected_in_the_format_of_each_api(node: Node, headers: dict[str, str]) -> None:
    before = revision(node)
    good: list[Request] = [
        ("PUT", ONE, b'{"address": "10.0.0.7"}'),
        ("PUT", REGISTER, b'{"Name": "new"}'),
        ("POST", EDS, b'{"resource_names": ["web.default"]}'),
    ]
    assert not_rejected(node, good, **headers) == []
    assert revision(node) == before
