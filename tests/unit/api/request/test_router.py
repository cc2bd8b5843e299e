"""The router matches raw paths. It decodes parameters after splitting, and never the rest of a path."""

import pytest

from discovery.api.request.router import Endpoint, Route, Router
from discovery.api.routes import ROUTES
from discovery.base.errors import InvalidInput
from discovery.integrations.consul.routes import ROUTES as CONSUL_ROUTES

ROUTER = Router(ROUTES)


@pytest.mark.parametrize(
    ("path", "name", "parameters"),
    [
        ("/healthz", "healthz", {}),
        ("/api/v1/namespaces", "namespaces", {}),
        ("/api/v1/namespaces/default/services", "services", {"namespace": "default"}),
        ("/api/v1/namespaces/a/services/b", "service", {"namespace": "a", "service": "b"}),
        ("/api/v1/namespaces/a/services/b/instances", "service_instances", {"namespace": "a", "service": "b"}),
        ("/api/v1/namespaces/a/services/b/instances/c", "instance", {"namespace": "a", "service": "b", "id": "c"}),
        (
            "/api/v1/namespaces/a/services/b/instances/c%2Fd/heartbeat",
            "heartbeat",
            {"namespace": "a", "service": "b", "id": "c/d"},
        ),
        ("/api/v1/kv/", "kv", {"key": ""}),
        ("/api/v1/kv/a//b/%2F+", "kv", {"key": "a//b/%2F+"}),
        ("/api/v1/kv/instances", "kv", {"key": "instances"}),
    ],
)
def test_path_matches_its_route(path: str, name: str, parameters: dict[str, str]) -> None:
    match = ROUTER.match(path)
    assert match is not None
    assert (match[0].name, match[1]) == (name, parameters)


@pytest.mark.parametrize(
    ("path", "pattern", "parameters"),
    [
        ("agent/service/deregister/pg/one", "agent/service/deregister/{id+}", {"id": "pg/one"}),
        ("agent/service/pg%2Fone%2525/", "agent/service/{id+}", {"id": "pg/one%25/"}),
        ("agent/service/register", "agent/service/register", {}),
        ("agent/service/register/x", "agent/service/{id+}", {"id": "register/x"}),
        ("agent/service/maintenance", "agent/service/{id+}", {"id": "maintenance"}),
        ("query/a/b/execute", "query/{id+}/execute", {"id": "a/b"}),
        ("query/execute", "query/{id+}", {"id": "execute"}),
        ("query/a%2Fexecute", "query/{id+}", {"id": "a/execute"}),
        ("connect/intentions/match", "connect/{rest*}", {"rest": "intentions/match"}),
    ],
)
def test_rest_parameter_spans_segments(path: str, pattern: str, parameters: dict[str, str]) -> None:
    match = Router(CONSUL_ROUTES).match(f"/v1/{path}")
    assert match is not None
    assert (match[0].pattern, match[1]) == (f"/v1/{pattern}", parameters)


@pytest.mark.parametrize(
    "path",
    [
        "",
        "*",
        "//healthz",
        "/healthz/",
        "/%68ealthz",
        "/api/v1",
        "/api/v1/",
        "/api/v1/kv",
        "/api/v2/namespaces",
        "/api/v1/namespaces/",
        "/api/v1/namespaces//services",
        "/api/v1/namespaces/a/services/b/instances/c/status/d",
        "/api/v1/../../healthz",
        "/api/v1%2Fnamespaces",
    ],
)
def test_other_paths_do_not_match(path: str) -> None:
    assert ROUTER.match(path) is None


def test_parameter_with_invalid_encoding_is_rejected() -> None:
    with pytest.raises(InvalidInput, match="namespace must be"):
        ROUTER.match("/api/v1/namespaces/%zz/services")


@pytest.mark.parametrize(
    ("path", "pattern"),
    [
        ("/api/v1/services", "/api/v1/namespaces/{namespace}/services"),
        ("/api/v1/services/web", "/api/v1/namespaces/{namespace}/services"),
        ("/api/v1/kv", "/api/v1/kv/{key*}"),
        ("/api/v1/members", "/api/v1/cluster/members"),
        ("/API/V2/instances/", "/api/v1/instances"),
        ("/metric", "/metrics"),
        ("/api/v1", None),
        ("/favicon.ico", None),
        pytest.param("/x" * 4_000, None, id="long"),
    ],
)
def test_nearest_path(path: str, pattern: str | None) -> None:
    assert ROUTER.nearest(path) == pattern


def test_allow_includes_head_with_get_and_always_options() -> None:
    endpoint = Endpoint(None, permission="open")
    assert Route("x", "/x", {"GET": endpoint, "PUT": endpoint}).allow == "GET, HEAD, OPTIONS, PUT"
    assert Route("x", "/x", {"POST": endpoint}).allow == "OPTIONS, POST"


def test_route_names_are_unique_metric_labels() -> None:
    names = [route.name for route in ROUTES]
    assert len(set(names)) == len(names)
    assert "unmatched" not in names


def test_only_a_route_that_says_so_ignores_a_final_slash() -> None:
    router = Router([*ROUTES, Route("app", "/apps/{id}", {}, ignores_final_slash=True)])
    assert router.match("/apps/a/") == router.match("/apps/a")
    assert router.match("/apps/a") is not None
    assert router.match("/apps/a//") is None
    assert router.match("/api/v1/namespaces/") is None
