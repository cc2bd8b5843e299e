"""Derive the operations and faults of a fleet test from a seed. No I/O."""

import enum
import random
from collections.abc import Collection, Sequence
from dataclasses import dataclass, field, replace
from typing import Final

from harness.fleet.model import (
    CONSUL,
    EXPIRING,
    LISTENING,
    OPERATOR,
    REPORTING,
    UNCHECKED,
    Action,
    Entry,
    Kind,
    Model,
)

NODES: Final = ("n1", "n2", "n3")
EDGES: Final = ("n4", "n5")
NAMES: Final = (*NODES, *EDGES)
SHARED_SERVICES: Final = ("web", "db", "mq")


class FaultKind(enum.StrEnum):
    """What happens to a host."""

    CUT = "cut"
    DEAF = "deaf"  # it sends and does not receive
    MUTE = "mute"  # it receives and does not send
    LINK = "link"  # it loses its link to one node
    FREEZE = "freeze"  # its agent stops, and its applications keep running
    KILL = "kill"  # the same
    RECREATE = "recreate"  # the agent is killed, and starts with an empty data directory
    REBOOT = "reboot"
    REPLACE = "replace"  # another host takes its name and address
    SLOW = "slow"  # its link carries less than the cluster writes
    FULL = "full"  # its disk is full
    FULL_OFFLINE = "full_offline"  # the same during a cut, at whose end the agent is killed
    CLOCK = "clock"  # its wall clock is wrong
    COPY = "copy"  # a second host starts from a copy of its directories
    REVERT = "revert"  # the agent is killed, and starts at once from an earlier copy of its data directory


ISOLATING: Final = frozenset({FaultKind.CUT, FaultKind.DEAF, FaultKind.MUTE})
POWER_OFF: Final = frozenset({FaultKind.REBOOT, FaultKind.REPLACE})
WIPING: Final = frozenset({FaultKind.RECREATE, FaultKind.REPLACE})
OFFLINE: Final = ISOLATING | {FaultKind.FULL_OFFLINE}
"""The agent runs, and reaches no node."""
RESTARTING: Final = POWER_OFF | WIPING | {FaultKind.KILL, FaultKind.FULL_OFFLINE, FaultKind.REVERT}
FAILING: Final = OFFLINE | POWER_OFF | WIPING | {FaultKind.FREEZE, FaultKind.KILL}
"""If one of these lasts, the lease of the agent expires. During any other fault, it may or may not."""
UNINTERRUPTED: Final = frozenset(FaultKind) - RESTARTING - {FaultKind.FREEZE}
"""The host's own DNS must keep resolving its live entries."""
CLOCK_OFFSETS_S: Final = (-1800, 7200, 30 * 86_400)
"""At each of these times, the certificates of a new cluster are valid."""
_ONLY_AT_EDGES: Final = WIPING | {FaultKind.FULL_OFFLINE, FaultKind.COPY}
_ONLY_LASTING: Final = frozenset({FaultKind.SLOW, FaultKind.FULL_OFFLINE, FaultKind.COPY, FaultKind.REVERT})
_NOT_WITH_RESTORE: Final = _ONLY_AT_EDGES | {FaultKind.REVERT}
_OF_REMOTE_CLIENTS: Final = (Kind.PROBED, Kind.LEASED)
_REGISTERED_ONCE: Final = (Kind.PLAIN, Kind.TCP, Kind.PROBED)
_TWICE_AS_LIKELY: Final = (FaultKind.CUT, FaultKind.REBOOT, FaultKind.SLOW, FaultKind.COPY, FaultKind.REVERT)


class Interruption(enum.StrEnum):
    """What happens to an agent while it handles a registration. The client does not repeat its request."""

    CRASH = "crash"  # it is killed just after its response, and starts again at once
    LATE_COMMIT = "late_commit"  # it leads, loses its quorum, responds with an error, and then commits the request


@dataclass(frozen=True)
class Operation:
    """An action on an entry. An operator sends it from the host ``via``, through either API if both offer it."""

    action: Action
    entry: str
    via: str = ""
    consul: bool = False

    def __str__(self) -> str:
        return f"{self.action} {self.entry}" + (f" via {self.via}" if self.via else "") + " (Consul)" * self.consul


@dataclass(frozen=True)
class Fault:
    """A fault of a host.

    Args:
        peer: the other end of a link.
        restarted: the entries that start after a reboot.
        offset_s: how far a wrong clock is ahead.
    """

    kind: FaultKind
    host: str
    peer: str = ""
    restarted: Sequence[str] = ()
    offset_s: int = 0

    def __str__(self) -> str:
        return f"{self.kind} {self.host} {self.peer or self.offset_s or ''}".strip()


