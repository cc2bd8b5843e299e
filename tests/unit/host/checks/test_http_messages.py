"""The responses of servers that are written in shell. Agents and ``discovery run`` must judge them alike."""

import asyncio
import random

import pytest

from discovery.base import limits
from discovery.base.model import Check
from discovery.cli.services.run_check import HttpCheck
from discovery.cluster.catalog.checks.allowlist import Allowlist, Privileges
from discovery.host.checks import http_probe
from discovery.host.checks.http_messages import ResponseParser
from discovery.host.checks.probes import Prober
from discovery.host.checks.resolver import Resolver

HINTS = b"HTTP/1.1 103 Early Hints\nLink: </a.css>\n\n"
DELIMITED = [
    (b"HTTP/1.1 200 OK\nContent-Length: 2\n\nok", 200),
    (b"HTTP/1.1 200 OK\r\ncontent-length:2 \n\r\nok", 200),
    (b"HTTP/1.0 204\n\n", 204),
    (b"HTTP/1.1  200 OK\nContent-Length: 0\n\n", 200),
    (b"HTTP/2.0 200 OK\nContent-Length: 0\n\n", 200),
    (b"HTTP/1.1 200 OK\nTransfer-Encoding: chunked\n\n2\nok\n0\n\n", 200),
    (b"HTTP/1.1 200 OK\r\nTransfer-Encoding: chunked\r\n\r\n0\r\n\r\n", 200),
    (b"HTTP/1.1 100\n\n" + HINTS + b"HTTP/1.1 200 OK\nContent-Length: 0\n\n", 200),
    (HINTS + b"HTTP/1.1 503 No\nContent-Length: 17\n\nHTTP/1.1 200 OK\n\n", 503),
    (b"-e HTTP/1.1 200 OK\n", None),
    (b"ok\n", None),
]
OPEN_ENDED = [
    (b"HTTP/1.1 200 OK\n\nok\n", 200),
    (b"HTTP/1.1 200 OK\nContent-Length: 3\n\nok", 200),
    (b"HTTP/1.1 200 OK\nContent-Type: text/plain\n", 200),
    (b"HTTP/1.1 200 OK\\r\\n\\r\\nok\n", 200),
    (b"HTTP/1.1 503 No\n\n", 503),
]


@pytest.mark.parametrize(("response", "status"), DELIMITED)
def test_end_is_found_however_the_response_is_split(response, status):
    chance = random.Random(1)
    for _ in range(20):
        parser, rest = ResponseParser(), response
        while rest:
            assert not parser.is_complete
            size = chance.randint(1, 12)
            parser.feed(rest[:size])
            rest = rest[size:]
        assert (parser.is_complete, parser.status) == (True, status)


def test_location_comes_only_from_the_head():
    for rest, location in ((b"location: /a \n\n", "/a"), (b"\nLocation: /a\n\n", "")):
        parser = ResponseParser()
        parser.feed(b"HTTP/1.1 302 Found\n")
        assert not parser.has_result
        parser.feed(rest)
        assert (parser.has_result, parser.location) == (True, location)


def test_endless_interim_responses_end_at_the_limit():
    parser = ResponseParser()
    for _ in range(limits.CHECK_ANSWER_BYTES_MAX // len(HINTS) + 1):
        parser.feed(HINTS)
    assert (parser.is_complete, parser.status) == (True, None)


@pytest.mark.parametrize(
    ("response", "status", "closes"),
    [*((*case, False) for case in (*DELIMITED, *OPEN_ENDED)), (b"HTTP/1.1 200", 200, True), (HINTS, None, True)],
)
async def test_agent_and_run_agree(monkeypatch, response, status, closes):
    async def respond(reader, writer):
        writer.write(response)  # like nc, before the request has arrived
        if closes:
            writer.write_eof()
        try:
            await reader.read()
        except ConnectionError:
            pass
        finally:
            writer.close()

    monkeypatch.setattr(http_probe, "DRAIN_S", 0.01)
    prober = Prober("n1", Allowlist(("127.0.0.1/32",)), Resolver(lambda name: ()))
    async with await asyncio.start_server(respond, "127.0.0.1", 0) as server:
        port = server.sockets[0].getsockname()[1]
        check = Check("http", port, path="/", timeout_ms=30_000)
        result = await prober.attempt(check, "127.0.0.1", Privileges(loopback=True))
        failure = await asyncio.to_thread(HttpCheck("http", "127.0.0.1", port, "/").probe, 30)
    assert (result.status == "passing", result.http_status or None) == (status in (200, 204), status)
    assert failure == {200: None, 204: None, 503: "503", None: "not an HTTP response"}[status]
