"""HTTPS: certificate reloads, client certificates, the handshake timeout and ALPN."""

import asyncio
import contextlib
import socket
import ssl
from collections.abc import AsyncIterator
from pathlib import Path
from typing import Any

import msgspec
import pytest
from click.testing import CliRunner

from discovery.api.app import ApiSettings, make_app, serve
from discovery.api.http import tls
from discovery.base import limits
from discovery.base.command import Put
from discovery.base.credentials import client_tls
from discovery.base.credentials.cert_reloader import CertReloader
from discovery.base.credentials.server_tls import InvalidCertificate, TlsFiles, load_https
from discovery.cli.root import group
from discovery.supervisor import upgrade_status
from harness.cluster.certificates import Authority


@pytest.fixture(scope="module")
def ca(tmp_path_factory: pytest.TempPathFactory) -> Authority:
    return Authority(tmp_path_factory.mktemp("ca"))


class Served:
    """A node that serves HTTPS."""

    def __init__(self, port: int, reloader: CertReloader, server: Any) -> None:
        self.port = port
        self.reloader = reloader
        self.server = server

    async def get_health(self, context: ssl.SSLContext) -> tuple[bytes, str]:
        """Return the status line of a response and the serial number of the server's certificate."""
        reader, writer = await asyncio.open_connection("127.0.0.1", self.port, ssl=context, server_hostname="n1")
        writer.write(b"GET /healthz HTTP/1.1\r\nHost: 127.0.0.1\r\nConnection: close\r\n\r\n")
        try:
            response = await asyncio.wait_for(reader.read(), 20)
            return response.partition(b"\r\n")[0], str(writer.get_extra_info("peercert")["serialNumber"])
        finally:
            writer.close()


@pytest.fixture
async def served(
    ca: Authority, registry: Any, request: pytest.FixtureRequest, monkeypatch: pytest.MonkeyPatch
) -> AsyncIterator[Served]:
    """Parameter ``mtls`` requires client certificates, and ``short_handshake`` lowers the handshake timeout."""
    mode = getattr(request, "param", "")
    mtls = mode == "mtls"
    if mode == "short_handshake":
        monkeypatch.setattr(limits, "HTTP_HANDSHAKE_S_MAX", 0.2)
    files = ca.files("n1")
    reloader = CertReloader(files if mtls else msgspec.structs.replace(files, ca=""), "n1", load=load_https)
    bound = socket.create_server(("127.0.0.1", 0))
    server = make_app(registry, resolver=None, settings=ApiSettings())  # type: ignore[arg-type]
    context = tls.context(lambda: reloader.current.server if reloader.current else None, require_client_cert=mtls)
    runner = await serve(server, [bound], ssl_context=context, shutdown_timeout_s=0.2)
    yield Served(bound.getsockname()[1], reloader, server)
    await runner.cleanup()


@pytest.fixture
def client_context(ca: Authority, monkeypatch: pytest.MonkeyPatch) -> ssl.SSLContext:
    monkeypatch.setenv(client_tls.CA_VARIABLE, ca.files("n1").ca)
    return client_tls.context().current()


async def test_reload_uses_a_valid_certificate_and_ignores_an_invalid_one(
    served: Served, ca: Authority, client_context: ssl.SSLContext
) -> None:
    line, first = await served.get_health(client_context)
    assert line == b"HTTP/1.1 200 OK"
    ca.files("n1")  # replaces the files
    served.reloader.reload()
    _, second = await served.get_health(client_context)
    assert second != first
    original_key = Path(served.reloader._files.key).read_bytes()
    Path(served.reloader._files.key).write_bytes(b"no key")
    served.reloader.reload()
    assert "PEM" in served.reloader.load_error
    assert (await served.get_health(client_context))[1] == second
    Path(served.reloader._files.key).write_bytes(original_key)


async def test_client_without_the_ca_cannot_connect(served: Served) -> None:
    with pytest.raises(ssl.SSLCertVerificationError):
        await served.get_health(ssl.create_default_context())


@pytest.mark.parametrize("served", ["mtls"], indirect=True)
async def test_client_certificate_is_required_when_configured(
    served: Served, ca: Authority, client_context: ssl.SSLContext, monkeypatch: pytest.MonkeyPatch
) -> None:
    with contextlib.suppress(OSError):
        assert (await served.get_health(client_context))[0] == b"", "no response without a certificate"
    files = ca.files("client")
    monkeypatch.setenv(client_tls.CERT_VARIABLE, files.cert)
    monkeypatch.setenv(client_tls.KEY_VARIABLE, files.key)
    assert (await served.get_health(client_tls.context()))[0] == b"HTTP/1.1 200 OK"


