"""The brake delays mass expiry, visibly and for a bounded time (docs/guarantees.md, guarantee 9).

The first tests run the real registry in virtual time. The last ones use a real Raft member.
"""

import asyncio
import math
import time

import pytest
from hypothesis import HealthCheck, example, given, settings
from hypothesis import strategies as st

from discovery.base.command import (
    Deregister,
    Evict,
    Register,
    SetService,
    SetStatus,
    decode,
)
from discovery.base.errors import NotApplied
from discovery.base.model import Instance, Service
from discovery.cluster.lease.evictions import WAIT_S_MAX
from discovery.cluster.lease.leadership import TICK_S
from discovery.cluster.store import Store
from harness.commands import leased
from harness.sim.scripted import ScriptedNode
from harness.waiting import until

TTL_S = 2.0
BRAKE_S = 10.0
STEP_S = 0.05
LATE_S = 0.25
STEPS_PER_HEARTBEAT = 10
LEADERS: list[Leader] = []


@pytest.fixture(autouse=True, scope="module")
def _stop_leaders():
    yield
    while LEADERS:
        LEADERS.pop().loop.unwind()


class Leader(ScriptedNode):
    """A leader whose service ``web`` has a brake. Instance ``iN`` has lease ``N``."""

    def __init__(self, fraction: float | None) -> None:
        super().__init__()
        self.lessor = self.registry.lead.lessor
        self.expiries: list[tuple[set[str], set[str]]] = []  # by entry: the ready instances, and those that it removed
        LEADERS.append(self)
        self.configure(fraction)

    @property
    def now(self) -> float:
        return self.world.now

    @property
    def proposed(self) -> list[Evict]:
        return [command for command in self.proposals if isinstance(command, Evict)]

    def apply(self, command):
        if not isinstance(command, Evict):
            return super().apply(command)
        before = self.ready()
        result = super().apply(command)
        self.expiries.append((before, before - self.ready()))
        return result

    def ready(self) -> set[str]:
        instances = self.store.instances("default", "web")
        return {name for name, record in instances.items() if record.spec.status == "ready"}

    def configure(self, fraction: float | None) -> None:
        ppm = None if fraction is None else round(fraction * 1_000_000)
        spec = Service("default", "web", min_healthy_ppm=ppm, brake_timeout_ms=round(BRAKE_S * 1000))
        self.apply(SetService(spec))

    def register(self, number: int, service: str = "web", status: str = "ready") -> None:
        id = f"i{number}"
        holder = number if self.store.instance("default", service, id) else 0
        self.apply(leased(id, round(TTL_S * 1000), service=service, status=status, holder=holder, new_lease=number))

    def ids(self, service: str = "web") -> set[int]:
        return {int(name[1:]) for name in self.store.instance_ids("default", service)}

    def run(self, seconds: float, alive=(), after_step=lambda: None) -> None:
        """Let time pass while the instances in ``alive`` send heartbeats."""
        for step in range(round(seconds / STEP_S)):
            if step % STEPS_PER_HEARTBEAT == 0:
                request = self.beat(*(f"i{number}" for number in alive))
                assert self.finish(request, STEP_S).missing == [], "evicted despite heartbeats"
            else:
                self.wait(STEP_S)
            after_step()


def kinds(store: Store) -> list[str]:
    return [event.kind for event in store.events() if event.kind in ("expired", "braked")]


def test_brake_is_off_by_default() -> None:
    leader = Leader(None)
    for number in range(1, 11):
        leader.register(number)
    leader.run(TTL_S + LATE_S)
    assert leader.ids() == set()
    assert kinds(leader.store) == ["expired"] * 10


def test_mass_expiry_is_braked_and_released_in_one_entry_each() -> None:
    leader = Leader(0.5)
    for number in range(1, 2_001):
        leader.register(number)
    revision = leader.store.revision
    leader.run(TTL_S + LATE_S)
    assert len(leader.ids()) == leader.store.braked("default", "web") == 1_000
    assert kinds(leader.store).count("braked") == kinds(leader.store).count("expired") == 1_000
    assert (leader.store.revision, len(leader.proposed)) == (revision + 1, 1)
    leader.run(BRAKE_S - TTL_S)
    assert len(leader.ids()) == 1_000
    leader.run(TTL_S)
    assert leader.ids() == set()
    assert (leader.store.revision, len(leader.proposed)) == (revision + 2, 2)
    assert leader.store.braked_leases() == set()


