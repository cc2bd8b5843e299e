"""Probes against local servers, most of which misbehave. A probe is bounded in time and in bytes read."""

from __future__ import annotations

import asyncio
import re
import resource
import time
from contextlib import asynccontextmanager
from pathlib import Path

import msgspec
import pytest
from h2.config import H2Configuration
from h2.connection import H2Connection
from h2.events import DataReceived, RequestReceived, StreamEnded

from discovery import limits
from discovery.checks import grpc_health
from discovery.checks.probes import Prober
from discovery.command import ReportChecks, encode
from discovery.model import Check, Verdict

HTTP = Check("http", 0, path="/health?a=%20b", timeout_ms=500)
OK = b"HTTP/1.1 200 OK\r\nContent-Length: 2\r\n\r\nok"
HINTS = b"HTTP/1.1 103 Early Hints\r\nLink: </a.css>\r\n\r\n"


@pytest.fixture
def prober():
    return Prober("n1")


@asynccontextmanager
async def server(handler, host="127.0.0.1"):
    """Serve each connection with ``handler(reader, writer)``, and yield the port."""

    async def handle(reader, writer):
        try:
            await handler(reader, writer)
        except (ConnectionError, asyncio.IncompleteReadError):
            pass
        finally:
            writer.close()

    listener = await asyncio.start_server(handle, host, 0)
    try:
        yield listener.sockets[0].getsockname()[1]
    finally:
        listener.close()


def responding_with(data, requests=None):
    async def handler(reader, writer):
        head = await reader.readuntil(b"\r\n\r\n")
        if requests is not None:
            requests.append(head)
        writer.write(data)
        await writer.drain()

    return handler


async def attempt(prober, check, port, address="127.0.0.1"):
    return await prober.attempt(msgspec.structs.replace(check, port=port), address)


async def test_http_probe_requests_path_and_passes_on_200(prober):
    requests = []
    async with server(responding_with(OK, requests)) as port:
        assert await attempt(prober, HTTP, port) == ""
    head = requests[0].decode()
    assert head.startswith("GET /health?a=%20b HTTP/1.1\r\n")
    assert f"Host: 127.0.0.1:{port}\r\n" in head
    assert "(health check by n1)" in head


async def test_http_probe_over_ipv6(prober):
    async with server(responding_with(OK), "::1") as port:
        assert await attempt(prober, HTTP, port, "::1") == ""


async def test_redirect_fails_and_is_not_followed(prober):
    followed = []
    async with server(responding_with(OK, followed)) as other:
        redirect = f"HTTP/1.1 302 Found\r\nLocation: http://127.0.0.1:{other}/\r\nContent-Length: 0\r\n\r\n".encode()
        async with server(responding_with(redirect)) as port:
            assert "status 302 (redirects are not followed)" in await attempt(prober, HTTP, port)
    assert followed == []


@pytest.mark.parametrize(
    ("response", "failure"),
    [
        (b"HTTP/1.1 503 <script>\r\nContent-Length: 0\r\n\r\n", "status 503"),
        (b"SSH-2.0-OpenSSH_9.6\r\n\r\n", "invalid response"),
        (b"", "invalid response"),
        (b"HTTP/2.0 200 OK\r\n\r\n", "invalid response"),
        (b"HTTP/1.1 2000\r\n\r\n", "invalid response"),
        (HINTS, "invalid response"),
        (b"\0" * 1_000_000, "invalid response"),
    ],
)
async def test_bad_response_fails_without_quoting_the_server(prober, response, failure):
    async with server(responding_with(response)) as port:
        result = await attempt(prober, HTTP, port)
    assert result.startswith(f"http 127.0.0.1:{port}/health?a=%20b: ")
    assert result.endswith(failure)


async def test_status_line_is_parsed_byte_by_byte(prober):
    async def slowly(reader, writer):
        for byte in b"HTTP/1.1 204 No Content\r\n":
            writer.write(bytes((byte,)))
            await writer.drain()
            await asyncio.sleep(0)
        writer.write(b"X: y\r\n" * 100_000)
        await writer.drain()

    async with server(slowly) as port:
        assert await attempt(prober, HTTP, port) == ""


