"""Connections to xDS: who is refused and how he is told, and what no client can make a node keep."""

from __future__ import annotations

import asyncio
import socket
from typing import Any

import pytest
from h2.connection import H2Connection

from discovery import limits
from discovery.api.xds.connection import PREFACE
from discovery.api.xds.messages import CLUSTER, ENDPOINTS

DELTA = "/envoy.service.discovery.v3.AggregatedDiscoveryService/DeltaAggregatedResources"


async def until(condition: Any) -> None:
    async with asyncio.timeout(30):
        while not condition():
            await asyncio.sleep(0)


async def test_who_speaks_http_1_is_told_so_in_his_manner(xds: Any) -> None:
    envoy = await xds.connect()
    envoy.writer.write(b"GET /api/v1/namespaces HTTP/1.1\r\nHost: x\r\n\r\n")
    answer = await asyncio.wait_for(envoy.reader.read(), 30)
    assert answer.startswith(b"HTTP/1.1 400 ")
    assert b"xDS by gRPC" in answer


async def test_a_preface_may_come_in_pieces(xds: Any) -> None:
    envoy = await xds.connect()
    for byte in envoy.http.data_to_send():
        envoy.writer.write(bytes((byte,)))
        await envoy.writer.drain()
        await asyncio.sleep(0)
    envoy.open()
    envoy.say(ENDPOINTS, "web.default")
    assert (await envoy.hear()).resources == {"web.default": []}


@pytest.mark.parametrize(
    ("path", "headers", "status", "told"),
    [
        (DELTA, {}, "12", "StreamAggregatedResources"),
        ("/grpc.health.v1.Health/Check", {}, "12", "is not spoken here"),
        (None, {"content-type": "application/json"}, "3", "application/grpc"),
    ],
)
async def test_another_call_is_refused_with_the_way_out(
    xds: Any, path: str | None, headers: dict[str, str], status: str, told: str
) -> None:
    envoy = await xds.connect()
    envoy.open(*[path] if path else [], **headers)
    trailers = await envoy.end()
    assert (trailers[":status"], trailers["grpc-status"]) == ("200", status)
    assert told in trailers["grpc-message"]


@pytest.mark.parametrize(
    ("body", "status", "told"),
    [
        (b"\x01\0\0\0\x01x", "12", "compressed"),
        (b"\0\x7f\xff\xff\xff", "8", "at most"),
        (b"\0\0\0\0\x01\xff", "3", "ends in the middle"),
        (b"\0\0\0\0\x03\x1a\x01\xff", "3", "UTF-8"),
        (b"\0\0\0\0\x02\x18\x05", "3", "number"),
        (b"\0\0\0\0\x01\x0b", "3", "wire type 3"),
        (b"\0\0\0\0\0", "3", "type_url must be"),
    ],
)
async def test_what_is_no_request_ends_the_stream_and_says_why(xds: Any, body: bytes, status: str, told: str) -> None:
    envoy = await xds.envoy()
    envoy.raw(body)
    trailers = await envoy.end()
    assert trailers["grpc-status"] == status
    assert told in trailers["grpc-message"]
    assert (xds.server.stream_count, xds.server.unread_bytes) == (0, 0)


