"""The Python client library against a real cluster of three nodes, with kills, hangs and a restore."""

import asyncio
import itertools
import signal
import threading
import time
from collections.abc import Iterator
from concurrent.futures import ThreadPoolExecutor
from typing import Any

import pytest

from discovery.client import (
    AsyncClient,
    Client,
    ClientClosed,
    InvalidRequest,
    LockLost,
    LockTimeout,
    NoInstances,
    RevisionMismatch,
    watch_state,
)
from harness.cluster.nodes import Cluster
from harness.cluster.secured import SecuredCluster
from harness.waiting import eventually, until

pytestmark = pytest.mark.serve(size=3)


@pytest.fixture(scope="module")
def nodes(secured: SecuredCluster) -> Cluster:
    return secured.cluster


@pytest.fixture(autouse=True)
def restart_stopped_nodes_and_check_threads(nodes: Cluster) -> Iterator[None]:
    nodes.start().leader()
    threads = set(threading.enumerate())
    yield
    assert set(threading.enumerate()) <= threads, "the test left a thread behind"


@pytest.fixture
def client(nodes: Cluster) -> Iterator[Client]:
    with Client(leader_first(nodes), timeout=60) as client:
        yield client


def leader_first(cluster: Cluster) -> list[str]:
    return [cluster.leader().url, *(node.url for node in cluster.followers())]


def stored(cluster: Cluster, service: str, id: str = "a") -> Any:
    """Return an instance as the leader has it, or ``None``."""
    response = cluster.leader().request("GET", f"{path(service, id)}?consistency=strong")
    assert response.status in (200, 404)
    return response.json() if response.status == 200 else None


def path(service: str, id: str = "a") -> str:
    return f"namespaces/default/services/{service}/instances/{id}"


def revoke(cluster: Cluster, lease: str) -> None:
    assert cluster.leader().request("DELETE", f"leases/{lease}").status == 204


def test_quick_start_registers_lists_and_deregisters(nodes: Cluster, capsys: pytest.CaptureFixture[str]) -> None:
    node = nodes.leader()
    node.register("db", "a", "10.0.0.7", ports=[{"name": "sql", "port": 5432}], ttl=None)
    node.register("db", "b", "10.0.0.8", status="not_ready", ttl=None)
    with Client(node.url) as client, client.register("web", port=8080, ttl=10):
        for instance in client.instances("db"):
            print(instance.address, instance.port)
        assert client.pick("web").endpoint() == "127.0.0.1:8080"
    assert capsys.readouterr().out == "10.0.0.7 5432\n"
    assert node.request("GET", "namespaces/default/services/web/instances").json()["instances"] == []


def test_registration_fields_can_be_read_back_and_filtered(client: Client) -> None:
    options: Any = {"address": "fd00::7", "ports": {"http": 80, "admin": 81}, "tags": "v2", "meta": {"city": "Zürich"}}
    registration = client.register("fields", ttl="1m30s", weight=5, priority=2, **options)
    [instance] = client.instances("fields", tags=["v2"], meta={"city": "Zürich"})
    assert instance == registration.instance
    assert (instance.port, instance.endpoint("admin"), instance.weight) == (80, "[fd00::7]:81", 5)
    with pytest.raises(NoInstances):
        client.pick("fields", tags="v3")
    with pytest.raises(InvalidRequest, match="weight"):
        client.register("fields", weight=-1)


def test_own_drain_can_be_undone_but_an_operators_drain_cannot(nodes: Cluster, client: Client) -> None:
    registration = client.register("drained", id="a", ttl=2)
    for status in ("draining", "ready"):
        registration.set_status(status)
        eventually(lambda status=status: stored(nodes, "drained")["status"] == status)
    assert nodes.leader().request("PUT", path("drained") + "/status", {"status": "maintenance"}).status == 200
    lease = stored(nodes, "drained")["lease"]["id"]
    revoke(nodes, lease)
    again = eventually(lambda: stored(nodes, "drained"))
    assert (again["status"], again["lease"]["id"] != lease) == ("maintenance", True)


def test_registration_yields_to_a_successor(nodes: Cluster, client: Client) -> None:
    first = client.register("successor", id="a", port=1, ttl=2)
    client.register("successor", id="a", port=2, ttl=60)
    eventually(lambda: first.state == "superseded")
    first.close()
    assert (first.state, stored(nodes, "successor")["ports"][0]["port"]) == ("closed", 2)


