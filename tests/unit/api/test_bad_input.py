"""Invalid input changes nothing and gets a 4xx problem that names the field and the rule."""

import asyncio
import json
from collections.abc import Callable, Iterator
from typing import Any

import pytest
from hypothesis import HealthCheck, given, settings
from hypothesis import strategies as st

from discovery.api.schema import requests
from discovery.base import limits
from harness.api.server import serving
from harness.scale import scaled

WEB = "/api/v1/namespaces/default/services/web"
FIRST = f"{WEB}/instances/web-0"
GOOD = {"address": "10.0.0.7"}
TCP = {"type": "tcp", "port": 80}
PROBLEM = "application/problem+json"


def assert_problem(response: Any, status: int) -> None:
    assert response.status == status
    assert response.headers["Content-Type"] == PROBLEM
    assert {"type", "title", "status", "detail"} <= response.json.keys()
    assert response.json["status"] == status
    assert response.headers["X-Registry-Node"] == "n1"


@pytest.mark.parametrize(
    ("body", "field", "rule"),
    [
        (b"", "body", "must be JSON"),
        (b"{", "body", "must be JSON"),
        (b"address=10.0.0.7", "body", "must be JSON"),
        (b"\xff", "body", "must be UTF-8"),
        (b"[]", "body", "must be a JSON object"),
        (b"null", "body", "must be a JSON object"),
        (b'{"address": "10.0.0.7", "weight": NaN}', "body", "NaN is not a JSON number"),
        (b'{"address": "10.0.0.7", "weight": 1e999}', "weight", "must be a whole number"),
        (b'{"address": "10.0.0.7", "address": "10.0.0.8"}', "address", "appears twice"),
        (b'{"address": "10.0.0.7", "meta": {"a": "1", "a": "2"}}', "a", "appears twice"),
        ({**GOOD, "adress": "10.0.0.8"}, "adress", "is unknown"),
        ({**GOOD, "": 1}, "", "is unknown"),
        ({**GOOD, "checks": {}}, "checks[0].type", "is required"),
        ({**GOOD, "checks": [{"type": "tcp"}]}, "checks[0].port", "is required: the instance has no TCP port"),
        ({**GOOD, "checks": [{"port": 80}]}, "checks[0].type", "is required"),
        ({**GOOD, "checks": [TCP, {**TCP, "type": "script"}]}, "checks[1].type", "must be one of http, tcp, grpc"),
        ({**GOOD, "checks": [TCP] * 9}, "checks", "at most 8"),
        ({**GOOD, "checks": [{**TCP, "url": "http://x/"}]}, "checks[0].url", "is unknown"),
        ({**GOOD, "checks": [{**TCP, "port": 0}]}, "checks[0].port", "must be 1..65535"),
        ({**GOOD, "checks": [{**TCP, "port": "admin"}]}, "checks[0].port", "the name of a TCP port of the instance"),
        ({**GOOD, "checks": [{**TCP, "address": "web"}]}, "checks[0].address", "must be one of the addresses"),
        ({**GOOD, "checks": [{**TCP, "address": "10.0.0.9"}]}, "checks[0].address", "must be one of the addresses"),
        ({**GOOD, "checks": [{**TCP, "interval": 10**320}]}, "checks[0].interval", "must be a duration"),
        ({**GOOD, "checks": [{**TCP, "path": "/"}]}, "checks[0].path", "is only for type http"),
        ({**GOOD, "checks": [{**TCP, "service": "a"}]}, "checks[0].service", "is only for type grpc"),
        ({**GOOD, "checks": [{**TCP, "type": "http", "path": "x"}]}, "checks[0].path", "must begin with /"),
        ({**GOOD, "checks": [{**TCP, "type": "http", "path": "/a\r\nX: y"}]}, "checks[0].path", "visible ASCII"),
        ({**GOOD, "checks": [{**TCP, "type": "http", "path": "/" * 1025}]}, "checks[0].path", "1..1024"),
        ({**GOOD, "checks": [{**TCP, "type": "grpc", "service": "ä"}]}, "checks[0].service", "at most 255"),
        ({**GOOD, "checks": [{**TCP, "interval": 0.5}]}, "checks[0].interval", "must be 1 s to 3600 s"),
        ({**GOOD, "checks": [{**TCP, "interval": 5, "timeout": 6}]}, "checks[0].timeout", "must be 0.01 s to 5 s"),
        ({**GOOD, "checks": [{**TCP, "failure_threshold": 0}]}, "checks[0].failure_threshold", "must be 1..100"),
        ({**GOOD, "checks": [{**TCP, "on_failure": "reboot"}]}, "checks[0].on_failure", "must be one of not_ready"),
        ({"address": "8.8.8.8", "checks": [TCP]}, "checks[0].address", "in none of the networks of checks.allow"),
        ({"address": "169.254.169.254", "checks": [TCP]}, "checks[0].address", "link-local"),
        ({**GOOD, "addresses": []}, "addresses", "cannot be combined with address"),
        ({"addresses": []}, "addresses", "must name at least one address"),
        ({"addresses": "10.0.0.7,10.0.0.8"}, "addresses", "is ambiguous"),
        ({"addresses": [{"address": "10.0.0.7", "net": "x"}]}, "addresses[0].net", "is unknown"),
        ({"addresses": [{"network": "x"}]}, "addresses[0].address", "is required"),
        ({"addresses": ["10.0.0.7", {"address": "10.1.0.7", "network": "-"}]}, "addresses[1].network", "RFC 1123"),
        ({"addresses": [{"address": "10.1.0.7", "network": 5}]}, "addresses[0].network", "must be a string"),
        ({"addresses": [{"address": 5}]}, "addresses[0].address", "must be a string"),
        ({"addresses": ["10.0.0.7", {"address": "10.0.0.7", "network": "x"}]}, "addresses", "twice"),
        ({"address": {"address": "10.0.0.7", "network": "x"}}, "address", "must be a string"),
        ({"addresses": ["10.0.0.7", 5]}, "addresses[1]", "must be a string"),
        ({"addresses": ["10.0.0.7", "10.0.0.7"]}, "addresses", "twice"),
        ({"addresses": [f"10.0.0.{number}" for number in range(1, 18)]}, "addresses", "at most 16"),
        ({"address": "web.example.org:80"}, "address", "an IPv6 address or a host name"),
        ({"address": "10.0.0.07"}, "address", "an IPv6 address or a host name"),
        ({"address": "0.0.0.0"}, "address", "unspecified"),
        ({"address": "::"}, "address", "unspecified"),
        ({"address": "224.0.0.1"}, "address", "multicast"),
        ({"address": "ff02::1"}, "address", "multicast"),
        ({"address": "fe80::1%eth0"}, "address", "zone id"),
        ({"address": 167772167}, "address", "must be a string"),
        ({**GOOD, "ports": 8080, "port": 80}, "ports", "cannot be combined with port"),
        ({**GOOD, "ports": ["8080:80"]}, "ports[0]", "is ambiguous"),
        ({**GOOD, "ports": [{}]}, "ports[0].port", "is required"),
        ({**GOOD, "ports": [{"port": 70000}]}, "ports[0].port", "must be 1..65535"),
        ({**GOOD, "ports": [{"port": 0}]}, "ports[0].port", "must be 1..65535"),
        ({**GOOD, "ports": [{"port": -1}]}, "ports[0].port", "must be 1..65535"),
        ({**GOOD, "ports": [{"port": "80"}]}, "ports[0].port", "must be a whole number"),
        ({**GOOD, "ports": [{"port": True}]}, "ports[0].port", "must be a whole number"),
        ({**GOOD, "ports": {"http": 65536}}, "ports.http", "must be 1..65535"),
        ({**GOOD, "ports": [{"port": 1, "protocol": "icmp"}]}, "ports[0].protocol", "must be one of tcp, udp, sctp"),
        ({**GOOD, "ports": [{"port": 1, "name": "a" * 63}]}, "ports[0].name", "1..62"),
        ({**GOOD, "ports": [{"port": 1, "name": "80"}]}, "ports[0].name", "must not be a number"),
        ({**GOOD, "ports": [{"port": 1, "name": "_http"}]}, "ports[0].name", "underscore"),
        ({**GOOD, "ports": [{"port": 1, "name": "a"}, {"port": 2, "name": "a"}]}, "ports[1].name", "unique for tcp"),
        ({**GOOD, "ports": [{"port": 1, "tls": True}]}, "ports[0].tls", "is unknown"),
        ({**GOOD, "ports": [{"port": 1}] * 65}, "ports", "at most 64"),
        ({**GOOD, "ttl": 0}, "ttl", "must be 1s..24h"),
        ({**GOOD, "ttl": "0s"}, "ttl", "must be 1s..24h"),
        ({**GOOD, "ttl": 365 * 86_400}, "ttl", "must be 1s..24h"),
        ({**GOOD, "ttl": "soon"}, "ttl", "must be a duration"),
        ({**GOOD, "ttl": True}, "ttl", "must be a duration"),
        ({**GOOD, "ttl": 10**400}, "ttl", "must be a duration"),
        (b'{"address": "10.0.0.7", "ttl": 1e306}', "ttl", "must be a duration"),
        (b'{"address": "10.0.0.7", "ttl": 1e999}', "ttl", "must be a duration"),
        ({**GOOD, "ttl": 10, "lease": "ff"}, "lease", "cannot be combined with ttl"),
        ({**GOOD, "lease": 255}, "lease", "must be a lease id"),
        ({**GOOD, "hostname": "a.b"}, "hostname", "label"),
        ({**GOOD, "hostname": "-a"}, "hostname", "label"),
        ({**GOOD, "hostname": ""}, "hostname", "label"),
        ({**GOOD, "hostname": "\N{KELVIN SIGN}ube"}, "hostname", "label"),
        ({**GOOD, "ports": {"\N{KELVIN SIGN}": 80}}, "ports[0].name", "1..62"),
        ({**GOOD, "hostname": "a\r\nb"}, "hostname", "label"),
        ({**GOOD, "weight": 65536}, "weight", "must be 0..65535"),
        ({**GOOD, "weight": 1.5}, "weight", "must be a whole number"),
        ({**GOOD, "weight": 10**30}, "weight", "must be 0..65535"),
        ({**GOOD, "weight": "x"}, "weight", "must be a whole number"),
        ({**GOOD, "priority": -1}, "priority", "must be 0..65535"),
        ({**GOOD, "dns_ttl": 2**31}, "dns_ttl", "must be whole seconds"),
        ({**GOOD, "tags": "v2,v3"}, "tags", "is ambiguous"),
        ({**GOOD, "tags": [1]}, "tags[0]", "must be a string"),
        ({**GOOD, "tags": [""]}, "tags[0]", "must be 1..16384 characters"),
        ({**GOOD, "tags": ["x"] * 1025}, "tags", "at most 1024"),
        ({**GOOD, "meta": []}, "meta", "must be an object"),
        ({**GOOD, "meta": {"a": 1}}, "meta.a", "must be a string"),
        ({**GOOD, "meta": {"": "1"}}, "meta", "keys must be"),
        ({**GOOD, "meta": {"a": "x" * 1025}}, "meta.a", "at most 1024"),
        ({**GOOD, "status": "up"}, "status", "must be one of"),
        ({**GOOD, "status": 1}, "status", "must be one of"),
    ],
)
async def test_invalid_registration_names_the_field_and_changes_nothing(
    client: Any, body: Any, field: str, rule: str
) -> None:
    before = await client.request("PUT", FIRST, GOOD)
    response = await client.request("PUT", FIRST, body)
    assert_problem(response, 400)
    assert response.errors[0][0] == field
    assert rule in response.errors[0][1]
    assert response.revision == before.revision
    assert (await client.request("GET", FIRST)).json["revision"] == before.revision


