"""Carry out a plan on three nodes and two edges from ``init`` and ``join``, and check them against the model."""

import contextlib
import http.client
import itertools
import os
import threading
import time
from collections.abc import Callable, Collection, Iterable, Iterator, Sequence
from concurrent.futures import ThreadPoolExecutor
from dataclasses import replace
from functools import partial
from pathlib import Path
from typing import Final

from harness.cluster.nodes import HttpResponse
from harness.fleet import callers, freshness, symptoms, views
from harness.fleet.clients import Client, attempt
from harness.fleet.faults import BALLAST, Ballast, Injector
from harness.fleet.locks import Contender
from harness.fleet.model import BEATING, COPY_AGE_S, TTL_S, Action, Model
from harness.fleet.plan import (
    EDGES,
    FAILING,
    ISOLATING,
    NAMES,
    NODES,
    OFFLINE,
    POWER_OFF,
    RESTARTING,
    UNINTERRUPTED,
    Contest,
    Fault,
    FaultKind,
    Operation,
    Plan,
    Round,
    disturbed,
    healthy_nodes,
)
from harness.fleet.site import Host, Site, empty_site
from harness.waiting import eventually

TIMEOUT_S: Final = float(os.environ.get("FLEET_TIMEOUT_S", "90"))
POLL_S: Final = 0.5
OPERATION_GAP_S: Final = 0.05
LASTING_S: Final = 15.0  # longer than the lease of an agent
SLOW_WAIT_S: Final = 10.0
OFFLINE_ANSWER_S: Final = 2.0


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
        self.ledger = freshness.Ledger(self._violate)
        self._injector = Injector(site)
        self._ballast: Ballast | None = None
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
        if self._ballast:
            self._ballast.stop()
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
        leaked = self._leak_token()
        backup = self._back_up() if step.restore else b""
        reverted = _hosts_with(step.faults, {FaultKind.REVERT})
        for name in reverted:
            self._copy_disk(name)
        copied = time.monotonic()
        if step.quiet:
            self.perform(step.quiet)
            self.converge()
        if reverted:
            time.sleep(max(0.0, copied + COPY_AGE_S - time.monotonic()))
        self._move_leader_from(_hosts_with(step.faults, {FaultKind.SLOW, FaultKind.REVERT}))
        pairs, observer = self._start_contests(step.contests), self.healthy(step.faults)[0]
        if step.brief_s:  # the faults may cost the quorum
            self._revoke(*leaked, observer)
        began = time.monotonic()
        self.inject(step.faults)
        if step.restore:
            if not step.brief_s:
                self._revoke(*leaked, observer)
            self._restore(backup, observer, step.faults)
        self.perform(step.early)
        if step.brief_s:
            time.sleep(max(0.0, began + step.brief_s - time.monotonic()))
        else:
            if not step.restore:
                self._revoke(*leaked, observer)
            self.await_failure(step.faults, began)
            self.await_symptoms(step.faults)
        self.perform(step.late)
        if not step.brief_s:
            self.await_own_views(_hosts_with(step.faults, ISOLATING))
            self._await_rivals(pairs, step.faults)
        self.heal(step.faults, began)
        self.converge()
        self._end_contests(pairs)
        self.wait("`discovery status` to be healthy", lambda: symptoms.problems(observer.status()))

    def finish(self) -> None:
        """Check that the agreement outlasts a TTL, that what has expired is gone, and that revoked tokens stay so."""
        time.sleep(TTL_S + 1)
        self.converge(expired=True)
        for each in self.ledger.revocations:
            self._await_token(each.name, each.secret, 401)
        keys = self._insist(self.site[NODES[0]], "GET", f"{freshness.FORBIDDEN_KEYS}?prefix=true&consistency=strong")
        assert not keys.json()["items"], f"a write with a revoked token took effect: {keys.json()}"

    def converge(self, *, expired: bool = False) -> None:
        """Wait until every interface of every host equals the model, and no process is busy."""
        self.wait("the hosts to agree with the model", lambda: self._differences(expired=expired))
        with self._guard:
            self.model.settle(time.monotonic())
            self.watcher.cut = self.watcher.restarting = self.watcher.copied = ()
            for client in self._clients.values():
                client.healing = False
        self.log("all hosts agree with the model")
        self.wait("all processes to rest", lambda: symptoms.busy_processes(self.site))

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
        shown = {host.name: views.full_copy(host, self.services) for host in self.site}
        history, revision = quick.position
        behind = [name for name, view in shown.items() if view.position[0] != history or view.position[1] < revision]
        lagging = [f"{name} has not reached revision {revision} of history {history}" for name in behind]
        return lagging + views.differences(self.model, shown, leases, expired=expired)

    def wait(self, what: str, problems: Callable[[], Iterable[str]]) -> None:
        """Wait until there are no ``problems``. Fail at once after a violation."""
        started, logged = time.monotonic(), 0
        while True:
            try:
                found = list(problems())
            except (OSError, http.client.HTTPException) as error:
                found = [repr(error)]
            if self.violations:
                raise AssertionError("\n".join(self.violations))
            if not found:
                return
            waited_s = time.monotonic() - started
            if waited_s > TIMEOUT_S:
                raise AssertionError("\n".join([f"timed out after {TIMEOUT_S:g} s waiting for {what}:", *found]))
            if waited_s > (logged + 1) * SLOW_WAIT_S:
                logged += 1
                self.log(f"still waiting for {what}: {'; '.join(found)[:1000]}")
            time.sleep(POLL_S)

    # Faults

    def inject(self, faults: Sequence[Fault]) -> None:
        """Start faults."""
        self.watcher.cut = _hosts_with(faults, ISOLATING | {FaultKind.LINK})
        self.watcher.restarting = _hosts_with(faults, RESTARTING)
        self.watcher.copied = _hosts_with(faults, {FaultKind.COPY})
        with self._guard:
            self.model.disturb(disturbed(faults))
            for name in _hosts_with(faults, UNINTERRUPTED):
                self.model.pin(name)
            for name in _hosts_with(faults, {FaultKind.REVERT}):
                self.model.revert_disk(name)
        self._injector.cut(faults)
        for fault in faults:
            self.log(f"FAULT: {fault}")
            self._injector.start(fault)
            if fault.kind in POWER_OFF:
                self._stop_applications(fault.host)
        if _hosts_with(faults, {FaultKind.SLOW}):
            self._ballast = Ballast(self.healthy(faults))

    def _stop_applications(self, name: str) -> None:
        for entry in self.model.on(name):
            self._clients[entry.id].stop_application()
        with self._guard:
            self.model.power_off(name, time.monotonic())

    def _copy_disk(self, name: str) -> None:
        self._injector.copy_disk(name)
        self.model.copy_disk(name)
        self.log(f"copied the disk of {name}")

    def _move_leader_from(self, names: Collection[str]) -> None:
        """Make these hosts followers. A leader does not lag, and its successor knows nothing of its former disk."""
        target = self.site[next(name for name in NODES if name not in names)]

        def still_leading() -> list[str]:
            leader = views.read(target, "/api/v1/cluster")[0]["leader"]
            if leader in names:
                attempt(target, "POST", "/api/v1/cluster/leader", {"to": target.name}, token=target.operator_token)
            return [f"the leader is {leader}"] if not leader or leader in names else []

        self.wait("another leader", still_leading)

    def await_failure(self, faults: Sequence[Fault], began: float) -> None:
        """Wait until the cluster has noticed the faults, and the TTLs of the hosts' silent clients have passed."""
        failing = {fault.host: fault.kind for fault in faults if fault.kind in FAILING}
        observers = self.healthy(faults)

        def alive() -> list[str]:
            return sorted(set(failing).intersection(*map(views.live_agents, observers)))

        self.wait("these agents to fail", alive)
        with self._guard:
            for name, kind in failing.items():
                self.model.agent_failed(name, time.monotonic(), running=kind in OFFLINE)
        self.log(f"failed agents: {sorted(failing)}")
        silent = [e for fault in faults for e in self.model.on(fault.host) if e.kind in BEATING and e.alive is False]
        dead_from = min(max((entry.dead_from for entry in silent), default=0), time.monotonic() + TTL_S)
        until = max(dead_from, began + LASTING_S if len(failing) < len(faults) else 0)
        time.sleep(max(0.0, until - time.monotonic()))

    def await_symptoms(self, faults: Sequence[Fault]) -> None:
        """Wait until a lagging host acts like one without a leader, and ``discovery status`` has reported each fault.

        A single broken link leaves every host connected, and a host with a reverted disk may have repaired itself.
        """
        edges = [self.site[name] for name in EDGES if all(fault.host != name for fault in faults)]

        def await_lag(name: str) -> None:
            self.wait(f"{name} to act like a host without a leader", partial(symptoms.of_lag, self.site[name], edges))

        with ThreadPoolExecutor() as pool:
            list(pool.map(await_lag, _hosts_with(faults, {FaultKind.SLOW})))
        missing = [fault for fault in faults if fault.kind is not FaultKind.LINK]
        observer = self.healthy(faults)[0]

        def is_repaired(fault: Fault) -> bool:
            return fault.kind is FaultKind.REVERT and self.site[fault.host].request("GET", "/readyz").status == 200

        def unreported() -> list[str]:
            missing[:] = [fault for fault in missing if not is_repaired(fault)]
            if not missing:
                return []
            status = observer.status()
            missing[:] = [fault for fault in missing if not symptoms.is_reported_at(status, fault, self.site)]
            return [*map(str, missing), f"it reports {symptoms.problems(status)}"] if missing else []

        self.wait("`discovery status` to report these faults", unreported)
        self.log("`discovery status` has reported the faults")

    def await_own_views(self, isolated: Sequence[str]) -> None:
        """Wait until each isolated host has answered its clients' reports, and its interfaces follow its checks."""

        def problems(name: str) -> Iterator[str]:
            services = {entry.service for entry in self.model.on(name)}
            offers = {service: callers.ask(self.hosts[name], service) for service in services}
            for entry in self.model.on(name):
                if entry.awaits_cut_host and entry.listed(expired=False):
                    yield f"no answer to {entry.pending} {entry.id}"
                elif (alive := entry.alive_on_cut_host) is not None:
                    yield from views.compare(entry, f"offered by {name}", alive, offers[entry.service])

        self.wait("the cut hosts to follow their checks", lambda: [line for n in isolated for line in problems(n)])
        with self._guard:
            for name in isolated:
                self.model.pin(name)

    def heal(self, faults: Sequence[Fault], began: float) -> None:
        """End the faults that started at ``began``, and wait until the agents serve."""
        for name in _hosts_with(faults, {FaultKind.FULL_OFFLINE}):
            time.sleep(OFFLINE_ANSWER_S)
            self.site[name].agent.kill()
            self.log(f"killed {name}")
        self.log("HEAL")
        for client in self._clients.values():
            client.healing = True
        if self._ballast:
            self._ballast.stop()
            self.log(f"{self._ballast.written} writes of ballast")
        self._injector.cut(())
        for fault in sorted(faults, key=lambda fault: fault.kind is FaultKind.REPLACE):  # a join needs a quorum
            self._end(fault)
        for name in _hosts_with(faults, RESTARTING | {FaultKind.FREEZE}):
            self.site[name].agent.wait_ready(TIMEOUT_S)
            self.log(f"{name} is ready")
            with self._guard:
                self.model.agent_returned(name, time.monotonic() - began)
        if self._ballast:
            self._insist(self.healthy(faults)[0], "DELETE", f"{BALLAST}?prefix=true")
        self._ballast = None

    def _end(self, fault: Fault) -> None:
        with self._guard:
            if fault.kind is FaultKind.REPLACE:
                self.model.replace(fault.host, time.monotonic())
            elif fault.kind is FaultKind.RECREATE:
                self.model.forget(fault.host)
        self.perform(Operation(Action.START, entry) for entry in fault.restarted)
        self._injector.end(fault)

    def healthy(self, faults: Sequence[Fault]) -> list[Host]:
        """Return the hosts of :func:`healthy_nodes`."""
        return [self.hosts[name] for name in healthy_nodes(faults)]

    def _back_up(self) -> bytes:
        backup = self._insist(self.hosts[NODES[0]], "GET", "/api/v1/snapshot?consistency=strong")
        self.model.back_up()
        self.log("BACKUP")
        return backup.body

    def _restore(self, backup: bytes, host: Host, faults: Sequence[Fault]) -> None:
        with self._guard:
            self.model.restore([fault.host for fault in faults])
        self.ledger.restoring()
        self.log(f"RESTORE at {host}")
        self._history = self._insist(host, "PUT", "/api/v1/snapshot?force=true", backup).json()["history"]

    def _insist(
        self, host: Host, method: str, path: str, body: object = None, expected: Collection[int] = (200,)
    ) -> HttpResponse:
        """Repeat an operator's request until it is answered."""
        send = partial(attempt, host, method, path, body, TIMEOUT_S, host.operator_token)
        response = eventually(send, TIMEOUT_S, f"{method} {path}")
        assert response is not None
        assert response.status in expected, f"{method} {path}: {response}"
        return response

    # Tokens

    def _leak_token(self) -> tuple[str, str]:
        """Create a token that works at every host. Return its name and its secret."""
        name = f"leaked-{len(self.ledger.revocations) + 1}"
        secret = self.site.create_token(name, freshness.LEAKED_RULES)
        self._await_token(name, secret, 200)
        return name, secret

    def _revoke(self, name: str, secret: str, host: Host) -> None:
        self._insist(host, "DELETE", f"/api/v1/tokens/{name}", expected=(200, 204, 404))  # 404 answers a repetition
        self.ledger.revocations.append(freshness.Revocation(name, secret, time.monotonic()))
        self.log(f"REVOKED {name} at {host}")

    def _await_token(self, name: str, secret: str, expected: int) -> None:
        def others() -> list[str]:
            statuses = {host: host.request("GET", freshness.BEACON, token=secret).status for host in self.site}
            return [f"{host} answers {status}" for host, status in statuses.items() if status != expected]

        self.wait(f"all hosts to answer {expected} to the token {name}", others)

    # Locks

    def _start_contests(self, contests: Sequence[Contest]) -> list[tuple[Contender, Contender]]:
        def contend(name: str, key: str, consul: bool) -> Contender:
            self._contenders.append(Contender(self.hosts[name], key, consul=consul))
            return self._contenders[-1]

        holders = [
            contend(c.holder, f"locks/{'consul' if c.consul else 'native'}-{len(self._contenders)}", c.consul)
            for c in contests
        ]
        self.wait("these locks to be acquired", lambda: [holder.key for holder in holders if not holder.acquired])
        pairs = [(holder, contend(c.rival, holder.key, c.consul)) for holder, c in zip(holders, contests, strict=True)]
        for holder, rival in pairs:
            self.log(f"{holder.host} holds {holder.key}, and {rival.host} wants it")
        return pairs

    def _await_rivals(self, pairs: Sequence[tuple[Contender, Contender]], faults: Sequence[Fault]) -> None:
        failed = _hosts_with(faults, FAILING)
        peers = {fault.peer for fault in faults}  # a node cannot write if its broken link leads to the leader
        rivals = [rival for holder, rival in pairs if holder.host.name in failed and rival.host.name not in peers]
        self.wait("these locks to change hands", lambda: [rival.key for rival in rivals if not rival.acquired])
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


def _hosts_with(faults: Sequence[Fault], kinds: Collection[FaultKind]) -> list[str]:
    return [fault.host for fault in faults if fault.kind in kinds]


@contextlib.contextmanager
def running_fleet(folder: Path, plan: Plan, title: str) -> Iterator[Fleet]:
    """Start the hosts and carry out the plan's setup. A failure in the block shows ``title`` and all that was done."""
    with empty_site(folder) as site, contextlib.closing(Fleet(site, plan)) as fleet:
        try:
            site.start()
            fleet.log("the cluster is set up")
            with fleet.watcher.watching(fleet.site.hosts, fleet.services), freshness.probing(site, fleet.ledger):
                fleet.perform(plan.setup)
                fleet.converge()
                yield fleet
        except Exception as error:
            error.add_note("\n".join([f"\n{title}; the agents' logs are in {folder}", *fleet.journal]))
            fleet.log(f"FAILED: {title}: {error}")
            raise
        finally:
            (folder / "journal.txt").write_text("\n".join(fleet.journal))
