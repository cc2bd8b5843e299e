"""1,000 clients at the leader and 1,000 at a follower read a service of 1,000 instances without pause.

Half of the instances are registered through the Consul API.
Meanwhile, instances of that service with a 3 s TTL send heartbeats or expire. ``STORM_SECONDS`` shortens each storm.
"""

import asyncio
import contextlib
import functools
import gc
import itertools
import json
import os
import re
import socket
import ssl
import time
from collections.abc import AsyncIterator, Awaitable, Callable, Iterator
from concurrent.futures import ThreadPoolExecutor
from pathlib import Path

import pytest
import uvloop
from envoy.service.discovery.v3.discovery_pb2 import DiscoveryRequest
from h2.connection import H2Connection
from h2.events import DataReceived, StreamEnded
from h2.settings import SettingCodes

from discovery.base.system.process import raise_file_limit
from discovery.cli.drill.report.observations import ReadCounts
from discovery.cli.drill.storm import run_readers
from discovery.cli.drill.workload import running
from discovery.integrations.envoy.xds import grpc
from discovery.integrations.envoy.xds.messages import ENDPOINTS
from discovery.integrations.envoy.xds.server import AGGREGATED
from harness.cluster.installations import Host
from harness.cluster.nodes import HOST, Cluster, Node, free_port
from harness.cluster.pressure import cpu_limit
from harness.cluster.secured import SecuredCluster
from harness.waiting import eventually

pytestmark = pytest.mark.long

CLIENTS = INSTANCES = 1_000
TTL_S = 3
STORM_S = float(os.environ.get("STORM_SECONDS", "60"))
BIG = "/api/v1/namespaces/default/services/big/instances"
CONSUL = ["/v1/health/service/big?passing", "/v1/catalog/service/big?stale", "/v1/query/big/execute?stale"]
DISTINCT = [f"{BIG}?limit=", f"{BIG}?consistency=strong&limit=", *(f"{path}&near=" for path in CONSUL)]
PATHS = {
    "native": [BIG],
    "consul": CONSUL,
    "prometheus": ["/api/v1/sd/prometheus?service=big"],
    "distinct": [f"{DISTINCT[number % len(DISTINCT)]}{INSTANCES + number}" for number in range(CLIENTS)],
}
Read = Callable[[asyncio.StreamReader, asyncio.StreamWriter, ReadCounts], Awaitable[None]]


@pytest.fixture(scope="module")
def populated(tmp_path_factory: pytest.TempPathFactory) -> Iterator[Cluster]:
    raise_file_limit()
    with contextlib.closing(Cluster(tmp_path_factory.mktemp("storm"))) as cluster:
        for node in cluster:
            node.options = ["--xds", f"{node.host}:{free_port()}"]
        leader = cluster.start().leader()

        def register(number: int) -> int:
            address = f"10.1.{number // 250}.{number % 250 + 1}"
            if number % 2:
                return leader.register("big", f"big-{number}", address, ttl=3_600, ports={"http": 80}).status
            check = {"TTL": "1h", "Status": "passing"}
            service = {"Name": "big", "ID": f"big-{number}", "Address": address, "Port": 80, "Check": check}
            return leader.request("PUT", "/v1/agent/service/register", service).status

        with ThreadPoolExecutor(16) as pool:
            assert set(pool.map(register, range(INSTANCES))) == {200, 201}
        assert leader.request("POST", "/v1/query", {"Name": "big", "Service": {"Service": "big"}}).status == 200
        yield cluster


@pytest.fixture(autouse=True)
def no_garbage_collection() -> Iterator[None]:
    """Collect only after a storm. The xDS clients leave so many cycles that the heartbeats would pause for a TTL."""
    gc.disable()
    yield
    gc.enable()
    gc.collect()


async def accepted_head(reader: asyncio.StreamReader, counts: ReadCounts) -> bytes | None:
    """Return the head of a 200 response, or ``None`` after waiting out a 503."""
    head = await reader.readuntil(b"\r\n\r\n")
    if head.startswith(b"HTTP/1.1 200"):
        return head
    assert head.startswith(b"HTTP/1.1 503"), head
    counts.deferred += 1
    await asyncio.sleep(int(re.findall(rb"Retry-After: (\d+)", head)[0]))
    return None