async def test_field_error_includes_the_value(client: Any) -> None:
    response = await client.request("PUT", FIRST, {**GOOD, "ports": [{"port": 70000}]})
    assert response.json["errors"] == [{"field": "ports[0].port", "rule": "must be 1..65535", "value": 70000}]


async def test_all_field_errors_are_reported_together(client: Any) -> None:
    response = await client.request("PUT", FIRST, {"address": "::", "tags": [""], "hostname": "-"})
    assert {field for field, _ in response.errors} == {"address", "hostname", "tags[0]"}


@pytest.mark.parametrize(
    ("path", "field"),
    [
        ("/api/v1/namespaces/de.fault/services/web/instances/0", "namespace"),
        ("/api/v1/namespaces/default/services/-web/instances/0", "service"),
        (f"/api/v1/namespaces/default/services/{'a' * 64}/instances/0", "service"),
        ("/api/v1/namespaces/default/services/w%C3%A9b/instances/0", "service"),
        ("/api/v1/namespaces/default/services/%E2%84%AAube/instances/0", "service"),
        ("/api/v1/namespaces/%E2%84%AAube/services/web/instances/0", "namespace"),
        ("/api/v1/namespaces/default/services/web%0D%0A/instances/0", "service"),
        ("/api/v1/namespaces/default/services/web/instances/a%20b", "id"),
        ("/api/v1/namespaces/default/services/web/instances/a%2Fb", "id"),
        ("/api/v1/namespaces/default/services/web/instances/a%00", "id"),
        (f"/api/v1/namespaces/default/services/web/instances/{'x' * 129}", "id"),
    ],
)
async def test_invalid_name_in_path_is_rejected(client: Any, path: str, field: str) -> None:
    for method, target in (("PUT", path), ("GET", path), ("DELETE", path), ("PUT", f"{path}/heartbeat")):
        response = await client.request(method, target, GOOD if method == "PUT" and target == path else None)
        assert_problem(response, 400)
        assert (response.errors[0][0], response.revision) == (field, 0)