def test_gradual_expiry_is_braked() -> None:
    leader = Leader(0.5)
    for number in range(1, 11):
        leader.register(number)
        leader.run(0.15)
    leader.run(TTL_S + LATE_S)
    assert len(leader.ids()) == 5


def test_small_loss_is_not_braked() -> None:
    leader = Leader(0.5)
    for number in range(1, 11):
        leader.register(number)
    leader.run(TTL_S + LATE_S, alive=range(5, 11))
    assert leader.ids() == set(range(5, 11))
    assert "braked" not in kinds(leader.store)


def test_heartbeat_releases_braked_instance() -> None:
    leader = Leader(0.5)
    for number in range(1, 11):
        leader.register(number)
    leader.run(TTL_S + LATE_S)
    survivors = leader.ids()
    assert leader.store.braked("default", "web") == 5
    leader.run(BRAKE_S + 2 * TTL_S, alive=survivors)
    assert leader.ids() == survivors
    assert leader.store.braked("default", "web") == 0
    leader.run(TTL_S + LATE_S, alive=list(survivors)[:4])
    assert len(leader.ids()) == 4


def test_registration_releases_brake_and_advances_revision() -> None:
    leader = Leader(1.0)
    leader.register(1)
    leader.run(TTL_S + LATE_S)
    revision, index = leader.store.revision, leader.store.index_of_service("default", "web")
    assert (leader.store.braked("default", "web"), index) == (1, revision)
    spec = leader.store.instance("default", "web", "i1").spec
    leader.apply(Register(spec, True, round(TTL_S * 1000), True, 0, 1, 99))
    assert leader.store.braked("default", "web") == 0
    assert leader.store.index_of_service("default", "web") == revision + 1
    leader.run(TTL_S / 2)
    assert leader.ids() == {1}


def test_deregistration_bypasses_brake() -> None:
    leader = Leader(1.0)
    for number in range(1, 4):
        leader.register(number)
    leader.run(TTL_S + LATE_S)
    assert leader.ids() == {1, 2, 3}
    leader.apply(Deregister("default", "web", "i1"))
    leader.apply(Deregister("default", "web", "i2", reason="container_died"))
    assert leader.ids() == {3}
    assert leader.store.braked("default", "web") == 1


def test_brake_counts_only_ready_instances() -> None:
    leader = Leader(1.0)
    leader.register(1)
    leader.register(2, status="draining")
    leader.register(3, status="not_ready")
    leader.run(TTL_S + LATE_S, alive=[1])
    assert leader.ids() == {1}


def test_returning_instance_counts_once() -> None:
    """Three instances expire in turn and register again. When the fourth expires, three of four are enough."""
    leader = Leader(0.5)
    alive = set(range(1, 5))
    for number in alive:
        leader.register(number)
    for number in (1, 2, 3):
        leader.run(TTL_S + LATE_S, alive - {number})
        assert number not in leader.ids()
        leader.register(number)
    leader.run(TTL_S + LATE_S, {1, 2, 3})
    assert leader.ids() == {1, 2, 3}


def test_undrained_instance_does_not_cancel_a_loss() -> None:
    leader = Leader(0.5)
    alive = set(range(1, 7))
    for number in range(1, 9):
        leader.register(number)
    leader.run(TTL_S + LATE_S, alive)
    assert leader.ids() == alive
    for status in ("draining", "ready") * 3:
        leader.apply(SetStatus("default", "web", "i1", status))
    leader.run(TTL_S + LATE_S, {1, 2})
    assert (len(leader.ids()), leader.store.braked("default", "web")) == (4, 2), "half of eight, not of six"


