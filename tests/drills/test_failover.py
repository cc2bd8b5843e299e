"""Node failures under load must not lose acknowledged writes, live instances or DNS answers."""

import asyncio
import itertools
import signal
import time
from collections.abc import Callable

import aiohttp
import pytest

from discovery.cli.drill.workload import DnsProbe, Instances, Writers, running, session
from harness.checkers.guarantees import BUSY_TTL_S, HTTP_TIMEOUT, TTL_S, missing_writes, register_all
from harness.checkers.measures import (
    acknowledged_since,
    distribution,
    longest_write_gap,
    servfail_replies,
    unanswered_queries,
    wrong_replies,
)
from harness.cluster.nodes import Cluster, Node
from harness.waiting import eventually, until

PrintResult = Callable[[str], None]
# Ten times the goals. Only the long variants apply them.
KILL_GAP_S_MAX = 10.0
PAUSE_GAP_S_MAX = 20.0
SILENCE_S_MAX = 2.5
TRANSFER_GAP_S_MAX = 5.0
_numbers = itertools.count()


@pytest.fixture
def scope() -> str:
    """Return the test's own namespace and key prefix in the shared cluster."""
    return f"t{next(_numbers)}"


def probes_of(cluster: Cluster, instances: Instances) -> dict[str, DnsProbe]:
    return {node.id: DnsProbe(*node.dns, list(instances.names())) for node in cluster}


def wait_until_applied_everywhere(cluster: Cluster) -> None:
    """Wait until strong reads on all nodes return the same revision."""

    def converged() -> bool:
        responses = [node.request("GET", "namespaces?consistency=strong") for node in cluster]
        served = all(response.status == 200 for response in responses)
        return served and len({response.headers["x-registry-revision"] for response in responses}) == 1

    eventually(converged, 60, "one revision on all nodes")


@pytest.mark.timeout(1200)
@pytest.mark.parametrize("rounds", [2, pytest.param(50, marks=pytest.mark.long)])
async def test_leader_kills_lose_no_write_instance_or_dns_answer(
    reused_cluster: Cluster, scope: str, rounds: int, print_result: PrintResult, measured: bool
) -> None:
    writers = Writers(reused_cluster.urls, 100 if measured else 40, scope)
    instances = Instances(reused_cluster.urls, 100 if measured else 20, ttl_s=BUSY_TTL_S, namespace=scope)
    probes = probes_of(reused_cluster, instances)
    gaps, silences = [], []
    async with session() as http:
        await register_all(instances, http)
        async with running(writers.run(http), instances.run(http), *(probe.run() for probe in probes.values())):
            started = time.monotonic()
            await until(lambda: len(writers.acknowledged()) > 50, what="50 writes")
            for _ in range(rounds):
                leader = await asyncio.to_thread(reused_cluster.leader)
                fault_at = time.monotonic()
                await asyncio.to_thread(leader.kill)
                killed = time.monotonic()
                await until(
                    lambda killed=killed: acknowledged_since(writers, killed) > 20, what="writes after the kill"
                )
                await asyncio.sleep(1.0)  # observe the survivors' DNS for this long
                ended = time.monotonic()
                gaps.append(longest_write_gap(writers, fault_at, ended - 0.2))
                for name, probe in probes.items():
                    if name != leader.id:
                        silences.append(probe.longest_gap(fault_at, ended - 0.2))
                        assert not servfail_replies(probe, fault_at, ended), (
                            f"{name} returned SERVFAIL while {leader.id} was dead"
                        )
                await asyncio.to_thread(leader.restart)
            ended = time.monotonic()
        wait_until_applied_everywhere(reused_cluster)
        lost = {node.id: await missing_writes(http, node, writers) for node in reused_cluster}
    print_result(f"write gap after kill -9 of the leader: {distribution(gaps)}")
    unanswered = sum(len(unanswered_queries(probe, started, ended)) for probe in probes.values())
    print_result(f"longest DNS silence of a survivor, queried every 20 ms: {distribution(silences)}")
    print_result(f"unanswered queries, including those to dead nodes: {unanswered}")
    print_result(f"{len(writers.acknowledged())} writes acknowledged of {len(writers.attempts)} sent")
    assert lost == {node.id: [] for node in reused_cluster}
    for name, probe in probes.items():
        for service, expected in instances.names().items():
            wrong = wrong_replies(probe, service, set(expected), started, ended)
            assert not wrong, f"{name} omitted live instances: {wrong[:2]}"
    assert not instances.re_registered, "a live instance was evicted"
    if measured:
        assert max(gaps) < KILL_GAP_S_MAX
        assert max(silences) < SILENCE_S_MAX