def dropped(fault: Fault) -> list[tuple[str, str]]:
    """Return the directions in which a fault drops the packets of a running host."""
    if fault.kind not in OFFLINE | {FaultKind.LINK}:
        return []
    others = [fault.peer] if fault.peer else [name for name in NAMES if name != fault.host]
    outbound = [(fault.host, other) for other in others if fault.kind is not FaultKind.DEAF]
    return outbound + [(other, fault.host) for other in others if fault.kind is not FaultKind.MUTE]


def healthy_nodes(faults: Sequence[Fault]) -> list[str]:
    """Return the nodes without a fault. The first reaches the leader, unless the quorum is lost."""

    def lost_links(name: str) -> tuple[bool, bool]:
        others = {fault.host for fault in faults if fault.peer == name}
        return not others.isdisjoint(NODES), bool(others)

    return sorted((name for name in NODES if all(fault.host != name for fault in faults)), key=lost_links)


def disturbed(faults: Sequence[Fault]) -> Collection[str]:
    """Return the hosts whose agents may be unable to write during some faults."""
    hosts = {fault.host for fault in faults}
    return NAMES if len(hosts.intersection(NODES)) > len(NODES) // 2 else hosts


@dataclass(frozen=True)
class Contest:
    """A lock that one host holds when the faults start, and that another host wants."""

    holder: str
    rival: str
    consul: bool


@dataclass
class Round:
    """Operations on a healthy fleet, then simultaneous faults with more operations, then the heal.

    A disk is reverted to its state before ``quiet``.

    Args:
        interrupted: the registrations that precede ``quiet``.
        brief_s: how long the faults last. If 0, they last until their agents have failed.
        early: the operations at the start of the faults.
        late: the operations just before the heal.
        restore: whether a backup from before ``quiet`` is restored at the start of the faults.
    """

    quiet: Sequence[Operation] = ()
    faults: Sequence[Fault] = ()
    brief_s: float = 0.0
    early: Sequence[Operation] = ()
    late: Sequence[Operation] = ()
    contests: Sequence[Contest] = ()
    restore: bool = False
    interrupted: Sequence[tuple[Operation, Interruption]] = ()


class Setback(enum.StrEnum):
    """What happens to a host that has undelivered writes."""

    RESTART = "restart"
    LONG_STOP = "long_stop"
    REBOOT = "reboot"


@dataclass(frozen=True)
class LastOutage:
    """The outage in which the simulator's applications start, move and stop.

    Args:
        loses_quorum: two nodes are cut off, instead of ``host``.
        setback: what follows the writes.
        restore: whether a backup from just before the outage is restored after that. It needs a quorum.
    """

    host: str = EDGES[0]
    loses_quorum: bool = False
    setback: Setback | None = None
    restore: bool = False


@dataclass
class Plan:
    """The entries, none of them registered yet, and what happens to them."""

    entries: list[Entry] = field(default_factory=list)
    setup: list[Operation] = field(default_factory=list)
    rounds: list[Round] = field(default_factory=list)
    secured: bool = True  # every request needs a token
    last_outage: LastOutage = LastOutage()

    def add(self, kind: Kind, host: str, service: str, *, remote: bool = False) -> Entry:
        """Add an entry with a unique ID, address and port."""
        number = len(self.entries) + 1
        address = f"10.9.{number // 250}.{number % 250}"
        id = f"{host}-{'remote-' * remote}{kind}-{number}"
        self.entries.append(Entry(id, kind, host, service, address, 7000 + number, remote, self.secured))
        return self.entries[-1]


def generate(seed: int, rounds: int, kinds: Collection[FaultKind] = frozenset(FaultKind)) -> Plan:
    """Return the plan of a seed, with faults of the given kinds. Its first rounds do not depend on ``rounds``."""
    return _Planner(random.Random(seed), kinds, Plan()).with_rounds(rounds)  # noqa: S311 -- no secret


def generate_for_simulator(seed: int, rounds: int, kinds: Collection[FaultKind]) -> Plan:
    """Return a plan that also has remote clients, interruptions and revocations. Every fourth is of an open cluster."""
    plan = Plan(secured=seed % 4 != 0)
    return _SimulatorPlanner(random.Random(seed), kinds, plan).with_rounds(rounds)  # noqa: S311 -- no secret


def possible(entry: Entry) -> list[Action]:
    """Return the actions on an entry whose effect the guarantees define."""
    if not entry.registered:
        return [] if entry.kind is Kind.SHARED else [Action.REGISTER]
    if entry.revoked:
        return [Action.REMOVE]
    actions = [Action.REMOVE] if entry.remote else [Action.DEREGISTER, Action.REMOVE]
    if entry.unknown or (entry.kind in EXPIRING and not entry.up):
        return actions
    if entry.kind is not Kind.REAPED:  # both count as critical, for which the registry may remove it
        actions += [Action.RELEASE] * 4 if entry.held else [Action.DRAIN, Action.MAINTAIN]
        if entry.kind in CONSUL:
            actions += [Action.UNPAUSE] * 4 if entry.paused else [Action.PAUSE]
    if not entry.up:
        return actions + [Action.START] * 6
    if entry.kind in REPORTING:
        actions += [Action.FAIL] * 3
    if entry.kind not in UNCHECKED and entry.kind is not Kind.REPORTED:
        actions += [Action.STOP] * 3
    return actions


