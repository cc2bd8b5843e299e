"""Hazards 16-25 of docs/internals/raft.md: each occurs with its guard removed, and not with the guard in place."""

import random

import msgspec
import pytest

from discovery.base.command import Put, encode
from discovery.base.errors import NotApplied
from discovery.cluster.raft.core import engine, install_snapshot, replication
from discovery.cluster.raft.core.proposals import Proposals
from discovery.cluster.raft.core.syncobj import Core
from discovery.cluster.raft.protocol import entries, messages
from discovery.cluster.raft.protocol.types import InstallSnapshot
from discovery.cluster.raft.storage import wal_format
from discovery.cluster.raft.storage.wal import Wal
from harness.fakes.raft_network import SMALL, FakeNetwork
from harness.sim.disk import SimDisk
from harness.sim.node import SimNode
from harness.sim.runner import Plan, Simulation


class NeverAdopts(Core):
    """A core that adopts a higher term only from the requests in the Raft paper."""

    def adopt_term(self, term: int) -> None:
        """Ignore terms in responses and pre-votes."""

    def on_append(self, peer, message):
        if message.term >= self.term:
            Core.adopt_term(self, message.term)
            super().on_append(peer, message)


def split_term_and_log(core_class: type[Core]) -> FakeNetwork:
    net = FakeNetwork(3, core_class=core_class)
    net.elect("a")
    net.stopped.add("c")
    net.isolate("c")
    net.propose("a", b"only on a")
    net["a"].step()
    net["b"].engine._prevote.campaign()
    net["b"].step()
    assert net["b"].status.term == 2
    net.isolate("a")  # term 2 is durable on b, and no other node has seen it
    net.join("a", "b")
    net.run(10.0)
    return net


def test_hazard_16_node_with_a_higher_term_does_not_block_the_node_with_the_longer_log():
    assert split_term_and_log(NeverAdopts).leaders() == []
    assert split_term_and_log(Core).leaders() == ["a"]


def propose_on_deposed_leader() -> FakeNetwork:
    net = FakeNetwork(3)
    net.elect("a")
    net.stopped.add("a")
    net["b"].engine._prevote.campaign()
    net["b"].step()
    net.settle()
    assert net.leaders() == ["b"]
    net.stopped.clear()
    net.propose("a", b"evict", term=1)  # decided before the pause; afterward it learns of the new leader
    net.settle()
    net.run(0.3)
    return net


def test_hazard_17_deposed_leaders_bound_command_is_dropped(monkeypatch):
    net = propose_on_deposed_leader()
    assert isinstance(net["a"].results[b"evict"], NotApplied)
    assert net["c"].machine.applied == []

    monkeypatch.setattr(Proposals, "drop_bound", lambda self, term: None)
    assert propose_on_deposed_leader()["c"].machine.applied == [b"evict"], "forwarded to the new leader"


def old_snapshot_chunk(net: FakeNetwork) -> messages.SnapshotChunk:
    store = net["a"].snapshots
    writer = store.writer(3, 1)
    writer.append(msgspec.msgpack.encode((0, [b"1"])))
    file = writer.commit_sync()
    return messages.SnapshotChunk(1, 3, 1, 0, file.size, file.digest, file.read(0, 10_000))


def deliver_old_snapshot() -> FakeNetwork:
    net = FakeNetwork(3)
    net.elect("a")
    for command in (b"1", b"2", b"3"):
        net.propose("a", command)
        net.settle()
    net.run(0.2)
    net.inject("a", "b", old_snapshot_chunk(net))
    net["b"].run_jobs()
    net["b"].step()
    return net


def test_hazard_18_old_snapshot_is_not_installed(monkeypatch):
    assert [meta.index for meta in deliver_old_snapshot()["b"].machine.metas] == [3, 4, 5]

    monkeypatch.setattr(
        install_snapshot.SnapshotInstaller, "on_chunk", lambda self, peer, message: self._write_chunk(message)
    )
    monkeypatch.setattr(install_snapshot.SnapshotInstaller, "on_job_done", lambda self, job, result: True)
    indices = [meta.index for meta in deliver_old_snapshot()["b"].machine.metas]
    assert indices == [3, 4, 5, 4, 5], "the state was rolled back and commands were applied twice"


