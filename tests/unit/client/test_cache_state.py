"""The requests of a cache and of single calls, for services with and without failover."""

import json
import math
from typing import Any

import msgspec

from discovery.api.schema import views
from discovery.base.model import Instance, InstanceRecord
from discovery.client import Client
from discovery.client.cache_state import CacheState
from discovery.client.operations import Operations
from discovery.client.protocol import Response, Sleep, Stream

SYNCED = {"kind": "synced", "revision": 1}


def settings(**fields: Any) -> dict[str, Any]:
    return {"kind": "put", "revision": 1, "resource": "service", "namespace": "default", "settings": fields}


class Cache:
    """A cache whose streams the test serves."""

    def __init__(self) -> None:
        self.now = 0.0
        self.state = CacheState(Operations(lambda: self.now, 1.0), "default", "web", lambda: None)
        self.operation = self.state.follow()
        self.stream: Any = next(self.operation)

    def serve(self, *messages: dict[str, Any], status: int = 200, headers: dict[str, str] | None = None) -> None:
        """Respond to the current request, and continue until the next one."""
        if status == 200 and self.stream.on_headers(headers or {}):
            all(self.stream.on_line(json.dumps(message).encode() + b"\n") for message in messages)
        assert isinstance(self.operation.send(Response(status, {}, b"{}", "http://a")), Sleep)
        self.stream = next(self.operation)
        assert isinstance(self.stream, Stream)


def test_cache_watches_other_sites_only_while_the_service_has_failover() -> None:
    cache = Cache()
    cache.serve(settings(prefer=["zone"]), SYNCED)
    assert cache.stream.path == "/api/v1/watch?namespace=default&service=web&since=1"
    cache.serve(settings(failover=["east"]), SYNCED)
    assert cache.stream.path == "/api/v1/watch?namespace=default&service=web&sites=true"
    cache.serve(settings(), SYNCED)
    assert cache.stream.path == "/api/v1/watch?namespace=default&service=web"


def test_quick_reconnection_is_no_outage() -> None:
    cache = Cache()
    cache.serve(settings(), SYNCED)
    cache.now += 0.5
    cache.serve(SYNCED)
    assert cache.state.since_outage_s() == math.inf


def test_attempt_that_succeeds_only_after_a_cut_is_an_outage() -> None:
    cache = Cache()
    cache.serve(settings(), SYNCED)
    cache.now += 25
    assert cache.state.since_outage_s() == 0
    cache.serve(SYNCED)
    cache.now += 1
    assert cache.state.since_outage_s() == 1
    assert cache.state.error is None


def test_error_is_an_outage() -> None:
    cache = Cache()
    cache.serve(status=503)
    cache.now += 1
    assert cache.state.since_outage_s() == 1


def test_cache_is_not_loaded_before_the_other_sites_are() -> None:
    cache = Cache()
    cache.serve(settings(failover=["east"]), SYNCED)
    assert not cache.state.loaded
    cache.serve(settings(failover=["east"]), SYNCED)
    assert cache.state.loaded


def test_call_reads_other_sites_only_if_it_fails_over(server: Any) -> None:
    local = {"namespace": "default", "service": "web", "id": "a", "addresses": ["10.0.0.1"], "ports": []}
    local |= {"status": "ready", "tags": [], "meta": {}, "weight": 1, "priority": 0}
    with Client(server.url) as client:
        server.respond_with((200, {"instances": []}))
        assert not client.select("web").groups
        server.respond_with((200, {"instances": [local], "settings": {"failover": ["*"]}}))
        assert client.pick("web").id == "a"
        assert len(server.requests) == 2
        server.respond_with((200, {"instances": [], "settings": {"failover": ["*"]}}), (200, {"sites": []}))
        assert not client.select("web").groups
        assert server.requests[-1].path.endswith("/web/sites")


def test_cache_follows_the_allowed_callers() -> None:
    cache = Cache()
    for fields, callers in (({"allow_from": ["a/b", "c/*"]}, ("a/b", "c/*")), ({}, ())):
        cache.serve(settings(**fields), SYNCED)
        assert cache.state.current.settings.allow_from == callers


def stale(node: str, view: str | None = None) -> dict[str, str]:
    """Return the headers of a server that has no leader."""
    headers = {"x-registry-node": node, "x-registry-revision": "1", "x-registry-staleness-ms": "60000"}
    return headers if view is None else headers | {"x-registry-view": view}


def test_only_its_own_agent_or_a_current_server_ends_the_view_of_a_cache() -> None:
    cache = Cache()
    cache.serve(SYNCED, headers=stale("own", view="7"))

    assert not cache.stream.on_headers(stale("other"))
    assert cache.stream.on_headers(stale("own", view="0"))
    assert cache.stream.on_headers({"x-registry-node": "other"})


def test_cache_without_a_current_server_listens_to_its_own_agent() -> None:
    cache = Cache()
    cache.serve(SYNCED, headers=stale("own", view="0"))

    assert cache.stream.on_headers(stale("own", view="0"))
    assert cache.stream.on_line(json.dumps(SYNCED).encode() + b"\n")
    assert not cache.state.connected
    assert not cache.stream.on_line(json.dumps(settings()).encode() + b"\n")  # the agent has a leader again


def suspect(host: str, mark: str) -> dict[str, Any]:
    spec = Instance("default", "web", host, ("10.0.0.1",), host=host, marks=(mark,))
    view = msgspec.to_builtins(views.instance(InstanceRecord(spec, 0, 1, 1, 1), None, None, "cluster.local"))
    return {"kind": "put", "revision": 1, "resource": "instance", "id": host, "instance": view}


def suspects(cache: Cache) -> set[str]:
    return {instance.id for instance in cache.state.current.instances if instance.is_suspect}


def test_cache_ignores_marks_while_it_is_stale() -> None:
    cache = Cache()
    cache.serve(suspect("h1", "host"), suspect("h2", "port"), SYNCED)
    cache.serve(status=503)
    assert suspects(cache) == {"h1", "h2"}

    cache.now += 3
    cache.serve(status=503)
    assert not suspects(cache)

    cache.serve(SYNCED)
    assert suspects(cache) == {"h1", "h2"}


def test_stale_cache_keeps_the_closed_ports_of_its_host_while_its_agent_responds() -> None:
    own_agent = {"x-registry-node": "h1", "x-registry-view": "0"}
    cache = Cache()
    cache.serve(suspect("h1", "port"), suspect("h2", "port"), SYNCED, headers=own_agent)

    cache.now += 60
    cache.serve(SYNCED, headers=own_agent | {"x-registry-staleness-ms": "60000"})
    cache.serve(status=503)
    assert suspects(cache) == {"h1"}

    cache.now += 60
    cache.serve(status=503)
    assert not suspects(cache)
