"""Call a service at a steady rate, and print a line for each call that ends.

``python -m harness.bench.steady_calls WAY [RATE]`` runs on the caller's machine until it is killed. ``WAY`` is a key of
:data:`WAYS`, or a URL. A call starts when it is due, even if earlier ones hang, as independent users' requests do.
"""

import asyncio
import contextlib
import itertools
import json
import os
import random
import ssl
import sys
import threading
import time
from collections.abc import Awaitable, Callable
from concurrent.futures import ThreadPoolExecutor
from functools import partial
from typing import Final, NamedTuple

import requests

from harness.cluster.callers import FAILURES, Answer, async_caller, caller

CALLS_PER_S: Final = 15
TIMEOUT_S: Final = 2.0
PLAIN_PORT, MESH_PORT, CONSUL_PLAIN_PORT, CONSUL_MESH_PORT = 8080, 8081, 8082, 8083
UPSTREAM_PORT, CONSUL_UPSTREAM_PORT = 9191, 9192
CONSUL_HTTP_PORT: Final = 18500
CONSUL_URL: Final = f"http://127.0.0.1:{CONSUL_HTTP_PORT}"
WAYS: Final = {
    "DNS": f"http://orders.default.svc.cluster.local:{PLAIN_PORT}/",
    "Consul: DNS": f"http://orders.service.consul:{CONSUL_PLAIN_PORT}/",
    "requests adapter": "requests",
    "httpx adapter": "httpx",
    "httpx adapter, asyncio": "httpx-async",
    "aiohttp adapter": "aiohttp",
    "Consul: watch and random choice": "watch",
    "Sidecars": f"http://127.0.0.1:{UPSTREAM_PORT}/",
    "Consul: built-in Connect proxies": f"http://127.0.0.1:{CONSUL_UPSTREAM_PORT}/",
}
"""The ways of calling. Each is a URL that gets a new connection for every call, a library, or ``watch``."""
Send = Callable[[str], Awaitable[Answer]]


class Outcome(NamedTuple):
    """A call that has ended. ``provider`` is the host that served it, or empty if the call failed."""

    way: str
    started: float
    provider: str
    late_s: float  # how long after its due time the call started


def _once(url: str, method: str) -> Answer:
    response = requests.request(method, url, timeout=TIMEOUT_S)
    return Answer(response.text, response.url)


def _watching() -> Callable[[str], Answer]:
    """Return a caller that follows the passing instances with a blocking query, and picks one for each call."""
    session, addresses = requests.Session(), ["127.0.0.1"]

    def watch() -> None:
        index = "0"
        while True:
            response = requests.get(f"{CONSUL_URL}/v1/health/service/orders?passing&index={index}", timeout=600)
            index = response.headers["X-Consul-Index"]
            addresses[:] = [entry["Node"]["Address"] for entry in response.json()] or addresses

    def call(method: str) -> Answer:
        url = f"http://{random.choice(addresses)}:{CONSUL_PLAIN_PORT}/"  # noqa: S311
        return Answer(session.request(method, url, timeout=TIMEOUT_S).text, url)

    threading.Thread(target=watch, daemon=True).start()
    return call


async def _sender(kind: str, stack: contextlib.AsyncExitStack) -> Send:
    if kind in ("httpx-async", "aiohttp"):
        manager = async_caller(kind, ["orders"], TIMEOUT_S, ssl.create_default_context())
        return partial(await stack.enter_async_context(manager), url="http://orders/", body=None)
    if kind in ("requests", "httpx"):
        call = stack.enter_context(caller(kind, ["orders"], TIMEOUT_S))
        return lambda method: asyncio.to_thread(call, method, "http://orders/", None)
    send: Callable[[str], Answer] = _watching() if kind == "watch" else partial(_once, kind)
    return lambda method: asyncio.to_thread(send, method)


async def _measure(way: str, send: Send, method: str, due: float) -> None:
    started, provider = time.monotonic(), ""
    with contextlib.suppress(*FAILURES):
        text = (await send(method)).text
        if text.startswith("served by ") and time.monotonic() - started < TIMEOUT_S:
            provider = text.removeprefix("served by ")
    os.write(1, f"{json.dumps(Outcome(way, started, provider, started - due))}\n".encode())


async def _main(way: str, calls_per_s: float = CALLS_PER_S) -> None:
    asyncio.get_running_loop().set_default_executor(ThreadPoolExecutor(100))
    async with contextlib.AsyncExitStack() as stack, asyncio.TaskGroup() as calls:
        send, due = await _sender(WAYS.get(way, way), stack), time.monotonic()
        for method in itertools.cycle(("GET", "POST")):
            due += 1 / calls_per_s
            await asyncio.sleep(due - time.monotonic())
            calls.create_task(_measure(way, send, method, due))


if __name__ == "__main__":
    asyncio.run(_main(sys.argv[1], *map(float, sys.argv[2:])))