@pytest.mark.parametrize(
    ("served", "expected"), [("", "200"), ("mtls", "a client certificate is required")], indirect=["served"]
)
async def test_health_command_does_not_verify_the_certificate(
    served: Served, expected: str, monkeypatch: pytest.MonkeyPatch
) -> None:
    """The health check of the container image has no CA and connects to 127.0.0.1."""
    items = upgrade_status.Daemon(
        1, Path("/feed"), 2, f"https://127.0.0.1:{served.port}", requires_client_cert=expected != "200"
    )
    monkeypatch.setattr(upgrade_status, "find", lambda place: items)
    result = await asyncio.to_thread(CliRunner().invoke, group, ["health", "--data-dir", "/data"])
    assert (result.exit_code, expected in result.output) == (0, True), result.output


@pytest.mark.parametrize("served", ["short_handshake"], indirect=True)
async def test_incomplete_handshake_times_out(served: Served) -> None:
    reader, writer = await asyncio.open_connection("127.0.0.1", served.port)
    writer.write(b"\x16\x03\x01\x02\x00")
    assert await asyncio.wait_for(reader.read(), 10) == b""
    writer.close()


@pytest.mark.parametrize(
    ("offered", "chosen"), [(["h2", "http/1.1"], "http/1.1"), (["h2"], "h2"), (["grpc-exp", "h2"], "h2")]
)
async def test_alpn_prefers_http_1_1_and_allows_h2_for_xds(
    served: Served, client_context: ssl.SSLContext, offered: list[str], chosen: str
) -> None:
    client_context.set_alpn_protocols(offered)
    _, writer = await asyncio.open_connection("127.0.0.1", served.port, ssl=client_context, server_hostname="n1")
    assert writer.get_extra_info("ssl_object").selected_alpn_protocol() == chosen
    writer.close()


def test_invalid_certificate_files_are_named(ca: Authority) -> None:
    files = ca.files("n1")
    for wrong, host, part, words in (
        (msgspec.structs.replace(files, key="/no/key"), "", "key", "cannot be read"),
        (files, "elsewhere.example", "cert", "elsewhere.example"),
        (msgspec.structs.replace(files, ca=files.key), "", "ca", "contains no CA certificate"),
        (TlsFiles(files.key, files.key, ""), "", "cert", "PEM"),
    ):
        with pytest.raises(InvalidCertificate, match=words) as caught:
            load_https(wrong, host)
        assert caught.value.part == part


@pytest.mark.parametrize("version", [b"1.0", b"1.1"])
async def test_large_response_is_complete_before_the_connection_closes(
    served: Served, client_context: ssl.SSLContext, registry: Any, version: bytes
) -> None:
    for number in range(12):
        await registry.write(Put(str(number), bytes(limits.VALUE_BYTES_MAX)))
    reader, writer = await asyncio.open_connection("127.0.0.1", served.port, ssl=client_context, server_hostname="n1")
    with contextlib.closing(writer):
        writer.write(b"GET /api/v1/kv/?prefix=true HTTP/%b\r\nHost: 127.0.0.1\r\nConnection: close\r\n\r\n" % version)
        body = (await asyncio.wait_for(reader.read(), 60)).partition(b"\r\n\r\n")[2]
    assert len(msgspec.json.decode(body)["items"]) == 12


async def test_malformed_request_gets_400_over_tls(served: Served, client_context: ssl.SSLContext) -> None:
    reader, writer = await asyncio.open_connection("127.0.0.1", served.port, ssl=client_context, server_hostname="n1")
    with contextlib.closing(writer):
        writer.write(b"GET\r\n\r\n")
        assert (await asyncio.wait_for(reader.read(), 20)).startswith(b"HTTP/1.1 400 ")


@pytest.mark.parametrize("served", ["mtls"], indirect=True)
async def test_identity_of_a_service_is_no_client_certificate(
    served: Served, ca: Authority, client_context: ssl.SSLContext, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setenv(client_tls.CERT_VARIABLE, ca.service_files().cert)
    with contextlib.suppress(OSError):
        assert (await served.get_health(client_tls.context()))[0] == b""
