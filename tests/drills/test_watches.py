"""Watches have no gaps, duplicates or reordering while nodes are killed, stopped and restarted.

The clients switch between nodes. Some read slowly, and one pauses until the changes it missed are compacted.
``tests/harness/checkers/watches.py`` checks their events.
"""

import contextlib
import http.client
import random
import signal
import threading
import time
from collections.abc import Callable, Iterator
from pathlib import Path

import pytest

from discovery.base import limits
from harness.checkers.watch_client import WatchClient, read_current_state
from harness.cluster.edges import running_edge
from harness.cluster.nodes import Cluster, Node
from harness.waiting import eventually

CATALOG: dict[str, str] = {}
WEB = {"namespace": "default", "service": "web"}
ALL_KEYS = {"key_prefix": ""}
SOME_KEYS = {"key_prefix": "k/"}
BURST = 128


class Writers:
    """Threads that make random changes on random nodes and ignore errors."""

    def __init__(self, cluster: Cluster, count: int) -> None:
        self._cluster = cluster
        self._stopped = threading.Event()
        self._threads = [threading.Thread(target=self._run, args=(seed,), daemon=True) for seed in range(count)]

    def __enter__(self) -> Writers:
        for thread in self._threads:
            thread.start()
        return self

    def __exit__(self, *_: object) -> None:
        self._stopped.set()
        for thread in self._threads:
            thread.join(30)

    def _run(self, seed: int) -> None:
        rng = random.Random(seed)
        while not self._stopped.wait(0.01):
            with contextlib.suppress(OSError, http.client.HTTPException, AssertionError):
                self._write(rng, rng.choice(self._cluster.nodes))

    def _write(self, rng: random.Random, node: Node) -> None:
        key, id, service = f"k/{rng.randrange(9)}", f"i{rng.randrange(6)}", rng.choice(["web", "db"])
        match rng.randrange(6):
            case 0:
                node.request("PUT", f"kv/{key}", b"v" * rng.randrange(200), timeout_s=2)
            case 1:
                node.request("DELETE", f"kv/{key}?prefix=true", timeout_s=2)
            case 2:
                ops = [{"put": {"key": f"k/{number}", "value_base64": ""}} for number in range(5)]
                node.request("POST", "txn", {"then": ops}, timeout_s=2)
            case 3 | 4:
                body = {"address": "10.0.0.7", "weight": rng.randrange(99), "ttl": rng.choice([1, 60, None])}
                node.request("PUT", f"namespaces/default/services/{service}/instances/{id}", body, timeout_s=2)
            case _:
                node.request("DELETE", f"namespaces/default/services/{service}/instances/{id}", timeout_s=2)


@pytest.fixture
def clients(reused_cluster: Cluster) -> Iterator[list[tuple[WatchClient, dict[str, str]]]]:
    """Run watch clients, and yield each with its query."""
    watchers = [
        (WatchClient(reused_cluster.urls, CATALOG, 1), CATALOG),
        (WatchClient(reused_cluster.urls, CATALOG, 2, sse=True, stay_s=3), CATALOG),
        (WatchClient(reused_cluster.urls, WEB, 3, stay_s=30), WEB),
        (WatchClient(reused_cluster.urls, WEB, 4, slow=True, stay_s=4), WEB),
        (WatchClient(reused_cluster.urls, SOME_KEYS, 5, sse=True), SOME_KEYS),
        (WatchClient(reused_cluster.urls, SOME_KEYS, 6, slow=True, stay_s=3), SOME_KEYS),
        (WatchClient(reused_cluster.urls, ALL_KEYS, 7, stay_s=3), ALL_KEYS),
    ]
    for client, _ in watchers:
        client.start()
    yield watchers
    for client, _ in watchers:
        with contextlib.suppress(AssertionError):
            client.stop()