def test_compare_and_swap_loses_no_update_between_threads(client: Client) -> None:
    key = "counter/ü ?#%"

    def increment(_: int) -> None:
        while True:
            current = client.kv.get(key)
            try:
                client.kv.put(key, str(int(current.text) + 1), if_revision=current.revision)
                return
            except RevisionMismatch:
                continue

    assert client.kv.get(key) is None
    client.kv.put(key, "0", if_revision=0)
    with ThreadPoolExecutor(4) as pool:
        list(pool.map(increment, range(12)))
    assert [(item.key, item.value) for item in client.kv.items("counter/")] == [(key, b"12")]
    assert (client.kv.delete(key), client.kv.delete(key)) == (True, False)


def test_lock_is_granted_in_the_order_of_arrival(client: Client) -> None:
    order = []

    def contend(number: int) -> None:
        with client.lock("fair"):
            order.append(number)

    with ThreadPoolExecutor(4) as pool, client.lock("fair"):
        for number in range(4):
            pool.submit(contend, number)
            eventually(lambda number=number: len(client.kv.items("locks/fair/")) == number + 2)
        with pytest.raises(LockTimeout, match="another client holds it"):
            client.lock("fair", timeout=0.2).acquire()
        client.lock("fair/other", timeout=0).acquire().release()
    assert (order, client.kv.items("locks/fair/")) == ([0, 1, 2, 3], [])


def test_revoked_lock_is_reported_and_its_writes_are_fenced(nodes: Cluster, client: Client) -> None:
    called = threading.Event()
    lock = client.lock("revoked", ttl=3, on_lost=called.set).acquire()
    revision = client.kv.put("fenced", "1", lock=lock)
    with pytest.raises(RevisionMismatch):
        client.kv.put("fenced", "2", if_revision=revision - 1, lock=lock)
    revoke(nodes, lock.key.rpartition("/")[2])
    with pytest.raises(LockLost):
        client.kv.put("fenced", "3", lock=lock)
    assert called.wait(60)
    assert (lock.held, lock.lost.is_set(), client.kv.get("fenced").text) == (False, True, "1")
    with pytest.raises(LockLost):
        lock.__exit__(None, None, None)


def test_close_interrupts_a_waiter_and_removes_everything(nodes: Cluster, client: Client) -> None:
    other = Client(nodes.urls)
    other.register("closing", id="a", ttl=600)
    other.watch("closing")
    with client.lock("closing"), ThreadPoolExecutor(1) as pool:
        waiter = pool.submit(other.lock("closing", ttl=600).acquire)
        eventually(lambda: len(client.kv.items("locks/closing/")) == 2)
        other.close()
        assert isinstance(waiter.exception(60), ClientClosed)
        assert len(client.kv.items("locks/closing/")) == 1
    assert stored(nodes, "closing") is None
    with pytest.raises(ClientClosed):
        other.instances("closing")


async def test_async_client_offers_the_same_and_leaves_no_task(nodes: Cluster) -> None:
    tasks = asyncio.all_tasks()
    async with AsyncClient(leader_first(nodes), timeout=60) as client:
        cache = await client.watch("async")
        async with client.register("async", id="a", port=80, ttl=2) as registration:
            await until(cache.instances)
            assert cache.pick() == await client.pick("async") == registration.instance
            registration.set_status("not_ready")
            await until(lambda: not cache.instances())
        assert await client.instances("async", status=None, strong=True) == []
        await client.register("async", id="a", ttl=600)
        lock = await client.lock("async", ttl=3).acquire()
        revision = await client.kv.put("async", b"\xff", lock=lock)
        assert (await client.kv.get("async")).revision == revision
        cancelled = asyncio.create_task(client.lock("async", ttl=600).acquire())
        while len(await client.kv.items("locks/async/")) < 2:
            await asyncio.sleep(0.02)
        cancelled.cancel()
        await asyncio.wait([cancelled])
        assert await client.kv.delete(lock.key)
        await until(lock.lost.is_set)
        successor = await client.lock("async", timeout=60).acquire()
        assert successor.token > lock.token
        interrupted = asyncio.create_task(client.lock("async").acquire())
        await asyncio.sleep(0)
    with pytest.raises(ClientClosed):
        await interrupted
    assert (asyncio.all_tasks(), stored(nodes, "async")) == (tasks, None)
    assert nodes.leader().request("GET", "kv/locks/async/?prefix=true").json()["items"] == []


