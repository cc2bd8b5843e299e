"""A cluster, a container engine and the agent, for tests of how real containers appear in DNS.

A :class:`ContainerEnv` runs ``discovery track`` against an engine from :mod:`harness.containers.engines` and compares
each node's DNS answers with the engine's running containers. Times use :func:`time.time`, as engines do.
"""

import contextlib
import os
import signal
import subprocess
import time
from collections.abc import Iterator, Mapping, Sequence
from functools import partial
from pathlib import Path
from typing import Any, Final

from harness.cluster.nodes import Cluster, Node
from harness.cluster.processes import alive, freeze
from harness.cluster.requirements import PROGRAM
from harness.containers.engine_api import EngineError
from harness.containers.engine_base import Container, Engine
from harness.waiting import POLL_S, eventually

TIMEOUT_S: Final = 60.0
DNS_TIMEOUT_S: Final = 30.0  # less than the 60 s resync interval, which would hide a missed event
READY: Final = "ready host="
Addresses = frozenset[str]


class Agent:
    """A ``discovery track`` process.

    Args:
        folder: the directory for its log files.
        engine: the engine to watch.
        servers: the registry's URLs.
        options: additional command-line options.
        prefix: a wrapper command, for example to enter another network namespace.
        url: replaces the engine's URL.
    """

    def __init__(
        self,
        folder: Path,
        engine: Engine,
        servers: Sequence[str],
        options: Sequence[str] = (),
        prefix: Sequence[str] = (),
        url: str = "",
    ) -> None:
        self._folder = folder
        self._command = [
            *prefix,
            str(PROGRAM),
            "track",
            "--engine",
            url or engine.url,
        ]
        self._command += [word for server in servers for word in ("--server", server)]
        self._command += options
        self._starts = 0
        self.process: subprocess.Popen[bytes] | None = None

    def start(self) -> Agent:
        """Start the agent and wait for its ready line."""
        assert self.process is None, "the agent is already running"
        self._starts += 1
        self._folder.mkdir(parents=True, exist_ok=True)
        with self._log_file().open("wb") as out:
            self.process = subprocess.Popen(self._command, stdin=subprocess.DEVNULL, stdout=out, stderr=out)  # noqa: S603
        eventually(self._ready, TIMEOUT_S, "the agent's ready line")
        return self

    def _log_file(self) -> Path:
        return self._folder / f"agent.{self._starts}.log"

    def _ready(self) -> bool:
        assert self.process is not None
        if self.process.poll() is not None:
            raise RuntimeError(f"the agent exited with code {self.process.returncode}:\n{self.log()}")
        return READY in self.log()

    def log(self) -> str:
        """Return the agent's output since its last start."""
        return self._log_file().read_text()

    def has_logged(self, *words: str) -> bool:
        """Return whether a single log line contains all of the words."""
        return any(all(word in line for word in words) for line in self.log().splitlines())

    def kill(self) -> None:
        """Kill the agent with SIGKILL."""
        assert self.process is not None, "the agent is not running"
        self.process.kill()
        self.process.wait()
        self.process = None

    def terminate(self) -> int:
        """Stop the agent with SIGTERM and return its exit code."""
        assert self.process is not None, "the agent is not running"
        self.process.terminate()
        code = self.process.wait(TIMEOUT_S)
        self.process = None
        return code

    @contextlib.contextmanager
    def paused(self) -> Iterator[None]:
        """Freeze the agent for the duration of the block."""
        assert self.process is not None, "the agent is not running"
        freeze(self.process.pid)
        try:
            yield
        finally:
            os.kill(self.process.pid, signal.SIGCONT)

    def close(self) -> None:
        """Kill the agent if it is running."""
        if self.process is not None:
            self.kill()


