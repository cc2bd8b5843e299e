"""Services whose processes share one instance ID, on two hosts of a cluster from ``discovery init`` and ``join``.

Each service stands for one client and one way to the cluster, so a test plays its story for all of them at once.
"""

import contextlib
import http.client
import itertools
import os
import signal
import subprocess
import threading
from collections import Counter
from collections.abc import Iterator, Sequence
from typing import Final, NamedTuple

from harness.cluster.dns_query import query_dns
from harness.cluster.hosts import DNS_PORT, HTTP_PORT
from harness.cluster.requirements import require_client
from harness.cluster.setup_hosts import Machine
from harness.cluster.walkthrough import WAIT_S, Operator
from harness.dev.tree import ROOT
from harness.guides import Page
from harness.waiting import eventually, throughout

NODES: Final = ("n1", "n2", "n3")
LOOKUP_PAUSE_S: Final = 0.02
_PROGRAM: Final = ROOT / "tests/drills/programs/provider.py"
_ports: Final = itertools.count(9000)


class Service(NamedTuple):
    """A service with one ID. ``client`` is one of ``provider.py``, and ``route`` is ``node`` or ``edge``."""

    client: str
    route: str
    port: int

    @property
    def name(self) -> str:
        """Its name, which no other test uses."""
        return f"{self.client}-{self.route}-{self.port}"


class Generation(NamedTuple):
    """One process of each service, all on one host. They answer calls with ``identity``."""

    identity: str
    host: Machine
    processes: list[subprocess.Popen[bytes]]

    def stop(self, number: signal.Signals = signal.SIGTERM) -> None:
        """Send each process a signal, and wait for its end. SIGKILL also reaches its children."""
        for process in self.processes:
            if process.poll() is None:
                (os.killpg if number == signal.SIGKILL else os.kill)(process.pid, number)
        for process in self.processes:
            process.wait(WAIT_S)


class Providers:
    """Starts the processes of a test, and calls them as a user does. Use it in the namespace of the bridge.

    Attributes:
        node: a follower, which serves the lookups and the clients that use no edge.
    """

    def __init__(self, operator: Operator) -> None:
        self.operator = operator
        leader = eventually(lambda: self.leader(operator.host), WAIT_S, "a leader")
        self.node = next(operator.machines[name] for name in NODES if name != leader.name)
        self.services: list[Service] = []
        self._generations: list[Generation] = []
        self._folder = operator.path("")
        [script] = Page("guides/http.md").blocks("Keep a service registered", "bash")
        operator.write(script.file, script.text)

    def leader(self, node: Machine) -> Machine:
        """Return the leader that a node knows. Raises :class:`OSError` if it knows none."""
        token = self.operator.path("app.token").read_text().strip()
        url = f"https://{node.address}:{HTTP_PORT}/v1/status/leader"
        reply = node.output(f"curl -fsS --cacert /etc/discovery/ca.pem -H 'Authorization: Bearer {token}' {url}")
        for machine in self.operator.machines.values():
            if reply.startswith(f'"{machine.address}:'):
                return machine
        raise OSError(f"{node.name} knows no leader: {reply}")

    def add(self, clients: Sequence[str], routes: Sequence[str] = ("node", "edge")) -> None:
        """Add a service for each client and route."""
        self.services += [Service(client, route, next(_ports)) for client in clients for route in routes]

    def start(self, identity: str, host: str, ttl_s: int | None = None) -> Generation:
        """Start a process of each service, and wait until DNS has them all."""
        machine = self.operator.machines[host]
        generation = Generation(identity, machine, [])
        self._generations.append(generation)
        for service in self.services:
            generation.processes.append(self._start(service, generation, ttl_s))
        for service in self.services:
            self._wait_until_called(service, identity)
        return generation

    def _wait_until_called(self, service: Service, identity: str) -> None:
        eventually(lambda: identity in self.call(service), WAIT_S, f"{identity} of {service.name}")

    def _start(self, service: Service, generation: Generation, ttl_s: int | None) -> subprocess.Popen[bytes]:
        host = generation.host
        server = f"https://{self.node.address}" if service.route == "node" else "http://127.0.0.1"
        ca_file = str(self._folder / "ca.pem")
        variables = {
            "PATH": os.environ["PATH"],
            "SERVERS": f"{server}:{HTTP_PORT}",
            "TOKEN_FILE": "app.token",
            "SSL_CERT_FILE": ca_file,
            "CURL_CA_BUNDLE": ca_file,
            "ID": f"main-{service.port}",
            "DRAIN": "0",
        }
        if ttl_s is not None:
            variables["TTL"] = str(ttl_s)
        arguments = [service.client, service.name, host.address, str(service.port), generation.identity]
        argv = [*host.network.prefix(host.number), require_client(), str(_PROGRAM), *arguments]
        with (self._folder / f"{service.name}.log").open("ab") as log:
            return subprocess.Popen(  # noqa: S603
                argv, cwd=self._folder, env=variables, stdout=log, stderr=log, start_new_session=True
            )

    def resolve(self, service: Service) -> list[str]:
        """Return the addresses of a service in DNS."""
        server = (self.node.address, DNS_PORT)
        return query_dns(server, f"{service.name}.default.svc.cluster.local").addresses

    def call(self, service: Service) -> list[str]:
        """Call each address in DNS, and return who has answered."""
        return [_identity_at(address, service.port) for address in self.resolve(service)]

    def strays(self, generation: Generation) -> dict[str, list[str]]:
        """Return the services whose calls do not all reach this generation, with what they reach."""
        reached = {service.name: self.call(service) for service in self.services}
        return {name: found for name, found in reached.items() if found != [generation.identity]}

    def wait_for(self, generation: Generation) -> None:
        """Wait until all calls reach this generation."""
        eventually(lambda: self._require(generation), WAIT_S / 2, f"only {generation.identity}")

    def stay_with(self, generation: Generation, duration_s: float) -> None:
        """Require that all calls reach this generation, now and for a while."""
        throughout(lambda: self._require(generation), duration_s)

    def _require(self, generation: Generation) -> bool:
        if strays := self.strays(generation):
            raise OSError(f"calls do not reach only {generation.identity}: {strays}")
        return True

    @contextlib.contextmanager
    def looking_up(self) -> Iterator[tuple[Counter[str], Counter[str]]]:
        """Resolve every service again and again during the block. Count the lookups, and those without an address."""
        lookups: Counter[str] = Counter()
        failed: Counter[str] = Counter()
        done = threading.Event()

        def look_up() -> None:
            while not done.wait(LOOKUP_PAUSE_S):
                for service in self.services:
                    lookups[service.name] += 1
                    try:
                        addresses = self.resolve(service)
                    except OSError:
                        addresses = []
                    if not addresses:
                        failed[service.name] += 1

        thread = threading.Thread(target=look_up)
        thread.start()
        try:
            yield lookups, failed
        finally:
            done.set()
            thread.join()

    def close(self) -> None:
        """Kill the remaining processes."""
        for generation in self._generations:
            generation.stop(signal.SIGKILL)


def _identity_at(address: str, port: int) -> str:
    with contextlib.closing(http.client.HTTPConnection(address, port, timeout=5)) as connection:
        try:
            connection.request("GET", "/")
            return connection.getresponse().read().decode()
        except OSError, http.client.HTTPException:
            return f"nobody at {address}"
