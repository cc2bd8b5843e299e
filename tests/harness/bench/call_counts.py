"""Count the calls of the product's functions that one request causes, in a complete node inside this process.

    python -m harness.bench.call_counts            print the counts as JSON
    python -m harness.bench.call_counts --record   save them in tests/data/call_counts.json

The counts depend neither on the machine nor on the Python version:

- Libraries are not counted, and neither are comprehensions, which Python 3.12 inlines.
- Each resumption of a coroutine or generator counts as a call.
- Requests are sent one at a time, and each function gets its lowest count. That leaves out timers and cache warm-up.
- The first request of each kind is not counted. It fills a cache, and so misses the calls that only a hit makes.
"""

import asyncio
import contextlib
import json
import math
import os
import socket
import sys
import tempfile
import time
from collections import Counter
from collections.abc import AsyncIterator, Awaitable, Callable, Iterator
from functools import reduce
from operator import and_
from pathlib import Path
from types import CodeType, FrameType
from typing import Final
from unittest import mock

import uvloop
from msgspec.structs import replace

import discovery
from discovery.base.config import loader
from discovery.cluster.feed import frames
from discovery.daemon.frontend.control import Control
from discovery.daemon.node.main import Node
from discovery.host.agent import host
from discovery.supervisor.launch import NodeSettings, dns_settings
from harness.bench.http_clusters import Request
from harness.dev.tree import ROOT
from harness.fakes import dns_case
from harness.waiting import until

RECORDED: Final = ROOT / "tests/data/call_counts.json"
SAMPLES: Final = 30
QUICK_S: Final = 0.05  # on a busy machine, a request can take so long that it always meets a timer
SAMPLES_MAX: Final = 120  # including those slower ones
SETTLE_ITERATIONS: Final = 20  # of the event loop, for the work that follows a response

PACKAGE: Final = f"{Path(discovery.__file__).parent}/"
_INLINED: Final = ("<listcomp>", "<dictcomp>", "<setcomp>")
_SERVICES: Final = "/api/v1/namespaces/default/services"


def _put(path: str, **body: object) -> Request:
    return Request("PUT", path, json.dumps(body).encode())


def _instance(service: str, number: int) -> Request:
    return _put(f"{_SERVICES}/{service}/instances/i{number}", address="127.0.7.1", ports={"http": 80}, ttl=600)


def _consul_service(number: int) -> Request:
    check = {"TTL": "10m", "Status": "passing"}
    return _put("/v1/agent/service/register", Name="shop", ID=f"shop-{number}", Port=80, Check=check)


def _catalog_service(number: int) -> Request:
    service = {"Service": "db", "ID": f"db-{number}", "Port": 5432}
    return _put("/v1/catalog/register", Node="external", Address="10.0.0.9", Service=service)


_SETUP: Final = [*(_instance("web", number) for number in range(5)), *map(_consul_service, range(5))]
_REQUESTS: Final[dict[str, Callable[[int], Request]]] = {
    "heartbeat": lambda number: Request("PUT", f"{_SERVICES}/web/instances/i{number % 5}/heartbeat"),
    "list": lambda _: Request("GET", f"{_SERVICES}/web/instances"),
    "key write": lambda number: Request("PUT", "/api/v1/kv/key", b"%d" % number),
    "registration": lambda number: _instance("api", number),
    "Consul health list": lambda _: Request("GET", "/v1/health/service/shop?passing"),
    "Consul KV put": lambda number: Request("PUT", "/v1/kv/key", b"%d" % number),
    "Consul TTL update": lambda number: Request("PUT", f"/v1/agent/check/pass/service:shop-{number % 5}"),
    "Consul catalog registration": _catalog_service,
}


@contextlib.contextmanager
def counting() -> Iterator[Counter[str]]:
    """Count this thread's calls of the product's functions within the block. The result is complete after it."""
    codes: list[CodeType] = []

    def on_event(frame: FrameType, event: str, _: object) -> None:
        if event == "call":
            codes.append(frame.f_code)

    calls: Counter[str] = Counter()
    sys.setprofile(on_event)
    try:
        yield calls
    finally:
        sys.setprofile(None)
    calls.update(
        name_of(code) for code in codes if code.co_filename.startswith(PACKAGE) and code.co_name not in _INLINED
    )


def name_of(code: CodeType) -> str:
    function = ".".join(part for part in code.co_qualname.split(".") if part not in ("<locals>", *_INLINED))
    return f"{code.co_filename.removeprefix(PACKAGE)} {function}"


def lowest(samples: list[Counter[str]]) -> dict[str, int]:
    return dict(sorted(reduce(and_, samples).items()))


# The node


