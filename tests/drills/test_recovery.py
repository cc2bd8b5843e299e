"""Every procedure of docs/recovery.md, step by step, on real processes with a live client and an edge."""

from __future__ import annotations

import contextlib
import http.client
import json
import re
import shutil
import subprocess
import sys
import time
from collections.abc import Callable, Iterator
from concurrent.futures import ThreadPoolExecutor
from contextlib import contextmanager
from pathlib import Path
from urllib.request import urlopen

import pytest

from harness.cluster import certificates
from harness.cluster.nodes import Cluster, Node, eventually, running_cluster
from harness.cluster.site import CLIENT_PATH, live_site

STEP = 2**30
KEYS = 40


def discovery(*arguments: str, server: str = "", code: int = 0) -> str:
    """Run a ``discovery`` command and return its output."""
    argv = [sys.executable, "-P", "-m", "discovery", *arguments]
    env = {"DISCOVERY_SERVER": server, "PATH": "/usr/bin:/bin"}
    result = subprocess.run(argv, env=env, capture_output=True, text=True, timeout=60, check=False)
    assert result.returncode == code, result.stdout + result.stderr
    return result.stdout + result.stderr


def wait_for_status(node: Node, summary: str, code: int = 0) -> str:
    """Repeat ``status`` until its summary matches. Nodes and their workers notice a change at different times."""
    deadline = time.monotonic() + 60
    while True:
        try:
            output = discovery("status", server=node.url, code=code)
            assert output.splitlines()[-1].startswith(summary), output
        except AssertionError:
            if time.monotonic() > deadline:
                raise
        else:
            return output


def fill(node: Node) -> None:
    """Register two instances and write some keys."""
    assert node.register("web", "web-0", "10.0.0.7", ttl=600, ports={"http": 8080}).status == 201
    assert node.register("db", "db-0", "10.0.0.8", ttl=None).status == 201
    for number in range(KEYS):
        assert node.request("PUT", f"kv/k{number}", str(number).encode()).status == 200


def assert_filled(node: Node) -> None:
    """Check over HTTP and DNS that the node has what :func:`fill` wrote."""
    items = node.request("GET", "kv/k?prefix=true&consistency=strong").json()["items"]
    assert len(items) == KEYS
    eventually(lambda: node.query("web.default").addresses == ["10.0.0.7"], what="web-0 in DNS")
    assert node.query("db.default").addresses == ["10.0.0.8"]
    assert "8080" in node.query("_http._tcp.web.default", "SRV").answers[0]


def history(node: Node) -> tuple[str, int]:
    body = node.request("GET", "cluster").json()
    return body["history"], body["revision"]


def members(node: Node) -> dict[str, bool]:
    """Return whether each member is alive, according to this node."""
    return {member["id"]: member["alive"] for member in node.request("GET", "cluster").json()["members"]}


def wipe(node: Node) -> None:
    shutil.rmtree(node.data)


@pytest.fixture
def single(tmp_path: Path) -> Iterator[Node]:
    node = Node("n1", tmp_path / "single")
    try:
        with live_site(tmp_path, [node.start().wait_ready()]):
            yield node
    finally:
        node.close()


@pytest.fixture
def cluster(cluster: Cluster, tmp_path: Path) -> Iterator[Cluster]:
    with live_site(tmp_path, cluster.nodes):
        yield cluster


def test_lost_minority_rejoins_on_its_own(cluster: Cluster) -> None:
    lost, survivor = cluster["n3"], cluster["n1"]
    lost.kill()
    cluster.leader()
    fill(survivor)
    eventually(lambda: not members(survivor)["n3"], what="n1 to report n3 as down")
    assert "problem  n3 is down" in wait_for_status(survivor, "running, but needs attention: 2 problems", code=1)
    lost.restart()
    assert_filled(lost)
    eventually(lambda: all(members(survivor).values()), what="all members to be alive")
    advice = re.findall(r"(?m)^advice .*", wait_for_status(survivor, "healthy"))
    assert all("has a slow disk" in line for line in advice)  # a loaded host may have slow syncs


