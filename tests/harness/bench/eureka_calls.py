"""The calls of Spring applications after a provider is killed, frozen, lost or deployed, beside Eureka.

At the default settings, an event takes minutes to settle. Each therefore has its own service, and all happen at once.
The caller departs from the defaults only in its timeout of 2 s, and has no Spring Retry. A deployment sends SIGTERM
without a drain. Both registries have 100 more instances, or Eureka's self-preservation would keep the dead providers.
"""

import contextlib
import itertools
import json
import re
import signal
import sys
import threading
import time
import zipfile
from collections.abc import Iterator
from pathlib import Path
from typing import Final

import requests

from harness.bench.runner import progress
from harness.bench.steady_calls import Outcome
from harness.cluster.mesh import Mesh, inside, mesh_cluster
from harness.cluster.requirements import require_client
from harness.cluster.setup_hosts import Machine
from harness.eureka.differential import registration
from harness.eureka.programs import SERVER_PORT, START_S, Program, eureka_server, name_hosts, spring_app
from harness.waiting import eventually

OURS, THEIRS = "discovery", "Eureka"
EVENTS: Final = ("Killed", "Frozen", "Lost host", "Deployed")
PORTS: Final = {case: port for port, case in enumerate(itertools.product((OURS, THEIRS), EVENTS), 8080)}
CALLER_PORTS: Final = {OURS: 9000, THEIRS: 9001}
CALLS_PER_S: Final = 3  # for each of the eight cases, whose calls pass through two JVMs
BYSTANDERS: Final = 100
HEARTBEAT_S: Final = 30
CACHES_S: Final = 95  # Eureka's responses, the client's registry and the load balancer's list
EVENT_MAX_S: Final = 2 * 90 + 60 + CACHES_S + 15  # Eureka evicts after twice the lease, once a minute
QUIET_S: Final = 8
Case = tuple[str, str]
"""A registry and an event."""


def server_version() -> str:
    """Return the name and version of the Eureka server."""
    with zipfile.ZipFile(require_client("eureka-server.jar")) as jar:
        [version] = re.findall(r"eureka-core-([\d.]+)\.jar", " ".join(jar.namelist()))
    return f"Eureka {version}"


@contextlib.contextmanager
def _bystanders(host: Machine, urls: list[str]) -> Iterator[None]:
    """Keep other instances registered. Without them, Eureka's self-preservation would never evict the victims."""
    done = threading.Event()

    def renew() -> None:
        due = time.monotonic()
        for number in itertools.cycle(range(1, BYSTANDERS + 1)):
            body = registration(number)
            for url in urls:
                if not requests.put(f"{url}apps/ORDERS/{body['instance']['instanceId']}", timeout=60).ok:
                    requests.post(f"{url}apps/ORDERS", json=body, timeout=60).raise_for_status()
            due += HEARTBEAT_S / BYSTANDERS
            if done.wait(due - time.monotonic()):
                return

    thread = threading.Thread(target=renew)
    with inside(host):
        thread.start()
    try:
        yield
    finally:
        done.set()
        thread.join()


def _service(event: str) -> str:
    return event.lower().replace(" ", "-")


