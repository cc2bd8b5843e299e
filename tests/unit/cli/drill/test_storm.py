"""The load generator, against a local HTTP server."""

import asyncio
from collections import Counter

from aiohttp import web
from aiohttp.test_utils import TestServer

from discovery.cli.drill.report.observations import ReadCounts
from discovery.cli.drill.storm import run_readers


async def test_readers_count_each_outcome_and_honor_retry_after() -> None:
    requests: Counter[str] = Counter()
    enough = asyncio.Event()

    async def handle(request: web.Request) -> web.StreamResponse:
        assert request.headers["Authorization"] == "Bearer secret"
        kind = request.match_info["kind"]
        requests[kind] += 1
        if min(requests[name] for name in ("ok", "error", "truncated")) > 4:
            enough.set()
        if kind == "busy":
            return web.Response(status=429, headers={"Retry-After": "600"})
        if kind == "truncated":
            response = web.StreamResponse(headers={"Content-Length": "100"})
            response.force_close()
            return response
        return web.Response(status=200 if kind == "ok" else 503)

    app = web.Application()
    app.router.add_get("/{kind}", handle)
    async with TestServer(app) as server:
        urls = [str(server.make_url(f"/{kind}")) for kind in ("ok", "busy", "error", "truncated")]
        async with run_readers(urls, 8, "secret") as counts:
            await asyncio.wait_for(enough.wait(), 30)
    ok, busy, error, truncated = (counts[url] for url in urls)
    assert (ok.answered > 0, ok.deferred, ok.failed) == (True, 0, 0)
    assert busy == ReadCounts(deferred=2)
    assert (error.answered, error.deferred, error.error) == (0, 0, "HTTP 503")
    assert (truncated.answered, truncated.failed > 0) == (0, True)
