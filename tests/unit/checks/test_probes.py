"""The tries against real servers, most of them hostile: none costs more than its time and a few kilobytes."""

from __future__ import annotations

import asyncio
import resource
import time
from contextlib import asynccontextmanager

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
async def server(talk, host="127.0.0.1"):
    """Gives each connection to ``talk(reader, writer)``; yields the port."""

    async def handle(reader, writer):
        try:
            await talk(reader, writer)
        except (ConnectionError, asyncio.IncompleteReadError):
            pass
        finally:
            writer.close()

    made = await asyncio.start_server(handle, host, 0)
    try:
        yield made.sockets[0].getsockname()[1]
    finally:
        made.close()


def says(data, seen=None):
    async def talk(reader, writer):
        head = await reader.readuntil(b"\r\n\r\n")
        if seen is not None:
            seen.append(head)
        writer.write(data)
        await writer.drain()

    return talk


async def attempt(prober, check, port, address="127.0.0.1"):
    return await prober.attempt(msgspec.structs.replace(check, port=port), address)


async def test_an_http_check_asks_for_its_path_at_the_address_and_passes_by_200(prober):
    seen = []
    async with server(says(OK, seen)) as port:
        assert await attempt(prober, HTTP, port) == ""
    head = seen[0].decode()
    assert head.startswith("GET /health?a=%20b HTTP/1.1\r\n")
    assert f"Host: 127.0.0.1:{port}\r\n" in head
    assert "(health check by n1)" in head


async def test_ipv6(prober):
    async with server(says(OK), "::1") as port:
        assert await attempt(prober, HTTP, port, "::1") == ""


async def test_a_redirect_is_a_failure_and_nobody_follows_it(prober):
    followed = []
    async with server(says(OK, followed)) as other:
        there = f"HTTP/1.1 302 Found\r\nLocation: http://127.0.0.1:{other}/\r\nContent-Length: 0\r\n\r\n".encode()
        async with server(says(there)) as port:
            assert "answered 302, and redirects are not followed" in await attempt(prober, HTTP, port)
    assert followed == []


@pytest.mark.parametrize(
    ("answer", "fault"),
    [
        (b"HTTP/1.1 503 <script>\r\nContent-Length: 0\r\n\r\n", "answered 503"),
        (b"SSH-2.0-OpenSSH_9.6\r\n\r\n", "not what the protocol allows"),
        (b"", "not what the protocol allows"),
        (b"HTTP/2.0 200 OK\r\n\r\n", "not what the protocol allows"),
        (b"HTTP/1.1 2000\r\n\r\n", "not what the protocol allows"),
        (HINTS, "not what the protocol allows"),
        (b"\0" * 1_000_000, "not what the protocol allows"),
    ],
)
async def test_bad_answers_are_failures_in_our_own_words(prober, answer, fault):
    async with server(says(answer)) as port:
        found = await attempt(prober, HTTP, port)
    assert found.startswith(f"http 127.0.0.1:{port}/health?a=%20b: ")
    assert found.endswith(fault)


async def test_of_an_http_answer_the_first_line_counts_however_it_comes(prober):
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
    ("answer", "fault"),
    [
        (OK, ""),
        (b"HTTP/1.1 204 No Content\r\n\r\n", ""),
        (b"HTTP/1.1 503 No\r\ncontent-length:0\r\n\r\n", "answered 503"),
        (b"HTTP/1.1 200 OK\r\nContent-Length: 3\r\n\r\nok", "no answer within 0.5 s"),
        (HINTS + OK, ""),
        (b"HTTP/1.1 102\r\n\r\n" + HINTS + b"HTTP/1.1 503 No\r\nContent-Length: 0\r\n\r\n", "answered 503"),
        (HINTS, "no answer within 0.5 s"),
        (b"HTTP/1.1 101 Switching Protocols\r\nContent-Length: 0\r\n\r\n", "answered 101"),
    ],
)
async def test_who_leaves_the_connection_open_after_his_answer_has_answered(prober, answer, fault):
    async def keeps(reader, writer):
        for byte in answer:
            writer.write(bytes((byte,)))
            await writer.drain()
        await reader.read()

    async with server(keeps) as port:
        assert (await attempt(prober, HTTP, port)).endswith(fault or "")
        assert bool(await attempt(prober, HTTP, port)) == bool(fault)


async def test_a_whole_command_of_the_longest_verdicts_can_be_written(prober):
    path = "/" + "x" * (limits.CHECK_PATH_CHARS_MAX - 1)
    async with server(says(b"HTTP/1.1 302 Found\r\nContent-Length: 0\r\n\r\n"), "::1") as port:
        fault = await attempt(prober, Check("http", 0, path=path), port, "::1")
    assert fault.endswith("…: answered 302, and redirects are not followed")
    names = ("n" * limits.LABEL_CHARS_MAX, "s" * limits.LABEL_CHARS_MAX, "i" * limits.INSTANCE_ID_CHARS_MAX)
    verdict = Verdict(*names, 2**63 - 1, "not_ready", fault + "f" * 64, overdue=True)
    command = ReportChecks((verdict,) * limits.VERDICTS_PER_COMMAND_MAX)
    assert len(encode(command, None, "n1")) <= limits.COMMAND_BYTES_MAX