def compact(node: Node) -> None:
    """Write until all earlier changes are compacted."""
    for _ in range(limits.CHANGE_LOG_CHANGES_MAX // BURST + 8):
        ops = [{"put": {"key": f"burst/{number}", "value_base64": ""}} for number in range(BURST)]
        eventually(lambda ops=ops: node.request("POST", "txn", {"then": ops}).status == 200, 60, "a large write")


def is_stable(node: Node, nodes: int) -> bool:
    """Return whether the catalog has stopped changing: short leases have expired and all nodes have registered."""
    instances = node.request("GET", "instances?limit=10000&consistency=strong").json().get("instances", [])
    has_short_lease = any(instance["lease"] and instance["lease"]["ttl"] == 1 for instance in instances)
    return not has_short_lease and sum(instance["namespace"] == "system" for instance in instances) >= nodes


def settle(cluster: Cluster, clients: list[tuple[WatchClient, dict[str, str]]]) -> None:
    """Wait until all clients have seen a final change, then compare their states with the registry."""
    node = cluster.leader()
    eventually(lambda: is_stable(node, len(cluster.running)), 60, "a stable catalog")
    id = f"last-{time.monotonic_ns()}"  # new in a cluster that other tests have used
    eventually(lambda: node.register("web", id, "10.0.0.9", ttl=None).status in (200, 201), 60, "a last instance")
    eventually(lambda: node.request("PUT", f"kv/k/{id}", b"last").status == 200, 60, "a last key")
    for client, query in clients:
        resource = ("key", f"k/{id}") if "key_prefix" in query else ("instance", "default", "web", id)
        revision = eventually(lambda query=query: read_current_state(node, query), 60, "a strong read")[resource]

        def has_seen(
            client: WatchClient = client, resource: tuple[str, ...] = resource, revision: int = revision
        ) -> bool:
            client.check()
            return client.checker.synced and client.checker.resources.get(resource, {}).get("revision") == revision

        eventually(has_seen, 60, f"the last change, seen by {client.name}")
    for client, query in clients:
        client.stop()
        client.checker.assert_matches(
            eventually(lambda query=query: read_current_state(node, query), 60, "a strong read")
        )


def test_watches_miss_no_change_across_kills_shutdowns_and_compaction(
    reused_cluster: Cluster, clients: list[tuple[WatchClient, dict[str, str]]], print_result: Callable[[str], None]
) -> None:
    sleeper = WatchClient(reused_cluster.urls, CATALOG, 8)
    sleeper.start()
    with Writers(reused_cluster, 2):
        eventually(lambda: sleeper.checker.synced and sleeper.checker.changes > 20, 30, "some changes")
        sleeper.stop()
        leader = reused_cluster.leader()
        leader.kill()
        eventually(lambda: reused_cluster.leader() is not leader, 30, "another leader")
        other = reused_cluster.leader()
        compact(other)
        leader.restart()
        other.kill_node_process()
        third = next(node for node in reused_cluster if node is not leader and node is not other)
        eventually(lambda: other.request("GET", "/readyz").status == 200, 30, "the killed node to become ready")
        third.terminate()
        third.restart()
    resumed = WatchClient(reused_cluster.urls, CATALOG, 9)
    resumed.checker = sleeper.checker
    resumed.resume = True
    resumed.start()
    settle(reused_cluster, [*clients, (resumed, CATALOG)])
    assert resumed.compacted, "the changes that it missed must have been compacted"
    checkers = [client.checker for client, _ in clients]
    ends = [reason for checker in checkers for reason in checker.ends]
    print_result(
        f"{sum(checker.changes for checker in checkers):,} changes delivered over "
        f"{sum(checker.connections for checker in checkers)} "
        f"connections, {sum(checker.restarts for checker in checkers)} full restarts, end reasons {sorted(set(ends))}"
    )
    assert sum(checker.connections for checker in checkers) > 20


@pytest.mark.long
def test_watches_at_an_edge_miss_no_change(
    reused_cluster: Cluster, tmp_path: Path, print_result: Callable[[str], None]
) -> None:
    """Kill the leader and the followed node, pause the edge until its position is compacted, then kill it."""
    with running_edge(tmp_path, reused_cluster.urls) as edge:
        targets = [([edge.url], CATALOG), ([edge.url], ALL_KEYS), ([edge.url, *reused_cluster.urls], SOME_KEYS)]
        clients = [(WatchClient(urls, query, seed, stay_s=5), query) for seed, (urls, query) in enumerate(targets)]
        for client, _ in clients:
            client.start()
        with Writers(reused_cluster, 2):
            eventually(lambda: all(client.checker.changes > 20 for client, _ in clients), 60, "some changes")
            for choose in (reused_cluster.leader, lambda: edge.followed_node(reused_cluster)):
                node = eventually(choose, 30, "a node to kill")
                node.kill()
                eventually(lambda node=node: edge.followed_url() not in ("", node.url), 30, "the edge to switch nodes")
                node.restart()
            node = eventually(lambda: edge.followed_node(reused_cluster), 30, "the followed node")
            edge.signal_processes(signal.SIGSTOP)
            node.kill()  # otherwise the socket buffers may hold all the changes that the edge should miss
            node.restart()
            compact(reused_cluster.leader(30))
            edge.signal_processes(signal.SIGCONT)
            eventually(lambda: edge.full_syncs() > 1, 60, "a second full sync")
            edge.kill_node_process()
        settle(reused_cluster, clients)
    checkers = [client.checker for client, _ in clients]
    print_result(f"{sum(checker.changes for checker in checkers):,} changes delivered by an edge, none missed")
    assert any(client.compacted for client, _ in clients), "watchers must get 410 after the edge's full sync"


@pytest.mark.long
def test_watches_miss_no_change_across_many_random_faults(
    reused_cluster: Cluster, clients: list[tuple[WatchClient, dict[str, str]]], print_result: Callable[[str], None]
) -> None:
    rng = random.Random(1)
    deadline = time.monotonic() + 90
    rounds = 0
    with Writers(reused_cluster, 3):
        while time.monotonic() < deadline:
            rounds += 1
            node = rng.choice(reused_cluster.nodes)
            match rng.randrange(4):
                case 0:
                    node.kill()
                    node.restart()
                case 1:
                    node.terminate()
                    node.restart()
                case 2:
                    node.kill_node_process()
                    eventually(
                        lambda node=node: node.request("GET", "/readyz").status == 200, 60, "the node to become ready"
                    )
                case _:
                    compact(reused_cluster.leader(30))
    settle(reused_cluster, clients)
    checkers = [client.checker for client, _ in clients]
    print_result(f"{rounds} faults, {sum(checker.changes for checker in checkers):,} changes delivered")
