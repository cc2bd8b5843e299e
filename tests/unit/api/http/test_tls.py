"""HTTPS: a new certificate counts for new connections, one that does not fit never; clients may have to show one."""

from __future__ import annotations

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

from discovery import limits
from discovery.api import Settings, make_app, serve
from discovery.api.http import tls
from discovery.cli.root import group
from discovery.command import Put
from discovery.security import client_tls
from discovery.security.cert_reloader import CertReloader
from discovery.security.server_tls import InvalidCertificate, TlsFiles, load_https
from discovery.supervisor import upgrade_status
from harness.cluster.certificates import Authority


@pytest.fixture(scope="module")
def ours(tmp_path_factory: pytest.TempPathFactory) -> Authority:
    return Authority(tmp_path_factory.mktemp("ours"))


class Served:
    """A node by HTTPS, and clients of it."""

    def __init__(self, port: int, keeper: CertReloader, server: Any) -> None:
        self.port = port
        self.keeper = keeper
        self.server = server

    async def ask(self, context: ssl.SSLContext) -> tuple[bytes, str]:
        """The first line of an answer, and the serial of the certificate that was shown."""
        reader, writer = await asyncio.open_connection("127.0.0.1", self.port, ssl=context, server_hostname="n1")
        writer.write(b"GET /healthz HTTP/1.1\r\nHost: 127.0.0.1\r\nConnection: close\r\n\r\n")
        try:
            answer = await asyncio.wait_for(reader.read(), 20)
            return answer.partition(b"\r\n")[0], str(writer.get_extra_info("peercert")["serialNumber"])
        finally:
            writer.close()


@pytest.fixture
async def served(
    ours: Authority, registry: Any, request: pytest.FixtureRequest, monkeypatch: pytest.MonkeyPatch
) -> AsyncIterator[Served]:
    """As parameter ``asks``: clients must show a certificate; ``hurries``: they have little time."""
    manner = getattr(request, "param", "")
    asks = manner == "asks"
    if manner == "hurries":
        monkeypatch.setattr(limits, "HTTP_HANDSHAKE_S_MAX", 0.2)
    files = ours.files("n1")
    keeper = CertReloader(files if asks else msgspec.structs.replace(files, ca=""), "n1", load=load_https)
    bound = socket.create_server(("127.0.0.1", 0))
    server = make_app(registry, resolver=None, settings=Settings())  # type: ignore[arg-type]
    context = tls.context(lambda: keeper.current.server if keeper.current else None, require_client_cert=asks)
    runner = await serve(server, [bound], ssl_context=context, shutdown_timeout_s=0.2)
    yield Served(bound.getsockname()[1], keeper, server)
    await runner.cleanup()


@pytest.fixture
def believing(ours: Authority, monkeypatch: pytest.MonkeyPatch) -> ssl.SSLContext:
    monkeypatch.setenv(client_tls.CA_VARIABLE, ours.files("n1").ca)
    return client_tls.context()


async def test_a_new_certificate_is_shown_to_new_connections_and_one_that_does_not_fit_is_not(
    served: Served, ours: Authority, believing: ssl.SSLContext
) -> None:
    line, first = await served.ask(believing)
    assert line == b"HTTP/1.1 200 OK"
    ours.files("n1")  # made anew in its place
    served.keeper.reload()
    _, second = await served.ask(believing)
    assert second != first
    kept = Path(served.keeper._files.key).read_bytes()
    Path(served.keeper._files.key).write_bytes(b"no key")
    served.keeper.reload()
    assert "PEM" in served.keeper.load_error
    assert (await served.ask(believing))[1] == second
    Path(served.keeper._files.key).write_bytes(kept)


async def test_who_does_not_believe_the_authority_does_not_speak_to_it(served: Served) -> None:
    with pytest.raises(ssl.SSLCertVerificationError):
        await served.ask(ssl.create_default_context())