def test_braked_lease_is_not_proposed_until_all_its_instances_may_expire() -> None:
    """Otherwise a shared lease would be proposed and braked again in every bucket, filling the log."""
    leader = Leader(0.6)
    for number in (1, 2, 3):
        leader.register(number)
    leader.apply(Register(Instance("default", "web", "i4", ("10.0.0.1",)), True, None, False, 1, 0, 4))
    leader.run(TTL_S + LATE_S, {2, 3})
    assert leader.store.braked("default", "web") == 1
    proposed = len(leader.proposed)
    leader.run(BRAKE_S / 2, {2, 3})
    assert len(leader.proposed) == proposed


def test_brake_does_not_affect_other_services() -> None:
    leader = Leader(1.0)
    for number in range(1, 11):
        leader.register(number, "other" if number % 2 else "web")
    leader.run(TTL_S + LATE_S)
    assert leader.ids("other") == set()
    assert len(leader.ids()) == 5


def test_new_instances_let_braked_ones_expire() -> None:
    leader = Leader(0.5)
    for number in range(1, 11):
        leader.register(number)
    leader.run(TTL_S + LATE_S)
    assert len(leader.ids()) == 5
    for number in range(11, 31):
        leader.register(number)
    leader.run(WAIT_S_MAX + LATE_S, alive=range(11, 31))
    assert leader.ids() == set(range(11, 31))


def test_braked_lease_stays_held_while_eviction_is_pending() -> None:
    """Otherwise a heartbeat could be acknowledged just before the instance is evicted."""
    leader = Leader(1.0)
    leader.register(1)
    leader.run(TTL_S + LATE_S)
    assert leader.lessor.braked == {1}
    leader.commit_s = 2 * BRAKE_S
    leader.configure(None)
    leader.run(WAIT_S_MAX + LATE_S)
    for _ in range(round(BRAKE_S / STEP_S)):  # first it is releasable, then its brake has also timed out
        assert leader.lessor.evicting == {1}
        leader.wait(STEP_S)
    assert len(leader.proposed) == 2
    leader.wait(BRAKE_S)
    assert leader.ids() == set()


@pytest.mark.parametrize("ending", ["revive", "register", "deregister", "replace", "timeout"])
def test_leader_is_idle_after_brake_has_ended(ending: str) -> None:
    leader = Leader(0.5)
    leader.register(1)
    leader.run(TTL_S + LATE_S)
    assert leader.store.braked_leases() == {1}
    alive: set[int] = set()
    if ending == "replace":
        perform(leader, alive, "register", 2)
    elif ending != "timeout":
        perform(leader, alive, ending, 1)
    leader.run(BRAKE_S + TTL_S, alive)
    assert leader.ids() == alive
    timers = leader.world.events
    leader.wait(1.0)
    assert leader.world.events - timers <= 1.0 / TICK_S + 5


@pytest.mark.parametrize("ending", ["revive", "register", "timeout"])
def test_second_brake_gets_the_full_timeout(ending: str) -> None:
    leader = Leader(1.0)
    leader.register(1)
    leader.run(TTL_S + LATE_S)
    alive: set[int] = set()
    perform(leader, alive, ending, 1)
    leader.run(BRAKE_S + TTL_S, alive)
    leader.register(1)
    leader.run(TTL_S + BRAKE_S - LATE_S)
    assert leader.ids() == {1}


def test_heartbeat_ends_a_brake_from_an_earlier_term() -> None:
    leader = Leader(1.0)
    leader.register(1)
    leader.run(TTL_S + LATE_S)
    leader.elect()
    assert leader.store.braked_leases() == {1}
    leader.run(LATE_S, alive=[1])
    assert leader.store.braked_leases() == set()


@pytest.mark.parametrize("fraction", [None, 0.0])
def test_disabling_brake_releases_braked_leases(fraction: float | None) -> None:
    leader = Leader(1.0)
    leader.register(1)
    leader.run(TTL_S + LATE_S)
    assert leader.ids() == {1}
    leader.configure(fraction)
    leader.run(WAIT_S_MAX + LATE_S)
    assert leader.ids() == set()


