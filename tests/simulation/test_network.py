"""Batching, blocking and loss in the simulated network."""

from discovery.cluster.raft.protocol.messages import Campaign
from harness.sim.network import Network, World


class RecordingHost:
    """A host that records each message with its arrival time."""

    running = True

    def __init__(self, name: str, world: World) -> None:
        self.name, self.world = name, world
        self.received: list[tuple[float, int]] = []
        self.streams = 0

    def accepts(self, other) -> bool:
        return True

    def on_connected(self, peer: str) -> None:
        self.streams += 1

    def on_disconnected(self, peer: str, closed_by_peer: bool) -> None:
        pass

    def on_message(self, peer: str, message) -> None:
        self.received.append((self.world.now, message.term))


def pair() -> tuple[World, Network, RecordingHost]:
    world = World(1)
    network = Network(world)
    one, two = RecordingHost("one", world), RecordingHost("two", world)
    network.add(one)
    network.add(two)
    world.run_until(world.now + 1)
    return world, network, two


def test_messages_of_one_pass_arrive_together():
    world, network, two = pair()
    network.send_all("one", [("two", Campaign(1)), ("two", Campaign(2)), ("two", Campaign(3))])
    world.run_until(world.now + 1)
    assert [term for _, term in two.received] == [1, 2, 3]
    assert len({at for at, _ in two.received}) == 1


def test_blocked_direction_holds_messages_until_all_blocks_are_removed():
    world, network, two = pair()
    network.block("one", "two", by=1)
    network.block("one", "two", by=2)
    network.send("one", "two", Campaign(1))
    network.unblock(1)
    world.run_until(world.now + 1)
    assert two.received == []
    assert network.connected_since("one", "two") == float("inf")
    network.unblock(2)
    assert network.connected_since("one", "two") == world.now
    world.run_until(world.now + 1)
    assert [term for _, term in two.received] == [1]


def test_held_messages_are_lost_when_the_stream_breaks():
    world, network, two = pair()
    network.block("one", "two")
    network.send("one", "two", Campaign(1))
    network.cut("one", "two")
    world.run_until(world.now + 1)
    network.heal()
    world.run_until(world.now + 1)
    assert two.received == []
    assert two.streams == 2
