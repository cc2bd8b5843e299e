"""The fleet test's plans are reproducible, and its checks notice what they must."""

import threading

import pytest

from harness.fleet.freshness import GRACE_S, Ledger, Revocation
from harness.fleet.model import Action, Entry, Kind, Model
from harness.fleet.plan import (
    NAMES,
    NODES,
    Fault,
    FaultKind,
    Interruption,
    generate,
    generate_for_simulator,
    healthy_nodes,
)
from harness.fleet.rollout_plan import ONE_PER_API, Change, generate_rollouts
from harness.fleet.symptoms import is_reported
from harness.fleet.views import View, Watcher, differences

ADDRESS = "10.9.0.1"


def registered(kind):
    entry = Entry("a", kind, "n4", "web", ADDRESS, 7001)
    model = Model({"a": entry})
    act(entry, Action.REGISTER)
    model.settle(0)
    return model, entry


def act(entry, action, now=0):
    entry.begin(action)
    entry.complete(action, now)


def violations(model, host, answers, start=100, copied=()):
    """Show a watcher one answer a second: ``+`` with the entry, ``-`` without it, ``s`` if a mark hides it."""
    found = []
    watcher = Watcher(model, threading.RLock(), found.append)
    watcher.copied = copied
    for second, answer in enumerate(answers, start):
        watcher.observe(host, "web", [ADDRESS] * (answer == "+"), second, {"a"}, ["a"] * (answer == "s"))
    return found


def test_seed_determines_the_plan():
    assert generate(7, 3) == generate(7, 3) != generate(8, 3)
    assert generate(7, 2).rounds == generate(7, 3).rounds[:2]


def test_default_seeds_cover_every_fault_and_action():
    rounds = [step for seed in range(1, 31) for step in generate(seed, 3).rounds]
    assert {fault.kind for step in rounds for fault in step.faults} == set(FaultKind)
    actions = {operation.action for step in rounds for operation in [*step.early, *step.late]}
    assert actions == set(Action) - {Action.REVOKE}
    assert {(step.restore, bool(step.brief_s)) for step in rounds} == {(a, b) for a in (0, 1) for b in (0, 1)}


def test_simulator_seeds_cover_revocations_interruptions_remote_clients_and_open_clusters():
    plans = [generate_for_simulator(seed, 3, set(FaultKind)) for seed in range(1, 31)]
    rounds = [step for plan in plans for step in plan.rounds]
    assert {plan.secured for plan in plans} == {False, True}
    assert {operation.action for step in rounds for operation in [*step.early, *step.late]} == set(Action)
    assert {interruption for step in rounds if step.restore for _, interruption in step.interrupted} == set(
        Interruption
    )
    assert {entry.host for plan in plans for entry in plan.entries if entry.remote} == set(NAMES)


def test_seed_determines_the_rollouts():
    assert generate_rollouts(7) == generate_rollouts(7) != generate_rollouts(8)


@pytest.mark.parametrize("kind", ONE_PER_API)
def test_every_seed_starts_replaces_and_stops_services_in_a_cut_and_without_a_quorum(kind):
    for seed in range(30):
        rollouts = generate_rollouts(seed)
        assert {rollout.has_quorum for rollout in rollouts} == {False, True}
        for rollout in rollouts:
            for host in rollout.hosts:
                changes = {each.changes[1] for each in rollout.providers if each.kind == kind and each.host == host}
                assert changes == {Change.START, Change.REPLACE, Change.STOP}


def test_plan_has_only_the_chosen_faults():
    rounds = [step for seed in range(10) for step in generate(seed, 3, [FaultKind.CLOCK]).rounds]
    assert {fault.kind for step in rounds for fault in step.faults} == {FaultKind.CLOCK}


def test_node_with_a_reverted_disk_is_the_only_faulty_node():
    for step in (step for seed in range(100) for step in generate(seed, 3).rounds):
        kinds = [fault.kind for fault in step.faults if fault.host in NODES]
        assert FaultKind.REVERT not in kinds or len(kinds) == 1


@pytest.mark.parametrize(("answers", "count"), [("++--", 0), ("+-+-", 1), ("+s+-", 0), ("+s-+", 1), ("-s+", 1)])
def test_dead_entry_may_linger_but_not_reappear(answers, count):
    model, entry = registered(Kind.TCP)
    act(entry, Action.STOP)
    assert len(violations(model, "n1", answers)) == count


def test_silent_instance_may_return_within_its_ttl():
    model, entry = registered(Kind.HEARTBEAT)
    act(entry, Action.STOP)
    assert not violations(model, "n1", "-+", start=1)
    assert violations(model, "n1", "-+", start=20)