@pytest.mark.parametrize("rounds", [1, pytest.param(15, marks=pytest.mark.long)])
async def test_dns_keeps_answering_when_the_node_process_is_killed(
    reused_cluster: Cluster, scope: str, rounds: int, print_result: PrintResult, measured: bool
) -> None:
    # The supervisor holds the HTTP port while the node process is down, so clients wait there. Hence the long TTL.
    instances = Instances(reused_cluster.urls, 100 if measured else 20, ttl_s=12.0, namespace=scope)
    probes = probes_of(reused_cluster, instances)
    silences, unanswered = [], 0
    async with session() as http:
        await register_all(instances, http)
        async with running(instances.run(http), *(probe.run() for probe in probes.values())):
            await until(
                lambda: all(len(probe.replies) == instances.services for probe in probes.values()), what="answers"
            )
            for number in range(rounds):
                node = reused_cluster.followers()[0] if number % 2 else reused_cluster.leader()
                probe, fault_at = probes[node.id], time.monotonic()
                await asyncio.to_thread(_kill_node_process, node)
                ended = time.monotonic()
                silences.append(probe.longest_gap(fault_at, ended))
                unanswered += len(unanswered_queries(probe, fault_at, ended))
                assert not servfail_replies(probe, fault_at, ended), (
                    f"{node.id} returned SERVFAIL while its node process was dead"
                )
                for name, expected in instances.names().items():
                    assert not wrong_replies(probe, name, set(expected), fault_at, ended)
    print_result(f"node process killed: {unanswered} unanswered queries on that node")
    print_result(f"longest DNS silence of that node, queried every 20 ms: {distribution(silences)}")
    assert not instances.re_registered, "a live instance was evicted"
    if measured:
        assert max(silences) < SILENCE_S_MAX


def _kill_node_process(node: Node) -> None:
    """Kill the node process and wait until its replacement serves."""
    previous = node.node_process()
    node.kill_node_process()
    eventually(lambda: node.node_process() != previous, 30, "another node process")
    eventually(lambda: node.request("GET", "/readyz").status == 200, 30, "the node to become ready")


@pytest.mark.long
async def test_leadership_transfers_barely_delay_writes(reused_cluster: Cluster, print_result: PrintResult) -> None:
    writers = Writers(reused_cluster.urls, per_second=200, prefix="planned")
    gaps = []
    async with session() as http, running(writers.run(http)):
        await until(lambda: len(writers.acknowledged()) > 50, what="50 writes")
        for number in range(20):
            follower = (await asyncio.to_thread(reused_cluster.followers))[number % 2]
            started = time.monotonic()
            async with http.post(f"{follower.url}/api/v1/cluster/leader", json={"to": follower.id}) as response:
                assert response.status == 200, await response.text()
            transferred = time.monotonic()
            await until(
                lambda transferred=transferred: acknowledged_since(writers, transferred) > 50,
                what="writes under the new leader",
            )
            gaps.append(longest_write_gap(writers, started, time.monotonic()))
    async with session() as http:
        wait_until_applied_everywhere(reused_cluster)
        for node in reused_cluster:
            assert not await missing_writes(http, node, writers)
    print_result(f"write gap of a leadership transfer: {distribution(gaps)}")
    assert max(gaps) < TRANSFER_GAP_S_MAX


@pytest.mark.parametrize("rounds", [1, pytest.param(10, marks=pytest.mark.long)])
async def test_killing_all_nodes_at_once_loses_no_acknowledged_write(
    reused_cluster: Cluster, scope: str, rounds: int, print_result: PrintResult
) -> None:
    counts = []
    async with session() as http:
        for number in range(rounds):
            writers = Writers(reused_cluster.urls, per_second=200, prefix=f"{scope}-{number}")
            async with running(writers.run(http)):
                await until(lambda writers=writers: len(writers.acknowledged()) > 200, what="200 writes")
                await asyncio.gather(*(asyncio.to_thread(node.kill) for node in reused_cluster))
            for node in reused_cluster:
                node.start()
            await asyncio.gather(*(asyncio.to_thread(node.wait_ready) for node in reused_cluster))
            wait_until_applied_everywhere(reused_cluster)
            lost = {node.id: await missing_writes(http, node, writers) for node in reused_cluster}
            assert lost == {node.id: [] for node in reused_cluster}
            counts.append(len(writers.acknowledged()))
    print_result(f"{sum(counts)} acknowledged writes over {rounds} kills of all nodes, none lost")


async def test_leases_restart_with_their_full_ttl_after_all_nodes_are_killed(reused_cluster: Cluster) -> None:
    node = reused_cluster.nodes[0]
    body = {"address": "10.9.9.9", "ttl": 12}
    path = "namespaces/default/services/lonely/instances/one"
    assert node.request("PUT", path, body).status == 201
    await asyncio.sleep(7)  # most of the TTL passes without a heartbeat
    await asyncio.gather(*(asyncio.to_thread(node.kill) for node in reused_cluster))
    for other in reused_cluster:
        other.start()
    await asyncio.gather(*(asyncio.to_thread(node.wait_ready) for node in reused_cluster))
    remaining = eventually(lambda: node.request("GET", path).json()["lease"]["remaining"], what="the leader's clock")
    assert remaining > 5 + 0.1, "the TTL continued from before the crash"


