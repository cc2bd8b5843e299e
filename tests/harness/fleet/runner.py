"""Carry out a plan on three nodes and two edges with default settings, and check them against the model."""

from __future__ import annotations

import contextlib
import http.client
import itertools
import os
import signal
import threading
import time
from collections.abc import Callable, Iterable, Iterator, Sequence
from dataclasses import replace
from functools import partial
from pathlib import Path
from typing import Final

from harness.cluster.nodes import HttpResponse
from harness.fleet import views
from harness.fleet.clients import Client, attempt
from harness.fleet.locks import Contender
from harness.fleet.model import BEATING, CONSUL, TTL_S, Action, Model
from harness.fleet.plan import (
    ISOLATING,
    NAMES,
    NODES,
    POWER_OFF,
    Contest,
    Fault,
    FaultKind,
    Operation,
    Plan,
    Round,
)
from harness.fleet.site import Host, Site, empty_site
from harness.waiting import eventually

TIMEOUT_S: Final = float(os.environ.get("FLEET_TIMEOUT_S", "90"))
POLL_S: Final = 0.5
OPERATION_GAP_S: Final = 0.05
LINK_FAULT_S: Final = 15.0  # longer than the lease of an agent
_NETWORK_FAULTS: Final = ISOLATING | {FaultKind.LINK}