@pytest.mark.parametrize(
    ("body", "field"),
    [
        ({}, "instances"),
        ({"instances": {}}, "instances[0]"),
        ({"instances": ["web"]}, "instances[0]"),
        ({"instances": [["default", "web"]]}, "instances[0]"),
        ({"instances": [["default", "web", 5]]}, "instances[0]"),
        ({"instances": [["default", "web", "0", "x"]]}, "instances[0][3]"),
        ({"instances": [["default", "web", "0"], ["de.fault", "web", "0"]]}, "instances[1][0]"),
        ({"instances": [["default", "web", "0", "0" * 16]]}, "instances[0][3]"),
        ({"instances": [["default", "web", "0", "8" + "0" * 15]]}, "instances[0][3]"),
        ({"instances": [["default", "web", "0", "1" * 17]]}, "instances[0][3]"),
        ({"instances": [["default", "w.b", "0", "1" * 16]]}, "instances[0][1]"),
        ({"instances": [["default", "", "0"]]}, "instances[0][1]"),
        ({"instances": [["default", "\N{KELVIN SIGN}", "0"]]}, "instances[0][1]"),
        ({"instances": [["default", "web", "a b"]]}, "instances[0][2]"),
        ({"instances": [], "force": True}, "force"),
        (b'{"instances": [], "instances": []}', "instances"),
        (b'{"instances": [], "instance\\u0073": []}', "instances"),
        (b'{"instances": [["\xff", "b", "c"]]}', "body"),
    ],
)
async def test_invalid_heartbeat_batch_names_the_item(client: Any, body: Any, field: str) -> None:
    response = await client.request("POST", "/api/v1/heartbeats", body)
    assert_problem(response, 400)
    assert response.errors[0][0] == field


