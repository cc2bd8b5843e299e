"""Run the plans of the fleet test in virtual time: ``python -m harness.sim.agents --seeds 1..200``.

Three nodes and two edges (:mod:`harness.sim.hosts`) get the operations and faults of :mod:`harness.fleet.plan`, and are
checked against :mod:`harness.fleet.model`:

- After each heal, the state and the DNS of every host equal the model. So an operator's drain, maintenance or
  deregistration has won, and every live entry is back under its lease.
- After each event at a host, its DNS has not brought back a dead or deregistered entry, or a lease that ran out.
- A host that is cut off follows its own checks, and keeps publishing its live entries across the link's return.
- In a last outage, which is a cut or a lost quorum, applications start, move and stop (:mod:`harness.sim.outage`).
  Every interface of their host follows within a second, and those of all hosts afterwards, even if the agent has
  restarted or a backup was restored meanwhile.
- No agent puts back an entry whose token is revoked. Each client has a token of its own, unless the cluster is open.
- No agent logs an error.

This command reproduces a seed exactly on the same commit. ``--verbose`` prints its journal with the agents' logs.
"""

import argparse
import asyncio
import hashlib
import logging
import os
import random
import sys
import threading
from collections.abc import Callable, Iterable, Iterator, Sequence
from contextlib import ExitStack, contextmanager
from dataclasses import replace
from functools import partial
from types import SimpleNamespace
from typing import Any, Final
from unittest.mock import patch

import msgspec

from discovery.base.access import host_tokens
from discovery.base.model import lease_text
from discovery.cluster.catalog import agent_membership
from harness.fleet import views
from harness.fleet.model import BEATING, COPY_AGE_S, TTL_S, Action, Model
from harness.fleet.plan import (
    EDGES,
    FAILING,
    ISOLATING,
    NODES,
    POWER_OFF,
    RESTARTING,
    WIPING,
    Fault,
    FaultKind,
    Interruption,
    LastOutage,
    Operation,
    Plan,
    Round,
    Setback,
    disturbed,
    generate_for_simulator,
    healthy_nodes,
)
from harness.sim.agent_clients import OUTSIDE, Client, Sender
from harness.sim.event_loop import SimLoop
from harness.sim.hosts import AgentNode, Machine, SimEdge
from harness.sim.invariants import Invariants, Violation
from harness.sim.network import Network, World
from harness.sim.outage import APIS, Applications
from harness.sim.sockets import Sockets

ROUNDS: Final = 3
TIMEOUT_S: Final = 40.0
POLL_S: Final = 0.25
LINK_FAULT_S: Final = 15.0  # longer than the lease of an agent
KINDS: Final = frozenset(FaultKind) - {
    FaultKind.SLOW, FaultKind.FULL, FaultKind.FULL_OFFLINE, FaultKind.CLOCK, FaultKind.COPY
}  # fmt: skip
"""The faults that the simulated hosts can have. Of a reverted disk, only the agent's record goes back."""
_CHANGES: Final = 6
_ROUND_S_MAX: Final = 600.0
_NOTICE_S: Final = 5.0  # until an agent knows that it cannot write
_LONG_STOP_S: Final = 20.0
_OPERATION_GAP_S: Final = (0.0, 0.1)
_HEAL_DELAY_S: Final = (0.0, 3.0)
_RETRANSMISSION_S: Final = 0.2  # after this time without acknowledgments, TCP also stalls in the other direction
_PEER_SILENCE_S: Final = 3.0  # after this time, the nodes give up a Raft stream that is blocked
_RACE_S: Final = 1.0  # a correction whose token was checked just before its revocation may still be committed
_NETWORK_FAULTS: Final = ISOLATING | {FaultKind.LINK}


class Report(msgspec.Struct, frozen=True):
    """What happened in a run. ``digest`` covers its journal, and ``heal_s`` is the longest time to agree again."""

    seed: int
    events: int
    corrections: int
    heal_s: float
    digest: str