class _Planner:
    """A generator that follows its own plan in a model, so that it chooses operations that make sense."""

    def __init__(self, rng: random.Random, kinds: Collection[FaultKind], plan: Plan) -> None:
        self._rng = rng
        self._kinds = [kind for kind in (*FaultKind, *_TWICE_AS_LIKELY) if kind in kinds]
        self._model = Model()
        self.plan = plan
        for host in NAMES:
            for kind in list(Kind) if host in EDGES else rng.sample(list(Kind), 7):
                self.plan.setup.append(self._register_new(kind, host))

    def with_rounds(self, count: int) -> Plan:
        for number in range(count):
            self._add_round(first=number == 0)
        return self.plan

    def _add_round(self, *, first: bool) -> None:
        rng, step = self._rng, Round()
        step.restore = not first and rng.random() < 0.35
        step.brief_s = round(rng.uniform(1, 7), 1) if not first and rng.random() < 0.4 else 0.0
        faults = self._faults(step)
        faulty = [fault.host for fault in faults]
        healthy = [host for host in NAMES if host not in faulty]
        if step.restore:
            self._model.back_up()
        reverted = [fault.host for fault in faults if fault.kind is FaultKind.REVERT]
        for host in reverted:
            self._model.copy_disk(host)
        if not first or reverted:
            self._add_quiet_operations(step, reverted)
        self._model.disturb(disturbed(faults))
        if step.restore:
            self._model.restore(faulty)
        for host in reverted:
            self._model.revert_disk(host)
        off = [fault.host for fault in faults if fault.kind in POWER_OFF]
        for host in off:
            self._model.power_off(host, 0)
        # Until the hosts have reconciled a restore, a write may not find its entry.
        operators = [] if step.restore else healthy
        step.early = self._operations(3 * len(faulty), faulty, operators, off)
        step.early += self._operations(3, healthy, operators)
        step.late = self._operations(2 * len(faulty), faulty, operators, off)
        step.late += [each for f in faults if f.kind is FaultKind.FULL_OFFLINE for each in self._deregister_one(f.host)]
        step.faults = [self._end(fault, failed=not step.brief_s) for fault in faults]
        step.contests = [] if step.restore else self._contests(faults, healthy)
        self._model.settle(0)
        self.plan.rounds.append(step)

    def _add_quiet_operations(self, step: Round, reverted: Sequence[str]) -> None:
        rng = self._rng
        step.quiet = [self._register_new(rng.choice(list(Kind)), rng.choice(reverted or NAMES)) for _ in range(6)]
        step.quiet += self._operations(6 * len(reverted), reverted, NAMES)
        step.quiet += self._operations(12, NAMES, NAMES)

    def _possible(self, entry: Entry) -> list[Action]:
        return possible(entry)

    def _faults(self, step: Round) -> list[Fault]:
        """Choose faults. Only brief ones may cost the quorum."""
        rng = self._rng
        lose_quorum = step.brief_s and not step.restore and rng.random() < 0.5
        hosts = rng.sample(NODES, 2 if lose_quorum else rng.choice((0, 1, 1, 1)))
        hosts += rng.sample(EDGES, rng.choice((0, 1) if step.restore else (1, 2, 2)))
        faults = []
        for host in hosts:
            excluded = set() if host in EDGES else set(_ONLY_AT_EDGES)
            excluded |= _ONLY_LASTING if step.brief_s else set()
            excluded |= _NOT_WITH_RESTORE if step.restore else set()
            if kinds := [kind for kind in self._kinds if kind not in excluded]:
                faults.append(self._fault(rng.choice(kinds), host))
        return faults

    def _fault(self, kind: FaultKind, host: str) -> Fault:
        peer = self._rng.choice([node for node in NODES if node != host]) if kind is FaultKind.LINK else ""
        return Fault(kind, host, peer, offset_s=self._rng.choice(CLOCK_OFFSETS_S) if kind is FaultKind.CLOCK else 0)

    def _deregister_one(self, host: str) -> list[Operation]:
        """Choose a change that an agent accepts without a leader, if it can save it."""
        entries = [entry for entry in self._model.on(host) if entry.kind in CONSUL and entry.alive][:1]
        for entry in entries:
            entry.complete(Action.DEREGISTER, 0)
        return [Operation(Action.DEREGISTER, entry.id) for entry in entries]

    def _end(self, fault: Fault, *, failed: bool) -> Fault:
        """Apply the outcome of a fault to the model, and choose the applications that start after a reboot."""
        if failed and fault.kind in FAILING:
            self._model.agent_failed(fault.host, 0, running=fault.kind in OFFLINE)
        if fault.kind is FaultKind.RECREATE:
            self._model.forget(fault.host)
        if fault.kind is FaultKind.REPLACE:
            self._model.replace(fault.host, 0)
        if fault.kind is not FaultKind.REBOOT:
            return fault
        entries = [entry for entry in self._model.on(fault.host) if entry.kind in LISTENING and entry.registered]
        restarted = [entry for entry in entries if entry.kind not in EXPIRING and self._rng.random() < 0.5]
        for entry in restarted:
            entry.complete(Action.START, 0)
        return replace(fault, restarted=[entry.id for entry in restarted])

    def _contests(self, faults: Sequence[Fault], healthy: Sequence[str]) -> list[Contest]:
        """Choose locks. The holder of a lock cannot learn anything from a frozen agent."""
        holders = [fault.host for fault in faults if fault.kind is not FaultKind.FREEZE]
        return [
            Contest(holder, self._rng.choice(healthy), consul)
            for holder in [*holders, self._rng.choice(healthy)]
            for consul in (True, False)
        ]

    def _register_new(self, kind: Kind, host: str, *, remote: bool = False) -> Operation:
        own_service = self._rng.random() < 0.2
        service = f"only-{host}" if own_service else self._rng.choice(SHARED_SERVICES)
        entry = replace(self.plan.add(kind, host, service, remote=remote))
        self._model.entries[entry.id] = entry
        entry.complete(Action.REGISTER, 0)
        return Operation(Action.REGISTER, entry.id)

    def _operations(
        self, count: int, hosts: Sequence[str], operators: Sequence[str], off: Sequence[str] = ()
    ) -> list[Operation]:
        """Choose up to ``count`` operations on the entries of ``hosts``. The hosts in ``off`` have no clients."""
        rng, operations = self._rng, []
        entries = [entry for entry in self._model if entry.host in hosts]
        for entry in rng.choices(entries, k=count) if entries else ():
            others = [host for host in operators if host != entry.host]
            local = [Action.START, Action.STOP, Action.FAIL] + [Action.DEREGISTER] * (entry.kind in CONSUL)
            actions = [
                action
                for action in self._possible(entry)
                if (others if action in OPERATOR else entry.host not in off and (operators or action in local))
            ]
            if actions:
                action = rng.choice(actions)
                via = rng.choice(others) if action in OPERATOR else ""
                consul = action is Action.REMOVE and entry.kind in CONSUL and rng.random() < 0.5
                operations.append(Operation(action, entry.id, via, consul))
                entry.complete(action, 0)
        return operations