def test_election_extends_brake_by_at_most_one_ttl() -> None:
    leader = Leader(1.0)
    leader.register(1)
    leader.run(TTL_S + LATE_S)
    leader.elect()
    leader.run(BRAKE_S - TTL_S)
    assert leader.ids() == {1}
    leader.run(TTL_S + LATE_S)
    assert leader.ids() == set()
    assert kinds(leader.store) == ["braked", "expired"]


def test_renewal_restarts_brake_timeout() -> None:
    leader = Leader(1.0)
    leader.register(1)
    leader.run(TTL_S + LATE_S)
    leader.run(TTL_S, alive=[1])
    leader.run(BRAKE_S)
    assert leader.ids() == {1}
    leader.run(TTL_S + LATE_S)
    assert leader.ids() == set()


def test_min_healthy_fraction_is_exact() -> None:
    leader = Leader(0.7)
    for number in range(1, 11):
        leader.register(number)
    leader.run(TTL_S + LATE_S)
    assert len(leader.ids()) == 7


def test_brake_survives_snapshot() -> None:
    leader = Leader(0.5)
    for number in range(1, 11):
        leader.register(number)
    leader.run(TTL_S + LATE_S)
    loaded = Store.load(leader.store.snapshot().chunks())
    assert loaded.digest() == leader.store.digest()
    assert loaded.braked("default", "web") == 5
    leader.registry.store = loaded
    leader.run(BRAKE_S)
    assert leader.ids() == set()


STEPS = st.lists(
    st.tuples(
        st.sampled_from(["die", "die", "storm", "register", "revive", "deregister", "drain", "elect"]),
        st.integers(1, 12),
        st.sampled_from([0.0, 0.3, 2.5, BRAKE_S / 2]),
    ),
    min_size=4,
    max_size=12,
)


@settings(max_examples=60, suppress_health_check=[HealthCheck.too_slow])
@given(st.sampled_from([0.1, 0.5, 0.7, 1.0]), STEPS)
@example(0.5, [("die", 1, 0.3), ("storm", 5, 2.5), ("die", 1, 5.0), ("die", 2, 5.0)])
def test_brake_keeps_minimum_and_live_instances_and_always_ends(fraction, steps) -> None:
    leader, alive = Leader(fraction), set(range(1, 9))
    checker = BrakeChecker(leader, fraction)
    for number in alive:
        leader.register(number)
    for action, number, seconds in steps:
        before = leader.ids()
        perform(leader, alive, action, number)
        checker.add(len(leader.ids() - before))
        leader.run(seconds, alive, checker.check_new_entries)
    leader.run(BRAKE_S + TTL_S + 2 * LATE_S, alive)
    assert leader.ids() == alive, "exactly the renewed instances must remain"
    assert leader.store.braked("default", "web") == 0


def perform(leader: Leader, alive: set[int], action: str, number: int) -> None:
    """Perform one step of a scenario."""
    if action == "elect":
        leader.elect()
    elif action == "storm":
        alive.intersection_update(range(number))
    elif action == "register":
        leader.register(number)
        alive.add(number)
    elif number in leader.ids():
        if action == "revive":
            alive.add(number)
        elif action == "drain":
            leader.apply(SetStatus("default", "web", f"i{number}", "draining"))
        elif action in ("die", "deregister"):
            alive.discard(number)
            if action == "deregister":
                leader.apply(Deregister("default", "web", f"i{number}"))


