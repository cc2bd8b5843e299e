"""Many readers at once: bounded work per loop iteration, shared responses, load shedding and large bodies."""

import asyncio
import contextlib
import json
import pkgutil
import socket
from collections import Counter
from collections.abc import AsyncIterator, Iterator
from typing import Any

import pytest

from discovery.api.http import read_budget
from discovery.base import limits
from discovery.base.command import Put
from discovery.base.credentials import tokens
from discovery.base.model import Port
from harness.api.cluster_wide_ids import store_service
from harness.api.mounted import if_mounted
from harness.api.server import serving
from harness.waiting import until

NATIVE = "/api/v1/namespaces/default/services/web/instances"
HEALTH = "/v1/health/service/web"
ENVOY = "/v3/discovery:endpoints"
OPERATOR, OWN = tokens.generate("operator@n1", ("operate",))
INSTANCES = 250
FORMATTERS = {  # the function that each read calls once per instance
    f"{NATIVE}?limit=1{{:03}}": "api.schema.views.instance",
    "/api/v1/instances?limit=1{:03}": "api.schema.views.instance",
    "/api/v1/events?limit=3{:02}": "api.schema.views.event",
    "/api/v1/sd/prometheus?index={}": "api.handlers.prometheus_targets._labels",
    **dict(if_mounted("envoy", (f"{ENVOY}?{{}}", "integrations.envoy.endpoints.resources._endpoint"))),
    f"{HEALTH}?passing&near={{}}": "cluster.catalog.reader.CatalogReader._entry",
    "/v1/health/state/any?near={}": "cluster.catalog.reader.CatalogReader._entry",
    "/v1/catalog/service/web?near={}": "cluster.catalog.reader.CatalogReader._entry",
    "/v1/catalog/services?near={}": "cluster.catalog.reader.CatalogReader._entry",
    "/v1/query/web/execute?near={}": "cluster.catalog.reader.CatalogReader._entry",
}


class Reader:
    """A client with its own connection, which sends without yielding to the loop."""

    def __init__(self, reader: asyncio.StreamReader, writer: asyncio.StreamWriter) -> None:
        self.reader, self.writer = reader, writer
        self.headers: dict[str, str] = {}

    def send(self, path: str, header: str = "Accept: */*") -> None:
        method, body = "GET", ""
        if path.startswith(ENVOY):
            method, path, body = "POST", ENVOY, json.dumps({"resource_names": ["web.default"], "version_info": path})
        head = f"{method} {path} HTTP/1.1\r\nHost: localhost\r\n{header}\r\nContent-Length: {len(body)}\r\n\r\n"
        self.writer.write((head + body).encode())

    async def response(self) -> tuple[int, bytes]:
        async with asyncio.timeout(60):
            status, *lines = (await self.reader.readuntil(b"\r\n\r\n")).decode().strip().split("\r\n")
            self.headers = dict(line.split(": ", 1) for line in lines)
            return int(status.split()[1]), await self.reader.readexactly(int(self.headers["Content-Length"]))


@pytest.fixture
async def connect() -> AsyncIterator[Any]:
    opened: list[Reader] = []

    async def readers(client: Any, count: int, source: str = "127.0.0.1") -> list[Reader]:
        for _ in range(count):
            opened.append(Reader(*await asyncio.open_connection("127.0.0.1", client.port, local_addr=(source, 0))))
            # Otherwise the kernel may grow this buffer until it holds a response that nobody reads.
            opened[-1].writer.get_extra_info("socket").setsockopt(socket.SOL_SOCKET, socket.SO_RCVBUF, 2**17)
            opened[-1].send("/healthz")
            await opened[-1].response()
        for connection in client.server.connections:  # as on a real network, the kernel cannot take a whole response
            if connection.transport is not None:
                connection.transport.get_extra_info("socket").setsockopt(socket.SOL_SOCKET, socket.SO_SNDBUF, 2**17)
        return opened[-count:]

    yield readers
    for reader in opened:
        reader.writer.transport.abort()