def test_hazard_18_snapshot_overtaken_by_the_log_is_not_installed():
    net = FakeNetwork(3)
    net.elect("a")
    net.isolate("b")
    for command in (b"1", b"2", b"3"):
        net.propose("a", command)
        net.settle()
    net.join("b")
    net["b"].step()
    net.hold_jobs = True
    net.inject("a", "b", old_snapshot_chunk(net))
    assert [type(job) for job in net["b"].jobs] == [InstallSnapshot]
    net.settle()  # the log overtakes the snapshot while it is being loaded
    assert net["b"].machine.applied == [b"1", b"2", b"3"]
    net["b"].run_jobs()
    net["b"].step()
    assert net["b"].machine.applied == [b"1", b"2", b"3"]


class ObeysStaleResets(Core):
    """A core that obeys every reset, even below the match index."""

    def on_next_index(self, peer, message):
        if message.reset:
            self.next[self.nodes[peer]] = message.next
        return super().on_next_index(peer, message)


@pytest.mark.parametrize(("core_class", "lowest"), [(Core, 4), (ObeysStaleResets, 2)])
def test_hazard_18_late_reset_does_not_undo_an_acknowledgment(core_class, lowest):
    net = FakeNetwork(3, core_class=core_class)
    net.elect("a")
    net.propose("a", b"x")
    net.settle()
    net["a"].engine.receive("b", messages.NextIndex(1, 2, reset=True, success=False))
    net["a"].engine._inbox.pop()[0]("b", messages.NextIndex(1, 2, reset=True, success=False))
    assert net["a"].core.next[net["a"].core.nodes["b"]] == lowest


def restart_with_snapshot() -> FakeNetwork:
    net = FakeNetwork(3)
    net.elect("a")
    for command in (b"1", b"2", b"3"):
        net.propose("a", command)
        net.settle()
    writer = net["b"].snapshots.writer(3, 1)
    writer.append(msgspec.msgpack.encode((0, [b"1"])))
    writer.commit_sync()
    net["b"].disk.settle()
    net["b"].restart()
    return net


def test_hazard_19_entries_after_a_snapshot_survive_a_restart(monkeypatch):
    assert restart_with_snapshot()["b"].status.last_index == 5

    monkeypatch.setattr(install_snapshot, "has_entry", lambda wal, index, term: False)
    assert restart_with_snapshot()["b"].status.last_index == 3, "acknowledged copies are gone"


class IgnoresIncarnations(SimNode):
    """A node that accepts peers by id alone."""

    def accepts(self, other) -> bool:
        return True


class SimulationWithoutIncarnations(Simulation):
    """A simulation of nodes that ignore incarnations."""

    node_class = IgnoresIncarnations


def write_survives_wipe(simulation: Simulation) -> bool:
    """Return whether a write survives when its leader dies and the only other node that has it is wiped."""
    world, (n1, n2, n3) = simulation.world, simulation.nodes
    for node in (n1, n2, n3):
        node.start()
    n1.engine._prevote.campaign()
    world.run_until(world.now + 1)
    leader = next(node for node in (n1, n2, n3) if node.engine.status().ready)
    other, third = (node for node in (n1, n2, n3) if node is not leader)
    third.kill(power=False)
    results: list[object] = []
    leader.propose(encode(Put("kept", b"")), results.append)
    world.run_until(world.now + 1)
    assert len(results) == 1
    leader.kill(power=False)
    other.kill(power=False)
    other.disk.wipe()
    other.incarnation = "another"
    other.start()
    third.start()
    world.run_until(world.now + 5)
    if third.engine.status().ready or other.engine.status().ready:
        return False
    leader.start()
    world.run_until(world.now + 5)
    return leader.has("kept")


def test_hazard_20_wiped_node_does_not_vote():
    assert write_survives_wipe(Simulation(1, Plan()))
    assert not write_survives_wipe(SimulationWithoutIncarnations(1, Plan()))


class TrustsUnverifiedEntries(Core):
    """A core that guards against hazards 9 and 12 only, and treats its entire log as verified."""

    def _match_log(self, message):
        matches, index = super()._match_log(message)
        return matches, max(index, self.last_index) if matches else index


