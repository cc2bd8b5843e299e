"""A node whose files are deleted, replaced or truncated while it runs, and the advice if it starts without them."""

import re
import shlex
import shutil
from pathlib import Path

from harness.cluster.cli import run_cli
from harness.cluster.secured import secured_cluster
from harness.waiting import eventually


def segments(node):
    return sorted((node.data / "raft").glob("wal-*"))


def delete_log(data):
    for file in data.glob("raft/wal-*"):
        file.unlink()


def truncate_log(data):
    for file in data.glob("raft/wal-*"):
        file.write_bytes(b"")


def replace_log(data):
    for file in list(data.glob("raft/wal-*")):
        Path(shutil.copy(file, data / "copy")).replace(file)


def delete_snapshot(data):
    next(data.glob("raft/snapshot-*")).unlink()


def move_directory(data):
    data.rename(data.with_name("moved"))


def delete_all_but_the_lock(data):
    for file in list(data.rglob("*")):
        if file.is_file() and file.name != "lock":
            file.unlink(missing_ok=True)


def test_only_node_keeps_every_acknowledged_write_through_each_loss(tmp_path):
    with secured_cluster(tmp_path) as cluster:
        node = cluster.node
        eventually(lambda: not list(node.data.glob("raft/*.log")), what="the segments to be renamed")
        losses = (delete_log, truncate_log, replace_log, shutil.rmtree, move_directory)
        for lose in losses:
            lose(node.data)
            run_cli("kv", "put", lose.__name__, "kept")
            assert b"kept" in segments(node)[-1].read_bytes(), lose.__name__
        credentials = {file: file.read_bytes() for file in [*node.data.glob("tls/*"), node.data / "operator-token"]}
        for lose in (delete_all_but_the_lock, lambda data: (data / "tls/ca-key.pem").unlink()):
            lose(node.data)
            eventually(lambda: all(map(Path.exists, credentials)), what="the keys and certificates")
            run_cli("kv", "put", "after", "1")
            assert {file: file.read_bytes() for file in credentials} == credentials
        status = run_cli("status").stdout
        assert "wrote its state again from memory" in status
        assert "cleanup jobs" in status

        delete_snapshot(node.data)
        eventually(lambda: list(node.data.glob("raft/snapshot-*")), what="a snapshot without any write")
        node.kill()
        node.restart()
        assert [node.request("GET", f"kv/{lose.__name__}").status for lose in losses] == [200] * len(losses)

        delete_snapshot(node.data)
        assert node.terminate() == 0
        node.restart()
        assert node.request("GET", "kv/delete_log").status == 200


def test_cluster_survives_one_job_on_all_hosts_and_a_member_is_told_to_rejoin(tmp_path):
    with secured_cluster(tmp_path, size=3) as cluster:
        run_cli("kv", "put", "before", "1")
        for node in cluster.nodes:
            delete_log(node.data)
        run_cli("kv", "put", "after", "1")
        eventually(lambda: all(map(segments, cluster.nodes)), what="new logs")
        for node in cluster.nodes:
            node.kill()
        damaged = cluster.nodes[2]
        delete_log(damaged.data)
        for node in cluster.nodes:
            node.start()

        assert damaged.wait_exit() == 1
        assert "discovery members remove n3" in damaged.log()
        for key in ("before", "after"):
            eventually(lambda key=key: cluster.node.wait_ready().request("GET", f"kv/{key}").status == 200, what=key)


def test_only_node_without_its_log_is_sent_to_its_backup_and_ca(tmp_path):
    with secured_cluster(tmp_path) as cluster:
        node = cluster.node
        eventually(lambda: list(node.data.glob("backups/*.snapshot")), what="the first backup")
        node.kill()
        truncate_log(node.data)
        assert node.start().wait_exit() == 1
        advice = node.log().rpartition("the log of this member is missing")[2]
        assert "other nodes" not in advice

        run_cli("certs", "save", str(tmp_path / "cluster-ca.pem"), "--config-dir", str(node.home))
        [move, restore] = (shlex.split(command) for command in re.findall(r"`((?:mv|discovery init) [^`]*)`", advice))
        Path(move[1]).rename(move[2])
        run_cli("snapshot", "inspect", restore[restore.index("--restore") + 1])