@pytest.fixture(autouse=True)
def _one_step_per_iteration(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(limits, "READ_TURN_S_MAX", 0.0)
    monkeypatch.setattr(limits, "READ_QUEUE_S_MAX", 600.0)


def add_instances(registry: Any, *numbers: int) -> None:
    for number in numbers:
        address = f"10.0.{number // 200}.{7 + number % 200}"
        registry.register(
            f"web-{number}", addresses=(address,), ports=(Port("http", 80),), ttl_ms=10_000, new_lease=number + 1
        )


@pytest.fixture
async def web(client: Any, registry: Any) -> None:
    add_instances(registry, *range(INSTANCES))
    await client.request("POST", "/v1/query", {"Name": "web", "Service": {"Service": "web"}})


async def responses(readers: list[Reader]) -> list[tuple[int, bytes]]:
    return await asyncio.gather(*(reader.response() for reader in readers))


@contextlib.contextmanager
def calls_per_iteration(*names: str) -> Iterator[Counter[int]]:
    """Count the calls of functions in ``discovery`` in each iteration of the event loop."""
    calls: Counter[int] = Counter()
    iteration = 0

    async def count_iterations() -> None:
        nonlocal iteration
        while True:
            iteration += 1
            await asyncio.sleep(0)

    def counted(function: Any) -> Any:
        return lambda *arguments: calls.update([iteration]) or function(*arguments)

    counting = asyncio.create_task(count_iterations())
    with pytest.MonkeyPatch.context() as patch:
        for name in {f"discovery.{name}" for name in names}:
            patch.setattr(name, counted(pkgutil.resolve_name(name)))
        yield calls
    counting.cancel()


@contextlib.contextmanager
def saturated() -> Iterator[None]:
    """Leave reads no time at all within the block."""
    with pytest.MonkeyPatch.context() as patch:
        patch.setattr(read_budget.Budget, "has_time", lambda _: False)
        yield


@pytest.mark.parametrize("path", FORMATTERS)
async def test_work_per_iteration_does_not_grow_with_distinct_reads(
    client: Any, web: None, connect: Any, path: str
) -> None:
    readers = await connect(client, 10)
    with calls_per_iteration(FORMATTERS[path]) as calls:
        for number, reader in enumerate(readers):
            reader.send(path.format(number))
        assert {status for status, _ in await responses(readers)} == {200}
    assert 0 < max(calls.values()) <= INSTANCES


@pytest.mark.parametrize("path", [NATIVE, HEALTH, *if_mounted("envoy", ENVOY)])
async def test_burst_of_reads_is_parsed_over_several_iterations(
    client: Any, registry: Any, connect: Any, path: str
) -> None:
    add_instances(registry, 0)
    readers = await connect(client, 200)
    with calls_per_iteration("api.admission.Admission.target") as calls:
        for reader in readers:
            reader.send(path)
        assert {status for status, _ in await responses(readers)} == {200}
    assert max(calls.values()) <= 64


async def test_held_requests_keep_their_byte_order(client: Any, connect: Any, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(limits, "READ_ARRIVALS_MAX", 1)
    gone, *readers = await connect(client, 20)
    for part in (b"GET /v1/status/", b"leader HTTP/1.1\r\nHost: localhost\r\n\r\n"):
        for reader in [*readers, gone]:
            reader.writer.write(part)
        await asyncio.sleep(0)
        await asyncio.sleep(0)
    gone.writer.transport.abort()
    for reader in readers:
        reader.send("/nowhere")
    for expected in (200, 404):
        assert {status for status, _ in await responses(readers)} == {expected}


@pytest.mark.parametrize("path", ["/v1/agent/services", "/v1/agent/checks"])
async def test_scan_that_skips_every_instance_still_pauses(client: Any, registry: Any, path: str) -> None:
    await client.add_edge("e1", "10.0.0.7")
    for number in range(INSTANCES):  # entries of another host
        await store_service(registry, ID=f"web-{number}", Address="10.0.0.7")
    with calls_per_iteration("cluster.catalog.reader.CatalogReader._entry") as calls:
        assert (await client.request("GET", path)).json == {}
    assert max(calls.values()) < INSTANCES / 2


async def test_agent_health_that_skips_every_instance_still_pauses(client: Any, web: None) -> None:
    with calls_per_iteration("cluster.catalog.reader.CatalogReader._entry") as calls:
        assert (await client.request("GET", "/v1/agent/health/service/name/web")).status == 404
    assert max(calls.values()) < INSTANCES / 2


async def test_all_apis_share_one_budget(client: Any, web: None, connect: Any) -> None:
    watcher, *readers = await connect(client, 1 + len(FORMATTERS))
    with calls_per_iteration(*FORMATTERS.values()) as calls:
        watcher.send("/api/v1/watch")
        for path, reader in zip(FORMATTERS, readers, strict=True):
            reader.send(path.format(0))
        assert {status for status, _ in await responses(readers)} == {200}
    assert max(calls.values()) <= INSTANCES


@pytest.mark.parametrize(
    ("path", "function", "calls_per_response"),
    [
        (f"{NATIVE}?limit=1{{:03}}", "api.schema.views.instance", 2),
        (f"{HEALTH}?near={{}}", "integrations.consul.api.catalog.json_array", 1),
    ],
)
async def test_woken_blocking_queries_stay_within_the_budget(
    client: Any, registry: Any, connect: Any, path: str, function: str, calls_per_response: int
) -> None:
    add_instances(registry, 0)
    readers = await connect(client, 30)
    for number, reader in enumerate(readers):
        reader.send(f"{path.format(number)}&index=1")
    await until(lambda: client.server.app.reads.waiting == 30)
    with calls_per_iteration(function) as calls:
        add_instances(registry, 1)
        assert {status for status, _ in await responses(readers)} == {200}
    assert list(calls.values()) == [calls_per_response] * 30


@pytest.mark.parametrize("path", [NATIVE, f"{NATIVE}?consistency=strong", HEALTH])
async def test_short_cached_list_skips_the_queue(client: Any, registry: Any, connect: Any, path: str) -> None:
    [reader] = await connect(client, 1)
    add_instances(registry, 0)
    reader.send(path)
    expected, headers = await reader.response(), reader.headers
    with saturated():
        reader.send(path)
        response = asyncio.create_task(reader.response())
        await until(lambda: response.done() or client.server.app.coalescer.queued)
        assert client.server.app.coalescer.queued == 0
    assert await response == expected
    assert reader.headers | {"Date": ""} == headers | {"Date": ""}


@pytest.mark.parametrize(
    ("path", "cached", "added"),
    [
        (NATIVE, 100, 0),
        (NATIVE, 1, 1),
        (f"{NATIVE}?limit=5", 1, 0),
        (f"{NATIVE}?consistency=strong", 1, 0),
        (HEALTH, INSTANCES, 0),
        (HEALTH, 1, 1),
    ],
)
async def test_long_changed_filtered_or_strong_list_is_queued_at_a_follower(
    client: Any, registry: Any, connect: Any, path: str, cached: int, added: int
) -> None:
    registry.lead.ready = False
    [reader] = await connect(client, 1)
    add_instances(registry, *range(cached))
    await client.request("GET", path.partition("?")[0])
    add_instances(registry, *range(cached, cached + added))
    with saturated():
        reader.send(path)
        await until(lambda: client.server.app.coalescer.queued == 1)
    assert (await reader.response())[0] == 200


@pytest.mark.parametrize(
    ("path", "function"),
    [
        (NATIVE, "api.request.list_cache.CachedList.render"),
        (HEALTH, "api.consul_wire.request.ConsulRequest.respond_encoded"),
    ],
)
async def test_few_pipelined_reads_skip_the_queue_in_one_iteration(
    client: Any, registry: Any, connect: Any, monkeypatch: pytest.MonkeyPatch, path: str, function: str
) -> None:
    monkeypatch.setattr(read_budget, "SKIPS_PER_ITERATION", 4)
    add_instances(registry, 0)
    expected = (await client.request("GET", path)).body
    readers = await connect(client, 30)
    with calls_per_iteration(function) as calls:
        for reader in readers * 3:
            reader.send(path)
        for _ in range(3):
            assert await responses(readers) == [(200, expected)] * 30
    assert max(calls.values()) <= 10


@pytest.mark.parametrize("path", FORMATTERS)
async def test_identical_reads_share_a_response(client: Any, web: None, connect: Any, path: str) -> None:
    readers = await connect(client, 12)
    with calls_per_iteration(FORMATTERS[path]) as calls:
        for number, reader in enumerate(readers):
            reader.send(path.format(0), f"Connection: {'close' if number % 2 else 'keep-alive'}")
        [(status, _)] = set(await responses(readers))
    assert status == 200
    assert calls.total() <= 2 * INSTANCES  # the first starts before the others arrive


@pytest.mark.parametrize("write", ["registration", "heartbeat"])
async def test_read_never_shares_a_response_that_started_before_it(
    client: Any, registry: Any, connect: Any, write: str, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(read_budget, "SKIPS_PER_ITERATION", 0)
    add_instances(registry, 0)
    late, *early = await connect(client, 4)
    release, builds, remaining_ms = asyncio.Event(), [], 1_000

    async def remaining(ids: list[int], *, recent: bool) -> dict[int, int]:
        builds.append(result := dict.fromkeys(ids, remaining_ms))
        await release.wait()
        return result

    registry.remaining = remaining
    with saturated():
        for reader in early:
            reader.send(NATIVE)
        await until(lambda: client.server.app.reads.queued == 3)
    await until(lambda: builds)
    remaining_ms = 9_000
    add_instances(registry, *([1] if write == "registration" else []))
    with saturated():
        late.send(NATIVE)
        await until(lambda: client.server.app.reads.queued == 3)
    release.set()
    result = json.loads((await late.response())[1])["instances"]
    assert [item["lease"]["remaining"] for item in result] == [9] * (2 if write == "registration" else 1)


@pytest.mark.parametrize("path", [f"{NATIVE}?consistency=strong", f"{HEALTH}?consistent"])
async def test_shared_consistent_reads_each_pass_a_barrier(client: Any, registry: Any, connect: Any, path: str) -> None:
    registry.lead.ready = False
    readers = await connect(client, 5)
    for reader in readers:
        reader.send(path)
    await responses(readers)
    assert registry.barriers == 5
    assert client.server.app.reads.shared


@pytest.fixture
async def closed(registry: Any) -> AsyncIterator[tuple[Any, str, str]]:
    """A node that requires tokens, the operator's token, and one that cannot read the service ``web``."""
    async with serving(registry, "none", OWN) as client:
        body = {"name": "limited", "allow": ["read:default/other"]}
        created = await client.request("POST", "/api/v1/tokens", body, {"Authorization": f"Bearer {OPERATOR}"})
        add_instances(registry, 0, 1)
        yield client, f"Authorization: Bearer {OPERATOR}", f"Authorization: Bearer {created.json['token']}"


@pytest.mark.parametrize("path", [HEALTH, "/api/v1/instances", "/api/v1/sd/prometheus", *if_mounted("envoy", ENVOY)])
async def test_queued_reads_are_not_shared_across_tokens(closed: Any, connect: Any, path: str) -> None:
    client, *headers = closed
    readers = await connect(client, 2)
    with saturated():
        for reader, header in zip(readers, headers, strict=True):
            reader.send(path, header)
        await until(lambda: client.server.app.reads.queued == 2)
    assert [b"10.0.0.7" in body for _, body in await responses(readers)] == [True, False]


@pytest.mark.parametrize("path", ["/v1/health/state/any", "/v1/catalog/services", "/api/v1/instances"])
async def test_blocking_queries_are_not_shared_across_tokens(
    closed: Any, registry: Any, connect: Any, path: str
) -> None:
    client, *headers = closed
    readers = await connect(client, 2)
    for reader, header in zip(readers, headers, strict=True):
        reader.send(f"{path}?index={registry.store.revision}", header)
    await until(lambda: client.server.app.reads.waiting == 2)
    add_instances(registry, 2)
    assert [b"web" in body for _, body in await responses(readers)] == [True, False]


async def test_writes_and_heartbeats_do_not_wait_for_reads(client: Any, web: None, connect: Any) -> None:
    [reader] = await connect(client, 1)
    service = {"Name": "api", "Address": "10.0.0.8", "Check": {"TTL": "10s"}}
    with saturated():
        reader.send(HEALTH)
        await until(lambda: client.server.app.reads.queued)
        assert (await client.request("PUT", f"{NATIVE}/web-0/heartbeat")).status == 200
        assert (await client.request("PUT", f"{NATIVE}/new", {"address": "10.0.0.8"})).status == 201
        assert (await client.request("PUT", "/v1/agent/service/register", service)).status == 200
        assert (await client.request("PUT", "/v1/agent/check/pass/service:api")).status == 200
        assert (await client.request("GET", "/healthz")).status == 200
    assert (await reader.response())[0] == 200


async def test_queued_read_gives_up_its_connection_to_a_heartbeat(
    client: Any, registry: Any, connect: Any, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(limits, "HTTP_CONNECTIONS_MAX", 3)
    add_instances(registry, 0)
    readers = await connect(client, 3)
    with saturated():
        for reader in reversed(readers):
            reader.send(HEALTH)
        await until(lambda: client.server.app.reads.queued == 3)
        assert (await client.request("PUT", f"{NATIVE}/web-0/heartbeat")).status == 200
    assert [status for status, _ in await responses(readers)] == [200, 200, 503]


@pytest.mark.parametrize("path", [NATIVE, HEALTH, *if_mounted("envoy", ENVOY), "/v1/kv/?recurse", "/api/v1/watch"])
async def test_read_queued_too_long_gets_503_with_retry_after(
    client: Any, connect: Any, monkeypatch: pytest.MonkeyPatch, path: str
) -> None:
    monkeypatch.setattr(limits, "READ_QUEUE_S_MAX", 0.0)
    readers = await connect(client, 2)
    with saturated():
        for reader in readers:
            reader.send(path)
        await until(lambda: client.server.app.reads.queued == 2)
    assert [status for status, _ in await responses(readers)] == [503, 503]
    assert [reader.headers["Retry-After"] for reader in readers] == ["1", "1"]
    assert b"discovery_http_reads_rejected_total 2" in (await client.request("GET", "/metrics")).body


async def test_identical_invalid_reads_each_get_their_error(client: Any, connect: Any) -> None:
    readers = await connect(client, 5)
    for reader in readers:
        reader.send(f"{HEALTH}?filter=(")
    assert [status for status, _ in await responses(readers)] == [400] * 5


async def test_cluster_status_does_not_wait_for_reads(client: Any) -> None:
    with saturated():
        for path in ("/api/v1/cluster", "/api/v1/quotas", "/v1/status/leader"):
            assert (await asyncio.wait_for(client.request("GET", path), 20)).status == 200


async def test_read_before_a_status_change_does_not_queue(client: Any, registry: Any) -> None:
    """``discovery run`` sends neither a new status nor a heartbeat until this read succeeds."""
    add_instances(registry, 0)
    with saturated():
        assert (await asyncio.wait_for(client.request("GET", f"{NATIVE}/web-0?consistency=strong"), 20)).status == 200


async def test_shared_response_is_correct_after_its_first_client_disconnects(client: Any, registry: Any) -> None:
    add_instances(registry, 0)
    with contextlib.closing(await asyncio.get_running_loop().create_server(client.server, "127.0.0.2", 0)) as listener:
        first, second = [Reader(*await asyncio.open_connection(*listener.sockets[0].getsockname())) for _ in range(2)]
        with saturated():
            first.send("/v1/catalog/service/web")
            await until(lambda: client.server.app.reads.queued == 1)
            second.send("/v1/catalog/service/web")
            await until(lambda: client.server.app.reads.queued == 2)
            first.writer.transport.abort()
            await until(lambda: client.server.connection_count == 1)
        _, body = await second.response()
        second.writer.transport.abort()
    assert "127.0.0.2" in [node["Address"] for node in json.loads(body)]


async def test_client_that_disconnects_while_queued_does_not_start_blocking(client: Any, connect: Any) -> None:
    [reader] = await connect(client, 1)
    with saturated():
        reader.send("/v1/event/list?index=1")
        await until(client.server.is_busy)
        reader.writer.transport.abort()
        await until(lambda: not client.server.connection_count)
    assert (await client.request("GET", "/v1/event/list")).status == 200  # runs after it in the same lane
    assert client.server.app.reads.waiting == 0


@pytest.mark.parametrize("path", ["/v1/catalog/nodes", "/v1/health/state/any?node-meta=a:b"])
async def test_node_list_is_decoded_over_several_iterations(client: Any, path: str) -> None:
    for number in range(100):
        await client.request("PUT", "/v1/catalog/register", {"Node": f"host-{number}", "Address": "10.0.0.7"})
    with calls_per_iteration("cluster.catalog.reader.read") as calls:
        assert (await client.request("GET", path)).status == 200
    assert max(calls.values()) < 50


@pytest.mark.parametrize("query", ["keys", "keys&separator=/", "keys&separator=-", "recurse", "txn"])
async def test_key_list_is_built_over_several_iterations_from_one_state(client: Any, registry: Any, query: str) -> None:
    for number in range(300):
        await registry.write(Put(f"consul/kv/{number}/a-%25", b""))
    request = ("PUT", "/v1/txn", [{"KV": {"Verb": "get-tree"}}]) if query == "txn" else ("GET", f"/v1/kv/?{query}")
    with calls_per_iteration("base.reserved_keys.catalog_names.kv_name") as calls:
        reading = asyncio.create_task(client.request(*request))
        await until(lambda: calls or reading.done())
        await registry.write(Put("consul/kv/later", b""))
        reply = await reading
    assert max(calls.values()) < 100
    if query == "txn":
        assert (len(reply.json["Results"]), reply.json["Index"]) == (300, 300)
    else:
        assert (len(reply.json), reply.headers["X-Consul-Index"]) == (300, "300")


LARGE = "/api/v1/kv/?prefix=true"


@pytest.fixture
async def large(registry: Any, monkeypatch: pytest.MonkeyPatch) -> None:
    """A list of 2.8 MB, and space for one copy of it."""
    monkeypatch.setattr(limits, "HTTP_SENDING_BYTES_MAX", 4_000_000)
    monkeypatch.setattr(limits, "READ_BODIES_BYTES_MAX", 4_000_000)
    monkeypatch.setattr(limits, "READ_STALL_S_MAX", 600.0)
    for number in range(4):
        await registry.write(Put(str(number), bytes(limits.VALUE_BYTES_MAX)))


async def test_large_shared_response_reaches_every_reader(
    client: Any, registry: Any, large: None, connect: Any
) -> None:
    readers = await connect(client, 12)
    for reader in readers:
        reader.send(f"{LARGE}&index=4")
    await until(lambda: client.server.app.reads.waiting == 12)
    await registry.write(Put("new", b""))
    [(status, body)] = set(await responses(readers))
    assert (status, len(json.loads(body)["items"])) == (200, 5)
    await until(lambda: client.server.app.dispatcher.transfers.size == 0)
    readers[0].send("/healthz")
    assert (await readers[0].response())[0] == 200


async def test_large_response_is_rejected_rather_than_truncating_another(
    client: Any, large: None, connect: Any
) -> None:
    first, second = await connect(client, 2)
    first.send(LARGE)
    await until(lambda: client.server.sending)
    second.send(f"{LARGE}&limit=3")
    assert ((await second.response())[0], second.headers["Retry-After"]) == (503, "1")
    assert (await first.response())[0] == 200


async def test_one_client_cannot_take_all_space_for_large_responses(client: Any, large: None, connect: Any) -> None:
    first, second = await connect(client, 2)
    [other] = await connect(client, 1, "127.0.0.2")
    first.send(LARGE)
    await until(lambda: client.server.sending)
    second.send("/api/v1/kv/0")
    assert (await second.response())[0] == 503
    other.send("/api/v1/kv/0")
    assert (await other.response())[0] == 200


async def test_stalled_reader_is_disconnected_when_its_space_is_needed(
    client: Any, large: None, connect: Any, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(limits, "READ_STALL_S_MAX", 0.0)
    stalled, prompt = await connect(client, 2)
    stalled.send(LARGE)
    await until(lambda: client.server.sending)
    async with asyncio.timeout(20):
        status = 503
        while status == 503:
            prompt.send(f"{LARGE}&limit=3")
            status, _ = await prompt.response()
    assert status == 200
    with pytest.raises((asyncio.IncompleteReadError, ConnectionError)):
        await stalled.response()


async def test_agent_health_by_id_waits_for_the_budget(client: Any, connect: Any) -> None:
    [reader] = await connect(client, 1)
    with saturated():
        reader.send("/v1/agent/health/service/id/web")
        await until(lambda: client.server.app.reads.queued)
    assert (await reader.response())[0] == 404