async def _acknowledge(feed: str, is_synced: asyncio.Event) -> None:
    """Act as a DNS worker that serves every change at once."""
    reader, writer = await asyncio.open_unix_connection(feed)
    writer.write(frames.encode(frames.Hello(0, os.getpid(), "", 0, False, format=frames.FORMAT)))
    splitter = frames.Splitter()
    with contextlib.closing(writer):
        while data := await reader.read(65_536):
            profile = sys.getprofile()
            sys.setprofile(None)  # this is not the node's work
            for frame in map(frames.decode_from_node, splitter.push(data)):
                if isinstance(frame, frames.End | frames.Changes):
                    writer.write(frames.encode(frames.Ack(frame.revision)))
                    is_synced.set()
            sys.setprofile(profile)


@contextlib.asynccontextmanager
async def running_node(folder: str) -> AsyncIterator[int]:
    """Run a cluster of one node with default options, and yield its HTTP port."""
    http, raft = (socket.create_server(("127.0.0.1", 0)) for _ in range(2))
    port, raft_address = http.getsockname()[1], f"127.0.0.1:{raft.getsockname()[1]}"
    config = replace(loader.load(None, {}, {}), id="n1", data_dir=f"{folder}/data")
    url, feed, dns = f"http://127.0.0.1:{port}", f"{folder}/feed", dns_settings(config, ())
    settings = NodeSettings(config, url, raft_address, "127.0.0.1:53", (http.detach(),), raft.detach(), -1, feed, dns)
    supervisor, channel = socket.socketpair()
    control, is_ready, is_synced = Control(channel), asyncio.Event(), asyncio.Event()
    never_paused = mock.patch.object(host, "PAUSE_S", math.inf)  # requests cost more after a start or a stall
    with supervisor, channel, never_paused, mock.patch.object(control, "ready", is_ready.set):
        async with asyncio.TaskGroup() as tasks:
            node = Node(settings, control)
            node._host._resumed_s = -math.inf
            tasks.create_task(node.run())
            await is_ready.wait()
            tasks.create_task(_acknowledge(feed, is_synced))
            await is_synced.wait()
            await until(lambda: node._host.record.in_contact)
            yield port
            node._stop.set()


@contextlib.asynccontextmanager
async def _connection(port: int) -> AsyncIterator[Callable[[Request], Awaitable[None]]]:
    reader, writer = await asyncio.open_connection("127.0.0.1", port)

    async def send(request: Request) -> None:
        writer.write(request.raw())
        head = await reader.readuntil(b"\r\n\r\n")
        body = await reader.readexactly(int(head.partition(b"Content-Length: ")[2].partition(b"\r")[0]))
        if not head.startswith(b"HTTP/1.1 20") or body in (b"false", b"[]"):
            raise RuntimeError(f"{request} got {head + body!r}")
        for _ in range(SETTLE_ITERATIONS):
            await asyncio.sleep(0)

    with contextlib.closing(writer):
        yield send


async def _http_counts(folder: str) -> dict[str, dict[str, int]]:
    samples: dict[str, list[Counter[str]]] = {name: [] for name in _REQUESTS}
    async with running_node(folder) as port, _connection(port) as send:
        for request in _SETUP:
            await send(request)
        for name, make_request in _REQUESTS.items():
            quick_samples = 0
            for number in range(SAMPLES_MAX):
                started_s = time.monotonic()
                with counting() as calls:
                    await send(make_request(number))
                samples[name].append(calls)
                if time.monotonic() - started_s < QUICK_S:
                    quick_samples += 1
                if quick_samples == SAMPLES:
                    break
    return {name: lowest(counts[1:]) for name, counts in samples.items()}


# DNS


def _dns_counts() -> dict[str, dict[str, int]]:
    services = [f"s{number}" for number in range(SAMPLES)]
    instances = (dns_case.instance(name, f"i{number}", f"10.0.0.{number}") for name in services for number in range(5))
    responder = dns_case.responder(dns_case.Registry().put(*instances))

    def count(service: str) -> Counter[str]:
        packet = dns_case.query_packet(f"{service}.default.svc.cluster.local")
        with counting() as calls:
            reply = responder.handle_datagram(packet)
        if len(dns_case.content(reply)[1]) != 5:
            raise RuntimeError(f"the query for {service} got {reply!r}")
        return calls

    misses = [count(service) for service in services]
    return {"DNS cache hit": lowest([count(services[0]) for _ in range(SAMPLES)]), "DNS cache miss": lowest(misses)}


def main() -> None:
    """Print or record the calls of each function, by kind of request."""
    # On a slow disk, a timer would fire during every write.
    with tempfile.TemporaryDirectory() as folder, mock.patch.multiple(os, fsync=int, fdatasync=int):
        text = json.dumps(uvloop.run(_http_counts(folder)) | _dns_counts(), indent=1)
    if "--record" in sys.argv:
        RECORDED.write_text(f"{text}\n")
    else:
        print(text)


if __name__ == "__main__":
    main()