async def poll_envoy(reader: asyncio.StreamReader, writer: asyncio.StreamWriter, counts: ReadCounts) -> None:
    body = json.dumps({"resource_names": ["big.default"]})
    request = f"POST /v3/discovery:endpoints HTTP/1.1\r\nHost: localhost\r\nContent-Length: {len(body)}\r\n\r\n{body}"
    writer.write(request.encode())
    while head := await accepted_head(reader, counts):
        await reader.readexactly(int(re.findall(rb"Content-Length: (\d+)", head)[0]))
        counts.answered += 1
        writer.write(request.encode())


async def block_on_consul(reader: asyncio.StreamReader, writer: asyncio.StreamWriter, counts: ReadCounts) -> None:
    request = b"GET /v1/health/service/big?passing&index=%d HTTP/1.1\r\nHost: localhost\r\n\r\n"
    writer.write(request % 0)
    while head := await accepted_head(reader, counts):
        await reader.readexactly(int(re.findall(rb"Content-Length: (\d+)", head)[0]))
        counts.answered += 1
        writer.write(request % int(re.findall(rb"X-Consul-Index: (\d+)", head)[0]))


async def start_watch(reader: asyncio.StreamReader, writer: asyncio.StreamWriter, counts: ReadCounts) -> None:
    writer.write(b"GET /api/v1/watch?namespace=default&service=big HTTP/1.1\r\nHost: localhost\r\n\r\n")
    if await accepted_head(reader, counts):
        data = b""
        while b'"synced"' not in data:
            assert not reader.at_eof()
            data = data[-8:] + await reader.read(2**20)
        counts.answered += 1


async def subscribe_xds(reader: asyncio.StreamReader, writer: asyncio.StreamWriter, counts: ReadCounts) -> None:
    http = H2Connection()
    http.initiate_connection()
    http.update_settings({SettingCodes.INITIAL_WINDOW_SIZE: 2**28})  # Envoy's default
    http.increment_flow_control_window(2**28)
    target = [(":method", "POST"), (":path", AGGREGATED), (":scheme", "http"), (":authority", "discovery")]
    http.send_headers(1, [*target, ("content-type", grpc.CONTENT_TYPE)])
    request = DiscoveryRequest(resource_names=["big.default"], type_url=ENDPOINTS).SerializeToString()
    http.send_data(1, grpc.prefix(len(request)) + request)
    data = b""
    while len(data) < 5 + int.from_bytes(data[1:5]):
        assert not reader.at_eof()
        writer.write(http.data_to_send())
        for event in http.receive_data(await reader.read(2**20)):
            assert not isinstance(event, StreamEnded)
            data += event.data if isinstance(event, DataReceived) else b""
    counts.answered += 1


READS: dict[str, Read] = {"blocking": block_on_consul, "envoy": poll_envoy, "watch": start_watch, "xds": subscribe_xds}


@contextlib.asynccontextmanager
async def reconnecting(node: Node, api: str) -> AsyncIterator[dict[str, ReadCounts]]:
    """Run clients that reconnect whenever their read ends, from enough addresses to pass the per-client limits."""
    counts = ReadCounts()
    port = int(node.options[1].rpartition(":")[2]) if api == "xds" else node.http_port

    async def client(number: int) -> None:
        source = (f"127.0.1.{number % 250 + 1}", 0)
        while True:
            try:
                reader, writer = await asyncio.open_connection(node.host, port, local_addr=source, limit=2**20)
                with contextlib.closing(writer):
                    await READS[api](reader, writer, counts)
            except Exception as error:
                counts.failed += 1
                counts.error = repr(error)
                return

    async with running(*map(client, range(CLIENTS))):
        yield {api: counts}


def keep_alive(node: Node | Host, id: str, end: float) -> float:
    """Send heartbeats to one node, each on a new connection. Return the longest that one took."""
    slowest_s = 0.0
    while (started := time.monotonic()) < end:
        assert node.request("PUT", f"{BIG}/{id}/heartbeat").status == 200, f"false eviction at {node.id}"
        slowest_s = max(slowest_s, time.monotonic() - started)
        while time.monotonic() < started + TTL_S / 3:
            time.sleep(0.05)
    return slowest_s


def let_expire(node: Node, end: float) -> float:
    """Register instances that send no heartbeat. Return the longest that one stayed in the node's DNS."""
    id, longest_s = f"dead-{node.id}", 0.0
    lookup = functools.partial(node.query, f"{id}.big.default")
    while time.monotonic() + TTL_S < end:
        assert node.register("big", id, "10.2.0.2", ttl=TTL_S, hostname=id, ports={"http": 80}).status == 201
        registered = time.monotonic()
        eventually(lambda: lookup().answers, what="the instance in DNS")
        eventually(lambda: not lookup().answers, what="the eviction")
        longest_s = max(longest_s, time.monotonic() - registered)
    return longest_s


