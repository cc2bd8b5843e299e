"""``discovery serve`` and ``discovery edge`` without options, on machines in namespaces."""

import contextlib
import json
from collections.abc import Iterator
from pathlib import Path

import pytest

from harness.cluster.setup_hosts import TIMEOUT_S, Machine, join_commands, machines
from harness.waiting import eventually

pytestmark = pytest.mark.system
REGISTER = "discovery register web --id web-0 --address 10.0.0.9 --ttl none"


def stop(machine: Machine) -> None:
    node = (machine.output("cat /var/lib/discovery/lock").split())[1]
    pid = int(machine.output(f"ps -o ppid= {node}"))
    machine.output(f"kill {pid}; while [ -e /proc/{pid}/exe ]; do sleep 0.05; done")


@contextlib.contextmanager
def serving(machine: Machine, command: str) -> Iterator[None]:
    log = machine.folder / "daemon.log"
    log.unlink(missing_ok=True)
    process = machine.start(command, log.name)
    eventually(lambda: process.poll() is not None or "ready id=" in log.read_text(), TIMEOUT_S, command)
    assert process.poll() is None, log.read_text()
    yield


def has_web(machine: Machine) -> bool:
    listed = eventually(lambda: machine.shell("discovery services --json").stdout, TIMEOUT_S, "the services")
    return "web" in json.dumps(json.loads(listed))


def test_node_and_edge_return_with_the_files_of_init_and_join(tmp_path: Path) -> None:
    with machines(tmp_path, ["n1", "worker"]) as (node, edge):
        edge.output(join_commands(node.output("discovery init"))[1])
        node.output(REGISTER)
        stop(edge)
        stop(node)

        assert "systemctl" not in node.shell("discovery status").stderr
        assert "run `discovery edge`" in edge.shell("timeout 20 discovery serve").stderr
        with serving(node, "cd /var/lib; exec discovery serve"), serving(edge, "exec discovery edge"):
            assert has_web(node)
            assert node.shell("DISCOVERY_PROFILE= discovery kv put a 1").returncode == 1
            eventually(lambda: edge.shell("discovery status").returncode == 0, TIMEOUT_S, "the edge")

            edge.output("mkdir discovery-data")  # in the daemon's current directory
            edge.output("cd /; discovery upgrade")
            assert edge.output("ls discovery-data") == ""
            eventually(lambda: edge.shell("discovery status").returncode == 0, TIMEOUT_S, "the upgraded edge")
            stop(node)

        with serving(node, "exec discovery serve --data-dir /var/lib/discovery"):
            assert has_web(node)
            assert node.shell("DISCOVERY_PROFILE= discovery kv put a 1").returncode == 1
            stop(node)

        node.output("mv /etc/discovery/discovery.toml .")
        assert "secured node" in node.shell("timeout 20 discovery serve --data-dir /var/lib/discovery").stderr

        node.output("mv discovery.toml /etc/discovery; mv /var/lib/discovery/tls .")
        assert "init --restore" in node.shell("timeout 20 discovery serve").stderr


def test_registry_does_not_depend_on_the_current_directory(tmp_path: Path) -> None:
    with machines(tmp_path, ["n1"]) as (node,):
        with serving(node, "mkdir a; cd a; exec discovery serve --dns-workers 1"):
            node.output(REGISTER)
            stop(node)

        with serving(node, "mkdir b; cd b; exec discovery serve --dns-workers 1"):
            assert has_web(node)
