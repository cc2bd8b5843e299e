"""Responses that the tested Consul release does not send, or not on demand."""

import contextlib
import json
import threading
from collections.abc import Callable, Iterator
from http.server import BaseHTTPRequestHandler, ThreadingHTTPServer
from typing import Any
from unittest.mock import Mock
from urllib.parse import parse_qs, urlsplit

import pytest

from discovery.integrations.syncs.consul import client as module
from discovery.integrations.syncs.consul.adapter import ConsulAdapter
from discovery.integrations.syncs.consul.client import ConsulClient
from discovery.integrations.syncs.consul.convert import CopiedServices
from discovery.integrations.syncs.engine.model import SourceUnavailable
from discovery.integrations.syncs.source_http import RequestFailed

Reply = tuple[int, dict[str, str], object]


@contextlib.contextmanager
def serving(reply: Callable[[str, int], Reply]) -> Iterator[ConsulClient]:
    """Yield a client of a server that answers by path and blocking index."""

    class Handler(BaseHTTPRequestHandler):
        def do_GET(self) -> None:
            url = urlsplit(self.path)
            status, headers, body = reply(url.path, int(parse_qs(url.query).get("index", ["0"])[0]))
            self.send_response(status)
            for name, value in headers.items():
                self.send_header(name, value)
            self.end_headers()
            self.wfile.write(body if isinstance(body, bytes) else json.dumps(body).encode())

        def do_POST(self) -> None:
            self.rfile.read(int(self.headers["Content-Length"]))
            self.do_GET()

        def log_message(self, format: str, *args: Any) -> None:
            pass

    with ThreadingHTTPServer(("127.0.0.1", 0), Handler) as server:
        threading.Thread(target=server.serve_forever, args=(0.01,), daemon=True).start()
        client = ConsulClient([f"http://127.0.0.1:{server.server_address[1]}"], lambda: "s3cret")
        with contextlib.closing(client):
            try:
                yield client
            finally:
                server.shutdown()


@pytest.mark.parametrize(
    ("reply", "reason"),
    [
        ((200, {"X-Consul-Results-Filtered-By-ACLs": "true"}, []), "ACLs hide part of the catalog"),
        ((200, {"X-Consul-KnownLeader": "false"}, []), "has no leader"),
        ((200, {}, {"not": "a list"}), "cannot decode"),
        ((502, {}, "bad token s3cret"), r"502 .*bad token \[redacted\]"),
        ((502, {}, b"\x1b[2J"), r"502 .*: \\x1b\[2J"),
        ((301, {"Location": "/elsewhere"}, []), "returned 301"),
    ],
)
def test_doubtful_response_is_not_an_empty_service(reply: Reply, reason: str) -> None:
    with serving(lambda path, index: reply) as client, pytest.raises(SourceUnavailable, match=reason):
        ConsulAdapter(client, CopiedServices()).read(("default", "web"), 30)


@pytest.mark.parametrize(
    ("dump", "authorizations"),
    [
        ([{"Node": "a", "Checks": []}], [{"Allow": True}] * 2),
        ([{"Node": "a", "Services": [{"ID": "web", "Service": "web"}]}], [{"Allow": True}] * 2),
        ({"Nodes": []}, [{"Allow": True}] * 2),
        ([{"Node": "a", "Services": [], "Checks": []}], []),
    ],
)
def test_unknown_format_of_an_internal_route_is_not_a_catalog(dump: object, authorizations: object) -> None:
    sink = Mock(**{"replace.side_effect": AssertionError("the catalog was accepted")})
    with (
        serving(lambda path, index: (200, {}, authorizations if "acl" in path else dump)) as client,
        pytest.raises(SourceUnavailable, match="cannot decode"),
    ):
        ConsulAdapter(client, CopiedServices()).follow("", sink, threading.Event())


def test_oversized_response_is_refused(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(module.limits, "CONSUL_SOURCE_BYTES_MAX", 10)
    with serving(lambda path, index: (200, {}, "x" * 20)) as client, pytest.raises(RequestFailed, match="exceeds 10"):
        client.get("/v1/kv/a")


def test_watch_leaves_a_query_that_waits_for_the_index_of_a_previous_cluster(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(module, "PROBE_INTERVAL_S", 0.02)
    replaced, done = threading.Event(), threading.Event()

    def reply(path: str, index: int) -> Reply:
        if index:
            replaced.set()
            done.wait(60)
            done.set()
        return 200, {"X-Consul-Index": "3" if replaced.is_set() else "90"}, [replaced.is_set()]

    with serving(reply) as client:
        watch = client.watch("/v1/kv/a", threading.Event())
        try:
            assert [next(watch).index, next(watch).index, done.is_set()] == [90, 3, False]
        finally:
            done.set()


def test_token_variable_is_validated_without_showing_it(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.delenv(module.TOKEN_FILE_VARIABLE, raising=False)
    monkeypatch.setenv(module.TOKEN_VARIABLE, " s3cret\r\n")
    assert module.token_source(None)() == "s3cret"
    monkeypatch.setenv(module.TOKEN_VARIABLE, "s3cret\nmore")
    with pytest.raises(RequestFailed, match=r"^CONSUL_HTTP_TOKEN must contain one token and nothing else$"):
        module.token_source(None)
