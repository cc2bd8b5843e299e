"""Which ports count as stalled, for simulated servers and callers."""

import itertools
import random

import pytest

from discovery.host.checks.accept_queues import MEMORY_S, AcceptQueues

ROUND_S = 0.2


class Server:
    """A port with its accept queue. ``reset`` has the waiting connections that the kernel no longer lists."""

    def __init__(self, backlog=128):
        self.queues = AcceptQueues()
        self.backlog = backlog
        self.queue = []
        self.reset = set()
        self.ids = itertools.count()
        self.now = 0.0
        self.lists = 0

    def waiting(self, _):
        self.lists += 1
        return set(self.queue) - self.reset

    def round(self, accepts=0, calls=0):
        """Return whether the port is stalled after one round."""
        self.now += ROUND_S
        del self.queue[:accepts]
        room = self.backlog - len(self.queue)
        self.queue += itertools.islice(self.ids, min(calls, room))
        return bool(self.queues.observe({80: len(self.queue)}, self.waiting, self.now))

    def seconds_until_stalled(self, calls):
        started = self.now
        while not self.round(calls=calls):
            assert self.now - started < 60
        return self.now - started


@pytest.mark.parametrize("calls", [1, 1000])
def test_server_that_accepts_nothing_stalls_after_a_second(calls):
    assert 1 <= Server().seconds_until_stalled(calls) <= 1.5


def test_one_waiting_connection_is_enough():
    server = Server()
    server.round(calls=1)

    assert server.seconds_until_stalled(calls=0) <= 1.5


def test_port_without_waiting_connections_costs_no_list():
    server = Server()

    assert not any(server.round() for _ in range(50))
    assert server.lists == 0


@pytest.mark.parametrize("seed", range(20))
def test_overloaded_server_that_accepts_never_stalls(seed):
    rng = random.Random(seed)
    server = Server(backlog=rng.choice([1, 8, 128]))

    for _ in range(200):
        for _ in range(rng.randrange(3)):
            assert not server.round(calls=rng.randrange(9))
        assert not server.round(accepts=rng.randint(1, 3), calls=rng.randrange(9))


def test_stall_ends_as_soon_as_the_queue_shrinks():
    server = Server()
    server.seconds_until_stalled(calls=1)

    assert not server.round(accepts=1)


def test_stall_ends_although_new_calls_keep_the_queue_full():
    server = Server(backlog=4)
    server.seconds_until_stalled(calls=4)

    rounds = [server.round(accepts=1, calls=1) for _ in range(5)]

    assert not rounds[-1]


def test_stall_outlasts_callers_that_reset_their_connections():
    server = Server()
    server.seconds_until_stalled(calls=1)

    server.reset.update(server.queue)

    assert all(server.round() for _ in range(20))


@pytest.mark.parametrize("patience_rounds", [0, 2, 5, 10])
def test_port_stalls_although_its_callers_soon_reset_their_connections(patience_rounds):
    server = Server()
    rounds = []

    for _ in range(30):
        server.reset.update(server.queue[: max(0, len(server.queue) - patience_rounds)])
        rounds.append(server.round(calls=1))

    assert all(rounds[11:])


@pytest.mark.parametrize("request_s", [2, 3, 10])
def test_slow_server_stalls_only_once(request_s):
    server = Server()
    period = round(request_s / ROUND_S)

    rounds = [server.round(accepts=int(number % period == 0), calls=1) for number in range(20 * period)]

    assert any(rounds[:period])
    assert not any(rounds[period + 5 :])


def test_slow_server_that_hangs_stalls_later():
    server = Server()
    for number in range(100):
        server.round(accepts=int(number % 15 == 0), calls=1)

    assert 2 < server.seconds_until_stalled(calls=1) < 9


def test_overloaded_server_keeps_its_longer_pause_through_a_quiet_minute():
    server = Server()
    for _ in range(10):
        server.round(calls=2)
    for _ in range(300):
        server.round(accepts=4)

    assert server.seconds_until_stalled(calls=1) > 3


def test_server_that_has_recovered_is_judged_as_before():
    server = Server()
    for _ in range(15):
        server.round(calls=1)
    for _ in range(round(MEMORY_S / ROUND_S) + 2):
        server.round(accepts=1000)

    assert server.seconds_until_stalled(calls=1) <= 1.5