def test_locks_exclude_each_other_across_a_leader_kill(nodes: Cluster, client: Client) -> None:
    turns: list[tuple[float, float, int]] = []
    done = threading.Event()

    def contend() -> None:
        while not done.is_set():
            with client.lock("exclusive", ttl=20) as lock:
                started = time.monotonic()
                time.sleep(0.01)
                turns.append((started, time.monotonic(), lock.token))

    async def contend_async() -> None:
        async with AsyncClient(client.servers) as other:
            while not done.is_set():
                async with other.lock("exclusive", ttl=20) as lock:
                    started = time.monotonic()
                    await asyncio.sleep(0.01)
                    turns.append((started, time.monotonic(), lock.token))

    with ThreadPoolExecutor(3) as pool:
        contenders = [pool.submit(contend), pool.submit(contend), pool.submit(lambda: asyncio.run(contend_async()))]
        try:
            eventually(lambda: len(turns) >= 10, 60)
            nodes.leader().kill()
            before = len(turns)
            eventually(lambda: len(turns) >= before + 15, 90)
        finally:
            done.set()
    assert [contender.exception() for contender in contenders] == [None] * 3
    for (_, ended, token), (started, _, next_token) in itertools.pairwise(sorted(turns)):
        assert ended <= started
        assert token < next_token


def test_holder_with_a_hung_server_is_told_before_the_next_holder_starts(
    nodes: Cluster, client: Client, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr("discovery.base.retry.server_list.ServerList.learn", lambda *_: None)
    node = nodes.followers()[0]
    with Client(node.url, timeout=2) as isolated:
        lock = isolated.lock("hung", ttl=3).acquire()
        node.signal_processes(signal.SIGSTOP)
        try:
            with client.lock("hung", timeout=60) as successor:
                assert (lock.lost.is_set(), lock.held) == (True, False)
                assert successor.token > lock.token
        finally:
            node.signal_processes(signal.SIGCONT)
        assert not lock.held


@pytest.mark.long
async def test_heartbeats_and_locks_outlast_a_hung_leader(nodes: Cluster, client: Client) -> None:
    leader = nodes.leader()
    async with AsyncClient(client.servers) as other:
        client.register("hang", id="a", ttl=6)
        await other.register("hang", id="b", ttl=6)
        locks = [client.lock("hang-a", ttl=9).acquire(), await other.lock("hang-b", ttl=9).acquire()]
        leases = [stored(nodes, "hang", id)["lease"]["id"] for id in "ab"]
        leader.signal_processes(signal.SIGSTOP)
        try:
            await asyncio.sleep(15)
        finally:
            leader.signal_processes(signal.SIGCONT)
        assert [lock.held for lock in locks] == [True, True]
        assert [item.id for item in client.instances("hang", strong=True)] == ["a", "b"]
        await asyncio.sleep(1)
        assert [stored(nodes, "hang", id)["lease"]["id"] for id in "ab"] == leases


def test_cache_serves_through_an_outage_and_reports_it(
    nodes: Cluster, client: Client, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(watch_state, "QUIET_S", 0.5)
    client.register("outage", id="a", port=80, ttl=30)
    cache = client.watch("outage")
    eventually(lambda: cache.connected and cache.instances())
    for node in nodes.followers():
        node.kill()
    eventually(lambda: not cache.connected and cache.staleness > 2)  # the remaining node still accepts watches
    assert (cache.pick().port, cache.error is not None) == (80, True)
    next(node for node in nodes if node.process is None).restart()
    client.register("outage", id="b", port=81)
    eventually(lambda: cache.connected and len(cache.instances()) == 2)


def test_registration_and_cache_recover_from_a_restore(nodes: Cluster, client: Client) -> None:
    leader = nodes.leader()
    leader.register("restored", "old", "10.0.0.1", ttl=None)
    backup = leader.request("GET", "snapshot?consistency=strong").body
    leader.request("DELETE", path("restored", "old"))
    leader.register("restored", "new", "10.0.0.2", ttl=None)
    client.register("restored", id="a", ttl=2)
    cache = client.watch("restored")
    with client.lock("restored") as before:
        pass
    assert leader.request("PUT", "snapshot?force=true", backup).status == 200
    eventually(lambda: [instance.id for instance in cache.instances()] == ["a", "old"])
    with client.lock("restored") as after:
        assert after.token > before.token