@pytest.mark.parametrize(
    ("method", "path", "field", "rule"),
    [
        ("GET", f"{WEB}/instances?index=-1", "index", "must be a whole number"),
        ("GET", f"{WEB}/instances?wait=30s", "wait", "requires ?index=N"),
        ("GET", f"{WEB}/instances?index=0&wait=soon", "wait", "must be a duration"),
        ("GET", f"{WEB}/instances?index=0&wait=601s", "wait", "must be at most 600 s"),
        ("GET", f"{WEB}/instances?index=0&limit=0", "limit", "1..10000"),
        ("GET", f"{WEB}/instances?index=0&status=gone", "status", "must be one of"),
        ("GET", "/api/v1/kv/a/../b?index=0", "key", "must not contain"),
        ("GET", "/api/v1/leases/web?index=0", "lease", "must be a lease id"),
        ("GET", f"{WEB}/instances?consistency=eventual", "consistency", "must be stale or strong"),
        ("GET", f"{WEB}/instances?limit=0", "limit", "1..10000"),
        ("GET", f"{WEB}/instances?limit=10001", "limit", "1..10000"),
        ("GET", f"{WEB}/instances?limit=ten", "limit", "1..10000"),
        ("GET", f"{WEB}/instances?status=up", "status", "must be one of"),
        ("GET", f"{WEB}/instances?limt=5", "limt", "is unknown"),
        ("GET", f"{WEB}/instances?limit=1&limit=2", "limit", "appears twice"),
        ("GET", f"{FIRST}?visible=cluster", "visible", "is unknown"),
        ("PUT", f"{FIRST}?visible=all", "visible", "must be cluster"),
        ("PUT", f"{FIRST}?consistency=strong", "consistency", "is unknown"),
        ("PUT", f"{FIRST}?if_revision=-1", "if_revision", "must be a whole number"),
        ("PUT", f"{FIRST}?if_revision=x", "if_revision", "must be a whole number"),
        ("PUT", f"{FIRST}?lease=", "lease", "must be a lease id"),
        ("PUT", f"{FIRST}/heartbeat?lease=xyz", "lease", "must be a lease id"),
        ("DELETE", f"{FIRST}?lease=0", "lease", "must be a lease id"),
        ("DELETE", f"{FIRST}?%ff=1", "query", "must be UTF-8"),
        ("GET", "/api/v1/leases/zz", "lease", "must be a lease id"),
        ("GET", "/api/v1/kv/a?prefix=maybe", "prefix", "must be true or false"),
        ("GET", "/api/v1/kv/a?limit=5", "limit", "is only for ?prefix=true"),
        ("GET", "/api/v1/events?since=x", "since", "must be a whole number"),
        ("GET", "/api/v1/events?namespace=_", "namespace", "label"),
    ],
)
async def test_invalid_query_names_the_parameter(client: Any, method: str, path: str, field: str, rule: str) -> None:
    response = await client.request(method, path, GOOD if method == "PUT" and "heartbeat" not in path else None)
    assert_problem(response, 400)
    assert response.errors[0][0] == field
    assert rule in response.errors[0][1]
    assert response.revision == 0


