"""Exceeded quotas, exhausted inodes, read-only disks, and syncs that fail on a full disk, on real processes."""

import contextlib
import os
import subprocess
from collections.abc import Callable
from pathlib import Path

import pytest

from harness.cluster.disks import ram_disk
from harness.cluster.nodes import Node, running_node
from harness.cluster.syscalls import injected
from harness.waiting import eventually

Require = Callable[..., object]
VALUE = os.urandom(400_000)


@pytest.fixture
def strace(require_root: Require, require_tool: Require) -> str:
    require_root()
    return str(require_tool("strace", "strace"))


def put(node: Node, key: str, value: bytes = VALUE) -> int:
    return node.request("PUT", f"kv/{key}", value).status


def refusal(node: Node) -> str:
    """Attempt a write and return the detail of its disk-full error, or an empty string if there is none."""
    response = node.request("PUT", "kv/refused", VALUE)
    document = response.json() if response.status == 503 else {}
    return str(document["detail"]) if document.get("type") == "/problems/disk-full" else ""


def test_exceeded_quota_is_reported_as_a_full_disk(tmp_path: Path, strace: str) -> None:
    with running_node(tmp_path) as node:
        assert put(node, "before") == 200
        eventually(lambda: not any((node.data / "raft").glob("*.log")), 30, "the final name of the log")
        logs = list((node.data / "raft").glob("wal-*"))
        with injected(strace, node.node_process(), "write", "error=EDQUOT", *logs):
            detail = eventually(lambda: refusal(node), 30, "a disk-full error")
            assert "quota" in detail
            assert node.request("GET", "kv/before").body == VALUE
        eventually(lambda: put(node, "after") == 200, 30, "a write after the quota is lifted")
        assert node.starts == 1


@pytest.mark.parametrize("error", ["ENOSPC", pytest.param("EDQUOT", marks=pytest.mark.long)])
def test_sync_that_fails_on_a_full_disk_stops_the_node(tmp_path: Path, strace: str, error: str) -> None:
    """With delayed allocation, a full disk is reported by the sync, long after the write succeeded."""
    with running_node(tmp_path) as node:
        assert put(node, "before") == 200
        with injected(strace, node.node_process(), "fdatasync", f"error={error}:when=2+"):
            with contextlib.suppress(OSError):
                for number in range(10):
                    put(node, f"k{number}")
            assert node.wait_exit(30) == 1
        assert "fsync failed" in node.log()
        node.restart()
        assert node.request("GET", "kv/before").body == VALUE


@pytest.mark.long
def test_exhausted_inodes_block_writes_and_lose_nothing(tmp_path: Path) -> None:
    with ram_disk(tmp_path / "n1", 96, "nr_inodes=40") as disk, running_node(tmp_path) as node:
        for number in range(40):
            try:
                (disk / f"filler{number}").touch()
            except OSError:
                break
        written_keys = []
        while not (detail := refusal(node)):
            key = f"k{len(written_keys)}"
            if put(node, key) == 200:
                written_keys.append(key)
            assert len(written_keys) < 100, "the log never needed a new segment"
        assert "df -i" in detail
        assert node.request("GET", f"kv/{written_keys[0]}").body == VALUE
        for filler in disk.glob("filler*"):
            filler.unlink()
        eventually(lambda: put(node, "after") == 200, 30, "a write after freeing inodes")
        node.kill()
        node.restart()
        assert {node.request("GET", f"kv/{key}").status for key in [*written_keys, "after"]} == {200}


@pytest.mark.long
def test_read_only_disk_fails_startup_with_the_reason_and_keeps_data(tmp_path: Path) -> None:
    with ram_disk(tmp_path / "n1", 64) as disk, running_node(tmp_path) as node:
        assert put(node, "before") == 200
        assert node.terminate() == 0
        subprocess.run(["mount", "-o", "remount,ro", disk], check=True)
        node.start()
        assert node.wait_exit(30) != 0
        assert "Read-only file system" in node.log()
        subprocess.run(["mount", "-o", "remount,rw", disk], check=True)
        node.restart()
        assert node.request("GET", "kv/before").body == VALUE
