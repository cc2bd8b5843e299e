"""The assignment of a block's addresses to containers."""

import random

import msgspec
import pytest

from discovery.base.limits import OVERLAY_QUARANTINE_S
from discovery.containers.network.model.ledger import SIZE, Ledger, assign


def services(*ids):
    return {id: id for id in ids}


@pytest.mark.parametrize("seed", range(5))
def test_address_passes_to_no_other_replica_within_the_quarantine_through_churn_and_reboots(seed):
    rng = random.Random(seed)
    ledger, stopped, running = Ledger(), {}, {}
    now_s = booted_s = reuses = successions = 0
    last_use = {}
    for _ in range(200):
        now_s += rng.randrange(120)
        if rng.random() < 0.05:
            stopped, booted_s = {}, now_s
        running = {id: replica for id, replica in running.items() if rng.random() < 0.7}
        for number in rng.sample(range(1000), 25):
            running[f"container{number}"] = f"replica{number % 400}"
        before = ledger

        ledger, stopped = assign(ledger, stopped, running, now_s - booted_s)

        assert len(set(ledger.positions.values())) == len(ledger.positions)
        assert len(ledger.positions) == SIZE or ledger.positions.keys() >= set(running)
        for id in ledger.positions.keys() & running:
            position = ledger.positions[id]
            assert before.positions.get(id, position) == position
            owner, replica, used_s = last_use.get(position, (id, running[id], 0))
            assert replica == running[id] or now_s - used_s >= OVERLAY_QUARANTINE_S
            reuses += replica != running[id]
            successions += replica == running[id] and owner != id
            last_use[position] = (id, running[id], now_s)
    assert reuses
    assert successions


def test_deployment_of_a_busy_host_keeps_every_address():
    first, stopped = assign(Ledger(), {}, {f"old{n}": f"replica{n}" for n in range(150)}, 0)
    second, _ = assign(first, stopped, {f"new{n}": f"replica{n}" for n in range(150)}, 1)

    assert second.positions == {f"new{n}": first.positions[f"old{n}"] for n in range(150)}


def test_predecessor_that_still_runs_keeps_its_address():
    first, stopped = assign(Ledger(), {}, {"old": "web"}, 0)
    second, _ = assign(first, stopped, {"old": "web", "new": "web"}, 1)

    assert second.positions == {"old": 0, "new": 1}


def test_crash_loop_uses_one_address():
    ledger, stopped = Ledger(), {}
    for now_s in range(2000):
        ledger, stopped = assign(ledger, stopped, services("web") if now_s % 2 else {}, now_s)
    assert ledger.positions == {"web": 0}


def test_full_block_has_neither_the_address_of_the_host_nor_the_broadcast_address():
    ledger, _ = assign(Ledger(), {}, services(*map(str, range(300))), 0)
    assert {ledger.address("10.210.7.0/24", id) for id in ledger.positions} == {f"10.210.7.{n}" for n in range(2, 255)}


def test_quarantine_counts_from_the_latest_stop():
    ledger, stopped = assign(Ledger({"web": 0}), {}, {}, 0)
    ledger, stopped = assign(ledger, stopped, services("web"), 10)
    ledger, stopped = assign(ledger, stopped, {}, 20)

    ledger, stopped = assign(ledger, stopped, {}, 19 + OVERLAY_QUARANTINE_S)
    assert ledger.positions == {"web": 0}
    ledger, stopped = assign(ledger, stopped, {}, 20 + OVERLAY_QUARANTINE_S)
    assert ledger.positions == {}


def test_free_address_is_reused_only_after_all_others():
    cursor = 0
    positions = []
    for _ in range(SIZE + 1):
        ledger, _ = assign(Ledger({}, cursor), {}, services("web"), 0)
        cursor = ledger.cursor
        positions.append(ledger.positions["web"])
    assert positions == [*range(SIZE), 0]


def test_ledger_without_replicas_learns_them_from_the_running_containers():
    saved = msgspec.json.decode(b'{"slots": {"old": 0, "gone": 1}, "cursor": 2, "portless": ["gone"]}', type=Ledger)
    learned, stopped = assign(saved, {}, {"old": "web"}, 0)
    deployed, _ = assign(learned, stopped, {"new": "web", "other": "db"}, 1)

    assert deployed.positions == {"new": 0, "gone": 1, "other": 2}