def test_wiped_node_is_refused_and_does_no_harm(cluster: Cluster) -> None:
    fill(cluster["n1"])
    lost = cluster["n3"]
    lost.kill()
    wipe(lost)
    lost.start()
    eventually(lambda: "which must add this node first" in lost.log(), what="the wiped node's log message")
    eventually(lambda: "n3 lost its data directory" in cluster["n1"].log(), what="n1's log message")
    assert lost.request("GET", "/readyz").status == 503
    assert lost.request("PUT", "kv/mine", b"1").status == 503
    assert_filled(cluster["n1"])
    assert cluster["n2"].request("PUT", "kv/more", b"1").status == 200


def test_wiped_node_is_removed_and_added_again(cluster: Cluster) -> None:
    fill(cluster["n1"])
    lost = cluster["n3"]
    lost.kill()
    wipe(lost)
    lost.start()
    discovery("members", "remove", "n3", server=cluster["n1"].url)
    assert "is now a voting member" in discovery(
        "members", "add", "n3", "--raft", lost.raft, "--http", lost.url, server=cluster["n1"].url
    )
    lost.wait_ready()
    assert_filled(lost)
    cluster["n1"].kill()
    eventually(lambda: lost.request("PUT", "kv/more", b"1").status == 200, what="a write that needs the new member")


def test_lost_majority_is_rebuilt_from_a_stale_backup_of_the_survivor(cluster: Cluster, tmp_path: Path) -> None:
    fill(cluster["n1"])
    survivor = cluster["n1"]
    for node in (cluster["n2"], cluster["n3"]):
        eventually(lambda node=node: history(node) == history(survivor), what="all nodes to catch up")
        node.kill()
        wipe(node)
    assert survivor.request("PUT", "kv/late", b"1").status in (503, 504)
    assert survivor.query("web.default").addresses == ["10.0.0.7"]
    file = tmp_path / "last.snapshot"
    assert "503" in discovery("snapshot", "save", str(file), server=survivor.url, code=1)
    discovery("snapshot", "save", str(file), "--stale", server=survivor.url)
    old_history, old_revision = history(survivor)
    survivor.kill()
    wipe(survivor)
    survivor.options = ["--restore", str(file)]
    cluster.start()
    for node in cluster:
        assert history(node)[1] >= old_revision + STEP
        assert_filled(node)
    assert len({history(node)[0] for node in cluster} | {old_history}) == 2
    eventually(lambda: set(survivor.query("discovery.system").addresses) == {"127.0.0.1"}, what="the nodes in DNS")


def test_majority_lost_recovers_from_the_survivor(cluster: Cluster) -> None:
    survivor, *lost = cluster
    fill(survivor)
    for node in (*lost, survivor):
        node.kill()
    discovery("recover", "--data-dir", str(survivor.data), "--yes")
    survivor.restart()
    for node in lost:
        wipe(node)
        node.start()
    for node in lost:
        discovery("members", "add", node.id, "--raft", node.raft, server=survivor.url)
        assert_filled(node.wait_ready())


def test_expired_peer_certificates_are_renewed_without_a_restart(tmp_path: Path) -> None:
    authority = certificates.Authority(tmp_path / "certs")
    (authority.folder / "ca-key.pem").touch(mode=0o600)
    (authority.folder / "ca-key.pem").write_bytes(authority.pair.key)
    with contextlib.closing(Cluster(tmp_path)) as cluster:
        for node in cluster:
            node.options = authority.options(node.id)
        with live_site(tmp_path, cluster.start().nodes):
            for node in cluster:
                node.kill()
            for node in cluster:
                authority.files(node.id, days=1, age_days=2)
                node.start()
            eventually(lambda: all("expired on" in node.log() for node in cluster), 60, "the expiry in the logs")
            for node in cluster:
                discovery("certs", "renew", node.id, "--dir", str(authority.folder))
            for node in cluster:
                assert "is in use" in node.wait_ready().log()


def test_all_lost_bootstraps_from_a_scheduled_backup(tmp_path: Path) -> None:
    directory = tmp_path / "backups"
    options = ["--backup-dir", str(directory), "--backup-interval", "1"]
    with running_cluster(tmp_path, options=options) as cluster, live_site(tmp_path, cluster.nodes):
        fill(cluster["n1"])
        earlier = set(directory.iterdir())
        eventually(lambda: len(set(directory.glob("*-n1-*.snapshot")) - earlier) >= 2, what="a backup of all data")
        assert re.search(r"backup +0:00:\d\d ago on n", wait_for_status(cluster["n1"], "healthy"))
        for node in cluster:
            node.kill()
            wipe(node)
        for node in cluster:
            node.options = [*options, "--restore", str(max(directory.glob("*-n1-*.snapshot")))]
        for node in cluster.start():
            assert_filled(node)