@pytest.mark.parametrize(
    ("headers", "status"),
    [
        ({"Content-Encoding": "gzip"}, 415),
        ({"Content-Encoding": "br"}, 415),
        ({"Content-Type": "multipart/form-data; boundary=x"}, 415),
        ({"Origin": "http://evil.example"}, 403),
        ({"Origin": "null"}, 403),
        ({"Sec-Fetch-Site": "cross-site"}, 403),
        ({"Host": "evil.example"}, 403),
    ],
)
async def test_cross_site_and_encoded_requests_are_rejected(client: Any, headers: dict[str, str], status: int) -> None:
    response = await client.request("PUT", FIRST, GOOD, headers)
    assert_problem(response, status)
    assert response.revision == 0


@pytest.mark.parametrize(
    "kind", ["application/x-www-form-urlencoded", "text/plain", "application/octet-stream", "application/json", "?"]
)
async def test_request_content_type_is_ignored(client: Any, kind: str) -> None:
    assert (await client.request("PUT", FIRST, GOOD, {"Content-Type": kind})).status == 201


async def test_unexpected_body_is_rejected(client: Any) -> None:
    await client.request("PUT", FIRST, GOOD)
    response = await client.request("PUT", f"{FIRST}/heartbeat", {"ttl": 5})
    assert_problem(response, 400)
    assert response.errors == [("body", "must be empty for this endpoint")]
    assert (await client.request("PUT", f"{FIRST}/heartbeat", {})).status == 200


