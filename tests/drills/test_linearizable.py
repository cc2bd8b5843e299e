"""Histories of concurrent clients on real clusters are linearizable under kills, pauses and partitions."""

import asyncio
import contextlib
import json
import random
import signal
import time
from collections import Counter
from collections.abc import AsyncIterator, Awaitable, Callable, Iterator
from dataclasses import dataclass
from pathlib import Path

import aiohttp
import pytest

from harness.checkers.history import save
from harness.checkers.linearizability import check
from harness.checkers.models import ConditionFailed, Get, GetResult, Operation, Put, PutResult, Txn, TxnResult
from harness.checkers.operations import INSTANCE_PREFIX
from harness.checkers.workload import Workload
from harness.cluster.hosts import Hosts
from harness.cluster.nodes import Cluster, Node
from harness.waiting import eventually, until

PrintResult = Callable[[str], None]
SECONDS_MAX = 90.0  # per history; ends the test if the cluster stops serving


@dataclass
class FaultTarget:
    """A cluster, its simulated network, and a random number generator."""

    cluster: Cluster
    network: Hosts
    rng: random.Random

    async def leader(self) -> Node:
        return await asyncio.to_thread(self.cluster.leader, 20)

    async def pick_node(self, turn: int) -> Node:
        """Return the leader in the first turn and most later ones, otherwise a random node."""
        leader = await self.leader()
        return leader if turn == 0 or self.rng.random() < 0.6 else self.rng.choice(self.cluster.nodes)

    async def sleep(self, min_s: float, max_s: float) -> None:
        """Sleep for a random time while the clients run."""
        await asyncio.sleep(self.rng.uniform(min_s, max_s))


Fault = Callable[[FaultTarget, int], Awaitable[None]]


async def kill(target: FaultTarget, turn: int) -> None:
    """Kill a node, only its node process, or all nodes with SIGKILL."""
    mode = "host" if turn == 0 else target.rng.choice(("host", "host", "process", "all"))
    victim = await target.pick_node(turn)
    if mode == "process":
        await asyncio.to_thread(victim.kill_node_process)
        return await target.sleep(0.5, 1.5)
    victims = target.cluster.nodes if mode == "all" else [victim]
    await asyncio.gather(*(asyncio.to_thread(node.kill) for node in victims))
    await target.sleep(0.2, 1.5)
    for node in victims:
        node.start()
    await asyncio.gather(*(asyncio.to_thread(node.wait_ready) for node in victims))


async def pause(target: FaultTarget, turn: int) -> None:
    """Pause a node for long enough to elect another leader. It then handles the requests queued in its sockets."""
    victim = await target.pick_node(turn)
    victim.signal_processes(signal.SIGSTOP)
    try:
        await target.sleep(1.2, 3.0)
    finally:
        victim.signal_processes(signal.SIGCONT)
    await target.sleep(0.5, 1.0)


async def partition(target: FaultTarget, turn: int) -> None:
    """Isolate a node in one or both directions, or all nodes from each other. Clients still reach all of them."""
    number = target.cluster.nodes.index(await target.pick_node(turn))
    mode = 0 if turn == 0 else target.rng.randrange(5)
    if mode == 4:
        target.network.cut([(source, other) for source in range(3) for other in range(3) if source != other])
    else:
        target.network.isolate(number, receives=mode == 1, sends=mode == 2)
    await target.sleep(1.5, 3.0)
    target.network.heal()
    await target.sleep(0.5, 1.5)


@pytest.fixture(autouse=True)
def heal_afterwards(network: Hosts) -> Iterator[None]:
    yield
    network.heal()


@contextlib.asynccontextmanager
async def running_workload(workload: Workload) -> AsyncIterator[None]:
    """Run the clients during the block. An unexpected response fails the test."""
    async with asyncio.TaskGroup() as tasks:
        task = tasks.create_task(workload.run())
        yield
        task.cancel()


