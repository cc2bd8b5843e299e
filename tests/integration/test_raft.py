"""Three members in one process, with real sockets and disks."""

import asyncio
import contextlib
import socket
import threading
import time

import pytest

from discovery.base import limits
from discovery.base.errors import ConfigError, CorruptData, NotApplied, OutcomeUnknown, Unavailable
from discovery.cluster.raft import Raft, RaftConfig, pending_calls
from discovery.cluster.raft.protocol.types import RaftSettings
from discovery.cluster.raft.storage.data_dir import DataDirectory
from discovery.cluster.raft.storage.disk import RealDisk
from discovery.cluster.raft.storage.wal import Wal
from harness.cluster.raft_members import IDS, ZONE, Members
from harness.fakes.raft_member import ItemsMachine
from harness.waiting import until


@pytest.fixture
async def members(tmp_path):
    async with Members(tmp_path) as members:
        yield members


async def test_three_members_bootstrap_elect_and_replicate(members):
    await members.start()
    await members.elected()
    assert len({raft.cluster for raft in members.rafts.values()}) == 1
    for position, node in enumerate(IDS, 1):
        assert await members.rafts[node].propose(node.encode(), 30.0) == position
    for node in IDS:
        await members.rafts[node].read_barrier(30.0)
        assert members.machines[node].items == [b"n1", b"n2", b"n3"]


async def test_read_barrier_shows_acknowledged_writes_on_every_member(members):
    await members.start()
    await members.elected()
    for count in range(1, 31):
        await members.rafts[IDS[count % 3]].propose(b"%d" % count, 30.0)
        reader = IDS[(count + 1) % 3]
        await members.rafts[reader].read_barrier(30.0)
        assert len(members.machines[reader].items) == count


async def test_only_the_leader_of_a_term_confirms_it_and_accepts_its_commands(members):
    await members.start()
    leader = await members.elected()
    term = members.rafts[leader].status().term
    assert await members.rafts[leader].confirm() == term
    with pytest.raises(NotApplied):
        await members.rafts[await members.follower()].confirm()
    assert await members.rafts[leader].propose(b"mine", 30.0, term=term) == 1
    with pytest.raises(NotApplied):
        await members.rafts[leader].propose(b"old", 2.0, term=term - 1)
    with pytest.raises(NotApplied):
        await members.rafts[await members.follower()].propose(b"not the leader", 2.0, term=term)
    assert members.machines[leader].items == [b"mine"]


async def test_election_is_shown_in_the_status_and_reported_to_the_machines(members):
    await members.start()
    leader = await members.elected()
    status = members.rafts[leader].status()
    assert [(m.id, m.raft, m.http, m.alive) for m in status.members] == [
        (node, members.peers[node], f"http://{node}", True) for node in IDS
    ]
    assert [m.id for m in status.members if m.role == "leader"] == [leader]
    assert (status.node, status.role, status.ready, status.leaderless_s) == (leader, "leader", True, 0.0)
    term = members.rafts[leader].status().term
    assert members.machines[leader].roles[-1] == ("leader", term, leader, True)
    assert ("leader", term, leader, False) in members.machines[leader].roles
    assert members.machines[await members.follower()].roles[-1] == ("follower", term, leader, False)


async def test_stopping_leader_transfers_leadership(members):
    await members.start()
    leader = await members.elected()
    await members.rafts[leader].propose(b"before", 30.0)
    rest = [node for node in IDS if node != leader]
    term = members.rafts[leader].status().term
    start = time.monotonic()
    await members.stop(leader)
    assert await members.rafts[rest[0]].propose(b"after", 30.0) == 2
    assert time.monotonic() - start < 15.0
    assert members.rafts[rest[0]].status().term == term + 1


async def test_writes_survive_a_restart_of_all_members(members):
    await members.start()
    await members.elected()
    for count in range(50):
        await members.rafts["n2"].propose(b"%d" % count, 30.0)
    before = members.rafts["n1"].cluster
    await members.stop()
    await members.start()
    await members.elected()
    await members.rafts["n3"].read_barrier(30.0)
    assert members.machines["n3"].items == [b"%d" % count for count in range(50)]
    assert members.rafts["n1"].cluster == before


