"""Probes against local servers, most of which misbehave. A probe is bounded in time and in bytes read."""

import asyncio
import re
import resource
import ssl
import time
from contextlib import asynccontextmanager

import msgspec
import pytest
from h2.config import H2Configuration
from h2.connection import H2Connection
from h2.events import DataReceived, RequestReceived, StreamEnded

from discovery.base import limits
from discovery.base.command import ReportChecks, encode
from discovery.base.model import Check, Verdict
from discovery.cluster.catalog.checks.allowlist import Allowlist, Privileges
from discovery.cluster.catalog.checks.results import OUTPUT_CHARS_MAX, ProbeResult
from discovery.host.checks import grpc_health, http_probe, outputs
from discovery.host.checks.probes import Prober
from discovery.host.checks.resolver import Resolver
from discovery.security import ca
from harness.cluster.certificates import Authority

HTTP = Check("http", 0, path="/health?a=%20b", timeout_ms=500)
LOCAL = Privileges(loopback=True)
NAMES = {
    "web.test": ("127.0.0.1",),
    "other.test": ("127.0.0.1",),
    "mixed.test": ("127.0.1.1", "127.0.0.2", "127.0.0.1"),
    "unlisted.test": ("127.0.1.1",),
}
OK = b"HTTP/1.1 200 OK\r\nContent-Length: 2\r\n\r\nok"
HINTS = b"HTTP/1.1 103 Early Hints\r\nLink: </a.css>\r\n\r\n"


@pytest.fixture
def prober():
    return Prober("n1", Allowlist(("127.0.0.0/24", "::1/128")), Resolver(lambda name: NAMES.get(name, ())))


@asynccontextmanager
async def server(handler, host="127.0.0.1", tls=None):
    """Serve each connection with ``handler(reader, writer)``, and yield the port."""

    async def handle(reader, writer):
        try:
            await handler(reader, writer)
        except ConnectionError, asyncio.IncompleteReadError:
            pass
        finally:
            writer.close()

    listener = await asyncio.start_server(handle, host, 0, ssl=tls)
    try:
        yield listener.sockets[0].getsockname()[1]
    finally:
        listener.close()


def responding_with(data, requests=None):
    async def handler(reader, writer):
        head = await reader.readuntil(b"\r\n\r\n")
        if requests is not None:
            length = re.search(rb"Content-Length: (\d+)", head)
            requests.append(head + await reader.readexactly(int(length[1]) if length else 0))
        writer.write(data)
        await writer.drain()

    return handler


async def attempt(prober, check, port, address="127.0.0.1"):
    """Return the failure of a native probe, or an empty string."""
    check = msgspec.structs.replace(check, port=port)
    return outputs.native(check, address, await prober.attempt(check, address, LOCAL)).output


async def follow(prober, port, host="127.0.0.1", kind="http", **fields):
    """Run a probe that follows redirects."""
    return await prober.attempt(Check(kind, port, path="/", timeout_ms=10_000, **fields), host, LOCAL, redirects=True)


def redirect_to(location, status=302):
    return responding_with(f"HTTP/1.1 {status} X\r\nlocation: {location}\r\nContent-Length: 0\r\n\r\n".encode(), [])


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
        (b"HTTP/x 200 OK\r\n\r\n", "invalid response"),
        (b"HTTP/1.1 2000\r\n\r\n", "invalid response"),
        (HINTS, "invalid response"),
        (b"\0" * 1_000_000, "invalid response"),
    ],
)
async def test_bad_response_fails_without_quoting_the_server(prober, response, failure):
    async with server(responding_with(response)) as port:
        result = await attempt(prober, HTTP, port)
    assert result.startswith(f"http 127.0.0.1:{port}/health?<hidden>: ")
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
        (b"HTTP/1.1 302 Found\r\nLocat", "timed out after 0.5 s"),
        (HINTS + OK, ""),
        (b"HTTP/1.1 200 OK\r\nTransfer-Encoding: chunked\r\n\r\n2\r\nok\r\n0\r\n\r\n", ""),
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
    verdict = Verdict(*names, 2**63 - 1, "not_ready", "f" * OUTPUT_CHARS_MAX, overdue=True)
    command = ReportChecks((verdict,) * limits.VERDICTS_PER_COMMAND_MAX)
    assert len(encode(command, None, "n1")) <= limits.COMMAND_BYTES_MAX


async def test_closed_port_fails_with_connection_refused(prober):
    async with server(responding_with(OK)) as port:
        pass
    for kind in ("http", "tcp", "grpc"):
        check = Check(kind, port, path="/" if kind == "http" else "", timeout_ms=500)
        assert "connection refused" in await attempt(prober, check, port)


async def trickle(reader, writer):
    writer.write(b"HTTP/1.1 200 OK")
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


