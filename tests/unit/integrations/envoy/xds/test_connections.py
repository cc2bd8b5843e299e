"""xDS connections: rejections with their messages, and bounds on the resources that a client can consume."""

import asyncio
import resource
import socket
from typing import Any

import pytest
from h2.connection import H2Connection

from discovery.base import limits
from discovery.integrations.envoy.xds.connection import PREFACE
from discovery.integrations.envoy.xds.messages import CLUSTER, ENDPOINTS
from harness.waiting import until

DELTA = "/envoy.service.discovery.v3.AggregatedDiscoveryService/DeltaAggregatedResources"


async def test_http1_client_gets_http1_error(xds: Any) -> None:
    envoy = await xds.connect()
    envoy.writer.write(b"GET /api/v1/namespaces HTTP/1.1\r\nHost: x\r\n\r\n")
    response = await asyncio.wait_for(envoy.reader.read(), 30)
    assert response.startswith(b"HTTP/1.1 400 ")
    assert b"xDS over gRPC" in response


async def test_preface_may_arrive_byte_by_byte(xds: Any) -> None:
    envoy = await xds.connect()
    for byte in envoy.http.data_to_send():
        envoy.writer.write(bytes((byte,)))
        await envoy.writer.drain()
        await asyncio.sleep(0)
    envoy.open()
    envoy.send(ENDPOINTS, "web.default")
    assert (await envoy.receive()).resources == {"web.default": []}


@pytest.mark.parametrize(
    ("path", "headers", "status", "message"),
    [
        (DELTA, {}, "12", "StreamAggregatedResources"),
        ("/grpc.health.v1.Health/Check", {}, "12", "is not implemented"),
        (None, {"content-type": "application/json"}, "3", "application/grpc"),
    ],
)
async def test_unsupported_call_is_rejected_with_remedy(
    xds: Any, path: str | None, headers: dict[str, str], status: str, message: str
) -> None:
    envoy = await xds.connect()
    envoy.open(*[path] if path else [], **headers)
    trailers = await envoy.end()
    assert (trailers[":status"], trailers["grpc-status"]) == ("200", status)
    assert message in trailers["grpc-message"]


@pytest.mark.parametrize(
    ("body", "status", "message"),
    [
        (b"\x01\0\0\0\x01x", "12", "compressed"),
        (b"\0\x7f\xff\xff\xff", "8", "at most"),
        (b"\0\0\0\0\x01\xff", "3", "invalid DiscoveryRequest"),
        (b"\0\0\0\0\x03\x1a\x01\xff", "3", "invalid DiscoveryRequest"),
        (b"\0\0\0\0\x02\x18\x05", "3", "type_url must be"),  # a field of the wrong wire type is skipped
        (b"\0\0\0\0\x01\x0b", "3", "invalid DiscoveryRequest"),
        (b"\0\0\0\0\0", "3", "type_url must be"),
    ],
)
async def test_invalid_request_ends_stream_with_reason(xds: Any, body: bytes, status: str, message: str) -> None:
    envoy = await xds.envoy()
    envoy.raw(body)
    trailers = await envoy.end()
    assert trailers["grpc-status"] == status
    assert message in trailers["grpc-message"]
    assert (xds.server.stream_count, xds.server.unread_bytes) == (0, 0)