async def test_requests_that_wait_are_bounded_together(xds: Any, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(limits, "XDS_UNREAD_BYTES_MAX", 1_500)
    first, second = await xds.envoy(), await xds.envoy()
    for envoy in (first, second):
        envoy.raw(b"\0\0\0\xff\xff" + b"x" * 995)
    await until(lambda: xds.server.ends)
    assert xds.server.ends == {"resource_exhausted": 1}
    assert xds.server.unread_bytes == 1_000


async def test_more_streams_than_a_client_may_have_are_refused(xds: Any, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(limits, "XDS_STREAMS_PER_CLIENT_MAX", 1)
    kept, refused = await xds.envoy(), await xds.connect()
    kept.say(ENDPOINTS, "web.default")
    kept.accept(await kept.hear(), "web.default")
    refused.open()
    assert (await refused.end())["grpc-status"] == "8"
    assert (xds.server.refused, xds.server.stream_count) == (1, 1)


async def test_more_connections_than_a_client_may_have_are_closed(xds: Any, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(limits, "XDS_CONNECTIONS_PER_CLIENT_MAX", 1)
    kept = await xds.envoy()
    kept.say(ENDPOINTS, "web.default")
    await kept.hear()
    refused = await xds.connect()
    with pytest.raises((ConnectionResetError, asyncio.IncompleteReadError)):
        await asyncio.wait_for(refused.reader.readexactly(1), 30)
    assert xds.server.connection_count == 1


async def test_more_names_than_a_node_follows_are_refused(xds: Any, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(limits, "XDS_FOLLOWED_MAX", 2)
    envoy = await xds.envoy()
    envoy.say(ENDPOINTS, "a.default", "b.default", "c.default")
    assert (await envoy.end())["grpc-status"] == "8"
    assert xds.server.book.followed == 0


@pytest.mark.parametrize("type_url", [CLUSTER, ENDPOINTS])
async def test_of_names_only_those_of_services_are_kept_and_counted(xds: Any, type_url: str) -> None:
    """Thousands of streams with a megabyte of names each would be more than a node has."""
    envoy = await xds.envoy()
    envoy.say(type_url, "a.default", "b.default", "x" * 10_000)
    await envoy.hear()
    assert xds.server.book.followed == 2
    (stream,) = xds.server._streams.values()
    assert "x" * 10_000 not in repr(vars(stream._states[type_url].subscription))
    envoy.http.reset_stream(1)
    envoy.flush()
    await until(lambda: not xds.server.stream_count)
    await until(lambda: not xds.server.book.followed)


@pytest.mark.parametrize("data", [b"\0\0\5\1\4\0\0\0\1abcde", b"\xff" * 300_000], ids=["head", "endless frame"])
async def test_bytes_that_are_no_frames_end_the_connection(xds: Any, data: bytes) -> None:
    envoy = await xds.connect()
    envoy.writer.write(PREFACE + data)
    await asyncio.wait_for(envoy.reader.read(), 30)
    await until(lambda: not xds.server.connection_count)


async def test_a_connection_without_a_stream_is_closed(xds: Any) -> None:
    envoy = await xds.connect()
    envoy.flush()
    await envoy.listen()
    xds.now += limits.XDS_IDLE_S_MAX
    await asyncio.wait_for(envoy.reader.read(), 30)
    await until(lambda: not xds.server.connection_count)


async def test_a_silent_client_is_asked_whether_it_lives_and_closed_when_not(xds: Any) -> None:
    envoy = await xds.envoy()
    envoy.say(ENDPOINTS, "web.default")
    envoy.accept(await envoy.hear(), "web.default")
    await envoy.receives_nothing()
    xds.now += limits.XDS_SILENT_S_MAX
    await envoy.listen()  # the question, which h2 answers
    connection = xds.server._all_connections()[0]
    await until(lambda: connection.heard == xds.now)
    xds.now += 2 * limits.XDS_SILENT_S_MAX
    await until(lambda: not xds.server.connection_count)
    assert xds.server.ends == {"gone": 1}


async def test_a_stream_that_is_given_up_in_the_same_breath_costs_the_others_nothing(xds: Any) -> None:
    envoy = await xds.connect()
    envoy.open(flushed=False)
    envoy.http.reset_stream(1)
    envoy.id = 3
    envoy.open()
    envoy.say(ENDPOINTS, "web.default")
    assert (await envoy.hear()).resources == {"web.default": []}
    assert xds.server.stream_count == 1


async def test_a_client_that_says_farewell_is_let_go_without_a_word_of_a_defect(
    xds: Any, services: Any, caplog: pytest.LogCaptureFixture
) -> None:
    envoy = await xds.envoy()
    envoy.say(ENDPOINTS, "web.default")
    envoy.accept(await envoy.hear(), "web.default")
    envoy.http.close_connection()
    envoy.flush()
    await services.put("web", "a")
    await until(lambda: not xds.server.stream_count)
    assert [one for one in caplog.records if one.levelname != "INFO"] == []


def frame(kind: int, body: bytes, stream: int = 0) -> bytes:
    """An HTTP/2 frame without flags (RFC 9113 section 4.1)."""
    return len(body).to_bytes(3) + bytes((kind, 0)) + stream.to_bytes(4) + body


async def test_who_takes_no_answers_is_not_listened_to_any_more(xds: Any) -> None:
    """Each ping has an answer, which would wait here for ever."""
    envoy = await xds.connect()
    envoy.flush()
    await envoy.listen()
    envoy.reader._transport.pause_reading()
    (connection,) = xds.server._all_connections()
    envoy.writer.get_extra_info("socket").setsockopt(socket.SOL_SOCKET, socket.SO_RCVBUF, 4_096)
    connection._transport.get_extra_info("socket").setsockopt(socket.SOL_SOCKET, socket.SO_SNDBUF, 4_096)
    async with asyncio.timeout(30):
        while not connection._paused:  # what the kernel holds is full
            envoy.writer.write(frame(6, b"12345678") * 4_000)
            await asyncio.sleep(0)
    envoy.writer.write(frame(6, b"12345678") * 80_000)
    for _ in range(1_000):
        await asyncio.sleep(0)
    assert connection._transport.get_write_buffer_size() < 300_000
    envoy.writer.transport.abort()
    await until(lambda: not xds.server.connection_count)


async def test_who_floods_has_his_turn_and_no_more(xds: Any) -> None:
    """Thousands of calls that are given up at once (rapid reset) come in one go; others are answered meanwhile."""
    flooding, envoy = await xds.connect(), await xds.envoy()
    envoy.say(ENDPOINTS, "web.default")
    envoy.accept(await envoy.hear(), "web.default")
    for id in range(1, 2_001, 2):
        flooding.id = id
        flooding.open(flushed=False)
        flooding.http.reset_stream(id)
    flooding.flush()
    await until(lambda: any(connection._said for connection in xds.server._all_connections()))
    envoy.say(ENDPOINTS, "web.default", "api.default", nonce="1")
    assert "api.default" in (await envoy.hear()).resources
    assert any(connection._said for connection in xds.server._all_connections())
    await until(lambda: not any(connection._said for connection in xds.server._all_connections()))
    assert xds.server.stream_count == 1


@pytest.mark.parametrize("last_request", [None, b"\0\0\0\0\1\xff"], ids=["disconnected", "refused"])
async def test_closed_connection_leaves_no_reference_cycle(xds: Any, freed: Any, last_request: bytes | None) -> None:
    envoy = await xds.envoy()
    for type_url, names in ((CLUSTER, []), (ENDPOINTS, ["web.default"])):
        envoy.say(type_url, *names)
        await envoy.hear()
    if last_request:
        envoy.raw(last_request)
        assert (await envoy.end())["grpc-status"] == "3"
    envoy.writer.close()
    await freed(lambda one: type(one).__name__ in ("Connection", "Exchange", "Stream", "Endpoints"))
    await freed(lambda one: isinstance(one, H2Connection) and one is not envoy.http)
