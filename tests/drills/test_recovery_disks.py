"""The procedures of docs/recovery.md for corrupt logs and full disks, with a live client and an edge."""

from __future__ import annotations

import contextlib
import http.client
import shutil
import subprocess
from collections.abc import Callable, Iterator
from contextlib import contextmanager
from pathlib import Path

import pytest

from harness.cluster.nodes import Cluster, Node
from harness.cluster.recovery import assert_filled, discovery, fill, wipe
from harness.cluster.site import live_site
from harness.waiting import eventually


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