class Fleet:
    """The hosts, their clients and the model. Use :func:`running_fleet`."""

    def __init__(self, site: Site, plan: Plan) -> None:
        self.site, self.hosts = site, {host.name: host for host in site}
        self.model = Model({entry.id: replace(entry) for entry in plan.entries})
        self.services = sorted({entry.service for entry in plan.entries})
        self.journal: list[str] = []
        self.violations: list[str] = []
        self._guard = threading.RLock()
        self._started = time.monotonic()
        self.watcher = views.Watcher(self.model, self._guard, self._violate)
        self._clients = {entry.id: Client(entry, self.hosts, self._guard, self.log) for entry in self.model}
        self._contenders: list[Contender] = []
        self._history = ""

    def log(self, text: str) -> None:
        """Add a line to the failure report, with the time of day as in the agents' logs."""
        self.journal.append(f"{time.strftime('%T', time.gmtime())} {time.monotonic() - self._started:6.1f} s  {text}")

    def _violate(self, text: str) -> None:
        self.log(f"VIOLATION: {text}")
        self.violations.append(text)

    def close(self) -> None:
        """Kill the hosts and end all clients."""
        for contender in self._contenders:
            contender.stop()
        self.site.close()
        for client in self._clients.values():
            client.close()
        for contender in self._contenders:
            contender.join()

    # Steps

    def perform(self, operations: Iterable[Operation]) -> None:
        """Start operations. Each client repeats its request until it is answered."""
        for operation in operations:
            self._clients[operation.entry].submit(operation)
            time.sleep(OPERATION_GAP_S)

    def play(self, step: Round) -> None:
        """Play one round. Raises :class:`AssertionError` if the hosts break a guarantee."""
        backup = self._back_up() if step.restore else b""
        if step.quiet:
            self.perform(step.quiet)
            self.converge()
        pairs = self._start_contests(step.contests)
        began = time.monotonic()
        self.inject(step.faults)
        if step.restore:
            self._restore(backup, self._healthy(step.faults)[0])
        self.perform(step.early)
        if step.brief_s:
            time.sleep(max(0.0, began + step.brief_s - time.monotonic()))
        else:
            self.await_failure(step.faults)
        self.perform(step.late)
        if not step.brief_s:
            self.await_local_dns(step.faults)
            self._await_rivals(pairs, step.faults)
        self.heal(step.faults, began)
        self.converge()
        self._end_contests(pairs)

    def finish(self) -> None:
        """Check that the agreement outlasts a TTL, and that everything that has expired is gone."""
        time.sleep(TTL_S + 1)
        self.converge(expired=True)

    def converge(self, *, expired: bool = False) -> None:
        """Wait until every interface of every host equals the model."""
        self._wait("the hosts to agree with the model", lambda: self._differences(expired=expired))
        with self._guard:
            self.model.settle(time.monotonic())
            self.watcher.cut = self.watcher.restarting = ()
            for client in self._clients.values():
                client.healing = False
        self.log("all hosts agree with the model")

    def _differences(self, *, expired: bool) -> list[str]:
        if busy := [f"no answer to {c.entry.pending} {name}" for name, c in self._clients.items() if c.busy()]:
            return busy
        leases = {name: client.lease for name, client in self._clients.items()}
        first = self.hosts[NAMES[0]]
        if missing := set(NAMES) - views.live_agents(first):
            return [f"the agents {sorted(missing)} are not alive"]
        quick = views.native_view(first, strong=True)
        if self._history and quick.position[0] != self._history:
            return [f"{first} has not loaded the restored state"]
        if found := views.differences(self.model, {first.name: quick}, leases, expired=expired):
            return found  # one read is enough while the fleet is still converging
        shown = {host.name: views.full_view(host, self.services) for host in self.site}
        history, revision = quick.position
        behind = [name for name, view in shown.items() if view.position[0] != history or view.position[1] < revision]
        lagging = [f"{name} has not reached revision {revision} of history {history}" for name in behind]
        return lagging + views.differences(self.model, shown, leases, expired=expired)

    def _wait(self, what: str, problems: Callable[[], Sequence[str]]) -> None:
        """Wait until there are no ``problems``. Fail at once after a violation."""
        deadline = time.monotonic() + TIMEOUT_S
        while True:
            try:
                found = problems()
            except (OSError, http.client.HTTPException) as error:
                found = [repr(error)]
            if self.violations:
                raise AssertionError("\n".join(self.violations))
            if not found:
                return
            if time.monotonic() > deadline:
                raise AssertionError("\n".join([f"timed out after {TIMEOUT_S:g} s waiting for {what}:", *found]))
            time.sleep(POLL_S)

    # Faults

    def inject(self, faults: Sequence[Fault]) -> None:
        """Start faults."""
        self.watcher.cut = [fault.host for fault in faults if fault.kind in _NETWORK_FAULTS]
        self.watcher.restarting = [f.host for f in faults if f.kind not in {*_NETWORK_FAULTS, FaultKind.FREEZE}]
        with self._guard:
            for name in self.watcher.cut:
                self.model.pin(name)
        self.site.network.cut([pair for fault in faults for pair in _dropped(fault)])
        for fault in faults:
            self.log(f"FAULT: {fault}")
            host = self.hosts[fault.host]
            if fault.kind is FaultKind.FREEZE:
                host.agent.signal_processes(signal.SIGSTOP)
            elif fault.kind in POWER_OFF:
                self._power_off(host)
            elif fault.kind not in _NETWORK_FAULTS:
                host.agent.kill()

    def _power_off(self, host: Host) -> None:
        host.kill()
        for entry in self.model.on(host.name):
            self._clients[entry.id].stop_application()
        with self._guard:
            self.model.power_off(host.name, time.monotonic())

    def await_failure(self, faults: Sequence[Fault]) -> None:
        """Wait until the cluster has noticed the faults, and the TTLs of the hosts' silent clients have passed."""
        failing = {fault.host: fault.kind for fault in faults if fault.kind is not FaultKind.LINK}
        observers = self._healthy(faults)

        def alive() -> list[str]:
            return sorted(set(failing).intersection(*map(views.live_agents, observers)))

        self._wait("these agents to fail", alive)
        with self._guard:
            for name, kind in failing.items():
                self.model.agent_failed(name, time.monotonic(), running=kind in ISOLATING)
        self.log(f"failed agents: {sorted(failing)}")
        silent = [e for fault in faults for e in self.model.on(fault.host) if e.kind in BEATING and e.alive is False]
        dead_from = min(max((entry.dead_from for entry in silent), default=0), time.monotonic() + TTL_S)
        time.sleep(max(0.0 if failing or not faults else LINK_FAULT_S, dead_from - time.monotonic()))

    def await_local_dns(self, faults: Sequence[Fault]) -> None:
        """Wait until each isolated host has answered its clients' reports, and its DNS follows its own checks."""

        def problems(name: str) -> Iterator[str]:
            zones = views.resolve_all(self.hosts[name], self.services)
            for entry in self.model.on(name):
                recorded = entry.kind in CONSUL and entry.listed(expired=False)
                if recorded and entry.pending in (Action.START, Action.FAIL, Action.DEREGISTER):
                    yield f"no answer to {entry.pending} {entry.id}"
                elif (alive := entry.alive_on_cut_host) is not None:
                    yield from views.compare(entry, f"in the DNS of {name}", alive, zones)

        isolated = [fault.host for fault in faults if fault.kind in ISOLATING]
        self._wait("the cut hosts to follow their checks", lambda: [line for n in isolated for line in problems(n)])
        with self._guard:
            for name in isolated:
                self.model.pin(name)

    def heal(self, faults: Sequence[Fault], began: float) -> None:
        """End the faults that started at ``began``, and wait until the agents serve."""
        self.log("HEAL")
        for client in self._clients.values():
            client.healing = True
        self.site.network.heal()
        stopped = [fault for fault in faults if fault.kind not in _NETWORK_FAULTS]
        for fault in sorted(stopped, key=lambda fault: fault.kind is FaultKind.REPLACE):  # a join needs a quorum
            self._start_agent(fault)
        for fault in stopped:
            self.hosts[fault.host].agent.wait_ready(TIMEOUT_S)
            self.log(f"{fault.host} is ready")
            with self._guard:
                self.model.agent_returned(fault.host, time.monotonic() - began)

    def _start_agent(self, fault: Fault) -> None:
        host = self.hosts[fault.host]
        if fault.kind is FaultKind.FREEZE:
            host.agent.signal_processes(signal.SIGCONT)
            return
        if fault.kind in POWER_OFF:
            host.new_boot_id()
            self.site.network.plug(host.number)
            self.perform(Operation(Action.START, entry) for entry in fault.restarted)
        if fault.kind is FaultKind.REPLACE:
            host.reinstall()
            with self._guard:
                self.model.replace(host.name, time.monotonic())
            self.site.join(host)
            return
        if fault.kind is FaultKind.RECREATE:
            host.erase_disk()
            with self._guard:
                self.model.forget(host.name)
        host.agent.start()

    def _healthy(self, faults: Sequence[Fault]) -> list[Host]:
        """Return the nodes without a fault, first those that have all their links."""
        names = [name for name in NODES if all(fault.host != name for fault in faults)]
        return [self.hosts[name] for name in sorted(names, key=lambda name: any(f.peer == name for f in faults))]

    def _back_up(self) -> bytes:
        backup = self._insist(self.hosts[NODES[0]], "GET", "/api/v1/snapshot?consistency=strong")
        self.model.back_up()
        self.log("BACKUP")
        return backup.body

    def _restore(self, backup: bytes, host: Host) -> None:
        with self._guard:
            self.model.restore()
        self.log(f"RESTORE at {host}")
        self._history = self._insist(host, "PUT", "/api/v1/snapshot?force=true", backup).json()["history"]

    def _insist(self, host: Host, method: str, path: str, body: object = None) -> HttpResponse:
        send = partial(attempt, host, method, path, body, TIMEOUT_S, host.operator_token)
        response = eventually(send, TIMEOUT_S, f"{method} {path}")
        assert response is not None
        assert response.status == 200, f"{method} {path}: {response}"
        return response

    # Locks

    def _start_contests(self, contests: Sequence[Contest]) -> list[tuple[Contender, Contender]]:
        def contend(name: str, key: str, consul: bool) -> Contender:
            self._contenders.append(Contender(self.hosts[name], key, consul=consul))
            return self._contenders[-1]

        holders = [
            contend(c.holder, f"locks/{'consul' if c.consul else 'native'}-{len(self._contenders)}", c.consul)
            for c in contests
        ]
        self._wait("these locks to be acquired", lambda: [holder.key for holder in holders if not holder.acquired])
        pairs = [(holder, contend(c.rival, holder.key, c.consul)) for holder, c in zip(holders, contests, strict=True)]
        for holder, rival in pairs:
            self.log(f"{holder.host} holds {holder.key}, and {rival.host} wants it")
        return pairs

    def _await_rivals(self, pairs: Sequence[tuple[Contender, Contender]], faults: Sequence[Fault]) -> None:
        failed = {fault.host for fault in faults if fault.kind is not FaultKind.LINK}
        peers = {fault.peer for fault in faults}  # a node cannot write if its broken link leads to the leader
        rivals = [rival for holder, rival in pairs if holder.host.name in failed and rival.host.name not in peers]
        self._wait("these locks to change hands", lambda: [rival.key for rival in rivals if not rival.acquired])
        self._check_locks(pairs)

    def _end_contests(self, pairs: Sequence[tuple[Contender, Contender]]) -> None:
        for contender in itertools.chain(*pairs):
            contender.stop()
        self._check_locks(pairs)

    def _check_locks(self, pairs: Sequence[tuple[Contender, Contender]]) -> None:
        overlaps = [
            f"{rival.host} held {rival.key} from {rival.since - self._started:.1f} s, "
            f"and {holder.host} until {min(holder.until, time.monotonic()) - self._started:.1f} s"
            for holder, rival in pairs
            if holder.overlaps(rival)
        ]
        if overlaps:
            raise AssertionError("\n".join(["a lock had two holders:", *overlaps]))


