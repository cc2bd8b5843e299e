"""Certificate errors name their remedy, in every client of the HTTP API."""

from __future__ import annotations

import asyncio
import contextlib
import socket
import ssl
import time
from collections.abc import Iterator
from pathlib import Path

import pytest
from click.testing import CliRunner

from discovery.cli.root import group
from discovery.client import async_http
from discovery.edge.feed_client import FeedClient
from discovery.edge.replica import Replica
from discovery.feed.server import FeedHub
from discovery.security import ca, client_tls
from harness.cluster.certificates import Authority
from harness.fakes import http_server
from harness.waiting import until

DAY_S = 86_400
REMEDIES = {
    "no CA": "pass the cluster's CA certificate with --ca-file",
    "wrong CA": "pass the cluster's CA certificate with --ca-file",
    "expired": "certificate has expired; run `discovery certs renew NODE`",
    "not listening": "Connection refused",
}


@contextlib.contextmanager
def failing_server(case: str, directory: Path, monkeypatch: pytest.MonkeyPatch) -> Iterator[str]:
    """Yield the URL of an HTTPS server that a client cannot connect to."""
    authority = Authority(directory / "cluster")
    files, issued = authority.files("n1"), time.time() - (3 * DAY_S if case == "expired" else 0)
    authority.install(files, ca.issue(authority.pair, ca.Subject("n1", addresses=("127.0.0.1",)), 1, issued))
    monkeypatch.delenv(client_tls.CA_VARIABLE, raising=False)
    if case != "no CA":
        trusted = Authority(directory / "other") if case == "wrong CA" else authority
        monkeypatch.setenv(client_tls.CA_VARIABLE, str(trusted.ca))
    if case == "not listening":
        with socket.socket() as sock:
            sock.bind(("127.0.0.1", 0))
            yield f"https://127.0.0.1:{sock.getsockname()[1]}"
        return
    context = ssl.SSLContext(ssl.PROTOCOL_TLS_SERVER)
    context.load_cert_chain(files.cert, files.key)
    with http_server.server(context) as server:
        yield server.url


def assert_explained(text: str, case: str) -> None:
    assert REMEDIES[case] in text
    assert "_ssl.c" not in text
    assert "SSLContext" not in text


@pytest.mark.parametrize("case", REMEDIES)
@pytest.mark.parametrize("command", ["services", "status", "watch"])
def test_command_explains_the_error(tmp_path, monkeypatch, command: str, case: str) -> None:
    with failing_server(case, tmp_path, monkeypatch) as url:
        result = CliRunner().invoke(group, [command, "--server", url])
    assert result.exit_code == 1
    assert_explained(result.stderr, case)


@pytest.mark.parametrize("case", REMEDIES)
async def test_async_client_explains_the_error(tmp_path, monkeypatch, case: str) -> None:
    with failing_server(case, tmp_path, monkeypatch) as url:
        async with async_http.AsyncClient([url]) as client:
            with pytest.raises(async_http.Unreachable) as caught:
                await client.send("GET", "/")
    assert_explained(str(caught.value), case)


@pytest.mark.parametrize("case", REMEDIES)
async def test_edge_warning_explains_the_error(tmp_path, monkeypatch, caplog, case: str) -> None:
    with failing_server(case, tmp_path, monkeypatch) as url:
        task = asyncio.create_task(FeedClient(Replica("e1", FeedHub()), [url]).run())
        await until(lambda: "cannot follow any node" in caplog.text)
        task.cancel()
        await asyncio.gather(task, return_exceptions=True)
    assert_explained(caplog.text, case)


def test_verification_is_the_same_on_every_python(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    """From 3.13, the default context rejects certificates without key identifiers, which the nodes accept."""
    create = ssl.create_default_context

    def create_strict(**options: object) -> ssl.SSLContext:
        strict = create(**options)
        strict.verify_flags |= ssl.VERIFY_X509_STRICT
        return strict

    monkeypatch.setattr(ssl, "create_default_context", create_strict)
    context = client_tls.context(Authority(tmp_path).ca)
    assert not context.verify_flags & ssl.VERIFY_X509_STRICT
    assert (context.verify_mode, context.check_hostname) == (ssl.CERT_REQUIRED, True)