async def test_bootstrap_waits_for_a_missing_peer_and_names_it(members):
    await members.start("n1", "n2")
    await until(lambda: members.rafts["n1"].status().members[1].alive)
    assert members.rafts["n1"].waiting() == "peers n3 to bootstrap the cluster"
    with pytest.raises(NotApplied, match="is waiting for peers n3"):
        await members.rafts["n1"].propose(b"x", 1.0)
    with pytest.raises(Unavailable, match="is waiting for peers n3"):
        await members.rafts["n1"].read_barrier(1.0)
    await members.start("n3")
    await members.elected()
    assert await members.rafts["n1"].propose(b"x", 30.0) == 1
    assert members.rafts["n1"].waiting() == ""


async def test_single_node_bootstraps_and_leads_at_once(tmp_path):
    async with Members(tmp_path, ("n1",)) as members:
        await members.start()
        start = time.monotonic()
        await members.elected()
        assert time.monotonic() - start < 15.0
        assert await members.rafts["n1"].propose(b"x", 30.0) == 1
        assert await members.rafts["n1"].confirm() >= 1
        await members.rafts["n1"].read_barrier(30.0)
        await members.stop()
        await members.start()
        await members.elected()
        assert members.machines["n1"].items == [b"x"]


async def test_hazard_20_wiped_member_neither_votes_nor_counts(members):
    await members.start()
    leader = await members.elected()
    wiped, other = (node for node in IDS if node != leader)
    await members.rafts[leader].propose(b"kept", 30.0)
    await members.wipe(wiped)
    await members.start(wiped)
    await until(lambda: "must add this node first" in members.rafts[wiped].waiting())
    await members.stop(other)
    with pytest.raises((NotApplied, OutcomeUnknown)):
        await members.rafts[leader].propose(b"no majority", 1.5)
    await members.start(other)
    await until(lambda: members.rafts[leader].status().leader)
    assert await members.rafts[other].propose(b"again", 30.0) in (2, 3)


async def test_stored_members_override_different_peer_options(members, caplog):
    await members.start()
    await members.elected()
    await members.stop()
    await members.start("n1", "n2")
    await members.start("n3", peers={"n1": "127.0.0.1:1", "n9": "127.0.0.1:2"})
    await members.elected()
    assert "--peer differs from the stored members" in caplog.text
    assert [member.id for member in members.rafts["n3"].status().members] == list(IDS)
    assert await members.rafts["n3"].propose(b"x", 30.0) == 1


async def test_member_with_a_missing_log_refuses_to_start(members):
    await members.start()
    await members.elected()
    await members.stop("n1")
    for file in (members.path / "n1" / "raft").iterdir():
        file.unlink()
    with pytest.raises(CorruptData, match="the log of this member is missing"):
        await members.start("n1")


async def test_peer_requests_are_ordered_with_confirmation_rounds(members):
    await members.start()
    leader = await members.elected()
    received = []

    async def slow(peer, payload):
        await asyncio.sleep(0.01)
        return payload.upper()

    def at_once(peer, payload):
        received.append((peer, payload))
        return b"noted"

    def refuse(peer, payload):
        raise Unavailable("not now")

    members.rafts[leader].on_request("slow", slow)
    members.rafts[leader].on_request("note", at_once)
    members.rafts[leader].on_request("refuse", refuse)
    follower = await members.follower()
    client = members.rafts[follower]
    assert await client.request(leader, "slow", b"text", 2.0) == b"TEXT"
    assert await members.rafts[leader].request(leader, "slow", b"self", 2.0) == b"SELF"
    with pytest.raises(Unavailable, match="not now"):
        await client.request(leader, "refuse", b"", 2.0)
    with pytest.raises(OutcomeUnknown, match="did not respond"):
        await client.request(leader, "slow", b"", 0.001)
    with pytest.raises(Unavailable, match="no connection"):
        await client.request("n9", "slow", b"", 1.0)

    pending = []
    for node in IDS:
        if node != leader:
            raft = members.rafts[node]
            raft.before_round(lambda raft=raft: pending.append(raft.request(leader, "note", b"beat", 2.0)))
    await members.rafts[leader].confirm()
    assert received  # a request sent before the acknowledgment arrived before the round ended
    await asyncio.gather(*pending)


