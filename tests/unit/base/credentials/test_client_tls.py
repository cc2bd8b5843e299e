"""Every client of the HTTP API explains certificate errors, and follows its CA file."""

import asyncio
import contextlib
import functools
import math
import socket
import ssl
import threading
import time
from collections.abc import Iterator
from pathlib import Path

import pytest
from click.testing import CliRunner

from discovery.base.credentials import client_tls
from discovery.base.system import user_files
from discovery.cli.root import group
from discovery.client import AsyncClient, Client, async_http, http, operations, profile
from discovery.cluster.feed.server import FeedHub
from discovery.daemon.edge.feed_client import FeedClient
from discovery.daemon.edge.replica import Replica
from discovery.integrations.syncs.cluster.remote import Remote
from discovery.security import ca
from harness.checkers.client_files import ClientFiles, server_of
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
    context = client_tls.context(Authority(tmp_path).ca).current()
    assert not context.verify_flags & ssl.VERIFY_X509_STRICT
    assert (context.verify_mode, context.check_hostname) == (ssl.CERT_REQUIRED, True)


@pytest.mark.parametrize("user", ["Client", "AsyncClient", "run", "agent"])
async def test_running_client_follows_its_ca_file_and_token_file(tmp_path, monkeypatch, user: str) -> None:
    files = ClientFiles(tmp_path)
    ca_file, token_file = files.ca_file, files.token_file
    async with contextlib.AsyncExitStack() as stack:
        server = stack.enter_context(server_of(files.authority))
        profile.write(tmp_path / "client.toml", profile.Profile((server.url,), ca_file, token_file))
        monkeypatch.setenv(profile.VARIABLE, str(tmp_path / "client.toml"))
        if user in ("run", "agent"):
            monkeypatch.setenv(client_tls.CA_VARIABLE, str(ca_file))
        if user == "Client":
            send = functools.partial(asyncio.to_thread, stack.enter_context(Client()).instances, "web")
        elif user == "AsyncClient":
            send = functools.partial((await stack.enter_async_context(AsyncClient())).instances, "web")
        elif user == "agent":
            agent = await stack.enter_async_context(async_http.AsyncClient([server.url], "", str(token_file)))
            send = functools.partial(agent.send, "GET", "/")
        else:
            client = stack.enter_context(
                http.Client([server.url], token_file=token_file, tls_context=client_tls.context)
            )
            send = functools.partial(asyncio.to_thread, client.get, "/")
        monkeypatch.setattr(operations, "retry_delay_s", lambda *_: math.inf)  # the library gives up after one attempt
        await files.assert_followed(send, server)


@pytest.mark.parametrize("content", ["", "not PEM\n"])
def test_unusable_client_certificate_is_explained(tmp_path, content):
    certificate = tmp_path / "client.pem"
    certificate.write_text(content)

    with pytest.raises(OSError, match=r"client\.pem: must be a certificate in PEM format, with its private key in "):
        client_tls.PemFiles(cert=certificate).load()


@pytest.fixture
def disk_is_back(monkeypatch: pytest.MonkeyPatch) -> Iterator[threading.Event]:
    """Let each read of a file hang while the event is clear."""
    is_back, read_bytes = threading.Event(), user_files.read_bytes

    def read(*arguments, **options):
        assert is_back.wait(5), "the caller has waited for the disk"
        return read_bytes(*arguments, **options)

    monkeypatch.setattr(user_files, "read_bytes", read)
    is_back.set()
    yield is_back
    is_back.set()


async def test_asyncio_client_keeps_its_token_while_the_disk_hangs(tmp_path, disk_is_back) -> None:
    (tmp_path / "token").write_text("new")
    client = async_http.AsyncClient(["http://127.0.0.1:1"], "old", str(tmp_path / "token"))
    disk_is_back.clear()
    assert client._read_token() == "old"
    disk_is_back.set()
    await until(lambda: client._read_token() == "new")


def test_sync_keeps_its_token_while_the_disk_hangs(tmp_path, disk_is_back) -> None:
    (tmp_path / "token").write_text("new")
    remote = Remote(["http://127.0.0.1:1"], "old", tmp_path / "token")
    disk_is_back.clear()
    assert remote.client("http://127.0.0.1:1")._read_token() == "old"


def test_loop_starts_a_connection_while_the_disk_of_its_ca_file_hangs(disk_is_back) -> None:
    context = client_tls.ReloadingContext(client_tls.PemFiles())
    context._files = client_tls.PemFiles(cert="client.pem")
    disk_is_back.clear()
    assert context.wrap_bio(ssl.MemoryBIO(), ssl.MemoryBIO(), server_hostname="localhost")
