"""Watches while nodes are killed, end in order and come back: no gap, nothing twice, nothing out of order.

The clients hop between the nodes; one reads slowly, one sleeps until what it missed is compacted. The judge is
``tests/harness/checkers/watches.py``.
"""

from __future__ import annotations

import contextlib
import http.client
import random
import signal
import threading
import time
from collections.abc import Callable, Iterator
from pathlib import Path

import pytest

from discovery import limits
from harness.checkers.watch_client import WatchClient, read_current_state
from harness.cluster.edges import running_edge
from harness.cluster.nodes import Cluster, Node, eventually

CATALOG: dict[str, str] = {}
WEB = {"namespace": "default", "service": "web"}
ALL_KEYS = {"key_prefix": ""}
SOME_KEYS = {"key_prefix": "k/"}
BURST = 128


class Writers:
    """Threads that change things at any node, and do not mind what comes of it."""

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
        chance = random.Random(seed)
        while not self._stopped.wait(0.01):
            with contextlib.suppress(OSError, http.client.HTTPException, AssertionError):
                self._write(chance, chance.choice(self._cluster.nodes))

    def _write(self, chance: random.Random, node: Node) -> None:
        key, id, service = f"k/{chance.randrange(9)}", f"i{chance.randrange(6)}", chance.choice(["web", "db"])
        match chance.randrange(6):
            case 0:
                node.request("PUT", f"kv/{key}", b"v" * chance.randrange(200), timeout_s=2)
            case 1:
                node.request("DELETE", f"kv/{key}?prefix=true", timeout_s=2)
            case 2:
                ops = [{"put": {"key": f"k/{number}", "value_base64": ""}} for number in range(5)]
                node.request("POST", "txn", {"then": ops}, timeout_s=2)
            case 3 | 4:
                body = {"address": "10.0.0.7", "weight": chance.randrange(99), "ttl": chance.choice([1, 60, None])}
                node.request("PUT", f"namespaces/default/services/{service}/instances/{id}", body, timeout_s=2)
            case _:
                node.request("DELETE", f"namespaces/default/services/{service}/instances/{id}", timeout_s=2)


@pytest.fixture
def clients(cluster: Cluster) -> Iterator[list[tuple[WatchClient, dict[str, str]]]]:
    """Those who watch, each with what."""
    made = [
        (WatchClient(cluster.urls, CATALOG, 1), CATALOG),
        (WatchClient(cluster.urls, CATALOG, 2, sse=True, stay_s=3), CATALOG),
        (WatchClient(cluster.urls, WEB, 3, stay_s=30), WEB),
        (WatchClient(cluster.urls, WEB, 4, slow=True, stay_s=4), WEB),
        (WatchClient(cluster.urls, SOME_KEYS, 5, sse=True), SOME_KEYS),
        (WatchClient(cluster.urls, SOME_KEYS, 6, slow=True, stay_s=3), SOME_KEYS),
        (WatchClient(cluster.urls, ALL_KEYS, 7, stay_s=3), ALL_KEYS),
    ]
    for client, _ in made:
        client.start()
    yield made
    for client, _ in made:
        with contextlib.suppress(AssertionError):
            client.stop()