@pytest.mark.parametrize("secret", [None, b"the secret of this cluster"], ids=["plain", "secret"])
async def test_lagging_member_gets_a_snapshot_after_compaction(tmp_path, secret):
    """Snapshot chunks and the entries after them are the largest messages.

    With a secret, each needs exactly one tag.
    """
    settings = RaftSettings(snapshot_bytes=2_000_000)
    async with Members(
        tmp_path, settings=settings, segment_bytes=500_000, retained_bytes=1_000_000, secret=secret
    ) as members:
        await members.start()
        leader = await members.elected()
        behind = await members.follower()
        await members.stop(behind)
        blob = b"x" * 10_000
        for _ in range(8):
            await asyncio.gather(*(members.rafts[leader].propose(blob, 30.0) for _ in range(100)))
            leader = await members.elected()
        await until(lambda: list((tmp_path / leader / "raft").glob("snapshot-*")))
        await until(lambda: members.rafts[leader]._engine.status().first_index > 2)
        await members.start(behind)
        await until(lambda: len(members.machines[behind].items) == 800)
        assert members.machines[behind].items == members.machines[leader].items
        await members.stop()
        await members.start()
        await members.elected()
        await members.rafts[behind].read_barrier(30.0)
        assert len(members.machines[behind].items) == 800


async def test_non_loopback_address_requires_a_secret(tmp_path):
    sock = socket.create_server(("0.0.0.0", 0))
    raft = Raft(RaftConfig("n1", ZONE, tmp_path, {}, "10.0.0.1:8300"), ItemsMachine())
    with pytest.raises(ConfigError, match="--raft-secret-file"):
        await raft.start([sock])
    await raft.stop()
    sock.close()


async def test_members_with_different_secrets_do_not_connect(members):
    await members.start("n1", secret=b"one secret of ours")
    await members.start("n2", "n3", secret=b"a different secret")
    await until(lambda: members.rafts["n2"].status().members[2].alive)
    assert members.rafts["n1"].waiting() == "peers n2, n3 to bootstrap the cluster"


def test_addresses_too_long_for_a_handshake_are_rejected_at_startup(tmp_path):
    peers = {f"n{number}": "h" * 500 + ":8300" for number in range(9)}
    with pytest.raises(ConfigError, match=r"--peer, .*too many for a handshake"):
        Raft(RaftConfig("n1", ZONE, tmp_path, peers, "10.0.0.1:8300"), ItemsMachine())


def test_short_secret_is_rejected(tmp_path):
    with pytest.raises(ConfigError, match="fewer than 16 bytes"):
        Raft(RaftConfig("n1", ZONE, tmp_path, {}, "10.0.0.1:8300", secret=b"short"), ItemsMachine())


async def test_failed_sync_ends_the_process_and_acknowledges_nothing(members):
    await members.start()
    leader = await members.elected()

    def fail(name):
        raise OSError(5, "Input/output error")

    members.rafts[leader]._disk.sync = fail
    proposal = asyncio.ensure_future(members.rafts[leader].propose(b"x", 1.0))
    await until(lambda: members.fatal_errors)
    assert not proposal.done()
    proposal.cancel()
    with contextlib.suppress(asyncio.CancelledError):
        await proposal
    operation, error = members.fatal_errors.pop()
    assert operation == "cannot write the Raft log"
    assert isinstance(error, OSError)
    del members.rafts[leader]._disk.sync
    members.rafts[leader]._driver._running = False  # the process would have ended


async def test_exception_in_a_pass_ends_the_process(members):
    await members.start()
    leader = await members.elected()

    def fail():
        raise ZeroDivisionError

    members.rafts[leader]._engine.step = fail
    await until(lambda: members.fatal_errors)
    assert members.fatal_errors.pop()[0] == "the Raft driver failed"