async def storm(nodes: list[Node], api: str) -> list[list[ReadCounts]]:
    async with contextlib.AsyncExitStack() as stack:
        loads = [
            run_readers([node.url + path for path in PATHS[api]], CLIENTS) if api in PATHS else reconnecting(node, api)
            for node in nodes
        ]
        counts = await asyncio.gather(*map(stack.enter_async_context, loads))
        await asyncio.sleep(STORM_S)
    return [list(by_url.values()) for by_url in counts]


def terms(cluster: Cluster) -> list[int]:
    return [node.request("GET", "/api/v1/cluster").json()["term"] for node in cluster]


@pytest.mark.parametrize("api", [*PATHS, *READS])
def test_read_storm_causes_no_election_and_no_wrong_expiry(
    populated: Cluster, print_result: Callable[[str], None], api: str
) -> None:
    nodes = [populated.leader(), populated.followers()[0]]
    before, ids = terms(populated), [f"alive-{api}-{node.id}" for node in nodes]
    for node, id in zip(nodes, ids, strict=True):
        assert node.register("big", id, "10.2.0.1", ttl=TTL_S).status == 201
    ends = itertools.repeat(time.monotonic() + STORM_S + TTL_S)
    with ThreadPoolExecutor(4) as pool:
        heartbeats, expiries = pool.map(keep_alive, nodes, ids, ends), pool.map(let_expire, nodes, ends)
        results = list(zip(("leader", "follower"), uvloop.run(storm(nodes, api)), heartbeats, expiries, strict=True))
    for role, counts, heartbeat_s, expiry_s in results:
        answered, deferred = sum(count.answered for count in counts), sum(count.deferred for count in counts)
        worst = f"slowest heartbeat {heartbeat_s:.2f} s, latest expiry {expiry_s:.2f} s"
        print_result(f"{api}, {role}: {answered} reads, {deferred} deferred, {worst}")
        assert answered
        assert not {count.error for count in counts if count.failed}
        assert 0 < expiry_s <= TTL_S + 1
    assert terms(populated) == before


def client_hello() -> bytes:
    outgoing = ssl.MemoryBIO()
    with contextlib.suppress(ssl.SSLWantReadError):
        ssl.create_default_context().wrap_bio(ssl.MemoryBIO(), outgoing, server_hostname="localhost").do_handshake()
    return outgoing.read()


@pytest.mark.parametrize("role", ["leader", "follower"])
def test_heartbeat_behind_the_handshakes_of_a_storm_keeps_its_instance(
    tmp_path: Path, print_result: Callable[[str], None], role: str
) -> None:
    raise_file_limit()
    hello = client_hello()
    with contextlib.ExitStack() as stack, ThreadPoolExecutor(1) as pool:
        cluster = stack.enter_context(contextlib.closing(SecuredCluster(tmp_path, size=3))).start().cluster
        node = cluster.leader() if role == "leader" else cluster.followers()[0]
        assert node.register("big", "alive", "10.2.0.1", ttl=TTL_S).status == 201
        heartbeats = pool.submit(keep_alive, node, "alive", time.monotonic() + 3 * TTL_S)
        stack.enter_context(cpu_limit([node.node_process()], 0.15))
        for _ in range(CLIENTS):
            stack.enter_context(socket.create_connection((node.host, node.http_port))).sendall(hello)
        print_result(f"handshakes, {role}: slowest heartbeat {heartbeats.result():.2f} s")


def test_heartbeat_behind_the_reads_of_a_storm_keeps_its_instance(
    agent: Host, print_result: Callable[[str], None]
) -> None:
    raise_file_limit()
    read = client_hello() if agent.tls else f"GET {BIG} HTTP/1.1\r\nHost: localhost\r\n\r\n".encode()
    with contextlib.ExitStack() as stack, ThreadPoolExecutor(1) as pool:
        assert agent.register("big", f"alive-{agent.id}", "10.2.0.1", ttl=TTL_S).status == 201
        heartbeats = pool.submit(keep_alive, agent, f"alive-{agent.id}", time.monotonic() + 3 * TTL_S)
        stack.enter_context(cpu_limit([agent.node_process()], 0.15 if agent.tls else 0.05))
        for number in range(CLIENTS):
            source = (f"127.0.1.{number % 250 + 1}", 0)
            stack.enter_context(socket.create_connection((HOST, agent.http_port), source_address=source)).sendall(read)
        print_result(f"reads, {agent.id}: slowest heartbeat {heartbeats.result():.2f} s")