async def test_endless_slow_body_does_not_hold_the_probe(prober, monkeypatch):
    async def stream(reader, writer):
        writer.write(b"HTTP/1.1 200 OK\r\n\r\n")
        await trickle(reader, writer)

    monkeypatch.setattr(http_probe, "DRAIN_S", 0.03)
    async with server(stream) as port:
        assert await attempt(prober, msgspec.structs.replace(HTTP, timeout_ms=30_000), port) == ""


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
            ("", ""),
            (long, ""),
            ("shop.Cart", "status NOT_SERVING"),
            ("new", "status UNKNOWN"),
            ("other", "does not know this service"),
        ):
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


def test_grpc_health_messages_match_protobuf_encoding():
    assert grpc_health.encode_request("") == b""
    assert grpc_health.encode_request("ab") == b"\x0a\x02ab"
    assert grpc_health.encode_request("a" * 255)[:3] == b"\x0a\xff\x01"
    with pytest.raises(ValueError, match="invalid HealthCheckResponse"):
        grpc_health.decode_response(b"\x12\x01a")


async def test_request_has_method_headers_and_body(prober):
    requests, headers = [], (("host", "virtual"), ("X-Key", "a"), ("X-Key", "b"))
    async with server(responding_with(OK, requests)) as port:
        assert (await follow(prober, port, method="POST", headers=headers, body="é")).status == "passing"
    lines = requests[0].decode().split("\r\n")
    assert (lines[0], lines[-1]) == ("POST / HTTP/1.1", "é")
    assert [line for line in lines if line.lower().startswith(("host", "x-"))] == [
        "host: virtual",
        "X-Key: a",
        "X-Key: b",
    ]


async def test_head_response_ends_after_headers(prober):
    async def keep_open(reader, writer):
        writer.write(OK.removesuffix(b"ok"))
        await reader.read()

    async with server(keep_open) as port:
        assert (await follow(prober, port, method="HEAD")).status == "passing"


@pytest.mark.parametrize(("statuses", "status"), [((), "critical"), ((429,), "warning")])
async def test_429_warns_only_if_listed_and_output_omits_response_text(prober, statuses, status):
    async with server(responding_with(b"HTTP/1.1 429 secret\r\nContent-Length: 6\r\n\r\nsecret")) as port:
        result = await follow(prober, port, warning_statuses=statuses)
    outcome = outputs.consul(Check("http", port, path="/"), "127.0.0.1", result)
    assert (outcome.status, outcome.output) == (status, f"HTTP GET http://127.0.0.1:{port}/: 429 Too Many Requests")


@pytest.mark.parametrize(
    ("status", "host", "method", "sent"),
    [
        (302, "web.test", b"GET", [b"secret-header"]),
        (307, "web.test", b"POST", [b"secret-header", b"secret-body"]),
        (302, "other.test", b"GET", []),
        (307, "other.test", b"POST", []),
    ],
)
async def test_redirect_sends_secrets_only_to_same_host(prober, status, host, method, sent):
    requests, secrets = [], {"method": "POST", "headers": (("X-Key", "secret-header"),), "body": "secret-body"}
    async with (
        server(responding_with(OK, requests)) as other,
        server(redirect_to(f"http://{host}:{other}/a b", status)) as port,
    ):
        assert (await follow(prober, port, "web.test", **secrets)).status == "passing"
    assert requests[0].startswith(method + b" /a%20b HTTP/1.1\r\n")
    assert re.findall(rb"secret-\w+", requests[0]) == sent


@pytest.mark.parametrize(("host", "status"), [("web.test", "passing"), ("other.test", "critical")])
async def test_redirect_can_be_limited_to_the_same_host(prober, host, status):
    requests = []
    async with (
        server(responding_with(OK, requests)) as other,
        server(redirect_to(f"http://{host}:{other}/")) as port,
    ):
        check = Check("http", port, path="/", timeout_ms=30_000)
        result = await prober.attempt(check, "web.test", Privileges(loopback=True), redirects=True, same_host=True)
    assert (result.status, bool(requests)) == (status, status == "passing")


@pytest.mark.parametrize("host", ["127.0.1.1", "unlisted.test", "[::ffff:127.0.1.1]"])
async def test_every_redirect_passes_allowlist(prober, host):
    requests = []
    async with (
        server(responding_with(OK, requests), "127.0.1.1") as other,
        server(redirect_to(f"http://{host}:{other}/")) as port,
    ):
        result = await follow(prober, port)
    assert (result.status, result.forbidden, requests) == ("critical", True, [])
    assert "checks.allow" in result.error


@pytest.mark.parametrize(
    ("location", "error"),
    [
        ("/again", "stopped after 10 redirects"),
        ("ftp://web.test/", "redirected to an invalid URL"),
        ("http://web.test:0/", "redirected to an invalid URL"),
        ("http://a b/", "redirected to an invalid URL"),
        ("/" + "x" * 2_000, "redirected to an invalid URL"),
        ("http://missing.test/", "cannot resolve the host name"),
    ],
)
async def test_bad_redirect_fails(prober, location, error):
    async with server(redirect_to(location)) as port:
        assert await follow(prober, port) == ProbeResult("critical", error)