@pytest.mark.parametrize(("core_class", "committed"), [(Core, 3), (TrustsUnverifiedEntries, 5)])
def test_hazard_21_only_entries_verified_by_this_leader_are_committed(core_class, committed):
    net = FakeNetwork(5, core_class=core_class)
    old = tuple((entries.pack(1, [(bytes(16), b"%d" % index)]), index, 1) for index in range(2, 6))
    net.inject("b", "a", messages.AppendEntries(1, 1, 0, 1, 0, old))
    # The leader of term 2 shares entries up to 3 with this node, and has committed different ones at 4 and 5.
    net.inject("c", "a", messages.AppendEntries(2, 3, 1, 5, 0))
    assert net["a"].status.commit == committed
    assert ("a", "c", messages.NextIndex(2, committed + 1, reset=False, success=True, applied=1)) in net.queue


def tear_second_write(seed: int) -> tuple[list[bytes], list[list[bytes]]]:
    """Return the log after a power failure during its second write, and the contents that are allowed."""
    disk = SimDisk(random.Random(seed))
    wal = Wal.open(disk)
    first = [bytes([1, number]) * 300 for number in range(4)]
    second = [bytes([2, number]) * 300 for number in range(8)]
    for batch in (first, second):
        for number, command in enumerate(batch):
            wal.add(command, len(wal) + 1, 1)
            assert number >= 0
        if batch is second:
            break
        wal.write(wal.take())
        disk.settle()
    wal.write(wal.take())
    disk.crash()
    return [command for command, _, _ in Wal.open(disk)[:]], [first, first + second]


def test_hazard_23_torn_batch_is_all_or_nothing(monkeypatch):
    for seed in range(60):
        commands, allowed = tear_second_write(seed)
        assert commands in allowed

    class NoChecksum:
        @staticmethod
        def crc32(data, start=0):
            return 0

    monkeypatch.setattr(wal_format, "zlib", NoChecksum)
    wrong = 0
    for seed in range(60):
        try:
            commands, allowed = tear_second_write(seed)
            wrong += commands not in allowed
        except Exception:
            wrong += 1
    assert wrong


def propose_for_previous_term() -> FakeNetwork:
    net = FakeNetwork(3)
    net.elect("a")
    net.elect("b")
    net.elect("a")
    term = net["a"].status.term
    net.inject("c", "a", messages.Propose(term - 2, ((b"12345678" + bytes(8), b"x"),)))
    net.settle()
    return net


def test_hazard_24_command_is_appended_only_in_its_target_term(monkeypatch):
    net = propose_for_previous_term()
    assert net["a"].machine.applied == []

    def accept_any_term(self, peer, message):
        self._forwarded.offer(peer, message.items)

    monkeypatch.setattr(engine.Engine, "_on_propose", accept_any_term)
    applied = propose_for_previous_term()["a"].machine.applied
    assert applied == [b"x"], "the proposer may have given up on this command and proposed it again"


def confirm_during_snapshot_install() -> object:
    net = FakeNetwork(3, settings=msgspec.structs.replace(SMALL, snapshot_bytes=4096), retained_bytes=0)
    net.elect("a")
    net.isolate("c")
    for number in range(60):
        net.propose("a", bytes([number]) * 200)
        net.settle()
    assert net["a"].status.first_index > 10
    net.hold_jobs = True
    net.join("c")
    net.settle()
    assert net["c"].engine._installer.installing
    net.isolate("b")
    net["a"].engine.confirm("round")
    net.run(0.3)
    return net["a"].results.get("round")


def test_hazard_25_rounds_continue_during_a_snapshot_install(monkeypatch):
    assert confirm_during_snapshot_install() == 1

    send_append = replication.Replication._send_append

    def only_entries(self, node, progress, message):
        if self._core.next[node] > self._core.first_index:
            send_append(self, node, progress, message)

    monkeypatch.setattr(replication.Replication, "_send_append", only_entries)
    assert confirm_during_snapshot_install() is None


def test_hazard_25_no_peer_frame_exceeds_its_limit():
    net = FakeNetwork(3, settings=msgspec.structs.replace(SMALL, batch_bytes=1 << 20, window_bytes=4 << 20))
    net.elect("a")
    net.isolate("c")
    for number in range(6):
        net.propose("a", bytes([number]) * 900_000)
    net.settle()
    net.join("c")
    for _ in range(8):
        net["a"].step()
        assert all(len(messages.frame(messages.encode(message))) < 4 << 20 for _, _, message in net.queue)
        net.settle(1)
    assert len(net["b"].machine.applied) == 6
