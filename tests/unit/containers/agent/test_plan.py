"""What has to be done for an id: claims of the living against what is held; whatever the order, it ends right."""

from __future__ import annotations

from typing import Any

import msgspec
from hypothesis import settings
from hypothesis import strategies as st
from hypothesis.stateful import RuleBasedStateMachine, invariant, rule

from discovery.containers.agent.plan import DIED, Cause, Planner, Register, Registered, Remove, SetStatus, Update
from discovery.containers.model.desired import Claim, Key

WEB: Key = ("default", "web", "web-0")


def claim(container: str = "c1", key: Key = WEB, started_at: str = "1", status: Any = "ready", **body: object) -> Claim:
    return Claim(key, container, container, started_at, body, status)


def held(of: Claim, lease: str = "L") -> Registered:
    return Registered(of.container, lease, 15.0, 1, of.body, of.status)


def test_what_is_claimed_and_not_held_is_registered() -> None:
    book = Planner()
    assert book.set_claims("c1", [claim()]) == {WEB}
    assert book.next_action(WEB) == Register(claim())


def test_nothing_is_to_be_done_for_what_is_held_as_claimed() -> None:
    book = Planner()
    book.set_claims("c1", [claim()])
    book.mark_registered(WEB, held(claim()))
    assert book.next_action(WEB) is None
    assert book.set_claims("c1", [claim()]) == set()


def test_a_change_of_the_status_alone_is_no_new_registration() -> None:
    book = Planner()
    book.mark_registered(WEB, held(claim()))
    book.set_claims("c1", [claim(status="draining")])
    assert book.next_action(WEB) == SetStatus(claim(status="draining"), held(claim()))
    book.set_claims("c1", [claim(address="new", status="draining")])
    assert isinstance(book.next_action(WEB), Update)


def test_who_died_is_removed_with_the_cause() -> None:
    book = Planner()
    book.set_claims("c1", [claim()])
    book.mark_registered(WEB, held(claim()))
    assert book.set_claims("c1", [], Cause(DIED, "exit 1")) == {WEB}
    assert book.next_action(WEB) == Remove(held(claim()), Cause(DIED, "exit 1"))
    assert book.mark_lost(WEB, "L")
    assert book.next_action(WEB) is None


def test_who_dies_while_being_registered_is_removed_with_the_cause() -> None:
    book = Planner()
    book.set_claims("c1", [claim()])
    assert book.next_action(WEB) == Register(claim())
    book.set_claims("c1", [], Cause(DIED, "exit 1"))
    book.mark_registered(WEB, held(claim()))  # the answer comes after the death
    assert book.next_action(WEB) == Remove(held(claim()), Cause(DIED, "exit 1"))
    book.mark_lost(WEB, "L")
    book.set_claims("c1", [claim()])
    book.mark_registered(WEB, held(claim()))
    book.set_claims("c1", [])
    assert book.next_action(WEB) == Remove(held(claim()), Cause()), "of its earlier life nothing is remembered"


def test_of_who_dies_before_a_registration_that_fails_nothing_is_remembered() -> None:
    book = Planner()
    book.set_claims("c1", [claim()])
    assert book.next_action(WEB) == Register(claim())
    book.set_claims("c1", [], Cause(DIED, "exit 1"))
    assert book.next_action(WEB) is None
    book.mark_registered(WEB, held(claim()))
    assert book.next_action(WEB) == Remove(held(claim()), Cause())


def test_of_two_that_claim_an_id_the_holder_keeps_it_and_the_other_gets_it_after_him() -> None:
    book = Planner()
    book.set_claims("c2", [claim("c2", started_at="2")])
    book.mark_registered(WEB, held(claim("c2")))
    book.set_claims("c1", [claim("c1", started_at="1")])
    assert book.next_action(WEB) is None
    assert [loser.container for loser in book.rejected_claims(WEB)] == ["c1"]
    book.set_claims("c2", [], Cause(DIED, "x"))
    assert isinstance(book.next_action(WEB), Remove)
    book.mark_lost(WEB, "L")
    assert book.next_action(WEB) == Register(claim("c1"))


def test_of_two_that_hold_nothing_who_was_started_first_gets_it() -> None:
    book = Planner()
    book.set_claims("c2", [claim("c2", started_at="2")])
    book.set_claims("c1", [claim("c1", started_at="1")])
    assert book.next_action(WEB) == Register(claim("c1", started_at="1"))


def test_word_of_an_older_lease_takes_nothing_away() -> None:
    book = Planner()
    book.mark_registered(WEB, held(claim(), "new"))
    assert not book.mark_lost(WEB, "old")
    assert book.registered[WEB].lease == "new"


class Registry(RuleBasedStateMachine):
    """Containers come, change and go; the registry loses things; at the end of each turn all is carried out."""

    def __init__(self) -> None:
        super().__init__()
        self.book = Planner()
        self.claims: dict[str, list[Claim]] = {}
        self.registered: dict[Key, Registered] = {}
        self.open: set[Key] = set()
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
        self.open |= self.book.set_claims(container, self.claims[container], Cause(DIED, container))

    @rule(id=st.sampled_from(["a", "b", "c"]))
    def lose(self, id: str) -> None:
        key = ("d", "s", id)
        gone = self.registered.pop(key, None)
        if gone is not None and self.book.mark_lost(key, gone.lease):
            self.open.add(key)

    @rule(steps=st.integers(0, 4))
    def work(self, steps: int) -> None:
        for _ in range(steps):
            for key in sorted(self.open):
                self.step(key)

    def step(self, key: Key) -> None:
        action = self.book.next_action(key)
        if action is None:
            self.open.discard(key)
        elif isinstance(action, Remove):
            assert self.registered.pop(key) == action.current
            self.book.mark_lost(key, action.current.lease)
        else:
            assert isinstance(action, Register) == (key not in self.registered)
            self.leases += isinstance(action, Register)
            lease = f"L{self.leases}" if isinstance(action, Register) else action.current.lease
            self.registered[key] = msgspec.structs.replace(held(action.claim), lease=lease)
            self.book.mark_registered(key, self.registered[key])

    @invariant()
    def the_book_knows_what_is_registered(self) -> None:
        assert self.book.registered == self.registered

    @invariant()
    def all_is_right_once_nothing_is_to_be_done(self) -> None:
        if any(self.book.next_action(key) is not None for key in self.open):
            return
        wanted = {one.key for claims in self.claims.values() for one in claims}
        assert set(self.registered) == wanted
        for key, found in self.registered.items():
            owner = next(one for one in self.claims[found.container] if one.key == key)
            assert (owner.body, owner.status) == (found.body, found.status)


Registry.TestCase.settings = settings(max_examples=60, stateful_step_count=30, deadline=None)
TestRegistry = Registry.TestCase