def compact(node: Node) -> None:
    """Write until everything that was is compacted."""
    for _ in range(limits.CHANGE_LOG_CHANGES_MAX // BURST + 8):
        ops = [{"put": {"key": f"burst/{number}", "value_base64": ""}} for number in range(BURST)]
        eventually(lambda ops=ops: node.request("POST", "txn", {"then": ops}).status == 200, 60, "a large write")


def still(node: Node, nodes: int) -> bool:
    """Whether the catalog no longer changes by itself: brief leases have ended, every node has announced itself."""
    found = node.request("GET", "instances?limit=10000&consistency=strong").json().get("instances", [])
    brief = any(one["lease"] and one["lease"]["ttl"] == 1 for one in found)
    return not brief and sum(one["namespace"] == "system" for one in found) >= nodes


def settle(cluster: Cluster, clients: list[tuple[WatchClient, dict[str, str]]]) -> None:
    """Let everybody see the last change of all, and compare what each has come to with what there is."""
    node = cluster.leader()
    eventually(lambda: still(node, len(cluster.running)), 60, "a catalog at rest")
    eventually(lambda: node.register("web", "last", "10.0.0.9", ttl=None).status in (200, 201), 60, "a last instance")
    eventually(lambda: node.request("PUT", "kv/k/last", b"last").status == 200, 60, "a last key")
    for client, query in clients:
        thing = ("key", "k/last") if "key_prefix" in query else ("instance", "default", "web", "last")
        revision = eventually(lambda query=query: read_current_state(node, query), 60, "a strong read")[thing]

        def seen(client: WatchClient = client, thing: tuple[str, ...] = thing, revision: int = revision) -> bool:
            client.check()
            return client.checker.synced and client.checker.resources.get(thing, {}).get("revision") == revision

        eventually(seen, 60, f"the last change, seen by {client.name}")
    for client, query in clients:
        client.stop()
        client.checker.assert_matches(
            eventually(lambda query=query: read_current_state(node, query), 60, "a strong read")
        )


def test_nobody_misses_a_change_over_kills_ends_and_compaction(
    cluster: Cluster, clients: list[tuple[WatchClient, dict[str, str]]], print_result: Callable[[str], None]
) -> None:
    sleeper = WatchClient(cluster.urls, CATALOG, 8)
    sleeper.start()
    with Writers(cluster, 2):
        eventually(lambda: sleeper.checker.synced and sleeper.checker.changes > 20, 30, "some changes")
        sleeper.stop()
        leader = cluster.leader()
        leader.kill()
        eventually(lambda: cluster.leader() is not leader, 30, "another leader")
        other = cluster.leader()
        compact(other)
        leader.restart()
        other.kill_node_process()
        third = next(node for node in cluster if node is not leader and node is not other)
        eventually(lambda: other.request("GET", "/readyz").status == 200, 30, "the killed node's return")
        third.terminate()
        third.restart()
    again = WatchClient(cluster.urls, CATALOG, 9)
    again.checker = sleeper.checker
    again.resume = True
    again.start()
    settle(cluster, [*clients, (again, CATALOG)])
    assert again.compacted, "what it slept through was compacted"
    judges = [client.checker for client, _ in clients]
    ends = [reason for judge in judges for reason in judge.ends]
    print_result(
        f"{sum(judge.changes for judge in judges):,} changes told over {sum(judge.connections for judge in judges)} "
        f"connections, {sum(judge.restarts for judge in judges)} begun anew, ends {sorted(set(ends))}"
    )
    assert sum(judge.connections for judge in judges) > 20


def test_nobody_misses_a_change_at_an_edge(
    cluster: Cluster, tmp_path: Path, print_result: Callable[[str], None]
) -> None:
    """Leader and followed node are killed; the edge sleeps until what it missed is compacted, and dies."""
    with running_edge(tmp_path, cluster.urls) as edge:
        places = [([edge.url], CATALOG), ([edge.url], ALL_KEYS), ([edge.url, *cluster.urls], SOME_KEYS)]
        clients = [(WatchClient(urls, query, seed, stay_s=5), query) for seed, (urls, query) in enumerate(places)]
        for client, _ in clients:
            client.start()
        with Writers(cluster, 2):
            eventually(lambda: all(client.checker.changes > 20 for client, _ in clients), 60, "some changes")
            for choose in (cluster.leader, lambda: edge.followed_node(cluster)):
                node = eventually(choose, 30, "a node to kill")
                node.kill()
                eventually(
                    lambda node=node: edge.followed_url() not in ("", node.url), 30, "another one that is followed"
                )
                node.restart()
            node = eventually(lambda: edge.followed_node(cluster), 30, "whom it follows")
            edge.signal_processes(signal.SIGSTOP)
            node.kill()  # else the sockets may hold all that it is to miss
            node.restart()
            compact(cluster.leader(30))
            edge.signal_processes(signal.SIGCONT)
            eventually(lambda: edge.full_syncs() > 1, 60, "the state anew")
            edge.kill_node_process()
        settle(cluster, clients)
    judges = [client.checker for client, _ in clients]
    print_result(f"{sum(judge.changes for judge in judges):,} changes told by an edge, none missed")
    assert any(client.compacted for client, _ in clients), "watchers too were sent away when it read the state anew"


@pytest.mark.long
def test_nobody_misses_a_change_over_many_faults(
    cluster: Cluster, clients: list[tuple[WatchClient, dict[str, str]]], print_result: Callable[[str], None]
) -> None:
    chance = random.Random(1)
    until = time.monotonic() + 90
    rounds = 0
    with Writers(cluster, 3):
        while time.monotonic() < until:
            rounds += 1
            node = chance.choice(cluster.nodes)
            match chance.randrange(4):
                case 0:
                    node.kill()
                    node.restart()
                case 1:
                    node.terminate()
                    node.restart()
                case 2:
                    node.kill_node_process()
                    eventually(lambda node=node: node.request("GET", "/readyz").status == 200, 60, "its return")
                case _:
                    compact(cluster.leader(30))
    settle(cluster, clients)
    judges = [client.checker for client, _ in clients]
    print_result(f"{rounds} faults, {sum(judge.changes for judge in judges):,} changes told")
