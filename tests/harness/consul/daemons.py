"""Consul agents and edges on the machines of :mod:`harness.cluster.setup_hosts`."""

import re
from typing import Final

from harness.cluster.requirements import require_client
from harness.cluster.setup_hosts import Machine
from harness.waiting import eventually

WAIT_S: Final = 120


class Daemon:
    """A program in the background, whose output goes to ``NAME.log``."""

    def __init__(self, machine: Machine, name: str, command: str) -> None:
        self.machine, self.name, self.log = machine, name, machine.folder / f"{name}.log"
        self.log.unlink(missing_ok=True)
        self.process = machine.start(f"echo $$ > {name}.pid; exec {command}", self.log.name)

    def wait_for(self, text: str) -> Daemon:
        """Wait until the log has a text."""
        eventually(lambda: text in self.log.read_text() or self.process.poll() is not None, WAIT_S, text)
        assert text in self.log.read_text()
        return self

    def stop(self) -> None:
        """Send SIGTERM, and wait for the exit."""
        self.machine.output(f"kill $(cat {self.name}.pid)")
        self.process.wait(WAIT_S)


def start_edge(host: Machine, name: str, options: str) -> Daemon:
    """Start the edge that ``discovery join`` has configured."""
    command = f"discovery edge --config /etc/discovery/discovery.toml --ca-file /etc/discovery/ca.pem {options}"
    return Daemon(host, name, command).wait_for("ready id=")


def stop_joined_edge(host: Machine, join_output: str) -> None:
    """Stop the edge that ``discovery join`` has started."""
    (command,) = re.findall(r"^stop +(.*)", join_output, re.M)
    host.output(f"{command}; flock /var/lib/discovery/lock true")


def start_consul(machine: Machine, options: str) -> Daemon:
    """Start a Consul agent on its usual ports."""
    config = "-data-dir /var/lib/consul -hcl 'disable_update_check = true' -disable-host-node-id"
    command = f"{require_client('consul')} agent {config} -bind {machine.address} {options}"
    return Daemon(machine, "consul", command).wait_for("Synced node info")