async def test_a_port_that_nobody_listens_on(prober):
    async with server(says(OK)) as port:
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


@pytest.mark.parametrize("talk", [trickle, hang])
@pytest.mark.parametrize("kind", ["http", "grpc"])
async def test_who_hangs_or_trickles_costs_the_timeout(prober, talk, kind):
    check = Check(kind, 0, path="/" if kind == "http" else "", timeout_ms=200)
    async with server(talk) as port:
        began = time.monotonic()
        found = await attempt(prober, check, port)
        assert 0.15 < time.monotonic() - began < 10
    assert "no answer within 0.2 s" in found or (kind == "grpc" and talk is trickle)


async def test_of_an_answer_without_end_a_few_kilobytes_are_read(prober):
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
    assert sent[0] < 32 * 1024 * 1024  # what the kernel buffers
    assert resource.getrusage(resource.RUSAGE_SELF).ru_maxrss - before < 64 * 1024


async def test_tcp_passes_when_somebody_listens(prober):
    async with server(hang) as port:
        assert await attempt(prober, Check("tcp", 0), port) == ""


def grpc(known, seen):
    """A server of ``grpc.health.v1``: states by service."""

    async def talk(reader, writer):
        connection, body = H2Connection(H2Configuration(client_side=False)), bytearray()
        connection.initiate_connection()
        writer.write(connection.data_to_send())
        while data := await reader.read(65536):
            for event in connection.receive_data(data):
                if isinstance(event, RequestReceived):
                    seen.append(dict(event.headers))
                elif isinstance(event, DataReceived):
                    body += event.data
                elif isinstance(event, StreamEnded):
                    answer(connection, event.stream_id, body[5:])
            writer.write(connection.data_to_send())

    def answer(connection, stream, message):
        service = message[2 if len(message) < 130 else 3 :].decode()
        head = [(":status", "200"), ("content-type", "application/grpc")]
        if service not in known:
            connection.send_headers(stream, [*head, ("grpc-status", "5")], end_stream=True)
            return
        connection.send_headers(stream, head)
        reply = bytes((8, known[service])) if known[service] else b""
        connection.send_data(stream, b"\0" + len(reply).to_bytes(4, "big") + reply)
        connection.send_headers(stream, [("grpc-status", "0")], end_stream=True)

    return talk


async def test_a_grpc_check_asks_the_health_service(prober):
    seen, long = [], "a" * 200
    known = {"": 1, "shop.Cart": 2, long: 1, "new": 0}
    async with server(grpc(known, seen)) as port:
        for service, fault in (
            ("", ""), (long, ""), ("shop.Cart", "answered NOT_SERVING"), ("new", "answered UNKNOWN"),
            ("other", "does not know this service"),
        ):  # fmt: skip
            found = await attempt(prober, Check("grpc", 0, service=service), port)
            assert found.endswith(fault)
            assert bool(found) == bool(fault)
    assert seen[0][b":path"] == b"/grpc.health.v1.Health/Check"


async def test_grpc_check_leaves_no_reference_cycle(prober, freed):
    async with server(grpc({"": 1}, [])) as port:
        assert await attempt(prober, Check("grpc", 0), port) == ""
    await freed(lambda one: isinstance(one, H2Connection) and one.config.client_side)


async def test_a_grpc_check_of_an_http_server_fails(prober):
    async with server(says(OK)) as port:
        assert "not what the protocol allows" in await attempt(prober, Check("grpc", 0, timeout_ms=500), port)


@pytest.mark.parametrize("frames", [limits.CHECK_FRAMES_MAX + 1, limits.CHECK_ANSWER_BYTES_MAX // 17 + 10])
async def test_the_bound_on_an_answer_of_grpc(prober, frames):
    """Each frame costs the node's loop 0.05 ms: a thousand in one answer held up all heartbeats for as long."""

    async def flood(reader, writer):
        connection = H2Connection(H2Configuration(client_side=False))
        connection.initiate_connection()
        for _ in range(frames):
            connection.ping(b"12345678")
        writer.write(connection.data_to_send())
        await reader.read()

    async with server(flood) as port:
        assert "not what the protocol allows" in await attempt(prober, Check("grpc", 0), port)


def test_messages_of_the_health_service_are_those_of_protobuf():
    assert grpc_health.encode_request("") == b""
    assert grpc_health.encode_request("ab") == b"\x0a\x02ab"
    assert grpc_health.encode_request("a" * 255)[:3] == b"\x0a\xff\x01"
    with pytest.raises(ValueError, match="no HealthCheckResponse"):
        grpc_health.decode_response(b"\x12\x01a")
