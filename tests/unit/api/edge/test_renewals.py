"""When an edge sends a batch of renewals, in virtual time."""

import asyncio

import pytest

from discovery.api.edge.renewals import BATCH_WAIT_S_MAX, Batcher
from discovery.base.errors import Unavailable
from harness.sim.event_loop import SimLoop
from harness.sim.network import World

ROUND_TRIP_S = 0.002


class Edge:
    """A batcher whose node answers after a round trip. It never answers for the item "lost", and refuses "refused"."""

    def __init__(self, round_trip_s=ROUND_TRIP_S, seed=0):
        self.world = World(seed)
        self.loop = SimLoop(self.world, lambda action: self.loop.run(action))
        self.round_trip_s = round_trip_s
        self.batcher = Batcher(self.send)
        self.batches = []
        self.took_s = {}

    async def send(self, _credentials, items):
        self.batches.append(items)
        await asyncio.sleep(60 if "lost" in items else self.round_trip_s)
        if "refused" in items:
            raise Unavailable("no leader")
        return {item: f"renewed {item}" for item in items}

    def renew_in_turn(self, items, after_s=0.0):
        async def client():
            await asyncio.sleep(after_s)
            for item in items:
                started = self.world.now
                assert await self.batcher.submit((), item) == f"renewed {item}"
                self.took_s[item] = self.world.now - started

        self.loop.run(self.loop.create_task, client())

    def run(self):
        self.world.run_until(self.world.now + 100)


def test_one_client_waits_only_for_the_node():
    edge = Edge()
    edge.renew_in_turn(range(400))
    edge.run()
    assert len(edge.took_s) == 400
    assert max(edge.took_s.values()) < 1.1 * ROUND_TRIP_S


@pytest.mark.parametrize("clients", [2, 3, 20])
def test_several_clients_wait_for_at_most_one_other_batch(clients):
    edge = Edge(seed=clients)
    for client in range(clients):
        edge.renew_in_turn([(client, number) for number in range(50)], after_s=edge.world.between(0, 0.02))
    edge.run()
    assert len(edge.took_s) == clients * 50
    assert max(edge.took_s.values()) < 2.2 * ROUND_TRIP_S


def test_items_that_arrive_during_a_batch_share_the_next():
    edge = Edge()
    for number in range(4):
        edge.renew_in_turn([number], after_s=number * ROUND_TRIP_S / 5)
    edge.run()
    assert edge.batches == [[0], [1, 2, 3]]


@pytest.mark.parametrize("first", ["lost", "refused"])
def test_failing_batch_delays_the_next_only_briefly(first):
    edge = Edge()
    edge.renew_in_turn([first])
    edge.renew_in_turn(["a", "b"], after_s=ROUND_TRIP_S / 2)
    edge.run()
    assert edge.took_s["a"] < BATCH_WAIT_S_MAX + ROUND_TRIP_S
    assert edge.took_s["b"] < 1.1 * ROUND_TRIP_S


def test_slow_link_carries_several_batches_at_once():
    edge = Edge(round_trip_s=0.5)
    for number in range(200):
        edge.renew_in_turn([number], after_s=edge.world.between(0, 2))
    edge.run()
    assert len(edge.took_s) == 200
    assert max(edge.took_s.values()) < 0.5 + 1.1 * BATCH_WAIT_S_MAX
    assert len(edge.batches) <= 2 / BATCH_WAIT_S_MAX + 1
