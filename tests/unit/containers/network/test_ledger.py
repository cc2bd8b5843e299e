"""The assignment of a block's addresses to containers."""

import random

import msgspec
import pytest

from discovery.base.limits import OVERLAY_QUARANTINE_S
from discovery.containers.network.model.ledger import SILENT_SPARED, SIZE, Ledger, assign, still_silent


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


class Host:
    """A block whose containers are named ``PROJECT/SERVICE``. A suffix ``#N`` makes a successor."""

    def __init__(self):
        self.ledger, self.stopped, self.silent = Ledger(), {}, {}

    def run(self, *ids, now_s=0, may_grow=True):
        projects = {id: id.partition("/")[0] for id in ids if "/" in id}
        running = {id: id.partition("#")[0] for id in ids}
        before = self.ledger
        self.ledger, self.stopped = assign(
            before, self.stopped, running, now_s, may_grow, projects=projects, silent=self.silent
        )
        self.silent = still_silent(self.silent, before, self.ledger, projects)
        return self.ledger.positions

    def listen(self, id):
        self.silent.pop(self.ledger.positions[id], None)


def test_jobs_of_a_project_take_few_addresses():
    host = Host()
    for number in range(300):
        host.run(f"batch/job{number}")

    assert len(host.ledger.positions) == SILENT_SPARED


def test_jobs_of_many_projects_leave_room_for_a_service():
    host = Host()
    for number in range(320):
        host.run(f"batch{number // SILENT_SPARED}/job{number}")

    assert "shop/web" in host.run("shop/web")


def test_server_that_has_failed_to_start_keeps_its_address_while_there_is_room():
    host = Host()
    host.run("shop/db")

    assert host.run("shop/web") == {"shop/db": 0, "shop/web": 1}


def test_silent_address_is_not_reused_unless_that_can_be_saved():
    host = Host()
    host.run(*(f"batch/job{number}" for number in range(SIZE)))

    assert "batch/web" not in host.run("batch/web", may_grow=False)


@pytest.mark.parametrize("seed", range(3))
def test_quarantine_is_skipped_only_within_a_project_and_where_nothing_has_listened(seed):
    rng = random.Random(seed)
    host, running = Host(), []
    now_s = reuses = 0
    last_use, listened = {}, set()
    for _ in range(60):
        now_s += rng.randrange(60)
        running = [id for id in running if rng.random() < 0.5]
        running += [f"{rng.choice(['a/', 'b/', ''])}s{rng.randrange(200)}#{rng.randrange(2)}" for _ in range(20)]

        positions = host.run(*running, now_s=now_s)

        assert len(set(positions.values())) == len(positions)
        for id in sorted(positions.keys() & running):
            position, replica = positions[id], id.partition("#")[0]
            last_replica, used_s = last_use.get(position, (replica, now_s))
            if now_s - used_s >= OVERLAY_QUARANTINE_S:
                listened.discard(position)
            elif last_replica != replica:
                reuses += 1
                assert position not in listened
                assert last_replica.partition("/")[0] == replica.partition("/")[0]
            last_use[position] = replica, now_s
            if rng.random() < 0.2:
                host.listen(id)
                listened.add(position)
    assert reuses
