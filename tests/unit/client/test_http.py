"""The blocking HTTP client: URLs, keep-alive, failover, idempotency keys, tokens and TLS errors."""

import socket
import ssl
from collections.abc import Callable, Iterator
from pathlib import Path

import pytest

from discovery.client.http import Client, InvalidServer, Unreachable, path, with_query
from discovery.cluster.store.tables.idempotency import client_of
from harness.cluster.certificates import Authority
from harness.fakes import http_server


def closed_port() -> str:
    """Return the URL of a port with no listener."""
    with socket.socket() as sock:
        sock.bind(("127.0.0.1", 0))
        return f"http://127.0.0.1:{sock.getsockname()[1]}"


@pytest.fixture
def make_client() -> Iterator[Callable[..., Client]]:
    """Return a factory for clients that are closed after the test."""
    clients: list[Client] = []

    def make(*servers: str, **more: str) -> Client:
        clients.append(Client(servers, **more))
        return clients[-1]

    yield make
    for client in clients:
        client.close()


def test_path_segments_are_percent_encoded() -> None:
    assert path("services", "a/b ü") == "/api/v1/services/a%2Fb%20%C3%BC"


def test_query_omits_none_parameters() -> None:
    assert with_query("/x", {"a": None, "b": 0, "c": "1 2"}) == "/x?b=0&c=1+2"
    assert with_query("/x", {"a": None}) == "/x"


@pytest.mark.parametrize("url", ["ftp://x", "http://", "http://x:99999", "http://[::1", "//"])
def test_invalid_server_url_is_rejected(url: str) -> None:
    with pytest.raises(InvalidServer, match="HOST:PORT"):
        Client([url])


def test_server_url_scheme_is_optional(make_client, server) -> None:
    assert make_client(server.url.removeprefix("http://")).get("/x").ok


def test_connection_is_reused(make_client, server) -> None:
    client = make_client(server.url)
    for _ in range(3):
        assert client.get("/x").ok
    assert len({request.port for request in server.requests}) == 1


def test_connection_is_reopened_after_the_server_closes_it(make_client, server) -> None:
    server.respond_with((200, {}, {"Connection": "close"}), (200, {}))
    client = make_client(server.url)
    assert client.get("/a").ok
    assert client.get("/b").ok
    assert len({request.port for request in server.requests}) == 2


def test_unreachable_server_is_skipped_and_then_tried_last(make_client, server) -> None:
    client = make_client(closed_port(), server.url)
    assert client.get("/x").server == server.url
    assert client.server_list.order()[0] == server.url


def test_retried_write_reuses_its_idempotency_key(make_client, server, second_server) -> None:
    server.respond_with((504, {}))
    make_client(server.url, second_server.url).write("PUT", "/x", b"1")
    assert server.requests[0].headers["Idempotency-Key"] == second_server.requests[0].headers["Idempotency-Key"]


def test_separate_writes_have_different_idempotency_keys(make_client, server) -> None:
    client = make_client(server.url)
    client.write("PUT", "/x", b"1")
    client.write("PUT", "/x", b"1")
    keys = {request.headers["Idempotency-Key"] for request in server.requests}
    assert len(keys) == 2
    assert [client.startswith("client:") for client in set(map(client_of, keys))] == [True]


def test_last_error_response_is_returned_when_all_servers_fail(make_client, server) -> None:
    server.respond_with((503, {"detail": "no leader"}))
    assert make_client(closed_port(), server.url).get("/x").status == 503


def test_unreachable_lists_the_reason_for_each_server(make_client) -> None:
    first, second = closed_port(), closed_port()
    with pytest.raises(Unreachable, match=f"(?s){first}: Connection refused.*{second}: Connection refused"):
        make_client(first, second).get("/x")


def test_plain_http_to_an_https_server_suggests_https(make_client, tmp_path: Path) -> None:
    files = Authority(tmp_path).files("n1")
    context = ssl.SSLContext(ssl.PROTOCOL_TLS_SERVER)
    context.load_cert_chain(files.cert, files.key)
    with http_server.server(context) as server:
        plain = server.url.replace("https", "http")
        with pytest.raises(Unreachable, match=f"{plain}: the server expects HTTPS: use {server.url}$"):
            make_client(plain).get("/x")


def test_https_to_a_plain_server_says_that_it_has_no_tls(make_client, server) -> None:
    with pytest.raises(Unreachable, match="the server does not use TLS; write http:// before it, or check whether"):
        make_client(server.url.replace("http", "https")).get("/x")


def test_failover_on_timeout(make_client, server) -> None:
    with socket.socket() as silent:
        silent.bind(("127.0.0.1", 0))
        silent.listen()
        client = make_client(f"http://127.0.0.1:{silent.getsockname()[1]}", server.url)
        assert client.send("GET", "/x", timeout_s=0.1).server == server.url


def test_token_is_sent_as_bearer(make_client, server) -> None:
    make_client(server.url, token="secret").get("/x")
    assert server.requests[0].headers["Authorization"] == "Bearer secret"


def test_server_that_did_not_reset_the_connection_is_not_probed_for_https(make_client, monkeypatch) -> None:
    """The probe would add a second connection timeout to every failover."""
    monkeypatch.setattr("discovery.base.credentials.client_tls.speaks_tls", lambda *_: True)
    with pytest.raises(Unreachable, match=r"Connection refused$"):
        make_client(closed_port()).get("/x")


@pytest.mark.parametrize(
    ("status", "headers", "may_be_applied"),
    [
        (200, {}, False),
        (409, {}, True),
        (409, {"Idempotency-Key": "a"}, False),
        (401, {"Idempotency-Key": "a"}, True),
        (503, {"Idempotency-Key": "a"}, True),
    ],
)
def test_next_server_settles_an_unanswered_write_only_if_it_can_know(
    server, status: int, headers: dict[str, str], may_be_applied: bool
) -> None:
    server.respond_with((status, {"type": "/problems/some"}))
    with socket.create_server(("127.0.0.1", 0)) as silent:
        urls = [f"http://127.0.0.1:{silent.getsockname()[1]}", server.url]
        with Client(urls, timeout_s=0.5) as client:
            response = client.send("POST", "/api/v1/tokens", b"{}", headers)
    assert response.status == status
    assert response.may_be_applied == may_be_applied
