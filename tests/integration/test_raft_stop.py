"""The snapshot that a member takes when it stops, and the files that it has when it starts again."""

import asyncio
import shutil
import socket
import threading

import pytest

from discovery.base import feature_levels
from discovery.base.errors import DiskFull
from discovery.cluster.raft import Raft, RaftConfig, driver
from discovery.cluster.raft.protocol.types import RaftSettings
from discovery.cluster.raft.storage import snapshots
from discovery.cluster.raft.storage.data_dir import DataDirectory
from harness.fakes.raft_member import ItemsMachine
from harness.waiting import until

SETTINGS = RaftSettings(snapshot_bytes=80_000, startup_retained_bytes=5_000)
COMMANDS = [b"%04d" % number * 250 for number in range(20)]  # a quarter of the snapshot interval


async def start(directory, node="n1", peers=None, sock=None, **options):
    machine = ItemsMachine()
    address = peers[node] if peers else "127.0.0.1:1"
    sizes = {"settings": SETTINGS, "segment_bytes": 10_000, "retained_bytes": 20_000}
    config = RaftConfig(node, "cluster.local", directory, peers or {}, address, **sizes, **options)
    raft = Raft(config, machine, fatal=lambda *error: pytest.fail(str(error)))
    await raft.start([sock or socket.create_server(("127.0.0.1", 0))])
    return raft, machine


async def start_and_write(directory, commands):
    raft, machine = await start(directory)
    await until(lambda: raft.status().ready, what="a leader")
    for command in commands:
        await raft.propose(command, 30.0)
    return raft, machine


async def items_after_restart(directory):
    raft, machine = await start_and_write(directory, [])
    await raft.stop()
    return machine.items


def snapshot_files(directory):
    return [file.name for file in (directory / "raft").glob("snapshot-*")]


async def test_stop_takes_a_snapshot_that_leaves_nothing_to_replay(tmp_path, monkeypatch):
    raft, _ = await start_and_write(tmp_path, COMMANDS)
    assert snapshot_files(tmp_path) == []
    await raft.stop()
    monkeypatch.setattr(ItemsMachine, "apply", lambda *_: pytest.fail("a command was replayed"))
    assert await items_after_restart(tmp_path) == COMMANDS


async def test_stop_takes_no_snapshot_after_a_short_log(tmp_path):
    raft, _ = await start_and_write(tmp_path, COMMANDS[:5])
    await raft.stop()
    assert snapshot_files(tmp_path) == []


async def test_stop_loses_nothing_if_the_snapshot_does_not_fit(tmp_path, monkeypatch):
    attempts = []

    def append(self, chunk):
        attempts.append(chunk)
        raise DiskFull("the disk is full")

    raft, _ = await start_and_write(tmp_path, COMMANDS)
    with monkeypatch.context() as patch:
        patch.setattr(snapshots.Writer, "append", append)
        await raft.stop()
    assert attempts
    assert snapshot_files(tmp_path) == []
    assert await items_after_restart(tmp_path) == COMMANDS


async def test_stop_abandons_a_snapshot_that_hangs_and_loses_nothing(tmp_path, monkeypatch):
    threads, resume = [], threading.Event()

    def commit_sync(self):
        threads.append(threading.current_thread())
        resume.wait(30)

    raft, _ = await start_and_write(tmp_path / "n1", COMMANDS)
    with monkeypatch.context() as patch:
        patch.setattr(snapshots.Writer, "commit_sync", commit_sync)
        patch.setattr(driver, "_CLOSE_TIMEOUT_S", 0.1)
        await raft.stop()
        await until(lambda: bool(threads), what="the snapshot")
    assert threads[0].is_alive()
    assert threads[0].daemon, "the interpreter would wait for it at exit"
    killed = shutil.copytree(tmp_path / "n1", tmp_path / "killed")
    resume.set()
    assert [name.endswith(".part") for name in snapshot_files(killed)] == [True]
    assert await items_after_restart(killed) == COMMANDS


