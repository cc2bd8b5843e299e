"""Engine durability across restarts, snapshots and transfers, and the conditions that stop a node."""

import msgspec
import pytest

from discovery.base.errors import CorruptData
from discovery.cluster.raft.protocol import messages
from harness.fakes.raft_network import SMALL, FakeNetwork


def led_by_a(count: int = 3, **options) -> FakeNetwork:
    net = FakeNetwork(count, **options)
    net.elect("a")
    assert net.leaders() == ["a"]
    return net


def test_writes_survive_power_loss_on_all_nodes():
    net = led_by_a()
    for number in range(20):
        net.propose("b", b"%d" % number)
        net.settle()
    for name in "abc":
        net[name].restart(power=True)
    for name in "abc":
        net.join(name)
    net.run(1)
    assert [node.machine.applied for node in net.nodes.values()] == [[b"%d" % n for n in range(20)]] * 3


def test_lagging_follower_catches_up_from_snapshot_and_log():
    net = led_by_a(settings=msgspec.structs.replace(SMALL, snapshot_bytes=4096), retained_bytes=0)
    net.isolate("c")
    for number in range(80):
        net.propose("a", bytes([number]) * 200)
        net.settle()
    assert net["a"].status.first_index > 2
    net.join("c")
    net.run(0.5)
    assert net["c"].machine.applied == net["a"].machine.applied
    net["c"].restart(power=True)
    net.join("c")
    net.run(0.5)
    assert net["c"].machine.applied == net["a"].machine.applied


def test_snapshot_transfer_resumes_after_a_reconnect():
    settings = msgspec.structs.replace(SMALL, snapshot_bytes=8192, chunk_bytes=256, chunks_in_flight=1)
    net = led_by_a(settings=settings, retained_bytes=0)
    net.isolate("c")
    for number in range(80):
        net.propose("a", bytes([number]) * 200)
        net.settle()
    net.join("c", "a")
    net.settle(30)
    received = net["c"].engine._installer._offset
    assert received > 0
    net.isolate("c", "a")
    net.join("c", "a")
    offsets: list[int] = []
    while net["c"].status.applied < 10 and len(offsets) < 500:
        net.settle(1)
        offsets += [m.offset for _, target, m in net.queue if isinstance(m, messages.SnapshotChunk) and target == "c"]
        net.now += 0.01
    assert min(offsets) >= received - 256
    net.run(0.3)
    assert net["c"].machine.applied == net["a"].machine.applied


def test_missing_snapshot_stops_the_node():
    net = led_by_a(settings=msgspec.structs.replace(SMALL, snapshot_bytes=4096), retained_bytes=0)
    for number in range(80):
        net.propose("a", bytes([number]) * 200)
        net.settle()
    disk = net["a"].disk
    for name in disk.list():
        if name.startswith("snapshot"):
            disk.remove(name)
    with pytest.raises(CorruptData, match="no snapshot of the earlier entries"):
        net["a"].start()


def test_two_leaders_in_one_term_stop_the_node():
    net = led_by_a()
    with pytest.raises(CorruptData, match="both lead"):
        net.inject("b", "a", messages.AppendEntries(1, 1, 0, 1, 0))


def test_truncating_a_committed_entry_stops_the_node():
    net = led_by_a()
    net.propose("a", b"x")
    net.settle()
    net.run(0.2)
    core = net["b"].core
    with pytest.raises(CorruptData, match="committed"):
        core.truncate(core.commit)


def test_step_before_the_previous_sync_raises():
    net = FakeNetwork(3)
    net["a"].engine.step()
    with pytest.raises(RuntimeError, match="before the previous pass was synced"):
        net["a"].engine.step()


def test_idle_cluster_runs_few_passes():
    net = led_by_a()
    net.run(1)
    passes = 0
    for node in net.nodes.values():
        original = node.engine.step

        def counted(original=original):
            nonlocal passes
            passes += 1
            return original()

        node.engine.step = counted
    net.run(10)
    assert passes < 10 * 50


def test_log_time_advances_at_three_quarters_when_the_new_leaders_clock_is_behind():
    net = led_by_a()
    net.propose("a", b"x")
    net.settle()
    net.run(1)
    net["b"].engine._wall_ms = lambda: 0
    net.elect("b")
    net.propose("b", b"y")
    net.settle()
    first, second = (meta.time_ms for meta in net["c"].machine.metas)
    assert (first, second) == (1_000_000, 1_000_750)