async def record_history(target: FaultTarget, fault: Fault, workload: Workload, operations: int) -> int:
    """Inject faults under the workload until the history is long enough. Return the number of faults."""
    history, turn = workload.history, 0
    deadline = time.monotonic() + SECONDS_MAX
    async with running_workload(workload):
        await until(lambda: len(history) > 100, what="the first hundred operations")
        while turn == 0 or len(history) < operations:
            assert time.monotonic() < deadline, f"only {len(history)} operations completed: {history.outcomes}"
            await fault(target, turn)
            turn += 1
        before = history.outcomes["ok"]
        await until(lambda: history.outcomes["ok"] > before + 100, what="a hundred responses after the last fault")
    return turn


def assert_varied(operations: list[Operation]) -> None:
    """Check that the history has every kind of result. Otherwise it could not reveal a broken registry."""
    kinds: Counter[str] = Counter()
    for operation in operations:
        match operation.call, operation.output:
            case Put(if_revision=int()), PutResult():
                kinds["swapped"] += 1
            case Put(if_revision=int()), ConditionFailed():
                kinds["refused"] += 1
            case Get(), GetResult(value=str()):
                kinds["read"] += 1
            case Txn(), TxnResult(succeeded=succeeded):
                kinds[f"transaction {succeeded}"] += 1
            case Put(key=key), PutResult() if key.startswith(INSTANCE_PREFIX):
                kinds["registered"] += 1
    required = ("swapped", "refused", "read", "transaction True", "transaction False", "registered")
    assert not [kind for kind in required if kinds[kind] < 3], f"the history lacks some kinds of result: {kinds}"


async def check_histories(
    target: FaultTarget,
    fault: Fault,
    folder: Path,
    print_result: PrintResult,
    histories: int,
    operations: int,
    seed: int,
) -> None:
    for number in range(histories):
        name = f"{fault.__name__}{seed + number}"
        workload = Workload(target.cluster.urls, name, seed + number)
        faults = await record_history(target, fault, workload, operations)
        history = workload.history.operations()
        started = time.monotonic()
        result = check(history)
        seconds = time.monotonic() - started
        outcomes = ", ".join(f"{count} {outcome}" for outcome, count in sorted(workload.history.outcomes.items()))
        print_result(f"{name}: {faults} faults; {outcomes}; {result.outcome} in {result.steps} steps, {seconds:.1f} s")
        if not result:
            save(folder / f"{name}.history", history)
            save(folder / f"{name}.refused", workload.history.refused)
            pytest.fail(f"{folder / name}.history: {result}")
        assert_varied(history)


SIZES = [(1, 600), pytest.param((7, 2_000), marks=pytest.mark.long)]


@pytest.mark.timeout(900)
@pytest.mark.parametrize("size", SIZES, ids=["short", "long"])
@pytest.mark.parametrize("fault", [kill, pause, partition])
async def test_history_is_linearizable_under(
    network: Hosts,
    networked_cluster: Cluster,
    fault: Fault,
    size: tuple[int, int],
    tmp_path: Path,
    print_result: PrintResult,
) -> None:
    seed = random.randrange(1_000_000)
    target = FaultTarget(networked_cluster, network, random.Random(seed))
    await check_histories(target, fault, tmp_path, print_result, *size, seed)


# An isolated leader


async def status(http: aiohttp.ClientSession, method: str, url: str, body: object = None) -> int:
    """Return the status of a request, or 0 if it fails or times out."""
    try:
        async with http.request(method, url, json=body) as response:
            return response.status
    except TimeoutError, aiohttp.ClientError:
        return 0


