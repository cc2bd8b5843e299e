"""The planner: the next action for each instance, and convergence for any order of events."""

from typing import Any

import msgspec
import pytest
from hypothesis import settings
from hypothesis import strategies as st
from hypothesis.stateful import RuleBasedStateMachine, invariant, rule

from discovery.containers.model.desired import Claim, Key
from discovery.containers.tracker.plan import DIED, Cause, Planner, Put, Registered, Remove, SetStatus

WEB: Key = ("default", "web", "web-0")


def claim(container: str = "c1", key: Key = WEB, started_at: str = "1", status: Any = "ready", **body: object) -> Claim:
    return Claim(key, container, container, started_at, body, status)


def as_registered(source: Claim, lease: str = "L") -> Registered:
    return Registered(source.container, lease, 1, source.body, source.status)


def test_new_claim_is_registered() -> None:
    planner = Planner()
    assert planner.set_claims("c1", [claim()]) == {WEB}
    assert planner.next_action(WEB) == Put(claim())


def test_matching_registration_needs_no_action() -> None:
    planner = Planner()
    planner.set_claims("c1", [claim()])
    planner.mark_registered(WEB, as_registered(claim()))
    assert planner.next_action(WEB) is None
    assert planner.set_claims("c1", [claim()]) == set()


def test_status_change_alone_uses_set_status() -> None:
    planner = Planner()
    planner.mark_registered(WEB, as_registered(claim()))
    planner.set_claims("c1", [claim(status="draining")])
    assert planner.next_action(WEB) == SetStatus(claim(status="draining"), as_registered(claim()))
    planner.set_claims("c1", [claim(address="new", status="draining")])
    assert isinstance(planner.next_action(WEB), Put)


def test_exited_container_is_removed_with_cause() -> None:
    planner = Planner()
    planner.set_claims("c1", [claim()])
    planner.mark_registered(WEB, as_registered(claim()))
    assert planner.set_claims("c1", [], Cause(DIED, "exit 1")) == {WEB}
    assert planner.next_action(WEB) == Remove(as_registered(claim()), Cause(DIED, "exit 1"))
    assert planner.mark_lost(WEB, "L")
    assert planner.next_action(WEB) is None


def test_exit_during_registration_is_removed_with_cause() -> None:
    """A container can be resolvable, and be killed, before the response to its registration arrives."""
    planner = Planner()
    planner.set_claims("c1", [claim()])
    assert planner.next_action(WEB) == Put(claim())
    planner.set_claims("c1", [], Cause(DIED, "exit 1"))
    planner.mark_registered(WEB, as_registered(claim()))  # the response arrives after the exit
    assert planner.next_action(WEB) == Remove(as_registered(claim()), Cause(DIED, "exit 1"))
    planner.mark_lost(WEB, "L")
    planner.set_claims("c1", [claim()])
    planner.mark_registered(WEB, as_registered(claim()))
    planner.set_claims("c1", [])
    assert planner.next_action(WEB) == Remove(as_registered(claim()), Cause()), "the old cause must be forgotten"


def test_cause_is_forgotten_when_registration_fails() -> None:
    planner = Planner()
    planner.set_claims("c1", [claim()])
    assert planner.next_action(WEB) == Put(claim())
    planner.set_claims("c1", [], Cause(DIED, "exit 1"))
    assert planner.next_action(WEB) is None
    planner.mark_settled(WEB)
    planner.mark_registered(WEB, as_registered(claim()))
    assert planner.next_action(WEB) == Remove(as_registered(claim()), Cause())


def test_holder_keeps_contested_id_until_it_exits() -> None:
    planner = Planner()
    planner.set_claims("c2", [claim("c2", started_at="2")])
    planner.mark_registered(WEB, as_registered(claim("c2")))
    planner.set_claims("c1", [claim("c1", started_at="1")])
    assert planner.next_action(WEB) is None
    assert planner.owner(WEB).container == "c2"
    planner.set_claims("c2", [], Cause(DIED, "x"))
    assert isinstance(planner.next_action(WEB), Remove)
    planner.mark_lost(WEB, "L")
    assert planner.next_action(WEB) == Put(claim("c1"))


def test_oldest_container_wins_free_id() -> None:
    planner = Planner()
    planner.set_claims("c2", [claim("c2", started_at="2")])
    planner.set_claims("c1", [claim("c1", started_at="1")])
    assert planner.next_action(WEB) == Put(claim("c1", started_at="1"))


