"""Empty machines that each run a container engine, for ``init`` and ``join`` with ``--containers``."""

import contextlib
import json
import re
from collections.abc import Callable, Iterator
from dataclasses import dataclass
from pathlib import Path
from typing import Any

from harness.cluster.dns_query import query_dns
from harness.cluster.setup_hosts import Machine, machines
from harness.containers.engine_base import Container, Engine
from harness.containers.engines import docker
from harness.waiting import eventually

TIMEOUT_S = 60.0
SOCKETS = {"docker": "/run/docker.sock", "podman": "/run/podman/podman.sock"}
EngineStarter = Callable[[str], contextlib.AbstractContextManager[Engine]]


@dataclass
class Host:
    """A machine with its engine, and the output of its last setup."""

    machine: Machine
    engine: Engine
    output: str = ""

    def run(self, command: str) -> str:
        return self.machine.output(command)

    def set_up(self, command: str) -> str:
        self.output = self.run(command)
        return self.output

    def add_engine(self) -> None:
        """Name the engine in the configuration, so that ``--containers`` leaves the host without the network."""
        settings = f'[containers]\nengines = ["unix://{self.engine.socket}"]'
        self.run(f"echo '{settings}' >>/etc/discovery/discovery.toml")

    def set_up_tracking(self, command: str) -> str:
        """Run a command with ``--containers``, and let the host only register its containers."""
        self.run(command.replace(" --containers", ""))
        self.add_engine()
        return self.set_up(command)

    def start_container(self, service: str, **labels: str) -> Container:
        labels = {f"discovery.{name}": value for name, value in {"service": service, **labels}.items()}
        return self.engine.run(service, labels=labels)

    def resolve(self, name: str) -> list[str]:
        return query_dns((self.machine.address, 53), f"{name}.svc.cluster.local", timeout_s=1).addresses

    def main_process(self) -> int:
        lock = self.machine.folder / "lib/discovery/lock"
        return int(eventually(lambda: lock.read_text().split())[1])

    def supervisor(self) -> int:
        return int(self.run(f"ps -o ppid= {self.main_process()}"))

    def stop_and_start(self) -> None:
        """Stop the daemon, and start it with the command that the setup has printed."""
        pid = self.supervisor()
        self.run(f"kill {pid}; while [ -e /proc/{pid}/exe ]; do sleep 0.05; done")
        self.run(re.findall(r"(?m)^start +(.+)$", self.output)[0])

    def restart(self) -> None:
        self.stop_and_start()
        eventually(self.has_no_condition, TIMEOUT_S, f"the tracker of {self.machine.name}")

    def has_no_condition(self) -> bool:
        status = json.loads(self.machine.shell("discovery status --json").stdout or "{}")
        return status.get("node") == self.machine.name and not _without_expected_advice(status["conditions"])

    def findings(self) -> Any:
        return _without_expected_advice(json.loads(self.machine.shell("discovery status --json").stdout)["findings"])


def _without_expected_advice(findings: Any) -> Any:
    """Omit the advice that these hosts earn by running without the printed setting and the container network."""
    expected = ("do not use its name server", "registers containers without the container network")
    return [each for each in findings if not any(text in each["what"] for text in expected)]


@contextlib.contextmanager
def hosts_with_engines(folder: Path, engines: dict[str, EngineStarter]) -> Iterator[list[Host]]:
    """Run machines whose engines have their sockets in the usual places."""
    with machines(folder, list(engines)) as found, contextlib.ExitStack() as stack:
        hosts = []
        for machine, start in zip(found, engines.values(), strict=True):
            engine = stack.enter_context(start(machine.network.names[machine.number]))
            machine.output(
                f"mount -t tmpfs tmpfs /run; mkdir /run/podman; ln -s {engine.socket} {SOCKETS[engine.kind]}"
            )
            hosts.append(Host(machine, engine))
        with found[0].network.inside():
            yield hosts


def docker_on(subnet: int) -> EngineStarter:
    return lambda network: docker(network, ["--live-restore"], f"172.30.{subnet}.1/24")
