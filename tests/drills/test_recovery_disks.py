"""The procedures of docs/recovery.md for corrupt logs and full disks, with a live client and an edge."""

import http.client
import shutil
from pathlib import Path

import pytest

from harness.cluster.disks import fill_disk, ram_disk
from harness.cluster.nodes import Cluster, Node, running_node
from harness.cluster.recovery import assert_filled, discovery, fill, wipe
from harness.cluster.site import live_site
from harness.waiting import eventually


@pytest.mark.long
def test_corrupt_log_stops_one_node_and_a_directory_copy_restores_it(live_cluster: Cluster) -> None:
    fill(live_cluster["n1"])
    damaged = live_cluster["n3"]
    damaged.kill()
    copy = damaged.folder / "copy"
    shutil.copytree(damaged.data, copy)
    log = damage(damaged)
    damaged.start()
    assert damaged.wait_exit() == 1
    output = damaged.log()
    assert log.name in output
    assert "offset" in output
    assert "discovery members remove n3" in output
    assert live_cluster["n2"].request("PUT", "kv/meanwhile", b"1").status == 200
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


def test_corrupt_log_of_a_single_node_is_replaced_by_the_last_backup(live_node: Node, tmp_path: Path) -> None:
    fill(live_node)
    file = tmp_path / "daily.snapshot"
    discovery("snapshot", "save", str(file), server=live_node.url)
    live_node.kill()
    damage(live_node)
    live_node.start()
    assert live_node.wait_exit() == 1
    live_node.data.rename(tmp_path / "corrupt data")
    check = ["check-config", "--data-dir", str(live_node.data), "--restore"]
    assert "cannot restore" in discovery(*check, __file__, code=2)
    discovery(*check, str(file))
    live_node.options = ["--restore", str(file)]
    assert_filled(live_node.restart())


@pytest.mark.long
def test_full_disk_loses_nothing_and_recovers_after_freeing_space(tmp_path: Path) -> None:
    with (
        ram_disk(tmp_path / "disk", 24) as disk,
        running_node(tmp_path, options=["--data-dir", str(disk / "n1")]) as node,
    ):
        fill(node)
        with live_site(tmp_path, [node]):
            filler = fill_disk(disk)
            acknowledged = write_until_refused(node)
            filler.unlink()
            eventually(lambda: accepts_writes(node), 30, "a write after freeing space")
        for key, value in acknowledged.items():
            assert node.request("GET", f"kv/{key}").body == value
        assert_filled(node)


def accepts_writes(node: Node) -> bool:
    """Return whether a write succeeds. Restart the node first if it has exited, as docs/recovery.md describes."""
    if node.process is not None and node.process.poll() is not None:
        node.wait_exit()
        node.start()
    return node.request("PUT", "kv/freed", b"1").status == 200


def write_until_refused(node: Node) -> dict[str, bytes]:
    """Write until a write fails. Return the acknowledged writes."""
    acknowledged = {}
    for number in range(200):
        key, value = f"full{number}", bytes([number]) * 20_000
        try:
            status = node.request("PUT", f"kv/{key}", value).status
        except OSError, http.client.HTTPException:
            break
        if status != 200:
            assert status in (503, 504)
            break
        acknowledged[key] = value
    else:
        raise AssertionError("the disk was never full")
    return acknowledged