@pytest.mark.parametrize(
    ("change", "is_outdated"),
    [
        ({"addresses": ["10.0.0.8"]}, True),
        ({"ports": [{"port": 32769, "protocol": "tcp"}]}, True),
        ({"meta": {"container.cluster_address": "10.210.1.3"}}, True),
        ({"meta": {}}, True),
        ({"meta": {"container.cluster_address": "10.210.1.2", "container.published": "10.0.0.1"}}, False),
        ({"addresses": ["10.0.0.8", "10.0.0.7"]}, False),
        ({"hostname": "renamed"}, False),
    ],
)
def test_registration_is_outdated_only_if_its_container_lost_an_endpoint(change: Any, is_outdated: bool) -> None:
    body: Any = {
        "addresses": ["10.0.0.7"],
        "ports": [{"port": 32768, "protocol": "tcp"}],
        "meta": {"container.cluster_address": "10.210.1.2"},
    }
    planner = Planner()
    planner.mark_registered(WEB, as_registered(claim(**body)))

    planner.set_claims("c1", [claim(**body | change)])

    assert planner.may_renew(WEB) != is_outdated
    assert isinstance(planner.next_action(WEB), Put)
    planner.abandon(WEB)
    assert isinstance(planner.next_action(WEB), Remove if is_outdated else Put)


def test_loss_of_older_lease_is_ignored() -> None:
    planner = Planner()
    planner.mark_registered(WEB, as_registered(claim(), "new"))
    assert not planner.mark_lost(WEB, "old")
    assert planner.registered[WEB].lease == "new"


class Registry(RuleBasedStateMachine):
    """A model in which containers start, change and exit, and the registry loses instances."""

    def __init__(self) -> None:
        super().__init__()
        self.planner = Planner()
        self.claims: dict[str, list[Claim]] = {}
        self.registered: dict[Key, Registered] = {}
        self.pending: set[Key] = set()
        self.leases = 0

    @rule(
        container=st.sampled_from(["c1", "c2", "c3"]),
        ids=st.sets(st.sampled_from(["a", "b", "c"])),
        address=st.sampled_from(["x", "y"]),
        status=st.sampled_from(["ready", "draining", "not_ready"]),
        started=st.sampled_from(["1", "2"]),
    )
    def change(self, container: str, ids: set[str], address: str, status: Any, started: str) -> None:
        self.claims[container] = [
            claim(container, ("d", "s", id), started, status, address=address) for id in sorted(ids)
        ]
        self.pending |= self.planner.set_claims(container, self.claims[container], Cause(DIED, container))

    @rule(id=st.sampled_from(["a", "b", "c"]))
    def lose(self, id: str) -> None:
        key = ("d", "s", id)
        lost = self.registered.pop(key, None)
        if lost is not None and self.planner.mark_lost(key, lost.lease):
            self.pending.add(key)

    @rule(steps=st.integers(0, 4))
    def work(self, steps: int) -> None:
        for _ in range(steps):
            for key in sorted(self.pending):
                self.step(key)

    def step(self, key: Key) -> None:
        action = self.planner.next_action(key)
        if action is None:
            self.pending.discard(key)
        elif isinstance(action, Remove):
            assert self.registered.pop(key) == action.current
            self.planner.mark_lost(key, action.current.lease)
        else:
            assert action.current == self.registered.get(key)
            self.leases += action.current is None
            lease = f"L{self.leases}" if action.current is None else action.current.lease
            self.registered[key] = msgspec.structs.replace(as_registered(action.claim), lease=lease)
            self.planner.mark_registered(key, self.registered[key])

    @invariant()
    def planner_matches_registry(self) -> None:
        assert self.planner.registered == self.registered

    @invariant()
    def registry_matches_claims_when_idle(self) -> None:
        if any(self.planner.next_action(key) is not None for key in self.pending):
            return
        claimed = {item.key for claims in self.claims.values() for item in claims}
        assert set(self.registered) == claimed
        for key, registration in self.registered.items():
            owner = next(item for item in self.claims[registration.container] if item.key == key)
            assert (owner.body, owner.status) == (registration.body, registration.status)


Registry.TestCase.settings = settings(max_examples=60, stateful_step_count=30, deadline=None)
TestRegistry = Registry.TestCase
