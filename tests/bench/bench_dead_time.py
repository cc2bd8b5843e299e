"""Measure how long a dead container, process or host stays in the DNS answers of another host, beside Consul.

``make bench`` runs it. docs/internals/benchmarks.md describes the method.

    bench_dead_time.py                              run everything (about 9 minutes) and print the tables
    bench_dead_time.py Container Host               run only the events with these prefixes
    bench_dead_time.py Called                       run only the victims that get calls and have no check
    bench_dead_time.py --page docs/performance.md   also put the headline rows on that page
"""

import contextlib
import http.client
import itertools
import os
import random
import signal
import sys
import tempfile
import threading
import time
from collections.abc import Callable, Iterator
from concurrent.futures import ThreadPoolExecutor
from functools import partial
from pathlib import Path
from typing import Any, NamedTuple

import requests

from harness.bench import deadlocking_server, steady_calls
from harness.bench.consul_agents import CONSUL_DNS_PORT, consul_agents
from harness.bench.consul_run import TTL_S
from harness.bench.report import EN_DASH, Range, Report
from harness.bench.runner import parse_options, program_version, progress, publishing
from harness.bench.steady_calls import CONSUL_URL
from harness.cluster.dns_query import query_dns
from harness.cluster.hosts import DNS_PORT, HTTP_PORT
from harness.cluster.mesh import TIMEOUT_S, Mesh, descendants, get, inside, mesh_cluster
from harness.cluster.requirements import PROGRAM, require_client
from harness.cluster.setup_hosts import Machine
from harness.consul.server import Consul
from harness.containers.engine_base import Engine
from harness.containers.engines import docker
from harness.waiting import eventually

VICTIMS = 10  # for each event of a container or a process
HOST_ROUNDS = 3
LONE_ROUNDS = 5
INTERVAL_S = 10  # the default of a container's check, and a multiple of the time between heartbeats
REST_S = 6  # a host that returns suspects the others, and Consul needs time to refute that
POLL_MIN_S, POLL_MAX_S = 0.01, 0.2
HTTPD = "busybox httpd -f -h /etc -p"
DEADLOCKING = f"{sys.executable} -S {deadlocking_server.__file__}"
CHECK_PATH = "/hosts"
CALLS_PER_S = steady_calls.CALLS_PER_S / 3  # the share of one of three providers


class System(NamedTuple):
    """The local endpoints of discovery or Consul."""

    url: str
    dns_port: int
    domain: str


OURS = System(f"http://127.0.0.1:{HTTP_PORT}", DNS_PORT, "default.svc.cluster.local")
THEIRS = System(CONSUL_URL, CONSUL_DNS_PORT, "service.consul")
SYSTEMS = OURS, THEIRS
Trial = dict[System, float]
"""The seconds from one event until its victim left the answers of each system."""


class Victim(NamedTuple):
    """A web server that both systems list in a service of its own. ``pids`` finds its processes."""

    service: str
    port: int
    host: Machine
    started: float
    pids: Callable[[], list[int]]