def test_forced_restore_rolls_back_a_running_cluster(tmp_path: Path) -> None:
    """The backup holds an earlier incarnation of the live client, with another lease and address."""
    file = str(tmp_path / "daily.snapshot")
    with running_cluster(tmp_path) as cluster:
        node = cluster.followers()[0]
        fill(node)
        assert node.register("fixed", "old", "10.0.0.21", ttl=None).status == 201
        assert node.register("live", "live-0", "10.0.0.19", ttl=600).status == 201
        assert node.request("PUT", "/v1/kv/setting", b"good").status == 200
        discovery("snapshot", "save", file, server=node.url)
        with live_site(tmp_path, cluster.nodes) as edge, urlopen(f"{node.url}/api/v1/watch", timeout=60) as watch:
            assert node.request("DELETE", "kv/k?prefix=true").status == 200
            assert node.request("PUT", "/v1/kv/setting", b"bad").status == 200
            assert node.register("mistake", "0", "10.0.0.9", ttl=None).status == 201
            serial, index = node.serial(), history(node)[1]
            with ThreadPoolExecutor() as threads:
                blocked = threads.submit(node.request, "GET", f"/v1/kv/setting?index={index}", timeout_s=60)
                discovery("snapshot", "restore", file, "--force", server=node.url)
            assert (
                min(int(blocked.result().headers["x-consul-index"]), blocked.result().json()[0]["ModifyIndex"]) > index
            )
            assert json.loads(watch.readlines()[-1])["reason"] == "history"
            for server in (*cluster, edge):
                eventually(lambda server=server: STEP <= (server.serial() - serial) % 2**32 < 2**31, what="the serial")
                assert server.query("mistake.default").rcode == "NXDOMAIN"
                assert_filled(server)


def test_all_lost_restores_a_backup_into_a_new_node(single: Node, tmp_path: Path) -> None:
    fill(single)
    lease = single.request("GET", "namespaces/default/services/web/instances/web-0").json()["lease"]["id"]
    file = tmp_path / "daily.snapshot"
    discovery("snapshot", "save", str(file), server=single.url)
    assert single.request("PUT", "kv/after", b"written after the backup").status == 200
    before = history(single)
    serial = single.serial()
    single.kill()
    wipe(single)
    single.start().wait_ready()
    info = json.loads(discovery("snapshot", "inspect", str(file), "--json"))
    assert info["counts"]["keys"] == KEYS
    eventually(lambda: single.request("GET", CLIENT_PATH).status == 200, what="the client in the empty cluster")
    assert "--force" in discovery("snapshot", "restore", str(file), server=single.url, code=1)
    output = discovery("snapshot", "restore", str(file), "--force", server=single.url)
    assert f"restored revision {info['revision']} of history {before[0]}" in output
    after = history(single)
    assert after[0] != before[0]
    assert after[1] >= before[1] - 1 + STEP
    assert (single.serial() - serial) % 2**32 < 2**31, "secondaries must see an increased serial (RFC 1982)"
    assert_filled(single)
    assert single.request("GET", "kv/after").status == 404
    heartbeat = f"namespaces/default/services/web/instances/web-0/heartbeat?lease={lease}"
    assert single.request("PUT", heartbeat).json() == {"ttl": 600, "remaining": 600}
    single.kill()
    single.restart()
    assert_filled(single)


def test_wrong_peer_list_is_fixable_before_bootstrap_and_ignored_after(tmp_path: Path) -> None:
    cluster = Cluster(tmp_path)
    correct = {node.id: node.raft for node in cluster}
    cluster["n1"].peers = {**correct, "n2": "127.0.0.1:1"}
    cluster["n2"].peers = {**correct, "n4": "127.0.0.1:2"}
    try:
        for node in cluster:
            node.start()
        eventually(lambda: "n4" in cluster["n2"].log(), what="n2 to log the missing peer")
        assert all(node.request("GET", "/readyz").status == 503 for node in cluster)
        for node in (cluster["n1"], cluster["n2"]):
            node.kill()
            node.peers = correct
            node.start()
        for node in cluster:
            node.wait_ready()
        fill(cluster["n1"])
        with live_site(tmp_path, cluster.nodes):
            cluster["n3"].kill()
            cluster["n3"].peers = {**correct, "n2": "127.0.0.1:3"}
            cluster["n3"].restart()
            assert "--peer differs from the stored members" in cluster["n3"].log()
            assert_filled(cluster["n3"])
    finally:
        cluster.close()