@pytest.mark.parametrize("rounds", [1, pytest.param(20, marks=pytest.mark.long)])
async def test_paused_leader_evicts_no_live_instance_and_acknowledges_nothing(
    reused_cluster: Cluster, scope: str, rounds: int, print_result: PrintResult, measured: bool
) -> None:
    gaps = []
    async with session() as http:
        instances = Instances(
            reused_cluster.urls, 100 if measured else 20, ttl_s=TTL_S if measured else BUSY_TTL_S, namespace=scope
        )
        await register_all(instances, http)
        writers = Writers(reused_cluster.urls, 100 if measured else 40, scope)
        async with running(instances.run(http), writers.run(http)):
            await until(lambda: len(writers.acknowledged()) > 50, what="50 writes")
            for number in range(rounds):
                gaps.append(await _pause(http, reused_cluster, writers, f"{scope}-{number}", instances.ttl_s + 2))
        wait_until_applied_everywhere(reused_cluster)
        for node in reused_cluster:
            assert not await missing_writes(http, node, writers)
        events = reused_cluster.nodes[0].request("GET", f"events?namespace={scope}").json()["events"]
    print_result(f"write gap after SIGSTOP of the leader: {distribution(gaps)}")
    assert not [event for event in events if event["kind"] == "expired"]
    assert not instances.re_registered
    if measured:
        assert max(gaps) < PAUSE_GAP_S_MAX


async def _pause(http: aiohttp.ClientSession, cluster: Cluster, writers: Writers, id: str, pause_s: float) -> float:
    """Pause the leader for at least ``pause_s`` and return the write gap.

    The instance "ghost" sends heartbeats only to the paused leader. They must not be acknowledged after the new leader
    has evicted it. It has no host, so the leader's agent does not restore it.
    """
    leader = await asyncio.to_thread(cluster.leader)
    ghost = f"{leader.url}/api/v1/namespaces/default/services/ghost/instances/{id}"
    async with http.put(ghost, json={"address": "10.9.8.7", "ttl": 2, "host": ""}, timeout=HTTP_TIMEOUT) as response:
        assert response.status == 201
    paused_at = time.monotonic()
    leader.signal_processes(signal.SIGSTOP)
    try:
        # these wait in the paused leader's socket
        heartbeats = [asyncio.ensure_future(_heartbeat(http, ghost)) for _ in range(20)]
        await asyncio.sleep(pause_s)
        other = next(node for node in cluster if node is not leader)
        await until(lambda: _expired(other, id), what="the eviction of the ghost by the new leader")
    finally:
        leader.signal_processes(signal.SIGCONT)
    resumed = time.monotonic()
    statuses = await asyncio.gather(*heartbeats)
    assert 200 not in statuses, f"a deposed leader acknowledged heartbeats of an evicted instance: {statuses}"
    return longest_write_gap(writers, paused_at, resumed)


def _expired(node: Node, ghost: str) -> bool:
    events = node.request("GET", "events?namespace=default&service=ghost").json()["events"]
    return any(event["kind"] == "expired" and event["id"] == ghost for event in events)


async def _heartbeat(http: aiohttp.ClientSession, url: str) -> int:
    try:
        async with http.put(url + "/heartbeat", timeout=HTTP_TIMEOUT) as response:
            return response.status
    except aiohttp.ClientError, TimeoutError, OSError:
        return 0


def test_zone_serial_never_decreases_across_failovers(reused_cluster: Cluster) -> None:
    """Otherwise secondaries would keep outdated data (RFC 1982, RFC 1996)."""

    def change(node: Node, port: int) -> int:
        """Change an instance through the node and return the serial that its DNS then reports."""
        fields = {"ports": {"http": port}, "ttl": None}
        eventually(lambda: node.register("serial", "0", "10.0.0.1", **fields).status in (200, 201), what="a write")
        return node.serial()

    serials = [0]
    for turn in range(2):
        leader = reused_cluster.leader()
        serials.append(change(leader, 8000 + turn))
        leader.kill()
        eventually(lambda leader=leader: reused_cluster.leader() is not leader, what="another leader")
        serials.append(change(reused_cluster.leader(), 9000 + turn))
        serials.append(leader.restart().serial())
        assert serials == sorted(serials)
        assert serials[-2] > serials[-3] > serials[-4]


def test_restarted_node_is_not_ready_until_it_has_caught_up(reused_cluster: Cluster) -> None:
    """The node must compare with the leader's commit index, because its own never exceeds its log."""
    leader, follower = reused_cluster.leader(), reused_cluster.followers()[0]
    follower.kill()
    for _ in range(60):  # a log that needs many messages to replicate
        eventually(lambda: leader.request("PUT", "kv/ballast", bytes(400_000)).status == 200, what="a write")
    eventually(lambda: leader.register("web", "new", "10.0.0.1", ttl=None).status in (200, 201), what="a write")
    assert follower.restart().query("web.default").addresses == ["10.0.0.1"]
