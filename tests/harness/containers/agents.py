"""Cluster, engine and agent together: what DNS of every node says of real containers, and since when.

A :class:`ContainerEnv` starts ``discovery agent`` beside an engine of :mod:`harness.containers.engines` and compares what the
nodes answer with what the engine says that lives. Moments are seconds of :func:`time.time`, as engines write them.
"""

from __future__ import annotations

import contextlib
import os
import signal
import subprocess
import sys
import time
from collections.abc import Iterator, Mapping, Sequence
from pathlib import Path
from typing import Any, Final

from harness.cluster.nodes import Cluster, Node, eventually
from harness.cluster.processes import alive, freeze
from harness.containers.engine_api import EngineError
from harness.containers.engine_base import Container, Engine

TIMEOUT_S: Final = 60.0
DNS_TIMEOUT_S: Final = 30.0  # shorter than the minute in which a list of all containers mends what events missed
POLL_S: Final = 0.001
READY: Final = "ready host="
Addresses = frozenset[str]


class Agent:
    """A ``discovery agent`` as a process.

    Args:
        folder: for its log.
        engine: that it watches.
        servers: URLs of the registry.
        options: further ones of its command line.
        prefix: stands before the command (another network namespace).
    """

    def __init__(
        self,
        folder: Path,
        engine: Engine,
        servers: Sequence[str],
        options: Sequence[str] = (),
        prefix: Sequence[str] = (),
    ) -> None:
        self._folder = folder
        self._command = [*prefix, str(Path(sys.executable).with_name("discovery")), "agent", "--engine", engine.url]
        self._command += [word for url in servers for word in ("--server", url)]
        self._command += options
        self._starts = 0
        self.process: subprocess.Popen[bytes] | None = None

    def start(self) -> Agent:
        """Start it and wait until it says that it watches the engine."""
        assert self.process is None, "it runs already"
        self._starts += 1
        self._folder.mkdir(parents=True, exist_ok=True)
        with self._log_file().open("wb") as out:
            self.process = subprocess.Popen(self._command, stdin=subprocess.DEVNULL, stdout=out, stderr=out)  # noqa: S603
        eventually(self._ready, TIMEOUT_S, "an agent that watches its engine")
        return self

    def _log_file(self) -> Path:
        return self._folder / f"agent.{self._starts}.log"

    def _ready(self) -> bool:
        assert self.process is not None
        if self.process.poll() is not None:
            raise RuntimeError(f"the agent ended with exit code {self.process.returncode}:\n{self.log()}")
        return READY in self.log()

    def log(self) -> str:
        """What it said since its last start."""
        return self._log_file().read_text()

    def has_logged(self, *words: str) -> bool:
        """Whether one line of its log has all these words."""
        return any(all(word in line for word in words) for line in self.log().splitlines())

    def kill(self) -> None:
        """Kill -9."""
        assert self.process is not None, "it does not run"
        self.process.kill()
        self.process.wait()
        self.process = None

    def terminate(self) -> int:
        """SIGTERM; its exit code."""
        assert self.process is not None, "it does not run"
        self.process.terminate()
        code = self.process.wait(TIMEOUT_S)
        self.process = None
        return code

    @contextlib.contextmanager
    def paused(self) -> Iterator[None]:
        """Let it hang for the length of a block."""
        assert self.process is not None, "it does not run"
        freeze(self.process.pid)
        try:
            yield
        finally:
            os.kill(self.process.pid, signal.SIGCONT)

    def close(self) -> None:
        """Leave no process behind."""
        if self.process is not None:
            self.kill()