@pytest.mark.parametrize(
    ("path", "hint"),
    [
        ("/api/v1/services", "did you mean /api/v1/namespaces/{namespace}/services?"),
        ("/api/v1/namespace", "did you mean /api/v1/namespaces?"),
        ("/health", "did you mean /healthz?"),
        ("/api/v1/nothing", "the API is under /api/v1."),
    ],
)
async def test_unknown_path_suggests_the_nearest_one_and_docs(client: Any, path: str, hint: str) -> None:
    response = await client.request("GET", path)
    assert_problem(response, 404)
    assert response.json["detail"] == f"no such path; {hint} See /docs for all paths"


@pytest.mark.parametrize("method", ["POST", "PATCH", "TRACE", "PROPFIND"])
async def test_unsupported_method_is_405_with_allow(client: Any, method: str) -> None:
    response = await client.request(method, FIRST)
    assert_problem(response, 405)
    assert response.headers["Allow"] == "DELETE, GET, HEAD, OPTIONS, PUT"


async def test_options_returns_allow_and_no_cors_headers(client: Any) -> None:
    response = await client.request("OPTIONS", FIRST)
    assert (response.status, response.headers["Allow"]) == (204, "DELETE, GET, HEAD, OPTIONS, PUT")
    assert not [name for name in response.headers if name.lower().startswith("access-control")]
    asterisk = await client.raw(b"OPTIONS * HTTP/1.1\r\nHost: localhost\r\nConnection: close\r\n\r\n")
    assert asterisk.startswith(b"HTTP/1.1 204 ")


async def test_head_is_get_without_a_body(client: Any) -> None:
    await client.request("PUT", FIRST, GOOD)
    for path in (FIRST, "/healthz", f"{WEB}/instances", "/api/v1/namespaces/default/services/none"):
        get_response, head = await client.request("GET", path), await client.request("HEAD", path)
        assert (head.status, head.body) == (get_response.status, b"")
        assert head.headers["Content-Length"] == get_response.headers["Content-Length"]
        assert head.headers["Content-Type"] == get_response.headers["Content-Type"]


async def test_oversized_body_is_rejected_before_it_is_read(client: Any) -> None:
    head = b"PUT %s HTTP/1.1\r\nHost: localhost\r\nContent-Length: 104857600\r\n\r\n" % FIRST.encode()
    response = await client.raw_first_response(head + b"x" * 1000)
    assert response.startswith(b"HTTP/1.1 413 ")
    assert PROBLEM.encode() in response
    assert (await client.request("GET", "/healthz")).revision == 0