class Site:
    """Both clusters. The victims run on ``worker``, and all queries go to ``witness``."""

    def __init__(self, mesh: Mesh, agents: list[Consul], engine: Engine) -> None:
        self.mesh, self._agents, self._engine = mesh, agents, engine
        self.witness, self.worker = mesh.edges
        self._token_file = mesh.token("register:default")
        self._ports = itertools.count(10_000)

    def _register(self, system: System, host: Machine, service: str, port: int, **fields: Any) -> None:
        body = {"Name": service, "Address": host.address, "Port": port, **fields}
        headers = {"X-Consul-Token": self._token_file.read_text().strip()} if system is OURS else {}
        url = f"{system.url}/v1/agent/service/register"
        with inside(host):
            requests.put(url, json=body, headers=headers, timeout=TIMEOUT_S).raise_for_status()

    def _register_checked(self, system: System, host: Machine, service: str, port: int) -> None:
        check = {"HTTP": f"http://{host.address}:{port}{CHECK_PATH}", "Interval": f"{INTERVAL_S}s"}
        self._register(system, host, service, port, Check=check)

    def _new_service(self) -> tuple[str, int]:
        """Return a new service and its port. It has an instance at the witness, because a lone suspect stays in DNS."""
        port = next(self._ports)
        service = f"web-{port}"
        for system in SYSTEMS:
            self._register(system, self.witness, service, port)
        return service, port

    def container(self, has_check: bool = True) -> Victim:
        """Start a container that its labels register with discovery. In Consul, it always has an HTTP check."""
        service, port = self._new_service()
        labels = {"discovery.service": service, "discovery.address": "published"}
        if has_check:
            labels["discovery.check.http"] = CHECK_PATH
        published = {"PortBindings": {"80/tcp": [{"HostPort": str(port)}]}}
        command = f"{HTTPD} 80".split()
        container = self._engine.run(service, *command, labels=labels, host=published, ExposedPorts={"80/tcp": {}})
        self._register_checked(THEIRS, self.worker, service, port)
        return Victim(service, port, self.worker, time.monotonic(), lambda: [container.pid])

    def checked_process(self) -> Victim:
        """Start a process, and send both systems the same registration with an HTTP check."""
        service, port = self._new_service()
        process = self.worker.start(f"exec {HTTPD} {port}", "victims.log")
        for system in SYSTEMS:
            self._register_checked(system, self.worker, service, port)
        return Victim(service, port, self.worker, time.monotonic(), lambda: descendants(process.pid))

    def _run_command(self, service: str, port: int) -> str:
        return f"discovery run {service} --port {port} --token-file {self._token_file} --"

    def deadlocking_process(self) -> Victim:
        """Start a server below ``discovery run``, which is no victim. Consul needs an HTTP check to notice anything."""
        service, port = self._new_service()
        process = self.worker.start(f"exec {self._run_command(service, port)} {DEADLOCKING} {port}", "victims.log")
        self._register_checked(THEIRS, self.worker, service, port)
        arguments = f"{DEADLOCKING} {port}".split()
        return Victim(service, port, self.worker, time.monotonic(), lambda: descendants(process.pid, *arguments)[-1:])

    def renewing_process(self, host: Machine | None = None) -> Victim:
        """Start a process below two wrappers, each of which sends heartbeats to one system."""
        host = host or self.worker
        service, port = self._new_service()
        ours = self._run_command(service, port)
        theirs = f"{sys.executable} -m harness.bench.consul_run {CONSUL_URL} {service} {port} plain"
        # In the other order, the death of ours would send SIGTERM to theirs, which would then tell Consul.
        process = host.start(f"exec {theirs} {ours} {HTTPD} {port}", "victims.log")
        victim = Victim(service, port, host, time.monotonic(), lambda: descendants(process.pid))
        self.wait_listed(victim)  # wrappers that start together would delay each other's first heartbeats
        return victim

    def _resolve(self, system: System, victim: Victim) -> set[str]:
        """Return the witness's answer for the victim's service, which is empty after an error or a timeout."""
        name = f"{victim.service}.{system.domain}"
        with inside(self.witness), contextlib.suppress(TimeoutError):
            return set(query_dns(("127.0.0.1", system.dns_port), name, timeout_s=POLL_MAX_S).answers)
        return set()

    def wait_listed(self, victim: Victim) -> None:
        """Wait until both systems answer with the victim and the witness."""
        both = {victim.host.address, self.witness.address}
        for system in SYSTEMS:
            eventually(lambda: self._resolve(system, victim) == both, TIMEOUT_S, f"{victim.service}.{system.domain}")  # noqa: B023

    @contextlib.contextmanager
    def calling(self, victim: Victim) -> Iterator[None]:
        """Call the victim from the witness during the block, on new connections, even if earlier calls hang."""
        stop = threading.Event()

        def call() -> None:
            connection = http.client.HTTPConnection(victim.host.address, victim.port, timeout=steady_calls.TIMEOUT_S)
            with contextlib.closing(connection), contextlib.suppress(OSError):
                connection.request("GET", CHECK_PATH)
                connection.getresponse().read()

        def call_steadily() -> None:
            with inside(self.witness):
                while not stop.wait(1 / CALLS_PER_S):
                    threading.Thread(target=call).start()

        threading.Thread(target=call_steadily).start()
        try:
            yield
        finally:
            stop.set()

    def time_removal(self, victim: Victim, died: float) -> Trial:
        """Wait until both systems answer with only the witness, and return how long each took."""

        def wait(system: System) -> float:
            while self._resolve(system, victim) != {self.witness.address}:
                waited_s = time.monotonic() - died
                if waited_s > TIMEOUT_S:
                    raise TimeoutError(f"{victim.service}.{system.domain} is still wrong after {waited_s:.0f} s")
                time.sleep(min(POLL_MIN_S + waited_s / 20, POLL_MAX_S))  # only short times need frequent queries
            return time.monotonic() - died

        with ThreadPoolExecutor(len(SYSTEMS)) as pool:
            return dict(zip(SYSTEMS, pool.map(wait, SYSTEMS), strict=True))

    def align_leaders(self) -> Machine:
        """Wait until Consul's servers are healthy, move our leader to the host of its leader, and return that host."""

        def consul_leader() -> Machine | None:
            with self.mesh.network.inside():
                response = self._agents[0].request("GET", "/v1/operator/autopilot/health")
            if response.status != 200 or not response.json()["FailureTolerance"]:
                return None
            leaders = [server["Name"] for server in response.json()["Servers"] if server["Leader"]]
            return next((host for host in self.mesh.nodes if host.name in leaders), None)

        host = eventually(consul_leader, TIMEOUT_S, "healthy Consul servers")
        assert host is not None
        eventually(lambda: self.mesh.request("POST", "cluster/leader", {"to": host.name}), TIMEOUT_S, "the transfer")
        return host