def test_corrupt_log_stops_one_node_and_a_directory_copy_restores_it(cluster: Cluster) -> None:
    fill(cluster["n1"])
    damaged = cluster["n3"]
    damaged.kill()
    copy = damaged.folder / "copy"
    shutil.copytree(damaged.data, copy)
    log = damage(damaged)
    damaged.start()
    assert damaged.wait_exit() == 1
    output = damaged.log()
    assert log.name in output
    assert "offset" in output
    assert "To recover, keep a copy" in output
    assert cluster["n2"].request("PUT", "kv/meanwhile", b"1").status == 200
    wipe(damaged)
    copy.rename(damaged.data)
    damaged.restart()
    eventually(lambda: damaged.request("GET", "kv/meanwhile").status == 200, what="the node to catch up")
    assert_filled(damaged)


def damage(node: Node) -> Path:
    """Corrupt a byte in the middle of the log, so that complete batches follow it."""
    log = max((path for path in node.data.rglob("wal-*")), key=lambda path: path.stat().st_size)
    data = bytearray(log.read_bytes())
    data[len(data) // 3] ^= 0xFF
    log.write_bytes(data)
    return log


def test_corrupt_log_of_a_single_node_is_replaced_by_the_last_backup(single: Node, tmp_path: Path) -> None:
    fill(single)
    file = tmp_path / "daily.snapshot"
    discovery("snapshot", "save", str(file), server=single.url)
    single.kill()
    damage(single)
    single.start()
    assert single.wait_exit() == 1
    single.data.rename(tmp_path / "corrupt data")
    check = ["check-config", "--data-dir", str(single.data), "--restore"]
    assert "cannot restore" in discovery(*check, __file__, code=2)
    discovery(*check, str(file))
    single.options = ["--restore", str(file)]
    assert_filled(single.restart())


@contextmanager
def small_disk(mount_point: Path, megabytes: int) -> Iterator[Path]:
    mount_point.mkdir()
    subprocess.run(["mount", "-t", "tmpfs", "-o", f"size={megabytes}m", "tmpfs", mount_point], check=True)
    try:
        yield mount_point
    finally:
        subprocess.run(["umount", "--lazy", mount_point], check=True)


def test_full_disk_loses_nothing_and_recovers_after_freeing_space(
    tmp_path: Path, require_root: Callable[[], None]
) -> None:
    require_root()
    with small_disk(tmp_path / "disk", 24) as disk:
        node = Node("n1", tmp_path, options=["--data-dir", str(disk / "n1")])
        try:
            node.start().wait_ready()
            fill(node)
            with live_site(tmp_path, [node]):
                ballast = disk / "unrelated file"
                acknowledged = fill_up(node, ballast)
                ballast.unlink()
                eventually(lambda: accepts_writes(node), 30, "a write after freeing space")
            for key, value in acknowledged.items():
                assert node.request("GET", f"kv/{key}").body == value
            assert_filled(node)
        finally:
            node.close()


def accepts_writes(node: Node) -> bool:
    """Return whether a write succeeds. Restart the node first if it has exited, as docs/recovery.md describes."""
    if node.process is not None and node.process.poll() is not None:
        node.wait_exit()
        node.start()
    return node.request("PUT", "kv/freed", b"1").status == 200


def fill_up(node: Node, ballast: Path) -> dict[str, bytes]:
    """Fill the disk and write until a write fails. Return the acknowledged writes."""
    with contextlib.suppress(OSError), ballast.open("wb", buffering=0) as file:
        while True:
            file.write(bytes(4096))
    acknowledged = {}
    for number in range(200):
        key, value = f"full{number}", bytes([number]) * 20_000
        try:
            status = node.request("PUT", f"kv/{key}", value).status
        except (OSError, http.client.HTTPException):
            break
        if status != 200:
            assert status in (503, 504)
            break
        acknowledged[key] = value
    else:
        raise AssertionError("the disk was never full")
    return acknowledged