async def test_buffered_requests_share_one_limit(xds: Any, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(limits, "XDS_UNREAD_BYTES_MAX", 3_000)  # half of it before authentication
    first, second = await xds.envoy(), await xds.envoy()
    for envoy in (first, second):
        envoy.raw(b"\0\0\0\xff\xff" + b"x" * 995)
    await until(lambda: xds.server.ends)
    assert xds.server.ends == {"resource_exhausted": 1}
    assert xds.server.unread_bytes == 1_000


async def test_streams_per_client_are_limited(xds: Any, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(limits, "XDS_STREAMS_PER_CLIENT_MAX", 1)
    accepted, rejected = await xds.envoy(), await xds.connect()
    accepted.send(ENDPOINTS, "web.default")
    accepted.accept(await accepted.receive(), "web.default")
    rejected.open()
    assert (await rejected.end())["grpc-status"] == "8"
    assert (xds.server.refused, xds.server.stream_count) == (1, 1)
    accepted.writer.close()
    await until(lambda: not xds.server.stream_count)
    later = await xds.envoy()
    later.send(ENDPOINTS, "web.default")
    await later.receive()


@pytest.mark.parametrize(
    ("limit", "reason"),
    [
        ("XDS_CONNECTIONS_PER_CLIENT_MAX", "that address has reached its limit of 1 "),
        ("XDS_CONNECTIONS_MAX", "this server has reached its limit of 1 "),
        ("", "a quarter of the limit of open files"),
    ],
)
async def test_connections_are_limited_and_refusals_logged(
    xds: Any, monkeypatch: pytest.MonkeyPatch, caplog: pytest.LogCaptureFixture, limit: str, reason: str
) -> None:
    if limit:
        monkeypatch.setattr(limits, limit, 1)
    else:
        monkeypatch.setattr(resource, "getrlimit", lambda _: (4, 4))
    accepted = await xds.envoy()
    accepted.send(ENDPOINTS, "web.default")
    await accepted.receive()
    for pause_s in (0, 1, 10):
        xds.now += pause_s
        rejected = await xds.connect()
        with pytest.raises((ConnectionResetError, asyncio.IncompleteReadError)):
            await asyncio.wait_for(rejected.reader.readexactly(1), 30)
    assert xds.server.connection_count == 1
    assert [line.partition("): ")[0] for line in caplog.messages if reason in line] == [
        f"refusing xDS client 127.0.0.1 (refusals so far: {count}" for count in (1, 3)
    ]


async def test_incomplete_frames_of_all_connections_are_limited(xds: Any, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(limits, "XDS_UNREAD_BYTES_MAX", 50_000)
    unfinished = PREFACE + (100_000).to_bytes(3) + b"\x04" + bytes(40_000)  # the start of a SETTINGS frame
    first, second = await xds.connect(), await xds.connect()
    first.writer.write(unfinished)
    await until(lambda: xds.server.input_bytes >= 40_000)
    second.writer.write(unfinished)
    await until(lambda: xds.server.refused == xds.server.connection_count == 1)
    first.writer.close()
    await until(lambda: xds.server.input_bytes == 0)


async def test_subscriptions_per_node_are_limited(xds: Any, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(limits, "XDS_FOLLOWED_MAX", 2)
    envoy = await xds.envoy()
    envoy.send(ENDPOINTS, "a.default", "b.default", "c.default")
    assert (await envoy.end())["grpc-status"] == "8"
    assert xds.server.cache.subscription_count == 0


@pytest.mark.parametrize("type_url", [CLUSTER, ENDPOINTS])
async def test_invalid_names_are_neither_stored_nor_counted(xds: Any, type_url: str) -> None:
    """Thousands of streams with a megabyte of names each would exhaust the node's memory."""
    envoy = await xds.envoy()
    envoy.send(type_url, "a.default", "b.default", "x" * 10_000)
    await envoy.receive()
    assert xds.server.cache.subscription_count == 2
    (stream,) = xds.server._streams.values()
    assert "x" * 10_000 not in repr(vars(stream._states[type_url].subscription))
    envoy.http.reset_stream(1)
    envoy.flush()
    await until(lambda: not xds.server.stream_count)
    await until(lambda: not xds.server.cache.subscription_count)


@pytest.mark.parametrize("data", [b"\0\0\5\1\4\0\0\0\1abcde", b"\xff" * 300_000], ids=["head", "endless frame"])
async def test_invalid_frames_close_connection(xds: Any, data: bytes) -> None:
    envoy = await xds.connect()
    envoy.writer.write(PREFACE + data)
    await asyncio.wait_for(envoy.reader.read(), 30)
    await until(lambda: not xds.server.connection_count)


async def test_idle_connection_is_closed(xds: Any) -> None:
    envoy = await xds.connect()
    envoy.flush()
    await envoy.read_frames()
    xds.now += limits.XDS_IDLE_S_MAX
    await asyncio.wait_for(envoy.reader.read(), 30)
    await until(lambda: not xds.server.connection_count)


async def test_silent_client_is_pinged_then_disconnected(xds: Any) -> None:
    envoy = await xds.envoy()
    envoy.send(ENDPOINTS, "web.default")
    envoy.accept(await envoy.receive(), "web.default")
    await envoy.receives_nothing()
    xds.now += limits.XDS_SILENT_S_MAX
    await envoy.read_frames()  # receives the PING, which h2 acknowledges
    connection = xds.server._all_connections()[0]
    await until(lambda: connection.last_received == xds.now)
    xds.now += 2 * limits.XDS_SILENT_S_MAX
    await until(lambda: not xds.server.connection_count)
    assert xds.server.ends == {"gone": 1}


async def test_immediately_reset_stream_does_not_affect_others(xds: Any) -> None:
    envoy = await xds.connect()
    envoy.open(flushed=False)
    envoy.http.reset_stream(1)
    envoy.id = 3
    envoy.open()
    envoy.send(ENDPOINTS, "web.default")
    assert (await envoy.receive()).resources == {"web.default": []}
    assert xds.server.stream_count == 1


async def test_client_goaway_logs_no_error(xds: Any, services: Any, caplog: pytest.LogCaptureFixture) -> None:
    envoy = await xds.envoy()
    envoy.send(ENDPOINTS, "web.default")
    envoy.accept(await envoy.receive(), "web.default")
    envoy.http.close_connection()
    envoy.flush()
    await services.put("web", "a")
    await until(lambda: not xds.server.stream_count)
    assert [record for record in caplog.records if record.levelname != "INFO"] == []


def frame(kind: int, body: bytes, stream: int = 0) -> bytes:
    """Encode an HTTP/2 frame without flags (RFC 9113 section 4.1)."""
    return len(body).to_bytes(3) + bytes((kind, 0)) + stream.to_bytes(4) + body


async def test_reading_pauses_while_client_does_not_read(xds: Any) -> None:
    """Each PING produces an acknowledgment, which would otherwise accumulate in the write buffer."""
    envoy = await xds.connect()
    envoy.flush()
    await envoy.read_frames()
    envoy.reader._transport.pause_reading()
    (connection,) = xds.server._all_connections()
    envoy.writer.get_extra_info("socket").setsockopt(socket.SOL_SOCKET, socket.SO_RCVBUF, 4_096)
    connection._transport.get_extra_info("socket").setsockopt(socket.SOL_SOCKET, socket.SO_SNDBUF, 4_096)
    async with asyncio.timeout(30):
        while not connection.is_full:  # until the kernel's buffers are full
            envoy.writer.write(frame(6, b"12345678") * 4_000)
            await asyncio.sleep(0)
    envoy.writer.write(frame(6, b"12345678") * 80_000)
    for _ in range(1_000):
        await asyncio.sleep(0)
    assert connection._transport.get_write_buffer_size() < 300_000
    envoy.writer.transport.abort()
    await until(lambda: not xds.server.connection_count)


async def test_flooding_client_does_not_starve_others(xds: Any) -> None:
    """One client opens and resets a thousand calls at once (rapid reset). Another client is served meanwhile."""
    flooding, envoy = await xds.connect(), await xds.envoy()
    envoy.send(ENDPOINTS, "web.default")
    envoy.accept(await envoy.receive(), "web.default")
    for id in range(1, 2_001, 2):
        flooding.id = id
        flooding.open(flushed=False)
        flooding.http.reset_stream(id)
    flooding.flush()
    await until(lambda: any(connection._input for connection in xds.server._all_connections()))
    envoy.send(ENDPOINTS, "web.default", "api.default", nonce="1")
    assert "api.default" in (await envoy.receive()).resources
    assert any(connection._input for connection in xds.server._all_connections())
    await until(lambda: not any(connection._input for connection in xds.server._all_connections()))
    assert xds.server.stream_count == 1


@pytest.mark.parametrize("last_request", [None, b"\0\0\0\0\1\xff"], ids=["disconnected", "refused"])
async def test_closed_connection_leaves_no_reference_cycle(xds: Any, freed: Any, last_request: bytes | None) -> None:
    envoy = await xds.envoy()
    for type_url, names in ((CLUSTER, []), (ENDPOINTS, ["web.default"])):
        envoy.send(type_url, *names)
        await envoy.receive()
    if last_request:
        envoy.raw(last_request)
        assert (await envoy.end())["grpc-status"] == "3"
    envoy.writer.close()
    await freed(lambda obj: type(obj).__name__ in ("Connection", "GrpcCall", "Stream", "EndpointSubscription"))
    await freed(lambda obj: isinstance(obj, H2Connection) and obj is not envoy.http)


async def test_periodic_check_does_not_keep_a_closed_connection(
    xds_for: Any, freed: Any, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr("discovery.integrations.envoy.xds.server.TICK_S", 0.01)
    async with xds_for("read:*") as xds:
        envoy = await xds.envoy()
        envoy.send(ENDPOINTS, "web.default")
        envoy.accept(await envoy.receive(), "web.default")
        await envoy.receives_nothing()
        xds.now += limits.XDS_SILENT_S_MAX
        await envoy.read_frames()  # a PING, so the check has visited the stream and its connection
        envoy.writer.close()
        await freed(lambda obj: type(obj).__name__ in ("Connection", "GrpcCall", "Stream"))