async def test_oversized_chunked_body_is_rejected_while_it_arrives(client: Any) -> None:
    async def endless() -> Any:
        for _ in range(limits.COMMAND_BYTES_MAX // 65_536 + 2):
            yield b" " * 65_536

    url = f"http://127.0.0.1:{client.port}{FIRST}"
    async with client.session.put(url, data=endless()) as response:
        assert (response.status, response.content_type) == (413, PROBLEM)
    assert client.server.app.bodies.bytes == 0


async def test_body_at_the_size_limit_is_accepted(client: Any) -> None:
    padded = json.dumps(GOOD).encode().ljust(limits.COMMAND_BYTES_MAX)
    assert (await client.request("PUT", FIRST, padded)).status == 201
    assert_problem(await client.request("PUT", FIRST, padded + b" "), 413)


async def test_internal_error_is_a_500_problem_without_details(client: Any, registry: Any, caplog: Any) -> None:
    def broken() -> int:
        raise RuntimeError("secret path")

    registry.staleness_ms = broken
    response = await client.request("GET", f"{WEB}/instances")
    assert_problem(response, 500)
    assert b"secret" not in response.body
    assert "internal error in a request handler" in caplog.text


# Properties

NAMES = st.sampled_from(sorted(requests.INSTANCE.fields.keys() | requests.SERVICE.fields.keys())) | st.sampled_from(
    ["checks", "min_healthy", "instances", "compare", "then", "else", "put", "get", "delete", "key", "value_base64"]
)
TEXTS = st.sampled_from(["10.0.0.7", "ready", "tcp", "web", "==", "version", "10s", "", "virtual"]) | st.text(
    max_size=8
)
JSON = st.recursive(
    st.none() | st.booleans() | st.integers(-(2**70), 2**70) | st.floats() | TEXTS,
    lambda inner: st.lists(inner, max_size=3) | st.dictionaries(NAMES | st.text(max_size=5), inner, max_size=5),
    max_leaves=12,
)
BODIES = st.dictionaries(NAMES, JSON, max_size=6) | JSON
TARGETS = st.sampled_from(
    [
        ("PUT", FIRST),
        ("PUT", f"{FIRST}/status"),
        ("PUT", f"{FIRST}/heartbeat"),
        ("PUT", WEB),
        ("POST", "/api/v1/heartbeats"),
        ("POST", "/api/v1/registrations"),
        ("POST", "/api/v1/leases"),
        ("POST", "/api/v1/txn"),
        ("DELETE", FIRST),
    ]
)
Send = Callable[..., Any]


@pytest.fixture
def send(registry: Any) -> Iterator[Send]:
    """A function that sends a request from a synchronous test."""
    with asyncio.Runner() as runner:
        context = serving(registry)
        client = runner.run(context.__aenter__())
        yield lambda *request: runner.run(client.request(*request))
        runner.run(context.__aexit__(None, None, None))


SLOW_PROPERTY = settings(max_examples=scaled(60, 150), suppress_health_check=[HealthCheck.function_scoped_fixture])


@SLOW_PROPERTY
@given(target=TARGETS, body=BODIES)
def test_any_json_gives_2xx_or_a_4xx_problem(send: Send, registry: Any, target: tuple[str, str], body: Any) -> None:
    before = registry.store.revision
    response = send(*target, json.dumps(body).encode())
    if response.status >= 300:
        assert 400 <= response.status < 500
        assert_problem(response, response.status)
        assert response.revision == before
    else:
        assert response.status in (200, 201, 204)


@SLOW_PROPERTY
@given(target=TARGETS, body=st.binary(max_size=60))
def test_any_bytes_give_2xx_or_a_4xx_problem(send: Send, target: tuple[str, str], body: bytes) -> None:
    response = send(*target, body)
    assert response.status < 500
    if response.status >= 300:
        assert_problem(response, response.status)


RAW = st.text(st.sampled_from("abAZ09-_.~%/?&=+:@!$'()*,;"), max_size=40)


@SLOW_PROPERTY
@given(method=st.sampled_from(["GET", "PUT", "DELETE", "HEAD"]), rest=RAW)
def test_any_path_gives_no_internal_error(send: Send, method: str, rest: str) -> None:
    for path in (f"/{rest}", f"/api/v1/kv/{rest}", f"{WEB}/instances/{rest}", f"{WEB}/instances?{rest}"):
        response = send(method, path)
        assert response.status < 500 or response.status == 503
        if response.status >= 400 and method != "HEAD":
            assert_problem(response, response.status)