def test_passing_check_does_not_excuse_a_drained_entry():
    model, entry = registered(Kind.TCP)
    act(entry, Action.STOP)
    act(entry, Action.DRAIN)
    model.settle(0)
    act(entry, Action.START)
    assert violations(model, "n1", "-+")


def test_only_the_cut_host_must_keep_resolving_its_entry():
    model, _ = registered(Kind.TTL)
    model.pin("n4")
    assert not violations(model, "n1", "+-+")
    assert violations(model, "n4", "+-+")


def test_every_host_must_keep_resolving_the_entry_of_a_host_with_a_clone():
    model, _ = registered(Kind.TCP)
    model.pin("n4")
    assert violations(model, "n1", "+-+", copied=["n4"])


@pytest.mark.parametrize(("kind", "alive"), [(Kind.PLAIN, False), (Kind.PERMANENT, True)])
def test_restore_rolls_back_only_what_no_agent_records(kind, alive):
    model, entry = registered(kind)
    model.back_up()
    act(entry, Action.DEREGISTER)
    model.restore()
    assert entry.alive is alive


@pytest.mark.parametrize("is_in_backup", [False, True])
def test_restore_undoes_an_operators_removal_only_if_the_backup_has_the_entry(is_in_backup):
    model, entry = registered(Kind.PLAIN)
    model.back_up()
    act(entry, Action.REMOVE)
    if not is_in_backup:
        model.back_up()
    model.restore()
    assert entry.alive is is_in_backup


@pytest.mark.parametrize("unknown", [False, True])
def test_interface_that_disagrees_is_named_even_if_both_outcomes_are_allowed(unknown):
    model, entry = registered(Kind.HEARTBEAT)
    entry.unknown = unknown
    view = View(("history", 1), {"DNS": set(), "API": {ADDRESS}}, {"list": {ADDRESS}}, leases={ADDRESS: "L"})
    (line,) = differences(model, {"n1": view}, {"a": "L"}, expired=False)
    assert line.endswith("in n1 DNS")


def test_another_lease_is_a_difference():
    model, _ = registered(Kind.HEARTBEAT)
    view = View(("history", 1), {"DNS": {ADDRESS}}, {"list": {ADDRESS}}, leases={ADDRESS: "new"})
    assert differences(model, {"n1": view}, {"a": "old"}, expired=False) == [
        "a must have the lease 'old', but has ['new']"
    ]


def ledger_with_two_writes(found):
    ledger = Ledger(found.append)
    ledger.acknowledged("10.8.0.1", revision=5, now=10)
    ledger.acknowledged("10.8.0.2", revision=9, now=20)
    return ledger


@pytest.mark.parametrize(("revision", "as_of", "count"), [(9, 100, 0), (8, 20 + GRACE_S, 0), (8, 21 + GRACE_S, 1)])
def test_current_copy_may_lack_only_recent_writes(revision, as_of, count):
    ledger_with_two_writes(found := []).check_revision("n1 passed /readyz", revision, as_of)
    assert len(found) == count


def test_old_beacon_is_a_violation_unless_a_restore_brought_it_back():
    ledger = ledger_with_two_writes(found := [])
    ledger.check_beacon("n1 answered DNS", "10.8.0.1", as_of=100)
    assert len(found) == 1
    ledger.restoring()
    ledger.check_beacon("n1 answered DNS", "10.8.0.1", as_of=100)
    assert len(found) == 1


@pytest.mark.parametrize(("as_of", "count"), [(10 + GRACE_S, 0), (11 + GRACE_S, 1)])
def test_revoked_token_may_work_only_in_a_copy_from_about_its_revocation(as_of, count):
    found = []
    Ledger(found.append).check_acceptance("n1 answered a read", Revocation("leaked", "secret", at=10), as_of)
    assert len(found) == count


@pytest.mark.parametrize(
    ("kind", "node", "condition", "expected"),
    [
        ("problem", "n4", "lag", True),
        ("advice", "n4", "lag", False),
        ("problem", "n5", "lag", False),
        ("problem", "n4", "disk", False),
    ],
)
def test_status_must_report_the_condition_as_a_problem_of_its_host(kind, node, condition, expected):
    status = {
        "healthy": False,
        "findings": [{"kind": kind, "node": node, "what": "is 9 s behind"}],
        "agents": [{"name": "n4", "conditions": [{"name": condition, "what": "is 12 s behind"}]}],
    }
    assert is_reported(status, Fault(FaultKind.SLOW, "n4")) is expected


def test_first_healthy_node_has_its_links_to_the_other_nodes():
    faults = [Fault(FaultKind.LINK, "n1", "n2"), Fault(FaultKind.LINK, "n5", "n3")]
    assert healthy_nodes(faults) == ["n3", "n2"]