async def test_leadership_is_transferred_before_the_snapshot_starts(tmp_path, monkeypatch):
    sockets = {node: socket.create_server(("127.0.0.1", 0)) for node in ("n1", "n2", "n3")}
    peers = {node: f"127.0.0.1:{sock.getsockname()[1]}" for node, sock in sockets.items()}
    rafts = [(await start(tmp_path / node, node, peers, sock))[0] for node, sock in sockets.items()]
    await until(lambda: all(raft.status().leader for raft in rafts), what="a leader")
    await asyncio.gather(*(rafts[0].propose(command, 30.0) for command in COMMANDS))
    for raft in rafts:
        await raft.read_barrier(30.0)
    leader = max(rafts, key=lambda raft: raft.status().ready)
    roles, snapshot = [], ItemsMachine.snapshot
    monkeypatch.setattr(ItemsMachine, "snapshot", lambda self: (roles.append(self.roles[-1][0]), snapshot(self))[1])
    await leader.stop()
    for raft in set(rafts) - {leader}:
        await raft.stop()
    assert roles[0] == "follower"


async def test_log_stays_bounded_if_every_snapshot_is_taken_at_a_stop(tmp_path):
    for _ in range(6):
        raft, machine = await start_and_write(tmp_path, COMMANDS)
        await raft.stop()
    assert machine.items == 6 * COMMANDS
    assert sum(file.stat().st_size for file in (tmp_path / "raft").glob("wal-*")) < 60_000


async def test_start_keeps_only_the_end_of_the_log_before_the_snapshot_in_memory(tmp_path):
    raft, _ = await start_and_write(tmp_path, COMMANDS)
    await raft.stop()
    raft, _ = await start_and_write(tmp_path, [])
    status = raft._engine.status()
    await raft.stop()
    assert status.snapshot_index - status.first_index == 5


def suffixes(directory):
    return {file.suffix for file in (directory / "raft").glob("wal-*")}


async def test_segments_keep_their_old_names_until_the_level_rises(tmp_path):
    raft, _ = await start(tmp_path, level=feature_levels.FLOOR)
    await until(lambda: raft.status().ready, what="a leader")
    shutil.rmtree(tmp_path / "raft")
    for command in COMMANDS:
        await raft.propose(command, 30.0)
    await raft.stop()
    assert suffixes(tmp_path) == {".log"}

    raft, _ = await start_and_write(tmp_path, [])
    await until(lambda: suffixes(tmp_path) == {".wal"}, what="the new names")
    await raft.stop()
    assert await items_after_restart(tmp_path) == COMMANDS


async def test_loss_of_a_closed_segment_is_repaired(tmp_path):
    raft, _ = await start_and_write(tmp_path, COMMANDS)
    await until(lambda: suffixes(tmp_path) == {".wal"}, what="the new names")
    min((tmp_path / "raft").glob("wal-*")).unlink()
    await until(lambda: raft.file_loss is not None and raft.file_loss.is_repaired, what="the repair")
    await raft.stop()
    assert await items_after_restart(tmp_path) == COMMANDS


async def test_member_spares_another_nodes_directory_and_refuses_writes_until_it_is_gone(tmp_path):
    data = tmp_path / "data"
    raft, _ = await start_and_write(data, COMMANDS)
    other = DataDirectory(tmp_path / "other")
    identity = other.identity("n2", "cluster.local")
    other.close()
    data.rename(tmp_path / "moved")
    other.path.rename(data)

    with pytest.raises(DiskFull, match="holds the data of another node"):
        await raft.propose(b"refused", 30.0)
    assert identity.incarnation in (data / "identity.json").read_text()

    data.rename(other.path)
    await until(lambda: raft.status().ready, what="the repair")
    await raft.propose(b"accepted", 30.0)
    await raft.stop()
    assert await items_after_restart(data) == [*COMMANDS, b"accepted"]
