"""Checks that a running client follows its CA file and its token file."""

import contextlib
import ssl
from collections.abc import Awaitable, Callable, Iterator
from pathlib import Path

import pytest

from discovery.client import Unavailable, http
from harness.cluster.certificates import Authority
from harness.fakes import http_server


@contextlib.contextmanager
def server_of(authority: Authority) -> Iterator[http_server.Server]:
    """Run an HTTPS server that closes each connection after one response."""
    files = authority.files("n1", "127.0.0.1")
    context = ssl.SSLContext(ssl.PROTOCOL_TLS_SERVER)
    context.load_cert_chain(files.cert, files.key)
    with http_server.server(context) as server:
        server.respond_with((200, {"instances": []}, {"Connection": "close"}))
        yield server


class ClientFiles:
    """A client's files. At first they hold an old token, and another CA than ``authority``."""

    def __init__(self, directory: Path) -> None:
        self.authority = Authority(directory / "cluster")
        self._other = Authority(directory / "other")
        self.ca_file = directory / "ca.pem"
        self.token_file = directory / "token"
        self.ca_file.write_bytes(self._other.pair.cert)
        self.token_file.write_text("old")

    async def assert_followed(self, send: Callable[[], Awaitable[object]], server: http_server.Server) -> None:
        """Change the files, and assert that each request to a server of ``authority`` uses their current content."""
        other = self._other.pair.cert
        await _assert_untrusted(send)
        self.ca_file.write_bytes(other + self.authority.pair.cert)
        self.token_file.write_text("new")
        await send()
        assert server.requests[-1].headers["Authorization"] == "Bearer new"
        self.ca_file.write_bytes(other[:100])  # it is being rewritten
        await send()
        self.ca_file.write_bytes(other)
        await _assert_untrusted(send)


async def _assert_untrusted(send: Callable[[], Awaitable[object]]) -> None:
    with pytest.raises((Unavailable, http.Unreachable), match="not signed by a trusted CA"):
        await send()