class ContainerEnv:
    """A cluster, an engine and the agent between them."""

    def __init__(self, cluster: Cluster, engine: Engine, agent: Agent) -> None:
        self.cluster = cluster
        self.engine = engine
        self.agent = agent
        self.start_revision = 0

    def start_test(self) -> None:
        """A test begins: events from before are none of its."""
        self.start_revision = int(self.cluster.running[0].request("GET", "cluster").json()["revision"])

    def run(
        self, name: str, *line: str, service: str = "", labels: Mapping[str, str] | None = None, **more: Any
    ) -> Container:
        """Run a container with a service label: of its own name, unless another is given.

        Its lease is longer than anybody waits here: who is gone was deregistered.
        """
        every = {"discovery.service": service or name, "discovery.port.http": "8080", "discovery.ttl": "60s"}
        every.update(labels or {})
        return self.engine.run(name, *line, labels=every, **more)

    def resolve(self, node: Node, service: str) -> Addresses | None:
        """The addresses that a node answers; None: no answer."""
        with contextlib.suppress(OSError):
            answer = node.query(f"{service}.default")
            if answer.rcode in ("NOERROR", "NXDOMAIN"):
                return frozenset(answer.addresses)
        return None

    def wait_for_addresses(self, service: str, addresses: Sequence[str] | Addresses) -> float:
        """Wait until every running node answers exactly these addresses; when the last of them did.

        Raises:
            TimeoutError: one did not in time; with what it said, and the agent's log.
        """
        wanted, said = frozenset(addresses), None
        deadline = time.monotonic() + DNS_TIMEOUT_S
        for node in self.cluster.running:
            while (said := self.resolve(node, service)) != wanted:
                if time.monotonic() > deadline:
                    raise TimeoutError(f"{node.id} says {said}, not {wanted}, of {service}\n{self.agent.log()[-4000:]}")
                time.sleep(POLL_S)
        return time.time()

    def wait_resolvable(self, *containers: Container) -> None:
        """Wait until each container, of a service of its own name, is in the answers of every node."""
        for one in containers:
            try:
                eventually(lambda one=one: self._is_resolvable(one), DNS_TIMEOUT_S, f"{one.name} in all answers")  # type: ignore[misc]
            except TimeoutError as error:
                raise TimeoutError(f"{error}\n{self.agent.log()[-4000:]}") from error

    def _is_resolvable(self, one: Container) -> bool:
        """The engine may be about to start it again: its address is asked each time."""
        wanted = frozenset([one.address()])
        return "" not in wanted and all(self.resolve(node, one.name) == wanted for node in self.cluster.running)

    def wait_gone(self, *services: str) -> float:
        """Wait until no node answers any address for these services; when that was."""
        return max(self.wait_for_addresses(service, []) for service in services)

    def events(self, service: str, kind: str) -> list[dict[str, Any]]:
        """The registry's events of one kind for a service, since :meth:`start_test`."""
        found = self.cluster.running[0].request("GET", f"events?namespace=default&service={service}").json()
        return [event for event in found["events"] if event["kind"] == kind and event["revision"] > self.start_revision]

    def wait_for_event(self, service: str, kind: str) -> dict[str, Any]:
        """The last of them, waited for: the node that is asked may be a moment behind."""
        return eventually(lambda: self.events(service, kind), DNS_TIMEOUT_S, f"event {kind} of {service}")[-1]

    def expected_addresses(self) -> dict[str, Addresses]:
        """What ought to be answered, by what engine and kernel say: addresses by service."""
        found: dict[str, set[str]] = {}
        for container in self.engine.containers():
            with contextlib.suppress(EngineError):  # it went meanwhile
                seen = container.inspect()
                state, service = seen["State"], (seen["Config"]["Labels"] or {}).get("discovery.service")
                if service and state["Running"] and not state["Paused"] and alive(state["Pid"]):
                    networks = seen["NetworkSettings"]["Networks"].values()
                    found.setdefault(service, set()).update(one["IPAddress"] for one in networks)
        return {service: frozenset(addresses) for service, addresses in found.items()}

    def wait_converged(self, *services: str) -> None:
        """Wait until every running node answers the truth about these services; it may move until then.

        Raises:
            TimeoutError: one does not in time; with truth and answers, and the agent's log.
        """
        told: dict[str, dict[str, Addresses | None]] = {}

        def agreed() -> bool:
            truth = self.expected_addresses()
            told["truth"] = {service: truth.get(service, frozenset()) for service in services}
            for node in self.cluster.running:
                told[node.id] = {service: self.resolve(node, service) for service in services}
            return all(said == told["truth"] for said in told.values())

        try:
            eventually(agreed, DNS_TIMEOUT_S, "the truth in all answers")
        except TimeoutError as error:
            raise TimeoutError(f"{error}\n{told}\n{self.agent.log()[-4000:]}") from error

    def clear(self) -> None:
        """Whatever the test did: start what it killed, remove all containers, wait until no node answers anything."""
        self.engine.restore()
        if self.agent.process is None:
            self.agent.start()
        eventually(self._remove_containers, TIMEOUT_S, "an engine without containers")
        for service in self.cluster.running[0].request("GET", "namespaces/default/services").json()["services"]:
            self.wait_gone(service["name"])

    def _remove_containers(self) -> bool:
        """Podman may refuse at first what a killed conmon left behind."""
        self.engine.remove_all()
        return True


@contextlib.contextmanager
def running_agent(
    cluster: Cluster, engine: Engine, folder: Path, options: Sequence[str] = (), prefix: Sequence[str] = ()
) -> Iterator[ContainerEnv]:
    """A scene with a started agent that is killed at the end. Cluster and engine belong to the caller."""
    agent = Agent(folder, engine, cluster.urls, options, prefix)
    try:
        agent.start()
        yield ContainerEnv(cluster, engine, agent)
    finally:
        agent.close()