@pytest.mark.parametrize(
    ("response", "failure"),
    [
        (OK, ""),
        (b"HTTP/1.1 204 No Content\r\n\r\n", ""),
        (b"HTTP/1.1 503 No\r\ncontent-length:0\r\n\r\n", "status 503"),
        (b"HTTP/1.1 200 OK\r\nContent-Length: 3\r\n\r\nok", "timed out after 0.5 s"),
        (HINTS + OK, ""),
        (b"HTTP/1.1 102\r\n\r\n" + HINTS + b"HTTP/1.1 503 No\r\nContent-Length: 0\r\n\r\n", "status 503"),
        (HINTS, "timed out after 0.5 s"),
        (b"HTTP/1.1 101 Switching Protocols\r\nContent-Length: 0\r\n\r\n", "status 101"),
    ],
)
async def test_response_end_is_detected_when_server_keeps_connection_open(prober, response, failure):
    async def keep_open(reader, writer):
        for byte in response:
            writer.write(bytes((byte,)))
            await writer.drain()
        await reader.read()

    async with server(keep_open) as port:
        assert (await attempt(prober, HTTP, port)).endswith(failure or "")
        assert bool(await attempt(prober, HTTP, port)) == bool(failure)


async def test_full_batch_of_longest_verdicts_fits_one_command(prober):
    path = "/" + "x" * (limits.CHECK_PATH_CHARS_MAX - 1)
    async with server(responding_with(b"HTTP/1.1 302 Found\r\nContent-Length: 0\r\n\r\n"), "::1") as port:
        failure = await attempt(prober, Check("http", 0, path=path), port, "::1")
    assert failure.endswith("…: status 302 (redirects are not followed)")
    names = ("n" * limits.LABEL_CHARS_MAX, "s" * limits.LABEL_CHARS_MAX, "i" * limits.INSTANCE_ID_CHARS_MAX)
    verdict = Verdict(*names, 2**63 - 1, "not_ready", failure + "f" * 64, overdue=True)
    command = ReportChecks((verdict,) * limits.VERDICTS_PER_COMMAND_MAX)
    assert len(encode(command, None, "n1")) <= limits.COMMAND_BYTES_MAX


async def test_closed_port_fails_with_connection_refused(prober):
    async with server(responding_with(OK)) as port:
        pass
    for kind in ("http", "tcp", "grpc"):
        check = Check(kind, port, path="/" if kind == "http" else "", timeout_ms=500)
        assert "connection refused" in await prober.attempt(check, "127.0.0.1")


async def trickle(reader, writer):
    writer.write(b"HTTP/1.1 200 OK\r\n\r\n")
    while True:
        writer.write(b".")
        await writer.drain()
        await asyncio.sleep(0.01)


async def hang(reader, writer):
    await reader.read()


@pytest.mark.parametrize("handler", [trickle, hang])
@pytest.mark.parametrize("kind", ["http", "grpc"])
async def test_hanging_or_trickling_server_times_out(prober, handler, kind):
    check = Check(kind, 0, path="/" if kind == "http" else "", timeout_ms=200)
    async with server(handler) as port:
        start = time.monotonic()
        result = await attempt(prober, check, port)
        assert 0.15 < time.monotonic() - start < 10
    assert "timed out after 0.2 s" in result or (kind == "grpc" and handler is trickle)


async def test_endless_response_is_read_only_up_to_limit(prober):
    sent = [0]

    async def endless(reader, writer):
        await reader.readuntil(b"\r\n\r\n")
        writer.write(b"HTTP/1.1 200 OK\r\nContent-Encoding: gzip\r\n\r\n")
        while True:
            writer.write(b"\0" * 65536)
            await writer.drain()
            sent[0] += 65536

    before = resource.getrusage(resource.RUSAGE_SELF).ru_maxrss
    async with server(endless) as port:
        assert await attempt(prober, msgspec.structs.replace(HTTP, timeout_ms=5_000), port) == ""
    assert sent[0] < 32 * 1024 * 1024  # at most what the kernel buffers
    assert resource.getrusage(resource.RUSAGE_SELF).ru_maxrss - before < 64 * 1024