@pytest.mark.long
async def test_idle_cluster_uses_little_cpu(members):
    await members.start()
    await members.elected()
    start, used = time.monotonic(), time.process_time()
    await asyncio.sleep(1.0)
    share = (time.process_time() - used) / (time.monotonic() - start)
    print(f"\nthree idle members: {share:.2%} of a core together")
    assert share < 0.06


async def test_requests_time_out_when_wal_write_hangs(tmp_path, monkeypatch):
    """No pass ends while the disk hangs, so deadlines must not depend on one."""
    monkeypatch.setattr(pending_calls, "GRACE_S", 0.05)
    monkeypatch.setattr(limits, "HEARTBEAT_TIMEOUT_S", 0.1)
    async with Members(tmp_path, ids=("n1",)) as members:
        await members.start()
        await members.elected()
        raft = members.rafts["n1"]
        resume = threading.Event()
        write = raft._wal.write
        monkeypatch.setattr(raft._wal, "write", lambda batch: (resume.wait(20), write(batch)))
        try:
            async with asyncio.timeout(5):
                with pytest.raises(OutcomeUnknown):
                    await raft.propose(b"one", 0.1)
                await until(lambda: raft._driver.pending_sync_s > RaftSettings().sync_rounds_s)
                with pytest.raises(NotApplied):
                    await raft.confirm()
                with pytest.raises(Unavailable):
                    await raft.read_barrier(0.1)
        finally:
            resume.set()
        assert await raft.propose(b"two", 30.0) == 2, "the write that timed out is still applied"


class Crash(BaseException):
    """A simulated process crash."""


def crash_during_bootstrap(monkeypatch, node, step):
    """Make ``node`` crash when its bootstrap reaches ``step``. Return a list that records the crash."""
    crashes = []

    def crash(*_):
        crashes.append(node)
        raise Crash

    real_initialize, store, rename = Wal.initialize, DataDirectory.store, RealDisk.rename

    def is_bootstrap(identity):
        return identity.bootstrapped and identity.node == node

    def initialize(wal):
        if node not in str(wal._disk.path):
            return real_initialize(wal)
        if step == "before the log":
            crash()
        if step == "with an empty log file":
            wal._active_segment()
            crash()
        return real_initialize(wal)

    def store_identity(directory, identity):
        if is_bootstrap(identity) and step == "before the identity":
            crash()
        store(directory, identity)
        if is_bootstrap(identity) and step == "after the identity":
            crash()

    def rename_file(disk, old, new):
        if (
            step == "before the identity is renamed"
            and b'"cluster": ""' not in disk.read(old)
            and disk.path.name == node
        ):
            crash()
        return rename(disk, old, new)

    monkeypatch.setattr(Wal, "initialize", initialize)
    monkeypatch.setattr(DataDirectory, "store", store_identity)
    monkeypatch.setattr(RealDisk, "rename", rename_file)
    return crashes


@pytest.mark.parametrize(
    "step",
    [
        "before the log",
        "with an empty log file",
        "before the identity",
        "before the identity is renamed",
        "after the identity",
    ],
)
async def test_bootstrap_recovers_from_a_crash_at_any_step(members, monkeypatch, step):
    with monkeypatch.context() as patch:
        crashes = crash_during_bootstrap(patch, "n2", step)
        await members.start()
        await until(lambda: crashes)
        await members.stop("n2")
    await members.start("n2")
    await members.elected()
    assert len({raft.cluster for raft in members.rafts.values()}) == 1
    for number, node in enumerate(IDS, 1):
        assert await members.rafts[node].propose(node.encode(), 30.0) == number


async def test_disk_error_during_bootstrap_ends_the_process(members, monkeypatch):
    """A second fsync after a failed one may report success for pages that the kernel has dropped."""

    def failing(wal):
        raise OSError(5, "Input/output error")

    monkeypatch.setattr(Wal, "initialize", failing)
    await members.start()
    await until(lambda: members.fatal_errors)
    assert isinstance(members.fatal_errors[0][1], OSError)
    await members.stop()  # the other members may report the same error
    members.fatal_errors.clear()