class ContainerEnv:
    """A cluster, an engine and the agent that connects them."""

    def __init__(self, cluster: Cluster, engine: Engine, agent: Agent) -> None:
        self.cluster = cluster
        self.engine = engine
        self.agent = agent
        self.start_revision = 0
        self.poll_s = POLL_S

    def start_test(self) -> None:
        """Ignore all registry events before the current revision."""
        self.start_revision = int(self.cluster.running[0].request("GET", "cluster").json()["revision"])

    def run(
        self, name: str, *command: str, service: str = "", labels: Mapping[str, str] | None = None, **settings: Any
    ) -> Container:
        """Run a container with a service label, which defaults to the container's name.

        Its TTL exceeds every timeout here, so a container that leaves DNS was deregistered and did not expire.
        """
        all_labels = {"discovery.service": service or name, "discovery.port.http": "8080", "discovery.ttl": "60s"}
        all_labels.update(labels or {})
        return self.engine.run(name, *command, labels=all_labels, **settings)

    def resolve(self, node: Node, service: str) -> Addresses | None:
        """Return the addresses that a node's DNS answers with, or ``None`` if it does not answer."""
        with contextlib.suppress(OSError):
            response = node.query(f"{service}.default")
            if response.rcode in ("NOERROR", "NXDOMAIN"):
                return frozenset(response.addresses)
        return None

    def wait_for_addresses(self, service: str, addresses: Sequence[str] | Addresses) -> float:
        """Wait until every running node answers with exactly these addresses, and return the time.

        Raises:
            TimeoutError: with the last answer and the agent's log.
        """
        expected = frozenset(addresses)
        answers: dict[str, Addresses | None] = {}

        def matches(node: Node) -> bool:
            answers[node.id] = self.resolve(node, service)
            return answers[node.id] == expected

        try:
            for node in self.cluster.running:
                eventually(partial(matches, node), DNS_TIMEOUT_S, f"{service} as {expected}", poll_s=self.poll_s)
        except TimeoutError as error:
            raise TimeoutError(f"{error}\n{answers}\n{self.agent.log()[-4000:]}") from error
        return time.time()

    def wait_resolvable(self, *containers: Container) -> None:
        """Wait until every node resolves each container's name to its address."""
        for container in containers:
            try:
                eventually(partial(self._is_resolvable, container), DNS_TIMEOUT_S, f"{container.name} in all answers")
            except TimeoutError as error:
                raise TimeoutError(f"{error}\n{self.agent.log()[-4000:]}") from error

    def _is_resolvable(self, container: Container) -> bool:
        """Read the container's address on every call, because the engine may restart it."""
        expected = frozenset([container.address()])
        return "" not in expected and all(
            self.resolve(node, container.name) == expected for node in self.cluster.running
        )

    def wait_gone(self, *services: str) -> float:
        """Wait until no node has an address for these services, and return the time."""
        return max(self.wait_for_addresses(service, []) for service in services)

    def events(self, service: str, kind: str) -> list[dict[str, Any]]:
        """Return the registry's events of one kind for a service since :meth:`start_test`."""
        body = self.cluster.running[0].request("GET", f"events?namespace=default&service={service}").json()
        return [event for event in body["events"] if event["kind"] == kind and event["revision"] > self.start_revision]

    def wait_for_event(self, service: str, kind: str) -> dict[str, Any]:
        """Wait for a matching event and return the last one. The queried node may lag briefly."""
        return eventually(lambda: self.events(service, kind), DNS_TIMEOUT_S, f"event {kind} of {service}")[-1]

    def expected_addresses(self) -> dict[str, Addresses]:
        """Return the addresses by service that DNS should have, according to the engine and the kernel."""
        expected: dict[str, set[str]] = {}
        for container in self.engine.containers():
            with contextlib.suppress(EngineError):  # removed in the meantime
                inspection = container.inspect()
                state, service = inspection["State"], (inspection["Config"]["Labels"] or {}).get("discovery.service")
                if service and state["Running"] and not state["Paused"] and alive(state["Pid"]):
                    networks = inspection["NetworkSettings"]["Networks"].values()
                    expected.setdefault(service, set()).update(network["IPAddress"] for network in networks)
        return {service: frozenset(addresses) for service, addresses in expected.items()}

    def wait_converged(self, *services: str) -> None:
        """Wait until every running node matches :meth:`expected_addresses`, which may change while waiting.

        Raises:
            TimeoutError: with the expected and actual answers, and the agent's log.
        """
        views: dict[str, dict[str, Addresses | None]] = {}

        def converged() -> bool:
            expected = self.expected_addresses()
            views["expected"] = {service: expected.get(service, frozenset()) for service in services}
            for node in self.cluster.running:
                views[node.id] = {service: self.resolve(node, service) for service in services}
            return all(view == views["expected"] for view in views.values())

        try:
            eventually(converged, DNS_TIMEOUT_S, "DNS to match the running containers")
        except TimeoutError as error:
            raise TimeoutError(f"{error}\n{views}\n{self.agent.log()[-4000:]}") from error

    def clear(self) -> None:
        """Restart whatever the test killed, remove all containers, and wait until they are gone from DNS."""
        self.engine.restore()
        if self.agent.process is None:
            self.agent.start()
        eventually(self._remove_containers, TIMEOUT_S, "an engine without containers")
        for service in self.cluster.running[0].request("GET", "namespaces/default/services").json()["services"]:
            self.wait_gone(service["name"])

    def _remove_containers(self) -> bool:
        """Remove all containers. Podman may fail at first for a container whose conmon was killed."""
        self.engine.remove_all()
        return True


@contextlib.contextmanager
def running_agent(
    cluster: Cluster, engine: Engine, folder: Path, options: Sequence[str] = (), prefix: Sequence[str] = ()
) -> Iterator[ContainerEnv]:
    """Yield an environment with a running agent, and kill the agent on exit. The caller owns cluster and engine."""
    agent = Agent(folder, engine, cluster.urls, options, prefix)
    try:
        agent.start()
        yield ContainerEnv(cluster, engine, agent)
    finally:
        agent.close()