async def test_name_is_probed_at_first_allowed_address_that_accepts(prober):
    requests = []
    async with server(responding_with(OK, requests)) as port:
        assert (await follow(prober, port, "mixed.test")).status == "passing"
        assert (await follow(prober, port, "localhost")).status == "passing"
    assert f"Host: mixed.test:{port}\r\n".encode() in requests[0]
    assert (await follow(prober, port, "localhost")).error == "connection refused"


@pytest.mark.parametrize("kind", ["tcp", "http", "grpc"])
@pytest.mark.parametrize("address", ["169.254.169.254", "::ffff:169.254.169.254", "127.0.0.1", "203.0.113.9"])
async def test_name_that_resolves_to_refused_address_makes_no_connection(monkeypatch, kind, address):
    attempts = []

    async def connect(*arguments, **options):
        attempts.append(arguments)
        raise ConnectionRefusedError

    monkeypatch.setattr(asyncio, "get_running_loop", lambda real=asyncio.get_running_loop: Loop(real(), connect))
    monkeypatch.setattr(asyncio, "open_connection", connect)
    prober, check = Prober("n1", Allowlist(), Resolver(lambda name: (address,))), Check(kind, 80, path="/")
    result = await prober.attempt(check, "web.test")
    assert (result.status, result.forbidden, attempts) == ("critical", True, [])
    assert "checks.allow" in result.error


class Loop:
    """An event loop with a fake ``create_connection``."""

    def __init__(self, loop, connect):
        self._loop, self.create_connection = loop, connect

    def __getattr__(self, name):
        return getattr(self._loop, name)


@pytest.fixture
def tls(tmp_path, monkeypatch):
    """Return a server context with a certificate for ``web.test``, whose CA the system trusts."""
    authority = Authority(tmp_path)
    monkeypatch.setenv("SSL_CERT_FILE", str(authority.ca))
    files = authority.files("n1")
    authority.install(files, ca.issue(authority.pair, ca.Subject("n1", ("web.test",), ()), 30, time.time()))
    context = ssl.SSLContext(ssl.PROTOCOL_TLS_SERVER)
    context.load_cert_chain(files.cert, files.key)
    context.set_alpn_protocols(["h2"])
    return context


@pytest.mark.parametrize("kind", ["https", "grpc", "tcp"])
@pytest.mark.parametrize(
    ("host", "options", "passes"),
    [
        ("web.test", {}, True),
        ("other.test", {}, False),
        ("127.0.0.1", {}, False),
        ("127.0.0.1", {"tls_server_name": "web.test"}, True),
        ("127.0.0.1", {"tls_skip_verify": True}, True),
    ],
)
async def test_tls_certificate_is_verified_unless_skipped(prober, tls, kind, host, options, passes):
    async with server(grpc({"": 1}, []) if kind == "grpc" else responding_with(OK), tls=tls) as port:
        result = await follow(prober, port, host, kind, tls=kind != "https", **options)
    assert result.status == ("passing" if passes else "critical")
    assert passes or result.error.startswith("cannot verify the TLS certificate: ")


async def test_https_probe_of_plain_server_fails(prober):
    async def plain(reader, writer):
        writer.write(OK)
        await reader.read()

    async with server(plain) as port:
        assert (await follow(prober, port, kind="https")).error.startswith("TLS failed: ")


async def test_redirect_from_https_to_http_drops_secrets(prober, tls):
    requests = []
    async with (
        server(responding_with(OK, requests)) as other,
        server(redirect_to(f"http://web.test:{other}/"), tls=tls) as port,
    ):
        assert (await follow(prober, port, "web.test", "https", headers=(("X-Key", "secret"),))).status == "passing"
    assert b"secret" not in requests[0]


@pytest.mark.parametrize(("own_address", "allowed"), [("", False), ("10.0.0.9", True)])
async def test_server_on_another_host_cannot_redirect_to_loopback(monkeypatch, own_address, allowed):
    loop, requests = asyncio.get_running_loop(), []
    create_connection = loop.create_connection
    monkeypatch.setattr(
        loop, "create_connection", lambda factory, _, port: create_connection(factory, "127.0.0.1", port)
    )
    async with (
        server(responding_with(OK, requests)) as private,
        server(redirect_to(f"http://127.0.0.1:{private}/", 307)) as port,
    ):
        check, privileges = Check("http", port, path="/", method="PUT"), Privileges(True, own_address)
        result = await Prober("n1", Allowlist()).attempt(check, "10.0.0.9", privileges, redirects=True)
    assert (result.forbidden, bool(requests)) == (not allowed, allowed)
