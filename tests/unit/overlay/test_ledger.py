"""The assignment of a block's addresses to containers."""

from __future__ import annotations

import random

import msgspec
import pytest

from discovery.limits import OVERLAY_QUARANTINE_S
from discovery.overlay.ledger import SIZE, Ledger, assign


def services(*ids):
    return dict.fromkeys(ids, True)


def new_container(rng):
    return f"{rng.choice(['service', 'job'])}{rng.randrange(1000)}"


@pytest.mark.parametrize("seed", range(5))
def test_address_gets_no_new_owner_within_the_quarantine_through_churn_and_reboots(seed):
    rng = random.Random(seed)
    ledger, stopped, running = Ledger(), {}, []
    now_s = booted_s = reuses = 0
    last_use = {}
    for _ in range(200):
        now_s += rng.randrange(120)
        if rng.random() < 0.05:
            stopped, booted_s = {}, now_s
        kept = [id for id in running if rng.random() < 0.7]
        running = {id: id.startswith("service") for id in [*kept, *(new_container(rng) for _ in range(25))]}
        before = ledger

        ledger, stopped = assign(ledger, stopped, running, now_s - booted_s)

        assert len(set(ledger.slots.values())) == len(ledger.slots)
        assert len(ledger.slots) == SIZE or ledger.slots.keys() >= set(running)
        for id in ledger.slots.keys() & running:
            slot = ledger.slots[id]
            assert before.slots.get(id, slot) == slot
            owner, used_s = last_use.get(slot, (id, 0))
            was_job_in_full_block = owner.startswith("job") and len(ledger.slots) == SIZE
            assert owner == id or now_s - used_s >= OVERLAY_QUARANTINE_S or was_job_in_full_block
            reuses += owner != id
            last_use[slot] = (id, now_s)
    assert reuses


def test_crash_loop_uses_one_address():
    ledger, stopped = Ledger(), {}
    for now_s in range(2000):
        ledger, stopped = assign(ledger, stopped, services("web") if now_s % 2 else {}, now_s)
    assert ledger.slots == {"web": 0}


def test_full_block_has_neither_the_address_of_the_host_nor_the_broadcast_address():
    ledger, _ = assign(Ledger(), {}, services(*map(str, range(300))), 0)
    assert {ledger.address("10.210.7.0/24", id) for id in ledger.slots} == {f"10.210.7.{n}" for n in range(2, 255)}


def test_quarantine_counts_from_the_latest_stop():
    ledger, stopped = assign(Ledger({"web": 0}), {}, {}, 0)
    ledger, stopped = assign(ledger, stopped, services("web"), 10)
    ledger, stopped = assign(ledger, stopped, {}, 20)

    ledger, stopped = assign(ledger, stopped, {}, 19 + OVERLAY_QUARANTINE_S)
    assert ledger.slots == {"web": 0}
    ledger, stopped = assign(ledger, stopped, {}, 20 + OVERLAY_QUARANTINE_S)
    assert ledger.slots == {}


def test_free_address_is_reused_only_after_all_others():
    cursor = 0
    slots = []
    for _ in range(SIZE + 1):
        ledger, _ = assign(Ledger({}, cursor), {}, services("web"), 0)
        cursor = ledger.cursor
        slots.append(ledger.slots["web"])
    assert slots == [*range(SIZE), 0]


def test_full_block_reuses_the_address_of_the_job_that_stopped_first():
    others = services(*map(str, range(SIZE - 3)))
    running = {"database": True, "late-job": False, "early-job": False} | others
    full, stopped = assign(Ledger(), {}, running, 0)
    for now_s, id in enumerate(["database", "early-job", "late-job"], 1):
        del running[id]
        full, stopped = assign(full, stopped, running, now_s)

    ledger, stopped = assign(full, stopped, running | services("web"), 4)
    assert ledger.slots["web"] == full.slots["early-job"]
    assert "late-job" in ledger.slots

    ledger, stopped = assign(ledger, stopped, running | {"new-job": False} | services("web", "api"), 5)
    assert ledger.slots["api"] == full.slots["late-job"]
    assert ledger.slots["database"] == full.slots["database"]
    assert "new-job" not in ledger.slots


def test_running_job_keeps_its_address_in_a_full_block():
    jobs = dict.fromkeys(map(str, range(SIZE)), False)
    full, stopped = assign(Ledger(), {}, jobs, 0)

    ledger, _ = assign(full, stopped, jobs | services("web"), 1)

    assert ledger == full


def test_saved_ledger_knows_the_jobs_and_one_without_that_field_has_none():
    ledger, _ = assign(Ledger(), {}, {"job": False, "web": True}, 0)
    assert msgspec.json.decode(msgspec.json.encode(ledger), type=Ledger).portless == {"job"}
    assert msgspec.json.decode(b'{"slots": {"job": 0}, "cursor": 1}', type=Ledger) == Ledger({"job": 0}, 1)