class BrakeChecker:
    """An independent check: an expiry must leave enough of the base, unless its brake has timed out."""

    def __init__(self, leader: Leader, fraction: float) -> None:
        self.leader, self.fraction = leader, fraction
        self.lost: list[tuple[float, int]] = []

    def add(self, count: int) -> None:
        """Cancel one loss for each of ``count`` new instances."""
        while count and self.lost:
            when, losses = self.lost.pop()
            if losses > count:
                self.lost.append((when, losses - count))
            count -= min(losses, count)

    def check_new_entries(self) -> None:
        """Check each entry by itself, because two deadlines can fall into one step."""
        while self.leader.expiries:
            self.check(*self.leader.expiries.pop(0))

    def check(self, before: set[str], expired: set[str]) -> None:
        if not expired:
            return
        if any(self.timed_out(name) for name in expired):
            self.lost.clear()
            return
        recent = sum(count for when, count in self.lost if when > self.leader.now - BRAKE_S * 15 / 16)
        minimum = math.ceil(round(self.fraction * (len(before) + recent), 6))
        assert len(before) - len(expired) >= minimum, f"{expired} of {before} expired after {recent} earlier losses"
        self.lost.append((self.leader.now, len(expired)))

    def timed_out(self, name: str) -> bool:
        """Return whether the instance was braked for the full brake timeout."""
        times = [event.time_ms for event in self.leader.store.events() if (event.kind, event.id) == ("braked", name)]
        return bool(times) and self.leader.now * 1000 - times[-1] >= BRAKE_S * 1000 - 1


# On a real Raft member


def web(node) -> list[str]:
    return list(node.registry.store.instance_ids("default", "web"))


async def brake(node, fraction: float, seconds: float) -> None:
    spec = Service(
        "default", "web", min_healthy_ppm=round(fraction * 1_000_000), brake_timeout_ms=round(seconds * 1000)
    )
    await node.registry.write(SetService(spec))


async def test_leader_brakes_and_evicts_after_brake_timeout(member) -> None:
    await brake(member, 1.0, 1.0)
    begin = time.monotonic()
    await member.registry.write(leased("a", 1_000, new_lease=7))
    await until(lambda: member.registry.store.braked("default", "web") == 1)
    assert web(member) == ["a"]
    await until(lambda: not web(member))
    assert 2.0 <= time.monotonic() - begin <= 2.0 + 10 * 0.25
    assert [event.kind for event in member.registry.store.events()] == ["registered", "braked", "expired"]


async def test_heartbeat_releases_brake_in_log(member) -> None:
    await brake(member, 1.0, 60.0)
    await member.registry.write(leased("a", 1_000, new_lease=7))
    await until(lambda: member.registry.store.braked("default", "web") == 1)
    assert (await member.registry.heartbeat([("default", "web", "a", 7)])).renewed == 1
    await until(lambda: member.registry.store.braked("default", "web") == 0)
    assert 800 < (await member.registry.remaining([7]))[7] <= 1_000
    assert web(member) == ["a"]


async def test_braked_lease_is_evicted_after_rejected_proposal(member, monkeypatch) -> None:
    """The lease must go back on the wheel, or the dead instance would stay forever."""
    await brake(member, 1.0, 1.0)
    await member.registry.write(leased("a", 1_000, new_lease=7))
    await until(lambda: member.registry.store.braked("default", "web") == 1)
    propose, refused = member.raft.propose, []

    async def refuse_once(command, timeout_s, term=None):
        if isinstance(decode(command).command, Evict) and not refused:
            refused.append(command)
            raise NotApplied("too many commands wait")
        return await propose(command, timeout_s, term)

    monkeypatch.setattr(member.raft, "propose", refuse_once)
    await until(lambda: not web(member))
    assert refused


async def test_heartbeat_during_braked_eviction_is_acknowledged(member, monkeypatch) -> None:
    await brake(member, 1.0, 60.0)
    gate, propose, seen = asyncio.Event(), member.raft.propose, []

    async def held(command, timeout_s, term=None):
        if isinstance(decode(command).command, Evict):
            seen.append(command)
            await gate.wait()
        return await propose(command, timeout_s, term)

    monkeypatch.setattr(member.raft, "propose", held)
    await member.registry.write(leased("a", 1_000, new_lease=7))
    await until(lambda: seen)
    late = asyncio.ensure_future(member.registry.heartbeat([("default", "web", "a", 7)]))
    await asyncio.sleep(0.05)
    assert not late.done()
    gate.set()
    assert (await late).renewed == 1
    await until(lambda: member.registry.store.braked("default", "web") == 0)
    assert web(member) == ["a"]