def join_with_engine(mesh: Mesh, host: Machine, engine: Engine) -> None:
    """Add an edge that tracks the engine's containers."""
    join = mesh.nodes[0].output("discovery tokens join --edge --containers")
    host.output(join.strip().removesuffix(" --containers"))  # the token's permission is enough
    mesh.edges.append(host)
    # On a real host the tracker sees the engine's processes. The machine's PID namespace would hide them here.
    mesh.stop_daemon(host)
    mounts = f"mount --bind {host.folder}/etc /etc && mount --bind {host.folder}/lib /var/lib"
    files = "--config /etc/discovery/discovery.toml --ca-file /etc/discovery/ca.pem"
    edge = f"{PROGRAM} edge {files} --containers-engine {engine.url} --containers-host-address {host.address}"
    engine.sandbox.start(["unshare", "--mount", "sh", "-c", f"{mounts} && exec {edge}"], "edge.log")
    try:
        eventually(lambda: get(host, HTTP_PORT, "/readyz").status == http.client.OK, TIMEOUT_S / 2, "the edge")
    except TimeoutError as error:
        raise TimeoutError(f"{error}\n{(engine.sandbox.folder / 'edge.log').read_text()}") from None


@contextlib.contextmanager
def running_site(folder: Path) -> Iterator[Site]:
    """Run three nodes, an edge, and an edge with Docker during the block, each beside a Consul agent."""
    with mesh_cluster(folder, nodes=3, edges=1, spares=1) as mesh, contextlib.ExitStack() as stack:
        (worker,) = mesh.spares
        engine = stack.enter_context(docker(mesh.network.names[worker.number]))
        stack.callback(mesh.stop_daemon, worker)
        join_with_engine(mesh, worker, engine)
        # A server that Consul has removed would need minutes to return for the next round.
        agents = stack.enter_context(consul_agents(mesh, autopilot={"cleanup_dead_servers": False}))
        yield Site(mesh, agents, engine)


class Event(NamedTuple):
    """A row of the table: what happens, and how each system notices it. ``goal_s`` is 0 if it has none."""

    name: str
    ours: str
    theirs: str
    goal_s: float = 0

    @property
    def has_calls(self) -> bool:
        return self.ours == QUEUE


CHECK, TTL, QUEUE = "1 failed check", f"TTL of {TTL_S} s", "accept queue"
LONE_CONTAINER = Event("Called container frozen", QUEUE, CHECK, goal_s=5)
SIGNALS: dict[Event, tuple[Callable[[Site], Victim], signal.Signals]] = {
    Event("Container killed", "container tracker", CHECK): (Site.container, signal.SIGKILL),
    Event("Container frozen", CHECK, CHECK): (Site.container, signal.SIGSTOP),
    Event("Process with a check killed", "closed port", CHECK): (Site.checked_process, signal.SIGKILL),
    Event("Process with a check frozen", "1 check in the accept queue", CHECK): (Site.checked_process, signal.SIGSTOP),
    Event("Process with heartbeats killed", "closed port", TTL): (Site.renewing_process, signal.SIGKILL),
    Event("Process with heartbeats frozen", TTL, TTL): (Site.renewing_process, signal.SIGSTOP),
    Event("Called process deadlocked", QUEUE, CHECK, goal_s=2): (Site.deadlocking_process, signal.SIGUSR1),
    Event("Called process frozen", QUEUE, TTL, goal_s=2): (Site.renewing_process, signal.SIGSTOP),
    LONE_CONTAINER: (partial(Site.container, has_check=False), signal.SIGSTOP),
    Event("Called containers frozen, ten in 10 s", QUEUE, CHECK): (
        partial(Site.container, has_check=False),
        signal.SIGSTOP,
    ),
}
EDGE_LOST = Event("Host of an edge lost", "TCP probes", "gossip")
LEADER_LOST = Event("Host of the leader lost", "election, TCP probes", "election, gossip")


def send(pids: list[int], number: signal.Signals) -> None:
    for pid in pids:
        with contextlib.suppress(ProcessLookupError):
            os.kill(pid, number)


