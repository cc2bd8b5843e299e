"""``serve --restore`` on real processes: bad files, crashes, and nodes that were given no backup."""

from collections.abc import Iterator
from contextlib import closing
from functools import partial
from pathlib import Path

import pytest

from discovery.base.command import Meta, Put, Register, StartHistory, encode
from discovery.base.model import Instance
from discovery.cluster.store import Store
from discovery.cluster.store.snapshot import backup
from harness.cluster.nodes import Cluster, Node
from harness.cluster.site import probing
from harness.waiting import eventually


def write_backup(file: Path, keys: int) -> str:
    """Write a backup with the service ``db`` and 100 kB per key. Return its path."""
    store = Store()
    commands = [
        StartHistory("lost"),
        Register(Instance("default", "db", "0", ("10.0.0.8",)), True, None, True, 0, 0, 1),
    ]
    for command in (*commands, *(Put(f"k{number}", bytes(100_000)) for number in range(keys))):
        store.apply(encode(command), Meta(1, 1, 1))
    header = backup.header(store.snapshot(), version="0.1.0", node="n1", zone="cluster.local", time_ms=1)
    file.write_bytes(b"".join(backup.write(store.snapshot(), header)))
    return str(file)


def assert_dns_not_empty(node: Node) -> None:
    response = node.query("db.default")
    assert response.rcode == "SERVFAIL" or response.addresses == ["10.0.0.8"]


def assert_http_not_empty(node: Node, method: str, path: str) -> None:
    response = node.request(method, path)
    assert response.status >= 500 or int(response.headers["x-registry-revision"]) >= 2**30, (path, response)


def wait_restored(cluster: Cluster, keys: int) -> None:
    for node in cluster:
        node.wait_ready()
        assert node.query("db.default").addresses == ["10.0.0.8"]
        assert node.request("GET", f"kv/k{keys - 1}").status == 200


@pytest.fixture
def new_cluster(tmp_path: Path) -> Iterator[Cluster]:
    """Three nodes that are not started yet. None may ever serve or change an empty state."""
    requests = [("GET", "namespaces"), ("GET", "/v1/health/service/db"), ("PUT", "kv/client")]
    with closing(Cluster(tmp_path)) as cluster:
        checks = [partial(assert_http_not_empty, node, *request) for node in cluster for request in requests]
        with probing(*checks, *(partial(assert_dns_not_empty, node) for node in cluster)):
            yield cluster


@pytest.mark.long
def test_restore_on_one_node_resumes_after_a_crash_even_without_the_flag(new_cluster: Cluster, tmp_path: Path) -> None:
    source = new_cluster["n3"]
    source.options = ["--restore", write_backup(tmp_path / "backup", 300)]
    for node in new_cluster:
        node.start()
    eventually(lambda: sum(file.stat().st_size for file in source.data.rglob("wal-*")) > 500_000, 60, "the first parts")
    source.kill()
    eventually(lambda: b"n3 does not answer" in new_cluster.leader().request("GET", "/readyz").body, what="the reason")
    as_edge = {"X-Registry-Level": "99"}
    assert [node.request("GET", "feed", headers=as_edge).status for node in new_cluster.running] == [503, 503]
    source.options = []
    source.start()
    wait_restored(new_cluster, 300)


@pytest.mark.long
def test_different_backups_block_the_bootstrap_until_corrected(new_cluster: Cluster, tmp_path: Path) -> None:
    first, second = new_cluster["n1"], new_cluster["n2"]
    first.options = ["--restore", write_backup(tmp_path / "older", 1)]
    second.options = ["--restore", write_backup(tmp_path / "newer", 2)]
    for node in new_cluster:
        node.start()
    eventually(lambda: "different backups" in first.log(), 60, "the reason")
    first.kill()
    first.options = second.options
    first.start()
    wait_restored(new_cluster, 2)


@pytest.mark.long
def test_corrupt_backup_is_refused_and_restore_applies_only_once(tmp_path: Path) -> None:
    file = tmp_path / "backup"
    with closing(Node("n1", tmp_path, options=["--restore", write_backup(file, 1)])) as node:
        intact = file.read_bytes()
        file.write_bytes(intact[:50_000] + b"x" + intact[50_001:])
        assert node.start().wait_exit() == 2
        assert f"cannot restore {file}" in node.log()
        file.write_bytes(intact)
        assert node.restart().request("PUT", "kv/k0", b"later").status == 200
        for _ in ("with the file", "without the file"):
            node.kill()
            assert node.restart().request("GET", "kv/k0?consistency=strong").body == b"later"
            eventually(lambda: "ignoring --restore" in node.log(), what="the warning")
            file.unlink(missing_ok=True)


def test_bootstrap_without_backups_survives_losing_a_member_before_the_election(tmp_path: Path) -> None:
    with closing(Cluster(tmp_path)) as cluster:
        n1, n2, n3 = (node.start() for node in cluster)
        eventually(lambda: "joined cluster" in n1.log() + n2.log(), 60, "the cluster id")
        n3.kill()
        eventually(lambda: n1.request("PUT", "kv/key", b"value").status == 200, what="a write")