def _dropped(fault: Fault) -> list[tuple[int, int]]:
    """Return the directions in which a fault drops packets, as pairs of host numbers."""
    host = NAMES.index(fault.host)
    others = [NAMES.index(fault.peer)] if fault.peer else [other for other in range(len(NAMES)) if other != host]
    outbound = [(host, other) for other in others] * (fault.kind in _NETWORK_FAULTS - {FaultKind.DEAF})
    inbound = [(other, host) for other in others] * (fault.kind in _NETWORK_FAULTS - {FaultKind.MUTE})
    return outbound + inbound


@contextlib.contextmanager
def running_fleet(folder: Path, plan: Plan, title: str) -> Iterator[Fleet]:
    """Start the hosts and carry out the plan's setup. A failure in the block shows ``title`` and all that was done."""
    with empty_site(folder) as site, contextlib.closing(Fleet(site, plan)) as fleet:
        try:
            site.start()
            fleet.log("the cluster is set up")
            with fleet.watcher.watching(fleet.site.hosts, fleet.services):
                fleet.perform(plan.setup)
                fleet.converge()
                yield fleet
        except Exception as error:
            error.add_note("\n".join([f"\n{title}; the agents' logs are in {folder}", *fleet.journal]))
            fleet.log(f"FAILED: {title}: {error}")
            raise
        finally:
            (folder / "journal.txt").write_text("\n".join(fleet.journal))