async def attempts(leader: Node, timeout_s: float) -> dict[str, list[int]]:
    """Send every kind of request that needs a quorum to the leader, and return the statuses by kind."""
    api = f"{leader.url}/api/v1"
    services = f"{api}/namespaces/default/services"
    requests = {
        "write": ("PUT", f"{api}/kv/isolated/{{}}", {"written": True}),
        "swap": ("PUT", f"{api}/kv/before?if_revision={{}}", {"written": True}),
        "removal": ("DELETE", f"{api}/kv/before", None),
        "registration": ("PUT", f"{services}/isolated/instances/i{{}}", {"address": "10.1.1.1"}),
        "deregistration": ("DELETE", f"{services}/live/instances/one", None),
        "transaction": ("POST", f"{api}/txn", {"then": [{"put": {"key": "isolated/txn", "value_base64": "MQ=="}}]}),
        "heartbeat": ("PUT", f"{services}/live/instances/one/heartbeat", None),
        "heartbeat of an unknown instance": ("PUT", f"{services}/live/instances/none/heartbeat", None),
        "heartbeats": ("POST", f"{api}/heartbeats", {"instances": [["default", "live", "one"]]}),
        "strong read": ("GET", f"{api}/kv/before?consistency=strong", None),
        "strong read of an instance": ("GET", f"{services}/live/instances/one?consistency=strong", None),
    }
    timeout = aiohttp.ClientTimeout(total=timeout_s)
    async with aiohttp.ClientSession(timeout=timeout, connector=aiohttp.TCPConnector(limit=0)) as http:
        tasks = [
            (kind, asyncio.create_task(status(http, method, url.format(number), body)))
            for kind, (method, url, body) in requests.items()
            for number in range(3)
        ]
        statuses: dict[str, list[int]] = {}
        for kind, task in tasks:
            statuses.setdefault(kind, []).append(await task)
    return statuses


@pytest.mark.parametrize("mode", ["both directions", "inbound", "outbound"])
async def test_isolated_leader_acknowledges_nothing_and_rejoins(
    network: Hosts, networked_cluster: Cluster, mode: str, print_result: PrintResult
) -> None:
    eventually(lambda: all(map(_state, networked_cluster)), what="strong reads on every node")
    leader = networked_cluster.leader()
    others = [node for node in networked_cluster if node is not leader]
    assert leader.request("PUT", "kv/before", b"before").status == 200
    assert leader.register("live", "one", "10.2.2.2", ttl=60).status in (200, 201)
    network.isolate(networked_cluster.nodes.index(leader), receives=mode == "outbound", sends=mode == "inbound")
    cut = time.monotonic()
    immediate = asyncio.create_task(attempts(leader, 2.5))
    elected = asyncio.create_task(asyncio.to_thread(_write_elsewhere, others[0], mode.encode()))
    first = await immediate
    second = await attempts(leader, 0.5)
    gap = await elected - cut
    assert leader.request("GET", "kv/before").body == b"before"
    assert leader.query("live.default").addresses == ["10.2.2.2"]
    network.heal()
    healed = time.monotonic()
    eventually(
        lambda: leader.request("GET", "kv/elsewhere?consistency=strong").body == mode.encode(),
        30,
        "the old leader to catch up",
    )
    print_result(
        f"{mode}: the majority wrote after {gap:.2f} s; rejoined {time.monotonic() - healed:.2f} s after healing"
    )
    for results in (first, second):
        acknowledged = {kind: statuses for kind, statuses in results.items() if set(statuses) - {0, 503, 504}}
        assert not acknowledged, "an isolated leader acknowledged a request"
    assert leader.request("PUT", "kv/again", b"again").status == 200

    # A request that its client gave up on can still commit, so only states of the same revision are comparable.
    states = eventually(lambda: _states_at_one_revision(networked_cluster), what="one revision on every node")
    assert len(set(states)) == 1


def _write_elsewhere(node: Node, value: bytes) -> float:
    """Return the time at which a node of the majority accepts a write again."""
    put = ("PUT", "kv/elsewhere", value)
    eventually(lambda: node.request(*put, timeout_s=12).status == 200, 30, "a write at the majority")
    return time.monotonic()


def _state(node: Node) -> bytes:
    response = node.request("GET", "kv/?prefix=true&consistency=strong")
    return response.body if response.status == 200 else b""


def _states_at_one_revision(cluster: Cluster) -> list[bytes] | None:
    """Return the keys of every node, unless a read failed or a write came between the reads."""
    states = [_state(node) for node in cluster]
    if not all(states):
        return None
    revisions = {json.loads(state)["revision"] for state in states}
    return states if len(revisions) == 1 else None