async def test_tcp_probe_passes_when_port_is_open(prober):
    async with server(hang) as port:
        assert await attempt(prober, Check("tcp", 0), port) == ""


def grpc(states, requests):
    """Return a ``grpc.health.v1`` handler that reports the given state for each service."""

    async def handler(reader, writer):
        connection, body = H2Connection(H2Configuration(client_side=False)), bytearray()
        connection.initiate_connection()
        writer.write(connection.data_to_send())
        while data := await reader.read(65536):
            for event in connection.receive_data(data):
                if isinstance(event, RequestReceived):
                    requests.append(dict(event.headers))
                elif isinstance(event, DataReceived):
                    body += event.data
                elif isinstance(event, StreamEnded):
                    respond(connection, event.stream_id, body[5:])
            writer.write(connection.data_to_send())

    def respond(connection, stream, message):
        service = message[2 if len(message) < 130 else 3 :].decode()
        head = [(":status", "200"), ("content-type", "application/grpc")]
        if service not in states:
            connection.send_headers(stream, [*head, ("grpc-status", "5")], end_stream=True)
            return
        connection.send_headers(stream, head)
        reply = bytes((8, states[service])) if states[service] else b""
        connection.send_data(stream, b"\0" + len(reply).to_bytes(4, "big") + reply)
        connection.send_headers(stream, [("grpc-status", "0")], end_stream=True)

    return handler


async def test_grpc_probe_reports_serving_status(prober):
    requests, long = [], "a" * 200
    states = {"": 1, "shop.Cart": 2, long: 1, "new": 0}
    async with server(grpc(states, requests)) as port:
        for service, failure in (
            ("", ""), (long, ""), ("shop.Cart", "status NOT_SERVING"), ("new", "status UNKNOWN"),
            ("other", "does not know this service"),
        ):  # fmt: skip
            result = await attempt(prober, Check("grpc", 0, service=service), port)
            assert result.endswith(failure)
            assert bool(result) == bool(failure)
    assert requests[0][b":path"] == b"/grpc.health.v1.Health/Check"


async def test_grpc_check_leaves_no_reference_cycle(prober, freed):
    async with server(grpc({"": 1}, [])) as port:
        assert await attempt(prober, Check("grpc", 0), port) == ""
    await freed(lambda obj: isinstance(obj, H2Connection) and obj.config.client_side)


async def test_grpc_probe_of_http_server_fails(prober):
    async with server(responding_with(OK)) as port:
        assert "invalid response" in await attempt(prober, Check("grpc", 0, timeout_ms=500), port)


@pytest.mark.parametrize("frames", [limits.CHECK_FRAMES_MAX + 1, limits.CHECK_ANSWER_BYTES_MAX // 17 + 10])
async def test_grpc_response_frames_are_limited(prober, frames):
    """Each frame blocks the event loop for 0.05 ms, so a thousand frames would delay heartbeats."""

    async def flood(reader, writer):
        connection = H2Connection(H2Configuration(client_side=False))
        connection.initiate_connection()
        for _ in range(frames):
            connection.ping(b"12345678")
        writer.write(connection.data_to_send())
        await reader.read()

    async with server(flood) as port:
        assert "invalid response" in await attempt(prober, Check("grpc", 0), port)


def test_grpc_health_imports_only_limits_from_this_package():
    """A running node of the previous release imports the new module, while its other modules are still the old ones."""
    source = Path(grpc_health.__file__).read_text()
    assert re.findall(r"^ *(?:from|import) discovery.*", source, re.M) == ["from discovery import limits"]


def test_grpc_health_messages_match_protobuf_encoding():
    assert grpc_health.encode_request("") == b""
    assert grpc_health.encode_request("ab") == b"\x0a\x02ab"
    assert grpc_health.encode_request("a" * 255)[:3] == b"\x0a\xff\x01"
    with pytest.raises(ValueError, match="invalid HealthCheckResponse"):
        grpc_health.decode_response(b"\x12\x01a")
