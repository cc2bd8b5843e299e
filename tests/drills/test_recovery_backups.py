"""The procedures of docs/recovery.md for restoring a backup, with a live client and an edge."""

import json
import re
from concurrent.futures import ThreadPoolExecutor
from pathlib import Path
from urllib.request import urlopen

import pytest

from harness.cluster.nodes import Cluster, Node, running_cluster
from harness.cluster.recovery import KEYS, assert_filled, discovery, fill, history, wait_for_status, wipe
from harness.cluster.site import CLIENT_PATH, live_site
from harness.waiting import eventually

STEP = 2**30


@pytest.mark.long
def test_lost_majority_is_rebuilt_from_a_stale_backup_of_the_survivor(live_cluster: Cluster, tmp_path: Path) -> None:
    fill(live_cluster["n1"])
    survivor = live_cluster["n1"]
    for node in (live_cluster["n2"], live_cluster["n3"]):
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
    live_cluster.start()
    for node in live_cluster:
        assert history(node)[1] >= old_revision + STEP
        assert_filled(node)
    assert len({history(node)[0] for node in live_cluster} | {old_history}) == 2
    eventually(lambda: set(survivor.query("discovery.system").addresses) == {"127.0.0.1"}, what="the nodes in DNS")


@pytest.mark.parametrize("size", [1, pytest.param(3, marks=pytest.mark.long)])
def test_all_lost_bootstraps_from_a_scheduled_backup(tmp_path: Path, size: int) -> None:
    directory = tmp_path / "backups"
    options = ["--backup-dir", str(directory), "--backup-interval", "1"]
    with running_cluster(tmp_path, size, options=options) as cluster, live_site(tmp_path, cluster.nodes):
        fill(cluster["n1"])
        earlier = set(directory.iterdir())
        eventually(lambda: len(set(directory.glob("*-n1-*.snapshot")) - earlier) >= 2, what="a backup of all data")
        assert re.search(r"backup +0:00:\d\d ago on n", wait_for_status(cluster["n1"], "healthy"))
        for node in cluster:
            node.kill()
            wipe(node)
        file = str(max(directory.glob("*-n1-*.snapshot")))
        for node in cluster:
            node.options = [*options, "--restore", file]
        for node in cluster.start():
            assert_filled(node)
        discovery("snapshot", "restore", file, "--force", server=node.url)  # its predecessor is no other cluster


@pytest.mark.long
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


@pytest.mark.long
def test_all_lost_restores_a_backup_into_a_new_node(live_node: Node, tmp_path: Path) -> None:
    fill(live_node)
    lease = live_node.request("GET", "namespaces/default/services/web/instances/web-0").json()["lease"]["id"]
    file = tmp_path / "daily.snapshot"
    discovery("snapshot", "save", str(file), server=live_node.url)
    assert live_node.request("PUT", "kv/after", b"written after the backup").status == 200
    before = history(live_node)
    serial = live_node.serial()
    live_node.kill()
    wipe(live_node)
    live_node.start().wait_ready()
    info = json.loads(discovery("snapshot", "inspect", str(file), "--json"))
    assert KEYS < info["counts"]["keys"] <= KEYS + 9  # the cluster settings, and four records for each of two agents
    eventually(lambda: live_node.request("GET", CLIENT_PATH).status == 200, what="the client in the empty cluster")
    flags = ["--force", "--from-cluster", before[0]]
    assert " ".join(flags) in discovery("snapshot", "restore", str(file), server=live_node.url, code=1)
    output = discovery("snapshot", "restore", str(file), *flags, server=live_node.url)
    assert f"restored revision {info['revision']} of history {before[0]}" in output
    after = history(live_node)
    assert after[0] != before[0]
    assert after[1] >= before[1] - 1 + STEP
    assert (live_node.serial() - serial) % 2**32 < 2**31, "secondaries must see an increased serial (RFC 1982)"
    assert_filled(live_node)
    assert live_node.request("GET", "kv/after").status == 404
    heartbeat = f"namespaces/default/services/web/instances/web-0/heartbeat?lease={lease}"
    assert live_node.request("PUT", heartbeat).json() == {"ttl": 600, "remaining": 600}
    live_node.kill()
    live_node.restart()
    assert_filled(live_node)