def signal_victims(site: Site, events: list[Event]) -> Iterator[tuple[Event, Trial]]:
    """Start the victims of each event, and signal them within one interval, at evenly spread phases of their timers.

    The events take turns. Together, their victims and this script's queries would overload a small machine.
    """

    def trial(event: Event, victim: Victim, pids: list[int], phase_s: float) -> tuple[Event, Trial]:
        with site.calling(victim) if event.has_calls else contextlib.nullcontext():
            time.sleep((victim.started + phase_s - time.monotonic()) % INTERVAL_S)
            site.wait_listed(victim)
            _, number = SIGNALS[event]
            died = time.monotonic()
            send(pids, number)
            return event, site.time_removal(victim, died)

    for event in events:
        plans = []
        progress(event.name, "starting the victims")
        start, _ = SIGNALS[event]
        victims = [start(site) for _ in range(VICTIMS)]
        for index, victim in enumerate(victims):
            site.wait_listed(victim)  # only then do all its processes exist
            plans.append((event, victim, victim.pids(), (index + random.random()) * INTERVAL_S / VICTIMS))
        with ThreadPoolExecutor(VICTIMS) as pool:
            yield from pool.map(lambda plan: trial(*plan), plans)
        for _, _, pids, _ in plans:
            if SIGNALS[event][1] != signal.SIGKILL:  # the pid of a killed victim may belong to another process by now
                send(pids, signal.SIGKILL)


def freeze_lone_containers(site: Site, events: list[Event]) -> Iterator[tuple[Event, Trial]]:
    """Freeze one container at a time."""
    for index, event in enumerate(events * LONE_ROUNDS):
        start, number = SIGNALS[event]
        victim = start(site)
        site.wait_listed(victim)
        (pid,) = victim.pids()
        with site.calling(victim):
            time.sleep((index + random.random()) * INTERVAL_S / LONE_ROUNDS)  # at every phase of Consul's check
            os.kill(pid, number)
            yield event, site.time_removal(victim, time.monotonic())
        os.kill(pid, signal.SIGKILL)


def lose_hosts(site: Site, events: list[Event]) -> Iterator[tuple[Event, Trial]]:
    """Drop all packets of one host at a time, until both systems have noticed."""
    victims = {host: site.renewing_process(host) for host in (*site.mesh.nodes, site.worker)}
    for event in events * HOST_ROUNDS:
        for victim in victims.values():
            site.wait_listed(victim)
        leader = site.align_leaders()
        host = leader if event is LEADER_LOST else site.worker
        time.sleep(REST_S + random.random())  # both systems watch hosts in cycles of a second
        site.wait_listed(victims[host])
        site.mesh.network.isolate(host.number)
        yield event, site.time_removal(victims[host], time.monotonic())
        site.mesh.network.heal()


def summary(seconds: list[float]) -> str:
    """Return the median and the range."""
    median, shortest, longest = Range.of(seconds)
    digits = 2 if median < 1 else 1
    return f"{median:.{digits}f} s ({shortest:.{digits}f}{EN_DASH}{longest:.{digits}f})"


def main() -> None:
    events = [*SIGNALS, EDGE_LOST, LEADER_LOST]
    options = parse_options(
        "The benchmark of the time in DNS after a failure.", [event.name for event in events], publishes=True
    )
    trials: dict[Event, list[Trial]] = {event: [] for event in events if options.selects(event.name)}
    report = Report([program_version(require_client("consul"), "version")])
    with (
        publishing("dead time", report, options.page),
        tempfile.TemporaryDirectory() as folder,
        running_site(Path(folder)) as site,
    ):
        lone = freeze_lone_containers(site, [event for event in trials if event is LONE_CONTAINER])
        signaled = signal_victims(site, [event for event in trials if event in SIGNALS and event is not LONE_CONTAINER])
        lost = lose_hosts(site, [event for event in trials if event not in SIGNALS])
        for event, trial in itertools.chain(lone, signaled, lost):
            progress(event.name, f"discovery {trial[OURS]:.2f} s, Consul {trial[THEIRS]:.2f} s")
            trials[event].append(trial)
        for event, results in trials.items():
            cells = {
                "Event": event.name,
                "discovery": summary([trial[OURS] for trial in results]),
                report.programs[0].capitalize(): summary([trial[THEIRS] for trial in results]),
            }
            report.table("Dead time", *cells, "discovery relies on", "Consul relies on")
            report.row("Dead time", *cells.values(), event.ours, event.theirs)
            report.headline(cells)
            if event.goal_s:
                slowest = Range.of([max(trial[OURS] for trial in results)])
                report.check_goal(f"{event.name}: seconds for the slowest victim", slowest, event.goal_s)


if __name__ == "__main__":
    main()