class _SimulatorPlanner(_Planner):
    """A generator that adds what only the simulated hosts and clients can do."""

    def with_rounds(self, count: int) -> Plan:
        rng = self._rng
        loses_quorum = rng.random() < 0.5
        restore = not loses_quorum and rng.random() < 0.5
        self.plan.last_outage = LastOutage(rng.choice(NAMES), loses_quorum, rng.choice((None, None, *Setback)), restore)
        return super().with_rounds(count)

    def _possible(self, entry: Entry) -> list[Action]:
        may_revoke = entry.secured and entry.registered and not entry.revoked
        return possible(entry) + [Action.REVOKE] * may_revoke

    def _add_quiet_operations(self, step: Round, reverted: Sequence[str]) -> None:
        """Add entries whose tokens an agent may miss, and revoke half of the round's new tokens."""
        rng = self._rng
        known = len(self.plan.entries)
        step.interrupted = [self._interrupted() for _ in range(2 if step.restore else 1)]
        remote = [self._register_new(rng.choice(_OF_REMOTE_CLIENTS), rng.choice(NAMES), remote=True) for _ in range(2)]
        super()._add_quiet_operations(step, reverted)

        new = [entry for entry in list(self._model)[known:] if Action.REVOKE in self._possible(entry)]
        revoked = rng.sample(new, len(new) // 2)
        for entry in revoked:
            entry.complete(Action.REVOKE, 0)
        revocations = [Operation(Action.REVOKE, entry.id, rng.choice(NAMES)) for entry in revoked]
        step.quiet = [*remote, *step.quiet, *revocations]

    def _interrupted(self) -> tuple[Operation, Interruption]:
        rng = self._rng
        if rng.random() < 0.75:
            return self._register_new(rng.choice(list(Kind)), rng.choice(NAMES)), Interruption.CRASH
        operation = self._register_new(rng.choice(_REGISTERED_ONCE), rng.choice(NODES))
        self._model.entries[operation.entry].unknown = True
        return operation, Interruption.LATE_COMMIT