@pytest.mark.parametrize("served", ["asks"], indirect=True)
async def test_clients_show_a_certificate_where_they_must(
    served: Served, ours: Authority, believing: ssl.SSLContext, monkeypatch: pytest.MonkeyPatch
) -> None:
    with contextlib.suppress(OSError):
        assert (await served.ask(believing))[0] == b"", "no answer without a certificate"
    files = ours.files("client")
    monkeypatch.setenv(client_tls.CERT_VARIABLE, files.cert)
    monkeypatch.setenv(client_tls.KEY_VARIABLE, files.key)
    assert (await served.ask(client_tls.context()))[0] == b"HTTP/1.1 200 OK"


@pytest.mark.parametrize(("served", "said"), [("", "200"), ("asks", "it wants a certificate")], indirect=["served"])
async def test_a_node_is_healthy_whatever_its_certificate_is_for(
    served: Served, said: str, monkeypatch: pytest.MonkeyPatch
) -> None:
    """The health check of the image knows no authority, and asks by 127.0.0.1."""
    found = upgrade_status.Daemon(
        1, Path("/feed"), 2, f"https://127.0.0.1:{served.port}", requires_client_cert=said != "200"
    )
    monkeypatch.setattr(upgrade_status, "find", lambda place: found)
    done = await asyncio.to_thread(CliRunner().invoke, group, ["health", "--data-dir", "/data"])
    assert (done.exit_code, said in done.output) == (0, True), done.output


@pytest.mark.parametrize("served", ["hurries"], indirect=True)
async def test_a_handshake_that_is_not_finished_ends(served: Served) -> None:
    reader, writer = await asyncio.open_connection("127.0.0.1", served.port)
    writer.write(b"\x16\x03\x01\x02\x00")
    assert await asyncio.wait_for(reader.read(), 10) == b""
    writer.close()


@pytest.mark.parametrize(
    ("offered", "chosen"), [(["h2", "http/1.1"], "http/1.1"), (["h2"], "h2"), (["grpc-exp", "h2"], "h2")]
)
async def test_clients_that_may_choose_speak_http_1_and_only_those_of_xds_http_2(
    served: Served, believing: ssl.SSLContext, offered: list[str], chosen: str
) -> None:
    believing.set_alpn_protocols(offered)
    _, writer = await asyncio.open_connection("127.0.0.1", served.port, ssl=believing, server_hostname="n1")
    assert writer.get_extra_info("ssl_object").selected_alpn_protocol() == chosen
    writer.close()


def test_files_that_clients_cannot_be_shown_are_named(ours: Authority) -> None:
    files = ours.files("n1")
    for wrong, host, part, words in (
        (msgspec.structs.replace(files, key="/no/key"), "", "key", "cannot be read"),
        (files, "elsewhere.example", "cert", "elsewhere.example"),
        (msgspec.structs.replace(files, ca=files.key), "", "ca", "no certificate of an authority"),
        (TlsFiles(files.key, files.key, ""), "", "cert", "PEM"),
    ):
        with pytest.raises(InvalidCertificate, match=words) as caught:
            load_https(wrong, host)
        assert caught.value.part == part


@pytest.mark.parametrize("version", [b"1.0", b"1.1"])
async def test_large_response_is_complete_before_the_connection_closes(
    served: Served, believing: ssl.SSLContext, registry: Any, version: bytes
) -> None:
    for number in range(12):
        await registry.write(Put(str(number), bytes(limits.VALUE_BYTES_MAX)))
    reader, writer = await asyncio.open_connection("127.0.0.1", served.port, ssl=believing, server_hostname="n1")
    with contextlib.closing(writer):
        writer.write(b"GET /api/v1/kv/?prefix=true HTTP/%b\r\nHost: 127.0.0.1\r\nConnection: close\r\n\r\n" % version)
        body = (await asyncio.wait_for(reader.read(), 60)).partition(b"\r\n\r\n")[2]
    assert len(msgspec.json.decode(body)["items"]) == 12


async def test_malformed_request_gets_400_over_tls(served: Served, believing: ssl.SSLContext) -> None:
    reader, writer = await asyncio.open_connection("127.0.0.1", served.port, ssl=believing, server_hostname="n1")
    with contextlib.closing(writer):
        writer.write(b"GET\r\n\r\n")
        assert (await asyncio.wait_for(reader.read(), 20)).startswith(b"HTTP/1.1 400 ")