class _Site:
    """Three providers for each case on the first three edges, and a caller for each registry on the last.

    The first provider of a case is its victim. Those that are lost with their host have the fourth edge to themselves.
    """

    def __init__(self, mesh: Mesh) -> None:
        *self._hosts, self._lost_host, self.home = mesh.edges
        token = mesh.token("register:default").read_text().strip()
        self.urls = {
            OURS: f"http://eureka:{token}@localhost:8500/eureka/",
            THEIRS: f"http://{mesh.spares[0].address}:{SERVER_PORT}/eureka/",
        }
        self._log = mesh.folder / "calls"
        self._ways = {f"http://{self.home.address}:{CALLER_PORTS[r]}/call/{_service(e)}": (r, e) for r, e in PORTS}
        self._providers: dict[Case, list[Program]] = {}

    def _provider(self, case: Case, host: Machine) -> Program:
        return spring_app(host, _service(case[1]), PORTS[case], self.urls[case[0]])

    def start(self) -> None:
        """Start all applications, and wait until the steady calls reach every provider and none fails."""
        # Eureka's providers start first, so that its cached responses have them when the caller starts.
        for case in itertools.product((THEIRS, OURS), EVENTS):
            hosts = list(self._hosts)
            if case[1] == "Lost host":
                hosts[0] = self._lost_host
            self._providers[case] = [self._provider(case, host) for host in hosts]
            for provider in self._providers[case]:
                provider.wait_ready()
            progress("Eureka", f"started the providers of {case}")
        # The callers start together, so that the events meet their caches at the same age.
        callers = [spring_app(self.home, "caller", CALLER_PORTS[name], url) for name, url in self.urls.items()]
        for caller in callers:
            caller.wait_ready()
            for service in map(_service, EVENTS):
                eventually(lambda: caller.count(service) == len(self._hosts), START_S, poll_s=0.3)  # noqa: B023
        self._log.touch()
        for way in self._ways:
            command = f"{sys.executable} -m harness.bench.steady_calls {way} {CALLS_PER_S}"
            self.home.start(f"exec {command} >> {self._log}", "callers.log")
        time.sleep(QUIET_S)
        eventually(lambda: not self.unsettled(), CACHES_S, "calls without a failure, on an idle machine", poll_s=0.3)

    def since(self, started: float) -> dict[Case, list[Outcome]]:
        """Return the calls that started after this time and have ended. Their times count from it."""
        found: dict[Case, list[Outcome]] = {case: [] for case in PORTS}
        for line in self._log.read_text().split("\n")[:-1]:
            if (outcome := Outcome(*json.loads(line))).started >= started:
                found[self._ways[outcome.way]].append(outcome._replace(started=outcome.started - started))
        return found

    def unsettled(self) -> list[Case]:
        """Return the cases in which a call of the last seconds has failed, or none has ended."""
        recent = self.since(time.monotonic() - QUIET_S)
        return [case for case, calls in recent.items() if not calls or not all(call.provider for call in calls)]

    def cause_events(self) -> None:
        """Lose, kill and freeze one provider each for good, and restart the deployed providers in turn."""
        self._lost_host.network.isolate(self._lost_host.number)  # a host without power closes no connection
        self._lost_host.power_off()
        for registry in self.urls:
            self._providers[registry, "Killed"][0].send_signal(signal.SIGKILL)
            self._providers[registry, "Frozen"][0].send_signal(signal.SIGSTOP)
        deployed = [(registry, "Deployed") for registry in self.urls]
        for number, host in enumerate(self._hosts):
            for case in deployed:
                self._providers[case][number].send_signal(signal.SIGTERM)
            for case in deployed:
                self._providers[case][number].wait_stopped()
                self._providers[case][number] = self._provider(case, host)
            for case in deployed:
                self._providers[case][number].wait_ready()


def measure(folder: Path) -> dict[Case, list[Outcome]]:
    """Cause the events, and return the calls from then until none fails, with times that count from the events."""
    with mesh_cluster(folder, nodes=3, edges=5, spares=1) as mesh:
        name_hosts([*mesh.edges, *mesh.spares])
        eureka_server(mesh.spares[0]).wait_ready()
        site = _Site(mesh)
        with _bystanders(site.home, list(site.urls.values())):
            site.start()
            progress("Eureka", "the calls are steady; causing the events")
            started = time.monotonic()
            site.cause_events()
            time.sleep(CACHES_S)
            while unsettled := site.unsettled():
                progress("Eureka", f"after {time.monotonic() - started:.0f} s, calls still fail: {unsettled}")
                if time.monotonic() > started + EVENT_MAX_S:
                    raise SystemExit(f"calls still fail {EVENT_MAX_S} s after the events; use a machine that is idle")
                time.sleep(QUIET_S / 2)
            return site.since(started)
