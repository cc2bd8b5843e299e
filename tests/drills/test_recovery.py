"""The procedures of docs/recovery.md for lost and misconfigured nodes, with a live client and an edge."""

import contextlib
import re
from pathlib import Path

import pytest

from harness.cluster import certificates
from harness.cluster.nodes import Cluster
from harness.cluster.recovery import assert_filled, discovery, fill, members, recover, wait_for_status, wipe
from harness.cluster.site import live_site
from harness.waiting import eventually


@pytest.mark.long
def test_lost_minority_rejoins_on_its_own(live_cluster: Cluster) -> None:
    lost, survivor = live_cluster["n3"], live_cluster["n1"]
    lost.kill()
    live_cluster.leader()
    fill(survivor)
    eventually(lambda: not members(survivor)["n3"], what="n1 to report n3 as down")
    assert "problem  n3 is down" in wait_for_status(survivor, "running, but needs attention: 2 problems", code=1)
    lost.restart()
    assert_filled(lost)
    eventually(lambda: all(members(survivor).values()), what="all members to be alive")
    advice = re.findall(r"(?m)^advice .*", wait_for_status(survivor, "healthy"))
    assert all("has a slow disk" in line for line in advice)  # a loaded host may have slow syncs


@pytest.mark.long
def test_wiped_node_is_refused_until_it_is_removed_and_added_again(live_cluster: Cluster) -> None:
    fill(live_cluster["n1"])
    lost = live_cluster["n3"]
    lost.kill()
    wipe(lost)
    lost.start()
    eventually(lambda: "which must add this node first" in lost.log(), what="the wiped node's log message")
    eventually(lambda: "n3 lost its data directory" in live_cluster["n1"].log(), what="n1's log message")
    assert lost.request("GET", "/readyz").status == 503
    assert lost.request("PUT", "kv/mine", b"1").status == 503
    assert_filled(live_cluster["n1"])
    assert live_cluster["n2"].request("PUT", "kv/more", b"1").status == 200

    discovery("members", "remove", "n3", server=live_cluster["n1"].url)
    add = "members", "add", "n3", "--raft", lost.raft, "--http", lost.url
    assert "is now a voting member" in discovery(*add, server=live_cluster["n1"].url)
    assert_filled(lost.wait_ready())
    live_cluster["n1"].kill()
    eventually(lambda: lost.request("PUT", "kv/last", b"1").status == 200, what="a write that needs the new member")


@pytest.mark.long
def test_majority_lost_recovers_from_the_survivor(live_cluster: Cluster) -> None:
    survivor, *lost = live_cluster
    fill(survivor)
    for node in (*lost, survivor):
        node.kill()
    recover(survivor, "--yes")
    survivor.restart()
    for node in lost:
        wipe(node)
        node.start()
    for node in lost:
        discovery("members", "add", node.id, "--raft", node.raft, server=survivor.url)
        assert_filled(node.wait_ready())


@pytest.mark.long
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
                assert "loaded the certificate" in node.wait_ready().log()


@pytest.mark.long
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