def _awaited_by(coroutine: Any) -> str:
    """Return the chain of calls in which a coroutine waits."""
    calls = []
    while frame := getattr(coroutine, "cr_frame", None):
        calls.append(f"{coroutine.__qualname__}:{frame.f_lineno}")
        coroutine = coroutine.cr_await
    return " > ".join(calls)


class AgentSimulation:
    """One run of a plan. The seed also decides all timing."""

    def __init__(self, seed: int, plan: Plan) -> None:
        self.seed, self.plan, self.world = seed, plan, World(seed)
        self.network = Network(self.world)
        addresses = {name: f"10.0.0.{n}" for n, name in enumerate((*NODES, *EDGES, OUTSIDE), 1)}
        self.sockets = Sockets(self.network, addresses)
        invariants = Invariants(self.world, len(NODES) // 2 + 1)
        self._nodes = {
            name: AgentNode(name, [n for n in NODES if n != name], self.sockets, invariants, secured=plan.secured)
            for name in NODES
        }
        self._edges = {name: SimEdge(name, list(NODES), self.sockets) for name in EDGES}
        self.agents: dict[str, AgentNode | SimEdge] = {**self._nodes, **self._edges}
        self.model = Model({entry.id: replace(entry) for entry in plan.entries})
        self.journal: list[str] = []
        self._machines = {name: agent.machine for name, agent in self.agents.items()}
        self._operator = Sender(self.sockets)
        self._clients: dict[str, Client] = {}
        self._revoked_at: dict[str, int] = {}  # by entry, the revision after which nothing may create it
        self._services = sorted({entry.service for entry in plan.entries})
        self._watcher = views.Watcher(self.model, threading.RLock(), self.violate)
        self._observed: dict[str, tuple[object, set[str]]] = {}  # by host: the version of its DNS, and its addresses
        self._thawed: dict[str, tuple[int, set[str]]] = {}  # see _not_yet_told
        self._records: dict[str, tuple[bytes | None, float]] = {}  # the copies to which disks are reverted
        self._violations: list[str] = []
        self._history = ""
        self._heal_s = 0.0
        self._started = self.world.now
        self._loop = SimLoop(self.world, lambda action: self._loop.run(action))
        for machine in self._machines.values():
            machine.on_event = partial(self._observe, machine)

    def run(self) -> Report:
        """Carry out the plan. Raises :class:`Violation`."""
        with _simulated_system(self):
            try:
                for node in self._nodes.values():
                    self.world.after(self.world.between(0, 0.3), node.start)
                script = self._loop.run(self._loop.create_task, self._play_all())
                while not (script.done() or self._violations):
                    self.world.run_until(self.world.now + POLL_S)
                    for machine in self._machines.values():
                        self._observe(machine, always=True)
                    if self.world.now - self._started > _ROUND_S_MAX * (len(self.plan.rounds) + 1):
                        self.violate(f"the plan is stuck in {_awaited_by(script.get_coro())}")
                if script.done() and (error := script.exception()):
                    self.violate(f"the plan ended early: {error!r}")
            finally:
                for agent in self.agents.values():
                    agent.kill(power=False)
                self._loop.unwind()
        if self._violations:
            raise Violation(self._violations[0])
        corrections = sum("to match this host" in line for line in self.journal)
        digest = hashlib.blake2b("\n".join(self.journal).encode(), digest_size=8).hexdigest()
        return Report(self.seed, self.world.events, corrections, round(self._heal_s, 2), digest)

    def log(self, text: str) -> None:
        """Add a line to the journal."""
        self.journal.append(f"{self.world.now - self._started:8.3f}  {text}")

    def violate(self, text: str) -> None:
        """End the run with a violation."""
        self.log(f"VIOLATION: {text}")
        self._violations.append(text)

    # The script

    async def _play_all(self) -> None:
        if self.plan.secured:
            await self._create_tokens()
        for edge in self._edges.values():
            self.world.after(self.world.between(0, 0.3), edge.start)
        for entry in self.model:
            self._clients[entry.id] = Client(entry, self._machines[entry.host], self._operator, self.log)
        await self._wait("the agents to register", self._missing_agents)
        await self._perform(self.plan.setup)
        await self._converge()
        for step in self.plan.rounds:
            await self._play(step)
        await asyncio.sleep(TTL_S + 1)
        await self._converge(expired=True)
        await self._change_during_an_outage()

    async def _create_tokens(self) -> None:
        """Give the operator and the edges the tokens that ``discovery init`` and ``join`` would."""
        first = self._machines[NODES[0]]
        await self._wait("the first node", lambda: [] if first.is_serving else ["it does not serve"])
        installer = Sender(self.sockets, first.local_token)
        self._operator = Sender(self.sockets, await installer.create_token(first.name, "admin", ["operate"]))
        for name, edge in self._edges.items():
            edge.token = await installer.create_token(first.name, host_tokens.of_edge(name), host_tokens.EDGE_RULES)

    async def _change_during_an_outage(self) -> None:
        for client in self._clients.values():  # the plan has ended
            client.stop_application()
        self._services = []
        outage = self.plan.last_outage
        host = outage.host
        applications = await self._create_applications(outage)
        for _ in range(_CHANGES // 2):
            await applications.change()
        backup = await self._back_up() if outage.restore else b""
        before = applications.running

        isolated = [name for name in NODES if name != host][:2] if outage.loses_quorum else [host]
        cuts = [Fault(FaultKind.CUT, name) for name in isolated]
        self._inject(cuts)
        await asyncio.sleep(_NOTICE_S)
        changes = 0
        while changes < _CHANGES or applications.running == before:  # otherwise the agent has nothing to deliver
            changes += 1
            request = applications.change()
            await asyncio.sleep(1)
            for difference in await applications.differences(self._machines[host]):
                raise Violation(f"during the outage, {difference}")
            await request
        if outage.setback is not None:
            await self._set_back(host, outage.setback)
        if outage.restore:
            await self._restore(backup, cuts)

        self.log("HEAL")
        self.network.heal()
        deadline = self.world.now + TIMEOUT_S
        for machine in self._machines.values():
            while found := await applications.differences(machine):
                if self.world.now > deadline:
                    raise Violation(f"after the outage, {found[0]}")
                await asyncio.sleep(1)

    async def _create_applications(self, outage: LastOutage) -> Applications:
        token = ""
        if self.plan.secured:
            token = await self._operator.create_token(outage.host, "applications", ["read", "register:default"])
        # Only a Consul client has been promised that its write outlasts these.
        apis = ["consul"] if outage.setback in (Setback.LONG_STOP, Setback.REBOOT) else APIS
        return Applications(self._machines[outage.host], Sender(self.sockets, token), apis)

    async def _set_back(self, host: str, setback: Setback) -> None:
        self.log(f"FAULT: {setback} {host}")
        agent = self.agents[host]
        agent.kill(power=setback is Setback.REBOOT)
        if setback is Setback.REBOOT:
            agent.machine.boots += 1
        if setback is Setback.LONG_STOP:
            await asyncio.sleep(_LONG_STOP_S)
        agent.start()
        await asyncio.sleep(_NOTICE_S)

    async def _play(self, step: Round) -> None:
        backup = await self._back_up() if step.restore else b""
        for machine in (self._machines[fault.host] for fault in step.faults if fault.kind is FaultKind.REVERT):
            self._records[machine.name] = machine.record, machine.record_touched_s
            self.model.copy_disk(machine.name)
        for operation, interruption in step.interrupted:
            await self._interrupt(operation, interruption)
        if step.quiet:
            await self._perform(step.quiet)
            await self._converge()
        await asyncio.sleep(self.world.between(0, 1) + (COPY_AGE_S if self._records else 0))
        began = self.world.now
        self._inject(step.faults)
        if step.restore:
            await self._restore(backup, step.faults)
        await self._perform(step.early)
        await (asyncio.sleep(began + step.brief_s - self.world.now) if step.brief_s else self._fail(step.faults))
        await self._perform(step.late)
        if not step.brief_s:
            await self._await_local_dns(step.faults)
            await asyncio.sleep(self.world.between(*_HEAL_DELAY_S))
        healed = self.world.now
        await self._heal(step.faults, began)
        await self._converge()
        self._heal_s = max(self._heal_s, self.world.now - healed)

    async def _perform(self, operations: Iterable[Operation]) -> None:
        for operation in operations:
            self._loop.create_task(self._perform_one(operation))
            await asyncio.sleep(self.world.between(*_OPERATION_GAP_S))

    async def _perform_one(self, operation: Operation) -> None:
        client = self._clients[operation.entry]
        await client.perform(operation)
        if operation.action is not Action.REVOKE:
            return
        is_correcting = bool(self._machines[client.entry.host].host.turns.corrections)
        if client.healing or is_correcting:
            await asyncio.sleep(_RACE_S)
        if client.entry.revoked and not client.token_name:
            self._revoked_at[operation.entry] = self._latest_revision()

    def _latest_revision(self) -> int:
        return max(machine.state.store.revision for machine in self._machines.values())

    async def _wait(self, what: str, problems: Callable[[], Sequence[str]]) -> None:
        deadline = self.world.now + TIMEOUT_S
        while found := problems():
            if self.world.now > deadline:
                raise Violation("\n".join([f"timed out waiting for {what}:", *found]))
            await asyncio.sleep(POLL_S)

    async def _converge(self, *, expired: bool = False) -> None:
        await self._wait("the hosts to agree with the model", lambda: self._differences(expired=expired))
        self.model.settle(self.world.now)
        self._watcher.restarting = ()
        for client in self._clients.values():
            client.healing = False
        self.log("all hosts agree with the model")

    # Checks

    def _observe(self, machine: Machine, *, always: bool = False) -> None:
        """Check the DNS of a host if it has changed."""
        if not machine.is_serving:
            return
        store, (known, addresses) = machine.state.store, self._observed.get(machine.name, (None, set()))
        version = (machine.loop, store, store.revision, machine.state.hub.overrides)
        if version != known:
            self._check_revocations(machine)
            before, addresses = addresses, machine.published()
            self._observed[machine.name] = version, addresses
            if changed := [e for e in self.model if (e.address in addresses) != (e.address in before)]:
                self.log(f"{machine.name}: DNS " + " ".join("-+"[e.address in addresses] + e.id for e in changed))
        elif not (always and self.agents[machine.name].running):
            return
        addresses = addresses | self._not_yet_told(machine)
        pinned = {entry.id for entry in self.model if entry.pinned}
        for service in self._services:
            self._watcher.observe(machine.name, service, addresses, self.world.now, pinned)

    def _check_revocations(self, machine: Machine) -> None:
        """Check that no entry was created after the revocation of its token, except by the restore of a backup."""
        store = machine.state.store
        for id, revision in list(self._revoked_at.items()):
            client = self._clients[id]
            record = store.instance("default", client.entry.service, id)
            if client.token_name:  # it has a new one
                del self._revoked_at[id]
            elif record is not None and record.create_revision > max(revision, store.base):
                self.violate(f"{id} was put back although its token is revoked")

    def _not_yet_told(self, machine: Machine) -> set[str]:
        """Return the entries that a thawed agent cannot yet know to be dead, until it has caught up.

        It replays what happened to the entries of other hosts, including a failure from which one recovered. It
        withdraws its own when it thaws, and publishes them again if their checks pass before an operator's news comes.
        """
        revision, addresses = self._thawed.get(machine.name, (0, set()))
        return addresses if machine.state.store.revision < revision else set()

    def _is_alive(self, name: str, observer: str) -> bool:
        return agent_membership.is_alive(self._machines[observer].state.store, name)

    def _missing_agents(self) -> list[str]:
        if stopped := [name for name, machine in self._machines.items() if not machine.is_serving]:
            return [f"{name} does not serve" for name in stopped]
        return [f"{name} is not alive" for name in self.agents if not self._is_alive(name, NODES[0])]

    def _differences(self, *, expired: bool) -> list[str]:
        busy = [f"no answer to {c.entry.pending} {name}" for name, c in self._clients.items() if c.unfinished]
        if found := busy or self._missing_agents():
            return found
        if self._history not in ("", self._machines[NODES[0]].state.store.history):
            return [f"{NODES[0]} has not loaded the restored state"]
        shown = {name: _view(machine) for name, machine in self._machines.items()}
        leases = {name: client.lease for name, client in self._clients.items()}
        return views.differences(self.model, shown, leases, expired=expired)

    async def _await_local_dns(self, faults: Sequence[Fault]) -> None:
        """Wait until each isolated host has answered its clients' reports, and its DNS follows its own checks."""

        def problems(name: str) -> Iterator[str]:
            published = {"DNS": self._machines[name].published()}
            for entry in self.model.on(name):
                may_be_gone = not entry.listed(expired=False)  # only the registry answers for an unknown entry
                if entry.awaits_cut_host and not may_be_gone:
                    yield f"no answer to {entry.pending} {entry.id}"
                elif (alive := entry.alive_on_cut_host) is not None:
                    yield from views.compare(entry, f"in the DNS of {name}", alive, published)

        isolated = [fault.host for fault in faults if fault.kind in ISOLATING]
        await self._wait("the cut hosts to follow their checks", lambda: [p for n in isolated for p in problems(n)])
        for name in isolated:
            self.model.pin(name)

    # Faults

    async def _interrupt(self, operation: Operation, interruption: Interruption) -> None:
        client = self._clients[operation.entry]
        await client.obtain_token()
        self.log(f"FAULT: {interruption} at {operation}")
        if interruption is Interruption.CRASH:
            await client.perform(operation)
            self._inject([Fault(FaultKind.KILL, client.entry.host)])
            self.agents[client.entry.host].start()
        else:
            await self._commit_late(client)
        await self._converge()

    async def _commit_late(self, client: Client) -> None:
        """Freeze the followers until the leader has given up a registration. They find it in their sockets."""
        entry = client.entry
        leader = self._nodes[entry.host]
        followers = [node for node in self._nodes.values() if node is not leader]
        while not leader.engine.status().ready:
            for node in followers:
                node.transfer(leader.name)
            await asyncio.sleep(1)

        faults = [Fault(FaultKind.FREEZE, node.name) for node in followers]
        began = self.world.now
        self._inject(faults)
        answer = await client.register_once()
        await self._heal(faults, began)
        await self._operator.insist(entry.host, "GET", "/api/v1/instances?consistency=strong")  # awaits the outcome
        if answer is None and leader.registry.store.instance("default", entry.service, entry.id):
            self.log(f"{entry.id} was committed after its error")

    def _inject(self, faults: Sequence[Fault]) -> None:
        self._watcher.restarting = [fault.host for fault in faults if fault.kind in RESTARTING]
        self.model.disturb(disturbed(faults))
        for fault in faults:
            self.log(f"FAULT: {fault}")
            for source, target in self._dropped(fault):
                self.network.block(source, target)
                self.world.after(_RETRANSMISSION_S, partial(self.network.block, target, source))
                self.world.after(_PEER_SILENCE_S, partial(self._drop_stream, source, target))
            if fault.kind in _NETWORK_FAULTS:
                self.model.pin(fault.host)
            elif fault.kind is FaultKind.FREEZE:
                self.agents[fault.host].pause()
            else:
                self.agents[fault.host].kill(power=fault.kind in POWER_OFF)
            if fault.kind in POWER_OFF:
                for entry in self.model.on(fault.host):
                    self._clients[entry.id].stop_application()
                self.model.power_off(fault.host, self.world.now)
            if fault.kind is FaultKind.REVERT:
                machine = self._machines[fault.host]
                machine.record, machine.record_touched_s = self._records.pop(fault.host)
                self.model.revert_disk(fault.host)
                self.agents[fault.host].start()

    def _dropped(self, fault: Fault) -> list[tuple[str, str]]:
        """Return the directions in which a fault drops packets."""
        others = [fault.peer] if fault.peer else [name for name in self.agents if name != fault.host]
        silencing = _NETWORK_FAULTS | POWER_OFF
        outbound = [(fault.host, other) for other in others if fault.kind in silencing - {FaultKind.DEAF}]
        return outbound + [(other, fault.host) for other in others if fault.kind in silencing - {FaultKind.MUTE}]

    def _drop_stream(self, source: str, target: str) -> None:
        if self.network.is_blocked(source, target):
            self.network.cut(source, target)

    async def _fail(self, faults: Sequence[Fault]) -> None:
        """Wait until the cluster has noticed the faults, and the TTLs of the hosts' silent clients have passed."""
        failing = {fault.host: fault.kind for fault in faults if fault.kind in FAILING}
        observers = healthy_nodes(faults)

        def alive() -> list[str]:
            return [name for name in failing if all(self._is_alive(name, observer) for observer in observers)]

        await self._wait("these agents to fail", alive)
        now = self.world.now
        for name, kind in failing.items():
            self.model.agent_failed(name, now, running=kind in ISOLATING)
        self.log(f"failed agents: {sorted(failing)}")
        silent = [e for fault in faults for e in self.model.on(fault.host) if e.kind in BEATING and e.alive is False]
        dead_from = min(max((entry.dead_from for entry in silent), default=0), now + TTL_S)
        await asyncio.sleep(max(0.0 if failing or not faults else LINK_FAULT_S, dead_from - now))

    async def _heal(self, faults: Sequence[Fault], began: float) -> None:
        self.log("HEAL")
        for client in self._clients.values():
            client.healing = True
        self.network.heal()
        stopped = [fault for fault in faults if fault.kind not in _NETWORK_FAULTS]
        for fault in stopped:
            await self._start_agent(fault)
        await self._wait("these agents to serve", lambda: [n for n, m in self._machines.items() if not m.is_serving])
        for fault in stopped:
            self.model.agent_returned(fault.host, self.world.now - began)

    async def _start_agent(self, fault: Fault) -> None:
        agent = self.agents[fault.host]
        if fault.kind is FaultKind.REVERT:  # it has started already
            return
        if fault.kind is FaultKind.FREEZE:
            published = agent.machine.published()
            outdated = {entry.address for entry in self.model if entry.operated or entry.host != fault.host}
            self._thawed[fault.host] = self._latest_revision(), published & outdated
            agent.resume()
            return
        if fault.kind in WIPING:
            assert isinstance(agent, SimEdge)
            agent.wipe()
            if fault.kind is FaultKind.REPLACE:
                self.model.replace(fault.host, self.world.now)
            else:
                self.model.forget(fault.host)
        if fault.kind in POWER_OFF:
            agent.machine.boots += 1
            await self._perform(Operation(Action.START, entry) for entry in fault.restarted)
        agent.start()

    async def _back_up(self) -> bytes:
        answer = await self._operator.insist(NODES[0], "GET", "/api/v1/snapshot?consistency=strong")
        assert answer.status == 200, answer
        self.model.back_up()
        self.log("BACKUP")
        return answer.body

    async def _restore(self, backup: bytes, faults: Sequence[Fault]) -> None:
        host = healthy_nodes(faults)[0]
        self.model.restore([fault.host for fault in faults])
        self.log(f"RESTORE at {host}")
        answer = await self._operator.insist(host, "PUT", "/api/v1/snapshot?force=true", backup)
        assert answer.status == 200, answer
        self._history = msgspec.json.decode(answer.body)["history"]


def _view(machine: Machine) -> views.View:
    store = machine.state.store
    records = {record.spec.addresses[0]: record for record in store.all_instances()}
    ready = {address for address, record in records.items() if record.spec.status == "ready"}
    return views.View(
        (store.history, store.revision),
        {"state": ready, "DNS": machine.published()},
        {"state": set(records)},
        leases={address: lease_text(record.lease) if record.lease else "" for address, record in records.items()},
    )


class _Journal(logging.Handler):
    """The log of all agents. An error is a violation."""

    def __init__(self, simulation: AgentSimulation) -> None:
        super().__init__()
        self._simulation = simulation

    def emit(self, record: logging.LogRecord) -> None:
        text = f"{self._simulation.sockets.current_host()}: {self.format(record)}"
        (self._simulation.violate if record.levelno >= logging.ERROR else self._simulation.log)(text)


@contextmanager
def _simulated_system(simulation: AgentSimulation) -> Iterator[None]:
    """Replace the clocks, the random sources and the sockets that the daemon does not take as arguments."""
    world, ids = simulation.world, random.Random(f"ids {simulation.seed}")  # noqa: S311
    replacements: dict[str, Any] = {
        "time.time": lambda: world.now,
        "time.time_ns": lambda: int(world.now * 1e9),
        "secrets.token_bytes": ids.randbytes,
        **{f"random.{name}": getattr(ids, name) for name in ("random", "sample", "shuffle", "uniform")},
        "discovery.api.edge.upstream.ResettingConnector": simulation.sockets.connector,
        "discovery.daemon.edge.feed_client.ResettingConnector": simulation.sockets.connector,
        "discovery.daemon.edge.feed_client.user_files": SimpleNamespace(read_token=str),
        "discovery.api.caller.netlink": SimpleNamespace(links=list, addresses=list),
        "aiohttp.connector.monotonic": lambda: world.now,
        "discovery.cluster.lease.ids._lease_ids": iter(lambda: ids.getrandbits(62) + 1, 0),
        "discovery.api.http.server.Connection.is_abandoned": lambda c: not c.transport or c.transport.has_peer_closed,
    }
    logger = logging.getLogger("discovery")
    with ExitStack() as stack:
        for target, replacement in replacements.items():
            stack.enter_context(patch(target, replacement))
        stack.enter_context(patch.multiple(logger, handlers=[_Journal(simulation)], propagate=False))
        stack.callback(logger.setLevel, logger.level)
        logger.setLevel(logging.INFO)
        yield


def main(arguments: Sequence[str] | None = None) -> int:
    """Run the seeds. Return 1 if any of them fails."""
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("--seeds", default="1..100", help="a seed, or a range A..B")
    parser.add_argument("--rounds", type=int, default=ROUNDS, help="how often faults are injected and healed")
    parser.add_argument("--verbose", action="store_true", help="print the journal and a report for each seed")
    options = parser.parse_args(arguments)
    first, _, last = options.seeds.partition("..")
    seeds = range(int(first), int(last or first) + 1)
    failed = [seed for seed in seeds if not _run_seed(seed, options.rounds, options.verbose)]
    if failed:
        print(f"{len(failed)} of {len(seeds)} seeds failed: {failed}", flush=True)
    return 1 if failed else 0


def _run_seed(seed: int, rounds: int, verbose: bool) -> bool:
    simulation = AgentSimulation(seed, generate_for_simulator(seed, rounds, KINDS))
    try:
        report = simulation.run()
    except Violation as error:
        faults = [line for line in simulation.journal if verbose or "FAULT" in line or "RESTORE" in line]
        print(*faults, f"seed {seed} FAILED: {error}", sep="\n")
        print(f"  replay: python -m harness.sim.agents --seeds {seed} --rounds {rounds} --verbose", flush=True)
        return False
    if verbose:
        print(*simulation.journal, report, sep="\n", flush=True)
    return True


if __name__ == "__main__":
    if os.environ.get("PYTHONHASHSEED") != "0":  # the order in which the daemon iterates over sets affects the timing
        os.execve(sys.executable, sys.orig_argv, {**os.environ, "PYTHONHASHSEED": "0"})  # noqa: S606
    sys.exit(main())
