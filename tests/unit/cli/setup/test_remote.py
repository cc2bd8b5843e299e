"""The join secret reaches only a server that the pinned CA vouches for."""

import contextlib
import json
import socket
import ssl
import threading
import time
from collections.abc import Iterator
from http.server import BaseHTTPRequestHandler, HTTPServer
from pathlib import Path

import pytest
from msgspec.structs import replace

from discovery.base.access import join_token
from discovery.cli.setup import remote
from discovery.cli.setup.errors import SetupError
from discovery.security import ca

OURS, OTHER = (ca.new_authority(name, 1, time.time()) for name in ("ours", "other"))


@contextlib.contextmanager
def server(
    folder: Path, issuer: ca.Pair, address: str, body: bytes
) -> Iterator[tuple[join_token.JoinToken, list[str]]]:
    """Serve ``body`` over HTTPS. Yield a token that pins our CA, and the Authorization headers received."""
    received: list[str] = []

    class Handler(BaseHTTPRequestHandler):
        def do_GET(self) -> None:
            received.extend(self.headers.get_all("Authorization", []))
            self.rfile.read(int(self.headers.get("Content-Length", 0)))
            self.send_response(200)
            self.send_header("X-Registry-Node", "n1")
            self.send_header("Content-Length", str(len(body)))
            self.end_headers()
            self.wfile.write(body)

        do_POST = do_GET

    pair = ca.issue(issuer, ca.Subject("n1", (), (address,)), 1, time.time())
    (folder / "pair.pem").write_bytes(pair.cert + pair.key)
    context = ssl.SSLContext(ssl.PROTOCOL_TLS_SERVER)
    context.load_cert_chain(folder / "pair.pem")
    with HTTPServer(("127.0.0.1", 0), Handler) as http:
        http.socket = context.wrap_socket(http.socket, server_side=True)
        thread = threading.Thread(target=http.serve_forever, args=(0.01,))
        thread.start()
        try:
            urls = (f"https://127.0.0.1:{http.server_port}",)
            yield join_token.JoinToken("node", urls, join_token.fingerprint(OURS.cert.decode()), "a.secret"), received
        finally:
            http.shutdown()
            thread.join()


def join(token: join_token.JoinToken) -> str:
    return remote.Remote(token, *remote.fetch_pinned_ca(token)).add_member("n2", "127.0.0.1:1", "https://127.0.0.1:2")


def response(bundle: bytes) -> bytes:
    return json.dumps({"ca": bundle.decode(), "chain": "", "id": "n2", "role": "voter"}).encode()


def test_verified_server_receives_the_secret(tmp_path: Path) -> None:
    with server(tmp_path, OURS, "127.0.0.1", response(OURS.cert)) as (token, received):
        assert join(token) == "voter"
    assert received == ["Bearer a.secret"]


@pytest.mark.parametrize(
    ("issuer", "address", "body", "message"),
    [
        (OTHER, "127.0.0.1", response(OTHER.cert), "CA is not the one"),
        (OTHER, "127.0.0.1", response(OTHER.cert + OURS.cert), "not signed by the CA in the join token"),
        (OURS, "127.0.0.9", response(OURS.cert), "mismatch"),
        (OURS, "127.0.0.1", b"<html>", "not from a node"),
        (OURS, "127.0.0.1", b"[]", "not from a node"),
    ],
    ids=["other CA", "our CA in the response only", "other address", "not JSON", "other JSON"],
)
def test_unverified_server_never_receives_the_secret(
    tmp_path: Path, issuer: ca.Pair, address: str, body: bytes, message: str
) -> None:
    with server(tmp_path, issuer, address, body) as (token, received), pytest.raises(SetupError, match=message):
        join(token)
    assert received == []


def test_slow_member_is_tried_if_the_external_url_fails(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    connect = socket.create_connection

    def time_out_once(*arguments):
        monkeypatch.setattr(socket, "create_connection", connect)
        raise TimeoutError

    monkeypatch.setattr(socket, "create_connection", time_out_once)
    with server(tmp_path, OURS, "127.0.0.1", response(OURS.cert)) as (token, _), socket.socket() as closed:
        closed.bind(("127.0.0.1", 0))
        external = f"https://127.0.0.1:{closed.getsockname()[1]}"
        assert join(replace(token, servers=(external, *token.servers), external=external)) == "voter"
